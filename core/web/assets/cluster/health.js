// Renders the health report. The node evaluates the checks, and this module only displays them.

import { h } from "../dom.js";
import { statusBadge } from "../words.js";

const SEVERITIES = { ok: "good", critical: "bad" };

/** Returns the display severity of a health status. A status other than `ok` is never good. */
export function severityOf(status) {
  return SEVERITIES[status] ?? "watch";
}

export function healthBadge(status) {
  return statusBadge(severityOf(status), status.toUpperCase());
}

/** Returns the severity and label of an answer, which is null if there is no evidence. */
export function describeAnswer(answer) {
  if (answer === true) return ["good", "yes"];
  return answer === false ? ["bad", "no"] : ["watch", "unknown"];
}

/** Renders the overall health, the answers to its three questions, and a line of `facts`. */
export function renderHealthBanner(report, facts = []) {
  const failingNames = failingChecks(report).map((check) => check.name);
  const summary =
    report.status === "ok" ? `all ${report.checks.length} checks pass` : failingNames.join(", ");
  const [survivalSeverity, survivalLabel] = describeAnswer(report.survives_site_loss);
  return renderBanner(
    report.status,
    summary,
    h(
      "p.others",
      null,
      renderSiteAnswer(report.sites, "can_store", "store"),
      renderSiteAnswer(report.sites, "can_read", "read"),
      statusBadge(survivalSeverity, `All data survives the loss of a site: ${survivalLabel}`),
    ),
    h("p.quiet", null, [...facts, ...report.maintenance.map((window) => `In maintenance: ${window}`)].join(" · ")),
  );
}

/** Renders the banner that replaces a report that could not be refreshed. */
export function renderStaleBanner() {
  return renderBanner(
    "unknown",
    "there is no recent health report",
    h("p", null, "The information below is out of date. Open this page on another node or gateway."),
  );
}

/** Renders the checks that do not pass, followed by a collapsed list of all checks. */
export function renderChecks(report) {
  const unknownCount = report.checks.filter((check) => check.status === "unknown").length;
  const note = unknownCount > 0 && ` (${unknownCount} could not be evaluated)`;
  return h(
    "section.todo",
    { "aria-label": "Health checks" },
    h("ul.checks", null, failingChecks(report).map(renderFailingCheck)),
    h(
      "details",
      { id: "all-checks" },
      h("summary", null, "All health checks", note),
      renderTable(
        ["Check", "Result", "Summary"],
        report.checks.map((check) => [check.name, healthBadge(check.status), check.summary]),
      ),
    ),
  );
}

/** Renders a table whose last column contains text that can wrap. */
export function renderTable(headers, rows) {
  const renderHeader = (header) => h("th", { scope: "col" }, header);
  const renderCell = (cell) => h("td", null, cell ?? "–");
  const renderRow = (cells) => h("tr", null, cells.map(renderCell));
  return h(
    "div.wide-table.findings",
    { tabindex: 0 },
    h(
      "table",
      null,
      h("thead", null, h("tr", null, headers.map(renderHeader))),
      h("tbody", null, rows.map(renderRow)),
    ),
  );
}

/** Returns the checks that found a problem or, if there are none, those that could not be evaluated. */
function failingChecks(report) {
  const notPassing = report.checks.filter((check) => check.status !== "ok");
  const failed = notPassing.filter((check) => check.status !== "unknown");
  return failed.length ? failed : notPassing;
}

function renderBanner(status, summary, ...content) {
  const severity = severityOf(status);
  return h(
    `div.verdict.${severity}`,
    { id: status === "unknown" ? null : "health", role: "status" },
    h("p", null, statusBadge(severity, `${status.toUpperCase()}: ${summary}`)),
    content,
  );
}

function renderSiteAnswer(sites, field, verb) {
  const exceptions = sites.filter((site) => site[field] !== true);
  if (!sites.length) return statusBadge("watch", `Every site can ${verb}: unknown`);
  if (!exceptions.length) return statusBadge("good", `Every site can ${verb}`);
  return exceptions.map((site) =>
    site[field] === false
      ? statusBadge("bad", `Site ${site.site} cannot ${verb}`)
      : statusBadge("watch", `Site ${site.site} can ${verb}: unknown`),
  );
}

function renderFailingCheck(check) {
  const renderField = (label, value) => h("div", null, h("dt", null, label), h("dd", null, value));
  const details = check.details.map((detail) => h("span.detail", null, detail));
  return h(
    `li.${severityOf(check.status)}`,
    { id: `check-${check.name}` },
    h(
      "details",
      null,
      h("summary", null, healthBadge(check.status), " ", h("code", null, check.name), " ", check.summary),
      h(
        "dl",
        null,
        details.length > 0 && renderField("Details", details),
        renderField("Impact", check.impact),
        renderField("Next step", check.next_step),
        renderField("Runbook", h("code", null, check.runbook)),
      ),
    ),
  );
}
