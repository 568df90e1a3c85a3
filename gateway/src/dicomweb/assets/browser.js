// The study browser searches for studies with QIDO-RS and shows them in the viewer.

import {
  Tag,
  byId,
  request,
  clearViewer,
  formatDate,
  createElement,
  firstValue,
  patientName,
  addSeriesButton,
  stringValue,
  openSeries,
} from "./viewer.js";

const DICOMWEB_BASE = "/dicom-web";
const PAGE_SIZE = 100;

/** The number of search results loaded so far. */
let offset = 0;

function buildFilterQuery() {
  const query = new URLSearchParams();
  const from = byId("from").value.replaceAll("-", "");
  const to = byId("to").value.replaceAll("-", "");
  if (from || to) query.set("StudyDate", `${from}-${to}`);
  if (byId("modality").value) query.set("ModalitiesInStudy", byId("modality").value);
  return query;
}

async function searchStudies(append) {
  if (!append) {
    offset = 0;
    byId("studies").replaceChildren();
  }
  const searchText = byId("words").value.trim();
  // Text that contains a digit is treated as a patient ID or an accession number, and other text as a
  // name. The criteria are tried in order until one of them matches a study.
  let criteriaList;
  if (!searchText) criteriaList = [{}];
  else if (/\d/.test(searchText))
    criteriaList = [
      { PatientID: searchText },
      { AccessionNumber: searchText },
      { PatientID: `${searchText}*` },
    ];
  else criteriaList = [{ PatientName: searchText, fuzzymatching: "true" }];
  byId("note").textContent = "Searching…";
  try {
    let studies = [];
    for (const criteria of criteriaList) {
      const query = buildFilterQuery();
      Object.entries(criteria).forEach((pair) => query.set(...pair));
      query.set("limit", PAGE_SIZE);
      query.set("offset", offset);
      studies = await (await request(`${DICOMWEB_BASE}/studies?${query}`)).json();
      if (studies.length) break;
    }
    studies.forEach((study) => byId("studies").append(createStudyRow(study)));
    offset += studies.length;
    byId("note").textContent = offset ? "" : "No studies found.";
    byId("more").hidden = studies.length < PAGE_SIZE;
  } catch (error) {
    byId("note").textContent = error.message;
  }
}

function createStudyRow(study) {
  const row = createElement("tr", undefined, { tabIndex: 0 });
  const cells = [
    formatDate(stringValue(study, Tag.StudyDate)),
    patientName(study),
    formatDate(stringValue(study, Tag.PatientBirthDate)),
    stringValue(study, Tag.PatientID),
    (study[Tag.ModalitiesInStudy]?.Value ?? []).join(" "),
    stringValue(study, Tag.StudyDescription),
  ];
  cells.forEach((cell) => row.append(createElement("td", cell)));
  row.append(
    createElement("td", stringValue(study, Tag.NumberOfStudyRelatedInstances), {
      className: "number",
    }),
  );
  const selectStudy = () => {
    document
      .querySelectorAll("tr[aria-selected]")
      .forEach((other) => other.removeAttribute("aria-selected"));
    row.setAttribute("aria-selected", "true");
    history.replaceState(null, "", `#${stringValue(study, Tag.StudyInstanceUID)}`);
    openStudy(study);
  };
  row.addEventListener("click", selectStudy);
  row.addEventListener("keydown", (event) => event.key === "Enter" && selectStudy());
  return row;
}

/** Returns a comparison key made of Patient's Name, Patient ID and Issuer of Patient ID. */
const patientKey = (dataset) =>
  JSON.stringify(
    [Tag.PatientName, Tag.PatientID, Tag.IssuerOfPatientID].map(
      (tag) => firstValue(dataset, tag) ?? "",
    ),
  );
let latestOpenId = 0;

async function openStudy(study) {
  // A response for a previously opened study can arrive late. It may belong to another patient, so
  // it is discarded unless its ID is still the latest.
  const openId = ++latestOpenId;
  clearViewer();
  const uid = stringValue(study, Tag.StudyInstanceUID);
  byId("study").hidden = false;
  byId("title").textContent =
    `${patientName(study)} · ${formatDate(stringValue(study, Tag.StudyDate))} · ${stringValue(study, Tag.StudyDescription)}`;
  byId("safety").textContent = "";
  byId("series").replaceChildren();
  showDurability(uid, openId);
  const allSeries = await (await request(`${DICOMWEB_BASE}/studies/${uid}/series`)).json();
  if (openId !== latestOpenId) return;
  const patientSeries = allSeries.filter((series) => patientKey(series) === patientKey(study));
  patientSeries.sort(
    (a, b) => (firstValue(a, Tag.SeriesNumber) ?? 0) - (firstValue(b, Tag.SeriesNumber) ?? 0),
  );
  for (const series of patientSeries) {
    const path = `${DICOMWEB_BASE}/studies/${uid}/series/${stringValue(series, Tag.SeriesInstanceUID)}`;
    const thumbnail = createElement("img", undefined, {
      src: `${path}/thumbnail`,
      alt: "",
      loading: "lazy",
    });
    thumbnail.addEventListener("error", () => {
      thumbnail.style.visibility = "hidden";
    });
    addSeriesButton(
      thumbnail,
      series,
      stringValue(series, Tag.NumberOfSeriesRelatedInstances),
      () => openSeries(path, study),
    );
  }
}

async function showDurability(uid, openId) {
  const placement = await (
    await request(`/api/studies/${uid}/placement`, "application/json")
  ).json();
  if (openId !== latestOpenId) return;
  const sites = Object.keys(placement.shards_by_site).join(", ");
  const formatInstances = (count) => (count === 1 ? "1 instance" : `${count} instances`);
  const claims = Object.entries(placement.survives).map(([claim, count]) => {
    const tolerated = claim.replaceAll("; ", ", or ") || "none";
    return count === placement.images ? tolerated : `${tolerated} (${formatInstances(count)})`;
  });
  byId("safety").textContent =
    `${formatInstances(placement.images)}, ${(placement.bytes / 1e6).toFixed(1)} MB. Sites: ${sites}. ` +
    `Failures tolerated: ${claims.join(" · ")}. Receipt signed by ${placement.receipt.signed_by}.`;
  byId("safety").classList.toggle("weak", placement.degraded > 0);
}

byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  searchStudies();
});
byId("more").addEventListener("click", () => searchStudies(true));

/** Opens the study whose Study Instance UID is in the URL fragment, if there is one. */
async function openStudyFromUrl() {
  const uid = location.hash.slice(1);
  if (!/^[\d.]+$/.test(uid)) return;
  const [study] = await (await request(`${DICOMWEB_BASE}/studies?StudyInstanceUID=${uid}`)).json();
  if (study) openStudy(study);
  else byId("note").textContent = `Study ${uid} was not found.`;
}
addEventListener("hashchange", openStudyFromUrl);
searchStudies().then(openStudyFromUrl);

request("/api/account")
  .then((response) => response.json())
  .then(({ subject, emergency, provider }) => {
    const userName = subject.match(/^user\/(.*)/)?.[1];
    byId("who").textContent = userName ?? "";
    byId("emergency").hidden = !emergency;
    byId("sign-in").hidden = Boolean(userName) || !provider;
    byId("sign-out").hidden = subject === "web/anonymous";
  });
