"""Isolates the leader's site during C-STORE and retrieval, kills and restarts its processes, and reconnects it.

usage: isolated_site.py BIN_DIR TMP_DIR

A failed check does not stop the others.
"""

import contextlib
import http.client
import io
import itertools
import json
import os
import random
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import boto3
import grpc
from botocore.config import Config
from botocore.exceptions import ClientError
from client import load_schema, open_channel
from google.protobuf import message_factory
from injector.cluster import NODE_PORT
from injector.faults import killed
from injector.system import wait_until
from pydicom import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, generate_uid
from pynetdicom import AE, build_role, dsutils, evt
from pynetdicom.sop_class import StorageCommitmentPushModel as Commitment
from pynetdicom.sop_class import StorageCommitmentPushModelInstance as CommitmentInstance
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind as Find
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as Get
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelMove as Move
from testbed import (
    CLIENT_SUBNET,
    DICOM_PORT,
    MANUAL_PACKING,
    SITE_CACHE,
    SITES,
    Testbed,
    UniformNetwork,
    data_set_of,
    metric,
    peer_config,
    split_multipart,
)

ROUND_TRIP_MS = 10
RESUME_LIMIT_S = 10
FAILURE_LIMIT_S = 2
REJECTION_LIMIT_S = 5
HOLD_S = 25
REQUEST_TIMEOUT_S = 30
RECOVERY_TIMEOUT_S = 90
LOAD_INTERVAL_S = 0.25 if os.environ.get("PACSVAULT_FULL") else 0.5
PROBE_INTERVAL_S = 0.25
SUCCESS = 0
OUT_OF_RESOURCES = 0xA700
CANNOT_PERFORM_SUBOPERATIONS = 0xA702
STALE_CODE = "PV-SITE-ISOLATED"
AUDIT_VERIFIER = Path(__file__).resolve().parents[3] / "docs/verify_audit.py"
BUCKET = "isolated"

# The AE titles.
MODALITY = "MODALITY"
WORKSTATION = "WORKSTATION"

# These studies are stored in another site before the isolation.
VIEWED = "2.25.1"
PRIOR = "2.25.2"
UNCACHED = "2.25.3"
# The modality sends this study of the prior's patient throughout the scenario.
CURRENT = "2.25.4"
# The isolated site rejects this study, and stores it when it is sent again after the reconnection.
RESENT = "2.25.5"
# Another site stores this study during the isolation.
REMOTE = "2.25.6"


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def patient_of(study):
    return f"PATIENT-{PRIOR if study == CURRENT else study}"


def image(study, number, side=128):
    """Returns an instance with new random pixels."""
    dataset = data_set(
        SOPClassUID=CTImageStorage,
        StudyInstanceUID=study,
        SeriesInstanceUID=f"{study}.1",
        SOPInstanceUID=f"{study}.1.{number}",
        PatientID=patient_of(study),
        PatientName="Isolated^Site",
        StudyDate="20200101" if study == PRIOR else time.strftime("%Y%m%d"),
        Modality="CT",
        Rows=side,
        Columns=side,
        SamplesPerPixel=1,
        PhotometricInterpretation="MONOCHROME2",
        BitsAllocated=16,
        BitsStored=16,
        HighBit=15,
        PixelRepresentation=0,
    )
    dataset.add_new("PixelData", "OW", random.randbytes(2 * side * side))
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    return dataset


def encode(dataset):
    return dsutils.encode(dataset, is_implicit_vr=False, is_little_endian=True)


def file_of(dataset):
    file = io.BytesIO()
    dataset.save_as(file, enforce_file_format=True)
    return file.getvalue()


def assert_contains(data_sets, images):
    missing = [entry.SOPInstanceUID for entry in images if encode(entry) not in data_sets]
    assert images and not missing, f"{len(missing)} of {len(images)} instances are missing or changed: {missing}"
    assert len(data_sets) == len(set(data_sets)), "an instance was returned twice"


@dataclass
class Response:
    status: int
    is_stale: bool
    body: bytes

    def content(self):
        assert self.status == 200, self
        return self.body

    def parts(self):
        return list(split_multipart(self.content(), len(self.body)))

    def data_sets(self):
        return [data_set_of(file) for file in self.parts()]


class Gateway:
    """The clients of one gateway. They record every acknowledged instance and every successful HTTP request."""

    # Each HTTP request has its own source address, and therefore needs its own audit record.
    source_numbers = itertools.count(1)

    def __init__(self, testbed, site):
        self.host = testbed.gateway(site)
        self.headers = testbed.web_headers()
        self.acknowledged = []
        self.accesses = []

    def web(self, study, path, accept="application/dicom+json"):
        source = str(CLIENT_SUBNET[next(self.source_numbers)])
        address = self.host.config()["web"]["listen"]
        connection = http.client.HTTPConnection(address, timeout=REQUEST_TIMEOUT_S, source_address=(source, 0))
        with contextlib.closing(connection):
            connection.request("GET", f"/dicom-web/studies{path}", headers=self.headers | {"Accept": accept})
            response = connection.getresponse()
            if response.status == 200:
                self.accesses.append((source, study))
            return Response(response.status, STALE_CODE in response.getheader("Warning", ""), response.read())

    def wado(self, study):
        return self.web(study, f"/{study}", 'multipart/related; type="application/dicom"')

    def qido(self, study):
        return self.web(study, f"?PatientID={patient_of(study)}")

    @contextlib.contextmanager
    def associate(self, ae_title, **options):
        ae = AE(ae_title)
        ae.dimse_timeout = REQUEST_TIMEOUT_S
        for sop_class in (CTImageStorage, Find, Get, Move, Commitment):
            ae.add_requested_context(sop_class, ExplicitVRLittleEndian)
        association = ae.associate(self.host.address, DICOM_PORT, ae_title="PACSVAULT", **options)
        try:
            if not association.is_established:
                raise ConnectionError(f"{self.host.name} did not accept an association")
            yield association
        finally:
            association.release()

    def try_store(self, ae_title, dataset):
        with self.associate(ae_title) as association:
            response = association.send_c_store(dataset)
        if response.get("Status") == SUCCESS:
            self.acknowledged.append(dataset)
        return response

    def store(self, ae_title, dataset):
        response = self.try_store(ae_title, dataset)
        assert response.get("Status") == SUCCESS, response

    def stow(self, dataset):
        """Returns the HTTP status."""
        connection = http.client.HTTPConnection(self.host.config()["web"]["listen"], timeout=REQUEST_TIMEOUT_S)
        with contextlib.closing(connection):
            connection.request("POST", "/dicom-web/studies", file_of(dataset), self.headers | {"Content-Type": "application/dicom"})
            return connection.getresponse().status

    def c_get(self, study):
        received = []
        roles = [build_role(CTImageStorage, scp_role=True)]
        with self.associate(WORKSTATION, ext_neg=roles, evt_handlers=[(evt.EVT_C_STORE, receive, [received])]) as association:
            *_, (status, _) = association.send_c_get(study_query(study), Get)
        return status, received


def study_query(study):
    return data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=study)


def receive(event, received):
    received.append(event.request.DataSet.getvalue())
    return SUCCESS


class Senders:
    """One sender for each entry point of a site. A sender makes one attempt with its own image, and returns the status."""

    def __init__(self, testbed, gateway, node):
        self.gateway = gateway
        self.images = [image(RESENT, number, side=16) for number in range(3)]
        self.object = random.randbytes(1000)

        testbed.cli("access grant web/token reader writer")
        testbed.cli(f"access grant gateway/{gateway.host.name} curator --tenant main --unattended")
        [key] = testbed.cli(f"access key create sender --bucket {BUCKET}")
        session = boto3.Session(key["access_key_id"], key["secret_access_key"], region_name="us-east-1")
        config = Config(proxies={}, retries={"total_max_attempts": 1})
        self.s3 = session.client("s3", endpoint_url=f"http://{gateway.host.address}:9000", config=config)
        self.s3.create_bucket(Bucket=BUCKET)

        self.node_address = f"{node.address}:{NODE_PORT}"
        self.credentials = [testbed.pki / name for name in ("ca.pem", "operator-admin.pem", "operator-admin.key")]

    def entry_points(self):
        """Returns each sender with its temporary status and its status of success."""
        return [
            (self.c_store, OUT_OF_RESOURCES, SUCCESS),
            (self.stow, 503, 200),
            (self.s3_put, 503, 200),
            (self.grpc_store, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.OK),
        ]

    def c_store(self):
        with self.gateway.associate(MODALITY) as association:
            return association.send_c_store(self.images[0]).get("Status")

    def stow(self):
        return self.gateway.stow(self.images[1])

    def s3_put(self):
        try:
            response = self.s3.put_object(Bucket=BUCKET, Key="object", Body=self.object)
        except ClientError as error:
            response = error.response
        return response["ResponseMetadata"]["HTTPStatusCode"]

    def grpc_store(self):
        # A failed connection also has the status UNAVAILABLE, so each attempt first uses a new channel for reflection.
        with open_channel(self.node_address, *self.credentials) as channel:
            pool = load_schema(channel, "pacsvault.dicom.v1.DicomService")
            request = message_factory.GetMessageClass(pool.FindMessageTypeByName("pacsvault.dicom.v1.StoreRequest"))
            store = channel.stream_unary("/pacsvault.dicom.v1.DicomService/Store", request_serializer=request.SerializeToString)
            file = file_of(self.images[2])
            parts = [request(header={"tenant": "main"}), request(data=file), request(trailer={"size_bytes": len(file)})]
            return store.future(iter(parts), timeout=REQUEST_TIMEOUT_S).code()


class Scenario:
    def __init__(self, testbed, cleanup):
        self.testbed = testbed
        self.failures = []
        self.started_at = time.monotonic()
        self.moved = []
        self.committed_by_transaction = {}
        self.unready_responses = []
        self.pool = cleanup.enter_context(ThreadPoolExecutor(max_workers=12))
        self.load_stopped = threading.Event()
        cleanup.callback(self.load_stopped.set)

        address = testbed.network.client_address
        # With allow-degraded, missing redundancy cannot hide a premature commitment.
        settings = f'address = "{address}:{DICOM_PORT}"\nstorage_commitment = "allow-degraded"'
        testbed.network.set_round_trip(ROUND_TRIP_MS)
        testbed.start(MANUAL_PACKING + peer_config(MODALITY, settings) + peer_config(WORKSTATION), lambda _: SITE_CACHE)
        self.site = testbed.leader().site
        self.nodes = testbed.select("node", site=self.site)
        remote_site = next(site for site in SITES if site != self.site)
        self.local = Gateway(testbed, self.site)
        self.remote = Gateway(testbed, remote_site)
        self.senders = Senders(testbed, self.local, self.nodes[0])

        listener = AE(MODALITY)
        listener.add_supported_context(CTImageStorage, ExplicitVRLittleEndian)
        listener.add_supported_context(Commitment, scu_role=True, scp_role=True)
        self.handlers = [(evt.EVT_C_STORE, receive, [self.moved]), (evt.EVT_N_EVENT_REPORT, self.receive_report)]
        listener.start_server((address, DICOM_PORT), block=False, evt_handlers=self.handlers)
        cleanup.callback(listener.shutdown)

    def run(self):
        self.store_earlier_studies()
        actions = (self.send_next_image, self.view_study)
        load = [self.pool.submit(self.repeat, action, LOAD_INTERVAL_S) for action in actions]
        load.append(self.pool.submit(self.repeat, self.probe_readiness, PROBE_INTERVAL_S))
        for study in (VIEWED, PRIOR):
            self.check(self.testbed.wait_until_cached, study, self.site)

        self.log(f"Isolating site {self.site}")
        with self.testbed.network.isolate(self.site):
            self.check(self.reads_resume_in_time)
            self.check(self.other_sites_keep_working)
            self.check_isolated_operation()

            with killed(self.testbed.select(site=self.site)):
                self.log("Restarting the site's processes after SIGKILL")
            self.check(self.site_serves_after_restart)
            self.check_isolated_operation()

        self.log("Reconnected the site")
        self.check(self.normal_operation_resumes)
        self.load_stopped.set()
        self.check(self.load_saw_no_wrong_result, load)
        self.check(self.gateway_stayed_ready)
        self.check(self.rejected_writes_are_absent)
        self.check(self.rejected_writes_succeed_when_resent)
        for study in (VIEWED, PRIOR, UNCACHED, CURRENT, RESENT, REMOTE):
            self.check(self.acknowledged_instances_are_present, study)
        self.check(self.acknowledged_instances_are_committed)
        self.check(self.audit_log_is_complete)
        self.check(self.audit_log_is_verifiable)
        self.check(self.no_process_panicked)

    def check_isolated_operation(self):
        for study in (VIEWED, PRIOR):
            self.check(self.dicomweb_finds, study)
            self.check(self.dicomweb_retrieves, study)
            self.check(self.dimse_finds, study)
            self.check(self.dimse_retrieves, study)
        self.check(self.uncached_study_fails_immediately)
        commitment = self.pool.submit(self.check, self.storage_commitment_is_rejected)
        self.check(self.writes_fail_in_time_with_temporary_status)
        commitment.result()
        self.check(self.health_reports_isolation)
        self.check(self.gateway_stayed_ready)

    def log(self, text):
        print(f"{time.monotonic() - self.started_at:6.1f} s  {text}", flush=True)

    def check(self, function, *arguments):
        name = " ".join([function.__name__, *(value for value in arguments if isinstance(value, str))])
        try:
            function(*arguments)
            self.log(f"ok      {name}")
        except Exception:
            self.failures.append(name)
            self.log(f"FAILED  {name}\n{traceback.format_exc()[:4000]}")

    def images_of(self, study):
        return [entry for entry in self.local.acknowledged + self.remote.acknowledged if entry.StudyInstanceUID == study]

    def store_earlier_studies(self):
        for study in (VIEWED, PRIOR, UNCACHED):
            for number in range(4):
                self.remote.store(WORKSTATION, image(study, number, side=512))
        self.testbed.cli(f"storage pack run {PRIOR}")

    # The load, which runs during every fault

    def repeat(self, action, interval_s):
        for number in itertools.count():
            # pynetdicom raises RuntimeError if the association has just been lost.
            with contextlib.suppress(OSError, RuntimeError, http.client.HTTPException):
                action(number)
            if self.load_stopped.wait(interval_s):
                return

    def send_next_image(self, number):
        self.local.try_store(MODALITY, image(CURRENT, number))

    def view_study(self, _number):
        response = self.local.wado(VIEWED)
        if response.status == 200:
            assert_contains(response.data_sets(), self.images_of(VIEWED))

    def probe_readiness(self, _number):
        status, text = self.local.host.get("/readyz")
        if status != 200:
            self.unready_responses.append(f"{time.monotonic() - self.started_at:.1f} s: {text}")

    def gateway_stayed_ready(self):
        assert not self.unready_responses, self.unready_responses

    def load_saw_no_wrong_result(self, load):
        for task in load:
            task.result()

    def wait_for_next_acknowledgment(self):
        count = len(self.images_of(CURRENT))
        wait_until("a successful C-STORE", lambda: len(self.images_of(CURRENT)) > count, RECOVERY_TIMEOUT_S)

    # Storage commitment

    def request_commitment(self, gateway, images):
        """Returns the Transaction UID, or None if the gateway refuses the request."""
        references = [
            data_set(ReferencedSOPClassUID=CTImageStorage, ReferencedSOPInstanceUID=entry.SOPInstanceUID)
            for entry in images
        ]
        request = data_set(TransactionUID=generate_uid(), ReferencedSOPSequence=references)
        with gateway.associate(MODALITY, evt_handlers=self.handlers) as association:
            status, _ = association.send_n_action(request, 1, Commitment, CommitmentInstance)
        return request.TransactionUID if status.Status == SUCCESS else None

    def receive_report(self, event):
        report = event.event_information
        uids = {item.ReferencedSOPInstanceUID for item in report.get("ReferencedSOPSequence", [])}
        self.check(self.committed_instances_are_readable_elsewhere, uids)
        self.committed_by_transaction[report.TransactionUID] = uids
        return SUCCESS, None

    def committed_instances_are_readable_elsewhere(self, uids):
        images = [entry for entry in self.local.acknowledged if entry.SOPInstanceUID in uids]
        for study in {entry.StudyInstanceUID for entry in images}:
            expected = [entry for entry in images if entry.StudyInstanceUID == study]
            assert_contains(self.remote.wado(study).data_sets(), expected)

    def committed_uids(self, gateway, images):
        transaction = self.request_commitment(gateway, images)
        assert transaction, f"{gateway.host.name} refused a storage commitment request"
        wait_until("the commitment report", lambda: transaction in self.committed_by_transaction, RECOVERY_TIMEOUT_S)
        return self.committed_by_transaction[transaction]

    # Checks during the isolation

    def seconds_until_stale_response(self, request, since):
        def is_served():
            response = request(VIEWED)
            return response.status == 200 and response.is_stale

        wait_until("a response that is marked as stale", is_served, REQUEST_TIMEOUT_S)
        return time.monotonic() - since

    def reads_resume_in_time(self):
        isolated_at = time.monotonic()
        requests = (self.local.qido, self.local.wado)
        tasks = [self.pool.submit(self.seconds_until_stale_response, request, isolated_at) for request in requests]
        search_s, retrieval_s = (task.result() for task in tasks)
        self.log(f"Search resumed after {search_s:.1f} s, and retrieval after {retrieval_s:.1f} s")
        assert max(search_s, retrieval_s) <= RESUME_LIMIT_S

    def other_sites_keep_working(self):
        self.remote.store(WORKSTATION, image(REMOTE, 1))
        response = self.remote.wado(UNCACHED)
        assert_contains(response.data_sets(), self.images_of(UNCACHED))
        assert not response.is_stale

    def dicomweb_finds(self, study):
        response = self.local.qido(study)
        assert [entry["0020000D"]["Value"][0] for entry in json.loads(response.content())].count(study) == 1, response
        assert response.is_stale
        for resource in ("instances", "metadata"):
            entries = json.loads(self.local.web(study, f"/{study}/{resource}").content())
            assert len(entries) == len(self.images_of(study)), (resource, entries)

    def dicomweb_retrieves(self, study):
        images = self.images_of(study)
        response = self.local.wado(study)
        assert_contains(response.data_sets(), images)
        path = f"/{study}/series/{study}.1/instances/{images[-1].SOPInstanceUID}/frames/1"
        frames = self.local.web(study, path, 'multipart/related; type="application/octet-stream"')
        assert frames.parts() == [images[-1].PixelData]
        assert response.is_stale and frames.is_stale

    def dimse_finds(self, study):
        with self.local.associate(WORKSTATION) as association:
            *matches, (status, _) = association.send_c_find(study_query(study), Find)
        assert status.Status == SUCCESS and "out of date" in status.ErrorComment, status
        assert [match.StudyInstanceUID for _, match in matches] == [study], matches

    def dimse_retrieves(self, study):
        status, received = self.local.c_get(study)
        assert status.Status == SUCCESS, status
        assert_contains(received, self.images_of(study))
        self.moved.clear()
        with self.local.associate(WORKSTATION) as association:
            *_, (status, _) = association.send_c_move(study_query(study), MODALITY, Move)
        assert status.Status == SUCCESS, status
        assert_contains(self.moved, self.images_of(study))

    def uncached_study_fails_immediately(self):
        started_at = time.monotonic()
        response = self.local.wado(UNCACHED)
        assert response.status == 503 and b"PV-NOT-AVAILABLE-LOCALLY" in response.body, response
        status, _ = self.local.c_get(UNCACHED)
        assert status.Status == CANNOT_PERFORM_SUBOPERATIONS and status.ErrorComment, status
        elapsed_s = time.monotonic() - started_at
        assert elapsed_s <= FAILURE_LIMIT_S, f"the requests failed only after {elapsed_s:.1f} s"

    def writes_fail_in_time_with_temporary_status(self):
        # The gateway needs only one node of the site to detect the isolation, and gRPC uses a particular one.
        wait_until("the isolation of the node", lambda: metric(self.nodes[:1], "pacsvault_isolated") == 1, RESUME_LIMIT_S)

        def check_rejection(send, temporary_status, _):
            started_at = time.monotonic()
            status = send()
            elapsed_s = time.monotonic() - started_at
            assert status == temporary_status, f"{send.__name__} returned {status}"
            hold_s = HOLD_S if send in (self.senders.c_store, self.senders.stow) else 0
            assert abs(elapsed_s - hold_s) <= REJECTION_LIMIT_S, f"{send.__name__} failed after {elapsed_s:.1f} s"

        for task in [self.pool.submit(check_rejection, *entry) for entry in self.senders.entry_points()]:
            task.result()

    def storage_commitment_is_rejected(self):
        assert not self.request_commitment(self.local, self.images_of(VIEWED))

    def health_reports_isolation(self):
        (report,) = self.testbed.cli("health", site=self.site, check=False)
        (check,) = [check for check in report["checks"] if check["name"] == "quorum"]
        assert report["status"] == check["status"] == "critical", check

    def site_serves_after_restart(self):
        wait_until("readiness", lambda: self.local.host.get("/readyz")[0] == 200, RECOVERY_TIMEOUT_S)
        self.seconds_until_stale_response(self.local.qido, time.monotonic())
        self.unready_responses.clear()

    # Checks after the reconnection

    def normal_operation_resumes(self):
        wait_until("the reconnection of the nodes", lambda: metric(self.nodes, "pacsvault_isolated") == 0, RECOVERY_TIMEOUT_S)
        wait_until("readiness", self.local.host.is_ready, RECOVERY_TIMEOUT_S)
        self.wait_for_next_acknowledgment()
        assert not self.local.wado(VIEWED).is_stale

    def rejected_writes_are_absent(self):
        assert self.local.wado(RESENT).status == 404
        assert "Contents" not in self.senders.s3.list_objects_v2(Bucket=BUCKET)

    def rejected_writes_succeed_when_resent(self):
        for send, temporary_status, success in self.senders.entry_points():
            # A node can still be recovering its connections to the other sites.
            deadline = time.monotonic() + RECOVERY_TIMEOUT_S
            while (status := send()) == temporary_status and time.monotonic() < deadline:
                time.sleep(PROBE_INTERVAL_S)
            assert status == success, f"{send.__name__} returned {status}"
        self.local.acknowledged += self.senders.images
        assert self.senders.s3.get_object(Bucket=BUCKET, Key="object")["Body"].read() == self.senders.object

    def acknowledged_instances_are_present(self, study):
        for gateway in (self.remote, self.local):
            assert_contains(gateway.wado(study).data_sets(), self.images_of(study))

    def acknowledged_instances_are_committed(self):
        # Storage commitment confirms only the instances that the modality itself has sent.
        images = self.images_of(CURRENT) + self.senders.images[:1]
        expected = {entry.SOPInstanceUID for entry in images}
        committed = self.committed_uids(self.local, images)
        assert committed == expected, committed ^ expected

    def audit_log_is_complete(self):
        backlog = "pacsvault_audit_journal_bytes"
        wait_until("the merge", lambda: metric(self.nodes, backlog) == 0, RECOVERY_TIMEOUT_S, 1)
        records = self.testbed.cli("security audit show")
        accesses = set()
        actions = set()
        for record in records:
            for study in [record.get("resource", "").removeprefix("main/"), *record.get("studies", [])]:
                accesses.add((record.get("client_address"), study))
                actions.add((record.get("on_behalf_of"), record["action"], study))
        expected = {(f"ae/{MODALITY}", "store", study) for study in (CURRENT, RESENT)}
        expected |= {(f"ae/{WORKSTATION}", action, study) for action in ("read", "export") for study in (VIEWED, PRIOR)}
        missing = (set(self.local.accesses) - accesses) | (expected - actions)
        assert not missing, f"these accesses have no audit record: {sorted(missing)}"
        merged = [json.dumps(record | {"number": 0, "time": ""}) for record in records if "journaled_by" in record]
        assert merged and len(merged) == len(set(merged)), "the journals were not merged exactly once"
        self.log(f"Checked {len(self.local.accesses)} HTTP requests and {len(merged)} merged records")

    def audit_log_is_verifiable(self):
        self.testbed.cli("security audit verify")
        path = self.testbed.directory / "audit.jsonl"
        self.testbed.cli(f"security audit export --out '{path}'")
        subprocess.check_call([sys.executable, AUDIT_VERIFIER, self.testbed.pki / "ca.pem", path])

    def no_process_panicked(self):
        for host in self.testbed.select():
            assert "panicked" not in host.log_path.read_text(), host.name


def main():
    with Testbed(UniformNetwork(), *sys.argv[1:]) as testbed, contextlib.ExitStack() as cleanup:
        scenario = Scenario(testbed, cleanup)
        scenario.run()
        if scenario.failures:
            sys.exit(f"Failed checks: {', '.join(scenario.failures)}")


if __name__ == "__main__":
    main()
