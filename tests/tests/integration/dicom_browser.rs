//! End-to-end tests of the web application and the share viewer in headless Chromium. The test cases
//! of each script share one cluster and one browser.

use pacsvault_testkit::{run_gateway_script, run_testbed_script};

const TMP_DIR: &str = env!("CARGO_TARGET_TMPDIR");

#[test]
fn viewer_shows_the_right_content_under_the_right_patient() -> anyhow::Result<()> {
    run_gateway_script(TMP_DIR, "dicom_browser", "all_cases", 1)
}

#[test]
fn only_an_administrator_can_do_the_daily_work() -> anyhow::Result<()> {
    run_gateway_script(TMP_DIR, "web_administration", "daily_work", 1)
}

#[test]
fn first_hour_on_the_development_cluster() -> anyhow::Result<()> {
    run_testbed_script(TMP_DIR, "first_hour", &["development"])
}

#[test]
fn first_hour_without_an_identity_provider() -> anyhow::Result<()> {
    run_testbed_script(TMP_DIR, "first_hour", &["production"])
}

#[test]
fn pages_explain_a_site_outage() -> anyhow::Result<()> {
    run_gateway_script(TMP_DIR, "web_cluster", "site_outage", 2)
}

#[test]
fn sessions_end_on_a_shared_workstation() -> anyhow::Result<()> {
    run_gateway_script(TMP_DIR, "sessions", "shared_workstation", 1)
}

#[test]
#[ignore = "downloads OHIF and an identity provider with npm"]
fn ohif_signs_in_and_is_audited_as_the_user() -> anyhow::Result<()> {
    run_gateway_script(TMP_DIR, "ohif", "sign_in_and_view", 1)
}
