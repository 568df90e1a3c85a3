//! End-to-end tests of share links, as used by a recipient and by an attacker. The test cases are
//! in `tools/share.py`, which uses gRPC for Python, `zipfile` and pydicom.

use pacsvault_testkit::run_gateway_script;

fn run_case(case: &str) -> anyhow::Result<()> {
    run_gateway_script(env!("CARGO_TARGET_TMPDIR"), "share", case, 1)
}

#[test]
fn link_grants_access_only_to_its_study_while_valid() -> anyhow::Result<()> {
    run_case("matrix")
}

#[test]
fn share_tracks_corrections_and_creator_permissions() -> anyhow::Result<()> {
    run_case("lifecycle")
}

#[test]
fn unusable_instances_do_not_block_their_study() -> anyhow::Result<()> {
    run_case("unusable_instances")
}
