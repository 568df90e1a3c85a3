"""Changes and rejects instances, and compares what the command line, offline media and DICOMweb return.

usage: dicom_export.py BIN_DIR CLUSTER_DIR WEB_URL [CASE...]

The gateway must have the default issuer NORTH.
"""

import io
import json
import os
import subprocess
import sys
import time
import warnings
import zipfile
from pathlib import Path

import bagit
import httpx
import pydicom
from pydicom import Dataset, uid
from pydicom.dataset import FileMetaDataset
from pydicom.fileset import FileSet

warnings.filterwarnings("ignore")
BIN_DIR, CLUSTER_DIR, WEB_URL, *SELECTED_CASES = sys.argv[1:]
os.chdir(CLUSTER_DIR)
for variable in [name for name in os.environ if name.startswith("PACSVAULT_")]:
    del os.environ[variable]
os.environ |= {"HOME": CLUSTER_DIR, "PACSVAULT_CONFIG": "admin.toml", "no_proxy": "*", "NO_PROXY": "*"}
HTTP = httpx.Client(base_url=WEB_URL, trust_env=False, timeout=120)
WRONG_NAME = "Wrong^Walter"
RIGHT_NAME = "Right^Rita"


def run_cli(line, succeeds=True):
    """Returns the JSON rows of a command that succeeds, or all output of one that must fail."""
    result = subprocess.run([Path(BIN_DIR, "pacsvault"), "--json", *line.split()], capture_output=True, text=True)
    assert (result.returncode == 0) == succeeds, (line, result.stdout[-2000:], result.stderr[-2000:])
    return [json.loads(row) for row in result.stdout.splitlines()] if succeeds else result.stdout + result.stderr


def parse(file):
    return pydicom.dcmread(io.BytesIO(file))


def read_files(directory):
    """Returns the downloaded instances by SOP Instance UID."""
    return {path.stem: path.read_bytes() for path in Path(directory).rglob("*.dcm")}


class Study:
    """A study of one patient with an image, a deflated image, a document, and an image that is rejected."""

    def __init__(self):
        self.uid = uid.generate_uid()
        self.series = uid.generate_uid()
        self.patient = f"P{time.time_ns()}"
        self.stored = {}
        pixels = dict(
            Rows=400,
            Columns=400,
            SamplesPerPixel=1,
            PhotometricInterpretation="MONOCHROME2",
            BitsAllocated=16,
            BitsStored=16,
            HighBit=15,
            PixelRepresentation=0,
            PixelData=os.urandom(320_000),
        )
        document = dict(MIMETypeOfEncapsulatedDocument="application/pdf", EncapsulatedDocument=os.urandom(100_000))
        self.image = self.store(uid.SecondaryCaptureImageStorage, uid.ExplicitVRLittleEndian, pixels)
        self.deflated = self.store(uid.SecondaryCaptureImageStorage, uid.DeflatedExplicitVRLittleEndian, pixels)
        self.document = self.store(uid.EncapsulatedPDFStorage, uid.ImplicitVRLittleEndian, document)
        self.visible = set(self.stored)
        self.rejected = self.store(uid.SecondaryCaptureImageStorage, uid.ExplicitVRLittleEndian, pixels)

    def store(self, sop_class, syntax, attributes):
        dataset = Dataset()
        dataset.SOPClassUID = sop_class
        dataset.SOPInstanceUID = uid.generate_uid()
        dataset.StudyInstanceUID = self.uid
        dataset.SeriesInstanceUID = self.series
        dataset.PatientID = self.patient
        dataset.PatientName = WRONG_NAME
        dataset.PatientBirthDate = "19500101"
        dataset.Modality = "OT"
        dataset.update(attributes)
        dataset.file_meta = FileMetaDataset()
        dataset.file_meta.TransferSyntaxUID = syntax
        file = io.BytesIO()
        dataset.save_as(file, enforce_file_format=True)
        response = HTTP.post("/dicom-web/studies", content=file.getvalue(), headers={"Content-Type": "application/dicom"})
        assert response.status_code == 200, response.text
        self.stored[dataset.SOPInstanceUID] = file.getvalue()
        return dataset.SOPInstanceUID

    def reject(self):
        run_cli(f"study reject {self.uid} --instance {self.rejected} --reason-code patient-safety --yes")

    def merge(self, options=f"PatientName={RIGHT_NAME} --force"):
        run_cli(f"patient merge {self.patient}@NORTH R{self.patient}@NORTH {options} --yes")

    def correct(self):
        run_cli(f"study correct {self.uid} PatientID=R{self.patient} PatientName={RIGHT_NAME} --reason mixed-up")

    def url(self, instance):
        return f"/dicom-web/studies/{self.uid}/series/{self.series}/instances/{instance}"

    def wado_files(self):
        """Returns the visible instances as WADO-RS sends them, after checking their patient."""
        accept = {"Accept": "application/dicom; transfer-syntax=*"}
        files = {instance: HTTP.get(self.url(instance), headers=accept).content for instance in self.visible}
        for file in files.values():
            assert (parse(file).PatientID, parse(file).PatientName) == (f"R{self.patient}", RIGHT_NAME)
        return files


def command_line_applies_the_view():
    study = Study()
    study.reject()
    study.merge()
    # The second download finds the edited files of the first.
    for _ in range(2):
        summary = run_cli(f"study get {study.uid} --out {study.uid}")[-1]["summary"]
        assert (summary["edited"], summary["rejected_skipped"]) == (3, 1), summary
    assert read_files(study.uid) == study.wado_files()
    listed = lambda options: {row["key"].split("/")[-1]: row for row in run_cli(f"ls {study.uid} {options}")}
    assert study.visible <= set(listed("")) and study.rejected not in listed("")
    assert listed("--original")[study.rejected]["rejected"]

    rejected_key = f"main/{study.uid}/{study.series}/{study.rejected}"
    assert "--original" in run_cli(f"object get {rejected_key} --out rejected.dcm", succeeds=False)
    rows = run_cli(f"study get {study.uid} --original --out original")
    assert read_files("original") == study.stored
    [digest] = [row["digest"] for row in rows if row.get("key") == rejected_key]
    run_cli(f"object receipt get {rejected_key} --out rejected.receipt")
    assert digest in json.dumps(run_cli("object receipt verify rejected.receipt"))


def medium_contents(name):
    """Validates a medium, and returns the patients in its DICOMDIR and its files by SOP Instance UID."""
    bagit.Bag(name).validate()
    file_set = FileSet(Path(name, "data", "DICOMDIR"))
    patients = {(record.PatientID, str(record.PatientName)) for record in file_set}
    return patients, {record.SOPInstanceUID: Path(record.path).read_bytes() for record in file_set}


def default_medium_has_only_the_correct_patient():
    study = Study()
    study.reject()
    study.correct()
    # The audit log, which has whole seconds, must show that the correction preceded the export.
    time.sleep(1)
    run_cli(f"exchange media export --patient R{study.patient} --out edited --name edited")
    patients, files = medium_contents("edited")
    assert patients == {(f"R{study.patient}", RIGHT_NAME)} and set(files) == study.visible
    assert {str(parse(file).PatientName) for file in files.values()} == {RIGHT_NAME}
    assert parse(files[study.deflated]).PixelData == parse(study.stored[study.deflated]).PixelData
    for path in filter(Path.is_file, Path("edited").rglob("*")):
        assert WRONG_NAME.encode() not in path.read_bytes(), path
    assert not Path("edited/data/OTHER").exists()
    assert run_cli("exchange media import edited")[0]["identical"] == 3
    run_cli(f"study delete {study.uid} --yes")
    run_cli("exchange media import edited --yes")
    run_cli(f"study get {study.uid} --out imported")
    assert read_files("imported") == files

    # Without the fingerprint, nothing authenticates the edited files.
    run_cli("exchange media retire edited --yes")
    assert "cannot authenticate" in run_cli("exchange media import edited --allow-unknown --yes", succeeds=False)
    [report] = run_cli("exchange media verify edited --offline")
    assert any("corrections" in check for check in report["not_checked"]), report


def archive_medium_restores_the_stored_bytes():
    study = Study()
    study.merge()
    run_cli(f"exchange media export --study {study.uid} --as-received --out archive --name archive")
    assert medium_contents("archive") == ({(f"R{study.patient}", RIGHT_NAME)}, study.stored)
    assert RIGHT_NAME in Path("archive/data/CORRECT.TXT").read_text()
    study.reject()
    before = study.wado_files()
    run_cli(f"study delete {study.uid} --yes")
    assert run_cli("exchange media import archive --yes")[-1]["rejected"] == 1
    run_cli(f"study get {study.uid} --original --out restored")
    assert read_files("restored") == {instance: study.stored[instance] for instance in before}
    # The merge applies only if the import has restored the assigned issuer.
    study.wado_files()
    run_cli(f"exchange media export --study {study.uid} --as-received --out later --name later")
    assert set(medium_contents("later")[1]) == study.visible


def bulk_data_is_limited_to_offered_values():
    study = Study()
    study.correct()
    url = study.url(study.document)
    [metadata] = HTTP.get(f"{url}/metadata").json()
    accept = {"Accept": "application/octet-stream"}
    offered = HTTP.get(metadata["00420011"]["BulkDataURI"], headers=accept)
    assert offered.content == parse(study.stored[study.document]).EncapsulatedDocument
    assert HTTP.get(f"{url}/bulkdata/0-500", headers=accept).status_code == 404


def rejected_instance_is_hidden_from_every_web_resource():
    study = Study()
    wado_uri = f"/dicom-web?requestType=WADO&studyUID={study.uid}&seriesUID={study.series}&objectUID={study.rejected}"
    resources = ["", "/metadata", "/frames/1", "/frames/1/rendered", "/rendered", "/thumbnail", "/bulkdata/pixels"]
    urls = [study.url(study.rejected) + resource for resource in resources]
    urls += [wado_uri, f"{wado_uri}&contentType=application/dicom"]
    statuses = lambda: {url: HTTP.get(url).status_code for url in urls}
    assert set(statuses().values()) == {200}, statuses()
    study.reject()
    study.merge()
    assert set(statuses().values()) == {404}, statuses()
    archive = zipfile.ZipFile(io.BytesIO(HTTP.get(f"/api/studies/{study.uid}/download").content))
    assert {Path(name).stem: archive.read(name) for name in archive.namelist()} == study.wado_files()


CASES = [
    command_line_applies_the_view,
    default_medium_has_only_the_correct_patient,
    archive_medium_restores_the_stored_bytes,
    bulk_data_is_limited_to_offered_values,
    rejected_instance_is_hidden_from_every_web_resource,
]

if __name__ == "__main__":
    for case in CASES:
        if case.__name__ in (SELECTED_CASES or [case.__name__]):
            started_at = time.monotonic()
            case()
            print(f"{case.__name__}: {time.monotonic() - started_at:.1f} s", flush=True)
