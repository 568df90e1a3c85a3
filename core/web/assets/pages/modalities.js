// The modalities and other peers, and the callers that the gateways have refused.

import { account, can } from "../account.js";
import { renderAction } from "../dialog.js";
import { h } from "../dom.js";
import { fetchReport } from "../http.js";
import { headingOf, renderPage, renderRows, renderValue } from "../table.js";
import { statusBadge } from "../words.js";

const STATES = {
  ok: ["good", "OK"],
  idle: ["plain", "Idle"],
  error: ["watch", "Error"],
  failing: ["bad", "Failing"],
  unknown: ["bad", "Unknown caller"],
};
const OPERATIONS = [
  ["store", "Store images"],
  ["commit", "Request storage commitment"],
  ["query", "Query"],
  ["retrieve", "Retrieve"],
  ["reject", "Send rejection notes"],
  ["supersede", "Replace its own images"],
  ["update", "Update patients with HL7"],
  ["merge", "Merge patients with HL7"],
];
const BASIC_SETTINGS = ["allow", "source_addresses", "address"];

/** Replaces the command that a gateway suggests, because this page has buttons for it. */
const describeFailure = ({ detail }) =>
  detail.replace(/run `pacsvault gateway peer (add|set) .*/, (_, verb) => `select ${verb === "add" ? "Add" : "Edit"}`).replace(/ with `pacsvault .*/, "");

/** Describes the form for a peer. `fields` come from the server. Only changed values are submitted. */
function edit(fields, { name, settings }, isNew) {
  const initial = (field) => (isNew ? field.default : settings[field.name]);
  const toField = (field) => {
    const value = settings[field.name] ?? initial(field);
    const common = { name: field.name, label: headingOf(field.name), advanced: !BASIC_SETTINGS.includes(field.name) };
    const hint = field.description.replaceAll("`", "");
    if (field.name === "allow") return { ...common, type: "checkboxes", options: OPERATIONS, value };
    if (field.kind === "boolean") return { ...common, type: "checkbox", value, hint };
    return { ...common, type: field.name === "tls_ca" ? "textarea" : "text", value: String(value ?? ""), hint };
  };
  const toBody = ({ ae_title: aeTitle = name, ...values }) => {
    const changed = fields.filter((field) => String(values[field.name]) !== String(initial(field) ?? "").trim());
    const entries = changed.map((field) => [field.name, String(values[field.name]) || null]);
    return { operation: isNew ? "add" : "set", name: aeTitle, settings: Object.fromEntries(entries) };
  };
  const nameField = { name: "ae_title", label: "AE title", value: name, required: true };
  return {
    title: isNew ? "Add a modality" : `Edit ${name}`,
    path: "/api/peers",
    fields: [...(isNew ? [nameField] : []), ...fields.map(toField)],
    toBody,
  };
}

function add(fields, name, address) {
  const settings = { allow: ["store"], source_addresses: address, tenant: account.tenant };
  return edit(fields, { name, settings }, true);
}

function renderActions(fields, system) {
  const { name } = system;
  if (system.unknown_address !== null) {
    return can("configure") && renderAction("Add", () => add(fields, name, system.unknown_address));
  }
  return h(
    "span.buttons",
    null,
    system.settings.address && renderAction("Echo", () => ({ path: "/api/peers/echo", body: { name } })),
    can("configure") && [
      renderAction("Edit", () => edit(fields, system, false)),
      renderAction("Remove", () => ({ path: "/api/peers", body: { operation: "remove", name }, nextHash: "#/modalities" })),
    ],
  );
}

export const MODALITIES_PAGE = {
  title: "Modalities",
  needs: ["peers"],
  refreshSeconds: 10,
  load: (query) => [fetchReport(`/api/peers?${query}`)],
  render([page], query) {
    const columns = [
      ["AE title", ({ name }) => name && h("a", { href: `#/modalities?${new URLSearchParams({ name })}` }, name)],
      ["State", ({ state }) => statusBadge(...STATES[state])],
      ["Operations", ({ settings }) => renderValue("allow", settings.allow)],
      ["Connects from", (system) => renderValue("source", system.unknown_address ?? system.settings.source_addresses)],
      ["Receives at", ({ settings }) => renderValue("address", settings.address)],
      ["Last success", (system) => renderValue("time", system.last_success?.time)],
      ["Last failure", ({ failures: [last] }) => (last ? [renderValue("time", last.time), `: ${describeFailure(last)}`] : "–")],
      ["Action", (system) => renderActions(page.fields, system)],
    ];
    const failures = query.has("name") ? (page.rows ?? []).flatMap((system) => system.failures) : [];
    return [
      h(
        "div.heading",
        null,
        h("h1", null, "Modalities"),
        page.fields && can("configure") && renderAction("Add a modality", () => add(page.fields)),
      ),
      page.silent_gateways?.map((name) => h("p", null, statusBadge("watch", `Gateway ${name} has not responded`))),
      renderPage(page, columns, "No modality is configured, and none has called."),
      failures.length > 0 && [
        h("h2", null, "Recent failures"),
        renderRows(["time", "gateway", "operation", "count", ["Detail", describeFailure]], failures),
      ],
      h("p.quiet", null, "The gateways report what they have observed since they started."),
    ];
  },
};
