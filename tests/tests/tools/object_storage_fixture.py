"""A cluster with one storage node in each of the sites a and b, and object store nodes whose buckets are in MinIO.

The nodes reach MinIO through a proxy, which records their requests and can delay, reject or ignore them.
"""

import contextlib
import json
import math
import os
import re
import shlex
import shutil
import socket
import socketserver
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
from injector.host import http_get
from injector.system import TIMEOUT_S
from testbed import MANUAL_PACKING

# The number of consecutive ports that a cluster needs.
PORT_COUNT = 13
DISK_NODES = ["a1", "b1"]
TENANT = "radiology-department"
PREFIX = "archive"
ACCESS_KEY_ID = "provider-account"
SECRET_ACCESS_KEY = "provider-secret"
BUFFER_BYTES = 1 << 20
SLOW_DOWN = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"

NODE_SETTINGS = """\
roles = {roles}
data_dir = "../../data"
recovery_window = "2s"
listen = "{address}"
advertise = "{address}"
ops_listen = "{ops_address}"
"""
VOLUME_SETTINGS = 'volumes = [{path = "../../volume", capacity = "4GiB"}]'
OBJECT_STORE_SETTINGS = """
[object_store]
endpoint = "http://{endpoint}"
bucket = "{bucket}"
prefix = "{prefix}"
access_key_id_file = "../../access-key-id"
secret_access_key_file = "../../secret-access-key"
capacity = "100GB"
"""
CLIENT_CONFIG = """\
endpoints = {endpoints}
ca = "pki/ca.pem"
cert = "pki/{identity}.pem"
key = "pki/{identity}.key"
tenant = "{tenant}"
site = "a"
"""


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards HTTP requests to MinIO. `fault` is None, "throttle" or "hang"."""

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 256

    def __init__(self, port, minio_port):
        super().__init__(("127.0.0.1", port), ProxyConnection)
        self.minio_port = minio_port
        self.latency_s = 0
        self.fault = None
        # The method and the target of every request.
        self.requests = []
        # The bandwidth that all responses share.
        self.bytes_per_s = math.inf
        self.response_bytes = 0
        self.link = threading.Lock()
        self.link_free_at = 0

    def transmit(self, length):
        with self.link:
            self.response_bytes += length
            self.link_free_at = max(self.link_free_at, time.monotonic()) + length / self.bytes_per_s
            delay_s = self.link_free_at - time.monotonic()
        time.sleep(max(delay_s, 0))


class ProxyConnection(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.server.minio_port)) as minio:
            minio.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=self.forward_responses, args=[minio], daemon=True).start()
            try:
                self.forward_requests(minio)
            finally:
                minio.shutdown(socket.SHUT_RDWR)

    def forward_requests(self, minio):
        while head := self.rfile.readline():
            while not head.endswith(b"\r\n\r\n"):
                line = self.rfile.readline()
                if not line:
                    return
                head += line
            length = re.search(rb"(?im)^content-length: *(\d+)", head)
            body = self.rfile.read(int(length[1])) if length else b""
            self.server.requests.append(tuple(head.decode().split()[:2]))
            time.sleep(self.server.latency_s)
            fault = self.server.fault
            if fault == "throttle":
                response = b"HTTP/1.1 503 Slow Down\r\nContent-Length: %d\r\n\r\n" % len(SLOW_DOWN)
                self.wfile.write(response if head.startswith(b"HEAD") else response + SLOW_DOWN)
            elif fault is None:
                minio.sendall(head)
                minio.sendall(body)

    def forward_responses(self, minio):
        buffer = memoryview(bytearray(BUFFER_BYTES))
        with contextlib.suppress(OSError):
            while length := minio.recv_into(buffer):
                self.server.transmit(length)
                self.connection.sendall(buffer[:length])
            self.connection.shutdown(socket.SHUT_RDWR)


class Cluster:
    """An object store node, its site and its first bucket have the same name. The first of these nodes is a voter."""

    def __init__(self, options, directory, buckets, node_settings, object_store_settings, site_c_roles):
        self.binaries = options.binaries
        self.directory = directory
        self.buckets = buckets
        self.node_settings = node_settings
        self.object_store_settings = object_store_settings
        # The roles of the node c1, which takes the place of the buckets.
        self.site_c_roles = site_c_roles
        self.nodes = DISK_NODES + (buckets or ["c1"])
        # The nodes that have no volume.
        self.witnesses = ["c1"] if site_c_roles == ["voter"] else []
        self.processes = {}
        self.environment = {"HOME": self.directory, "PATH": os.environ["PATH"]}
        self.command_timeout_s = 3 * TIMEOUT_S
        self.free_ports = list(range(options.base_port, options.base_port + PORT_COUNT))
        self.ports = {}
        self.addresses = {}
        self.assign_ports("minio", "proxy", "gateway", "gateway-ops", "dicom", *self.nodes, *(f"{node}-ops" for node in self.nodes))
        self.proxy = Proxy(self.ports["proxy"], self.ports["minio"])
        threading.Thread(target=self.proxy.serve_forever, daemon=True).start()
        self.s3 = boto3.client(
            "s3",
            endpoint_url=f"http://{self.addresses['minio']}",
            region_name="us-east-1",
            aws_access_key_id=ACCESS_KEY_ID,
            aws_secret_access_key=SECRET_ACCESS_KEY,
        )
        # With this header, MinIO deletes a bucket together with its objects.
        self.s3.meta.events.register(
            "before-sign.s3.DeleteBucket", lambda request, **_: request.headers.add_header("x-minio-force-delete", "true")
        )

    def assign_ports(self, *names):
        for name in names:
            self.ports[name] = self.free_ports.pop(0)
            self.addresses[name] = f"127.0.0.1:{self.ports[name]}"

    def initialize(self):
        credentials = {"MINIO_ROOT_USER": ACCESS_KEY_ID, "MINIO_ROOT_PASSWORD": SECRET_ACCESS_KEY}
        command = [shutil.which("minio") or "minio", "server", "minio", "--address", self.addresses["minio"]]
        self.spawn("minio", command, credentials | {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"})
        self.write_configs()
        self.wait_until("MinIO is ready", lambda: http_get(self.addresses["minio"], "/minio/health/cluster")[0] == 200)
        self.create()

    def create(self):
        for bucket in self.buckets:
            self.s3.create_bucket(Bucket=bucket)
        topology = "--sites 1,1 --witness --profile-spec 'standard=1+1:1 site' --allow-write-outage"
        if "storage" in self.site_c_roles:
            topology = "--sites 1,1,1"
        # The command deletes the secrets that it uses, and the clients of the tests need them.
        for name in ["pki", "shares"]:
            shutil.copytree(self.directory / name, self.directory / "admin" / name)
        options = self.prepare_host("a1", ["storage", "voter"])
        with ThreadPoolExecutor() as executor:
            creation = executor.submit(self.cli, f"cluster create {topology} --development-policy --site a --out admin {options}")
            self.wait_until("the first node is configured", lambda: self.config_path("a1").exists() or creation.done())
            self.start("a1")
            creation.result()
        self.enroll("b1", "b", ["storage", "voter"])
        if self.site_c_roles:
            self.enroll("c1", "c", self.site_c_roles)
        for name in self.buckets:
            self.enroll(name, name, ["object-store", "voter"] if name == self.buckets[0] else ["object-store"])
        (self.directory / "cluster.toml").write_text(MANUAL_PACKING + self.node_settings)
        self.cli("cluster config apply cluster.toml --yes")
        self.wait_until_up()
        for grant in ["gateway/demo reader", "gateway/demo writer", "web/* reader"]:
            self.cli(f"access grant {grant} --tenant {TENANT}")

    def destroy(self):
        """Stops the nodes, and deletes their files and buckets. The keys remain."""
        self.kill(*self.nodes)
        for name in ["admin", *self.nodes]:
            shutil.rmtree(self.directory / name)
        for bucket in self.buckets:
            self.s3.delete_bucket(Bucket=bucket)

    def write_configs(self):
        endpoints = [self.addresses[node] for node in DISK_NODES]
        self.cli("security pki init pki")
        self.cli("security key export --keyring pki/keyring.toml --out shares")
        for role, name in [("operator", "admin"), ("gateway", "demo")]:
            self.cli(f"security pki issue pki --role {role} {name} --host 127.0.0.1")
        for file, identity in [("pacsvault.toml", "operator-admin"), ("client.toml", "gateway-demo")]:
            text = CLIENT_CONFIG.format(endpoints=endpoints, identity=identity, tenant=TENANT)
            (self.directory / file).write_text(text)
        (self.directory / "gateway.toml").write_text(
            f'ops_listen = "{self.addresses["gateway-ops"]}"\n'
            f"[cluster]\n{(self.directory / 'client.toml').read_text()}"
            f'[dicom]\nlisten = "{self.addresses["dicom"]}"\n'
            f'[web]\nlisten = "{self.addresses["gateway"]}"\nallow_anonymous = true\n'
        )

    def config_path(self, node):
        return self.directory / node / "etc/pacsvault/node.toml"

    def prepare_host(self, name, roles):
        """Writes the local settings of a node, and returns the options of its enrollment."""
        home = self.directory / name
        home.mkdir()
        options = f"--root {name} --name {name} --address 127.0.0.1 --settings {name}/settings.toml"
        text = NODE_SETTINGS.format(roles=roles, address=self.addresses[name], ops_address=self.addresses[f"{name}-ops"])
        if "storage" in roles:
            (home / "volume").mkdir()
            options += f" --disk {name}/volume"
            text += VOLUME_SETTINGS
        if "object-store" in roles:
            text += OBJECT_STORE_SETTINGS.format(endpoint=self.addresses["proxy"], bucket=name, prefix=PREFIX)
            text += self.object_store_settings
            (home / "access-key-id").write_text(ACCESS_KEY_ID)
            (home / "secret-access-key").write_text(SECRET_ACCESS_KEY)
        (home / "settings.toml").write_text(text)
        return options

    def enroll(self, name, site, roles):
        holder = {"storage": f"node@{site}", "object-store": f"node@{site} --without-keys", "voter": f"witness@{site}"}[roles[0]]
        [issued] = self.cli(f"cluster host token {holder} --config admin/config.toml")
        self.cli(f"cluster host join {issued['token']} {self.prepare_host(name, roles)}")
        self.start(name)

    def add_node(self, name, site, roles):
        """Starts another node and waits until it is up. An object store node gets a new bucket with the node's name."""
        self.assign_ports(name, f"{name}-ops")
        if "object-store" in roles:
            self.s3.create_bucket(Bucket=name)
        self.nodes.append(name)
        self.enroll(name, site, roles)
        self.wait_until(f"node {name} is up", lambda: name in self.nodes_up())
        if roles == ["voter"]:
            self.witnesses.append(name)
        else:
            self.wait_until(f"the volume of node {name} is up", lambda: name in self.volumes_up())

    def spawn(self, name, command, variables=None):
        environment = self.environment | (variables or {})
        # The kernel stops the process even if this script is killed.
        command = ["setpriv", "--pdeathsig", "KILL", *command]
        with (self.directory / f"{name}.log").open("a") as log:
            self.processes[name] = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=log, stderr=log)

    def start(self, *nodes):
        for name in nodes:
            self.spawn(name, [self.binaries / "pacsvault-node", "--config", self.config_path(name)])

    def start_gateway(self):
        self.spawn("gateway", [self.binaries / "pacsvault-gateway", "--config", self.directory / "gateway.toml"])
        self.wait_until("the gateway is ready", lambda: http_get(self.addresses["gateway-ops"], "/readyz")[0] == 200)

    def kill(self, *names):
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.wait()

    def run(self, arguments):
        command = [self.binaries / "pacsvault", *shlex.split(arguments), "--json"]
        options = {"capture_output": True, "text": True, "timeout": self.command_timeout_s}
        return subprocess.run(command, cwd=self.directory, env=self.environment, **options)

    def cli(self, arguments):
        """Runs a command that must succeed, and returns its lines of JSON."""
        result = self.run(arguments)
        assert result.returncode == 0, f"pacsvault {arguments}\n{result.stdout[-2000:]}{result.stderr}"
        return [json.loads(line) for line in result.stdout.splitlines()]

    def assert_fails(self, arguments, *reasons):
        """Runs a command that must fail with one of `reasons`."""
        result = self.run(arguments)
        output = result.stdout + result.stderr
        assert result.returncode != 0 and any(reason in output for reason in reasons), f"pacsvault {arguments}\n{output}"

    def report(self, arguments):
        """Returns the report of a command that also fails if the cluster is unhealthy. It is empty without a leader."""
        return json.loads(self.run(arguments).stdout.partition("\n")[0] or "{}")

    def wait_until(self, description, condition):
        started_at = time.monotonic()
        while not condition():
            for name, process in self.processes.items():
                assert process.poll() is None, f"{name} exited"
            assert time.monotonic() - started_at < TIMEOUT_S, f"timed out waiting until {description}"
            time.sleep(0.5)

    def volumes_up(self):
        """Returns the IDs of the volumes that are up, by node."""
        volumes = self.report("storage repair status").get("volumes", [])
        return {volume["node"]: volume["id"] for volume in volumes if volume["state"] == "up"}

    def nodes_up(self):
        """Returns the Raft role of each node that is up, by name."""
        nodes = self.report("status").get("nodes", [])
        return {node["name"]: node["role"] for node in nodes if node["state"] == node["layout_state"] == "up"}

    def wait_until_up(self):
        def is_up():
            nodes = self.nodes_up()
            voter_count = sum(role in ("voter", "leader") for role in nodes.values())
            return len(nodes) == len(self.volumes_up()) + len(self.witnesses) == len(self.nodes) and voter_count == 3

        self.wait_until("all nodes and volumes are up", is_up)

    def store_unpacked(self, study):
        self.cli(f"study put {study.directory} --config client.toml --strict --no-pack")

    def pack(self, study):
        self.cli(f"storage pack run {study.uid} --timeout {TIMEOUT_S}s")

    def store(self, study):
        """Stores a study as packs. The client packs only large studies itself."""
        self.cli(f"study put {study.directory} --config client.toml --strict")
        self.pack(study)

    def stripe_sites(self, study):
        """Returns the sorted sites of the shards of each stripe of the study's pack, or of its first instance."""
        [record] = self.cli(f"object stat {first_key(study)}")
        return [sorted(shard["site"] for shard in stripe["shards"]) for stripe in record["stripes"]]

    def wait_until_stored_in(self, study, sites):
        def has_moved():
            return all(set(stripe) == set(sites) for stripe in self.stripe_sites(study))

        self.wait_until(f"study {study.uid} is stored in {sites}", has_moved)

    def shard_count_on_disks(self):
        lines = [line for node in DISK_NODES for line in http_get(self.addresses[f"{node}-ops"], "/metrics")[1].splitlines()]
        return sum(float(line.split()[-1]) for line in lines if re.match(r"pacsvault_volume_shards\b", line))

    def objects(self, bucket, directory="shards/"):
        """Returns the size of each object, by name."""
        pages = self.s3.get_paginator("list_objects_v2").paginate(Bucket=bucket, Prefix=f"{PREFIX}/{directory}")
        return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", [])}

    def print_diagnostics(self):
        for log in sorted(self.directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")
        for command in ["health", "storage repair status"]:
            print(f"--- {command}\n{self.run(command).stdout}")
        print(f"The cluster's files are in {self.directory}", flush=True)


def first_key(study):
    return f"{study.uid}/{study.uid}.1/{next(iter(study.data_sets))}"


def add_arguments(parser):
    def path(text):
        return Path(text).absolute()

    parser.add_argument("--binaries", type=path, required=True, help="contains the product binaries")
    parser.add_argument("--directory", type=path, required=True, help="where to create the temporary files")
    parser.add_argument("--base-port", type=int, default=9300, help=f"the first of {PORT_COUNT} free ports")


@contextlib.contextmanager
def running_cluster(options, buckets, node_settings="", object_store_settings="", site_c_roles=()):
    """Yields an initialized cluster. Its files are kept after a failure."""
    options.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="object-storage-", dir=options.directory))
    cluster = Cluster(options, directory, buckets, node_settings, object_store_settings, site_c_roles)
    try:
        cluster.initialize()
        yield cluster
    except Exception:
        cluster.print_diagnostics()
        raise
    finally:
        cluster.kill(*cluster.processes)
        cluster.proxy.shutdown()
        cluster.proxy.server_close()
    shutil.rmtree(directory)
