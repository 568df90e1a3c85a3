"""Fills a running cluster with tiny images, and measures requests and maintenance tasks at each size.

The output directory keeps the cluster and the results. Repeat the command to resume, or delete the directory to start
again. docs/evaluation/benchmarks.md has the latest results.
"""

import argparse
import collections
import contextlib
import itertools
import math
import os
import random
import shutil
import statistics
import sys
import tempfile
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.system import wait_until
from real_images import SOURCES, load
from scale_archive import BLOCK_STUDIES, FIRST_ADDED, MIXED_STUDIES, Study, files
from scale_clients import RETRIEVALS, SEARCHES, STORES, UPDATES, Client
from scale_cluster import TASK_TIMEOUT_S, ScaleCluster, allocated_bytes, usage_of
from scale_report import Results
from study_clients import AE_TITLE, DESTINATION_PORTS, DISCARD, gateway, start_process
from study_peers import start_orthanc
from testbed import Testbed, UniformNetwork, metric, peer_config

EXAMPLES = """examples:
  cargo xtask bench scale --quick --sizes 500,1000 --out target/trial
  cargo xtask bench scale requests commands idle --sizes 10000,50000
  cargo xtask bench scale backup --sizes 64500 --again
"""
SEPARATE_PARTS = {
    "ct": "Import, recovery and rebuild of CT studies, on separate clusters",
    "traffic": "Idle traffic of a separate cluster of six nodes",
    "orthanc": "Searches in Orthanc, and in the cluster when it reaches the same size",
}
PARTS_AT_EACH_SIZE = {
    "space": "Size of the catalog and the search database",
    "requests": "Stores, retrievals, searches and HL7 updates",
    "commands": "Health, status and audit commands",
    "scrub": "A scrub of all volumes",
    "backup": "A backup after the fill, and incremental backups",
    "idle": "An idle minute",
    "recovery": "Disaster recovery into a new cluster",
}
# These are measured at the smallest and the largest size.
DISTURBANCES = {
    "erasure": "C-STORE during the erasure of a patient",
    "replacement": "C-STORE during the replacement of a node, and the rebuild rate",
    "rule": "C-STORE during a change of a retention rule",
}
PARTS = SEPARATE_PARTS | PARTS_AT_EACH_SIZE | DISTURBANCES
SETTINGS = f"""
{peer_config(AE_TITLE)}
{peer_config(DISCARD, f'address = "127.0.0.1:{DESTINATION_PORTS[DISCARD]}"')}
[peers.HIS]
source_addresses = ["127.0.0.1"]
allow = ["update"]
hl7_application = "HIS"
"""
RETENTION_RULE = "retention add archive StudyDescription=Protocol* --yes --years"
BATCH_STUDIES = 5000
ROUND_REQUESTS = 100
ROUND_S = 0.5
# The work that follows a response, such as that of the followers, is counted for this long.
AFTERMATH_S = 0.1
# New studies are indexed and assessed for retention in batches.
STORE_AFTERMATH_S = 2.5
PROBES_PER_S = 20
PROBE_STUDY_INSTANCES = 100
# The first task is preceded by a measurement of normal operation.
NORMAL_S = 30
# A longer task finishes without clients.
PROBE_MAX_S = 1200


def progress(*values):
    print(time.strftime("%T"), *values, file=sys.stderr, flush=True)


def summarize(samples):
    """Returns the maximum of each peak, and the median of everything else."""
    return {name: (max if name.endswith("_mib") else statistics.median)(row[name] for row in samples) for name in samples[0]}


def percentile_ms(seconds, share):
    return sorted(seconds)[math.ceil(share * len(seconds)) - 1] * 1000


def per_second(amount, usage):
    return amount * 1000 / usage["latency_ms"]


def random_study(size, is_for_update=False):
    """Returns a study of one instance. Only every fifth patient is ever updated, so the others keep their original data."""
    return Study(random.randrange(0, min(size, MIXED_STUDIES), 5) + (1 if is_for_update else random.randrange(2, 5)))


@contextlib.contextmanager
def directory_of(contents, parent):
    with tempfile.TemporaryDirectory(dir=parent) as directory:
        for index, content in enumerate(contents):
            with open(f"{directory}/{index:06}.dcm", "wb") as file:
                file.write(content)
        yield directory


def sent_bytes():
    """Returns the size of all packets that the hosts of the `Network` have sent."""
    rows = map(str.split, Path("/proc/net/dev").read_text().splitlines())
    return sum(int(row[1]) for row in rows if row[0].startswith("host"))


class Benchmark:
    def __init__(self, options, results, network):
        self.options = options
        self.results = results
        self.network = network
        self.state = results.state
        self.scratch = options.out / "scratch"
        self.cluster = ScaleCluster(options.binaries, options.out / "cluster", subnet=1)
        self.rounds = self.choose(5, 1)
        self.failures = []
        self.normal_p99_ms = {}
        shutil.rmtree(self.scratch, ignore_errors=True)
        self.scratch.mkdir()

    @property
    def size(self):
        return self.state["studies"]

    @property
    def server(self):
        return gateway(self.cluster, "a")

    @property
    def final_limit_s(self):
        """A task that changes the cluster must finish if the fill continues afterward."""
        return self.options.task_seconds if self.size == self.options.sizes[-1] else None

    def choose(self, normal, quick):
        return quick if self.options.quick else normal

    def is_due(self, label):
        return self.options.again or label not in self.state["finished"]

    def attempt(self, label, measure):
        """A failure does not stop the other parts. The next run repeats the part, unless the cluster has grown."""
        if not self.is_due(label):
            return
        progress(f"Measuring {label}")
        self.state["finished"].pop(label, None)
        try:
            measure()
            self.state["finished"][label] = {name: str(vars(self.options)[name]) for name in ("commit", "machine", "quick")}
        except Exception:
            traceback.print_exc()
            self.failures.append(label)
        self.results.save()

    def record(self, name, sample, size=None):
        self.results.add(name, self.size if size is None else size, sample)
        progress(f"  {name}:", *(f"{key}={value:.2f}" for key, value in sample.items()))

    def run(self):
        parts = self.options.parts
        if "ct" in parts:
            self.attempt("ct", self.measure_ct)
        # The idle cluster needs little CPU time, so it runs while Orthanc loads.
        with ThreadPoolExecutor() as pool:
            for part in {"traffic", "orthanc"}.intersection(parts):
                pool.submit(self.attempt, part, getattr(self, f"measure_{part}"))
        if set(parts) <= {"ct", "traffic"}:
            return
        with self.cluster, contextlib.ExitStack() as cleanup:
            start_process(cleanup, ["storescp", "--ignore", str(DESTINATION_PORTS[DISCARD])], self.scratch / "storescp.log")
            self.open_cluster()
            stops = {*self.options.sizes, *self.results.series("Orthanc: load")}
            for size in sorted(size for size in stops if self.size <= size <= self.options.sizes[-1]):
                self.fill(size)
                if size not in self.options.sizes:
                    self.run_part("requests")
                    continue
                is_intermediate = size in self.options.sizes[1:-1]
                for part in PARTS_AT_EACH_SIZE | ({} if is_intermediate else DISTURBANCES):
                    if part in parts:
                        self.run_part(part)

    def run_part(self, part):
        def measure():
            # The replacement destroys the node of site c, and the position of the leader affects the costs.
            if self.cluster.leader().name != "a1":
                self.cluster.cli("cluster transfer-leader a1")
            if part in ("erasure", "replacement"):
                self.cluster.finish_replacement()
            if not self.cluster.lost_nodes():
                self.cluster.run("storage pack run")
            self.settle()
            getattr(self, f"measure_{part}")()
            self.record_node_peak()

        self.attempt(f"{part} at {self.size}", measure)

    def settle(self):
        if not self.cluster.settle():
            self.state["warnings"].append(f"Background work did not end before a measurement at {self.size:,} studies.")
            progress(self.state["warnings"][-1])

    def record_node_peak(self):
        self.cluster.take_peaks()
        self.state["node_peak_mib"] = max(self.state["node_peak_mib"], self.cluster.node_peak_mib)

    def open_cluster(self):
        cluster = self.cluster
        if self.size:
            cluster.resume()
            return
        shutil.rmtree(cluster.directory, ignore_errors=True)
        cluster.create()
        (cluster.directory / "cluster.toml").write_text(SETTINGS)
        cluster.cli("cluster config apply cluster.toml --yes")
        cluster.cli("access grant web/token reader writer")
        cluster.remove_sender_quota()
        cluster.cli(f"{RETENTION_RULE} 30")
        cluster.join("gateway-a", "a", "gateway")
        cluster.cli("access grant gateway/gateway-a reader writer reconciler")
        wait_until("the gateway", cluster.is_up)

    def fill(self, size):
        while self.size < size:
            self.cluster.finish_replacement()
            batch_size = BATCH_STUDIES if self.size < MIXED_STUDIES else BLOCK_STUDIES
            numbers = range(self.size, min(size, (self.size // batch_size + 1) * batch_size))
            with directory_of(files(numbers), "/dev/shm") as directory:
                usage = self.cluster.import_files(directory, jobs=64)
            packing = self.cluster.measure("storage pack run")
            self.state["studies"] = numbers.stop
            # An interrupted run may have stored a part of the batch.
            if not usage.pop("already_stored"):
                rate = len(numbers) * 1000 / (usage["latency_ms"] + packing["latency_ms"])
                self.record("Fill", {**usage, "packing_ms": packing["latency_ms"], "studies": len(numbers), "studies_per_s": rate})
            self.record_node_peak()
            self.results.save()

    def new_studies(self, count):
        """Reserves the numbers first, so that a resumed run does not store duplicates."""
        first = FIRST_ADDED + self.state["reserved"]
        self.state["reserved"] += count
        self.results.save()
        return [Study(first + index) for index in range(count)]

    def measure_space(self):
        host = self.cluster.hosts["a1"]
        patterns = {"catalog_mb": "state/**/*", "catalog_tables_mb": "state/**/*.sst", "search_mb": "search/**/*", "log_mb": "log/**/*"}
        sample = {name: allocated_bytes(host.data_dir.glob(pattern)) / 1e6 for name, pattern in patterns.items()}
        sample["instances"] = self.cluster.content()[0]
        sample["shards"] = metric([host], "pacsvault_volume_shards")
        sample["packed_share"] = statistics.mean(self.is_packed(random_study(self.size)) for _ in range(10 * self.rounds))
        self.record("Space", sample)

    def is_packed(self, study):
        (row,) = self.cluster.cli(f"object stat {study.uid}/{study.series_uid}/{study.instance_uid()}")
        return bool(row.get("pack"))

    def time_requests(self, server, usage_of_server, requests, size):
        """The requests alternate, so that a disturbance affects only one round of each."""
        rounds = collections.defaultdict(list)
        durations = collections.defaultdict(list)
        for name, request in self.rounds * list(requests.items()):
            count = self.choose(ROUND_REQUESTS, 10) + 1
            studies = self.new_studies(count) if name in STORES else [random_study(size, name in UPDATES) for _ in range(count)]
            seconds = []
            with Client(server) as client:
                request(client, studies.pop())
                with usage_of_server() as usage:
                    for study in studies:
                        seconds.append(request(client, study))
                        if sum(seconds) > ROUND_S:
                            break
                    time.sleep(STORE_AFTERMATH_S if name in STORES else AFTERMATH_S)
                if name in UPDATES:
                    client.find_studies(study.of_same_patient(), PatientName=client.renamed)
                if name in STORES:
                    client.get(study)
            rounds[name].append({key: value if key.endswith("_mib") else value / len(seconds) for key, value in usage.items()})
            durations[name] += seconds
        for name, seconds in durations.items():
            latencies = {"latency_ms": percentile_ms(seconds, 0.5), "p99_ms": percentile_ms(seconds, 0.99), "requests": len(seconds)}
            self.record(f"Orthanc: {name}" if server.is_orthanc else name, summarize(rounds[name]) | latencies, size)

    def measure_requests(self):
        # The background work that follows a write must not be attributed to a read.
        for requests in (SEARCHES | RETRIEVALS, UPDATES, STORES):
            self.time_requests(self.server, self.cluster.usage, requests, self.size)
            self.settle()

    def measure_commands(self):
        cluster = self.cluster
        checkpoint = "security audit verify --checkpoint checkpoint"
        cluster.run(f"{checkpoint} --create-checkpoint")
        # Each command has its arguments and its number of runs in a round. The first two exit with 1 after the warning about mass reading.
        commands = {
            "health": ("health", 4),
            "status": ("status", 2),
            "capacity": ("storage capacity", 2),
            "study history": (f"study history {random_study(self.size).uid}", 1),
            "security audit show --actor": ("security audit show --actor user/unknown", 1),
            "security audit verify --checkpoint": (checkpoint, 1),
        }
        for name, (line, count) in commands.items():
            exit_codes = (0, 1) if name in ("health", "status") else (0,)
            self.record(name, summarize([cluster.measure(line, exit_codes=exit_codes) for _ in range(count * self.rounds)]))

    def measure_scrub(self):
        self.record("Scrub", self.cluster.measure("storage scrub start --wait"))

    def measure_backup(self):
        self.record("Backup after the fill", self.cluster.back_up())
        samples = []
        for _ in range(self.choose(3, 1)):
            with Client(self.server) as client:
                for study in self.new_studies(self.choose(100, 10)):
                    client.store(study)
            self.cluster.run("storage pack run")
            self.settle()
            samples.append(self.cluster.back_up())
        self.record("Incremental backup", summarize(samples))

    def measure_idle(self):
        index = self.cluster.log_index()
        with self.cluster.usage() as usage:
            time.sleep(self.choose(60, 5))
        self.record("Idle minute", {**usage, "log_entries": self.cluster.log_index() - index})

    @contextlib.contextmanager
    def temporary_cluster(self, subnet):
        """The logs of a failed measurement remain until the next run."""
        with ScaleCluster(self.options.binaries, Path(tempfile.mkdtemp(dir=self.scratch)), subnet) as cluster:
            yield cluster
        self.state["node_peak_mib"] = max(self.state["node_peak_mib"], cluster.node_peak_mib)
        shutil.rmtree(cluster.directory)

    def recover(self, source, expected_files):
        """`expected_files` maps the UIDs of some studies to their files."""
        with self.temporary_cluster(subnet=2) as target:
            target.create_with_keys_of(source)
            os.sync()
            usage = target.measure(f"backup recover --yes {source.repository_options()}")
            assert target.content() == source.content(), "the recovered cluster has different totals"
            for uid, expected in expected_files.items():
                target.cli(f"study get {uid} --out {uid}")
                assert {path.read_bytes() for path in target.directory.glob(f"{uid}/**/*.dcm")} == set(expected), uid
        return usage

    def measure_recovery(self):
        self.cluster.back_up()
        studies = [random_study(self.size) for _ in range(4 * self.rounds)]
        usage = self.recover(self.cluster, {study.uid: [study.file()] for study in studies})
        self.record("Recovery", {**usage, "studies_per_s": per_second(self.size, usage)})

    def probe_during(self, task):
        """Stores instances on a fixed schedule. Latencies start at the scheduled time, so a stall counts for all that it delays."""
        studies = self.new_studies(PROBE_MAX_S * PROBES_PER_S // PROBE_STUDY_INSTANCES)
        has_ended = threading.Event()
        latencies = []

        def probe(client):
            due_at = time.monotonic()
            for study, index in itertools.product(studies, range(PROBE_STUDY_INSTANCES)):
                client.store(study, index)
                latencies.append(time.monotonic() - due_at)
                due_at += 1 / PROBES_PER_S
                time.sleep(max(0, due_at - time.monotonic()))
                if has_ended.is_set() and due_at > ended_at:
                    break
            client.close()

        with Client(self.server) as client, ThreadPoolExecutor() as pool:
            client.store(*self.new_studies(1))
            prober = pool.submit(probe, client)
            try:
                usage = task()
            finally:
                ended_at = time.monotonic()
                has_ended.set()
            prober.result()
        return {**usage, "store_p99_ms": percentile_ms(latencies, 0.99), "store_max_ms": max(latencies) * 1000, "stores": len(latencies)}

    def disturb(self, name, task):
        def wait():
            with self.cluster.usage() as usage:
                time.sleep(self.choose(NORMAL_S, 3))
            return usage

        if self.size not in self.normal_p99_ms:
            sample = self.probe_during(wait)
            self.record("Normal operation", sample)
            self.normal_p99_ms[self.size] = sample["store_p99_ms"]
        sample = self.probe_during(task)
        self.record(name, sample | {"store_p99_ratio": sample["store_p99_ms"] / self.normal_p99_ms[self.size]})
        return sample

    def measure_rule(self):
        cluster = self.cluster
        (rule,) = cluster.cli("retention list")

        def change_rule():
            with cluster.usage() as usage, Client(self.server) as client:
                usage.update(cluster.run(f"{RETENTION_RULE} {rule['years'] + 1}")[0])
                usage["hl7_ms"] = client.update(random_study(self.size, is_for_update=True)) * 1000
                time.sleep(self.choose(30, 3))
            return usage

        self.disturb("Rule change", change_rule)
        # No interface reports the end of the rescan.
        limit_s = self.final_limit_s or TASK_TIMEOUT_S
        with cluster.usage() as usage:
            if not cluster.settle(limit_s):
                usage["stopped_after_s"] = limit_s
        self.record("Rest of the rescan", usage)

    def measure_erasure(self):
        cluster = self.cluster
        cluster.restart_with_recovery_window("0s")
        (study,) = self.new_studies(1)
        # The retention rule does not match this study.
        study.description = "Stored in error"
        with Client(self.server) as client:
            client.store(study)
        # With a shorter delay, the nodes would not take turns. Nothing happens until it has passed twice.
        delay_s = self.choose(120, 1)
        cluster.cli(f"cluster config set erasure.delay={delay_s}s")
        cluster.cli(f"patient erase --patient {study.patient_id} --yes")
        time.sleep(max(0, 2 * delay_s - NORMAL_S))
        self.disturb("Erasure", lambda: cluster.measure(f"patient erasure-status {study.uid} --wait"))
        with Client(self.server) as client:
            client.find_studies([], StudyInstanceUID=study.uid)
        cluster.restart_with_recovery_window(None)

    def measure_replacement(self):
        # Repair is slow during client traffic, so the clients leave a part of a small archive, too.
        limit_s = min(300, self.size // 500)
        lost_mb = self.disturb("Node replacement", lambda: self.cluster.replace_node(limit_s))["lost_mb"]
        for name in self.cluster.lost_nodes():
            with self.cluster.usage() as usage:
                usage.update(self.cluster.rebuild(name, self.final_limit_s))
            self.record("Rebuild without clients", {**usage, "studies_per_s": self.size * usage["shard_mb_per_s"] / lost_mb})
        if not self.cluster.lost_nodes():
            for _ in range(4 * self.rounds):
                self.cluster.cli(f"study verify {random_study(self.size).uid}")

    def measure_ct(self):
        pixels = [load(self.options.images / source)[1].tobytes() for source in SOURCES["CT"]]
        studies = [Study(number) for number in range(self.choose(12, 1))]

        def slices(study):
            for index in range(self.choose(250, 40)):
                # Rotating the rows keeps the backup from deduplicating the slices.
                image = pixels[study.number % len(pixels)]
                shift = 1024 * index + 2 * study.number
                yield study.file(index, image[shift:] + image[:shift])

        samples = collections.defaultdict(list)
        with directory_of(itertools.chain(*map(slices, studies)), self.scratch) as directory:
            for _ in range(self.choose(3, 1)):
                with self.temporary_cluster(subnet=3) as source:
                    source.create()
                    os.sync()
                    usages = {"CT import": source.import_files(directory, jobs=16), "CT backup": source.back_up()}
                    usages["CT recovery"] = self.recover(source, {studies[-1].uid: slices(studies[-1])})
                    if not samples:
                        usages["CT node replacement"] = source.replace_node()
                    for name, usage in usages.items():
                        samples[name].append({**usage, "mb_per_s": per_second(source.content()[1] / 1e6, usage)})
        for name, rounds in samples.items():
            self.record(name, summarize(rounds), size=0)

    def measure_traffic(self):
        with Testbed(self.network, self.options.binaries, self.scratch) as testbed:
            testbed.create()
            time.sleep(self.choose(120, 5))
            counters = {"gb_per_day": sent_bytes, "inter_site_gb_per_day": self.network.inter_site_bytes}
            before = {name: counter() for name, counter in counters.items()}
            duration_s = self.choose(900, 10)
            time.sleep(duration_s)
            sample = {name: (counter() - before[name]) / 1e9 * 86_400 / duration_s for name, counter in counters.items()}
            assert testbed.is_up()
        self.record("Idle traffic", sample, size=0)

    def measure_orthanc(self):
        def upload(numbers):
            with Client(server) as client:
                # Orthanc receives one instance of each study, so that it reaches a comparable number of studies.
                for number in numbers:
                    client.web("/instances", {}, Study(number).file())

        with tempfile.TemporaryDirectory(dir=self.scratch) as directory, contextlib.ExitStack() as cleanup:
            server, process = start_orthanc(cleanup, Path(directory))
            size = 0
            connections = 4
            deadline = time.monotonic() + self.options.orthanc_minutes * 60
            with usage_of(lambda: [process.pid]) as usage, ThreadPoolExecutor(connections) as pool:
                while size < self.options.sizes[-1] and time.monotonic() < deadline:
                    list(pool.map(upload, [range(size + first, size + BLOCK_STUDIES, connections) for first in range(connections)]))
                    size += BLOCK_STUDIES
            self.record("Orthanc: load", {**usage, "studies_per_s": per_second(size, usage)}, size)
            os.sync()
            self.time_requests(server, lambda: usage_of(lambda: [process.pid]), SEARCHES, size)


def parse_options():
    def path(text):
        return Path(text).absolute()

    def sizes(text):
        values = sorted({int(value) for value in text.split(",")})
        if any(value <= 0 or value % BLOCK_STUDIES for value in values):
            raise argparse.ArgumentTypeError(f"each size must be a positive multiple of {BLOCK_STUDIES}")
        return values

    parser = argparse.ArgumentParser(
        "cargo xtask bench scale",
        description=__doc__,
        epilog="\n".join(["parts:", *(f"  {name:12} {title}" for name, title in PARTS.items()), "", EXAMPLES]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", default=list(PARTS), help="what to measure (default: everything)")
    add("--sizes", type=sizes, default="10000,50000,64500", help="numbers of studies (default: %(default)s)")
    add("--again", action="store_true", help="repeat finished parts, except at sizes that the cluster has passed")
    add("--quick", action="store_true", help="check the benchmark with few repetitions; the results are not meaningful")
    add("--orthanc-minutes", type=float, default=20, metavar="N", help="how long Orthanc loads (default: %(default)s)")
    add("--task-seconds", type=int, default=180, metavar="N", help="limit of the last rebuild and rescan; 0 for none (default: %(default)s)")
    add("--report", action="store_true", help="only report the results so far")
    add("--out", type=path, metavar="DIR", help="where to keep the cluster and the results (default: target/bench-scale)")
    add("--json", action="store_true", help="print JSON instead of tables")
    # `cargo xtask` sets these options.
    add("--binaries", type=path, required=True, help=argparse.SUPPRESS)
    add("--images", type=path, required=True, help=argparse.SUPPRESS)
    add("--machine", help=argparse.SUPPRESS)
    add("--commit", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(PARTS)}")
    return options


def main():
    options = parse_options()
    options.out.mkdir(parents=True, exist_ok=True)
    results = Results(options.out / "scale.json")
    failures = []
    if not options.report:
        benchmark = Benchmark(options, results, UniformNetwork())
        benchmark.run()
        failures = benchmark.failures
    (options.out / "scale.md").write_text(results.tables())
    (options.out / "scale.svg").write_text(results.plot())
    print(results.json() if options.json else results.tables())
    progress(f"The results are in scale.json, scale.md and scale.svg in {options.out}")
    if failures:
        sys.exit(f"error: cannot measure {', '.join(failures)}")


if __name__ == "__main__":
    main()
