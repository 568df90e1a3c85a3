// Imports a folder, a CD or a ZIP file. The gateway reads the files; this page only transfers them.
//
// The import continues while the user visits other pages of the application.

import { can } from "../account.js";
import { renderAction } from "../dialog.js";
import { byId, h, render } from "../dom.js";
import { fetchDatasets, post } from "../http.js";
import { renderRefusal, renderRows } from "../table.js";
import { patientOf } from "../viewer/patient.js";
import { formatCount, statusBadge } from "../words.js";
import { criteriaFor } from "./search.js";
import { patientLabel } from "./study-actions.js";

/** The lengths of the start of a file that are tried in turn for reading its header. */
const HEADER_BYTES = [128 << 10, 16 << 20];
const CONCURRENT_REQUESTS = 4;
const SOP_INSTANCE_UID = 0x00080018;
const PREVIEW_COLUMNS = ["name", "patient", "birth_date", "sex", "study_date", "description", "instances", "already_stored", "same_id_in_archive"];

/** `phase` is `empty`, `reading`, `preview`, `storing` or `finished`. */
let state = { phase: "empty" };

const isBusy = () => ["reading", "storing"].includes(state.phase);

function update(changes) {
  Object.assign(state, changes);
  if (location.hash === "#/import") render(renderImportPage(), byId("main"));
}

/** Calls `work` for each entry, and records the failures in the entries. */
async function forEachEntry(phase, entries, work) {
  update({ phase, done: 0, total: entries.length, error: null });
  const remaining = entries.values();
  const runWorker = async () => {
    for (const entry of remaining) {
      entry.failure = await work(entry).then(() => null, (error) => error.message);
      update({ done: state.done + 1 });
    }
  };
  await Promise.all(Array.from({ length: CONCURRENT_REQUESTS }, runWorker));
}

/** Returns the entries for a file: itself, or the members of a ZIP file, which are extracted when they are needed. */
async function entriesOf(file) {
  const name = file.webkitRelativePath || file.name;
  if (!/\.zip$/i.test(name)) return [{ name, open: () => file }];
  const { BlobReader, BlobWriter, ZipReader, configure } = await import("../vendor/zip.js/zip-core-external.min.js");
  configure({ useWebWorkers: false });
  const members = await new ZipReader(new BlobReader(file), { checkSignature: true }).getEntries().catch((error) => {
    throw new Error(`Cannot read ${name}: ${error.message}.`);
  });
  const toEntry = (member) => ({ name: `${name}/${member.filename}`, open: () => member.getData(new BlobWriter()) });
  return members.filter((member) => !member.directory).map(toEntry);
}

async function readHeader(entry) {
  const file = await entry.open();
  const read = (bytes) => post("/api/import/header", file.slice(0, bytes));
  const response = await read(HEADER_BYTES[0]).catch((error) => {
    if (error.status === 400 && file.size > HEADER_BYTES[0]) return read(HEADER_BYTES[1]);
    throw error;
  });
  if (response.ignored) entry.ignored = response.ignored;
  else entry.instance = response;
}

const instanceEntries = () => state.entries.filter((entry) => entry.instance);
const instances = () => instanceEntries().map((entry) => entry.instance);

/** Previews `files`, which can be a promise. */
async function openFiles(files) {
  state = { entries: [] };
  update({ phase: "reading", done: 0, total: 0 });
  try {
    state.entries = (await Promise.all([...(await files)].map(entriesOf))).flat();
    await forEachEntry("reading", state.entries, readHeader);
    const { rows } = await post("/api/import/preview", { instances: instances() });
    update({ phase: "preview", rows });
  } catch (error) {
    update({ phase: "empty", error: error.message });
  }
}

async function listFiles(entry) {
  if (entry.isFile) return [await new Promise((resolve, reject) => entry.file(resolve, reject))];
  const reader = entry.createReader();
  const files = [];
  for (;;) {
    const batch = await new Promise((resolve, reject) => reader.readEntries(resolve, reject));
    if (!batch.length) return files;
    for (const child of batch) files.push(...(await listFiles(child)));
  }
}

function handleDrop(event) {
  event.preventDefault();
  const entries = [...event.dataTransfer.items].map((item) => item.webkitGetAsEntry()).filter(Boolean);
  if (!isBusy()) openFiles(Promise.all(entries.map(listFiles)).then((lists) => lists.flat()));
}

async function storeFiles(issuer) {
  state.issuer = issuer;
  const path = `/api/import/instance?${new URLSearchParams({ issuer })}`;
  const remaining = instanceEntries().filter((entry) => !entry.result);
  await forEachEntry("storing", remaining, async (entry) => (entry.result = await post(path, await entry.open())));
  update({ phase: "finished" });
}

/** Describes the dialog that starts the import, with these `fields` and this `body`. */
const beginning = (fields, body) => ({
  title: "Import",
  path: "/api/import/begin",
  fields,
  body: { instances: instances(), ...body },
  onConfirmed({ issuer = "" }, { skip }) {
    const skipped = new Set(skip);
    for (const entry of instanceEntries()) {
      if (!skipped.has(entry.instance.attributes[SOP_INSTANCE_UID])) continue;
      Object.assign(entry, { instance: null, ignored: "the instance is already in the archive" });
    }
    storeFiles(issuer);
  },
});

async function findPatients(event) {
  event.preventDefault();
  const { signal } = new AbortController();
  const find = (criterion) => fetchDatasets(`/dicom-web/studies?${new URLSearchParams({ ...criterion, limit: 100 })}`, signal);
  try {
    const pages = await Promise.all(criteriaFor(event.target.elements.words.value.trim()).map(find));
    const patients = pages.flatMap((page) => page.datasets).map(patientOf).filter(({ id }) => id);
    const rows = patients.map(({ name, id, issuer, birthDate, sex }) => {
      const label = patientLabel({ id, issuer });
      return [label, { name, patient: issuer ? label : id, label, birth_date: birthDate, sex }];
    });
    update({ candidates: [...new Map(rows).values()], error: null });
  } catch (error) {
    update({ error: error.message });
  }
}

function renderPatientChoice({ rows, candidates }) {
  const choose = ({ label }) => renderAction("Import for this patient", () => beginning([], { patient: label }));
  const newPatient = { name: "patient", label: "Local patient ID", hint: "As ID@ISSUER.", required: true };
  const issuer = { name: "issuer", label: "Issuer of the patient IDs", hint: "The institution that the studies come from.", required: true };
  return h(
    "section",
    null,
    h("h2", null, "Choose the patient"),
    can("curate") &&
      h(
        "form.search",
        { onSubmit: findPatients, role: "search" },
        h("label.wide", null, "Name or ID of the local patient", h("input", { name: "words", required: true, defaultValue: rows[0].name.split("^")[0] })),
        h("button.main", null, "Find"),
      ),
    candidates?.length === 0 && h("p.quiet", null, "No patient was found."),
    candidates?.length > 0 && renderRows(["name", "patient", "birth_date", "sex", ["Action", choose]], candidates),
    h(
      "p.buttons",
      null,
      can("curate") && renderAction("Enter a local patient ID", () => beginning([newPatient])),
      renderAction("Keep the outside patient IDs", () => beginning([issuer])),
    ),
  );
}

function renderOutcome() {
  const stored = state.entries.filter((entry) => entry.result);
  const pendingCount = stored.filter((entry) => entry.result.pending).length;
  const isComplete = state.entries.every((entry) => !entry.failure);
  const summary = `Imported ${stored.length} of ${formatCount(state.entries.filter((entry) => !entry.ignored).length, "instance")}`;
  return h(
    `div.verdict.${isComplete && !pendingCount ? "good" : "watch"}`,
    { role: "status" },
    h("p", null, statusBadge(isComplete ? "good" : "watch", summary)),
    pendingCount > 0 && h("p", null, `${pendingCount} of them differ from stored instances, and await review.`),
    stored.length < instanceEntries().length && h("button", { onClick: () => storeFiles(state.issuer) }, "Retry the failed files"),
  );
}

/** Lists the files whose entries have the text `field`. */
function renderFiles(field, describe) {
  const entries = (state.entries ?? []).filter((entry) => entry[field]);
  const columns = [["File", (entry) => entry.name], ["Reason", (entry) => entry[field]]];
  return (
    entries.length > 0 &&
    h("details", { open: field === "failure" }, h("summary", null, describe(formatCount(entries.length, "file"))), renderRows(columns, entries))
  );
}

function renderImportPage() {
  const { phase, rows, done, total, error } = state;
  const renderPicker = (label, attributes) =>
    h("label", null, label, h("input", { type: "file", disabled: isBusy(), onChange: (event) => openFiles(event.target.files), ...attributes }));
  const progress = `${phase === "reading" ? "Reading" : "Importing"}: ${done} of ${formatCount(total ?? 0, "file")}`;
  const link = ["Study", (row) => h("a", { href: `#${row.study}` }, "Open")];
  return [
    h("h1", null, "Import"),
    h(
      "div.drop",
      { id: "drop", onDragOver: (event) => event.preventDefault(), onDrop: handleDrop },
      h("p", null, "Drop a folder, a CD or a ZIP file here. Nothing is stored until you confirm."),
      h("div.buttons", null, renderPicker("Choose a folder", { webkitdirectory: true }), renderPicker("Choose files or a ZIP file", { multiple: true })),
    ),
    error && renderRefusal(error),
    isBusy() && h("label.progress", null, progress, h("progress", { value: done, max: total || 1 })),
    phase === "finished" && renderOutcome(),
    rows && renderRows([...PREVIEW_COLUMNS, ...(phase === "finished" ? [link] : [])], rows),
    !isBusy() && renderFiles("failure", (count) => statusBadge("bad", `${count} cannot be imported`)),
    !isBusy() && renderFiles("ignored", (count) => `Ignored ${count}`),
    phase === "preview" && renderPatientChoice(state),
  ];
}

addEventListener("beforeunload", (event) => state.phase === "storing" && event.preventDefault());

export const IMPORT_PAGE = { title: "Import", needs: ["store"], render: renderImportPage };
