// Numbers, times and names as the page writes them.

/** @type {[string, number][]} */
const UNITS = [['d', 86400_000], ['h', 3600_000], ['min', 60_000]];

/** @param {number} ms */
export function duration(ms) {
  for (const [unit, size] of UNITS) if (ms >= size) return `${Math.floor(ms / size)} ${unit}`;
  return `${Math.round(ms / 1000)} s`;
}

/**
 * Formats the time until a TTL ends. `duration` would cut two hours down to one as soon as they start.
 * @param {number} ms
 */
export function timeLeft(ms) {
  const minutes = Math.round(ms / 60_000);
  const hours = Math.round(ms / 3600_000);
  if (ms < 60_000) return duration(ms);
  if (minutes < 60) return `${minutes} min`;
  if (minutes < 24 * 60) return `${Math.floor(minutes / 60)} h ${minutes % 60} min`;
  return `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

/** @param {number} ms */
export const milliseconds = ms => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;

/**
 * @param {number} number
 * @param {string} noun
 */
export const plural = (number, noun) => number === 1 ? noun : `${noun}s`;

/**
 * @param {number} number
 * @param {string} noun
 */
export const counted = (number, noun) => `${number} ${plural(number, noun)}`;

/**
 * Escapes the characters that change the direction of the text around them, as the CLI does.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(/\p{Bidi_Control}/gu, control => `\\u${control.charCodeAt(0).toString(16).padStart(4, '0')}`);
}

/**
 * Returns the local time, with the date unless that is today.
 * @param {number} ms since the Unix epoch
 */
export function clock(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString();
}
