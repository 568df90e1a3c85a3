"""Sends the same files through every entry point, changes their studies, and reads them through every output.

usage: entry_points.py PACSVAULT_BINARY DIMSE_PORT WEB_URL PEER_PORT EXAMPLE_PORT

The working directory must be that of the cluster.
"""

import io
import json
import os
import signal
import subprocess
import sys
import threading
import tomllib
import zipfile
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlparse

import httpx
from client import load_schema, open_channel
from grpc_health.v1 import health_pb2, health_pb2_grpc
from injector.system import wait_until
from pydicom import Dataset, FileMetaDataset, dcmread, uid
from pynetdicom import AE, _config, build_role, evt, sop_class
from testbed import split_multipart

BINARY, GATEWAY_PORT, WEB, PEER_PORT, EXAMPLE_PORT = sys.argv[1:]
REPOSITORY = Path(__file__).parents[3]
ENDPOINTS = tomllib.loads(Path("admin.toml").read_text())["endpoints"]
# This certificate lacks the permission for original files.
APPLICATION = "--cert pki/gateway-application.pem --key pki/gateway-application.key"
GET = sop_class.StudyRootQueryRetrieveInformationModelGet
FIND = sop_class.StudyRootQueryRetrieveInformationModelFind
COMMITMENT = sop_class.StorageCommitmentPushModel
# Whether each file is accepted, and whether it is visible afterward.
FILES = {
    "normal": (True, True),
    "implicit-element": (True, True),
    "private-pixels": (True, True),
    "short-pixels": (False, False),
    "truncated": (False, False),
    "unsafe": (True, False),
    "note": (True, False),
}
_config.STORE_SEND_CHUNKED_DATASET = True
received = []
reports = []
# The files of the other archive in a migration.
remote_files = []

protoc = f"-m grpc_tools.protoc -I {REPOSITORY}/proto/api --python_out=. --grpc_python_out=. pacsvault/dicom/v1/dicom.proto"
subprocess.check_call([sys.executable, *protoc.split()])
sys.path.append(".")
from pacsvault.dicom.v1 import dicom_pb2 as api, dicom_pb2_grpc  # noqa: E402


def cli(line, check=True):
    result = subprocess.run([BINARY, "--config", "admin.toml", *line.split()], capture_output=True, text=True)
    assert not check or result.returncode == 0, result
    return result


def data_set(**attributes):
    result = Dataset()
    result.update(attributes)
    return result


def instance_uid(study, kind):
    return f"{study}.1.{list(FILES).index(kind) + 1}"


def reference(instance):
    return data_set(ReferencedSOPClassUID=uid.CTImageStorage, ReferencedSOPInstanceUID=instance)


def write_file(study, kind):
    instance = data_set(SOPClassUID=uid.CTImageStorage, SOPInstanceUID=instance_uid(study, kind), Modality="CT")
    instance.update({"StudyInstanceUID": study, "SeriesInstanceUID": f"{study}.1", "PatientID": f"OLD{study}"})
    if kind == "note":
        series = data_set(SeriesInstanceUID=f"{study}.1", ReferencedSOPSequence=[reference(instance_uid(study, "unsafe"))])
        instance.SOPClassUID = uid.KeyObjectSelectionDocumentStorage
        instance.ConceptNameCodeSequence = [data_set(CodeValue="113037", CodingSchemeDesignator="DCM")]
        evidence = data_set(StudyInstanceUID=study, ReferencedSeriesSequence=[series])
        instance.CurrentRequestedProcedureEvidenceSequence = [evidence]
    else:
        instance.update({"Rows": 32, "Columns": 32, "BitsAllocated": 16, "SamplesPerPixel": 1})
        instance.PixelData = bytes(1000 if kind == "short-pixels" else 2048)
    if kind == "private-pixels":
        block = instance.private_block(0x07A1, "ELSCINT1", create=True)
        block.add_new(0x0A, "OW", instance.pop("PixelData").value)
        block.add_new(0x11, "CS", "PMSCT_RLE1")
    instance.file_meta = FileMetaDataset(data_set(TransferSyntaxUID=uid.ExplicitVRLittleEndian))
    path = Path(f"{study}-{kind}.dcm")
    instance.save_as(path, enforce_file_format=True)
    file = path.read_bytes()
    if kind == "implicit-element":
        study_tag = b"\x20\x00\x0d\x00UI"
        file = file.replace(study_tag, bytes.fromhex("19 00 10 00 02 00 00 00 41 42") + study_tag)
    path.write_bytes(file[:-8] if kind == "truncated" else file)
    return path


def on_store(event):
    received.append(event.encoded_dataset())
    return 0


def on_report(event):
    reports.append(event.event_information)
    return 0, None


def request(port, send, roles=()):
    ae = AE("PEER")
    for context in [uid.CTImageStorage, uid.KeyObjectSelectionDocumentStorage, GET, FIND, COMMITMENT]:
        ae.add_requested_context(context, uid.ExplicitVRLittleEndian)
    association = ae.associate("127.0.0.1", int(port), ext_neg=list(roles), evt_handlers=[(evt.EVT_C_STORE, on_store)])
    result = send(association)
    association.release()
    return result


class RemoteArchive(BaseHTTPRequestHandler):
    """A DICOMweb archive that does not validate its files."""

    def do_GET(self):
        url = urlparse(self.path)
        level = url.path.split("/")[-1]
        if level not in ["studies", "series", "instances"]:
            parts = b"".join(b"--end\r\nContent-Type: application/dicom\r\n\r\n" + file + b"\r\n" for file in remote_files)
            return self.respond('multipart/related; type="application/dicom"; boundary=end', parts + b"--end--")
        rows = [dcmread(io.BytesIO(file), stop_before_pixels=True).to_json_dict() for file in remote_files]
        offset = int(parse_qs(url.query).get("offset", [0])[0])
        self.respond("application/dicom+json", json.dumps(rows[offset : None if level == "instances" else 1]).encode())

    def do_POST(self):
        body = b""
        while size := int(self.rfile.readline(), 16):
            body += self.rfile.read(size + 2)[:-2]
        self.rfile.readline()
        remote_files.extend(split_multipart(body, len(body)))
        stored = data_set(ReferencedSOPSequence=[reference(dcmread(io.BytesIO(remote_files[-1])).SOPInstanceUID)])
        self.respond("application/dicom+json", stored.to_json().encode())

    def respond(self, media_type, body):
        self.send_response(200)
        self.send_header("Content-Type", media_type)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def migrate(direction, study, state_dir):
    Path("studies.txt").write_text(study)
    options = f"--state-dir {state_dir} --study-list studies.txt {APPLICATION}"
    return cli(f"exchange migrate {direction} http://127.0.0.1:{remote.server_port} {options}", check=False)


def c_store(port, path):
    return request(port, lambda association: association.send_c_store(path).Status == 0)


def grpc_store(path):
    requests = [api.StoreRequest(header=api.StoreHeader(tenant=tenant)), api.StoreRequest(data=path.read_bytes())]
    requests.append(api.StoreRequest(trailer=api.StoreTrailer(size_bytes=path.stat().st_size)))
    status = node.Store.future(iter(requests)).code().name
    assert status in ["OK", "INVALID_ARGUMENT"], status
    return status == "OK"


def stow(path):
    return httpx.post(f"{WEB}/dicom-web/studies", content=path.read_bytes(), headers={"Content-Type": "application/dicom"}).is_success


def migrate_in(path):
    remote_files[:] = [path.read_bytes()]
    study, kind = path.stem.split("-", 1)
    migrate("in", study, f"in-{path.stem}")
    return cli(f"object stat {study}/{study}.1/{instance_uid(study, kind)}", check=False).returncode == 0


def collect(send):
    received.clear()
    send()
    return list(received)


def c_get(port, study):
    query = data_set(QueryRetrieveLevel="STUDY", StudyInstanceUID=study)
    roles = [build_role(uid.CTImageStorage, scp_role=True)]
    return collect(lambda: request(port, lambda association: list(association.send_c_get(query, GET)), roles))


def grpc_retrieve(study):
    for part in node.Retrieve(api.RetrieveRequest(tenant=tenant, study=study)):
        if part.HasField("start"):
            file = b""
        file += part.data
        if part.HasField("end"):
            yield file


def wado(study):
    body = httpx.get(f"{WEB}/dicom-web/studies/{study}").raise_for_status().content
    return split_multipart(body, len(body))


def download(study):
    response = httpx.get(f"{WEB}/api/studies/{study}/download").raise_for_status()
    archive = zipfile.ZipFile(io.BytesIO(response.content))
    return [archive.read(name) for name in archive.namelist() if not name.endswith("DICOMDIR")]


def written_by(command, directory):
    cli(f"{command} --out {directory}")
    files = (path.read_bytes() for path in Path(directory).rglob("*") if path.is_file() and path.name != "DICOMDIR")
    return [file for file in files if file[128:132] == b"DICM"]


def migrate_out(study):
    remote_files.clear()
    migrate("out", study, f"out-{study}")
    return remote_files


ENTRY_POINTS = {
    "C-STORE": lambda path: c_store(GATEWAY_PORT, path),
    "STOW-RS": stow,
    "gRPC": grpc_store,
    "example gateway": lambda path: c_store(EXAMPLE_PORT, path),
    "direct study put": lambda path: cli(f"study put {path} {APPLICATION}", check=False).returncode == 0,
    "study put via a node": lambda path: cli(f"study put {path} {APPLICATION} --via-node", check=False).returncode == 0,
    "exchange migrate in": migrate_in,
}
OUTPUTS = {
    "C-GET": lambda study: c_get(GATEWAY_PORT, study),
    "study send": lambda study: collect(lambda: cli(f"study send {study} --to PEER")),
    "WADO-RS": wado,
    "metadata": lambda study: httpx.get(f"{WEB}/dicom-web/studies/{study}/metadata").json(),
    "ZIP": download,
    "gRPC": grpc_retrieve,
    "example gateway": lambda study: c_get(EXAMPLE_PORT, study),
    "direct study get": lambda study: written_by(f"study get {study} {APPLICATION}", f"direct-{study}"),
    "study get via a node": lambda study: written_by(f"study get {study} {APPLICATION} --via-node", f"node-{study}"),
    "exchange media export": lambda study: written_by(f"exchange media export --study {study}", f"medium-{study}"),
    "exchange migrate out": migrate_out,
}


def summarize(file):
    is_metadata = isinstance(file, dict)
    instance = Dataset.from_json(file, lambda *_: b"") if is_metadata else dcmread(io.BytesIO(file))
    assert len((instance.get(0x7FE00010) or instance[0x07A1100A]).value or b"") == 2048 or is_metadata
    return instance.SOPInstanceUID, instance.PatientID, instance.IssuerOfPatientID, instance.AccessionNumber


def all_combinations_agree():
    for number, (entry_point, store) in enumerate(ENTRY_POINTS.items(), 1):
        study = f"2.25.{number}"
        for kind, (is_accepted, _) in FILES.items():
            assert store(write_file(study, kind)) == is_accepted, (entry_point, kind)
        cli(f"study correct {study} AccessionNumber=A{number} --reason test")
        cli(f"patient merge OLD{study}@HOME NEW{number}@HOME --yes")
        visible = [instance_uid(study, kind) for kind, (_, is_visible) in FILES.items() if is_visible]
        for output, read in OUTPUTS.items():
            actual = sorted(map(summarize, read(study)))
            assert actual == [(each, f"NEW{number}", "HOME", f"A{number}") for each in visible], (entry_point, output, actual)


def originals_need_their_own_permission():
    for kind in ["normal", "unsafe"]:
        command = f"object get 2.25.1/2.25.1.1/{instance_uid('2.25.1', kind)} --original --out original.dcm"
        assert "PV-PERMISSION-DENIED" in cli(f"{command} {APPLICATION} --via-node", check=False).stderr
        cli(command)
        assert dcmread("original.dcm").PatientID == "OLD2.25.1"


def exports_name_their_recipient():
    records = cli("security audit show --actor gateway/application --action export --json").stdout
    assert "web/127.0.0.1" in records, records
    cli("access block web/127.0.0.1")
    remote_files.clear()
    assert "is blocked" in migrate("out", "2.25.1", "blocked").stderr and not remote_files


def service_describes_itself():
    check = health_pb2.HealthCheckRequest(service="pacsvault.dicom.v1.DicomService")
    assert health_pb2_grpc.HealthStub(channel).Check(check).status == health_pb2.HealthCheckResponse.SERVING
    load_schema(channel, "google.rpc.ErrorInfo").FindMessageTypeByName("google.rpc.ErrorInfo")


def peer_rights_apply_to_grpc():
    cli("gateway peer add BROWSER --source-addresses 127.0.0.1 --allow query")
    peer = [("pacsvault-for", "ae/BROWSER")]
    assert node.Find(api.FindRequest(tenant=tenant), metadata=peer).matches
    missing = api.RetrieveRequest(tenant=tenant, study="2.25.99")
    wait_until("the peer record", lambda: node.Retrieve(missing, metadata=peer).code().name == "PERMISSION_DENIED")


def gateways_prefer_lossless_syntaxes():
    for port in [GATEWAY_PORT, EXAMPLE_PORT]:
        ae = AE("PEER")
        ae.add_requested_context(uid.CTImageStorage, [uid.JPEGBaseline8Bit, uid.JPEGLosslessSV1, uid.ImplicitVRLittleEndian])
        association = ae.associate("127.0.0.1", int(port))
        association.release()
        assert association.accepted_contexts[0].transfer_syntax == [uid.JPEGLosslessSV1]


def example_gateway_finds_and_commits():
    query = data_set(QueryRetrieveLevel="STUDY", PatientID="NEW4", StudyInstanceUID="")
    responses = request(EXAMPLE_PORT, lambda association: list(association.send_c_find(query, FIND)))
    assert [match.StudyInstanceUID for _, match in responses if match] == ["2.25.4"], responses
    own, truncated, foreign = "2.25.4.1.1", instance_uid("2.25.4", "truncated"), "2.25.3.1.1"
    action = data_set(TransactionUID="1.2", ReferencedSOPSequence=list(map(reference, [own, truncated, foreign])))
    well_known = sop_class.StorageCommitmentPushModelInstance
    request(EXAMPLE_PORT, lambda association: association.send_n_action(action, 1, COMMITMENT, well_known))
    wait_until("the report", lambda: reports)
    assert [item.ReferencedSOPInstanceUID for item in reports[0].ReferencedSOPSequence] == [own]
    assert [item.FailureReason for item in reports[0].FailedSOPSequence] == [0x0112] * 2


def example_gateway_stores_through_a_site_outage():
    pids = subprocess.check_output(["pgrep", "-f", f"{Path.cwd()}/a[0-9]"]).split()
    try:
        for pid in pids:
            os.kill(int(pid), signal.SIGSTOP)
        for number in range(100, 110):
            assert c_store(EXAMPLE_PORT, write_file(f"2.25.{number}", "normal"))
        assert len(c_get(EXAMPLE_PORT, "2.25.100")) == 1
    finally:
        for pid in pids:
            os.kill(int(pid), signal.SIGCONT)


tenant = tomllib.loads(Path("admin.toml").read_text()).get("tenant", "main")
cli("security pki issue pki --role gateway application")
cli("access revoke gateway/* curator")
cli("access grant web/* reconciler")
cli("access grant gateway/* reconciler")
credentials = {"CA": "pki/ca.pem", "CERT": "pki/gateway-application.pem", "KEY": "pki/gateway-application.key"}
channel = open_channel(ENDPOINTS[-1], *credentials.values())
node = dicom_pb2_grpc.DicomServiceStub(channel)
remote = ThreadingHTTPServer(("127.0.0.1", 0), RemoteArchive)
threading.Thread(target=remote.serve_forever, daemon=True).start()
peer = AE()
peer.add_supported_context(uid.CTImageStorage, uid.ImplicitVRLittleEndian)
peer.add_supported_context(COMMITMENT, scu_role=True, scp_role=True)
handlers = [(evt.EVT_C_STORE, on_store), (evt.EVT_N_EVENT_REPORT, on_report)]
peer.start_server(("127.0.0.1", int(PEER_PORT)), block=False, evt_handlers=handlers)
settings = credentials | {"ENDPOINTS": ",".join(ENDPOINTS), "TENANT": tenant}
example_gateway = subprocess.Popen(
    [sys.executable, REPOSITORY / "docs/developers/gateway.py", f"127.0.0.1:{EXAMPLE_PORT}", f"PEER=127.0.0.1:{PEER_PORT}"],
    env={f"PACSVAULT_{name}": value for name, value in settings.items()} | {"PYTHONPATH": "."},
)
try:
    wait_until("the example gateway", lambda: request(EXAMPLE_PORT, lambda association: association.is_established))
    all_combinations_agree()
    originals_need_their_own_permission()
    exports_name_their_recipient()
    service_describes_itself()
    peer_rights_apply_to_grpc()
    gateways_prefer_lossless_syntaxes()
    example_gateway_finds_and_commits()
    example_gateway_stores_through_a_site_outage()
finally:
    example_gateway.kill()
