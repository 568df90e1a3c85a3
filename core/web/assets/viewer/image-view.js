// Draws one frame with its annotations, and applies the zoom and pan that the user selects.

import { allValues, functionalGroup, numberValue, stringValue } from "./dicom.js";
import { byId, clamp } from "../dom.js";
import { laterality, orientationMarkers, pixelAspectRatio } from "./geometry.js";
import { Tag } from "./tags.js";

const ZOOM_MIN = 0.25;
const ZOOM_MAX = 32;
/** Dragging by this many pixels changes the window by about its own width. */
const WINDOW_DRAG_PIXELS = 300;
const WINDOW_WIDTH_MIN = 1e-6;

const canvas = byId("canvas");
const defaultSettings = () => ({ zoom: 1, panX: 0, panY: 0 });
let settings = defaultSettings();
/** The frame on screen and its pixels, or null. */
let displayed = null;

export function showImage(frame, pixels) {
  displayed = { frame, pixels };
  byId("image").hidden = false;
  const markers = orientationMarkers(frame);
  for (const edge of ["top", "right", "bottom", "left"]) {
    byId(`marker-${edge}`).textContent = markers?.[edge] ?? "";
  }
  byId("image-facts").textContent = describeFrame(frame, markers).join("\n");
  draw();
  layOut();
}

export function clearImage() {
  displayed = null;
  byId("image").hidden = true;
  // Assigning a size erases the canvas.
  canvas.width = 1;
  canvas.height = 1;
}

export function resetView() {
  settings = defaultSettings();
  layOut();
}

/** Zooms around the center of the viewport. */
export function zoomBy(factor) {
  const zoom = clamp(settings.zoom * factor, ZOOM_MIN, ZOOM_MAX);
  settings.panX *= zoom / settings.zoom;
  settings.panY *= zoom / settings.zoom;
  settings.zoom = zoom;
  layOut();
}

export function panBy(x, y) {
  settings.panX += x;
  settings.panY += y;
  layOut();
}

/**
 * Returns `current`, or else the window on screen, with its width changed by a horizontal distance and
 * its center by a vertical distance. Returns null if the frame has no window.
 */
export function draggedWindow(current, x, y) {
  if (!displayed?.pixels.window) return null;
  const { center, width } = current ?? displayed.pixels.window;
  return {
    center: center + (y * width) / WINDOW_DRAG_PIXELS,
    width: Math.max(WINDOW_WIDTH_MIN, width * Math.exp(x / WINDOW_DRAG_PIXELS)),
  };
}

function describeFrame(frame, markers) {
  const { instance } = frame;
  const side = laterality(frame);
  const segmentNumber = numberValue(
    functionalGroup(frame, Tag.SegmentIdentificationSequence),
    Tag.ReferencedSegmentNumber,
  );
  const segment = allValues(instance, Tag.SegmentSequence).find(
    (item) => numberValue(item, Tag.SegmentNumber) === segmentNumber,
  );
  return [
    side && `Laterality: ${side}`,
    segment && `Segment: ${stringValue(segment, Tag.SegmentLabel)}`,
    instance[Tag.TotalPixelMatrixColumns] && "One tile of a slide",
    !markers && "Orientation unknown",
    stringValue(instance, Tag.LossyImageCompression) === "01" && "Lossy compression",
  ].filter(Boolean);
}

function draw() {
  const { bitmap, window, isCustom } = displayed.pixels;
  canvas.width = bitmap.width;
  canvas.height = bitmap.height;
  canvas.getContext("2d").drawImage(bitmap, 0, 0);
  const hasLut = functionalGroup(displayed.frame, Tag.FrameVOILUTSequence)[Tag.VOILUTSequence];
  const format = (value) => (window.width >= 10 ? Math.round(value) : Number(value.toPrecision(3)));
  const label = window && `C ${format(window.center)} W ${format(window.width)}`;
  byId("window").textContent = hasLut && !isCustom ? "VOI LUT" : label;
}

/** Fits the image into the viewport in its true proportions, and then applies zoom and pan. */
function layOut() {
  if (!displayed) return;
  const { frame } = displayed;
  const columns = numberValue(frame.instance, Tag.Columns);
  const rows = numberValue(frame.instance, Tag.Rows) * pixelAspectRatio(frame);
  const { clientWidth, clientHeight } = byId("image");
  const scale = Math.min(clientWidth / columns, clientHeight / rows) * settings.zoom;
  const width = columns * scale;
  const height = rows * scale;
  // The image always covers the center of the viewport, so that it cannot be lost.
  settings.panX = clamp(settings.panX, -width / 2, width / 2);
  settings.panY = clamp(settings.panY, -height / 2, height / 2);
  canvas.style.width = `${width}px`;
  canvas.style.height = `${height}px`;
  canvas.style.left = `${(clientWidth - width) / 2 + settings.panX}px`;
  canvas.style.top = `${(clientHeight - height) / 2 + settings.panY}px`;
  byId("zoom").textContent = settings.zoom === 1 ? "" : `Zoom ${Math.round(settings.zoom * 100)}%`;
}

new ResizeObserver(layOut).observe(byId("image"));
