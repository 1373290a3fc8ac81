// The table of shared keys, and the history of one.

import { get, Refusal } from './agent.mjs';
import { $, draw, element } from './dom.mjs';
import { fieldLink } from './fields.mjs';
import { duration, timeLeft } from './format.mjs';
import { valueCell } from './values.mjs';

/**
 * @typedef {{writer: string, written_ms: number, version: string, note?: string}} Write
 * @typedef {Write & {key: string, value: string, ttl_ms?: number}} Entry
 * @typedef {{prefix: string, first: Entry[], count: number, ending?: string, similar?: string, now_ms: number}} List
 * @typedef {Write & {change: string, value?: string, has_ttl: boolean, lost: boolean}} Change
 */

// A shared key whose time is further ahead than this points to a wrong clock.
const MAX_CLOCK_SKEW = 600_000;
/** @type {Record<string, string>} */
const ENDINGS = { deleted: 'was deleted, if it ever existed', expired: 'has expired', removed: 'was removed' };

/**
 * @param {string} key
 * @param {string} text
 */
export function historyLink(key, text = key) {
  return element('a', { href: `?${new URLSearchParams({ history: key })}`, 'data-history': key, title: 'Show the history' }, text);
}

/**
 * Fetches the keys with a prefix, and returns a function that draws them.
 * @param {string} typed the prefix, perhaps with spaces around it
 * @returns {Promise<(isJoining: boolean) => void>}
 */
export async function loadShared(typed) {
  /** @type {List} */
  const list = await get('shared', { prefix: typed });
  const { prefix, first, count, ending, now_ms: now } = list;
  /** @type {HTMLElement[]} */
  const rows = [];
  for (const entry of first) rows.push(await sharedRow(entry, now));
  return isJoining => {
    const none = isJoining ? 'none yet' : 'none';
    const number = count > first.length ? `the first ${first.length} of ${count}` : '';
    draw($('shared-count'), count ? number : none);
    if (ending) draw($('shared-hint'), `The key \`${prefix}\` ${ENDINGS[ending] ?? 'is gone'}. `, historyLink(prefix, 'Show its history'));
    else draw($('shared-hint'), ...count || !prefix ? [] : whyNone(list));
    $('shared-table').hidden = !count;
    draw($('shared-keys'), ...rows);
  };
}

/**
 * Fetches a key's history, and returns a function that draws it.
 * @param {string} key
 */
export async function loadHistory(key) {
  /** @type {HTMLElement[]} */
  const rows = [];
  let info;
  try {
    /** @type {{since_ms: number, changes: Change[]}} */
    const { since_ms: since, changes } = await get('shared/history', { key });
    for (const [index, change] of changes.entries()) rows.unshift(await changeRow(key, change, changes[index - 1]));
    const time = new Date(since).toLocaleString();
    info = rows.length
      ? `What has reached this agent since ${time}, newest first. Earlier changes may be missing, and so is any value that was replaced before it arrived.`
      : `This agent has no record of exactly this key since ${time}.`;
  } catch (error) {
    if (!(error instanceof Refusal && error.status === 503)) throw error;
    info = `Cannot show the history: ${error.message}`;
  }
  return () => {
    draw($('history-info'), info);
    draw($('history-changes'), ...rows);
  };
}

/** @param {List} list */
function whyNone({ prefix, similar }) {
  const reason = `No shared key starts with \`${prefix}\`, and this agent has no history of that key.`;
  if (similar === undefined) return [reason];
  return [`${reason} Did you mean `, fieldLink('shared', similar), '?'];
}

/**
 * @param {Entry} entry
 * @param {number} now
 */
async function sharedRow({ key, value, version, writer, written_ms: written, note, ttl_ms: ttl }, now) {
  const age = now - written;
  const title = new Date(written).toLocaleString();
  const time = age < -MAX_CLOCK_SKEW
    ? element('div', { class: 'bad', title }, `${duration(-age)} in the future (wrong clock?)`)
    : element('div', { class: 'dim', title }, `${duration(Math.max(age, 0))} ago`);
  return element('tr', { 'data-id': key },
    element('td', {}, historyLink(key)),
    await valueCell(value, version, 'shared/value', { key }),
    element('td', {}, `by ${writer}`, time, note && element('div', { class: 'note' }, note)),
    element('td', { class: 'expires' }, ttl !== undefined && `in ${timeLeft(ttl)}`));
}

/**
 * @param {string} key
 * @param {Change} change
 * @param {Change} [previous]
 */
async function changeRow(key, { change, value, version, writer, written_ms: written, note, has_ttl: hasTtl, lost }, previous) {
  const id = { 'data-id': `${change} ${version}` };
  // These carry the writer and time of the last value, not of its removal.
  if (change === 'expired' || change === 'removed') {
    return element('tr', id, element('td', { colspan: '3' }, change));
  }
  // Deleting a missing key is recorded too.
  const isDoubtful = change === 'deleted' && previous?.change !== 'set';
  return element('tr', id,
    element('td', {},
      `${change} by ${writer}${hasTtl ? ', with a TTL' : ''}${isDoubtful ? ', if it existed' : ''}`,
      element('div', { class: 'dim' }, new Date(written).toLocaleString()),
      note && element('div', { class: 'note' }, note),
      lost && element('div', { class: 'bad' }, 'Lost: the next change was made without having seen this one.')),
    await valueCell(value ?? '', version, 'shared/value', { key, version }),
    element('td', { class: 'version dim' }, version));
}
