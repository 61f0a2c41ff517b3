// Builds elements and updates them in place. Nothing here parses markup, so users' text stays text.

/** @typedef {(event: never) => unknown} Handler */
/** @typedef {Record<string, string | number | boolean | null | undefined | Handler | Record<string, string>>} Attributes */

/** @type {WeakMap<EventTarget, Record<string, Handler>>} */
const handlers = new WeakMap();

/** @param {Event} event */
function dispatch(event) {
  if (event.currentTarget) handlers.get(event.currentTarget)?.[event.type]?.(/** @type {never} */ (event));
}

/**
 * @param {Element} element
 * @param {Record<string, Handler>} byType
 */
function listen(element, byType) {
  handlers.set(element, byType);
  for (const type of Object.keys(byType)) element.addEventListener(type, dispatch);
}

/**
 * @param {Child} child
 * @returns {Node[]}
 */
function nodes(child) {
  if (Array.isArray(child)) return child.flatMap(nodes);
  if (child === null || child === undefined || child === false || child === "") return [];
  return [child instanceof Node ? child : document.createTextNode(String(child))];
}

/**
 * @template {HTMLElement | SVGElement} E
 * @param {E} element
 * @param {Attributes} attributes
 * @param {Child} children
 */
function fill(element, attributes, children) {
  /** @type {Record<string, Handler>} */
  const byType = {};
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (typeof value === "function") byType[name.slice("on".length)] = value;
    else if (typeof value !== "object") element.setAttribute(name, value === true ? "" : String(value));
    // The content security policy forbids the style attribute, but not the object model.
    else for (const [property, text] of Object.entries(value)) element.style.setProperty(property, text);
  }
  listen(element, byType);
  for (const node of nodes(children)) element.append(node);
  return element;
}

/**
 * An HTML element. Attributes such as `onclick` take a function, and `style` an object.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function h(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * An SVG element.
 * @template {keyof SVGElementTagNameMap} T
 * @param {T} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Makes `parent` contain `content`, keeping the elements that match, so that a refresh preserves focus, scrolling and
 * selected text. Elements with different `data-key` attributes never match.
 * @param {Element} parent
 * @param {Child} content
 */
export function patch(parent, content) {
  const wanted = nodes(content);
  const present = [...parent.childNodes];
  wanted.forEach((next, index) => {
    const old = present[index];
    if (!old) parent.append(next);
    else if (!update(old, next)) old.replaceWith(next);
  });
  for (const extra of present.slice(wanted.length)) extra.remove();
}

/**
 * @param {Node} old
 * @param {Node} next
 * @returns {boolean} whether `old` could be reused
 */
function update(old, next) {
  if (old instanceof Text && next instanceof Text) {
    if (old.data !== next.data) old.data = next.data;
    return true;
  }
  if (!isStyled(old) || !isStyled(next)) return false;
  if (old.tagName !== next.tagName || old.dataset.key !== next.dataset.key) return false;
  for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style") old.style.cssText = next.style.cssText;
    else old.setAttribute(name, value);
  }
  listen(old, handlers.get(next) ?? {});
  patch(old, [...next.childNodes]);
  return true;
}

/** @param {Node} node */
function isStyled(node) {
  return node instanceof HTMLElement || node instanceof SVGElement;
}
