// Builds DOM elements from values. Strings always become text and are never parsed as markup.

/**
 * Creates an element, for example `h("p.note", {title: "…"}, "text", child)`.
 * Attributes and children that are null, undefined or false are omitted. `style` is an object.
 */
export function h(tag, attributes, ...children) {
  return createElement("http://www.w3.org/1999/xhtml", tag, attributes, children);
}

/** Creates an SVG element. The arguments are the same as those of `h`. */
export function svg(tag, attributes, ...children) {
  return createElement("http://www.w3.org/2000/svg", tag, attributes, children);
}

function createElement(namespace, tag, attributes, children) {
  const [name, ...classes] = tag.split(".");
  const element = document.createElementNS(namespace, name);
  element.classList.add(...classes);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value === null || value === undefined || value === false) continue;
    if (key === "style") Object.assign(element.style, value);
    else element.setAttribute(key, value === true ? "" : value);
  }
  element.append(
    ...children.flat(3).filter((child) => child !== null && child !== undefined && child !== false),
  );
  return element;
}

/** Updates the children of `current` to match `target`. Unchanged nodes are kept, which preserves focus and scroll position. */
export function patchChildren(current, target) {
  const targetNodes = [...target.childNodes];
  const currentNodes = [...current.childNodes];
  targetNodes.forEach((node, index) => {
    const existing = currentNodes[index];
    if (!existing) current.append(node);
    else if (existing.nodeName !== node.nodeName || existing.id !== node.id)
      existing.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) {
      if (existing.data !== node.data) existing.data = node.data;
    } else {
      patchAttributes(existing, node);
      patchChildren(existing, node);
    }
  });
  currentNodes.slice(targetNodes.length).forEach((node) => node.remove());
}

function patchAttributes(current, target) {
  // Keep sections open if the user expanded them.
  const skippedAttributes = current.nodeName === "DETAILS" ? ["open", "style"] : ["style"];
  for (const { name } of [...current.attributes]) {
    if (!target.hasAttribute(name) && !skippedAttributes.includes(name))
      current.removeAttribute(name);
  }
  for (const { name, value } of target.attributes) {
    if (skippedAttributes.includes(name) || current.getAttribute(name) === value) continue;
    current.setAttribute(name, value);
    // Text that the user typed would otherwise hide the new value.
    if (name === "value" && current.nodeName === "INPUT") current.value = value;
  }
  if (current.style.cssText !== target.style.cssText) current.style.cssText = target.style.cssText;
}
