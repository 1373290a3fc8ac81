// Numbers and times as text.

/** @type {[string, number][]} */
const UNITS = [['d', 86400_000], ['h', 3600_000], ['min', 60_000]];

/** @param {number} ms */
export function duration(ms) {
  for (const [unit, size] of UNITS) if (ms >= size) return `${Math.floor(ms / size)} ${unit}`;
  return `${Math.round(ms / 1000)} s`;
}

/** @param {number} ms */
export const milliseconds = ms => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`;

/**
 * @param {number} number
 * @param {string} noun
 */
export const counted = (number, noun) => `${number} ${noun}${number === 1 ? '' : 's'}`;

/**
 * Returns the local time, with the date unless that is today.
 * @param {number} ms since the Unix epoch
 */
export function clock(ms) {
  const date = new Date(ms);
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? date.toLocaleTimeString() : date.toLocaleString();
}
