"""Builds two sites and a witness on four servers, loses a site, and moves to three sites while a modality sends.

usage: two_sites.py BIN_DIR TMP_DIR
"""

import itertools
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.cluster import Topology
from injector.faults import killed
from injector.system import wait_until
from testbed import DICOM_PORT, Testbed, UniformNetwork, data_set_of, peer_config

RUNBOOK = Path(__file__).resolve().parents[3] / "docs/runbooks/add-capacity.md"
SEEDS = itertools.count(1)


def add_gateway(testbed, node):
    """Enrolls a gateway on the host of `node`, and so with the same name and address."""
    host = testbed.new_host(f"gateway-{node.site}", node.site, "gateway")
    vars(host).update(name=node.name, address=node.address, prefix=node.prefix, root=node.root)
    host.config_path = host.command[-1] = node.config_path.with_name("gateway.toml")
    host.keys_dir = host.config_path.with_suffix("")
    testbed.enroll(host)
    host.name = f"gateway-{node.site}"
    testbed.add(host)


def send(testbed, site):
    """Sends a new study without retries, and returns its UID and its directory."""
    seed = next(SEEDS)
    directory = testbed.directory / f"study-{seed}"
    testbed.cli(f"study generate {directory} --slices 3 --frames 0 --seed {seed}")
    subprocess.check_call(["storescu", "-aet", "CT1", testbed.gateway(site).address, str(DICOM_PORT), "+sd", directory])
    return f"2.25.{7_000_000_000_000 + seed}", directory


def verify(testbed, studies):
    contents = lambda directory: sorted(data_set_of(path.read_bytes()) for path in directory.rglob("*.dcm"))
    for uid, directory in studies:
        out = testbed.directory / f"retrieved-{next(SEEDS)}"
        testbed.cli(f"study get {uid} --out {out}")
        assert contents(out) == contents(directory), uid


def lose_site(testbed, site, other_site, studies):
    with killed(testbed.select(site=site)):
        studies.append(send(testbed, other_site))
        verify(testbed, studies)
    wait_until("the site", testbed.is_up)
    testbed.cli("health --wait --timeout 5m")


def move_to_three_sites(testbed):
    for name in ["c2", "c3"]:
        testbed.join(name, "c", "node")
    wait_until("the new nodes", testbed.is_up)
    [line] = [line for line in RUNBOOK.read_text().splitlines() if "pacsvault storage profile set" in line]
    testbed.cli(line.strip().removeprefix("pacsvault "))
    testbed.cli("node remove c1 --yes")
    testbed.hosts.pop("c1").stop()
    testbed.cli("cluster plan")
    testbed.cli("health --wait --timeout 5m")


def main(testbed):
    testbed.start(peer_config("CT1"))
    for name in ["a2", "b2"]:
        add_gateway(testbed, testbed.hosts[name])
    wait_until("the gateways", testbed.is_up)
    # A new node becomes a voter after some seconds. Until then, site a can have the majority.
    testbed.cli("health --wait --timeout 5m")
    studies = [send(testbed, "a")]
    lose_site(testbed, "a", "b", studies)

    is_moved = threading.Event()

    def keep_sending():
        while not is_moved.wait(1):
            studies.append(send(testbed, "a"))

    with ThreadPoolExecutor() as pool:
        sender = pool.submit(keep_sending)
        try:
            move_to_three_sites(testbed)
        finally:
            is_moved.set()
    sender.result()
    studies.append(send(testbed, "a"))
    lose_site(testbed, "b", "a", studies)


if __name__ == "__main__":
    with Testbed(UniformNetwork(), *sys.argv[1:], Topology("ab", witness_sites="c", has_gateways=False)) as cluster:
        main(cluster)
