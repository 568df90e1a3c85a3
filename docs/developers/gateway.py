"""A DICOM gateway for pacsvault. usage: gateway.py HOST:PORT AE_TITLE=IP:PORT..."""

import io
import logging
import os
import sys
import threading
import time
from pathlib import Path
from urllib.parse import quote

import grpc
from pacsvault.dicom.v1 import dicom_pb2 as api
from pacsvault.dicom.v1.dicom_pb2_grpc import DicomServiceStub
from pydicom import Dataset, dcmread, uid
from pynetdicom import AE, ALL_TRANSFER_SYNTAXES, AllStoragePresentationContexts, build_role, evt, sop_class

TENANT = os.environ.get("PACSVAULT_TENANT", "main")
PEERS = {title: address.split(":") for title, address in (peer.split("=") for peer in sys.argv[2:])}
CHUNK_BYTES = 256 * 1024
TRANSIENT = {"UNAVAILABLE", "UNKNOWN", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "CANCELLED", "INTERNAL"}
LOSSLESS = [*uid.UncompressedTransferSyntaxes, uid.JPEGLossless, uid.JPEGLosslessSV1, uid.JPEGLSLossless]
LOSSLESS += [uid.JPEG2000Lossless, uid.HTJ2KLossless, uid.HTJ2KLosslessRPCL, uid.RLELossless]
COMMITMENT = sop_class.StorageCommitmentPushModel

files = (Path(os.environ[f"PACSVAULT_{name}"]).read_bytes() for name in ["CA", "KEY", "CERT"])
credentials = grpc.ssl_channel_credentials(*files)
# A site that is cut off does not close its connections, so pings and a connection timeout must detect it.
options = [("grpc.keepalive_time_ms", 2000), ("grpc.keepalive_timeout_ms", 5000), ("grpc.http2.ping_timeout_ms", 5000)]
options += [("grpc.http2.max_pings_without_data", 0), ("grpc.min_reconnect_backoff_ms", 3000)]
endpoints = os.environ["PACSVAULT_ENDPOINTS"].split(",")
nodes = [DicomServiceStub(grpc.secure_channel(endpoint, credentials, options)) for endpoint in endpoints]


def call(event, rpc):
    """Calls rpc(node, metadata) on behalf of the peer, and tries other nodes after a transient failure."""
    global nodes
    metadata = [("pacsvault-for", quote(f"ae/{event.assoc.requestor.ae_title}"))]
    deadline = time.monotonic() + 60
    while True:
        node = nodes[0]
        try:
            return rpc(node, metadata)
        except grpc.RpcError as error:
            if error.code().name not in TRANSIENT or time.monotonic() > deadline:
                raise
            nodes = sorted(nodes, key=lambda other: other is node)
            time.sleep(0.2)


def on_request(event):
    host, _ = PEERS.get(event.assoc.requestor.primitive.calling_ae_title, (None, None))
    if host != event.assoc.requestor.address:
        event.assoc.abort()
    # Follow the peer's order of transfer syntaxes, but prefer lossless ones.
    proposals = event.assoc.requestor.primitive.presentation_context_definition_list
    for context in event.assoc.acceptor.supported_contexts:
        offers = [each.transfer_syntax for each in proposals if each.abstract_syntax == context.abstract_syntax]
        if common := [syntax for offer in offers for syntax in offer if syntax in context.transfer_syntax]:
            context.transfer_syntax = sorted(common, key=lambda syntax: syntax not in LOSSLESS)


def on_store(event):
    file = event.encoded_dataset()

    def requests():
        yield api.StoreRequest(header=api.StoreHeader(tenant=TENANT))
        for start in range(0, len(file), CHUNK_BYTES):
            yield api.StoreRequest(data=file[start : start + CHUNK_BYTES])
        yield api.StoreRequest(trailer=api.StoreTrailer(size_bytes=len(file)))

    try:
        call(event, lambda node, metadata: node.Store(requests(), metadata=metadata))
    except grpc.RpcError as error:
        logging.warning("cannot store an instance: %s", error.details())
        return 0xA700 if error.code().name in TRANSIENT else 0xC000
    return 0


def find(event, level):
    request = api.FindRequest(tenant=TENANT, level=f"LEVEL_{level}")
    for key in event.identifier:
        if not key.is_empty and key.VR != "SQ" and key.keyword not in ["QueryRetrieveLevel", "SpecificCharacterSet"]:
            request.filters[key.keyword] = "\\".join(map(str, key.value if key.VM > 1 else [key.value]))
    while True:
        page = call(event, lambda node, metadata: node.Find(request, metadata=metadata))
        yield from (match.attributes for match in page.matches)
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def on_find(event):
    level = event.identifier.QueryRetrieveLevel
    for attributes in find(event, level):
        match = Dataset()
        for key in event.identifier:
            value = attributes.get(key.keyword)
            match.add_new(key.tag, key.VR, int(value) if value and key.VR == "US" else value)
        match.update({"QueryRetrieveLevel": level, "SpecificCharacterSet": "ISO_IR 192"})
        yield 0xFF00, match


def on_get(event):
    instances = list(find(event, "IMAGE")) if event.identifier.get("StudyInstanceUID") else []
    yield len(instances)
    for attributes in instances:
        study, series, instance = (attributes[f"{level}InstanceUID"] for level in ["Study", "Series", "SOP"])
        request = api.RetrieveRequest(tenant=TENANT, study=study, series=series, instance=instance)
        parts = call(event, lambda node, metadata: list(node.Retrieve(request, metadata=metadata)))
        data_set = dcmread(io.BytesIO(b"".join(part.data for part in parts)))
        data_set.decode()
        yield 0xFF00, data_set


def on_action(event):
    threading.Thread(target=report_commitment, args=[event, event.action_information]).start()
    return 0, None


def report_commitment(event, action):
    report = Dataset()
    report.TransactionUID = action.TransactionUID
    for item in action.ReferencedSOPSequence:
        reference = api.SopReference(sop_class=item.ReferencedSOPClassUID, instance=item.ReferencedSOPInstanceUID)
        request = api.CommitRequest(tenant=TENANT, instances=[reference])
        response = call(event, lambda node, metadata: node.Commit(request, metadata=metadata))
        if response.failed:
            item.FailureReason = response.failed[0].reason
        report.setdefault("ReferencedSOPSequence" if response.committed else "FailedSOPSequence", []).value.append(item)
    title = event.assoc.requestor.ae_title
    host, port = PEERS[title]
    association = ae.associate(host, int(port), ae_title=title, ext_neg=[build_role(COMMITMENT, scp_role=True)])
    event_type = 2 if "FailedSOPSequence" in report else 1
    association.send_n_event_report(report, event_type, COMMITMENT, sop_class.StorageCommitmentPushModelInstance)
    association.release()


logging.basicConfig()
ae = AE("EXAMPLE")
ae.add_requested_context(COMMITMENT)
for context in AllStoragePresentationContexts:
    ae.add_supported_context(context.abstract_syntax, ALL_TRANSFER_SYNTAXES, scu_role=True, scp_role=True)
ae.add_supported_context(sop_class.StudyRootQueryRetrieveInformationModelFind)
ae.add_supported_context(sop_class.StudyRootQueryRetrieveInformationModelGet)
ae.add_supported_context(sop_class.Verification)
ae.add_supported_context(COMMITMENT)
handlers = [(evt.EVT_REQUESTED, on_request), (evt.EVT_C_STORE, on_store), (evt.EVT_C_FIND, on_find)]
handlers += [(evt.EVT_C_GET, on_get), (evt.EVT_N_ACTION, on_action)]
host, port = sys.argv[1].split(":")
ae.start_server((host, int(port)), evt_handlers=handlers)
