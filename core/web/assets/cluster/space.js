// Renders the cards for the size of the stored data and for the packing backlog.

import { h } from "../dom.js";
import { formatBytes, formatCount, renderDefinition, statusBadge } from "../words.js";

/** The severity and label of each state of packing. */
const PACKING_STATES = {
  idle: ["good", "Idle"],
  waiting: ["good", "Waiting for studies to become idle"],
  running: ["busy", "Running"],
  paused: ["watch", "Paused"],
  blocked: ["watch", "Blocked"],
  disabled: ["watch", "Disabled"],
};

export function renderSpaceCards(capacity, packing) {
  return h(
    "div.columns",
    null,
    renderCard("space", "Space", capacity && renderSizes(capacity)),
    renderCard("packing", "Packing", packing && renderPacking(packing)),
  );
}

function renderCard(id, title, body) {
  return h(
    "section",
    { "aria-labelledby": id },
    h("h2", { id }, title),
    body ?? h("p.quiet", null, "Unavailable because the leader did not respond."),
  );
}

function renderSizes(capacity) {
  const { compression_ratio: ratio, stored_per_logical_byte: share } = capacity;
  return h(
    "dl.sizes",
    null,
    renderDefinition("Logical size", h("b", null, formatBytes(capacity.logical_bytes))),
    renderDefinition(
      "Stored size",
      h("b", null, formatBytes(capacity.stored_bytes)),
      share && h("span.quiet", null, ` with parity, ${share.toFixed(2)} × the logical size`),
    ),
    renderDefinition("Compression ratio", ratio ? `${ratio.toFixed(2)}:1` : "–"),
    renderDefinition("Recovery window", formatBytes(capacity.retained_bytes)),
    renderDefinition("Waiting for compaction", formatBytes(capacity.reclaimable_bytes)),
  );
}

function renderPacking(packing) {
  const [severity, label] = PACKING_STATES[packing.state] ?? ["watch", "Unknown"];
  const backlog = [
    packing.backlog_instances > 0 &&
      `${formatCount(packing.backlog_instances, "instance")} (${formatBytes(packing.backlog_bytes)})`,
    packing.packs_to_verify > 0 && `${formatCount(packing.packs_to_verify, "pack")} to verify`,
    packing.packs_to_rewrite > 0 && `${formatCount(packing.packs_to_rewrite, "pack")} to rewrite`,
  ];
  return [
    h("p", null, statusBadge(severity, label)),
    h(
      "dl",
      null,
      renderDefinition("Backlog", backlog.filter(Boolean).join(", ") || "None"),
      renderDefinition(
        "Packed",
        `${formatCount(packing.packed_instances, "instance")} in ${formatCount(packing.packs, "pack")}`,
      ),
    ),
    packing.blocked_reasons.map((reason) => h("p", null, reason)),
  ];
}
