// Selects the page from the URL, and refreshes it every few seconds while it is visible.

import { renderBucketsPage } from "./buckets.js";
import { h, patchChildren } from "./dom.js";
import { renderStaleBanner } from "./health.js";
import { renderOverviewPage } from "./overview.js";
import { buildApiQuery, renderStudyPage } from "./study.js";
import { renderTopologyPage } from "./topology.js";
import { renderWhatIfPage } from "./what-if.js";
import { renderTime } from "./words.js";

const main = document.getElementById("main");
const errorBanner = document.getElementById("trouble");

async function fetchJson(path) {
  const response = await fetch(path, { headers: { accept: "application/json" } });
  const body = await response.json();
  if (
    body.error?.code === "PV-CONSOLE-ACCESS-DENIED" ||
    (response.status === 403 && path === "/api/status")
  )
    location.reload();
  if (response.ok) return body;
  // A rejected request is shown on its page. A temporary failure is retried.
  if (response.status < 500) return { refused: body.error.message };
  throw new Error(`${body.error.message} [${body.error.code}]`);
}

const loadStatus = async () => {
  const body = await fetchJson("/api/status");
  const { node, time: servedAt, sign_in_required: signInRequired } = body.served_by;
  patchChildren(
    document.getElementById("status-line"),
    h("p", null, "Served by ", h("b", null, node), ", updated ", renderTime(servedAt)),
  );
  document.getElementById("sign-out").hidden = !signInRequired;
  return body;
};

/** Defines the data loader, renderer and refresh interval (in seconds) of each page. An interval of 0 disables automatic refresh. */
const PAGES = {
  "/": {
    title: "Overview",
    refreshSeconds: 3,
    load: () => [loadStatus(), fetchJson("/api/capacity")],
    render: renderOverviewPage,
  },
  "/topology": {
    title: "Topology",
    refreshSeconds: 3,
    load: () => [loadStatus()],
    render: renderTopologyPage,
  },
  "/what-if": {
    title: "Failure simulation",
    refreshSeconds: 10,
    load: (query) => [loadStatus(), String(query) && fetchJson(`/api/what-if?${query}`)],
    render: renderWhatIfPage,
  },
  "/buckets": {
    title: "Buckets",
    refreshSeconds: 0,
    load: (query) => [fetchJson(`/api/buckets?${buildApiQuery(query)}`), loadStatus()],
    render: renderBucketsPage,
  },
  "/study": {
    title: "Study",
    refreshSeconds: 0,
    load: (query) => [
      query.get("study") && fetchJson(`/api/study?${buildApiQuery(query)}`),
      query.get("study") &&
        (query.get("instance") || query.get("write_id")) &&
        fetchJson(`/api/object?${buildApiQuery(query, "series", "instance", "write_id")}`),
      loadStatus(),
    ],
    render: renderStudyPage,
  },
};

/** The delay in seconds before a failed request is retried. */
const RETRY_DELAY_SECONDS = 3;
/** The age in seconds at which a health report is out of date, for example because a request hangs. */
const REPORT_AGE_MAX_SECONDS = 15;

let latestRefreshId = 0;
let refreshTimer;
let staleTimer;

/** Withdraws the health that the page shows, because an old report is no evidence of health. */
function markHealthStale() {
  const banner = document.getElementById("health");
  if (!banner) return;
  banner.replaceWith(renderStaleBanner());
  main.classList.add("stale");
}

async function refreshPage() {
  clearTimeout(refreshTimer);
  const refreshId = ++latestRefreshId;
  const [path, search] = location.hash.slice(1).split("?");
  const page = PAGES[path] ?? PAGES["/"];
  const query = new URLSearchParams(search);
  document.title = `${page.title} · pacsvault`;
  for (const link of document.querySelectorAll("nav a")) {
    if (PAGES[link.hash.slice(1)] === page) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  main.setAttribute("aria-busy", "true");
  let delaySeconds = page.refreshSeconds;
  try {
    const responses = await Promise.all(page.load(query));
    // Discard the responses if a newer refresh has started.
    if (refreshId !== latestRefreshId) return;
    patchChildren(main, h("main", null, page.render(responses, query)));
    errorBanner.hidden = true;
    main.classList.remove("stale");
    clearTimeout(staleTimer);
    staleTimer = setTimeout(markHealthStale, REPORT_AGE_MAX_SECONDS * 1000);
  } catch (error) {
    if (refreshId !== latestRefreshId) return;
    markHealthStale();
    errorBanner.hidden = false;
    errorBanner.textContent =
      error instanceof TypeError
        ? "Cannot reach this node. The page may be out of date. Retrying…"
        : error.message;
    delaySeconds = RETRY_DELAY_SECONDS;
  }
  main.removeAttribute("aria-busy");
  if (delaySeconds && !document.hidden) refreshTimer = setTimeout(refreshPage, delaySeconds * 1000);
}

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
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});
document.addEventListener("visibilitychange", () => document.hidden || refreshPage());
addEventListener("hashchange", refreshPage);
refreshPage();
