// Sends requests to the node or gateway that serves the page.
//
// Invariant: a request never succeeds after its signal has been aborted. Code that runs directly
// after the `await` can therefore change the page without showing data of a previous patient.

const PARTIAL_CONTENT = 206;
/** Identifies the warning on every response of a gateway whose site is isolated. */
const ISOLATION_CODE = "[PV-SITE-ISOLATED]";

/** Contains the handler that receives, for each response, whether it may be out of date. */
export const freshness = { onResponse: () => {} };

/** Contains the headers to send with every request, and the handler for a 401 response. */
export const authentication = { headers: {}, onUnauthorized: () => {} };

/** An error response. `body` is its JSON content. */
class HttpError extends Error {
  constructor(status, body) {
    const message = body?.error ?? "The request failed.";
    const sentence = message.charAt(0).toUpperCase() + message.slice(1).replace(/\.$/, "");
    super(`${sentence} (HTTP ${status}).`);
    this.status = status;
    this.body = body;
    this.needsMfa = body?.code === "PV-MFA-REQUIRED";
  }
}

/** Returns a successful response, whose body has not been read yet. `options` are those of `fetch`. */
export async function send(path, mediaType, signal, options = {}) {
  const headers = { Accept: mediaType, ...authentication.headers, ...options.headers };
  const response = await fetch(path, { ...options, headers, signal }).catch(() => {
    throw new Error("The server cannot be reached. Check the network connection.");
  });
  freshness.onResponse(response.headers.get("Warning")?.includes(ISOLATION_CODE) ?? false);
  if (response.ok) return response;
  const error = new HttpError(response.status, await response.json().catch(() => null));
  if (response.status === 401 && !error.needsMfa) authentication.onUnauthorized();
  throw error;
}

const interrupted = () => new Error("The response was interrupted or is not valid.");

/** Returns the body of a response as a blob. */
export async function fetchBlob(path, mediaType, signal) {
  const response = await send(path, mediaType, signal);
  const blob = await response.blob().catch(() => null);
  signal?.throwIfAborted();
  if (!blob) throw interrupted();
  return blob;
}

export async function fetchJson(path, signal, options) {
  const response = await send(path, "application/json", signal, options);
  const value = await response.json().catch(() => null);
  signal?.throwIfAborted();
  if (!value) throw interrupted();
  return value;
}

/** Like `fetchJson`, but returns `{ refused: message }` if repeating the request would not help. */
export async function fetchReport(path) {
  try {
    return await fetchJson(path);
  } catch (error) {
    if (error.status < 500) return { refused: error.message };
    throw error;
  }
}

/** Posts a file or a JSON value, and returns the JSON response. */
export function post(path, content, headers) {
  const body = content instanceof Blob ? content : JSON.stringify(content);
  return fetchJson(path, undefined, { method: "POST", body, headers });
}

/** Returns a list of data sets, and the warnings that the user must see with it. */
export async function fetchDatasets(path, signal) {
  const response = await send(path, "application/dicom+json", signal);
  const text = await readAvailableText(response);
  signal.throwIfAborted();
  const warnings = responseWarnings(response);
  if (response.status === 204) return { datasets: [], warnings };
  let datasets = parseArray(text);
  if (!datasets) {
    // If an instance is unreadable, the gateway aborts the response after the last readable one.
    datasets = parseArray(`${text}]`);
    warnings.push("the response is incomplete: it was interrupted");
  }
  if (!datasets) throw interrupted();
  return { datasets, warnings };
}

/** Returns the part of the body that arrives before the response ends or is aborted. */
async function readAvailableText(response) {
  if (!response.body) return "";
  const reader = response.body.getReader();
  const decoder = new TextDecoder();
  let text = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    if (done) return text;
    text += decoder.decode(value, { stream: true });
  }
}

function parseArray(text) {
  try {
    const value = JSON.parse(text);
    return Array.isArray(value) ? value : null;
  } catch {
    return null;
  }
}

/** Returns the texts of the Warning headers (PS3.18 8.4.2), except for the one about isolation. */
function responseWarnings(response) {
  const header = response.headers.get("Warning");
  if (!header) return response.status === PARTIAL_CONTENT ? ["the response is incomplete"] : [];
  const texts = Array.from(header.matchAll(/"([^"]*)"/g), (match) => match[1]);
  return texts.length ? texts.filter((text) => !text.includes(ISOLATION_CODE)) : [header];
}
