// Helpers for the DOM. Stored values only ever become text, and are never parsed as markup.

import { h as createNode } from "./vendor/preact/preact.module.js";

export { render } from "./vendor/preact/preact.module.js";

/** Creates a Preact element whose tag can have classes, for example `h("p.note", {title: "…"}, "text")`. */
export function h(tag, attributes, ...children) {
  const [name, ...classes] = tag.split(".");
  return createNode(name, { class: classes.join(" ") || null, ...attributes }, ...children);
}

export const byId = (id) => document.getElementById(id);

/** Creates a DOM element, for the parts of a page that Preact does not render. */
export function createElement(tagName, textContent, properties = {}) {
  const element = Object.assign(document.createElement(tagName), properties);
  if (textContent !== undefined) element.textContent = textContent;
  return element;
}

/** Returns a URL for `blob` that is valid until `signal` is aborted. */
export function createObjectUrl(blob, signal) {
  const url = URL.createObjectURL(blob);
  signal.addEventListener("abort", () => URL.revokeObjectURL(url));
  return url;
}

export const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
