"""Shared helpers for s3_scenarios.py: the cluster, its gateways, access keys and external programs."""

import json
import os
import subprocess
import sys
import time
import tomllib
import urllib.error
import urllib.request
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from botocore.handlers import add_expect_header
from http2_proxy import Http2Proxy

SCENARIOS, BIN_DIR, CLUSTER_DIR, *PIDS = sys.argv[1:]
DOCS = Path(__file__).resolve().parents[3] / "docs"
os.chdir(CLUSTER_DIR)
FULL = os.environ.get("PACSVAULT_FULL", "0") not in ["", "0"]
MIB = 1 << 20
LIBFAKETIME = os.environ["PACSVAULT_TEST_FAKETIME"]
# Remove inherited settings, which may refer to other object stores or clusters.
for name in [name for name in os.environ if name.startswith(("AWS_", "RCLONE_", "RESTIC_", "PACSVAULT_"))]:
    del os.environ[name]
os.environ |= {
    "HOME": CLUSTER_DIR,
    "PACSVAULT_CONFIG": "admin.toml",
    "no_proxy": "*",
    "NO_PROXY": "*",
    "AWS_DEFAULT_REGION": "us-east-1",
}
os.environ["PATH"] = os.pathsep.join([BIN_DIR, str(Path(sys.executable).parent), os.environ["PATH"]])
GATEWAYS = {name: tomllib.loads(Path(name, "gateway.toml").read_text()) for name in ["plain", "secure", "eager"]}
HTTP_URL = "http://" + GATEWAYS["plain"]["s3"]["listen"]
HTTPS_URL = "https://" + GATEWAYS["secure"]["s3"]["listen"]
EAGER_URL = "http://" + GATEWAYS["eager"]["s3"]["listen"]
HTTP_VERSION = os.environ["HTTP_VERSION"]
# The endpoint for clients that negotiate the HTTP version themselves.
NEGOTIATED_URL = HTTPS_URL
if HTTP_VERSION == "2":
    proxy = Http2Proxy(HTTP_URL)
    HTTP_URL = proxy.bridge_url
    NEGOTIATED_URL = proxy.url
    EAGER_URL = Http2Proxy(EAGER_URL).bridge_url


def run(*argv, env={}, succeeds=True):
    """Runs a program and returns its output. With `succeeds=None`, any exit status is accepted."""
    result = subprocess.run(argv, env=os.environ | env, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    assert succeeds in [None, result.returncode == 0], (argv, result.stdout[-2000:], result.stderr[-2000:])
    return result.stdout if succeeds else result.stdout + result.stderr


def run_cli(line, **kwargs):
    return run("pacsvault", *line.split(), **kwargs)


def eventually(description, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out after 60 s waiting until {description}"
        time.sleep(0.1)


def create_access_key(name, options=""):
    created = json.loads(run_cli(f"access key create {name} {options} --json"))
    return {"AWS_ACCESS_KEY_ID": created["access_key_id"], "AWS_SECRET_ACCESS_KEY": created["secret_access_key"]}


def s3_client(keys, url=HTTP_URL, tries=1, **config):
    """Returns a boto3 client. Retries are disabled by default because they would hide errors."""
    config = Config(
        **{"signature_version": "s3v4", "retries": {"total_max_attempts": tries}, "max_pool_connections": 32} | config
    )
    client = boto3.client(
        "s3", endpoint_url=url, verify="pki/ca.pem", config=config, **{name.lower(): keys[name] for name in keys}
    )
    if HTTP_VERSION == "2":
        # botocore cannot parse a response to `Expect` without a reason phrase, which HTTP/2 does not have.
        client.meta.events.unregister("before-call.s3", add_expect_header)
    return client


class Bucket:
    """Wraps an S3 client and passes the same bucket name to every call."""

    def __init__(self, s3, name):
        self.s3 = s3
        self.name = name

    def __getattr__(self, call):
        return lambda **kwargs: getattr(self.s3, call)(Bucket=self.name, **kwargs)

    def create(self, **kwargs):
        self.create_bucket(**kwargs)
        return self

    def put(self, key, body=b"x", **kwargs):
        return self.put_object(Key=key, Body=body, **kwargs)

    def read(self, key, **kwargs):
        return self.get_object(Key=key, **kwargs)["Body"].read()

    def pages(self, call="list_objects_v2", **kwargs):
        return self.s3.get_paginator(call).paginate(Bucket=self.name, **kwargs)

    def keys(self, **kwargs):
        return [entry["Key"] for page in self.pages(**kwargs) for entry in page.get("Contents", [])]

    def begin_upload(self, key, **kwargs):
        return {"Key": key, "UploadId": self.create_multipart_upload(Key=key, **kwargs)["UploadId"]}

    def put_part(self, upload, number, body, **kwargs):
        response = self.upload_part(**upload, PartNumber=number, Body=body, **kwargs)
        return {"PartNumber": number} | {
            name: response[name] for name in response if name == "ETag" or name.startswith("Checksum")
        }

    def complete(self, upload, parts, **kwargs):
        return self.complete_multipart_upload(**upload, MultipartUpload={"Parts": parts}, **kwargs)


def outcome(call, *arguments, **kwargs):
    """Calls `call` and returns its S3 error code, or "ok" if it succeeds."""
    try:
        call(*arguments, **kwargs)
        return "ok"
    except ClientError as error:
        return error.response["Error"]["Code"]


def assert_error(code, call, *arguments, **kwargs):
    actual_code = outcome(call, *arguments, **kwargs)
    assert actual_code == code, f"{actual_code} was returned instead of {code}"


def http(method, url, body=None, **headers):
    """Sends an HTTP request without an S3 library, and returns the status, headers and body."""
    request = urllib.request.Request(
        url, body, {name.replace("_", "-"): value for name, value in headers.items()}, method=method
    )
    try:
        response = urllib.request.urlopen(request, timeout=60)
    except urllib.error.HTTPError as error:
        response = error
    return response.status, response.headers, response.read()


def write_random_files(name, sizes):
    """Writes files of random bytes, and returns their contents by relative path."""
    for file, size in sizes.items():
        Path(name, file).parent.mkdir(parents=True, exist_ok=True)
        Path(name, file).write_bytes(os.urandom(size))
    return read_files(name)


def read_files(name):
    return {str(path.relative_to(name)): path.read_bytes() for path in Path(name).rglob("*") if path.is_file()}
