// Shows the instances of one series. A series is a list of pages: one for each frame of an image, and
// one for each other instance.
//
// Invariant: the content, the patient banner, the attribute view and the download link change
// together in `present`, so they always describe the same instance.

import { setAttributeInstance } from "./attributes.js";
import { byNumber, numberValue, stringValue } from "./dicom.js";
import { byId, clamp } from "../dom.js";
import { FrameCache } from "./frames.js";
import { clearImage, draggedWindow, resetView, showImage } from "./image-view.js";
import { isPdf, isVideo, loadPdf, loadVideo } from "./media.js";
import { patientOf, patientsDiffer, showBanner } from "./patient.js";
import { createReport, isReport } from "./report.js";
import { Tag } from "./tags.js";

const PREFETCH_FRAMES = 4;
/** The maximum number of pages in a series. Number of Frames can have any value in a malformed file. */
const PAGES_MAX = 500_000;
const FRAME_RATE_DEFAULT = 10;
const FRAME_RATE_MAX = 60;
const STORED_SYNTAX_QUERY = `accept=${encodeURIComponent("application/dicom; transfer-syntax=*")}`;

/** The open series, or null. */
let series = null;
/** Identifies the running playback, or is null. */
let playback = null;

/** Removes all content, and shows `message` instead. A failure can offer `onRetry`. */
export function showMessage(message, { isFailure = false, onRetry = null } = {}) {
  clearImage();
  byId("document").replaceChildren();
  byId("document").hidden = true;
  byId("message").hidden = !message;
  byId("message").classList.toggle("failure", isFailure);
  byId("message-text").textContent = message;
  byId("retry").hidden = !onRetry;
  byId("retry").onclick = onRetry;
}

export function closeSeries(message = "") {
  stopPlayback();
  series?.pageController.abort();
  series?.presentedController?.abort();
  series = null;
  showMessage(message);
  resetView();
  setAttributeInstance(null);
  byId("download-instance").removeAttribute("href");
  byId("position").textContent = "";
  byId("slider").value = 0;
  updateControls();
}

/**
 * Opens a series. `context` contains the `source` of the study, the `path` of the series, the
 * `signal` that cancels its requests, the selected `patient`, and `findReference` for reports.
 * `target` optionally selects an instance and a frame.
 */
export function openSeries(instances, context, target) {
  closeSeries("Loading…");
  const pages = listPages(instances, context.path);
  const index = target ? findPage(pages, target) : defaultPage(pages, context.patient);
  if (index < 0) {
    throw new Error(
      target ? "The referenced instance is not available." : "It has no readable instances.",
    );
  }
  const frames = new FrameCache(context.signal);
  series = { ...context, pages, frames, index, pageController: new AbortController() };
  showPage(index);
}

export function stepPages(steps) {
  if (series) goToPage(series.index + steps);
}

export function goToPage(requestedIndex) {
  if (!series) return;
  stopPlayback();
  const index = clamp(requestedIndex, 0, series.pages.length - 1);
  if (index !== series.index) showPage(index);
}

/** Returns the instance on screen, or undefined. */
export const currentInstance = () => series?.presentedPage?.instance;

export function adjustWindow(x, y) {
  const customWindow = series && draggedWindow(series.frames.window, x, y);
  if (customWindow) setWindow(customWindow);
}

export function resetWindowAndView() {
  resetView();
  if (series?.frames.window) setWindow(null);
}

/** Shows the frame with another window. Only one request runs at a time, and it uses the latest one. */
async function setWindow(customWindow) {
  const open = series;
  open.frames.window = customWindow;
  if (open.isWindowing) return;
  open.isWindowing = true;
  let requested;
  while (series === open && requested !== open.frames.window) {
    requested = open.frames.window;
    await showPage(open.index);
  }
  open.isWindowing = false;
}

/** Plays the frames in a loop. No frame is skipped, so playback slows down if frames arrive late. */
export async function togglePlayback() {
  if (playback || !canPlay()) return stopPlayback();
  const run = {};
  playback = run;
  updateControls();
  while (playback === run) {
    const intervalMs = 1000 / frameRate(series.pages[series.index].instance);
    const interval = new Promise((resolve) => setTimeout(resolve, intervalMs));
    await showPage(loopIndex(1));
    await interval;
  }
}

function stopPlayback() {
  playback = null;
  updateControls();
}

const canPlay = () => series?.pages.length > 1 && series.pages[series.index].isFrame;

/** Returns the index `steps` pages ahead in the loop: the current multi-frame image, or else the series. */
function loopIndex(steps) {
  const { frameIndex, frameCount } = series.pages[series.index];
  if (frameCount > 1) return series.index - frameIndex + ((frameIndex + steps) % frameCount);
  return (series.index + steps) % series.pages.length;
}

function frameRate(instance) {
  const rate =
    numberValue(instance, Tag.RecommendedDisplayFrameRate) ||
    numberValue(instance, Tag.CineRate) ||
    1000 / (numberValue(instance, Tag.FrameTime) || 1000 / FRAME_RATE_DEFAULT);
  return clamp(rate, 1, FRAME_RATE_MAX);
}

function listPages(instances, path) {
  const pages = [];
  for (const instance of [...instances].sort(byNumber(Tag.InstanceNumber))) {
    const uid = encodeURIComponent(stringValue(instance, Tag.SOPInstanceUID));
    const url = `${path}/instances/${uid}`;
    const hasPixels = [Tag.PixelData, Tag.FloatPixelData, Tag.DoubleFloatPixelData].some(
      (tag) => instance[tag],
    );
    const hasSize = numberValue(instance, Tag.Rows) > 0 && numberValue(instance, Tag.Columns) > 0;
    const isFrame = hasPixels && hasSize && !isVideo(instance);
    const frameCount = isFrame ? Math.max(1, numberValue(instance, Tag.NumberOfFrames) ?? 1) : 1;
    if (pages.length + frameCount > PAGES_MAX) {
      throw new Error(`It has more than ${PAGES_MAX} frames.`);
    }
    for (let frameIndex = 0; frameIndex < frameCount; frameIndex++) {
      pages.push({ instance, url, isFrame, frameIndex, frameCount });
    }
  }
  return pages;
}

const findPage = (pages, { instanceUid, frameNumber = 1 }) =>
  pages.findIndex(
    ({ instance, frameIndex }) =>
      stringValue(instance, Tag.SOPInstanceUID) === instanceUid && frameIndex === frameNumber - 1,
  );

/** Selects the middle of a stack of images, or else the first page. Prefers the selected patient. */
function defaultPage(pages, patient) {
  const firstPages = pages.filter(({ frameIndex }) => frameIndex === 0);
  const ownPages = firstPages.filter(({ instance }) => !patientsDiffer(patientOf(instance), patient));
  const candidates = ownPages.length ? ownPages : firstPages;
  const isStack = candidates.every(({ isFrame, frameCount }) => isFrame && frameCount === 1);
  return pages.indexOf(candidates[isStack ? Math.floor(candidates.length / 2) : 0]);
}

/** Loads a page and presents it. The previous page and its banner remain until then. */
async function showPage(index) {
  const page = series.pages[index];
  // A document or video that is on screen must remain usable until it is replaced.
  if (series.pageController !== series.presentedController) series.pageController.abort();
  const controller = new AbortController();
  const { signal } = controller;
  series.pageController = controller;
  series.index = index;
  byId("slider").max = series.pages.length - 1;
  byId("slider").value = index;
  byId("viewer").setAttribute("aria-busy", "true");
  const fail = (error) => {
    if (signal.aborted || series.pageController !== controller) return;
    stopPlayback();
    present(page, () =>
      showMessage(`Cannot display this instance. ${error.message}`, {
        isFailure: true,
        onRetry: () => showPage(index),
      }),
    );
  };
  try {
    const showContent = await loadContent(page, signal, fail);
    if (signal.aborted) return;
    present(page, showContent);
    if (page.isFrame) prefetch();
    else stopPlayback();
  } catch (error) {
    fail(error);
  }
}

/** Returns a function that puts the content of `page` on screen. */
async function loadContent(page, signal, onError) {
  const { instance } = page;
  // The gateway adds this attribute if it could convert only a part of the data set.
  if (instance[Tag.FailureReason]) throw new Error("It is malformed, and cannot be read completely.");
  if (page.isFrame) {
    const pixels = await series.frames.load(page);
    return () => showImage(page, pixels);
  }
  const options = { canDownload: series.source.canDownload, signal, onError };
  let element;
  if (isVideo(instance)) element = await loadVideo(page, options);
  else if (isPdf(instance)) element = await loadPdf(page, options);
  else if (isReport(instance)) element = createReport(instance, series.findReference);
  else {
    const type = `${stringValue(instance, Tag.Modality)}, SOP class ${stringValue(instance, Tag.SOPClassUID)}`;
    return () =>
      showMessage(
        `This viewer cannot display this type of object (${type}). Select Attributes to inspect it.`,
      );
  }
  return () => {
    byId("document").replaceChildren(element);
    byId("document").hidden = false;
  };
}

function present(page, showContent) {
  if (series.presentedController !== series.pageController) series.presentedController?.abort();
  series.presentedController = series.pageController;
  series.presentedPage = page;
  showMessage("");
  showBanner(page.instance);
  setAttributeInstance(page.instance, series.source.keywordsUrl);
  const link = byId("download-instance");
  if (series.source.archiveUrl) link.href = `${page.url}?${STORED_SYNTAX_QUERY}`;
  link.download = `${stringValue(page.instance, Tag.SOPInstanceUID)}.dcm`;
  byId("position").textContent = `${series.index + 1} / ${series.pages.length}`;
  byId("viewer").removeAttribute("aria-busy");
  showContent();
  updateControls();
}

function prefetch() {
  if (series.isWindowing) return;
  const indexes = [];
  for (let step = 1; step <= PREFETCH_FRAMES; step++) {
    indexes.push(...(playback ? [loopIndex(step)] : [series.index + step, series.index - step]));
  }
  series.frames.prefetch(indexes.map((index) => series.pages[index]).filter((page) => page?.isFrame));
}

function updateControls() {
  if (!series) byId("viewer").removeAttribute("aria-busy");
  for (const id of ["previous", "next", "slider"]) byId(id).disabled = !(series?.pages.length > 1);
  for (const id of ["zoom-in", "zoom-out", "pan", "reset"]) byId(id).disabled = byId("image").hidden;
  byId("play").disabled = !playback && !canPlay();
  byId("play").textContent = playback ? "Pause" : "Play";
}
