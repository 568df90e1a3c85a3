// Draws one frame with its annotations, and applies the window, zoom and pan that the user selects.

import { allValues, functionalGroup, numberValue, stringValue } from "./dicom.js";
import { byId, clamp } from "./dom.js";
import { laterality, orientationMarkers, pixelAspectRatio } from "./geometry.js";
import { renderGrayscale } from "./grayscale.js";
import { Tag } from "./tags.js";

const ZOOM_MIN = 0.25;
const ZOOM_MAX = 32;
/** Dragging by this many pixels changes the window by about its own width. */
const WINDOW_DRAG_PIXELS = 300;
const WINDOW_WIDTH_MIN = 1e-6;

const canvas = byId("canvas");
const defaultSettings = () => ({ customWindow: null, zoom: 1, panX: 0, panY: 0 });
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
  draw();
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

/** Changes the window width by a horizontal distance, and its center by a vertical distance. */
export function adjustWindow(x, y) {
  const pipeline = displayed?.pixels.pipeline;
  if (!pipeline) return;
  const { center, width, shape } = settings.customWindow ?? pipeline.voi;
  settings.customWindow = {
    center: center + (y * width) / WINDOW_DRAG_PIXELS,
    width: Math.max(WINDOW_WIDTH_MIN, width * Math.exp(x / WINDOW_DRAG_PIXELS)),
    shape,
  };
  draw();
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
  if (!displayed) return;
  const { bitmap, storedValues, pipeline } = displayed.pixels;
  const context = canvas.getContext("2d");
  canvas.width = bitmap?.width ?? numberValue(displayed.frame.instance, Tag.Columns);
  canvas.height = bitmap?.height ?? numberValue(displayed.frame.instance, Tag.Rows);
  if (bitmap) {
    context.drawImage(bitmap, 0, 0);
    byId("window").textContent = "";
    return;
  }
  const imageData = context.createImageData(canvas.width, canvas.height);
  renderGrayscale(imageData, storedValues, pipeline, settings.customWindow);
  context.putImageData(imageData, 0, 0);
  const { apply, center, width } = settings.customWindow ?? pipeline.voi;
  const format = (value) => (width >= 10 ? Math.round(value) : Number(value.toPrecision(3)));
  byId("window").textContent = apply ? "VOI LUT" : `C ${format(center)} W ${format(width)}`;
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
