"""Scenarios for s3_scenarios.py: the behavior of Amazon S3 and MinIO on which particular clients depend."""

import os
import re
from base64 import b64encode
from datetime import UTC, datetime
from hashlib import md5, sha256
from pathlib import Path

import httpx
from botocore.auth import S3SigV4Auth, S3SigV4QueryAuth
from botocore.awsrequest import AWSRequest
from botocore.credentials import Credentials
from s3_fixture import EAGER_URL, HTTP_URL, MIB, NEGOTIATED_URL, Bucket
from s3_fixture import assert_error, create_access_key, read_files, run, run_cli, s3_client, write_random_files

HTTP = httpx.Client(trust_env=False, timeout=60)


def new_bucket(name, **options):
    """Returns a new access key and a new bucket."""
    keys = create_access_key(name)
    return keys, Bucket(s3_client(keys), name).create(**options)


def sign(keys, method, path, body=b"", headers={}, region="us-east-1", signer=S3SigV4Auth):
    """Returns the arguments of a signed request. Unlike boto3, the caller does not retry with another region."""
    request = AWSRequest(method, HTTP_URL + path, headers, body)
    signer(Credentials(*keys.values()), "s3", region).add_auth(request)
    return {"method": method, "url": request.url, "content": body, "headers": dict(request.headers.items())}


def result_of(request):
    """Sends a request and returns its S3 error code, or "ok" if it succeeds."""
    response = HTTP.request(**request)
    return "ok" if response.is_success else re.search("<Code>(.*?)</Code>", response.text)[1]


def mc():
    """mc relies on the order of versions and delete markers."""
    keys, bucket = new_bucket("undo")
    env = {"MC_HOST_vault": HTTP_URL.replace("://", "://%s:%s@" % tuple(keys.values()))}
    bucket.put_bucket_versioning(VersioningConfiguration={"Status": "Enabled"})
    names = ["<Version>", "a", "b"]
    for name in names:
        bucket.put(name, b"old")
        bucket.put(name, b"new")
        bucket.delete_object(Key=name)
    bucket.put("kept")
    listing = HTTP.request(**sign(keys, "GET", "/undo?versions")).text
    assert re.findall("<(Version|DeleteMarker)>", listing) == ["DeleteMarker", "Version", "Version"] * 3 + ["Version"]
    run("mc", "cp", "--recursive", "--rewind", datetime.now(UTC).isoformat(), "vault/undo/", "rewound/", env=env)
    assert read_files("rewound") == {"kept": b"x"}
    run("mc", "undo", "--recursive", "--force", "vault/undo", env=env)
    assert {key: bucket.read(key) for key in bucket.keys()} == dict.fromkeys(names, b"new")


def rclone():
    """`rclone check --download` reads an empty object."""
    keys, _ = new_bucket("checked")
    env = keys | {"RCLONE_S3_ENDPOINT": NEGOTIATED_URL, "RCLONE_S3_PROVIDER": "Other", "RCLONE_S3_ENV_AUTH": "true"}
    options = ["--ca-cert=pki/ca.pem", "--retries=1", "--low-level-retries=1", "checked", ":s3:checked"]
    write_random_files("checked", {"empty": 0, "a/b": 100_000})
    run("rclone", "copy", *options, env=env)
    run("rclone", "check", "--download", *options, env=env)


def slow_operations():
    """A response that starts before its operation has finished has the correct version ID."""
    keys, bucket = new_bucket("slow", ObjectLockEnabledForBucket=True)
    eager = Bucket(s3_client(keys, EAGER_URL), "slow")
    data = os.urandom(4 * MIB)
    source_id = bucket.put("source", data)["VersionId"]
    # The number of a deleted version is not used again.
    bucket.delete_object(Key="target", VersionId=bucket.put("target")["VersionId"])
    copied = eager.copy_object(Key="target", CopySource="slow/source")
    upload = bucket.begin_upload("target")
    part = eager.upload_part_copy(**upload, PartNumber=1, CopySource="slow/source")
    parts = [{"PartNumber": 1, "ETag": part["CopyPartResult"]["ETag"]}]
    completed = eager.complete(upload, parts)
    for response in [copied, part, completed]:
        assert "content-length" not in response["ResponseMetadata"]["HTTPHeaders"], "the response did not start early"
    assert copied["CopySourceVersionId"] == part["CopySourceVersionId"] == source_id
    for response, etag in [(copied, copied["CopyObjectResult"]["ETag"]), (completed, completed["ETag"])]:
        assert bucket.head_object(Key="target", VersionId=response["VersionId"])["ETag"] == etag
    bucket.put("target")
    assert bucket.complete(upload, parts)["VersionId"] == completed["VersionId"]
    assert_error("PreconditionFailed", eager.copy_object, Key="target", CopySource="slow/source", IfNoneMatch="*")


def variations():
    """Harmless variations are accepted, and the signature still protects the request."""
    keys, bucket = new_bucket("varied")
    path = "/varied/a%20%2B%C3%BC?x-id=PutObject"
    for options in [{"region": "US"}, {"region": "my_Site"}, {"headers": {"Expires": "0"}}]:
        for signer in [S3SigV4Auth, S3SigV4QueryAuth]:
            request = sign(keys, "PUT", path, signer=signer, **options)
            assert result_of(request) == "ok", (options, signer)
            for forged in [
                request | {"method": "DELETE"},
                request | {"url": request["url"].replace("/a%20", "/b%20")},
                request | {"url": request["url"] + "&tagging"},
                request | {"headers": request["headers"] | {"Host": "localhost"}},
                sign(keys | {"AWS_SECRET_ACCESS_KEY": "wrong"}, "PUT", path, signer=signer, **options),
            ]:
                assert result_of(forged) == "SignatureDoesNotMatch", forged
    assert bucket.head_object(Key="a +ü")["ExpiresString"] == "0"
    request = sign(keys, "PUT", path, b"signed", region="US")
    assert result_of(request | {"content": b"forged"}) == "XAmzContentSHA256Mismatch"
    request["headers"] |= {"x-amz-user-agent": "aws-sdk-js", "Expires": "-1"}
    assert result_of(request) == "ok"
    bucket.put("reduced", StorageClass="REDUCED_REDUNDANCY")
    assert bucket.keys() == ["a +ü", "reduced"]
    form = s3_client(keys, region_name="US").generate_presigned_post("varied", "form")
    assert "<Region>us-east-1</Region>" in HTTP.post(form["url"], data=form["fields"], files={"file": b"x"}).text


def guarantees():
    """A header that requests an integrity or security guarantee is never ignored."""
    keys, bucket = new_bucket("guarded")
    bucket.put("a", b"original")
    part_path = "/guarded/a?partNumber=1&uploadId=" + bucket.begin_upload("a")["UploadId"]
    for code, header in [
        ("NotImplemented", {"x-amz-checksum-sha512": "AAAA"}),
        ("NotImplemented", {"x-amz-trailer": "x-amz-checksum-xxhash64"}),
        ("NotImplemented", {"x-amz-server-side-encryption-customer-key": "AAAA"}),
        ("NotImplemented", {"x-amz-server-side-encryption-aws-kms-key-id": "key"}),
        ("InvalidRequest", {"x-amz-trailer": "x-amz-checksum-crc32"}),
    ]:
        for path in ["/guarded/a", part_path]:
            assert result_of(sign(keys, "PUT", path, b"new", header)) == code, (path, header)
    assert_error("NotImplemented", bucket.delete_object, Key="a", MFA="device 123456")
    document = b"<Delete><Object><Key>a</Key></Object></Delete>"
    for name, algorithm in [("Content-MD5", md5), ("x-amz-checksum-sha256", sha256)]:
        header = {name: b64encode(algorithm(b"other").digest()).decode()}
        assert result_of(sign(keys, "POST", "/guarded?delete", document, header)) == "BadDigest"
    # The second checksum is that of empty content, which some SDKs put into every presigned URL.
    for key, checksum, code in [("a", "AAAAAQ", "BadDigest"), ("b", "AAAAAA", "ok")]:
        request = sign(keys, "PUT", f"/guarded/{key}?x-amz-checksum-crc32={checksum}%3D%3D", signer=S3SigV4QueryAuth)
        assert result_of(request | {"content": b"new"}) == code
    assert bucket.read("a") == b"original"


def deletion_limits():
    """An access key that reaches the limit blocks neither other keys nor its own retries."""
    policy = run_cli("access policy show") + '\n[[tenants]]\nname = "limited"\nmax_deletions_per_hour = 3\n'
    Path("limited.toml").write_text(policy)
    run_cli("access policy apply limited.toml --yes")
    run_cli("access grant gateway/demo reader writer curator --unattended --tenant limited")
    offender, other = (
        Bucket(s3_client(create_access_key(name, "--tenant limited")), name).create() for name in ["offender", "other"]
    )
    etag = offender.put("kept", Tagging="a=b")["ETag"]
    for key in "abc":
        offender.put(key)
        offender.delete_object(Key=key)
    assert_error("AccessDenied", offender.delete_object, Key="kept")
    assert offender.put("kept", Tagging="a=b")["ETag"] == etag
    for difference in [{"body": b"y"}, {"Tagging": "a=c"}, {"Metadata": {"a": "b"}}]:
        assert_error("AccessDenied", offender.put, "kept", **{"Tagging": "a=b"} | difference)
    other.put("a", b"first")
    other.put("a", b"second")
    other.delete_object(Key="a")
    run_cli("retention trash resume --tenant limited")
    offender.delete_object(Key="kept")
