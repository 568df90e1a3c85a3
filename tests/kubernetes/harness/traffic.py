"""Runs `pacsvault-workload` behind the load balancer. See docs/operations/chaos-testing.md.

The ledger lasts as long as the installation, and the measurements cover one scenario. A *write interruption* is the time
between two consecutive acknowledgments, so it includes the time that the modality spends waiting for a timeout.
"""

import itertools
import json
import subprocess
from contextlib import contextmanager

from .load_balancer import DEFAULT_UNHEALTHY_THRESHOLD, LoadBalancer
from .waiting import wait_until

MODALITY = "CT1"
# The workload needs one more permission than the modality in the documentation.
PERMISSIONS = {"query,retrieve}": "query,retrieve,reject}", "query, retrieve]": "query, retrieve, reject]"}
CONFIG = """\
ae_title = "{ae_title}"
called_ae_title = "PACSVAULT"
timeout = "10s"
sites.load-balancer.dicom = "127.0.0.1:{port}"
"""
# The studies have two to six images, so that new associations are frequent.
RUN_OPTIONS = ["--no-verify", "--rate=2", "--scale=0.005"]


class Traffic:
    def __init__(self, directory, discover_backends, log_file):
        self.directory = directory
        self.discover_backends = discover_backends
        self.log_file = log_file
        self.process = None
        self.load_balancer = LoadBalancer()
        directory.mkdir(exist_ok=True)
        port = self.load_balancer.server_address[1]
        (directory / "workload.toml").write_text(CONFIG.format(ae_title=MODALITY, port=port))
        self.ledger = directory / "ledger.jsonl"
        self.ledger.touch()
        self.earlier_bytes = self.ledger.stat().st_size

    def start(self):
        self.reconfigure_load_balancer()
        command = ["pacsvault-workload", "run", self.directory, *RUN_OPTIONS]
        self.process = subprocess.Popen(command, stdout=self.log_file, stderr=self.log_file)

    def stop(self):
        self.process.terminate()
        assert self.process.wait() == 0, "the workload failed; see the log"

    def close(self):
        if self.process:
            self.process.kill()
            self.process.wait()
        self.load_balancer.close()

    def reconfigure_load_balancer(self, unhealthy_threshold=DEFAULT_UNHEALTHY_THRESHOLD):
        """Picks up added machines and changed node ports."""
        self.load_balancer.configure(self.discover_backends(), unhealthy_threshold)

    @contextmanager
    def paused(self):
        """Suspends the workload. The pause counts as a write interruption."""
        self.stop()
        yield
        self.start()

    def verify(self):
        """Checks every image in the ledger, and returns their number."""
        command = ["pacsvault-workload", "verify", self.directory, "--retry-for=10s", "--json"]
        output = subprocess.run(command, stdout=subprocess.PIPE, stderr=self.log_file).stdout
        assert output, "the verification could not run; see the log"
        report = json.loads(output)
        # Each scenario has its own limits for availability.
        assert not report["findings"], report["findings"][:10]
        assert report["verifications"][-1]["instances"] > 0, "nothing was verified"
        return report["verifications"][-1]["instances"]

    def stores(self):
        """Returns the responses that the modality has received in this scenario."""
        return store_records(self.ledger.read_bytes()[self.earlier_bytes :], "response")

    def failed_stores(self):
        return [store for store in self.stores() if store["outcome"] != "ok"]

    def earlier_studies(self):
        """Returns the UIDs of the studies that were acknowledged before this scenario."""
        content = self.ledger.read_bytes()[: self.earlier_bytes]
        acknowledged = {store["id"] for store in store_records(content, "response") if store["outcome"] == "ok"}
        return sorted({store["study"] for store in store_records(content, "request") if store["id"] in acknowledged})

    def wait_for_stores(self, count=5, timeout_s=120):
        """Waits until `count` more images in a row have been acknowledged."""
        earlier_count = len(self.stores())

        def has_stored():
            assert self.process.poll() is None, "the workload has exited; see the log"
            outcomes = [store["outcome"] for store in self.stores()[earlier_count:]]
            return outcomes[-count:] == ["ok"] * count

        wait_until(f"{count} consecutive images are acknowledged", has_stored, timeout_s)

    def longest_interruption_s(self):
        times_ms = [store["at_ms"] for store in self.stores() if store["outcome"] == "ok"]
        return max((later - earlier for earlier, later in itertools.pairwise(times_ms)), default=0) / 1000


def store_records(content, record_type):
    # The workload may still be writing the last line.
    records = map(json.loads, filter(None, content.split(b"\n")[:-1]))
    return [record for record in records if record["type"] == record_type and record["kind"] == "store"]
