"""Checks `pacsvault exchange forward` against a webhook receiver and a storage SCP.

usage: forwarder.py PACSVAULT_BINARY DIMSE_PORT

The working directory must be that of the cluster.
"""

import base64
import collections
import json
import os
import re
import ssl
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from injector.host import http_get
from injector.system import wait_until
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian
from pynetdicom import AE, evt
from standardwebhooks import Webhook

CLI = [sys.argv[1], "--config", "admin.toml"]
GATEWAY_PORT = int(sys.argv[2])
SECRETS = ["whsec_" + base64.b64encode(os.urandom(32)).decode() for _ in range(2)]
LOG = Path("forwarder.log")
ROUTES = """
state_dir = "forwarder-state"
ops_listen = "127.0.0.1:0"

[[routes]]
name = "all"
[routes.webhook]
url = "https://127.0.0.1:{web_port}/all"
secret_file = "secret"
ca = "pki/ca.pem"

[[routes]]
name = "ct2"
events = ["stored"]
modalities = ["MR"]
calling_ae_titles = ["CT2"]
[routes.webhook]
url = "https://127.0.0.1:{web_port}/ct2"
secret_file = "secret"
ca = "pki/ca.pem"

[[routes]]
name = "analysis"
modalities = ["CT"]
events = ["study-stable", "corrected"]
[routes.dicom]
address = "127.0.0.1:{peer_port}"
ae_title = "ANALYSIS"
aliases = ["ANALYSIS_OUT"]

[[routes]]
name = "teaching"
labels = ["teaching"]
[routes.dicom]
address = "127.0.0.1:{peer_port}"
ae_title = "TEACHING"
"""
FAILING, CT, MR, FROM_PEER, FROM_ALIAS, FROM_CT2 = (f"2.25.{number}" for number in range(1, 7))

# The UIDs of the studies that the webhook rejects, and of the instances that the SCP rejects.
rejected_uids = set()
rejected_message_ids = set()
events_by_path = collections.defaultdict(list)
instances_by_ae_title = collections.defaultdict(list)


class WebhookHandler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for secret in SECRETS:
            event = Webhook(secret).verify(body, dict(self.headers))
        if event["study"] in rejected_uids:
            rejected_message_ids.add(self.headers["webhook-id"])
            self.send_response(503)
        else:
            events_by_path[self.path].append(event)
            self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


def start_webhook_receiver():
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("pki/node-a1.pem", "pki/node-a1.key")
    server = ThreadingHTTPServer(("127.0.0.1", 0), WebhookHandler)
    server.socket = context.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return server.server_port


def handle_store(event):
    if event.dataset.SOPInstanceUID in rejected_uids:
        return 0xA700
    instances_by_ae_title[event.assoc.requestor.primitive.called_ae_title].append(event.dataset)
    return 0


def start_storage_scp():
    ae = AE()
    ae.add_supported_context(CTImageStorage)
    server = ae.start_server(("127.0.0.1", 0), block=False, evt_handlers=[(evt.EVT_C_STORE, handle_store)])
    return server.server_address[1]


def cli(line):
    return subprocess.check_output(CLI + line.split(), text=True)


class Forwarder:
    COMMAND = CLI + "exchange forward run --routes routes.toml --via-node".split()
    COMMAND += "--cert pki/gateway-forwarder.pem --key pki/gateway-forwarder.key".split()

    def start(self):
        with LOG.open("w") as log:
            self.process = subprocess.Popen(self.COMMAND, stderr=log)

    def wait_until_following(self):
        def is_following():
            assert self.process.poll() is None, "the forwarder has exited"
            return len(set(re.findall(r"following the change feed (.+)", LOG.read_text()))) == 4

        wait_until("the routes to start", is_following)

    def kill(self):
        self.process.kill()
        self.process.wait()


def statuses():
    rows = map(json.loads, cli("exchange forward status --routes routes.toml --json").splitlines())
    return {row["route"]: row for row in rows}


def wait_for(route, **expected):
    wait_until(f"{expected} on route {route}", lambda: expected.items() <= statuses()[route].items())


def store(sender, study, modality, numbers=(1,)):
    ae = AE(sender)
    ae.add_requested_context(CTImageStorage, ExplicitVRLittleEndian)
    association = ae.associate("127.0.0.1", GATEWAY_PORT, ae_title="PACSVAULT")
    for number in numbers:
        instance = Dataset()
        instance.SOPClassUID = CTImageStorage
        instance.StudyInstanceUID = study
        instance.SeriesInstanceUID = f"{study}.0"
        instance.SOPInstanceUID = f"{study}.{number}"
        instance.Modality = modality
        instance.PatientID = study
        instance.PatientName = "Canary^Original"
        instance.add_new("PixelData", "OW", bytes(1024))
        instance.file_meta = FileMetaDataset()
        instance.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
        assert association.send_c_store(instance).Status == 0
    association.release()


def received(ae_title):
    return sorted(instance.SOPInstanceUID for instance in instances_by_ae_title[ae_title])


def notified(path):
    return [event["study"] for event in events_by_path[path]]


def failing_study_does_not_block_others():
    rejected_uids.update([FAILING, f"{FAILING}.1"])
    store("CT1", FAILING, "CT", [1, 2])
    store("CT1", CT, "CT")
    store("CT1", MR, "MR")
    store("ANALYSIS", FROM_PEER, "CT")
    store("ANALYSIS_OUT", FROM_ALIAS, "CT")
    store("CT2", FROM_CT2, "MR")
    wait_for("all", delivered_count=5, failing_count=1)
    wait_for("analysis", delivered_count=1, failing_count=1)
    wait_until("the other instance of the failing study", lambda: f"{FAILING}.2" in received("ANALYSIS"))


def filters_exclude_studies():
    wait_for("analysis", skipped_count=4)
    assert received("ANALYSIS") == [f"{FAILING}.2", f"{CT}.1"]
    wait_for("ct2", delivered_count=1, skipped_count=6)
    assert notified("/ct2") == [FROM_CT2]


def retries_are_visible():
    wait_until("a retry", lambda: statuses()["all"]["failing"][0]["attempt_count"] >= 2)
    (failing,) = statuses()["all"]["failing"]
    assert failing["study"] == FAILING and "503" in failing["error"], failing
    assert len(rejected_message_ids) == 1, "each attempt must have the same webhook-id"
    _, metrics = http_get(re.search(r"http://(\S+)/metrics", LOG.read_text())[1], "/metrics")
    assert 'pacsvault_forwarder_failing_events{route="all"} 1\n' in metrics, metrics
    assert re.search(r'pacsvault_forwarder_lag_seconds\{route="all"} [1-9]', metrics), metrics


def second_process_is_rejected():
    result = subprocess.run(Forwarder.COMMAND, capture_output=True, text=True, timeout=120)
    assert "another forwarder" in result.stderr, result.stderr


def crash_loses_no_event():
    forwarder.kill()
    store("ANALYSIS_OUT", CT, "SR", [3])
    store("CT1", CT, "CT", [2])
    rejected_uids.clear()
    forwarder.start()
    wait_until("the queued event", lambda: FAILING in notified("/all"))
    wait_until("the late arrival", lambda: notified("/all").count(CT) >= 2)
    wait_for("analysis", delivered_count=3)
    assert set(received("ANALYSIS")) == {f"{study}.{number}" for study in (FAILING, CT) for number in (1, 2)}
    assert received("ANALYSIS").count(f"{CT}.1") == 1, "a late arrival must not repeat the study"


def peers_receive_the_outgoing_view():
    instances_by_ae_title["ANALYSIS"].clear()
    cli(f"study reject {CT} --instance {CT}.1 --reason-code quality --yes")
    cli(f"study correct {CT} PatientName=Canary^Corrected --reason test")
    cli(f"study label add teaching {CT}")
    wait_for("analysis", delivered_count=4)
    wait_for("teaching", delivered_count=1)
    assert received("ANALYSIS") == [f"{CT}.2"]
    assert received("TEACHING") == [f"{CT}.2", f"{CT}.3"]
    for ae_title in ["ANALYSIS", "TEACHING"]:
        assert instances_by_ae_title[ae_title][0].PatientName == "Canary^Corrected"


def replayed_event_can_be_discarded():
    rejected_uids.add(FROM_CT2)
    cli("exchange forward seek ct2 oldest --yes --routes routes.toml")
    wait_for("ct2", queued_count=1, failing_count=1)
    for flag, remaining in [("", 1), ("--yes", 0)]:
        cli(f"exchange forward discard ct2 {FROM_CT2} --routes routes.toml {flag}")
        assert statuses()["ct2"]["queued_count"] == remaining


def files_contain_no_patient_names():
    for path in [LOG, *Path("forwarder-state").iterdir()]:
        assert b"Canary" not in path.read_bytes(), path


# The forwarder must work without the roles that the development policy grants to all gateways.
policy = cli("access policy show").replace("gateway/*", "gateway/demo")
Path("policy.toml").write_text(policy + '\n[[tenants]]\nname = "main"\nstudy_stable_after = "1s"\n')
cli("access policy apply policy.toml --yes")
cli("security pki issue pki --role gateway forwarder")
cli("access grant gateway/forwarder reader")
Path("secret").write_text("\n".join(SECRETS))
Path("routes.toml").write_text(ROUTES.format(web_port=start_webhook_receiver(), peer_port=start_storage_scp()))
forwarder = Forwarder()
forwarder.start()
try:
    forwarder.wait_until_following()
    for check in [
        failing_study_does_not_block_others,
        filters_exclude_studies,
        retries_are_visible,
        second_process_is_rejected,
        crash_loses_no_event,
        peers_receive_the_outgoing_view,
        replayed_event_can_be_discarded,
        files_contain_no_patient_names,
    ]:
        check()
        print(check.__name__, flush=True)
except Exception:
    print(LOG.read_text(), cli("exchange forward status --routes routes.toml"), file=sys.stderr)
    raise
finally:
    forwarder.kill()
