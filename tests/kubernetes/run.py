"""Runs pacsvault on real Kubernetes clusters and tests it under continuous C-STORE traffic. Requires root.

`cargo xtask kubernetes` builds the images and calls this script. See README.md.
"""

import argparse
import importlib
import os
import signal
import subprocess
import sys
import time
import tomllib
import traceback
from dataclasses import dataclass, field
from pathlib import Path

from harness import rig
from harness.environment import WORK_DIR, Environment
from harness.registry import SCENARIOS

# Contains the name of the topology that is installed on the running rig.
INSTALLED_MARKER = WORK_DIR / ".topology"
REPORT_HEADER = """\
| Scenario | Result | Duration | Longest write interruption | Failed stores | Images verified | Notes |
|---|---|---|---|---|---|---|"""


@dataclass
class Result:
    name: str
    passed: bool = False
    duration_s: float = 0
    # None if the scenario ended before writes were known to have resumed.
    interruption_s: float | None = None
    stores: int = 0
    failed_stores: int = 0
    verified_images: int = 0
    notes: list[str] = field(default_factory=list)

    def table_row(self):
        cells = [
            self.name,
            "passed" if self.passed else "FAILED",
            f"{self.duration_s:.0f} s",
            "unknown" if self.interruption_s is None else f"{self.interruption_s:.1f} s",
            f"{self.failed_stores} of {self.stores}",
            str(self.verified_images),
            "; ".join(self.notes),
        ]
        return f"| {' | '.join(cells)} |"


def parse_options():
    def path(text):
        return Path(text).resolve()

    target = rig.REPOSITORY / "target"
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="scenarios or topologies to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the scenarios and exit")
    parser.add_argument("--artifacts", type=path, default=target / "image", help="output of `xtask image` or `dist`")
    parser.add_argument("--binaries", type=path, default=target / "debug", help="directory of the client programs")
    parser.add_argument("--upgrade-binaries", type=path, help="directory of a second build, for the upgrade scenario")
    parser.add_argument("--out", type=path, default=target / "kubernetes", help="directory for logs and the report")
    parser.add_argument("--keep", action="store_true", help="stop at the first failure, and leave the rig running")
    parser.add_argument("--fresh", action="store_true", help="do not reuse the installation on a running rig")
    options = parser.parse_args()

    known_names = {scenario.name for scenario in SCENARIOS} | {scenario.topology.name for scenario in SCENARIOS}
    if unknown_names := set(options.names) - known_names:
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown_names))}; see --list")
    manifest = tomllib.loads((rig.REPOSITORY / "Cargo.toml").read_text())
    options.version = manifest["workspace"]["package"]["version"]
    options.image = options.artifacts / f"pacsvault-image-{options.version}.tar"
    options.backup_image = options.artifacts / f"pacsvault-backup-image-{options.version}.tar"
    return options


def create_rig(topology, options):
    rig.run("down")
    for context, machines in topology.clusters.items():
        rig.run("up", "-c", context, *machines)
    WORK_DIR.mkdir()
    (WORK_DIR / "deploy").symlink_to(rig.REPOSITORY / "deploy")
    chart = options.artifacts / f"pacsvault-{options.version}.tgz"
    if chart.exists():
        (WORK_DIR / chart.name).symlink_to(chart)
    else:
        source = rig.REPOSITORY / "deploy/helm/pacsvault"
        subprocess.run(["helm", "package", source, "--destination", WORK_DIR], check=True, stdout=subprocess.DEVNULL)
    if topology.preload_images:
        rig.run("load", options.image, options.backup_image)


def execute(scenario, env, result):
    if scenario.is_installation:
        scenario.run(env)
        INSTALLED_MARKER.write_text(scenario.topology.name)
        env.traffic.start()
    else:
        env.traffic.start()
        env.traffic.wait_for_stores(count=2)
        scenario.run(env)
    env.wait_until_healthy()
    env.traffic.wait_for_stores()
    env.traffic.stop()
    result.interruption_s = env.traffic.longest_interruption_s()
    result.verified_images = env.verify_images()
    if (limit := scenario.max_interruption_s) is not None:
        assert result.interruption_s <= limit, f"writes were interrupted for more than {limit} s"
    if (limit := scenario.max_failed_stores) is not None:
        assert len(env.traffic.failed_stores()) <= limit, f"more than {limit} stores failed"


def run_scenario(scenario, options):
    log_path = options.out / f"{scenario.name}.log"
    print(f"Running {scenario.name} (log: {log_path})", flush=True)
    result = Result(scenario.name)
    started_at = time.monotonic()
    with log_path.open("w") as log_file, rig.workstation_network():
        env = Environment(scenario.topology, options, log_file)
        try:
            execute(scenario, env, result)
            result.passed = True
        except Exception:
            traceback.print_exc()
            env.log(traceback.format_exc())
            env.log_diagnostics()
        finally:
            env.close()
    result.duration_s = time.monotonic() - started_at
    result.failed_stores = len(env.traffic.failed_stores())
    result.stores = len(env.traffic.stores())
    result.notes = env.notes
    print(result.table_row(), flush=True)
    return result


def run_topology(topology, selected, options):
    """Yields the results of the selected scenarios. After a failure, the next scenario gets a new installation."""
    installation = next(scenario for scenario in SCENARIOS if scenario.topology is topology)
    is_installed = rig.is_running() and INSTALLED_MARKER.exists() and INSTALLED_MARKER.read_text() == topology.name
    is_usable = is_installed and not options.fresh
    for scenario in selected:
        if scenario is installation or not is_usable:
            create_rig(topology, options)
            result = run_scenario(installation, options)
            yield result
            if not result.passed:
                return
        if scenario is not installation:
            result = run_scenario(scenario, options)
            yield result
        is_usable = result.passed


def run_selection(options):
    by_topology = {}
    for scenario in SCENARIOS:
        if not options.names or scenario.name in options.names or scenario.topology.name in options.names:
            by_topology.setdefault(scenario.topology, []).append(scenario)
    results = []
    for topology, selected in by_topology.items():
        for result in run_topology(topology, selected, options):
            results.append(result)
            if options.keep and not result.passed:
                return results
    return results


def main():
    for file in sorted(Path(__file__).with_name("scenarios").glob("*.py")):
        importlib.import_module(f"scenarios.{file.stem}")
    options = parse_options()
    if options.list:
        for scenario in SCENARIOS:
            summary = (scenario.run.__doc__ or "").partition("\n")[0]
            print(f"{scenario.topology.name:18}{scenario.name:30}{summary}")
        return 0
    if os.geteuid() != 0:
        sys.exit("error: the rig creates namespaces and mounts file systems; run it as root")
    if not options.image.exists():
        sys.exit(f"error: {options.image} does not exist; run `cargo xtask image --development` or pass --artifacts")

    os.environ["PATH"] = f"{options.binaries}:{rig.TOOLS / 'bin'}:{os.environ['PATH']}"
    os.environ["KUBECONFIG"] = str(rig.STATE / "kubeconfig")
    os.environ["KUBECACHEDIR"] = str(rig.STATE / "kubectl-cache")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.out.mkdir(parents=True, exist_ok=True)
    try:
        results = run_selection(options)
    finally:
        if not options.keep:
            rig.run("down")
    report = "\n".join([REPORT_HEADER, *(result.table_row() for result in results)])
    (options.out / "report.md").write_text(report + "\n")
    print(f"\n{report}")
    return 0 if all(result.passed for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
