"""Checks in headless Chromium that sessions end, and that an access token only reads, with the provider `oidc-provider`.

The arguments are the same as for governance.py. The script installs the provider with npm.
"""

import base64
import hashlib
import json
import os
import socket
from pathlib import Path

import httpx
from chromium import Page
from dicom_browser import BANDS, bands, instance
from governance import CLEANUP, HTTP, SCENARIO, SPARE_PORT, WEB, add_to_policy, bearer, encode_dataset, run_cli, start_gateway
from ohif import AUDIENCE, start_provider

GATEWAY = f"http://127.0.0.1:{SPARE_PORT}"
TOKEN = "the-shared-token-of-the-test"
STUDY = "2.25.1"
PATIENT = {"PatientName": "Berger^Anna", "PatientID": "100"}
CLOCK = Path("gateway/clock").resolve()


def authenticate(page):
    """Signs in at the provider, which must ask for the password."""
    page.wait_until(lambda: page.is_visible("[name=login]"), "the provider's form")
    page.fill("[name=login]", "alice")
    page.fill("[name=password]", "secret")
    page.press("[name=password]", "Enter")


def sign_in(page, needs_consent=True):
    page.open(f"{GATEWAY}/sign-in/oidc")
    authenticate(page)
    if needs_consent:
        page.wait_for_text("Authorize")
        page.click("button[type=submit]")
    page.wait_for_text("alice", "#who")
    page.open(f"{GATEWAY}/#{STUDY}")
    page.wait_for_text("Berger", "#banner")


def pass_time(page, minutes):
    """Sets the clocks of the gateway and the page to this many minutes after the real time."""
    CLOCK.with_suffix(".new").write_text(f"+{minutes}m")
    CLOCK.with_suffix(".new").replace(CLOCK)
    page.evaluate(f"Date.now = () => new Date().getTime() + {minutes} * 60_000")


def read_in_background(page):
    return page.evaluate(f"fetch('/dicom-web/studies/{STUDY}/metadata').then((response) => response.status)")


def only_input_keeps_a_session_alive(page):
    pass_time(page, 20)
    page.press("body", "Enter")
    page.wait_for("fetch('/sign-in/session').then((response) => response.json()).then((session) => session.ends_within_s > 1500)")
    pass_time(page, 40)
    assert read_in_background(page) == 200 and "Berger" in page.text()
    pass_time(page, 51)
    page.wait_for_text("Shared token")
    assert "Berger" not in page.text() and read_in_background(page) == 401
    pass_time(page, 0)


def copied_session_status(page):
    """Returns a function that presents the present cookies of the browser to the other gateway."""
    cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.call("Network.getCookies")["cookies"])
    headers = {"cookie": cookies, "host": httpx.URL(GATEWAY).netloc.decode(), "via": "balancer"}
    return lambda: HTTP.get(f"{WEB}/dicom-web/studies", headers=headers).status_code


def sign_out_ends_the_session_everywhere(page):
    status = copied_session_status(page)
    assert status() == 200
    page.click("#sign-out")
    page.wait_for_text("Do you want to sign-out")
    assert status() == 401
    token_in_history = httpx.URL(page.evaluate("location.href")).params["id_token_hint"]
    assert HTTP.get(f"{GATEWAY}/dicom-web/studies", headers=bearer(token_in_history)).status_code == 401
    page.click("[name=logout]")
    page.wait_for_text("Sign-out Success")


def access_token(page, issuer, scope, needs_password=False):
    """Signs in as OHIF does."""
    verifier = "v" * 43
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")
    client = {"client_id": "ohif", "redirect_uri": f"{GATEWAY}/callback"}
    request = {"response_type": "code", "scope": scope, "code_challenge": challenge, "code_challenge_method": "S256"}
    page.open(str(httpx.URL(f"{issuer}/auth", params=client | request)))
    if needs_password:
        authenticate(page)
    page.wait_for_text("Authorize")
    page.click("button[type=submit]")
    page.wait_for("location.pathname === '/callback'")
    grant = {"grant_type": "authorization_code", "code": httpx.URL(page.evaluate("location.href")).params["code"]}
    return HTTP.post(f"{issuer}/token", data=client | grant | {"code_verifier": verifier}).json()["access_token"]


def access_token_only_reads_without_a_scope(page, issuer):
    def post(path, content, headers):
        response = HTTP.post(GATEWAY + path, content=content, headers=headers | {"content-type": "application/dicom"})
        if response.status_code == 428:
            return post(path, content, headers | {"if-match": response.json()["digest"]})
        return response.status_code

    def statuses(token, number):
        image = encode_dataset(instance(STUDY, 1, PATIENT, number, **bands(BANDS)))
        share = json.dumps({"recipient": "someone", "days": 1, "download": False, "require_code": False})
        return [
            HTTP.get(f"{GATEWAY}/dicom-web/studies/{STUDY}", headers=bearer(token)).status_code,
            post("/dicom-web/studies", image, bearer(token)),
            post(f"/api/studies/{STUDY}/share", share, bearer(token)),
        ]

    # The sign-out has also ended the provider's session, which other applications share.
    assert statuses(access_token(page, issuer, "openid dicomweb", needs_password=True), 2) == [200, 403, 403]
    assert statuses(access_token(page, issuer, "openid pacsvault.writer"), 3) == [200, 200, 403]
    assert "ohif" in [record.get("application") for record in run_cli("security audit show --action read --actor user/alice")]


def shared_workstation():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        issuer = f"http://127.0.0.1:{listener.getsockname()[1]}"
    start_provider(issuer, GATEWAY)
    add_to_policy(f'[oidc]\nissuer = "{issuer}"\nclient_id = "pacsvault"\naudience = "{AUDIENCE}"\n')
    run_cli("access grant user/alice writer curator")
    Path("image.dcm").write_bytes(encode_dataset(instance(STUDY, 1, PATIENT, **bands(BANDS))))
    run_cli("study put image.dcm")
    CLOCK.write_text("+0")
    faketime = {"LD_PRELOAD": os.environ["PACSVAULT_TEST_FAKETIME"], "FAKETIME_TIMESTAMP_FILE": str(CLOCK)}
    start_gateway(SPARE_PORT, TOKEN, **faketime, FAKETIME_NO_CACHE="1", FAKETIME_DONT_FAKE_MONOTONIC="1")
    with Page("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1") as page:
        sign_in(page)
        only_input_keeps_a_session_alive(page)
        # The provider's session is still active, but must not admit the next person.
        sign_in(page, needs_consent=False)
        sign_out_ends_the_session_everywhere(page)
        access_token_only_reads_without_a_scope(page, issuer)


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
