"""Tests the S3 endpoint with boto3, awscli, mc, rclone and restic.

usage: s3_scenarios.py SCENARIO,SCENARIO... BIN_DIR CLUSTER_DIR NODE=PID...

Each SCENARIO names a function that this file defines or imports. BIN_DIR contains the pacsvault binaries, CLUSTER_DIR is
the directory of a running cluster, and each NODE=PID gives the process ID of a node.
"""

import contextlib
import io
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import traceback
import zlib
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from hashlib import md5, sha1, sha256
from pathlib import Path

from awscrt.checksums import crc32c, crc64nvme
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_backup import bucket_backup
from s3_compatibility import deletion_limits, guarantees, mc, rclone, slow_operations, variations
from s3_fixture import DOCS, FULL, GATEWAYS, LIBFAKETIME, MIB, SCENARIOS, PIDS, HTTP_URL, HTTPS_URL, Bucket
from s3_fixture import (
    HTTP_VERSION,
    s3_client,
    read_files,
    eventually,
    write_random_files,
    http,
    create_access_key,
    outcome,
    assert_error,
    run,
    run_cli,
)

KEYS = create_access_key(f"app-http{HTTP_VERSION}")
S3 = s3_client(KEYS)
S3_TLS = s3_client(KEYS, HTTPS_URL)
PAST = datetime(2020, 1, 1, tzinfo=UTC)
CHECKSUMS = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4),
    "CRC32C": lambda data: crc32c(data).to_bytes(4),
    "CRC64NVME": lambda data: crc64nvme(data).to_bytes(8),
    "SHA1": lambda data: sha1(data).digest(),
    "SHA256": lambda data: sha256(data).digest(),
}


def to_base64(digest):
    return b64encode(digest).decode()


def tags(**pairs):
    return [{"Key": key, "Value": value} for key, value in pairs.items()]


def pack(bucket, key):
    """Packs a bucket, and checks that this moves `key` into a pack without changing the listing."""
    before = bucket.list_object_versions()["Versions"]
    run_cli(f"storage pack run @{bucket.name}")
    assert json.loads(run_cli(f"object stat @{bucket.name}/{key} --json"))["pack"]
    assert bucket.list_object_versions()["Versions"] == before


def tampered_bodies(bucket):
    """Pins the text of the two errors of s3s that the gateway cannot recognize by their type."""
    signer = SigV4Auth(Credentials(KEYS["AWS_ACCESS_KEY_ID"], KEYS["AWS_SECRET_ACCESS_KEY"]), "s3", "us-east-1")
    chunks = "".join(f"{len(data)};chunk-signature={'0' * 64}\r\n{data}\r\n" for data in ["hello", ""]).encode()
    chunked = {
        "X-Amz-Content-SHA256": "STREAMING-AWS4-HMAC-SHA256-PAYLOAD",
        "X-Amz-Decoded-Content-Length": "5",
        "Content-Encoding": "aws-chunked",
    }
    for code, body, headers in [
        ("XAmzContentSHA256Mismatch", b"hello", {"X-Amz-Content-SHA256": sha256(b"other").hexdigest()}),
        ("SignatureDoesNotMatch", chunks, chunked),
    ]:
        request = AWSRequest(
            "PUT", f"{HTTP_URL}/{bucket.name}/tampered", headers | {"Content-Type": "text/plain"}, body
        )
        signer.add_auth(request)
        response = http("PUT", request.url, body, **dict(request.headers.items()))[2]
        assert f"<Code>{code}</Code>".encode() in response, response
    assert_error("NoSuchKey", bucket.read, "tampered")


def objects():
    bucket = Bucket(S3, "objects").create()
    data = os.urandom(300_000)
    assert "objects" in [entry["Name"] for entry in S3_TLS.list_buckets()["Buckets"]]
    headers = {
        "ContentType": "image/x-test",
        "CacheControl": "max-age=5",
        "ContentDisposition": "inline",
        "Metadata": {"patient": "Zq-Doe"},
    }
    etag = bucket.put("a", data, Tagging="ward=Zq-7", **headers)["ETag"]
    assert etag == f'"{md5(data).hexdigest()}"'
    pack(bucket, "a")
    bucket.copy_object(Key="copy", CopySource="objects/a")
    for key in ["a", "copy"]:
        response = S3_TLS.get_object(Bucket="objects", Key=key)
        assert (
            {name: response[name] for name in headers} == headers
            and response["Body"].read() == data
            and response["ETag"] == etag
        )
        assert bucket.get_object_tagging(Key=key)["TagSet"] == tags(ward="Zq-7")
    bucket.put_object_tagging(Key="a", Tagging={"TagSet": tags(a="1", b="2")})
    assert bucket.get_object_tagging(Key="a")["TagSet"] == tags(a="1", b="2")
    for byte_range, part in {
        "0-0": data[:1],
        "65530-131080": data[65530:131081],
        "-7": data[-7:],
        "299990-999999": data[299990:],
    }.items():
        assert bucket.read("a", Range="bytes=" + byte_range) == part, byte_range
    assert_error("InvalidRange", bucket.read, "a", Range="bytes=300000-")
    assert_error("304", bucket.read, "a", IfNoneMatch=etag)
    assert_error("PreconditionFailed", bucket.read, "a", IfMatch='"other"')
    tampered_bodies(bucket)
    unusual_keys = ["d/", "d//e", "d/../f", "sp ace+%20&=?#", "ü/名", "@", "x" * 1024]
    for key in unusual_keys:
        bucket.put(key, key.encode())
    bucket.put("empty", b"")
    pack(bucket, "copy")
    assert [bucket.read(key).decode() for key in unusual_keys] == unusual_keys and bucket.read("empty") == b""
    assert bucket.keys(PaginationConfig={"PageSize": 3}) == sorted(
        [*unusual_keys, "a", "copy", "empty"], key=str.encode
    )
    assert_error("BucketNotEmpty", bucket.delete_bucket)
    assert "Errors" not in bucket.delete_objects(Delete={"Objects": [{"Key": key} for key in bucket.keys()]})
    assert_error("NoSuchKey", bucket.read, "a")
    bucket.delete_bucket()
    assert_error("NoSuchBucket", bucket.put, "a")
    assert_error("NoSuchBucket", bucket.read, "Zq-Doe")
    # Metadata and tags may identify a patient, so they must not appear in plaintext on disk, in logs or in metrics.
    assert (
        run(
            "grep",
            "-rlaE",
            "Zq-(Doe|7)",
            *map(str, Path().glob("*/*.log")),
            *map(str, Path().glob("*/data")),
            succeeds=None,
        )
        == ""
    )
    metrics = http("GET", f"http://{GATEWAYS['plain']['ops_listen']}/metrics")[2].decode()
    assert "pacsvault_gateway_s3_requests_total{" in metrics and "Zq-" not in metrics


def checksums():
    """Tests every checksum algorithm. boto3 sends the checksum in a trailer over TLS, and in a header otherwise."""
    data = os.urandom(200_000)
    checksum_mode = {"ChecksumMode": "ENABLED"}
    for bucket in [Bucket(S3, "sums").create(), Bucket(S3_TLS, "sums")]:
        for name, digest in CHECKSUMS.items():
            bucket.put(name, data, ChecksumAlgorithm=name)
            response = bucket.get_object(Key=name, **checksum_mode)
            assert response["Checksum" + name] == to_base64(digest(data)) and response["Body"].read() == data, name
            assert_error("BadDigest", bucket.put, "wrong", data, **{"Checksum" + name: to_base64(digest(b"other"))})
        assert_error("BadDigest", bucket.put, "CRC32", b"new", ContentMD5=to_base64(md5(b"other").digest()))
        assert bucket.read("CRC32") == data
    # A truncated request body must not create an object.
    url = S3.generate_presigned_url("put_object", {"Bucket": "sums", "Key": "short"})
    host = HTTP_URL.removeprefix("http://")
    with socket.create_connection(host.split(":"), timeout=60) as connection:
        connection.sendall(
            f"PUT {url.removeprefix(HTTP_URL)} HTTP/1.1\r\nhost: {host}\r\ncontent-length: 300000\r\n\r\n".encode()
            + data
        )
        connection.shutdown(socket.SHUT_WR)
        assert b" 200 " not in connection.recv(100)
    assert bucket.keys() == sorted(CHECKSUMS)


def multipart():
    bucket = Bucket(S3, "parts").create()
    other = Bucket(S3_TLS, "parts")
    pieces = [os.urandom(5 * MIB), os.urandom(1000)]
    content = b"".join(pieces)
    composite = to_base64(CHECKSUMS["SHA256"](b"".join(map(CHECKSUMS["SHA256"], pieces)))) + "-2"
    for name, expected in {"SHA256": composite, "CRC64NVME": to_base64(CHECKSUMS["CRC64NVME"](content))}.items():
        upload = bucket.begin_upload(name, ChecksumAlgorithm=name, Metadata={"a": "b"})
        bucket.put_part(upload, 2, b"to be replaced", ChecksumAlgorithm=name)
        parts = [
            gateway.put_part(upload, index + 1, pieces[index], ChecksumAlgorithm=name)
            for index, gateway in enumerate([bucket, other])
        ]
        assert [entry["Size"] for entry in other.list_parts(**upload)["Parts"]] == [
            5 * MIB,
            1000,
        ] and name not in bucket.keys()
        assert_error("InvalidPartOrder", bucket.complete, upload, parts[::-1])
        assert_error("InvalidPart", bucket.complete, upload, [parts[0], parts[1] | {"ETag": parts[0]["ETag"]}])
        other.complete(upload, parts)
        response = bucket.get_object(Key=name, ChecksumMode="ENABLED")
        assert (response["Checksum" + name], response["Metadata"], response["Body"].read()) == (
            expected,
            {"a": "b"},
            content,
        )
        assert response["ETag"] == '"%s-2"' % md5(b"".join(md5(piece).digest() for piece in pieces)).hexdigest()
    response = bucket.get_object(Key="SHA256", PartNumber=2, ChecksumMode="ENABLED")
    assert (response["Body"].read(), response["ChecksumSHA256"]) == (
        pieces[1],
        to_base64(CHECKSUMS["SHA256"](pieces[1])),
    )
    assert bucket.get_object_attributes(Key="SHA256", ObjectAttributes=["ETag"])["ETag"] == response["ETag"].strip('"')
    upload = bucket.begin_upload("small")
    assert_error(
        "EntityTooSmall", bucket.complete, upload, [bucket.put_part(upload, number, b"x") for number in [1, 2]]
    )
    assert [entry["Key"] for entry in bucket.list_multipart_uploads()["Uploads"]] == ["small"]
    bucket.abort_multipart_upload(**upload)
    assert_error("NoSuchUpload", bucket.put_part, upload, 3, b"x")
    assert bucket.keys() == ["CRC64NVME", "SHA256"] and "Uploads" not in bucket.list_multipart_uploads()


def races():
    """Checks that exactly one of several concurrent conditional writes succeeds, across two gateways."""
    gateways = [Bucket(S3, "races").create(), Bucket(S3_TLS, "races")]

    def race(key, mark, **condition):
        with ThreadPoolExecutor(8) as pool:
            outcomes = list(
                pool.map(
                    lambda index: outcome(gateways[index % 2].put, key, b"%s %d" % (mark, index), **condition), range(8)
                )
            )
        assert outcomes.count("ok") == 1 and set(outcomes) <= {
            "ok",
            "PreconditionFailed",
            "ConditionalRequestConflict",
        }, outcomes
        assert [gateway.read(key) for gateway in gateways] == [b"%s %d" % (mark, outcomes.index("ok"))] * 2

    for key in "abcdef":
        if key == "d":
            gateways[0].put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
        race(key, b"made", IfNoneMatch="*")
        race(key, b"changed", IfMatch=gateways[1].head_object(Key=key)["ETag"])
    assert len(gateways[0].list_object_versions()["Versions"]) == 3 + 3 * 2


def versions():
    bucket = Bucket(S3, "versions").create()
    bucket.put("a", b"before")
    bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    first, second = (bucket.put("a", b"same")["VersionId"] for _ in range(2))
    marker = bucket.delete_object(Key="a")
    assert marker["DeleteMarker"] and bucket.keys() == []
    assert_error("NoSuchKey", bucket.read, "a")
    assert_error("MethodNotAllowed", bucket.read, "a", VersionId=marker["VersionId"])
    pages = list(bucket.pages("list_object_versions", PaginationConfig={"PageSize": 1}))
    listed = [
        (entry["VersionId"], entry["IsLatest"])
        for page in pages
        for entry in page.get("DeleteMarkers", []) + page.get("Versions", [])
    ]
    assert listed == [(marker["VersionId"], True), (second, False), (first, False), ("null", False)], listed
    assert bucket.read("a", VersionId="null") == b"before"
    for version in [marker["VersionId"], second]:
        bucket.delete_object(Key="a", VersionId=version)
    assert bucket.head_object(Key="a")["VersionId"] == first
    bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Suspended"})
    bucket.put("a", b"after")
    assert [entry["VersionId"] for entry in bucket.list_object_versions()["Versions"]] == [
        "null",
        first,
    ] and bucket.read("a") == b"after"


def browsers():
    """Tests presigned URLs, presigned POST forms, CORS and virtual-hosted-style addressing."""
    bucket = Bucket(S3, "web").create()
    page = "https://viewer.example.org"
    presign = lambda call, seconds=600: S3.generate_presigned_url(call, {"Bucket": "web", "Key": "a b"}, seconds)
    short_lived = presign("get_object", 1)
    put = presign("put_object")
    get = presign("get_object")
    assert http("PUT", put, b"hello")[0] == 200 and http("GET", get)[::2] == (200, b"hello")
    for method, url in [
        ("DELETE", get),
        ("GET", get.replace("a%20b", "c")),
        ("GET", get.split("?")[0]),
        ("GET", HTTP_URL + "/web"),
    ]:
        assert http(method, url)[0] == 403, (method, url)
    for changed, status in [
        ({"key": "in/${filename}"}, 204),
        ({"key": "out/a"}, 403),
        ({"key": "in/b", "bucket": "other"}, 403),
    ]:
        fields = (
            S3.generate_presigned_post("web", "in/${filename}")["fields"]
            | changed
            | {'file"; filename="a.txt': "${filename}"}
        )
        form = "".join(
            f'--b\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n' for name, value in fields.items()
        )
        assert (
            http(
                "POST", HTTP_URL + "/web", f"{form}--b--\r\n".encode(), Content_Type="multipart/form-data; boundary=b"
            )[0]
            == status
        )
    assert bucket.keys() == ["a b", "in/a.txt"] and bucket.read("in/a.txt") == b"${filename}"
    with socket.create_connection(HTTP_URL.removeprefix("http://").split(":"), timeout=60) as connection:
        connection.sendall(b"PUT /web/a HTTP/1.1\r\nhost: s3.test\r\nexpect: 100-continue\r\ncontent-length: 9\r\n\r\n")
        assert b"connection: close" in connection.recv(4096), (
            "the client would send its next request into a closed connection"
        )
    preflight = lambda origin, method: http("OPTIONS", put, Origin=origin, Access_Control_Request_Method=method)
    assert preflight(page, "PUT")[0] == 403
    bucket.put_bucket_cors(
        CORSConfiguration={
            "CORSRules": [{"AllowedOrigins": ["https://*.example.org"], "AllowedMethods": ["GET", "PUT"]}]
        }
    )
    eventually("the CORS rule takes effect", lambda: preflight(page, "PUT")[1]["Access-Control-Allow-Origin"] == page)
    assert preflight("https://example.com", "PUT")[0] == preflight(page, "DELETE")[0] == 403
    assert http("GET", get, Origin=page)[1]["Access-Control-Allow-Origin"] == page
    assert "Access-Control-Allow-Origin" not in http("GET", get, Origin="https://example.com")[1]
    hosted = s3_client(KEYS, "http://s3.test", s3={"addressing_style": "virtual"}).generate_presigned_url(
        "get_object", {"Bucket": "web", "Key": "a b"}
    )
    assert http("GET", hosted.replace("http://web.s3.test", HTTP_URL), Host="web.s3.test")[2] == b"hello"
    eventually("the URL expires", lambda: http("GET", short_lived)[0] == 403)


def lifecycle():
    bucket = Bucket(S3, "aging").create()
    for key, tagging in {"kept": "", "tagged": "scratch=yes", "tmp/a": "", "young/a": "", "off/a": ""}.items():
        bucket.put(key, Tagging=tagging)
    rules = [
        {"Status": "Enabled", "Filter": {"Prefix": "tmp/"}, "Expiration": {"Date": PAST}},
        {"Status": "Enabled", "Filter": {"Tag": tags(scratch="yes")[0]}, "Expiration": {"Date": PAST}},
        {"Status": "Enabled", "Filter": {"Prefix": "young/"}, "Expiration": {"Days": 1}},
        {"Status": "Disabled", "Filter": {"Prefix": "off/"}, "Expiration": {"Date": PAST}},
    ]
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": rules})
    eventually("two objects expire", lambda: len(bucket.keys()) <= 3)
    assert (
        bucket.keys() == ["kept", "off/a", "young/a"]
        and "expiry-date" in bucket.head_object(Key="young/a")["Expiration"]
    )
    bucket.delete_bucket_lifecycle()


def unsupported():
    """Checks that unsupported features, especially protective ones, are rejected instead of silently ignored."""
    bucket = Bucket(S3_TLS, "lacking").create()
    transition_rules = {
        "Rules": [{"Status": "Enabled", "Filter": {}, "Transitions": [{"Days": 30, "StorageClass": "GLACIER"}]}]
    }
    outcomes = {
        "policy": outcome(bucket.put_bucket_policy, Policy="{}"),
        "website": outcome(bucket.put_bucket_website, WebsiteConfiguration={"IndexDocument": {"Suffix": "a"}}),
        "bucket ACL": outcome(bucket.put_bucket_acl, ACL="public-read"),
        "object ACL": outcome(bucket.put, "a", ACL="public-read"),
        "SSE-C": outcome(bucket.put, "a", SSECustomerAlgorithm="AES256", SSECustomerKey="k" * 32),
        "KMS": outcome(bucket.put, "a", ServerSideEncryption="aws:kms"),
        "class": outcome(bucket.put, "a", StorageClass="GLACIER"),
        "transition": outcome(bucket.put_bucket_lifecycle_configuration, LifecycleConfiguration=transition_rules),
    }
    assert set(outcomes.values()) <= {"NotImplemented", "AccessControlListNotSupported", "InvalidStorageClass"}, (
        outcomes
    )
    assert_error("InvalidRequest", bucket.put, "a", ObjectLockLegalHoldStatus="ON")
    assert bucket.keys() == []


def roles():
    for name in ["ward-a", "ward-b", "office"]:
        Bucket(S3, name).create().put("a")
    table = {"reader": "read list", "writer": "put", "curator": "read list delete set-up"}
    for role, allowed in table.items():
        s3 = s3_client(create_access_key(role, f"--bucket ward-* --role {role}"))
        for bucket in [Bucket(s3, "ward-a"), Bucket(s3, "office")]:
            outcomes = {
                "read": outcome(bucket.read, "a"),
                "list": outcome(bucket.keys),
                "put": outcome(bucket.put, "b"),
                "delete": outcome(bucket.delete_object, Key="b"),
                "set-up": outcome(bucket.put_bucket_tagging, Tagging={"TagSet": tags(a="b")}),
            }
            permitted = allowed.split() if bucket.name == "ward-a" else []
            assert outcomes == {call: "ok" if call in permitted else "AccessDenied" for call in outcomes}, (
                role,
                bucket.name,
                outcomes,
            )
        assert [entry["Name"] for entry in s3.list_buckets()["Buckets"]] == ["ward-a", "ward-b"]
    keys = create_access_key("leaver", "--bucket ward-b")
    gateways = [Bucket(s3_client(keys, url), "ward-b") for url in [HTTP_URL, HTTPS_URL]]
    assert_error("AccessDenied", gateways[0].copy_object, Key="stolen", CopySource="office/a")
    assert_error("SignatureDoesNotMatch", s3_client(keys | {"AWS_SECRET_ACCESS_KEY": "wrong"}).list_buckets)
    assert [gateway.read("a") for gateway in gateways] == [b"x"] * 2
    run_cli("access key delete leaver")
    eventually(
        "the deleted access key is rejected",
        lambda: all(outcome(gateway.read, "a") in ["InvalidAccessKeyId", "AccessDenied"] for gateway in gateways),
    )
    assert "s3/leaver" in run_cli("security audit show --json")


def awscli():
    aws = lambda line: run(
        "aws", "--endpoint-url", HTTPS_URL, "--ca-bundle", "pki/ca.pem", "s3", *line.split(), env=KEYS
    )
    files = write_random_files("up", {"large": 9 * MIB, "a/b c": 1000, "a/empty": 0})
    aws("mb s3://cli")
    aws("sync up s3://cli/x")
    aws("mv s3://cli/x s3://cli/y --recursive")
    aws("sync s3://cli/y down")
    assert read_files("down") == files
    aws("rb s3://cli --force")
    assert_error("404", S3.head_bucket, Bucket="cli")


def restic():
    env = KEYS | {"RESTIC_REPOSITORY": f"s3:{HTTP_URL}/restic", "RESTIC_PASSWORD": "secret"}
    tool = lambda line: run("restic", "--no-cache", *line.split(), env=env)
    tool("init")
    for _ in range(2):
        files = write_random_files("saved", {"large": 3 * MIB, "a/small": 1000})
        tool("backup saved")
    size = lambda: sum(entry["Size"] for entry in S3.list_objects_v2(Bucket="restic")["Contents"])
    before = size()
    tool("forget --keep-last 1 --prune")
    tool("check --read-data")
    tool("restore latest --target restored")
    assert read_files("restored/saved") == files and size() < before - 2 * MIB


@contextlib.contextmanager
def background_process(*argv, env={}):
    """Starts a program, and kills its whole process group when the context exits."""
    with subprocess.Popen(argv, env=os.environ | env, stdout=subprocess.DEVNULL, process_group=0) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


@contextlib.contextmanager
def minio_server():
    """Starts a MinIO server to migrate from."""
    address = "127.0.0.1:" + os.environ["SPARE_PORT"]
    root = {
        "MINIO_ROOT_USER": "root",
        "MINIO_ROOT_PASSWORD": "secret-of-root",
        "MINIO_BROWSER": "off",
        "MINIO_UPDATE": "off",
    }
    with background_process("minio", "server", "minio", "--address", address, env=root):
        yield "http://" + address, {"AWS_ACCESS_KEY_ID": "root", "AWS_SECRET_ACCESS_KEY": "secret-of-root"}


def minio_migration():
    """Runs the commands of docs/developers/migrate-from-minio.md. The copy is killed in the middle of a large object."""
    guide = (DOCS / "developers" / "migrate-from-minio.md").read_text()
    name, copy, catch_up, compare, take_over = re.findall(r"```sh\n(.*?)```", guide, re.S)
    with minio_server() as (url, keys):
        old = Bucket(s3_client(keys, url, tries=10), "pacs").create()
        new = Bucket(S3, "pacs")
        Bucket(old.s3, "unused").create()
        headers = {"ContentType": "application/dicom", "CacheControl": "no-store", "Metadata": {"ward": "7"}}
        files = {f"{index % 3}/ü {index}": os.urandom(2000) for index in range(12)} | {"large": os.urandom(6 * MIB)}
        for key, data in files.items():
            old.s3.upload_fileobj(io.BytesIO(data), "pacs", key, headers)
        env = {
            "MINIO_URL": url,
            "MINIO_ACCESS_KEY": keys["AWS_ACCESS_KEY_ID"],
            "MINIO_SECRET_KEY": keys["AWS_SECRET_ACCESS_KEY"],
            "GATEWAY_URL": HTTP_URL,
        }
        env |= {
            "APP_NAME": "pacs",
            "APP_BUCKET": "pacs",
            "APP_ACCESS_KEY": "pacs-of-old",
            "RCLONE_S3_UPLOAD_CUTOFF": "5M",
        }
        run_block = lambda block, **options: run("bash", "-euo", "pipefail", "-c", block, env=env, **options)
        run_block(name)
        with background_process("bash", "-c", copy, env=env | {"RCLONE_BWLIMIT": "200k"}):
            eventually(
                "all objects except the large one are copied",
                lambda: (
                    outcome(new.keys) == "ok" and len(new.keys()) == 12 and "Uploads" in new.list_multipart_uploads()
                ),
            )
        assert "large" in run_block(compare, succeeds=False)
        arrived = new.list_objects_v2()["Contents"]
        run_block(copy)
        assert new.list_objects_v2()["Contents"][:-1] == arrived, "some objects were copied twice"
        old.put("0/ü 0", b"changed", **headers)
        old.delete_object(Key="1/ü 1")
        files["0/ü 0"] = b"changed"
        del files["1/ü 1"]
        run_block(catch_up)
        assert "All buckets match." in run_block(compare) and "Uploads" not in new.list_multipart_uploads()
        Path("app.secret").write_text("secret/of+old\n")
        run_block(take_over)
    app = Bucket(s3_client({"AWS_ACCESS_KEY_ID": "pacs-of-old", "AWS_SECRET_ACCESS_KEY": "secret/of+old"}), "pacs")
    assert {key: app.read(key) for key in app.keys()} == files and Bucket(S3, "unused").keys() == []
    for response in [app.head_object(Key=key) for key in ["large", "2/ü 2"]]:
        metadata = {name.lower(): value for name, value in response["Metadata"].items()}
        assert (response["ContentType"], response["CacheControl"], metadata["ward"]) == (
            "application/dicom",
            "no-store",
            "7",
        ) and "mtime" in metadata, response


def many_keys():
    # A page has at most 1,000 keys.
    count = 1_000_000 if FULL else 1_100
    bucket = Bucket(S3, "many").create()
    keys = sorted(f"{index % 7}/{index % 100:02}/{index}" for index in range(count))
    started_at = time.monotonic()
    with ThreadPoolExecutor(32) as pool:
        for index in range(0, count, 10_000):
            list(pool.map(bucket.put, keys[index : index + 10_000]))
    stored = time.monotonic()
    assert bucket.keys() == keys
    listed = time.monotonic()
    folders = lambda **kwargs: [
        entry["Prefix"] for page in bucket.pages(Delimiter="/", **kwargs) for entry in page["CommonPrefixes"]
    ]
    assert folders() == [f"{index}/" for index in range(7)]
    print(
        f"{count} keys: stored in {stored - started_at:.1f} s, listed in {listed - stored:.1f} s, top-level prefixes listed in {time.monotonic() - listed:.2f} s"
    )
    assert folders(Prefix="3/", PaginationConfig={"PageSize": 30}) == [f"3/{index:02}/" for index in range(100)]
    assert bucket.keys(call="list_objects", Prefix="6/9", PaginationConfig={"PageSize": 17 if FULL else 7}) == [
        key for key in keys if key.startswith("6/9")
    ]
    assert bucket.keys(StartAfter=keys[-3]) == keys[-2:]


def locks():
    """Tries every way of removing data against every kind of object lock."""
    bucket = Bucket(S3, "locked").create(ObjectLockEnabledForBucket=True)
    admin = Bucket(s3_client(create_access_key("boss", "--role reader,writer,curator,operator")), "locked")
    writer = Bucket(s3_client(create_access_key("scanner", "--role writer")), "locked")
    before = datetime.now(UTC)
    until = datetime.now(UTC) + timedelta(days=1)
    bucket.put_object_lock_configuration(
        ObjectLockConfiguration={
            "ObjectLockEnabled": "Enabled",
            "Rule": {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}},
        }
    )
    locked = {"default": bucket.put("default", b"default")["VersionId"]}
    bucket.put_object_lock_configuration(ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    lock_options = {
        mode.lower(): {"ObjectLockMode": mode, "ObjectLockRetainUntilDate": until}
        for mode in ["COMPLIANCE", "GOVERNANCE"]
    }
    locked |= {
        key: bucket.put(key, key.encode(), **extra)["VersionId"]
        for key, extra in (lock_options | {"held": {"ObjectLockLegalHoldStatus": "ON"}}).items()
    }
    pack(bucket, "held")
    version_args = lambda key: {"Key": key, "VersionId": locked[key]}
    bypass = {"BypassGovernanceRetention": True}

    def assert_intact(after):
        for key, version in locked.items():
            assert (
                outcome(bucket.read, key, VersionId=version) == "ok"
                and bucket.read(key, VersionId=version) == key.encode()
            ), (key, after)

    for key in locked:
        for caller, options in [(bucket, {}), (bucket, bypass), (admin, {}), (writer, bypass)] + [(admin, bypass)] * (
            key != "governance"
        ):
            assert_error("AccessDenied", caller.delete_object, **version_args(key), **options)
            with contextlib.suppress(caller.s3.exceptions.ClientError):
                assert [
                    entry["Code"]
                    for entry in caller.delete_objects(Delete={"Objects": [version_args(key)]}, **options)["Errors"]
                ] == ["AccessDenied"]
            for weaker in [{"Mode": "GOVERNANCE", "RetainUntilDate": until - timedelta(hours=1)}, {}] * (key != "held"):
                assert_error(
                    "AccessDenied", caller.put_object_retention, **version_args(key), Retention=weaker, **options
                )
    assert_error("AccessDenied", writer.put_object_legal_hold, **version_args("held"), LegalHold={"Status": "OFF"})
    assert_error("InvalidBucketState", admin.put_bucket_versioning, VersioningConfiguration={"Status": "Suspended"})
    assert_intact("deleting")
    for line in [
        "object delete @locked",
        *(f"object delete main/@locked/{key}{version}" for key in locked for version in ["", " --version 1"]),
    ]:
        assert re.search("PV-(UNDER-RETENTION|LEGAL-HOLD)", output := run_cli(line + " --yes", succeeds=False)), output
    output = run_cli(
        f"object restore @locked --as-of {before:%Y-%m-%dT%H:%M:%S.%f}Z --delete-newer --yes", succeeds=None
    )
    assert re.search("PV-(UNDER-RETENTION|LEGAL-HOLD)", output), output
    run_cli("retention trash empty --all --yes")
    assert_intact("the command line")
    for key in locked:
        bucket.put(key, b"over")
        bucket.copy_object(Key=key, CopySource={"Bucket": "locked"} | version_args("held"))
        upload = bucket.begin_upload(key)
        bucket.complete(upload, [bucket.put_part(upload, 1, b"over")])
        bucket.delete_object(Key=key)
    assert_error("BucketNotEmpty", admin.delete_bucket)
    assert_intact("writing over them")
    expire_early(bucket)
    run_cli("retention trash empty --all --yes")
    assert_intact("lifecycle")
    # Deletion is allowed after retention expires, with a governance bypass, and after a legal hold is released.
    until = datetime.now(UTC) + timedelta(seconds=2)
    short_lived = bucket.put("brief", ObjectLockMode="COMPLIANCE", ObjectLockRetainUntilDate=until)["VersionId"]
    eventually("the retention ends", lambda: outcome(bucket.delete_object, Key="brief", VersionId=short_lived) == "ok")
    assert datetime.now(UTC) >= until.replace(microsecond=0)
    admin.delete_object(**version_args("governance"), **bypass)
    bucket.put_object_legal_hold(**version_args("held"), LegalHold={"Status": "OFF"})
    bucket.delete_object(**version_args("held"))
    assert {"governance", "held"}.isdisjoint(
        entry["Key"]
        for entry in bucket.list_object_versions()["Versions"]
        if entry["VersionId"] == locked.get(entry["Key"])
    )


def expire_early(bucket):
    """Runs lifecycle rules on a gateway whose clock is four days ahead. They must not remove any version."""
    rule = {
        "Status": "Enabled",
        "Filter": {},
        "Expiration": {"Date": PAST},
        "NoncurrentVersionExpiration": {"NoncurrentDays": 1},
    }
    bucket.put_bucket_lifecycle_configuration(LifecycleConfiguration={"Rules": [rule]})
    table = re.search(r"\[cluster\]\n.*?(?=\n\[)", Path("plain/gateway.toml").read_text(), re.S)[0]
    Path("plain/ahead.toml").write_text(table + '\n[s3]\nlisten = "127.0.0.1:0"\n')
    clock = {"LD_PRELOAD": LIBFAKETIME, "FAKETIME": "+4d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
    with background_process("pacsvault-gateway", "--config", "plain/ahead.toml", env=clock):
        version_count = len(bucket.list_object_versions()["Versions"])
        for scan in range(1, 4):
            bucket.put("expiring")
            eventually("a scan ends", lambda: outcome(bucket.head_object, Key="expiring") != "ok")
            assert len(bucket.list_object_versions()["Versions"]) == version_count + scan
    bucket.delete_bucket_lifecycle()


def site_loss():
    """Kills the leader's site while the second of three parts is uploaded. The clients retry, as they do by default."""
    bucket = Bucket(s3_client(KEYS, tries=10), "burning").create()
    other = Bucket(s3_client(KEYS, HTTPS_URL, tries=10), "burning")
    pieces = [os.urandom(5 * MIB) for _ in range(3)]
    upload = bucket.begin_upload("large")
    parts = [bucket.put_part(upload, 1, pieces[0])]
    resent = Bucket(s3_client(KEYS, tries=10), "resent").create()
    names = [str(number) for number in range(40)]
    for name in names:
        resent.put_object(Key=name, Body=b"same")
    site = json.loads(run_cli("storage repair status --json"))["leader"][0]
    url = bucket.s3.generate_presigned_url("upload_part", {"Bucket": "burning", "PartNumber": 2} | upload)

    def body():
        yield pieces[1][: 4 * MIB]
        for pid in [entry.split("=")[1] for entry in PIDS if entry.startswith(site)]:
            os.kill(int(pid), signal.SIGKILL)
        yield pieces[1][4 * MIB :]

    status, headers, _ = http("PUT", url, body(), Content_Length=str(5 * MIB))
    assert status in [200, 503], status
    parts.append({"PartNumber": 2, "ETag": headers["ETag"]} if status == 200 else bucket.put_part(upload, 2, pieces[1]))
    parts.append(other.put_part(upload, 3, pieces[2]))
    other.complete(upload, [{name: part[name] for name in ["PartNumber", "ETag"]} for part in parts])
    assert bucket.read("large") == b"".join(pieces) and bucket.keys() == ["large"]

    def keeps_earlier_copy(body):
        """Uses a new object for each attempt, because the gateway needs some seconds to learn of the outage."""
        time.sleep(1)
        name = names.pop()
        stored_at = resent.head_object(Key=name)["LastModified"]
        resent.put_object(Key=name, Body=body)
        assert resent.read(name) == body
        return resent.head_object(Key=name)["LastModified"] == stored_at

    eventually("an identical write keeps the earlier copy", lambda: keeps_earlier_copy(b"same"))
    assert not keeps_earlier_copy(b"different")


failed = []
for part in SCENARIOS.split(","):
    started_at = time.monotonic()
    try:
        globals()[part]()
        print(f"{part}: {time.monotonic() - started_at:.1f} s")
    except Exception:
        failed.append(part)
        traceback.print_exc(limit=4, chain=False)
sys.exit(f"failed: {', '.join(failed)}" if failed else 0)
