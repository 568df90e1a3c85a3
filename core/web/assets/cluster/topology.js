// Renders the topology page: a diagram of the sites and the links between them, followed by tables
// of the links and gateways.
//
// The sites are drawn in one row, and arcs above the row connect them. The arcs between neighbors
// share the lowest level. Every other arc has its own level, so that no labels overlap.

import { h } from "../dom.js";
import {
  describeAnswer,
  healthBadge,
  renderHealthBanner,
  renderTable,
  severityOf,
} from "./health.js";
import { describeNodeState, formatDuration, renderTime } from "../words.js";

// All dimensions are in pixels.
const SITE_WIDTH = 260;
const SITE_GAP = 22;
const PADDING = 14;
const ROW_HEIGHT = 22;
const ARC_HEIGHT_STEP = 66;
const LINK_LABEL_WIDTH = 236;

/** Longer names are shortened in the diagram. The tooltip has the complete name. */
const NAME_LENGTH_MAX = 18;
const LINK_SITE_LENGTH_MAX = 6;

/** The outlines of the severity symbols, which match those of `statusBadge`. */
const SYMBOLS = {
  good: "m0,-4.5 a4.5,4.5 0 1 0 9,0 a4.5,4.5 0 1 0 -9,0",
  watch: "m-1,0 h11 l-5.5,-10 z",
  bad: "h9 v-9 h-9 z",
};

export function renderTopologyPage([status]) {
  const report = status.health_report;
  return [
    h("h1.sr", null, "Topology"),
    renderHealthBanner(report),
    h("div.wide-table", { tabindex: 0 }, renderDiagram(status)),
    h("section", null, h("h2", null, "Gateways"), renderGatewayTable(report.gateways)),
    h("section", null, h("h2", null, "Links between sites"), renderLinkTable(report.links)),
  ];
}

function renderDiagram(status) {
  const { gateways, links } = status.health_report;
  const members = [...status.nodes, ...gateways];
  const sites = [...new Set(members.map((member) => member.site).filter(Boolean))].sort();
  if (members.some((member) => !member.site)) sites.push(null);
  const pairs = groupLinksByPair(sites, links);
  const levelMax = Math.max(0, ...pairs.map((pair) => pair.level));
  const top = PADDING + ROW_HEIGHT + levelMax * ARC_HEIGHT_STEP;
  const rowsBySite = sites.map((site) => siteRows(status, site));
  const siteHeight = Math.max(...rowsBySite.map((rows) => rows.length)) * ROW_HEIGHT + PADDING;
  return h(
    "svg.topology",
    {
      width: siteLeft(sites.length) - SITE_GAP + PADDING,
      height: top + siteHeight + PADDING,
      role: "group",
      "aria-label": "Sites, nodes, gateways and links",
    },
    pairs.map((pair) => renderArc(pair, top)),
    pairs.map((pair) => renderLinkLabel(pair, top)),
    rowsBySite.map((rows, index) =>
      renderBox({ x: siteLeft(index), y: top, width: SITE_WIDTH, height: siteHeight }, rows),
    ),
  );
}

/** Returns the positions of each pair of connected sites, with its links in both directions. */
function groupLinksByPair(sites, links) {
  const pairs = [];
  let highestLevel = 1;
  for (let left = 0; left < sites.length; left += 1) {
    for (let right = left + 1; right < sites.length; right += 1) {
      const ends = [sites[left], sites[right]];
      const directions = links.filter(
        (link) => ends.includes(link.from_site) && ends.includes(link.to_site),
      );
      if (!directions.length) continue;
      const level = right === left + 1 ? 1 : ++highestLevel;
      pairs.push({ left, right, level, directions });
    }
  }
  return pairs;
}

function siteLeft(index) {
  return PADDING + index * (SITE_WIDTH + SITE_GAP);
}

/** Returns the rows in the box of a site. A row without a severity is a heading. */
function siteRows({ nodes, health_report: report }, site) {
  const rows = [{ name: site === null ? "No site" : `Site ${site}` }];
  const addRow = (name, [severity, state]) => rows.push({ name, severity, state });
  const answers = report.sites.find((entry) => entry.site === site);
  if (answers) {
    addRow("Can store", describeAnswer(answers.can_store));
    addRow("Can read", describeAnswer(answers.can_read));
  }
  const siteNodes = nodes.filter((node) => node.site === site);
  siteNodes.sort((left, right) => (left.name ?? "").localeCompare(right.name ?? ""));
  if (siteNodes.length) rows.push({ name: "Nodes" });
  for (const node of siteNodes) {
    const [severity, state] = describeNodeState(node);
    addRow(node.name ?? node.address, [severity, `${node.role}, ${state}`]);
  }
  const siteGateways = report.gateways.filter((gateway) => gateway.site === site);
  if (siteGateways.length) rows.push({ name: "Gateways" });
  for (const gateway of siteGateways) {
    addRow(gateway.name, [severityOf(gateway.status), gateway.ready ? "ready" : "not ready"]);
  }
  return rows;
}

function renderArc({ left, right, level, directions }, top) {
  const severities = directions.map((link) => severityOf(link.status));
  const worst = ["bad", "watch", "good"].find((severity) => severities.includes(severity));
  // Separate the arcs that end at the same site.
  const inset = PADDING / level ** 2;
  const start = siteLeft(left) + SITE_WIDTH / 2 + inset;
  const end = siteLeft(right) + SITE_WIDTH / 2 - inset;
  const y = top - level * ARC_HEIGHT_STEP;
  return h(`path.arc.${worst}`, { d: `M${start},${top} V${y} H${end} V${top}` });
}

function renderLinkLabel({ left, right, level, directions }, top) {
  const rows = directions.map((link) => ({
    name: `to ${shorten(link.to_site, LINK_SITE_LENGTH_MAX)}`,
    severity: severityOf(link.status),
    state: [formatRoundTrip(link), formatThroughput(link)].filter(Boolean).join(", ") || "no data",
  }));
  const height = rows.length * ROW_HEIGHT + PADDING;
  const x = (siteLeft(left) + siteLeft(right) + SITE_WIDTH - LINK_LABEL_WIDTH) / 2;
  const y = top - level * ARC_HEIGHT_STEP - height / 2;
  return renderBox({ x, y, width: LINK_LABEL_WIDTH, height }, rows);
}

function renderBox({ x, y, width, height }, rows) {
  const renderRow = ({ name, severity, state }, index) => {
    const baseline = (index + 1) * ROW_HEIGHT;
    const label = [shorten(name, NAME_LENGTH_MAX), h("title", null, name)];
    if (!severity) return h("text.heading", { x: PADDING, y: baseline }, label);
    return [
      h(`path.symbol.${severity}`, { d: `M${PADDING},${baseline} ${SYMBOLS[severity]}` }),
      h("text", { x: 2 * PADDING, y: baseline }, label),
      h("text.state", { x: width - PADDING, y: baseline }, state),
    ];
  };
  return h(
    "g",
    { transform: `translate(${x},${y})` },
    h("rect", { width, height, rx: 8 }),
    rows.map(renderRow),
  );
}

function renderGatewayTable(gateways) {
  if (!gateways.length) return h("p.quiet", null, "The health report lists no gateways.");
  return renderTable(
    ["Gateway", "Site", "Health", "Heartbeat", "Version", "Keyring", "Certificate expires", "Problem"],
    gateways.map((gateway) => [
      gateway.name,
      gateway.site,
      healthBadge(gateway.status),
      formatHeartbeatAge(gateway),
      gateway.version,
      gateway.keyring_generation,
      gateway.certificate_expires && renderTime(gateway.certificate_expires),
      gateway.problem,
    ]),
  );
}

function renderLinkTable(links) {
  if (!links.length) return h("p.quiet", null, "The health report lists no links.");
  return renderTable(
    ["Link", "Health", "Round trip", "Throughput", "Problem"],
    links.map((link) => [
      `${link.from_site} → ${link.to_site}`,
      healthBadge(link.status),
      formatRoundTrip(link),
      formatThroughput(link),
      link.problem,
    ]),
  );
}

function formatHeartbeatAge({ heartbeat_age_ms: ageMs }) {
  return ageMs === null ? null : `${formatDuration(ageMs / 1000)} ago`;
}

function formatRoundTrip({ round_trip_us: microseconds }) {
  return microseconds === null ? null : `${(microseconds / 1000).toFixed(1)} ms`;
}

function formatThroughput({ throughput_bytes_per_s: bytesPerSecond }) {
  return bytesPerSecond === null ? null : `${((bytesPerSecond * 8) / 1e6).toFixed(1)} Mbit/s`;
}

function shorten(text, lengthMax) {
  return text.length > lengthMax ? `${text.slice(0, lengthMax - 1)}…` : text;
}
