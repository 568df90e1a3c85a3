//! Tests the usage totals of tenants and the hard limit of their storage quotas.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{objects, tenant_usage};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Outcome, Rejection, View,
        buckets::{Put, parts_prefix},
        command::GovernanceCommand,
    },
    documents::{CORRECTION, DELETE_MARKER, SCRATCH},
    ids::{ObjectScope, VersionNumber},
    policy::Policy,
    wire::v1::{self, bucket_change::Kind},
};
use proptest::prelude::*;

use crate::{
    catalog_import::import,
    catalog_support::{
        ALL, Replica, START,
        buckets::{bucket, bucket_command, expect_success, object, with_bucket},
        commit_record, key, stripe, write_id_at,
    },
};

const DAY_MS: u64 = 86_400_000;
const DICOM: &str = "application/dicom";
const INSTANCE: &str = "main/1/1/1";
const OTHER_INSTANCE: &str = "main/1/1/2";

fn set_limit(replica: &mut Replica, hard_quota_bytes: u64) {
    let mut policy = replica.machine.policy().message().clone();
    policy.tenants = vec![v1::TenantPolicy {
        name: "main".into(),
        hard_quota_bytes: Some(hard_quota_bytes),
        ..Default::default()
    }];
    let command = GovernanceCommand::SetPolicy(policy.try_into().unwrap());
    expect_success(replica, command.into());
}

fn replica_with_limit(hard_quota_bytes: u64) -> Replica {
    let mut replica = with_bucket(Kind::Create(false));
    set_limit(&mut replica, hard_quota_bytes);
    replica
}

/// `number` identifies the write.
fn record(name: &str, size: usize, number: u64, media_type: &str) -> CommitRecord {
    CommitRecord {
        media_type: media_type.to_owned(),
        ..commit_record(name, &"x".repeat(size), write_id_at(START, number))
    }
}

fn commit(name: &str, size: usize, number: u64) -> Command {
    Command::Commit(Box::new(record(name, size, number, DICOM)))
}

fn put(commit: CommitRecord, upload: Option<v1::UploadRecord>) -> Command {
    let options = v1::PutOptions {
        upload,
        ..Default::default()
    };
    Command::Put(Box::new(Put { commit, options }))
}

fn upload() -> v1::UploadRecord {
    v1::UploadRecord {
        name: "a".into(),
        id: "7".repeat(32),
        ..Default::default()
    }
}

fn put_part(part: u32, size: usize, number: u64) -> Command {
    let name = object(&format!("{}{part:05}", parts_prefix(&upload().id)));
    put(record(&name, size, number, SCRATCH), Some(upload()))
}

fn put_object(size: usize, number: u64, upload: Option<v1::UploadRecord>) -> Command {
    put(record(&object("a"), size, number, "text/plain"), upload)
}

fn delete(name: &str, version: Option<u32>) -> Command {
    Command::Delete {
        key: key(name),
        version: version.map(VersionNumber),
    }
}

fn study() -> ObjectScope {
    ObjectScope::containing(&key(INSTANCE))
}

fn expect_exceeded(replica: &mut Replica, command: Command) {
    let rejection = replica.expect_rejection(START, command);
    assert!(
        matches!(rejection, Rejection::StorageQuotaExceeded(_)),
        "{rejection:?}"
    );
}

fn usage(view: &dyn View, month: Option<&str>) -> v1::TenantUsage {
    let tenants = tenant_usage::report(view, &Policy::fallback(), month).unwrap();
    let main = tenants.into_iter().find(|usage| usage.tenant == "main");
    main.unwrap_or_default()
}

/// Compares the totals of the tenant `main` with a recount of `scopes`, which contain all its data.
pub fn check_tenant_usage(view: &dyn View, scopes: &[ObjectScope]) {
    let mut expected = v1::TenantUsageRecord::default();
    let mut studies = std::collections::BTreeSet::new();
    for scope in scopes {
        for version in objects::all_versions(view, scope).unwrap() {
            let commit = &version.commit;
            if version.deleted.is_some() || pacsvault_model::pack::is_pack(commit) {
                continue;
            }
            expected.stored_bytes += commit.size_bytes;
            let current = objects::lookup(view, &commit.key, None).unwrap();
            if current.is_some_and(|current| current.version == version.version) {
                expected.objects += 1;
                studies.extend(
                    commit
                        .key
                        .study()
                        .map(|study| (commit.key.tenant.clone(), study.clone())),
                );
                expected.content_bytes += commit.size_bytes;
            }
        }
    }
    expected.studies = studies.len() as u64;
    let usage = usage(view, None);
    let actual = v1::TenantUsageRecord {
        objects: usage.objects,
        content_bytes: usage.content_bytes,
        stored_bytes: usage.stored_bytes,
        studies: tenant_usage::all_totals(view)
            .unwrap()
            .iter()
            .map(|totals| totals.studies)
            .sum(),
    };
    assert_eq!(actual, expected);
}

#[test]
fn hard_limit_applies_exactly_to_every_kind_of_write() {
    for (command, size_bytes) in [
        (commit(INSTANCE, 5, 1), 5),
        (put_object(5, 1, None), 5),
        (put_part(1, 5, 1), 5),
        (put_object(5, 1, Some(upload())), 5),
        (import(&[INSTANCE, OTHER_INSTANCE]), 20),
    ] {
        let mut replica = replica_with_limit(size_bytes - 1);
        expect_success(&mut replica, bucket_command(Kind::BeginUpload(upload())));
        expect_exceeded(&mut replica, command.clone());
        assert_eq!(usage(&replica.state, None).stored_bytes, 0);
        set_limit(&mut replica, size_bytes);
        expect_success(&mut replica, command.clone());
        // A retry adds nothing.
        expect_success(&mut replica, command);
    }
}

#[test]
fn tenant_above_its_limit_can_maintain_its_data() {
    let mut replica = replica_with_limit(10);
    expect_success(&mut replica, commit(INSTANCE, 10, 1));
    set_limit(&mut replica, 1);
    let correction = record("main/1/@/correction", 5, 4, CORRECTION);
    let commitment_request = record("main/@requests/a", 5, 5, SCRATCH);
    for command in [
        commit(INSTANCE, 10, 2),
        commit("other/1/1/1", 10, 3),
        Command::Commit(Box::new(correction)),
        Command::Commit(Box::new(commitment_request)),
        put(record(&object("a"), 0, 6, DELETE_MARKER), None),
        delete(INSTANCE, None),
        GovernanceCommand::Restore(study()).into(),
    ] {
        expect_success(&mut replica, command);
    }
    expect_exceeded(&mut replica, commit(OTHER_INSTANCE, 1, 7));
}

#[test]
fn only_corrections_of_at_most_one_mebibyte_are_exempt() {
    const EXEMPT_BYTES_MAX: usize = 1 << 20;
    let correction = |name: &str, size: usize, number: u64| {
        Command::Commit(Box::new(record(name, size, number, CORRECTION)))
    };
    let document = "main/1/@/correction";
    let mut replica = replica_with_limit(1);
    expect_exceeded(&mut replica, correction(document, EXEMPT_BYTES_MAX + 1, 1));
    // The media type does not make an instance a correction.
    expect_exceeded(&mut replica, correction(INSTANCE, 2, 2));
    expect_success(&mut replica, correction(document, EXEMPT_BYTES_MAX, 3));
    let stored_bytes = usage(&replica.state, None).stored_bytes;
    assert_eq!(stored_bytes, EXEMPT_BYTES_MAX as u64);
}

#[test]
fn limit_does_not_prevent_resending_a_degraded_instance() {
    let mut replica = replica_with_limit(10);
    let degraded = CommitRecord {
        stripes: vec![stripe(10, ALL & !1)],
        ..record(INSTANCE, 10, 1, DICOM)
    };
    replica.expect_commit(START, degraded);
    let (_, is_created) = replica.expect_commit(START, record(INSTANCE, 10, 2, DICOM));
    assert!(is_created);
}

#[test]
fn deleted_data_counts_until_it_is_purged() {
    let mut replica = replica_with_limit(10);
    expect_success(&mut replica, commit(INSTANCE, 10, 1));
    expect_success(&mut replica, delete(INSTANCE, None));
    assert_eq!(usage(&replica.state, None).trash_bytes, 10);
    expect_exceeded(&mut replica, commit(OTHER_INSTANCE, 10, 2));
    expect_success(&mut replica, GovernanceCommand::Purge(study()).into());
    expect_success(&mut replica, commit(OTHER_INSTANCE, 10, 2));
}

#[test]
fn upload_that_fills_the_quota_can_be_completed() {
    let mut replica = replica_with_limit(10);
    for command in [
        bucket_command(Kind::BeginUpload(upload())),
        put_part(1, 5, 1),
        put_part(2, 5, 2),
        put_part(2, 5, 3),
        put_object(10, 4, Some(upload())),
    ] {
        expect_success(&mut replica, command);
    }
    assert_eq!(usage(&replica.state, None).stored_bytes, 10);
}

#[test]
fn months_summarize_one_sample_per_day() {
    let mut replica = replica_with_limit(100);
    let sample = |replica: &mut Replica, day: u64| {
        let command = Command::RecordUsage { stored_bytes: 0 };
        assert_eq!(
            replica.apply_one(START + day * DAY_MS, command),
            Outcome::Done
        );
    };
    // `START` is on November 14, 2023.
    expect_success(&mut replica, commit(INSTANCE, 10, 1));
    sample(&mut replica, 0);
    expect_success(&mut replica, commit(OTHER_INSTANCE, 20, 2));
    for day in [0, 16, 17] {
        sample(&mut replica, day);
    }
    let summary = |month| {
        let month = usage(&replica.state, Some(month)).month?;
        Some((month.days, month.byte_days, month.peak_bytes))
    };
    assert_eq!(summary("2023-10"), None);
    assert_eq!(summary("2023-11"), Some((2, 40, 30)));
    assert_eq!(summary("2023-12"), Some((1, 30, 30)));
}

/// Returns command `kind` of a random history. `number` is its position in the history.
fn history_command(kind: u8, name: &str, size: usize, number: u64) -> Command {
    let version = u32::try_from(size % 3).unwrap();
    match kind {
        0..=2 => commit(name, size, number),
        3 => put_object(size, number, None),
        4 => put_part(1 + version, size, number),
        5 => put_object(size, number, Some(upload())),
        6 => bucket_command(Kind::BeginUpload(upload())),
        7 => bucket_command(Kind::AbortUpload(upload())),
        8 => import(&["main/1/2/3", "main/1/2/4"]),
        9 => delete(name, (version > 0).then_some(version)),
        10 => delete(&object("a"), None),
        11 => delete("main/1/2/3", None),
        12 => GovernanceCommand::Restore(study()).into(),
        13 => GovernanceCommand::Purge(study()).into(),
        14 => GovernanceCommand::Purge(bucket()).into(),
        _ => GovernanceCommand::erase_deleted(study()).into(),
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn usage_matches_a_recount_within_the_limit(
        limit_bytes in 1..100_u64,
        steps in proptest::collection::vec((0..16_u8, any::<bool>(), 1..10_usize), 1..60),
    ) {
        let mut replica = replica_with_limit(limit_bytes);
        for ((kind, is_other, size), number) in steps.into_iter().zip(1_000..) {
            let name = if is_other { OTHER_INSTANCE } else { INSTANCE };
            replica.apply_one(START, history_command(kind, name, size, number));
            check_tenant_usage(&replica.state, &[study(), bucket()]);
            prop_assert!(usage(&replica.state, None).stored_bytes <= limit_bytes);
        }
    }
}
