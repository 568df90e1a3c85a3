// The signed-in user, and the session.

import { fetchJson } from "./http.js";

const REFRESH_DELAY_SECONDS_MIN = 5;
const SESSION_PATH = "/sign-in/session";
const SESSION_CHECK_INTERVAL_MS = 5_000;
const INPUT_REPORT_INTERVAL_MS = 60_000;

/** The response of `/api/account`. Its `allowed` only selects what to offer; the cluster decides. */
export const account = { allowed: [] };

let refreshTimer;

/** Returns whether the user has one of the permissions. */
export const can = (...names) => names.some((name) => account.allowed.includes(name));

/** Loads the account, and arranges for the user's token to be refreshed before it expires. */
export async function loadAccount() {
  const latest = await fetchJson("/api/account");
  // Another user has signed in on another tab.
  if (account.subject && account.subject !== latest.subject) location.reload();
  Object.assign(account, latest);
  scheduleRefresh(latest.refresh_within_s);
}

function scheduleRefresh(lifetimeSeconds) {
  clearTimeout(refreshTimer);
  if (lifetimeSeconds === null) return;
  const delaySeconds = Math.max(lifetimeSeconds / 2, REFRESH_DELAY_SECONDS_MIN);
  refreshTimer = setTimeout(async () => {
    const response = await fetch("/sign-in/refresh", { method: "POST" }).catch(() => null);
    if (response?.ok) loadAccount().catch(() => scheduleRefresh(delaySeconds));
    else if (response?.status !== 401) scheduleRefresh(delaySeconds);
  }, delaySeconds * 1000);
}

/**
 * Reports the user's input, which alone keeps a session alive. Calls `onEnded` when the session has ended,
 * also in another tab or while the server is unreachable.
 */
export function watchSession(onEnded) {
  let endsAt = Infinity;
  let reportedAt = 0;
  const request = (method) => fetch(SESSION_PATH, { method, signal: AbortSignal.timeout(SESSION_CHECK_INTERVAL_MS) });
  const check = async () => {
    const session = await request("GET").then((response) => response.json()).catch(() => ({}));
    if (session.ends_within_s) endsAt = Date.now() + session.ends_within_s * 1000;
    // A page with anonymous access has never had a session.
    else if (session.ends_within_s === null && endsAt !== Infinity) endsAt = 0;
    if (Date.now() >= endsAt) onEnded();
  };
  const reportInput = () => {
    if (Date.now() - reportedAt < INPUT_REPORT_INTERVAL_MS) return;
    reportedAt = Date.now();
    request("POST").catch(() => (reportedAt = 0));
  };
  for (const type of ["pointerdown", "keydown", "wheel"]) addEventListener(type, reportInput, { capture: true, passive: true });
  document.addEventListener("visibilitychange", () => document.hidden || check().then(loadAccount).catch(() => {}));
  setInterval(check, SESSION_CHECK_INTERVAL_MS);
  // The user has just opened this page.
  reportInput();
  check();
}
