// The first page: is anything wrong, how close to loss is content, what is being done, and who is there. And the events.

import { h } from "./dom.js";
import { backedUp, wayBack } from "./way-back.js";
import { count, groups, mark, nodeState, percent, size, span, tiers, time, volumeState } from "./words.js";

export function overview([status, log]) {
  return [
    h("h1.sr", null, "Overview"),
    verdict(status),
    todo(status),
    h("div.columns", null, protection(status), work(status)),
    wayBack(status),
    h("section", { "aria-labelledby": "sites" }, h("h2", { id: "sites" }, "Sites, nodes and volumes ", h("span.hint", null, "Choose one to see what its loss would mean")), sites(status, lossLinks)),
    h(
      "section",
      { "aria-labelledby": "latest" },
      h("h2", { id: "latest" }, "Latest events"),
      eventList(log.events.slice(0, 6), log.since),
      log.events.length > 6 && h("p", null, h("a", { href: "#/events" }, `All ${log.events.length} events`)),
    ),
  ];
}

/** All that is not as it should be, the worst first; else that all is well. */
function verdict(status) {
  const { nodes, health, warnings } = status;
  const away = nodes.filter((node) => node.state === "away");
  const unreadable = health?.by_tier.find((row) => !row.readable);
  const endangered = health?.by_tier.find((row) => row.distance === 0);
  const below = health?.below_contract;
  const wrong = [
    status.layout === null && ["watch", "This node is not in a cluster yet"],
    unreadable && ["bad", `${size(unreadable.content_bytes)} cannot be read until something returns`],
    status.layout !== null && !status.leader && ["bad", "Nobody leads: writes wait until a majority of the voters agrees"],
    endangered && ["bad", `${size(endangered.content_bytes)} may be lost with the next node that fails`],
    away.length > 0 && ["watch", `${count(away.length, "node")} away: ${away.map((node) => node.name ?? node.address).join(", ")}`],
    below?.stripes > 0 && ["watch", `${size(below.content_bytes)} below contract`],
    warnings.length > 0 && ["watch", `${count(warnings.length, "thing")} to do`],
    !health && ["watch", "Nobody tells how content is protected"],
  ].filter(Boolean);
  const [first, ...others] = wrong.length ? wrong : [["good", health.worst ? "Everything keeps its contract" : "All is well, and nothing is stored yet"]];
  const versions = [...new Set(nodes.map((node) => node.version).filter(Boolean))];
  const stored = health?.by_tier.reduce((sum, row) => sum + row.content_bytes, 0);
  const facts = [
    `${nodes.length - away.length} of ${count(nodes.length, "node")} ${nodes.length === 1 ? "answers" : "answer"}`,
    status.leader && `${status.leader} leads`,
    stored > 0 && `${size(stored)} stored`,
    stored > 0 && backedUp(status),
    versions.length > 0 && `version ${versions.join(" and ")}`,
  ];
  return h(
    `div.verdict.${first[0]}`,
    { role: "status" },
    h("p", null, mark(...first)),
    others.length > 0 && h("p.others", null, others.map((it) => mark(...it))),
    h("p.quiet", null, facts.filter(Boolean).join(" · ")),
  );
}

function todo({ warnings }) {
  if (!warnings.length) return null;
  return h(
    "section.todo",
    { "aria-labelledby": "todo" },
    h("h2", { id: "todo" }, "To do"),
    h(
      "ul",
      null,
      warnings.map((it) =>
        h("li", null, h("p", null, h("b", null, it.node), ` ${it.message} `, h("code", null, it.code)), h("p", null, it.action)),
      ),
    ),
  );
}

function protection({ health, health_error: error }) {
  const body = health
    ? [
        tiers(health.by_tier, "Nothing is stored."),
        health.below_contract.stripes > 0 &&
          h("p", null, mark("watch", `${size(health.below_contract.content_bytes)} below contract`), ` in ${count(health.below_contract.stripes, "stripe")}`),
        health.sites_away.map((site) => h("p", null, mark("bad", `Site ${site} is away as a whole`))),
      ]
    : h("p", null, mark("watch", "Unknown"), ` ${error?.message ?? ""}`);
  return h("section", { "aria-labelledby": "distance" }, h("h2", { id: "distance" }, "How close to loss"), body);
}

const CAUSES = {
  repair: ["Repair", "makes lost shards again"],
  respread: ["Respread", "places shards so that the contract holds"],
  drain: ["Drain", "empties nodes and volumes"],
  rebalance: ["Rebalance", "evens out how full volumes are"],
};

function work({ health }) {
  const heading = h("h2", { id: "work" }, "Repair, rebalance, scrub");
  if (!health) return h("section", { "aria-labelledby": "work" }, heading, h("p.quiet", null, "Only the leader knows, and it does not answer."));
  const waits = health.waiting.filter((row) => row.stripes > 0);
  const busy = waits.length > 0 || health.in_progress > 0;
  const end = health.eta_s === null ? "no end in sight yet" : `done in about ${span(health.eta_s)}`;
  return h(
    "section",
    { "aria-labelledby": "work" },
    heading,
    busy
      ? h("p", null, mark("busy", `${size(health.rate_bytes_per_s)}/s`), `, ${count(health.in_progress, "stripe")} in progress, ${end}`)
      : health.held_back.length === 0 && h("p", null, mark("good", "Nothing waits"), " to be repaired or moved"),
    waits.length > 0 &&
      h(
        "ul.facts",
        null,
        waits.map((row) =>
          h("li", null, h("b", null, CAUSES[row.cause]?.[0] ?? row.cause), ` ${size(row.shard_bytes)} in ${count(row.stripes, "stripe")} `, h("span.quiet", null, CAUSES[row.cause]?.[1] ?? "")),
        ),
      ),
    health.held_back.map((why) => h("p", null, mark("watch", "Held back"), ` ${why}`)),
    health.quarantined_total > 0 &&
      h("details", null, h("summary", null, mark("bad", `${count(health.quarantined_total, "stripe")} quarantined`)), h("ul.facts", null, health.quarantined.map((it) => h("li", null, `${it.reason}, since `, time(it.since))))),
    scrubbing(health.volumes),
    health.done_stripes > 0 &&
      h("p.quiet", null, `Since ${health.leader} leads: ${size(health.done_bytes)} written in ${count(health.done_stripes, "stripe")}, ${size(health.wan_bytes)} between sites`),
  );
}

/** Shards verified when last looked, and when a pass at full speed was first seen; by volume. */
const watched = new Map();

function scrubbing(volumes) {
  const now = Date.now();
  let rate = 0;
  let left = 0;
  for (const { id, scrub } of volumes) {
    const before = watched.get(id) ?? { verified: scrub.verified, at: now, rate: 0 };
    const seconds = (now - before.at) / 1000;
    const next = seconds >= 2 ? { verified: scrub.verified, at: now, rate: Math.max(scrub.verified - before.verified, 0) / seconds } : before;
    next.begun = scrub.hurried ? (before.begun ?? scrub.verified) : undefined;
    watched.set(id, next);
    rate += next.rate;
    if (scrub.hurried) left += Math.max(scrub.histogram.reduce((sum, part) => sum + part, 0) - (scrub.verified - next.begun), 0);
  }
  const oldest = volumes.map((volume) => volume.scrub.oldest).filter(Boolean).sort()[0];
  const damaged = volumes.reduce((sum, volume) => sum + volume.scrub.damaged, 0);
  const speed = rate >= 1 ? `, ${count(Math.round(rate), "shard")} per second` : "";
  const end = left > 0 && rate >= 1 ? `, done in at most ${span(left / rate)}` : "";
  return h(
    "p",
    null,
    damaged > 0 ? mark("watch", `${count(damaged, "damaged shard")} found by scrub`) : mark("good", "Scrub found no damage"),
    oldest ? [`, everything verified since `, time(oldest)] : "",
    speed,
    end,
  );
}

const lossLinks = {
  site: (name) => `#/what-if?site=${encodeURIComponent(name)}`,
  node: (name) => `#/what-if?node=${encodeURIComponent(name)}`,
  volume: (id) => `#/what-if?volume=${id}`,
};

/** Every site with its nodes and their volumes. `link` makes what is chosen by a click; with `chosen`, things are switched. */
export function sites(status, link, chosen) {
  const known = new Map((status.health?.volumes ?? []).map((volume) => [volume.id, volume]));
  const bySite = groups(status.nodes, (node) => node.site ?? "");
  const newest = Math.max(...status.nodes.map((node) => node.applied ?? 0));
  const versions = new Set(status.nodes.map((node) => node.version).filter(Boolean));
  const pick = (kind, name, label, ...content) =>
    h(
      `${chosen ? "button" : "a"}.pick`,
      chosen
        ? { "aria-pressed": String(chosen[kind].includes(name)), "data-go": link[kind](name), "aria-label": `Lose ${label}` }
        : { href: link[kind](name), title: `What if ${label} were lost?` },
      content,
    );
  const volumeOf = (node, volume) => {
    const [weight, word] = volumeState({ ...volume, state: known.get(volume.id)?.state === "fenced" ? "fenced" : volume.state });
    const full = percent(volume.used_bytes, volume.capacity_bytes);
    return h(
      "li",
      null,
      pick(
        "volume",
        volume.id,
        `volume ${volume.id.slice(0, 8)} of ${node.name}`,
        mark(weight, h("code", null, volume.id.slice(0, 8))),
        weight !== "good" && h("span.word", null, word),
        h("span.fill", { "aria-hidden": "true" }, h("i", { style: { width: `${Math.min((volume.used_bytes / volume.capacity_bytes) * 100, 100)}%` } })),
        h("span.num", null, full, h("span.sr", null, " full")),
      ),
      h("span.quiet.num", null, `${size(volume.free_bytes)} free`),
      volume.reason && h("span.quiet", null, volume.reason),
    );
  };
  const nodeOf = (node) => {
    const [weight, word] = nodeState(node);
    const behind = node.applied === null ? 0 : newest - node.applied;
    // A node that is away says nothing; the leader still knows its volumes.
    const volumes = node.volumes.length
      ? node.volumes
      : [...known.values()].filter((volume) => volume.node === node.name).map((volume) => ({ ...volume, state: node.state === "away" ? "away" : volume.state }));
    const notes = [
      node.role === "none" ? null : node.role,
      versions.size > 1 && node.version && `version ${node.version}`,
      behind > 1000 && `${count(behind, "entry").replace("entrys", "entries")} behind`,
      node.address,
    ];
    return h(
      `li.node${chosen?.node.includes(node.name) ? ".lost" : ""}`,
      null,
      h("p", null, pick("node", node.name ?? node.address, `node ${node.name}`, mark(weight, h("b", null, node.name ?? node.address))), h("span.word", null, word), h("span.quiet", null, notes.filter(Boolean).join(" · "))),
      node.reason && h("p.quiet", null, node.reason),
      h("ul.volumes", null, volumes.map((volume) => volumeOf(node, volume))),
    );
  };
  return h(
    "div.sites",
    null,
    [...bySite].sort(([one], [other]) => one.localeCompare(other)).map(([site, nodes]) => {
      const gone = nodes.filter((node) => node.state === "away").length;
      const volumes = nodes.flatMap((node) => node.volumes);
      const sum = (part) => volumes.reduce((total, volume) => total + volume[part], 0);
      const weight = gone === 0 ? "good" : gone === nodes.length ? "bad" : "watch";
      const word = gone === 0 ? null : gone === nodes.length ? "away" : `${gone} of ${nodes.length} away`;
      return h(
        `section.site${chosen?.site.includes(site) ? ".lost" : ""}`,
        { "aria-label": `Site ${site}` },
        h("h3", null, pick("site", site, `site ${site}`, mark(weight, `Site ${site}`)), word && h("span.word", null, word), volumes.length > 0 && h("span.quiet.num", null, `${size(sum("used_bytes"))} of ${size(sum("capacity_bytes"))}`)),
        h("ul.nodes", null, nodes.sort((one, other) => (one.name ?? "").localeCompare(other.name ?? "")).map(nodeOf)),
      );
    }),
  );
}

export function eventList(events, since) {
  if (!events.length) return h("p.quiet", null, "Nothing has changed since ", time(since), ", when this node started.");
  return h("ol.events", null, events.map((it) => h("li", null, time(it.time), mark(it.weight, it.text))));
}

export function eventPage([log]) {
  return [
    h("h1", null, "Events"),
    h("p.quiet", null, "What this node saw change since it started, ", time(log.since), ", newest first. Other nodes tell their own; the log keeps more."),
    eventList(log.events, log.since),
  ];
}
