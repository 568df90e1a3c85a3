"""Compares packed and unpacked studies on a development cluster with three sites and the 4+2 code.

Run it with `cargo xtask bench packs`. docs/evaluation/benchmarks.md describes the method.
"""

import argparse
import contextlib
import json
import os
import random
import statistics
import subprocess
import tempfile
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

from real_images import write_study

TIMEOUT_S = 300
# Without this setting, DCMTK waits for a delayed TCP acknowledgement after every instance.
DCMTK_ENVIRONMENT = {**os.environ, "TCP_NODELAY": "1"}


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


def print_heading(title, before="Unpacked", after="Packed"):
    print(f"\n{'## ' + title:62} {before:>10} {after:>10} {'Ratio':>7}", flush=True)


def print_row(name, before, after, decimals=2):
    print(f"{name:62} {before:10.{decimals}f} {after:10.{decimals}f} {after / before:7.2f}", flush=True)


class Cluster:
    """A `pacsvault dev` cluster. Automatic packing is paused until the benchmark resumes it."""

    def __init__(self, binaries, home, base_port):
        self.binary = binaries / "pacsvault"
        self.home = home
        self.base_port = base_port
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(home)}
        self.process = None
        self.info = None

    def start(self):
        command = [self.binary, "dev", "--json", "--data-dir", self.home / "data", "--base-port", str(self.base_port)]
        log_path = self.home / "dev.log"
        with log_path.open("w") as log:
            self.process = subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=log)
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"cannot start the cluster: {log_path.read_text()}")
        self.info = json.loads(line)
        self.run("pack", "pause")

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()

    def reconfigure(self, edit):
        """Applies `edit` to the configuration of every node, and restarts the cluster."""
        self.stop()
        for path in self.home.glob("data/nodes/*/node.toml"):
            path.write_text(edit(path.read_text()))
        self.start()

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
        return "b" if self.report("repair", "status")["leader"].startswith("c") else "c"

    def metric(self, name, label="", only=None):
        """Returns the sum of the samples that contain `label`, from all processes or from the process `only`."""
        total = 0
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for process in self.info["processes"]:
            if process["pid"] and only in (None, process["name"]):
                with opener.open(process["operations_url"].rstrip("/") + "/metrics", timeout=TIMEOUT_S) as response:
                    lines = response.read().decode().splitlines()
                samples = [line for line in lines if line.startswith(f"pacsvault_{name}") and label in line]
                total += sum(float(sample.split()[-1]) for sample in samples)
        return total

    def store(self, study):
        """Stores the instances of a study one by one."""
        self.run("--config", self.info["gateway_client_config"], "study", "put", "--no-pack", str(study.directory))

    def pack(self, *studies):
        self.run("pack", "run", *studies, "--timeout", f"{TIMEOUT_S}s")

    def volume_files(self):
        return [path for path in self.home.glob("data/nodes/*/volume/**/*") if path.is_file()]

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
        unpacked_bytes = cluster.allocated_bytes()
        record_bytes = cluster.metric("volume_used_bytes")
        unpacked_shards = cluster.metric("volume_shards")
        unpacked_ratio = cluster.report("capacity")["stored_bytes"] / size_bytes

        first = ct_studies[0]
        written_before = cluster.metric("volume_written_bytes_total")
        cluster.pack(first.uid)
        ct_ratio = (cluster.metric("volume_written_bytes_total") - written_before) / first.size_bytes
        cluster.wait_for_collection(first.count)
        cluster.wait_for_compaction()
        released_shards = cluster.metric("gc_deleted_shards_total")
        pack_shards = cluster.metric("volume_shards") - (unpacked_shards - released_shards)
        print_row(f"Shards for a CT of {first.count} slices", released_shards, pack_shards, 0)

        started_at = time.monotonic()
        cluster.pack()
        packing_s = time.monotonic() - started_at
        cluster.wait_for_collection(count)
        cluster.wait_for_compaction(stable_s=15)
        packed_ratio = cluster.report("capacity")["stored_bytes"] / size_bytes
        disk_ratio = cluster.allocated_bytes() / size_bytes
        print_row("Allocated disk bytes per byte, CT and MR", unpacked_bytes / size_bytes, disk_ratio)
        record_ratio = cluster.metric("volume_used_bytes") / size_bytes
        print_row("The same without preallocated and reclaimable space", record_bytes / size_bytes, record_ratio)
        print_row("Shard bytes per byte, CT and MR", unpacked_ratio, packed_ratio)
        print_row("Shard bytes per byte, CT", unpacked_ratio, ct_ratio)
        megabytes_per_s = (size_bytes - first.size_bytes) / 1e6 / packing_s
        instances_per_s = (count - first.count) / packing_s
        print(f"Packing and verification: {megabytes_per_s:.0f} MB/s, {instances_per_s:.0f} instances/s")


def compare_reads(cluster, reader, studies, condition):
    """Reads the slices of an unpacked and a packed study alternately, in random order."""

    def read(operation, study, index):
        print(operation, study.uid, index, file=reader.stdin, flush=True)
        result = json.loads(reader.stdout.readline())
        assert result["packed"] == (study is studies[1]), "a study is not in the expected state"
        return result["seconds"] * 1000

    def median_latencies(operation):
        pairs = [[read(operation, study, index) for study in studies] for index in indexes]
        return map(statistics.median, zip(*pairs))

    def kilobytes_per_read(*counter):
        for study in studies:
            before = cluster.metric(*counter)
            for index in indexes:
                read("read", study, index)
            yield (cluster.metric(*counter) - before) / len(indexes) / 1000

    indexes = random.Random(0).sample(range(studies[0].count), studies[0].count)
    # These reads also open the connections and fill the page cache.
    print_row(f"{condition}: kB read from volumes", *kilobytes_per_read("volume_read_bytes_total"), 0)
    print_row(f"{condition}: kB sent to the client", *kilobytes_per_read("request_sent_bytes_total", 'role="gateway"'), 0)
    print_row(f"{condition}: median ms, lookup and read", *median_latencies("get"))
    print_row(f"{condition}: median ms, read only", *median_latencies("read"))
    cluster.evict_volumes_from_page_cache()
    print_row(f"{condition}: median ms, read only, cold page cache", *median_latencies("read"))


def measure_reads(benchmark):
    studies = [benchmark.study("CT", number) for number in range(2)]
    print_heading(f"Reading one slice of {studies[0].size_bytes / studies[0].count / 1000:.0f} kB")
    with benchmark.cluster() as cluster:
        # Repair must not rebuild the shards of the failed site during the measurement.
        cluster.run("config", "unset", "healing.repair_after")
        for study in studies:
            cluster.store(study)
        cluster.pack(studies[1].uid)
        cluster.wait_for_collection(studies[1].count)
        cluster.wait_for_compaction()
        command = [benchmark.options.binaries / "examples/slice_bench", cluster.info["gateway_client_config"]]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as reader:
            compare_reads(cluster, reader, studies, "Healthy")
            cluster.kill(cluster.follower_site())
            compare_reads(cluster, reader, studies, "One site down")


def time_rebuild(cluster):
    """Destroys a node, and returns the seconds from fencing its volume until the catalog lists no shard on it."""
    node = cluster.follower_site() + "2"
    (volume,) = [row["id"] for row in cluster.report("repair", "status")["volumes"] if row["node"] == node]
    lost_bytes = cluster.report("node", "drain", node, "--dry-run")["bytes_to_move"]
    leader = cluster.report("repair", "status")["leader"]
    cluster.evict_volumes_from_page_cache()
    cluster.kill(node)
    started_at = time.monotonic()
    cluster.run("volume", "fence", volume, "--yes")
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


@contextlib.contextmanager
def modalities(cluster, study, count):
    """Sends slices continuously on `count` associations, each of which starts a new study every 20 slices.

    The studies are small so that the trials include every step of packing, although packing is throttled.
    """
    dicom = cluster.info["dicom"]
    command = ["storescu", "-q", "--repeat", "1000", "+IR", "20", "+IS", "1", "+IP", "1", "-aec", dicom["ae_title"]]
    command += [dicom["host"], str(dicom["port"]), "+sd", study.directory]
    senders = [subprocess.Popen(command, env=DCMTK_ENVIRONMENT) for _ in range(count)]
    try:
        yield
        assert all(sender.poll() is None for sender in senders), "storescu failed"
    finally:
        for sender in senders:
            sender.terminate()
            sender.wait()


def time_ingest(cluster, is_packing, duration_s):
    """Returns the bytes per second that the gateway stores, and the instances per second that are packed meanwhile."""
    cluster.run("pack", "resume" if is_packing else "pause")
    wait_until("packing to start or stop", lambda: bool(cluster.report("pack", "status")["running_tasks"]) == is_packing)
    packed_before = cluster.report("pack", "status")["packed_instances"]
    stored_before = cluster.metric("gateway_stored_bytes_total", only="gateway")
    started_at = time.monotonic()
    time.sleep(duration_s)
    stored_bytes = cluster.metric("gateway_stored_bytes_total", only="gateway") - stored_before
    elapsed_s = time.monotonic() - started_at
    packed_count = cluster.report("pack", "status")["packed_instances"] - packed_before
    return stored_bytes / elapsed_s, packed_count / elapsed_s


def measure_ingest(benchmark):
    study = benchmark.study("CT", 0)
    slice_bytes = study.size_bytes / study.count
    duration_s = benchmark.scale(8, 2)
    print_heading("C-STORE, instances per second", "Paused", "Packing")
    cases = [
        ("One association", 1, 5),
        ("Four associations", 4, 5),
        # If the load never lets up, packing raises its duty cycle to this value over some hours.
        ("Four associations, catching up", 4, 12),
    ]
    for name, associations, duty_percent in cases:
        with benchmark.cluster() as cluster:
            cluster.reconfigure(lambda config: config.replace('"4GiB"', '"16GiB"'))
            cluster.run("config", "set", "packing.idle_after=1s", f"packing.busy_duty_percent={duty_percent}")
            with modalities(cluster, study, associations):
                wait_until("a backlog", lambda: cluster.report("pack", "status")["backlog_instances"] >= 200, 1)
                # Averaging two baselines cancels out a steady drift in the speed of the machine.
                before, _ = time_ingest(cluster, False, duration_s)
                during, packing_rate = time_ingest(cluster, True, 3 * duration_s)
                after, _ = time_ingest(cluster, False, duration_s)
        print_row(name, (before + after) / 2 / slice_bytes, during / slice_bytes, 1)
        print(f"  Paused: {before / slice_bytes:.1f} before, {after / slice_bytes:.1f} after")
        print(f"  Packed per second: {packing_rate:.1f}" if packing_rate else "  INVALID: no pack was completed")


PARTS = {"space": measure_space, "read": measure_reads, "rebuild": measure_rebuild, "ingest": measure_ingest}


def main():
    def path(text):
        return Path(text).absolute()

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=f"any of: {', '.join(PARTS)}")
    parser.add_argument("--binaries", type=path, required=True, help="contains pacsvault and examples/slice_bench")
    parser.add_argument("--images", type=path, required=True, help="contains the packages pydicom-data and nibabel")
    parser.add_argument("--directory", type=path, required=True, help="where to create the temporary files")
    parser.add_argument("--base-port", type=int, default=12112, help="the first port of the cluster")
    parser.add_argument("--smoke", action="store_true", help="use small studies; the results are not meaningful")
    options = parser.parse_args()
    options.directory.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench-", dir=options.directory) as directory:
        benchmark = Benchmark(options, Path(directory))
        for part in options.parts:
            PARTS[part](benchmark)


if __name__ == "__main__":
    main()
