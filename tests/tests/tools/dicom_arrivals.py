"""Tests what happens to instances that are sent again, and to patients that share an ID.

usage: dicom_arrivals.py PACSVAULT_BINARY DIMSE_PORT ORTHANC_HTTP_PORT ORTHANC_DIMSE_PORT

The environment is that of dicom_patients.py. The peers PEER, SOUTH, EDITOR and ORTHANC must be configured.
"""

import copy
import io
import json
import os
import queue
import subprocess
import sys
from pathlib import Path

import httpx
from dicom_patients import (
    JANE,
    JOHN,
    PORT,
    TIMEOUT_S,
    PatientRootGet,
    associate,
    c_get,
    c_store,
    cli,
    conflicts_of,
    data_set,
    identities,
    image,
    retrieve,
    store,
    studies_of,
    uids,
    wait_until,
)
from injector.host import http_get
from pydicom import uid
from pynetdicom import evt, sop_class

HTTP = httpx.Client(trust_env=False, timeout=TIMEOUT_S)
WEB = os.environ["WEB_URL"]
ORTHANC = f"127.0.0.1:{sys.argv[3]}"


def is_committed(dataset, title="PEER"):
    reports = queue.Queue()
    handlers = [(evt.EVT_N_EVENT_REPORT, lambda event: (0, reports.put(event.event_type)))]
    reference = data_set(ReferencedSOPClassUID=dataset.SOPClassUID, ReferencedSOPInstanceUID=dataset.SOPInstanceUID)
    request = data_set(TransactionUID=uid.generate_uid(None), ReferencedSOPSequence=[reference])
    model = sop_class.StorageCommitmentPushModel
    answered = queue.Queue()
    handlers.append((evt.EVT_DATA_SENT, lambda _: reports.empty() or answered.put(True)))
    with associate([(model,)], title, evt_handlers=handlers) as association:
        association.send_n_action(request, 1, model, sop_class.StorageCommitmentPushModelInstance)
        answered.get(timeout=TIMEOUT_S)
    return reports.get() == 1


def changed(dataset, **values):
    result = copy.deepcopy(dataset)
    result.update(values)
    return result


def pixels(study):
    return [dataset.PixelData for dataset in retrieve(study)]


def decide(study, keep, fails=None):
    cli(f"patient conflict accept {conflicts_of(study)['pending-version']['conflict']} --use {keep} --yes", fails)


def of_patient(patient_id, **options):
    return uids(c_get(PatientRootGet, data_set(QueryRetrieveLevel="PATIENT", PatientID=patient_id), **options))


def only_accepted_content_is_committed():
    original = image("P1", JANE)
    study = store(original)
    assert is_committed(original) and not is_committed(original, "SOUTH")
    assert c_store(original, "SOUTH") == 0 and is_committed(original, "SOUTH")

    store(changed(original, PixelData=bytes(16)))
    assert pixels(study) == [original.PixelData] and not is_committed(original) and is_committed(original, "SOUTH")
    assert list(conflicts_of(study)) == ["pending-version"]
    for path in [f"studies/{study}", "studies?PatientID=P1"]:
        assert "under review" in HTTP.get(f"{WEB}/dicom-web/{path}").headers["Warning"]
    decide(study, "current")
    cli(f"study get {study} --original --out originals")
    cli("study put originals")
    assert not conflicts_of(study) and not is_committed(original)
    store(original)
    assert is_committed(original)

    # This instance is too large to be compared in memory.
    corrected = changed(original, PatientName="Poe^Jane", Rows=6000, Columns=6000, PixelData=bytes(36_000_000))
    store(corrected)
    decide(study, "pending")
    assert pixels(study) == [corrected.PixelData] and is_committed(original) and not is_committed(original, "SOUTH")
    assert not conflicts_of(study) and len(cli(f"ls {study} --original")) == 2


def peer_supersedes_only_its_own_instances():
    for first, is_held, is_replaced in [("EDITOR", False, True), ("PEER", False, False), ("EDITOR", True, False)]:
        original = image("P2", JANE)
        study = original.StudyInstanceUID
        assert c_store(original, first) == 0
        if is_held:
            cli(f"retention hold place case-1 {study}")
        assert c_store(changed(original, PixelData=bytes(16)), "EDITOR") == 0
        assert (pixels(study) == [bytes(16)]) == is_replaced == (not conflicts_of(study))
    decide(study, "pending", fails="legal hold")


def pending_version_does_not_inherit_a_reassignment():
    original = image("P4", JANE)
    study = store(original, changed(original, PixelData=bytes(16)))
    cli(f"study correct {study} PatientID=Q4 PatientName=Roe^John --reason test")
    decide(study, "pending", fails="reassigned")


def retrieval_by_patient_sends_one_person():
    janes, johns, misfiled = image("P3", JANE), image("P3", JOHN), image("P3", JOHN)
    store(janes)
    assert c_store(johns, "SOUTH") == 0
    assert of_patient("P3") == uids([janes]) and of_patient("P3", title="SOUTH") == uids([johns])
    store(misfiled)
    assert of_patient("P3", status=0xB000) == uids([janes])


def patients_without_an_id_are_separate():
    store(image("", JANE, PatientName="Unlisted^Jane"), image("", JOHN, PatientName="Unlisted^John"))
    model = sop_class.PatientRootQueryRetrieveInformationModelFind
    with associate([(model,)]) as association:
        responses = association.send_c_find(data_set(QueryRetrieveLevel="PATIENT", PatientName="Unlisted*"), model)
        assert len([match for _, match in responses if match]) == 2


def import_requires_a_choice_of_patient():
    local = store(image("P5", JANE), image("P6", JOHN))
    for choice, patient_id in [("--issuer LAKESIDE", "P5"), ("--patient P6", "P6")]:
        outside = image("P5", JOHN)
        outside.save_as("outside.dcm", enforce_file_format=True)
        assert "Doe, Jane" in str(cli("study import outside.dcm")[0]["same_id_in_archive"])
        for wrong in ["--patient P5@HOME", "--issuer HOME"]:
            cli(f"study import outside.dcm {wrong} --yes", fails="PV-AMBIGUOUS-PATIENT")
        cli(f"study import outside.dcm {choice} --yes")
        assert identities(outside.StudyInstanceUID) == [(patient_id, JOHN)] and studies_of("P5") == {local}


def orthanc_amends_and_returns_a_study():
    def post(path, **options):
        return HTTP.post(f"http://{ORTHANC}/{path}", **options).raise_for_status().json()

    study = uid.generate_uid(None)
    for syntax in [uid.ExplicitVRLittleEndian, uid.ImplicitVRLittleEndian]:
        store(image("P7", JANE, study, syntax=syntax, Rows=32, Columns=32, PixelData=os.urandom(1024)))
    changes = ["patient update P7 PatientName=Müller^Jane --yes", "patient merge P7 P8 --yes", f"storage pack run {study}", "status"]
    for count, change in enumerate(changes, 3):
        post("modalities/archive/move", json={"Level": "Study", "Resources": [{"StudyInstanceUID": study}]})
        [fetched] = post("tools/find", json={"Level": "Study", "Query": {}})
        patient_id, person = identities(study)[0]
        report = io.BytesIO()
        image(patient_id, person, study, SpecificCharacterSet="ISO_IR 192").save_as(report, enforce_file_format=True)
        post("instances", content=report.getvalue())
        cli(change)
        assert post("modalities/archive/store", json=[fetched])["FailedInstancesCount"] == 0
        assert len(retrieve(study)) == count and not conflicts_of(study), change
        HTTP.delete(f"http://{ORTHANC}/studies/{fetched}").raise_for_status()
    retrieve(study)[0].save_as("fetched.dcm", enforce_file_format=True)
    for convert in ["dcmconv +ti", "dcmconv +tb", "dcmconv +td", "dcmcrle", "dcmcjpeg", "dcmcjpls"]:
        subprocess.check_call([*convert.split(), "fetched.dcm", "converted.dcm"])
        headers = {"Content-Type": "application/dicom"}
        HTTP.post(f"{WEB}/dicom-web/studies", content=Path("converted.dcm").read_bytes(), headers=headers).raise_for_status()
        assert not conflicts_of(study), convert
    assert {row["version"] for row in cli(f"ls {study}")} == {1}


settings = {"HttpPort": int(sys.argv[3]), "DicomPort": int(sys.argv[4]), "DicomModalities": {"archive": ["PACSVAULT", "127.0.0.1", PORT]}}
Path("orthanc.json").write_text(json.dumps(settings))
orthanc = subprocess.Popen(["Orthanc", "--logfile=orthanc.log", "orthanc.json"])
try:
    only_accepted_content_is_committed()
    peer_supersedes_only_its_own_instances()
    retrieval_by_patient_sends_one_person()
    pending_version_does_not_inherit_a_reassignment()
    patients_without_an_id_are_separate()
    import_requires_a_choice_of_patient()
    wait_until("Orthanc", lambda: http_get(ORTHANC, "/system")[0] == 200)
    orthanc_amends_and_returns_a_study()
finally:
    orthanc.kill()
