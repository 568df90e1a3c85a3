// Reads and formats the values of DICOM JSON data sets (PS3.18 Annex F).

import { Tag } from "./tags.js";

export const allValues = (dataset, tag) => dataset?.[tag]?.Value ?? [];
export const firstValue = (dataset, tag) => allValues(dataset, tag)[0] ?? undefined;
export const stringValue = (dataset, tag) => String(firstValue(dataset, tag) ?? "");

/** Returns the first value, or undefined if it is absent or is not a valid number. */
export function numberValue(dataset, tag) {
  const value = firstValue(dataset, tag);
  return Number.isFinite(value) ? value : undefined;
}

/** Returns a comparison function that sorts data sets by a numeric attribute. */
export const byNumber = (tag) => (left, right) =>
  (numberValue(left, tag) ?? 0) - (numberValue(right, tag) ?? 0);

/**
 * Returns the data set that contains the attributes of a functional group for one frame (PS3.3
 * C.7.6.16): the per-frame item, the shared item, or else the instance itself.
 */
export function functionalGroup({ instance, frameIndex }, sequenceTag) {
  const perFrame = allValues(instance, Tag.PerFrameFunctionalGroupsSequence)[frameIndex];
  const shared = firstValue(instance, Tag.SharedFunctionalGroupsSequence);
  return firstValue(perFrame, sequenceTag) ?? firstValue(shared, sequenceTag) ?? instance;
}

export const formatDate = (text) => text.replace(/^(\d{4})(\d\d)(\d\d)$/, "$1-$2-$3");

export function formatTime(text) {
  const [, digits, offset] = text.match(/^((?:\d\d){1,3})(?:\.\d*)?([+-]\d{4})?$/) ?? [];
  if (!digits) return text;
  const time = digits.padEnd(4, "0").match(/\d\d/g).join(":");
  return offset ? `${time} ${offset}` : time;
}

export const formatDateTime = (text) =>
  `${formatDate(text.slice(0, 8))} ${formatTime(text.slice(8))}`.trim();

/** Returns the alphabetic, ideographic and phonetic groups of a person name. Each may be empty. */
export function nameGroups(name) {
  const components = (group) =>
    String(group ?? "")
      .split("^")
      .map((component) => component.trim());
  const [family, given, middle, prefix, ...suffixes] = components(name?.Alphabetic);
  const otherNames = [prefix, given, middle, ...suffixes].filter(Boolean).join(" ");
  return [
    [family, otherNames].filter(Boolean).join(", "),
    components(name?.Ideographic).filter(Boolean).join(" "),
    components(name?.Phonetic).filter(Boolean).join(" "),
  ];
}

export const formatName = (name) => nameGroups(name).filter(Boolean).join(" = ");
