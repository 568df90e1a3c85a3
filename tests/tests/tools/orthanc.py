"""Orthanc forwards a study to a gateway, has it committed, deletes its own copy, finds the study and moves it back.

usage: orthanc.py STUDY_FOLDER STUDY_UID GATEWAY_PORT DICOM_PORT HTTP_PORT
The last two are Orthanc's. The gateway knows it as ORTHANC. Ends with an error at the first wrong fact.
"""

import http.client
import json
import pathlib
import subprocess
import sys
import tempfile
import time

FOLDER, STUDY = sys.argv[1:3]
GATEWAY, DICOM, HTTP = map(int, sys.argv[3:])


def ask(method, path, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", HTTP, timeout=120)
    connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body)
    answer = connection.getresponse()
    content = answer.read()
    assert answer.status == 200, f"{method} {path}: {answer.status} {content}"
    return json.loads(content) if "json" in answer.getheader("Content-Type", "") else content


def until(what, done):
    began = time.monotonic()
    while time.monotonic() - began < 60:
        try:
            if done():
                return
        except ConnectionError:
            pass
        time.sleep(0.1)
    raise TimeoutError(what)


def data_sets():
    """What follows the meta information of each file, which every receiver writes anew."""
    files = {name: ask("GET", f"/instances/{name}/file") for name in ask("GET", "/instances")}
    return {name: file[144 + int.from_bytes(file[140:144], "little") :] for name, file in files.items()}


def judge():
    until("Orthanc answers", lambda: ask("GET", "/system"))
    (study,) = {ask("POST", "/instances", path.read_bytes())["ParentStudy"] for path in pathlib.Path(FOLDER).iterdir()}
    before = data_sets()
    sent = ask("POST", "/modalities/vault/store", {"Resources": [study], "StorageCommitment": True})
    report = f"/storage-commitment/{sent['StorageCommitmentTransactionUID']}"
    until("a report of commitment", lambda: ask("GET", report)["Status"] != "Pending")
    assert len(ask("GET", report)["Success"]) == len(before), ask("GET", report)
    ask("POST", f"{report}/remove", {})
    assert not data_sets(), "Orthanc has kept images"
    query = ask("POST", "/modalities/vault/query", {"Level": "Study", "Query": {"StudyInstanceUID": STUDY}})
    ask("POST", f"{query['Path']}/answers/0/retrieve", {"TargetAet": "ORTHANC"})
    assert data_sets() == before, "other images came back"
    print(f"Orthanc forwarded {len(before)} images, had them committed and got them back identical")


with tempfile.TemporaryDirectory() as home:
    settings = pathlib.Path(home, "orthanc.json")
    vault = {"vault": ["PACSVAULT", "127.0.0.1", GATEWAY]}
    settings.write_text(json.dumps({"StorageDirectory": home, "HttpPort": HTTP, "DicomPort": DICOM, "DicomModalities": vault}))
    with subprocess.Popen(["Orthanc", settings]) as orthanc:
        try:
            judge()
        finally:
            orthanc.kill()
