"""Tests study labels with the command line and dicomweb-client.

The arguments are the same as for governance.py.
"""

from pathlib import Path

from dicomweb_client import DICOMwebClient
from governance import CLEANUP, WEB, encode_dataset, image, run_cli
from pydicom import Dataset, uid

UID_ROOT = "1.2.826.0.1.777"
COHORT = [f"{UID_ROOT}.{number}" for number in range(1, 7)]
FIRST = COHORT[0]
OUTSIDE = f"{UID_ROOT}.9"
LABELS_TAG = "70711001"


def store_studies():
    # A sender must not be able to label a study with the private attribute of search results.
    outside = image(OUTSIDE, "P9", SOPClassUID=uid.CTImageStorage)
    outside.private_block(0x7071, "PACSVAULT", create=True).add_new(1, "LO", "trial-17")
    Path("input").mkdir()
    for dataset in [outside, *(image(study, "P1", SOPClassUID=uid.CTImageStorage) for study in COHORT)]:
        Path("input", dataset.SOPInstanceUID).write_bytes(encode_dataset(dataset))
    run_cli("study put input")


def find(conditions):
    return sorted(row["StudyInstanceUID"] for row in run_cli(f"find {conditions}"))


def check_labels():
    run_cli(f"study label add trial-17 {' '.join(COHORT)}")
    run_cli(f"study label add teaching 1.1 {FIRST} {OUTSIDE}", "PV-NOT-FOUND")
    assert run_cli("study label list") == [{"label": "teaching", "studies": 2}, {"label": "trial-17", "studies": 6}]
    assert run_cli(f"study label list {OUTSIDE}") == [{"label": "teaching"}]
    assert find("Label=trial-17") == COHORT
    assert find("Label=trial-17 Label=teaching") == [FIRST]
    assert find(f"Label=trial-17 SOPInstanceUID={FIRST}.1.1\\{OUTSIDE}.1.1 --level instance") == [FIRST]
    client = DICOMwebClient(WEB + "/dicom-web")
    rows = client.search_for_studies(search_filters={LABELS_TAG: "teaching,other"})
    labels = {row.StudyInstanceUID: row.private_block(0x7071, "PACSVAULT")[1].value for row in map(Dataset.from_json, rows)}
    assert labels == {OUTSIDE: "teaching", FIRST: ["teaching", "trial-17"]}, labels
    run_cli("exchange media export --label teaching --out medium")
    exported = {entry["resource"] for entry in run_cli("security audit show --action export")}
    assert exported == {f"main/{FIRST}", f"main/{OUTSIDE}"}, exported
    run_cli(f"study label remove trial-17 {FIRST}")
    assert find("Label=trial-17") == COHORT[1:]


with CLEANUP:
    store_studies()
    check_labels()
