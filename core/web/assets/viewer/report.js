// Presents a structured report or a key object selection as text (PS3.3 C.17).

import {
  allValues,
  firstValue,
  formatDate,
  formatDateTime,
  formatName,
  formatTime,
  stringValue,
} from "./dicom.js";
import { createElement } from "../dom.js";
import { Tag } from "./tags.js";

const OMITTED_CONTENT = "This text is too long to display. Read it in a DICOM viewer.";

export const isReport = (instance) => stringValue(instance, Tag.ValueType) === "CONTAINER";

/**
 * Returns the report as an element. `findReference` receives `{ seriesUid, instanceUid, frameNumber }`,
 * and returns a function that shows that instance, or null if the instance is not in this study.
 */
export function createReport(instance, findReference) {
  const seriesByInstance = indexEvidence(instance);
  const createReference = (item) => {
    const reference = firstValue(item, Tag.ReferencedSOPSequence);
    const instanceUid = stringValue(reference, Tag.ReferencedSOPInstanceUID);
    const frameNumber = firstValue(reference, Tag.ReferencedFrameNumber);
    const seriesUid = seriesByInstance.get(instanceUid);
    const show = findReference({ seriesUid, instanceUid, frameNumber });
    if (!show) return `Instance ${instanceUid}`;
    return createElement("button", "Show referenced instance", { onclick: show, title: instanceUid });
  };
  const report = createElement("article", undefined, { className: "report" });
  report.append(
    createElement("h2", codeText(instance, Tag.ConceptNameCodeSequence) || "Report"),
    createElement("p", describeStatus(instance), { className: "report-status" }),
    createContent(instance, createReference),
  );
  return report;
}

function codeText(item, sequenceTag) {
  const code = firstValue(item, sequenceTag);
  return stringValue(code, Tag.CodeMeaning) || stringValue(code, Tag.CodeValue);
}

function describeStatus(instance) {
  const capitalize = (text) => text.slice(0, 1) + text.slice(1).toLowerCase();
  const flags = [Tag.PreliminaryFlag, Tag.CompletionFlag, Tag.VerificationFlag].map((tag) =>
    capitalize(stringValue(instance, tag)),
  );
  const verifications = allValues(instance, Tag.VerifyingObserverSequence).map(
    (observer) =>
      `Verified by ${formatName(firstValue(observer, Tag.VerifyingObserverName))} on ` +
      formatDateTime(stringValue(observer, Tag.VerificationDateTime)),
  );
  const date = formatDate(stringValue(instance, Tag.ContentDate));
  const time = formatTime(stringValue(instance, Tag.ContentTime));
  return [`${date} ${time}`.trim(), ...flags, ...verifications].filter(Boolean).join(" · ");
}

/** Maps the SOP Instance UID of each referenced instance to its Series Instance UID. */
function indexEvidence(instance) {
  const entries = [Tag.CurrentRequestedProcedureEvidenceSequence, Tag.PertinentOtherEvidenceSequence]
    .flatMap((tag) => allValues(instance, tag))
    .flatMap((study) => allValues(study, Tag.ReferencedSeriesSequence))
    .flatMap((series) =>
      allValues(series, Tag.ReferencedSOPSequence).map((reference) => [
        stringValue(reference, Tag.ReferencedSOPInstanceUID),
        stringValue(series, Tag.SeriesInstanceUID),
      ]),
    );
  return new Map(entries);
}

/** Lists all children of `parent`. None is skipped, because a modifier can negate a finding. */
function createContent(parent, createReference) {
  const list = createElement("ul");
  for (const item of allValues(parent, Tag.ContentSequence)) {
    const entry = createElement("li");
    const name = codeText(item, Tag.ConceptNameCodeSequence);
    if (stringValue(item, Tag.ValueType) === "CONTAINER") {
      if (name) entry.append(createElement("h3", name));
    } else {
      if (name) entry.append(createElement("b", `${name}: `));
      entry.append(describeValue(item, createReference));
    }
    if (item[Tag.ContentSequence]) entry.append(createContent(item, createReference));
    list.append(entry);
  }
  return list;
}

function describeValue(item, createReference) {
  const valueType = stringValue(item, Tag.ValueType);
  switch (valueType) {
    case "TEXT":
      return item[Tag.TextValue]?.BulkDataURI ? OMITTED_CONTENT : stringValue(item, Tag.TextValue);
    case "CODE":
      return codeText(item, Tag.ConceptCodeSequence);
    case "NUM":
      return describeMeasurement(item);
    case "DATE":
      return formatDate(stringValue(item, Tag.Date));
    case "TIME":
      return formatTime(stringValue(item, Tag.Time));
    case "DATETIME":
      return formatDateTime(stringValue(item, Tag.DateTime));
    case "PNAME":
      return formatName(firstValue(item, Tag.PersonName));
    case "UIDREF":
      return stringValue(item, Tag.UID);
    case "IMAGE":
    case "COMPOSITE":
    case "WAVEFORM":
      return createReference(item);
    case "SCOORD":
    case "SCOORD3D":
      return `Image region (${stringValue(item, Tag.GraphicType).toLowerCase()})`;
    case "TCOORD":
      return `Time range (${stringValue(item, Tag.TemporalRangeType).toLowerCase()})`;
    case "":
      return `See content item ${allValues(item, Tag.ReferencedContentItemIdentifier).join(".")}`;
    default:
      return `A value of type ${valueType} cannot be displayed. See the attributes.`;
  }
}

function describeMeasurement(item) {
  const measurement = firstValue(item, Tag.MeasuredValueSequence);
  const qualifier = codeText(item, Tag.NumericValueQualifierCodeSequence);
  if (!measurement) return qualifier || "No value";
  // In UCUM, the code 1 means that the value has no unit.
  const hasNoUnit =
    stringValue(firstValue(measurement, Tag.MeasurementUnitsCodeSequence), Tag.CodeValue) === "1";
  return [
    allValues(measurement, Tag.NumericValue).join(", "),
    !hasNoUnit && codeText(measurement, Tag.MeasurementUnitsCodeSequence),
    qualifier && `(${qualifier})`,
  ]
    .filter(Boolean)
    .join(" ");
}
