// The entry point of the page that lists the patient identity conflicts.

import { formatDate, formatName } from "./dicom.js";
import { byId, createElement } from "./dom.js";
import { authentication, fetchJson } from "./http.js";

/** The title and the advice for each kind of conflict. */
const KINDS = {
  "mixed-study": [
    "Several patients in one study",
    "Split the study, or merge the patients if they are the same person.",
  ],
  demographics: [
    "Different demographics under one patient ID",
    "Correct the study that belongs to another person, or update the patient's demographics.",
  ],
  name: [
    "Different names with the same ID, birth date and sex",
    "Update the patient's name, or correct the study if it belongs to a twin.",
  ],
  "pending-version": [
    "Images were sent again with other content",
    "Accept the conflict, and keep either the current or the pending versions.",
  ],
  "duplicate-instance": [
    "The same image under different patients",
    "Reject the copy that is attributed to the wrong patient.",
  ],
  "erased-study": [
    "An erased study was stored again",
    "Remove the study from the sender and erase it again, or accept the conflict.",
  ],
};

let controller = new AbortController();

/** Appends one page of conflicts. `after` is null for the first page. */
async function loadPage(after) {
  const { signal } = controller;
  byId("more").hidden = true;
  showNote("Loading…");
  try {
    const page = await fetchJson(`/api/conflicts${after ? `?after=${after}` : ""}`, signal);
    byId("conflicts").append(...page.conflicts.map(createConflict));
    byId("more").hidden = !page.next;
    byId("more").onclick = () => loadPage(page.next);
    showNote(byId("conflicts").children.length ? "" : "No conflicts await review.");
  } catch (error) {
    if (signal.aborted) return;
    showNote(`Cannot list the conflicts. ${error.message}`, true);
    byId("more").hidden = !after;
  }
}

function showNote(text, isProblem = false) {
  byId("note").textContent = text;
  byId("note").classList.toggle("trouble", isProblem);
}

function createConflict({ id, kind, since_millis: sinceMillis, studies }) {
  const article = byId("conflict").content.firstElementChild.cloneNode(true);
  const [title, advice] = KINDS[kind] ?? [kind, ""];
  const since = new Date(sinceMillis).toISOString().slice(0, 16).replace("T", " ");
  article.querySelector("h2").textContent = title;
  article.querySelector(".advice").textContent = advice;
  article.querySelector(".details").textContent = `Conflict ${id}, found ${since} UTC`;
  const rows = studies.flatMap(({ uid, patients }) =>
    (patients.length ? patients : [{}]).map((patient) => createRow(uid, patient)),
  );
  article.querySelector("tbody").append(...rows);
  return article;
}

/** The demographics are empty if they are unknown, or if the user may not read the study. */
function createRow(uid, { id, issuer, name, birth_date: birthDate, sex }) {
  const [Alphabetic, Ideographic, Phonetic] = (name ?? "").split("=");
  const cells = {
    name: formatName({ Alphabetic, Ideographic, Phonetic }),
    id,
    "birth-date": formatDate(birthDate ?? ""),
    sex,
  };
  const row = createElement("tr");
  for (const [className, text] of Object.entries(cells)) {
    row.append(createElement("td", text || "–", { className }));
  }
  if (issuer) row.querySelector(".id").append(createElement("small", issuer));
  const study = createElement("td", undefined, { className: "study" });
  study.append(createElement("a", uid, { href: `/#${uid}` }));
  row.append(study);
  return row;
}

function clear() {
  controller.abort();
  controller = new AbortController();
  byId("conflicts").replaceChildren();
}

authentication.onUnauthorized = () => {
  clear();
  location.reload();
};
addEventListener("pagehide", clear);
addEventListener("pageshow", () => loadPage(null));
