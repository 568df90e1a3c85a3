// The attribute view, which lists all attributes of the instance on screen.

import { formatName } from "./dicom.js";
import { byId, createElement } from "../dom.js";
import { formatCount } from "../words.js";
import { fetchJson } from "../http.js";

/** The gateway's limit on the number of tags in one request. */
const KEYWORDS_PER_REQUEST = 200;
/** The maximum number of rows. An enhanced image can have hundreds of thousands of attributes. */
const ROWS_MAX = 2000;
const VALUE_LENGTH_MAX = 2000;
const INDENT_LEVELS_MAX = 8;

/** The keyword of each tag that has been looked up. It is empty if the tag is not a standard one. */
const keywords = new Map();
/** The instance on screen and the URL from which keywords are retrieved, or null. */
let current = null;

/** Sets the instance that the view describes, or empties the view if `instance` is null. */
export function setAttributeInstance(instance, keywordsUrl) {
  if (instance && instance === current?.instance) return;
  current = instance && { instance, keywordsUrl };
  refresh();
}

export function toggleAttributes() {
  const isOpening = byId("attributes").hidden;
  byId("attributes").hidden = !isOpening;
  byId("show-attributes").setAttribute("aria-pressed", isOpening);
  refresh();
}

async function refresh() {
  const shown = current;
  if (!shown || byId("attributes").hidden) {
    byId("attribute-rows").replaceChildren();
    byId("attribute-note").textContent = "";
    return;
  }
  const rows = [...flatten(shown.instance, 0)];
  render(rows);
  const missing = [...new Set(rows.map(({ tag }) => tag))].filter(
    (tag) => tag && !keywords.has(tag),
  );
  try {
    for (let start = 0; start < missing.length; start += KEYWORDS_PER_REQUEST) {
      const tags = missing.slice(start, start + KEYWORDS_PER_REQUEST);
      const found = await fetchJson(`${shown.keywordsUrl}?tags=${tags.join(",")}`);
      tags.forEach((tag) => keywords.set(tag, found[tag] ?? ""));
    }
    if (missing.length && shown === current) render(rows);
  } catch (error) {
    if (shown !== current) return;
    byId("attribute-note").textContent = `Cannot load the attribute names. ${error.message}`;
  }
}

/** Yields a row for each attribute and each sequence item, in the order of the data set. */
function* flatten(dataset, depth) {
  // JavaScript lists keys that look like integers first, so the order of the response is lost.
  for (const tag of Object.keys(dataset ?? {}).sort()) {
    const attribute = dataset[tag];
    yield { depth, tag, vr: attribute.vr, value: describeValue(attribute) };
    if (attribute.vr !== "SQ") continue;
    for (const [index, item] of (attribute.Value ?? []).entries()) {
      yield { depth: depth + 1, label: `Item ${index + 1}`, value: "" };
      yield* flatten(item, depth + 1);
    }
  }
}

function describeValue({ vr, Value: values = [], InlineBinary, BulkDataURI }) {
  if (BulkDataURI) return "(bulk data)";
  if (InlineBinary) return `(${formatCount(atob(InlineBinary).length, "byte")})`;
  if (vr === "SQ") return `(${formatCount(values.length, "item")})`;
  const text = (vr === "PN" ? values.map(formatName) : values).join(" \\ ");
  return text.length > VALUE_LENGTH_MAX ? `${text.slice(0, VALUE_LENGTH_MAX)}… (truncated)` : text;
}

function render(rows) {
  const filter = byId("attribute-filter").value.trim().toLowerCase();
  const formatTag = (tag) => (tag ? `(${tag.slice(0, 4)},${tag.slice(4)})` : "");
  const matches = rows.filter(({ tag = "", value }) =>
    `${tag} ${formatTag(tag)} ${keywords.get(tag) ?? ""} ${value}`.toLowerCase().includes(filter),
  );
  const elements = matches.slice(0, ROWS_MAX).map(({ depth, tag, label, vr, value }) => {
    const name = createElement("td", label ?? keywords.get(tag));
    name.style.paddingLeft = `${Math.min(depth, INDENT_LEVELS_MAX) * 0.6}rem`;
    if (tag) name.append(createElement("small", `${formatTag(tag)} ${vr}`));
    const row = createElement("tr");
    row.append(name, createElement("td", value));
    return row;
  });
  byId("attribute-rows").replaceChildren(...elements);
  let note = matches.length ? "" : "No attributes match the filter.";
  if (matches.length > ROWS_MAX) {
    note = `Only the first ${ROWS_MAX} of ${matches.length} rows are shown. Use the filter.`;
  }
  byId("attribute-note").textContent = note;
}

byId("attribute-filter").addEventListener("input", refresh);
