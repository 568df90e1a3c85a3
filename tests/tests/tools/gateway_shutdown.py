"""Sends SIGTERM to a gateway that has a shutdown delay, and checks each phase of its shutdown.

Usage: gateway_shutdown.py PID DICOM_PORT OPS_ADDRESS
"""

import http.client
import os
import signal
import socket
import sys
import time

from pynetdicom import AE
from pynetdicom.sop_class import Verification

TIMEOUT_S = 60


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.1)


def status(address, path):
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    connection.request("GET", path)
    return connection.getresponse().status


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def main(pid, port, ops):
    modality = AE()
    modality.add_requested_context(Verification)
    wait_until("the gateway can store", lambda: status(ops, "/readyz/store") == 200)

    os.kill(pid, signal.SIGTERM)
    wait_until("readiness fails", lambda: status(ops, "/readyz") == 503)
    association = modality.associate("127.0.0.1", port)
    assert association.is_established, "an association was refused during the delay"

    wait_until("the listener closes", lambda: not is_listening(port))
    assert status(ops, "/livez") == 200
    assert association.send_c_echo().Status == 0
    association.release()
    assert association.is_released


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
