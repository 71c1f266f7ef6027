// Builds and updates elements. A string always becomes a text node, never markup.

/** @typedef {Node | string | false | null | undefined} Child */
/** @typedef {Child | Child[]} Content */
/** @typedef {Record<string, string | number | boolean | undefined>} Attributes */

/** @param {string} namespace */
function builder(namespace) {
  /** @type {(tag: string, attributes?: Attributes, ...content: Content[]) => Element} */
  return (tag, attributes = {}, ...content) => {
    const element = document.createElementNS(namespace, tag);
    for (const [name, value] of Object.entries(attributes)) {
      if (value !== undefined && value !== false) element.setAttribute(name, String(value));
    }
    for (const child of content.flat()) if (child) element.append(child);
    return element;
  };
}

export const html = builder("http://www.w3.org/1999/xhtml");
export const svg = builder("http://www.w3.org/2000/svg");

/** @param {string} id */
export function byId(id) {
  const element = document.getElementById(id);
  if (!element) throw new Error(`index.html has no element #${id}`);
  return element;
}

/**
 * Gives an element new content, and touches only what differs. So a refresh keeps the focus, the
 * selected text and the scroll positions. `data-key` identifies a child whose position may change.
 * @param {Element} parent
 * @param {Content[]} content
 */
export function update(parent, ...content) {
  patchChildren(parent, html("div", {}, ...content));
}

/** @param {Node} node */
const keyOf = (node) => `${node.nodeName} ${node instanceof Element && node.getAttribute("data-key")}`;

/** @param {Element} parent @param {Element} model */
function patchChildren(parent, model) {
  const unused = Map.groupBy(parent.childNodes, keyOf);
  const children = [...model.childNodes].map((wanted) => {
    const old = unused.get(keyOf(wanted))?.shift();
    if (old && !old.isEqualNode(wanted)) patch(old, wanted);
    return old ?? wanted;
  });
  for (const child of [...unused.values()].flat()) child.remove();
  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

/** @param {Node} node @param {Node} model */
function patch(node, model) {
  if (!(node instanceof Element && model instanceof Element)) {
    node.nodeValue = model.nodeValue;
    return;
  }
  for (const name of node.getAttributeNames()) {
    if (!model.hasAttribute(name)) node.removeAttribute(name);
  }
  for (const { name, value } of model.attributes) {
    if (node.getAttribute(name) !== value) node.setAttribute(name, value);
  }
  patchChildren(node, model);
}

/** Focuses the element that has this `data-key`, if there is one. @param {Element} parent @param {string} key */
export function focusKey(parent, key) {
  const element = parent.querySelector(`[data-key="${CSS.escape(key)}"]`);
  if (element instanceof HTMLElement || element instanceof SVGElement) element.focus({ preventScroll: true });
}
