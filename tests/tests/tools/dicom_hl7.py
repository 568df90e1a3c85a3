"""Tests rejection notes, default issuers and the HL7 listener. tests/tests/integration/dicom_hl7.rs lists the peers.

usage: dicom_hl7.py ENDPOINTS CASE...

ENDPOINTS is a JSON object with the ports and addresses of the gateways. The current directory must contain the
cluster's `pki` directory.
"""

import contextlib
import copy
import io
import itertools
import json
import os
import queue
import random
import re
import socket
import ssl
import subprocess
import sys
import warnings
from pathlib import Path

import hl7
import httpx
from dicomweb_client.api import DICOMwebClient
from hl7apy.parser import parse_message
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, KeyObjectSelectionDocumentStorage, generate_uid
from pynetdicom import AE, build_role, evt
from pynetdicom.sop_class import StorageCommitmentPushModel as Commitment
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind as Find
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as Get
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove as Move

warnings.filterwarnings("ignore")
ENDPOINTS = json.loads(sys.argv[1])
WEB_URL = ENDPOINTS["web"] + "/dicom-web"
WEB = DICOMwebClient(WEB_URL)
TIMEOUT_S = 120
# The gateway uses plain HTTP. Without `verify=False`, every request would load the CA certificates.
HTTP_OPTIONS = {"trust_env": False, "verify": False, "timeout": TIMEOUT_S}
STORAGE_CLASSES = [CTImageStorage, KeyObjectSelectionDocumentStorage]
CONTROL_IDS = itertools.count(1)

OF_INTEREST = "113000"
QUALITY = "113001"
PATIENT_SAFETY = "113037"
INCORRECT_WORKLIST_ENTRY = "113038"
RETENTION_EXPIRED = "113039"
WITHDRAWN = "131360"

NOT_AUTHORIZED = 0x0124
CANNOT_UNDERSTAND = 0xC000


def admin(line):
    return subprocess.check_output([ENDPOINTS["cli"], "--config", "admin.toml", *line.split()], text=True)


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def instance(sop_class, **values):
    dataset = data_set(SOPClassUID=sop_class, PatientID="IOCM", PatientName="Doe^Jane")
    for keyword in ["StudyInstanceUID", "SeriesInstanceUID", "SOPInstanceUID"]:
        setattr(dataset, keyword, generate_uid(None))
    dataset.update(values)
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    return dataset


def image(**values):
    dataset = instance(CTImageStorage, Modality="CT", **values)
    dataset.update({"Rows": 4, "Columns": 4, "SamplesPerPixel": 1, "PhotometricInterpretation": "MONOCHROME2"})
    dataset.update({"BitsAllocated": 8, "BitsStored": 8, "HighBit": 7, "PixelRepresentation": 0})
    dataset.add_new("PixelData", "OB", bytes(range(16)))
    return dataset


def series(count):
    """Returns the images of a series in a new study."""
    uids = {"StudyInstanceUID": generate_uid(None), "SeriesInstanceUID": generate_uid(None)}
    return [image(**uids) for _ in range(count)]


def reference(dataset):
    return data_set(ReferencedSOPClassUID=dataset.SOPClassUID, ReferencedSOPInstanceUID=dataset.SOPInstanceUID)


def note(title, target, **values):
    """Returns a Key Object Selection document that selects `target`."""
    selected = data_set(SeriesInstanceUID=target.SeriesInstanceUID, ReferencedSOPSequence=[reference(target)])
    evidence = data_set(StudyInstanceUID=target.StudyInstanceUID, ReferencedSeriesSequence=[selected])
    content = data_set(RelationshipType="CONTAINS", ValueType="IMAGE", ReferencedSOPSequence=[reference(target)])
    document = instance(
        KeyObjectSelectionDocumentStorage,
        StudyInstanceUID=target.StudyInstanceUID,
        Modality="KO",
        ValueType="CONTAINER",
        ConceptNameCodeSequence=[data_set(CodeValue=title, CodingSchemeDesignator="DCM", CodeMeaning="Title")],
        CurrentRequestedProcedureEvidenceSequence=[evidence],
        ContentSequence=[content],
    )
    document.update(values)
    return document


def uids(*datasets):
    return {dataset.SOPInstanceUID for dataset in datasets}


@contextlib.contextmanager
def associate(classes, ae_title="PACS", **options):
    ae = AE(ae_title)
    ae.dimse_timeout = ae.acse_timeout = ae.network_timeout = TIMEOUT_S
    for sop_class in classes:
        ae.add_requested_context(sop_class, ExplicitVRLittleEndian)
    association = ae.associate("127.0.0.1", ENDPOINTS["dicom"], ae_title="PACSVAULT", **options)
    assert association.is_established
    yield association
    association.release()


def c_store(*datasets, **options):
    with associate(STORAGE_CLASSES, **options) as association:
        return [association.send_c_store(dataset) for dataset in datasets]


def store(*datasets, **options):
    for response in c_store(*datasets, **options):
        assert response.Status == 0, response


def stow(dataset):
    file = io.BytesIO()
    dataset.save_as(file, enforce_file_format=True)
    headers = {"Content-Type": "application/dicom"}
    return httpx.post(f"{WEB_URL}/studies", content=file.getvalue(), headers=headers, **HTTP_OPTIONS)


def query(dataset, level="STUDY", **keys):
    return data_set(QueryRetrieveLevel=level, StudyInstanceUID=dataset.StudyInstanceUID, **keys)


def c_find(identifier):
    with associate([Find]) as association:
        *matches, (status, _) = association.send_c_find(identifier, Find)
    assert status.Status == 0, status
    return [match for _, match in matches]


def collect_into(received):
    return (evt.EVT_C_STORE, lambda event: received.append(event.dataset) or 0)


def c_get(identifier):
    received = []
    roles = [build_role(sop_class, scp_role=True) for sop_class in STORAGE_CLASSES]
    with associate([Get, *STORAGE_CLASSES], ext_neg=roles, evt_handlers=[collect_into(received)]) as association:
        *_, (status, _) = association.send_c_get(identifier, Get)
    assert status.Status == 0, status
    return received


def c_move(identifier):
    received = []
    ae = AE("VIEWER")
    for sop_class in STORAGE_CLASSES:
        ae.add_supported_context(sop_class)
    server = ae.start_server(("127.0.0.1", ENDPOINTS["destination"]), block=False, evt_handlers=[collect_into(received)])
    with associate([Move]) as association:
        *_, (status, _) = association.send_c_move(identifier, "VIEWER", Move)
    server.shutdown()
    assert status.Status == 0 and status.NumberOfCompletedSuboperations == len(received), status
    return received


def request_commitment(*datasets, ae_title="PACS"):
    """Returns the UIDs of the committed instances."""
    reports = queue.Queue()
    responded = queue.Queue()

    def on_report(event):
        reports.put(event.event_information)
        return 0, None

    def on_sent(_):
        if not reports.empty():
            responded.put(True)

    handlers = [(evt.EVT_N_EVENT_REPORT, on_report), (evt.EVT_PDU_SENT, on_sent)]
    request = data_set(TransactionUID=generate_uid(None), ReferencedSOPSequence=list(map(reference, datasets)))
    with associate([Commitment], ae_title, evt_handlers=handlers) as association:
        status, _ = association.send_n_action(request, 1, Commitment, "1.2.840.10008.1.20.1.1")
        assert status.Status == 0, status
        responded.get(timeout=TIMEOUT_S)
    return {item.ReferencedSOPInstanceUID for item in reports.get().get("ReferencedSOPSequence", [])}


def visible(dataset):
    """Returns the UIDs that QIDO-RS lists in the study of `dataset`."""
    return uids(*map(Dataset.from_json, WEB.search_for_instances(dataset.StudyInstanceUID)))


def rejected_instance_is_absent_from_every_service():
    kept, rejected = series(2)
    rejection = note(PATIENT_SAFETY, rejected)
    store(kept, rejected, rejection, rejection)

    (study,) = c_find(query(kept, NumberOfStudyRelatedInstances="", NumberOfStudyRelatedSeries="", ModalitiesInStudy=""))
    assert (study.NumberOfStudyRelatedInstances, study.NumberOfStudyRelatedSeries) == (1, 1), study
    assert study.ModalitiesInStudy == "CT", study
    (found,) = c_find(query(kept, "SERIES", NumberOfSeriesRelatedInstances=""))
    assert found.NumberOfSeriesRelatedInstances == 1, found
    assert uids(*c_find(query(kept, "IMAGE", SeriesInstanceUID=kept.SeriesInstanceUID, SOPInstanceUID=""))) == uids(kept)
    assert uids(*c_get(query(kept))) == uids(kept)
    assert uids(*c_move(query(kept))) == uids(kept)
    for hidden in [rejected, rejection]:
        assert not c_get(query(kept, "IMAGE", SeriesInstanceUID=hidden.SeriesInstanceUID, SOPInstanceUID=hidden.SOPInstanceUID))
    assert request_commitment(kept, rejected, rejection) == uids(kept, rejection)

    assert visible(kept) == uids(kept)
    (study,) = WEB.search_for_studies(search_filters={"StudyInstanceUID": kept.StudyInstanceUID})
    assert Dataset.from_json(study).NumberOfStudyRelatedInstances == 1, study
    assert uids(*WEB.retrieve_study(kept.StudyInstanceUID)) == uids(kept)
    assert uids(*map(Dataset.from_json, WEB.retrieve_study_metadata(kept.StudyInstanceUID))) == uids(kept)
    for dataset, expected_status in [(kept, 200), (rejected, 404)]:
        url = f"{WEB_URL}/studies/{kept.StudyInstanceUID}/series/{kept.SeriesInstanceUID}/instances/{dataset.SOPInstanceUID}"
        for resource in ["", "/metadata", "/frames/1", "/rendered"]:
            response = httpx.get(url + resource, **HTTP_OPTIONS)
            assert response.status_code == expected_status, (resource, response)

    response = stow(rejected)
    assert response.status_code == 409, response.text
    assert Dataset.from_json(response.json()).FailedSOPSequence[0].FailureReason == 0x0110


def title_determines_the_effect_of_storing_again():
    for title, expected_status, reappears in [
        (QUALITY, 0, False),
        (PATIENT_SAFETY, CANNOT_UNDERSTAND, False),
        (INCORRECT_WORKLIST_ENTRY, CANNOT_UNDERSTAND, False),
        (RETENTION_EXPIRED, 0, True),
    ]:
        target = image()
        store(target, note(title, target))
        assert not c_find(query(target)), title
        (response,) = c_store(target)
        assert response.Status == expected_status, (title, response)
        assert expected_status == 0 or "PV-INSTANCE-REJECTED" in response.ErrorComment, response
        assert visible(target) == (uids(target) if reappears else set()), title

    target = image()
    key_images = note(OF_INTEREST, target)
    store(target, key_images, ae_title="NORTH_CT")
    assert visible(target) == uids(target, key_images)


def note_can_precede_its_instances():
    kept, unsafe, blurred = series(3)
    store(note(PATIENT_SAFETY, unsafe), note(QUALITY, blurred))
    assert [response.Status for response in c_store(kept, unsafe, blurred)] == [0, CANNOT_UNDERSTAND, 0]
    assert visible(kept) == uids(kept)


def withdrawal_restores_instances():
    target = image()
    rejection = note(INCORRECT_WORKLIST_ENTRY, target)
    store(target, rejection, note(WITHDRAWN, target), rejection, target)
    assert visible(target) == uids(target)


def unauthorized_or_invalid_note_has_no_effect():
    target, other = series(2)
    store(target, other)
    rejection = note(PATIENT_SAFETY, target)
    (response,) = c_store(rejection, ae_title="NORTH_CT")
    assert response.Status == NOT_AUTHORIZED, response
    assert stow(rejection).status_code == 403
    without_instances = note(PATIENT_SAFETY, target, CurrentRequestedProcedureEvidenceSequence=[])
    with_uid_of_image = note(PATIENT_SAFETY, target, SOPInstanceUID=other.SOPInstanceUID)
    for response in c_store(without_instances, with_uid_of_image):
        assert response.Status == CANNOT_UNDERSTAND and "rejection note" in response.ErrorComment, response
    assert visible(target) == uids(target, other)


def quality_rejections_can_be_exposed():
    blurred, unsafe = series(2)
    exposed = note(QUALITY, blurred)
    admin("cluster config set dicom.expose_quality_rejections true")
    store(blurred, unsafe, exposed, note(PATIENT_SAFETY, unsafe))
    admin("cluster config unset dicom.expose_quality_rejections")
    assert visible(blurred) == uids(blurred, exposed)


def stow_applies_a_note():
    kept, rejected = series(2)
    for dataset in [kept, rejected, note(QUALITY, rejected)]:
        assert stow(dataset).status_code == 200
    assert visible(kept) == uids(kept)


def message(event, *segments, sender="HIS", version="2.5.1", charset="UNICODE UTF-8", encoding="utf-8"):
    header = f"MSH|^~\\&|{sender}|WARD|PACSVAULT|RAD|20260101120000||ADT^{event}|{next(CONTROL_IDS)}|P|{version}"
    return "\r".join([f"{header}||||||{charset}", f"EVN|{event}|20260101120000", *segments]).encode(encoding)


def frame(content):
    return b"\x0b" + content + b"\x1c\r"


def parse_acknowledgement(content):
    """Returns the code, the control ID and the text of an acknowledgement."""
    status = hl7.parse(content.decode().strip("\x0b\x1c\r")).segment("MSA")
    return str(status[1]), str(status[2]), str(status[3]) if len(status) > 3 else ""


def mllp_send(*messages):
    """Sends the messages on one connection, and returns the code and the text of each acknowledgement."""
    path = Path("messages.hl7")
    path.write_bytes(b"".join(frame(content) for content in messages).removesuffix(b"\r"))
    command = [Path(sys.executable).with_name("mllp_send"), "--port", str(ENDPOINTS["hl7"]), "--file", path, "127.0.0.1"]
    printed = subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=TIMEOUT_S).stdout
    results = []
    for content, response in zip(messages, re.findall(b"\x0b(.*?)\x1c\r", printed, re.DOTALL), strict=True):
        parse_message(response.decode().strip()).validate()
        code, control_id, text = parse_acknowledgement(response)
        assert control_id.encode() == content.split(b"|")[9], response
        results.append((code, text))
    return results


def send(*messages):
    results = mllp_send(*messages)
    assert results == [("AA", "")] * len(messages), results


def connect(source="127.0.0.1", certificate=None):
    port = ENDPOINTS["hl7_tls" if certificate else "hl7"]
    connection = socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (source, 0))
    if not certificate:
        return connection
    context = ssl.create_default_context(cafile="pki/ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(f"pki/{certificate}.pem", f"pki/{certificate}.key")
    return context.wrap_socket(connection, server_hostname="localhost")


def exchange(connection, data):
    """Returns the acknowledgement code for `data`, or None if the gateway closes the connection instead."""
    response = b""
    with contextlib.suppress(ConnectionError):
        connection.sendall(data)
        while not response.endswith(b"\x1c\r") and (chunk := connection.recv(4096)):
            response += chunk
    return parse_acknowledgement(response)[0] if response else None


def patient_of(dataset):
    """Returns the patient of the only instance of a study, on which C-FIND and WADO-RS must agree."""
    keywords = ["PatientID", "IssuerOfPatientID", "PatientName", "PatientBirthDate", "PatientSex"]
    (found,) = c_find(query(dataset, **dict.fromkeys(keywords, "")))
    (retrieved,) = WEB.retrieve_study(dataset.StudyInstanceUID)
    descriptions = {"|".join(str(source.get(keyword) or "") for keyword in keywords) for source in [found, retrieved]}
    assert len(descriptions) == 1, descriptions
    return descriptions.pop()


def message_count(result):
    metrics = httpx.get(f"http://{ENDPOINTS['ops']}/metrics", **HTTP_OPTIONS).text
    return int(re.search(rf'pacsvault_gateway_hl7_messages_total{{result="{result}"}} (\d+)', metrics)[1])


def default_issuer_separates_patients():
    main = image(PatientID="100", PatientName="Main^Mia")
    north = image(PatientID="100", PatientName="North^Nils", IssuerOfPatientID="")
    declared = image(PatientID="100", PatientName="South^Sara", IssuerOfPatientID="SOUTH")
    unidentified = image(PatientID="", PatientName="Unknown^Uma")
    assert stow(main).status_code == 200
    prior = image(PatientID="100", PatientName="North^Nils", IssuerOfPatientID="OLD")
    store(north, declared, unidentified, prior, ae_title="NORTH_CT")
    # A peer with another default sends the same instance again.
    store(north)
    assert patient_of(main) == "100|MAIN|Main^Mia||"
    assert patient_of(north) == "100|NORTH|North^Nils||"
    assert patient_of(declared) == "100|SOUTH|South^Sara||"
    assert patient_of(prior) == "100|NORTH|North^Nils||"
    assert patient_of(unidentified) == "||Unknown^Uma||"
    (sent,) = c_get(query(north))
    assert sent.IssuerOfPatientID == "NORTH"
    assert sent.OriginalAttributesSequence[0].ReasonForTheAttributeModification == "COERCE"
    (metadata,) = WEB.retrieve_study_metadata(north.StudyInstanceUID)
    assert Dataset.from_json(metadata).IssuerOfPatientID == "NORTH" and "0010FFFE" not in metadata, metadata

    send(message("A08", "PID|||100^^^NORTH||Northam^Nils"))
    assert patient_of(north) == "100|NORTH|Northam^Nils||"
    assert patient_of(main) == "100|MAIN|Main^Mia||"


def update_changes_demographics():
    stored = image(PatientID="200", PatientName="Old^Anna", PatientBirthDate="19800214", PatientSex="F")
    store(stored)
    applied_count = message_count("applied")
    first = message("A08", "PID|||200||Müller^Anna^^Jr^Dr", version="2.3.1", charset="8859/1", encoding="latin-1")
    send(first)
    assert patient_of(stored) == "200|MAIN|Müller^Anna^^Dr^Jr|19800214|F"
    send(
        message("A31", 'PID|||9^^^^AN~200^^^MAIN^MR||Łoś\\T\\Co^Anna||198002140830|""'),
        first,
        message("A02", "PID|||200||Transferred^Anna"),
        message("A01", "PID|||201||Without^Images"),
        message("A08", "PID|||201||Without^Images"),
    )
    assert patient_of(stored) == "200|MAIN|Łoś&Co^Anna|19800214|"
    assert message_count("applied") == applied_count + 3


def merge_is_a_standing_rule():
    survivor = image(PatientID="300", PatientName="Roe^Rita", PatientBirthDate="19700101", PatientSex="F")
    first, second, late = [image(PatientID=id, PatientName="Trauma^X") for id in ["TEMP1", "TEMP2", "TEMP1"]]
    store(survivor, first, second)
    merge = message("A40", "PID|||300||Roe^Rita^M", "MRG|TEMP1", "PID|||301||Poe^Paul||19600101|M", "MRG|TEMP2^^^MAIN")
    send(merge, merge, message("A40", "PID|||300", "MRG|300"))
    store(late)
    for dataset in [survivor, first, late]:
        assert patient_of(dataset) == "300|MAIN|Roe^Rita^M|19700101|F"
    assert patient_of(second) == "301|MAIN|Poe^Paul|19600101|M"
    send(message("A47", "PID|||302", "MRG|300"))
    for dataset in [survivor, first]:
        assert patient_of(dataset) == "302|MAIN|Roe^Rita^M|19700101|F"


def invalid_message_changes_nothing():
    stored = image(PatientID="400", PatientName="Same^Sam")
    store(stored)
    valid_group = ["PID|||401||Secret^Sam", "MRG|400"]
    cases = [
        (message("A08", "PID|||400||Secret^Säm", encoding="latin-1"), "MSH-18"),
        (message("A40", *valid_group, "PID|||402", version="2.3.1"), "MRG segment"),
    ]
    for (_, reason), (code, text) in zip(cases, mllp_send(*(content for content, _ in cases))):
        assert code == "AE" and reason in text, (reason, code, text)
    with connect() as connection:
        oversized = message("A08", "PID|||400||Secret^Sam", "NTE|||" + "x" * (1 << 20))
        assert exchange(connection, frame(oversized)) == "AE"
        assert exchange(connection, frame(b"Secret")) == "AE"
        assert exchange(connection, b"Secret") == "AE"
        assert exchange(connection, frame(message("A01"))) is None
    assert patient_of(stored) == "400|MAIN|Same^Sam||"


def sender_is_restricted():
    stored = image(PatientID="500", PatientName="Same^Sam")
    store(stored, ae_title="NORTH_CT")
    pid = "PID|||500^^^NORTH||Secret^Sam"
    admin("access block ae/LAB")
    cases = [
        (message("A08", pid, sender="STRANGER"), "MSH-3"),
        (message("A08", pid, sender="REGISTRY"), "MSH-3"),
        (message("A40", "PID|||501", "MRG|500^^^NORTH", sender="LAB"), '"merge"'),
        (message("A08", pid, sender="LAB"), "PV-PERMISSION-DENIED"),
    ]
    for (_, reason), (code, text) in zip(cases, mllp_send(*(content for content, _ in cases))):
        assert code == "AR" and reason in text, (reason, code, text)
    with connect("127.0.0.2") as connection:
        assert exchange(connection, frame(message("A08", pid))) is None
    update = frame(message("A08", "PID|||500||Säme^Sam", sender="REGISTRY", charset="", encoding="latin-1"))
    with connect(certificate="node-server") as connection:
        assert exchange(connection, update) == "AR"
    assert patient_of(stored) == "500|NORTH|Same^Sam||"
    with connect("127.0.0.2", "gateway-demo") as connection:
        assert exchange(connection, update) == "AA"
    assert patient_of(stored) == "500|NORTH|Säme^Sam||"


class Month:
    """The studies of a hospital, each sent by the modality and then, with a private element added, by the PACS."""

    def __init__(self):
        self.random = random.Random(1)
        self.ids = (str(number) for number in itertools.count(700_000, 7))
        self.patients = []
        # Each study, with the record of the person in it.
        self.studies = []
        self.forwarded = []

    def register(self, **values):
        family = "".join(self.random.choices("bdfgklmnprst", k=3)).title() + "üller"
        birth_date = f"{self.random.randint(1930, 2020)}{self.random.randint(1, 12):02}{self.random.randint(10, 19)}"
        patient = {"PatientName": f"{family}^Anna", "PatientBirthDate": birth_date, "PatientSex": "F"}
        patient |= values | {"PatientID": next(self.ids)}
        self.announce("A04", patient)
        return patient

    def announce(self, event, patient, *segments):
        pid = "PID|||{PatientID}||{PatientName}||{PatientBirthDate}|{PatientSex}".format(**patient)
        assert exchange(self.feed, frame(message(event, pid, *segments))) == "AA"

    def acquire(self, patient, **typed):
        dataset = image(SpecificCharacterSet="ISO_IR 192", **patient | typed)
        self.studies.append((dataset, patient))
        store(dataset, ae_title="CT")
        return dataset

    def forward(self, dataset, **values):
        forwarded = copy.deepcopy(dataset)
        forwarded.update(values)
        forwarded.private_block(0x0099, "PACS", create=True).add_new(1, "LO", "forwarded")
        store(forwarded)
        self.forwarded.append(dataset)

    def routine(self, patient):
        self.announce("A08", patient)
        self.forward(self.acquire(patient))

    def other_spelling(self, patient):
        self.forward(self.acquire(patient, PatientName=patient["PatientName"].replace("ü", "ue").upper()))

    def marriage(self, patient):
        dataset = self.acquire(patient)
        patient["PatientName"] = "Married" + patient["PatientName"]
        self.in_either_order(lambda: self.announce("A08", patient), lambda: self.forward(dataset, **patient))

    def merge(self, patient, duplicate, **typed):
        dataset = self.acquire(patient, **duplicate | typed)
        self.in_either_order(
            lambda: self.announce("A40", patient, f"MRG|{duplicate['PatientID']}"), lambda: self.forward(dataset, **patient)
        )

    def in_either_order(self, message, copy):
        """The PACS receives the same feed, and can be ahead of the archive."""
        for step in [message, copy] if len(self.studies) // 10 % 2 else [copy, message]:
            step()

    def trauma(self, patient):
        self.merge(patient, self.register(PatientName="Trauma^Female", PatientBirthDate="19000101"), PatientBirthDate="19010101")

    def duplicate_registration(self, patient):
        self.merge(patient, self.register(**patient))

    def outside_disc(self, patient):
        dataset = image(SpecificCharacterSet="ISO_IR 192", **patient | {"PatientID": "OUTSIDE"})
        dataset.save_as("outside.dcm", enforce_file_format=True)
        admin(f"study import outside.dcm --patient {patient['PatientID']}@MAIN --yes")
        self.studies.append((dataset, patient))

    def mistake(self, patient, number):
        other = self.random.choice([other for other in self.patients if other is not patient])
        wrong_date = patient["PatientBirthDate"][:6] + "28"
        typed = [{"PatientID": other["PatientID"]}, {"PatientID": patient["PatientID"] + "0"}, {"PatientBirthDate": wrong_date}]
        self.forward(self.acquire(patient, **typed[number % len(typed)]))

    def run(self, study_count, mistake_count):
        events = [self.routine] * 5 + [self.other_spelling, self.marriage, self.trauma, self.duplicate_registration, self.outside_disc]
        mistakes = self.random.sample(range(10, study_count), mistake_count)
        with connect() as self.feed:
            for number in range(study_count):
                if number < 2 or self.random.random() < 0.5:
                    self.patients.append(self.register())
                patient = self.random.choice(self.patients)
                if number in mistakes:
                    self.mistake(patient, mistakes.index(number))
                else:
                    events[number % len(events)](patient)


def month_needs_reviews_only_for_real_mistakes():
    study_count, mistake_count = (1000, 15) if os.environ.get("FULL") else (30, 3)
    month = Month()
    month.run(study_count, mistake_count)
    for sender in ["CT", "PACS"]:
        assert request_commitment(*month.forwarded, ae_title=sender) == uids(*month.forwarded), sender
    conflicts = [json.loads(line)["conflict"] for line in admin("patient conflict list --json").splitlines()]
    assert len(conflicts) == mistake_count, admin("patient conflict list")
    reviewed = "".join(admin(f"patient conflict show {conflict}") for conflict in conflicts)
    for dataset, patient in month.studies:
        found = c_find(query(dataset, PatientID=patient["PatientID"]))
        assert found or dataset.StudyInstanceUID in reviewed, dataset


for case in sys.argv[2:]:
    globals()[case]()
