"""Writes a golden cluster, or checks that the current binaries can use all golden clusters.

A golden cluster is an archive in tests/golden with the files of three nodes and a gateway, a backup and signed exports.
Every process runs with a shifted clock, so that the certificates, links and trash in an archive never expire.
"""

import argparse
import contextlib
import datetime
import hashlib
import io
import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.error
import urllib.request
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import boto3
import pydicom
from pydicom.uid import ExplicitVRLittleEndian, SecondaryCaptureImageStorage
from pynetdicom import AE

GOLDEN_DIR = Path(__file__).resolve().parents[2] / "golden"
WRITTEN_AT = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
READ_AT = WRITTEN_AT + datetime.timedelta(hours=1)
# The ports in the archives are outside the range that tests allocate, so a node never contacts another test's process.
GOLDEN_BASE_PORT = 7400
TIMEOUT_S = 120

NODES = ["a1", "b1", "c1"]
PORT_NAMES = [*NODES, "dicom", "web", "s3"]
REPOSITORY = "--repo backup --password-file password"
SHARES = "shares/share-1.txt shares/share-3.txt shares/share-5.txt"

PACKED = "2.25.1"
UNPACKED = "2.25.2"
TRASHED = "2.25.3"
NEW = "2.25.5"
CORRECTED_NAME = "Corrected^Name"
S3_OBJECTS = {"simple": b"a simple object", "multipart": b"the only part of an upload"}

NODE_SETTINGS = """\
data_dir = "../../data"
listen = "{address}"
advertise = "{address}"
ops_listen = "127.0.0.1:0"
volumes = [{{path = "../../volume", capacity = "256MiB"}}]
site_cache = {{size = "64MiB"}}
"""

GATEWAY_SETTINGS = """\
ops_listen = "127.0.0.1:0"

[dicom]
listen = "{dicom}"

[web]
listen = "{web}"
allow_anonymous = true

[s3]
listen = "{s3}"
"""


class Cluster:
    """The processes of a cluster whose files are in the working directory."""

    def __init__(self, options, start_time):
        self.bin_dir = options.bin_dir
        self.ports = {name: options.base_port + index for index, name in enumerate(PORT_NAMES)}
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        self.processes = {}
        self.start_time = start_time
        self.environment = {
            "HOME": os.getcwd(),
            "PACSVAULT_CONFIG": "config.toml",
            "LD_PRELOAD": os.environ["PACSVAULT_TEST_FAKETIME"],
            "FAKETIME": f"{start_time.timestamp() - time.time():+.0f}",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
            "NO_FAKE_STAT": "1",
        }

    def run(self, arguments, check=True):
        """Runs a `pacsvault` command and returns its output."""
        command = [self.bin_dir / "pacsvault", *shlex.split(arguments)]
        result = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=2 * TIMEOUT_S)
        assert result.returncode == 0 or not check, f"pacsvault {arguments}\n{result.stdout}{result.stderr}"
        return result.stdout

    def start(self, *names):
        for name in names:
            program = "pacsvault-node" if name in NODES else "pacsvault-gateway"
            command = [self.bin_dir / program, "--config", config_path(name)]
            with open(f"{name}.log", "ab") as log:
                self.processes[name] = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
        for name in names:
            for port in [name] if name in NODES else ["dicom", "web", "s3"]:
                self.wait_until(f"{name} listens", lambda: is_listening(self.ports[port]))

    def stop(self, name):
        self.processes[name].terminate()
        self.processes[name].wait(TIMEOUT_S)
        del self.processes[name]

    def kill(self, *names):
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.wait()

    def wait_until(self, description, condition):
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} exited"
            assert time.monotonic() < deadline, f"timed out waiting until {description}"
            time.sleep(0.5)

    def wait_for_nodes(self):
        self.wait_until("all nodes are up", lambda: self.count_nodes_up() == len(NODES))

    def count_nodes_up(self):
        # The command also fails on a health warning, which can depend on the machine.
        status = json.loads(self.run("status --json", check=False) or "{}")
        return sum(
            node["state"] == node["layout_state"] == "up" and node["address"] == self.addresses[node["name"]]
            for node in status.get("nodes", [])
        )

    def initialize(self):
        create = "cluster create --sites 1,1,1 --site a --development-policy --out ."
        with ThreadPoolExecutor() as executor:
            creation = executor.submit(self.run, f"{create} {self.prepare_node('a1')}")
            self.wait_until("the first node is configured", lambda: config_path("a1").exists() or creation.done())
            self.start("a1")
            creation.result()
        for name in NODES[1:]:
            self.enroll(f"node@{name[0]}", self.prepare_node(name))
            self.start(name)
        self.wait_for_nodes()

    def prepare_node(self, name):
        """Writes the local settings of a node, and returns the options of its enrollment."""
        Path("nodes", name, "volume").mkdir(parents=True)
        Path(".settings").write_text(NODE_SETTINGS.format(address=self.addresses[name]))
        return f"--root nodes/{name} --name {name} --address 127.0.0.1 --disk nodes/{name}/volume --settings .settings"

    def enroll(self, holder, options):
        token = json.loads(self.run(f"cluster host token {holder} --json"))["token"]
        self.run(f"cluster host join {token} {options}")

    def request(self, path, body=None):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.addresses['web']}{path}", body, TIMEOUT_S) as response:
            return response.read()

    def is_listed_stale(self, study):
        """Searches for a study, and returns whether an isolated node has served the request."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        url = f"http://{self.addresses['web']}/dicom-web/studies/{study}/instances"
        try:
            with opener.open(url, timeout=TIMEOUT_S) as response:
                return "PV-SITE-ISOLATED" in str(response.headers.get_all("Warning"))
        except urllib.error.HTTPError as error:
            assert error.code == 503, error
            return False

    def store(self, study):
        """Sends an instance with C-STORE, and returns whether it was accepted."""
        modality = AE("CT1")
        modality.add_requested_context(SecondaryCaptureImageStorage, ExplicitVRLittleEndian)
        association = modality.associate("127.0.0.1", self.ports["dicom"], ae_title="PACSVAULT")
        if not association.is_established:
            return False
        status = association.send_c_store(make_instance(study))
        association.release()
        return status.get("Status") == 0

    @contextlib.contextmanager
    def s3(self):
        key = json.loads(Path("access-key.json").read_text())
        # A signature must use the shifted clock.
        with mock.patch("botocore.crt.auth.get_current_datetime", return_value=self.start_time):
            yield boto3.client(
                "s3",
                endpoint_url=f"http://{self.addresses['s3']}",
                region_name="us-east-1",
                aws_access_key_id=key["access_key_id"],
                aws_secret_access_key=key["secret_access_key"],
            )


def config_path(name):
    return Path(f"nodes/{name}/etc/pacsvault/node.toml" if name in NODES else "gateway/etc/pacsvault/gateway.toml")


def is_listening(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


@contextlib.contextmanager
def temporary_cluster(options, start_time):
    with tempfile.TemporaryDirectory(prefix="golden-") as directory, contextlib.chdir(directory):
        cluster = Cluster(options, start_time)
        try:
            yield cluster
        except Exception:
            for log in sorted(Path().glob("*.log")):
                print(f"--- {log}", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            cluster.kill(*cluster.processes)


def make_instance(study, number=1):
    instance = pydicom.Dataset()
    instance.file_meta = pydicom.dataset.FileMetaDataset()
    instance.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    instance.SOPClassUID = SecondaryCaptureImageStorage
    instance.StudyInstanceUID = study
    instance.SeriesInstanceUID = f"{study}.1"
    instance.SOPInstanceUID = f"{study}.1.{number}"
    instance.PatientID = f"P{study}"
    instance.PatientName = "Golden^Patient"
    instance.StudyDate = "20251231"
    instance.Modality = "OT"
    instance.SamplesPerPixel = 1
    instance.PhotometricInterpretation = "MONOCHROME2"
    instance.Rows = instance.Columns = 32
    instance.BitsAllocated = instance.BitsStored = 8
    instance.HighBit = 7
    instance.PixelRepresentation = 0
    instance.add_new("PixelData", "OB", hashlib.sha256(instance.SOPInstanceUID.encode()).digest() * 32)
    return instance


def write_studies(cluster):
    for study in [PACKED, UNPACKED, TRASHED]:
        directory = Path("originals", study)
        directory.mkdir(parents=True)
        for number in [1, 2, 3]:
            make_instance(study, number).save_as(directory / f"{number}.dcm", enforce_file_format=True)
        cluster.run(f"study put {directory} --no-pack --strict --receipts receipts")
    cluster.run(f"storage pack run {PACKED}")
    cluster.run(f"study delete {TRASHED} --yes")
    cluster.run(f"patient update P{UNPACKED} PatientName={CORRECTED_NAME} --reason test --yes")
    cluster.run(f"retention hold place golden-hold --patient P{PACKED} --reason test")
    cluster.run("retention add golden-rule --years 10 --yes")
    link = cluster.run(f"exchange share create {PACKED} --gateway https://example.org --recipient test --download")
    Path("share-link").write_text(link)


def write_bucket(cluster):
    with cluster.s3() as s3:
        s3.create_bucket(Bucket="golden")
        s3.put_object(Bucket="golden", Key="simple", Body=S3_OBJECTS["simple"], Metadata={"name": "simple"})
        upload = {"Bucket": "golden", "Key": "multipart"}
        upload["UploadId"] = s3.create_multipart_upload(**upload, Metadata={"name": "multipart"})["UploadId"]
        part = s3.upload_part(**upload, PartNumber=1, Body=S3_OBJECTS["multipart"])
        s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": part["ETag"]}]})


def write_exports(cluster):
    Path("password").write_text("the password of the golden backup\n")
    cluster.run(f"exchange media export --patient P{PACKED} --as-received --out medium")
    cluster.run(f"backup init {REPOSITORY}")
    cluster.run(f"backup run {REPOSITORY} --config job/config.toml")
    cluster.run(f"security key backup --out keys.bundle {REPOSITORY} {SHARES}")
    cluster.run("security audit verify --checkpoint checkpoint.json --create-checkpoint")
    cluster.run("security audit export --out audit.jsonl")


def write_archive(cluster, archive):
    cluster.initialize()
    Path(".settings").write_text(GATEWAY_SETTINGS.format(**cluster.addresses))
    cluster.enroll("gateway@a", "--root gateway --name main --settings .settings")
    cluster.enroll("backup/main", "--out job")
    cluster.run("cluster config set packing.idle_after=1d packing.max_wait=1d")
    cluster.run("gateway peer add CT1 --source-addresses 127.0.0.1 --allow store --accept-private")
    cluster.run("health --wait")
    Path("access-key.json").write_text(cluster.run("access key create golden --json"))
    cluster.start("gateway")
    write_studies(cluster)
    write_bucket(cluster)
    write_exports(cluster)
    cluster.request(f"/dicom-web/studies/{PACKED}")
    cluster.run("storage scrub start --wait")

    # One node shuts down cleanly, and the others crash. The last node is isolated, so it leaves an audit journal.
    cluster.stop("c1")
    cluster.kill("b1")
    cluster.wait_until("an isolated node serves a search", lambda: cluster.is_listed_stale(UNPACKED))
    cluster.kill("gateway", "a1")

    with tarfile.open(archive, "x:xz") as tar:
        for path in sorted(Path().iterdir()):
            if path.suffix != ".log" and not path.name.startswith("."):
                tar.add(path, filter=prepare_member)


def prepare_member(member):
    # A backup snapshot is trusted only if its modification time is close to the time that it claims.
    member.mtime = int(WRITTEN_AT.timestamp())
    # RocksDB's diagnostic logs describe the machine, and are never read.
    return None if Path(member.name).name.startswith("LOG") else member


def extract(cluster, archive):
    """Extracts an archive, and changes only the ports in its configuration files."""

    def new_address(match):
        return cluster.addresses[PORT_NAMES[int(match[1]) - GOLDEN_BASE_PORT]]

    with tarfile.open(archive) as tar:
        tar.extractall()
    for config in Path().rglob("*.toml"):
        config.write_text(re.sub(r"127\.0\.0\.1:([1-9]\d*)", new_address, config.read_text()))


def read_files(directory):
    contents = sorted(path.read_bytes() for path in Path(directory).rglob("*") if path.is_file())
    assert contents, f"{directory} is empty"
    return contents


def download(cluster, study, flags="--original"):
    with tempfile.TemporaryDirectory() as directory:
        cluster.run(f"study get {study} {flags} --out {directory}")
        return read_files(directory)


def check_study(cluster, study):
    assert download(cluster, study) == read_files(f"originals/{study}"), f"study {study} differs"
    # A write does not wait for its slowest shard, which repair adds afterward.
    verify = f"study verify {study}"
    cluster.wait_until("late shards are repaired", lambda: "awaiting repair" not in cluster.run(verify, check=False))
    cluster.run(verify)


def check_contents(cluster):
    """Checks the state that both an upgrade and a disaster recovery must preserve."""
    check_study(cluster, PACKED)
    check_study(cluster, UNPACKED)
    for content in download(cluster, UNPACKED, flags=""):
        assert pydicom.dcmread(io.BytesIO(content)).PatientName == CORRECTED_NAME
    # The search database may have to be rebuilt first.
    search = f"find PatientName={CORRECTED_NAME} --json"
    cluster.wait_until("a search finds the study", lambda: UNPACKED in cluster.run(search, check=False))
    assert "golden-hold" in cluster.run(f"explain {PACKED}")
    assert "golden-rule" in cluster.run("retention list")
    assert "true" in cluster.run("cluster config get peers.CT1.accept_private")
    with cluster.s3() as s3:
        for key, content in S3_OBJECTS.items():
            response = s3.get_object(Bucket="golden", Key=key)
            assert response["Body"].read() == content, f"object {key} differs"
            assert response["Metadata"] == {"name": key}


def check_upgrade(cluster):
    cluster.start(*NODES)
    cluster.wait_for_nodes()
    cluster.start("gateway")
    check_contents(cluster)

    cluster.run(f"retention trash restore {TRASHED} --yes")
    check_study(cluster, TRASHED)

    secret = Path("share-link").read_text().strip().partition("#")[2]
    shared = zipfile.ZipFile(io.BytesIO(cluster.request("/share/download", f"secret={secret}".encode())))
    assert any(make_instance(PACKED).PixelData in shared.read(name) for name in shared.namelist())

    assert cluster.store(NEW), "a new instance was rejected"
    [content] = download(cluster, NEW)
    assert pydicom.dcmread(io.BytesIO(content)) == make_instance(NEW), f"study {NEW} differs"

    cluster.wait_until("the journal is merged", lambda: "journaled_by" in cluster.run(f"security audit export --study {UNPACKED}"))
    cluster.run("security audit verify --checkpoint checkpoint.json")
    cluster.run(f"backup run {REPOSITORY} --config job/config.toml")
    # A node replaces a catalog that it cannot read with the leader's, which would hide an incompatibility.
    assert not list(Path().glob("nodes/*/data/quarantine/*")), "a node discarded its replica"


def check_recovery(cluster):
    shutil.rmtree("nodes")
    shutil.rmtree("pki")
    Path("config.toml").unlink()
    cluster.run(f"security key restore keys.bundle --out pki {SHARES}")
    cluster.initialize()
    cluster.run("backup recover --repo backup --password-file pki/repository-password --yes")
    Path("secret").write_text(json.loads(Path("access-key.json").read_text())["secret_access_key"])
    cluster.run("access key rotate golden --secret-file secret")
    cluster.start("gateway")
    check_contents(cluster)
    cluster.run("security audit verify")


def check_exports(cluster):
    receipts = shlex.join(str(path) for path in Path("receipts").iterdir())
    cluster.run(f"object receipt verify {receipts}")
    cluster.run("security audit verify audit.jsonl")
    cluster.run("exchange media verify medium --offline")


CASES = {"upgrade": check_upgrade, "recover": check_recovery, "exports": check_exports}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin-dir", type=lambda path: Path(path).resolve(), required=True)
    parser.add_argument("--base-port", type=int, default=GOLDEN_BASE_PORT)
    commands = parser.add_subparsers(dest="command", required=True)
    writer = commands.add_parser("write")
    writer.add_argument("release", help="the name of the new archive, such as 0.1.0")
    writer.set_defaults(base_port=GOLDEN_BASE_PORT)
    for case in CASES:
        commands.add_parser(case)
    options = parser.parse_args()

    if options.command == "write":
        with temporary_cluster(options, WRITTEN_AT) as cluster:
            write_archive(cluster, GOLDEN_DIR / f"{options.release}.tar.xz")
        return

    archives = sorted(GOLDEN_DIR.glob("*.tar.xz"))
    assert archives, f"{GOLDEN_DIR} contains no archives"
    for archive in archives:
        print(f"Checking {archive.name}", file=sys.stderr)
        with temporary_cluster(options, READ_AT) as cluster:
            extract(cluster, archive)
            CASES[options.command](cluster)


if __name__ == "__main__":
    main()
