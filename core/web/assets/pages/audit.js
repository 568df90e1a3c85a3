// The audit trail of a patient or a study.

import { h } from "../dom.js";
import { fetchReport } from "../http.js";
import { renderPage, renderValue } from "../table.js";
import { statusBadge } from "../words.js";

const renderAction = (row) => (row.denied ? statusBadge("bad", `${row.action} denied`) : row.action);
const renderStudyName = (row) => [
  row.name && h("p", null, renderValue("name", row.name), " · ", renderValue("study_date", row.study_date), row.description && " · ", row.description),
  renderValue("study", row.study),
];
const COLUMNS = ["time", "actor", "source", ["Action", renderAction], ["Study", renderStudyName], "reason", "detail"];

export const AUDIT_PAGE = {
  title: "Audit",
  needs: ["audit"],
  load: (query) => [(query.get("patient") || query.get("study")) && fetchReport(`/api/audit?${query}`)],
  render([page], query) {
    const renderInput = (name, label) => h("label.wide", null, label, h("input", { name, defaultValue: query.get(name) ?? "" }));
    return [
      h("h1", null, "Audit"),
      h(
        "form.search",
        { "data-form": "#/audit", role: "search" },
        renderInput("patient", "Patient ID, or ID@ISSUER"),
        renderInput("study", "Or Study Instance UID"),
        h("label.check", null, h("input", { name: "all", type: "checkbox", defaultChecked: query.has("all") }), "Include changes"),
        h("button.main", null, "Show"),
      ),
      page
        ? renderPage(page, COLUMNS, "No records were found.")
        : h("p.quiet", null, "Enter a patient or a study to see who has accessed it, oldest first."),
    ];
  },
};
