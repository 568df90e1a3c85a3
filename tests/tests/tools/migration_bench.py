"""Measures the throughput and the peak memory of `pacsvault exchange migrate in` at several archive sizes.

Run it with `cargo xtask bench migration`. docs/evaluation/benchmarks.md has the latest results.
"""

import argparse
import contextlib
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from pack_bench import Cluster
from synthetic_archive import AE_TITLE, SyntheticArchive

SAMPLE_INTERVAL_S = 0.02
MIB = 1 << 20
ALLOCATOR_SETTINGS = {name: value for name, value in os.environ.items() if name.startswith("MIMALLOC_")}


def run_measured(command, environment):
    """Returns the CPU time of a command in seconds, and its peak resident memory in bytes.

    The memory is the kernel's high-water mark in /proc. The value from `wait4` would also cover the copy of this
    process that exists before `exec`.
    """
    peak_bytes = 0
    with subprocess.Popen(command, env=environment, stdout=sys.stderr) as process:
        while True:
            if match := re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text()):
                peak_bytes = max(peak_bytes, int(match[1]) * 1024)
            pid, status, usage = os.wait4(process.pid, os.WNOHANG)
            if pid:
                break
            time.sleep(SAMPLE_INTERVAL_S)
    if status != 0:
        raise RuntimeError(f"the migration failed with exit code {os.waitstatus_to_exitcode(status)}")
    return usage.ru_utime + usage.ru_stime, peak_bytes


def source_cpu_time_s():
    """The source runs in all threads except the calling one, which samples the memory."""
    return time.process_time() - time.thread_time()


def check_complete(cluster, archive):
    """Compares the cluster with the source, without relying on the report."""
    rows = map(json.loads, cluster.run("ls", "--json").splitlines())
    counts = {row["study"]: row["objects"] for row in rows}
    if counts != dict.fromkeys(archive.studies, archive.instances_per_study):
        raise RuntimeError(f"the cluster has only {sum(counts.values())} instances in {len(counts)} studies")


def measure(options, size):
    study_count = math.ceil(size / options.instances_per_study)
    instance_count = study_count * options.instances_per_study
    receiver_port = options.base_port - 1
    with contextlib.ExitStack() as cleanup:
        home = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory)))
        archive = cleanup.enter_context(SyntheticArchive(study_count, options.instances_per_study, receiver_port))
        threading.Thread(target=archive.serve_forever, daemon=True).start()
        cleanup.callback(archive.shutdown)
        cluster = Cluster(options.binaries, home, options.base_port)
        cleanup.callback(cluster.stop)
        cluster.start()

        state_dir = home / "migration"
        command = [cluster.binary, "--config", cluster.info["gateway_client_config"], "exchange", "migrate", "in"]
        command += [f"{AE_TITLE}@127.0.0.1:{archive.server_address[1]}", "--listen", f"127.0.0.1:{receiver_port}"]
        command += ["--state-dir", state_dir, "--expected-studies", str(study_count)]
        started_at = time.monotonic()
        initial_cpu_s = source_cpu_time_s()
        cpu_s, peak_bytes = run_measured(command, cluster.environment | ALLOCATOR_SETTINGS)
        duration_s = time.monotonic() - started_at
        source_cpu_s = source_cpu_time_s() - initial_cpu_s

        check_complete(cluster, archive)
        state_bytes = sum(path.stat().st_size for path in state_dir.rglob("*") if path.is_file())
        return {
            "Instances": f"{instance_count:,}",
            "Studies": f"{study_count:,}",
            "Duration": f"{duration_s:.1f} s",
            "Instances per second": f"{instance_count / duration_s:,.0f}",
            "Peak memory": f"{peak_bytes / MIB:.0f} MiB",
            "State and report": f"{state_bytes / MIB:.1f} MiB",
            "CPU time of the migration": f"{cpu_s:.1f} s",
            "CPU time of the source": f"{source_cpu_s:.1f} s",
        }


def main():
    def path(text):
        return Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=[20_000, 100_000], help="the numbers of instances")
    parser.add_argument("--instances-per-study", type=int, default=40, help="fewer than 32 are not stored as a pack")
    parser.add_argument("--binaries", type=path, required=True, help="contains the product binaries")
    parser.add_argument("--directory", type=path, required=True, help="where to create the temporary files")
    parser.add_argument("--base-port", type=int, default=12112, help="the cluster's first port; the migration listens one below it")
    options = parser.parse_args()
    options.directory.mkdir(parents=True, exist_ok=True)
    results = []
    for size in options.sizes:
        results.append(measure(options, size))
        print(results[-1], file=sys.stderr)
    print(f"Allocator settings: {ALLOCATOR_SETTINGS or 'default'}\n")
    print("|", " | ".join(results[0]), "|")
    print("|---:" * len(results[0]) + "|")
    for result in results:
        print("|", " | ".join(result.values()), "|")


if __name__ == "__main__":
    main()
