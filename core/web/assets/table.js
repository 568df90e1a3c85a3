// Renders the rows that the API returns.

import { h } from "./dom.js";
import { formatDate } from "./viewer/dicom.js";
import { renderTime, statusBadge } from "./words.js";

/** The headings that differ from the name of their field. */
const HEADINGS = {
  name: "Patient name",
  patient: "Patient ID",
  same_id_in_archive: "Same ID in the archive",
  purge_at: "Restorable until",
};

/** Formats a field by the convention for its name. */
export function renderValue(field, value) {
  if (value === null || value === undefined || value === "") return "–";
  if (Array.isArray(value)) return value.join(", ") || "–";
  if (field === "time" || field.endsWith("_at")) return renderTime(value);
  if (field.endsWith("_date")) return h("time", null, formatDate(value));
  if (field === "study") return h("code", null, value);
  return field === "name" ? value.replace(/\^+$/, "").replace("^", ", ").replaceAll("^", " ") : value;
}

export const headingOf = (field) =>
  HEADINGS[field] ?? field.charAt(0).toUpperCase() + field.slice(1).replaceAll("_", " ");

/** Renders a table. A column is the name of a field, or a heading and a function of the row. */
export function renderRows(columns, rows) {
  const definitions = columns.map((column) =>
    Array.isArray(column) ? column : [headingOf(column), (row) => renderValue(column, row[column])],
  );
  const renderRow = (row) => h("tr", null, definitions.map(([, cell]) => h("td", null, cell(row))));
  const headings = definitions.map(([heading]) => h("th", { scope: "col" }, heading));
  return h(
    "div.wide-table.rows",
    { tabindex: 0 },
    h("table", null, h("thead", null, h("tr", null, headings)), h("tbody", null, rows.map(renderRow))),
  );
}

export const renderRefusal = (message) => h("p", { role: "alert" }, statusBadge("watch", message));

/** Renders one page of a list. The query parameter `cursor` of the current page selects the next one. */
export function renderPage(page, columns, emptyMessage, cursor = "after") {
  if (page.refused) return renderRefusal(page.refused);
  const [path, search] = location.hash.split("?");
  const query = new URLSearchParams(search);
  const isFirst = !query.has(cursor);
  query.delete(cursor);
  const firstUrl = `${path}?${query}`;
  query.set(cursor, page.next);
  return [
    page.rows.length ? renderRows(columns, page.rows) : h("p.quiet", null, emptyMessage),
    h(
      "p.buttons",
      null,
      !isFirst && h("a", { href: firstUrl }, "First page"),
      page.next !== null && h("a", { href: `${path}?${query}` }, "Next page"),
    ),
  ];
}
