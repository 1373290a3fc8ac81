// The members' cards, and the details of one member.

import { get, Refusal } from './agent.mjs';
import { $, draw, element } from './dom.mjs';
import { fieldLink } from './fields.mjs';
import { counted, duration, milliseconds, timeLeft } from './format.mjs';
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
 * @property {Drain} [drained]
 * @property {{rtt_ms: number, min_rtt_ms: number, age_ms: number, congested: boolean}} [path]
 * @property {Record<string, string>} [values]
 * @property {{first: string[], count: number}} [offers]
 *
 * @typedef {object} State
 * @property {string} cluster
 * @property {string} health
 * @property {string} [stale]
 * @property {number} withheld
 * @property {Member[]} members
 * @property {OrphanedDrain[]} orphaned_drains
 * @property {string} [filter_error]
 * @property {string} [filter_hint]
 *
 * @typedef {{note?: string, ttl_ms?: number}} Drain
 * @typedef {Drain & {name: string}} OrphanedDrain a drain whose member is gone
 * @typedef {{key: string, value: string, version: number, ttl_ms?: number}} Entry
 */

/** @type {Record<string, string>} */
const SIGNS = { joining: '◐', alive: '●', failed: '✕', left: '○', suspected: '▲', duplicate: '▲' };
const ORDER = ['failed', 'joining', 'alive', 'left'];
const MANY = 60;

/**
 * @param {State} state
 * @param {string} wantedState
 * @param {string} filter which the agent has already applied to the members
 * @param {string} search the key prefix or action by which members are listed
 */
export function drawMembers({ members, orphaned_drains: drains, filter_error: error, filter_hint: hint }, wantedState, filter, search) {
  const found = members.filter(member => member.matches && (!search || member.offers));
  const shown = found.filter(member => ['', member.state, member.drained && 'drained'].includes(wantedState));
  shown.sort((a, b) => ORDER.indexOf(a.state) - ORDER.indexOf(b.state) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  const foundDrains = drains.filter(drain => matchesDrain(filter, drain) && !search);
  const shownDrains = ['', 'drained'].includes(wantedState) ? foundDrains : [];
  const cards = shown.length + shownDrains.length;
  const total = members.length + drains.length;
  draw($('shown'), error ?? (cards < total && `${cards} of ${total}`));
  $('shown').className = error ? 'bad' : 'dim';
  draw($('members-hint'), !cards && !error && (hint ?? whyNone(found.length + foundDrains.length, wantedState)));
  const list = $('members');
  list.classList.toggle('many', shown.length > MANY);
  // Cards are as wide as the longest name or address, so that these only wrap on a narrow screen.
  const longest = shown.reduce((most, member) => Math.max(most, member.name.length + 15, member.peer.length + 5), 24);
  list.style.setProperty('--width', `${longest}ch`);
  const [[usualVersion]] = [...count(members.map(member => member.software))].sort((a, b) => b[1] - a[1]);
  const ids = dialogIds(members);
  draw(list, ...shownDrains.map(drainCard), ...shown.map(member => card(member, usualVersion, ids.get(member.peer) ?? member.peer)));
}

/**
 * Returns what opens each member's dialog, by address. That is its name, which outlasts a restart on
 * another port, unless several members have that name.
 * @param {Member[]} members
 */
export function dialogIds(members) {
  const names = count(members.map(member => member.name));
  return new Map(members.map(({ name, peer }) => [peer, names.get(name) === 1 ? name : peer]));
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
    const reason = error.status === 404 ? 'this agent knows no such member. It may have been forgotten.' : error.message;
    return () => clearMember(peer, `Cannot show this member: ${reason}`);
  }
  /** @type {HTMLElement[]} */
  const rows = [];
  for (const { key, value, version, ttl_ms: ttl } of member.entries) {
    rows.push(element('tr', { 'data-id': key },
      element('td', {}, fieldLink('offers', key)),
      await valueCell(value, `${member.generation} ${version}`, 'member/value', { peer: member.peer, key }),
      element('td', { class: 'expires' }, ttl !== undefined && `in ${timeLeft(ttl)}`)));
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
    const actions = member.actions.map(action => element('li', {}, fieldLink('offers', action || '{}')));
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

/** @param {{drained?: Drain}} member */
function drainDetails({ drained }) {
  if (!drained) return [];
  const { note, ttl_ms: ttl } = drained;
  return [
    element('span', { class: 'warning' }, ttl === undefined ? 'drained' : `drained for another ${timeLeft(ttl)}`),
    note && element('span', { class: 'note' }, note),
  ];
}

/** @param {string[]} names */
export function count(names) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const name of names) counts.set(name, (counts.get(name) || 0) + 1);
  return counts;
}

/** @param {Member} member */
export function label({ state, suspected, duplicate }) {
  if (state !== 'alive') return state;
  if (suspected) return 'suspected';
  return duplicate ? 'duplicate' : state;
}

/**
 * @param {Member} member
 * @param {string} usualVersion
 * @param {string} dialogId
 */
function card(member, usualVersion, dialogId) {
  const { name, peer, software } = member;
  const status = label(member);
  const isOther = software !== usualVersion;
  const { first = [], count: offered = 0 } = member.offers || {};
  const offers = (offered > first.length ? [...first, `and ${offered - first.length} more`] : first).join('\n');
  const values = Object.entries(member.values || {}).map(entry => entry.join('=')).join(' · ');
  const zone = member.zone ? `zone ${member.zone}, ` : '';
  const more = `${member.self ? 'this node, ' : ''}${zone}${member.state} for ${duration(member.since_ms)}, ${counted(member.keys, 'key')}`;
  const title = `${name}: ${status}, version ${software}, ${more}`;
  return element('li', { 'data-id': dialogId },
    element('button', { class: isOther ? `${status} other` : status, 'data-member': dialogId, title },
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

/**
 * A drain without a member has only its name and its labels to match.
 * @param {string} filter
 * @param {OrphanedDrain} drain
 */
function matchesDrain(filter, { name }) {
  const shown = `${name} drained gone`.toLowerCase();
  const entries = [`name=${name}`, 'state=drained', 'state=gone'];
  return filter.split(/[\s,]+/).every(term => entries.includes(term) || shown.includes(term.toLowerCase()));
}

/** @param {OrphanedDrain} drain */
function drainCard(drain) {
  return element('li', { 'data-id': `drain of ${drain.name}` },
    element('div', { class: 'gone' },
      element('span', { class: 'sign', 'aria-hidden': 'true' }, SIGNS.left),
      element('span', { class: 'name' }, drain.name),
      element('span', { class: 'state' }, 'gone'),
      element('span', { class: 'drain' }, ...drainDetails({ drained: drain })),
      element('span', { class: 'more' }, 'The next member with this name starts drained, unless you run `grapevine undrain`.')));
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
