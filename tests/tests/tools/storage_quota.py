"""Tests a tenant's storage quota with the CLI and third-party clients.

The arguments are the same as for governance.py.
"""

import csv
import json
import re
import subprocess

from botocore.exceptions import ClientError
from governance import (
    BIN_DIR,
    CLEANUP,
    HTTP,
    NODES,
    SCENARIO,
    WEB,
    encode_dataset,
    image,
    issue_certificate,
    put,
    run,
    run_cli,
    wait_until,
)
from security_audit import LOCAL, associate, s3_client

EXCEEDED = "PV-STORAGE-QUOTA-EXCEEDED"


def usage():
    return {row["tenant"]: row for row in run_cli("storage quota list")}


def c_store(dataset):
    association = associate("CT", LOCAL)
    response = association.send_c_store(dataset)
    association.release()
    return response


def expect_s3_rejection(operation, **arguments):
    try:
        operation(Bucket="ward", Key="b", Body=bytes(100), **arguments)
    except ClientError as error:
        assert error.response["ResponseMetadata"]["HTTPStatusCode"] == 403, error.response
        assert error.response["Error"]["Code"] == "QuotaExceeded", error.response
        assert EXCEEDED in error.response["Error"]["Message"], error.response
    else:
        raise AssertionError("the S3 write was accepted")


def has_warning():
    warnings = json.loads(run("status").stdout.splitlines()[0])["warnings"]
    return any(warning["code"] == "PV-STORAGE-QUOTA-LOW" for warning in warnings)


def metrics():
    return "".join(HTTP.get(f"http://{node['ops_listen']}/metrics").text for node in NODES)


def hard_limit():
    [key] = run_cli("access key create app")
    s3 = s3_client(key)
    s3.create_bucket(Bucket="ward")
    s3.put_object(Bucket="ward", Key="a", Body=bytes(100))
    put("1.1")
    wait_until("both writes are confirmed", lambda: usage()["main"]["objects"] == 2)
    stored_bytes = usage()["main"]["stored_bytes"]
    assert stored_bytes == 100 + len(encode_dataset(image("1.1")))
    run_cli(f"storage quota set --soft 100 --hard {stored_bytes + 10} --yes")

    # Every protocol rejects new data.
    with open("new.dcm", "wb") as file:
        file.write(encode_dataset(image("1.2")))
    run_cli("study put new.dcm", EXCEEDED)
    response = c_store(image("1.2"))
    assert response.Status == 0xA700 and response.ErrorComment.startswith(EXCEEDED), response
    response = HTTP.post(
        WEB + "/dicom-web/studies", content=encode_dataset(image("1.2")), headers={"content-type": "application/dicom"}
    )
    assert response.status_code == 503 and EXCEEDED in response.headers["warning"], response.text
    assert response.json()["00081198"]["Value"][0]["00081197"]["Value"] == [0xA700], response.text
    expect_s3_rejection(s3.put_object)
    upload = s3.create_multipart_upload(Bucket="ward", Key="b")
    expect_s3_rejection(s3.upload_part, UploadId=upload["UploadId"], PartNumber=1)

    # Retries, reads and other tenants are not affected.
    put("1.1")
    s3.put_object(Bucket="ward", Key="a", Body=bytes(100))
    assert s3.get_object(Bucket="ward", Key="a")["Body"].read() == bytes(100)
    HTTP.get(WEB + "/dicom-web/studies/1.1").raise_for_status()
    put("1.2", tenant="other")

    wait_until("the leader warns", has_warning)
    limit_gauge = re.compile(r"pacsvault_tenant_soft_quota_bytes\{.*\} 100\b")
    wait_until("the leader exports the limit", lambda: limit_gauge.search(metrics()))
    wait_until("the other tenant is listed", lambda: "other" in usage())
    report = subprocess.check_output([f"{BIN_DIR}/pacsvault", *"storage quota list --month 2000-01 --csv".split()], text=True)
    [main, other] = csv.DictReader(report.splitlines())
    assert (main["stored_bytes"], main["soft_quota_bytes"], main["sampled_days"]) == (str(stored_bytes), "100", "0")
    assert (other["tenant"], other["hard_quota_bytes"]) == ("other", ""), other

    # The report omits the tenants in which the caller has no role.
    run_cli("access grant operator/billing curator --tenant other")
    everything = "reader writer curator auditor operator access-admin"
    run_cli(f"access grant operator/admin {everything} --all-tenants --unattended")
    run_cli(f"access revoke operator/* {everything} --all-tenants")
    assert [row["tenant"] for row in run_cli("storage quota list", cert=issue_certificate("operator", "billing"))] == ["other"]

    run_cli("storage quota clear --yes")
    assert c_store(image("1.2")).Status == 0


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
