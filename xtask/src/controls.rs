//! The control matrix, written from a run of the tests.
//!
//! **Invariants.** A line says "yes" only if each of its tests ran, left nothing out, and passed.

use std::{collections::BTreeSet, fmt::Write, fs};

use crate::{prerequisites, tools};

const PAGE: &str = "docs/controls.md";

const DOORS: &str = "every_door_gives_each_principal_the_same_answer";
const PEOPLE: &str = "people_prove_who_they_are_step_up_approve_and_break_the_glass";
const AUDIT: &str = "the_audit_log_tells_custody_shows_tampering_and_comes_before_content";
const SYSLOG: &str = "rsyslog_lacks_nothing_after_a_stop_another_certificate_and_a_full_disk";
const ERASURE: &str = "no_certificate_removes_what_must_stay_and_erasure_leaves_nothing_that_opens";
const RESTIC: &str = "restic_alone_gives_everything_back_and_work_grows_with_what_changed";
const DRILL: &str = "damage_planted_in_a_repository_or_on_a_medium_fails_the_drill";
const BARE: &str = "empty_machines_the_backup_and_three_shares_give_back_the_whole_service";
const ATTACK: &str = "after_an_attack_with_valid_rights_one_command_brings_everything_back";
const REPORTS: &str = "a_backup_reads_all_changes_nothing_and_is_missed_when_it_fails_or_is_late";
const KEPT: &str = "no_command_of_anybody_removes_what_is_kept_whatever_the_clocks_say";
const TRASH: &str = "what_is_deleted_is_kept_whole_for_a_month_and_a_burst_stops_both_steps";
const DATES: &str = "dates_follow_from_facts_and_what_is_unknown_keeps_longer";
const SIMULATED: &str = "under_faults_what_is_kept_stays_reads_are_recorded_and_the_revoked_stay_out";
const SEALED: &str = "nodes_without_keys_know_nothing_of_what_they_store";
const TLS: &str = "openssl_sees_tls_1_3_and_is_refused_without_a_certificate";
const DICOM: &str = "all_services_hold_and_commitment_is_honest_without_a_site_and_after_a_kill";
const RECEIPT: &str = "openssl_verifies_a_receipt_and_refuses_an_altered_one";
const ROT: &str = "rot_on_as_many_nodes_as_there_is_parity_is_found_and_repaired";
const SITE: &str = "losing_the_leaders_site_loses_nothing_and_writes_go_on";
const RECOVERY: &str = "a_catalog_that_is_lost_everywhere_is_made_again_from_the_volumes";
const SEEDS: &str = "no_seed_breaks_a_promise_and_every_fault_happened";

/// A requirement, the feature for it, and the tests that show the feature.
const CONTROLS: &[(&str, &str, &[&str])] = &[
    ("HIPAA 164.312(a)(1) access control", "Roles per tenant, denied by default", &[DOORS]),
    ("HIPAA 164.312(a)(2)(i) unique user identification", "OIDC; records name the person", &[PEOPLE]),
    ("HIPAA 164.312(a)(2)(ii) emergency access", "One patient, a reason, an hour, reported", &[PEOPLE]),
    ("HIPAA 164.312(a)(2)(iii) automatic logoff", "Tokens expire. There is no timer for idleness", &[]),
    ("HIPAA 164.312(a)(2)(iv) encryption", "Content and attributes are encrypted by the writer", &[SEALED]),
    ("HIPAA 164.312(b) audit controls", "A record of each change and access", &[AUDIT, SIMULATED]),
    ("HIPAA 164.312(c)(1) integrity", "Holds, retention, the trash", &[KEPT, TRASH]),
    ("HIPAA 164.312(c)(2) authenticating the information", "Receipts, scrubbing", &[RECEIPT, ROT]),
    ("HIPAA 164.312(d) person or entity authentication", "Certificates, tokens, step-up", &[TLS, PEOPLE]),
    ("HIPAA 164.312(e) transmission security", "TLS inside; at the gateway where it is configured", &[TLS, DICOM]),
    ("HIPAA 164.308(a)(3)(ii)(C) termination", "Revocation", &[DOORS, SIMULATED]),
    (
        "HIPAA 164.308(a)(7)(ii)(A) data backup plan",
        "Scheduled backups that cannot harm the vault; a late one alerts",
        &[REPORTS, RESTIC],
    ),
    ("HIPAA 164.308(a)(7)(ii)(B), (D) disaster recovery, and testing it", "The bare restore; drills", &[BARE, DRILL]),
    ("HIPAA 164.528, GDPR 15(1)(c) who has received it", "`access-report`, `custody`", &[PEOPLE, AUDIT]),
    ("GDPR 5(1)(e) storage limitation", "`retain expire`", &[ERASURE]),
    ("GDPR 17 erasure", "`erase`, `key retire`, with [limits](retention.md#what-is-left)", &[ERASURE]),
    ("GDPR 25(1) protection by design", "No patient's name or ID on nodes or in the audit tree", &[SEALED, AUDIT]),
    ("GDPR 25(2) protection by default", "Nothing without a grant; the first policy is to be narrowed", &[DOORS]),
    ("GDPR 32(1)(a) pseudonymisation and encryption", "Encryption at rest and on the way", &[SEALED, TLS]),
    ("GDPR 32(1)(b) lasting integrity and availability", "Shards in several sites, repair", &[SITE, ROT]),
    (
        "GDPR 32(1)(c) restoring after an incident",
        "`restore`; the catalog from the volumes; backups",
        &[ATTACK, RECOVERY, BARE],
    ),
    ("GDPR 32(1)(d) regular testing", "Simulated disasters. Game days are yours to run", &[SEEDS]),
    ("21 CFR 900.12(c)(4) keeping mammograms", "Rules with `years_if_latest`", &[DATES, ERASURE]),
    ("DICOM PS3.15 A.5, A.6 audit trail", "Audit messages over syslog TLS", &[SYSLOG]),
];

fn page(proven: &BTreeSet<String>) -> String {
    let mut page = "# Controls\n\nWhich feature serves which requirement, and which tests show that feature. `cargo xtask test` writes this page: \
                    a row says \"no\" unless all of its tests\nran and passed.\n\n**This does not say that any installation is compliant.** That \
                    depends on its configuration, its people and its law.\n\n| requirement | feature | tests | shown |\n|---|---|---|---|\n"
        .to_owned();
    for (requirement, feature, tests) in CONTROLS {
        let shown = if !tests.is_empty() && tests.iter().all(|test| proven.contains(*test)) { "yes" } else { "**no**" };
        let tests: Vec<String> = tests.iter().map(|test| format!("`{test}`")).collect();
        // A text takes all that is written to it.
        let _ = writeln!(page, "| {requirement} | {feature} | {} | {shown} |", tests.join("<br>"));
    }
    page
}

/// Writes the page for a run in which these tests have passed.
pub fn write(passed_tests: &[String]) -> anyhow::Result<()> {
    let names = passed_tests.iter().filter_map(|test| test.rsplit("::").next()).map(str::to_owned).collect();
    let path = tools::root().join(PAGE);
    let page = page(&names);
    if fs::read_to_string(&path).ok().as_ref() != Some(&page) {
        // In CI a stale page means that a cited test was renamed or removed.
        anyhow::ensure!(!prerequisites::skips_are_errors(), "{PAGE} is out of date: run `cargo xtask test`");
        fs::write(path, page)?;
        eprintln!("{PAGE} has changed");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_yes_only_with_all_its_tests() {
        let yes = |tests: &[&str]| page(&tests.iter().map(ToString::to_string).collect()).matches("| yes |").count();
        assert_eq!([yes(&[]), yes(&[KEPT]), yes(&[KEPT, TRASH])], [0, 0, 1]);
    }
}
