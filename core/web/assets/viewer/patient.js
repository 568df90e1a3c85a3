// Shows the patient banner, and detects a study whose instances name several patients.

import { firstValue, formatDate, nameGroups, stringValue } from "./dicom.js";
import { byId, createElement } from "../dom.js";
import { Tag } from "./tags.js";

/** The maximum number of different identities that are compared and listed for one study. */
const IDENTITIES_MAX = 20;
const SEX_NAMES = new Map([
  ["F", "Female"],
  ["M", "Male"],
  ["O", "Other"],
]);

/** Extracts the identity of the patient from an instance or a search result. */
export function patientOf(dataset) {
  const names = nameGroups(firstValue(dataset, Tag.PatientName));
  return {
    names,
    name: names.filter(Boolean).join(" = ") || "(no name)",
    id: stringValue(dataset, Tag.PatientID),
    issuer: stringValue(dataset, Tag.IssuerOfPatientID),
    birthDate: formatDate(stringValue(dataset, Tag.PatientBirthDate)),
    sex: stringValue(dataset, Tag.PatientSex),
  };
}

/** Returns the values that identify a patient. Modalities differ in the case and punctuation of names. */
function comparableValues({ names, id, issuer, birthDate, sex }) {
  const normalize = (name) => name.toLowerCase().replace(/[^\p{L}\p{M}\p{N}]/gu, "");
  return [id, issuer, birthDate, sex, ...names.map(normalize)];
}

export const patientKey = (patient) => JSON.stringify(comparableValues(patient));

/** Returns whether two identities contradict each other. An empty value contradicts nothing. */
export function patientsDiffer(left, right) {
  const rightValues = comparableValues(right);
  return comparableValues(left).some(
    (value, index) => value && rightValues[index] && value !== rightValues[index],
  );
}

/** The identities that occur in one study. */
export class PatientSet {
  #patients = new Map();
  hasConflict = false;

  add(dataset) {
    const patient = patientOf(dataset);
    const key = patientKey(patient);
    if (this.#patients.has(key)) return;
    this.hasConflict ||= this.list().some((other) => patientsDiffer(patient, other));
    if (this.#patients.size < IDENTITIES_MAX) this.#patients.set(key, patient);
  }

  list() {
    return [...this.#patients.values()];
  }
}

const formatId = ({ id, issuer }) => (id || "unknown") + (issuer ? ` (issuer ${issuer})` : "");
const formatSex = ({ sex }) => SEX_NAMES.get(sex) ?? (sex || "unknown");

/** Shows the patient of `dataset` in the banner, or empties the banner if `dataset` is null. */
export function showBanner(dataset) {
  byId("banner").hidden = !dataset;
  const patient = dataset && patientOf(dataset);
  const fields = {
    "patient-name": patient?.name,
    "patient-id": patient && formatId(patient),
    "patient-birth-date": patient && (patient.birthDate || "unknown"),
    "patient-sex": patient && formatSex(patient),
    "study-date": dataset && (formatDate(stringValue(dataset, Tag.StudyDate)) || "unknown"),
    "study-accession": dataset && (stringValue(dataset, Tag.AccessionNumber) || "none"),
    "study-description": stringValue(dataset, Tag.StudyDescription),
  };
  for (const [id, value] of Object.entries(fields)) {
    // Screen readers announce the banner whenever its text is assigned.
    if (byId(id).textContent !== (value ?? "")) byId(id).textContent = value ?? "";
  }
}

/** Shows the warning about several patients if `patients` has a conflict, and hides it otherwise. */
export function showConflict(patients) {
  byId("conflict").hidden = !patients.hasConflict;
  const describe = (patient) =>
    `${patient.name} · ID ${formatId(patient)} · born ${patient.birthDate || "unknown"} · ` +
    `sex ${formatSex(patient).toLowerCase()}`;
  const listed = patients.hasConflict ? patients.list() : [];
  byId("conflict-patients").replaceChildren(
    ...listed.map((patient) => createElement("li", describe(patient))),
  );
}
