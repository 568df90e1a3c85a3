"""The routine work of an operator, which continues during the faults."""

import itertools
import shutil
import signal
import time

import pydicom

from .experiment import RECOVERY_TIMEOUT_S
from .system import Failure, wait_until

PAUSE_S = 30
RETRY_DELAY_S = 5
REPOSITORY = "--repo backups --password-file backup-password"
# The tenant whose studies expire. Those of the workload are retained.
LEGACY = "--tenant legacy"


class Maintenance:
    def __init__(self, experiment, random):
        self.experiment = experiment
        self.cluster = experiment.cluster
        self.random = random
        self.numbers = itertools.count(3)

    def prepare(self):
        cli = self.cluster.cli
        (self.cluster.directory / "backup-password").write_text("a password")
        self.as_backup_job = self.cluster.enroll_client("backup/main")
        cli("access grant backup/main backup --all-tenants")
        cli(f"backup init {REPOSITORY}")
        cli(f"access grant operator/admin reader writer curator --unattended {LEGACY}")
        for tenant in ["", LEGACY]:
            cli(f"retention add baseline --years 10 --yes {tenant}")
            cli(f"retention trash configure --window 1m --yes {tenant}")

    def run(self, tasks):
        for task in itertools.cycle(self.random.sample(tasks, len(tasks))):
            if self.experiment.is_ending.wait(PAUSE_S):
                return
            self.experiment.log(f"maintenance: {task.__name__}")
            task()

    def retry(self, function, *arguments):
        """A step can fail during a fault, but must succeed when it is repeated afterward."""
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while True:
            try:
                return function(*arguments)
            except Failure as failure:
                with (self.cluster.directory / "maintenance.log").open("a") as log:
                    print(time.strftime("%H:%M:%S", time.gmtime()), failure, file=log)
                if time.monotonic() > deadline:
                    raise
            time.sleep(RETRY_DELAY_S)

    def cli(self, line):
        return self.retry(self.cluster.cli, line)

    def back_up(self):
        self.cli(f"backup run {REPOSITORY} {self.as_backup_job}")

    def expire_study(self):
        directory = self.cluster.directory / "old-study"
        self.cli(f"study generate '{directory}' --slices 2 --seed {next(self.numbers)}")
        for path in directory.iterdir():
            dataset = pydicom.dcmread(path)
            dataset.StudyDate = "20000105"
            dataset.save_as(path)
        self.cli(f"study put '{directory}' {LEGACY}")
        shutil.rmtree(directory)
        self.cli(f"retention expire --include-imported --yes {LEGACY}")

    def rotate_keys(self):
        self.cli(f"security key rotate --bundle '{self.cluster.bundle}' {self.cluster.shares}")

    def restart_nodes(self):
        for host in self.cluster.members():
            if self.experiment.is_ending.is_set():
                return
            # This is ExecStop in the systemd unit.
            self.retry(self.cluster.execute, [*host.prefix, *host.command, "--ok-to-stop", "--allow-unavoidable-outage"])
            with self.experiment.disruption(f"Restart {host.name}"):
                host.stop(signal.SIGTERM)
                host.start()
                wait_until(f"{host.name} to be ready", host.is_ready, RECOVERY_TIMEOUT_S)

    def replace_node(self, old=None):
        """Adds a node to a site, and drains another."""
        # One node of each site remains, because the workload's health command names it as an endpoint.
        old = old or self.cluster.select("node", site=self.random.choice(self.cluster.topology.storage_sites))[-1]
        new = self.cluster.new_host(f"{old.site}{next(self.numbers)}", old.site, "node")
        self.retry(self.cluster.enroll, new)
        self.cluster.add(new)
        # A fault must not wait for the return of a node that is leaving.
        with self.experiment.between_faults:
            del self.cluster.hosts[old.name]
        self.cli(f"node drain {old.name} --yes --wait")
        self.retry(self._remove_node, old)
        old.stop()

    def _remove_node(self, host):
        # An attempt with an unknown outcome may have removed the node.
        nodes = self.cluster.report("status").get("nodes")
        if not nodes or any(node["name"] == host.name for node in nodes):
            self.cluster.cli(f"node remove {host.name} --yes")
