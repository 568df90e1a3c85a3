"""Tests the cluster pages and a share link in headless Chromium, before and during a site outage.

The arguments are the same as for governance.py.
"""

import os
import signal
from pathlib import Path

from chromium import Page
from dicom_browser import displayed_pixels, select_study, wait_for_position
from governance import CLEANUP, CONSOLE, HTTP, PIDS, SCENARIO, WEB, run_cli, wait_until

STUDY = "2.25.7000000000007"


def signal_site(site, number):
    for pid in PIDS["abc".index(site) :: 3]:
        os.kill(int(pid), number)


def wait_for_count(page, selector, count):
    page.wait_for(f"document.querySelectorAll('{selector}').length === {count}")


def healthy_cluster(page):
    page.open(CONSOLE)
    for text in [
        "OK: All",
        "All data survives the loss of a site.",
        "6 of 6 nodes up",
        "No backup has been reported",
        "× the logical size",
        "60 instances in 1 pack",
    ]:
        page.wait_for_text(text)
    page.click("#all-checks summary")
    page.wait_for_text("site-redundancy")
    page.check("overview")

    page.open(f"{WEB}/#/topology")
    page.wait_for_text("Certificate expires")
    wait_for_count(page, ".topology .arc.good", 3)
    page.check("topology")

    page.press('nav a[href="/#/what-if"]', "Enter")
    page.wait_for_text("Nothing is selected")
    page.press(".site button", " ")
    page.wait_for_text("All data remains readable")
    page.check("what-if")

    page.open(f"{CONSOLE}/#/placement")
    page.fill("input[name=study]", STUDY)
    page.press("input[name=study]", "Enter")
    page.wait_for_text("objects meet their durability target")
    page.click("#main tbody button")
    page.wait_for_text("Download the signed receipt")
    page.wait_for_text("The instances of a pack share its shards")
    wait_for_count(page, "tr.opened", 1)
    assert "Phantom" not in page.text()
    page.check("placement")


def access_keys_need_a_role(page):
    [key] = run_cli("access key create pacs --bucket images")
    run_cli("object put --bucket images client.toml")
    page.open(f"{CONSOLE}/#/buckets")
    page.wait_for_text("Only cluster operators and auditors")
    run_cli("access grant console/anonymous auditor --all-tenants")
    page.click("#main button.main")
    page.wait_for_text(key["access_key_id"])
    page.wait_for_text("Object Lock")
    page.check("buckets")


def outage_is_shown_before_its_symptoms(page):
    page.open(CONSOLE)
    signal_site("b", signal.SIGKILL)
    page.wait_for_text("Site b is down")
    page.wait_for_text("4 of 6 nodes up")
    wait_for_count(page, "#health.bad", 1)
    page.wait_until(lambda: page.get(".checks li", "id") == "check-nodes", "the cause")
    page.wait_until(lambda: "docs/runbooks/" in page.get("#check-nodes", "textContent"), "the runbook")
    page.wait_for_text("site-redundancy", "#check-nodes")
    page.check("outage")
    page.open(f"{CONSOLE}/#/topology")
    wait_for_count(page, ".topology .arc:not(.good)", 2)
    page.wait_for_text("All studies are readable")
    page.check("outage-topology")


def degraded_study_is_displayed(page):
    # The catalog counts the shards of site b until `down_after` has passed.
    wait_until("the degradation", lambda: "" in HTTP.get(f"{WEB}/api/studies/{STUDY}/placement").json().get("survives", {}))
    page.open(WEB)
    select_study(page, STUDY)
    page.wait_for_text("Failures tolerated: none")
    wait_for_position(page, "31 / 60")
    assert len(set(displayed_pixels(page)[200])) > 2
    page.check("degraded")


def share_needs_its_code_and_ends_when_revoked(page):
    [share] = run_cli(f"exchange share create {STUDY} --recipient Weber --download --require-code --gateway {WEB}")
    page.open(share["link"])
    page.fill("#code", "1234")
    page.press("#code", "Enter")
    page.wait_for_text("The code was not accepted")
    page.check("share-code")
    page.fill("#code", share["code"])
    page.press("#code", "Enter")
    wait_for_position(page, "31 / 60")
    page.click("#next")
    wait_for_position(page, "32 / 60")
    page.wait_for_text(" W ")
    page.call("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(Path("downloads").resolve()))
    page.click("#save")
    wait_until("the download", lambda: any(Path().glob("downloads/*.zip")))
    page.check("share")
    run_cli(f"exchange share revoke --study {STUDY}")
    page.wait_for_text("This link is not valid")
    page.check("share-closed")


def old_health_report_is_withdrawn(page):
    page.open(CONSOLE)
    page.wait_for_text("All health checks")
    # The requests of the page now hang instead of failing.
    signal_site("a", signal.SIGSTOP)
    CLEANUP.callback(signal_site, "a", signal.SIGCONT)
    page.wait_for_text("UNKNOWN: There is no recent health report")


def site_outage():
    run_cli("study generate study --slices 60 --frames 64 --seed 7")
    run_cli("study put study")
    run_cli("storage pack run")
    with Page() as page:
        healthy_cluster(page)
        access_keys_need_a_role(page)
        outage_is_shown_before_its_symptoms(page)
        degraded_study_is_displayed(page)
        share_needs_its_code_and_ends_when_revoked(page)
        old_health_report_is_withdrawn(page)


if __name__ == "__main__":
    with CLEANUP:
        globals()[SCENARIO]()
