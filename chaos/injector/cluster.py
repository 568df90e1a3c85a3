"""Builds a cluster with the commands of the production guide and of the guide to object storage.

Site a consists of the nodes a1 and a2 and of gateway-a, and so on.
"""

import dataclasses
import json
import os
import secrets
import shlex
import subprocess
from concurrent.futures import ThreadPoolExecutor

from .disk import SIZE_BYTES, Disk
from .host import Clock, Host, http_get
from .system import EXIT_WITH_PARENT, Failure, wait_until

NODE_PORT = 7400
COMMAND_TIMEOUT_S = 900

GATEWAY_LISTENERS = """
[hl7]
listen = "{address}:2575"
[s3]
listen = "{address}:9000"
"""
OBJECT_STORE_SETTINGS = """\
roles = {roles}
[object_store]
endpoint = "http://{provider}"
bucket = "archive"
capacity = "100GB"
"""


@dataclasses.dataclass
class Topology:
    """Each letter names a site."""

    storage_sites: str
    witness_sites: str = ""
    bucket_sites: str = ""
    commands: tuple = ()
    nodes_per_site: int = 2
    has_gateways: bool = True

    @property
    def sites(self):
        return self.storage_sites + self.witness_sites + self.bucket_sites


TOPOLOGIES = {
    "three-sites": Topology("abc"),
    "two-sites-witness": Topology("ab", witness_sites="c"),
    "two-sites-cloud": Topology(
        "ab",
        bucket_sites="c",
        commands=(
            "storage profile set 'hybrid=2+1:1 site' --media hybrid",
            "storage profile set 'standard=2+2:1 site' --pack-profile hybrid --default",
        ),
    ),
    "cold-tier": Topology(
        "abc",
        bucket_sites="de",
        commands=(
            "storage profile set 'cloud-archive=1+1:1 site' --media object-store",
            "storage tier enable --after 1m --profile cloud-archive --yes",
        ),
    ),
}


class Cluster:
    """`prepare_host` is called with each node and gateway before its first start."""

    def __init__(self, binaries, directory, network, topology, has_loop_devices=False, prepare_host=lambda _: None):
        self.binaries = binaries
        self.directory = directory
        self.network = network
        self.topology = topology
        self.has_loop_devices = has_loop_devices
        self.prepare_host = prepare_host
        self.hosts = {}
        self.clock = None
        self.environment = {"HOME": str(directory), "PATH": os.environ["PATH"]}
        self.pki = directory / ".config/pacsvault/pki"
        self.bundle = self.pki.with_name("keys.bundle")
        self.shares = shlex.join(str(self.pki.with_name("shares") / f"share-{number}.txt") for number in [1, 3, 5])
        self.web_token_file = directory / "web-token"

    def fake_clocks(self, offset):
        """Gives the commands, and each host that is created from now on, a clock that can be set."""
        self.directory.mkdir(exist_ok=True)
        self.clock = Clock(self.directory / "clock", self.environment, offset)

    def select(self, *roles, site=None):
        """Returns the hosts that have one of `roles`, or any role."""
        hosts = [host for host in list(self.hosts.values()) if site in (None, host.site)]
        return [host for host in hosts if not roles or host.role in roles]

    def members(self):
        return self.select("node", "witness", "object-store")

    def endpoints(self, site=None):
        return [f"{host.address}:{NODE_PORT}" for host in self.select("node", site=site)]

    def command(self, line, site=None):
        """With `site`, the command is subject to the network faults of that site."""
        command = [str(self.binaries / "pacsvault"), *shlex.split(line), "--json"]
        if not site:
            return command
        return [*self.hosts[f"gateway-{site}"].prefix, *command, "--site", site, "--endpoints", ",".join(self.endpoints(site))]

    def cli(self, line, site=None, check=True):
        """Runs `pacsvault` as the administrator, and returns its lines of JSON."""
        return self.execute(self.command(line, site), check)

    def execute(self, command, check=True):
        options = {"cwd": self.directory, "env": self.environment, "timeout": COMMAND_TIMEOUT_S}
        result = subprocess.run([*EXIT_WITH_PARENT, *command], capture_output=True, text=True, **options)
        if check and result.returncode != 0:
            raise Failure(f"`{shlex.join(map(str, command))}` failed: {result.stdout[-500:]}{result.stderr[-2000:]}")
        return [json.loads(line) for line in result.stdout.splitlines() if line.startswith("{")]

    def report(self, line):
        """Returns the output of a command that also fails if the cluster is unhealthy. It is empty without a leader."""
        return next(iter(self.cli(line, check=False)), {})

    def leader(self):
        return wait_until("a leader", lambda: self.hosts.get(self.report("storage repair status").get("leader")))

    def create(self):
        self.directory.mkdir(exist_ok=True)
        self.web_token_file.touch(mode=0o600)
        self.web_token_file.write_text(secrets.token_hex())
        topology = self.topology
        nodes = [f"{site}{number + 1}" for site in topology.storage_sites for number in range(topology.nodes_per_site)]
        self._create_first_node(nodes[0])
        for name in nodes[1:]:
            self.join(name, name[0], "node")
        for site in topology.witness_sites:
            self.join(f"{site}1", site, "witness")
        for site in topology.bucket_sites:
            self._add_bucket(site)
        wait_until("the nodes", self.is_up)
        for line in topology.commands:
            self.cli(line)
        for site in topology.storage_sites if topology.has_gateways else "":
            self.join(f"gateway-{site}", site, "gateway")
        wait_until("the gateways", self.is_up)

    def is_up(self):
        """Returns whether every node is up with usable volumes, and every gateway can store and read."""
        status = self.report("status")
        nodes = {node["name"] for node in status.get("nodes", []) if node["state"] == node["layout_state"] == "up"}
        volumes = (status.get("health") or {}).get("volumes", [])
        serving = [volume["node"] for volume in volumes if volume["state"] == "up"]
        return (
            all(host.name in nodes for host in self.members())
            and all(serving.count(host.name) >= max(1, len(host.volume_dirs)) for host in self.select("node", "object-store"))
            and all(host.is_ready() for host in self.select("gateway"))
        )

    def join(self, name, site, role):
        host = self.new_host(name, site, role)
        self.enroll(host)
        self.add(host)

    def new_host(self, name, site, role):
        host = Host(self, name, site, role)
        for path in [] if role == "gateway" else [host.data_dir, *host.volume_dirs]:
            path.mkdir(parents=True)
            if self.has_loop_devices:
                host.disks[path] = Disk(path)
        return host

    def enroll(self, host):
        [issued] = self.cli(f"cluster host token {host.role}@{host.site}")
        self._set_up(host, f"cluster host join {issued['token']}")

    def enroll_client(self, holder, options=""):
        """Enrolls a holder such as `backup/main`, whose files are then in `backup-main`. Returns the option that selects them."""
        [issued] = self.cli(f"cluster host token {holder} {options}")
        directory = self.directory / holder.replace("/", "-")
        self.cli(f"cluster host join {issued['token']} --out '{directory}'")
        return f"--config '{directory}/config.toml'"

    def add(self, host):
        # The operations port must be reachable from the router.
        host.config_path.write_text(host.config_path.read_text().replace('"127.0.0.1:', f'"{host.address}:'))
        if host.role == "gateway":
            host.append_config(GATEWAY_LISTENERS.format(address=host.address))
            (host.keys_dir / "web-token").write_text(self.web_token_file.read_text())
        elif host.role == "node" and not host.disks:
            # The volume would otherwise reserve a tenth of the file system that it shares.
            host.append_config(f'capacity = "{SIZE_BYTES}"')
        self.prepare_host(host)
        host.start()
        self.hosts[host.name] = host

    def _set_up(self, host, line):
        options = ["--root", host.root, "--name", host.name, "--address", host.address]
        for path in host.volume_dirs:
            options += ["--disk", path]
        self.execute([*host.prefix, *self.command(line), *options])

    def _create_first_node(self, name):
        host = self.new_host(name, name[0], "node")
        sites = self.topology.storage_sites
        line = f"cluster create --site {host.site} --sites {','.join(str(self.topology.nodes_per_site) for _ in sites)}"
        if len(sites) == 2:
            line += " --witness"
        with ThreadPoolExecutor() as executor:
            creation = executor.submit(self._set_up, host, line)
            wait_until("the first configuration file", lambda: host.config_path.exists() or creation.done())
            if not creation.done():
                self.add(host)
            creation.result()

    def _add_bucket(self, site):
        provider = Host(self, f"minio-{site}", site, "provider")
        address = f"{provider.address}:9000"
        secret = secrets.token_hex(16)
        (provider.root / "archive").mkdir()
        provider.command = ["minio", "server", provider.root, "--address", address]
        provider.environment |= {"MINIO_ROOT_USER": "account", "MINIO_ROOT_PASSWORD": secret}
        provider.environment |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
        provider.start()
        self.hosts[provider.name] = provider
        wait_until("MinIO", lambda: http_get(address, "/minio/health/cluster")[0] == 200)

        host = self.new_host(f"{site}1", site, "object-store")
        roles = ["object-store", "voter"] if len(self.topology.storage_sites) == 2 else ["object-store"]
        settings = host.root / "settings.toml"
        settings.write_text(OBJECT_STORE_SETTINGS.format(roles=roles, provider=address))
        [issued] = self.cli(f"cluster host token node@{site} --without-keys")
        self._set_up(host, f"cluster host join {issued['token']} --settings '{settings}'")
        host.environment |= {"AWS_ACCESS_KEY_ID": "account", "AWS_SECRET_ACCESS_KEY": secret}
        self.add(host)
