"""Tests the format inventory.

The arguments are the same as for governance.py.
"""

from pathlib import Path

from governance import SCENARIO, image, run_cli
from pydicom import dcmread, uid
from pydicom.data import get_testdata_file
from pydicom.encaps import encapsulate

RETIRED_ULTRASOUND = "1.2.840.10008.5.1.4.1.1.6"
RETIRED_JPEG = "1.2.840.10008.1.2.4.55"
PRIVATE_CLASS = "1.3.12.2.1107.5.9.1"
PRIVATE_SYNTAX = "1.2.3.4"
SAMPLES = {"1.1": "MR_small_bigendian.dcm", "1.2": "SC_rgb_rle_2frame.dcm", "1.3": "rtdose_expb_1frame.dcm"}


def store_studies():
    Path("formats").mkdir()
    for study, name in SAMPLES.items():
        dataset = dcmread(get_testdata_file(name, download=False))
        dataset.update({"StudyInstanceUID": study, "SeriesInstanceUID": f"{study}.1", "SOPInstanceUID": f"{study}.1.1"})
        dataset.StudyDate = "20040826"
        dataset.save_as(f"formats/{study}.dcm", enforce_file_format=True)
    for study, sop_class, syntax, date in [
        ("1.4", RETIRED_ULTRASOUND, RETIRED_JPEG, "19970101"),
        ("1.5", RETIRED_ULTRASOUND, RETIRED_JPEG, "19971231"),
        ("1.6", PRIVATE_CLASS, PRIVATE_SYNTAX, ""),
        ("1.7", uid.CTImageStorage, uid.JPEGExtended12Bit, "20010101"),
    ]:
        dataset = image(study, SOPClassUID=sop_class, StudyDate=date, BitsAllocated=16)
        dataset.PixelData = encapsulate([b"opaque"])
        dataset.file_meta.TransferSyntaxUID = syntax
        dataset.save_as(f"formats/{study}.dcm", enforce_file_format=True, implicit_vr=False, little_endian=True)
    run_cli("study put formats")


def inventory_flags_formats_at_risk():
    store_studies()
    rows = run_cli("storage format inventory")
    fields = ["transfer_syntax", "year", "instances", "flags"]
    assert {row["sop_class"]: [row[field] for field in fields] for row in rows} == {
        uid.MRImageStorage: [uid.ExplicitVRBigEndian, 2004, 1, ["retired-syntax"]],
        uid.RTDoseStorage: [uid.ExplicitVRBigEndian, 2004, 1, ["retired-syntax"]],
        uid.SecondaryCaptureImageStorage: [uid.RLELossless, 2004, 1, []],
        RETIRED_ULTRASOUND: [RETIRED_JPEG, 1997, 2, ["retired-class", "retired-syntax", "undecodable"]],
        uid.CTImageStorage: [uid.JPEGExtended12Bit, 2001, 1, ["undecodable"]],
        PRIVATE_CLASS: [PRIVATE_SYNTAX, None, 1, ["private-class", "private-syntax", "undecodable"]],
    }, rows
    assert sum(row["size_bytes"] for row in rows) == sum(path.stat().st_size for path in Path("formats").iterdir())
    assert run_cli("storage format inventory --flagged") == [row for row in rows if row["flags"]]


if __name__ == "__main__":
    globals()[SCENARIO]()
