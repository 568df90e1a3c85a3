"""Tests Invoke Image Display links in headless Chromium, and FHIR with the fhir.resources package.

The arguments are the same as for governance.py.
"""

import json
import tempfile
from pathlib import Path
from urllib.parse import quote

from chromium import Page
from dicom_browser import BANDS, bands, instance, listed_studies, select_series, select_study
from fhir.resources.R4B import get_fhir_model_class
from governance import (
    CLEANUP,
    HTTP,
    SCENARIO,
    SPARE_PORT,
    Provider,
    bearer,
    encode_dataset,
    run_cli,
    start_gateway,
)

WEB = f"http://127.0.0.1:{SPARE_PORT}"
TOKEN = "a-shared-token-for-the-health-record"
NORTH = "https://north.example.org/mrn"
ANNA = {"PatientName": "Berger^Anna", "PatientID": "100", "IssuerOfPatientID": "NORTH", "PatientBirthDate": "19611203"}
# The same ID at another facility.
OMAR = {"PatientName": "Haddad^Omar", "PatientID": "100", "IssuerOfPatientID": "SOUTH", "PatientBirthDate": "19800229"}
TEMPORARY = {"PatientName": "Trauma^Alpha", "PatientID": "TEMP1", "IssuerOfPatientID": "NORTH"}
ANNA_LINK = "requestType=PATIENT&patientID=100^^^NORTH"
ANNA_SEARCH = f"ImagingStudy?patient.identifier={NORTH}|100"
OLD, NEW, MIXED, OMAR_STUDY, TEMPORARY_STUDY, SPARSE = (f"2.25.{number}" for number in range(1, 7))


def store(*datasets):
    directory = Path(tempfile.mkdtemp(dir="."))
    for dataset in datasets:
        dataset.update(bands(BANDS))
        (directory / f"{dataset.SOPInstanceUID}.dcm").write_bytes(encode_dataset(dataset))
    run_cli(f"study put {directory.name}")


def store_studies():
    new = {"AccessionNumber": "A2", "StudyTime": "0830", "TimezoneOffsetFromUTC": "-0330", "StudyDescription": "Chest"}
    store(
        instance(OLD, 1, ANNA, AccessionNumber="A1", StudyDate="20190301", StudyTime="1200", Modality="MR"),
        instance(NEW, 1, ANNA, **new),
        instance(NEW, 2, ANNA, PatientName="BERGER^ANNA^MARIE", **new),
        instance(MIXED, 1, ANNA, AccessionNumber="A3"),
        instance(MIXED, 1, OMAR, 2),
        instance(OMAR_STUDY, 1, OMAR, AccessionNumber="A1"),
        instance(TEMPORARY_STUDY, 1, TEMPORARY, StudyDate="20100101"),
        instance(SPARSE, 1, {}, StudyDate="20241399", Modality="", SeriesNumber=-1),
    )


def fhir(path, status=200, token=TOKEN, method="GET", **options):
    """Returns a response after validating it."""
    response = HTTP.request(method, f"{WEB}/fhir/{path}", headers=bearer(token), **options)
    assert response.status_code == status, (path, response.status_code, response.text)
    assert response.headers["content-type"].startswith("application/fhir+json")
    resource = response.json()
    assert (resource["resourceType"] == "OperationOutcome") == (status != 200)
    get_fhir_model_class(resource["resourceType"]).model_validate(resource)
    # FHIR forbids empty elements, but the validator accepts some.
    assert not any(empty in response.text for empty in ["null", "[]", "{}", '""']), response.text
    return resource


def matches(bundle):
    return [entry["resource"]["id"] for entry in bundle.get("entry", []) if entry["search"]["mode"] == "match"]


def fhir_describes_studies():
    assert fhir("metadata")["fhirVersion"] == "4.0.1"
    study = fhir(f"ImagingStudy/{NEW}")
    assert study["identifier"][0] == {"system": "urn:dicom:uid", "value": f"urn:oid:{NEW}"}
    assert study["subject"]["identifier"] == {"system": NORTH, "value": "100", "assigner": {"display": "NORTH"}}
    assert (study["status"], study["started"]) == ("available", "2024-01-05T08:30:00-03:30")
    assert [(row["uid"], row["modality"]["code"]) for row in study["series"]] == [(f"{NEW}.1", "CT"), (f"{NEW}.2", "CT")]
    [endpoint] = study["contained"]
    assert endpoint["connectionType"]["code"] == "dicom-wado-rs"
    instances = HTTP.get(f"{endpoint['address']}/studies/{NEW}/metadata", headers=bearer(TOKEN)).json()
    assert len(instances) == study["numberOfInstances"] == 2
    assert fhir(f"ImagingStudy/{OLD}")["started"] == "2019-03-01"
    assert "started" not in fhir(f"ImagingStudy/{SPARSE}")


def fhir_finds_only_the_named_patient():
    for query, expected in [
        (ANNA_SEARCH, [NEW, OLD]),
        (f"{ANNA_SEARCH}&identifier=A1", [OLD]),
        (f"{ANNA_SEARCH}&_id={OMAR_STUDY}", []),
        ("ImagingStudy?patient:identifier=SOUTH|100", [OMAR_STUDY]),
        ("ImagingStudy?patient.identifier=https://west.example.org|100", []),
        (f"ImagingStudy?identifier=urn:dicom:uid|urn:oid:{OLD}", [OLD]),
    ]:
        assert matches(fhir(query)) == expected, query
    assert matches(fhir("ImagingStudy/_search", method="POST", data={"identifier": "A2"})) == [NEW]
    for query in ["?patient.identifier=100", "?identifier=A1", "?identifier=A3", f"/{MIXED}"]:
        fhir(f"ImagingStudy{query}", 409)
    fhir("ImagingStudy", 400)
    fhir("ImagingStudy/2.25.99", 404)
    fhir("Patient/100", 404)
    fhir(f"ImagingStudy/{OLD}", 405, method="DELETE")
    fhir(f"{ANNA_SEARCH}&_format=xml", 406)


def fhir_pages_report_withheld_studies():
    first = fhir(f"{ANNA_SEARCH}&_count=1")
    second = fhir(first["link"][1]["url"].removeprefix(f"{WEB}/fhir/"))
    assert (matches(first), matches(second), first["total"], len(second["link"])) == ([NEW], [OLD], 2, 1)
    assert "1 study is withheld" in first["entry"][-1]["resource"]["issue"][0]["diagnostics"]


def requests_are_authorized_and_audited(provider):
    run_cli("access grant user/alice reader")
    run_cli("access grant user/walter writer")
    for token, status in [("", 401), (provider.token("walter"), 403), (provider.token("alice"), 200)]:
        fhir(ANNA_SEARCH, status, token)
        for path in ["IHEInvokeImageDisplay", "api/linked-studies"]:
            assert HTTP.get(f"{WEB}/{path}?{ANNA_LINK}", headers=bearer(token)).status_code == status
    assert NEW in json.dumps(run_cli("security audit show --action search --actor user/alice"))


def link_parameters_select_studies():
    for query, expected in [
        (f"{ANNA_LINK}&mostRecentResults=1", [NEW]),
        (f"{ANNA_LINK}&modalitiesInStudy=US,MR&patientBirthDate=1961-12-03T00:00:00", [OLD]),
        (f"{ANNA_LINK}&lowerDateTime=2019-03-01T12:00:01Z", [NEW]),
        (f"{ANNA_LINK}&upperDateTime=2019-03-01", [OLD]),
        (f"{ANNA_LINK}&patientName=Haddad^Omar", 409),
        (f"requestType=STUDY&studyUID={OLD},{NEW}", [NEW, OLD]),
        (f"requestType=STUDY&studyUID={OLD},{OMAR_STUDY}", 409),
        ("requestType=STUDY&accessionNumber=A1&patientID=100^^^SOUTH", [OMAR_STUDY]),
        ("requestType=STUDY&accessionNumber=A2&patientID=100^^^SOUTH", 404),
    ]:
        response = HTTP.get(f"{WEB}/api/linked-studies?{query}", headers=bearer(TOKEN))
        studies = [study["0020000D"]["Value"][0] for study in response.json().get("studies", [])]
        assert (studies or response.status_code) == expected, (query, response.text)


def activate(page, selector, text=None):
    """Presses Enter on an element of a page that may still be loading, after typing `text` into it."""
    page.wait_for(f"document.readyState === 'complete' && document.querySelector({json.dumps(selector)}) !== null")
    if text:
        page.fill(selector, text)
    page.press(selector, "Enter")


def follow_link(page, query):
    """Clicks a link on a page of another site, for which the browser withholds strict cookies."""
    chart = f'<a id="images" href="{WEB}/IHEInvokeImageDisplay?{query}">Images</a>'
    page.call("Page.navigate", url=f"data:text/html,{quote(chart)}")
    activate(page, "#images")


def expect_anna(page):
    page.wait_for_text("1 / 1", "#position")
    assert listed_studies(page) == [NEW, OLD]
    assert "Berger" in page.text("#banner") and "Haddad" not in page.text() and not page.is_visible("#search")


def link_survives_sign_in(page):
    follow_link(page, ANNA_LINK)
    # The provider's form would load a style sheet from the internet.
    page.call("Network.enable")
    page.call("Network.setBlockedURLs", urls=["https://*"])
    activate(page, '.sign-in a[href="/sign-in/oidc"]')
    activate(page, 'input[name="sub"][required]', "alice")
    expect_anna(page)
    page.click("#sign-out")
    page.wait_for("location.pathname.endsWith('/end_session')")

    # An abandoned link must not replace a later one.
    follow_link(page, "requestType=PATIENT&patientID=100^^^SOUTH")
    page.wait_for_text("Shared token")
    follow_link(page, ANNA_LINK)
    activate(page, 'input[name="token"]', TOKEN)
    expect_anna(page)


def doubtful_link_shows_no_patient(page):
    for name, query, message in [
        ("unknown", "requestType=PATIENT&patientID=10^^^NORTH", "No study matches"),
        ("ambiguous", "requestType=STUDY&accessionNumber=A1", "more than one patient"),
        ("fragment", f"{ANNA_LINK}#{OMAR_STUDY}", "not percent-encoded"),
    ]:
        follow_link(page, query)
        page.wait_for_text(message, "#note")
        assert not listed_studies(page) and not page.is_visible("#study")
        page.check(f"link-{name}")


def open_page_never_changes_its_patient(page):
    follow_link(page, ANNA_LINK)
    expect_anna(page)
    assert "1 study is withheld" in page.text("#link-warnings")
    select_series(page, 2)
    page.wait_for_text("1 / 1", "#position")
    page.check("link-patient")

    # Another person's image arrives under the same ID and issuer, and the other study is reassigned.
    store(instance(NEW, 1, OMAR, 2, IssuerOfPatientID="NORTH"))
    run_cli(f"study correct {OLD} PatientID=200 PatientName=Haddad^Lina --reason mixed-up")
    select_series(page, 1)
    page.wait_for_text("Cannot load this series", "#message")
    assert "Haddad" not in page.text() and not page.is_visible("#canvas")
    assert not page.is_visible("#downloads")
    select_study(page, OLD)
    page.wait_for_text("Cannot open the study. Its patient has changed", "#message")
    assert "Haddad" not in page.text() and not page.is_visible("#canvas")
    page.check("link-changed")


def results_follow_rejections_and_merges():
    for study in [NEW, MIXED]:
        run_cli(f"study reject {study} --instance {study}.1.2 --reason-code patient-safety --yes")
    run_cli("patient merge TEMP1@NORTH 100@NORTH PatientName=Berger^Anna --yes")
    assert matches(fhir(ANNA_SEARCH)) == [NEW, MIXED, TEMPORARY_STUDY]
    assert matches(fhir(f"ImagingStudy?patient.identifier={NORTH}|TEMP1")) == []


def all_cases():
    store_studies()
    provider = Provider().trust()
    run_cli("access grant web/token reader")
    run_cli(f"cluster config set web.patient_id_systems {NORTH}=NORTH")
    start_gateway(SPARE_PORT, TOKEN)
    fhir_describes_studies()
    fhir_finds_only_the_named_patient()
    fhir_pages_report_withheld_studies()
    requests_are_authorized_and_audited(provider)
    link_parameters_select_studies()
    with Page() as page:
        link_survives_sign_in(page)
        doubtful_link_shows_no_patient(page)
        open_page_never_changes_its_patient(page)
    results_follow_rejections_and_merges()
    assert "NORTH" not in Path("gateway/second.log").read_text()


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
