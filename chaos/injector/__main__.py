"""Runs the hospital workload on a temporary cluster while faults are injected, and then reads everything back with each
site down in turn. The exit status is that of `pacsvault-workload report`, or 2 if the run could not be completed."""

import argparse
import queue
import secrets
import shutil
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path
from random import Random

from .cluster import TOPOLOGIES, Cluster
from .experiment import Experiment
from .faults import FAULTS, PROCESS_FAULTS, killed, stay_off_until_now
from .lifecycle import run_five_years
from .maintenance import Maintenance
from .network import Loopback, Network
from .system import Failure, disable_fsync, enter_namespaces, run
from .workload import WEB_PKI, Workload

# These intervals are shortened, so that this work happens within a run.
INTERVALS = "packing.idle_after=10s packing.max_wait=1m gc.interval=1m"
SITE_CACHE = '[site_cache]\nsize = "64MiB"'
WEB_TLS = '[web.tls]\ncert = "{0}.pem"\nkey = "{0}.key"'
PAUSE_BETWEEN_FAULTS_S = 8
EXAMPLES = """\
examples:
  cargo xtask chaos site-outage
  cargo xtask chaos --topology cold-tier --minutes 30
"""


def parse_options():
    faults = "".join(f"  {name:18}{function.__doc__}\n" for name, function in FAULTS.items())
    layout = {"epilog": f"faults:\n{faults}\n{EXAMPLES}", "formatter_class": argparse.RawDescriptionHelpFormatter}
    parser = argparse.ArgumentParser("cargo xtask chaos", description=__doc__, **layout)
    add = parser.add_argument
    add("faults", nargs="*", metavar="FAULT", help="the faults to inject (default: all)")
    add("--topology", choices=TOPOLOGIES, default="three-sites", help="(default: %(default)s)")
    add("--minutes", type=float, help="inject the faults at random for this long, with maintenance (default: each one once)")
    add("--five-years", action="store_true", help="make five years of planned changes instead of injecting faults")
    add("--fault-seconds", type=float, help="the duration of each fault (default: 3 to 70)")
    add("--seed", type=int, default=secrets.randbelow(10**6), help="seeds the choices, but not the timing (default: random)")
    add("--rate", default="3", help="instances per second (default: %(default)s)")
    add("--scale", default="0.02", help="the size of the studies, relative to real ones (default: %(default)s)")
    add("--out", type=Path, help="a new directory for the report and the logs (default: target/chaos/TOPOLOGY-SEED)")
    add("--disable-fsync", action="store_true", help="test the checker: with this defect, a blackout must lose data")
    add("--binaries", type=Path, required=True, help=argparse.SUPPRESS)
    options = parser.parse_args()
    options.out = (options.out or Path(f"target/chaos/{options.topology}-{options.seed}")).absolute()
    if unknown := set(options.faults) - set(FAULTS):
        parser.error(f"unknown fault {unknown.pop()}; choose from {', '.join(FAULTS)}")
    if options.out.exists():
        parser.error(f"{options.out} exists; choose another directory with --out")
    return options


def create_cluster(options, is_root):
    def prepare_host(host):
        if host.role == "node":
            host.append_config(SITE_CACHE)
        if host.role == "gateway":
            # The workload sends its token only over TLS. A node certificate is the only kind that is valid for a server.
            name = f"web-{secrets.token_hex(4)}"
            cluster.cli(f"security pki issue {WEB_PKI} --role node {name} --host {host.address} --valid-for 3650d")
            host.append_config(WEB_TLS.format(cluster.directory / WEB_PKI / f"node-{name}"))

    network = Network() if is_root else Loopback()
    topology = TOPOLOGIES[options.topology]
    cluster = Cluster(options.binaries.absolute(), options.out / "cluster", network, topology, is_root, prepare_host)
    # The clock of a provider cannot be set.
    begins_in_past = "clock" in options.faults and not topology.bucket_sites
    cluster.directory.mkdir()
    if "clock" in options.faults or options.five_years:
        cluster.fake_clocks("-3d" if begins_in_past else "+0")
    cluster.cli(f"security pki init {WEB_PKI}")
    cluster.create()
    cluster.cli(f"cluster config set tenants.main.issuer=HOSPITAL {INTERVALS}")
    if begins_in_past:
        stay_off_until_now(cluster)
    return cluster


def schedule(options, random):
    if not options.minutes:
        yield from options.faults
        return
    deadline = time.monotonic() + 60 * options.minutes
    while True:
        for name in random.sample(options.faults, len(options.faults)):
            if time.monotonic() > deadline:
                return
            yield name


def inject_faults(experiment, options):
    random = Random(options.seed)
    for name in schedule(options, random):
        time.sleep(PAUSE_BETWEEN_FAULTS_S)
        experiment.wait_until_redundant()
        with experiment.between_faults:
            FAULTS[name](experiment, random)
    experiment.is_ending.set()


def run_concurrently(*functions):
    """Raises the first exception without waiting for the other functions."""
    results = queue.Queue()

    def call(function):
        try:
            results.put(function())
        except Exception as error:
            results.put(error)

    for function in functions:
        threading.Thread(target=call, args=[function], daemon=True).start()
    for _ in functions:
        if error := results.get():
            raise error


def read_without_each_site(experiment):
    cluster = experiment.cluster
    # The caches would hide missing shards.
    with killed(cluster.select()):
        for host in cluster.select("node"):
            host.config_path.write_text(host.config_path.read_text().replace(SITE_CACHE, ""))
    for site in cluster.topology.sites:
        experiment.wait_until_up()
        experiment.wait_until_redundant()
        reader = cluster.topology.storage_sites.replace(site, "")[0]
        experiment.log(f"Read everything without site {site}")
        with killed(cluster.select(site=site)):
            if not experiment.workload.verify(f"Without site {site}", [reader]):
                return


def run_experiment(options, cluster):
    workload = Workload(cluster, options.out)
    experiment = Experiment(cluster, workload, options.fault_seconds)
    maintenance = Maintenance(experiment, Random(options.seed))
    workload.prepare()
    maintenance.prepare()
    workload.start(f"--rate={options.rate}", f"--scale={options.scale}", f"--seed={options.seed}")
    activities = [lambda: inject_faults(experiment, options)]
    if options.disable_fsync:
        # The cluster must still exist after the blackout.
        run("sync --file-system", *(path for host in cluster.select() for path in host.disks))
    else:
        activities.append(lambda: maintenance.run([maintenance.back_up, maintenance.expire_study]))
    if options.minutes:
        activities.append(lambda: maintenance.run([maintenance.restart_nodes, maintenance.replace_node, maintenance.rotate_keys]))
    try:
        run_concurrently(*activities)
        workload.stop()
        experiment.check_no_security_warning()
        read_without_each_site(experiment)
    except (Failure, subprocess.TimeoutExpired):
        for command in ["health", "status", "storage repair status"]:
            print(cluster.report(command), file=sys.stderr)
        workload.stop()
        workload.verify("After the failure", [])
        raise
    finally:
        status = workload.report()
    for log in cluster.directory.glob("*.log"):
        if "panicked" in log.read_text(errors="replace"):
            raise Failure(f"{log} reports a panic")
    return status


def main():
    options = parse_options()
    is_root = enter_namespaces()
    for number in [signal.SIGTERM, signal.SIGHUP]:
        signal.signal(number, signal.default_int_handler)
    options.faults = [] if options.five_years else options.faults or list(FAULTS)
    if options.faults and not is_root:
        omitted = [name for name in options.faults if name not in PROCESS_FAULTS]
        options.faults = [name for name in options.faults if name in PROCESS_FAULTS]
        print(f"Left out, because they need root: {', '.join(omitted) or 'no faults'}")
        if not options.faults:
            raise Failure(f"no fault remains; choose from {', '.join(PROCESS_FAULTS)}")
    if options.disable_fsync:
        disable_fsync()
    print(f"Creating the cluster in {options.out}, with seed {options.seed}", flush=True)
    options.out.mkdir(parents=True)
    cluster = create_cluster(options, is_root)
    status = (run_five_years if options.five_years else run_experiment)(options, cluster)
    if status == 0:
        for host in cluster.select():
            host.stop()
        for path in filter(Path.is_dir, list(cluster.directory.iterdir())):
            shutil.rmtree(path, ignore_errors=True)
    return status


try:
    sys.exit(main())
except (Failure, subprocess.TimeoutExpired) as error:
    print(f"error: {error}", file=sys.stderr)
    sys.exit(2)
except Exception:
    # The default status would mean that data was lost.
    traceback.print_exc()
    sys.exit(2)
except KeyboardInterrupt:
    sys.exit(128 + signal.SIGINT)
