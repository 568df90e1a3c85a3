// Renders the backup cards: backup jobs, point-in-time recovery, offline media, the cold tier and share links.

import { h } from "../dom.js";
import {
  formatCount,
  groupBy,
  statusBadge,
  formatBytes,
  formatDuration,
  renderTime,
} from "../words.js";

const JOB_TITLES = { backup: "Backup", verify: "Verification", "restore-test": "Restore test" };
const JOB_SEVERITIES = { good: "good", overdue: "watch", failed: "bad" };
/** The maximum number of tenants shown, fullest first. */
const MAX_TENANTS_SHOWN = 6;

/** Returns a short summary for the page header. */
export function formatLastBackup({ data_protection: protection }) {
  if (!protection) return null;
  const agesSeconds = protection.backup_jobs
    .filter((job) => job.kind === "backup" && job.last_success)
    .map((job) => job.last_success_age_s);
  return agesSeconds.length
    ? `last backup ${formatDuration(Math.min(...agesSeconds))} ago`
    : "no backup";
}

export function renderBackupCards({ data_protection: protection }) {
  if (!protection) return null;
  const card = (id, title, ...body) =>
    h("section", { "aria-labelledby": id }, h("h2", { id }, title), ...body);
  return h(
    "div.columns",
    null,
    card(
      "backups",
      "Backups and restore tests",
      renderRepositories(protection.backup_jobs),
      renderColdTierAndShares(protection),
    ),
    card(
      "past",
      "Point-in-time recovery and offline media",
      renderRecoveryWindows(protection.trash),
      renderOfflineMedia(protection.media),
    ),
  );
}

function renderRepositories(reports) {
  if (!reports.length) {
    return [
      h("p", null, statusBadge("watch", "No backup has been reported")),
      h(
        "p.quiet",
        null,
        "Redundancy across sites does not protect against ransomware. To set up backups, see ",
        h("code", null, "pacsvault backup --help"),
        ".",
      ),
    ];
  }
  return [...groupBy(reports, (job) => job.name)].map(([name, jobs]) => [
    h("h3", null, `Repository ${name}`),
    h(
      "dl",
      null,
      Object.entries(JOB_TITLES).map(([kind, title]) =>
        h(
          "div",
          null,
          h("dt", null, title),
          h("dd", null, renderJobStatus(jobs.find((job) => job.kind === kind))),
        ),
      ),
    ),
  ]);
}

function renderJobStatus(job) {
  if (!job) return statusBadge("plain", "Never");
  const age = job.last_success ? `${formatDuration(job.last_success_age_s)} ago` : "never";
  const quiet = (...content) => h("span.quiet", null, content);
  if (job.state === "pending")
    return [statusBadge("plain", "Never"), quiet(", due ", renderTime(job.due))];
  if (job.state === "good")
    return [
      statusBadge("good", age),
      quiet(
        `, ${formatBytes(job.bytes)} in ${formatDuration(job.duration_ms / 1000)}`,
        job.due && [", next due ", renderTime(job.due)],
      ),
    ];
  const failed = job.state === "failed";
  const label = failed ? "Failed" : "Overdue";
  const detail = failed
    ? [renderTime(job.last_run), job.detail && `: ${job.detail}`]
    : ["since ", renderTime(job.due)];
  return [
    statusBadge(JOB_SEVERITIES[job.state], label),
    " ",
    detail,
    quiet(`; last success: ${age}`),
  ];
}

function renderRecoveryWindows(recoveryWindows) {
  const renderWindow = (recoveryWindow) =>
    h(
      "div",
      null,
      h("dt", null, recoveryWindow.tenant),
      h(
        "dd",
        null,
        recoveryWindow.retention_s
          ? statusBadge(
              recoveryWindow.nearly_full ? "watch" : "good",
              formatDuration(recoveryWindow.retention_s),
            )
          : statusBadge("watch", "Disabled (deletions are permanent)"),
        h(
          "span.quiet",
          null,
          `, ${formatBytes(recoveryWindow.bytes)}`,
          recoveryWindow.max_bytes > 0 && ` of ${formatBytes(recoveryWindow.max_bytes)}`,
          " in the trash",
        ),
      ),
    );
  return [
    h("h3", null, "Recovery window by tenant"),
    recoveryWindows.length
      ? h("dl", null, recoveryWindows.slice(0, MAX_TENANTS_SHOWN).map(renderWindow))
      : h("p.quiet", null, "No data is stored."),
    recoveryWindows.length > MAX_TENANTS_SHOWN &&
      h(
        "p.quiet",
        null,
        `and ${formatCount(recoveryWindows.length - MAX_TENANTS_SHOWN, "other tenant")}`,
      ),
  ];
}

function renderOfflineMedia(inventory) {
  const badges = [
    inventory.failed > 0 && statusBadge("bad", `${inventory.failed} failed`),
    inventory.overdue > 0 && statusBadge("watch", `${inventory.overdue} due for verification`),
  ].filter(Boolean);
  const summary = h(
    "span.quiet",
    null,
    `${inventory.count} in the inventory`,
    inventory.next_due && ["; next verification due ", renderTime(inventory.next_due)],
  );
  return [
    h("h3", null, "Offline media"),
    inventory.count
      ? h(
          "p.others",
          null,
          badges.length ? badges : statusBadge("good", "No verification is due"),
          summary,
        )
      : h("p.quiet", null, "No media have been exported."),
  ];
}

function renderColdTierAndShares({ cold_tier: tier, share_links: shareCount }) {
  const moving = tier.cooling > 0 && `, ${tier.cooling} moving to the cold tier`;
  const size = tier.cold > 0 && ` (${formatBytes(tier.stored_bytes)} on disk)`;
  return [
    h("h3", null, "Cold tier and share links"),
    h(
      "p.quiet",
      null,
      `Cold studies: ${tier.cold}`,
      size,
      moving,
      `. Active share links: ${shareCount}.`,
    ),
  ];
}
