"""Tests access control, auditing and retention with the CLI and third-party clients.

usage: governance.py SCENARIO BIN_DIR CLUSTER_DIR PID...

SCENARIO names a function in this file. BIN_DIR contains the pacsvault binaries, CLUSTER_DIR is the directory of a
running cluster, and the PIDs are the process IDs of its nodes.
"""

import base64
import contextlib
import datetime
import io
import itertools
import json
import logging
import os
import re
import resource
import shutil
import signal
import socket
import subprocess
import sys
import time
import tomllib
import warnings
from hashlib import sha256
from pathlib import Path
from xml.etree import ElementTree

import grpc
import httpx
import oidc_provider_mock
from client import open_channel, load_schema, qualified
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from google.protobuf import message_factory
from decrypt import content_key
from pydicom import Dataset, FileMetaDataset, uid
from pynetdicom import AE, build_role, evt, sop_class

VERIFIER = Path(__file__).resolve().parents[3] / "docs/verify_audit.py"
SCENARIO, BIN_DIR, CLUSTER_DIR, *PIDS = sys.argv[1:]
os.chdir(CLUSTER_DIR)
os.environ |= {
    "HOME": CLUSTER_DIR,
    "PACSVAULT_CONFIG": "admin.toml",
    "no_proxy": "*",
    "AUTHLIB_INSECURE_TRANSPORT": "1",
}
logging.disable(logging.ERROR)
warnings.simplefilter("ignore")
read_toml = lambda path: tomllib.loads(Path(path).read_text())
GATEWAY = read_toml("gateway/gateway.toml")
NODES = [read_toml(path) for path in sorted(Path().glob("*/etc/pacsvault/node.toml"))]
WEB = "http://" + GATEWAY["web"]["listen"]
CONSOLE = "http://" + NODES[1]["ops_listen"]
PEERS = [peer for path in Path().glob("settings-*.toml") for peer in read_toml(path).get("peers", {}).values()]
SPARE_PORT = int(PEERS[0]["address"].split(":")[1])
SOP_CLASS = uid.SecondaryCaptureImageStorage
FIND, GET, MOVE = (
    getattr(sop_class, "StudyRootQueryRetrieveInformationModel" + entry) for entry in ["Find", "Get", "Move"]
)
HTTP = httpx.Client(timeout=60)
CLEANUP = contextlib.ExitStack()


def command(line, cert="operator-admin"):
    words = line.split() if isinstance(line, str) else line
    return [f"{BIN_DIR}/pacsvault", *words, "--json", "--cert", f"pki/{cert}.pem", "--key", f"pki/{cert}.key"]


def run(line, cert="operator-admin", token=""):
    return subprocess.run(
        command(line, cert), env=os.environ | {"PACSVAULT_TOKEN": token}, capture_output=True, text=True
    )


def replace_keys():
    """Rotates the keys of the nodes and those in `pki`, and retires the first generation."""
    run_cli("security key rotate")
    shares = [f"shares/share-{number}.txt" for number in [1, 2, 3]]
    subprocess.check_call([f"{BIN_DIR}/pacsvault", "--config", "admin/config.toml", "security", "key", "rotate", *shares])
    wait_until("the old generation is retired", lambda: run("security key retire").returncode == 0, seconds=180)


def run_cli(line, fails=None, **credentials):
    """Runs a CLI command and returns its JSON output. It must succeed or, if `fails` is given, fail and print that
    text.
    """
    result = run(line, **credentials)
    assert (result.returncode != 0 and fails in result.stderr + result.stdout) if fails else result.returncode == 0, (
        line,
        result.stdout,
        result.stderr,
    )
    return [json.loads(entry) for entry in result.stdout.splitlines()]


def start(arguments, **kwargs):
    process = subprocess.Popen(arguments, text=True, **kwargs)
    CLEANUP.callback(lambda: (process.kill(), process.wait()))
    return process


def wait_until(description, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out waiting for: " + description
        time.sleep(0.2)


def start_gateway(port, token, **environment):
    """Starts a second gateway, which has only a web endpoint and requires authentication."""
    Path("gateway/token").write_text(token)
    cluster = "\n".join(f"{key} = {json.dumps(value)}" for key, value in GATEWAY["cluster"].items())
    Path("gateway/second.toml").write_text(f'[cluster]\n{cluster}\n[web]\nlisten = "127.0.0.1:{port}"\ntoken_file = "token"\n')
    log = CLEANUP.enter_context(open("gateway/second.log", "a"))
    process = start([f"{BIN_DIR}/pacsvault-gateway", "--config", "gateway/second.toml"], stdout=log, stderr=log, env=os.environ | environment)

    def is_listening():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    wait_until("the gateway", is_listening)
    return process


def issue_certificate(role, name):
    run_cli(f"security pki issue pki --role {role} {name}")
    return f"{role}-{name}"


def approve_with_second_certificate(line):
    """Runs a command that requires two-person approval, and approves its request with another operator certificate."""
    [request] = [entry["request"] for entry in run_cli(line, "PV-APPROVAL-REQUIRED") if "request" in entry]
    run_cli(f"access approval approve {request}", "PV-APPROVAL-REQUIRED")
    run_cli(f"access approval approve {request}", cert=issue_certificate("operator", f"approver-{request[:8]}"))


def add_to_policy(text, top=""):
    current_policy = subprocess.check_output([f"{BIN_DIR}/pacsvault", "access", "policy", "show"], text=True)
    Path("policy.toml").write_text(top + current_policy + text)
    run_cli("access policy apply policy.toml --yes")


def image(study, patient="P1", modality="CT", years_ago=0, number=1, **kwargs):
    dataset = Dataset()
    day = datetime.date.today() - datetime.timedelta(days=365 * years_ago)
    dataset.update(
        {
            "StudyInstanceUID": study,
            "SeriesInstanceUID": study + ".1",
            "SOPInstanceUID": f"{study}.1.{number}",
            "SOPClassUID": SOP_CLASS,
        }
    )
    dataset.update({"PatientID": patient, "PatientName": "Name^" + patient, "PatientBirthDate": "19500101"})
    dataset.update({"Modality": modality, "StudyDate": day.strftime("%Y%m%d")} | kwargs)
    dataset.add_new(0x7FE00010, "OB", bytes(64))
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return dataset


def encode_dataset(dataset):
    dataset.save_as(file := io.BytesIO(), enforce_file_format=True)
    return file.getvalue()


def put(*arguments, tenant="main", **kwargs):
    Path("image.dcm").write_bytes(encode_dataset(image(*arguments, **kwargs)))
    run_cli(f"study put image.dcm --tenant {tenant}")


def object_key(study):
    return {"tenant": "main", "instance": {"study": study, "series": study + ".1", "instance": study + ".1.1"}}


POOLS = {}


def call(method, *messages, cert="operator-admin", token="", node=None, headers=()):
    """Makes one gRPC call. Returns the first response, or the name of the status code if the call fails.

    Without `node`, the call goes to a follower if possible, and to the other nodes if it requires the leader.
    """
    if node is None:
        for node in [*range(1, len(NODES)), 0]:
            response = call(method, *messages, cert=cert, token=token, node=node, headers=headers)
            if response != "UNAVAILABLE":
                break
        return response
    with open_channel(NODES[node]["advertise"], "pki/ca.pem", f"pki/{cert}.pem", f"pki/{cert}.key") as channel:
        service = qualified(method.split("/")[0])
        pool = POOLS[service] = POOLS.get(service) or load_schema(channel, service)
        descriptor = pool.FindServiceByName(service).methods_by_name[method.split("/")[1]]
        request_type, response_type = (
            message_factory.GetMessageClass(entry) for entry in [descriptor.input_type, descriptor.output_type]
        )
        stub = channel.stream_stream(
            "/" + qualified(method), request_type.SerializeToString, response_type.FromString
        )
        try:
            return list(
                stub(
                    iter([request_type(**entry) for entry in messages]),
                    timeout=60,
                    metadata=[*bearer(token).items(), *headers],
                )
            )[0]
        except grpc.RpcError as error:
            return error.code().name


def bearer(token):
    return {"authorization": "Bearer " + token} if token else {}


def dimse(ae_title, send):
    """Calls `send` on a new association, and returns the final DIMSE status."""
    ae = AE(ae_title)
    for abstract_syntax in [SOP_CLASS, FIND, GET, MOVE]:
        ae.add_requested_context(abstract_syntax, uid.ExplicitVRLittleEndian)
    host, port = GATEWAY["dicom"]["listen"].split(":")
    association = ae.associate(
        host, int(port), ext_neg=[build_role(SOP_CLASS, True, True)], evt_handlers=[(evt.EVT_C_STORE, lambda _: 0)]
    )
    query = Dataset()
    query.update({"QueryRetrieveLevel": "STUDY", "StudyInstanceUID": "1.1"})
    response = send(association, query)
    status = (response if isinstance(response, Dataset) else list(response)[-1][0]).Status
    association.release()
    return status


class Provider:
    def __init__(self):
        self.url = f"http://127.0.0.1:{CLEANUP.enter_context(oidc_provider_mock.run_server_in_thread()).server_port}"

    def trust(self):
        add_to_policy(
            f'[oidc]\nissuer = "{self.url}"\nclient_id = "vault"\nclient_secret = "s"\nmfa_acr_values = ["gold"]\n'
        )
        return self

    def consent(self, url, name, **claims):
        HTTP.put(f"{self.url}/users/{name}", json=claims).raise_for_status()
        return HTTP.post(url, data={"sub": name}).headers["location"]

    def token(self, name, client="vault", **claims):
        request = {"client_id": client, "redirect_uri": "http://localhost/", "response_type": "code", "scope": "openid"}
        code = httpx.URL(
            self.consent(httpx.URL(self.url + "/oauth2/authorize", params=request), name, **claims)
        ).params["code"]
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": "http://localhost/"}
        return HTTP.post(self.url + "/oauth2/token", data=form, auth=(client, "s")).json()["id_token"]

    def mfa_token(self, name):
        return self.token(name, acr="gold", auth_time=int(time.time()))


def access_matrix():
    """Checks every combination of principal, operation and interface against the permission table."""
    put("1.1")
    run_cli("ls --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo")
    run_cli("study put image.dcm --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo")
    everything = "reader writer curator auditor operator access-admin"
    run_cli(f"access revoke operator/* {everything} --all-tenants", "could lock out")
    run_cli(f"access grant operator/admin {everything} --all-tenants --unattended")
    run_cli(f"access revoke operator/* {everything} --all-tenants")
    run_cli("access block operator/admin", "PV-")
    run_cli("access revoke ae/CT reader", "still has one of these roles")
    run_cli("access revoke ae/* reader writer")
    provider = Provider().trust()
    desk = issue_certificate("operator", "desk")
    run_cli("status", "PV-PERMISSION-DENIED", cert=desk)
    table = {
        "reader": "read find status",
        "writer": "store status",
        "curator": "read find delete status",
        "auditor": "audit status",
        "operator": "operate status",
        "backup": "read find audit status",
        "foreign": "status",
        "revoked": "",
        "nobody": "",
    }
    special = {"foreign": everything + " --tenant other", "revoked": everything}
    for name in table.keys() - {"nobody"}:
        for subject in [f"user/{name}", f"ae/{name}", f"operator/{name} --unattended"]:
            run_cli(f"access grant {subject} {special.get(name, name)}")
    for kind in ["user", "ae", "operator"]:
        run_cli(f"access block {kind}/revoked")
    wait_until(
        "the revocation",
        lambda: dimse("revoked", lambda association, query: association.send_c_find(query, FIND)) == 0x124,
    )

    def via_cli(line):
        def send(credentials):
            result = run(line, **credentials)
            assert result.returncode == 0 or "PV-PERMISSION-DENIED" in result.stderr + result.stdout, (
                line,
                result.stdout,
                result.stderr,
            )
            return result.returncode == 0

        return send

    def via_grpc(*request):
        return lambda credentials: (
            {"PERMISSION_DENIED": False}[response]
            if isinstance(response := call(*request, **credentials), str)
            else True
        )

    def via_http(url, content=None):
        headers = lambda credentials: bearer(credentials["token"]) | {"content-type": "application/dicom"}
        return lambda credentials: {200: True, 403: False}[
            HTTP.request("POST" if content else "GET", url, content=content, headers=headers(credentials)).status_code
        ]

    def via_dimse(send):
        return lambda ae_title: {0: True, 0x124: False}[dimse(ae_title, send)]

    put("1.3")
    new = encode_dataset(image("1.2"))
    instance_numbers = itertools.count(2)

    def store_new_file_via_cli(credentials):
        # The CLI does not upload a file that is already stored, so a reader would appear to succeed.
        Path("new.dcm").write_bytes(encode_dataset(image("1.2", number=next(instance_numbers))))
        return via_cli("study put new.dcm")(credentials)

    profile = {"commands": [{"set_study_profile": {"tenant": "main", "study": "1.1"}}]}
    with_certificate = [
        (
            "store",
            store_new_file_via_cli,
            via_grpc("DicomService/Store", {"header": {"tenant": "main"}}, {"data": new}, {"trailer": {"size_bytes": len(new)}}),
        ),
        (
            "read",
            via_cli("study get 1.1 --out back"),
            via_grpc("DicomService/Retrieve", {"tenant": "main", "study": "1.1"}),
            via_grpc("Catalog/Lookup", {"key": object_key("1.1")}),
        ),
        (
            "find",
            via_cli("find PatientID=P1"),
            via_grpc("DicomService/Find", {"tenant": "main"}),
            via_grpc("Catalog/Find", {"tenant": "main"}),
            via_grpc("Archive/List", {"tenant": "main"}),
        ),
        (
            "delete",
            via_cli("object delete 1.3/1.3.1/1.3.1.1 --version 1 --yes"),
            via_grpc("Archive/Delete", {"key": object_key("1.3"), "version": 1}),
        ),
        ("audit", via_cli("study history 1.1"), via_grpc("Governance/ReadAuditLog", {"scope": "main"})),
        ("operate", via_cli("retention trash resume"), via_grpc("Catalog/Propose", profile)),
        ("status", via_cli("cluster what-if --lose-node a1"), via_grpc("Admin/Health", {})),
        (
            "the whole cluster",
            via_grpc("Governance/ReadAuditLog", {}),
            via_grpc("Governance/GetKeyUsage", {"scan_before_generation": 2}),
            via_cli("storage repair retry"),
        ),
    ]
    with_token = [
        ("store", via_http(WEB + "/dicom-web/studies", new)),
        ("read", via_http(WEB + "/dicom-web/studies/1.1"), via_http(WEB + "/dicom-web/studies/1.1/metadata")),
        ("read", via_http(CONSOLE + "/api/study?tenant=main&study=1.1")),
        ("find", via_http(WEB + "/dicom-web/studies")),
        ("status", via_http(CONSOLE + "/api/status"), via_http(WEB + "/")),
    ]
    with_ae_title = [
        ("store", via_dimse(lambda association, _: association.send_c_store(image("1.4")))),
        ("read", via_dimse(lambda association, query: association.send_c_get(query, GET))),
        ("find", via_dimse(lambda association, query: association.send_c_find(query, FIND))),
    ]
    check_count = 0
    for name, allowed in table.items():
        person = {"cert": desk, "token": provider.mfa_token(name)}
        for credentials, rows in [
            ({"cert": issue_certificate("operator", name)}, with_certificate),
            (person, with_certificate + with_token),
            (name, with_ae_title),
        ]:
            for operation, *interfaces in rows:
                results = [interface(credentials) for interface in interfaces]
                assert results == [operation in allowed.split()] * len(interfaces), (
                    name,
                    credentials,
                    operation,
                    results,
                )
                check_count += len(interfaces)
    print(check_count, "responses match the permission table")
    # A user cannot exceed the permissions of the gateway, and no caller can impersonate another principal.
    run_cli("ls --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo", token=provider.token("foreign"))
    for header in [
        ("pacsvault-principal", "operator/admin"),
        ("pacsvault-for", "ae/reader"),
        ("pacsvault-for", "user/reader"),
    ]:
        for method in ["Catalog/Lookup", "Archive/Get"]:
            assert call(method, {"key": object_key("1.1")}, cert=desk, headers=[header]) in [
                "PERMISSION_DENIED",
                "INVALID_ARGUMENT",
            ]
    assert call("Archive/Delete", {"key": object_key("1.1"), "on_behalf_of": "user/curator"}) == "PERMISSION_DENIED"
    assert run_cli("security audit show --denied --actor user/nobody") and run_cli("security audit show --action read --actor ae/reader")
    run_cli("security audit verify", cert="operator-auditor")
    run_cli("access block gateway/demo")
    wait_until(
        "a gateway with open connections is blocked",
        lambda: HTTP.get(WEB + "/dicom-web/studies/1.1").status_code == 403,
    )


def backup():
    """Tests the permissions of a backup certificate, and how the cluster handles backup job reports."""
    put("1.1")
    put("2.1", tenant="other")
    job = {"cert": "backup-main"}
    send = lambda *request, **kwargs: call(*request, cert="backup-main", **kwargs)
    protection = lambda: json.loads(run("status").stdout)["data_protection"]
    assert protection()["backup_jobs"] == [], "a cluster that never had a backup must have no backup jobs"
    for option in ["", "--via-node"]:
        run_cli(f"study get 2.1 --tenant other --out back --purpose treatment {option}", **job)
    assert {entry["purpose"] for entry in run_cli("security audit show --actor backup/main --action read")} == {"backup"}
    assert send("Archive/Receipt", {"key": object_key("1.1")}).signed_receipt
    assert send("Governance/GetOverview", {"tenant": "main", "full_policy": True}).tenants == ["main", "other"]
    for line in ["access policy show", "retention hold list", "explain 1.1", "security audit verify", "find PatientID=P1"]:
        run_cli(line, **job)

    # Additional grants do not extend the permissions of a backup certificate.
    run_cli("access grant backup/main reader writer curator auditor operator emergency --all-tenants --unattended")
    for line in [
        "study put image.dcm --tenant third",
        "study delete 1.1 --yes",
        "patient erase --study 1.1 --yes",
        "access block gateway/demo",
    ]:
        run_cli(line, "PV-PERMISSION-DENIED", **job)
    commands = [
        {"delete": {"key": object_key("1.1")}},
        {"governance": {"purge": "main"}},
        {"governance": {"restore": "main"}},
        {"retry_quarantined": True},
    ]
    forbidden_calls = [("Catalog/Propose", {"commands": [entry]}) for entry in commands] + [
        ("Archive/Put", {"header": {"key": object_key("1.1")}}, {"data": b"junk"}),
        ("Archive/Delete", {"key": object_key("1.1")}),
        ("Shards/PutShard", {}),
        ("Governance/PlaceHold", {"scope": "main", "name": "case"}),
        ("Governance/RequestEmergencyAccess", {"tenant": "main", "patient": "P1", "reason": "why"}),
        ("Admin/StartScrub", {}),
    ]
    assert [entry for entry in forbidden_calls if send(*entry) != "PERMISSION_DENIED"] == []

    def report(kind, name="main", due_s=3600, cert="backup-main", **kwargs):
        reported = {"kind": kind, "name": name, "ok": True, "due_millis": int((time.time() + due_s) * 1000)} | kwargs
        return call("Catalog/Propose", {"commands": [{"governance": {"report": reported}}]}, cert=cert)

    def expect_warnings(*codes):
        """Waits for exactly these warnings. Only a leader reports them, and a busy machine may briefly have no leader."""
        reported = lambda: sorted(
            entry["code"] for entry in json.loads(run("status").stdout.splitlines()[0])["warnings"]
        )
        wait_until(f"the warnings {codes}", lambda: reported() == sorted(codes))

    assert report("backup", retired=True) == report("backup", cert="gateway-demo") == "PERMISSION_DENIED"
    report("backup")
    assert [(entry["kind"], entry["state"]) for entry in protection()["backup_jobs"]] == [
        ("backup", "good"),
        ("restore-test", "pending"),
    ]
    report("restore-test", ok=False, detail="a digest differs")
    report("verify", due_s=-1)
    report("medium", "disc-1", due_s=-1)
    expect_warnings("PV-MEDIA-VERIFICATION-DUE", "PV-BACKUP-JOB-FAILED", "PV-BACKUP-JOB-OVERDUE")
    assert HTTP.get(CONSOLE + "/api/status").json()["data_protection"]["media"]["overdue"] == 1
    reported = "".join(HTTP.get(f"http://{node['ops_listen']}/metrics").text for node in NODES)
    assert re.search(r'^pacsvault_backup_job_state\{.*kind="restore-test",name="main".*\} 3$', reported, re.M), reported
    assert any(
        entry.get("detail", "").startswith("restore-test main failed")
        for entry in run_cli("security audit show --action report")
    )
    report("restore-test")
    report("verify")
    report("medium", "disc-1", cert="operator-admin", retired=True)
    report("backup", "old", ok=False)
    run_cli("backup retire old", "PV-PERMISSION-DENIED", **job)
    run_cli("backup retire old")
    expect_warnings()
    assert [entry["state"] for entry in run_cli("backup status")] == ["good"] * 3

    run_cli(f"retention trash configure --tenant other --max-size {Path('image.dcm').stat().st_size * 9 // 8} --yes")
    run_cli("study delete 2.1 --tenant other --yes")
    expect_warnings("PV-TRASH-NEARLY-FULL")

    # A backup job without a grant gets a hint.
    run_cli("access revoke backup/main reader writer curator auditor operator emergency --all-tenants")
    run_cli("access revoke backup/* backup --all-tenants")
    run_cli("ls", "pacsvault access grant backup/main backup --all-tenants", **job)


def user_authentication():
    provider = Provider().trust()
    for study, patient in [("1.1", "P1"), ("1.2", "P2"), ("1.3", "P3")]:
        put(study, patient)
    for line in ["group/records curator", "user/alice curator", "user/bob curator", "user/erin emergency"]:
        run_cli("access grant " + line)

    def login(extra, **claims):
        process = start(command("access login" + extra), stderr=subprocess.PIPE, stdout=subprocess.PIPE)
        url = next(line.strip() for line in process.stderr if line.startswith("http"))
        assert ("acr_values=gold" in url and "max_age=0" in url) == bool(extra)
        HTTP.get(provider.consent(url, "carol", groups=["records"], **claims))
        assert process.wait() == 0, process.stderr.read()

    login("")
    assert run_cli("access whoami")[0]["subject"] == "user/carol"
    run_cli("study delete 1.3 --yes", "insufficient_user_authentication")
    run_cli(
        "study delete 1.3 --yes",
        "PV-MFA-REQUIRED",
        token=provider.token("alice", acr="gold", auth_time=int(time.time()) - 400),
    )
    run_cli(
        "study delete 1.3 --yes",
        "PV-MFA-REQUIRED",
        token=provider.token("alice", acr="tin", auth_time=int(time.time())),
    )
    login(" --mfa", acr="gold", auth_time=int(time.time()))
    run_cli("study delete 1.3 --yes")
    [saved] = Path().rglob("login-*.json")
    copied_token = json.loads(saved.read_text())["tokens"]["id_token"]
    run_cli("access logout")
    run_cli("ls", "PV-UNAUTHENTICATED", token=copied_token)

    head, claims, _ = provider.token("alice").split(".")
    unsigned = base64.urlsafe_b64encode(b'{"alg":"none"} ').decode()
    for token in [
        provider.token("alice", exp=int(time.time()) - 60),
        provider.token("alice", client="other"),
        provider.token("alice", azp="other"),
        provider.token("alice", events={"http://schemas.openid.net/event/backchannel-logout": {}}),
        provider.token("alice", iss="https://other.example"),
        Provider().token("alice", iss=provider.url),
        f"{head}.{claims}.{provider.token('bob').split('.')[2]}",
        f"{unsigned}.{claims}.",
    ]:
        run_cli("ls", "PV-UNAUTHENTICATED", token=token)
        assert [
            HTTP.get(url, headers=bearer(token)).status_code
            for url in [WEB + "/dicom-web/studies", CONSOLE + "/api/status"]
        ] == [401] * 2

    def browser(base_url, name):
        session = httpx.Client(base_url=base_url, headers={"via": "elsewhere"}, timeout=60)
        redirect_url = provider.consent(session.get("/sign-in/oidc").headers["location"], name)
        assert HTTP.get(redirect_url).is_client_error, "a different browser was able to complete the sign-in"
        assert session.get(redirect_url, follow_redirects=True).status_code == 200
        return session

    console = browser(CONSOLE, "alice")
    copied = httpx.Client(base_url=CONSOLE, headers=console.headers, cookies=dict(console.cookies), timeout=60)
    assert copied.get("/api/status").status_code == 200
    assert [
        console.get("/api/status").status_code,
        console.post("/sign-out").status_code,
        console.get("/api/status").status_code,
    ] == [200, 200, 401]
    assert copied.get("/api/status").status_code == 401, "a copy of the cookie is still valid after the sign-out"
    erin = browser(WEB, "erin")
    study_statuses = lambda: [erin.get(f"/dicom-web/studies/{study}").status_code for study in ["1.1", "1.2"]]
    assert (
        study_statuses() == [403, 403]
        and erin.post("/api/emergency", json={"patient": "P1", "reason": " "}).status_code == 400
    )
    run_cli("access emergency --patient P1 --reason curious", "PV-PERMISSION-DENIED", token=provider.token("alice"))
    assert erin.post("/api/emergency", json={"patient": "P1", "reason": "unconscious"}).status_code == 200
    assert study_statuses() == [200, 403] and [
        row["0020000D"]["Value"] for row in erin.get("/dicom-web/studies").json()
    ] == [["1.1"]]
    run_cli("status", "PV-EMERGENCY-ACCESS")
    reported = {
        (entry["action"], entry["reason"])
        for entry in run_cli("patient access-report --patient P1")
        if entry.get("on_behalf_of") == "user/erin"
    }
    assert {("emergency", "unconscious"), ("read", "emergency")} <= reported, reported

    # An instance of another patient must neither be disclosed nor end the access to its study.
    put("1.1", "INTRUDER", number=2)
    run_cli("access emergency --patient P1 --reason unconscious", token=provider.token("erin"))
    study = "/dicom-web/studies/1.1"
    for path in ["/dicom-web/studies", study, study + "/metadata", study + "/series", study + "/instances"]:
        response = erin.get(path)
        assert response.status_code == 200 and b"1.1" in response.content, (path, response)
        assert b"INTRUDER" not in response.content and b"1.1.1.2" not in response.content, path
    assert erin.get(study + "/series/1.1.1/instances/1.1.1.2").status_code == 404
    run_cli("study correct 1.1 PatientName=Private --original-patient INTRUDER --reason typo")
    correction = run("study correct 1.1", token=provider.token("erin"))
    assert "Private" not in correction.stdout + correction.stderr, correction

    add_to_policy('[[tenants]]\nname = "main"\nrequire_approval = true\n')
    alice = provider.mfa_token("alice")
    bob = provider.mfa_token("bob")
    request = run_cli("study delete 1.2 --yes", "PV-APPROVAL-REQUIRED", token=alice)[0]["request"]
    put("1.2", "P2", number=2)
    run_cli(f"access approval approve {request}", "changed since the plan", token=bob)
    request = run_cli("study delete 1.2 --yes", "PV-APPROVAL-REQUIRED", token=alice)[0]["request"]
    for token, code in [
        (alice, "PV-APPROVAL-REQUIRED"),
        ("", "PV-APPROVAL-REQUIRED"),
        (provider.token("bob"), "PV-MFA-REQUIRED"),
        (provider.mfa_token("erin"), "PV-PERMISSION-DENIED"),
    ]:
        run_cli(f"access approval approve {request}", code, token=token)
    run_cli(f"access approval approve {request}", token=bob)
    assert [run_cli("explain 1.2")[0][field] for field in ["objects", "trashed"]] == [0, 2]
    assert run_cli("security audit show --action delete --actor alice")[-1]["requested_by"] == "user/alice" and run_cli(
        "security audit show --denied --actor erin"
    )
    run_cli("retention add other --years 1 --yes", "PV-APPROVAL-REQUIRED")
    approve_with_second_certificate(["storage", "profile", "set", "other=2+1:1 node", "--allow-write-outage"])
    approve = re.search(r"access approval approve \w+", run("cluster config set healing.scrub_interval 90d").stderr)[0]
    assert "set healing.scrub_interval" in str(run_cli(approve, cert=issue_certificate("operator", "reviewer")))


def mass_reading():
    """Reads more patients than the default threshold through each interface, and acknowledges the warnings."""
    provider = Provider().trust()
    studies = [f"1.{number}" for number in range(1, 502)]
    Path("many").mkdir()
    for study in studies:
        Path(f"many/{study}.dcm").write_bytes(encode_dataset(image(study, "P" + study)))
    run_cli("study put many")
    run_cli("access grant group/nurses reader emergency")
    alarms = lambda: [entry["message"].split()[0] for entry in json.loads(run("status").stdout.splitlines()[0])["warnings"]]
    get = lambda study, token, path="": HTTP.get(f"{WEB}/dicom-web/studies/{study}{path}", headers=bearer(token)).status_code
    rita = provider.token("rita", groups=["nurses"])
    assert {get(study, rita) for study in studies} == {200}
    wait_until("the warning", lambda: alarms() == ["user/rita"])
    run_cli("security acknowledge PV-MASS-READ", "must acknowledge", cert=issue_certificate("operator", "rita"))
    run_cli("security acknowledge PV-MASS-READ", cert=issue_certificate("auditor", "eve"))
    assert alarms() == [] and run_cli("security audit show --action acknowledge")

    for subject in ["group/nurses", "ae/*", "operator/*"]:
        run_cli(f"access limit {subject} --max 1")
    run_cli("access limit ae/PACS --warn 0")
    nina = provider.token("nina", groups=["nurses"])
    instance = "/series/1.2.1/instances/1.2.1.1"
    assert get("1.1", nina) == 200
    assert {get("1.2", nina, path) for path in ["", "/metadata", instance, instance + "/frames/1"]} == {403}
    run_cli("access emergency --patient P1.2 --reason unconscious", token=nina)
    assert get("1.2", nina) == 200

    def retrieve(ae_title, study):
        return dimse(ae_title, lambda association, query: association.send_c_get(query.update({"StudyInstanceUID": study}) or query, GET))

    assert [retrieve(title, study) == 0 for title in ["DESK", "PACS"] for study in ["1.1", "1.2"]] == [True, False, True, True]
    for name, option in [("direct", ""), ("thin", "--via-node")]:
        cert = issue_certificate("operator", name)
        run_cli(f"study get 1.1 --out {name} {option}", cert=cert)
        run_cli(f"study get 1.2 --out {name} {option}", "patients per day", cert=cert)
    for line in ["study send 1.3 --to PEER", f"exchange share create 1.3 --gateway {WEB} --recipient someone --purpose treatment"]:
        run_cli(line, "patients per day", cert=cert)
    claim = [("pacsvault-for", "ae/PACS")]
    assert call("Catalog/Lookup", {"key": object_key("1.3")}, cert=cert, headers=claim) == "PERMISSION_DENIED"
    assert sorted(alarms()) == ["ae/DESK", "operator/direct", "operator/thin", "user/nina", "user/nina"]


def verifiers_accept(file, earlier=None, partial=""):
    cli_result = run(f"security audit verify {file} {partial}" + (f" --checkpoint {earlier}" if earlier else ""))
    other = subprocess.run(
        [sys.executable, VERIFIER, *filter(None, [partial, "pki/ca.pem", file, earlier])],
        capture_output=True,
        text=True,
    )
    assert cli_result.returncode == other.returncode, (cli_result, other)
    if cli_result.returncode:
        assert "PV-AUDIT-VERIFICATION-FAILED" in cli_result.stderr and "verification failed" in other.stderr, (
            cli_result,
            other,
        )
    return cli_result.returncode == 0


def sign_again(lines, checkpoint, cert):
    def root(leaves):
        if len(leaves) == 1:
            return sha256(b"\0" + leaves[0].encode()).digest()
        left = 1 << (len(leaves) - 1).bit_length() - 1
        return sha256(b"\1" + root(leaves[:left]) + root(leaves[left:])).digest()

    fields = json.loads(checkpoint) | {"size": len(lines), "root": root(lines).hex()}
    text = "pacsvault audit checkpoint v1\n{cluster}\n{size}\n{root}\n{time_millis}\n".format(**fields)
    signature = serialization.load_pem_private_key(Path(f"pki/{cert}.key").read_bytes(), None).sign(
        text.encode(), ECDSA(hashes.SHA256())
    )
    chain = ["".join(body.split()) for body in Path(f"pki/{cert}.pem").read_text().split("-----")[2::4]]
    return lines + [json.dumps(fields | {"signature": base64.b64encode(signature).decode(), "chain": chain})]


def audit():
    assert dimse("CT", lambda association, _: association.send_c_store(image("1.1", "HIDDEN-ID"))) == 0
    run_cli("study generate many --slices 70 --frames 1")
    run_cli("study put many")
    put("1.2", "P2")
    run_cli("security audit verify --checkpoint earlier.json", "PV-FILE-ERROR")
    run_cli("security audit verify --checkpoint earlier.json --create-checkpoint")
    for _ in range(3):
        run_cli("study get 1.1 --out back --purpose research")
    peer = AE("PEER")
    peer.add_supported_context(SOP_CLASS)
    CLEANUP.callback(
        peer.start_server(
            ("127.0.0.1", SPARE_PORT), block=False, evt_handlers=[(evt.EVT_C_STORE, lambda _: 0)]
        ).shutdown
    )
    assert dimse("VIEWER", lambda association, query: association.send_c_move(query, "PEER", MOVE)) == 0
    run_cli("retention hold place case-1 1.1 --reason HIDDEN-REASON")
    reported = [
        (entry["action"], entry.get("on_behalf_of", entry["principal"]), entry["reason"] or entry.get("detail"))
        for entry in run_cli("study history 1.1")
    ]
    assert reported[0][:2] == ("store", "ae/CT") and reported.count(("read", "operator/admin", "research")) == 1, (
        reported
    )
    assert {("export", "ae/VIEWER", "ae/PEER"), ("hold", "operator/admin", "HIDDEN-REASON")} <= set(reported), reported

    Path("daily.json").write_text(Path("earlier.json").read_text())
    [daily] = run_cli("security audit verify --checkpoint daily.json")
    assert daily["records"] == 0 and daily["omitted"] > daily["previous_checkpoint_size"] > 0, daily

    run_cli("security audit export --out all.jsonl", cert=issue_certificate("auditor", "dpo"))
    run_cli("security audit export --study 1.1 --out one.jsonl")
    assert (
        verifiers_accept("all.jsonl", "earlier.json")
        and verifiers_accept("one.jsonl", partial="--partial")
        and not verifiers_accept("one.jsonl")
    )
    *lines, last = Path("all.jsonl").read_text().splitlines()
    assert "HIDDEN" not in "".join(lines)
    changed = [line.replace("ae/CT", "ae/MR") for line in lines]
    earlier_size = json.loads(Path("earlier.json").read_text())["size"]
    for name, forged in {
        "flipped": changed + [last],
        "dropped": lines[:9] + lines[10:] + [last],
        "cut": lines[:-1] + [last],
        "reordered": [lines[1], lines[0]] + lines[2:] + [last],
        "signed by a gateway": sign_again(lines, last, "gateway-demo"),
        "cut and signed": sign_again(lines[: earlier_size - 1], last, "node-a1"),
        "rebuilt": sign_again(changed, last, "node-a1"),
    }.items():
        Path("forged.jsonl").write_text("\n".join(forged) + "\n")
        assert not verifiers_accept("forged.jsonl", "earlier.json"), name
    assert verifiers_accept("forged.jsonl"), "only the earlier checkpoint shows a log that a node has rebuilt"
    Path("daily.json").write_text(sign_again(changed, last, "node-a1")[-1])
    run_cli("security audit verify --checkpoint daily.json", "PV-AUDIT-VERIFICATION-FAILED")

    # Isolate the first node. It serves reads that are already in the audit log until its state is too stale, and
    # rejects all other reads.
    add_to_policy("", top="max_staleness = '25s'\n")
    serves = lambda study: not isinstance(call("Catalog/Lookup", {"key": object_key(study)}, node=0), str)
    assert serves("1.1") and call("Governance/GetOverview", {"tenant": "main"}, node=0).policy.max_staleness_s == 25
    for pid in map(int, PIDS[1:]):
        CLEANUP.callback(os.kill, pid, signal.SIGCONT)
        os.kill(pid, signal.SIGSTOP)
    assert serves("1.1") and not serves("1.2")
    wait_until("the isolated node rejects reads", lambda: not serves("1.1"))


def syslog():
    log = Path("received.log").resolve()
    log.touch()

    def receiver(pki, max_file_bytes=resource.RLIM_INFINITY):
        text = re.search(r"```rsyslog\n(.*?)```", (VERIFIER.parent / "operations/audit-log.md").read_text(), re.S)[1]
        for documented_path, test_path in {
            "/etc/pacsvault": f"{CLUSTER_DIR}/pki",
            "/etc/ssl/logs": f"{CLUSTER_DIR}/{pki}/node-server",
            "/var/log/dicom-audit.log": str(log),
        }.items():
            text = text.replace(documented_path, test_path)
        Path("rsyslog.conf").write_text(text.replace('port="6514"', f'address="127.0.0.1" port="{SPARE_PORT}"'))
        process = start(["rsyslogd", "-n", "-iNONE", "-f", f"{CLUSTER_DIR}/rsyslog.conf"], stderr=subprocess.DEVNULL)
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (max_file_bytes, resource.RLIM_INFINITY))
        return process

    def received():
        messages = re.findall(r".*(<AuditMessage>.*</AuditMessage>)$", log.read_text(), re.M)
        quoted = (ElementTree.fromstring(text).find(".//ParticipantObjectDetail").get("value") for text in messages)
        return {base64.b64decode(text).decode() for text in quoted}

    def generate_records(study):
        for number in range(1, 6):
            put(study, "P<&>", number=number)
        return set(run("security audit export").stdout.splitlines()[:-1])

    def cursor_passes(records):
        wait_until("the cursor moves", lambda: int(Path("cursor").read_text()) >= len(records))

    shutil.copy("pki/ca.pem", "logs-ca.pem")
    forward = f"security audit forward --server localhost:{SPARE_PORT} --server-ca logs-ca.pem"
    cert = issue_certificate("auditor", "syslog")
    sender = lambda replay: start(
        command(f"{forward} --cursor cursor --replay {replay}", cert), stderr=open("forward.log", "a")
    )
    first = receiver("pki")
    sending = sender("20m")
    records = generate_records("1.1")
    wait_until("all records arrive", lambda: records <= received())
    # The receiver stops with unread messages in its socket, and restarts with a certificate that is not yet trusted.
    first.send_signal(signal.SIGSTOP)
    records = generate_records("1.2")
    first.kill()
    first.wait()
    run_cli("security pki init other")
    run_cli("security pki issue other --role node server --host localhost")
    max_file_bytes = log.stat().st_size + 500
    second = receiver("other", max_file_bytes)
    wait_until("the certificate is rejected", lambda: "certificate" in Path("forward.log").read_text())
    shutil.copy("other/ca.pem", "logs-ca.pem")
    wait_until("the receiver's disk is full", lambda: log.stat().st_size == max_file_bytes)
    records = generate_records("1.3")
    resource.prlimit(second.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    second.kill()
    second.wait()
    third = receiver("other")
    wait_until("nothing is missing", lambda: records <= received())
    # The receiver's disk stays full for longer than the sender's replay window, and its buffered messages are lost.
    sending.kill()
    sending = sender("1s")
    resource.prlimit(third.pid, resource.RLIMIT_FSIZE, (log.stat().st_size, resource.RLIM_INFINITY))
    cursor_passes(records := generate_records("1.4"))
    for process in [sending, third]:
        process.kill()
        process.wait()
    assert not records <= received()
    receiver("other")
    wait_until("the gaps are sent", lambda: run(f"{forward} --missing-in {log}", cert).returncode == 0)
    wait_until("the gaps are filled", lambda: records <= received())
    assert 'ParticipantObjectID="P&#60;&#38;&#62;"' in log.read_text() and '"root"' in log.read_text()


def retention():
    put("1.1", "P1", "MG", years_ago=7)
    put("1.2", "P2")
    put("1.3", "P2")
    put("1.4", "P3", years_ago=2, PatientBirthDate=f"{datetime.date.today().year - 5}0101")
    rule = "retention add mammograms Modality=MG --years 5 --years-if-latest 10"
    assert [entry["studies"] for entry in run_cli(rule) if "rule" in entry] == [1] and not run_cli("explain 1.1")[0][
        "blocked_by"
    ]
    run_cli(rule + " --yes")
    run_cli("retention add children --until-age 28 --yes")
    # An age limit does not make the new study of an adult expire.
    assert not run_cli("explain 1.2")[0]["retention"]
    assert not [entry for entry in run_cli("retention expire --include-imported --yes") if "study" in entry]
    run_cli("retention hold place case-1 1.2 1.3 --reason HIDDEN-REASON")
    assert "children" in run_cli("explain 1.4")[0]["blocked_by"]
    run_cli("retention remove children --yes")

    # Try every way of removing the study, with every certificate and on every node.
    for study, patient, code in [
        ("1.1", "P1", "PV-UNDER-RETENTION"),
        ("1.2", "P2", "PV-LEGAL-HOLD"),
        ("1.4", "P3", "PV-UNDER-RETENTION"),
    ]:
        stored = call("Catalog/Lookup", {"key": object_key(study)}).stored
        commit = stored.commit
        scope = "main/" + study
        other = type(commit)()
        other.CopyFrom(commit)
        other.write_id = commit.write_id[:8] + bytes(8)
        other.encryption.write_id = commit.write_id
        attempts = [
            {"delete": {"key": object_key(study)}},
            {"replace": {"commit": other, "version": 1, "replaces": commit.write_id}},
            {
                "rewrap": {
                    "write_id": commit.write_id,
                    "before": commit.encryption.key,
                    "after": commit.encryption.key[:4] + bytes(64),
                }
            },
            *(
                {"governance": entry}
                for entry in [
                    *({"remove": {"scope": scope, "kind": kind}} for kind in [1, 2, 3]),
                    {"purge": scope},
                    {"tick": {"elapsed_ms": 1 << 50}},
                ]
            ),
        ]
        loosening = [
            {"governance": {"release": {"scope": scope, "name": "case-1"}}},
            {"governance": {"resume": "main"}},
        ]
        for cert in ["operator-admin", "gateway-demo", "node-a1"]:
            if cert == "node-a1":
                assert call("Archive/Delete", {"key": object_key(study)}, cert=cert) == "PERMISSION_DENIED"
            else:
                run_cli(f"study delete {study} --yes", code, cert=cert)
                run_cli(f"patient erase --patient {patient} --yes", "PV-ERASURE-INCOMPLETE", cert=cert)
                assert call("Archive/Delete", {"key": object_key(study)}, cert=cert) == "FAILED_PRECONDITION"
            for attempt in attempts + (loosening if cert != "operator-admin" else []):
                for node in range(len(NODES)):
                    response = call(
                        "Catalog/Propose",
                        {"origin": {"principal": "operator/admin"}, "commands": [attempt]},
                        cert=cert,
                        node=node,
                    )
                    assert response != "INVALID_ARGUMENT" and (
                        isinstance(response, str) or response.outcomes[0].HasField("rejected")
                    ), (cert, attempt)
        run_cli("retention expire --yes")
        run_cli(f"study get {study} --out back-{study}")

    put("1.5", "P1", "MG")
    version = call("Governance/GetOverview", {"tenant": "main"}).policy.version
    forged_command = {
        "governance": {"retain": {"scope": "main/1.5", "seen": 1 << 60, "policy_version": version, "found": {}}}
    }
    for node in range(len(NODES)):
        call("Catalog/Propose", {"commands": [forged_command]}, cert="node-a1", node=node)
    run_cli("study delete 1.5 --yes", "PV-UNDER-RETENTION")
    for option, action in [("", "keep"), ("--include-imported", "delete")]:
        [plan] = [entry for entry in run_cli(f"retention expire --yes {option}") if "study" in entry]
        assert (plan["study"], plan["action"], plan["rule"]) == ("main/1.1", action, "mammograms"), plan
        assert plan["patients"] and plan["study_date"] < plan["expired"] < plan["stored"], plan
    run_cli("ls 1.1", "PV-NOT-FOUND")
    run_cli("retention trash restore --all --yes")
    run_cli("study get 1.1 --out restored")

    # Erasure takes corrections into account, and distinguishes equal patient IDs from different issuers.
    approve_with_second_certificate("retention hold release case-1 --yes")
    put("1.6", "P2")
    run_cli("study correct 1.6 PatientID=P6 --reason mistaken")
    put("1.7", "P2", IssuerOfPatientID="EAST")
    old = call("Catalog/Lookup", {"key": object_key("1.2")}).stored.commit
    for study, first, number in [("1.8", "P8", 1), ("1.9", "", 2)]:
        put(study, first)
        put(study, "P9", number=number)
    assert all(entry["blocked_by"] for entry in run_cli("patient erase --patient P9 --yes", "2 of 2"))
    run_cli("study delete 1.3 --yes")
    run_cli("security audit verify --checkpoint earlier.json --create-checkpoint")
    run_cli("security audit export --study 1.2 --out proof.jsonl")
    run_cli("patient erase --patient P2 --yes", "more than one issuer")
    run_cli("patient erasure-status 1.2", "PV-ERASURE-INCOMPLETE")
    erased = run_cli("patient erase --patient P2@ --yes")
    assert [entry["study"] for entry in erased if entry.get("state") == "in-progress"] == ["main/1.2", "main/1.3"]
    assert [entry["StudyInstanceUID"] for entry in run_cli("find PatientID=P2")] == ["1.7"] and not run_cli(
        "retention trash list"
    )[:-1]
    run_cli("patient access-report --patient P2@", "PV-NOT-FOUND")
    assert "HIDDEN" not in str(custody := run_cli("study history 1.2")) and "erase" in [
        entry["action"] for entry in custody
    ]
    run_cli("security audit export --out after.jsonl")
    assert verifiers_accept("after.jsonl", "earlier.json") and verifiers_accept("proof.jsonl", partial="--partial")

    # A copy of the erased object's key, such as one on an old disk, can be decrypted until its generation is retired.
    generations = lambda: {
        entry["number"]: bytes.fromhex(entry["secret"])
        for entry in read_toml("pki/keyring.toml")["secrets"]["generations"]
    }
    content_key(generations(), "main/1.2/1.2.1/1.2.1.1", old.write_id, old.encryption.key)
    replace_keys()
    assert list(generations()) == [2]
    run_cli("study get 1.1 --out rotated", cert="gateway-demo")


def forged_instances():
    """A sender stores different pixels under the UIDs of a study that is under a legal hold."""
    run_cli("access grant ae/PACS curator")
    put("1.1")
    run_cli("retention hold place case-1 1.1")
    forged = image("1.1")
    forged.PixelData = b"\xff" * 64
    for sender in ["CT", "PACS"]:
        status = dimse(sender, lambda association, _: association.send_c_store(forged))
        assert status == 0, f"the instance of {sender} was discarded: {status:#06x}"
    Path("forged.dcm").write_bytes(encode_dataset(forged))
    assert "/pending-" in run_cli("study put forged.dcm")[0]["key"]
    run_cli("study get 1.1 --out held")
    assert Path("held/1.1.1/1.1.1.1.dcm").read_bytes() == Path("image.dcm").read_bytes()
    assert len(run_cli("security audit show --action replace")) == 3

    # The same data set is not a replacement, although C-STORE gives it other File Meta Information.
    assert dimse("CT", lambda association, _: association.send_c_store(image("1.1"))) == 0
    assert len(run_cli("ls 1.1 --versions")) == 1

    # Without the hold, only a sender with the curator role can replace the instance.
    approve_with_second_certificate("retention hold release case-1 --yes")
    for version_count, sender in enumerate(["CT", "PACS"], 1):
        assert dimse(sender, lambda association, _: association.send_c_store(forged)) == 0
        assert len(run_cli("ls 1.1 --versions")) == version_count

    assert dimse("CT", lambda association, _: association.send_c_store(image("1.1", patient="P9"))) == 0
    [study] = HTTP.get(f"{WEB}/dicom-web/studies?StudyInstanceUID=1.1").json()
    assert study["00100020"]["Value"] == ["P1"], study


def junk_under_retention():
    """A sender stores junk while a ten-year retention rule is active."""
    run_cli("retention add all --years 10 --yes")
    assert dimse("JUNK", lambda association, _: association.send_c_store(image("1.1"))) == 0
    wait_until("the retention date is assigned", lambda: run_cli("explain 1.1")[0]["retention"])
    run_cli("study delete 1.1 --yes", "PV-UNDER-RETENTION")
    approve_with_second_certificate("retention expunge 1.1 --cause unauthorized-sender --yes")
    run_cli("ls 1.1", "PV-NOT-FOUND")
    records = run_cli("security audit show --action expunge")
    assert any("1.1.1/1.1.1.1 v1 (unauthorized-sender)" in record["detail"] for record in records), records


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
