"""Sends what no modality sends to a DIMSE port. After each thing, an honest peer must be able to store at once.

usage: hostile.py PORT
"""

import os
import socket
import struct
import sys

from pydicom.dataset import Dataset
from pydicom.uid import generate_uid
from pynetdicom.dsutils import encode

PORT = int(sys.argv[1])
CT, EXPLICIT = b"1.2.840.10008.5.1.4.1.1.2", b"1.2.840.10008.1.2.1"


def pdu(kind, body):
    return struct.pack(">BBI", kind, 0, len(body)) + body


def item(kind, body):
    return struct.pack(">BBH", kind, 0, len(body)) + body


def request(contexts, title=b"HOSTILE"):
    """Asks for an association: pairs of context and transfer syntaxes."""
    body = struct.pack(">HH", 1, 0) + b"PACSVAULT".ljust(16) + title.ljust(16) + bytes(32)
    body += item(0x10, b"1.2.840.10008.3.1.1.1")
    for number, syntaxes in contexts:
        named = item(0x30, CT) + b"".join(item(0x40, syntax) for syntax in syntaxes)
        body += item(0x20, bytes([number, 0, 0, 0]) + named)
    window = item(0x53, struct.pack(">HH", 8, 1))
    return pdu(1, body + item(0x50, item(0x51, struct.pack(">I", 16384)) + item(0x52, b"1.2.3") + window))


def value(context, flags, data, length=None):
    return struct.pack(">IBB", length if length is not None else len(data) + 2, context, flags) + data


def connect(source="127.0.0.1"):
    return socket.create_connection(("127.0.0.1", PORT), 10, (source, 0))


def answer(peer):
    kind, _, length = struct.unpack(">BBI", peer.recv(6))
    return kind, peer.recv(length)


def associated(title=b"HOSTILE"):
    peer = connect()
    peer.sendall(request([(1, [EXPLICIT])], title))
    assert answer(peer)[0] == 2, "an honest beginning was refused"
    return peer


def store(message, more=b"", flags=2):
    """C-STORE with command and data in one PDU."""
    command, image = Dataset(), Dataset()
    command.update({"CommandField": 1, "MessageID": message, "Priority": 0, "CommandDataSetType": 0})
    command.AffectedSOPClassUID = image.SOPClassUID = CT.decode()
    command.AffectedSOPInstanceUID = image.SOPInstanceUID = generate_uid()
    image.StudyInstanceUID, image.SeriesInstanceUID = "2.25.1", "2.25.2"
    return pdu(4, value(1, 3, encode(command, True, True)) + value(1, flags, encode(image, False, True) + more))


def others_are_served(after):
    """Eight images, none of which waits for the answer to another."""
    with associated(b"HONEST") as peer:
        peer.sendall(b"".join(store(message) for message in range(1, 9)))
        for _ in range(8):
            assert struct.pack("<HHIH", 0, 0x900, 2, 0) in answer(peer)[1], f"an honest peer had no success after {after}"


def main():
    first = {
        "HTTP": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "garbage": os.urandom(100_000),
        "a request of 4 GiB": struct.pack(">BBI", 1, 0, 0xFFFFFFFF) + bytes(1000),
        "128 contexts of 28 syntaxes": request([(n, [b"1.2.840.10008.1.2.4.%d" % k for k in range(50, 78)]) for n in range(1, 256, 2)]),
        "600 contexts": request([(n % 256, [EXPLICIT]) for n in range(1, 1200, 2)]),
    }
    then = {
        "data of 4 GiB": struct.pack(">BBI", 4, 0, 0xFFFFFFF0) + bytes(100_000),
        "2000 empty values in one PDU": pdu(4, value(1, 0, b"") * 2000),
        "a length that lies": pdu(4, value(1, 3, b"xx", 0xFFFFFF)),
        "a command of noise": pdu(4, value(1, 3, os.urandom(50))),
        "an unknown context": pdu(4, value(9, 3, os.urandom(50))),
        "an image that stops halfway": store(1, struct.pack("<HH4sI", 0x7FE0, 0x10, b"OW", 0xFFFFFFF0) + bytes(200_000), 0),
        "a command without an end": pdu(4, value(1, 1, bytes(16000))) * 1000,
    }
    kept = []
    for make, all_of in ((connect, first), (associated, then)):
        for name, data in all_of.items():
            peer = make()
            try:
                peer.sendall(data)
            except OSError:
                pass  # It was thrown out already.
            others_are_served(name)
            kept.append(peer)
    silent = [connect() for _ in range(200)]
    for peer in silent:
        peer.sendall(b"\1")
    others_are_served("200 peers that say one byte")
    for number in range(300):
        kept.append(connect("127.0.0.2"))
        kept[-1].sendall(request([(1, [EXPLICIT])], b"TITLE%d" % number))
        answer(kept[-1])
    others_are_served("300 titles of one machine")
    print(f"{len(first) + len(then) + 2} kinds of nonsense, others were served")


main()
