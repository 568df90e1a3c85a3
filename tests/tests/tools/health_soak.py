"""Stores, retrieves and searches through DICOMweb as fast as possible, and fails on any error.

usage: health_soak.py WEB_ADDRESS SECONDS
"""

import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from dicomweb_client.api import DICOMwebClient
from pydicom.dataset import Dataset, FileMetaDataset
from pydicom.uid import CTImageStorage, ExplicitVRLittleEndian, generate_uid
from requests import Session

BASE_URL = f"{sys.argv[1]}/dicom-web"
DEADLINE = time.monotonic() + int(sys.argv[2])
CLIENT_COUNT = 4
SMALL_BYTES = 16 << 10
LARGE_BYTES = 8 << 20
# Large instances are stored rarely and read often, which limits the disk space that a long run needs.
LARGE_INTERVAL_S = 60
INSTANCES_PER_STUDY = 10


def store(client, study, size_bytes):
    """Stores a new instance, and returns the UIDs with which it is retrieved."""
    instance = Dataset()
    instance.preamble = bytes(128)
    instance.file_meta = FileMetaDataset()
    instance.file_meta.FileMetaInformationGroupLength = 0
    instance.file_meta.TransferSyntaxUID = ExplicitVRLittleEndian
    instance.file_meta.MediaStorageSOPClassUID = instance.SOPClassUID = CTImageStorage
    instance.file_meta.MediaStorageSOPInstanceUID = instance.SOPInstanceUID = generate_uid(None)
    instance.PatientID = instance.StudyInstanceUID = study
    instance.SeriesInstanceUID = f"{study}.1"
    instance.add_new("PixelData", "OW", os.urandom(size_bytes))
    assert "FailedSOPSequence" not in client.store_instances([instance])
    return study, instance.SeriesInstanceUID, instance.SOPInstanceUID


def run_client():
    session = Session()
    session.trust_env = False
    client = DICOMwebClient(BASE_URL, session=session)
    client.set_http_retry_params(retry=False)
    large_instances = []
    next_large_at = 0
    study_count = 0
    while time.monotonic() < DEADLINE:
        study = generate_uid(None)
        if time.monotonic() >= next_large_at:
            large_instances.append(store(client, study, LARGE_BYTES))
            next_large_at = time.monotonic() + LARGE_INTERVAL_S
        for _ in range(INSTANCES_PER_STUDY):
            store(client, study, SMALL_BYTES)
        assert len(client.search_for_studies(search_filters={"PatientID": study})) == 1
        assert len(client.retrieve_instance(*random.choice(large_instances)).PixelData) == LARGE_BYTES
        study_count += 1
    return study_count


with ThreadPoolExecutor(CLIENT_COUNT) as pool:
    clients = [pool.submit(run_client) for _ in range(CLIENT_COUNT)]
    print(f"{sum(client.result() for client in clients)} studies stored through the gateway")
