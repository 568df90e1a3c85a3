"""The studies and the timed clients of study_bench.py.

The clients share the processors with the servers. They therefore only receive data while the clock runs, and compare it
with the original afterward.
"""

import contextlib
import http.client
import json
import os
import re
import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

import pydicom
from injector.system import TIMEOUT_S, wait_until
from testbed import CLIENT_SUBNET, DICOM_PORT, data_set_of, split_multipart

AE_TITLE = "BENCH"
# The C-MOVE destinations. The first discards the instances, and the second writes them to files.
DISCARD = "DISCARD"
KEEP = "KEEP"
# The benchmark has its own network namespace, in which all ports are free.
DESTINATION_PORTS = {DISCARD: 11113, KEEP: 11114}
# Without this setting, DCMTK waits for a delayed TCP acknowledgement after every instance.
DCMTK_ENVIRONMENT = os.environ | {"TCP_NODELAY": "1"}
PDU_OPTIONS = ["--max-pdu", "131072"]
LOG_CONFIG = Path(__file__).with_name("dcmtk_log.cfg")
PIXEL_BYTES = 512 << 10
# The buffer space for one slice with its DICOM and multipart headers.
SLOT_BYTES = PIXEL_BYTES + 4096
VIEWER_CONNECTIONS = 6
ASSOCIATIONS = 8


@dataclass
class Server:
    dicom: str
    web: str
    web_headers: dict = field(default_factory=dict)
    is_orthanc: bool = False


def gateway(testbed, site):
    host = testbed.gateway(site)
    return Server(f"{host.address}:{DICOM_PORT}", host.config()["web"]["listen"], testbed.web_headers())


class Study:
    """A CT series whose data sets have equal lengths. It repeats the pixels of the files in `templates`."""

    def __init__(self, number, slices, templates, directory):
        self.uid = f"2.25.{number}"
        self.directory = directory
        self.paths = []
        self.data_sets = {}
        directory.mkdir()
        for index in range(slices):
            dataset = pydicom.dcmread(templates[index % len(templates)])
            dataset.PatientID = f"BENCH-{number}"
            dataset.StudyInstanceUID = self.uid
            dataset.SeriesInstanceUID = f"{self.uid}.1"
            dataset.SOPInstanceUID = f"{self.uid}.1.{100_000 + index}"
            dataset.InstanceNumber = f"{index + 1:06}"
            dataset.ImagePositionPatient = [-128, -128, 100_000 + index]
            path = directory / f"{index:06}.dcm"
            dataset.save_as(path, enforce_file_format=True)
            self.paths.append(path)
            self.data_sets[dataset.SOPInstanceUID] = data_set_of(path.read_bytes())
        (self.data_set_bytes,) = set(map(len, self.data_sets.values()))
        self.size_bytes = slices * self.data_set_bytes

    def verify(self, files):
        missing = dict(self.data_sets)
        for file in files:
            uid = re.search(re.escape(self.uid.encode()) + rb"\.1\.\d{6}", file)[0].decode()
            assert data_set_of(file) == missing.pop(uid), f"instance {uid} differs from the original"
        assert not missing, f"{len(missing)} instances are missing"


def run_dcmtk(program, server, *arguments):
    """Runs a DCMTK program, and returns the duration of its association in seconds and its log."""
    command = [program, "-lc", LOG_CONFIG, "-aet", AE_TITLE, *PDU_OPTIONS, *server.dicom.split(":"), *arguments]
    # A pipe would wake this process for every line.
    with open(os.memfd_create("log"), "w+") as log:
        status = subprocess.call(command, env=DCMTK_ENVIRONMENT, stdout=log, stderr=log)
        log.seek(0)
        text = log.read()
    assert status == 0, f"{program} failed: {text[-2000:]}"
    started_at, finished_at = map(float, re.findall(r"([\d.]+) (?:Requesting|Releasing) Association", text))
    return finished_at - started_at, text


def time_stores(server, paths, as_new_study=True):
    """Sends files on one association, and returns the Unix times of each request and its response."""
    options = ["+IR", str(len(paths))] if as_new_study else []
    _, log = run_dcmtk("storescu", server, "--required", *options, *paths)
    assert log.count("Received Store Response (Success)") == len(paths), log[-2000:]
    times = list(map(float, re.findall(r"(\d+\.\d+) (?:Sending Store Request|Received Store Response)", log)))
    return list(zip(times[::2], times[1::2], strict=True))


def rate_of(times):
    return len(times) / (max(end for _, end in times) - min(start for start, _ in times))


def store(server, paths, as_new_study=True):
    """Sends files on one association, and returns the number of images per second."""
    return rate_of(time_stores(server, paths, as_new_study))


def store_in_parallel(server, paths):
    """Sends the files as a new study on each of several associations, and returns the total images per second."""
    with ThreadPoolExecutor(ASSOCIATIONS) as pool:
        return rate_of(sum(pool.map(time_stores, [server] * ASSOCIATIONS, [paths] * ASSOCIATIONS), []))


def study_keys(study):
    return ["--study", "-k", "QueryRetrieveLevel=STUDY", "-k", f"StudyInstanceUID={study.uid}"]


def start_process(cleanup, command, log_path):
    with log_path.open("a") as log:
        process = subprocess.Popen(command, env=DCMTK_ENVIRONMENT, stdout=log, stderr=log)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def send_request(connection, path, part_type, headers=None):
    headers = (headers or {}) | {"Accept": f'multipart/related; type="{part_type}"; transfer-syntax=*'}
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    assert response.status == 200, f"GET {path}: {response.status} {response.read()}"
    return response


class Clients:
    """Each retrieval method returns its duration as `seconds` in a dictionary."""

    def __init__(self, cleanup, directory, slices, destination_ports):
        # The buffer is filled, so that no page faults occur during a measurement.
        self.buffer = bytearray(b"x") * (slices * SLOT_BYTES)
        self.source = CLIENT_SUBNET[0]
        self.received = directory / "received"
        self.received.mkdir()
        self.discard_log = directory / f"{DISCARD}.log"
        for name, options in {DISCARD: ["--ignore"], KEEP: ["+B", "-od", self.received]}.items():
            port = str(destination_ports[name])
            start_process(cleanup, ["storescp", "-v", *PDU_OPTIONS, *options, port], directory / f"{name}.log")
            echo = ["echoscu", "127.0.0.1", port]
            wait_until("storescp", lambda: subprocess.call(echo, stderr=subprocess.DEVNULL) == 0)

    def _become_new_client(self):
        """Repeated accesses from one address share an audit record, which would save a round trip."""
        self.source += 1

    def _connect(self, server):
        # Orthanc accepts requests only from 127.0.0.1.
        source = None if server.is_orthanc else (str(self.source), 0)
        return contextlib.closing(http.client.HTTPConnection(server.web, timeout=TIMEOUT_S, source_address=source))

    def wado(self, server, study):
        self._become_new_client()
        started_at = time.perf_counter()
        with self._connect(server) as connection:
            response = send_request(connection, f"/dicom-web/studies/{study.uid}", "application/dicom", server.web_headers)
            first = response.read(2048)
            header = first[first.index(b"DICM") - 128 :]
            first += response.read(study.data_set_bytes - len(data_set_of(header)))
            first_image_s = time.perf_counter() - started_at
            length = len(first) + response.readinto(memoryview(self.buffer)[len(first) :])
            seconds = time.perf_counter() - started_at
        self.buffer[: len(first)] = first
        study.verify(split_multipart(self.buffer, length))
        return {"seconds": seconds, "first_image_ms": first_image_s * 1000}

    def viewer(self, server, study):
        self._become_new_client()
        pending = enumerate(study.data_sets)
        bodies = {}

        def fetch_frames(_):
            with self._connect(server) as connection:
                for index, uid in pending:
                    path = f"/dicom-web/studies/{study.uid}/series/{study.uid}.1/instances/{uid}/frames/1"
                    slot = memoryview(self.buffer)[index * SLOT_BYTES : (index + 1) * SLOT_BYTES]
                    length = send_request(connection, path, "application/octet-stream", server.web_headers).readinto(slot)
                    bodies[uid] = slot[:length]

        started_at = time.perf_counter()
        with ThreadPoolExecutor(VIEWER_CONNECTIONS) as pool:
            list(pool.map(fetch_frames, range(VIEWER_CONNECTIONS)))
        seconds = time.perf_counter() - started_at
        for uid, data_set in study.data_sets.items():
            (frame,) = split_multipart(bytes(bodies[uid]), len(bodies[uid]))
            assert frame == data_set[-PIXEL_BYTES:], f"the frame of {uid} differs from the original"
        return {"seconds": seconds}

    def first(self, server, study):
        """Requests the metadata of the study, and then its first frame."""
        self._become_new_client()
        uid = next(iter(study.data_sets))
        started_at = time.perf_counter()
        with self._connect(server) as connection:
            connection.request("GET", f"/dicom-web/studies/{study.uid}/metadata", headers=server.web_headers)
            metadata = connection.getresponse().read()
            path = f"/dicom-web/studies/{study.uid}/series/{study.uid}.1/instances/{uid}/frames/1"
            body = send_request(connection, path, "application/octet-stream", server.web_headers).read()
        seconds = time.perf_counter() - started_at
        assert len(json.loads(metadata)) == len(study.paths), metadata[:1000]
        assert study.data_sets[uid][-PIXEL_BYTES:] in body, f"the frame of {uid} differs from the original"
        return {"seconds": seconds, "first_image_ms": seconds * 1000}

    def move(self, server, study):
        self.discard_log.write_text("")
        seconds, log = run_dcmtk("movescu", server, "-aem", DISCARD, *study_keys(study))
        assert "Received Final Move Response (Success)" in log, log[-2000:]
        count = self.discard_log.read_text().count("Received Store Request")
        assert count == len(study.paths), f"C-MOVE delivered {count} instances"
        return {"seconds": seconds}

    def get(self, server, study):
        seconds, log = run_dcmtk("getscu", server, "--ignore", *study_keys(study))
        assert re.search(rf"Completed Suboperations *: {len(study.paths)}\n", log), log[-2000:]
        return {"seconds": seconds}

    def verify_dimse(self, operation, server, study):
        """Repeats `move` or `get`, which only count the instances, and compares the data."""
        options = ["-aem", KEEP] if operation == "move" else ["+B", "-od", self.received]
        run_dcmtk(f"{operation}scu", server, *options, *study_keys(study))
        study.verify(path.read_bytes() for path in self.received.iterdir())
        shutil.rmtree(self.received)
        self.received.mkdir()
