// Derives the orientation markers, the laterality and the shape of the pixels of a frame.

import { allValues, functionalGroup, stringValue } from "./dicom.js";
import { Tag } from "./tags.js";

/** A direction cosine below this value, about 15 degrees, adds no letter to a marker. */
const OBLIQUE_COSINE_MIN = 0.25;
/** The letters of the negative and the positive direction of each axis (PS3.3 C.7.6.2.1.1). */
const AXIS_LETTERS = ["RL", "AP", "FH"];
const OPPOSITE_LETTERS = { R: "L", L: "R", A: "P", P: "A", F: "H", H: "F" };
const LATERALITY_NAMES = new Map([
  ["L", "Left"],
  ["R", "Right"],
  ["B", "Both"],
  ["U", "Unpaired"],
]);

/** Returns the marker for each edge of the image, or null if the orientation is unknown. */
export function orientationMarkers(frame) {
  // The axes of an animal have other names, which depend on the body part.
  if (stringValue(frame.instance, Tag.AnatomicalOrientationType) === "QUADRUPED") return null;
  const [right, bottom] = directionsFromCosines(frame) ?? directionsFromLetters(frame) ?? [];
  if (!right) return null;
  const opposite = (letters) => Array.from(letters, (letter) => OPPOSITE_LETTERS[letter]).join("");
  return { right, bottom, left: opposite(right), top: opposite(bottom) };
}

function directionsFromCosines(frame) {
  const attributes = functionalGroup(frame, Tag.PlaneOrientationSequence);
  const cosines = allValues(attributes, Tag.ImageOrientationPatient);
  if (cosines.length !== 6 || !cosines.every(Number.isFinite)) return null;
  const directions = [cosines.slice(0, 3), cosines.slice(3)].map((vector) =>
    vector
      .map((cosine, axis) => ({
        size: Math.abs(cosine),
        letter: AXIS_LETTERS[axis][cosine > 0 ? 1 : 0],
      }))
      .filter(({ size }) => size >= OBLIQUE_COSINE_MIN)
      .sort((left, right) => right.size - left.size)
      .map(({ letter }) => letter)
      .join(""),
  );
  return directions.every(Boolean) ? directions : null;
}

function directionsFromLetters({ instance }) {
  const directions = allValues(instance, Tag.PatientOrientation);
  const isValid = directions.length === 2 && directions.every((text) => /^[RLAPFH]{1,3}$/.test(text));
  return isValid ? directions : null;
}

/** Returns the side of the body that a frame shows, or an empty string. */
export function laterality(frame) {
  const code =
    stringValue(functionalGroup(frame, Tag.FrameAnatomySequence), Tag.FrameLaterality) ||
    stringValue(frame.instance, Tag.ImageLaterality) ||
    stringValue(frame.instance, Tag.Laterality);
  return LATERALITY_NAMES.get(code) ?? code;
}

/** Returns the height of a pixel divided by its width (PS3.3 10.7.1.3 and C.7.6.3.1.7). */
export function pixelAspectRatio(frame) {
  const candidates = [
    allValues(functionalGroup(frame, Tag.PixelMeasuresSequence), Tag.PixelSpacing),
    allValues(frame.instance, Tag.ImagerPixelSpacing),
    allValues(frame.instance, Tag.NominalScannedPixelSpacing),
    allValues(frame.instance, Tag.PixelAspectRatio),
  ];
  const [height, width] = candidates.find((pair) => pair[0] > 0 && pair[1] > 0) ?? [1, 1];
  return height / width;
}
