"""Generates DICOM objects with pydicom, and validates exported media with pydicom, bagit and DCMTK.

The tests in ../integration/media.rs run this script.
"""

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
    dataset = Dataset()
    for keyword, value in values.items():
        setattr(dataset, keyword, value)
    return dataset


def code(meaning):
    return [item(CodeValue="1", CodingSchemeDesignator="99PV", CodeMeaning=meaning)]


CT = dict(
    Modality="CT",
    ImageType=["ORIGINAL", "PRIMARY"],
    Rows=256,
    Columns=256,
    BitsAllocated=16,
    PixelData=bytes(range(256)) * 512,
)
CONTENT_DATE = dict(ContentDate="20240301", ContentTime="101500")
CONTENT_LABEL = dict(ContentLabel="KEY", ContentDescription="for the surgeon", ContentCreatorName="Roe^Ray")
REFERENCED_SERIES = [
    item(
        SeriesInstanceUID="1.2.1.0",
        ReferencedImageSequence=[item(ReferencedSOPClassUID=uid.CTImageStorage, ReferencedSOPInstanceUID="1.2.1.0.0")],
    )
]
# Maps each SOP class to its directory record type and the attributes of a sample object.
KINDS = {
    uid.CTImageStorage: ("IMAGE", CT),
    uid.BasicTextSRStorage: (
        "SR DOCUMENT",
        dict(
            CONTENT_DATE,
            Modality="SR",
            CompletionFlag="COMPLETE",
            VerificationFlag="VERIFIED",
            ConceptNameCodeSequence=code("Befund für Jörg"),
            VerifyingObserverSequence=[item(VerificationDateTime="20240302090000")],
            ContentSequence=[item(RelationshipType="CONTAINS", ValueType="TEXT", TextValue="no finding")],
        ),
    ),
    uid.KeyObjectSelectionDocumentStorage: (
        "KEY OBJECT DOC",
        dict(CONTENT_DATE, Modality="KO", ConceptNameCodeSequence=code("Of interest")),
    ),
    uid.GrayscaleSoftcopyPresentationStateStorage: (
        "PRESENTATION",
        dict(
            CONTENT_LABEL,
            Modality="PR",
            PresentationCreationDate="20240301",
            PresentationCreationTime="110000",
            ReferencedSeriesSequence=REFERENCED_SERIES,
        ),
    ),
    uid.EncapsulatedPDFStorage: (
        "ENCAP DOC",
        dict(
            CONTENT_DATE,
            Modality="DOC",
            DocumentTitle="Letter",
            ConceptNameCodeSequence=[],
            MIMETypeOfEncapsulatedDocument="application/pdf",
            EncapsulatedDocument=b"%PDF",
        ),
    ),
    uid.TwelveLeadECGWaveformStorage: ("WAVEFORM", dict(CONTENT_DATE, Modality="ECG")),
    uid.RTDoseStorage: ("RT DOSE", dict(Modality="RTDOSE", DoseSummationType="BEAM")),
    uid.RTStructureSetStorage: ("RT STRUCTURE SET", dict(Modality="RTSTRUCT", StructureSetLabel="Lung")),
    uid.RTPlanStorage: ("RT PLAN", dict(Modality="RTPLAN", RTPlanLabel="First", RTPlanDate="20240303")),
    uid.RTBeamsTreatmentRecordStorage: ("RT TREAT RECORD", dict(Modality="RTRECORD", TreatmentDate="20240304")),
    uid.SpatialRegistrationStorage: ("REGISTRATION", dict(CONTENT_DATE, **CONTENT_LABEL, Modality="REG")),
    uid.RawDataStorage: ("RAW DATA", dict(CONTENT_DATE, Modality="MR")),
}


def make(folder):
    """Writes four sample studies.

    Study 1.2.1 has one object of each kind, 1.2.2 is larger than a small medium, 1.2.3 has two patients, and 1.2.4 has
    a large image.
    """

    def write(study, series, number, sop_class, patient, syntax=uid.ExplicitVRLittleEndian, **kwargs):
        charset, name, patient_id = patient
        dataset = item(
            **{**KINDS[sop_class][1], **kwargs},
            SpecificCharacterSet=charset,
            PatientName=name,
            PatientID=patient_id,
            SOPClassUID=sop_class,
            StudyInstanceUID=f"1.2.{study}",
            SeriesInstanceUID=f"1.2.{study}.{series}",
            SOPInstanceUID=f"1.2.{study}.{series}.{number}",
            StudyDate=f"2024030{study}",
            StudyTime="100000",
            StudyID="1",
            SeriesNumber=series,
            InstanceNumber=number,
        )
        for element in dataset.iterall():
            element.is_undefined_length = element.VR == "SQ" and series % 2 == 1
        dataset.file_meta = pydicom.dataset.FileMetaDataset(item(TransferSyntaxUID=syntax))
        dataset.save_as(folder / f"{dataset.SOPInstanceUID}.dcm", enforce_file_format=True)

    latin = ("ISO_IR 100", "Müller^Jörg", "P1")
    japanese = (["", "ISO 2022 IR 87"], "Yamada^Tarou=山田^太郎", "P2")
    for series, sop_class in enumerate(KINDS):
        write(
            1,
            series,
            0,
            sop_class,
            latin,
            uid.ImplicitVRLittleEndian if series % 3 == 0 else uid.ExplicitVRLittleEndian,
        )
    for number in range(8):
        write(2, number // 4, number, uid.CTImageStorage, japanese)
    write(3, 0, 0, uid.CTImageStorage, latin)
    write(3, 1, 0, uid.CTImageStorage, ("ISO_IR 192", "Иванов^Иван", "P3"))
    write(
        4,
        0,
        0,
        uid.CTImageStorage,
        ("ISO_IR 100", "Doe^Jane", "P4"),
        Rows=1024,
        Columns=2304,
        PixelData=os.urandom(9 << 19),
    )


def run(*command, **kwargs):
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", **kwargs)
    assert result.returncode == 0, f"{command}: {result.stdout}{result.stderr}"
    return result.stdout + result.stderr


def validate(medium):
    """Validates a medium, and prints the patients in its DICOMDIR, its image count and the space it uses."""
    bagit.Bag(str(medium)).validate()
    run("sha256sum", "--quiet", "-c", "tagmanifest-sha256.txt", "manifest-sha256.txt", cwd=medium)
    data = medium / "data"
    images = sorted(str(path) for path in data.glob("DICOM/*/*/*"))
    run("dcmftest", data / "DICOMDIR", *images)
    run("dcmdump", "--read-file-only", *images)
    assert not any(line[:2] in ("W:", "E:") for line in run("dcmdump", data / "DICOMDIR").splitlines())
    assert sorted(instance.path for instance in FileSet(medium / "DICOMDIR")) == images
    files = FileSet(data / "DICOMDIR")
    names = set()
    assert sorted(instance.path for instance in files) == images
    for instance in files:
        image = instance.load()
        record = instance.node._record
        assert all(len(part) <= 8 and part.isalnum() and part.isupper() for part in record.ReferencedFileID)
        assert instance.TransferSyntaxUID == image.file_meta.TransferSyntaxUID
        for keyword in ("SOPClassUID", "SOPInstanceUID", "SeriesInstanceUID", "StudyInstanceUID"):
            assert instance[keyword].value == image[keyword].value
        names.add(f"{instance.PatientID} {instance.PatientName}")
        if image.StudyInstanceUID.startswith("1.2.") and len(image.StudyInstanceUID) == 5:
            kind = KINDS[image.SOPClassUID][0]
            assert record.DirectoryRecordType == kind
            if kind == "SR DOCUMENT":
                image.VerificationDateTime = image.VerifyingObserverSequence[0].VerificationDateTime
                assert "ContentSequence" not in record
                del image.ContentSequence
            for expected in DIRECTORY_RECORDERS[kind](image):
                assert (record[expected.tag].value or None) == (expected.value or None), f"{kind}: {expected}"
    # DCMTK builds its directory tree from the record offsets. If it finds every file in that tree, it adds no record.
    with tempfile.TemporaryDirectory() as scratch:
        copy = shutil.copytree(data, Path(scratch) / "data")
        generated_files = [
            os.path.relpath(instance.path, data) for instance in files if len(instance.StudyInstanceUID) == 5
        ]
        if generated_files and not (data / "CORRECT.TXT").exists():
            output = run(
                "dcmmkdir",
                "--append",
                "--no-xfer-check",
                "--no-encoding-check",
                "--no-resolution-check",
                *generated_files,
                cwd=copy,
            )
            assert "E:" not in output, output
            count = lambda folder: len(pydicom.dcmread(folder / "DICOMDIR").DirectoryRecordSequence)
            assert count(copy) == count(data), output
    used_bytes = sum(-(-path.stat().st_size // 4096) * 4096 for path in medium.rglob("*"))
    print(json.dumps({"patients": sorted(names), "images": len(images), "used_bytes": used_bytes}))


{"make": make, "validate": validate}[sys.argv[1]](Path(sys.argv[2]).resolve())
