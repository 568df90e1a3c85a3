"""Makes Orthanc forward a study to a gateway, request storage commitment, delete its copy and retrieve the study.

usage: orthanc.py STUDY_FOLDER STUDY_UID GATEWAY_PORT DICOM_PORT HTTP_PORT

Orthanc listens on DICOM_PORT and HTTP_PORT, and the gateway knows it by the AE title ORTHANC. The script exits with an
error at the first failed check.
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


def request(method, path, body=None):
    connection = http.client.HTTPConnection("127.0.0.1", HTTP, timeout=120)
    connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body)
    response = connection.getresponse()
    content = response.read()
    assert response.status == 200, f"{method} {path}: {response.status} {content}"
    return json.loads(content) if "json" in response.getheader("Content-Type", "") else content


def wait_until(description, condition):
    started_at = time.monotonic()
    while time.monotonic() - started_at < 60:
        try:
            if condition():
                return
        except ConnectionError:
            pass
        time.sleep(0.1)
    raise TimeoutError(description)


def data_sets():
    """Returns the data set of each instance without the file meta information, which every receiver rewrites."""
    files = {name: request("GET", f"/instances/{name}/file") for name in request("GET", "/instances")}
    return {name: file[144 + int.from_bytes(file[140:144], "little") :] for name, file in files.items()}


def check_round_trip():
    wait_until("Orthanc responds", lambda: request("GET", "/system"))
    (study,) = {
        request("POST", "/instances", path.read_bytes())["ParentStudy"] for path in pathlib.Path(FOLDER).iterdir()
    }
    before = data_sets()
    sent = request("POST", "/modalities/vault/store", {"Resources": [study], "StorageCommitment": True})
    report = f"/storage-commitment/{sent['StorageCommitmentTransactionUID']}"
    wait_until("a storage commitment report", lambda: request("GET", report)["Status"] != "Pending")
    assert len(request("GET", report)["Success"]) == len(before), request("GET", report)
    request("POST", f"{report}/remove", {})
    assert not data_sets(), "Orthanc has kept images"
    query = request("POST", "/modalities/vault/query", {"Level": "Study", "Query": {"StudyInstanceUID": STUDY}})
    request("POST", f"{query['Path']}/answers/0/retrieve", {"TargetAet": "ORTHANC"})
    assert data_sets() == before, "the retrieved images differ from the originals"
    print(f"Orthanc forwarded {len(before)} images, had them committed and got them back identical")


with tempfile.TemporaryDirectory() as home:
    settings = pathlib.Path(home, "orthanc.json")
    modalities = {"vault": ["PACSVAULT", "127.0.0.1", GATEWAY]}
    settings.write_text(
        json.dumps({"StorageDirectory": home, "HttpPort": HTTP, "DicomPort": DICOM, "DicomModalities": modalities})
    )
    with subprocess.Popen(["Orthanc", settings]) as orthanc:
        try:
            check_round_trip()
        finally:
            orthanc.kill()
