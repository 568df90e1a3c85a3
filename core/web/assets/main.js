// Selects the page from the URL fragment, and refreshes it while it is visible.
//
// A page has a `title`. `load` returns its requests, and `render` receives their responses.
// `refreshSeconds` and the permissions that it `needs` are optional. A fragment that does not start with
// a slash belongs to the Studies page, which manages its own elements.

import { account, can, loadAccount, watchSession } from "./account.js";
import { showDevPanel } from "./cluster/dev.js";
import { renderStaleBanner } from "./cluster/health.js";
import { CLUSTER_PAGES } from "./cluster/index.js";
import { closeDialog, renderAction } from "./dialog.js";
import { byId, h, render } from "./dom.js";
import { authentication } from "./http.js";
import { AUDIT_PAGE } from "./pages/audit.js";
import { IMPORT_PAGE } from "./pages/import.js";
import { JOBS_PAGE } from "./pages/jobs.js";
import { isLinkPage, savePendingLink, takePendingLink } from "./pages/link.js";
import { MODALITIES_PAGE } from "./pages/modalities.js";
import { HOLDS_PAGE, TRASH_PAGE } from "./pages/retention.js";
import { REVIEW_PAGE } from "./pages/review.js";
import { hideStudies, showStudies } from "./pages/studies.js";

/** The delay in seconds before a failed request is retried. */
const RETRY_DELAY_SECONDS = 3;
/** The age in seconds at which a health report is out of date, for example because a request hangs. */
const REPORT_AGE_MAX_SECONDS = 15;

const STUDIES_PAGE = { title: "All studies", needs: ["read", "emergency"] };
const VERIFIED_PAGE = {
  title: "Signed in",
  render: () => h("h1", null, "You are signed in. Close this tab, and confirm the change again."),
};
const SECTIONS = {
  Studies: { "": STUDIES_PAGE, "/trash": TRASH_PAGE, "/holds": HOLDS_PAGE },
  Import: { "/import": IMPORT_PAGE },
  Review: { "/review": REVIEW_PAGE },
  Modalities: { "/modalities": MODALITIES_PAGE },
  "Jobs and approvals": { "/jobs": JOBS_PAGE },
  Audit: { "/audit": AUDIT_PAGE },
  Cluster: CLUSTER_PAGES,
};
const PAGES = Object.assign({ "/verified": VERIFIED_PAGE }, ...Object.values(SECTIONS));

const main = byId("main");
let latestRefreshId = 0;
let shownPage;
let refreshTimer;
let staleTimer;

const offeredPaths = (pages) => Object.keys(pages).filter((path) => !pages[path].needs || can(...pages[path].needs));

function currentPath() {
  const path = isLinkPage ? "" : location.hash.slice(1).split("?")[0];
  if (Object.hasOwn(PAGES, path) && path) return path;
  return isLinkPage ? "" : Object.values(SECTIONS).flatMap(offeredPaths)[0];
}

function renderHeader(path) {
  const renderLink = (target, label, isCurrent) =>
    h("a", { href: `/#${target}`, "aria-current": isCurrent ? "page" : null }, label);
  const sections = Object.entries(SECTIONS).filter(([, pages]) => offeredPaths(pages).length);
  const siblings = offeredPaths(sections.find(([, pages]) => path in pages)?.[1] ?? {});
  const userName = account.subject.match(/^user\/(.*)/)?.[1];
  const isAnonymous = account.subject.endsWith("/anonymous");
  const emergency = () => ({
    path: "/api/emergency",
    intro: "You get access to one patient for one hour. Your name and reason are recorded, and operators see a warning.",
    fields: [
      { name: "patient", label: "Patient ID", required: true },
      { name: "reason", label: "Reason", required: true },
    ],
  });
  return [
    h("button.skip", { onClick: () => document.querySelector("main:not([hidden])").focus() }, "Skip to content"),
    h(
      "div.top",
      null,
      h("a.brand", { href: "/" }, h("img", { src: "/assets/icon.svg", alt: "", width: 22, height: 22 }), "pacsvault"),
      h(
        "nav",
        { "aria-label": "Sections" },
        sections.map(([name, pages]) => renderLink(offeredPaths(pages)[0], name, path in pages)),
      ),
      h(
        "form.account",
        { method: "post", action: "/sign-out" },
        h("span.quiet", { id: "who" }, userName ?? account.subject),
        can("emergency") && renderAction("Emergency access", emergency),
        !userName &&
          (account.has_provider || isAnonymous) &&
          h("a", { href: account.has_provider ? "/sign-in/oidc" : "/sign-in", onClick: savePendingLink }, "Sign in"),
        !isAnonymous && h("button", { id: "sign-out" }, "Sign out"),
      ),
    ),
    siblings.length > 1 &&
      h("nav.top", { "aria-label": "Pages" }, siblings.map((other) => renderLink(other, PAGES[other].title, other === path))),
  ];
}

/** Withdraws the health that the page shows, because an old report is no evidence of health. */
function markHealthStale() {
  if (!byId("health")) return;
  render(renderStaleBanner(), byId("stale"));
  main.classList.add("stale");
}

function clearHealthWarning() {
  clearTimeout(staleTimer);
  render(null, byId("stale"));
  main.classList.remove("stale");
}

async function refreshPage() {
  clearTimeout(refreshTimer);
  const refreshId = ++latestRefreshId;
  let delaySeconds;
  // Without a quorum, the account cannot be loaded, and so there is no navigation.
  showDevPanel(location.hash === "#/topology" || (!account.subject && byId("trouble").textContent !== ""));
  try {
    if (!account.subject) await loadAccount();
    // The roles and the destinations may have changed.
    else if (PAGES[currentPath()] !== shownPage) await loadAccount().catch(() => {});
    if (refreshId !== latestRefreshId) return;
    const path = currentPath();
    const page = PAGES[path];
    const query = new URLSearchParams(location.hash.split("?")[1]);
    document.title = `${page.title} · pacsvault`;
    render(renderHeader(path), byId("header"));
    if (page !== shownPage) {
      render(null, main);
      clearHealthWarning();
      byId("trouble").textContent = "";
    }
    shownPage = page;
    main.hidden = page === STUDIES_PAGE;
    if (page === STUDIES_PAGE) return showStudies();
    hideStudies();
    main.setAttribute("aria-busy", "true");
    const responses = await Promise.all(page.load?.(query) ?? []);
    // Discard the responses if a newer refresh has started.
    if (refreshId !== latestRefreshId) return;
    render(page.render(responses, query), main);
    byId("trouble").textContent = "";
    clearHealthWarning();
    staleTimer = setTimeout(markHealthStale, REPORT_AGE_MAX_SECONDS * 1000);
    delaySeconds = page.refreshSeconds;
  } catch (error) {
    if (refreshId !== latestRefreshId) return;
    markHealthStale();
    byId("trouble").textContent = error.message;
    if (!(error.status < 500)) delaySeconds = RETRY_DELAY_SECONDS;
  }
  main.removeAttribute("aria-busy");
  if (delaySeconds && !document.hidden) refreshTimer = setTimeout(refreshPage, delaySeconds * 1000);
}

/** Clears the page, which would otherwise stay visible until the sign-in page has loaded. */
function leave() {
  document.body.hidden = true;
  hideStudies();
  render(null, main);
  location.replace("/");
}

authentication.onUnauthorized = () => {
  savePendingLink();
  leave();
};
watchSession(leave);
document.addEventListener("click", (event) => {
  const button = event.target.closest("[data-go]");
  if (button) location.hash = button.dataset.go;
});
document.addEventListener("submit", (event) => {
  const route = event.target.dataset.form;
  if (!route) return;
  event.preventDefault();
  const nextHash = `${route}?${new URLSearchParams(new FormData(event.target))}`;
  // Repeating a query does not change the URL.
  if (location.hash === nextHash) refreshPage();
  else location.hash = nextHash;
});
document.addEventListener("visibilitychange", () => !document.hidden && shownPage?.refreshSeconds && refreshPage());
addEventListener("changed", () => shownPage !== STUDIES_PAGE && refreshPage());
addEventListener("hashchange", () => {
  if (isLinkPage) return location.reload();
  closeDialog();
  // The previous patient must not remain on screen while the next one is loaded.
  if (currentPath()) hideStudies();
  if (!Object.values(CLUSTER_PAGES).includes(shownPage)) render(null, main);
  refreshPage();
});

const pendingLink = takePendingLink();
if (pendingLink && !isLinkPage && !location.hash) location.replace(pendingLink);
else refreshPage();
