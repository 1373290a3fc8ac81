// The page's header, the members' cards, and the details of one member.

import { get, Refusal } from './agent.mjs';
import { $, draw, element } from './dom.mjs';
import { counted, duration, milliseconds } from './format.mjs';
import { valueCell } from './values.mjs';

/**
 * @typedef {object} Member
 * @property {string} peer
 * @property {string} name
 * @property {string} state
 * @property {string} software
 * @property {number} generation
 * @property {number} since_ms
 * @property {number} keys
 * @property {boolean} self
 * @property {boolean} suspected
 * @property {boolean} [duplicate]
 * @property {boolean} [indirect]
 * @property {boolean} [matches]
 * @property {string} [zone]
 * @property {number} [phi]
 * @property {{note?: string, ttl_ms?: number}} [drained]
 * @property {{rtt_ms: number, min_rtt_ms: number, age_ms: number, congested: boolean}} [path]
 * @property {Record<string, string>} [values]
 * @property {{first: string[], count: number}} [offers]
 *
 * @typedef {{cluster: string, health: string, members: Member[], filter_error?: string, filter_hint?: string}} State
 * @typedef {{key: string, value: string, version: number, ttl_ms?: number}} Entry
 */

/** @type {Record<string, string>} */
const SIGNS = { joining: '◐', alive: '●', failed: '✕', left: '○', suspected: '▲', duplicate: '▲' };
/** @type {Record<string, string>} */
const HEALTH = {
  joined: 'joined', alone: 'alone: no other known members', joining: 'joining: waiting for the cluster state',
  isolated: 'isolated: cannot reach any other member', leaving: 'leaving',
  duplicate: "duplicate: another member had this node's name first",
};
const ORDER = ['failed', 'joining', 'alive', 'left'];
const MANY = 60;

/**
 * @param {State} state
 * @param {{absent: number, failing: number}} actions
 */
export function drawHead({ cluster, health, members }, { absent, failing }) {
  const labels = count(members.map(label));
  const warnings = ['suspected', 'duplicate'].filter(name => labels.has(name));
  draw($('cluster'), cluster);
  $('cluster').dataset.title = `${cluster}: ${counted(members.length, 'member')}`;
  draw($('health'), HEALTH[health] || health);
  const color = warnings.length ? 'warning' : 'good';
  $('health').className = ['joined', 'alone'].includes(health) ? color : 'bad';
  draw($('self'), `as ${members[0].name} sees it`);
  const versions = count(members.filter(member => member.state === 'alive').map(member => member.software));
  const drained = members.filter(member => member.drained).length;
  const uncalled = absent - failing;
  draw($('counts'),
    counter('alive', labels.get('alive')),
    ...warnings.map(name => counter(name, labels.get(name), 'warning')),
    counter('failed', labels.get('failed'), labels.has('failed') ? 'bad' : ''),
    counter('left', labels.get('left')),
    drained > 0 && counter('drained', drained, 'warning'),
    failing > 0 && counter(`absent ${failing === 1 ? 'action' : 'actions'} with failing calls`, failing, 'bad'),
    uncalled > 0 && counter(`absent ${uncalled === 1 ? 'action' : 'actions'} without calls`, uncalled, 'warning'),
    ...versions.size > 1 ? [...versions].sort().map(([version, number]) => counter(`running ${version}`, number)) : []);
}

/**
 * @param {State} state
 * @param {string} wantedState
 * @param {string} search the key prefix or action by which members are listed
 */
export function drawMembers({ members, filter_error: error, filter_hint: hint }, wantedState, search) {
  const found = members.filter(member => member.matches && (!search || member.offers));
  const shown = found.filter(member => ['', member.state, member.drained && 'drained'].includes(wantedState));
  shown.sort((a, b) => ORDER.indexOf(a.state) - ORDER.indexOf(b.state) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  draw($('shown'), error ?? (shown.length < members.length && `${shown.length} of ${members.length}`));
  $('shown').className = error ? 'bad' : 'dim';
  draw($('members-hint'), !shown.length && !error && (hint ?? whyNone(found.length, wantedState)));
  const list = $('members');
  list.classList.toggle('many', shown.length > MANY);
  // Cards are as wide as the longest name or address, so that these only wrap on a narrow screen.
  const longest = shown.reduce((most, member) => Math.max(most, member.name.length + 15, member.peer.length + 5), 24);
  list.style.setProperty('--width', `${longest}ch`);
  const [[usualVersion]] = [...count(members.map(member => member.software))].sort((a, b) => b[1] - a[1]);
  draw(list, ...shown.map(member => card(member, usualVersion)));
}

/**
 * Fetches a member's details, and returns a function that draws them.
 * @param {string} peer an address or a name
 */
export async function loadMember(peer) {
  /** @type {Member & {entries: Entry[], actions: string[], action_count: number}} */
  let member;
  try {
    member = await get('member', { peer });
  } catch (error) {
    if (!(error instanceof Refusal && [404, 503].includes(error.status))) throw error;
    return () => clearMember(peer, `Cannot show this member: ${error.message}`);
  }
  /** @type {HTMLElement[]} */
  const rows = [];
  for (const { key, value, version, ttl_ms: ttl } of member.entries) {
    rows.push(element('tr', { 'data-id': key },
      element('td', {}, offersLink(key)),
      await valueCell(value, `${member.generation} ${version}`, 'member/value', { peer: member.peer, key }),
      element('td', { class: 'expires' }, ttl !== undefined && `in ${duration(ttl)}`)));
  }
  return () => {
    draw($('member-title'), member.name === member.peer ? member.peer : `${member.name} (${member.peer})`);
    const doubt = label(member) === member.state ? '' : `, ${label(member)}`;
    const phi = member.phi === undefined ? '' : `, suspicion level ${member.phi.toFixed(1)}`;
    const zone = member.zone ? `, in zone ${member.zone}` : '';
    const part = member.keys > rows.length ? `, showing the first ${rows.length}` : '';
    draw($('member-info'), `${member.state} for ${duration(member.since_ms)}${doubt}${zone}${phi}`,
      `, Grapevine ${member.software}, ${counted(member.keys, 'key')}${part}`);
    draw($('member-path'), pathDetails(member));
    draw($('member-drain'), ...drainDetails(member));
    const actions = member.actions.map(action => element('li', {}, offersLink(action || '{}')));
    const remark = actionsRemark(member.state, actions.length, member.action_count);
    draw($('member-actions'), remark && element('li', { class: 'dim' }, remark), ...actions);
    draw($('member-keys'), ...rows);
  };
}

/**
 * @param {string} peer
 * @param {string} info
 */
export function clearMember(peer, info) {
  draw($('member-title'), peer);
  draw($('member-info'), info);
  for (const id of ['member-path', 'member-drain', 'member-actions', 'member-keys']) draw($(id));
}

/**
 * Explains an empty list, given that Filter and Offering each match some member.
 * @param {number} found how many members match both
 * @param {string} wantedState
 */
function whyNone(found, wantedState) {
  if (!found) return 'Some members match Filter, and others match Offering, but none matches both.';
  return `State hides ${counted(found, 'member')}, because it only shows “${wantedState}”.`;
}

/**
 * @param {string} state the member's state
 * @param {number} listed
 * @param {number} total
 */
function actionsRemark(state, listed, total) {
  if (state === 'joining') return 'unknown until the member has joined';
  const part = total > listed ? ` (the first ${listed} of ${total})` : '';
  if (state === 'alive') return total ? part : 'none';
  return total ? `None now. It last offered${part}:` : 'None now, and this agent has no record of earlier ones.';
}

/** @param {Member} member */
function drainDetails({ drained }) {
  if (!drained) return [];
  const { note, ttl_ms: ttl } = drained;
  return [
    element('span', { class: 'warning' }, ttl === undefined ? 'drained' : `drained for another ${duration(ttl)}`),
    note && element('span', { class: 'note' }, note),
  ];
}

/** @param {string[]} names */
function count(names) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const name of names) counts.set(name, (counts.get(name) || 0) + 1);
  return counts;
}

/** @param {string} name */
function counter(name, number = 0, color = '') {
  return element('div', { 'data-id': name }, element('dt', {}, name), element('dd', { class: color }, String(number)));
}

/** @param {Member} member */
function label({ state, suspected, duplicate }) {
  if (state !== 'alive') return state;
  if (suspected) return 'suspected';
  return duplicate ? 'duplicate' : state;
}

/**
 * @param {Member} member
 * @param {string} usualVersion
 */
function card(member, usualVersion) {
  const { name, peer, software } = member;
  const status = label(member);
  const isOther = software !== usualVersion;
  const { first = [], count: offered = 0 } = member.offers || {};
  const offers = (offered > first.length ? [...first, `and ${offered - first.length} more`] : first).join('\n');
  const values = Object.entries(member.values || {}).map(entry => entry.join('=')).join(' · ');
  const zone = member.zone ? `zone ${member.zone}, ` : '';
  const more = `${member.self ? 'this node, ' : ''}${zone}${member.state} for ${duration(member.since_ms)}, ${counted(member.keys, 'key')}`;
  const title = `${name}: ${status}, version ${software}, ${more}`;
  return element('li', { 'data-id': peer },
    element('button', { class: isOther ? `${status} other` : status, 'data-member': peer, title },
      element('span', { class: 'sign', 'aria-hidden': 'true' }, SIGNS[status]),
      element('span', { class: 'name' }, name),
      element('span', { class: 'state' }, isOther ? `${status}, ${software}` : status),
      element('span', { class: 'address' }, name !== peer && peer),
      element('span', { class: 'drain' }, ...drainDetails(member)),
      element('span', { class: 'values' }, values),
      element('span', { class: 'offers', title: offers }, offers),
      element('span', { class: member.indirect || member.path?.congested ? 'path bad' : 'path' }, pathSummary(member)),
      element('span', { class: 'more' }, more)));
}

/** @param {Member} member */
function pathSummary({ self, state, path, indirect }) {
  if (self || state !== 'alive') return '';
  if (indirect) return 'indirect (path blocked)';
  if (!path) return 'RTT unmeasured';
  return `RTT ${milliseconds(path.rtt_ms)}, ${path.congested ? 'congested' : `${duration(path.age_ms)} ago`}`;
}

/** @param {Member} member */
function pathDetails({ self, path, indirect }) {
  if (self) return '';
  if (indirect) return 'Only other members hear from this one. Check firewalls and routes.';
  if (!path) return 'The path to this member is unmeasured.';
  const times = `${milliseconds(path.rtt_ms)} (minimum ${milliseconds(path.min_rtt_ms)})`;
  return `Round trip ${times}, ${path.congested ? '' : 'not '}congested, measured ${duration(path.age_ms)} ago`;
}

/**
 * Returns a link to the list of the members that offer this key or action.
 * @param {string} offer
 */
export function offersLink(offer, text = offer) {
  return element('a', { href: `?${new URLSearchParams({ offers: offer })}` }, text);
}
