//! End-to-end tests of the study browser and the share viewer in headless Chromium. The test cases
//! are in `tools/dicom_browser.py`. They share one cluster and one browser.

use pacsvault_testkit::run_gateway_script;

#[test]
fn viewer_shows_the_right_content_under_the_right_patient() -> anyhow::Result<()> {
    run_gateway_script(env!("CARGO_TARGET_TMPDIR"), "dicom_browser", "all_cases", 1)
}
