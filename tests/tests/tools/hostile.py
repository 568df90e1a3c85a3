"""Sends malformed and abusive input to a DIMSE port. After each case, a valid peer must be able to store immediately.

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
CT = b"1.2.840.10008.5.1.4.1.1.2"
EXPLICIT = b"1.2.840.10008.1.2.1"


def pdu(kind, body):
    return struct.pack(">BBI", kind, 0, len(body)) + body


def item(kind, body):
    return struct.pack(">BBH", kind, 0, len(body)) + body


def associate_request(contexts, ae_title=b"HOSTILE"):
    """Builds an A-ASSOCIATE-RQ PDU from pairs of a presentation context ID and its transfer syntaxes."""
    body = struct.pack(">HH", 1, 0) + b"PACSVAULT".ljust(16) + ae_title.ljust(16) + bytes(32)
    body += item(0x10, b"1.2.840.10008.3.1.1.1")
    for number, syntaxes in contexts:
        sub_items = item(0x30, CT) + b"".join(item(0x40, syntax) for syntax in syntaxes)
        body += item(0x20, bytes([number, 0, 0, 0]) + sub_items)
    window = item(0x53, struct.pack(">HH", 8, 1))
    return pdu(1, body + item(0x50, item(0x51, struct.pack(">I", 16384)) + item(0x52, b"1.2.3") + window))


def pdv(context, flags, data, length=None):
    return struct.pack(">IBB", length if length is not None else len(data) + 2, context, flags) + data


def connect(source="127.0.0.1"):
    return socket.create_connection(("127.0.0.1", PORT), 10, (source, 0))


def read_pdu(peer):
    kind, _, length = struct.unpack(">BBI", peer.recv(6))
    return kind, peer.recv(length)


def associate(ae_title=b"HOSTILE"):
    peer = connect()
    peer.sendall(associate_request([(1, [EXPLICIT])], ae_title))
    assert read_pdu(peer)[0] == 2, "a valid association request was rejected"
    return peer


def store_request(message, extra=b"", flags=2):
    """Builds a C-STORE request with the command and the data set in one PDU."""
    command = Dataset()
    image = Dataset()
    command.update({"CommandField": 1, "MessageID": message, "Priority": 0, "CommandDataSetType": 0})
    command.AffectedSOPClassUID = image.SOPClassUID = CT.decode()
    command.AffectedSOPInstanceUID = image.SOPInstanceUID = generate_uid()
    image.StudyInstanceUID = "2.25.1"
    image.SeriesInstanceUID = "2.25.2"
    return pdu(4, pdv(1, 3, encode(command, True, True)) + pdv(1, flags, encode(image, False, True) + extra))


def assert_store_succeeds(after):
    """Sends eight pipelined C-STORE requests, and checks that all of them succeed."""
    with associate(b"HONEST") as peer:
        peer.sendall(b"".join(store_request(message) for message in range(1, 9)))
        for _ in range(8):
            assert struct.pack("<HHIH", 0, 0x900, 2, 0) in read_pdu(peer)[1], f"a valid C-STORE failed after {after}"


def main():
    before_association = {
        "HTTP": b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n",
        "garbage": os.urandom(100_000),
        "a request of 4 GiB": struct.pack(">BBI", 1, 0, 0xFFFFFFFF) + bytes(1000),
        "128 contexts of 28 syntaxes": associate_request(
            [(n, [b"1.2.840.10008.1.2.4.%d" % k for k in range(50, 78)]) for n in range(1, 256, 2)]
        ),
        "600 contexts": associate_request([(n % 256, [EXPLICIT]) for n in range(1, 1200, 2)]),
    }
    after_association = {
        "data of 4 GiB": struct.pack(">BBI", 4, 0, 0xFFFFFFF0) + bytes(100_000),
        "2000 empty values in one PDU": pdu(4, pdv(1, 0, b"") * 2000),
        "an incorrect PDV length": pdu(4, pdv(1, 3, b"xx", 0xFFFFFF)),
        "a command of random bytes": pdu(4, pdv(1, 3, os.urandom(50))),
        "an unknown context": pdu(4, pdv(9, 3, os.urandom(50))),
        "an image that stops halfway": store_request(
            1, struct.pack("<HH4sI", 0x7FE0, 0x10, b"OW", 0xFFFFFFF0) + bytes(200_000), 0
        ),
        "a command without an end": pdu(4, pdv(1, 1, bytes(16000))) * 1000,
    }
    open_connections = []
    for open_connection, payloads in ((connect, before_association), (associate, after_association)):
        for name, data in payloads.items():
            peer = open_connection()
            try:
                peer.sendall(data)
            except OSError:
                pass  # The gateway has already closed the connection.
            assert_store_succeeds(name)
            open_connections.append(peer)
    silent = [connect() for _ in range(200)]
    for peer in silent:
        peer.sendall(b"\1")
    assert_store_succeeds("200 peers that send one byte")
    for number in range(300):
        open_connections.append(connect("127.0.0.2"))
        open_connections[-1].sendall(associate_request([(1, [EXPLICIT])], b"TITLE%d" % number))
        read_pdu(open_connections[-1])
    assert_store_succeeds("300 AE titles from one host")
    print(f"{len(before_association) + len(after_association) + 2} kinds of nonsense, others were served")


main()
