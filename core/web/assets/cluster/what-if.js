// Renders the failure simulation page, which shows the effect of losing the selected sites, nodes or volumes. It only reads the catalog.

import { h } from "../dom.js";
import { renderSites } from "./overview.js";
import {
  formatCount,
  statusBadge,
  formatBytes,
  formatDuration,
  renderDefinition,
  renderRedundancyBar,
} from "../words.js";

const KINDS = ["site", "node", "volume"];

/** Returns the URL of the page with the selection of `name` toggled. */
function toggleSelectionUrl(selection, kind, name) {
  const next = new URLSearchParams();
  for (const currentKind of KINDS) {
    let names = selection[currentKind];
    if (currentKind === kind) {
      names = names.includes(name)
        ? names.filter((selectedName) => selectedName !== name)
        : [...names, name];
    }
    names.forEach((selectedName) => next.append(currentKind, selectedName));
  }
  return `#/what-if?${next}`;
}

export function renderWhatIfPage([status, result], query) {
  const selection = Object.fromEntries(KINDS.map((kind) => [kind, query.getAll(kind)]));
  const linkBuilders = Object.fromEntries(
    KINDS.map((kind) => [kind, (name) => toggleSelectionUrl(selection, kind, name)]),
  );
  return [
    h("h1", null, "Failure simulation"),
    h(
      "p.quiet",
      null,
      "Select sites, nodes or volumes to see how their loss would affect the data that is stored now. The simulation does not change the cluster.",
    ),
    h(
      "div.question",
      null,
      h("div", null, renderSites(status, linkBuilders, selection)),
      h(
        "section.answer",
        { "aria-live": "polite", "aria-label": "Result" },
        result?.refused
          ? statusBadge("watch", result.refused)
          : result
            ? renderSimulationResult(result)
            : h("p.quiet", null, "Nothing is selected."),
      ),
    ),
  ];
}

function renderSimulationResult(result) {
  const { loss, below_target: belowTarget, rebuild } = result;
  const names = [
    ...loss.sites.map((site) => `site ${site}`),
    ...loss.nodes.map((node) => `node ${node}`),
    ...loss.volumes.map((volumeId) => `volume ${volumeId.slice(0, 8)}`),
  ];
  const unreadable = result.redundancy.find((row) => !row.readable);
  return [
    h("h2", null, `Loss of ${names.join(", ")}`),
    h("p", null, h("a", { href: "#/what-if" }, "Clear selection")),
    h("h3", null, "Reads"),
    h(
      "p",
      null,
      result.all_readable
        ? statusBadge("good", "All data remains readable")
        : statusBadge("bad", `${formatBytes(unreadable.content_bytes)} would be unreadable`),
    ),
    renderRedundancyBar(result.redundancy, "No data is stored."),
    belowTarget.stripes > 0 &&
      h(
        "p",
        null,
        statusBadge(
          "watch",
          `${formatBytes(belowTarget.content_bytes)} would be below the durability target`,
        ),
        ` until repaired`,
      ),
    h("h3", null, "Writes"),
    h(
      "p",
      null,
      result.quorum
        ? statusBadge("good", "Quorum maintained")
        : statusBadge("bad", "Quorum lost, writes blocked"),
      `: ${result.voters_remaining} of ${formatCount(result.voters, "voter")} remaining`,
    ),
    result.quorum &&
      h(
        "ul.facts",
        null,
        result.writes.map((write) =>
          h(
            "li",
            null,
            h("b", null, write.profile),
            " ",
            write.rejected
              ? statusBadge("bad", "rejected")
              : write.meets_target
                ? statusBadge("good", "fully redundant")
                : statusBadge("watch", "degraded"),
            write.rejected ? "" : `, failures tolerated: ${write.survives.join("; ")}`,
            write.reason && h("span.quiet", null, ` (${write.reason})`),
          ),
        ),
      ),
    result.single_providers.length > 0 &&
      h(
        "p",
        null,
        `For some data, durability depends entirely on the object storage provider of site ${result.single_providers.join(", ")}.`,
      ),
    h("h3", null, "Rebuild after a permanent loss"),
    rebuild.stripes === 0
      ? h("p.quiet", null, "Nothing needs to be rebuilt, or nothing can be.")
      : h(
          "dl",
          null,
          renderDefinition(
            "To rebuild",
            `${formatBytes(rebuild.shard_bytes)} in ${formatCount(rebuild.stripes, "stripe")}`,
          ),
          renderDefinition("Urgent", formatBytes(result.urgent_bytes)),
          renderDefinition("Missing space", formatBytes(result.shortfall_bytes)),
          renderDefinition("Between sites", formatBytes(result.wan_bytes)),
          renderDefinition(
            "Duration",
            result.rebuild_duration_s === null
              ? "unknown"
              : `${formatDuration(result.rebuild_duration_s)} at ${formatBytes(result.rate_bytes_per_s)}/s`,
          ),
        ),
  ];
}
