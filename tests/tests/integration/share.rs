//! Shares, as the holder of a link and an attacker with one meet them: before gRPC for Python, `zipfile` and pydicom.
//! What each test does is in `tools/share.py`.

use pacsvault_testkit::judged_at_doors;

fn judged(part: &str) -> anyhow::Result<()> {
    judged_at_doors(env!("CARGO_TARGET_TMPDIR"), "share", part, 1)
}

#[test]
fn a_link_opens_its_study_and_nothing_else_until_it_is_revoked_or_expires() -> anyhow::Result<()> {
    judged("matrix")
}

#[test]
fn a_share_follows_corrections_shows_no_other_patient_and_dies_with_its_maker() -> anyhow::Result<()> {
    judged("life")
}
