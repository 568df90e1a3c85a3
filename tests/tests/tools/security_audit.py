"""Tests the source addresses, targets, failed authentications and search terms in the audit log.

The arguments are the same as for governance.py. Clients connect from different loopback addresses, so that a record
cannot have the expected address by accident.
"""

import contextlib
import socket
import ssl
import struct
from hashlib import sha256
from pathlib import Path

import boto3
import httpx
from botocore.config import Config
from botocore.exceptions import ClientError
from governance import (
    CLEANUP,
    FIND,
    GATEWAY,
    NODES,
    SCENARIO,
    SOP_CLASS,
    WEB,
    bearer,
    call,
    image,
    issue_certificate,
    object_key,
    put,
    run,
    run_cli,
    verifiers_accept,
    wait_until,
)
from pydicom import Dataset, uid
from pynetdicom import AE

LOCAL = "127.0.0.1"
MODALITY = "127.0.0.7"
WORKSTATION = "127.0.0.8"
ATTACKER = "127.0.0.66"


def fingerprint(cert):
    leaf = Path(f"pki/{cert}.pem").read_text().partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
    return sha256(ssl.PEM_cert_to_DER_cert(leaf[leaf.index(ssl.PEM_HEADER) :])).hexdigest()


def records(action, **fields):
    shown = run_cli(f"security audit show --action {action}")
    return [record for record in shown if all(record.get(name) == value for name, value in fields.items())]


def web_client(address):
    return httpx.Client(base_url=WEB, transport=httpx.HTTPTransport(local_address=address), timeout=60)


def associate(ae_title, address):
    ae = AE(ae_title)
    for abstract_syntax in [SOP_CLASS, FIND]:
        ae.add_requested_context(abstract_syntax, uid.ExplicitVRLittleEndian)
    host, port = GATEWAY["dicom"]["listen"].split(":")
    return ae.associate(host, int(port), ae_title="PACSVAULT", bind_address=(address, 0))


def is_rejected(ae_title, address):
    """Requests an association, and returns whether the response is an A-ASSOCIATE-RJ PDU.

    pynetdicom can report a rejection as an abort if the connection is closed right after it.
    """
    item = lambda kind, value: struct.pack(">BxH", kind, len(value)) + value
    syntaxes = item(0x30, SOP_CLASS.encode()) + item(0x40, uid.ExplicitVRLittleEndian.encode())
    body = (
        struct.pack(">H2x16s16s32x", 1, b"PACSVAULT".ljust(16), ae_title.encode().ljust(16))
        + item(0x10, b"1.2.840.10008.3.1.1.1")
        + item(0x20, bytes([1, 0, 0, 0]) + syntaxes)
        + item(0x50, item(0x51, struct.pack(">I", 16384)))
    )
    host, port = GATEWAY["dicom"]["listen"].split(":")
    with socket.create_connection((host, int(port)), 60, (address, 0)) as connection:
        connection.sendall(struct.pack(">BxI", 1, len(body)) + body)
        return connection.recv(10)[:1] == b"\x03"


def s3_client(key, secret=None):
    return boto3.client(
        "s3",
        endpoint_url="http://" + GATEWAY["s3"]["listen"],
        region_name="us-east-1",
        aws_access_key_id=key["access_key_id"],
        aws_secret_access_key=secret or key["secret_access_key"],
        config=Config(signature_version="s3v4", retries={"total_max_attempts": 1}),
    )


def source_and_target():
    association = associate("CT", MODALITY)
    assert association.send_c_store(image("1.1")).Status == 0
    association.release()
    wait_until("the write is confirmed", lambda: records("store", on_behalf_of="ae/CT"))
    stored = records("store", on_behalf_of="ae/CT")[0]
    assert (stored["client_address"], stored["address"]) == (MODALITY, LOCAL), stored
    assert stored["certificate"] == fingerprint("gateway-demo"), stored

    # The same subject reads the same study from two addresses.
    for address in [WORKSTATION, WORKSTATION, ATTACKER]:
        web_client(address).get("/dicom-web/studies/1.1").raise_for_status()
    reads = records("read", resource="main/1.1", on_behalf_of="web/anonymous")
    assert [record["source"] for record in reads] == [WORKSTATION, ATTACKER], reads
    assert {record["source"] for record in run_cli(f"security audit show --source {ATTACKER}")} == {ATTACKER}

    # A thin client is recorded with its own certificate, although a node coordinates its requests.
    put("1.2")
    run_cli("study get 1.2 --out back")
    for action in ["store", "read"]:
        [record] = records(action, resource="main/1.2")
        assert (record["address"], record["certificate"]) == (LOCAL, fingerprint("operator-admin")), record

    [key] = run_cli("access key create app")
    s3 = s3_client(key)
    s3.create_bucket(Bucket="ward")
    for name in ["a", "b/c"]:
        s3.put_object(Bucket="ward", Key=name, Body=b"x")
    for name in ["a", "a", "b/c"]:
        s3.get_object(Bucket="ward", Key=name)["Body"].read()
    reads = records("read", resource="main/@ward")
    assert [(record["detail"], record["client_address"]) for record in reads] == [("a", LOCAL), ("b/c", LOCAL)], reads
    run_cli("access revoke operator/* reader curator --all-tenants")
    denied_key = {"tenant": "main", "object": {"bucket": "ward", "name": "secret"}}
    assert call("Catalog/Lookup", {"key": denied_key}) == "PERMISSION_DENIED"
    assert records("read", denied=True, resource="main/@ward", detail="secret")

    # A client claims another source, and a node submits a record in an operator's name.
    forged_source = {"connection": {"address": bytes([10, 9, 9, 9])}, "relays": ["a1", "b1", "a1", "b1"]}
    origin = {"principal": "operator/admin", "request_id": "forged", "source": forged_source}
    call("Catalog/Propose", {"origin": origin, "commands": [{"retry_quarantined": True}]})
    [record] = records("retry-repair")
    assert record["address"] == LOCAL and len(record.get("submitted_by", [])) <= 1, record
    forged_read = {"governance": {"record": {"action": "export", "scopes": ["main/1.1"]}}}
    for node in range(len(NODES)):
        call("Catalog/Propose", {"origin": origin, "commands": [forged_read]}, cert="node-c1", node=node)
    [record] = records("export")
    assert record["principal"] == "operator/admin" and "node/c1" in record["submitted_by"], record


def failed_authentications():
    def attempts(action, detail, address):
        failures = records(action, client_address=address)
        return sum(record["count"] for record in failures if record["detail"].startswith(detail))

    assert is_rejected("INTRUDER", ATTACKER)
    assert is_rejected("CT", ATTACKER)
    attacker = web_client(ATTACKER)
    put("1.1")
    [link] = run_cli(f"exchange share create 1.1 --recipient Dr.Quist --gateway {WEB}")
    secret = link["link"].split("#")[1]
    guess = secret[:-4] + ("0000" if not secret.endswith("0000") else "1111")
    assert attacker.get("/share/study", headers=bearer(guess)).status_code == 401
    assert call("Governance/CheckAccess", {}, token="eyJh.eyJi.forged") == "UNAUTHENTICATED"
    [key] = run_cli("access key create app")
    with contextlib.suppress(ClientError):
        s3_client(key, "wrong").list_buckets()
    context = ssl.create_default_context(cafile="pki/ca.pem")
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    host, port = NODES[0]["advertise"].split(":")
    with contextlib.suppress(OSError):
        with context.wrap_socket(socket.create_connection((host, int(port)), 60, (ATTACKER, 0))) as connection:
            connection.recv(1)
    auditor = issue_certificate("auditor", "curious")
    assert call("Catalog/Lookup", {"key": object_key("1.1")}, cert=auditor) == "PERMISSION_DENIED"
    for expected in [
        ("authenticate", "dimse unknown-identity ae/INTRUDER", ATTACKER),
        ("authenticate", "dimse address-not-allowed ae/CT", ATTACKER),
        ("authenticate", "grpc invalid-share-secret", ATTACKER),
        ("authenticate", "grpc invalid-token operator/admin", LOCAL),
        ("authenticate", "s3 invalid-signature", LOCAL),
        ("authenticate", "grpc invalid-certificate", ATTACKER),
        ("authorize", "grpc not-allowed auditor/curious", LOCAL),
    ]:
        wait_until(f"the log has {expected}", lambda: attempts(*expected) > 0)
    assert guess not in run("security audit export").stdout

    # Each attempt claims another AE title.
    size = len(run_cli("security audit show"))
    for number in range(100):
        assert is_rejected(f"FLOOD{number}", WORKSTATION)
    wait_until("the flood is counted", lambda: attempts("authenticate", "dimse", WORKSTATION) >= 10)
    assert len(run_cli("security audit show")) - size <= 15


def search_terms():
    def recorded_terms():
        return [record["search_terms"] for record in records("search") if "search_terms" in record]

    put("1.1", "HIDDEN1")
    put("1.2", "HIDDEN2")
    for _ in range(2):
        web_client(WORKSTATION).get("/dicom-web/studies?PatientName=Name^HIDDEN1").raise_for_status()
    query = Dataset()
    query.update({"QueryRetrieveLevel": "STUDY", "PatientID": "HIDDEN2", "StudyInstanceUID": ""})
    association = associate("CT", MODALITY)
    assert len(list(association.send_c_find(query, FIND))) == 2
    association.release()
    assert not run_cli("find PatientName=Nmae^HIDDEN1")
    assert set(recorded_terms()) == {
        'study PatientName="Name^HIDDEN1"',
        'study PatientID="HIDDEN2"',
        'study PatientName="Nmae^HIDDEN1"',
    }, recorded_terms()

    run_cli("security audit verify --checkpoint earlier.json --create-checkpoint")
    run_cli("security audit export --out before.jsonl")
    assert "HIDDEN" not in Path("before.jsonl").read_text()
    files = [path for node in NODES for path in Path(node["name"]).rglob("*") if path.is_file()]
    assert files
    for path in files:
        with contextlib.suppress(FileNotFoundError):
            assert b"HIDDEN" not in path.read_bytes(), path

    run_cli("patient erase --patient HIDDEN1 --yes")
    assert recorded_terms() == ['study PatientID="HIDDEN2"'], recorded_terms()
    run_cli("security audit export --out after.jsonl")
    assert verifiers_accept("after.jsonl", "earlier.json")


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
