// The buckets of one tenant with their versioning and lock, and the key pairs that reach them over S3.

import { h } from "./dom.js";
import { count, mark, size } from "./words.js";

export function buckets([found], query) {
  return [
    h("h1", null, "Buckets"),
    h(
      "form.search",
      { "data-form": "#/buckets", role: "search" },
      h("label", null, "Tenant", h("input", { name: "tenant", value: query.get("tenant") ?? "main", required: true, spellcheck: "false", autocomplete: "off" })),
      h("button.main", null, "Show"),
    ),
    found.refused ? h("p", { role: "alert" }, mark("watch", found.refused)) : [stored(found), keyPairs(found.key_pairs)],
  ];
}

const hint = (words, command) => h("p.quiet", null, words, " ", h("code", null, command));

/** The first cell of a row names it; the columns in `numbers` are set right. */
function table(label, heads, rows, numbers = []) {
  const kind = (at) => (numbers.includes(at) ? ".num" : "");
  const row = ([name, ...cells]) => h("tr", null, h("th", { scope: "row" }, h("b", null, name)), cells.map((cell, at) => h(`td${kind(at + 1)}`, null, cell)));
  const head = h("thead", null, h("tr", null, heads.map((name, at) => h(`th${kind(at)}`, { scope: "col" }, name))));
  return h("div.wide-table", { tabindex: "0", role: "region", "aria-label": label }, h("table", null, head, h("tbody", null, rows.map(row))));
}

function stored({ buckets: all, more }) {
  if (!all.length) return hint("This tenant has no bucket. Any client of S3 makes one:", "aws s3 mb s3://NAME");
  const row = (it) => [
    it.bucket,
    mark({ enabled: "good", suspended: "watch" }[it.versioning] ?? "plain", it.versioning),
    it.lock ? mark("good", it.lock) : mark("plain", "off"),
    it.objects.toLocaleString("en"),
    size(it.size_bytes),
    it.settings.join(", "),
  ];
  return h(
    "section",
    null,
    table("Buckets", ["Bucket", "Versioning", "Object Lock", "Objects", "Size", "Settings"], all.map(row), [3, 4]),
    h("p.quiet", null, "The sums are of current versions, with delete markers and the parts of unfinished uploads."),
    more && hint(`These are the first ${count(all.length, "bucket")}. All:`, "pacsvault bucket list"),
  );
}

function keyPairs(all) {
  const grant = (it) => h("div", null, h("code", null, it.bucket), ` ${it.roles.join(", ")}`);
  const row = (it) => [it.name, h("code", null, it.access_key_id), it.revoked ? mark("bad", "revoked") : it.grants.map(grant)];
  const body = () => {
    if (!all) return hint("They are shown to the cluster's operators and auditors. Sign in as one, or run", "pacsvault key-pair list");
    if (!all.length) return hint("There is none, so nobody reaches this tenant over S3:", "pacsvault key-pair create NAME");
    return table("Key pairs", ["Name", "Access key ID", "Buckets and roles"], all.map(row));
  };
  return h("section", { "aria-labelledby": "key-pairs" }, h("h2", { id: "key-pairs" }, "Key pairs"), body());
}
