"""A TCP proxy that chooses node ports as an external load balancer would.

Connections are distributed round robin over the machines that pass their health checks. A failed connection is not
retried on another machine, so every failure that Kubernetes causes is visible to the modality.
"""

import http.client
import itertools
import select
import socket
import socketserver
import threading
from contextlib import suppress
from dataclasses import dataclass

from .waiting import wait_until

BUFFER_BYTES = 1 << 16
CONNECT_TIMEOUT_S = 3
CHECK_INTERVAL_S = 1
CHECK_TIMEOUT_S = 1
DEFAULT_UNHEALTHY_THRESHOLD = 2


@dataclass(frozen=True)
class Backend:
    address: str
    port: int
    # Only a Service of type LoadBalancer has this port. Without it, the check connects to `port`.
    health_check_port: int | None

    def check_health(self):
        try:
            if self.health_check_port is None:
                socket.create_connection((self.address, self.port), CHECK_TIMEOUT_S).close()
                return True
            connection = http.client.HTTPConnection(self.address, self.health_check_port, timeout=CHECK_TIMEOUT_S)
            connection.request("GET", "/healthz", headers={"Connection": "close"})
            with connection.getresponse() as response:
                return response.status == 200
        except (OSError, http.client.HTTPException):
            return False


class Pool:
    """Removes a machine after `unhealthy_threshold` consecutive failed checks."""

    def __init__(self, backends, unhealthy_threshold):
        self.unhealthy_threshold = unhealthy_threshold
        self.failed_checks = dict.fromkeys(backends, unhealthy_threshold)
        self.connection_numbers = itertools.count()
        self.closed = threading.Event()
        for backend in backends:
            threading.Thread(target=self._monitor, args=[backend], daemon=True).start()

    def choose(self):
        """Returns the address and port for the next connection, or None if no machine is healthy."""
        healthy = [backend for backend, failures in self.failed_checks.items() if failures < self.unhealthy_threshold]
        if not healthy:
            return None
        backend = healthy[next(self.connection_numbers) % len(healthy)]
        return backend.address, backend.port

    def close(self):
        self.closed.set()

    def _monitor(self, backend):
        while not self.closed.is_set():
            if backend.check_health():
                self.failed_checks[backend] = 0
            else:
                self.failed_checks[backend] += 1
            self.closed.wait(CHECK_INTERVAL_S)


class LoadBalancer(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN

    def __init__(self):
        super().__init__(("127.0.0.1", 0), None)
        self.pool = Pool([], DEFAULT_UNHEALTHY_THRESHOLD)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def configure(self, backends, unhealthy_threshold):
        replacement = Pool(backends, unhealthy_threshold)
        wait_until("a machine accepts DICOM connections", replacement.choose)
        self.pool.close()
        self.pool = replacement

    def close(self):
        self.pool.close()
        self.shutdown()
        self.server_close()

    def finish_request(self, client, _address):
        if endpoint := self.pool.choose():
            with suppress(OSError), socket.create_connection(endpoint, CONNECT_TIMEOUT_S) as backend:
                relay({client: backend, backend: client})


def relay(destinations):
    """Copies data from each socket to its destination, until one of them is closed."""
    for source in destinations:
        source.settimeout(None)
        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while True:
        for source in select.select(list(destinations), [], [])[0]:
            if not (data := source.recv(BUFFER_BYTES)):
                return
            destinations[source].sendall(data)
