// The dialog of every change: a form, the server's plan, and the result.
//
// Invariant: a change is confirmed only with the digest of the plan that is on screen.

import { account } from "./account.js";
import { byId, h, render } from "./dom.js";
import { post } from "./http.js";
import { renderRows } from "./table.js";
import { statusBadge } from "./words.js";

/** The statuses of a response that contains a plan. The first means that it has changed. */
const PLAN_CHANGED = 412;
const PLAN_REQUIRED = 428;

const dialog = byId("dialog");
/** The state of the open dialog, or null. */
let current = null;

/** Renders a button that opens the dialog. `describe` returns the argument of `openDialog`. */
export const renderAction = (label, describe) =>
  h("button", { type: "button", onClick: () => openDialog({ title: label, ...describe() }) }, label);

/**
 * Opens the dialog for a change, which has a `title` and a `path`.
 *
 * The request consists of `body` and the values of the `fields`, which `toBody` can convert. A field has
 * a `name` and a `label`, and optionally a `type`, `value`, `hint`, `options`, `required` and `advanced`.
 * `onConfirmed` receives the request and the result, which is then not shown. `nextHash` is the page to show
 * afterward, and `follow` is a link for the result.
 */
function openDialog(change) {
  current = { change: { fields: [], toBody: (values) => values, ...change } };
  render(null, dialog);
  update(current, {});
  dialog.showModal();
  if (!change.fields?.length) submit(current);
}

export const closeDialog = () => dialog.close();

dialog.addEventListener("close", () => {
  // The event is asynchronous, so another change may already have opened the dialog.
  if (dialog.open) return;
  const { change, result } = current;
  current = null;
  render(null, dialog);
  if (result && change.nextHash) location.hash = change.nextHash;
  if (result) dispatchEvent(new Event("changed"));
});
dialog.addEventListener("cancel", (event) => current.isBusy && event.preventDefault());

function readFields(fields) {
  const data = new FormData(dialog.querySelector("form"));
  const read = ({ name, type }) => {
    if (type === "checkbox") return data.has(name);
    return type === "checkboxes" ? data.getAll(name) : data.get(name).trim();
  };
  return Object.fromEntries(fields.map((field) => [field.name, read(field)]));
}

async function submit(state) {
  const { change, plan } = state;
  const body = { ...change.body, ...change.toBody(readFields(change.fields)) };
  update(state, { isBusy: true, error: null });
  try {
    const result = await post(change.path, body, plan && { "If-Match": `"${plan.digest}${plan.needs_override ? "-override" : ""}"` });
    if (!change.onConfirmed) return update(state, { isBusy: false, plan: null, result });
    closeDialog();
    change.onConfirmed(body, result);
  } catch (error) {
    if (![PLAN_CHANGED, PLAN_REQUIRED].includes(error.status)) return update(state, { isBusy: false, error });
    if (error.status === PLAN_CHANGED) error.body.warnings.unshift("the plan has changed; check it again");
    update(state, { isBusy: false, plan: error.body });
  }
}

function update(state, changes) {
  if (state !== current) return;
  Object.assign(state, changes);
  render(renderDialog(state), dialog);
  // The focus must not rest on the button that confirms, or a repeated key press would skip the plan.
  if (changes.plan || changes.result) byId("dialog-title").focus();
}

function renderDialog(state) {
  const { change, plan, result, error, isBusy } = state;
  const onSubmit = (event) => {
    event.preventDefault();
    if (!isBusy) submit(state);
  };
  const advanced = change.fields.filter((field) => field.advanced);
  return h(
    "form.fields",
    { onSubmit, "aria-busy": Boolean(isBusy) },
    h("h2", { id: "dialog-title", tabindex: -1 }, change.title),
    h(
      "div.fields",
      { hidden: Boolean(plan || result) || !change.fields.length },
      change.intro && h("p.quiet", null, change.intro),
      change.fields.filter((field) => !field.advanced).map(renderField),
      advanced.length > 0 &&
        h("details", null, h("summary", null, "More settings"), h("div.fields", null, advanced.map(renderField))),
    ),
    plan && renderPlan(plan),
    plan?.needs_override &&
      h("label.check", null, h("input", { id: "override", type: "checkbox", required: true }), "I have checked that the images show this patient"),
    result && renderResult(result, change.follow),
    error && renderError(error),
    h(
      "p.buttons",
      null,
      h("button", { type: "button", id: "dismiss", disabled: isBusy, onClick: closeDialog }, result ? "Close" : "Cancel"),
      plan &&
        change.fields.length > 0 &&
        h("button", { type: "button", onClick: () => update(state, { plan: null, error: null }) }, "Back"),
      plan && h("button.main", { id: "confirm" }, "Confirm"),
      !plan && !result && h("button.main", { id: "continue" }, "Continue"),
      isBusy && statusBadge("busy", "Working…"),
    ),
  );
}

function renderField({ name, label, type = "text", value, hint, options, required }) {
  const note = hint && h("small.quiet", null, hint);
  if (type === "checkbox") {
    return h("label.check", null, h("input", { name, type, defaultChecked: value }), label, note);
  }
  if (type === "checkboxes") {
    const renderOption = ([option, text]) =>
      h("label.check", null, h("input", { name, type: "checkbox", value: option, defaultChecked: value.includes(option) }), text);
    return h("fieldset", null, h("legend", null, label), options.map(renderOption));
  }
  const control = options
    ? h("select", { name, required }, options.map(([option, text]) => h("option", { value: option, defaultSelected: option === value }, text)))
    : h(type === "textarea" ? type : "input", { name, required, defaultValue: value, autocomplete: "off", ...(type !== "textarea" && { type }) });
  return h("label", null, label, control, note);
}

const renderDetails = (details) =>
  details?.length > 0 && h("ul.facts", null, details.map((line) => h("li", null, line)));

function renderPlan({ summary, columns, rows, details, warnings }) {
  return h(
    "div.fields",
    { id: "plan" },
    h("p", null, summary),
    rows.length > 0 && renderRows(columns, rows),
    renderDetails(details),
    warnings.map((warning) => h("p", null, statusBadge("watch", `Warning: ${warning}.`))),
  );
}

function renderResult({ message, details, link, code }, follow) {
  const renderCopyable = (label, value) => value && h("label", null, label, h("input", { readonly: true, value }));
  return h(
    "div.fields",
    { id: "result", role: "status" },
    h("p", null, message, " ", follow && h("a", { href: follow }, "Follow the job")),
    renderDetails(details),
    renderCopyable("Link", link),
    renderCopyable("Access code (send it separately)", code),
  );
}

function renderError(error) {
  const stepUp = h("a", { id: "step-up", href: "/sign-in/oidc?mfa", target: "_blank" }, "Verify your identity");
  if (error.needsMfa && !account.has_provider) {
    error = { message: "This change needs the sign-in link of an operator whose grant allows it without multi-factor authentication." };
  }
  const content = error.needsMfa
    ? ["This change needs a personal account and recent multi-factor authentication. ", stepUp, ", and then confirm again."]
    : error.message;
  return h("p.trouble", { id: "dialog-error", role: "alert" }, content);
}
