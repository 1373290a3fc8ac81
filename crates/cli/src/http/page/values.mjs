// Table cells for values. A long value is shortened until it is expanded, and then fetched whole.

import { get, Refusal } from './agent.mjs';
import { element } from './dom.mjs';

const SHORT_VALUE = 40;
/** @type {Record<string, string>} */
const ESCAPES = { '\\r\\n': '\n', '\\n': '\n', '\\t': '\t', '\\"': '"', '\\\\': '\\' };

/**
 * The expanded values by their requests, and what has been fetched for each.
 * @type {Map<string, {version?: string, text?: string}>}
 */
const expanded = new Map();

/** @param {string} id the `data-expand` of a button */
export function toggleValue(id) {
  if (!expanded.delete(id)) expanded.set(id, {});
}

/**
 * @param {string} start the value as it is listed
 * @param {string} version changes whenever the value does
 * @param {string} path where to get the whole value
 * @param {Record<string, string>} query
 */
export async function valueCell(start, version, path, query) {
  const id = JSON.stringify([path, query]);
  const whole = expanded.get(id);
  let text = start;
  if (whole && start.endsWith('…')) {
    try {
      text = (whole.version === version && whole.text) || await get(path, query);
      Object.assign(whole, { version, text });
    } catch (error) {
      // The value has just been removed, as the next list will show.
      if (!(error instanceof Refusal && error.status === 404)) throw error;
    }
  }
  const isLong = [...start].length > SHORT_VALUE;
  const attributes = { class: 'link', 'data-expand': id, 'aria-expanded': String(Boolean(whole)) };
  const shortened = isLong ? `${[...start].slice(0, SHORT_VALUE).join('').replace(/…$/, '')}…` : start;
  return element('td', isLong && whole ? { class: 'whole' } : {},
    element('div', { class: 'value' }, isLong && whole ? asLines(text) : shortened),
    isLong && element('button', attributes, whole ? 'Show less' : 'Show all'));
}

/**
 * Turns a string of several lines into those lines. Other values stay JSON, and other control
 * characters stay escaped, so that they are visible.
 * @param {string} json
 */
function asLines(json) {
  if (!json.startsWith('"') || !json.endsWith('"')) return json;
  const text = json.slice(1, -1).replace(/\\r\\n|\\./g, escape => ESCAPES[escape] ?? escape);
  return text.includes('\n') ? text : json;
}
