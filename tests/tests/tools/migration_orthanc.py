"""Migrates from and to an Orthanc server that truncates its query results.

Usage: migration_orthanc.py BIN_DIR CLUSTER_DIR RECEIVER_PORT DICOM_PORT HTTP_PORT
"""

import base64
import contextlib
import json
import os
import subprocess
import tempfile
from pathlib import Path

import httpx
from injector.host import http_get
from injector.system import wait_until
from migration_support import (
    AE_TITLE,
    CLUSTER,
    DICOM_PORT,
    HTTP_PORT,
    RECEIVER_PORT,
    WITH_MOVE,
    check_same_content,
    check_stored,
    cli,
    command,
    make_study,
    migrate,
    run_cases,
    study_list,
    to_file,
)
from pydicom.uid import ImplicitVRLittleEndian, RLELossless, RTImageStorage

RESULT_LIMIT = 3
DIMSE = f"ORTHANC@127.0.0.1:{DICOM_PORT}"
WEB_URL = f"http://127.0.0.1:{HTTP_PORT}/dicom-web"
AUTHORIZATION = "Basic " + base64.b64encode(b"migration:password").decode()
AUTHORIZATION_FILE = CLUSTER / "authorization"
WEB = f"{WEB_URL} --authorization-file {AUTHORIZATION_FILE}"

orthanc = httpx.Client(
    base_url=f"http://127.0.0.1:{HTTP_PORT}",
    headers={"Authorization": AUTHORIZATION, "Connection": "close"},
    event_hooks={"response": [httpx.Response.raise_for_status]},
    trust_env=False,
    timeout=120,
)


@contextlib.contextmanager
def run_orthanc():
    home = Path(tempfile.mkdtemp(prefix="orthanc-", dir=CLUSTER))
    settings = {
        "StorageDirectory": str(home),
        "SyncStorageArea": False,
        # A cache would hide the loss of a file.
        "MaximumStorageCacheSize": 0,
        "HttpPort": HTTP_PORT,
        "DicomPort": DICOM_PORT,
        "DicomModalities": {"migration": [AE_TITLE, "127.0.0.1", RECEIVER_PORT]},
        "LimitFindResults": RESULT_LIMIT,
        "LimitFindInstances": 20,
        "AuthenticationEnabled": True,
        "RegisteredUsers": {"migration": "password"},
        "Plugins": [os.environ["PACSVAULT_TEST_ORTHANC_DICOMWEB"]],
    }
    (home / "orthanc.json").write_text(json.dumps(settings))
    arguments = ["Orthanc", f"--logfile={home}/orthanc.log", home / "orthanc.json"]
    # Without this variable, DCMTK waits for a delayed TCP acknowledgement after every message.
    with subprocess.Popen(arguments, env=os.environ | {"TCP_NODELAY": "1"}) as process:
        try:
            wait_until("Orthanc", lambda: http_get(f"127.0.0.1:{HTTP_PORT}", "/system")[0])
            yield
        except Exception:
            print(*(home / "orthanc.log").read_text().splitlines()[-20:], sep="\n")
            raise
        finally:
            process.kill()


def replace_contents(instances):
    for patient in orthanc.get("/patients").json():
        orthanc.delete(f"/patients/{patient}")
    for instance in instances:
        orthanc.post("/instances", content=to_file(instance))


def mixed_study(uid, **attributes):
    """Returns instances that span several PDUs, with three transfer syntaxes and an uncommon SOP class."""
    instances = make_study(uid, count=3, size=512, **attributes)
    instances[0].file_meta.TransferSyntaxUID = ImplicitVRLittleEndian
    instances[1].compress(RLELossless, generate_instance_uid=False)
    instances[2].SOPClassUID = RTImageStorage
    return instances


def complete_count(state_dir):
    result = cli(f"exchange migrate status --state-dir {state_dir}", exit_code=None)
    return json.loads(result.stdout)["studies"]["complete"] if result.returncode == 0 else 0


def has_unnamed_file(process):
    links = subprocess.run(["ls", "-l", f"/proc/{process.pid}/fd"], capture_output=True, text=True).stdout
    return any("/move/" in link and link.endswith("(deleted)") for link in links.splitlines())


def killed_migration_resumes():
    newest = make_study("1.0", StudyDate="20240301")
    # At the limited rate, this study takes several minutes, so the process is killed before it is complete.
    instances = newest + mixed_study("1.1", StudyDate="20240201")
    instances += make_study("1.2", count=40, StudyDate="19991231")
    for number in range(3, 3 + RESULT_LIMIT + 2):
        instances += make_study(f"1.{number}", StudyTime=f"{2 * number:02}0000")
    instances += make_study("1.9", StudyDate="", StudyTime="")
    replace_contents(instances)

    arguments = f"in {DIMSE} {WITH_MOVE}"
    with subprocess.Popen(command(f"exchange migrate {arguments} --state-dir move --jobs 1 --rate 4KiB")) as process:
        try:
            wait_until("the first study", lambda: process.poll() is not None or complete_count("move"), interval_s=0.5)
            assert process.poll() is None, "the migration has ended before it was killed"
            wait_until("a temporary file", lambda: has_unnamed_file(process))
        finally:
            process.kill()
    assert complete_count("move") == 1
    check_stored(newest)
    assert not any(b"DICM" in path.read_bytes() for path in Path("move").rglob("*") if path.is_file())

    summary, studies = migrate("move", arguments, exit_code=1)
    assert set(studies) == {instance.StudyInstanceUID for instance in instances}, set(studies)
    assert summary["source_instances"] == len(instances), summary
    assert "undated_studies" in [gap["kind"] for gap in summary["search_gaps"]], summary
    check_stored(instances)
    migrate("move", f"{arguments} --expected-studies {len(studies)}")


def migrate_with_lost_file(uid, archive):
    """Returns the reported number of missing instances, and the instances whose files remain."""
    instances = make_study(uid, count=12)
    replace_contents(instances)
    lost = instances.pop(6)
    [path] = (path for path in CLUSTER.glob("orthanc-*/*/*/*") if lost.PixelData in path.read_bytes())
    path.unlink()
    summary, _ = migrate(f"lost-{uid}", f"in {archive} {study_list(uid)}", exit_code=1)
    return summary["missing_instances"], instances


def lost_file_affects_no_other_instance():
    for uid, archive in (("4.1", f"{DIMSE} {WITH_MOVE}"), ("4.2", DIMSE)):
        missing_count, remaining = migrate_with_lost_file(uid, archive)
        assert missing_count == 1, missing_count
        check_stored(remaining)


def failed_listing_makes_the_loss_unknown():
    missing_count, _ = migrate_with_lost_file("4.3", WEB)
    # Orthanc reads the files even for a QIDO-RS request without any keys.
    assert httpx.get(f"{WEB_URL}/studies/4.3/series/4.3.1/instances", headers=orthanc.headers, trust_env=False).is_error
    assert missing_count is None, missing_count
    assert "an unknown number missing" in Path("lost-4.3/report/report.html").read_text()


def check_round_trip(archive, instances, scope):
    uids = sorted({instance.StudyInstanceUID for instance in instances})
    replace_contents(instances)
    migrate(f"in-{uids[0]}", f"in {archive} {scope}")
    check_stored(instances)
    replace_contents([])
    migrate(f"out-{uids[0]}", f"out {archive} {study_list(*uids)}")
    files = [orthanc.get(f"/instances/{name}/file").content for name in orthanc.get("/instances").json()]
    check_same_content(files, instances)


def get_and_store_preserve_content():
    check_round_trip(DIMSE, mixed_study("2.1"), study_list("2.1"))


def dicomweb_preserves_content():
    instances = mixed_study("3.0")
    for number in range(1, RESULT_LIMIT + 2):
        instances += make_study(f"3.{number}", count=1, StudyDate=f"20200{number}15")
    check_round_trip(WEB, instances, "--date 20200101-20201231")


def missing_credentials_are_reported():
    result = cli(f"exchange migrate in {WEB_URL} --state-dir denied", exit_code=1)
    assert "requires valid credentials" in result.stdout + result.stderr, result


AUTHORIZATION_FILE.write_text(AUTHORIZATION + "\n")
with run_orthanc():
    run_cases(
        killed_migration_resumes,
        lost_file_affects_no_other_instance,
        failed_listing_makes_the_loss_unknown,
        get_and_store_preserve_content,
        dicomweb_preserves_content,
        missing_credentials_are_reported,
    )
