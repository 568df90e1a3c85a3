"""Adapts the cluster of the fault injector (chaos/injector) to tests that have their own clients."""

import contextlib
import ipaddress
import itertools
import os
import shutil
import sys
import tempfile
from pathlib import Path

from injector.cluster import TOPOLOGIES, Cluster
from injector.faults import killed
from injector.network import Network
from injector.system import TIMEOUT_S, enter_namespaces, run, wait_until

TOPOLOGY = TOPOLOGIES["three-sites"]
SITES = TOPOLOGY.sites
DICOM_PORT = 11112
# HTTP clients may use any of these source addresses.
CLIENT_SUBNET = ipaddress.ip_network("10.40.0.0/16")
MANUAL_PACKING = '[packing]\nidle_after = "24h"\nmax_wait = "24h"\n'
SITE_CACHE = '[site_cache]\nsize = "8GiB"\n'


def peer_config(ae_title, settings=""):
    return f"""[peers.{ae_title}]
source_addresses = ["127.0.0.1", "{Network.client_address}"]
allow = ["store", "commit", "query", "retrieve"]
{settings}
"""


def data_set_of(file):
    """Returns a DICOM file without its file meta information, which every receiver rewrites."""
    return file[144 + int.from_bytes(file[140:144], "little") :]


def split_multipart(body, length):
    """Yields the content of each part in the first `length` bytes of a multipart body."""
    start = body.index(b"--")
    delimiter = b"\r\n" + body[start : body.index(b"\r\n", start)]
    while True:
        start = body.index(b"\r\n\r\n", start, length) + 4
        end = body.index(delimiter, start, length)
        yield body[start:end]
        start = end + len(delimiter)
        if body.startswith(b"--", start, length):
            return


def metric(hosts, prefix, label=""):
    """Returns the sum of the samples that start with `prefix` and contain `label`. There must be at least one."""
    lines = [line for host in hosts for line in host.get("/metrics")[1].splitlines()]
    samples = [line for line in lines if line.startswith(prefix) and label in line]
    assert samples, f"no host exports {prefix}"
    return sum(float(sample.split()[-1]) for sample in samples)


class UniformNetwork(Network):
    """A network with the same latency between all sites. Create it first, because it restarts the program in new namespaces."""

    def __init__(self):
        if not enter_namespaces():
            sys.exit("error: cannot create network namespaces; run this as root")
        super().__init__()
        run(f"ip route add local {CLIENT_SUBNET} dev lo")
        self.delays = contextlib.ExitStack()

    def set_round_trip(self, round_trip_ms, mbit_per_s=None):
        self.delays.close()
        if round_trip_ms:
            for link in itertools.permutations(SITES, 2):
                self.delays.enter_context(self.slow(*link, round_trip_ms / 2, mbit_per_s))


class Testbed(Cluster):
    """A context manager for a cluster in a new directory under `tmp_dir`."""

    def __init__(self, network, binaries, tmp_dir, topology=TOPOLOGY):
        os.makedirs(tmp_dir, exist_ok=True)
        directory = Path(tempfile.mkdtemp(prefix="testbed-", dir=tmp_dir), "cluster")
        super().__init__(Path(binaries).absolute(), directory.absolute(), network, topology)

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        for host in self.select():
            host.stop()
            if error_type:
                print(f"--- {host.name}", *host.log_path.read_text().splitlines()[-15:], sep="\n")
        if "PACSVAULT_KEEP" in os.environ:
            print(f"Keeping {self.directory}")
        else:
            shutil.rmtree(self.directory.parent)

    def start(self, settings, node_config=lambda _site: "", recovery_window=None):
        """`settings` is the cluster configuration. `node_config` returns additional tables for the nodes of a site."""

        def prepare_host(host):
            if host.role == "node":
                host.set_recovery_window(recovery_window)
                host.append_config(node_config(host.site))

        self.prepare_host = prepare_host
        self.create()
        (self.directory / "cluster.toml").write_text(settings)
        with self.gateways_stopped():
            self.cli("cluster config apply cluster.toml --yes")
            self.cli("access grant web/token reader")
            self.cli("access grant operator/admin reader writer reconciler curator auditor --all-tenants --unattended")

    def web_headers(self):
        return {"Authorization": f"Bearer {self.web_token_file.read_text()}"}

    def gateway(self, site):
        return self.hosts[f"gateway-{site}"]

    @contextlib.contextmanager
    def gateways_stopped(self):
        with killed(self.select("gateway")):
            yield
        wait_until("the gateways", self.is_up)

    def wait_until_cached(self, study_uid, site):
        """Waits until the site has cached a study automatically."""
        self.cli(f"storage cache warm {study_uid} --in-site {site} --check --wait --timeout {TIMEOUT_S}s")
