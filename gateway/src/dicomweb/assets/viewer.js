// Displays images retrieved with WADO-RS, for the study browser and for shared studies. Brightness and
// contrast are computed in the browser, so adjusting them requires no network requests.

const PREFETCH_FRAMES = 4;
const MAX_CACHED_FRAMES = 200;

/** Maps DICOM keywords (PS3.6) to the tags that are the keys of a DICOM JSON data set. */
export const Tag = {
  SOPInstanceUID: "00080018",
  StudyDate: "00080020",
  Modality: "00080060",
  ModalitiesInStudy: "00080061",
  StudyDescription: "00081030",
  SeriesDescription: "0008103E",
  PatientName: "00100010",
  PatientID: "00100020",
  IssuerOfPatientID: "00100021",
  PatientBirthDate: "00100030",
  StudyInstanceUID: "0020000D",
  SeriesInstanceUID: "0020000E",
  SeriesNumber: "00200011",
  InstanceNumber: "00200013",
  NumberOfStudyRelatedInstances: "00201208",
  NumberOfSeriesRelatedInstances: "00201209",
  SamplesPerPixel: "00280002",
  PhotometricInterpretation: "00280004",
  NumberOfFrames: "00280008",
  Rows: "00280010",
  Columns: "00280011",
  BitsAllocated: "00280100",
  PixelRepresentation: "00280103",
  WindowCenter: "00281050",
  WindowWidth: "00281051",
  RescaleIntercept: "00281052",
  RescaleSlope: "00281053",
};

export const byId = (id) => document.getElementById(id);
export const createElement = (tagName, textContent, attributes = {}) => {
  const element = Object.assign(document.createElement(tagName), attributes);
  if (textContent !== undefined) element.textContent = textContent;
  return element;
};

export const firstValue = (dataset, tag) => dataset[tag]?.Value?.[0];
export const stringValue = (dataset, tag) => {
  const value = firstValue(dataset, tag);
  return value === undefined || value === null ? "" : String(value);
};
export const patientName = (dataset) =>
  (firstValue(dataset, Tag.PatientName)?.Alphabetic ?? "").split("^").filter(Boolean).join(", ") ||
  "(no name)";
export const formatDate = (value) => value.replace(/^(\d{4})(\d\d)(\d\d)$/, "$1-$2-$3");

/** Contains the headers to send with every request, and the handler for a 401 response. */
export const authentication = { headers: {}, onUnauthorized: () => location.reload() };

export async function request(path, mediaType = "application/dicom+json") {
  const response = await fetch(path, { headers: { Accept: mediaType, ...authentication.headers } });
  if (response.status === 401) authentication.onUnauthorized();
  if (!response.ok)
    throw new Error((await response.json().catch(() => ({}))).error ?? response.statusText);
  return response;
}

/** Adds a button that selects a series. The first series is selected automatically. */
export function addSeriesButton(thumbnail, series, imageCount, onSelect) {
  const button = createElement("button");
  button.append(
    thumbnail,
    createElement(
      "span",
      `${stringValue(series, Tag.Modality)} ${stringValue(series, Tag.SeriesDescription)}`,
    ),
    createElement("span", Number(imageCount) === 1 ? "1 image" : `${imageCount} images`),
  );
  button.addEventListener("click", () => {
    document
      .querySelectorAll("#series button")
      .forEach((other) => other.setAttribute("aria-pressed", other === button));
    onSelect();
  });
  byId("series").append(button);
  if (byId("series").children.length === 1) button.click();
}

/**
 * Stores the state of the viewer. `customWindow` is the window (center and width) that the user set by
 * dragging, and `displayedWindow` is the one last drawn. `generation` increases whenever the viewer is
 * cleared, so that a late response for a previous series can be discarded.
 */
const viewer = {
  frames: [],
  frameIndex: 0,
  customWindow: null,
  frameCache: new Map(),
  generation: 0,
};

export function clearViewer() {
  Object.assign(viewer, {
    frames: [],
    frameIndex: 0,
    customWindow: null,
    displayedWindow: null,
    frameCache: new Map(),
    generation: viewer.generation + 1,
  });
  byId("canvas").height = 1;
  byId("canvas").width = 1;
  byId("window").textContent = "";
  byId("place").textContent = "";
}

export async function openSeries(path, study) {
  clearViewer();
  const { generation } = viewer;
  const response = await request(`${path}/metadata`);
  let instances = await response.json();
  if (generation !== viewer.generation) return;
  if (response.headers.has("Warning")) {
    const tags = firstValue(study, Tag.PatientID)
      ? [Tag.PatientID, Tag.IssuerOfPatientID]
      : [Tag.PatientName];
    instances = instances.filter((image) =>
      tags.every(
        (tag) =>
          !firstValue(image, tag) ||
          JSON.stringify(firstValue(image, tag)) === JSON.stringify(firstValue(study, tag)),
      ),
    );
    byId("note").textContent =
      "This series also contains images of another patient. Those images are hidden.";
  }
  instances.sort(
    (a, b) => (firstValue(a, Tag.InstanceNumber) ?? 0) - (firstValue(b, Tag.InstanceNumber) ?? 0),
  );
  viewer.frames = instances
    .filter((image) => firstValue(image, Tag.Rows))
    .flatMap((image) => {
      const url = `${path}/instances/${stringValue(image, Tag.SOPInstanceUID)}/frames`;
      return Array.from(
        { length: Number(firstValue(image, Tag.NumberOfFrames) ?? 1) },
        (_, frameIndex) => ({ image, url: `${url}/${frameIndex + 1}` }),
      );
    });
  viewer.frameIndex = Math.floor(viewer.frames.length / 2);
  if (viewer.frames.length) return showCurrentFrame();
  byId("place").textContent = "This series contains no displayable images.";
}

/** Returns a cached promise of the frame's pixel data, or null if the index is out of range. */
function loadFrame(index) {
  const frame = viewer.frames[index];
  if (!frame) return null;
  if (!viewer.frameCache.has(index)) {
    if (viewer.frameCache.size > MAX_CACHED_FRAMES)
      viewer.frameCache.delete(viewer.frameCache.keys().next().value);
    viewer.frameCache.set(
      index,
      fetchFrame(frame).catch((error) => {
        viewer.frameCache.delete(index);
        throw error;
      }),
    );
  }
  return viewer.frameCache.get(index);
}

/** Fetches raw values for an 8-bit or 16-bit grayscale frame, or a rendered bitmap for any other frame. */
async function fetchFrame({ image, url }) {
  const bitsAllocated = firstValue(image, Tag.BitsAllocated);
  const samplesPerPixel = firstValue(image, Tag.SamplesPerPixel) ?? 1;
  if (
    samplesPerPixel !== 1 ||
    ![8, 16].includes(bitsAllocated) ||
    stringValue(image, Tag.PhotometricInterpretation).startsWith("PALETTE")
  ) {
    const response = await request(`${url}/rendered`, "image/jpeg");
    return { picture: await createImageBitmap(await response.blob()) };
  }
  const bytes = await (await request(url, "application/octet-stream")).arrayBuffer();
  const signed = firstValue(image, Tag.PixelRepresentation) === 1;
  const PixelArray =
    bitsAllocated === 8 ? (signed ? Int8Array : Uint8Array) : signed ? Int16Array : Uint16Array;
  return { values: new PixelArray(bytes, 0, Math.floor(bytes.byteLength / (bitsAllocated / 8))) };
}

/** Returns the image's Window Center and Window Width, or else a window that spans all pixel values. */
function defaultWindow(image, values) {
  const center = firstValue(image, Tag.WindowCenter);
  const width = firstValue(image, Tag.WindowWidth);
  if (Number.isFinite(center) && width > 0) return { center, width };
  const slope = firstValue(image, Tag.RescaleSlope) ?? 1;
  const intercept = firstValue(image, Tag.RescaleIntercept) ?? 0;
  let low = Infinity;
  let high = -Infinity;
  for (const value of values) {
    if (value < low) low = value;
    if (value > high) high = value;
  }
  return {
    center: ((low + high) / 2) * slope + intercept,
    width: Math.max(1, (high - low) * slope),
  };
}

async function showCurrentFrame() {
  const index = viewer.frameIndex;
  const frame = viewer.frames[index];
  if (!frame) return;
  byId("place").textContent = `${index + 1} / ${viewer.frames.length}`;
  let loaded;
  try {
    loaded = await loadFrame(index);
  } catch (error) {
    if (viewer.frames[viewer.frameIndex] !== frame) return;
    byId("canvas").height = 1;
    byId("canvas").width = 1;
    byId("window").textContent = error.message;
    return;
  }
  if (viewer.frames[viewer.frameIndex] !== frame) return;
  const canvas = byId("canvas");
  const context = canvas.getContext("2d");
  if (loaded.picture) {
    Object.assign(canvas, { width: loaded.picture.width, height: loaded.picture.height });
    context.drawImage(loaded.picture, 0, 0);
    byId("window").textContent = "";
  } else {
    drawGrayscale(canvas, context, frame.image, loaded.values);
  }
  for (let step = 1; step <= PREFETCH_FRAMES; step++)
    [index + step, index - step].forEach((next) => loadFrame(next)?.catch(() => {}));
}

function drawGrayscale(canvas, context, image, values) {
  const width = firstValue(image, Tag.Columns);
  const height = firstValue(image, Tag.Rows);
  const slope = firstValue(image, Tag.RescaleSlope) ?? 1;
  const intercept = firstValue(image, Tag.RescaleIntercept) ?? 0;
  const voiWindow = viewer.customWindow ?? defaultWindow(image, values);
  viewer.displayedWindow = voiWindow;
  const inverse = stringValue(image, Tag.PhotometricInterpretation) === "MONOCHROME1";
  const low = (voiWindow.center - voiWindow.width / 2 - intercept) / slope;
  const scale = (255 * slope) / voiWindow.width;
  Object.assign(canvas, { width, height });
  const imageData = context.createImageData(width, height);
  const pixels = new Uint32Array(imageData.data.buffer);
  for (let index = 0; index < pixels.length; index++) {
    const shade = Math.max(0, Math.min(255, (values[index] - low) * scale)) | 0;
    const gray = inverse ? 255 - shade : shade;
    pixels[index] = 0xff000000 | (gray << 16) | (gray << 8) | gray;
  }
  context.putImageData(imageData, 0, 0);
  byId("window").textContent =
    `C ${Math.round(voiWindow.center)}  W ${Math.round(voiWindow.width)}`;
}

export function stepFrames(steps) {
  viewer.frameIndex = Math.max(0, Math.min(viewer.frames.length - 1, viewer.frameIndex + steps));
  showCurrentFrame();
}

byId("viewer").addEventListener(
  "wheel",
  (event) => {
    event.preventDefault();
    stepFrames(Math.sign(event.deltaY));
  },
  { passive: false },
);
byId("viewer").addEventListener("keydown", (event) => {
  const steps = {
    ArrowDown: 1,
    ArrowRight: 1,
    ArrowUp: -1,
    ArrowLeft: -1,
    PageDown: 10,
    PageUp: -10,
    Home: -Infinity,
    End: Infinity,
  }[event.key];
  if (steps === undefined) return;
  event.preventDefault();
  stepFrames(steps);
});
byId("viewer").addEventListener("pointerdown", (event) => {
  const initialWindow = viewer.displayedWindow && { ...viewer.displayedWindow };
  const startX = event.clientX;
  const startY = event.clientY;
  if (!initialWindow) return;
  const onDrag = (move) => {
    const step = Math.max(1, initialWindow.width / 300);
    viewer.customWindow = {
      center: initialWindow.center + (move.clientY - startY) * step,
      width: Math.max(1, initialWindow.width + (move.clientX - startX) * step),
    };
    showCurrentFrame();
  };
  const endDrag = () => removeEventListener("pointermove", onDrag);
  addEventListener("pointermove", onDrag);
  addEventListener("pointerup", endDrag, { once: true });
});
byId("viewer").addEventListener("dblclick", () => {
  viewer.customWindow = null;
  showCurrentFrame();
});
