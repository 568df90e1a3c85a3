// Renders the key figures of the overview, and its graphs of recent activity.

import { h } from "../dom.js";
import { formatBytes, formatCount, groupBy } from "../words.js";

const GRAPH_HEIGHT = 100;

export function renderKeyFigures({ nodes }, capacity) {
  const isUp = (node) => node.state !== "unreachable";
  const sites = [...groupBy(nodes, (node) => node.site).values()];
  const profiles = capacity?.profiles.filter((profile) => profile.in_use) ?? [];
  const [fullest] = profiles.sort((left, right) => left.usable_bytes - right.usable_bytes);
  const days = fullest?.days_until_full?.toLocaleString("en");
  const figures = [
    ["Sites", `${sites.filter((members) => members.some(isUp)).length} of ${sites.length} up`, `${nodes.filter(isUp).length} of ${formatCount(nodes.length, "node")} up`],
    ["Free space", fullest && formatBytes(fullest.usable_bytes), fullest && `of ${formatBytes(fullest.total_bytes)}, after parity`],
    ["Days until full", days, days ? `at ${formatBytes(capacity.growth_bytes_per_day)} per day` : fullest && "no growth measured yet"],
    ["Studies", capacity?.studies.toLocaleString("en"), capacity && `${formatBytes(capacity.logical_bytes)} of data`],
  ];
  const renderFigure = ([title, value, note]) => h("li.sheet", null, h("h2", null, title), h("b", null, value ?? "–"), h("p.quiet", null, note ?? "unknown"));
  return h("ul.figures", { id: "figures" }, figures.map(renderFigure));
}

export function renderActivity({ period_s: periodSeconds, stores, reads, repaired_bytes: repairedBytes }) {
  const formatObjects = (count) => formatCount(count, "object");
  const renderGraph = ([title, amounts, format]) => {
    const peak = Math.max(0, ...amounts);
    const total = amounts.reduce((sum, amount) => sum + amount, 0);
    const renderBar = (amount, index) => {
      const height = amount && Math.max((amount / peak) * GRAPH_HEIGHT, 3);
      return h("rect", { x: index, y: GRAPH_HEIGHT - height, width: 0.8, height }, h("title", null, format(amount)));
    };
    return h(
      "li.sheet",
      null,
      h("h2", null, title, h("span.hint", null, amounts.length ? format(total) : "unknown")),
      h("svg", { viewBox: `0 0 ${amounts.length} ${GRAPH_HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" }, amounts.map(renderBar)),
      h(
        "p.axis.quiet",
        null,
        h("span", null, `${(amounts.length * periodSeconds) / 60} min ago`),
        peak > 0 && h("span", null, `peak: ${format(peak)} in ${periodSeconds} s`),
        h("span", null, "now"),
      ),
    );
  };
  const graphs = [["Ingest", stores, formatObjects], ["Retrievals", reads, formatObjects], ["Repair", repairedBytes, formatBytes]];
  return h("ul.figures.graphs", { id: "activity" }, graphs.map(renderGraph));
}
