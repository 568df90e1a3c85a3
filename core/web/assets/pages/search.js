// Searches for studies with QIDO-RS, and lists the results.

import { allValues, formatDate, stringValue } from "../viewer/dicom.js";
import { byId, createElement, render } from "../dom.js";
import { fetchDatasets, fetchJson } from "../http.js";
import { patientKey, patientOf } from "../viewer/patient.js";
import { Tag } from "../viewer/tags.js";
import { formatTimestamp } from "../words.js";
import { canSelect, renderBulkActions } from "./study-actions.js";

const PAGE_SIZE = 100;
/** The warning that accompanies every page except the last (PS3.18 8.3.4.4). */
const MORE_RESULTS_WARNING = /additional results/i;

let controller = new AbortController();

export function clearResults() {
  controller.abort();
  byId("studies").replaceChildren();
  byId("more").hidden = true;
  byId("total").textContent = "";
  byId("list").classList.toggle("selectable", canSelect());
  showNote("");
  showSelection();
}

const checkboxes = () => [...byId("studies").querySelectorAll("input")];

function showSelection() {
  const checked = checkboxes().filter((box) => box.checked);
  const uids = [...new Set(checked.map((box) => box.value))];
  byId("select-all").checked = checked.length > 0 && checked.length === checkboxes().length;
  render(uids.length > 0 && [`${uids.length} selected:`, renderBulkActions(uids)], byId("selection-actions"));
}

byId("studies").addEventListener("change", showSelection);
byId("select-all").addEventListener("change", ({ target }) => {
  for (const box of checkboxes()) box.checked = target.checked;
  showSelection();
});

/** Marks the rows of a study as selected, or none if `uid` is null. */
export function markSelected(uid, selectedRow) {
  for (const row of byId("studies").children) {
    row.setAttribute("aria-current", selectedRow ? row === selectedRow : row.dataset.uid === uid);
  }
}

/** Replaces the list with the results for the search form. `onSelect` receives a study and its row. */
export async function search(onSelect) {
  clearResults();
  controller = new AbortController();
  const text = byId("words").value.trim();
  const filters = readFilters();
  const createQueries = (criteria) =>
    criteria.map((criterion) => ({ parameters: { ...filters, ...criterion }, offset: 0 }));
  const results = {
    queries: createQueries(text ? criteriaFor(text) : [{}]),
    keys: new Set(),
    warnings: new Set(),
    signal: controller.signal,
    onSelect,
  };
  byId("more").onclick = () => loadPage(results);
  const isLoaded = await loadPage(results);
  if (isLoaded && text && !results.keys.size) {
    results.queries = createQueries([{ PatientID: `${text}*` }]);
    await loadPage(results);
  }
}

/** Replaces the list with `studies`. `onSelect` receives a study and its row. */
export function listStudies(studies, onSelect) {
  clearResults();
  byId("studies").append(...studies.map((study) => createRow(study, onSelect)));
}

/** Any text can be an ID or an accession number, so the results of all criteria are listed. */
export function criteriaFor(text) {
  const criteria = [{ PatientID: text }, { AccessionNumber: text }];
  if (/^[0-2](\.\d+){2,}$/.test(text)) criteria.push({ StudyInstanceUID: text });
  if (/\p{L}/u.test(text)) criteria.push({ PatientName: text, fuzzymatching: "true" });
  return criteria;
}

function readFilters() {
  const sorted = byId("columns").querySelector("[aria-sort]");
  const sign = sorted.getAttribute("aria-sort") === "descending" ? "-" : "";
  const filters = { orderby: sign + sorted.firstChild.value, includefield: "Arrival" };
  const from = byId("from").value.replaceAll("-", "");
  const to = byId("to").value.replaceAll("-", "");
  if (from || to) filters.StudyDate = `${from}-${to}`;
  if (byId("modality").value) filters.ModalitiesInStudy = byId("modality").value;
  const label = byId("label").value.trim().toLowerCase();
  if (label) filters.Label = label;
  const description = byId("description").value.trim();
  if (description) Object.assign(filters, { StudyDescription: description, fuzzymatching: "true" });
  return filters;
}

/** Appends the next page of each query. Returns whether all queries succeeded. */
async function loadPage(results) {
  const { queries, keys, warnings, signal } = results;
  byId("more").hidden = true;
  showNote("Searching…");
  const fetchPage = ({ parameters, offset }) => {
    const query = new URLSearchParams({ ...parameters, limit: PAGE_SIZE, offset });
    return fetchDatasets(`/dicom-web/studies?${query}`, signal);
  };
  let pages;
  try {
    pages = await Promise.all(queries.map(fetchPage));
  } catch (error) {
    if (signal.aborted) return false;
    showNote(`The search failed. ${error.message}`, true);
    byId("more").hidden = !keys.size;
    return false;
  }
  if (signal.aborted) return false;
  if (!keys.size) results.hasOneQuery = pages.filter((page) => page.datasets.length).length === 1;
  for (const study of pages.flatMap((page) => page.datasets)) {
    const key = stringValue(study, Tag.StudyInstanceUID) + patientKey(patientOf(study));
    if (!keys.has(key)) byId("studies").append(createRow(study, results.onSelect));
    keys.add(key);
  }
  for (const warning of pages.flatMap((page) => page.warnings)) {
    if (!MORE_RESULTS_WARNING.test(warning)) warnings.add(warning);
  }
  results.queries = queries
    .filter((_, index) => pages[index].datasets.length === PAGE_SIZE)
    .map((query) => ({ ...query, offset: query.offset + PAGE_SIZE }));
  byId("more").hidden = !results.queries.length;
  const notes = [...warnings].map((warning) => `Warning: ${warning}.`);
  if (!keys.size) notes.unshift("No studies found.");
  showNote(notes.join(" "), warnings.size > 0);
  showSelection();
  showTotal(results);
  return true;
}

/** Shows the number of matches. Several queries can find the same study, so their counts cannot be added. */
async function showTotal({ queries, keys, signal, hasOneQuery }) {
  const show = (count, prefix = "") =>
    (byId("total").textContent = count ? `${prefix}${count.toLocaleString("en")} ${count === 1 ? "study" : "studies"}` : "");
  show(keys.size, queries.length ? "At least " : "");
  if (!queries.length) return;
  const count = ({ parameters }) => fetchJson(`/api/studies/count?${new URLSearchParams(parameters)}`, signal);
  const responses = await Promise.all(queries.map(count)).catch(() => null);
  if (responses) show(Math.max(keys.size, ...responses.map((response) => response.count)), hasOneQuery ? "" : "At least ");
}

export function showNote(text, isProblem = false) {
  byId("note").textContent = text;
  byId("note").classList.toggle("trouble", isProblem);
}

function createRow(study, onSelect) {
  const patient = patientOf(study);
  const cells = {
    name: patient.name,
    id: patient.id,
    "birth-date": patient.birthDate,
    date: formatDate(stringValue(study, Tag.StudyDate)),
    accession: stringValue(study, Tag.AccessionNumber),
    modality: allValues(study, Tag.ModalitiesInStudy).join(" "),
    description: stringValue(study, Tag.StudyDescription),
    arrival: study[Tag.Arrival] ? formatTimestamp(stringValue(study, Tag.Arrival)).replace(/:\d\d$/, "") : "",
    count: stringValue(study, Tag.NumberOfStudyRelatedInstances),
  };
  const row = createElement("tr", undefined, { tabIndex: 0 });
  row.dataset.uid = stringValue(study, Tag.StudyInstanceUID);
  const checkbox = createElement("input", undefined, { type: "checkbox", value: row.dataset.uid });
  checkbox.setAttribute("aria-label", `Select ${cells.name} ${cells.date} ${cells.description}`);
  const selector = createElement("td", undefined, { className: "select", onclick: (event) => event.stopPropagation() });
  selector.append(checkbox);
  row.append(selector);
  for (const [className, text] of Object.entries(cells)) {
    row.append(createElement("td", text, { className }));
  }
  row.setAttribute("aria-current", location.hash === `#${row.dataset.uid}`);
  if (patient.issuer) row.querySelector(".id").append(createElement("small", patient.issuer));
  const labels = allValues(study, Tag.Label).join(", ");
  if (labels) row.querySelector(".description").append(createElement("small", `Labels: ${labels}`));
  if (stringValue(study, Tag.InstanceAvailability) === "NEARLINE") {
    row.querySelector(".description").append(createElement("small", "Nearline: opens after it is copied from the backup"));
  }
  if (study[Tag.OpenConflicts]) {
    row.querySelector(".name").append(createElement("small", "Review open", { className: "flag" }));
  }
  row.addEventListener("click", () => onSelect(study, row));
  row.addEventListener("keydown", (event) => event.key === "Enter" && onSelect(study, row));
  return row;
}
