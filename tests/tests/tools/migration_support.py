"""The shared parts of the migration tests, whose arguments are BIN_DIR CLUSTER_DIR PORT PORT PORT."""

import io
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian
from testbed import data_set_of

BIN_DIR, CLUSTER = (Path(argument).resolve() for argument in sys.argv[1:3])
RECEIVER_PORT, DICOM_PORT, HTTP_PORT = map(int, sys.argv[3:])
AE_TITLE = "PACSVAULT_MIG"
WITH_MOVE = f"--listen 127.0.0.1:{RECEIVER_PORT}"
TIMEOUT_S = 600


def command(line):
    return [BIN_DIR / "pacsvault", "--config", CLUSTER / "client.toml", "--json", *line.split()]


def cli(line, exit_code=0):
    """Runs a command. If `exit_code` is None, it may fail."""
    result = subprocess.run(command(line), capture_output=True, text=True, timeout=TIMEOUT_S)
    assert exit_code in (None, result.returncode), (line, result.stdout[-3000:], result.stderr[-3000:])
    return result


def migrate(state_dir, arguments, exit_code=0):
    """Runs a migration, verifies the signature of its report, and returns the summary and the studies by UID."""
    result = cli(f"exchange migrate {arguments} --state-dir {state_dir}", exit_code=None)
    path = Path(state_dir, "report/report.json")
    assert path.exists(), (result.stdout, result.stderr)
    report = json.loads(path.read_text())
    defects = [study for study in report["studies"] if study["status"] != "complete"]
    assert result.returncode == exit_code, (result.stderr, report["summary"], defects)
    cli(f"exchange migrate verify {path.parent} --ca {CLUSTER}/pki/ca.pem")
    return report["summary"], {study["study_uid"]: study for study in report["studies"]}


def study_list(*uids):
    """Returns the option that limits a migration to these studies."""
    Path("studies.txt").write_text("\n".join(uids))
    return "--study-list studies.txt"


def make_study(uid, count=2, size=16, **attributes):
    """Returns the instances of a study with one series. Their UIDs are `uid`.1.0, `uid`.1.1 and so on."""
    instances = []
    for number in range(count):
        image = Dataset()
        image.file_meta = FileMetaDataset()
        image.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
        image.SpecificCharacterSet = "ISO_IR 100"
        image.SOPClassUID = CTImageStorage
        image.StudyInstanceUID = uid
        image.SeriesInstanceUID = f"{uid}.1"
        image.SOPInstanceUID = f"{uid}.1.{number}"
        image.StudyDate = "20200101"
        image.StudyTime = "120000"
        image.Modality = "CT"
        image.PatientID = uid[::-1]
        image.PatientName = "Müller^Erika"
        image.SamplesPerPixel = 1
        image.PhotometricInterpretation = "MONOCHROME2"
        image.Rows = image.Columns = size
        image.BitsAllocated = image.BitsStored = 16
        image.HighBit = 15
        image.PixelRepresentation = 0
        image.add_new("PixelData", "OW", os.urandom(2 * size * size))
        image.update(attributes)
        instances.append(image)
    return instances


def to_file(instance):
    file = io.BytesIO()
    instance.save_as(file, enforce_file_format=True)
    return file.getvalue()


def check_same_content(files, instances):
    expected = sorted(data_set_of(to_file(instance)) for instance in instances)
    assert len(files) == len(expected), (len(files), len(expected))
    assert sorted(map(data_set_of, files)) == expected, "the data sets differ from the originals"


def check_stored(instances):
    """Checks, without relying on a report, that their studies consist of exactly one version of each instance."""
    with tempfile.TemporaryDirectory(dir=".") as directory:
        for uid in {instance.StudyInstanceUID for instance in instances}:
            cli(f"study get {uid} --original --all-versions --out {directory}/{uid}")
        check_same_content([path.read_bytes() for path in Path(directory).rglob("*.dcm")], instances)


def run_cases(*cases):
    os.chdir(tempfile.mkdtemp(prefix="migration-", dir=CLUSTER))
    for case in cases:
        started_at = time.monotonic()
        case()
        print(f"{case.__name__}: passed in {time.monotonic() - started_at:.1f} s", flush=True)
