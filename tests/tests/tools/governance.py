"""Access, audit and retention, as people and programs of others meet them.

usage: governance.py PART PROGRAMS CLUSTER PID...      the folders of programs and of a running cluster; the processes of its nodes
"""

import base64
import contextlib
import datetime
import io
import json
import logging
import os
import re
import resource
import shutil
import signal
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
from client import channel_to, schema_of
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from google.protobuf import message_factory
from opener import content_key
from pydicom import Dataset, FileMetaDataset, uid
from pynetdicom import AE, build_role, evt, sop_class

VERIFIER = Path(__file__).resolve().parents[3] / "docs/verify_audit.py"
PART, PROGRAMS, CLUSTER, *PIDS = sys.argv[1:]
os.chdir(CLUSTER)
os.environ |= {"HOME": CLUSTER, "PACSVAULT_CONFIG": "admin.toml", "no_proxy": "*", "AUTHLIB_INSECURE_TRANSPORT": "1"}
logging.disable(logging.ERROR)
warnings.simplefilter("ignore")
toml = lambda path: tomllib.loads(Path(path).read_text())
GATEWAY, NODES = toml("gateway/gateway.toml"), [toml(path) for path in sorted(Path().glob("*/node.toml"))]
WEB, CONSOLE = "http://" + GATEWAY["web"]["listen"], "http://" + NODES[1]["ops_listen"]
SPARE_PORT = int(GATEWAY["peers"][0]["address"].split(":")[1])
CLASS = uid.SecondaryCaptureImageStorage
FIND, GET, MOVE = (getattr(sop_class, "StudyRootQueryRetrieveInformationModel" + it) for it in ["Find", "Get", "Move"])
HTTP, ENDING = httpx.Client(timeout=60), contextlib.ExitStack()


def command(line, cert="operator-admin"):
    return [f"{PROGRAMS}/pacsvault", *line.split(), "--json", "--cert", f"pki/{cert}.pem", "--key", f"pki/{cert}.key"]


def run(line, cert="operator-admin", token=""):
    return subprocess.run(command(line, cert), env=os.environ | {"PACSVAULT_TOKEN": token}, capture_output=True, text=True)


def vault(line, fails=None, **who):
    """What a command prints. It must succeed, or fail with this code."""
    ran = run(line, **who)
    assert (ran.returncode != 0 and fails in ran.stderr + ran.stdout) if fails else ran.returncode == 0, (line, ran.stdout, ran.stderr)
    return [json.loads(one) for one in ran.stdout.splitlines()]


def start(arguments, **more):
    process = subprocess.Popen(arguments, text=True, **more)
    ENDING.callback(lambda: (process.kill(), process.wait()))
    return process


def until(what, done, seconds=60):
    ends = time.monotonic() + seconds
    while not done():
        assert time.monotonic() < ends, "in vain: " + what
        time.sleep(0.2)


def issue(role, name):
    vault(f"pki issue pki --role {role} {name}")
    return f"{role}-{name}"


def add_to_policy(text, top=""):
    shown = subprocess.check_output([f"{PROGRAMS}/pacsvault", "policy", "show"], text=True)
    Path("policy.toml").write_text(top + shown + text)
    vault("policy apply policy.toml --yes")


def image(study, patient="P1", modality="CT", years_ago=0, number=1, **more):
    it, day = Dataset(), datetime.date.today() - datetime.timedelta(days=365 * years_ago)
    it.update({"StudyInstanceUID": study, "SeriesInstanceUID": study + ".1", "SOPInstanceUID": f"{study}.1.{number}", "SOPClassUID": CLASS})
    it.update({"PatientID": patient, "PatientName": "Name^" + patient, "PatientBirthDate": "19500101"})
    it.update({"Modality": modality, "StudyDate": day.strftime("%Y%m%d")} | more)
    it.add_new(0x7FE00010, "OB", bytes(64))
    it.file_meta = FileMetaDataset()
    it.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return it


def encoded(it):
    it.save_as(file := io.BytesIO(), enforce_file_format=True)
    return file.getvalue()


def put(*arguments, tenant="main", **more):
    Path("image.dcm").write_bytes(encoded(image(*arguments, **more)))
    vault(f"study put image.dcm --tenant {tenant}")


def key(study):
    return {"tenant": "main", "instance": {"study": study, "series": study + ".1", "instance": study + ".1.1"}}


POOLS = {}


def call(method, *messages, cert="operator-admin", token="", node=1, headers=()):
    """One call of gRPC; an error is answered as its status."""
    with channel_to(NODES[node]["advertise"], "pki/ca.pem", f"pki/{cert}.pem", f"pki/{cert}.key") as channel:
        service = "pacsvault.v1." + method.split("/")[0]
        pool = POOLS[service] = POOLS.get(service) or schema_of(channel, service)
        known = pool.FindServiceByName(service).methods_by_name[method.split("/")[1]]
        asks, answers = (message_factory.GetMessageClass(it) for it in [known.input_type, known.output_type])
        stub = channel.stream_stream("/pacsvault.v1." + method, asks.SerializeToString, answers.FromString)
        try:
            return list(stub(iter([asks(**it) for it in messages]), timeout=60, metadata=[*bearer(token).items(), *headers]))[0]
        except grpc.RpcError as error:
            return error.code().name


def bearer(token):
    return {"authorization": "Bearer " + token} if token else {}


def dimse(title, ask):
    """The last status."""
    ae = AE(title)
    for one in [CLASS, FIND, GET, MOVE]:
        ae.add_requested_context(one, uid.ExplicitVRLittleEndian)
    host, port = GATEWAY["dicom"]["listen"].split(":")
    link = ae.associate(host, int(port), ext_neg=[build_role(CLASS, True, True)], evt_handlers=[(evt.EVT_C_STORE, lambda _: 0)])
    query = Dataset()
    query.update({"QueryRetrieveLevel": "STUDY", "StudyInstanceUID": "1.1"})
    answer = ask(link, query)
    status = (answer if isinstance(answer, Dataset) else list(answer)[-1][0]).Status
    link.release()
    return status


class Provider:
    def __init__(self):
        self.url = f"http://127.0.0.1:{ENDING.enter_context(oidc_provider_mock.run_server_in_thread()).server_port}"

    def trusted(self):
        add_to_policy(f'[oidc]\nissuer = "{self.url}"\nclient_id = "vault"\nclient_secret = "s"\nmfa_acr_values = ["gold"]\n')
        return self

    def consent(self, url, name, **claims):
        HTTP.put(f"{self.url}/users/{name}", json=claims).raise_for_status()
        return HTTP.post(url, data={"sub": name}).headers["location"]

    def token(self, name, client="vault", **claims):
        asked = {"client_id": client, "redirect_uri": "http://localhost/", "response_type": "code", "scope": "openid"}
        code = httpx.URL(self.consent(httpx.URL(self.url + "/oauth2/authorize", params=asked), name, **claims)).params["code"]
        form = {"grant_type": "authorization_code", "code": code, "redirect_uri": "http://localhost/"}
        return HTTP.post(self.url + "/oauth2/token", data=form, auth=(client, "s")).json()["id_token"]

    def strong(self, name):
        return self.token(name, acr="gold", auth_time=int(time.time()))


def doors():
    """Principals x operations x doors."""
    put("1.1")
    vault("ls --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo")
    vault("study put image.dcm --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo")
    everything = "reader writer curator auditor operator"
    vault(f"access revoke operator/* {everything} --all-tenants", "could lock out")
    vault(f"access grant operator/admin {everything} --all-tenants --unattended")
    vault(f"access revoke operator/* {everything} --all-tenants")
    vault("access block operator/admin", "PV-")
    vault("access revoke ae/CT reader", "still has one of these roles")
    vault("access revoke ae/* reader writer")
    provider, desk = Provider().trusted(), issue("operator", "desk")
    vault("status", "PV-PERMISSION-DENIED", cert=desk)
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
            vault(f"access grant {subject} {special.get(name, name)}")
    for kind in ["user", "ae", "operator"]:
        vault(f"access block {kind}/revoked")
    until("the revocation", lambda: dimse("revoked", lambda link, query: link.send_c_find(query, FIND)) == 0x124)

    def by_line(line):
        def ask(who):
            ran = run(line, **who)
            assert ran.returncode == 0 or "PV-PERMISSION-DENIED" in ran.stderr + ran.stdout, (line, ran.stdout, ran.stderr)
            return ran.returncode == 0

        return ask

    def by_call(*asked):
        return lambda who: {"PERMISSION_DENIED": False}[answer] if isinstance(answer := call(*asked, **who), str) else True

    def by_web(url, content=None):
        headers = lambda who: bearer(who["token"]) | {"content-type": "application/dicom"}
        return lambda who: {200: True, 403: False}[HTTP.request("POST" if content else "GET", url, content=content, headers=headers(who)).status_code]

    def by_dimse(ask):
        return lambda title: {0: True, 0x124: False}[dimse(title, ask)]

    put("1.3")
    Path("new.dcm").write_bytes(new := encoded(image("1.2")))
    profile = {"commands": [{"set_study_profile": {"tenant": "main", "study": "1.1"}}]}
    with_certificate = [
        ("store", by_line("study put new.dcm"), by_call("Archive/Put", {"header": {"key": key("1.2")}}, {"data": new})),
        ("read", by_line("study get 1.1 --out back"), by_call("Archive/Get", {"key": key("1.1")}), by_call("Catalog/Lookup", {"key": key("1.1")})),
        ("find", by_line("find PatientID=P1"), by_call("Catalog/Find", {"tenant": "main"}), by_call("Archive/List", {"tenant": "main"})),
        ("delete", by_line("object delete 1.3/1.3.1/1.3.1.1 --version 1 --yes"), by_call("Archive/Delete", {"key": key("1.3"), "version": 1})),
        ("audit", by_line("study history 1.1"), by_call("Governance/ReadAuditLog", {"scope": "main"})),
        ("operate", by_line("trash resume"), by_call("Catalog/Propose", profile)),
        ("status", by_line("cluster what-if --lose-node a1"), by_call("Admin/Health", {})),
        ("the whole cluster", by_call("Governance/ReadAuditLog", {}), by_call("Catalog/Outdated", {"newest": 2}), by_line("repair retry")),
    ]
    with_token = [
        ("store", by_web(WEB + "/dicom-web/studies", new)),
        ("read", by_web(WEB + "/dicom-web/studies/1.1"), by_web(WEB + "/dicom-web/studies/1.1/metadata")),
        ("read", by_web(CONSOLE + "/api/study?tenant=main&study=1.1")),
        ("find", by_web(WEB + "/dicom-web/studies")),
        ("status", by_web(CONSOLE + "/api/status"), by_web(WEB + "/")),
    ]
    with_title = [
        ("store", by_dimse(lambda link, _: link.send_c_store(image("1.2")))),
        ("read", by_dimse(lambda link, query: link.send_c_get(query, GET))),
        ("find", by_dimse(lambda link, query: link.send_c_find(query, FIND))),
    ]
    cells = 0
    for name, allowed in table.items():
        person = {"cert": desk, "token": provider.strong(name)}
        for who, rows in [({"cert": issue("operator", name)}, with_certificate), (person, with_certificate + with_token), (name, with_title)]:
            for operation, *ways in rows:
                answers = [way(who) for way in ways]
                assert answers == [operation in allowed.split()] * len(ways), (name, who, operation, answers)
                cells += len(ways)
    print(cells, "answers as in the table")
    # A gateway lends no more than it has, and nobody borrows a name.
    vault("ls --tenant other", "PV-PERMISSION-DENIED", cert="gateway-demo", token=provider.token("foreign"))
    for header in [("pacsvault-principal", "operator/admin"), ("pacsvault-for", "ae/reader"), ("pacsvault-for", "user/reader")]:
        for method in ["Catalog/Lookup", "Archive/Get"]:
            assert call(method, {"key": key("1.1")}, cert=desk, headers=[header]) in ["PERMISSION_DENIED", "INVALID_ARGUMENT"]
    assert call("Archive/Delete", {"key": key("1.1"), "on_behalf_of": "user/curator"}) == "PERMISSION_DENIED"
    assert vault("audit show --denied --actor user/nobody") and vault("audit show --action read --actor ae/reader")
    vault("audit verify", cert="operator-auditor")
    vault("access block gateway/demo")
    until("a gateway with open connections is shut out", lambda: HTTP.get(WEB + "/dicom-web/studies/1.1").status_code == 403)


def backup():
    """The certificate of backups, and what the cluster makes of its reports."""
    put("1.1")
    put("2.1", tenant="other")
    job, ask = {"cert": "backup-main"}, lambda *asked, **more: call(*asked, cert="backup-main", **more)
    protection = lambda: vault("status")[0]["data_protection"]
    assert protection()["backup_jobs"] == [], "a cluster that never had a backup is well all the same"
    for way in ["", "--via-node"]:
        vault(f"study get 2.1 --tenant other --out back --purpose treatment {way}", **job)
    assert {it["purpose"] for it in vault("audit show --actor backup/main --action read")} == {"backup"}
    assert ask("Archive/Receipt", {"key": key("1.1")}).signed_receipt
    assert ask("Governance/GetOverview", {"tenant": "main", "full_policy": True}).tenants == ["main", "other"]
    for line in ["policy show", "hold list", "explain 1.1", "audit verify", "find PatientID=P1"]:
        vault(line, **job)

    # No grant lets it do more.
    vault("access grant backup/main reader writer curator auditor operator emergency --all-tenants --unattended")
    for line in ["study put image.dcm --tenant third", "study delete 1.1 --yes", "patient erase --study 1.1 --yes", "access block gateway/demo"]:
        vault(line, "PV-PERMISSION-DENIED", **job)
    commands = [{"delete": {"key": key("1.1")}}, {"governance": {"purge": "main"}}, {"governance": {"restore": "main"}}, {"retry_quarantined": True}]
    refused = [("Catalog/Propose", {"commands": [it]}) for it in commands] + [
        ("Archive/Put", {"header": {"key": key("1.1")}}, {"data": b"junk"}),
        ("Archive/Delete", {"key": key("1.1")}),
        ("Shards/PutShard", {}),
        ("Governance/PlaceHold", {"scope": "main", "name": "case"}),
        ("Governance/RequestEmergencyAccess", {"tenant": "main", "patient": "P1", "reason": "why"}),
        ("Admin/StartScrub", {}),
    ]
    assert [it for it in refused if ask(*it) != "PERMISSION_DENIED"] == []

    def report(kind, name="main", due_s=3600, cert="backup-main", **more):
        told = {"kind": kind, "name": name, "ok": True, "due_millis": int((time.time() + due_s) * 1000)} | more
        return call("Catalog/Propose", {"commands": [{"governance": {"report": told}}]}, cert=cert)

    def warns(*codes):
        """Only a leader does, and a busy machine may have none for a moment."""
        told = lambda: sorted(it["code"] for it in json.loads(run("status").stdout.splitlines()[0])["warnings"])
        until(f"the warnings {codes}", lambda: told() == sorted(codes))

    assert report("backup", retired=True) == report("backup", cert="gateway-demo") == "PERMISSION_DENIED"
    report("backup")
    assert [(it["kind"], it["state"]) for it in protection()["backup_jobs"]] == [("backup", "good"), ("restore-test", "pending")]
    report("restore-test", ok=False, detail="a digest differs")
    report("verify", due_s=-1)
    report("medium", "disc-1", due_s=-1)
    warns("PV-MEDIA-VERIFICATION-DUE", "PV-BACKUP-JOB-FAILED", "PV-BACKUP-JOB-OVERDUE")
    assert HTTP.get(CONSOLE + "/api/status").json()["data_protection"]["media"]["overdue"] == 1
    told = "".join(HTTP.get(f"http://{node['ops_listen']}/metrics").text for node in NODES)
    assert re.search(r'^pacsvault_backup_job_state\{.*kind="restore-test",name="main".*\} 3$', told, re.M), told
    assert any(it.get("detail", "").startswith("restore-test main failed") for it in vault("audit show --action report"))
    report("restore-test")
    report("verify")
    report("medium", "disc-1", cert="operator-admin", retired=True)
    report("backup", "old", ok=False)
    vault("backup retire old", "PV-PERMISSION-DENIED", **job)
    vault("backup retire old")
    warns()
    assert [it["state"] for it in vault("backup status")] == ["good"] * 3

    vault(f"trash configure --tenant other --max-size {Path('image.dcm').stat().st_size * 9 // 8} --yes")
    vault("study delete 2.1 --tenant other --yes")
    warns("PV-TRASH-NEARLY-FULL")

    # A backup job without a grant gets a hint.
    vault("access revoke backup/main reader writer curator auditor operator emergency --all-tenants")
    vault("access revoke backup/* backup --all-tenants")
    vault("ls", "pacsvault access grant backup/main backup --all-tenants", **job)


def people():
    provider = Provider().trusted()
    for study, patient in [("1.1", "P1"), ("1.2", "P2"), ("1.3", "P3")]:
        put(study, patient)
    for line in ["group/records curator", "user/alice curator", "user/bob curator", "user/erin emergency"]:
        vault("access grant " + line)

    def login(more, **claims):
        process = start(command("auth login" + more), stderr=subprocess.PIPE, stdout=subprocess.PIPE)
        url = next(line.strip() for line in process.stderr if line.startswith("http"))
        assert ("acr_values=gold" in url and "max_age=0" in url) == bool(more)
        HTTP.get(provider.consent(url, "carol", groups=["records"], **claims))
        assert process.wait() == 0, process.stderr.read()

    login("")
    assert vault("auth whoami")[0]["subject"] == "user/carol"
    vault("study delete 1.3 --yes", "insufficient_user_authentication")
    vault("study delete 1.3 --yes", "PV-MFA-REQUIRED", token=provider.token("alice", acr="gold", auth_time=int(time.time()) - 400))
    vault("study delete 1.3 --yes", "PV-MFA-REQUIRED", token=provider.token("alice", acr="tin", auth_time=int(time.time())))
    login(" --mfa", acr="gold", auth_time=int(time.time()))
    vault("study delete 1.3 --yes")
    vault("auth logout")

    head, claims, _ = provider.token("alice").split(".")
    unsigned = base64.urlsafe_b64encode(b'{"alg":"none"} ').decode()
    for token in [
        provider.token("alice", exp=int(time.time()) - 60),
        provider.token("alice", client="other"),
        provider.token("alice", iss="https://other.example"),
        Provider().token("alice", iss=provider.url),
        f"{head}.{claims}.{provider.token('bob').split('.')[2]}",
        f"{unsigned}.{claims}.",
    ]:
        vault("ls", "PV-UNAUTHENTICATED", token=token)
        assert [HTTP.get(url, headers=bearer(token)).status_code for url in [WEB + "/dicom-web/studies", CONSOLE + "/api/status"]] == [401] * 2

    def browser(door, name):
        it = httpx.Client(base_url=door, headers={"via": "elsewhere"}, timeout=60)
        back = provider.consent(it.get("/sign-in/oidc").headers["location"], name)
        assert HTTP.get(back).is_client_error, "another browser takes the answer"
        assert it.get(back, follow_redirects=True).status_code == 200
        return it

    console = browser(CONSOLE, "alice")
    assert [console.get("/api/status").status_code, console.post("/sign-out").status_code, console.get("/api/status").status_code] == [200, 303, 403]
    erin = browser(WEB, "erin")
    sees = lambda: [erin.get(f"/dicom-web/studies/{study}").status_code for study in ["1.1", "1.2"]]
    assert sees() == [403, 403] and erin.post("/emergency", data={"patient": "P1", "reason": " "}).status_code == 400
    vault("access emergency --patient P1 --reason curious", "PV-PERMISSION-DENIED", token=provider.token("alice"))
    assert erin.post("/emergency", data={"patient": "P1", "reason": "unconscious"}).status_code == 303
    assert sees() == [200, 403] and [row["0020000D"]["Value"] for row in erin.get("/dicom-web/studies").json()] == [["1.1"]]
    vault("status", "PV-EMERGENCY-ACCESS")
    told = {(it["action"], it["reason"]) for it in vault("patient access-report --patient P1") if it.get("on_behalf_of") == "user/erin"}
    assert {("emergency", "unconscious"), ("read", "emergency")} <= told, told

    add_to_policy('[[tenants]]\nname = "main"\nrequire_approval = true\n')
    alice, bob = provider.strong("alice"), provider.strong("bob")
    request = vault("study delete 1.2 --yes", "PV-APPROVAL-REQUIRED", token=alice)[0]["request"]
    put("1.2", "P2", number=2)
    for token, code in [(alice, "PV-APPROVAL-REQUIRED"), ("", "PV-APPROVAL-REQUIRED"), (provider.token("bob"), "PV-MFA-REQUIRED"), (provider.strong("erin"), "PV-PERMISSION-DENIED")]:
        vault(f"approval approve {request}", code, token=token)
    vault(f"approval approve {request}", token=bob)
    assert [vault("explain 1.2")[0][field] for field in ["objects", "trashed"]] == [1, 1]
    assert vault("audit show --action delete --actor alice")[-1]["requested_by"] == "user/alice" and vault("audit show --denied --actor erin")
    vault("retention add other --years 1 --yes", "PV-APPROVAL-REQUIRED")


def verifiers_say(file, earlier=None, partial=""):
    ours = run(f"audit verify {file} {partial}" + (f" --checkpoint {earlier}" if earlier else ""))
    other = subprocess.run([sys.executable, VERIFIER, *filter(None, [partial, "pki/ca.pem", file, earlier])], capture_output=True, text=True)
    assert ours.returncode == other.returncode, (ours, other)
    if ours.returncode:
        assert "PV-AUDIT-VERIFICATION-FAILED" in ours.stderr and "verification failed" in other.stderr, (ours, other)
    return ours.returncode == 0


def signed_anew(lines, checkpoint, cert):
    def root(some):
        if len(some) == 1:
            return sha256(b"\0" + some[0].encode()).digest()
        left = 1 << (len(some) - 1).bit_length() - 1
        return sha256(b"\1" + root(some[:left]) + root(some[left:])).digest()

    said = json.loads(checkpoint) | {"size": len(lines), "root": root(lines).hex()}
    text = "pacsvault audit checkpoint v1\n{cluster}\n{size}\n{root}\n{time_millis}\n".format(**said)
    signature = serialization.load_pem_private_key(Path(f"pki/{cert}.key").read_bytes(), None).sign(text.encode(), ECDSA(hashes.SHA256()))
    chain = ["".join(Path(f"pki/{cert}.pem").read_text().split("-----")[2].split())]
    return lines + [json.dumps(said | {"signature": base64.b64encode(signature).decode(), "chain": chain})]


def audit():
    assert dimse("CT", lambda link, _: link.send_c_store(image("1.1", "HIDDEN-ID"))) == 0
    vault("study generate many --slices 70 --frames 1")
    vault("study put many")
    put("1.2", "P2")
    vault("audit verify --checkpoint earlier.json", "PV-FILE-ERROR")
    vault("audit verify --checkpoint earlier.json --create-checkpoint")
    for _ in range(3):
        vault("study get 1.1 --out back --purpose research")
    peer = AE("PEER")
    peer.add_supported_context(CLASS)
    ENDING.callback(peer.start_server(("127.0.0.1", SPARE_PORT), block=False, evt_handlers=[(evt.EVT_C_STORE, lambda _: 0)]).shutdown)
    assert dimse("VIEWER", lambda link, query: link.send_c_move(query, "PEER", MOVE)) == 0
    vault("hold place case-1 1.1 --reason HIDDEN-REASON")
    told = [(it["action"], it.get("on_behalf_of", it["principal"]), it["reason"] or it.get("detail")) for it in vault("study history 1.1")]
    assert told[0][:2] == ("store", "ae/CT") and told.count(("read", "operator/admin", "research")) == 1, told
    assert {("export", "ae/VIEWER", "ae/PEER"), ("hold", "operator/admin", "HIDDEN-REASON")} <= set(told), told

    vault("audit export --out all.jsonl", cert=issue("auditor", "dpo"))
    vault("audit export --study 1.1 --out one.jsonl")
    assert verifiers_say("all.jsonl", "earlier.json") and verifiers_say("one.jsonl", partial="--partial") and not verifiers_say("one.jsonl")
    *lines, last = Path("all.jsonl").read_text().splitlines()
    assert "HIDDEN" not in "".join(lines)
    changed = [line.replace("ae/CT", "ae/MR") for line in lines]
    for name, forged in {
        "flipped": changed + [last],
        "dropped": lines[:9] + lines[10:] + [last],
        "cut": lines[:-1] + [last],
        "reordered": [lines[1], lines[0]] + lines[2:] + [last],
        "signed by a gateway": signed_anew(lines, last, "gateway-demo"),
        "cut and signed": signed_anew(lines[:20], last, "node-a1"),
        "rebuilt": signed_anew(changed, last, "node-a1"),
    }.items():
        Path("forged.jsonl").write_text("\n".join(forged) + "\n")
        assert not verifiers_say("forged.jsonl", "earlier.json"), name
    assert verifiers_say("forged.jsonl"), "only the earlier checkpoint shows a log that a node has rebuilt"

    # The first node is cut off. What is recorded it goes on telling, for a while; nothing else.
    add_to_policy("", top="max_staleness_s = 25\n")
    tells = lambda study: not isinstance(call("Catalog/Lookup", {"key": key(study)}, node=0), str)
    assert tells("1.1") and call("Governance/GetOverview", {"tenant": "main"}, node=0).policy.max_staleness_s == 25
    for pid in map(int, PIDS[1:]):
        ENDING.callback(os.kill, pid, signal.SIGCONT)
        os.kill(pid, signal.SIGSTOP)
    assert tells("1.1") and not tells("1.2")
    until("a node that is cut off refuses", lambda: not tells("1.1"))


def syslog():
    log = Path("received.log").resolve()
    log.touch()

    def receiver(pki, room=resource.RLIM_INFINITY):
        text = re.search(r"```rsyslog\n(.*?)```", (VERIFIER.parent / "operations/audit-log.md").read_text(), re.S)[1]
        for known, own in {"/etc/pacsvault": f"{CLUSTER}/pki", "/etc/ssl/logs": f"{CLUSTER}/{pki}/node-a1", "/var/log/dicom-audit.log": str(log)}.items():
            text = text.replace(known, own)
        Path("rsyslog.conf").write_text(text.replace('port="6514"', f'address="127.0.0.1" port="{SPARE_PORT}"'))
        process = start(["rsyslogd", "-n", "-iNONE", "-f", f"{CLUSTER}/rsyslog.conf"], stderr=subprocess.DEVNULL)
        resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (room, resource.RLIM_INFINITY))
        return process

    def received():
        whole = re.findall(r".*(<AuditMessage>.*</AuditMessage>)$", log.read_text(), re.M)
        quoted = (ElementTree.fromstring(text).find(".//ParticipantObjectDetail").get("value") for text in whole)
        return {base64.b64decode(text).decode() for text in quoted}

    def work(study):
        for number in range(1, 6):
            put(study, "P<&>", number=number)
        return set(run("audit export").stdout.splitlines()[:-1])

    def cursor_passes(records):
        until("the cursor moves", lambda: int(Path("cursor").read_text()) >= len(records))

    shutil.copy("pki/ca.pem", "logs-ca.pem")
    forward, cert = f"audit forward --server localhost:{SPARE_PORT} --server-ca logs-ca.pem", issue("auditor", "syslog")
    sender = lambda replay: start(command(f"{forward} --cursor cursor --replay {replay}", cert), stderr=open("forward.log", "a"))
    first, sending, records = receiver("pki"), sender("20m"), work("1.1")
    until("all arrives", lambda: records <= received())
    # It stops with messages in its socket, and returns with a certificate that nobody trusts yet.
    first.send_signal(signal.SIGSTOP)
    records = work("1.2")
    first.kill()
    first.wait()
    vault("pki init other")
    vault("pki issue other --role node a1 --host localhost")
    room = log.stat().st_size + 500
    second = receiver("other", room)
    until("the certificate is refused", lambda: "certificate" in Path("forward.log").read_text())
    shutil.copy("other/ca.pem", "logs-ca.pem")
    until("its disk is full", lambda: log.stat().st_size == room)
    records = work("1.3")
    resource.prlimit(second.pid, resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
    second.kill()
    second.wait()
    third = receiver("other")
    until("nothing is missing", lambda: records <= received())
    # Its disk is full for longer than the sender replays, and what it had in memory is lost.
    sending.kill()
    sending = sender("1s")
    resource.prlimit(third.pid, resource.RLIMIT_FSIZE, (log.stat().st_size, resource.RLIM_INFINITY))
    cursor_passes(records := work("1.4"))
    for process in [sending, third]:
        process.kill()
        process.wait()
    assert not records <= received()
    receiver("other")
    until("the gaps are sent", lambda: run(f"{forward} --missing-in {log}", cert).returncode == 0)
    until("the gaps are filled", lambda: records <= received())
    assert 'ParticipantObjectID="P&#60;&#38;&#62;"' in log.read_text() and '"root"' in log.read_text()


def retention():
    put("1.1", "P1", "MG", years_ago=7)
    put("1.2", "P2")
    put("1.3", "P2")
    put("1.4", "P3", years_ago=2, PatientBirthDate=f"{datetime.date.today().year - 5}0101")
    rule = "retention add mammograms Modality=MG --years 5 --years-if-latest 10"
    assert [it["studies"] for it in vault(rule) if "rule" in it] == [1] and not vault("explain 1.1")[0]["blocked_by"]
    vault(rule + " --yes")
    vault("retention add children --until-age 28 --yes")
    vault("hold place case-1 1.2 1.3 --reason HIDDEN-REASON")
    assert "children" in vault("explain 1.4")[0]["blocked_by"]
    vault("retention remove children --yes")

    # Every certificate, by every way, at every node.
    for study, patient, code in [("1.1", "P1", "PV-UNDER-RETENTION"), ("1.2", "P2", "PV-LEGAL-HOLD"), ("1.4", "P3", "PV-UNDER-RETENTION")]:
        stored = call("Catalog/Lookup", {"key": key(study)}).stored
        seal, extent = stored.commit, "main/" + study
        other = type(seal)()
        other.CopyFrom(seal)
        other.write_id, other.encryption.write_id = seal.write_id[:8] + bytes(8), seal.write_id
        attempts = [
            {"delete": {"key": key(study)}},
            {"replace": {"commit": other, "version": 1, "replaces": seal.write_id}},
            {"rewrap": {"write_id": seal.write_id, "before": seal.encryption.key, "after": seal.encryption.key[:4] + bytes(64)}},
            *({"governance": it} for it in [{"erase": extent}, {"purge": extent}, {"tick": {"elapsed_ms": 1 << 50}}]),
        ]
        loosening = [{"governance": {"release": {"scope": extent, "name": "case-1"}}}, {"governance": {"resume": "main"}}]
        for cert in ["operator-admin", "gateway-demo", "node-a1"]:
            vault(f"study delete {study} --yes", code, cert=cert)
            vault(f"patient erase --patient {patient} --yes", "PV-ERASURE-INCOMPLETE", cert=cert)
            assert call("Archive/Delete", {"key": key(study)}, cert=cert) == "FAILED_PRECONDITION"
            for attempt in attempts + (loosening if cert != "operator-admin" else []):
                for node in range(len(NODES)):
                    answer = call("Catalog/Propose", {"origin": {"principal": "operator/admin"}, "commands": [attempt]}, cert=cert, node=node)
                    assert answer != "INVALID_ARGUMENT" and (isinstance(answer, str) or answer.outcomes[0].HasField("rejected")), (cert, attempt)
        vault("retention expire --yes")
        vault(f"study get {study} --out back-{study}")

    put("1.5", "P1", "MG")
    version = call("Governance/GetOverview", {"tenant": "main"}).policy.version
    lie = {"governance": {"retain": {"scope": "main/1.5", "seen": 1 << 60, "policy_version": version, "found": {}}}}
    for node in range(len(NODES)):
        call("Catalog/Propose", {"commands": [lie]}, cert="node-a1", node=node)
    vault("study delete 1.5 --yes", "PV-UNDER-RETENTION")
    assert [it["study"] for it in vault("retention expire --yes") if "study" in it] == ["main/1.1"]
    vault("ls 1.1", "PV-NOT-FOUND")
    vault("trash restore --all --yes")
    vault("study get 1.1 --out restored")

    # Erasure follows corrections, and tells namesakes apart.
    vault("hold release case-1 --yes")
    put("1.6", "P2")
    vault("study correct 1.6 PatientID=P6 --reason mistaken")
    put("1.7", "P2", IssuerOfPatientID="EAST")
    old = call("Catalog/Lookup", {"key": key("1.2")}).stored.commit
    for study, first, number in [("1.8", "P8", 1), ("1.9", "", 2)]:
        put(study, first)
        put(study, "P9", number=number)
    assert all(it["blocked_by"] for it in vault("patient erase --patient P9 --yes", "2 of 2"))
    vault("study delete 1.3 --yes")
    vault("audit verify --checkpoint earlier.json --create-checkpoint")
    vault("audit export --study 1.2 --out proof.jsonl")
    vault("patient erase --patient P2 --yes", "more than one issuer")
    vault("patient erase --verify 1.2", "PV-ERASURE-INCOMPLETE")
    assert [it["study"] for it in vault("patient erase --patient P2@ --yes") if it.get("erased")] == ["main/1.2", "main/1.3"]
    assert [it["StudyInstanceUID"] for it in vault("find PatientID=P2")] == ["1.7"] and not vault("trash list")[:-1]
    vault("patient access-report --patient P2@", "PV-NOT-FOUND")
    assert "HIDDEN" not in str(custody := vault("study history 1.2")) and "erase" in [it["action"] for it in custody]
    vault("audit export --out after.jsonl")
    assert verifiers_say("after.jsonl", "earlier.json") and verifiers_say("proof.jsonl", partial="--partial")

    # A copy of its key, as an old disk has it, opens until its generation is retired.
    generations = lambda: {it["number"]: bytes.fromhex(it["secret"]) for it in toml("pki/keyring.toml")["secrets"]["generations"]}
    content_key(generations(), "main/1.2/1.2.1/1.2.1.1", old.write_id, old.encryption.key)
    vault("key rotate --activate-after 100ms")
    until("the old generation is retired", lambda: run("key retire") and list(generations()) == [2], seconds=180)
    vault("study get 1.1 --out rotated", cert="gateway-demo")


if __name__ == "__main__":
    with ENDING:
        globals()[PART]()
