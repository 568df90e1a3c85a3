"""Sends concurrent requests to a gateway, and checks that all succeed or that all fail in time with the right cause.

usage: gateway_requests.py GATEWAY_TOML ACCESS_KEY_JSON CAUSE REQUEST...

CAUSE is `none`, or a regular expression that each error must match. Each REQUEST names a function in this file.
"""

import io
import json
import os
import re
import sys
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from pydicom import Dataset, FileMetaDataset, uid
from pynetdicom import AE

CONFIG_PATH, ACCESS_KEY, CAUSE, *REQUESTS = sys.argv[1:]
os.environ["no_proxy"] = "*"
CONFIG = tomllib.loads(Path(CONFIG_PATH).read_text())
STUDIES = f"http://{CONFIG['web']['listen']}/dicom-web/studies"
HTTP = httpx.Client(timeout=60)
OUT_OF_RESOURCES = 0xA700
FAILURE_SECONDS_MAX = 10
# A store is held for up to 25 seconds, and must be answered before a modality gives up.
HELD_SECONDS_MAX = 30


def image():
    dataset = Dataset()
    dataset.SOPClassUID = uid.SecondaryCaptureImageStorage
    dataset.StudyInstanceUID = "1.2"
    dataset.SeriesInstanceUID = "1.2.3"
    dataset.SOPInstanceUID = uid.generate_uid()
    dataset.PatientID = "P1"
    dataset.add_new(0x7FE00010, "OB", bytes(64))
    dataset.file_meta = FileMetaDataset()
    dataset.file_meta.TransferSyntaxUID = uid.ExplicitVRLittleEndian
    return dataset


def http_error(response):
    """Returns the text of a temporary failure, or None after a success."""
    assert response.status_code in (200, 503), (response.url, response.status_code, response.text)
    return None if response.status_code == 200 else response.headers.get("warning", "") + response.text


def c_store():
    entity = AE("CT")
    entity.add_requested_context(uid.SecondaryCaptureImageStorage, uid.ExplicitVRLittleEndian)
    host, port = CONFIG["dicom"]["listen"].split(":")
    association = entity.associate(host, int(port))
    response = association.send_c_store(image())
    association.release()
    assert response.Status in (0, OUT_OF_RESOURCES), response
    return response.ErrorComment if response.Status else None


def stow():
    file = io.BytesIO()
    image().save_as(file, enforce_file_format=True)
    return http_error(HTTP.post(STUDIES, content=file.getvalue(), headers={"content-type": "application/dicom"}))


def qido():
    return http_error(HTTP.get(STUDIES))


def wado():
    return http_error(HTTP.get(STUDIES + "/1.2"))


def s3():
    key = json.loads(ACCESS_KEY)
    request = AWSRequest("GET", f"http://{CONFIG['s3']['listen']}/")
    S3SigV4Auth(Credentials(key["access_key_id"], key["secret_access_key"]), "s3", "us-east-1").add_auth(request)
    return http_error(HTTP.get(request.url, headers=dict(request.headers)))


def check(name):
    started_at = time.monotonic()
    error = globals()[name]()
    seconds = time.monotonic() - started_at
    result = f"{name} took {seconds:.1f} s: {error}"
    print(result, flush=True)
    if CAUSE == "none":
        assert error is None, result
    else:
        assert error is not None and re.search(CAUSE, error, re.IGNORECASE), f"{result}; expected the cause {CAUSE}"
        assert seconds < (HELD_SECONDS_MAX if name in ("c_store", "stow") else FAILURE_SECONDS_MAX), result


with ThreadPoolExecutor(len(REQUESTS)) as executor:
    list(executor.map(check, REQUESTS))
