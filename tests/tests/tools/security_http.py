"""Attacks the authentication of the HTTP endpoints.

usage: security_http.py CASE,CASE... BIN_DIR CLUSTER_DIR

Each CASE names a function in this file. CLUSTER_DIR is the directory of a running cluster with the gateways "default"
and "configured", which security_http.rs describes.
"""

import contextlib
import functools
import json
import os
import socket
import ssl
import subprocess
import sys
import time
import tomllib
from http.client import HTTPResponse
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import boto3
import httpx
from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials

CASES, BIN_DIR, CLUSTER_DIR = sys.argv[1:]
os.chdir(CLUSTER_DIR)
for name in [name for name in os.environ if name.startswith(("AWS_", "PACSVAULT_"))]:
    del os.environ[name]
os.environ |= {"HOME": CLUSTER_DIR, "PACSVAULT_CONFIG": "admin.toml", "no_proxy": "*"}
DEFAULT = tomllib.loads(Path("default/gateway.toml").read_text())
CONFIGURED = tomllib.loads(Path("configured/gateway.toml").read_text())
CONSOLE = tomllib.loads(Path("a1/etc/pacsvault/node.toml").read_text())["ops_listen"]
TOKEN = Path("token").read_text()
PROXY = "127.0.0.2"
DAY_S = 86400


def run_cli(line):
    return subprocess.check_output([f"{BIN_DIR}/pacsvault", *line.split(), "--json"], text=True)


def send(address, request_line, headers=(), body=b"", source="127.0.0.1"):
    """Sends a request exactly as given, and returns its status and text. HTTP libraries would correct it."""
    host, port = address.split(":")
    headers = [("Host", address), *headers, ("Content-Length", len(body))]
    head = "".join(f"{name}: {value}\r\n" for name, value in headers)
    with socket.create_connection((host, int(port)), 60, (source, 0)) as connection:
        connection.sendall(f"{request_line}\r\n{head}\r\n".encode("latin-1") + body)
        response = HTTPResponse(connection)
        response.begin()
        return response.status, response.read().decode()


def expect(response, status, text=""):
    assert response[0] == status and text in response[1], response


@functools.cache
def shared_credentials():
    key = json.loads(run_cli("access key create test"))
    return Credentials(key["access_key_id"], key["secret_access_key"])


def s3_client(address, credentials, signature_version):
    return boto3.client(
        "s3",
        endpoint_url=f"http://{address}",
        region_name="us-east-1",
        aws_access_key_id=credentials.access_key,
        aws_secret_access_key=credentials.secret_key,
        config=Config(signature_version=signature_version, retries={"total_max_attempts": 1}),
    )


def presign(client, operation, seconds=600, **parameters):
    """Returns the path and the query of a presigned URL."""
    url = urlsplit(client.generate_presigned_url(operation, {"Bucket": "held", "Key": "a"} | parameters, seconds))
    return f"{url.path}?{url.query}"


def s3_signatures():
    default = DEFAULT["s3"]["listen"]
    legacy = CONFIGURED["s3"]["listen"]
    credentials = shared_credentials()
    v4 = s3_client(default, credentials, "s3v4")
    v2 = s3_client(legacy, credentials, "s3")
    v4.create_bucket(Bucket="held", ObjectLockEnabledForBucket=True)
    v4.put_object(Bucket="held", Key="a", Body=b"original", ObjectLockLegalHoldStatus="ON")

    # Signature Version 2 works only if it is enabled.
    expect(send(default, f"GET {presign(v2, 'get_object')} HTTP/1.1"), 400, "allow_signature_v2")
    run_cli("cluster config set s3.allow_signature_v2 true")
    expect(send(legacy, f"GET {presign(v2, 'get_object')} HTTP/1.1"), 200, "original")
    assert v2.get_object(Bucket="held", Key="a")["Body"].read() == b"original"

    # The signature of an expired URL is moved to a second Authorization header, with its expiry as the date.
    release = b"<LegalHold><Status>OFF</Status></LegalHold>"
    for operation, request_line, body in [
        ("get_object", "GET /held/a HTTP/1.1", b""),
        ("put_object", "PUT /held/a?legal-hold HTTP/1.1", release),
    ]:
        query = parse_qs(urlsplit(presign(v2, operation, -400 * DAY_S)).query)
        headers = [
            ("Authorization", "\xff"),
            ("Authorization", f"AWS {credentials.access_key}:{query['Signature'][0]}"),
            ("Date", query["Expires"][0]),
        ]
        for address in [default, legacy]:
            expect(send(address, request_line, headers, body), 400, "more than one authorization")
            expect(send(address, request_line, headers[1:], body), 403, "valid Date")

    # A valid upload URL is used for another operation.
    expect(send(legacy, f"PUT {presign(v2, 'put_object')}&legal-hold HTTP/1.1", body=release), 403)
    expect(send(default, f"PUT {presign(v4, 'put_object')}&legal-hold HTTP/1.1", body=release), 403)
    part = presign(v2, "upload_part", PartNumber=1, UploadId="x")
    signature = part[part.index("AWSAccessKeyId") :]
    expect(send(legacy, f"PUT /held/a?partNumber=1%26uploadId%3Dx&{signature} HTTP/1.1", body=b"new"), 403)

    # A captured upload gets a copy source, which is added to the signed headers in another spelling.
    upload = AWSRequest("PUT", f"http://{default}/held/b")
    S3SigV4Auth(credentials, "s3", "us-east-1").add_auth(upload)
    headers = dict(upload.headers)
    expect(send(default, "PUT /held/b HTTP/1.1", headers.items()), 200)
    headers["Authorization"] = headers["Authorization"].replace("SignedHeaders=", "SignedHeaders=X-Amz-Copy-Source;")
    headers["x-amz-copy-source"] = "held/a"
    expect(send(default, "PUT /held/b HTTP/1.1", headers.items()), 403, "not signed")

    for address, client in [(default, v4), (legacy, v2)]:
        expect(send(address, f"GET {presign(client, 'get_object', 7 * DAY_S)} HTTP/1.1"), 200)
        expect(send(address, f"GET {presign(client, 'get_object', 36500 * DAY_S)} HTTP/1.1"), 403, "seven days")
    form = v2.generate_presigned_post("held", "a", ExpiresIn=36500 * DAY_S)
    response = httpx.post(form["url"], data=form["fields"], files={"file": b"new"}, timeout=60)
    expect((response.status_code, response.text), 403, "Version 4")

    assert v4.get_object_legal_hold(Bucket="held", Key="a")["LegalHold"]["Status"] == "ON"
    assert v4.get_object(Bucket="held", Key="a")["Body"].read() == b"original"


def local_requests():
    for version in ["HTTP/1.0", "HTTP/1.1"]:
        for gateway in [DEFAULT, CONFIGURED]:
            for method in ["GET", "POST"]:
                expect(send(gateway["web"]["listen"], f"{method} /dicom-web/studies {version}"), 401, "web.token_file")
        expect(send(CONSOLE, f"GET /api/status {version}"), 401, "console.token_file")

    web = CONFIGURED["web"]["listen"]
    bearer = ("Authorization", f"Bearer {TOKEN}")
    expect(send(web, "GET /api/account HTTP/1.1", [bearer]), 200, "web/token")
    for address, path in [(web, "/api/account"), (web, "/share/study"), (CONSOLE, "/api/status")]:
        expect(send(address, f"GET {path} HTTP/1.1", [bearer, bearer]), 400, "more than one authorization")

    Path("token").unlink()
    status, text = send(web, "GET /api/account HTTP/1.1", [bearer])
    assert status == 503 and "/token" not in text, text


def browser_sessions():
    url = f"http://{CONFIGURED['web']['listen']}"
    browser = httpx.Client(base_url=url, headers={"origin": url}, timeout=60)
    assert browser.post("/sign-in", data={"token": "wrong"}).status_code == 401
    assert browser.post("/sign-in", data={"token": TOKEN}).status_code == 303
    attacker = httpx.Client(base_url=url, cookies=dict(browser.cookies), timeout=60)
    response = attacker.get("/api/account")
    assert response.status_code == 200 and response.headers["cache-control"] == "no-store"

    for target in [f"{url}/dicom-web/studies", f"{url}/sign-out", f"http://{CONSOLE}/sign-out"]:
        assert browser.post(target, headers={"origin": "http://attacker.example"}).status_code == 403, target
    assert browser.get("/api/account").status_code == 200

    assert browser.post("/sign-out").status_code == 303
    assert not browser.cookies
    assert attacker.get("/api/account").status_code == 401


def forwarded_addresses():
    web = CONFIGURED["web"]["listen"]
    s3 = CONFIGURED["s3"]["listen"]
    client = s3_client(s3, shared_credentials(), "s3v4")
    client.create_bucket(Bucket="proxied")
    client.put_object(Bucket="proxied", Key="a", Body=b"x")
    download = presign(client, "get_object", Bucket="proxied")
    forged = download.replace("/proxied/a", "/proxied/b")
    for source, network in [("127.0.0.1", "198.51.100"), (PROXY, "192.0.2")]:
        for number, (address, target, token, status) in enumerate(
            [
                (web, "/dicom-web/studies", TOKEN, 200),
                (web, "/dicom-web/studies", "wrong", 401),
                (s3, download, None, 200),
                (s3, forged, None, 403),
            ]
        ):
            headers = [("X-Forwarded-For", f"{network}.{number}")]
            headers += [("Authorization", f"Bearer {token}")] if token else []
            expect(send(address, f"GET {target} HTTP/1.1", headers, source=source), status)

    # Failed authentications are recorded in the background.
    deadline = time.monotonic() + 60
    while True:
        log = run_cli("security audit show")
        missing = [number for number in range(4) if f"192.0.2.{number}" not in log]
        if not missing:
            break
        assert time.monotonic() < deadline, f"requests {missing} were not recorded:\n{log}"
        time.sleep(0.2)
    assert "198.51.100." not in log, log


def oversized_credentials():
    token = ("Authorization", "Bearer ey.a." + "a" * 20_000)
    purpose = [("Authorization", f"Bearer {TOKEN}"), ("pacsvault-purpose", "a" * 20_000)]
    web = CONFIGURED["web"]["listen"]
    for address, path in [(web, "/dicom-web/studies"), (web, "/share/study"), (CONSOLE, "/api/status")]:
        expect(send(address, f"GET {path} HTTP/1.1", [token]), 400, "bearer token is longer")
        expect(send(address, f"GET {path} HTTP/1.1", purpose), 400, "pacsvault-purpose header is longer")
    s3 = DEFAULT["s3"]["listen"]
    client = s3_client(s3, Credentials("A" * 1_000, "secret"), "s3v4")
    expect(send(s3, f"GET {presign(client, 'get_object')} HTTP/1.1"), 403, "access key ID is longer")


def stored_scripts():
    s3 = DEFAULT["s3"]["listen"]
    web = CONFIGURED["web"]["listen"]
    client = s3_client(s3, shared_credentials(), "s3v4")
    client.create_bucket(Bucket="pages")
    client.put_object(Bucket="pages", Key="a", Body=b"<script>alert(1)</script>", ContentType="text/html")
    for url, headers, status in [
        (f"http://{s3}{presign(client, 'get_object', Bucket='pages')}", {}, 200),
        (f"http://{s3}/pages/a", {}, 403),
        (f"http://{web}/dicom-web/studies", {"authorization": f"Bearer {TOKEN}"}, 200),
    ]:
        response = httpx.get(url, headers=headers, timeout=60)
        assert response.status_code == status, response.text
        assert response.headers["content-security-policy"] == "sandbox allow-downloads; default-src 'none'", url
        assert response.headers["x-content-type-options"] == "nosniff", url


def rejected_certificates():
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    for endpoint in ["web", "s3"]:
        host, port = DEFAULT[endpoint]["listen"].split(":")
        with contextlib.suppress(OSError):
            with context.wrap_socket(socket.create_connection((host, int(port)), 60)) as connection:
                connection.recv(1)

    # Failed authentications are recorded in the background.
    deadline = time.monotonic() + 60
    while True:
        log = run_cli("security audit show")
        if "web invalid-certificate" in log and "s3 invalid-certificate" in log:
            break
        assert time.monotonic() < deadline, f"the handshakes were not recorded:\n{log}"
        time.sleep(0.2)


def eviction_webhook():
    items = json.loads(run_cli("security pki secrets pki --disk-sites a --eviction-webhook"))["items"]
    by_kind = {item["kind"]: item for item in items if "eviction-webhook" in item["metadata"]["name"]}
    for name, value in by_kind["Secret"]["stringData"].items():
        Path(f"webhook-{name}").write_text(value)
    (registration,) = by_kind["ValidatingWebhookConfiguration"]["webhooks"]
    assert registration["failurePolicy"] == "Fail"
    path = registration["clientConfig"]["service"]["path"]

    options = "--listen 127.0.0.1:0 --tls-cert webhook-tls.crt --tls-key webhook-tls.key --token-file webhook-token"
    command = [f"{BIN_DIR}/pacsvault", "cluster", "eviction-webhook", *options.split()]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as webhook:
        try:
            url = next(line for line in webhook.stderr if "listening on" in line).split()[-1]
            tls = ssl.create_default_context(cafile="webhook-tls.crt")
            tls.check_hostname = False
            client = httpx.Client(base_url=url, verify=tls, timeout=60)
            review = {"request": {"uid": "1", "name": "not-a-node"}}
            for guess in ["/", path[:-1], path + "0"]:
                assert client.post(guess, json=review).status_code == 403, guess
            assert client.post(path, json=review).json()["response"]["allowed"]
            assert client.get("/livez").status_code == 200
        finally:
            webhook.kill()


for case in CASES.split(","):
    globals()[case]()
