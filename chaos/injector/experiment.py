"""The state that faults and maintenance share during a run."""

import contextlib
import threading
import time

from .system import wait_until

RECOVERY_TIMEOUT_S = 600


class Experiment:
    def __init__(self, cluster, workload, fault_duration_s):
        self.cluster = cluster
        self.workload = workload
        self.fault_duration_s = fault_duration_s
        self.is_ending = threading.Event()
        # Held for the duration of each fault.
        self.between_faults = threading.Lock()
        self.lock = threading.Lock()
        self.disruption_count = 0
        self.overlap = contextlib.ExitStack()

    def log(self, text):
        print(f"{time.strftime('%H:%M:%S', time.gmtime())} {text}", flush=True)

    @contextlib.contextmanager
    def disruption(self, text, down=(), is_tolerated=True):
        """Marks the time for which something is out of service.

        The gateways outside the sites in `down` must accept every store if the disruption is tolerated and is the only one.
        """
        options = [f"--down={site}" for site in down if site in self.cluster.topology.storage_sites]
        if not is_tolerated:
            options.append("--degraded")
        with self.lock:
            self.disruption_count += 1
            if self.disruption_count == 2:
                self.overlap.enter_context(self.workload.mark("Fault during a restart", "--degraded"))
        self.log(text)
        with self.workload.mark(text, *options):
            yield
        with self.lock:
            self.disruption_count -= 1
            if self.disruption_count == 1:
                self.overlap.close()

    def hold(self, random, expects_warning=True):
        """Leaves a fault in place. The longer durations exceed `healing.down_after` and the grace period of health."""
        with self.workload.mark("Health must warn", "--expect-warning") if expects_warning else contextlib.nullcontext():
            time.sleep(self.fault_duration_s or random.choice([3, 10, 25, 40, 70]))

    def wait_until_up(self):
        wait_until("all hosts to be up", self.cluster.is_up, RECOVERY_TIMEOUT_S, interval_s=1)

    def check_no_security_warning(self):
        """A security warning lasts until it is acknowledged, so one check covers the whole run."""
        self.wait_until_up()
        [status] = self.cluster.cli("status", check=False)
        if raised := [warning for warning in status["warnings"] if "security acknowledge" in warning["action"]]:
            raise Failure(f"routine work raised a security warning: {raised}")

    def wait_until_redundant(self):
        """Waits until the cluster claims that it could lose any site."""

        def is_redundant():
            statuses = {check["name"]: check["status"] for check in self.cluster.report("health").get("checks", [])}
            return statuses.get("site-redundancy") == statuses.get("durability-target") == "ok"

        wait_until("all data to be redundant", is_redundant, RECOVERY_TIMEOUT_S, interval_s=2)
