// The list of events, and their counts.

import { $, draw, element } from './dom.mjs';
import { clock, counted, duration } from './format.mjs';
import { historyLink } from './shared.mjs';

/**
 * @typedef {object} Recorded
 * @property {number} number
 * @property {number} time
 * @property {string} event
 * @property {string} text
 * @property {string} [name]
 * @property {string} [key]
 * @property {string} [note]
 * @property {number} [written_ms]
 * @property {number} [count]
 */

/** @type {Record<string, string>} */
const EVENTS = {
  peer_alive: 'is alive', peer_failed: 'has failed', peer_left: 'has left',
  peer_restarted: 'restarted without leaving',
  peer_forgotten: 'was forgotten', update: 'set', delete: 'deleted', expire: 'expired',
  service_offered: 'offers', service_changed: 'now offers', service_withdrawn: 'no longer offers',
  isolated: 'This node is isolated', paused: 'This node was paused', address_conflict: 'Address conflict',
  reconnected: 'This node is no longer isolated', name_conflict: 'is also the name of the member',
  ready: 'This node is ready', reported_failed: 'had reported this node as failed',
  wrong_cluster: 'Wrong cluster', missed: 'Missed', stopped: 'The node has stopped',
  drained: 'was drained', undrained: 'is no longer drained',
  shared_set: 'set the shared key', shared_deleted: 'deleted the shared key',
  shared_expired: 'Expired: the shared key', shared_removed: 'Removed: the shared key',
};
// A change that took longer than this to arrive also shows when it was made.
const LATE_MS = 5000;
const HOUR = 3600_000;

/** @param {{events: Recorded[], counts: {period_ms: number, events: Record<string, number>}}} state */
export function drawEvents({ events, counts }) {
  const items = events.map(eventItem).reverse();
  draw($('events'), ...items, !items.length && element('li', { class: 'dim' }, 'Nothing yet.'));
  const { peer_alive = 0, peer_restarted = 0, peer_failed = 0, peer_left = 0 } = counts.events;
  const period = counts.period_ms >= HOUR ? 'hour' : `${duration(counts.period_ms)} (as far back as this agent can tell)`;
  draw($('hour'), `In the last ${period}: `, `${peer_alive} joined or returned, ${peer_failed} failed, `
    + `${peer_restarted} restarted without leaving, ${peer_left} left.`);
}

/** @param {Recorded} event */
function eventItem({ number, time, event, text, name, key, note, written_ms: written = time, count }) {
  const burst = count && `${name ? 'made ' : ''}${counted(count, 'more change')} to shared keys`;
  return element('li', { 'data-id': `${time} ${number}` },
    element('time', { datetime: new Date(time).toISOString() }, clock(time)), ' ',
    element('b', {}, name), ` ${burst || EVENTS[event] || event} `,
    key !== undefined && historyLink(key),
    key !== undefined && text && ' = ',
    element('span', { class: 'dim' }, text),
    note && element('div', { class: 'note' }, note),
    Math.abs(time - written) > LATE_MS && element('div', { class: 'dim' }, `The change is dated ${clock(written)}.`));
}
