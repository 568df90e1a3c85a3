"""The rig's paths and addresses, and access to its network."""

import ctypes
import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[3]
SCRIPT = REPOSITORY / "tests/kubernetes/rig"
DIRECTORY = Path(os.environ.get("RIG", "/var/tmp/k8s-rig"))
TOOLS = Path(os.environ.get("RIG_TOOLS", DIRECTORY / "tools"))
STATE = DIRECTORY / "state"
WORKSTATION_ADDRESS = "10.0.1.1"
CLONE_NEWNET = 0x40000000


def machine_address(machine):
    zone_number = ord(machine[0]) - ord("a") + 1
    return f"10.{zone_number}.{machine[1]}.2"


def run(*arguments):
    return subprocess.run([SCRIPT, *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


def is_running():
    return subprocess.run([SCRIPT, "run", "true"], capture_output=True).returncode == 0


@contextmanager
def workstation_network():
    """Moves the calling thread, and the threads and processes that it starts, into the workstation's network."""
    router_pid = (STATE / "router/pid").read_text().strip()
    with open("/proc/thread-self/ns/net") as host, open(f"/proc/{router_pid}/ns/net") as router:
        _enter_network(router)
        try:
            yield
        finally:
            _enter_network(host)


def _enter_network(namespace):
    if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace.name}")
