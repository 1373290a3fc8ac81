// Builds and updates elements. Data from the cluster is inserted as text, never as HTML.

import { visible } from './format.mjs';

/** @typedef {Node | string | false | undefined} Child */

/** @param {string} id */
export const $ = id => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * @param {string} name
 * @param {Record<string, string>} attributes `data-id` identifies an item of a list for `draw`.
 * @param {Child[]} children
 */
export function element(name, attributes, ...children) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, key === 'title' ? visible(value) : value);
  made.append(...nodes(children));
  return made;
}

/**
 * Gives an element these children. Only what differs is touched, so that the selected text and the
 * keyboard focus stay.
 * @param {Node} parent
 * @param {Child[]} children
 */
export function draw(parent, ...children) {
  const wanted = byId(nodes(children));
  const present = byId(Array.from(parent.childNodes));
  for (const [id, node] of present) if (!wanted.has(id)) parent.removeChild(node);
  let next = parent.firstChild;
  for (const [id, node] of wanted) {
    const old = present.get(id);
    if (old) update(old, node);
    // Moving an element takes the focus from it, so the others move around it instead.
    if (old && (old === next || old.contains(document.activeElement))) next = old.nextSibling;
    else parent.insertBefore(old ?? node, next);
  }
}

/** @param {Child[]} children */
function nodes(children) {
  return children.flatMap(child => {
    if (!child) return [];
    return typeof child === 'string' ? new Text(visible(child)) : child;
  });
}

/** @param {Node[]} list */
function byId(list) {
  /** @type {Map<string, Node>} */
  const found = new Map();
  list.forEach((node, index) => {
    const id = node instanceof HTMLElement ? node.dataset.id : undefined;
    found.set(id === undefined ? `${node.nodeName} ${index}` : `=${id}`, node);
  });
  return found;
}

/**
 * @param {Node} old
 * @param {Node} node
 */
function update(old, node) {
  if (old.isEqualNode(node)) return;
  if (old instanceof Element && node instanceof Element) {
    for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
    for (const { name, value } of Array.from(node.attributes)) old.setAttribute(name, value);
    draw(old, ...Array.from(node.childNodes));
  } else {
    old.nodeValue = node.nodeValue;
  }
}
