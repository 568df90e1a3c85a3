"""Five years of planned changes. The workload runs during each year's changes, and has its own report for each year.

Between two years, all hosts are off while their clocks advance.
"""

import shutil
import signal
from random import Random

from .experiment import RECOVERY_TIMEOUT_S, Experiment
from .faults import killed
from .maintenance import Maintenance
from .system import wait_until
from .workload import Workload


class Administrator(Maintenance):
    def cli(self, line):
        """No fault excuses a failure."""
        return self.cluster.cli(line)

    def rotate_keys(self):
        super().rotate_keys()
        self.back_up()

        def is_active():
            [status] = self.cli("security key status")
            return status["active_generation"] == status["generations"][-1]["number"]

        wait_until("the new keys", is_active)

    def rotate_ca(self):
        self.cli(f"security pki rotate-ca --bundle '{self.cluster.bundle}' {self.cluster.shares}")

    def replace_first_nodes(self):
        for site in self.cluster.topology.storage_sites:
            self.replace_node(self.cluster.select("node", site=site)[0])

    def reinstall_nodes(self):
        """Reinstalls the original nodes and witnesses that remain, and keeps their volumes."""
        for host in self.cluster.select("node", "witness"):
            if host.name.endswith("2") or host.role == "witness":
                self.experiment.wait_until_redundant()
                with self.experiment.disruption(f"Reinstall {host.name}"):
                    self._erase(host)
                    wait_until("the cluster to notice", lambda: self._is_down(host), RECOVERY_TIMEOUT_S, 1)
                    self.cluster.enroll(host)
                    self.cluster.add(host)
                    self.experiment.wait_until_up()

    def reinstall_gateways(self):
        for host in self.cluster.select("gateway"):
            with self.experiment.disruption(f"Reinstall {host.name}", down=[host.site]):
                self._erase(host)
                self.cluster.enroll(host)
                self.cluster.add(host)
                self.experiment.wait_until_up()

    def change_an_address(self):
        host = self.cluster.select("node")[0]
        with self.experiment.disruption(f"Move {host.name}"):
            host.stop(signal.SIGTERM)
            old_address = host.address
            host.address, host.prefix = self.cluster.network.add_host(host.name, host.site)
            host.config_path.write_text(host.config_path.read_text().replace(f'"{old_address}:', f'"{host.address}:'))
            host.start()
            self.experiment.wait_until_up()

    def enroll_successor(self):
        self.cluster.enroll_client("operator/successor")
        self.cli("access grant operator/successor operator access-admin --all-tenants --unattended")

    def leave(self):
        self.cluster.environment["PACSVAULT_CONFIG"] = str(self.cluster.directory / "operator-successor/config.toml")
        self.cli("access block operator/admin")

    def _erase(self, host):
        host.stop(signal.SIGTERM)
        shutil.rmtree(host.root / "etc")
        if host.data_dir in host.disks:
            host.disks[host.data_dir].replace()
        elif host.data_dir.exists():
            shutil.rmtree(host.data_dir)

    def _is_down(self, host):
        nodes = self.cluster.report("status").get("nodes", [])
        return any(node["name"] == host.name and node["layout_state"] == "down" for node in nodes)


def run_five_years(options, cluster):
    """Returns the worst exit status of the reports."""
    workload = Workload(cluster, options.out)
    experiment = Experiment(cluster, workload, None)
    administrator = Administrator(experiment, Random(options.seed))
    years = [
        [administrator.enroll_successor, administrator.rotate_keys],
        [administrator.replace_first_nodes],
        [administrator.rotate_ca, administrator.reinstall_nodes],
        [administrator.reinstall_gateways, administrator.change_an_address],
        [administrator.leave, administrator.rotate_ca, administrator.rotate_keys],
    ]
    workload.prepare()
    administrator.prepare()
    directories = [options.out / f"year-{number + 1}" for number in range(len(years))]
    for number, tasks in enumerate(years):
        if number > 0:
            with killed(cluster.select()):
                for owner in [cluster, *cluster.select()]:
                    owner.clock.set(f"+{number}y")
            experiment.wait_until_up()
            cluster.cli("cluster confirm-time --yes")
        workload.directory = directories[number]
        workload.directory.mkdir()
        workload.write_config()
        workload.start(f"--rate={options.rate}", f"--scale={options.scale}", f"--seed={options.seed + number}")
        for task in tasks:
            experiment.log(f"year {number + 1}: {task.__name__}")
            task()
        workload.stop()
    experiment.check_no_security_warning()
    statuses = []
    for workload.directory in directories:
        workload.write_config()
        workload.verify("After five years", [])
        statuses.append(workload.report())
    return max(statuses)
