// Renders the page for one study: its objects, the location of their shards, and their receipts.

import { h } from "../dom.js";
import { formatCount, groupBy, statusBadge, formatBytes, renderDefinition } from "../words.js";

/** Extracts the URL parameters that the API needs. */
export function buildApiQuery(query, ...names) {
  const apiQuery = new URLSearchParams();
  for (const name of ["tenant", "study", ...names])
    if (query.get(name)) apiQuery.set(name, query.get(name).trim());
  if (!apiQuery.get("tenant")) apiQuery.set("tenant", "main");
  return apiQuery;
}

export function renderPlacementPage([response, object, status], query) {
  const tenant = query.get("tenant") ?? "main";
  return [
    h("h1", null, "Placement of a study"),
    h(
      "form.search",
      { "data-form": "#/placement", role: "search" },
      h(
        "label.wide",
        null,
        "Study Instance UID",
        h("input", {
          name: "study",
          value: query.get("study") ?? "",
          required: true,
          spellcheck: false,
          autocomplete: "off",
          inputmode: "decimal",
          placeholder: "1.2.840.…",
        }),
      ),
      h(
        "label",
        null,
        "Tenant",
        h("input", {
          name: "tenant",
          value: tenant,
          required: true,
          spellcheck: false,
          autocomplete: "off",
        }),
      ),
      h("button.main", null, "Look up"),
    ),
    renderSearchResult(response, object, status, query),
  ];
}

function renderSearchResult(response, object, status, query) {
  if (response?.refused) return h("p", { role: "alert" }, statusBadge("watch", response.refused));
  if (response) return renderObjectTable(response, object, status, query);
  return h(
    "p.quiet",
    null,
    "Enter the complete Study Instance UID. Partial matches are not supported. This page shows no patient attributes.",
  );
}

function renderObjectTable(
  { objects, confirmed_by_leader: confirmedByLeader, truncated },
  object,
  status,
  query,
) {
  const totalBytes = objects.reduce((sum, entry) => sum + entry.size_bytes, 0);
  const degradedCount = objects.filter((entry) => entry.degraded).length;
  const seriesCount = new Set(objects.map((entry) => entry.series).filter(Boolean)).size;
  const sites = [...new Set(objects.flatMap((entry) => Object.keys(entry.sites)))].sort();
  return [
    h(
      `div.verdict.${degradedCount ? "watch" : "good"}`,
      null,
      h(
        "p",
        null,
        degradedCount
          ? statusBadge(
              "watch",
              `${degradedCount} of ${formatCount(objects.length, "object")} below the durability target`,
            )
          : statusBadge("good", `All ${objects.length} objects meet their durability target`),
      ),
      h(
        "p.quiet",
        null,
        [
          truncated
            ? `the first ${formatCount(objects.length, "object")}`
            : formatCount(objects.length, "object"),
          seriesCount && `${seriesCount} series`,
          formatBytes(totalBytes),
        ]
          .filter(Boolean)
          .join(" · "),
      ),
      renderPackSummary(objects),
    ),
    !confirmedByLeader &&
      h(
        "p",
        null,
        statusBadge("watch", "No leader"),
        ": this list comes from this node’s copy of the catalog and may omit recent objects.",
      ),
    h(
      "div.wide-table",
      { tabindex: "0", role: "region", "aria-label": "Objects" },
      h(
        "table",
        null,
        h(
          "thead",
          null,
          h(
            "tr",
            null,
            [
              "Object",
              "Size",
              "Packed size",
              "Failures tolerated",
              ...sites.map((site) => `Shards in ${site}`),
            ].map((name, column) =>
              h(`th${column > 0 && column !== 3 ? ".num" : ""}`, { scope: "col" }, name),
            ),
          ),
        ),
        h(
          "tbody",
          null,
          objects.map((entry) => [
            renderObjectRow(entry, object, query, sites),
            isSameObject(entry, object) &&
              h(
                "tr.opened",
                null,
                h("td", { colspan: 4 + sites.length }, renderObjectDetails(object, status, query)),
              ),
          ]),
        ),
      ),
    ),
  ];
}

/** Compares instances by their UIDs, because the members of a pack share its write ID. */
function isSameObject(entry, object) {
  if (!entry.instance) return object?.write_id === entry.write_id;
  return object?.series === entry.series && object?.instance === entry.instance;
}

function isPacked(entry) {
  return entry.packed_bytes !== null;
}

function renderPackSummary(objects) {
  const members = objects.filter(isPacked);
  if (!members.length) return null;
  const packCount = new Set(members.map((entry) => entry.write_id)).size;
  const total = (field) => formatBytes(members.reduce((sum, entry) => sum + entry[field], 0));
  return h(
    "p.quiet",
    null,
    `${formatCount(members.length, "instance")} in ${formatCount(packCount, "pack")}, compressed from ${total("size_bytes")} to ${total("packed_bytes")}. The instances of a pack share its shards.`,
  );
}

function renderObjectRow(entry, object, query, sites) {
  const isExpanded = isSameObject(entry, object);
  const linkQuery = buildApiQuery(query);
  if (!isExpanded)
    for (const label of entry.instance ? ["series", "instance"] : ["write_id"])
      linkQuery.set(label, entry[label]);
  const field = entry.instance ? h("code", null, entry.instance) : `Document, ${entry.media_type}`;
  return h(
    "tr",
    null,
    h(
      "th",
      { scope: "row" },
      h(
        "button.link",
        { "aria-expanded": String(isExpanded), "data-go": `#/placement?${linkQuery}` },
        field,
      ),
      entry.version > 1 && h("span.quiet", null, ` version ${entry.version}`),
    ),
    h("td.num", null, formatBytes(entry.size_bytes)),
    h("td.num", null, isPacked(entry) ? formatBytes(entry.packed_bytes) : "–"),
    h(
      "td",
      null,
      statusBadge(
        !entry.survives.length ? "bad" : entry.degraded ? "watch" : "good",
        entry.survives.join("; ") || "unreadable: too few shards are available",
      ),
    ),
    sites.map((site) => h("td.num", null, entry.sites[site] ?? 0, h("span.sr", null, " shards"))),
  );
}

function renderObjectDetails(object, status, query) {
  const unreachableNodes = new Set(
    status.nodes.filter((node) => node.state === "unreachable").map((node) => node.name),
  );
  const { receipt } = object;
  const [dataShardCount] = object.code.split("+").map(Number);
  const receiptQuery = buildApiQuery(query, "series", "instance");
  return h(
    "div.details",
    null,
    h(
      "section",
      { "aria-label": "Placement" },
      h("h2", null, "Shard placement"),
      h(
        "p.quiet",
        null,
        isPacked(object) &&
          "These are the stripes of the pack that contains the instance. The last one holds the manifest. ",
        `Any ${dataShardCount} of the ${object.placement[0]?.shards.length ?? 0} shards are enough to reconstruct a stripe.`,
      ),
      h(
        "ol.stripes",
        null,
        object.placement.map((stripe, index) =>
          h(
            "li",
            null,
            h("p.quiet", null, `Stripe ${index + 1}, ${formatBytes(stripe.stripe_bytes)}`),
            renderShardPlacement(stripe, dataShardCount, unreachableNodes),
          ),
        ),
      ),
    ),
    h(
      "section",
      { "aria-label": "Receipt" },
      h("h2", null, "Current receipt"),
      h(
        "dl",
        null,
        renderDefinition(
          "Failures tolerated",
          statusBadge(receipt.degraded ? "watch" : "good", receipt.survives.join("; ") || "none"),
        ),
        renderDefinition(
          "Durability target",
          `${receipt.durability_target} (${receipt.profile}, ${receipt.code})`,
        ),
        renderDefinition("Stored at", receipt.time),
        renderDefinition("Size", `${receipt.size_bytes.toLocaleString("en")} bytes`),
        receipt.digest && renderDefinition("BLAKE3", h("code.long", null, receipt.digest)),
        renderDefinition("Raft log", `term ${receipt.term}, index ${receipt.index}`),
        renderDefinition("Signed by", receipt.coordinator),
      ),
      object.instance && receipt.digest
        ? [
            h(
              "p",
              null,
              h(
                "a.button",
                { href: `/api/receipt?${receiptQuery}`, download: true },
                "Download the signed receipt",
              ),
            ),
            h(
              "p.quiet",
              null,
              "To verify it offline, run ",
              h("code", null, "pacsvault object receipt verify FILE --ca ca.pem"),
            ),
          ]
        : h(
            "p.quiet",
            null,
            "To download the signed receipt, run ",
            h("code", null, "pacsvault object receipt get"),
          ),
    ),
  );
}

/** Renders shards by site. Data shards are filled, parity shards outlined and missing shards crossed out. Shards on unreachable nodes are labeled. */
function renderShardPlacement({ shards }, dataShardCount, unreachableNodes) {
  const bySite = [...groupBy(shards, (shard) => shard.site ?? "unknown")].sort(([left], [right]) =>
    left.localeCompare(right),
  );
  return h(
    "ul.places",
    null,
    bySite.map(([site, siteShards]) =>
      h(
        "li",
        null,
        h("b", null, `Site ${site}`),
        siteShards.map((shard) => {
          const kind = shard.shard < dataShardCount ? "data" : "parity";
          return h(
            `span.shard.${shard.persisted ? kind : "missing"}`,
            { title: `${kind} shard ${shard.shard} on volume ${shard.volume}` },
            h("i", null, shard.shard),
            `${shard.node ?? "unknown"}`,
            shard.persisted ? unreachableNodes.has(shard.node) && " (unreachable)" : " missing",
            h("span.sr", null, ` ${kind}`),
          );
        }),
      ),
    ),
  );
}
