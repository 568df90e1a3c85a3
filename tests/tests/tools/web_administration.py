"""Does the daily work of a PACS administrator in headless Chromium, with the keyboard.

The arguments are the same as for governance.py. Before the administrator confirms a change, a reader and a page of another
site attempt the same request.
"""

import json
import socket
import time
from pathlib import Path

from dicom_browser import BANDS, bands, displayed_bands, instance, listed_studies, wait_for_position
from governance import (
    CLEANUP,
    GATEWAY,
    HTTP,
    SCENARIO,
    SPARE_PORT,
    Provider,
    bearer,
    encode_dataset,
    run_cli,
    start_gateway,
    wait_until,
)
from pydicom import uid
from pydicom.fileset import FileSet
from pynetdicom import AE, evt
from web_application import Application

with socket.create_server(("127.0.0.1", 0)) as listener:
    PORT = listener.getsockname()[1]
WEB = f"http://127.0.0.1:{PORT}"
TOKEN = "an-unused-shared-token-of-the-test"
ANNA = {"PatientName": "Berger^Anna", "PatientID": "100", "PatientBirthDate": "19611203", "PatientSex": "F"}
OMAR = {"PatientName": "Haddad^Omar", "PatientID": "100", "PatientBirthDate": "19800229", "PatientSex": "M"}
TEMPORARY = {"PatientName": "Trauma^Alpha", "PatientID": "TEMP1"}
ANNA_STUDY, OMAR_STUDY, TEMPORARY_STUDY, OUTSIDE_STUDY = (f"2.25.{number}" for number in range(1, 5))
RECORD_POSTS = """{
    const original = fetch;
    window.fetch = (path, options) => {
        if (options?.method === "POST" && typeof options.body === "string") window.lastPost = [path, options.body];
        return original(path, options);
    };
}"""


class Administrator(Application):
    def __init__(self):
        super().__init__()
        self.provider = Provider().trust()
        self.call("Page.addScriptToEvaluateOnNewDocument", source=RECORD_POSTS)

    def sign_in(self, name, path="/sign-in/oidc", **claims):
        HTTP.put(f"{self.provider.url}/users/{name}", json=claims).raise_for_status()
        # The provider's form would load a style sheet from the internet.
        self.call("Network.enable")
        self.call("Network.setBlockedURLs", urls=["https://*"])
        self.open(WEB + path)
        self.fill('input[name="sub"][required]', name)
        self.press('input[name="sub"][required]', "Enter")
        self.wait_for_text(name, "#who")

    def verify_identity(self, name, path="/sign-in/oidc?mfa"):
        self.sign_in(name, path, acr="gold", auth_time=int(time.time()))

    def assert_others_are_denied(self, path, body):
        cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in self.call("Network.getCookies")["cookies"])
        for headers in [bearer(self.provider.token("rita")), {"cookie": cookies, "origin": "http://viewer.example"}]:
            response = HTTP.post(WEB + path, content=body, headers=headers)
            if response.status_code == 428:
                response = HTTP.post(WEB + path, content=body, headers=headers | {"if-match": response.json()["digest"]})
            assert response.status_code == 403, (path, list(headers), response.status_code, response.text)

    def confirm(self):
        self.assert_others_are_denied(*self.evaluate("lastPost"))
        return super().confirm()

    def open_study(self, study):
        self.open(f"{WEB}/#{study}")
        self.wait_for_text(" / ", "#position")


def image(study, patient, number=1, **attributes):
    return instance(study, 1, patient, number, **bands(BANDS, **attributes))


def send_from(ae_title, dataset):
    ae = AE(ae_title)
    ae.add_requested_context(dataset.SOPClassUID, uid.ExplicitVRLittleEndian)
    host, port = GATEWAY["dicom"]["listen"].split(":")
    association = ae.associate(host, int(port))
    if not association.is_established:
        return False
    status = association.send_c_store(dataset).Status
    association.release()
    return status == 0


def add_a_modality(page):
    page.activate("Modalities")
    settings = {"ae_title": "CT9", "source_addresses": "192.0.2.9"}
    assert "CT9" in page.request_plan("Add a modality", **settings)
    page.press("#confirm", "Enter")
    page.wait_for_text("multi-factor authentication", "#dialog-error")
    page.check("step-up")
    page.verify_identity("alice", page.get("#step-up", "getAttribute('href')"))
    page.activate("Modalities")
    page.activate("Add a modality")
    page.check("add-modality")
    page.press("#dismiss", "Enter")
    page.change("Add a modality", **settings)
    page.wait_for_row("CT9", "192.0.2.9")


def find_why_a_modality_fails(page):
    def explains_failure():
        assert not send_from("CT9", image(ANNA_STUDY, ANNA)) and not send_from("MR9", image(ANNA_STUDY, ANNA))
        page.open(f"{WEB}/#/modalities")
        page.wait_for_row("CT9")
        return "source_addresses" in page.text("#main") and "Unknown caller" in page.text("#main")

    wait_until("the cause", explains_failure)
    page.check("modalities")
    page.change("Edit", "CT9", source_addresses="127.0.0.1")
    page.change("Add", "MR9")
    wait_until("the change", lambda: send_from("MR9", image(TEMPORARY_STUDY, TEMPORARY)))
    assert send_from("CT9", image(ANNA_STUDY, ANNA))
    page.open_study(ANNA_STUDY)
    page.wait_for_text("CT9", "#durability")


def import_a_cd(page):
    outside = ANNA | {"PatientID": "X77", "StudyTime": "0800", "StudyID": "1", "StudyDescription": "Outside knee"}
    cd = FileSet()
    for number in [1, 2]:
        dataset = image(OUTSIDE_STUDY, outside, number)
        Path("outside.dcm").write_bytes(encode_dataset(dataset))
        cd.add("outside.dcm")
    cd.write("cd")
    Path("cd/README.TXT").write_text("Start VIEWER.EXE")
    page.drop("cd")
    page.wait_for_row("Berger, Anna", "X77", "Outside knee")
    page.wait_for_text("Ignored 2 files")
    page.activate("Find")
    page.wait_for_row("100", "Import for this patient")
    page.check("import")
    page.request_plan("Import for this patient")
    page.check("import-plan")
    page.assert_others_are_denied(*page.evaluate("lastPost"))
    page.assert_others_are_denied("/api/import/instance?issuer=OTHER", Path("outside.dcm").read_bytes())
    page.press("#confirm", "Enter")
    page.wait_for_text("Imported 2 of 2 instances")
    page.activate("Open")
    wait_for_position(page, "2 / 2")
    assert "100" in page.text("#banner") and "X77" not in page.text("#banner")


def returning_study_does_not_replace_its_original(page):
    Path("copy").mkdir()
    Path("copy/1.dcm").write_bytes(encode_dataset(instance(ANNA_STUDY, 1, ANNA, **bands(BANDS[::-1]))))
    page.drop("copy")
    page.activate("Keep the outside patient IDs")
    page.fill('#dialog [name="issuer"]', "OTHER")
    page.press("#continue", "Enter")
    page.wait_for_text("already stored under another patient", "#dialog-error")
    page.press("#dismiss", "Enter")
    page.request_plan("Enter a local patient ID", patient="100")
    page.press("#confirm", "Enter")
    page.wait_for_text("Ignored 1 file")
    page.open_study(ANNA_STUDY)
    assert displayed_bands(page) == BANDS


def resolve_conflicts(page):
    def open_conflict(text):
        wait_until(text, lambda: (page.open(f"{WEB}/#/review"), page.wait_for_text("Merge patients"), text in page.text())[2])
        page.check("review")
        page.press("#main tbody a", "Enter")
        page.wait_for("Array.from(document.querySelectorAll('.side img')).filter((image) => image.naturalWidth).length >= 2")

    assert send_from("MR9", image(OMAR_STUDY, OMAR))
    open_conflict("Haddad, Omar")
    page.check("conflict")
    assert "200" in page.request_plan("Correct", "Haddad", PatientID="200", reason="wrong worklist entry")
    page.check("correction-plan")
    page.confirm()

    send_from("MR9", instance(OMAR_STUDY, 1, OMAR, **bands(BANDS[::-1])))
    open_conflict("Haddad, Omar")
    page.check("pending-version")
    page.change("Keep the current versions")
    page.wait_for_text("No conflicts await review.")


def merge_patients(page):
    for label, expected in [("Merge patients", "Berger, Anna"), ("Undo a merge", "Trauma, Alpha")]:
        page.open(f"{WEB}/#/review")
        assert "Trauma, Alpha" in page.request_plan(label, source="TEMP1", target="100")
        page.check(label.split()[0].lower())
        page.confirm()
        page.open_study(TEMPORARY_STUDY)
        assert expected in page.text("#banner")


def send_a_study(page):
    received = []
    destination = AE("PEER")
    destination.add_supported_context(uid.SecondaryCaptureImageStorage)
    handlers = [(evt.EVT_C_STORE, lambda event: received.append(event.dataset.PatientID) or 0)]
    CLEANUP.callback(destination.start_server(("127.0.0.1", SPARE_PORT), block=False, evt_handlers=handlers).shutdown)
    page.open_study(OUTSIDE_STUDY)
    assert "https://viewer.example/" + OUTSIDE_STUDY == page.get("#study-actions a", "href")
    page.check("studies")
    page.change("Send")
    page.activate("Jobs and approvals")
    page.wait_for_row("send", "succeeded", "user/alice")
    assert received == ["100", "100"]


def delete_and_restore_a_study(page):
    page.verify_identity("alice")
    page.open_study(OMAR_STUDY)
    assert "Haddad, Omar" in page.request_plan("Delete")
    # A plan is valid only for the patient that it shows.
    run_cli(f"study correct {OMAR_STUDY} PatientName=Haddad^Umar --reason typo")
    page.press("#confirm", "Enter")
    page.wait_for_text("the plan has changed", "#plan")
    page.check("delete-plan")
    page.confirm()
    page.open(WEB)
    assert OMAR_STUDY not in listed_studies(page)
    page.activate("Trash")
    page.wait_for_row("Haddad, Umar", "user/alice")
    page.check("trash")
    page.change("Restore")
    page.wait_for_text("The trash is empty.")
    page.open_study(OMAR_STUDY)


def place_and_release_a_hold(page):
    page.open_study(ANNA_STUDY)
    page.change("Hold", name="case-17")
    assert page.evaluate("document.activeElement.innerText") == "Hold"
    page.activate("Close study")
    page.click("#select-all")
    page.activate("Delete")
    page.wait_for_text("No study was deleted", "#dialog-error")
    page.wait_for_text("case-17", "#dialog-error")
    page.open(f"{WEB}/#/holds")
    page.wait_for_row("case-17", "Berger, Anna", "user/alice")
    page.check("holds")
    assert "Another operator" in page.change("Release")
    page.activate("Jobs and approvals")
    page.request_plan("Approve")
    page.press("#confirm", "Enter")
    page.wait_until(lambda: page.is_visible("#dialog-error"), "the denial of the requester")
    page.verify_identity("bob")
    page.activate("Jobs and approvals")
    page.wait_for_row("case-17", "user/alice")
    page.check("jobs")
    page.change("Approve")
    page.open(f"{WEB}/#/holds")
    page.wait_for_text("There are no legal holds.")


def see_who_accessed_a_patient(page):
    page.sign_in("alice")
    page.activate("Audit")
    page.fill('#main [name="patient"]', "100")
    page.press('#main [name="patient"]', "Enter")
    page.wait_for_row("user/alice", "read", OUTSIDE_STUDY)
    page.check("audit")


def reader_is_offered_no_change(page):
    page.sign_in("rita")
    page.open_study(ANNA_STUDY)
    assert page.text("nav").split() == ["Studies", "Cluster"] and page.text("#study-actions") == "Open in viewer"
    page.activate("Close study")
    page.activate("Patient name")
    assert listed_studies(page)[-2:] == [OMAR_STUDY, TEMPORARY_STUDY]
    page.activate("Sign out")
    page.wait_for("location.pathname.endsWith('/end_session')")
    page.open(WEB)
    page.wait_for_text("Shared token")
    page.check("sign-in")


def daily_work():
    for grant in [
        "gateway/demo auditor",
        "gateway/demo peer-admin",
        "user/alice writer curator auditor",
        "user/alice peer-admin",
        "user/bob curator",
        "user/rita reader",
    ]:
        run_cli(f"access grant {grant}")
    run_cli("cluster config unset dicom.default_allow")
    run_cli("cluster config set web.viewer_url=https://viewer.example/{study} web.allowed_origins=http://viewer.example")
    gateway = start_gateway(PORT, TOKEN)
    with Administrator() as page:
        page.sign_in("alice")
        gateway.kill()
        gateway.wait()
        start_gateway(PORT, TOKEN)
        add_a_modality(page)
        find_why_a_modality_fails(page)
        import_a_cd(page)
        returning_study_does_not_replace_its_original(page)
        resolve_conflicts(page)
        merge_patients(page)
        send_a_study(page)
        delete_and_restore_a_study(page)
        place_and_release_a_hold(page)
        see_who_accessed_a_patient(page)
        reader_is_offered_no_change(page)


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
