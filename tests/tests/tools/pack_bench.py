"""Compares packed and unpacked studies on a development cluster with three sites and the 4+2 code.

Run it with `cargo xtask bench packs`. docs/evaluation/benchmarks.md has the latest results.
"""

import argparse
import contextlib
import json
import os
import subprocess
import tempfile
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from real_images import write_study

TIMEOUT_S = 300


@dataclass
class Study:
    uid: str
    directory: Path
    count: int
    size_bytes: int


def wait_until(description, condition, interval_s=0.25):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out while waiting for {description}")
        time.sleep(interval_s)


def print_heading(title):
    print(f"\n{'## ' + title:62} {'Unpacked':>10} {'Packed':>10} {'Ratio':>7}", flush=True)


def print_row(name, before, after, decimals=2):
    print(f"{name:62} {before:10.{decimals}f} {after:10.{decimals}f} {after / before:7.2f}", flush=True)


class Cluster:
    """A `pacsvault dev` cluster. Automatic packing is paused."""

    def __init__(self, binaries, home, base_port):
        self.binary = binaries / "pacsvault"
        self.home = home
        self.base_port = base_port
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self.process = None
        self.info = None

    def start(self):
        command = [self.binary, "dev", "--empty", "--json", "--data-dir", self.home / "data", "--base-port", str(self.base_port)]
        log_path = self.home / "dev.log"
        with log_path.open("w") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=log)
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"cannot start the cluster: {log_path.read_text()}")
        self.info = json.loads(line)
        self.run("storage", "pack", "pause")

    def disable_recovery_window(self):
        """Restarts the cluster, so that the originals of a pack are freed immediately."""
        self.stop()
        for path in self.home.glob("data/hosts/*/etc/pacsvault/node.toml"):
            path.write_text('recovery_window = "0s"\n' + path.read_text())
        self.start()

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def run(self, *arguments, check=True):
        command = [self.binary, *arguments]
        result = subprocess.run(command, env=self.environment, cwd=self.home, capture_output=True, text=True)
        if check and result.returncode != 0:
            raise RuntimeError(f"`pacsvault {' '.join(arguments)}` failed: {result.stdout[-2000:]}{result.stderr}")
        return result.stdout

    def report(self, *arguments):
        return json.loads(self.run(*arguments, "--json", check=False).splitlines()[0])

    def kill(self, name):
        """Kills a node or a site."""
        self.run("dev", "stop", name)
        self.info = self.report("dev", "info")

    def follower_site(self):
        return "b" if self.report("storage", "repair", "status")["leader"].startswith("c") else "c"

    def metric(self, name, only=None):
        """Returns the sum of the samples from all processes or from the process `only`."""
        total = 0
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for process in self.info["processes"]:
            if process["pid"] and only in (None, process["name"]):
                with opener.open(process["operations_url"].rstrip("/") + "/metrics", timeout=TIMEOUT_S) as response:
                    lines = response.read().decode().splitlines()
                samples = [line for line in lines if line.startswith(f"pacsvault_{name}")]
                total += sum(float(sample.split()[-1]) for sample in samples)
        return total

    def store(self, study):
        """Stores the instances of a study one by one."""
        self.run("--config", self.info["gateway_client_config"], "study", "put", "--no-pack", str(study.directory))

    def pack(self, *studies):
        self.run("storage", "pack", "run", *studies, "--timeout", f"{TIMEOUT_S}s")

    def volume_files(self):
        return [path for path in self.home.glob("data/hosts/*/volume/**/*") if path.is_file()]

    def allocated_bytes(self):
        total = 0
        for path in self.volume_files():
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_blocks * 512
        return total

    def evict_volumes_from_page_cache(self):
        for path in self.volume_files():
            with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def wait_for_collection(self, packed_instances):
        expected = 6 * packed_instances
        wait_until("garbage collection", lambda: self.metric("gc_deleted_shards_total") >= expected, 1)

    def wait_for_compaction(self, stable_s=5):
        """Waits until the size of the volume files has stopped changing."""
        sizes = []

        def is_stable():
            sizes.append(self.allocated_bytes())
            return sizes[-stable_s:] == [sizes[-1]] * stable_s

        wait_until("compaction", is_stable, 1)


class Benchmark:
    """The options and the input data that all parts share."""

    def __init__(self, options, directory):
        self.options = options
        self.directory = directory
        self.studies = {}

    def scale(self, full, smoke):
        return smoke if self.options.smoke else full

    def study(self, modality, number):
        name = f"{modality}-{number}"
        if name not in self.studies:
            directory = self.directory / name
            count = self.scale(500, 24)
            uid = write_study(self.options.images, modality, count, directory)
            size_bytes = sum(path.stat().st_size for path in directory.iterdir())
            self.studies[name] = Study(uid, directory, count, size_bytes)
        return self.studies[name]

    @contextlib.contextmanager
    def cluster(self):
        # Writing back the generated studies must not compete with a measurement.
        os.sync()
        with tempfile.TemporaryDirectory(dir=self.directory) as home:
            cluster = Cluster(self.options.binaries, Path(home), self.options.base_port)
            try:
                cluster.start()
                cluster.disable_recovery_window()
                yield cluster
            except Exception:
                for log in sorted(Path(home).glob("data/logs/*.log")):
                    print(f"--- {log.name}", *log.read_text().splitlines()[-5:], sep="\n")
                raise
            finally:
                cluster.stop()


def measure_space(benchmark):
    ct_studies = [benchmark.study("CT", number) for number in range(3)]
    mr_studies = [benchmark.study("MR", number) for number in range(2)]
    studies = ct_studies + mr_studies
    size_bytes = sum(study.size_bytes for study in studies)
    count = sum(study.count for study in studies)
    print_heading(f"Space: {count} instances, {size_bytes / 1e6:.0f} MB")
    with benchmark.cluster() as cluster:
        for study in studies:
            cluster.store(study)
        cluster.wait_for_compaction()
        record_bytes = cluster.metric("volume_used_bytes")
        unpacked_shards = cluster.metric("volume_shards")

        first = ct_studies[0]
        cluster.pack(first.uid)
        cluster.wait_for_collection(first.count)
        cluster.wait_for_compaction()
        released_shards = cluster.metric("gc_deleted_shards_total")
        pack_shards = cluster.metric("volume_shards") - (unpacked_shards - released_shards)
        print_row(f"Shards for a CT of {first.count} slices", released_shards, pack_shards, 0)

        cluster.pack()
        cluster.wait_for_collection(count)
        cluster.wait_for_compaction(stable_s=15)
        print_row("Disk bytes per byte, CT and MR", record_bytes / size_bytes, cluster.allocated_bytes() / size_bytes)


def time_rebuild(cluster):
    """Destroys a node, and returns the seconds from fencing its volume until the catalog lists no shard on it."""
    node = cluster.follower_site() + "2"
    (volume,) = [row["id"] for row in cluster.report("storage", "repair", "status")["volumes"] if row["node"] == node]
    lost_bytes = cluster.report("node", "drain", node, "--dry-run")["bytes_to_move"]
    leader = cluster.report("storage", "repair", "status")["leader"]
    cluster.evict_volumes_from_page_cache()
    cluster.kill(node)
    started_at = time.monotonic()
    cluster.run("node", "volume", "fence", volume, "--yes")
    # Polling one metric takes much less CPU time from the rebuild than running a command.
    wait_until("the rebuild", lambda: cluster.metric("repair_written_bytes_total", only=leader) > 0.98 * lost_bytes)
    wait_until("the last shards", lambda: cluster.report("node", "drain", node, "--dry-run")["empty"], 0.05)
    return time.monotonic() - started_at


def measure_rebuild(benchmark):
    studies = [benchmark.study("CT", number) for number in range(benchmark.scale(4, 1))]
    count = sum(study.count for study in studies)
    print_heading(f"Rebuilding a node: {count} CT images")
    durations = []
    for is_packed in (False, True):
        with benchmark.cluster() as cluster:
            for study in studies:
                cluster.store(study)
            if is_packed:
                cluster.pack()
                cluster.wait_for_collection(count)
            cluster.wait_for_compaction()
            durations.append(time_rebuild(cluster))
    print_row("Seconds", *durations)
    print_row("Images per second", *(count / duration for duration in durations), 0)


def main():
    def path(text):
        return Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binaries", type=path, required=True, help="contains the pacsvault binaries")
    parser.add_argument("--images", type=path, required=True, help="contains the packages pydicom-data and nibabel")
    parser.add_argument("--directory", type=path, required=True, help="where to create the temporary files")
    parser.add_argument("--base-port", type=int, default=12112, help="the first port of the cluster")
    parser.add_argument("--smoke", action="store_true", help="use small studies; the results are not meaningful")
    options = parser.parse_args()
    options.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory) as directory:
        benchmark = Benchmark(options, Path(directory))
        measure_space(benchmark)
        measure_rebuild(benchmark)


if __name__ == "__main__":
    main()
