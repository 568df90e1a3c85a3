"""Stores and retrieves CT studies through the gateway at several latencies between sites, and compares with Orthanc.

docs/evaluation/benchmarks.md describes the method.
"""

import argparse
import contextlib
import json
import os
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from injector.host import http_get
from injector.system import wait_until
from study_clients import AE_TITLE, DISCARD, KEEP, Clients, Server, Study, start_process, store
from study_report import TARGET_ROUND_TRIP_MS, Case, Results, format_tables, plot
from testbed import DICOM_PORT, MANUAL_PACKING, SITE_CACHE, SITES, Testbed, UniformNetwork, peer_config

EXAMPLES = """examples:
  cargo xtask bench studies
  cargo xtask bench studies wado viewer --latencies 20 --rounds 5
  cargo xtask bench studies store --latencies 20 --baseline ../previous/target/benchmark
"""
RETRIEVALS = ["wado", "move", "get", "viewer"]
PARTS = [*RETRIEVALS, "cache", "store", "adapt"]
# Only this site has a site cache, so the same studies stay uncached in the other two.
CACHE_SITE = "c"
# The benchmark has its own network namespace, in which all ports are free.
DESTINATION_PORTS = {DISCARD: 11113, KEEP: 11114}
# The throughput probes would count as traffic of the retrieval during which they happen to run.
SMALL_PROBES = "[network]\nmin_throughput_mbit_per_s = 0\n"
WARM_UP_SLICES = 16
ADAPTATION_TIMEOUT_S = 45
# The write path has adapted when it reaches this fraction of the rate of a newly started gateway.
ADAPTED_FRACTION = 0.9


def progress(*values):
    print(*values, file=sys.stderr, flush=True)


def gateway(testbed, site):
    host = testbed.gateway(site)
    return Server(f"{host.address}:{DICOM_PORT}", host.config()["web"]["listen"], testbed.web_headers())


def sites_by_role(testbed):
    site = testbed.leader().site
    if site == CACHE_SITE:
        raise RuntimeError("the leader has moved to the site with the cache; run the benchmark on an idle machine")
    return {"leader": site, "other": "b" if site == "a" else "a"}


def usage(testbed, site):
    """Returns the cumulative traffic and CPU time."""

    def cpu_seconds(process):
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    return {
        "inter_site_bytes": testbed.network.inter_site_bytes(),
        "relay_cpu_s": sum(map(cpu_seconds, testbed.network.delay_lines)),
        "gateway_cpu_s": cpu_seconds(testbed.gateway(site).process),
        "nodes_cpu_s": sum(cpu_seconds(node.process) for node in testbed.select("node")),
    }


class Benchmark:
    def __init__(self, options, cleanup):
        self.network = UniformNetwork()
        self.options = options
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(dir=options.out)))
        self.results = Results()
        self.retrievals = [part for part in RETRIEVALS if part in options.parts]
        self.testbed = self.start_cluster(options.binaries, cleanup)
        self.clients = Clients(cleanup, self.directory, max(options.slices, WARM_UP_SLICES), DESTINATION_PORTS)
        self.orthanc = self.start_orthanc()

        self.testbed.cli(f"study generate '{self.directory}/templates' --slices 8")
        templates = sorted(self.directory.glob("templates/*.dcm"))
        self.warm_up_study = Study(1, WARM_UP_SLICES, templates, self.directory / "warm-up")
        self.studies = {
            "unpacked": Study(2, options.slices, templates, self.directory / "unpacked"),
            "packed": Study(3, options.slices, templates, self.directory / "packed"),
        }
        self.store_paths = self.studies["unpacked"].paths[: options.store_slices]
        os.sync()

    def start_cluster(self, binaries, cleanup):
        settings = MANUAL_PACKING + peer_config(AE_TITLE)
        for name, port in DESTINATION_PORTS.items():
            settings += peer_config(name, f'address = "{self.network.client_address}:{port}"')
        cache = SITE_CACHE if "cache" in self.options.parts else ""
        testbed = cleanup.enter_context(Testbed(self.network, binaries, self.directory))
        testbed.start(settings, lambda site: SMALL_PROBES + (cache if site == CACHE_SITE else ""))
        return testbed

    def start_orthanc(self):
        modalities = {**DESTINATION_PORTS, AE_TITLE: DESTINATION_PORTS[DISCARD]}
        settings = {
            "StorageDirectory": str(self.directory / "orthanc"),
            "HttpPort": 8042,
            "DicomPort": DICOM_PORT,
            "MaximumPduLength": 131072,
            "DicomModalities": {name: [name, "127.0.0.1", port] for name, port in modalities.items()},
            "Plugins": [os.environ["PACSVAULT_TEST_ORTHANC_DICOMWEB"]],
        }
        path = self.directory / "orthanc.json"
        path.write_text(json.dumps(settings))
        start_process(self.cleanup, ["Orthanc", path], path.with_suffix(".log"))
        server = Server(f"127.0.0.1:{settings['DicomPort']}", f"127.0.0.1:{settings['HttpPort']}", is_orthanc=True)
        wait_until("Orthanc", lambda: http_get(server.web, "/system")[0] == 200)
        return server

    def run(self):
        if self.retrievals:
            self.load_studies()
            if "cache" in self.options.parts:
                self.fill_cache()
        for round_trip_ms in self.options.latencies:
            self.set_latency(round_trip_ms)
            is_target = round_trip_ms == TARGET_ROUND_TRIP_MS
            rounds = self.options.rounds if is_target else self.options.other_rounds
            for _ in range(rounds):
                self.measure_retrievals(round_trip_ms, ["leader", "other"] if is_target else ["other"])
            if "store" in self.options.parts:
                self.measure_stores(round_trip_ms, rounds, self.options.baseline if is_target else None)
        if "adapt" in self.options.parts:
            self.measure_adaptation()

    def load_studies(self):
        progress("Storing the studies")
        server = gateway(self.testbed, "a")
        paths = self.warm_up_study.paths + self.studies["unpacked"].paths
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda target: store(target, paths, as_new_study=False), [server, self.orthanc]))
        # An import writes packs directly, so no garbage collection runs during the measurements.
        self.testbed.cli(f"study put '{self.studies['packed'].directory}'")
        self.testbed.cli(f"pack run {self.studies['packed'].uid}")
        for operation in {"move", "get"}.intersection(self.retrievals):
            for study in self.studies.values():
                self.clients.verify_dimse(operation, server, study)
        os.sync()

    def set_latency(self, round_trip_ms):
        """Changes the latency, and replaces the gateways with ones that have seen no other latency."""
        with self.testbed.gateways_stopped():
            self.network.set_round_trip(round_trip_ms)
        if self.retrievals:
            for server in [self.orthanc, *(gateway(self.testbed, site) for site in SITES)]:
                self.clients.wado(server, self.warm_up_study)

    def record(self, case, sample):
        self.results.add(case, sample)
        progress(*case, *(f"{name}={value:.2f}" for name, value in sample.items()))

    def time_retrieval(self, operation, server, study):
        sample = getattr(self.clients, operation)(server, study)
        return {"images_per_s": len(study.paths) / sample.pop("seconds"), **sample}

    def retrieve(self, case, site, study):
        before = usage(self.testbed, site)
        sample = self.time_retrieval(case.operation, gateway(self.testbed, site), study)
        if case.site == "filling":
            self.testbed.wait_until_cached(study.uid, site)
        # Responses that the gateway no longer needs may still be in transit.
        time.sleep(case.round_trip_ms / 1000)
        used = {name: value - before[name] for name, value in usage(self.testbed, site).items()}
        sample["inter_site_ratio"] = used["inter_site_bytes"] / study.size_bytes
        for process in ("gateway", "nodes", "relay"):
            sample[f"{process}_cpu_ms"] = used[f"{process}_cpu_s"] * 1000 / len(study.paths)
        self.record(case, sample)

    def fill_cache(self):
        """Measures the first retrieval in the site with the cache, including the traffic that fills the cache."""
        self.set_latency(TARGET_ROUND_TRIP_MS)
        self.testbed.wait_until_cached(self.warm_up_study.uid, CACHE_SITE)
        for state, study in self.studies.items():
            self.retrieve(Case(TARGET_ROUND_TRIP_MS, "wado", "filling", state), CACHE_SITE, study)

    def measure_retrievals(self, round_trip_ms, roles):
        for operation in self.retrievals:
            sites = {role: site for role, site in sites_by_role(self.testbed).items() if role in roles}
            if "cache" in self.options.parts and operation in ("wado", "viewer"):
                sites["cached"] = CACHE_SITE
            sample = self.time_retrieval(operation, self.orthanc, self.studies["unpacked"])
            self.record(Case(round_trip_ms, operation, "orthanc"), sample)
            for state, study in self.studies.items():
                for role, site in sites.items():
                    self.retrieve(Case(round_trip_ms, operation, role, state), site, study)

    def measure_stores(self, round_trip_ms, rounds, baseline_binaries):
        with contextlib.ExitStack() as cleanup:
            testbeds = {"": self.testbed}
            if baseline_binaries:
                testbeds["baseline"] = self.start_cluster(baseline_binaries, cleanup)
            for testbed in testbeds.values():
                for site in sites_by_role(testbed).values():
                    store(gateway(testbed, site), self.warm_up_study.paths)
            for _ in range(rounds):
                rate = store(self.orthanc, self.store_paths)
                self.record(Case(round_trip_ms, "store", "orthanc"), {"images_per_s": rate})
                for role in ("leader", "other"):
                    for variant, testbed in testbeds.items():
                        rate = store(gateway(testbed, sites_by_role(testbed)[role]), self.store_paths)
                        self.record(Case(round_trip_ms, "store", role, variant), {"images_per_s": rate})

    def measure_adaptation(self):
        """Raises the latency under a running gateway, and waits until it stores as fast as a newly started one."""
        server = gateway(self.testbed, sites_by_role(self.testbed)["leader"])
        self.set_latency(TARGET_ROUND_TRIP_MS)
        store(server, self.warm_up_study.paths)
        reference = store(server, self.store_paths)
        self.set_latency(0)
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
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("parts", nargs="*", default=PARTS, help=f"any of: {', '.join(PARTS)}; cache extends wado and viewer")
    add("--latencies", type=latencies, default="0,5,20,50", help="round-trip times in ms (default: %(default)s)")
    add("--rounds", type=count, default=3, help=f"rounds at {TARGET_ROUND_TRIP_MS} ms (default: %(default)s)")
    add("--other-rounds", type=count, default=1, help="rounds at the other latencies (default: %(default)s)")
    add("--slices", type=count, default=500, help="slices in each study (default: %(default)s)")
    add("--store-slices", type=count, default=100, help="how many of them a timed C-STORE sends (default: %(default)s)")
    add("--baseline", type=path, metavar="DIR", help="compare C-STORE with the binaries in this directory")
    add("--out", type=path, metavar="DIR", help="where to write the results (default: target/bench-studies)")
    add("--json", action="store_true", help="print JSON instead of tables")
    # `cargo xtask` sets these options.
    add("--binaries", type=path, required=True, help=argparse.SUPPRESS)
    add("--machine", help=argparse.SUPPRESS)
    add("--commit", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"unknown part {unknown.pop()}; choose from {', '.join(PARTS)}")
    if "cache" in options.parts and not {"wado", "viewer"}.intersection(options.parts):
        parser.error("the part cache requires wado or viewer")
    return options


def main():
    options = parse_options()
    options.out.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as cleanup:
        benchmark = Benchmark(options, cleanup)
        benchmark.run()
    report = {"options": vars(options), "results": benchmark.results.rows(), "targets": benchmark.results.targets()}
    report_json = json.dumps(report, indent=1, default=str)
    tables = format_tables(report)
    (options.out / "studies.json").write_text(report_json)
    (options.out / "studies.md").write_text(tables)
    (options.out / "studies.svg").write_text(plot(report["results"]))
    print(report_json if options.json else tables)
    progress(f"Wrote studies.json, studies.md and studies.svg to {options.out}")


if __name__ == "__main__":
    main()
