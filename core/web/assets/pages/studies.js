// The Studies page. The URL fragment names the open study, except on the page of a link from a health
// record, which can open only the studies of that link.

import { numberValue, stringValue } from "../viewer/dicom.js";
import { byId, render } from "../dom.js";
import { formatCount } from "../words.js";
import { renderStudyActions } from "./study-actions.js";
import { fetchDatasets, fetchJson, freshness } from "../http.js";
import { checkLinkedPatient, isLinkPage, resolveLink } from "./link.js";
import { patientOf, patientsDiffer, showBanner } from "../viewer/patient.js";
import { clearResults, listStudies, markSelected, search, showNote } from "./search.js";
import { addWarning, beginStudy, closeStudy, showStudy } from "../viewer/study.js";
import { Tag } from "../viewer/tags.js";
import { showMessage } from "../viewer/viewport.js";

/** Opens a study. `selected` is its search result, unless the study was opened by its URL. */
async function openStudy(uid, selected) {
  const signal = beginStudy();
  byId("durability").textContent = "";
  const isValid = /^[\d.]+$/.test(uid);
  // The buttons are updated in place, so that one keeps the focus when its change reloads the study.
  let expected = selected;
  render(isValid ? renderStudyActions(uid, () => expected) : null, byId("study-actions"));
  showBanner(selected ?? null);
  try {
    if (!isValid) throw new Error("The address has no valid Study Instance UID.");
    const path = `/dicom-web/studies/${uid}`;
    const { datasets, warnings } = await fetchDatasets(`${path}/series`, signal);
    warnings.forEach((warning) => addWarning(`List of series: ${warning}.`));
    if (!datasets.length) throw new Error(`Study ${uid} was not found.`);
    const source = {
      path,
      archiveUrl: `/api/studies/${uid}`,
      keywordsUrl: "/api/keywords",
      canDownload: true,
    };
    if (isLinkPage) {
      source.checkPatient = checkLinkedPatient.bind(null, selected);
      await source.checkPatient(datasets, signal);
      signal.throwIfAborted();
    }
    expected ??= datasets[0];
    showStudy(source, groupSeries(datasets, patientOf(expected)), expected);
    showDurability(uid, signal);
  } catch (error) {
    if (signal.aborted) return;
    showMessage(`Cannot open the study. ${error.message}`, {
      isFailure: true,
      onRetry: () => openStudy(uid, selected),
    });
  }
}

/** Combines the search results of each series. There are several if it has several patients. */
function groupSeries(results, patient) {
  const seriesByUid = new Map();
  for (const attributes of results) {
    const uid = stringValue(attributes, Tag.SeriesInstanceUID);
    const series = seriesByUid.get(uid) ?? { uid, attributes, instanceCount: 0 };
    series.instanceCount += numberValue(attributes, Tag.NumberOfSeriesRelatedInstances) ?? 0;
    if (!patientsDiffer(patientOf(attributes), patient)) series.attributes = attributes;
    seriesByUid.set(uid, series);
  }
  return [...seriesByUid.values()];
}

async function showDurability(uid, signal) {
  const line = byId("durability");
  try {
    const placement = await fetchJson(`/api/studies/${uid}/placement`, signal);
    const sites = Object.keys(placement.shards_by_site).join(", ");
    const claims = Object.entries(placement.survives).map(([claim, count]) => {
      const tolerated = claim.replaceAll("; ", ", or ") || "none";
      if (count === placement.images) return tolerated;
      return `${tolerated} (${formatCount(count, "instance")})`;
    });
    const arrivals = [placement.first_arrival_ms, placement.last_arrival_ms].map((time) =>
      new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" }),
    );
    line.textContent =
      `Sent by ${placement.senders.join(", ")}. Arrived ${[...new Set(arrivals)].join(" to ")}. ` +
      `${formatCount(placement.images, "instance")}, ${(placement.bytes / 1e6).toFixed(1)} MB. ` +
      `Sites: ${sites}. Failures tolerated: ${claims.join(" · ")}. ` +
      `Receipt signed by ${placement.receipt.signed_by}.`;
    line.classList.toggle("weak", placement.degraded > 0);
  } catch (error) {
    if (signal.aborted) return;
    line.textContent = `Cannot determine how the study is protected. ${error.message}`;
    line.classList.add("weak");
  }
}

/** Adds an entry to the browser's history, without causing a `hashchange` event. */
function setFragment(uid) {
  if (isLinkPage) return;
  if (location.hash.slice(1) !== uid) history.pushState(null, "", uid ? `#${uid}` : "/");
}

function selectStudy(study, row) {
  const uid = stringValue(study, Tag.StudyInstanceUID);
  setFragment(uid);
  markSelected(uid, row);
  openStudy(uid, study);
  byId("viewer").focus();
}

function deselectStudy() {
  const row = byId("studies").querySelector('[aria-current="true"]');
  setFragment("");
  followFragment();
  return row;
}

function followFragment() {
  const uid = location.hash.slice(1).replace(/^\/.*/, "");
  markSelected(uid);
  if (uid) openStudy(uid);
  else closeStudy();
}

/** Lists the studies of a link instead of the search form, and opens the newest one. */
async function followLink() {
  byId("search").hidden = true;
  byId("linked").hidden = false;
  byId("columns").inert = true;
  showNote("Searching…");
  try {
    const { studies, warnings } = await resolveLink();
    byId("link-warnings").textContent = warnings.map((text) => `Warning: ${text}.`).join(" ");
    listStudies(studies, selectStudy);
    selectStudy(studies[0]);
  } catch (error) {
    byId("studies").closest("table").hidden = true;
    showNote(`Cannot open the link. ${error.message}`, true);
  }
}

/** Shows the page, and the study that the URL names. */
export function showStudies() {
  const wasHidden = byId("archive").hidden;
  byId("archive").hidden = false;
  if (isLinkPage) return followLink();
  followFragment();
  if (wasHidden) search(selectStudy);
}

export function hideStudies() {
  byId("archive").hidden = true;
  closeStudy();
  clearResults();
}

// The banner remains until the next search, because the page can still show data from the isolation.
freshness.onResponse = (isStale) => {
  if (isStale) byId("isolation").hidden = false;
};
byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  byId("isolation").hidden = true;
  deselectStudy();
  search(selectStudy);
});
byId("close").addEventListener("click", () => deselectStudy()?.focus());
byId("columns").addEventListener("click", (event) => {
  const heading = event.target.closest("button")?.parentElement;
  if (!heading) return;
  const direction = heading.getAttribute("aria-sort") === "ascending" ? "descending" : "ascending";
  byId("columns").querySelector("[aria-sort]").removeAttribute("aria-sort");
  heading.setAttribute("aria-sort", direction);
  search(selectStudy);
});
addEventListener("changed", () => {
  if (byId("archive").hidden) return;
  if (isLinkPage) return followLink();
  followFragment();
  search(selectStudy);
});
addEventListener("pagehide", clearResults);
