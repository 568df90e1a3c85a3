"""Does the eight daily jobs in Chromium with a sign-in link: on `pacsvault dev`, and on the production guide's cluster.

usage: first_hour.py BIN_DIR TMP_DIR development|production
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import httpx
import pydicom
from injector.system import EXIT_WITH_PARENT, wait_until
from testbed import DICOM_PORT, Testbed, UniformNetwork
from web_application import Application

BIN_DIR, TMP_DIR, SCENARIO = sys.argv[1:]
GUIDE = Path(__file__).resolve().parents[3] / "docs/getting-started/production-cluster.md"


def echo(address, ae_title):
    return subprocess.run(["echoscu", "-aet", ae_title, *address.split(":")], capture_output=True).returncode == 0


def open_study(page, web, description):
    page.open(web)
    page.fill("#description", description)
    page.press("#description", "Enter")
    page.wait_for_text("1 study", "#total")
    page.click("#studies .name")
    page.wait_for_text(" / ", "#position")


def daily_jobs(page, link, dicom, client_address, cd):
    web = link.partition("/sign-in")[0]
    page.open(link)
    page.wait_for_text("operator/admin", "#who")
    secret = {"token": link.partition("#")[2]}
    assert httpx.post(f"{web}/sign-in", data=secret, headers={"origin": web}, trust_env=False).is_client_error
    page.wait_for_row("Trauma, Alpha")
    page.check("first-list")

    page.activate("Modalities")
    page.change("Add a modality", ae_title="US1", source_addresses=client_address)
    page.wait_for_row("US1", client_address)

    page.activate("Cluster")
    page.wait_for_text("MR1", "#work-list")
    page.check("first-overview")
    page.activate("See why")
    page.wait_for_row("MR1", "Failing", "select Edit")
    assert "pacsvault " not in page.text("#main")
    page.check("first-modalities")
    page.change("Edit", "MR1", source_addresses=client_address)
    wait_until("the change", lambda: echo(dicom, "MR1"))

    page.drop(shutil.make_archive("cd", "zip", cd))
    page.activate("Find")
    page.wait_for_row("100101", "Import for this patient")
    page.request_plan("Import for this patient", "100101")
    page.press("#confirm", "Enter")
    page.wait_for_text("Imported 6 of 6 instances")

    page.activate("Review")
    page.wait_for_row("Eriksen, Nils")
    page.click("#main tbody a")
    page.activate("Correct", "Eriksen")
    assert page.get('#dialog [name="family"]', "value") == "Eriksen"
    assert page.get('#dialog [name="PatientBirthDate"]', "value") == "1993-01-21"
    page.check("first-correction")
    page.press("#dismiss", "Enter")
    plan = page.request_plan("Correct", "Eriksen", PatientID="100105", reason="mistyped ID")
    assert plan.count("becomes") == 1, plan
    page.confirm()
    wait_until("the review", lambda: (page.open(f"{web}/#/review"), page.wait_for_text("Merge patients"), "No conflicts" in page.text())[2])

    open_study(page, web, "TRAUMA head")
    page.check("first-study")
    page.change("Merge patient", target="100102")
    page.wait_for_text("Becker, Jonas", "#banner")

    def select_studies(words):
        page.open(web)
        page.fill("#words", words)
        page.press("#words", "Enter")
        page.wait_for_text("2 studies", "#total")
        page.click("#select-all")

    select_studies("100102")
    page.check("first-selection")
    assert "CT head, trauma" in page.request_plan("Send")
    page.confirm()
    page.activate("Jobs and approvals")
    page.wait_for_row("send", "succeeded", "2 of 2", "operator/admin")

    select_studies("becker")
    page.change("Delete")
    page.activate("Trash")
    page.wait_for_row("Becker, Jonas", "2025-11-03", "MRI brain")
    page.check("first-trash")
    page.change("Restore", "MRI brain")

    open_study(page, web, "outside")
    page.change("Hold", name="case-18")
    page.activate("Legal holds")
    page.wait_for_row("case-18", "outside hospital")
    page.check("first-holds")


def cause_failures(page, web):
    page.open(f"{web}/#/topology")
    page.activate("Stop site b")
    page.wait_for_text("Site b is down", "#health")
    page.check("first-topology")
    open_study(page, web, "angiography")
    page.open(f"{web}/#/cluster")
    page.wait_for_text("All studies are readable, and the other sites accept images.", "#health")
    page.check("first-outage")

    page.open(f"{web}/#/topology")
    page.activate("Stop site c")
    page.wait_for_text("Start site c")
    page.open(f"{web}/#/topology")
    page.wait_for_text("Start site c")
    page.check("first-no-quorum")
    assert httpx.post(f"{web}/dev/nodes/start/b", headers={"origin": web}, trust_env=False).status_code == 403
    page.activate("Start site b")
    page.activate("Start site c")
    page.wait_for_text("OK: All", "#health")


def development(cleanup):
    command = [*EXIT_WITH_PARENT, f"{BIN_DIR}/pacsvault", "dev", "--json", "--data-dir", "cluster"]
    process = cleanup.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=os.environ | {"HOME": os.getcwd()}))
    cleanup.callback(process.terminate)
    info = json.loads(process.stdout.readline())
    page = cleanup.enter_context(Application())
    daily_jobs(page, info["sign_in_link"], f"127.0.0.1:{DICOM_PORT}", "127.0.0.1", info["sample_cd"])
    cause_failures(page, info["web_url"])


def create_study(testbed, seed, patient_id, name, birth_date, date, description):
    directory = Path(f"study-{seed}").resolve()
    testbed.cli(f"study generate {directory} --slices 6 --frames 0 --seed {seed}")
    for path in directory.iterdir():
        dataset = pydicom.dcmread(path)
        dataset.update({"PatientID": patient_id, "PatientName": name, "PatientBirthDate": birth_date})
        dataset.update({"StudyDate": date, "StudyDescription": description})
        dataset.save_as(path)
    return directory


def forward_port(port, host):
    """Does what `ssh -L` does in the guide."""

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader, writer):
        remote_reader, remote_writer = await asyncio.open_connection(host, port)
        await asyncio.gather(copy(reader, remote_writer), copy(remote_reader, writer))

    loop = asyncio.new_event_loop()
    loop.run_until_complete(asyncio.start_server(relay, "127.0.0.1", port))
    threading.Thread(target=loop.run_forever, daemon=True).start()


def production(cleanup):
    testbed = cleanup.enter_context(Testbed(NETWORK, BIN_DIR, TMP_DIR))
    testbed.create()
    gateway = testbed.gateway("a")
    dicom = f"{gateway.address}:{DICOM_PORT}"
    forward_port(8042, gateway.address)
    client = NETWORK.client_address
    testbed.cli("cluster config set tenants.main.issuer=HOSPITAL")
    testbed.cli(f"gateway peer add MR1 --source-addresses {client} --allow store")
    testbed.cli(f"gateway peer add WORKSTATION --address {client}:104")
    workstation = cleanup.enter_context(subprocess.Popen([*EXIT_WITH_PARENT, "storescp", "--ignore", "104"]))
    cleanup.callback(workstation.kill)
    wait_until("the peer", lambda: echo(dicom, "MR1"))
    studies = [
        ("100101", "Alvarez^Maria", "19580314", "20250618", "CT head"),
        ("100102", "Becker^Jonas", "19711102", "20251103", "MRI brain"),
        ("100103", "Chen^Lian", "19860527", "20251215", "Skull radiograph"),
        ("100103", "Eriksen^Nils", "19930121", "20260105", "CT sinuses"),
        ("ER-0007", "Trauma^Alpha", "", "20260104", "CT head, trauma"),
    ]
    for seed, study in enumerate(studies):
        subprocess.check_call(["storescu", "-aet", "MR1", *dicom.split(":"), "+sd", create_study(testbed, seed, *study)])
    cd = create_study(testbed, 9, "X-5521", "Alvarez^Maria", "19580314", "20240911", "CT head, outside hospital")
    testbed.cli("gateway peer set MR1 --source-addresses 192.0.2.11")
    wait_until("the rejection", lambda: not echo(dicom, "MR1"))

    section = GUIDE.read_text().partition("Open the web application")[2].partition("\n## ")[0]
    for line in re.findall(r"(?m)^pacsvault (.*)", section):
        output = testbed.cli(line.replace("GATEWAY", gateway.name))
    daily_jobs(cleanup.enter_context(Application()), output[0]["link"], dicom, client, cd)
    assert httpx.get("http://127.0.0.1:8042/dev/nodes", trust_env=False).status_code == 404


if __name__ == "__main__":
    # The program restarts in its own network namespace, where the default ports are free.
    NETWORK = UniformNetwork()
    with contextlib.ExitStack() as stack:
        stack.enter_context(contextlib.chdir(stack.enter_context(tempfile.TemporaryDirectory(dir=TMP_DIR))))
        globals()[SCENARIO](stack)
