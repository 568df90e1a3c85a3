//! Tests access control, auditing and retention on every interface with third-party software: an
//! OpenID provider, pynetdicom, gRPC for Python and rsyslog. The test cases are in
//! `tools/governance.py` and `tools/labels.py`.

use pacsvault_testkit::run_gateway_script;

fn run_case(case: &str) -> anyhow::Result<()> {
    run_gateway_script(env!("CARGO_TARGET_TMPDIR"), "governance", case, 1)
}

#[test]
fn authorization_is_consistent_across_interfaces() -> anyhow::Result<()> {
    run_case("access_matrix")
}

#[test]
fn users_can_use_mfa_approval_and_emergency_access() -> anyhow::Result<()> {
    run_case("user_authentication")
}

#[test]
fn mass_reading_is_reported_and_limited() -> anyhow::Result<()> {
    run_case("mass_reading")
}

#[test]
fn audit_log_is_complete_and_tamper_evident() -> anyhow::Result<()> {
    run_case("audit")
}

#[test]
fn rsyslog_receives_all_records_despite_outages() -> anyhow::Result<()> {
    run_case("syslog")
}

#[test]
fn retention_and_patient_erasure_are_enforced() -> anyhow::Result<()> {
    run_case("retention")
}

#[test]
fn sender_cannot_replace_or_reassign_an_instance() -> anyhow::Result<()> {
    run_case("forged_instances")
}

#[test]
fn two_operators_can_remove_junk_under_retention() -> anyhow::Result<()> {
    run_case("junk_under_retention")
}

#[test]
fn backup_role_is_read_only_and_monitored() -> anyhow::Result<()> {
    run_gateway_script(env!("CARGO_TARGET_TMPDIR"), "governance", "backup", 2)
}

#[test]
fn labels_select_studies() -> anyhow::Result<()> {
    run_gateway_script(env!("CARGO_TARGET_TMPDIR"), "labels", "all", 1)
}
