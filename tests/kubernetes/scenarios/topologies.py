"""The topologies in docs/operations/kubernetes/topologies.md, other than the default."""

import time

from harness import Topology, machine_address, scenario
from harness.installation import install_with_values, wait_for_health, write_values

SITES = ["a", "b", "c"]
# Long enough for pacsvault to mark the nodes as down, and for Kubernetes to mark their hosts as unreachable.
OUTAGE_S = 55


def survive_outage(env, zone):
    """Checks that images can be stored and retrieved without a zone, and that the cluster recovers afterward."""
    env.rig("cut", zone)
    time.sleep(OUTAGE_S)
    env.traffic.wait_for_stores()
    env.verify_images()
    env.rig("cut")
    wait_for_health(env)


def install_witness(env):
    """Installs two storage sites and a witness."""
    install_with_values(env, env.block("witness-values"))
    env.run_block("helm-test")


WITNESS = Topology(
    name="witness",
    clusters={"rig": ["a1", "a2", "a3", "b1", "b2", "b3", "w1"]},
    install=install_witness,
)


@scenario(WITNESS)
def witness_data_center_outage(env):
    """Cuts off one of the two data centers."""
    survive_outage(env, "zone-a")


@scenario(WITNESS)
def witness_outage(env):
    """Cuts off the witness."""
    survive_outage(env, "zone-w")


def install_cluster_per_site(env):
    """Installs one site in each of three Kubernetes clusters."""
    addresses = {f"10.{number}.0.11": machine_address(f"{site}1") for number, site in enumerate(SITES, start=1)}
    write_values(env, env.block("cluster-per-site-values", addresses))
    env.run_block("cluster-per-site-install")
    env.run_block("backup-keys")
    env.run_block("cluster-per-site-join")
    env.run_block("helm-test")
    for site in SITES:
        keys = env.get("secret", "pacsvault-keys", context=site)
        assert "recovery.key" not in keys["data"], f"site {site} still has the root key"


CLUSTER_PER_SITE = Topology(
    name="cluster-per-site",
    clusters={site: [f"{site}1", f"{site}2"] for site in SITES},
    install=install_cluster_per_site,
)


@scenario(CLUSTER_PER_SITE)
def cluster_per_site_outage(env):
    """Cuts off the site that generated the keys and initialized the cluster."""
    survive_outage(env, "zone-a")
