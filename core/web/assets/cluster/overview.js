// Renders the overview page (health, redundancy, repair activity and nodes).

import { h } from "../dom.js";
import { renderActivity, renderKeyFigures } from "./activity.js";
import { formatLastBackup, renderBackupCards } from "./backups.js";
import { renderChecks, renderHealthBanner, renderWorkList } from "./health.js";
import { renderSpaceCards } from "./space.js";
import {
  formatCount,
  groupBy,
  statusBadge,
  describeNodeState,
  formatPercent,
  formatBytes,
  formatDuration,
  renderRedundancyBar,
  renderTime,
  describeVolumeState,
} from "../words.js";

export function renderOverviewPage([status, { capacity }]) {
  return [
    h("h1.sr", null, "Overview"),
    renderHealthBanner(status.health_report, clusterFacts(status)),
    renderKeyFigures(status, capacity),
    renderActivity(status.health_report.activity),
    renderChecks(status.health_report),
    renderWorkList(status.health_report.work_items),
    h("div.columns", null, renderRedundancyCard(status), renderRepairCard(status)),
    renderSpaceCards(capacity, status.packing),
    renderBackupCards(status),
    h(
      "section",
      { "aria-labelledby": "sites" },
      h(
        "h2",
        { id: "sites" },
        "Sites, nodes and volumes ",
        h("span.hint", null, "Select one to simulate its failure"),
      ),
      renderSites(status, FAILURE_SIMULATION_LINKS),
    ),
  ];
}

/** Returns the facts that are listed below the overall health. */
function clusterFacts(status) {
  const { nodes, health } = status;
  const versions = [...new Set(nodes.map((node) => node.version).filter(Boolean))];
  const storedBytes = health?.redundancy.reduce((sum, row) => sum + row.content_bytes, 0);
  const facts = [
    status.leader && `leader ${status.leader}`,
    storedBytes > 0 && formatLastBackup(status),
    versions.length > 0 && `version ${versions.join(" and ")}`,
  ];
  return facts.filter(Boolean);
}

function renderRedundancyCard({ health, health_error: error }) {
  const body = health
    ? [
        renderRedundancyBar(health.redundancy, "No data is stored."),
        health.below_target.stripes > 0 &&
          h(
            "p",
            null,
            statusBadge(
              "watch",
              `${formatBytes(health.below_target.content_bytes)} below the durability target`,
            ),
            ` in ${formatCount(health.below_target.stripes, "stripe")}`,
          ),
        health.sites_down.map((site) => h("p", null, statusBadge("bad", `Site ${site} is down`))),
      ]
    : h("p", null, statusBadge("watch", "Unknown"), ` ${error?.message ?? ""}`);
  return h(
    "section",
    { "aria-labelledby": "distance" },
    h("h2", { id: "distance" }, "Redundancy"),
    body,
  );
}

const CAUSES = {
  repair: ["Repair", "(rebuilding missing shards)"],
  redistribute: ["Redistribute", "(moving shards to meet the durability target)"],
  drain: ["Drain", "(moving shards off draining nodes and volumes)"],
  rebalance: ["Rebalance", "(equalizing volume usage)"],
};

function renderRepairCard({ health }) {
  const heading = h("h2", { id: "work" }, "Repair, rebalancing and scrubbing");
  if (!health)
    return h(
      "section",
      { "aria-labelledby": "work" },
      heading,
      h("p.quiet", null, "Unavailable because the leader did not respond."),
    );
  const pending = health.pending.filter((row) => row.stripes > 0);
  const busy = pending.length > 0 || health.in_progress > 0;
  const remainingText =
    health.eta_s === null
      ? "time remaining unknown"
      : `about ${formatDuration(health.eta_s)} remaining`;
  return h(
    "section",
    { "aria-labelledby": "work" },
    heading,
    busy
      ? h(
          "p",
          null,
          statusBadge("busy", `${formatBytes(health.rate_bytes_per_s)}/s`),
          `, ${formatCount(health.in_progress, "stripe")} in progress, ${remainingText}`,
        )
      : health.wait_reasons.length === 0 &&
          h("p", null, statusBadge("good", "Idle"), ": no shards need to be repaired or moved"),
    pending.length > 0 &&
      h(
        "ul.facts",
        null,
        pending.map((row) =>
          h(
            "li",
            null,
            h("b", null, CAUSES[row.cause]?.[0] ?? row.cause),
            ` ${formatBytes(row.shard_bytes)} in ${formatCount(row.stripes, "stripe")} `,
            h("span.quiet", null, CAUSES[row.cause]?.[1] ?? ""),
          ),
        ),
      ),
    health.wait_reasons.map((reason) =>
      h("p", null, statusBadge("watch", "Waiting"), ` ${reason}`),
    ),
    health.quarantined_total > 0 &&
      h(
        "details",
        null,
        h(
          "summary",
          null,
          statusBadge("bad", `${formatCount(health.quarantined_total, "stripe")} quarantined`),
        ),
        h(
          "ul.facts",
          null,
          health.quarantined.map((stripe) =>
            h("li", null, `${stripe.reason}, since `, renderTime(stripe.since)),
          ),
        ),
      ),
    renderScrubStatus(health.volumes),
    health.completed_stripes > 0 &&
      h(
        "p.quiet",
        null,
        `Since ${health.leader} became the leader: ${formatBytes(health.completed_bytes)} written in ${formatCount(health.completed_stripes, "stripe")}, ${formatBytes(health.wan_bytes)} transferred between sites`,
      ),
  );
}

/** Maps each volume ID to the number of verified shards at the last sample, the time of that sample, and the scrub rate. */
const scrubSamples = new Map();

function renderScrubStatus(volumes) {
  const now = Date.now();
  let rate = 0;
  let remainingShards = 0;
  for (const { id, scrub } of volumes) {
    const previous = scrubSamples.get(id) ?? {
      verified: scrub.verified,
      sampledAtMs: now,
      rate: 0,
    };
    const seconds = (now - previous.sampledAtMs) / 1000;
    const sample =
      seconds >= 2
        ? {
            verified: scrub.verified,
            sampledAtMs: now,
            rate: Math.max(scrub.verified - previous.verified, 0) / seconds,
          }
        : previous;
    sample.verifiedAtStart = scrub.manual_scrub_running
      ? (previous.verifiedAtStart ?? scrub.verified)
      : undefined;
    scrubSamples.set(id, sample);
    rate += sample.rate;
    if (scrub.manual_scrub_running)
      remainingShards += Math.max(
        scrub.age_histogram.reduce((sum, shardCount) => sum + shardCount, 0) -
          (scrub.verified - sample.verifiedAtStart),
        0,
      );
  }
  const oldest = volumes
    .map((volume) => volume.scrub.oldest)
    .filter(Boolean)
    .sort()[0];
  const corruptShards = volumes.reduce((sum, volume) => sum + volume.scrub.corrupt, 0);
  const rateText = rate >= 1 ? `, ${formatCount(Math.round(rate), "shard")} per second` : "";
  const remainingText =
    remainingShards > 0 && rate >= 1
      ? `, at most ${formatDuration(remainingShards / rate)} remaining`
      : "";
  return h(
    "p",
    null,
    corruptShards > 0
      ? statusBadge("watch", `Scrubbing found ${formatCount(corruptShards, "corrupt shard")}`)
      : statusBadge("good", "Scrubbing found no corruption"),
    oldest ? [`; all shards were written or verified since `, renderTime(oldest)] : "",
    rateText,
    remainingText,
  );
}

const FAILURE_SIMULATION_LINKS = {
  site: (name) => `#/what-if?site=${encodeURIComponent(name)}`,
  node: (name) => `#/what-if?node=${encodeURIComponent(name)}`,
  volume: (id) => `#/what-if?volume=${id}`,
};

/** Renders every site with its nodes and volumes. `linkBuilders` builds the target of a click. If `selection` is set, items can be toggled. */
export function renderSites(status, linkBuilders, selection) {
  const volumeHealthById = new Map(
    (status.health?.volumes ?? []).map((volume) => [volume.id, volume]),
  );
  const bySite = groupBy(status.nodes, (node) => node.site ?? "");
  const maxAppliedIndex = Math.max(...status.nodes.map((node) => node.applied_index ?? 0));
  const versions = new Set(status.nodes.map((node) => node.version).filter(Boolean));
  const renderSelector = (kind, name, label, ...content) =>
    h(
      `${selection ? "button" : "a"}.pick`,
      selection
        ? {
            "aria-pressed": String(selection[kind].includes(name)),
            "data-go": linkBuilders[kind](name),
            title: `Simulate the loss of ${label}`,
          }
        : { href: linkBuilders[kind](name), title: `Simulate the loss of ${label}` },
      content,
    );
  const renderVolume = (node, volume) => {
    const [severity, stateLabel] = describeVolumeState({
      ...volume,
      state: volumeHealthById.get(volume.id)?.state === "fenced" ? "fenced" : volume.state,
    });
    const usedPercent = formatPercent(volume.used_bytes, volume.capacity_bytes);
    return h(
      "li",
      null,
      renderSelector(
        "volume",
        volume.id,
        `volume ${volume.id.slice(0, 8)} on ${node.name}`,
        statusBadge(severity, h("code", null, volume.id.slice(0, 8))),
        severity !== "good" && h("span.word", null, stateLabel),
        h(
          "span.fill",
          { "aria-hidden": "true" },
          h("i", {
            style: {
              width: `${Math.min((volume.used_bytes / volume.capacity_bytes) * 100, 100)}%`,
            },
          }),
        ),
        h("span.num", null, usedPercent, h("span.sr", null, " full")),
      ),
      h("span.quiet.num", null, `${formatBytes(volume.free_bytes)} free`),
      volume.reason && h("span.quiet", null, volume.reason),
    );
  };
  const renderNode = (node) => {
    const [severity, stateLabel] = describeNodeState(node);
    const lagEntries = node.applied_index === null ? 0 : maxAppliedIndex - node.applied_index;
    // An unreachable node reports no volumes, but the leader still knows them.
    const volumes = node.volumes.length
      ? node.volumes
      : [...volumeHealthById.values()]
          .filter((volume) => volume.node === node.name)
          .map((volume) => ({
            ...volume,
            state: node.state === "unreachable" ? "down" : volume.state,
          }));
    const notes = [
      node.role === "none" ? null : node.role,
      versions.size > 1 && node.version && `version ${node.version}`,
      lagEntries > 1000 &&
        `${formatCount(lagEntries, "log entry").replace("entrys", "entries")} behind`,
      node.address,
    ];
    return h(
      `li.node${selection?.node.includes(node.name) ? ".lost" : ""}`,
      null,
      h(
        "p",
        null,
        renderSelector(
          "node",
          node.name ?? node.address,
          `node ${node.name}`,
          statusBadge(severity, h("b", null, node.name ?? node.address)),
        ),
        h("span.word", null, stateLabel),
        h("span.quiet", null, notes.filter(Boolean).join(" · ")),
      ),
      node.reason && h("p.quiet", null, node.reason),
      h(
        "ul.volumes",
        null,
        volumes.map((volume) => renderVolume(node, volume)),
      ),
    );
  };
  return h(
    "div.sites",
    null,
    [...bySite]
      .sort(([left], [right]) => left.localeCompare(right))
      .map(([site, nodes]) => {
        const unreachableCount = nodes.filter((node) => node.state === "unreachable").length;
        const volumes = nodes.flatMap((node) => node.volumes);
        const sum = (field) => volumes.reduce((total, volume) => total + volume[field], 0);
        const severity =
          unreachableCount === 0 ? "good" : unreachableCount === nodes.length ? "bad" : "watch";
        const stateLabel =
          unreachableCount === 0
            ? null
            : unreachableCount === nodes.length
              ? "unreachable"
              : `${unreachableCount} of ${nodes.length} unreachable`;
        return h(
          `section.site${selection?.site.includes(site) ? ".lost" : ""}`,
          { "aria-label": `Site ${site}` },
          h(
            "h3",
            null,
            renderSelector("site", site, `site ${site}`, statusBadge(severity, `Site ${site}`)),
            stateLabel && h("span.word", null, stateLabel),
            volumes.length > 0 &&
              h(
                "span.quiet.num",
                null,
                `${formatBytes(sum("used_bytes"))} of ${formatBytes(sum("capacity_bytes"))}`,
              ),
          ),
          h(
            "ul.nodes",
            null,
            nodes
              .sort((left, right) => (left.name ?? "").localeCompare(right.name ?? ""))
              .map(renderNode),
          ),
        );
      }),
  );
}
