"""Makes objects of many kinds with pydicom, and judges media with pydicom, bagit and DCMTK. For ../media.rs."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import bagit
import pydicom
from pydicom import Dataset, uid
from pydicom.fileset import DIRECTORY_RECORDERS, FileSet


def item(**values):
    made = Dataset()
    for keyword, value in values.items():
        setattr(made, keyword, value)
    return made


def code(meaning):
    return [item(CodeValue="1", CodingSchemeDesignator="99PV", CodeMeaning=meaning)]


CT = dict(Modality="CT", ImageType=["ORIGINAL", "PRIMARY"], Rows=256, Columns=256, BitsAllocated=16, PixelData=bytes(range(256)) * 512)
MADE = dict(ContentDate="20240301", ContentTime="101500")
LABELLED = dict(ContentLabel="KEY", ContentDescription="for the surgeon", ContentCreatorName="Roe^Ray")
SHOWN = [item(SeriesInstanceUID="1.2.1.0", ReferencedImageSequence=[item(ReferencedSOPClassUID=uid.CTImageStorage, ReferencedSOPInstanceUID="1.2.1.0.0")])]
# Type of record, and what an object of that class says.
KINDS = {
    uid.CTImageStorage: ("IMAGE", CT),
    uid.BasicTextSRStorage: ("SR DOCUMENT", dict(
        MADE, Modality="SR", CompletionFlag="COMPLETE", VerificationFlag="VERIFIED", ConceptNameCodeSequence=code("Befund für Jörg"),
        VerifyingObserverSequence=[item(VerificationDateTime="20240302090000")],
        ContentSequence=[item(RelationshipType="CONTAINS", ValueType="TEXT", TextValue="no finding")])),
    uid.KeyObjectSelectionDocumentStorage: ("KEY OBJECT DOC", dict(MADE, Modality="KO", ConceptNameCodeSequence=code("Of interest"))),
    uid.GrayscaleSoftcopyPresentationStateStorage: ("PRESENTATION", dict(
        LABELLED, Modality="PR", PresentationCreationDate="20240301", PresentationCreationTime="110000", ReferencedSeriesSequence=SHOWN)),
    uid.EncapsulatedPDFStorage: ("ENCAP DOC", dict(
        MADE, Modality="DOC", DocumentTitle="Letter", ConceptNameCodeSequence=[], MIMETypeOfEncapsulatedDocument="application/pdf",
        EncapsulatedDocument=b"%PDF")),
    uid.TwelveLeadECGWaveformStorage: ("WAVEFORM", dict(MADE, Modality="ECG")),
    uid.RTDoseStorage: ("RT DOSE", dict(Modality="RTDOSE", DoseSummationType="BEAM")),
    uid.RTStructureSetStorage: ("RT STRUCTURE SET", dict(Modality="RTSTRUCT", StructureSetLabel="Lung")),
    uid.RTPlanStorage: ("RT PLAN", dict(Modality="RTPLAN", RTPlanLabel="First", RTPlanDate="20240303")),
    uid.RTBeamsTreatmentRecordStorage: ("RT TREAT RECORD", dict(Modality="RTRECORD", TreatmentDate="20240304")),
    uid.SpatialRegistrationStorage: ("REGISTRATION", dict(MADE, **LABELLED, Modality="REG")),
    uid.RawDataStorage: ("RAW DATA", dict(MADE, Modality="MR")),
}


def make(folder):
    """Study 1.2.1 has one of each kind, 1.2.2 is larger than a small medium, 1.2.3 has two patients, 1.2.4 a large image."""
    def write(study, series, number, sop_class, patient, syntax=uid.ExplicitVRLittleEndian, **more):
        charset, name, patient_id = patient
        made = item(**{**KINDS[sop_class][1], **more}, SpecificCharacterSet=charset, PatientName=name, PatientID=patient_id,
                    SOPClassUID=sop_class, StudyInstanceUID=f"1.2.{study}", SeriesInstanceUID=f"1.2.{study}.{series}",
                    SOPInstanceUID=f"1.2.{study}.{series}.{number}", StudyDate=f"2024030{study}", StudyTime="100000", StudyID="1",
                    SeriesNumber=series, InstanceNumber=number)
        for element in made.iterall():
            element.is_undefined_length = element.VR == "SQ" and series % 2 == 1
        made.file_meta = pydicom.dataset.FileMetaDataset(item(TransferSyntaxUID=syntax))
        made.save_as(folder / f"{made.SOPInstanceUID}.dcm", enforce_file_format=True)

    latin = ("ISO_IR 100", "Müller^Jörg", "P1")
    japanese = (["", "ISO 2022 IR 87"], "Yamada^Tarou=山田^太郎", "P2")
    for series, sop_class in enumerate(KINDS):
        write(1, series, 0, sop_class, latin, uid.ImplicitVRLittleEndian if series % 3 == 0 else uid.ExplicitVRLittleEndian)
    for number in range(8):
        write(2, number // 4, number, uid.CTImageStorage, japanese)
    write(3, 0, 0, uid.CTImageStorage, latin)
    write(3, 1, 0, uid.CTImageStorage, ("ISO_IR 192", "Иванов^Иван", "P3"))
    write(4, 0, 0, uid.CTImageStorage, ("ISO_IR 100", "Doe^Jane", "P4"), Rows=1024, Columns=2304, PixelData=os.urandom(9 << 19))


def run(*command, **how):
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", **how)
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout + done.stderr


def judge(medium):
    """Prints the patients of the DICOMDIR, and the room that the medium takes."""
    bagit.Bag(str(medium)).validate()
    run("sha256sum", "--quiet", "-c", "tagmanifest-sha256.txt", "manifest-sha256.txt", cwd=medium)
    data = medium / "data"
    images = sorted(str(path) for path in data.glob("DICOM/*/*/*"))
    run("dcmftest", data / "DICOMDIR", *images)
    run("dcmdump", "--read-file-only", *images)
    assert not any(line[:2] in ("W:", "E:") for line in run("dcmdump", data / "DICOMDIR").splitlines())
    assert sorted(found.path for found in FileSet(medium / "DICOMDIR")) == images
    files, names = FileSet(data / "DICOMDIR"), set()
    assert sorted(found.path for found in files) == images
    for found in files:
        image, record = found.load(), found.node._record
        assert all(len(part) <= 8 and part.isalnum() and part.isupper() for part in record.ReferencedFileID)
        assert found.TransferSyntaxUID == image.file_meta.TransferSyntaxUID
        for keyword in ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID"):
            assert found[keyword].value == image[keyword].value
        names.add(f"{found.PatientID} {found.PatientName}")
        if image.StudyInstanceUID.startswith("1.2.") and len(image.StudyInstanceUID) == 5:
            kind = KINDS[image.SOPClassUID][0]
            assert record.DirectoryRecordType == kind
            if kind == "SR DOCUMENT":
                image.VerificationDateTime = image.VerifyingObserverSequence[0].VerificationDateTime
                assert "ContentSequence" not in record
                del image.ContentSequence
            for expected in DIRECTORY_RECORDERS[kind](image):
                assert (record[expected.tag].value or None) == (expected.value or None), f"{kind}: {expected}"
    # DCMTK builds its tree from the offsets. If it finds each file there, it adds no record.
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(data, Path(scratch) / "data")
        ours = [os.path.relpath(found.path, data) for found in files if len(found.StudyInstanceUID) == 5]
        if ours and not (data / "CORRECT.TXT").exists():
            said = run("dcmmkdir", "--append", "--no-xfer-check", "--no-encoding-check", "--no-resolution-check", *ours, cwd=copy)
            assert "E:" not in said, said
            count = lambda folder: len(pydicom.dcmread(folder / "DICOMDIR").DirectoryRecordSequence)
            assert count(copy) == count(data), said
    room = sum(-(-path.stat().st_size // 4096) * 4096 for path in medium.rglob("*"))
    print(json.dumps({"patients": sorted(names), "images": len(images), "room": room}))


{"make": make, "judge": judge}[sys.argv[1]](Path(sys.argv[2]).resolve())
