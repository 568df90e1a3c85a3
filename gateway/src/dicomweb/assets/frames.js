// Retrieves and caches the pixels of frames. Grayscale frames are retrieved as stored values, so that
// adjusting the window requires no requests. The gateway renders all other frames.

import { numberValue, stringValue } from "./dicom.js";
import { readPipeline, unpackFrame } from "./grayscale.js";
import { HttpError, fetchBlob } from "./http.js";
import { Tag } from "./tags.js";

const CACHE_BYTES_MAX = 256 << 20;
/** The memory of one pixel in the cache: an RGBA value, or a stored value of up to 32 bits. */
const BYTES_PER_PIXEL = 4;
const EXPLICIT_LITTLE_ENDIAN = "1.2.840.10008.1.2.1";
const EXPLICIT_BIG_ENDIAN = "1.2.840.10008.1.2.2";

/** The frames of one series. A frame is `{ instance, url, frameIndex }`, where `url` is the instance's. */
export class FrameCache {
  #promises = new Map();
  #sizeBytes = 0;
  #signal;

  constructor(signal) {
    this.#signal = signal;
  }

  /** Returns a promise of `{ bitmap }` or of `{ storedValues, pipeline }`. Failures are not cached. */
  load(frame) {
    let promise = this.#promises.get(frame);
    this.#remove(frame);
    if (!promise) {
      promise = fetchFrame(frame, this.#signal);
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

async function fetchFrame(frame, signal) {
  const { instance, url, frameIndex } = frame;
  const frameUrl = `${url}/frames/${frameIndex + 1}`;
  const isGrayscale = stringValue(instance, Tag.PhotometricInterpretation).startsWith("MONOCHROME");
  const grayscale = isGrayscale && (await fetchGrayscale(frame, frameUrl, signal));
  if (grayscale) return grayscale;
  const mediaType = isGrayscale ? "image/png" : "image/jpeg";
  const blob = await fetchBlob(`${frameUrl}/rendered`, mediaType, signal);
  return { bitmap: await createImageBitmap(blob) };
}

/** Returns null if the browser lacks an input of the pipeline, so that the gateway must apply it. */
async function fetchGrayscale(frame, frameUrl, signal) {
  const { instance, url } = frame;
  // The first available transfer syntax is the stored one, in which bulk data is encoded.
  if (stringValue(instance, Tag.AvailableTransferSyntaxUID) === EXPLICIT_BIG_ENDIAN) return null;
  const mediaType = `application/octet-stream; transfer-syntax=${EXPLICIT_LITTLE_ENDIAN}`;
  const blob = await fetchBlob(frameUrl, mediaType, signal);
  const storedValues = unpackFrame(instance, await blob.arrayBuffer());
  try {
    const readBytes = (attribute) => readBinaryValue(attribute, url, signal);
    return { storedValues, pipeline: await readPipeline(frame, storedValues, readBytes) };
  } catch (error) {
    // Share links have no access to bulk data, and neither has a deflated instance.
    if (error instanceof HttpError && [404, 406].includes(error.status)) return null;
    throw error;
  }
}

async function readBinaryValue({ InlineBinary, BulkDataURI }, instanceUrl, signal) {
  if (!BulkDataURI) {
    return Uint8Array.from(atob(InlineBinary ?? ""), (character) => character.charCodeAt(0)).buffer;
  }
  // Behind a reverse proxy, the origin in the URI may differ from the origin of the page.
  const path = instanceUrl + BulkDataURI.slice(BulkDataURI.lastIndexOf("/bulkdata/"));
  return (await fetchBlob(path, "application/octet-stream", signal)).arrayBuffer();
}
