// The changes that a user can make to a study.

import { account, can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { firstValue, formatDate, stringValue } from "../viewer/dicom.js";
import { patientOf } from "../viewer/patient.js";
import { Tag } from "../viewer/tags.js";
import { currentInstance } from "../viewer/viewport.js";
import { isLinkPage } from "./link.js";

const NAME_COMPONENTS = [["family", "Family name"], ["given", "Given name"], ["middle", "Middle name"], ["prefix", "Name prefix"], ["suffix", "Name suffix"]];
const NAME_GROUPS = ["", " (ideographic)", " (phonetic)"];
const SEXES = [["", "Unknown"], ["F", "Female"], ["M", "Male"], ["O", "Other"]];
const REJECTION_REASONS = [
  ["quality", "Quality: the images are not diagnostic"],
  ["patient-safety", "Patient safety: the images could harm a patient"],
  ["incorrect-worklist-entry", "Incorrect worklist entry: the images belong to another patient or order"],
];

/** Returns the `ID@ISSUER` that identifies a patient in a request. */
export const patientLabel = ({ id, issuer }) => [id, issuer].map((text) => text.replace(/[%@\\]/g, encodeURIComponent)).join("@");

/** Returns the attributes of a search result that can be corrected, by keyword and in their DICOM formats. */
function correctableValues(dataset) {
  const keywords = ["PatientID", "IssuerOfPatientID", "PatientBirthDate", "PatientSex", "StudyDate", "AccessionNumber", "StudyDescription"];
  const { Alphabetic, Ideographic, Phonetic } = firstValue(dataset, Tag.PatientName) ?? {};
  const PatientName = [Alphabetic, Ideographic, Phonetic].join("=").replace(/=+$/, "");
  return { PatientName, ...Object.fromEntries(keywords.map((keyword) => [keyword, stringValue(dataset, Tag[keyword])])) };
}

/**
 * Describes the correction of a study whose attributes are `current`. Only changed values are submitted.
 * `originalPatient` selects one patient in a study that has several.
 */
export function correction(uid, current, originalPatient) {
  const groups = current.PatientName.split("=").map((group) => group.split("^"));
  const nameFields = groups.flatMap((components, group) =>
    NAME_COMPONENTS.map(([name, label], index) => ({
      name: name + (group || ""),
      label: label + (NAME_GROUPS[group] ?? ""),
      value: components[index],
      // These parts are rare, so they are offered only if the name has them.
      isOptional: index > 2 || (group > 0 && index > 1),
    })),
  );
  const date = (text) => formatDate(text ?? "").match(/^\d{4}-\d\d-\d\d$/)?.[0];
  const fields = [
    { name: "PatientID", label: "Patient ID", value: current.PatientID },
    { name: "IssuerOfPatientID", label: "Issuer of the patient ID", value: current.IssuerOfPatientID },
    ...nameFields.filter(({ isOptional, value }) => !isOptional || value),
    { name: "PatientBirthDate", label: "Birth date", type: "date", value: date(current.PatientBirthDate) },
    { name: "PatientSex", label: "Sex", options: SEXES, value: SEXES.find(([code]) => code === current.PatientSex)?.[0] },
    { name: "StudyDate", label: "Study date", type: "date", value: date(current.StudyDate) },
    { name: "AccessionNumber", label: "Accession number", value: current.AccessionNumber },
    { name: "StudyDescription", label: "Study description", value: current.StudyDescription },
  ].filter(({ name }) => name !== "AccessionNumber" || name in current);
  const toBody = (values) => {
    const changed = fields.filter(({ name, value = "" }) => values[name] !== value.trim());
    const terms = new Map(changed.map(({ name, type }) => [name, type === "date" ? values[name].replaceAll("-", "") : values[name]]));
    if (nameFields.filter(({ name }) => terms.delete(name)).length) {
      const joinGroup = (_, group) => NAME_COMPONENTS.map(([name]) => values[name + (group || "")]).join("^").replace(/\^+$/, "");
      terms.set("PatientName", groups.map(joinGroup).join("=").replace(/=+$/, ""));
    }
    const shown = ["PatientName", "PatientBirthDate", "PatientSex"].filter((name) => current[name] && !terms.has(name));
    return {
      shown: shown.map((name) => `${name}=${current[name]}`),
      reason: values.reason,
      values: [...terms].map((term) => term.join("=")),
      original_patients: originalPatient ? [originalPatient] : [],
    };
  };
  return {
    path: `/api/studies/${uid}/correct`,
    intro: "Change only the wrong values. A known patient ID brings the demographics of that patient.",
    fields: [...fields, { name: "reason", label: "Reason", required: true }],
    toBody,
  };
}

export const merge = (undo, source, target) => ({
  path: "/api/patients/merge",
  body: { undo },
  fields: [
    { name: "source", label: "Source patient", value: source, hint: "The duplicate or temporary ID, as ID or ID@ISSUER.", required: true },
    { name: "target", label: "Target patient", value: target, hint: "The ID that remains in use.", required: true },
    { name: "reason", label: "Reason" },
  ],
});

function rejection(uid) {
  const shown = currentInstance();
  const selections = {
    instance: { instance: stringValue(shown, Tag.SOPInstanceUID) },
    series: { series: stringValue(shown, Tag.SeriesInstanceUID) },
    study: {},
  };
  const partOptions = shown ? [["instance", "The instance on screen"], ["series", "Its series"]] : [];
  return {
    path: `/api/studies/${uid}/reject`,
    fields: [
      { name: "scope", label: "Instances", options: [...partOptions, ["study", "The whole study"]] },
      { name: "reason", label: "Reason", options: REJECTION_REASONS },
    ],
    toBody: ({ scope, reason }) => ({ ...selections[scope], reason }),
  };
}

export const canSelect = () => can("curate") && !isLinkPage;

/** Renders the changes that apply to one study or to several. */
export function renderBulkActions(studies) {
  const send = () => ({
    path: "/api/studies/send",
    body: { studies },
    intro: "A destination is a modality or another peer that has an address.",
    fields: [{ name: "peer", label: "Destination", required: true, options: account.destinations.map((name) => [name, name]) }],
    follow: "#/jobs",
  });
  const hold = () => ({
    path: "/api/studies/hold",
    body: { studies },
    fields: [
      { name: "name", label: "Name of the hold", hint: "Lowercase letters, digits and hyphens, such as case-17.", required: true },
      { name: "reason", label: "Reason" },
    ],
  });
  const remove = () => ({ path: "/api/studies/delete", body: { studies }, nextHash: "#" });
  return [renderAction("Send", send), renderAction("Hold", hold), renderAction("Delete", remove)];
}

/** Renders the changes to the open study. `getDataset` returns its attributes, once they are known. */
export function renderStudyActions(uid, getDataset) {
  const path = (action) => `/api/studies/${uid}/${action}`;
  const viewerUrl = account.viewer_url?.replaceAll("{study}", uid);
  const share = () => ({
    path: path("share"),
    fields: [
      { name: "recipient", label: "Recipient", required: true },
      { name: "days", label: "Days until the link expires", type: "number", value: 7, required: true },
      { name: "download", label: "Allow downloads", type: "checkbox" },
      { name: "require_code", label: "Require an access code", type: "checkbox", value: true },
    ],
    toBody: (values) => ({ ...values, days: Number(values.days) }),
  });
  const viewerLink = viewerUrl && h("a.button", { href: viewerUrl, target: "_blank", rel: "noreferrer" }, "Open in viewer");
  if (isLinkPage) return viewerLink;
  return [
    viewerLink,
    can("curate") && [
      renderBulkActions([uid]),
      renderAction("Correct", () => correction(uid, correctableValues(getDataset()))),
      renderAction("Share", share),
      renderAction("Stop sharing", () => ({ path: path("stop-sharing") })),
    ],
    can("reconcile") && [
      renderAction("Merge patient", () => merge(false, patientLabel(patientOf(getDataset())))),
      renderAction("Reject", () => rejection(uid)),
      renderAction("Reinstate", () => ({ path: path("reinstate") })),
    ],
    can("audit") && h("a", { href: `#/audit?study=${uid}` }, "Audit trail"),
  ];
}
