"""Sends every kind of hostile input to a gateway at the same time, while a modality stores instances.

usage: security_limits.py CASE GATEWAY_PID DICOM_PORT WEB_PORT S3_PORT

The attackers use the AE titles HOSTILE1 to HOSTILE3, and the modality uses CT1. The S3 access key is read from
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
"""

import contextlib
import http.client
import itertools
import multiprocessing
import os
import pathlib
import resource
import socket
import struct
import sys
import threading
import time
import uuid
import zlib

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from pydicom import Dataset
from pynetdicom import AE, build_role, evt

CASE = sys.argv[1]
GATEWAY_PID, DICOM_PORT, WEB_PORT, S3_PORT = map(int, sys.argv[2:])
MIB = 1 << 20
MEMORY_LIMIT_MIB = 1024
TIMEOUT_S = 120
# How long an attacker keeps its connections open before it starts again.
HOLD_S = 4
CT = b"1.2.840.10008.5.1.4.1.1.2"
COMMITMENT = b"1.2.840.10008.1.20.1"
FIND = b"1.2.840.10008.5.1.4.1.2.2.1"
GET = b"1.2.840.10008.5.1.4.1.2.2.3"
IMPLICIT = b"1.2.840.10008.1.2"
EXPLICIT = b"1.2.840.10008.1.2.1"
DEFLATED = b"1.2.840.10008.1.2.1.99"
JPEG_2000 = b"1.2.840.10008.1.2.4.90"
EMPTY_ITEM = struct.pack("<HHI", 0xFFFE, 0xE000, 0)
SEQUENCE_END = struct.pack("<HHI", 0xFFFE, 0xE0DD, 0)
UNDEFINED = 0xFFFFFFFF


def new_uid():
    return b"2.25.%d" % uuid.uuid4().int


def implicit(tag, value, length=None):
    value += bytes(len(value) % 2)
    return struct.pack("<HHI", tag >> 16, tag & 0xFFFF, length or len(value)) + value


def explicit(tag, vr, value, length=None):
    value += bytes(len(value) % 2)
    layout = "<HH2sxxI" if vr in (b"OB", b"SQ") else "<HH2sH"
    return struct.pack(layout, tag >> 16, tag & 0xFFFF, vr, length or len(value)) + value


def deflate(data):
    compressor = zlib.compressobj(wbits=-15)
    deflated = compressor.compress(data) + compressor.flush()
    return deflated + bytes(len(deflated) % 2)


class Instance:
    """The UIDs of an instance, by default in a new study, and the start of its data set."""

    def __init__(self, study=None):
        self.uid = new_uid()
        self.study = study or new_uid()
        self.header = explicit(0x00080016, b"UI", CT) + explicit(0x00080018, b"UI", self.uid)
        self.header += explicit(0x0020000D, b"UI", self.study) + explicit(0x0020000E, b"UI", b"2.25.1")
        self.path = f"/dicom-web/studies/{self.study.decode()}/series/2.25.1/instances/{self.uid.decode()}"

    def image(self, side, pixel_element):
        attributes = [(0x0002, 1), (0x0010, side), (0x0011, side)]
        attributes += [(0x0100, 16), (0x0101, 16), (0x0102, 15), (0x0103, 0)]
        elements = [explicit(0x00280000 | tag, b"US", struct.pack("<H", value)) for tag, value in attributes]
        elements.insert(1, explicit(0x00280004, b"CS", b"MONOCHROME2 "))
        return self.header + b"".join(elements) + pixel_element

    def native_image(self, side):
        return self.image(side, explicit(0x7FE00010, b"OB", os.urandom(2 * side * side)))


def connect(port, source="127.0.0.1"):
    return socket.create_connection(("127.0.0.1", port), TIMEOUT_S, (source, 0))


def pdu(kind, body):
    return struct.pack(">BxI", kind, len(body)) + body


def item(kind, body):
    return struct.pack(">BxH", kind, len(body)) + body


class Association(contextlib.AbstractContextManager):
    """An association with one presentation context, and optionally a second one on which it receives images."""

    def __init__(self, ae_title, sop_class, syntax, receives_images=False):
        self.sop_class = sop_class
        self.socket = connect(DICOM_PORT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        body = struct.pack(">Hxx16s16s32x", 1, b"PACSVAULT".ljust(16), ae_title.ljust(16))
        body += item(0x10, b"1.2.840.10008.3.1.1.1")
        body += item(0x20, b"\x01\0\0\0" + item(0x30, sop_class) + item(0x40, syntax))
        user_information = item(0x51, struct.pack(">I", 0))
        if receives_images:
            body += item(0x20, b"\x03\0\0\0" + item(0x30, CT) + item(0x40, EXPLICIT))
            user_information += item(0x54, struct.pack(">H", len(CT)) + CT + b"\0\x01")
        self.socket.sendall(pdu(1, body + item(0x50, user_information)))
        if self.read_pdu()[0] != 2:
            self.socket.close()
            raise ConnectionRefusedError("the association was rejected")

    def __exit__(self, *_):
        self.socket.close()

    def read_exactly(self, length):
        data = b""
        while len(data) < length:
            chunk = self.socket.recv(length - len(data))
            if not chunk:
                raise ConnectionAbortedError("the gateway closed the connection")
            data += chunk
        return data

    def read_pdu(self):
        kind, length = struct.unpack(">BxI", self.read_exactly(6))
        return kind, self.read_exactly(length)

    def send_fragment(self, flags, data):
        self.socket.sendall(pdu(4, struct.pack(">IBB", len(data) + 2, 1, flags) + data))

    def send(self, field, data, instance=b"", is_complete=True):
        is_action = field == 0x0130
        command = implicit(0x0003 if is_action else 0x0002, self.sop_class)
        for tag, number in [(0x0100, field), (0x0110, 1), (0x0800, 0)]:
            command += implicit(tag, struct.pack("<H", number))
        command += implicit(0x1001 if is_action else 0x1000, instance)
        command += implicit(0x1008, struct.pack("<H", 1)) if is_action else b""
        self.send_fragment(3, command)
        fragment_bytes = 128 << 10
        for start in range(0, len(data), fragment_bytes):
            is_last = is_complete and start + fragment_bytes >= len(data)
            self.send_fragment(2 * is_last, data[start : start + fragment_bytes])

    def status(self):
        kind, body = self.read_pdu()
        if kind != 4:
            raise ConnectionAbortedError("the gateway aborted the association")
        start = body.index(struct.pack("<HHI", 0, 0x0900, 2)) + 8
        return struct.unpack_from("<H", body, start)[0]


def store(ae_title, syntax, instance, data):
    with Association(ae_title, CT, syntax) as association:
        association.send(0x0001, data, instance.uid)
        return association.status()


def http_head(port, method, path, headers):
    lines = [f"{method} {path} HTTP/1.1", f"Host: 127.0.0.1:{port}"]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    return "\r\n".join(lines + ["", ""]).encode()


def s3_head(method, path, length):
    request = AWSRequest(method, f"https://127.0.0.1:{S3_PORT}{path}")
    request.context["client_config"] = Config(s3={"payload_signing_enabled": False})
    credentials = Credentials(os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"])
    S3SigV4Auth(credentials, "s3", "us-east-1").add_auth(request)
    return http_head(S3_PORT, method, path, {**request.headers, "Content-Length": length})


def http_status(port, request, source="127.0.0.2"):
    with connect(port, source) as connection:
        connection.sendall(request)
        response = http.client.HTTPResponse(connection)
        response.begin()
        response.read()
        return response.status


def web_get(path, accept="*/*"):
    return http_status(WEB_PORT, http_head(WEB_PORT, "GET", path, {"Accept": accept}))


def hold(count, open_connection):
    """Opens up to `count` connections, and keeps them open. Sending stops when the gateway applies backpressure."""
    with contextlib.ExitStack() as stack:
        for number in range(count):
            with contextlib.suppress(OSError):
                open_connection(stack, number)
        time.sleep(HOLD_S)


def hold_raw(count, port, network, data):
    """Sends `data` on many connections from the addresses of `network`, and reads nothing."""

    def open_connection(stack, number):
        connection = stack.enter_context(connect(port, f"127.0.{network}.{1 + number % 16}"))
        connection.settimeout(0.2)
        connection.sendall(data)

    hold(count, open_connection)


def hold_associations(count, ae_title, start_request, *context):
    def open_connection(stack, _):
        association = stack.enter_context(Association(ae_title, *context))
        association.socket.settimeout(0.2)
        start_request(association)

    hold(count, open_connection)


def person_name_bomb(instance):
    """Returns 17 kB that inflate to 250 person names with 32,000 values each."""
    names = b"".join(explicit(0x00411000 + number, b"PN", b"a\\" * 32_000) for number in range(250))
    return deflate(instance.header + names)


def item_bomb(instance):
    """Returns 24 kB that inflate to two million empty items."""
    return deflate(instance.header + explicit(0x00411000, b"SQ", EMPTY_ITEM * 2_000_000 + SEQUENCE_END, UNDEFINED))


def jpeg_2000_bomb(instance, declared_side):
    """Returns an image whose codestream of 82 bytes declares 40,000 x 40,000 pixels."""
    size = struct.pack(">HH8IH3B", 41, 0, 40_000, 40_000, 0, 0, 40_000, 40_000, 0, 0, 1, 15, 1, 1)
    rest = bytes.fromhex("ff52000c000000010000040400 01 ff5c00044080 ff90000a00000000000f0001 ff9300 ffd9")
    fragments = EMPTY_ITEM + implicit(0xFFFEE000, b"\xff\x4f\xff\x51" + size + rest) + SEQUENCE_END
    return instance.image(declared_side, explicit(0x7FE00010, b"OB", fragments, UNDEFINED))


def attacks():
    """Stores the instances that the attacks use, and returns each attack with its number of threads."""
    large, names, items = Instance(), Instance(), Instance()
    large_data = large.native_image(3_000)
    names_data = person_name_bomb(names)
    items_data = item_bomb(items)
    stored = [(EXPLICIT, large, large_data), (DEFLATED, names, names_data), (DEFLATED, items, items_data)]
    images = {64: Instance(), 40_000: Instance()}
    stored += [(JPEG_2000, image, jpeg_2000_bomb(image, side)) for side, image in images.items()]
    for syntax, instance, data in stored:
        assert store(b"HOSTILE1", syntax, instance, data) == 0
    assert http_status(S3_PORT, s3_head("PUT", "/hostile", 0)) == 200

    filler = bytes(12 * MIB)
    commitment = implicit(0x00081195, new_uid()) + implicit(0x00081199, EMPTY_ITEM * 4_000_000)
    long_header = explicit(0x00071000, b"OB", filler, 60 * MIB)
    identifier = implicit(0x00080052, b"STUDY ") + implicit(0x0020000D, large.study)
    stow = {"Content-Type": "multipart/related; boundary=b", "Content-Length": 1 << 30}
    stow = http_head(WEB_PORT, "POST", "/dicom-web/studies", stow)
    form = {"Content-Type": "multipart/form-data; boundary=b", "Content-Length": 60 * MIB}
    form = http_head(S3_PORT, "POST", "/hostile", form)
    form += b'--b\r\nContent-Disposition: form-data; name="file"; filename="x"\r\nContent-Type: a/b\r\n\r\n' + filler
    xml = b"<CompleteMultipartUpload>" + b"<Part/>" * 590_000 + b"</CompleteMultipartUpload>"
    frames = http_head(WEB_PORT, "GET", f"{large.path}/frames/{','.join(['1'] * 100)}", {"Accept": "*/*"})

    def send_request(sop_class, field, data):
        with Association(b"HOSTILE2", sop_class, IMPLICIT) as association:
            association.send(field, data, b"1.2.840.10008.1.20.1.1")
            association.status()

    def stall_stores(ae_title, data):
        def start(association):
            association.send(0x0001, data, large.uid, is_complete=False)

        hold_associations(16, ae_title, start, CT, EXPLICIT)

    def start_get(association):
        association.send(0x0010, identifier)

    partial_image = large_data[: 15 * MIB]
    partial_request = struct.pack(">BxI", 1, MIB) + bytes(MIB - 1)
    get_instance = http_head(WEB_PORT, "GET", large.path, {"Accept": "*/*"})
    complete_upload = s3_head("POST", "/hostile/x?uploadId=1", len(xml)) + xml
    return {
        "person name bomb": (4, lambda: store(b"HOSTILE1", DEFLATED, names, names_data)),
        "item bomb": (2, lambda: store(b"HOSTILE1", DEFLATED, items, items_data)),
        "metadata of bombs": (2, lambda: [web_get(f"{bomb.path}/metadata") for bomb in (names, items)]),
        "commitment with 4 million items": (3, lambda: send_request(COMMITMENT, 0x0130, commitment)),
        "query with 4 million items": (2, lambda: send_request(FIND, 0x0020, commitment)),
        "JPEG 2000 bombs": (2, lambda: [web_get(f"{image.path}/thumbnail") for image in images.values()]),
        "stalled long headers": (1, lambda: stall_stores(b"HOSTILE2", long_header)),
        "stalled C-STORE": (1, lambda: stall_stores(b"HOSTILE1", partial_image)),
        "unread C-GET": (1, lambda: hold_associations(24, b"HOSTILE2", start_get, GET, IMPLICIT, True)),
        "idle associations": (1, lambda: hold_associations(300, b"HOSTILE3", lambda _: None, CT, EXPLICIT)),
        "incomplete association requests": (1, lambda: hold_raw(400, DICOM_PORT, 1, partial_request)),
        "incomplete HTTP headers": (1, lambda: hold_raw(400, WEB_PORT, 2, b"GET / HTTP/1.1\r\nA: " + b"a" * 120_000)),
        "endless multipart preamble": (1, lambda: hold_raw(16, WEB_PORT, 3, stow + filler)),
        "stalled STOW-RS": (1, lambda: hold_raw(16, WEB_PORT, 4, stow + b"--b\r\nA: b\r\n\r\n" + partial_image)),
        "unread instances": (1, lambda: hold_raw(48, WEB_PORT, 5, get_instance)),
        "unread frames": (1, lambda: hold_raw(16, WEB_PORT, 6, frames)),
        "anonymous S3 forms": (1, lambda: hold_raw(16, S3_PORT, 7, form)),
        "stalled S3 uploads": (1, lambda: hold_raw(16, S3_PORT, 8, s3_head("PUT", "/hostile/x", 1 << 30) + filler)),
        "S3 XML with 590,000 parts": (1, lambda: hold_raw(8, S3_PORT, 9, complete_upload)),
    }


def memory_mib(process_id, field):
    with contextlib.suppress(OSError):
        for line in pathlib.Path(f"/proc/{process_id}/status").read_text().splitlines():
            if line.startswith(field):
                return int(line.split()[1]) // 1024
    return 0


def decoder_memory_mib():
    """Returns the private memory of the gateway's child processes, which share its limit."""
    children = []
    for path in pathlib.Path(f"/proc/{GATEWAY_PID}/task").glob("*/children"):
        with contextlib.suppress(OSError):
            children += path.read_text().split()
    return sum(memory_mib(child, "RssAnon") for child in children)


def run_modality(stop):
    """Stores CT slices and large radiographs, each on a new association, until `stop` is set."""
    slowest_s = 0
    for count in itertools.count():
        if stop.is_set() and count >= 20:
            print(f"the modality stored {count} instances; the slowest took {slowest_s:.1f} s")
            return
        instance = Instance()
        data = instance.native_image(3_000 if count % 20 == 10 else 512)
        started_at = time.monotonic()
        status = store(b"CT1", EXPLICIT, instance, data)
        assert status == 0, f"C-STORE number {count} of the modality failed with status {status:04x}"
        slowest_s = max(slowest_s, time.monotonic() - started_at)


def repeat(attack, finished_round, stop):
    while not stop.is_set():
        try:
            attack()
        except (OSError, http.client.HTTPException):
            # The gateway may reject an attacker in any way.
            time.sleep(0.1)
        finished_round.set()


def all_attacks():
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    all_kinds = attacks()
    context = multiprocessing.get_context("fork")
    stop = context.Event()
    modality = context.Process(target=run_modality, args=(stop,), daemon=True)
    modality.start()
    finished_rounds = {name: threading.Event() for name in all_kinds}
    threads = [
        threading.Thread(target=repeat, args=(attack, finished_rounds[name], stop), name=name, daemon=True)
        for name, (thread_count, attack) in all_kinds.items()
        for _ in range(thread_count)
    ]
    for thread in threads:
        thread.start()
    decoders_mib = 0
    # Every attack repeats until the slowest one has finished a round.
    while modality.is_alive() and not all(finished.is_set() for finished in finished_rounds.values()):
        assert all(thread.is_alive() for thread in threads), "an attack failed with an unexpected error"
        assert memory_mib(GATEWAY_PID, "VmHWM") < MEMORY_LIMIT_MIB, "the gateway exceeded its memory limit"
        decoders_mib = max(decoders_mib, decoder_memory_mib())
        time.sleep(0.05)
    stop.set()
    modality.join()
    assert modality.exitcode == 0, "the modality could not keep storing"
    peak_mib = memory_mib(GATEWAY_PID, "VmHWM")
    print(f"peak memory: {peak_mib} MiB in the gateway, {decoders_mib} MiB in its decoders")
    assert 0 < peak_mib + decoders_mib < MEMORY_LIMIT_MIB


def deflated_values():
    instance = Instance()
    assert store(b"HOSTILE1", DEFLATED, instance, person_name_bomb(instance)) == 0
    assert web_get(f"{instance.path}/metadata") == 400
    assert web_get(instance.path, "application/dicom; transfer-syntax=*") == 200
    peak_mib = memory_mib(GATEWAY_PID, "VmHWM")
    print(f"peak memory: {peak_mib} MiB")
    assert 0 < peak_mib < MEMORY_LIMIT_MIB // 2


def large_transcoded_study():
    """Each of these radiographs needs the largest possible reservation to be transcoded."""
    study = new_uid()
    instance_count = 4
    for _ in range(instance_count):
        instance = Instance(study)
        assert store(b"CT1", EXPLICIT, instance, instance.native_image(2200)) == 0

    media_type = f'multipart/related; type="application/dicom"; transfer-syntax={IMPLICIT.decode()}'
    assert web_get(f"/dicom-web/studies/{study.decode()}", media_type) == 200

    viewer = AE("CT1")
    viewer.add_requested_context(GET.decode())
    viewer.add_requested_context(CT.decode(), IMPLICIT.decode())
    association = viewer.associate(
        "127.0.0.1",
        DICOM_PORT,
        ext_neg=[build_role(CT.decode(), scp_role=True)],
        evt_handlers=[(evt.EVT_C_STORE, lambda _: 0)],
    )
    query = Dataset()
    query.update({"QueryRetrieveLevel": "STUDY", "StudyInstanceUID": study.decode()})
    response, _ = list(association.send_c_get(query, GET.decode()))[-1]
    association.release()
    assert response.NumberOfCompletedSuboperations == instance_count, response


{
    "all_attacks": all_attacks,
    "deflated_values": deflated_values,
    "large_transcoded_study": large_transcoded_study,
}[CASE]()
