//! End-to-end test of the format inventory. The steps are in `tools/dicom_formats.py`.

use pacsvault_testkit::run_gateway_script;

#[test]
fn inventory_flags_formats_at_risk() -> anyhow::Result<()> {
    run_gateway_script(
        env!("CARGO_TARGET_TMPDIR"),
        "dicom_formats",
        "inventory_flags_formats_at_risk",
        1,
    )
}
