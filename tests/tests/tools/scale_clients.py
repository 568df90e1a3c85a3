"""The requests of scale_bench.py. Each one checks its response, and returns its duration in seconds.

Most requests take a few milliseconds, which neither DCMTK's log nor pynetdicom's polling can resolve. This module
therefore has a minimal DIMSE client (PS3.7 and PS3.8).
"""

import contextlib
import functools
import http.client
import json
import random
import socket
import struct
import time

from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian
from scale_archive import FIRST_ADDED, Study, element, encode
from study_clients import AE_TITLE, DISCARD
from testbed import data_set_of, split_multipart

TIMEOUT_S = 900
HL7_PORT = 2575
# The SOP class and the Command Field of each service. Its presentation context follows from its position.
SERVICES = {
    "store": (CTImageStorage, 0x01),
    "find-patient": ("1.2.840.10008.5.1.4.1.2.1.1", 0x20),
    "find": ("1.2.840.10008.5.1.4.1.2.2.1", 0x20),
    "move": ("1.2.840.10008.5.1.4.1.2.2.2", 0x21),
    "get": ("1.2.840.10008.5.1.4.1.2.2.3", 0x10),
}
CONTEXTS = {name: 2 * index + 1 for index, name in enumerate(SERVICES)}
ASSOCIATE_RQ = 1
ASSOCIATE_AC = 2
P_DATA = 4
RELEASE_RQ = 5
RELEASE_RP = 6
IS_COMMAND = 1
IS_LAST = 2
STORE_RSP = 0x8001
NO_DATA_SET = 0x0101
PENDING = (0xFF00, 0xFF01)
STUDY_KEYS = dict.fromkeys(["StudyInstanceUID", "StudyDate", "AccessionNumber", "PatientName", "PatientID"], "")


def item(kind, content):
    return struct.pack(">BxH", kind, len(content)) + content


def command_value(command, keyword):
    """Returns the value of a US element."""
    header = element(keyword, 0)[:-2]
    return struct.unpack_from("<H", command, command.index(header) + len(header))[0]


class Association:
    def __init__(self, address):
        self.socket = socket.create_connection(address.split(":"), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        self.fragments = b""
        request = struct.pack(">H2x32s32x", 1, f"{'PACSVAULT':16}{AE_TITLE:16}".encode()) + item(0x10, b"1.2.840.10008.3.1.1.1")
        for name, (sop_class, _) in SERVICES.items():
            syntaxes = item(0x30, sop_class.encode()) + item(0x40, ExplicitVRLittleEndian.encode())
            request += item(0x20, struct.pack("B3x", CONTEXTS[name]) + syntaxes)
        both_roles = item(0x54, len(CTImageStorage).to_bytes(2) + CTImageStorage.encode() + b"\1\1")
        request += item(0x50, item(0x51, (1 << 16).to_bytes(4)) + item(0x52, b"2.25.1") + both_roles)
        self._send_pdu(ASSOCIATE_RQ, request)
        self._receive_pdu(ASSOCIATE_AC)

    def close(self):
        with self.socket, self.reader:
            self._send_pdu(RELEASE_RQ, bytes(4))
            self._receive_pdu(RELEASE_RP)

    def request(self, service, data_set, **fields):
        """Returns the duration, the final response, and the matches or instances that were received."""
        received = []
        started_at = time.perf_counter()
        self._send_command(service, CommandField=SERVICES[service][1], MessageID=1, Priority=0, CommandDataSetType=0, **fields)
        self._send(service, IS_LAST, data_set)
        while True:
            command = self._receive()
            if command_value(command, "CommandDataSetType") != NO_DATA_SET:
                received.append(self._receive())
            if command_value(command, "CommandField") == SERVICES["store"][1]:
                reply = {"MessageIDBeingRespondedTo": command_value(command, "MessageID"), "Status": 0}
                self._send_command("store", CommandField=STORE_RSP, CommandDataSetType=NO_DATA_SET, **reply)
            elif (status := command_value(command, "Status")) not in PENDING:
                assert status == 0, f"{service} failed with status {status:#x}: {command}"
                return time.perf_counter() - started_at, command, received

    def _send_command(self, service, **fields):
        command = encode(AffectedSOPClassUID=SERVICES[service][0], **fields)
        self._send(service, IS_COMMAND | IS_LAST, encode(CommandGroupLength=len(command)) + command)

    def _send(self, service, flags, content):
        self._send_pdu(P_DATA, struct.pack(">IBB", len(content) + 2, CONTEXTS[service], flags) + content)

    def _send_pdu(self, kind, content):
        self.socket.sendall(struct.pack(">BxI", kind, len(content)) + content)

    def _receive(self):
        content = b""
        while True:
            self.fragments = self.fragments or self._receive_pdu(P_DATA)
            length, flags = struct.unpack_from(">IxB", self.fragments)
            content += self.fragments[6 : 4 + length]
            self.fragments = self.fragments[4 + length :]
            if flags & IS_LAST:
                return content

    def _receive_pdu(self, expected_kind):
        kind, length = struct.unpack(">BxI", self.reader.read(6))
        content = self.reader.read(length)
        assert kind == expected_kind, f"unexpected PDU of type {kind}: {content}"
        return content


class Client(contextlib.ExitStack):
    """Opens each connection when it is first needed."""

    def __init__(self, server):
        super().__init__()
        self.server = server
        self.http = self.enter_context(contextlib.closing(http.client.HTTPConnection(server.web, timeout=TIMEOUT_S)))

    @functools.cached_property
    def dimse(self):
        return self.enter_context(contextlib.closing(Association(self.server.dicom)))

    @functools.cached_property
    def mllp(self):
        return self.enter_context(socket.create_connection((self.http.host, HL7_PORT), TIMEOUT_S))

    def store(self, study, index=0):
        return self.dimse.request("store", study.data_set(index), AffectedSOPInstanceUID=study.instance_uid(index))[0]

    def stow(self, study):
        body = b"--BOUNDARY\r\nContent-Type: application/dicom\r\n\r\n" + study.file() + b"\r\n--BOUNDARY--\r\n"
        headers = {"Content-Type": 'multipart/related; type="application/dicom"; boundary=BOUNDARY'}
        return self.web("/dicom-web/studies", headers, body)[0]

    def get(self, study):
        seconds, _, received = self.dimse.request("get", encode(QueryRetrieveLevel="STUDY", StudyInstanceUID=study.uid))
        assert received == [study.data_set()], f"study {study.number} differs from the original"
        return seconds

    def move(self, study):
        keys = encode(QueryRetrieveLevel="STUDY", StudyInstanceUID=study.uid)
        seconds, response, _ = self.dimse.request("move", keys, MoveDestination=DISCARD)
        assert command_value(response, "NumberOfCompletedSuboperations") == 1, response
        return seconds

    def wado(self, study):
        headers = {"Accept": 'multipart/related; type="application/dicom"; transfer-syntax=*'}
        seconds, body = self.web(f"/dicom-web/studies/{study.uid}", headers)
        expected = map(study.data_set, range(study.instance_count))
        assert sorted(map(data_set_of, split_multipart(body, len(body)))) == sorted(expected), f"study {study.number} differs from the original"
        return seconds

    def find(self, level, keyword, expected, **keys):
        """`expected` has the value of `keyword` in each match."""
        query = encode(QueryRetrieveLevel=level, **{keyword: ""} | keys)
        seconds, _, matches = self.dimse.request("find-patient" if level == "PATIENT" else "find", query)
        assert len(matches) == len(expected), f"{keys} has {len(matches)} matches instead of {len(expected)}"
        joined = b"".join(matches)
        assert all(element(keyword, value) in joined for value in expected), f"{keys} has incorrect matches"
        return seconds

    def find_studies(self, expected, **keys):
        return self.find("STUDY", "StudyInstanceUID", [study.uid for study in expected], **STUDY_KEYS | keys)

    def query(self, path, count, text):
        """Expects `count` results that contain `text`."""
        seconds, body = self.web(f"/dicom-web/{path}", {"Accept": "application/dicom+json"})
        assert [text in str(result) for result in json.loads(body)] == [True] * count, f"{path}: {body}"
        return seconds

    def update(self, study):
        """Changes the patient's name to `renamed`. A new given name would suggest a relative, and would not be applied."""
        control_id = time.time_ns()
        self.renamed = f"{Study(control_id % FIRST_ADDED + FIRST_ADDED).family_name}^Alex"
        header = f"MSH|^~\\&|HIS|WARD|PACSVAULT|RAD|20260101120000||ADT^A08|{control_id}|P|2.5.1"
        started_at = time.perf_counter()
        self.mllp.sendall(f"\x0b{header}\rPID|||{study.patient_id}||{self.renamed}\r\x1c\r".encode())
        response = b""
        while not response.endswith(b"\x1c\r") and (chunk := self.mllp.recv(4096)):
            response += chunk
        assert f"MSA|AA|{control_id}".encode() in response, response
        return time.perf_counter() - started_at

    def web(self, path, headers, body=None):
        started_at = time.perf_counter()
        self.http.request("POST" if body else "GET", path, body, self.server.web_headers | headers)
        response = self.http.getresponse()
        content = response.read()
        assert response.status == 200, f"{path}: {response.status} {content}"
        return time.perf_counter() - started_at, content


def any_time():
    """Matches every study. A small archive has few dates, and a repeated search would be cheaper because it is not audited."""
    return f"000000-23{random.randrange(60):02}{random.randrange(60):02}"


# Each search has the same number of results at every size.
INDEXED_SEARCHES = {
    "C-FIND by study UID": lambda client, study: client.find_studies([study], StudyInstanceUID=study.uid),
    "C-FIND by accession number": lambda client, study: client.find_studies([study], AccessionNumber=study.accession_number),
    "C-FIND by patient ID": lambda client, study: client.find_studies(study.of_same_patient(), PatientID=study.patient_id),
    "C-FIND by name prefix": lambda client, study: client.find_studies(study.of_same_patient(), PatientName=f"{study.family_name}*"),
    "C-FIND by study date": lambda client, study: client.find_studies(study.of_same_day(), StudyDate=study.date, StudyTime=any_time()),
    "C-FIND of a patient": lambda client, study: client.find("PATIENT", "PatientBirthDate", [study.birth_date], PatientID=study.patient_id),
    "C-FIND of a study's series": lambda client, study: client.find("SERIES", "SeriesInstanceUID", [study.series_uid], StudyInstanceUID=study.uid),
    "QIDO-RS by series UID": lambda client, study: client.query(f"series?SeriesInstanceUID={study.series_uid}", 1, study.uid),
    "QIDO-RS by birth date": lambda client, study: client.query(f"studies?PatientBirthDate={study.birth_date}&limit=4", 4, study.birth_date),
    "QIDO-RS of 50 studies": lambda client, _: client.query("studies?limit=50", 50, "2.25."),
}
SEARCHES = INDEXED_SEARCHES | {
    "C-FIND by part of a name": lambda client, study: client.find_studies(study.of_same_patient(), PatientName=f"*{study.family_name}*"),
}
STORES = {"C-STORE": Client.store, "STOW-RS": Client.stow}
RETRIEVALS = {
    "C-GET": Client.get,
    "C-MOVE": Client.move,
    "WADO-RS study": Client.wado,
    "WADO-RS of a CT study": lambda client, study: client.wado(study.nearest_ct()),
    "WADO-RS metadata": lambda client, study: client.query(f"studies/{study.uid}/metadata", 1, study.instance_uid()),
}
UPDATES = {"HL7 update": Client.update}
