// Renders a shared study. The share secret is in the URL fragment, which browsers do not send to servers.

import {
  Tag,
  byId,
  request,
  formatDate,
  authentication,
  createElement,
  firstValue,
  patientName,
  addSeriesButton,
  stringValue,
  stepFrames,
  openSeries,
} from "./viewer.js";

/** The interval at which an open page checks whether the share has expired or been revoked. */
const POLL_INTERVAL_MS = 10_000;

const formatBytes = (bytes) =>
  bytes < 1e9 ? `${Math.ceil(bytes / 1e6)} MB` : `${(bytes / 1e9).toFixed(1)} GB`;
const showError = (error) => {
  byId("note").textContent = error.message;
};

function renderShare(secret, { by: sharedBy, until, download, uid, bytes, series: seriesList }) {
  const study = seriesList[0].attributes;
  const birthDate = formatDate(stringValue(study, Tag.PatientBirthDate));
  const expiry = new Date(until).toLocaleString(undefined, {
    dateStyle: "long",
    timeStyle: "short",
  });
  byId("terms").textContent =
    `Shared by ${sharedBy.replace(/^\w+\//, "")}. Available until ${expiry}. All access is logged.`;
  byId("title").textContent = [
    patientName(study),
    birthDate && `born ${birthDate}`,
    formatDate(stringValue(study, Tag.StudyDate)),
    stringValue(study, Tag.StudyDescription),
  ]
    .filter(Boolean)
    .join(" · ");
  byId("secret").value = secret;
  byId("save").textContent = `Download (ZIP, ${formatBytes(bytes)})`;
  byId("download").hidden = !download;
  byId("note").textContent = "";
  byId("asking").hidden = true;
  byId("study").hidden = false;
  byId("series").replaceChildren();
  seriesList.sort(
    (a, b) =>
      (firstValue(a.attributes, Tag.SeriesNumber) ?? 0) -
      (firstValue(b.attributes, Tag.SeriesNumber) ?? 0),
  );
  for (const series of seriesList) {
    const path = `/share/studies/${uid}/series/${series.uid}`;
    const thumbnail = createElement("img", undefined, { alt: "" });
    // Fetch the thumbnail explicitly, because a request made by an <img> element would omit the secret.
    request(`${path}/thumbnail`, "image/jpeg")
      .then((response) => response.blob())
      .then(
        (blob) => {
          thumbnail.src = URL.createObjectURL(blob);
        },
        () => {
          thumbnail.style.visibility = "hidden";
        },
      );
    addSeriesButton(thumbnail, series.attributes, series.images, () =>
      openSeries(path, study).catch(showError),
    );
  }
}

const redirectToClosedPage = () => location.replace("/share/closed");

async function openShare(secret, onUnauthorized) {
  Object.assign(authentication, {
    headers: { Authorization: `Bearer ${encodeURIComponent(secret)}` },
    onUnauthorized,
  });
  const share = await (await request("/share/study", "application/json")).json();
  authentication.onUnauthorized = redirectToClosedPage;
  setInterval(() => request("/share/state").catch(() => {}), POLL_INTERVAL_MS);
  renderShare(secret, share);
}

byId("back").addEventListener("click", () => stepFrames(-1));
byId("on").addEventListener("click", () => stepFrames(1));
addEventListener("hashchange", () => location.reload());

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
