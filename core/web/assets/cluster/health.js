// Renders the health report. The node evaluates the checks, and this module only displays them.

import { can } from "../account.js";
import { h } from "../dom.js";
import { statusBadge } from "../words.js";

const SEVERITIES = { ok: "good", critical: "bad" };
/** The permission, the link and its text for the page on which each kind of work item is handled. */
const WORK_PAGES = {
  "PV-PEER-FAILING": ["peers", "#/modalities", "See why"],
  "PV-JOB-INCOMPLETE": ["jobs", "#/jobs", "See the jobs"],
};

/** Renders text in which backticks enclose commands. */
const renderProse = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", null, part) : part));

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

/** Renders the overall health with its cause, its effect and the next step, and a line of `facts`. */
export function renderHealthBanner(report, facts = []) {
  return renderBanner(
    report.status,
    report.cause,
    h("p.effect", null, report.effect),
    report.next_step && h("p", null, h("b", null, "Next step: "), renderProse(report.next_step)),
    h("p.quiet", null, [...facts, ...report.maintenance.map((window) => `In maintenance: ${window}`)].join(" · ")),
  );
}

/** Renders the banner that replaces a report that could not be refreshed. */
export function renderStaleBanner() {
  return renderBanner(
    "unknown",
    "There is no recent health report.",
    h("p", null, "The information below is out of date. Open this page on another node or gateway."),
  );
}

/** Renders the checks that do not pass, followed by a collapsed list of all checks. */
export function renderChecks(report) {
  const failing = failingChecks(report);
  const renderCause = (cause) =>
    renderFailingCheck(cause, failing.filter((check) => check.caused_by === cause.name));
  const unknownCount = report.checks.filter((check) => check.status === "unknown").length;
  const note = unknownCount > 0 && ` (${unknownCount} could not be evaluated)`;
  return h(
    "section.todo",
    { "aria-label": "Health checks" },
    h("ul.checks", null, failing.filter((check) => !check.caused_by).map(renderCause)),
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

/** Renders the tasks of a PACS administrator, which do not affect the health. */
export function renderWorkList(items) {
  const renderItem = ({ code, message, action }) => {
    const [permission, href, label] = WORK_PAGES[code] ?? [];
    return h("li", null, message, " ", can(permission) ? h("a", { href }, label) : renderProse(action));
  };
  return items.length > 0 && h("section.todo", { id: "work-list" }, h("h2", null, "Work list"), h("ul", null, items.map(renderItem)));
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

function renderFailingCheck(check, consequences = []) {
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
        renderField("Next step", renderProse(check.next_step ?? "")),
        renderField("Runbook", h("code", null, check.runbook)),
      ),
    ),
    consequences.length > 0 && h("ul", { "aria-label": "Consequences" }, consequences.map((effect) => renderFailingCheck(effect))),
  );
}
