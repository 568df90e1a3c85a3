"""Installs the chart with a values file, as docs/operations/kubernetes/topologies.md describes."""

from .rig import WORKSTATION_ADDRESS
from .waiting import wait_until

# Longer than the five minutes for which a node reports a failed request to its bucket.
HEALTH_TIMEOUT_S = 420


def write_values(env, topology_values):
    common_values = env.block("common-values", {"registry.example.org": "localhost", "192.0.2.10": WORKSTATION_ADDRESS})
    (env.work_dir / "values.yaml").write_text(common_values + topology_values)


def install_with_values(env, topology_values):
    write_values(env, topology_values)
    env.run_block("install-with-values")
    env.run_block("backup-keys")


def wait_for_health(env):
    """Waits until Kubernetes and all of pacsvault's own health checks report no problem."""
    env.wait_until_healthy()
    wait_until("the health is OK", lambda: env.run_block("status", check=False).returncode == 0, HEALTH_TIMEOUT_S)
