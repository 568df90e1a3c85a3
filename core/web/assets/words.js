// Formats numbers and states in the same way as the CLI.

import { h } from "./dom.js";

/** Formats a byte count, for example `1536` as `1.5 KiB`. */
export function formatBytes(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (unit + 1 < units.length && bytes >= 1024) {
    bytes /= 1024;
    unit += 1;
  }
  return unit === 0 ? `${bytes} B` : `${(Math.floor(bytes * 10) / 10).toFixed(1)} ${units[unit]}`;
}

/** Formats a duration, for example `90` seconds as `1.5 min`. */
export function formatDuration(seconds) {
  const tenths = (unit) => (Math.floor((seconds * 10) / unit) / 10).toFixed(1);
  if (seconds < 60) return `${Math.round(seconds)} s`;
  if (seconds < 3600) return `${tenths(60)} min`;
  return seconds < 86400 ? `${tenths(3600)} h` : `${tenths(86400)} d`;
}

/** Groups the values of `list` by `keyOf`, in order of first appearance. */
export function groupBy(list, keyOf) {
  const groups = new Map();
  for (const item of list) groups.set(keyOf(item), [...(groups.get(keyOf(item)) ?? []), item]);
  return groups;
}

/** Formats a count with its noun, for example `1 stripe` or `2,000 stripes`. */
export function formatCount(number, noun) {
  return `${number.toLocaleString("en")} ${noun}${number === 1 ? "" : "s"}`;
}

/** Formats a cluster timestamp in the browser's time zone. The date is omitted if it is today. */
export function formatTimestamp(text) {
  const date = new Date(text);
  const isToday = date.toDateString() === new Date().toDateString();
  const clock = date.toLocaleTimeString("en-GB");
  const day = date.toLocaleDateString("en-GB", { day: "numeric", month: "short", year: "numeric" });
  return isToday ? clock : `${day}, ${clock}`;
}

export const renderTime = (text) => h("time", { datetime: text, title: text }, formatTimestamp(text));

/** Formats a fraction as a percentage. A partial value is never rounded to 0 or 100. */
export function formatPercent(part, total) {
  if (!total) return "–";
  const exact = (part * 100) / total;
  if (part > 0 && exact < 1) return "<1%";
  return `${Math.floor(exact)}%`;
}

/** Renders a state with a shape, a color and a label: a dot for good, a triangle for a warning, a square for bad, a ring for neutral. */
export function statusBadge(severity, label, ...children) {
  return h(`span.mark.${severity}`, null, h("i", { "aria-hidden": "true" }), label, ...children);
}

/** Returns the severity and label of a node state. */
export function describeNodeState(node) {
  const layoutState = node.layout_state;
  if (node.state === "unreachable")
    return ["bad", layoutState && layoutState !== "up" ? layoutState : "unreachable"];
  if (layoutState && layoutState !== "up") return ["watch", layoutState];
  return node.draining ? ["watch", "up, draining"] : ["good", "up"];
}

/** Returns the severity and label of a volume state. */
export function describeVolumeState(volume) {
  const severity =
    { up: "good", "read-only": "watch", down: "bad", fenced: "bad" }[volume.state] ?? "plain";
  const draining = volume.draining ? ", draining" : "";
  return [
    volume.draining && severity === "good" ? "watch" : severity,
    `${volume.state ?? "unknown"}${draining}`,
  ];
}

/** Renders stored data by the number of failures that it tolerates, as a bar with one row per category. */
export function renderRedundancyBar(rows, emptyMessage) {
  if (!rows.length) return h("p.quiet", null, emptyMessage);
  const total = rows.reduce((sum, row) => sum + row.content_bytes, 0);
  const severityOf = (row) =>
    !row.readable || row.failures_tolerated === 0
      ? "bad"
      : row.failures_tolerated === 1
        ? "good"
        : "best";
  const label = (row) => {
    if (!row.readable) return "Unreadable";
    return row.failures_tolerated === 0
      ? "Tolerates no node failure"
      : `Tolerates ${formatCount(row.failures_tolerated, "node failure")}`;
  };
  return [
    h(
      "div.stack",
      { "aria-hidden": "true" },
      rows.map((row) =>
        h(`span.${severityOf(row)}`, {
          style: { flexGrow: Math.max(row.content_bytes / total, 0.01) },
        }),
      ),
    ),
    h(
      "ul.tiers",
      null,
      rows.map((row) =>
        h(
          "li",
          null,
          statusBadge(severityOf(row), label(row)),
          h("b", null, formatBytes(row.content_bytes)),
          h("span.quiet", null, formatCount(row.stripes, "stripe")),
        ),
      ),
    ),
  ];
}

/** Renders one entry of a description list. */
export function renderDefinition(name, ...value) {
  return h("div", null, h("dt", null, name), h("dd", null, value));
}
