// The table of actions.

import { $, draw, element } from './dom.mjs';
import { duration, milliseconds } from './format.mjs';
import { offersLink } from './members.mjs';

/**
 * @typedef {import('./members.mjs').Member} Member
 * @typedef {{count: number, errors: number, total_us: number}} Calls
 * @typedef {{name: string, peer?: string, fallback: boolean, local: boolean}} Provider
 *
 * @typedef {object} Action
 * @property {string} pattern
 * @property {string} state
 * @property {boolean} failing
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
 * @property {number} failing
 * @property {number} period_ms
 * @property {string} [hint]
 */

/** @type {Record<string, string>} */
const SIGNS = { served: '●', failing: '✕', absent: '▲', retired: '○', gone: '○' };
// The bars are relative to the slowest action, but stay short if all are faster than this.
const FULL_BAR_MS = 100;

/**
 * @param {ActionList} list
 * @param {Member[]} members
 */
export function drawActions({ first, count, total, period_ms: period, hint }, members) {
  $('actions-section').hidden = !total;
  $('actions-table').hidden = !count;
  const matching = count < total ? `${count} of ${total}` : '';
  draw($('actions-count'), count > first.length ? `the first ${first.length} of ${count}` : matching);
  draw($('actions-hint'), hint ?? `Calls at this agent in the last ${duration(period)}. Failing and slow actions come first.`);
  const drained = new Set(members.filter(member => member.drained).map(member => member.peer));
  const latencies = first.flatMap(({ made, received }) => [made, received]).map(calls => calls ? meanMs(calls) : 0);
  const scale = { period, slowest: Math.max(FULL_BAR_MS, ...latencies) };
  draw($('actions'), ...first.map(action => actionRow(action, drained, scale)));
}

/**
 * @param {Action} action
 * @param {Set<string>} drained the addresses of the drained members
 * @param {{period: number, slowest: number}} scale
 */
function actionRow(action, drained, scale) {
  const { pattern, state, failing, made, received } = action;
  const status = failing ? 'failing' : state;
  return element('tr', { 'data-id': pattern, class: status },
    element('td', {},
      element('div', { class: 'pattern' }, pattern || '{}'),
      element('span', { class: 'state' },
        element('span', { 'aria-hidden': 'true' }, `${SIGNS[status]} `),
        failing ? 'absent, calls fail' : state)),
    element('td', { class: 'providers' }, ...providers(action, drained)),
    element('td', {},
      made && callsLine('made', made, scale),
      received && callsLine('received', received, scale),
      !made && !received && element('span', { class: 'dim' }, 'no calls')));
}

/**
 * @param {Action} action
 * @param {Set<string>} drained
 */
function providers({ pattern, providers: named, provider_count: count, last_provider: last }, drained) {
  if (!count) return [element('span', { class: 'dim' }, last ? `last offered by ${last}` : 'no provider')];
  const items = named.map(({ name, peer, fallback, local }) => element('span', { class: 'provider' },
    peer ? element('a', { href: `#${peer}`, 'data-member': peer }, name) : name,
    fallback && element('span', { class: 'dim' }, ' (fallback)'),
    local && element('span', { class: 'dim' }, ' (not advertised)'),
    drained.has(peer ?? '') && element('span', { class: 'warning' }, ' (drained)')));
  if (count > named.length) items.push(offersLink(pattern || '{}', `and ${count - named.length} more`));
  return items.flatMap((item, index) => index ? [', ', item] : [item]);
}

/**
 * @param {string} direction
 * @param {Calls} calls
 * @param {{period: number, slowest: number}} scale
 */
function callsLine(direction, calls, { period, slowest }) {
  const { count, errors } = calls;
  const latency = meanMs(calls);
  return element('div', { class: `calls ${direction}` },
    element('span', { class: 'rate', title: `${count} ${direction}` },
      `${rounded(count * 1000 / period)}/s `, element('span', { class: 'dim' }, direction)),
    element('span', { class: errors ? 'errors bad' : 'errors dim', title: `${errors} of ${count}` },
      errors ? `${rounded(100 * errors / count)}% fail` : 'none'),
    element('span', { class: 'latency' }, milliseconds(latency),
      element('meter', { value: (latency / slowest).toFixed(2), 'aria-hidden': 'true' })));
}

/** @param {Calls} calls */
const meanMs = calls => calls.total_us / calls.count / 1000;

/**
 * Keeps two digits of a small number, so that it doesn't become zero.
 * @param {number} number
 */
const rounded = number => number < 10 ? Number(number.toPrecision(2)) : Math.round(number);
