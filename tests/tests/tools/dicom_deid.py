"""Tests `pacsvault exchange research export` with a marker in every attribute of PS3.15 Table E.1-1.

The table comes from dicom-anonymizer. pydicom, Pillow, DCMTK and dciodvfy read the exported files.

Usage: dicom_deid.py BIN_DIR CLUSTER_DIR
"""

import io
import itertools
import json
import os
import re
import struct
import subprocess
import sys
import warnings
from datetime import date
from pathlib import Path

import numpy
import pydicom
from dicomanonymizer.dicom_anonymization_databases import dicomfields_2026c as profile
from PIL import Image
from pydicom import DataElement, Dataset, encaps, uid
from pydicom.datadict import DicomDictionary, keyword_for_tag

BIN_DIR, CLUSTER = (Path(argument).resolve() for argument in sys.argv[1:])
SAMPLES = Path(pydicom.__file__).parent / "data/test_files"

TEXT = "MARKER"
ROOT = "1.9.87654"
DATE = "20170317"
TIME = "131313.13"
# Each marker is valid for its VR, so that only the attribute's rule can remove it.
MARKERS = {"UI": f"{ROOT}.99", "DA": DATE, "TM": TIME, "DT": DATE + TIME, "AS": "047Y", "DS": "987.654", "IS": "987654321", "US": 54321}
# The last three tags represent the rows for curves and overlays.
LISTED_TAGS = [tag[0] << 16 | tag[1] for tag in profile.ALL_TAGS if len(tag) == 2] + [0x50023000, 0x60023000, 0x60024000]
REFERENCE_SEQUENCES = ("ReferencedImageSequence", "SourceImageSequence")
# Attributes that Table E.1-1 omits although they can identify a patient.
UNLISTED = "BeamName ContentLabel PatientBirthDateInAlternativeCalendar RetrieveURL SegmentLabel TextValue".split()

PATIENT_CHARACTERISTICS = set(
    "EthnicGroup PatientAge PatientSex PatientSexNeutered PatientSize PatientWeight PregnancyStatus SmokingStatus".split()
)
DEVICE_IDENTITY = re.compile(
    "Device|Station|Detector(ID|Label)|^Lens|^(Cassette|Gantry|Generator|Plate|XRaySource)ID$|^Scheduled.*Location$"
    "|^Source(Manufacturer|SerialNumber)$|^TreatmentMachineName$|^UDISequence$"
)
NUMBERS = itertools.count(1)


def cli(line, config="client", exit_code=0):
    environment = os.environ | {"PACSVAULT_CONFIG": str(CLUSTER / f"{config}.toml")}
    command = [BIN_DIR / "pacsvault", "--json", *line.split()]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == exit_code, (line, result.stdout[-2000:], result.stderr[-2000:])
    return [json.loads(row) for row in result.stdout.splitlines()]


class Export:
    """Exports one study. `paths` and `excluded` are indexed by Instance Number."""

    def __init__(self, study, options="", key="trial.key"):
        self.directory = Path(f"export-{next(NUMBERS)}")
        rows = cli(f"exchange research export StudyInstanceUID={ROOT}.{study} --project-key {key} --out {self.directory} {options}")
        self.excluded = {int(row["key"].rsplit(".", 1)[1]): row["excluded"] for row in rows if "key" in row}
        self.losses = {Path(row["series"]): row["private_loss"] for row in rows if "series" in row}
        files = [path for path in self.directory.rglob("*") if path.is_file()]
        assert len(files) == rows[-1]["summary"]["files"]
        self.paths = {int(pydicom.dcmread(path, specific_tags=["InstanceNumber"]).InstanceNumber): path for path in files}

    def images(self):
        assert self.paths, self.excluded
        return [pydicom.dcmread(path) for _, path in sorted(self.paths.items())]

    def content(self):
        """Returns all names and bytes."""
        return b"".join(bytes(path.relative_to(self.directory)) + path.read_bytes() for path in sorted(self.paths.values()))

    def assert_no_marker(self):
        content = self.content()
        for marker in [TEXT, ROOT, *MARKERS.values()]:
            assert not isinstance(marker, str) or marker.encode() not in content, marker


def item(**attributes):
    data_set = Dataset()
    data_set.update(attributes)
    return data_set


def sample(name="CT_small.dcm", **attributes):
    image = pydicom.dcmread(SAMPLES / name)
    image.update(item(PatientName=f"{TEXT}^JANE", PatientBirthDate=DATE, PatientSex="F"))
    image.update(attributes)
    return image


def path_of(study, number):
    return Path(f"study-{study}/{number}.dcm")


def store(study, images, patients=(TEXT,)):
    path_of(study, 0).parent.mkdir()
    for number, image in enumerate(images):
        image.preamble = TEXT.encode().ljust(128)
        image.file_meta.SourceApplicationEntityTitle = TEXT
        image.PatientID = patients[number % len(patients)]
        image.StudyInstanceUID = f"{ROOT}.{study}"
        image.SeriesInstanceUID = f"{ROOT}.{study}.1.{number}"
        image.SOPInstanceUID = f"{ROOT}.{study}.2.{number}"
        image.InstanceNumber = number
        pydicom.dcmwrite(path_of(study, number), image, enforce_file_format=True)
    cli(f"study put study-{study}")


def vr_of(tag):
    return DicomDictionary[tag][0] if tag in DicomDictionary else "OB"


def marked_data_set():
    data_set = item(**dict.fromkeys(UNLISTED, TEXT))
    for tag in LISTED_TAGS:
        vr = vr_of(tag)
        if keyword_for_tag(tag) in REFERENCE_SEQUENCES:
            value = [item(ReferencedSOPClassUID=uid.CTImageStorage, ReferencedSOPInstanceUID=f"{ROOT}.1.2.0", PatientName=TEXT)]
        elif vr == "SQ":
            # Code Meaning is kept elsewhere, so it disappears only with its sequence.
            value = [item(CodeMeaning=TEXT)]
        else:
            value = TEXT.encode() if vr in ("OB", "UN") else MARKERS.get(vr, TEXT)
        data_set.add_new(tag, vr, value)
    data_set.add_new(0x00AA0010, "LO", TEXT)
    block = data_set.private_block(0x0031, TEXT, create=True)
    block.add_new(1, "LO", TEXT)
    block.add_new(2, "SQ", [item(CodeMeaning=TEXT)])
    return data_set


def unknown_sequence(tag, data_set, is_undefined_length):
    """Returns a sequence of one item that is encoded with the VR UN."""
    buffer = io.BytesIO()
    del data_set[:0x00080000]
    pydicom.dcmwrite(buffer, data_set, implicit_vr=True, little_endian=True)
    value = struct.pack("<HHI", 0xFFFE, 0xE000, buffer.tell()) + buffer.getvalue()
    element = DataElement(tag, "OB", value, is_undefined_length=is_undefined_length)
    element.VR = "UN"
    return element


def marked_image(syntax):
    image = marked_data_set()
    del image[:0x00080000]
    image.update(item(SOPClassUID=uid.CTImageStorage, Modality="CT", Rows=2, Columns=2, SamplesPerPixel=1, BitsAllocated=8))
    image.add_new("PixelData", "OB", b"\1\2\3\4")
    image.SharedFunctionalGroupsSequence = [item(DerivationImageSequence=[marked_data_set()])]
    image.add(DataElement(0x00311003, "SQ", [marked_data_set()], is_undefined_length=True))
    if syntax == uid.ExplicitVRLittleEndian:
        image.add(unknown_sequence("ReferencedSeriesSequence", marked_data_set(), False))
        image.add(unknown_sequence("AnatomicRegionSequence", marked_data_set(), True))
        image.add(unknown_sequence(0x00311004, marked_data_set(), True))
    image.ensure_file_meta()
    image.file_meta.TransferSyntaxUID = syntax
    return image


def retained_keywords(data_set):
    """Returns the listed attributes that have their marker, or a date other than the dummy value."""
    keywords = set()
    for element in (data_set[tag] for tag in LISTED_TAGS if tag in data_set):
        if element.VR == "SQ":
            is_retained = any("CodeMeaning" in nested for nested in element.value)
        elif element.VR in ("DA", "DT"):
            is_retained = element.value and not element.value.startswith("19000101")
        else:
            is_retained = str(MARKERS.get(element.VR, TEXT)) in str(element.value)
        if is_retained:
            keywords.add(element.keyword)
    return keywords


def retained_by(export, *codes):
    """Returns the retained attributes, which must be the same at every depth and in every encoding."""
    images = export.images()
    assert len(images) == 4, export.excluded
    data_sets = [images[0].ReferencedSeriesSequence[0], images[0].AnatomicRegionSequence[0]]
    for image in images:
        assert image.PatientIdentityRemoved == "YES"
        assert [code.CodeValue for code in image.DeidentificationMethodCodeSequence] == ["113100", *codes]
        data_sets += [image, image.SharedFunctionalGroupsSequence[0].DerivationImageSequence[0]]
    retained = retained_keywords(images[0])
    for data_set in data_sets:
        assert retained_keywords(data_set) == retained
        assert not any(element.is_private for element in data_set)
        assert all(data_set.get(keyword) != TEXT for keyword in UNLISTED)
        for keyword in REFERENCE_SEQUENCES:
            assert data_set[keyword][0].ReferencedSOPInstanceUID == images[0].SOPInstanceUID
            assert data_set[keyword][0].ReferencedSOPClassUID == images[0].SOPClassUID
    return retained


def basic_profile_removes_every_marker():
    assert len(LISTED_TAGS) == 655
    syntaxes = [uid.ExplicitVRLittleEndian, uid.ImplicitVRLittleEndian, uid.ExplicitVRBigEndian, uid.DeflatedExplicitVRLittleEndian]
    store(1, map(marked_image, syntaxes))
    assert len(retained_keywords(pydicom.dcmread(path_of(1, 0)))) > 600
    export = Export(1)
    export.assert_no_marker()
    assert retained_by(export) == set()
    for number, image in enumerate(export.images()):
        names = (image.PatientID, image.StudyInstanceUID, image.SeriesInstanceUID, f"{image.SOPInstanceUID}.dcm")
        assert export.paths[number].parts[1:] == names
        assert image.file_meta.MediaStorageSOPInstanceUID == image.SOPInstanceUID
        assert image.PixelData == b"\1\2\3\4"


def options_retain_only_their_attributes():
    assert retained_by(Export(1, "--retain patient-characteristics"), "113108") == PATIENT_CHARACTERISTICS

    devices = retained_by(Export(1, "--retain device-identity"), "113109")
    assert len(devices) == 32 and all(map(DEVICE_IDENTITY.search, devices)), devices

    export = Export(1, "--retain shifted-dates")
    dates = retained_by(export, "113107")
    assert {"StudyDate", "StudyTime", "AcquisitionDateTime", "RadiopharmaceuticalStartDateTime"} <= dates
    assert not {"PatientBirthDate", "PatientBirthTime", "ContextGroupVersion"} & dates
    assert DATE.encode() not in export.content() and TEXT.encode() not in export.content()
    image = export.images()[0]
    expected = {"DA": image.StudyDate, "TM": TIME, "DT": image.StudyDate + TIME}
    assert all(image[keyword].value == expected[image[keyword].VR] for keyword in dates)


def kept_attributes_replace_the_claim_of_conformance():
    for image in Export(1, "--keep-attribute SeriesDescription,ROIName").images():
        assert retained_keywords(image) == {"SeriesDescription", "ROIName"}
        assert "DeidentificationMethodCodeSequence" not in image
        assert image.DeidentificationMethod[1:] == ["SeriesDescription", "ROIName"]


def diffusion_image(syntax):
    image = sample()
    image.remove_private_tags()
    image.file_meta.TransferSyntaxUID = syntax
    image.private_block(0x0019, TEXT, create=True).add_new(0x0C, "IS", MARKERS["IS"])
    block = image.private_block(0x0019, "SIEMENS MR HEADER", create=True)
    block.add_new(0x0C, "IS", 1000)
    block.add_new(0x0F, "SH", TEXT)
    # An item does not inherit the creators of its parent.
    image.ReferencedImageSequence = [Dataset()]
    image.ReferencedImageSequence[0].add_new(0x0019110C, "IS", MARKERS["IS"])
    return image


def private_data_is_retained_or_reported():
    assert retained_by(Export(1, "--retain safe-private"), "113111") == set()
    images = [diffusion_image(uid.ExplicitVRLittleEndian), diffusion_image(uid.ImplicitVRLittleEndian)]
    store(8, [*images, sample(ImageType=["ORIGINAL", "PRIMARY", "M", "MOSAIC"]), sample()], ["EIGHT"])
    for options, loss, values in (("", "diffusion", []), ("--retain safe-private", None, ["SIEMENS MR HEADER", 1000])):
        export = Export(8, options)
        export.assert_no_marker()
        assert [export.losses.get(export.paths[number].parent) for number in range(4)] == [loss, loss, "mosaic", None], export.losses
        for image in export.images()[:2]:
            assert [element.value for element in image.iterall() if element.is_private] == values


def key_determines_the_output():
    export = Export(1)
    assert Export(1, "--via-node").content() == export.content()
    cli("exchange research create-key other.key")
    cli("exchange research create-key other.key", exit_code=1)
    assert Path("other.key").stat().st_mode & 0o077 == 0
    assert not set(Export(1, key="other.key").paths[0].parts) & set(export.paths[0].parts)


def outgoing_view_is_applied():
    store(2, [sample(StudyDate="20200101")], ["KNOWN"])
    store(3, [sample(StudyDate="20200131"), sample(StudyDate="20200131")], [f"{TEXT}3"])
    cli(f"patient merge {TEXT}3 KNOWN --yes", "admin")
    cli(f"study reject {ROOT}.3 --series {ROOT}.3.1.1 --reason-code patient-safety --yes", "admin")
    [first] = Export(2, "--retain shifted-dates").images()
    export = Export(3, "--retain shifted-dates")
    export.assert_no_marker()
    [second] = export.images()
    assert first.PatientID == second.PatientID
    assert (date.fromisoformat(second.StudyDate) - date.fromisoformat(first.StudyDate)).days == 30


def compressed(syntax, **options):
    """Returns two frames of noise, each of which has several fragments, a comment and trailing text."""
    pixels = numpy.random.default_rng(1).integers(0, 256, (128, 128), numpy.uint8)
    frame = io.BytesIO()
    Image.fromarray(pixels).save(frame, comment=TEXT * 2000, **options)
    image = sample(BitsAllocated=8, BitsStored=8, HighBit=7, PixelRepresentation=0, NumberOfFrames=2)
    image.add_new("PixelData", "OB", encaps.encapsulate([frame.getvalue() + TEXT.encode()] * 2, fragments_per_frame=5))
    image.file_meta.TransferSyntaxUID = syntax
    return image


def pixels_of(path):
    image = pydicom.dcmread(path)
    if image.file_meta.TransferSyntaxUID == uid.JPEGLSLossless:
        subprocess.run(["dcmdjpls", path, "decoded.dcm"], check=True)
        image = pydicom.dcmread("decoded.dcm")
    return image.pixel_array.tobytes() if "PixelData" in image else None


def validation_errors(path):
    report = subprocess.run(["dciodvfy", path], capture_output=True, text=True, errors="replace", check=False).stderr
    return {line for line in report.splitlines() if line.startswith("Error")}


def instances_remain_valid():
    names = "CT_small MR_small_bigendian MR_small_RLE MR_small_jp2klossless MR_small_jpeg_ls_lossless examples_overlay liver_1frame rtplan"
    images = [sample(f"{name}.dcm") for name in names.split()]
    images.append(compressed(uid.JPEGBaseline8Bit, format="JPEG", xmp=TEXT.encode(), restart_marker_rows=1))
    images.append(compressed(uid.JPEG2000Lossless, format="JPEG2000", no_jp2=True, tile_size=(64, 64)))
    store(4, images, [f"{TEXT}4"])
    for options in ("", "--retain shifted-dates,patient-characteristics,device-identity,safe-private"):
        # The MR samples are secondary images.
        export = Export(4, f"{options} --reviewed-sop-class {uid.MRImageStorage}")
        assert len(export.paths) == len(images), export.excluded
        export.assert_no_marker()
        for number, path in export.paths.items():
            assert pixels_of(path) == pixels_of(path_of(4, number)), number
            new_errors = validation_errors(path) - validation_errors(path_of(4, number))
            assert not new_errors, (number, new_errors)


def unsafe_instances_are_excluded():
    embedded_overlay = sample()
    embedded_overlay.add_new(0x60020100, "US", 16)
    # The missing frame is detected only after a part of the file has been written.
    incomplete = compressed(uid.JPEGBaseline8Bit, format="JPEG")
    incomplete.PixelData = encaps.encapsulate([b"\xff\xd8\xff\xd9" + bytes(2 << 20), b"\xff\xd8"])
    cases = [
        (sample(SOPClassUID=uid.UltrasoundImageStorage), "unreviewed-image"),
        (sample(SOPClassUID=uid.UltrasoundImageStorage, BurnedInAnnotation="YES"), "unreviewed-image"),
        (sample(SOPClassUID=uid.SecondaryCaptureImageStorage), "unreviewed-image"),
        (sample(ImageType=["DERIVED", "PRIMARY", "SCREEN SAVE"]), "unreviewed-image"),
        (sample(ImageType=["DERIVED", "SECONDARY"]), "unreviewed-image"),
        (sample(ConversionType="DF"), "unreviewed-image"),
        (sample(SOPClassUID=uid.EncapsulatedPDFStorage), "unsupported-sop-class"),
        (sample(SOPClassUID=uid.BasicTextSRStorage), "unsupported-sop-class"),
        (sample(SOPClassUID="1.3.12.2.1107.5.9.1"), "unsupported-sop-class"),
        (sample(BurnedInAnnotation="yes"), "identifying-pixels"),
        (sample(RecognizableVisualFeatures="YES"), "identifying-pixels"),
        (embedded_overlay, "identifying-pixels"),
        (compressed(uid.MPEG4HP41, format="JPEG"), "unsupported-encoding"),
        (compressed(uid.JPEG2000Lossless, format="JPEG2000"), "unsupported-encoding"),
        (compressed(uid.RLELossless, format="JPEG"), "malformed"),
        (incomplete, "malformed"),
    ]
    store(5, [image for image, _ in cases], ["FIVE"])
    export = Export(5)
    assert export.excluded == dict(enumerate(reason for _, reason in cases)), export.excluded
    assert not list(export.directory.iterdir())
    assert list(Export(5, f"--reviewed-sop-class {uid.UltrasoundImageStorage}").paths) == [0]
    assert list(Export(5, f"--reviewed-series {ROOT}.5.1.1 --reviewed-series {ROOT}.5.1.4").paths) == [4]
    store(6, [sample(), sample()], ["ONE", "OTHER"])
    store(7, [sample(), sample(PatientName="OTHER^JOHN")], ["SHARED"])
    assert Export(6).excluded == Export(7).excluded == {0: "patient-conflict", 1: "patient-conflict"}


def unsafe_arguments_are_rejected():
    for arguments in (
        "--out new",
        "Label= --out new",
        "PatientName=^ --out new",
        "--all --out study-1",
        *(f"--all --out new --keep-attribute {name}" for name in ("PatientName", "00100020", "AccessionNumber", "InstitutionName", "Unknown")),
        f"--all --out new --reviewed-sop-class {uid.BasicTextSRStorage}",
    ):
        cli(f"exchange research export --project-key trial.key {arguments}", exit_code=2)


def export_is_audited_under_the_original_study():
    records = [row for row in cli("security audit show --action export", "admin") if row["resource"] == f"main/{ROOT}.5"]
    assert {row["detail"] for row in records} == {"project/trial", "project/trial+reviewed"}, records
    assert {row["purpose"] for row in records} == {"research"}


warnings.simplefilter("ignore")
os.chdir(CLUSTER)
# With a random key, a new UID could contain a numeric marker by chance.
Path("trial.key").write_text("07" * 32)
basic_profile_removes_every_marker()
options_retain_only_their_attributes()
kept_attributes_replace_the_claim_of_conformance()
private_data_is_retained_or_reported()
key_determines_the_output()
outgoing_view_is_applied()
instances_remain_valid()
unsafe_instances_are_excluded()
unsafe_arguments_are_rejected()
export_is_audited_under_the_original_study()
