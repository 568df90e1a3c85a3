"""Controls a cluster on the emulated network through `pacsvault-chaos testbed` (chaos/live/src/testbed.rs).

The sites are a, b and c. Site a consists of the nodes a1 and a2 and the gateway gateway-a, and so on.
"""

import contextlib
import http.client
import json
import os
import subprocess
import time
import tomllib
from pathlib import Path

SITES = ["a", "b", "c"]
TIMEOUT_S = 120
MANUAL_PACKING = '[packing]\nidle_after = "24h"\nmax_wait = "24h"\n'
SITE_CACHE = '[site_cache]\nsize = "8GiB"\n'


def wait_until(description, condition, timeout_s=TIMEOUT_S, interval_s=0.2):
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {timeout_s} s while waiting for {description}")
        time.sleep(interval_s)


def http_get(address, path):
    """Returns the status code and the text of the response. The code is None if the server is not listening."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except ConnectionError as error:
            return None, str(error)


def nodes_of(*sites):
    return [f"{site}{number}" for site in sites for number in (1, 2)]


def gateway_of(site):
    return f"gateway-{site}"


def peer_config(ae_title, settings=""):
    return f"""[peers.{ae_title}]
source_addresses = ["127.0.0.1"]
allow = ["store", "commit", "query", "retrieve"]
{settings}
"""


def data_set_of(file):
    """Returns a DICOM file without its file meta information, which every receiver rewrites."""
    return file[144 + int.from_bytes(file[140:144], "little") :]


def split_multipart(body, length):
    """Yields the content of each part in the first `length` bytes of a multipart body."""
    start = body.index(b"--")
    delimiter = b"\r\n" + body[start : body.index(b"\r\n", start)]
    while True:
        start = body.index(b"\r\n\r\n", start, length) + 4
        end = body.index(delimiter, start, length)
        yield body[start:end]
        start = end + len(delimiter)
        if body.startswith(b"--", start, length):
            return


class Testbed:
    """A context manager that creates the cluster's files in `directory`, and kills its processes at the end."""

    def __init__(self, chaos_binary, binaries, directory, environment=None):
        self.binaries = binaries
        self.directory = directory
        self.pids = {}
        self.process = subprocess.Popen(
            [chaos_binary, "testbed", binaries, directory],
            env=os.environ | (environment or {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.config_paths = {name: Path(path) for name, path in self._read_response().items()}

    def __enter__(self):
        return self

    def __exit__(self, error_type, *_):
        self.process.communicate()
        if error_type:
            for name in self.config_paths:
                print(f"--- {name}", *self.log(name).splitlines()[-15:], sep="\n")

    def _read_response(self):
        line = self.process.stdout.readline()
        if not line:
            raise RuntimeError(f"pacsvault-chaos exited with status {self.process.wait()}")
        return json.loads(line)

    def request(self, request, **arguments):
        print(json.dumps({"request": request, **arguments}), file=self.process.stdin, flush=True)
        return self._read_response()

    def config(self, name):
        return tomllib.loads(self.config_paths[name].read_text())

    def append_config(self, names, text):
        for name in names:
            with self.config_paths[name].open("a") as file:
                print(text, file=file)

    def log(self, name):
        path = self.config_paths[name].with_suffix(".log")
        return path.read_text() if path.exists() else ""

    def start(self, names):
        self.pids = self.request("start", names=names)

    def kill(self, names):
        self.request("kill", names=names)

    def set_network(self, round_trip_ms, isolated_site=None):
        self.request("set_network", round_trip_ms=round_trip_ms, isolated_site=isolated_site)

    def start_cluster(self, settings=""):
        """Starts all processes. `settings` is the cluster configuration in TOML."""
        self.start(nodes_of(*SITES))
        self.request("initialize")
        (self.directory / "cluster.toml").write_text(settings)
        self.cli("config", "apply", self.directory / "cluster.toml")
        self.restart_gateways()

    def restart_gateways(self):
        names = [gateway_of(site) for site in SITES]
        self.kill(names)
        self.start(names)
        wait_until("the gateways", lambda: all(map(self.is_fully_ready, names)))

    def readiness(self, name):
        return http_get(self.config(name)["ops_listen"], "/readyz")

    def is_fully_ready(self, name):
        status, text = self.readiness(name)
        # A gateway is also ready while it can only read or only store.
        return status == 200 and "cannot" not in text

    def metric(self, names, prefix, label=""):
        """Returns the sum of the samples that start with `prefix` and contain `label`. There must be at least one."""
        samples = []
        for name in names:
            _, text = http_get(self.config(name)["ops_listen"], "/metrics")
            samples += [line for line in text.splitlines() if line.startswith(prefix) and label in line]
        assert samples, f"{names} do not export {prefix}"
        return sum(float(sample.split()[-1]) for sample in samples)

    def cli(self, *arguments, config="admin.toml", site=None, check=True):
        """Runs a command and returns its lines of JSON. With `site`, it is subject to that site's network faults."""
        path = self.directory / config
        if site:
            source = self.config(gateway_of(site))["cluster"]["source_address"]
            text = f'{path.read_text()}site = "{site}"\nsource_address = "{source}"\n'
            path = self.directory / f"{site}-{config}"
            path.write_text(text)
            arguments += ("--endpoints", ",".join(self.config(node)["advertise"] for node in nodes_of(site)))
        command = [self.binaries / "pacsvault", "--config", path, *arguments, "--json"]
        result = subprocess.run(command, env={"HOME": self.directory}, capture_output=True, text=True)
        if result.returncode != 0 and (check or not result.stdout):
            raise RuntimeError(f"pacsvault {arguments} failed: {result.stdout[-2000:]}{result.stderr}")
        return [json.loads(line) for line in result.stdout.splitlines()]

    def leader(self):
        return self.cli("repair", "status", check=False)[0]["leader"]

    def wait_until_cached(self, study_uid, site):
        """Waits until the site has cached a study automatically."""
        self.cli("cache", "warm", study_uid, "--in-site", site, "--check", "--wait", "--timeout", f"{TIMEOUT_S}s")
