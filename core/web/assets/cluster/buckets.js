// Renders a tenant's buckets, their versioning and Object Lock settings, and its S3 access keys.

import { h } from "../dom.js";
import { formatCount, statusBadge, formatBytes } from "../words.js";

export function renderBucketsPage([response], query) {
  return [
    h("h1", null, "Buckets"),
    h(
      "form.search",
      { "data-form": "#/buckets", role: "search" },
      h(
        "label",
        null,
        "Tenant",
        h("input", {
          name: "tenant",
          value: query.get("tenant") ?? "main",
          required: true,
          spellcheck: false,
          autocomplete: "off",
        }),
      ),
      h("button.main", null, "Show"),
    ),
    response.refused
      ? h("p", { role: "alert" }, statusBadge("watch", response.refused))
      : [renderBucketTable(response), renderAccessKeys(response.access_keys)],
  ];
}

const renderHint = (message, command) => h("p.quiet", null, message, " ", h("code", null, command));

/** The first cell of each row is its header. The columns in `numericColumns` are right-aligned. */
function renderTable(label, headers, rows, numericColumns = []) {
  const columnClass = (column) => (numericColumns.includes(column) ? ".num" : "");
  const renderRow = ([name, ...cells]) =>
    h(
      "tr",
      null,
      h("th", { scope: "row" }, h("b", null, name)),
      cells.map((cell, column) => h(`td${columnClass(column + 1)}`, null, cell)),
    );
  const head = h(
    "thead",
    null,
    h(
      "tr",
      null,
      headers.map((name, column) => h(`th${columnClass(column)}`, { scope: "col" }, name)),
    ),
  );
  return h(
    "div.wide-table",
    { tabindex: "0", role: "region", "aria-label": label },
    h("table", null, head, h("tbody", null, rows.map(renderRow))),
  );
}

function renderBucketTable({ buckets, truncated }) {
  if (!buckets.length)
    return renderHint(
      "This tenant has no buckets. Create one with any S3 client, for example",
      "aws s3 mb s3://NAME",
    );
  const renderRow = (bucket) => [
    bucket.bucket,
    statusBadge(
      { enabled: "good", suspended: "watch" }[bucket.versioning] ?? "plain",
      bucket.versioning,
    ),
    bucket.lock ? statusBadge("good", bucket.lock) : statusBadge("plain", "off"),
    bucket.objects.toLocaleString("en"),
    formatBytes(bucket.size_bytes),
    bucket.settings.join(", "),
  ];
  return h(
    "section",
    null,
    renderTable(
      "Buckets",
      ["Bucket", "Versioning", "Object Lock", "Objects", "Size", "Settings"],
      buckets.map(renderRow),
      [3, 4],
    ),
    h(
      "p.quiet",
      null,
      "Totals cover current versions, including delete markers and the parts of incomplete multipart uploads.",
    ),
    truncated &&
      renderHint(
        `Showing the first ${formatCount(buckets.length, "bucket")}. To list all buckets, run`,
        "pacsvault object bucket list",
      ),
  );
}

function renderAccessKeys(keys) {
  const renderGrant = (grant) =>
    h("div", null, h("code", null, grant.bucket), ` ${grant.roles.join(", ")}`);
  const renderRow = (key) => [
    key.name,
    h("code", null, key.access_key_id),
    key.blocked ? statusBadge("bad", "blocked") : key.grants.map(renderGrant),
  ];
  const renderBody = () => {
    if (!keys)
      return renderHint(
        "Only cluster operators and auditors can view access keys. Sign in with one of these roles, or run",
        "pacsvault access key list",
      );
    if (!keys.length)
      return renderHint(
        "This tenant has no access keys, so S3 clients cannot connect. To create one, run",
        "pacsvault access key create NAME",
      );
    return renderTable(
      "Access keys",
      ["Name", "Access key ID", "Buckets and roles"],
      keys.map(renderRow),
    );
  };
  return h(
    "section",
    { "aria-labelledby": "access-keys" },
    h("h2", { id: "access-keys" }, "Access keys"),
    renderBody(),
  );
}
