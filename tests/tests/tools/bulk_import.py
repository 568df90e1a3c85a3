"""Tests bulk imports with `study put`, `exchange media import` and `backup recover`.

Usage: bulk_import.py BIN_DIR FIRST_CLUSTER_DIR SECOND_CLUSTER_DIR
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pydicom

BIN_DIR, FIRST, SECOND = (Path(argument).resolve() for argument in sys.argv[1:])
# The smallest number of new instances that are imported as a pack.
COUNT = 32


def cli(line, cluster=FIRST, config="client", exit_code=0):
    environment = os.environ | {
        "PACSVAULT_CONFIG": str(cluster / f"{config}.toml"),
        "RESTIC_REPOSITORY": str(FIRST / "repository"),
        "RESTIC_PASSWORD_FILE": str(FIRST / "password"),
    }
    command = [BIN_DIR / "pacsvault", "--json", *line.split()]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == exit_code, (line, result.stdout[-2000:], result.stderr[-2000:])
    return [json.loads(row) for row in result.stdout.splitlines()]


def write_instances(study, numbers=range(COUNT), prefix="a", **attributes):
    """Writes small instances, in two series, to the directory that is named after the study."""
    Path(study).mkdir(exist_ok=True)
    image = pydicom.dcmread(next(Path("template").iterdir()))
    image.Rows = image.Columns = 16
    image.StudyInstanceUID = study
    image.PatientID = f"P{study}"
    image.update(attributes)
    for number in numbers:
        image.SeriesInstanceUID = f"{study}.{number % 2}"
        image.SOPInstanceUID = image.file_meta.MediaStorageSOPInstanceUID = f"{study}.9.{number}"
        image.InstanceNumber = number
        image.PixelData = os.urandom(512)
        image.save_as(f"{study}/{prefix}{number:02}.dcm")


def put(arguments, **expected):
    rows = cli(f"study put {arguments}", exit_code=1 if expected.get("failed") else 0)
    summary = next(row["summary"] for row in rows if "summary" in row)
    assert {name: summary[name] for name in expected} == expected, (arguments, summary)


def contents(directory):
    return sorted(path.read_bytes() for path in Path(directory).rglob("*.dcm"))


def check_content(study, cluster=FIRST):
    with tempfile.TemporaryDirectory(dir=".") as directory:
        cli(f"study get {study} --original --all-versions --out {directory}", cluster)
        assert contents(directory) == contents(study), study


def check_one_pack(study, cluster=FIRST):
    keys = [row["key"] for row in cli(f"ls {study}", cluster)]
    write_ids = {cli(f"object stat {key}", cluster)[0]["write_id"] for key in (keys[0], keys[-1])}
    assert len(write_ids) == 1, (study, write_ids)
    assert len(cli(f"find --level instance StudyInstanceUID={study}", cluster)) == COUNT
    check_content(study, cluster)


def new_studies_are_packed():
    write_instances("1.1")
    write_instances("1.2")
    put("1.1 1.2 --receipts receipts", files=2 * COUNT, packed=2 * COUNT, already_stored=0)
    check_one_pack("1.1")
    receipts = [str(path) for path in Path("receipts").iterdir()]
    assert len(receipts) == 2 * COUNT
    cli(f"object receipt verify {' '.join(receipts)}")
    put("1.1", files=COUNT, packed=0, already_stored=COUNT)


def other_clusters_import_media_and_backups():
    cli("exchange media export --study 1.1 --as-received --out medium", config="admin")
    cli(f"exchange media import medium --allow-unknown --trust-ca {FIRST}/pki/ca.pem --yes", SECOND)
    check_one_pack("1.1", SECOND)
    Path("password").write_text("a password")
    cli("backup init", config="backup")
    cli("backup run", config="backup")
    assert cli("backup recover --study 1.2 --partial --yes", SECOND)[-1]["versions"] == COUNT
    check_one_pack("1.2", SECOND)


def deleted_studies_are_stored_with_single_writes():
    cli("access grant gateway/* auditor", config="admin")
    for command in ("study put 1.1", "exchange media import medium --yes", "backup recover --study 1.1 --yes"):
        cli("study delete 1.1 --yes")
        cli(command)
        check_content("1.1")


def only_new_instances_are_packed():
    write_instances("1.3", [90])
    put("1.3", files=1, packed=0)
    write_instances("1.3")
    write_instances("1.3", [0, 90], prefix="b")
    put("1.3", files=COUNT + 3, packed=COUNT, already_stored=1, new_versions=2)
    check_content("1.3")


def large_import_packs_small_studies():
    write_instances("1.9", range(253))
    write_instances("1.10", [0])
    write_instances("1.11", [0, 1])
    put("1.9 1.10 1.11 --jobs 64", files=256, packed=256)
    check_content("1.10")


def rejected_instance_fails_alone():
    write_instances("1.4", [90])
    put("1.4", files=1)
    cli("study reject 1.4 --instance 1.4.9.90 --reason-code patient-safety --yes", config="admin")
    cli("study delete 1.4 --yes")
    write_instances("1.4")
    put("1.4", files=COUNT, packed=0, failed=1, outcome_unknown=0)


def conflicting_patients_are_not_packed():
    write_instances("1.5")
    write_instances("1.5", [90], PatientID="OTHER")
    put("1.5", files=COUNT + 1, packed=0, patient_mismatches=1)


def options_prevent_packing():
    for study, option in (("1.6", "--no-pack"), ("1.7", "--via-node")):
        write_instances(study)
        put(f"{study} {option}", files=COUNT, packed=0)


def patient_hold_protects_imported_study():
    cli("retention hold place case-1 --patient P1.2 --reason litigation", config="admin")
    write_instances("1.8", PatientID="P1.2")
    put("1.8", packed=COUNT)
    assert "case-1" in json.dumps(cli("explain 1.8", config="admin"))
    cli("study delete 1.8 --yes", exit_code=1)


os.chdir(FIRST)
cli("study generate template --slices 1 --frames 0")
new_studies_are_packed()
other_clusters_import_media_and_backups()
deleted_studies_are_stored_with_single_writes()
only_new_instances_are_packed()
large_import_packs_small_studies()
rejected_instance_fails_alone()
conflicting_patients_are_not_packed()
options_prevent_packing()
patient_hold_protects_imported_study()
