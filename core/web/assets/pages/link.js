// Resolves a link from a health record system (IHE Invoke Image Display).
//
// Invariant: the page of a link shows only the patient whom the gateway has identified for it, even
// if a study is corrected or receives instances while the page is open.

import { stringValue } from "../viewer/dicom.js";
import { fetchJson } from "../http.js";
import { patientKey, patientOf } from "../viewer/patient.js";
import { Tag } from "../viewer/tags.js";

const LINK_PATH = "/IHEInvokeImageDisplay";
const STORAGE_KEY = "pending-link";
/** After this time, the user may be working on another patient, so a sign-in discards the link. */
const SIGN_IN_TIMEOUT_MS = 5 * 60_000;

export const isLinkPage = location.pathname === LINK_PATH;

/** Returns the `studies` of the link, newest first, and its `warnings`. */
export async function resolveLink(signal) {
  // A "#" truncates an identifier, and the remainder could name another patient.
  if (location.href.includes("#")) throw new Error('It contains a "#" that is not percent-encoded.');
  return fetchJson(`/api/linked-studies${location.search}`, signal);
}

/** Fails unless all `datasets`, which have just been read from `study`, belong to its patient. */
export async function checkLinkedPatient(study, datasets, signal) {
  const expected = patientOf(study);
  const isExpected = (dataset) => patientKey(patientOf(dataset)) === patientKey(expected);
  if (datasets.every(isExpected)) return;
  const hasOtherId = ({ id, issuer }) => id && (id !== expected.id || issuer !== expected.issuer);
  if (!datasets.map(patientOf).some(hasOtherId)) {
    // The gateway decides whether a difference in the demographics is only one of spelling.
    const uidOf = (dataset) => stringValue(dataset, Tag.StudyInstanceUID);
    const { studies } = await resolveLink(signal);
    if (studies.some((current) => uidOf(current) === uidOf(study) && isExpected(current))) return;
  }
  throw new Error("Its patient has changed. Open the link in the health record again.");
}

/** Keeps the link in this tab during a sign-in, which always ends on the start page. */
export function savePendingLink() {
  if (!isLinkPage) return;
  const query = location.href.slice((location.origin + LINK_PATH).length);
  const pending = { query, expiresAt: Date.now() + SIGN_IN_TIMEOUT_MS };
  sessionStorage.setItem(STORAGE_KEY, JSON.stringify(pending));
}

/** Removes the saved link, and returns its URL unless it has expired. */
export function takePendingLink() {
  try {
    const pending = JSON.parse(sessionStorage.getItem(STORAGE_KEY));
    sessionStorage.removeItem(STORAGE_KEY);
    return pending && Date.now() < pending.expiresAt ? LINK_PATH + pending.query : null;
  } catch {
    // The application must also work if storage is disabled.
    return null;
  }
}
