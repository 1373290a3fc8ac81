// Requests to the agent, and the warning that is shown while the page's data is old.

import { $, draw } from './dom.mjs';
import { duration } from './format.mjs';

const TIMEOUT_MS = 10_000;
// The page asks once a second, so older data means that the agent is late.
const OLD_MS = 3000;

/** The agent has answered with an error. */
export class Refusal extends Error {
  /**
   * @param {number} status
   * @param {string} text
   */
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

/**
 * @param {string} path
 * @param {Record<string, string>} query
 * @returns {Promise<any>}
 */
export async function get(path, query) {
  // `fetch` rejects a relative URL if the page's own has a password in it.
  const url = new URL(`${path}?${new URLSearchParams(query)}`, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  if (!response.ok) throw new Refusal(response.status, (await response.text()).trim());
  return response.json();
}

/** Returns a function that tells the time since this call. */
export function stopwatch() {
  // The first clock can be set back, and the second one can stop while the computer sleeps.
  const wall = Date.now();
  const steady = performance.now();
  return () => Math.max(Date.now() - wall, performance.now() - steady);
}

let age = stopwatch();
let hasData = false;
let problem = '';

/** @param {() => number} dataAge */
export function reportSuccess(dataAge) {
  age = dataAge;
  hasData = true;
  problem = '';
  drawWarning();
}

/** @param {Error} error */
export function reportFailure(error) {
  if (error instanceof Refusal) {
    const advice = error.status === 401 ? ' Reload the page to enter it.' : '';
    problem = `The agent refused the request with status ${error.status}: ${error.message}.${advice}`;
  } else {
    problem = `No response from the agent (${error.message}).`;
  }
  drawWarning();
}

export function drawWarning() {
  const isOld = Boolean(problem) || age() > OLD_MS;
  document.body.classList.toggle('old', isOld);
  const data = hasData ? `This data is ${duration(age())} old.` : 'There is no data yet.';
  // A dialog covers the page, so each has a warning of its own.
  for (const warning of Array.from(document.querySelectorAll('.problem'))) {
    warning.toggleAttribute('hidden', !isOld);
    draw(warning, isOld && `${data} `, isOld && (problem || 'Waiting for the agent…'));
  }
  const title = $('cluster').dataset.title ?? 'Grapevine';
  document.title = isOld ? `(out of date) ${title}` : title;
}
