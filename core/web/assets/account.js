// The signed-in user, and the session.

import { fetchJson } from "./http.js";

const REFRESH_DELAY_SECONDS_MIN = 5;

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
