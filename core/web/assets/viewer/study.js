// Shows one study, on the Studies page and for a share link: its series, its warnings and its
// download links.
//
// Invariant: `closeStudy` synchronously removes everything that describes the patient, and aborts
// all requests for the study. A late response therefore cannot bring a previous patient back.

import { installControls } from "./controls.js";
import { byNumber, stringValue } from "./dicom.js";
import { byId, createElement, createObjectUrl } from "../dom.js";
import { formatCount } from "../words.js";
import { fetchBlob, fetchDatasets } from "../http.js";
import { PatientSet, patientOf, patientsDiffer, showBanner, showConflict } from "./patient.js";
import { Tag } from "./tags.js";
import { closeSeries, openSeries, showMessage } from "./viewport.js";

let studyController = new AbortController();
let seriesController = new AbortController();

export function closeStudy() {
  studyController.abort();
  seriesController.abort();
  closeSeries();
  showBanner(null);
  showConflict(new PatientSet());
  byId("warnings").replaceChildren();
  byId("series").replaceChildren();
  byId("downloads").hidden = true;
  byId("download-series").removeAttribute("href");
  byId("download-study").removeAttribute("href");
  byId("study").hidden = true;
}

/** Replaces the open study with an empty view. Returns the signal for the requests of the new study. */
export function beginStudy() {
  closeStudy();
  studyController = new AbortController();
  byId("study").hidden = false;
  showMessage("Loading…");
  return studyController.signal;
}

/** Adds a warning that remains until the study is closed. */
export function addWarning(text) {
  const isListed = [...byId("warnings").children].some((item) => item.textContent === text);
  if (!isListed) byId("warnings").append(createElement("li", text));
}

/**
 * Fills the view that `beginStudy` has prepared.
 *
 * `source` contains the `path` of the study, `keywordsUrl`, `canDownload`, and `archiveUrl` if
 * instances and series can be downloaded. Each entry of `seriesList` has a `uid`, `attributes` and an
 * `instanceCount`. `selected` is the data set that names the patient whom the user expects.
 * If `source` has a function `checkPatient`, instances are shown only after it has accepted them.
 */
export function showStudy(source, seriesList, selected) {
  const study = {
    source,
    seriesList: seriesList.map((series) => ({
      ...series,
      path: `${source.path}/series/${series.uid}`,
    })),
    patient: patientOf(selected),
    patients: new PatientSet(),
    signal: studyController.signal,
  };
  const compareNumbers = byNumber(Tag.SeriesNumber);
  study.seriesList.sort((left, right) => compareNumbers(left.attributes, right.attributes));
  for (const series of study.seriesList) {
    study.patients.add(series.attributes);
    series.button = createSeriesButton(study, series);
    byId("series").append(series.button);
  }
  showConflict(study.patients);
  if (source.archiveUrl) {
    byId("download-study").href = `${source.archiveUrl}/download`;
    byId("downloads").hidden = false;
  }
  const first =
    study.seriesList.find(({ attributes }) => !patientsDiffer(patientOf(attributes), study.patient)) ??
    study.seriesList[0];
  selectSeries(study, first).then(() => checkRemainingSeries(study));
}

function seriesTitle({ attributes }) {
  const parts = [Tag.SeriesNumber, Tag.Modality, Tag.SeriesDescription];
  return parts
    .map((tag) => stringValue(attributes, tag))
    .filter(Boolean)
    .join(" · ");
}

function createSeriesButton(study, series) {
  const preview = createElement("span", stringValue(series.attributes, Tag.Modality), {
    className: "preview",
  });
  const button = createElement("button", undefined, { title: seriesTitle(series) });
  button.append(
    preview,
    createElement("span", seriesTitle(series)),
    createElement("span", formatCount(series.instanceCount, "instance")),
  );
  button.addEventListener("click", () => selectSeries(study, series));
  series.preview = preview;
  return button;
}

/**
 * Shows the thumbnail of a series. The gateway renders it from an arbitrary instance, so a series
 * that includes another patient keeps its placeholder.
 */
async function showThumbnail(study, series, instances) {
  const isOwnImage = (instance) =>
    instance[Tag.Rows] && !patientsDiffer(patientOf(instance), study.patient);
  if (!instances.every(isOwnImage)) return;
  // An <img> element cannot send the header that a share link requires.
  const blob = await fetchBlob(`${series.path}/thumbnail`, "image/jpeg", study.signal);
  const src = createObjectUrl(blob, study.signal);
  series.preview.replaceChildren(createElement("img", undefined, { src, alt: "" }));
}

/** Returns the instances of a series, and reports missing instances and conflicting patients. */
async function loadInstances(study, series, signal) {
  const { datasets, warnings } = await fetchDatasets(`${series.path}/metadata`, signal);
  await study.source.checkPatient?.(datasets, signal).catch((error) => {
    // A download could include the other patient.
    if (!signal.aborted) byId("downloads").hidden = true;
    throw error;
  });
  signal.throwIfAborted();
  if (datasets.length < series.instanceCount) {
    warnings.push(`only ${datasets.length} of ${series.instanceCount} instances are available`);
  }
  for (const warning of warnings) addWarning(`Series ${seriesTitle(series)}: ${warning}.`);
  datasets.forEach((instance) => study.patients.add(instance));
  showConflict(study.patients);
  // The placeholder remains if there is no thumbnail. The viewport explains why an image fails.
  if (!series.isChecked) showThumbnail(study, series, datasets).catch(() => {});
  series.isChecked = true;
  return datasets;
}

async function selectSeries(study, series, target) {
  seriesController.abort();
  seriesController = new AbortController();
  const { signal } = seriesController;
  const { source, seriesList, patient } = study;
  closeSeries("Loading…");
  showBanner(series.attributes);
  for (const other of seriesList) other.button.setAttribute("aria-pressed", other === series);
  if (source.archiveUrl) {
    byId("download-series").href = `${source.archiveUrl}/series/${series.uid}/download`;
  }
  const findReference = (reference) => {
    const referenced = seriesList.find(({ uid }) => uid === reference.seriesUid);
    return referenced ? () => selectSeries(study, referenced, reference) : null;
  };
  try {
    const instances = await loadInstances(study, series, signal);
    openSeries(instances, { source, path: series.path, signal, patient, findReference }, target);
  } catch (error) {
    if (signal.aborted) return;
    showMessage(`Cannot load this series. ${error.message}`, {
      isFailure: true,
      onRetry: () => selectSeries(study, series, target),
    });
  }
}

/** Reads the series that the user has not opened, because any instance may name another patient. */
async function checkRemainingSeries(study) {
  for (const series of study.seriesList) {
    if (study.signal.aborted) return;
    if (series.isChecked) continue;
    try {
      await loadInstances(study, series, study.signal);
    } catch (error) {
      if (study.signal.aborted) return;
      addWarning(`Series ${seriesTitle(series)} could not be checked: ${error.message}`);
    }
  }
}

installControls();
// A browser can keep a page in memory, and show it again when the user navigates back. By then, the
// session or the share link may have ended.
addEventListener("pagehide", closeStudy);
addEventListener("pageshow", (event) => event.persisted && location.reload());
