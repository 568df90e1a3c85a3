"""Sends 10 CT images per second to a gateway for `cargo xtask bench heal --modality`.

Prints an empty line when it has begun, and the latencies as JSON when its standard input is closed.
"""

import json
import os
import select
import socket
import sys
import time

import numpy
import pydicom
from pydicom.data import get_testdata_file
from pydicom.uid import generate_uid
from pynetdicom import AE

INTERVAL_S = 0.1
STUDY_IMAGES = 300

dataset = pydicom.dcmread(get_testdata_file("CT_small.dcm"))
dataset.Rows = dataset.Columns = 512
modality = AE("MODALITY")
modality.add_requested_context(dataset.SOPClassUID, dataset.file_meta.TransferSyntaxUID)
association = modality.associate("127.0.0.1", int(sys.argv[1]), ae_title="PACSVAULT")
association.dul.socket.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
print(flush=True)
latencies_ms = []
errors = 0
started_at = time.monotonic()
while not select.select([sys.stdin], [], [], max(0, started_at + len(latencies_ms) * INTERVAL_S - time.monotonic()))[0]:
    if len(latencies_ms) % STUDY_IMAGES == 0:
        dataset.StudyInstanceUID = generate_uid()
        dataset.SeriesInstanceUID = generate_uid()
    dataset.SOPInstanceUID = generate_uid()
    dataset.PixelData = os.urandom(2 * 512 * 512)
    sent_at = time.monotonic()
    errors += association.send_c_store(dataset).get("Status") != 0
    latencies_ms.append(1000 * (time.monotonic() - sent_at))
association.release()
p50_ms, p99_ms = numpy.percentile(latencies_ms, [50, 99])
print(json.dumps({"p50_ms": p50_ms, "p99_ms": p99_ms, "operations": len(latencies_ms), "errors": errors}))
