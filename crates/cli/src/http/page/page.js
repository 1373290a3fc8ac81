'use strict';
// Data from the cluster is inserted as text, never as HTML.

const $ = id => document.getElementById(id);
const SIGNS = { joining: '◐', alive: '●', failed: '✕', left: '○' };
const ORDER = ['failed', 'joining', 'alive', 'left'];
const HEALTH = {
  joined: 'joined', alone: 'alone: no other known members', joining: 'joining: waiting for the cluster state',
  isolated: 'isolated: cannot reach any other member', leaving: 'leaving',
};
const EVENTS = {
  peer_alive: 'is alive', peer_failed: 'has failed', peer_left: 'has left',
  peer_forgotten: 'was forgotten', update: 'set', delete: 'deleted', expire: 'expired',
  service_offered: 'offers', service_changed: 'now offers', service_withdrawn: 'no longer offers',
  isolated: 'This node is isolated', paused: 'This node was paused', address_conflict: 'Address conflict',
  reconnected: 'This node is no longer isolated', name_conflict: 'is also the name of the member',
  ready: 'This node is ready', reported_failed: 'had reported this node as failed',
  wrong_cluster: 'Wrong cluster', missed: 'Missed', stopped: 'The node has stopped',
};
const KEYS = ['update', 'delete', 'expire'];
const HOUR = 3600_000;
// A shared key whose time is further ahead than this points to a wrong clock.
const MAX_CLOCK_SKEW = 600_000;
const MANY = 60;
const SHORT_VALUE = 40;
const CONTROLS = ['filter', 'offers', 'state', 'keys', 'shared'];

let state = null;
let events = [];
let last = 0;
let drawn = '';
let openMember = null;

function element(name, text, className) {
  const made = document.createElement(name);
  if (text !== undefined) made.textContent = text;
  if (className) made.className = className;
  return made;
}

function duration(ms) {
  for (const [unit, size] of [['d', 86400_000], ['h', HOUR], ['min', 60_000]])
    if (ms >= size) return `${Math.floor(ms / size)} ${unit}`;
  return `${Math.round(ms / 1000)} s`;
}

function counted(number, noun) {
  return `${number} ${noun}${number === 1 ? '' : 's'}`;
}

function count(list, of) {
  const counts = new Map();
  for (const item of list) counts.set(of(item), (counts.get(of(item)) || 0) + 1);
  return counts;
}

function drawHead() {
  const { members } = state;
  $('cluster').textContent = state.cluster;
  $('health').textContent = HEALTH[state.health] || state.health;
  $('health').className = ['joined', 'alone'].includes(state.health) ? 'good' : 'bad';
  $('self').textContent = `as ${members[0].name} sees it`;
  document.title = `${state.cluster}: ${counted(members.length, 'member')}`;
  const states = count(members, member => member.state);
  const versions = count(members.filter(member => member.state === 'alive'), member => member.software);
  const counts = ['alive', 'failed', 'left'].map(name => [name, states.get(name) || 0]);
  if (versions.size > 1) for (const [version, number] of [...versions].sort()) counts.push([`running ${version}`, number]);
  $('counts').replaceChildren(...counts.map(([name, number]) => {
    const group = element('div');
    group.append(element('dt', name), element('dd', number, name === 'failed' && number ? 'bad' : ''));
    return group;
  }));
}

const keyCount = member => `${member.keys} ${member.keys === 1 ? 'key' : 'keys'}`;
const milliseconds = ms => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;
const words = id => $(id).value.split(/[\s,]+/).filter(Boolean);
const entryOf = word => word.match(/^([^=]+)=(.*)$/)?.slice(1);

// The selected keys, plus any that the filter mentions.
function shownKeys() {
  return [...new Set([...words('keys'), ...words('filter').map(word => entryOf(word)?.[0]).filter(Boolean)])];
}

// The key prefix or action by which members are listed.
const search = () => $('offers').value.trim();

function fits(member) {
  if (state.search && !member.offers) return false;
  const text = `${member.name} ${member.peer} ${member.zone ?? ''} ${member.state} ${member.software}`.toLowerCase();
  return ['', member.state].includes($('state').value) && words('filter').every(word => {
    const [key, value] = entryOf(word) || [];
    return key ? member.values?.[key] === value : text.includes(word.toLowerCase());
  });
}

function pathSummary({ self, state, path, indirect }) {
  if (self || state !== 'alive') return '';
  if (indirect) return 'indirect (path blocked)';
  if (!path) return 'RTT unmeasured';
  return `RTT ${milliseconds(path.rtt_ms)}, ${path.congested ? 'congested' : `${duration(path.age_ms)} ago`}`;
}

function pathDetails({ self, path, indirect }) {
  if (self) return '';
  if (indirect) return 'Only other members hear from this one. Check firewalls and routes.';
  if (!path) return 'The path to this member is unmeasured.';
  const times = `${milliseconds(path.rtt_ms)} (minimum ${milliseconds(path.min_rtt_ms)})`;
  return `Round trip ${times}, ${path.congested ? '' : 'not '}congested, measured ${duration(path.age_ms)} ago`;
}

function drawMembers() {
  const shown = state.members.filter(fits);
  shown.sort((a, b) => ORDER.indexOf(a.state) - ORDER.indexOf(b.state) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  $('shown').textContent = shown.length < state.members.length ? `${shown.length} of ${state.members.length}` : '';
  const list = $('members');
  list.classList.toggle('many', shown.length > MANY);
  // Cards are as wide as the longest name or address, so that none is truncated or wrapped.
  const longest = shown.reduce((most, member) => Math.max(most, member.name.length + 12, member.peer.length + 5), 24);
  list.style.setProperty('--width', `${longest}ch`);
  // Elements are kept, so that the keyboard focus stays where it is.
  const old = new Map([...list.children].map(item => [item.dataset.peer, item]));
  const versions = [...count(state.members, member => member.software)].sort((a, b) => b[1] - a[1]);
  const items = shown.map(member => {
    const item = old.get(member.peer) || memberItem(member.peer);
    const [button] = item.children;
    const [sign, name, text, address, values, offers, path, more] = button.children;
    name.textContent = member.name;
    address.textContent = member.name === member.peer ? '' : member.peer;
    values.textContent = Object.entries(member.values || {}).map(entry => entry.join('=')).join(' · ');
    const { first = [], count: offered = 0 } = member.offers || {};
    offers.textContent = (offered > first.length ? [...first, `and ${offered - first.length} more`] : first).join('\n');
    offers.title = offers.textContent;
    path.textContent = pathSummary(member);
    path.classList.toggle('bad', Boolean(member.indirect || member.path?.congested));
    const self = member.peer === state.peer ? 'this node, ' : '';
    const isOther = member.software !== versions[0][0];
    button.className = isOther ? `${member.state} other` : member.state;
    if (sign.textContent !== SIGNS[member.state]) sign.textContent = SIGNS[member.state];
    const label = ['suspected', 'duplicate'].find((flag) => member[flag]) ?? member.state;
    text.textContent = isOther ? `${label}, ${member.software}` : label;
    const zone = member.zone ? `zone ${member.zone}, ` : '';
    more.textContent = `${self}${zone}${member.state} for ${duration(member.since_ms)}, ${keyCount(member)}`;
    button.title = `${member.name}: ${label}, version ${member.software}, ${more.textContent}`;
    return item;
  });
  if (items.length !== list.children.length || items.some((item, n) => item !== list.children[n])) {
    const focused = document.activeElement;
    list.replaceChildren(...items);
    if (list.contains(focused)) focused.focus();
  }
}

function memberItem(peer) {
  const item = element('li');
  const button = element('button');
  item.dataset.peer = peer;
  const sign = element('span', '', 'sign');
  sign.ariaHidden = 'true';
  button.append(sign, ...['name', 'state', 'address', 'values', 'offers', 'path', 'more'].map(name => element('span', '', name)));
  button.addEventListener('click', () => showMember(peer));
  item.append(button);
  return item;
}

// The keys whose values are shown in full. Rows are replaced as they age, so they can't keep this.
const expanded = new Set();

// A long value takes one line until it is clicked.
function valueCell({ key, value }) {
  if (value.length <= SHORT_VALUE && !value.includes('\n')) return element('td', value);
  const details = element('details');
  details.dataset.key = key;
  details.open = expanded.has(key);
  details.append(element('summary', value));
  details.addEventListener('toggle', () => details.open ? expanded.add(key) : expanded.delete(key));
  const cell = element('td');
  cell.append(details);
  return cell;
}

function entryRow(key, entry) {
  const row = element('tr');
  const expires = entry.ttl_ms === undefined ? '' : `in ${duration(entry.ttl_ms)}`;
  row.append(element('td'), valueCell(entry), element('td', expires));
  row.firstChild.append(key);
  return row;
}

function sharedRow(entry, now) {
  const age = now - entry.written_ms;
  const time = age < -MAX_CLOCK_SKEW
    ? element('div', `${duration(-age)} in the future (wrong clock?)`, 'bad')
    : element('div', `${duration(Math.max(age, 0))} ago`, 'dim');
  time.title = new Date(entry.written_ms).toLocaleString();
  const written = element('td', `by ${entry.writer}`);
  written.append(time);
  const row = entryRow(entry.key, entry);
  row.lastChild.before(written);
  return row;
}

// A link to the list of the members that offer this key or action.
function offersLink(text) {
  const link = element('a', text);
  link.href = `?${new URLSearchParams({ offers: text })}`;
  return link;
}

// Leaves unchanged content alone, so that the keyboard focus and selected text stay.
function replaceChanged(parent, children) {
  children.forEach((child, n) => {
    const old = parent.children[n];
    if (!old) parent.append(child);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  });
  while (parent.children.length > children.length) parent.lastElementChild.remove();
}

async function drawShared() {
  const prefix = $('shared').value;
  const { first, count: all, now_ms: now } = await get(`shared?${new URLSearchParams({ prefix })}`);
  if (prefix !== $('shared').value) return;
  const none = state.health === 'joining' ? 'none yet' : 'none';
  const number = all > first.length ? `the first ${first.length} of ${all}` : '';
  $('shared-count').textContent = all ? number : none;
  $('shared-table').hidden = !all;
  replaceChanged($('shared-keys'), first.map(entry => sharedRow(entry, now)));
}

function drawEvents() {
  const kind = $('kind').value;
  const isShown = event => kind === 'all' || KEYS.includes(event.event) === (kind === 'keys');
  const shown = events.filter(isShown).slice(-200).reverse();
  $('events').replaceChildren(...shown.map(event => {
    const item = element('li');
    const time = element('time', new Date(event.time).toLocaleTimeString());
    time.dateTime = new Date(event.time).toISOString();
    item.append(time, ' ', element('b', event.name), ` ${EVENTS[event.event] || event.event} `, element('span', event.text, 'dim'));
    return item;
  }));
  if (!shown.length) $('events').append(element('li', 'Nothing yet.', 'dim'));
}

function drawHour() {
  const recent = count(events.filter(event => event.time > Date.now() - HOUR), event => event.event);
  const number = name => recent.get(name) || 0;
  const changes = KEYS.reduce((sum, name) => sum + number(name), 0);
  const words = [`${number('peer_alive')} joined or returned`, `${number('peer_failed')} failed`, `${number('peer_left')} left`];
  // The server keeps the last 1,000 key changes.
  words.push(changes >= 1000 ? `${changes} or more key changes` : counted(changes, 'key change'));
  $('hour').textContent = `In the last hour: ${words.join(', ')}.`;
}

async function get(path) {
  const response = await fetch(path, { signal: AbortSignal.timeout(10_000) });
  if (!response.ok) throw new Error(`${response.status} ${(await response.text()).trim()}`);
  return response.json();
}

async function showMember(peer) {
  openMember = peer;
  // Put the member in the URL, so that the link can be shared.
  history.replaceState(null, '', `#${peer}`);
  $('member-title').textContent = peer;
  $('member-info').textContent = 'Loading…';
  for (const id of ['member-path', 'member-actions', 'member-keys']) $(id).replaceChildren();
  if (!$('member').open) $('member').showModal();
  await drawMember();
}

async function drawMember() {
  const peer = openMember;
  if (!peer) return;
  try {
    const member = await get(`member?peer=${encodeURIComponent(peer)}`);
    if (peer !== openMember) return;
    $('member-title').textContent = member.name === member.peer ? member.peer : `${member.name} (${member.peer})`;
    const phi = member.phi === undefined ? '' : `, suspicion level ${member.phi.toFixed(1)}`;
    const zone = member.zone ? `, in zone ${member.zone}` : '';
    const info = `${member.state} for ${duration(member.since_ms)}${zone}${phi}, Grapevine ${member.software}`;
    $('member-info').textContent = `${info}, ${keyCount(member)}${member.keys > member.entries.length ? `, showing the first ${member.entries.length}` : ''}`;
    $('member-path').textContent = pathDetails(member);
    const actions = member.actions.map(action => {
      const item = element('li');
      item.append(offersLink(action));
      return item;
    });
    replaceChanged($('member-actions'), actions.length ? actions : [element('li', 'none', 'dim')]);
    replaceChanged($('member-keys'), member.entries.map(entry => entryRow(offersLink(entry.key), entry)));
  } catch (error) {
    if (peer === openMember) $('member-info').textContent = `Cannot show this member: ${error.message}`;
  }
}

async function update() {
  try {
    const after = last;
    const offers = search();
    const next = await get(`state?${new URLSearchParams({ after, keys: shownKeys(), offers })}`);
    // Another update has overtaken this one.
    if (after !== last || offers !== search()) return;
    // The server was restarted, and counts from 0 again.
    if (next.last < last) {
      [events, last] = [[], 0];
      return update();
    }
    state = { ...next, search: offers };
    last = next.last;
    // Key changes must not push out failures, which are rare.
    const all = events.concat(next.events);
    const isKey = event => KEYS.includes(event.event);
    events = [all.filter(isKey).slice(-1000), all.filter(event => !isKey(event)).slice(-1000)]
      .flat()
      .sort((a, b) => a.number - b.number);
    $('problem').hidden = true;
    drawHead();
    drawMembers();
    if (next.events.length || !drawn) drawEvents();
    drawHour();
    drawn = 'yes';
    await drawShared();
    await drawMember();
  } catch (error) {
    $('problem').textContent = `No response from the agent (${error.message}). Retrying…`;
    $('problem').hidden = false;
    $('health').textContent = 'no response';
    $('health').className = 'bad';
  }
}

async function run() {
  for (;;) {
    // A hidden page sends no requests.
    if (!document.hidden) await update();
    await new Promise(done => setTimeout(done, 1000));
  }
}

// Keep the filters in the URL, so that the link can be shared.
const query = new URLSearchParams(location.search);
for (const id of CONTROLS) {
  $(id).value = query.get(id) || '';
  $(id).addEventListener('input', () => {
    const chosen = CONTROLS.map(id => [id, $(id).value]).filter(([, value]) => value);
    history.replaceState(null, '', `?${new URLSearchParams(chosen)}`);
    if (state) drawMembers();
    update();
  });
}
$('kind').addEventListener('change', drawEvents);
$('member').addEventListener('close', () => {
  openMember = null;
  history.replaceState(null, '', location.pathname + location.search);
});
if (location.hash) showMember(decodeURIComponent(location.hash.slice(1)));
run();
