"""Migrates from and to a pynetdicom archive that truncates results, drops instances and reports false success.

Usage: migration_faults.py BIN_DIR CLUSTER_DIR RECEIVER_PORT DICOM_PORT UNUSED_PORT
"""

import contextlib
import copy
import socket
import ssl
import subprocess
from pathlib import Path

from migration_support import (
    BIN_DIR,
    CLUSTER,
    DICOM_PORT,
    RECEIVER_PORT,
    WITH_MOVE,
    check_stored,
    cli,
    make_study,
    migrate,
    run_cases,
    study_list,
)
from pydicom.dataset import Dataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, KeyObjectSelectionDocumentStorage
from pynetdicom import AE, _config, evt
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind as Find
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove as Move
from pynetdicom.sop_class import Verification
from synthetic_archive import PENDING, matches

RESULT_LIMIT = 4
ARCHIVE = f"FAULTY@127.0.0.1:{DICOM_PORT}"
UNIQUE_KEYS = {"STUDY": "StudyInstanceUID", "SERIES": "SeriesInstanceUID", "IMAGE": "SOPInstanceUID"}
PKI = CLUSTER / "pki"

_config.LOG_HANDLER_LEVEL = "none"
_config.LOG_REQUEST_IDENTIFIERS = False
_config.LOG_RESPONSE_IDENTIFIERS = False


def disable_nagle(event):
    event.assoc.dul.socket.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class FaultyArchive:
    """Queries use `records`, and retrievals send `files`. Both are indexed by SOP Instance UID."""

    def __init__(self, instances):
        self.records = {instance.SOPInstanceUID: instance for instance in instances}
        self.files = copy.deepcopy(self.records)
        # The instances that are acknowledged but not stored.
        self.discarded = set()
        # The instances whose retrieval aborts the association.
        self.fatal = set()
        self.knows_destination = True
        self.association_options = {"evt_handlers": [(evt.EVT_CONN_OPEN, disable_nagle)]}

    @contextlib.contextmanager
    def serve(self, tls=None):
        entity = AE("FAULTY")
        entity.maximum_associations = 64
        for sop_class in (Verification, Find, Move, CTImageStorage):
            entity.add_supported_context(sop_class)
        entity.add_requested_context(CTImageStorage, ExplicitVRLittleEndian)
        entity.add_requested_context(KeyObjectSelectionDocumentStorage, ExplicitVRLittleEndian)
        handlers = [
            (evt.EVT_CONN_OPEN, disable_nagle),
            (evt.EVT_C_FIND, self.find),
            (evt.EVT_C_MOVE, self.move),
            (evt.EVT_C_STORE, self.store),
        ]
        entity.start_server(("127.0.0.1", DICOM_PORT), block=False, evt_handlers=handlers, ssl_context=tls)
        try:
            yield
        finally:
            entity.shutdown()

    def select(self, identifier):
        records = list(self.records.values())
        for key in identifier:
            if key.value and key.keyword != "QueryRetrieveLevel":
                records = [record for record in records if matches(key.keyword, key.value, record.get(key.keyword))]
        return records

    def find(self, event):
        identifier = event.identifier
        groups = {}
        for record in self.select(identifier):
            groups.setdefault(record.get(UNIQUE_KEYS[identifier.QueryRetrieveLevel]), []).append(record)
        for records in list(groups.values())[:RESULT_LIMIT]:
            response = Dataset()
            for keyword in ["SpecificCharacterSet", *identifier.dir()]:
                value = len(records) if keyword.endswith("RelatedInstances") else records[0].get(keyword)
                setattr(response, keyword, value)
            yield PENDING, response

    def move(self, event):
        if not self.knows_destination:
            yield None, None
            return
        uids = [record.SOPInstanceUID for record in self.select(event.identifier)]
        if self.fatal.intersection(uids):
            event.assoc.abort()
            return
        files = [self.files[uid] for uid in uids if uid in self.files]
        yield "127.0.0.1", RECEIVER_PORT, self.association_options
        yield len(files)
        for file in files:
            yield PENDING, file

    def store(self, event):
        if event.dataset.SOPInstanceUID not in self.discarded:
            self.records[event.dataset.SOPInstanceUID] = event.dataset
        return 0


def missing_instances(studies):
    return {item["instance_uid"]: item["reason"] for study in studies.values() for item in study["missing"]}


def report_names_every_gap():
    instances = []
    for number in range(1, 10):
        count = RESULT_LIMIT + 2 if number >= 8 else 2
        instances += make_study(f"4.{number}", count, StudyDate=f"2020010{number}")
    # No query can separate these studies, so the last one cannot be found.
    for number in range(RESULT_LIMIT + 1):
        instances += make_study(f"5.{number}", 1, StudyDate="20200115", PatientID="X")
    archive = FaultyArchive(instances)
    for uid in ("4.2.1.1", "4.3.1.0", "4.3.1.1"):
        del archive.files[uid]
    archive.files["4.4.1.0"].PixelData = b"\0\0"
    archive.files["4.5.1.0"].StudyInstanceUID = "9.9"
    archive.fatal.add("4.6.1.0")
    for uid in ("4.7.1.0", "4.7.1.1"):
        archive.records[uid].update({"PatientID": "CORRECTED", "PatientName": "Corrected^Name", "AccessionNumber": "OTHER"})
    # The listings of 4.8 and 4.9 are truncated, and this instance is neither listed nor sent.
    del archive.files[f"4.8.1.{RESULT_LIMIT}"]

    with archive.serve():
        summary, studies = migrate("gaps", f"in {ARCHIVE} {WITH_MOVE} --date 20200101-20200116", exit_code=1)

    missing = missing_instances(studies)
    assert missing == {
        "4.2.1.1": "not_delivered",
        "4.3.1.0": "not_delivered",
        "4.3.1.1": "not_delivered",
        "4.4.1.0": "invalid",
        "4.5.1.0": "invalid",
        "4.6.1.0": "not_delivered",
    }, missing
    statuses = {uid: study["status"] for uid, study in studies.items()}
    assert statuses == {
        **dict.fromkeys(["4.1", "4.9", "5.0", "5.1", "5.2", "5.3"], "complete"),
        **dict.fromkeys(["4.2", "4.3", "4.4", "4.5", "4.6", "4.8"], "incomplete"),
        "4.7": "different",
    }, statuses
    # The patient in the database of the source has been recorded as a correction.
    assert studies["4.7"]["different_attributes"] == ["AccessionNumber"], studies["4.7"]
    assert [problem["kind"] for problem in studies["4.8"]["problems"]] == ["count_mismatch"], studies["4.8"]
    truncated = [gap["query"] for gap in summary["search_gaps"] if gap["kind"] == "truncated"]
    assert truncated and all("20200115" in query for query in truncated), summary

    html = Path("gaps/report/report.html").read_text()
    assert all(text in html for text in [*missing, *truncated])
    assert "Erika" not in html and "Corrected^" not in html
    check_stored([file for uid, file in archive.files.items() if uid not in missing and file.StudyInstanceUID != "5.4"])
    assert "9.9" not in cli("find StudyInstanceUID=9.9").stdout


def discarded_instance_is_reported():
    archive = FaultyArchive([])
    archive.discarded.add("4.9.1.2")
    with archive.serve():
        _, studies = migrate("out", f"out {ARCHIVE} {study_list('4.9')}", exit_code=1)
    assert missing_instances(studies) == {"4.9.1.2": "not_stored"}, studies


def unlisted_instance_of_the_destination_is_reported():
    with FaultyArchive(make_study("4.9", RESULT_LIMIT + 3, StudyDate="20200109")).serve():
        _, studies = migrate("unlisted", f"out {ARCHIVE} {study_list('4.9')}", exit_code=1)
    assert [problem["kind"] for problem in studies["4.9"]["problems"]] == ["listing_truncated"], studies


def sequence(**attributes):
    item = Dataset()
    item.update(attributes)
    return [item]


def destination_receives_the_outgoing_view():
    note, rejected, kept = make_study("7.1", 3)
    del note.PixelData, note.Rows, note.Columns
    note.SOPClassUID = KeyObjectSelectionDocumentStorage
    note.ConceptNameCodeSequence = sequence(CodeValue="113037", CodingSchemeDesignator="DCM")
    references = sequence(ReferencedSOPClassUID=CTImageStorage, ReferencedSOPInstanceUID=rejected.SOPInstanceUID)
    series = sequence(SeriesInstanceUID=rejected.SeriesInstanceUID, ReferencedSOPSequence=references)
    note.CurrentRequestedProcedureEvidenceSequence = sequence(StudyInstanceUID="7.1", ReferencedSeriesSequence=series)
    with FaultyArchive([note, rejected, kept]).serve():
        summary, _ = migrate("note-in", f"in {ARCHIVE} {WITH_MOVE} {study_list('7.1')} --issuer OLD")
    assert summary["hidden_instances"] == 2, summary

    destination = FaultyArchive([])
    with destination.serve():
        migrate("note-out", f"out {ARCHIVE} {study_list('7.1')}")
    assert list(destination.records) == [kept.SOPInstanceUID], list(destination.records)
    assert destination.records[kept.SOPInstanceUID].IssuerOfPatientID == "OLD"
    admin = [BIN_DIR / "pacsvault", "--config", CLUSTER / "admin.toml"]
    exports = subprocess.check_output([*admin, *"security audit show --action export --json".split()], text=True)
    assert "ae/FAULTY" in exports, exports


def unknown_move_destination_is_explained():
    archive = FaultyArchive(make_study("6.1", 1))
    archive.knows_destination = False
    with archive.serve():
        result = cli(f"exchange migrate in {ARCHIVE} {WITH_MOVE} {study_list('6.1')} --state-dir unknown", exit_code=1)
    assert "register this AE title" in result.stdout + result.stderr, result


def check_receiver_rejects(arguments, study_uid, cause):
    result = cli(f"exchange migrate {arguments} --state-dir rejected-{study_uid}", exit_code=1)
    assert cause in result.stdout + result.stderr, result
    assert study_uid not in cli(f"find StudyInstanceUID={study_uid}").stdout


def receiver_checks_the_address():
    archive = FaultyArchive(make_study("6.2", 1))
    archive.association_options["bind_address"] = ("127.0.0.2", 0)
    arguments = f"in {ARCHIVE} {WITH_MOVE} {study_list('6.2')}"
    with archive.serve():
        check_receiver_rejects(arguments, "6.2", "127.0.0.2")
        migrate("address", f"{arguments} --accept-from 127.0.0.2")


def tls_context(protocol, has_certificate=True):
    context = ssl.SSLContext(protocol)
    # With TLS 1.2, a rejected certificate fails the handshake instead of a later read.
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_verify_locations(PKI / "ca.pem")
    if has_certificate:
        context.load_cert_chain(PKI / "node-server.pem", PKI / "node-server.key")
    return context


def receiver_requires_a_certificate():
    archive = FaultyArchive(make_study("6.3", 1))
    tls = f"--server-ca {PKI}/ca.pem --tls-cert {PKI}/node-server.pem --tls-key {PKI}/node-server.key"
    arguments = f"in {ARCHIVE} {WITH_MOVE} {tls} {study_list('6.3')}"
    with archive.serve(tls_context(ssl.PROTOCOL_TLS_SERVER)):
        archive.association_options["tls_args"] = (tls_context(ssl.PROTOCOL_TLS_CLIENT, False), "127.0.0.1")
        check_receiver_rejects(arguments, "6.3", "Move Destination")
        archive.association_options["tls_args"] = (tls_context(ssl.PROTOCOL_TLS_CLIENT), "127.0.0.1")
        migrate("tls", arguments)


run_cases(
    report_names_every_gap,
    discarded_instance_is_reported,
    unlisted_instance_of_the_destination_is_reported,
    destination_receives_the_outgoing_view,
    unknown_move_destination_is_explained,
    receiver_checks_the_address,
    receiver_requires_a_certificate,
)
