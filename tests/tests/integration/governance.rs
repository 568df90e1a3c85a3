//! Access, audit and retention at every door, before programs of others: an OpenID provider, pynetdicom, gRPC for Python and rsyslog.
//! What each test does is in `tools/governance.py`.

use pacsvault_testkit::judged_at_doors;

fn judged(part: &str) -> anyhow::Result<()> {
    judged_at_doors(env!("CARGO_TARGET_TMPDIR"), "governance", part, 2)
}

#[test]
fn every_door_gives_each_principal_the_same_answer() -> anyhow::Result<()> {
    judged("doors")
}

#[test]
fn people_prove_who_they_are_step_up_approve_and_break_the_glass() -> anyhow::Result<()> {
    judged("people")
}

#[test]
fn the_audit_log_tells_custody_shows_tampering_and_comes_before_content() -> anyhow::Result<()> {
    judged("audit")
}

#[test]
fn rsyslog_lacks_nothing_after_a_stop_another_certificate_and_a_full_disk() -> anyhow::Result<()> {
    judged("syslog")
}

#[test]
fn no_certificate_removes_what_must_stay_and_erasure_leaves_nothing_that_opens() -> anyhow::Result<()> {
    judged("retention")
}

#[test]
fn a_backup_reads_all_changes_nothing_and_is_missed_when_it_fails_or_is_late() -> anyhow::Result<()> {
    judged("backup")
}
