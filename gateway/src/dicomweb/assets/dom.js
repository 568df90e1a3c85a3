// Helpers for the DOM. Stored values are only ever assigned as text, and never parsed as HTML.

export const byId = (id) => document.getElementById(id);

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

export const formatCount = (count, noun) => `${count} ${noun}${count === 1 ? "" : "s"}`;
export const clamp = (value, low, high) => Math.max(low, Math.min(high, value));
