// The review queue, and the merging of patients.

import { can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { fetchReport } from "../http.js";
import { headingOf, renderPage, renderRefusal, renderValue } from "../table.js";
import { formatDate } from "../viewer/dicom.js";
import { formatCount } from "../words.js";
import { correction, merge as describeMerge } from "./study-actions.js";

const SIDE_FIELDS = ["name", "patient", "birth_date", "sex", "study_date", "description", "modality", "sender", "arrived_at"];
/** The fields whose differences between the sides are marked. */
const COMPARED_FIELDS = ["name", "patient", "birth_date", "sex"];
const nextHash = "#/review";

const merge = (...options) => ({ ...describeMerge(...options), nextHash });

function correctableValues(side) {
  const [PatientID, IssuerOfPatientID] = side.label.split("@").map(decodeURIComponent);
  const demographics = { PatientName: side.name ?? "", PatientBirthDate: side.birth_date, PatientSex: side.sex };
  return { PatientID, IssuerOfPatientID, ...demographics, StudyDate: side.study_date, StudyDescription: side.description ?? "" };
}

function renderQueue(page) {
  const describe = (patient) => `${renderValue("name", patient.name)} (${patient.patient}, ${formatDate(patient.birth_date) || "–"})`;
  const columns = [
    ["Conflict", ({ id, meaning }) => h("a", { href: `#/review?conflict=${id}` }, meaning)],
    ["Patients", ({ patients }) => [...new Set(patients.map(describe))].map((text) => h("p", null, text))],
    "found_at",
  ];
  return [
    h(
      "div.heading",
      null,
      h("h1", null, "Review"),
      can("reconcile") && [renderAction("Merge patients", () => merge(false)), renderAction("Undo a merge", () => merge(true))],
    ),
    renderPage(page, columns, "No conflicts await review."),
  ];
}

function renderSide({ kind, sides }, side) {
  const renderField = (field) => {
    const differs = COMPARED_FIELDS.includes(field) && sides.some((other) => other[field] !== side[field]);
    const value = renderValue(field, side[field]);
    return h("div", null, h("dt", null, headingOf(field)), h("dd", null, differs ? h("mark", null, value) : value));
  };
  const isMixed = kind === "mixed-study";
  const other = sides.find(({ label }) => label !== side.label);
  const split = () => ({ path: `/api/studies/${side.study}/split`, body: { patient: side.label }, follow: "#/jobs", nextHash });
  return h(
    "section.side",
    null,
    h("h2", null, side.title ?? "Patient"),
    side.thumbnail && h("img", { src: side.thumbnail, alt: "Thumbnail, if the instance is an image" }),
    h("dl", null, SIDE_FIELDS.filter((field) => field in side).map(renderField)),
    h(
      "p.buttons",
      null,
      h("a", { href: `#${side.study}` }, "Open the study"),
      can("curate") &&
        kind !== "pending-version" && [
          renderAction("Correct", () => ({ ...correction(side.study, correctableValues(side), isMixed && side.label), nextHash })),
          isMixed && renderAction("Move to a new study", split),
          other && renderAction("Merge into the other patient", () => merge(false, side.label, other.label)),
        ],
    ),
  );
}

function renderConflict(conflict) {
  if (conflict.refused) return renderRefusal(conflict.refused);
  const accept = (label, body) => renderAction(label, () => ({ path: `/api/conflicts/${conflict.id}/accept`, body, nextHash }));
  const count = conflict.pending_versions;
  return [
    h("h1", null, conflict.meaning),
    count > 0 && h("p", null, `The decision applies to ${formatCount(count, "pending version")}.`),
    h("div.columns", null, conflict.sides.map((side) => renderSide(conflict, side))),
    conflict.statements.length > 0 && [h("h2", null, conflict.statements_title), conflict.statements.map((text) => h("p", null, text))],
    can("curate") &&
      h(
        "p.buttons",
        null,
        count > 0
          ? [accept("Keep the current versions", { use_pending: false }), accept("Use the pending versions", { use_pending: true })]
          : conflict.kind === "merge"
            ? [renderAction("Undo the merge", () => merge(true)), renderAction("Keep the merge", () => merge(false))]
            : accept("Accept as correct"),
      ),
  ];
}

export const REVIEW_PAGE = {
  title: "Review",
  needs: ["review"],
  load: (query) => [
    fetchReport(query.has("conflict") ? `/api/conflicts/${encodeURIComponent(query.get("conflict"))}` : `/api/conflicts?${query}`),
  ],
  render: ([response], query) => (query.has("conflict") ? renderConflict(response) : renderQueue(response)),
};
