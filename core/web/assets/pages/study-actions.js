// The changes that a user can make to a study.

import { account, can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { stringValue } from "../viewer/dicom.js";
import { Tag } from "../viewer/tags.js";
import { currentInstance } from "../viewer/viewport.js";
import { isLinkPage } from "./link.js";

const CORRECTABLE = {
  PatientID: "Patient ID",
  IssuerOfPatientID: "Issuer of the patient ID",
  PatientName: "Patient name (Family^Given)",
  PatientBirthDate: "Birth date (YYYYMMDD)",
  PatientSex: "Sex (F, M or O)",
  StudyDate: "Study date (YYYYMMDD)",
  AccessionNumber: "Accession number",
  StudyDescription: "Study description",
};
const REJECTION_REASONS = [
  ["quality", "Quality: the images are not diagnostic"],
  ["patient-safety", "Patient safety: the images could harm a patient"],
  ["incorrect-worklist-entry", "Incorrect worklist entry: the images belong to another patient or order"],
];

/** Describes the correction of a study. `originalPatient` selects one patient in a study that has several. */
export const correction = (uid, originalPatient) => ({
  path: `/api/studies/${uid}/correct`,
  intro: "Fill in only the values to change. A known patient ID brings the demographics of that patient.",
  fields: [
    ...Object.entries(CORRECTABLE).map(([name, label]) => ({ name, label })),
    { name: "reason", label: "Reason", required: true },
  ],
  toBody: ({ reason, ...values }) => ({
    reason,
    values: Object.entries(values).filter(([, value]) => value).map((term) => term.join("=")),
    original_patients: originalPatient ? [originalPatient] : [],
  }),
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

export function renderStudyActions(uid) {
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
  const send = () => ({
    path: path("send"),
    intro: "A destination is a modality or another peer that has an address.",
    fields: [{ name: "peer", label: "Destination", required: true, options: account.destinations.map((name) => [name, name]) }],
    follow: "#/jobs",
  });
  const hold = () => ({
    path: path("hold"),
    fields: [
      { name: "name", label: "Name of the hold", hint: "Lowercase letters, digits and hyphens, such as case-17.", required: true },
      { name: "reason", label: "Reason" },
    ],
  });
  const viewerLink = viewerUrl && h("a.button", { href: viewerUrl, target: "_blank", rel: "noreferrer" }, "Open in viewer");
  if (isLinkPage) return viewerLink;
  return [
    viewerLink,
    can("curate") && [
      renderAction("Share", share),
      renderAction("Send", send),
      renderAction("Correct", () => correction(uid)),
      renderAction("Hold", hold),
      renderAction("Delete", () => ({ path: path("delete"), nextHash: "#" })),
    ],
    can("reconcile") && [
      renderAction("Reject", () => rejection(uid)),
      renderAction("Reinstate", () => ({ path: path("reinstate") })),
    ],
    can("audit") && h("a", { href: `#/audit?study=${uid}` }, "Audit trail"),
  ];
}
