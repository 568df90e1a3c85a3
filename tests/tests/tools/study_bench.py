"""Stores and retrieves CT studies through the gateway over delayed, limited and lossy links, and compares with Orthanc
on one disk and on a replicated PostgreSQL.

docs/evaluation/benchmarks.md has the latest results.
"""

import argparse
import contextlib
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.cluster import TOPOLOGIES
from injector.system import run
from real_images import insert_ct_pixels
from study_clients import AE_TITLE, ASSOCIATIONS, DESTINATION_PORTS, Clients, Study
from study_clients import gateway, store, store_in_parallel
from study_peers import start_orthanc, start_replicated_orthanc
from study_report import FAR_ROUND_TRIP_MS, LIMITED_MBIT_PER_S, NEAR_ROUND_TRIP_MS, OPERATIONS, TARGET_ROUND_TRIP_MS
from study_report import Case, Results, format_tables, plot
from study_trials import TRIALS, cpu_seconds, noise_image
from testbed import MANUAL_PACKING, SITE_CACHE, Testbed, UniformNetwork, peer_config

EXAMPLES = """examples:
  cargo xtask bench studies --baseline ../previous/target/benchmark
  cargo xtask bench studies wado store --topology two-sites-witness
  cargo xtask bench studies wado viewer move get store cache --latencies 0,5,20,50
"""
RETRIEVALS = ["wado", "move", "get", "viewer"]
STORES = ["store", "parallel", "small", "radiograph"]
PARTS = OPERATIONS | {"cache": "Adds a site cache to wado and viewer"}
# Only this site has a site cache, so the same studies stay uncached in the other two.
CACHE_SITE = "c"
# These parts use the nodes of site c.
THREE_SITE_PARTS = {"cache", "packed", "link", "leader-loss"}
WARM_UP_SLICES = 16
RADIOGRAPHS = 5
ADAPTATION_TIMEOUT_S = 45
# The write path has adapted when it reaches this fraction of the rate of a newly started gateway.
ADAPTED_FRACTION = 0.9


def progress(*values):
    print(*values, file=sys.stderr, flush=True)


def sites_by_role(testbed):
    site = testbed.leader().site
    if site == CACHE_SITE:
        raise RuntimeError("the leader has moved to the site with the cache; run the benchmark on an idle machine")
    return {"leader": site, "other": "b" if site == "a" else "a"}


class Benchmark:
    def __init__(self, options, cleanup):
        self.network = UniformNetwork()
        self.options = options
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=options.out, ignore_cleanup_errors=True)))
        self.results = Results()
        self.retrievals = [part for part in RETRIEVALS if part in options.parts]
        self.is_reading = bool(self.retrievals) or not {"open", "first"}.isdisjoint(options.parts)
        self.builds = {"": options.binaries} | ({"baseline": options.baseline} if options.baseline else {})
        self.testbeds = {}
        self.clients = Clients(cleanup, self.directory, max(options.slices, WARM_UP_SLICES), DESTINATION_PORTS)
        # The server and the processes of each other archive.
        self.peers = {}
        if options.peers:
            server, process = start_orthanc(cleanup, self.directory)
            self.peers["orthanc"] = server, [process]
            self.peers["replicated"] = start_replicated_orthanc(cleanup, self.directory, self.network)

        run(f"'{options.binaries}/pacsvault' study generate --slices 3", self.directory / "templates")
        templates = sorted(self.directory.glob("templates/*.dcm"))
        insert_ct_pixels(options.images, templates)
        self.warm_up_study = Study(1, WARM_UP_SLICES, templates, self.directory / "warm-up")
        self.studies = {
            "unpacked": Study(2, options.slices, templates, self.directory / "unpacked"),
            "packed": Study(3, options.slices, templates, self.directory / "packed"),
        }
        self.store_paths = self.studies["unpacked"].paths[: options.store_slices]
        self.small_image = self.directory / "small.dcm"
        noise_image(templates[0], 8, 8).save_as(self.small_image)
        self.radiograph = self.directory / "radiograph.dcm"
        noise_image(templates[0], 2500, 2048).save_as(self.radiograph)
        os.sync()

    @contextlib.contextmanager
    def cluster(self, build, has_cache=False):
        settings = MANUAL_PACKING + peer_config(AE_TITLE)
        for name, port in DESTINATION_PORTS.items():
            settings += peer_config(name, f'address = "{self.network.client_address}:{port}"')
        self.network.set_round_trip(TARGET_ROUND_TRIP_MS)
        with Testbed(self.network, self.builds[build], self.options.out, TOPOLOGIES[self.options.topology]) as testbed:
            testbed.start(settings, lambda site: SITE_CACHE if has_cache and site == CACHE_SITE else "")
            yield testbed

    def run(self):
        parts = self.options.parts
        for part in filter(TRIALS.get, parts):
            # The targets of the other trials are absolute.
            for build in self.builds if part in ("traffic", "packed", "s3") else [""]:
                with self.cluster(build) as testbed:
                    for variant, sample in TRIALS[part](testbed, self.store_paths):
                        round_trip_ms = NEAR_ROUND_TRIP_MS if part == "s3" else TARGET_ROUND_TRIP_MS
                        self.record(Case(round_trip_ms, part, "", variant, build), sample)
        if set(parts) <= set(TRIALS):
            return
        self.testbeds = {build: self.cleanup.enter_context(self.cluster(build, "cache" in parts)) for build in self.builds}
        if self.is_reading:
            self.load_studies()
        if "cache" in parts:
            self.fill_cache()
        for round_trip_ms in self.options.latencies:
            is_target = round_trip_ms in (NEAR_ROUND_TRIP_MS, TARGET_ROUND_TRIP_MS)
            rounds = self.options.rounds if is_target else self.options.other_rounds
            self.measure_rates(RETRIEVALS + STORES, rounds, round_trip_ms)
        self.measure_rates(["open", "ingest"], self.options.rounds, TARGET_ROUND_TRIP_MS, LIMITED_MBIT_PER_S)
        if "first" in parts:
            self.measure_first_frames()
        if "adapt" in parts:
            self.measure_adaptation()

    def load_studies(self):
        progress("Storing the studies")
        servers = [server for server, _ in self.peers.values()] + [gateway(testbed, "a") for testbed in self.testbeds.values()]
        paths = self.warm_up_study.paths + self.studies["unpacked"].paths
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda server: store(server, paths, as_new_study=False), servers))
        for testbed in self.testbeds.values():
            # An import writes packs directly, so no garbage collection runs during the measurements.
            testbed.cli(f"study put '{self.studies['packed'].directory}'")
            testbed.cli(f"storage pack run {self.studies['packed'].uid}")
        for operation in {"move", "get"}.intersection(self.retrievals):
            for study in self.studies.values():
                self.clients.verify_dimse(operation, gateway(self.testbeds[""], "a"), study)
        os.sync()

    def set_links(self, round_trip_ms, mbit_per_s=None):
        """Changes the links, and replaces the gateways with ones that have seen no other links."""
        with contextlib.ExitStack() as stopped:
            for testbed in self.testbeds.values():
                stopped.enter_context(testbed.gateways_stopped())
            self.network.set_round_trip(round_trip_ms, mbit_per_s)
        for testbed in self.testbeds.values():
            for site in sites_by_role(testbed).values():
                store(gateway(testbed, site), self.warm_up_study.paths)
            if self.is_reading:
                for server in [server for server, _ in self.peers.values()] + [gateway(testbed, site) for site in testbed.topology.storage_sites]:
                    self.clients.wado(server, self.warm_up_study)

    def record(self, case, sample):
        self.results.add(case, sample)
        progress(*case, *(f"{name}={value:.2f}" for name, value in sample.items()))

    def transfer(self, operation, server, study):
        """Returns the number of images, and the sample."""
        if operation == "store":
            return len(self.store_paths), {"images_per_s": store(server, self.store_paths)}
        if operation == "radiograph":
            return RADIOGRAPHS, {"images_per_s": statistics.median(store(server, [self.radiograph]) for _ in range(RADIOGRAPHS))}
        if operation in ("ingest", "parallel", "small"):
            paths = [self.small_image] * len(self.store_paths) if operation == "small" else self.store_paths[::2]
            return ASSOCIATIONS * len(paths), {"images_per_s": store_in_parallel(server, paths)}
        sample = getattr(self.clients, "wado" if operation == "open" else operation)(server, study)
        return len(study.paths), {"images_per_s": len(study.paths) / sample.pop("seconds"), **sample}

    def measure(self, case):
        """Records one transfer with its CPU time and its traffic."""
        study = self.studies[case.variant or "unpacked"]
        testbed = self.testbeds[case.build]
        if case.site in self.peers:
            server, processes = self.peers[case.site]
            groups = {"cpu_ms": processes}
        else:
            site = sites_by_role(testbed).get(case.site, CACHE_SITE)
            server = gateway(testbed, site)
            groups = {"cpu_ms": [host.process for host in testbed.select()]}
            groups["gateway_cpu_ms"] = [testbed.gateway(site).process]
            groups["network_cpu_ms"] = self.network.delay_lines
        bytes_before = self.network.inter_site_bytes()
        cpu_before = {name: cpu_seconds(processes) for name, processes in groups.items()}
        count, sample = self.transfer(case.operation, server, study)
        if case.site == "filling":
            testbed.wait_until_cached(study.uid, CACHE_SITE)
        # Responses that the gateway no longer needs may still be in transit.
        time.sleep(case.round_trip_ms / 1000)
        for name, processes in groups.items():
            sample[name] = (cpu_seconds(processes) - cpu_before[name]) * 1000 / count
        if case.site not in self.peers and case.operation not in ("small", "radiograph"):
            sample["inter_site_ratio"] = (self.network.inter_site_bytes() - bytes_before) / (count * study.data_set_bytes)
        self.record(case, sample)

    def fill_cache(self):
        """Measures the first retrieval in the site with the cache, including the traffic that fills the cache."""
        self.set_links(TARGET_ROUND_TRIP_MS)
        self.testbeds[""].wait_until_cached(self.warm_up_study.uid, CACHE_SITE)
        for state in self.studies:
            self.measure(Case(TARGET_ROUND_TRIP_MS, "wado", "filling", state))

    def cases(self, operation, round_trip_ms, is_limited):
        """Yields the cases of one round, in which the peers and the builds alternate."""
        if not is_limited:
            # The replicated Orthanc refuses some small images that arrive concurrently.
            peers = [peer for peer in self.peers if (peer, operation) != ("replicated", "small")]
            yield from (Case(round_trip_ms, operation, peer) for peer in peers)
        for state in [""] if operation in (*STORES, "ingest") else self.studies:
            for role in ["leader", "other"] if operation in ("store", "wado") else ["other"]:
                yield from (Case(round_trip_ms, operation, role, state, build) for build in self.builds)
            if "cache" in self.options.parts and operation in ("wado", "viewer"):
                yield Case(round_trip_ms, operation, "cached", state)

    def measure_rates(self, operations, rounds, round_trip_ms, mbit_per_s=None):
        operations = [operation for operation in operations if operation in self.options.parts]
        if operations:
            self.set_links(round_trip_ms, mbit_per_s)
        for operation in operations:
            for case in rounds * list(self.cases(operation, round_trip_ms, bool(mbit_per_s))):
                self.measure(case)

    def measure_first_frames(self):
        """Opens each study once on new gateways. The growth of that time with the latency counts the round trips."""
        for round_trip_ms in self.options.rounds * [NEAR_ROUND_TRIP_MS, FAR_ROUND_TRIP_MS]:
            self.set_links(round_trip_ms)
            for state, role, build in itertools.product(self.studies, ["leader", "other"], self.builds):
                # This opens the connections and their congestion windows. The gateway keeps nothing of the study.
                testbed = self.testbeds[build]
                self.clients.wado(gateway(testbed, sites_by_role(testbed)[role]), self.studies[state])
                self.measure(Case(round_trip_ms, "first", role, state, build))

    def measure_adaptation(self):
        """Raises the latency under a running gateway, and waits until it stores as fast as a newly started one."""
        server = gateway(self.testbeds[""], sites_by_role(self.testbeds[""])["leader"])
        self.set_links(TARGET_ROUND_TRIP_MS)
        reference = store(server, self.store_paths)
        self.set_links(0)
        store(server, self.store_paths)
        self.network.set_round_trip(TARGET_ROUND_TRIP_MS)
        changed_at = time.monotonic()
        while True:
            rate = store(server, self.store_paths)
            elapsed_s = time.monotonic() - changed_at
            if rate >= ADAPTED_FRACTION * reference or elapsed_s > ADAPTATION_TIMEOUT_S:
                break
        sample = {"images_per_s": rate, "reference_images_per_s": reference, "adaptation_s": elapsed_s}
        self.record(Case(TARGET_ROUND_TRIP_MS, "adapt", "leader"), sample)


def parse_options():
    def path(text):
        return Path(text).absolute()

    def count(text):
        if int(text) < 1:
            raise ValueError(text)
        return int(text)

    def latencies(text):
        return sorted({int(value) for value in text.split(",")})

    parser = argparse.ArgumentParser(
        "cargo xtask bench studies",
        description=__doc__,
        epilog="\n".join(["parts:", *(f"  {name:12} {title}" for name, title in PARTS.items()), "", EXAMPLES]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", help="what to measure (default: everything that the topology supports)")
    add("--topology", choices=["three-sites", "two-sites-witness"], default="three-sites", help="(default: %(default)s)")
    add("--latencies", type=latencies, default="2,20", help="round-trip times in ms (default: %(default)s)")
    add("--rounds", type=count, default=3, help="rounds at the default latencies (default: %(default)s)")
    add("--other-rounds", type=count, default=1, help="rounds at the other latencies (default: %(default)s)")
    add("--slices", type=count, default=500, help="slices in each study (default: %(default)s)")
    add("--store-slices", type=count, default=100, help="how many of them a timed C-STORE sends (default: %(default)s)")
    add("--baseline", type=path, metavar="DIR", help="alternate with the binaries in this directory, and fail if those are faster")
    add("--no-peers", dest="peers", action="store_false", help="do not measure Orthanc")
    add("--out", type=path, metavar="DIR", help="where to write the results (default: target/bench-studies)")
    add("--json", action="store_true", help="print JSON instead of tables")
    # `cargo xtask` sets these options.
    add("--binaries", type=path, required=True, help=argparse.SUPPRESS)
    add("--images", type=path, required=True, help=argparse.SUPPRESS)
    add("--machine", help=argparse.SUPPRESS)
    add("--commit", help=argparse.SUPPRESS)
    options = parser.parse_args()
    parts = [part for part in PARTS if options.topology == "three-sites" or part not in THREE_SITE_PARTS]
    options.parts = options.parts or parts
    if unknown := set(options.parts) - set(parts):
        parser.error(f"no part {unknown.pop()} for {options.topology}; choose from {', '.join(parts)}")
    if "cache" in options.parts and not {"wado", "viewer"}.intersection(options.parts):
        parser.error("the part cache requires wado or viewer")
    return options


def main():
    options = parse_options()
    options.out.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as cleanup:
        benchmark = Benchmark(options, cleanup)
        benchmark.run()
    results = benchmark.results
    report = {"options": vars(options), "results": results.rows(), "means": results.means(), "targets": results.targets()}
    report_json = json.dumps(report, indent=1, default=str)
    tables = format_tables(report)
    (options.out / "studies.json").write_text(report_json)
    (options.out / "studies.md").write_text(tables)
    (options.out / "studies.svg").write_text(plot(report["results"]))
    print(report_json if options.json else tables)
    progress(f"Wrote studies.json, studies.md and studies.svg to {options.out}")
    if regressions := results.regressions():
        sys.exit(f"error: slower than the baseline: {'; '.join(regressions)}")


if __name__ == "__main__":
    main()
