"""A host of the cluster, whose one service is supervised as it is under systemd."""

import contextlib
import http.client
import os
import signal
import subprocess
import threading
import time
import tomllib

from .system import EXIT_WITH_PARENT, TIMEOUT_S

# RestartSec in the systemd units.
RESTART_DELAY_S = 5


def http_get(address, path):
    """Returns the status code and the text of the response. The code is None if the server does not respond."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=TIMEOUT_S)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError as error:
            return None, str(error)


class Clock:
    """The wall clock of the processes that are started with `environment`."""

    def __init__(self, path, environment, offset):
        self.path = path
        self.set(offset)
        environment |= {"LD_PRELOAD": os.environ["PACSVAULT_TEST_FAKETIME"], "FAKETIME_TIMESTAMP_FILE": str(path)}
        environment |= {"FAKETIME_CACHE_DURATION": "1", "FAKETIME_DONT_FAKE_MONOTONIC": "1", "NO_FAKE_STAT": "1"}

    def set(self, offset):
        self.offset = offset
        self.path.with_suffix(".new").write_text(offset)
        self.path.with_suffix(".new").rename(self.path)


class Host:
    """`role` is node, witness, object-store, gateway or provider. A new host is stopped."""

    def __init__(self, cluster, name, site, role):
        self.name = name
        self.site = site
        self.role = role
        self.address, self.prefix = cluster.network.add_host(name, site)
        self.root = cluster.directory / name
        service = "gateway" if role == "gateway" else "node"
        self.config_path = self.root / f"etc/pacsvault/{service}.toml"
        self.keys_dir = self.config_path.with_suffix("")
        self.data_dir = self.root / "var/lib/pacsvault"
        volume_count = (role == "node") * (2 if cluster.has_loop_devices else 1)
        self.volume_dirs = [self.root / f"srv/disk-{number + 1}" for number in range(volume_count)]
        self.log_path = cluster.directory / f"{name}.log"
        self.command = [cluster.binaries / f"pacsvault-{service}", "--config", self.config_path]
        self.environment = dict(cluster.environment)
        # The disks on loop devices, by mount point.
        self.disks = {}
        self.process = None
        # Faults and maintenance can overlap, so each `stop` needs its own `start`.
        self.stop_count = 1
        self.changed = threading.Condition()
        self.root.mkdir(exist_ok=True)
        if cluster.clock:
            self.clock = Clock(self.root / "clock", self.environment, cluster.clock.offset)
        threading.Thread(target=self._supervise, daemon=True).start()

    def config(self):
        return tomllib.loads(self.config_path.read_text())

    def set_recovery_window(self, window):
        """Takes effect at the next start. `None` selects the default."""
        lines = [line for line in self.config_path.read_text().splitlines(True) if not line.startswith("recovery_window")]
        setting = f'recovery_window = "{window}"\n' if window else ""
        self.config_path.write_text(setting + "".join(lines))

    def append_config(self, text):
        with self.config_path.open("a") as file:
            print(text, file=file)

    def get(self, path):
        """Sends a request to the operations port."""
        return http_get(self.config()["ops_listen"], path)

    def is_ready(self):
        status, text = self.get("/readyz")
        # A gateway is also ready while it can only read or only store.
        return status == 200 and "cannot" not in text

    def start(self):
        with self.changed:
            self.stop_count -= 1
            self.changed.notify_all()
            self.changed.wait_for(lambda: self.process or self.stop_count)

    def stop(self, number=signal.SIGKILL):
        with self.changed:
            self.stop_count += 1
            self.send_signal(number)
            self.changed.wait_for(lambda: not self.process)

    def send_signal(self, number):
        with self.changed:
            if self.process:
                self.process.send_signal(number)

    def _supervise(self):
        while True:
            with self.changed:
                self.changed.wait_for(lambda: self.stop_count == 0)
                command = [*EXIT_WITH_PARENT, *self.prefix, *self.command]
                with self.log_path.open("a") as log:
                    self.process = subprocess.Popen(command, env=self.environment, stdout=log, stderr=log)
                self.changed.notify_all()
            status = self.process.wait()
            with self.changed:
                self.process = None
                self.changed.notify_all()
                if self.stop_count:
                    continue
            print(f"{self.name} exited with status {status}; see {self.log_path}", flush=True)
            time.sleep(RESTART_DELAY_S)
