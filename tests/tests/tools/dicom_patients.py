"""Tests merges, corrections, rejections, moves, holds and erasures with the pacsvault command and pynetdicom.

usage: dicom_patients.py PACSVAULT_BINARY DIMSE_PORT CASE...

The environment must configure the command for an operator. Each case uses its own patient IDs, so the cases can share
a cluster. Files are written to the current directory. WEB_URL is the address of the gateway.
"""

import contextlib
import io
import json
import os
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import httpx
from pydicom import dcmread
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import (
    DeflatedExplicitVRLittleEndian,
    ExplicitVRLittleEndian,
    ImplicitVRLittleEndian,
    KeyObjectSelectionDocumentStorage,
    SecondaryCaptureImageStorage,
    generate_uid,
)
from pynetdicom import AE, build_role, evt
from pynetdicom.sop_class import PatientRootQueryRetrieveInformationModelGet as PatientRootGet
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind as StudyRootFind
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as StudyRootGet

PACSVAULT = sys.argv[1]
PORT = int(sys.argv[2])
TIMEOUT_S = 120

JANE = {"PatientName": "Doe^Jane", "PatientBirthDate": "19800214", "PatientSex": "F"}
JOHN = {"PatientName": "Roe^John", "PatientBirthDate": "19500101", "PatientSex": "M"}
UNKNOWN = {"PatientName": "Trauma^Alpha", "PatientBirthDate": "", "PatientSex": ""}
# The attributes of John that a correction cannot set, and must therefore remove.
JOHNS_DETAILS = {"OtherPatientNames": "Roe^Jack", "PatientAddress": "1 Roe Street", "PatientAge": "075Y"}


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def image(patient_id, person, study=None, series=None, syntax=ExplicitVRLittleEndian, **values):
    """Returns a valid Secondary Capture image. Without `study` or `series`, it gets a new one."""
    dataset = data_set(SOPClassUID=SecondaryCaptureImageStorage, SOPInstanceUID=generate_uid(None))
    dataset.update({"PatientID": patient_id, **person})
    dataset.update({"StudyInstanceUID": study or generate_uid(None), "SeriesInstanceUID": series or generate_uid(None)})
    dataset.update({"StudyDate": "20250503", "StudyTime": "1200", "StudyID": "1", "AccessionNumber": "A1"})
    dataset.update({"ReferringPhysicianName": "", "Modality": "OT", "ConversionType": "WSD", "Laterality": ""})
    dataset.update({"SeriesNumber": 1, "InstanceNumber": 1, "PatientOrientation": ""})
    dataset.update({"Rows": 4, "Columns": 4, "SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2"})
    dataset.update({"BitsAllocated": 8, "BitsStored": 8, "HighBit": 7, "PixelRepresentation": 0})
    dataset.add_new("PixelData", "OB", dataset.SOPInstanceUID[-16:].encode())
    dataset.update(values)
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = syntax
    return dataset


def run(line):
    return subprocess.run([PACSVAULT, *shlex.split(line)], capture_output=True, text=True, timeout=TIMEOUT_S)


def cli(line, fails=None):
    """Runs a command and returns its JSON lines. It must succeed or, if `fails` is given, fail with that text."""
    result = run(line + " --json")
    is_expected = (result.returncode != 0 and fails in result.stderr) if fails else result.returncode == 0
    assert is_expected, (line, result.stdout, result.stderr)
    return [json.loads(entry) for entry in result.stdout.splitlines()]


def assert_prints(line, *expected):
    result = run(line)
    assert result.returncode == 0 and all(text in result.stdout for text in expected), (line, result)


@contextlib.contextmanager
def associate(contexts, title="PEER", **options):
    ae = AE(title)
    ae.dimse_timeout = ae.acse_timeout = ae.network_timeout = TIMEOUT_S
    for context in contexts:
        ae.add_requested_context(*context)
    association = ae.associate("127.0.0.1", PORT, ae_title="PACSVAULT", **options)
    assert association.is_established
    try:
        yield association
    finally:
        association.release()


def c_store(dataset, title="PEER"):
    with associate([(dataset.SOPClassUID, dataset.file_meta.TransferSyntaxUID)], title) as association:
        return association.send_c_store(dataset).Status


def store(*datasets):
    """Stores the instances, and returns the Study Instance UID of the first."""
    for dataset in datasets:
        assert c_store(dataset) == 0
    return datasets[0].StudyInstanceUID


def c_get(model, query, title="PEER", status=0):
    received = []

    def on_store(event):
        received.append(dcmread(io.BytesIO(event.encoded_dataset())))
        return 0

    syntaxes = [ExplicitVRLittleEndian, ImplicitVRLittleEndian, DeflatedExplicitVRLittleEndian]
    contexts = [(model,), *((SecondaryCaptureImageStorage, syntax) for syntax in syntaxes)]
    role = build_role(SecondaryCaptureImageStorage, scp_role=True)
    with associate(contexts, title, ext_neg=[role], evt_handlers=[(evt.EVT_C_STORE, on_store)]) as association:
        statuses = [response.Status for response, _ in association.send_c_get(query, model)]
    assert statuses[-1] == status, statuses
    return sorted(received, key=lambda dataset: dataset.InstanceNumber)


def retrieve(study):
    return c_get(StudyRootGet, data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=study))


def studies_of(patient_id):
    """Returns the studies that C-FIND lists for a patient ID."""
    query = data_set(QueryRetrieveLevel="STUDY", PatientID=patient_id, StudyInstanceUID="")
    with associate([(StudyRootFind,)]) as association:
        return {match.StudyInstanceUID for _, match in association.send_c_find(query, StudyRootFind) if match}


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for: " + description
        time.sleep(0.1)


def identity(dataset):
    return dataset.PatientID, {keyword: str(dataset[keyword].value) for keyword in JANE}


def identities(study):
    return [identity(dataset) for dataset in retrieve(study)]


def uids(datasets):
    return [dataset.SOPInstanceUID for dataset in datasets]


def validation_errors(dataset):
    dataset.save_as("validated.dcm", enforce_file_format=True)
    report = subprocess.run(["dciodvfy", "validated.dcm"], capture_output=True, text=True, errors="replace").stderr
    assert "SCImage" in report, report
    return {line for line in report.splitlines() if "Error" in line}


def assert_no_new_errors(original, edited):
    new_errors = validation_errors(edited) - validation_errors(original)
    assert not new_errors, new_errors


def custody(study):
    """Returns the actions in the chain of custody of a study."""
    return {record["action"] for record in cli(f"study history {study}")}


def conflicts_of(study):
    """Returns the open conflicts that involve a study, by kind, except those that show Jane or John under several IDs."""
    details = [cli(f"patient conflict show {row['conflict']}")[0] for row in cli("patient conflict list")]
    return {
        conflict["kind"]: conflict
        for conflict in details
        if conflict["kind"] != "other-id" and any(row["study"] == f"main/{study}" for row in conflict["studies"])
    }


def planned_people(rows):
    return {(patient["name"], patient["birth_date"]) for row in rows for patient in row.get("patients", [])}


def merge_is_a_standing_rule():
    original = image("TEMP1", UNKNOWN)
    first = store(original)
    store(image("M1", JANE))
    plan = cli("patient merge TEMP1 M1")
    assert [(row["role"], row["name"], row["birth_date"], row["studies"]) for row in plan[:2]] == [
        ("source", "Trauma^Alpha", "", 1),
        ("target", "Doe^Jane", "19800214", 1),
    ], plan
    assert plan[-1] == {"done": False} and identities(first) == [("TEMP1", UNKNOWN)]

    cli("patient merge TEMP1 M1 --reason identified --yes")
    later = store(image("TEMP1", UNKNOWN))
    assert identities(first) == identities(later) == [("M1", JANE)]
    assert_no_new_errors(original, retrieve(first)[0])
    [patient] = cli("patient show TEMP1")
    assert (patient["patient"], patient["merged_patients"], len(patient["studies"])) == ("M1", ["TEMP1"], 3), patient
    assert_prints("patient show M1", "Merged patients: TEMP1", "Trauma^Alpha", "identified")
    accessed = {row["resource"] for row in cli("patient access-report --patient M1") if row["action"] == "read"}
    assert {f"main/{first}", f"main/{later}"} <= accessed, accessed

    cli("patient merge TEMP1 M1 --undo --yes")
    assert identities(later) == [("TEMP1", UNKNOWN)]
    assert {"merge-patient", "unmerge-patient"} <= custody(first)
    assert "apply-patient-rule" in custody(later)

    # The permanent ID of a trauma patient usually has no images yet.
    cli("patient merge TEMP1 M2 PatientName=Roe^John PatientBirthDate=19500101 PatientSex=M --yes")
    assert identities(first) == [("M2", JOHN)]


def update_changes_all_studies():
    study = store(image("U1", JANE))
    cli("patient update U1 PatientBirthDate=1980-02-14 --yes", fails="YYYYMMDD")
    cli("patient update U0 PatientName=Poe^Jane --yes", fails="PV-NOT-FOUND")
    cli("patient update U1 PatientName=Poe^Jane --yes")
    assert identities(study) == [("U1", JANE | {"PatientName": "Poe^Jane"})]
    cli(f"study correct {study} PatientName=Doe^Jane --reason test", fails="overrides them")
    cli("patient update U1 --undo --yes")
    assert identities(study) == [("U1", JANE)]
    assert "update-patient" in custody(study)


def as_of_now():
    return f"--as-of {datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}Z"


def purge(study):
    cli(f"study delete {study} --yes")
    cli(f"retention trash empty {study} --yes")


def restore_offers_to_undo_a_merge():
    original = image("W1", JANE)
    study = store(original)
    store(image("W2", JOHN))
    restore = f"study restore --patient W1 {as_of_now()} --yes"
    cli("patient merge W1 W2 --yes", fails="--force")
    cli("patient merge W1 W2 --force --yes")
    assert_prints(restore, "patient W1 merged into W2", "--undo-identity")
    assert identities(study) == [("W2", JOHN)]
    cli(restore + " --undo-identity")
    assert identities(study) == [("W1", JANE)]
    assert_prints(restore, "no changes")

    # The merge is also undone if the only study has since been purged and stored again.
    restore = f"study restore --patient W2 {as_of_now()} --undo-identity --yes"
    cli("patient merge W1 W2 --force --yes")
    purge(study)
    store(original)
    cli(restore, fails="purged")
    assert identities(study) == [("W1", JANE)]


def shared_id_is_ambiguous():
    janes = store(image("100", JANE))
    johns = store(image("100", JOHN))
    plan = cli("patient erase --patient 100 --yes", fails="PV-AMBIGUOUS-PATIENT")
    assert planned_people(plan) == {("Doe^Jane", "19800214"), ("Roe^John", "19500101")}, plan
    conflict = conflicts_of(johns)["demographics"]["conflict"]
    assert_prints(f"patient conflict show {conflict}", "Roe^John", "IssuerOfPatientID=")

    cli(f"study correct {johns} IssuerOfPatientID=SOUTH --reason 'other clinic'")
    assert not conflicts_of(janes) and identities(johns) == [("100", JOHN)]
    cli("patient merge 100 200 --yes", fails="more than one issuer")
    cli("patient erase --patient 100 --yes", fails="more than one issuer")
    cli("patient erase --patient 100@SOUTH --yes")
    assert identities(janes) == [("100", JANE)] and not retrieve(johns)

    # The review queue does not list a study in the trash, but it still belongs to another person.
    trashed = store(image("100", JOHN))
    cli(f"study delete {trashed} --yes")
    cli("patient erase --patient 100 --yes", fails="PV-ERASURE-INCOMPLETE")
    assert cli(f"explain {trashed}")[0]["trashed"] > 0


def erasure_follows_merges():
    survivor = store(image("E1", JANE))
    cli("patient merge TEMP2 E1 --yes")
    merged = generate_uid(None)
    store(*(image("TEMP2", UNKNOWN, merged) for _ in range(3)))
    rows = cli("patient erase --patient E1 --yes")
    assert {row["study"] for row in rows if "state" in row} == {f"main/{survivor}", f"main/{merged}"}, rows
    assert not retrieve(survivor) and not retrieve(merged)
    for patient_id in ["E1", "TEMP2"]:
        cli(f"patient show {patient_id}", fails="PV-NOT-FOUND")


def erased_study_is_flagged_when_it_returns():
    dataset = image("E2", JANE)
    study = store(dataset)
    cli("patient erase --patient E2 --yes")
    # A write that starts in the millisecond of the erasure is rejected.
    wait_until("the study is accepted", lambda: c_store(dataset) == 0)
    conflict = conflicts_of(study)["erased-study"]
    assert conflict["remedies"][0]["command"] == f"pacsvault patient erase --study {study}", conflict
    cli(f"patient conflict accept {conflict['conflict']}")
    assert conflicts_of(study)
    cli(f"patient conflict accept {conflict['conflict']} --yes")
    assert not conflicts_of(study) and "accept-conflict" in custody(study)


def hold_follows_the_patient():
    studies = [store(image("H1", JANE))]
    assert planned_people(cli("retention hold place case-17 --patient H1")) == {("Doe^Jane", "19800214")}
    cli("retention hold place case-18 --patient H2", fails="PV-NOT-FOUND")
    cli("retention hold place case-18 --patient H2@")
    studies += [store(image("H1", JANE)), store(image("TEMP17", UNKNOWN)), store(image("H3", JOHN))]
    cli("patient merge TEMP17 H1 --yes")
    cli(f"study correct {studies[-1]} PatientID=H1 --force --reason mistaken")
    future = store(image("H2", JOHN))
    cli("patient erase --patient H1 --yes", fails="4 of 4")
    cli("patient erase --patient H2 --yes", fails="1 of 1")
    assert all(retrieve(study) for study in [*studies, future])
    holds = {(hold["scope"], hold["on_patient"]) for hold in cli("retention hold list") if hold["name"] == "case-17"}
    assert holds == {("main", True), *((f"main/{study}", False) for study in studies)}, holds
    assert all(study["holds"] == ["case-17"] for study in cli("patient show H1")[0]["studies"])


def correction_replaces_the_patient_module():
    store(image("C1", JANE))
    other_ids = [data_set(PatientID="JOHN-OTHER", TypeOfPatientID="TEXT")]
    original = image("C2", JOHN, OtherPatientIDsSequence=other_ids, **JOHNS_DETAILS)
    study = store(original)
    cli(f"study correct {study} PatientID=C1 --force --reason 'wrong worklist entry'")
    [corrected] = retrieve(study)
    assert identity(corrected) == ("C1", JANE) and corrected.PixelData == original.PixelData
    assert not any(keyword in corrected for keyword in [*JOHNS_DETAILS, "OtherPatientIDsSequence"]), corrected
    [modification] = corrected.OriginalAttributesSequence
    assert identity(modification.ModifiedAttributesSequence[0]) == ("C2", JOHN)
    assert_no_new_errors(original, corrected)
    assert "correct" in custody(study) and not conflicts_of(study)

    # John is then imaged under the same worklist entry.
    late = image("C2", JOHN, study, original.SeriesInstanceUID, InstanceNumber=2)
    store(late)
    assert identities(study) == [("C1", JANE), ("C2", JOHN)] and list(conflicts_of(study)) == ["mixed-study"]
    cli(f"study correct {study} AccessionNumber=A2 --reason test", fails="arrived after")
    cli(f"study split {study} --patient C2 --yes")

    # The demographics of the first correction must not remain after the second.
    cli(f"study correct {study} PatientID=C3 PatientName=Poe^Pat --reason 'wrong again'")
    assert identities(study) == [("C3", UNKNOWN | {"PatientName": "Poe^Pat"})]
    cli(f"study correct {study} --revert-to 0 --reason 'it was right'")
    assert retrieve(study) == [original]


def correction_rejects_doubtful_values():
    store(image("D1", JANE), image("D2", JANE, IssuerOfPatientID="SOUTH"))
    study = store(image("D3", JOHN))
    for values, message in [
        ("PatientBirthDate=14.02.1980", "YYYYMMDD"),
        ("PatientSex=female", "M, F or O"),
        ("PatientID=D1", "--force"),
        ("PatientID=D1 PatientName=Poe^Pat", "another name"),
        ("PatientID=D2", "specify IssuerOfPatientID"),
    ]:
        cli(f"study correct {study} {values} --reason test", fails=message)
    assert not cli(f"study correct {study}")


def mixed_study_can_be_split():
    janes = image("1-23", JANE)
    study = janes.StudyInstanceUID
    johns = image("12-3", JOHN, study, InstanceNumber=2, **JOHNS_DETAILS)
    store(janes, johns)
    by_patient = data_set(QueryRetrieveLevel="PATIENT", PatientID="1-23")
    assert uids(c_get(PatientRootGet, by_patient)) == uids([janes])
    assert list(conflicts_of(study)) == ["mixed-study"]
    cli(f"study split {study} --yes", fails="several patients")

    planned = cli(f"study split {study} --patient 12-3")[-2]["target_study"]
    assert not retrieve(planned)
    for moved_count in [1, 0]:
        result = cli(f"study split {study} --patient 12-3 --yes")[-1]
        assert (result["target_study"], result["instances"]) == (planned, moved_count), result
    [copy] = retrieve(planned)
    assert identity(copy) == ("12-3", JOHN) and copy.PatientAddress == johns.PatientAddress
    assert copy.SOPInstanceUID != johns.SOPInstanceUID and copy.PixelData == johns.PixelData
    assert_no_new_errors(johns, copy)
    assert retrieve(study) == [janes] and not conflicts_of(study)
    wait_until("the query reflects the split", lambda: studies_of("12-3") == {planned})
    assert c_store(johns) != 0
    # The rejected instances of the other patient do not make a correction ambiguous.
    cli(f"study correct {study} AccessionNumber=A2 --reason 'wrong order'")


def placeholder_id_can_be_split():
    janes = image("0000", JANE)
    study = janes.StudyInstanceUID
    johns = image("0000", JOHN, study)
    store(janes, johns)
    assert list(conflicts_of(study)) == ["demographics"]
    new_study = cli(f"study split {study} --series {johns.SeriesInstanceUID} --yes")[-1]["target_study"]
    cli(f"study correct {new_study} PatientID=S2 PatientName=Roe^John --reason identified")
    assert not conflicts_of(study) and identities(study) == [("0000", JANE)]


def series_can_be_moved():
    janes = image("V1", JANE, AccessionNumber="JANE-1", InstanceNumber=9)
    target = store(janes)
    stays = image("V2", JOHN, InstanceNumber=0)
    source = stays.StudyInstanceUID
    series = generate_uid(None)
    syntaxes = [ExplicitVRLittleEndian, ImplicitVRLittleEndian, DeflatedExplicitVRLittleEndian]
    moved = [
        image("V2", JOHN, source, series, syntax, InstanceNumber=number, **JOHNS_DETAILS)
        for number, syntax in enumerate(syntaxes, 1)
    ]
    reference = data_set(ReferencedSOPClassUID=moved[0].SOPClassUID, ReferencedSOPInstanceUID=moved[0].SOPInstanceUID)
    moved[1].ReferencedImageSequence = [reference]
    # This instance is larger than the part of a copy that is held in memory.
    moved[0].update({"Rows": 4200, "Columns": 4200, "PixelData": bytes(range(200)) * (21 * 4200)})
    store(stays, *moved)
    move = f"study move {source} {target} --series {series} --yes"
    cli(move, fails="--force")
    cli(f"study move {source} {target} --series 1.2.3 --yes", fails="PV-NOT-FOUND")

    as_of = as_of_now()
    cli(move + " --force")
    cli(f"study restore {source} {target} {as_of} --delete-newer --yes")
    copies = retrieve(target)[:-1]
    assert [copy.PixelData for copy in copies] == [original.PixelData for original in moved]
    for original, copy in zip(moved, copies):
        assert (identity(copy), copy.AccessionNumber) == (("V1", JANE), "JANE-1")
        assert "Roe" not in str(copy) and "19500101" not in str(copy), copy
        earlier = copy.OriginalAttributesSequence[-1].ModifiedAttributesSequence[0]
        assert (earlier.StudyInstanceUID, earlier.SOPInstanceUID) == (source, original.SOPInstanceUID)
    assert copies[1].ReferencedImageSequence[0].ReferencedSOPInstanceUID == copies[0].SOPInstanceUID
    assert_no_new_errors(moved[1], copies[1])
    assert uids(retrieve(source)) == uids([stays]) and not conflicts_of(target)

    cli(f"study reinstate {source} --series {series} --yes")
    assert uids(retrieve(source)) == uids([stays, *moved]) and retrieve(target) == [janes]
    assert {"reject", "reinstate"} <= custody(source)
    assert_prints(f"study history {source}", "incorrect-worklist-entry: 3 records")

    # The rejected copies cannot be stored again, so another move needs new UIDs.
    cli(f"study move {source} {target} --instance {moved[1].SOPInstanceUID} --force --yes")
    [again, _] = retrieve(target)
    assert again.PixelData == moved[1].PixelData and again.SOPInstanceUID not in uids(copies)


def health_report():
    return subprocess.run([sys.argv[1], "health"], capture_output=True, text=True).stdout


def interrupted_move_can_be_completed():
    target = store(image("I1", JANE, InstanceNumber=9))
    source = generate_uid(None)
    intact = [image("I2", JOHN, source, source + ".1", InstanceNumber=number) for number in range(5)]
    store(*intact)
    # A sequence that is too large to edit interrupts the move after some copies have been stored.
    bad = image("I2", JOHN, source, source + ".2", WaveformSequence=[data_set(EncapsulatedDocument=bytes(17 << 20))])
    store(bad)
    job = cli(f"study move {source} {target} --force --yes", fails="cannot copy")[-1]["job"]
    wait_until("the failure is reported", lambda: f"move job {job} has failed" in health_report())
    assert_prints(f"cluster job show {job}", "failed: cannot copy")
    assert len(retrieve(target)) > 1 and "reject" not in custody(source)
    cli(f"study split {source} --yes", fails="an interrupted move")

    cli(f"study reject {source} --instance {bad.SOPInstanceUID} --reason-code quality --yes")
    cli("patient merge I1 I3 --yes")
    cli(f"cluster job resume {job}")
    cli(f"cluster job wait {job}", fails="has changed since the plan")
    cli("patient merge I1 I3 --undo --yes")
    cli(f"cluster job resume {job}")
    cli(f"cluster job wait {job}")
    assert [row["done"] for row in cli("cluster job list") if row["job"] == job] == [5]
    assert [copy.PixelData for copy in retrieve(target)[:-1]] == [original.PixelData for original in intact]
    assert not retrieve(source)


def rejection_can_be_withdrawn():
    sharp = image("R1", JANE)
    study = sharp.StudyInstanceUID
    blurred = image("R1", JANE, study, InstanceNumber=2)
    store(sharp, blurred)
    reject = f"study reject {study} --instance {blurred.SOPInstanceUID} --reason-code quality"
    cli(reject)
    assert len(retrieve(study)) == 2
    cli(reject + " --yes")
    store(blurred)
    assert retrieve(study) == [sharp]
    cli(f"study reject {study} --reason-code patient-safety --yes")
    assert not retrieve(study) and c_store(blurred) != 0
    assert_prints(f"study reinstate {study} --yes", "Reinstated 2 instances")
    assert retrieve(study) == [sharp, blurred]

    # A purged instance can be reinstated and stored again, unless it has been moved to another study.
    cli(f"study split {study} --instance {blurred.SOPInstanceUID} --yes")
    cli(f"study reject {study} --reason-code patient-safety --yes")
    purge(study)
    assert_prints(f"study reinstate {study} --yes", "Reinstated 1 instance")
    assert c_store(sharp) == 0 and c_store(blurred) != 0


def viewer_sees_changes_to_buffered_images():
    study, series = generate_uid(None), generate_uid(None)
    images = [image("V1", JANE, study, series, InstanceNumber=number) for number in range(8)]
    store(*images)
    *viewed, rejected, erased = images
    url = f"{os.environ['WEB_URL']}/dicom-web/studies/{study}/series/{series}/instances"
    http = httpx.Client(trust_env=False, timeout=TIMEOUT_S, headers={"Accept": "application/octet-stream"})

    def frame(dataset):
        return http.get(f"{url}/{dataset.SOPInstanceUID}/frames/1")

    # Scrolling keeps the lease on the view alive, and causes the last two images to be read ahead.
    with ThreadPoolExecutor() as pool:
        rejection = pool.submit(cli, f"study reject {study} --instance {rejected.SOPInstanceUID} --reason-code quality --yes")
        while not rejection.done():
            for dataset in viewed:
                assert frame(dataset).content == dataset.PixelData
        rejection.result()
    assert frame(rejected).status_code == 404
    cli("patient erase --patient V1 --yes")
    assert frame(erased).status_code == 404


def study_put_applies_rejection_notes():
    kept = image("N1", JANE)
    study = kept.StudyInstanceUID
    rejected = image("N1", JANE, study, InstanceNumber=2)
    store(kept, rejected)
    reference = data_set(ReferencedSOPClassUID=rejected.SOPClassUID, ReferencedSOPInstanceUID=rejected.SOPInstanceUID)
    series = data_set(SeriesInstanceUID=rejected.SeriesInstanceUID, ReferencedSOPSequence=[reference])
    title = data_set(CodeValue="113037", CodingSchemeDesignator="DCM", CodeMeaning="Patient safety")
    note = data_set(SOPClassUID=KeyObjectSelectionDocumentStorage, SOPInstanceUID=generate_uid(None), Modality="KO")
    note.update({"PatientID": "N1", **JANE, "StudyInstanceUID": study, "SeriesInstanceUID": generate_uid(None)})
    note.ConceptNameCodeSequence = [title]
    evidence = data_set(StudyInstanceUID=study, ReferencedSeriesSequence=[series])
    note.CurrentRequestedProcedureEvidenceSequence = [evidence]
    note.file_meta = kept.file_meta
    note.save_as("note.dcm", enforce_file_format=True)
    cli("study put note.dcm")
    assert uids(retrieve(study)) == uids([kept])
    assert_prints(f"study reinstate {study} --instance {note.SOPInstanceUID} --yes", "Reinstated 1 instance.")
    cli("study put note.dcm")
    assert uids(retrieve(study)) == uids([kept, rejected])

    # A note also hides its own UID in the other studies that it lists. Here, key images have that UID.
    other = image("N1", JANE)
    store(other)
    other_study = other.StudyInstanceUID
    note.SOPInstanceUID = generate_uid(None)
    evidence = data_set(StudyInstanceUID=other_study, ReferencedSeriesSequence=[series])
    note.CurrentRequestedProcedureEvidenceSequence.append(evidence)
    note.save_as("note.dcm", enforce_file_format=True)
    cli("study put note.dcm")
    note.StudyInstanceUID = other_study
    note.SeriesInstanceUID = generate_uid(None)
    title.CodeValue = "113000"
    note.save_as("key-images.dcm", enforce_file_format=True)
    cli("study put key-images.dcm")
    assert uids(retrieve(other_study)) == uids([other])
    cli(f"study reinstate {other_study} --yes")
    assert_prints(f"ls {other_study}", note.SOPInstanceUID)


if __name__ == "__main__":
    for case in sys.argv[3:]:
        globals()[case]()
        print(f"passed: {case}")
