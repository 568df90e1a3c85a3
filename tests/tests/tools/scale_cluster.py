"""The three-node cluster of scale_bench.py, and the measurement of its processes."""

import collections
import contextlib
import itertools
import json
import os
import re
import select
import shutil
import signal
import subprocess
import time
from pathlib import Path

from injector.cluster import Cluster, Topology
from injector.host import Host
from injector.network import Loopback
from injector.system import Failure, wait_until
from testbed import Testbed, metric

TASK_TIMEOUT_S = 4 * 3600
# The cluster has settled when it stays below this CPU usage, and its log below this rate, for some seconds in a row.
QUIET_CORES = 0.1
QUIET_ENTRIES_PER_S = 2
QUIET_S = 5
SETTLE_TIMEOUT_S = 300


def proc_value(pid, file, name):
    return int(re.search(rf"^{name}:\s*(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[1])


def counters(pid):
    # This is the clock of clock_getcpuclockid(3). /proc counts only in steps of 10 ms.
    return {
        "cpu_ms": time.clock_gettime(~pid << 3 | 2) * 1000,
        "read_kb": proc_value(pid, "io", "rchar") / 1000,
        "written_kb": proc_value(pid, "io", "write_bytes") / 1000,
    }


@contextlib.contextmanager
def usage_of(pids):
    """Yields a dictionary that receives the total usage of the processes that `pids` returns. They must not exit."""
    before = {pid: counters(pid) for pid in pids()}
    started_at = time.perf_counter()
    usage = collections.Counter()
    yield usage
    usage["latency_ms"] = (time.perf_counter() - started_at) * 1000
    assert set(before) <= set(pids()), "a process has exited during the measurement"
    for pid in pids():
        usage.update(counters(pid))
        usage.subtract(before.get(pid))


def allocated_bytes(paths):
    total = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


class ScaleCluster(Testbed):
    """One node in each site, on the addresses 127.0.`subnet`.N. Its directory outlives the context."""

    def __init__(self, binaries, directory, subnet):
        network = Loopback()
        network.prefix = f"127.0.{subnet}"
        Cluster.__init__(self, binaries, directory, network, Topology("abc", nodes_per_site=1, has_gateways=False))
        self.node_peak_mib = 0

    def __exit__(self, *_):
        for host in reversed(self.select()):
            host.stop(signal.SIGTERM)

    def create(self):
        super().create()
        self.cli("access grant operator/admin reader writer reconciler curator auditor --all-tenants --unattended")
        self.enroll_client("application/bench", "--tenants main")
        self.enroll_client("backup/bench")
        self.cli("access grant gateway/bench reader writer")
        self.cli("access grant backup/bench backup --all-tenants")
        (self.directory / "password").write_text("benchmark")

    def remove_sender_quota(self):
        """On a small disk, the default allows only a million objects a day."""
        command = [argument for argument in self.command("access policy show") if argument != "--json"]
        policy = subprocess.check_output(command, cwd=self.directory, env=self.environment, text=True)
        (self.directory / "policy.toml").write_text(policy + '[[tenants]]\nname = "main"\nmax_sender_size_per_day = "0"\n')
        self.cli("access policy apply policy.toml --yes")

    def create_with_keys_of(self, other):
        """Creates an empty cluster as in the runbook for disaster recovery."""
        (self.pki.parent / "shares").mkdir(parents=True)
        shutil.copy(other.bundle, self.bundle)
        self.cli(f"security key restore '{self.bundle}' --out '{self.pki}' {other.shares}")
        super().create()
        self.cli("access grant operator/admin reader --all-tenants")

    def resume(self):
        numbers = []
        for path in self.directory.glob("*/etc/pacsvault/*.toml"):
            name = path.parents[2].name
            numbers.append(int(re.search(r'ops_listen = "[\d.]+\.(\d+):', path.read_text())[1]))
            self.network.numbers = iter(numbers[-1:])
            self.hosts[name] = Host(self, name, name.removeprefix("gateway-")[0], path.stem)
        self.network.numbers = itertools.count(max(numbers) + 1)
        for host in self.select():
            host.start()
        wait_until("the cluster", self.is_up, SETTLE_TIMEOUT_S)

    def restart_with_recovery_window(self, window):
        leader = self.leader()
        for host in self.select("node"):
            host.stop(signal.SIGTERM)
            host.set_recovery_window(window)
            host.start()
            wait_until("the cluster", self.is_up, SETTLE_TIMEOUT_S)
        if self.leader() != leader:
            self.cli(f"cluster transfer-leader {leader.name}")

    def acting_as(self, role):
        return f"--config '{self.directory}/{role.replace('gateway', 'application')}-bench/config.toml'"

    def repository_options(self):
        return f"--repo '{self.directory}/backup' --password-file '{self.directory}/password'"

    def pids(self, *roles):
        return [host.process.pid for host in self.select(*roles)]

    def log_index(self):
        return metric([self.hosts["a1"]], "pacsvault_raft_last_log_index")

    def take_peaks(self):
        """Returns the highest resident memory of a process of each role since the previous call."""
        peaks = collections.Counter()
        for host in self.select():
            peaks |= {f"{host.role}_mib": proc_value(host.process.pid, "status", "VmHWM") / 1024}
            Path(f"/proc/{host.process.pid}/clear_refs").write_text("5")
        self.node_peak_mib = max(self.node_peak_mib, peaks["node_mib"])
        return peaks

    @contextlib.contextmanager
    def usage(self):
        self.take_peaks()
        with usage_of(self.pids) as usage:
            yield usage
        usage.update(self.take_peaks())

    def settle(self, timeout_s=SETTLE_TIMEOUT_S):
        """Waits for background work, and returns whether it has ended."""
        quiet_s = 0
        for _ in range(timeout_s):
            index = self.log_index()
            with usage_of(self.pids) as usage:
                time.sleep(1)
            is_quiet = usage["cpu_ms"] < QUIET_CORES * 1000 and self.log_index() - index <= QUIET_ENTRIES_PER_S
            quiet_s = quiet_s + 1 if is_quiet else 0
            if quiet_s == QUIET_S:
                return True
        return False

    def run(self, line, exit_codes=(0,), limit_s=None):
        """Returns the usage of a command and the last line of its output. After `limit_s`, it stops the command."""
        output = self.directory / "command.out"
        errors = self.directory / "command.log"
        # A direct child would inherit the peak memory of this process, which adopts the orphan because it has PID 1.
        shell = ["sh", "-c", f'"$@" > {output.name} 2> {errors.name} & echo $!', "sh", *self.command(line)]
        pid = int(subprocess.check_output(shell, cwd=self.directory, env=self.environment))
        with open(os.pidfd_open(pid), "rb", buffering=0) as process:
            has_exited = select.select([process], [], [], limit_s or TASK_TIMEOUT_S)[0]
        if not has_exited:
            os.kill(pid, signal.SIGKILL)
        _, status, usage = os.wait4(pid, 0)
        client = {"client_cpu_ms": (usage.ru_utime + usage.ru_stime) * 1000, "client_mib": usage.ru_maxrss / 1024}
        if limit_s and not has_exited:
            return client | {"stopped_after_s": limit_s}, None
        last_line = output.read_text().rstrip().rpartition("\n")[2]
        if os.waitstatus_to_exitcode(status) not in exit_codes:
            raise Failure(f"`pacsvault {line}` failed: {last_line[-2000:]}{errors.read_text()[-2000:]}")
        return client, json.loads(last_line or "{}")

    def measure(self, line, **options):
        with self.usage() as usage:
            usage.update(self.run(line, **options)[0])
        return usage

    def import_files(self, directory, jobs):
        with self.usage() as usage:
            client, output = self.run(f"study put '{directory}' --jobs {jobs} {self.acting_as('gateway')}")
        summary = output["summary"]
        assert summary["files"] == len(os.listdir(directory)), summary
        return {**usage, **client, "already_stored": summary["already_stored"]}

    def back_up(self):
        if not (self.directory / "backup").exists():
            self.cli(f"backup init {self.repository_options()}")
        return self.measure(f"backup run {self.repository_options()} {self.acting_as('backup')}")

    def content(self):
        """Returns the number of objects and their size."""
        rows = self.cli("storage quota list")
        return sum(row["objects"] for row in rows), sum(row["content_bytes"] for row in rows)

    def replace_node(self, limit_s=None):
        """Destroys the node of site c, and rebuilds its shards on a new one."""
        (host,) = self.select("node", site="c")
        self.take_peaks()
        host.stop()
        del self.hosts[host.name]
        shutil.rmtree(host.root)
        with self.usage() as usage:
            self._join_replacement(host.name)
            usage.update(self.rebuild(host.name, limit_s))
        return usage

    def rebuild(self, name, limit_s=None):
        """Removes a lost node. After `limit_s`, repair is paused."""
        lost_bytes = self.lost_bytes(name)
        started_at = time.monotonic()
        self.cli("storage repair resume")
        usage, _ = self.run(f"node remove {name} --lost --yes --wait", limit_s=limit_s)
        seconds = time.monotonic() - started_at
        rebuilt_bytes = lost_bytes
        if "stopped_after_s" in usage:
            rebuilt_bytes -= self.lost_bytes(name)
            self.cli("storage repair pause")
        return {**usage, "lost_mb": lost_bytes / 1e6, "shard_mb_per_s": rebuilt_bytes / 1e6 / seconds}

    def lost_bytes(self, name):
        return self.report(f"node drain {name} --dry-run")["bytes_to_move"]

    def lost_nodes(self):
        return [node["name"] for node in self.report("status")["nodes"] if node["name"] not in self.hosts]

    def finish_replacement(self):
        for name in self.lost_nodes():
            self._join_replacement(name)
            self.rebuild(name)

    def _join_replacement(self, name):
        def is_down():
            return any(node["name"] == name and node["layout_state"] != "up" for node in self.report("status").get("nodes", []))

        # Repair would otherwise start before its measurement does.
        self.cli("storage repair pause")
        if not self.select("node", site="c"):
            self.join(f"c{int(name[1:]) + 1}", "c", "node")
        wait_until("the new node", lambda: self.is_up() and is_down(), TASK_TIMEOUT_S, 1)
