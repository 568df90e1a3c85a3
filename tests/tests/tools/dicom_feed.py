"""Follows the change feed over HTTP while a modality stores instances, the leader is killed and the gateway restarts.

usage: dicom_feed.py BIN_DIR CLUSTER_DIR NODE=PID...
"""

import json
import os
import signal
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from injector.system import TIMEOUT_S, wait_until
from pydicom import Dataset, FileMetaDataset, uid
from pynetdicom import AE

BIN_DIR, CLUSTER_DIR = (Path(argument).resolve() for argument in sys.argv[1:3])
NODE_PIDS = dict(argument.split("=") for argument in sys.argv[3:])
GATEWAY_CONFIG = CLUSTER_DIR / "gateway/gateway.toml"
CONFIG = tomllib.loads(GATEWAY_CONFIG.read_text())
HTTP = httpx.Client(base_url=f"http://{CONFIG['web']['listen']}", timeout=TIMEOUT_S, trust_env=False)
STUDY = "1.2"
INSTANCES = [f"1.2.3.{number}" for number in range(24)]


def cli(line):
    command = [BIN_DIR / "pacsvault", "--config", "admin.toml", "--json", *line.split()]
    result = subprocess.run(command, cwd=CLUSTER_DIR, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert result.returncode == 0, (line, result.stdout, result.stderr)
    return [json.loads(row) for row in result.stdout.splitlines()]


def shorten_stability_delay():
    command = [BIN_DIR / "pacsvault", "--config", "admin.toml", "access", "policy", "show"]
    policy = subprocess.check_output(command, cwd=CLUSTER_DIR, text=True)
    (CLUSTER_DIR / "policy.toml").write_text(f'{policy}\n[[tenants]]\nname = "main"\nstudy_stable_after = "1s"\n')
    cli("access policy apply policy.toml --yes")


class Gateway:
    def start(self):
        with GATEWAY_CONFIG.with_suffix(".log").open("a") as log:
            command = [BIN_DIR / "pacsvault-gateway", "--config", GATEWAY_CONFIG]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self):
        self.process.kill()
        self.process.wait()


def try_store(instance):
    dataset = Dataset()
    dataset.SOPClassUID = uid.SecondaryCaptureImageStorage
    dataset.StudyInstanceUID = STUDY
    dataset.SeriesInstanceUID = "1.2.3"
    dataset.SOPInstanceUID = instance
    dataset.PatientID = "P1"
    dataset.PatientName = "Doe^Jane"
    dataset.add_new("PixelData", "OB", bytes(64))
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    entity = AE("CT1")
    entity.add_requested_context(dataset.SOPClassUID, uid.ExplicitVRLittleEndian)
    host, port = CONFIG["dicom"]["listen"].split(":")
    association = entity.associate(host, int(port))
    try:
        return association.send_c_store(dataset).get("Status") == 0
    except RuntimeError:
        # There is no association, because the gateway is restarting.
        return False
    finally:
        association.release()


def store(instances):
    for instance in instances:
        wait_until(f"{instance} to be stored", lambda: try_store(instance))


class Consumer:
    def __init__(self):
        self.cursor = "oldest"
        self.events = []

    def poll(self):
        try:
            response = HTTP.get("/api/feed", params={"cursor": self.cursor, "limit": 3})
        except httpx.TransportError:
            return
        if response.status_code != 503:
            page = response.raise_for_status().json()
            self.events += page["events"]
            self.cursor = page["next_cursor"]

    def read_until(self, description, condition):
        def poll_and_check():
            self.poll()
            return condition()

        wait_until(description, poll_and_check, interval_s=0.02)

    def stored(self):
        return [event["instance"] for event in self.events if event["type"] == "stored"]


def check_failover(gateway, consumer):
    def kill_leader():
        os.kill(int(NODE_PIDS[cli("storage repair status")[0]["leader"]]), signal.SIGKILL)

    def restart_gateway():
        gateway.kill()
        gateway.start()

    with ThreadPoolExecutor(1) as modality:
        for batch, fault in [(INSTANCES[:12], kill_leader), (INSTANCES[12:], restart_gateway)]:
            transfer = modality.submit(store, batch)
            consumer.read_until("the first instance", lambda: batch[0] in consumer.stored())
            fault()
            consumer.read_until("the transfer", transfer.done)
            transfer.result()
    consumer.read_until("all instances", lambda: len(consumer.stored()) >= len(INSTANCES))
    consumer.read_until("a stable study", lambda: consumer.events[-1]["type"] == "study-stable")
    assert sorted(consumer.stored()) == sorted(INSTANCES), consumer.stored()
    assert [event["sequence"] for event in consumer.events] == list(range(1, len(consumer.events) + 1))
    assert all(event["calling_ae_titles"] == ["CT1"] and not event["imported"] for event in consumer.events)
    assert cli("exchange feed show") == consumer.events


def check_cursors(consumer):
    latest = HTTP.get("/api/feed?cursor=latest").json()
    assert (latest["events"], latest["next_cursor"]) == ([], consumer.cursor), latest
    assert latest["latest_sequence"] == len(consumer.events), latest
    unknown = HTTP.get("/api/feed?cursor=1-0000000000000000")
    assert unknown.status_code == 410 and "PV-CURSOR-EXPIRED" in unknown.text, unknown.text
    for query in (f"cursor={consumer.cursor[:-1]}", "limit=many", "after=latest"):
        assert HTTP.get(f"/api/feed?{query}").status_code == 400, query


def check_access():
    cli("access revoke web/* reader")
    wait_until("the denial", lambda: HTTP.get("/api/feed").status_code == 403)
    records = cli("security audit show --action read-feed")
    assert any(record.get("on_behalf_of", "").startswith("web/") and not record.get("denied") for record in records)


def main():
    shorten_stability_delay()
    gateway = Gateway()
    gateway.start()
    try:
        consumer = Consumer()
        check_failover(gateway, consumer)
        check_cursors(consumer)
        check_access()
    finally:
        gateway.kill()


if __name__ == "__main__":
    main()
