"""Attacks the DIMSE endpoint of a gateway. tests/tests/integration/security_dimse.rs configures the peers.

usage: security_dimse.py CASE PORT TLS_PORT DIRECTORY

CASE names a function in this file. DIRECTORY contains the cluster's `pki` directory and the modalities' certificates.
"""

import queue
import socket
import ssl
import struct
import sys
import warnings

import pydicom
from pydicom.data import get_testdata_file
from pydicom.dataset import Dataset
from pydicom.uid import generate_uid
from pynetdicom import AE, build_role, evt
from pynetdicom.dsutils import encode
from pynetdicom.sop_class import CTImageStorage, Verification
from pynetdicom.sop_class import StorageCommitmentPushModel as Commitment
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind as Find
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelGet as Get

warnings.filterwarnings("ignore")
CASE, PORT, TLS_PORT, DIRECTORY = sys.argv[1:]
PROXY_ADDRESS = "127.0.0.9"
COMMITMENT_INSTANCE = "1.2.840.10008.1.20.1.1"
ASSOCIATE_AC = 2
ASSOCIATE_RJ = 3
RESOURCE_LIMITATION = 0x0213


def tls_context(certificate):
    context = ssl.create_default_context(cafile=f"{DIRECTORY}/pki/ca.pem")
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.load_cert_chain(f"{DIRECTORY}/{certificate}.pem", f"{DIRECTORY}/{certificate}.key")
    return context


def associate(ae_title, classes, source="127.0.0.1", certificate=None, evt_handlers=(), **options):
    """Requests an association, and returns None if the gateway responds with an A-ASSOCIATE-RJ PDU.

    `Association.is_rejected` is not reliable. If pynetdicom's network thread handles the rejection before the calling
    thread has seen the connection open, pynetdicom reports an abort instead.
    """
    received_types = []
    record_type = (evt.EVT_PDU_RECV, lambda event: received_types.append(event.pdu.pdu_type))
    ae = AE(ae_title)
    for sop_class in classes:
        ae.add_requested_context(sop_class)
    port = PORT
    if certificate:
        port = TLS_PORT
        options["tls_args"] = (tls_context(certificate), "localhost")
    association = ae.associate(
        "127.0.0.1",
        int(port),
        ae_title="PACSVAULT",
        bind_address=(source, 0),
        evt_handlers=[record_type, *evt_handlers],
        **options,
    )
    return None if ASSOCIATE_RJ in received_types else association


def data_set(**values):
    dataset = Dataset()
    dataset.update(values)
    return dataset


def store_image(ae_title, **options):
    image = pydicom.dcmread(get_testdata_file("CT_small.dcm", download=False))
    image.update({"StudyInstanceUID": generate_uid(), "SOPInstanceUID": generate_uid()})
    association = associate(ae_title, [CTImageStorage], **options)
    assert association.send_c_store(image).Status == 0
    association.release()
    return image


def retrieve(image, ae_title, **options):
    """Returns the number of instances that C-GET delivers, or None if the association is rejected."""
    received = []
    association = associate(
        ae_title,
        [Get, CTImageStorage],
        ext_neg=[build_role(CTImageStorage, scp_role=True)],
        evt_handlers=[(evt.EVT_C_STORE, lambda event: received.append(event.dataset) or 0)],
        **options,
    )
    if association is None:
        return None
    list(association.send_c_get(data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=image.StudyInstanceUID), Get))
    association.release()
    return len(received)


def pdu(kind, body):
    return struct.pack(">BBI", kind, 0, len(body)) + body


def item(kind, body):
    return struct.pack(">BBH", kind, 0, len(body)) + body


def associate_request(ae_title, sop_class):
    body = struct.pack(">HH", 1, 0) + b"PACSVAULT".ljust(16) + ae_title.encode().ljust(16) + bytes(32)
    body += item(0x10, b"1.2.840.10008.3.1.1.1")
    body += item(0x20, bytes([1, 0, 0, 0]) + item(0x30, sop_class.encode()) + item(0x40, b"1.2.840.10008.1.2"))
    return pdu(1, body + item(0x50, item(0x51, struct.pack(">I", 16384)) + item(0x52, b"1.2.3")))


def read_pdu(connection):
    """Returns the type and the body of the next PDU. The type is None if the gateway has closed the connection."""

    def read(length):
        data = b""
        while len(data) < length:
            chunk = connection.recv(length - len(data))
            if not chunk:
                raise ConnectionResetError
            data += chunk
        return data

    try:
        kind, _, length = struct.unpack(">BBI", read(6))
        return kind, read(length)
    except ConnectionResetError:
        return None, b""


def certificate_of_another_peer():
    image = store_image("CLINIC", certificate="clinic")
    assert retrieve(image, "CLINIC", certificate="clinic") == 1
    assert retrieve(image, "MAIN", certificate="main") == 0
    assert retrieve(image, "CLINIC", certificate="main") is None
    assert retrieve(image, "CLINIC") is None


def ae_title_from_another_address():
    image = store_image("VIEWER", source="127.0.0.2")
    assert retrieve(image, "VIEWER", source="127.0.0.2") == 1
    assert retrieve(image, "VIEWER", source="127.0.0.3") is None
    association = associate("COMMITTER", [Commitment, Find, Get, CTImageStorage])
    assert [context.abstract_syntax for context in association.accepted_contexts] == [Commitment]
    association.release()


def unlisted_ae_title():
    assert associate("STRANGER", [Verification, CTImageStorage], source="127.0.0.4") is None


def proxy_protocol():
    def response(source, header, certificate=None, ae_title="PROXIED"):
        port = TLS_PORT if certificate else PORT
        connection = socket.create_connection(("127.0.0.1", int(port)), 30, (source, 0))
        request = associate_request(ae_title, Verification)
        if certificate:
            connection.sendall(header)
            connection = tls_context(certificate).wrap_socket(connection, server_hostname="localhost")
            connection.sendall(request)
        else:
            connection.sendall(header + request)
        with connection:
            return read_pdu(connection)[0]

    def version_1(client):
        return f"PROXY TCP4 {client} 10.0.0.1 4000 104\r\n".encode()

    def version_2(client):
        addresses = socket.inet_aton(client) + socket.inet_aton("10.0.0.1")
        return b"\r\n\r\n\0\r\nQUIT\n\x21\x11" + struct.pack(">H", 12) + addresses + struct.pack(">HH", 4000, 104)

    for header in (version_1, version_2):
        assert response(PROXY_ADDRESS, header("10.1.7.11")) == ASSOCIATE_AC
        assert response(PROXY_ADDRESS, header("10.1.7.11"), certificate="main") == ASSOCIATE_AC
        assert response(PROXY_ADDRESS, header("10.1.7.12")) == ASSOCIATE_RJ
        assert response("127.0.0.1", header("10.1.7.11")) is None
    # A client behind the proxy sends a header of its own.
    assert response(PROXY_ADDRESS, version_2("10.1.7.12") + version_1("10.1.7.11")) is None
    assert response(PROXY_ADDRESS, b"") is None


def element(group, number, value):
    value += b"\0" * (len(value) % 2)
    return struct.pack("<HHI", group, number, len(value)) + value


def sequence_item(body):
    return struct.pack("<HHI", 0xFFFE, 0xE000, len(body)) + body


def request_commitment(items):
    """Sends an N-ACTION request with the encoded items as COMMITTER, disconnects, and returns the status."""
    command = data_set(
        RequestedSOPClassUID=Commitment,
        CommandField=0x0130,
        MessageID=1,
        CommandDataSetType=1,
        RequestedSOPInstanceUID=COMMITMENT_INSTANCE,
        ActionTypeID=1,
    )
    data = element(0x0008, 0x1195, generate_uid().encode()) + element(0x0008, 0x1199, items)
    with socket.create_connection(("127.0.0.1", int(PORT)), 60) as connection:

        def send(flags, fragment):
            connection.sendall(pdu(4, struct.pack(">IBB", len(fragment) + 2, 1, flags) + fragment))

        connection.sendall(associate_request("COMMITTER", Commitment))
        assert read_pdu(connection)[0] == ASSOCIATE_AC
        send(3, encode(command, True, True))
        for offset in range(0, len(data), 16000):
            send(2 if offset + 16000 >= len(data) else 0, data[offset : offset + 16000])
        _, body = read_pdu(connection)
    status_header = struct.pack("<HHI", 0x0000, 0x0900, 2)
    return struct.unpack_from("<H", body, body.index(status_header) + len(status_header))[0]


def reference(number):
    uid = f"2.25.{10**58 + number}".encode()
    return sequence_item(element(0x0008, 0x1150, CTImageStorage.encode()) + element(0x0008, 0x1155, uid))


def oversized_commitment_requests():
    assert request_commitment(sequence_item(b"") * 4_000_000) == RESOURCE_LIMITATION
    assert request_commitment(sequence_item(b"") * 1_000) == 0x0115
    assert request_commitment(reference(0) * 50_001) == RESOURCE_LIMITATION


def too_many_commitment_requests():
    # The reports of COMMITTER cannot be delivered. Seven of the largest requests fit into its 32 MiB.
    items = b"".join(reference(number) for number in range(50_000))
    statuses = [request_commitment(items) for _ in range(8)]
    assert statuses == [0] * 7 + [RESOURCE_LIMITATION], statuses

    assert is_committed_to_viewer(store_image("VIEWER", source="127.0.0.2"))


def is_committed_to_viewer(image):
    reports = queue.Queue()
    handlers = [(evt.EVT_N_EVENT_REPORT, lambda event: reports.put(event.event_type) or (0, None))]
    association = associate("VIEWER", [Commitment], source="127.0.0.2", evt_handlers=handlers)
    references = [data_set(ReferencedSOPClassUID=image.SOPClassUID, ReferencedSOPInstanceUID=image.SOPInstanceUID)]
    request = data_set(TransactionUID=generate_uid(), ReferencedSOPSequence=references)
    assert association.send_n_action(request, 1, Commitment, COMMITMENT_INSTANCE)[0].Status == 0
    event_type = reports.get(timeout=60)
    association.abort()
    return event_type == 1


def reused_uids():
    image = pydicom.dcmread(get_testdata_file("CT_small.dcm", download=False))
    association = associate("VIEWER", [CTImageStorage, Get], source="127.0.0.2")
    for _ in range(12):
        image.StudyInstanceUID = generate_uid()
        assert association.send_c_store(image).Status == 0
    query = data_set(QueryRetrieveLevel="IMAGE", SOPInstanceUID=[image.SOPInstanceUID] * 100)
    ((status, _),) = association.send_c_get(query, Get)
    assert status.Status != 0 and not status.get("NumberOfFailedSuboperations"), status
    association.release()


def commitment_for_another_sender():
    assert not is_committed_to_viewer(store_image("IMPOSTOR", source="127.0.0.5"))


globals()[CASE]()
