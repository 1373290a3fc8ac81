// The table of actions.

import { $, draw, element } from './dom.mjs';
import { duration, milliseconds } from './format.mjs';
import { dialogIds } from './members.mjs';

/**
 * @typedef {import('./members.mjs').Member} Member
 * @typedef {{count: number, errors: number, total_us: number}} Calls
 * @typedef {{name: string, peer?: string, fallback: boolean, local: boolean, ejected: boolean}} Provider
 *
 * @typedef {object} Action
 * @property {string} pattern
 * @property {string} id
 * @property {string} state
 * @property {boolean} failing
 * @property {boolean} moving
 * @property {number} moved
 * @property {string} [stand_in]
 * @property {string} [needed_by]
 * @property {number} calls_in_progress
 * @property {number} requests_in_progress
 * @property {Provider[]} providers
 * @property {number} provider_count
 * @property {string} [last_provider]
 * @property {Calls} [made]
 * @property {Calls} [received]
 *
 * @typedef {object} ActionList
 * @property {Action[]} first
 * @property {number} count
 * @property {number} total
 * @property {number} absent
 * @property {number} uncalled
 * @property {number} failing
 * @property {number} moving
 * @property {number} failed_calls
 * @property {number} unmatched_calls
 * @property {number} period_ms
 * @property {string} [hint]
 *
 * @typedef {{drained: Set<string>, dialogIds: Map<string, string>}} Hosts the members, by address
 */

/** @type {Record<string, string>} */
const SIGNS = { served: '●', failing: '✕', moving: '▲', absent: '▲', covered: '○', retired: '○', gone: '○' };
// The bars are relative to the slowest action, but stay short if all are faster than this.
const FULL_BAR_MS = 100;

/** The `id` of the action whose providers are all listed. */
export let expandedAction = '';

/** @param {string} id */
export function toggleProviders(id) {
  expandedAction = id === expandedAction ? '' : id;
}

/**
 * @param {ActionList} list
 * @param {Member[]} members
 */
export function drawActions({ first, count, total, unmatched_calls: unmatched, period_ms: period, hint }, members) {
  $('actions-section').hidden = !total && !unmatched;
  $('actions-table').hidden = !count && !unmatched;
  const matching = count < total ? `${count} of ${total}` : '';
  draw($('actions-count'), count > first.length ? `the first ${first.length} of ${count}` : matching);
  draw($('actions-hint'), hint ?? `Calls at this agent in the last ${duration(period)}. Failing and slow actions come first.`);
  const drained = new Set(members.filter(member => member.drained).map(member => member.peer));
  const hosts = { drained, dialogIds: dialogIds(members) };
  const latencies = first.flatMap(({ made, received }) => [made, received]).map(calls => calls ? meanMs(calls) : 0);
  const scale = { period, slowest: Math.max(FULL_BAR_MS, ...latencies) };
  draw($('actions'), unmatched > 0 && unmatchedRow(unmatched, period), ...first.map(action => actionRow(action, hosts, scale)));
}

/**
 * @param {number} count
 * @param {number} period
 */
function unmatchedRow(count, period) {
  return element('tr', { 'data-id': 'unmatched', class: 'failing' },
    element('td', {}, element('div', { class: 'pattern' }, 'Calls that match no action'), stateLabel('failing', 'calls fail')),
    element('td', { class: 'dim' }, 'Their pattern may be retired or misspelled, or its providers may be down.'),
    element('td', {}, element('div', { class: 'calls made' }, ...rateAndErrors('made', { count, errors: count }, period))));
}

/**
 * @param {Action} action
 * @param {Hosts} hosts
 * @param {{period: number, slowest: number}} scale
 */
function actionRow(action, hosts, scale) {
  const { pattern, made, received, moved } = action;
  const running = inProgress(action);
  const { status, text } = describe(action);
  return element('tr', { 'data-id': pattern, class: status },
    element('td', {}, element('div', { class: 'pattern' }, pattern || '{}'), stateLabel(status, text)),
    element('td', { class: 'providers' }, ...providers(action, hosts)),
    element('td', {},
      made && callsLine('made', made, scale),
      received && callsLine('received', received, scale),
      moved > 0 && element('div', { class: 'calls moved' }, rate('moved', moved, scale.period)),
      // The line stays between calls, so that the rows below it don't jump.
      element('div', { class: 'dim' }, made || received || moved || running ? `in progress: ${running || 'none'}` : whyNoCalls(action))));
}

/** @param {Action} action */
function describe({ state, failing, moving, stand_in: standIn, needed_by: neededBy }) {
  if (neededBy) return { status: 'failing', text: `down, as is the narrower ${neededBy}` };
  if (failing) return { status: 'failing', text: state === 'served' ? 'calls fail' : `${state}, calls fail` };
  if (moving) return { status: 'moving', text: 'calls move to a fallback' };
  if (standIn !== undefined) return { status: 'covered', text: `goes to the fallback ${standIn || '{}'}` };
  return { status: state, text: state };
}

/**
 * @param {string} status
 * @param {string} text
 */
function stateLabel(status, text) {
  return element('span', { class: 'state' }, element('span', { 'aria-hidden': 'true' }, `${SIGNS[status]} `), text);
}

/**
 * A call from this agent to itself is in both numbers, so they can't be added.
 * @param {Action} action
 */
function inProgress({ calls_in_progress: made, requests_in_progress: handled }) {
  return [made && `${made} made`, handled && `${handled} being handled`].filter(Boolean).join(', ');
}

/** @param {Action} action */
function whyNoCalls({ state, provider_count: count, stand_in: standIn }) {
  if (standIn !== undefined) return "its calls count as the fallback's";
  if (state === 'retired' && !count) return 'its calls go to another action, or match none';
  return 'no calls at this agent';
}

/**
 * @param {Action} action
 * @param {Hosts} hosts
 */
function providers({ id, providers: named, provider_count: count, last_provider: last }, hosts) {
  if (!count) return [element('span', { class: 'dim' }, last ? `last offered by ${last}` : 'no provider')];
  const items = named.map(provider => providerItem(provider, hosts));
  const isExpanded = id === expandedAction;
  const more = count > named.length && `and ${count - named.length} more`;
  if (more && isExpanded) items.push(element('span', {}, more));
  if (more || isExpanded) {
    const attributes = { class: 'link', 'data-id': 'more', 'data-providers': id, 'aria-expanded': String(isExpanded) };
    items.push(element('button', attributes, isExpanded ? 'show fewer' : more));
  }
  return items.flatMap((item, index) => index ? [', ', item] : [item]);
}

/**
 * @param {Provider} provider
 * @param {Hosts} hosts
 */
function providerItem({ name, peer = '', fallback, local, ejected }, hosts) {
  const member = hosts.dialogIds.get(peer) ?? peer;
  return element('span', { class: 'provider', 'data-id': `${name} ${peer} ${local}` },
    member ? element('a', { href: `#${encodeURIComponent(member)}`, 'data-member': member }, name) : name,
    fallback && element('span', { class: 'dim' }, ' (fallback)'),
    local && element('span', { class: 'dim' }, ' (not advertised)'),
    ejected && element('span', { class: 'bad' }, ' (ejected)'),
    hosts.drained.has(peer) && element('span', { class: 'warning' }, ' (drained)'));
}

/**
 * @param {string} direction
 * @param {Calls} calls
 * @param {{period: number, slowest: number}} scale
 */
function callsLine(direction, calls, { period, slowest }) {
  const latency = meanMs(calls);
  return element('div', { class: `calls ${direction}` },
    ...rateAndErrors(direction, calls, period),
    element('span', { class: 'latency' }, milliseconds(latency),
      element('meter', { value: (latency / slowest).toFixed(2), 'aria-hidden': 'true' })));
}

/**
 * @param {string} direction
 * @param {{count: number, errors: number}} calls
 * @param {number} period
 */
function rateAndErrors(direction, { count, errors }, period) {
  return [
    rate(direction, count, period),
    element('span', { class: errors ? 'errors bad' : 'errors dim', title: `${errors} of ${count}` },
      errors ? `${rounded(100 * errors / count)}% fail` : 'none'),
  ];
}

/**
 * @param {string} direction
 * @param {number} count
 * @param {number} period
 */
function rate(direction, count, period) {
  return element('span', { class: 'rate', title: `${count} ${direction}` },
    `${rounded(count * 1000 / period)}/s `, element('span', { class: 'dim' }, direction));
}

/** @param {Calls} calls */
const meanMs = calls => calls.total_us / calls.count / 1000;

/**
 * Keeps two digits of a small number, so that it doesn't become zero.
 * @param {number} number
 */
const rounded = number => number < 10 ? Number(number.toPrecision(2)) : Math.round(number);
