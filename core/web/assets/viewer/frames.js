// Retrieves and caches frames. The gateway renders them, and applies the window.

import { send } from "../http.js";
import { numberValue, stringValue } from "./dicom.js";
import { Tag } from "./tags.js";

const CACHE_BYTES_MAX = 256 << 20;
/** The memory of one RGBA pixel in the cache. */
const BYTES_PER_PIXEL = 4;

/** The frames of one series. A frame is `{ instance, url, frameIndex }`, where `url` is the instance's. */
export class FrameCache {
  #promises = new Map();
  #sizeBytes = 0;
  #signal;
  #window = null;

  constructor(signal) {
    this.#signal = signal;
  }

  /** The `{ center, width }` that replaces the window of each frame, or null. */
  get window() {
    return this.#window;
  }

  set window(customWindow) {
    this.#window = customWindow;
    this.#promises.clear();
    this.#sizeBytes = 0;
  }

  /** Returns a promise of `{ bitmap, window, isCustom }`. Failures are not cached. */
  load(frame) {
    let promise = this.#promises.get(frame);
    this.#remove(frame);
    if (!promise) {
      promise = fetchFrame(frame, this.#window, this.#signal);
      promise.catch(() => this.#remove(frame));
    }
    // The map is in order of last use.
    for (const oldest of this.#promises.keys()) {
      if (this.#sizeBytes + frameBytes(frame) <= CACHE_BYTES_MAX) break;
      this.#remove(oldest);
    }
    this.#promises.set(frame, promise);
    this.#sizeBytes += frameBytes(frame);
    return promise;
  }

  /** Starts to load those of `frames` that fit into half of the cache. */
  prefetch(frames) {
    let totalBytes = 0;
    for (const frame of frames) {
      totalBytes += frameBytes(frame);
      if (totalBytes <= CACHE_BYTES_MAX / 2) this.load(frame);
    }
  }

  #remove(frame) {
    if (this.#promises.delete(frame)) this.#sizeBytes -= frameBytes(frame);
  }
}

const frameBytes = ({ instance }) =>
  numberValue(instance, Tag.Rows) * numberValue(instance, Tag.Columns) * BYTES_PER_PIXEL;

async function fetchFrame({ instance, url, frameIndex }, customWindow, signal) {
  const isGrayscale = stringValue(instance, Tag.PhotometricInterpretation).startsWith("MONOCHROME");
  const query = customWindow ? `?window=${customWindow.center},${customWindow.width}` : "";
  const path = `${url}/frames/${frameIndex + 1}/rendered${query.replaceAll("+", "")}`;
  const response = await send(path, isGrayscale ? "image/png" : "image/jpeg", signal);
  const [center, width] = response.headers.get("pacsvault-window")?.split(",").map(Number) ?? [];
  return {
    bitmap: await createImageBitmap(await response.blob()),
    window: width ? (customWindow ?? { center, width }) : null,
    isCustom: Boolean(customWindow),
  };
}
