// The grayscale pipeline (PS3.3 C.7.6.16 and C.11): stored values pass through the Modality LUT, the
// VOI LUT and the Presentation LUT, and become gray levels from 0 to 255.

import { allValues, firstValue, functionalGroup, numberValue, stringValue } from "./dicom.js";
import { clamp } from "./dom.js";
import { Tag } from "./tags.js";

const WHITE = 255;

const isSigned = (instance) => numberValue(instance, Tag.PixelRepresentation) === 1;

/** Returns the stored values of an uncompressed little endian frame (PS3.5 8.1.1). */
export function unpackFrame(instance, buffer) {
  const count = numberValue(instance, Tag.Rows) * numberValue(instance, Tag.Columns);
  const bitsAllocated = numberValue(instance, Tag.BitsAllocated);
  const expectedBytes = Math.ceil((count * bitsAllocated) / 8);
  // A frame with an odd length may have one byte of padding.
  if (![0, 1].includes(buffer.byteLength - expectedBytes)) {
    throw new Error(`The frame has ${buffer.byteLength} bytes, but ${expectedBytes} are expected.`);
  }
  if (instance[Tag.FloatPixelData]) return new Float32Array(buffer, 0, count);
  if (instance[Tag.DoubleFloatPixelData]) return new Float64Array(buffer, 0, count);
  if (bitsAllocated === 1) {
    const bytes = new Uint8Array(buffer);
    return new Uint8Array(count).map((_, index) => (bytes[index >> 3] >> (index & 7)) & 1);
  }
  const arrayTypes = isSigned(instance)
    ? { 8: Int8Array, 16: Int16Array, 32: Int32Array }
    : { 8: Uint8Array, 16: Uint16Array, 32: Uint32Array };
  if (!arrayTypes[bitsAllocated]) throw new Error(`Bits Allocated is ${bitsAllocated}.`);
  const bitsStored = numberValue(instance, Tag.BitsStored) ?? bitsAllocated;
  const highBit = numberValue(instance, Tag.HighBit) ?? bitsStored - 1;
  if (bitsStored < 1 || highBit >= bitsAllocated || highBit < bitsStored - 1) {
    throw new Error(`Bits Stored (${bitsStored}) or High Bit (${highBit}) is not valid.`);
  }
  // Shifting left discards the bits above High Bit. Shifting back extends the sign, if there is one.
  const left = 31 - highBit;
  const right = 32 - bitsStored;
  const cells = new arrayTypes[bitsAllocated](buffer, 0, count);
  return isSigned(instance)
    ? cells.map((cell) => (cell << left) >> right)
    : cells.map((cell) => (cell << left) >>> right);
}

/**
 * Returns the transformations that the attributes of `frame` specify. `readBytes` returns the value
 * of a binary attribute.
 */
export async function readPipeline(frame, storedValues, readBytes) {
  const { instance } = frame;
  const modality = await readModalityLut(frame, readBytes);
  const voiAttributes = functionalGroup(frame, Tag.FrameVOILUTSequence);
  const voi =
    readWindow(voiAttributes) ??
    (await readVoiLut(voiAttributes, modality, readBytes)) ??
    fullRangeWindow(instance, storedValues, modality);
  // Both attributes describe the same inversion, so it is applied only once.
  const isInverted =
    stringValue(instance, Tag.PhotometricInterpretation) === "MONOCHROME1" ||
    stringValue(instance, Tag.PresentationLUTShape) === "INVERSE";
  return { modality, voi, isInverted };
}

/** Writes the gray levels to `imageData`. `customWindow` replaces the VOI LUT, unless it is null. */
export function renderGrayscale(imageData, storedValues, pipeline, customWindow) {
  const voi = customWindow ?? pipeline.voi;
  const applyVoi = voi.apply ?? windowFunction(voi);
  const applyModality = pipeline.modality.apply;
  const { data } = imageData;
  data.fill(WHITE);
  for (let index = 0; index < storedValues.length; index++) {
    const fraction = applyVoi(applyModality(storedValues[index]));
    const gray = Math.round((pipeline.isInverted ? 1 - fraction : fraction) * WHITE);
    data[4 * index] = gray;
    data[4 * index + 1] = gray;
    data[4 * index + 2] = gray;
  }
}

/** Returns the Modality LUT (C.11.1), and whether its output can be negative. */
async function readModalityLut(frame, readBytes) {
  const { instance } = frame;
  const attributes = functionalGroup(frame, Tag.PixelValueTransformationSequence);
  const item = firstValue(attributes, Tag.ModalityLUTSequence);
  if (item) {
    const { lookUp } = await readTable(item, isSigned(instance), readBytes);
    return { apply: lookUp, isSigned: false };
  }
  const slope = numberValue(attributes, Tag.RescaleSlope) || 1;
  const intercept = numberValue(attributes, Tag.RescaleIntercept) ?? 0;
  const apply = (value) => value * slope + intercept;
  const valueCount = 2 ** (numberValue(instance, Tag.BitsStored) ?? 16);
  const lowest = isSigned(instance) ? -valueCount / 2 : 0;
  return { apply, isSigned: Math.min(apply(lowest), apply(lowest + valueCount - 1)) < 0 };
}

function readWindow(attributes) {
  const center = numberValue(attributes, Tag.WindowCenter);
  const width = numberValue(attributes, Tag.WindowWidth);
  if (center === undefined || !(width > 0)) return null;
  return { center, width, shape: stringValue(attributes, Tag.VOILUTFunction) };
}

/** Returns the first VOI LUT (C.11.2.1.1), with the window that spans its input range. */
async function readVoiLut(attributes, modality, readBytes) {
  const item = firstValue(attributes, Tag.VOILUTSequence);
  if (!item) return null;
  const table = await readTable(item, modality.isSigned, readBytes);
  return {
    apply: (value) => Math.min(1, table.lookUp(value) / table.outputMax),
    center: table.firstInput + table.entryCount / 2,
    width: table.entryCount,
  };
}

/** Reads an item with a LUT Descriptor and LUT Data (C.11.1.1.1). */
async function readTable(item, isInputSigned, readBytes) {
  const [countField, firstField, bits] = allValues(item, Tag.LUTDescriptor);
  if (!(bits >= 1 && bits <= 16) || !item[Tag.LUTData]) {
    throw new Error("A lookup table has no valid descriptor or no data.");
  }
  // The descriptor may have been decoded as signed or as unsigned, regardless of its meaning.
  const entryCount = countField & 0xffff || 0x10000;
  const firstInput = isInputSigned ? (firstField << 16) >> 16 : firstField;
  const words = item[Tag.LUTData].Value;
  const buffer = words ? Uint16Array.from(words).buffer : await readBytes(item[Tag.LUTData]);
  const hasWordEntries = buffer.byteLength >= 2 * entryCount;
  if (!hasWordEntries && (bits > 8 || buffer.byteLength < entryCount)) {
    throw new Error("A lookup table is shorter than its descriptor states.");
  }
  const entries = new (hasWordEntries ? Uint16Array : Uint8Array)(buffer, 0, entryCount);
  return {
    lookUp: (value) => entries[clamp(Math.round(value) - firstInput, 0, entryCount - 1)],
    firstInput,
    entryCount,
    outputMax: 2 ** bits - 1,
  };
}

/** Returns a window that spans all values of a frame, except for padding. */
function fullRangeWindow(instance, storedValues, modality) {
  const span = (low, high) => ({
    center: (low + high) / 2,
    width: high - low,
    shape: "LINEAR_EXACT",
  });
  // The range of a segmentation is fixed, so that a completely filled frame is white.
  if (numberValue(instance, Tag.BitsAllocated) === 1) return span(0, 1);
  const fractionMax = numberValue(instance, Tag.MaximumFractionalValue);
  if (fractionMax) return span(0, fractionMax);
  const readPadding = (tag) => {
    const value = numberValue(instance, tag);
    return isSigned(instance) && value >= 0x8000 ? value - 0x10000 : value;
  };
  const padding = readPadding(Tag.PixelPaddingValue);
  const paddingLimit = readPadding(Tag.PixelPaddingRangeLimit) ?? padding;
  const paddingLow = Math.min(padding, paddingLimit);
  const paddingHigh = Math.max(padding, paddingLimit);
  let low = Infinity;
  let high = -Infinity;
  for (const stored of storedValues) {
    if (!Number.isFinite(stored) || (stored >= paddingLow && stored <= paddingHigh)) continue;
    const value = modality.apply(stored);
    low = Math.min(low, value);
    high = Math.max(high, value);
  }
  if (low > high) return span(modality.apply(paddingHigh), modality.apply(paddingHigh) + 1);
  return span(low, high > low ? high : low + 1);
}

/** Returns the function that maps a value to the range from 0 to 1 (C.11.2.1.2 and C.11.2.1.3). */
function windowFunction({ center, width, shape }) {
  if (shape === "SIGMOID") return (value) => 1 / (1 + Math.exp((-4 * (value - center)) / width));
  if (shape === "LINEAR_EXACT" || width < 1) {
    return (value) => clamp((value - center) / width + 0.5, 0, 1);
  }
  if (width === 1) return (value) => (value > center - 0.5 ? 1 : 0);
  return (value) => clamp((value - (center - 0.5)) / (width - 1) + 0.5, 0, 1);
}
