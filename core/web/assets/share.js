// The entry point of the page that shows a shared study. The share secret is in the URL fragment, which
// browsers do not send to servers.

import { byId } from "./dom.js";
import { authentication, fetchJson, send } from "./http.js";
import { beginStudy, closeStudy, showStudy } from "./viewer/study.js";
import { formatBytes } from "./words.js";

/** The interval at which an open page checks whether the share has expired or been revoked. */
const POLL_INTERVAL_MS = 10_000;

function showError(error) {
  byId("note").textContent = `Cannot open the study. ${error.message}`;
  byId("note").classList.add("trouble");
}

function renderShare(secret, { by: sharedBy, until, download, uid, bytes, series }) {
  const expiry = new Date(until).toLocaleString(undefined, {
    dateStyle: "long",
    timeStyle: "short",
  });
  byId("terms").textContent =
    `Shared by ${sharedBy.replace(/^\w+\//, "")}. Available until ${expiry}. All access is logged.`;
  byId("secret").value = secret;
  byId("save").textContent = `Download (ZIP, ${formatBytes(bytes)})`;
  byId("download").hidden = !download;
  byId("note").textContent = "";
  byId("asking").hidden = true;
  const source = {
    path: `/share/studies/${uid}`,
    keywordsUrl: "/share/keywords",
    canDownload: download,
  };
  const seriesList = series.map((entry) => ({
    uid: entry.uid,
    attributes: entry.attributes,
    instanceCount: entry.images,
  }));
  beginStudy();
  showStudy(source, seriesList, seriesList[0].attributes);
}

function redirectToClosedPage() {
  closeStudy();
  location.replace("/share/closed");
}

async function openShare(secret, onUnauthorized) {
  authentication.headers = { Authorization: `Bearer ${encodeURIComponent(secret)}` };
  authentication.onUnauthorized = onUnauthorized;
  const share = await fetchJson("/share/study");
  if (location.hash.slice(1) !== linkSecret) return;
  authentication.onUnauthorized = redirectToClosedPage;
  setInterval(() => send("/share/state", "*/*").catch(() => {}), POLL_INTERVAL_MS);
  renderShare(secret, share);
}

// Another link differs only in its fragment, so the browser does not load the page again.
addEventListener("hashchange", () => {
  closeStudy();
  location.reload();
});

// If the link requires an access code, the code is appended to the fragment to form the full secret.
const linkSecret = location.hash.slice(1);
if (linkSecret.endsWith("-code")) {
  byId("note").textContent = "";
  byId("asking").hidden = false;
  byId("code").focus();
  byId("asking").addEventListener("submit", (event) => {
    event.preventDefault();
    byId("wrong").hidden = true;
    openShare(linkSecret + byId("code").value.replace(/\D/g, ""), () => {
      byId("wrong").hidden = false;
    }).catch((error) => byId("wrong").hidden && showError(error));
  });
} else {
  openShare(linkSecret, redirectToClosedPage).catch(showError);
}
