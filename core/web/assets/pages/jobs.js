// The jobs, and the requests that await approval.

import { can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { fetchReport } from "../http.js";
import { renderPage, renderValue } from "../table.js";
import { statusBadge } from "../words.js";

const SEVERITIES = { running: "busy", succeeded: "good", failed: "bad", paused: "watch", canceled: "plain" };

const APPROVAL_COLUMNS = [
  ["Request", (row) => row.first_operation + (row.operations > 1 ? `, and ${row.operations - 1} more` : "")],
  "requested_by",
  "expires_at",
  [
    "Action",
    ({ request }) =>
      can("curate", "configure") &&
      h(
        "span.buttons",
        null,
        renderAction("Approve", () => ({ path: `/api/approvals/${request}`, body: { approve: true } })),
        renderAction("Decline", () => ({ path: `/api/approvals/${request}`, body: { approve: false } })),
      ),
  ],
];

function renderProgress({ done, remaining }) {
  if (done === null) return `${remaining} remaining`;
  const total = done + remaining;
  return [h("progress", { value: done, max: total || 1, "aria-hidden": "true" }), ` ${done} of ${total}`];
}

const JOB_COLUMNS = [
  "kind",
  ["State", (job) => statusBadge(SEVERITIES[job.state] ?? "plain", job.state)],
  ["Progress", renderProgress],
  ["Started", (job) => renderValue("time", job.started)],
  "requested_by",
  "approved_by",
  ["Errors", (job) => job.errors.map((error) => h("p", null, error.message))],
  [
    "Action",
    (job) =>
      can("curate") &&
      job.started &&
      !["succeeded", "canceled"].includes(job.state) &&
      renderAction("Cancel job", () => ({ path: `/api/jobs/${job.job}/cancel` })),
  ],
];

export const JOBS_PAGE = {
  title: "Jobs and approvals",
  needs: ["jobs"],
  refreshSeconds: 2,
  load: (query) => [fetchReport(`/api/approvals?after=${Number(query.get("requests"))}`), fetchReport(`/api/jobs?${query}`)],
  render: ([approvals, jobs]) => [
    h("h1.sr", null, "Jobs and approvals"),
    h("section", { id: "approvals" }, h("h2", null, "Approvals"), renderPage(approvals, APPROVAL_COLUMNS, "No request awaits approval.", "requests")),
    h("section", { id: "jobs" }, h("h2", null, "Jobs"), renderPage(jobs, JOB_COLUMNS, "There are no recent jobs.")),
  ],
};
