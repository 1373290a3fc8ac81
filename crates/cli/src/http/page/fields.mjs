// The page's filters, and links that fill one in.

import { $, element } from './dom.mjs';

// One request carries three fields, and the agent refuses a request of more than 8 KiB.
const MAX_ENCODED_BYTES = 2048;

/**
 * Returns a field's text. If that is too long to send, the field says so and counts as empty.
 * @param {string} id
 */
export function readField(id) {
  const field = /** @type {HTMLInputElement} */ ($(id));
  const fits = String(new URLSearchParams({ '': field.value })).length <= MAX_ENCODED_BYTES;
  const warning = field.nextElementSibling;
  if (fits) warning?.remove();
  else if (!warning) field.after(element('span', { class: 'bad too-long', role: 'alert' }, 'This is too long, so it is ignored.'));
  return fits ? field.value : '';
}

/**
 * Returns a link that fills in a field, and leaves the others as they are.
 * @param {string} id
 * @param {string} value
 */
export function fieldLink(id, value) {
  return element('a', { href: `?${new URLSearchParams({ [id]: value })}`, 'data-field': id, 'data-value': value }, value);
}
