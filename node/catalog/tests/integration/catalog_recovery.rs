//! Tests which disaster recovery steps the catalog accepts, and in which states.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{Replica, START, commit_record, key, origin, write_id_at};
use bytes::Bytes;
use pacsvault_catalog::{
    audit, nearline,
    objects::{lookup, visible_versions},
};
use pacsvault_model::catalog::command::GovernanceCommand;
use pacsvault_model::catalog::recovery::{RecoveredVersion, RecoveryStep};
use pacsvault_model::catalog::{Command, Outcome, buckets::Put};
use pacsvault_model::ids::{ObjectScope, VersionNumber, WallMillis};
use pacsvault_model::origin::{Origin, RequestId};
use pacsvault_model::policy::Policy;
use pacsvault_model::wire::{Proposal, copy_bytes, v1};

const KEY: &str = "main/1.2/1.3/1.4";

fn is_accepted(replica: &mut Replica, command: impl Into<Command>) -> bool {
    is_accepted_from(replica, "operator/admin", "other", command.into())
}

fn accepts_step(replica: &mut Replica, step: RecoveryStep) -> bool {
    is_accepted(replica, GovernanceCommand::Recover(step))
}

/// Returns a cluster with `holds` legal holds, each with a reason.
fn cluster_with_holds(holds: u8) -> Replica {
    let mut replica = Replica::with_cluster();
    for number in 0..holds {
        let study = format!("main/9.{}", number % 3).parse().unwrap();
        let name = format!("case-{holds}-{number}");
        assert!(is_accepted(
            &mut replica,
            GovernanceCommand::Hold(study, name, copy_bytes(&[holds, number]))
        ));
    }
    replica
}

fn audit_lines(replica: &Replica, scope: Option<&ObjectScope>) -> Vec<(String, Bytes)> {
    let page = audit::page(
        &replica.state,
        scope,
        0..audit::size(&replica.state).unwrap(),
    )
    .unwrap()
    .0;
    let reason = |record| {
        audit::reason(&replica.state, &record)
            .unwrap()
            .unwrap_or_default()
            .into()
    };
    page.into_iter()
        .map(|(record, line)| (line, reason(record)))
        .collect()
}

fn begin_step(old: &Replica) -> RecoveryStep {
    let records = audit::size(&old.state).unwrap();
    RecoveryStep::Begin {
        records,
        root: audit::tree(&old.state, records).unwrap().root(),
        blocked: Vec::new(),
        is_rehearsal: false,
        snapshot: String::new(),
    }
}

fn backdate_step() -> RecoveryStep {
    RecoveryStep::Backdate(vec![RecoveredVersion {
        key: key(KEY),
        version: VersionNumber(3),
        time: WallMillis(7),
        origin: origin(),
    }])
}

#[test]
fn audit_log_import_preserves_old_and_local_records() {
    let old = cluster_with_holds(255);
    let old_lines = audit_lines(&old, None);
    // Both the old and the renumbered records cross the end of a segment.
    for (chunk_size, local_holds) in [(1, 4), (7, 40), (32, 254), (1_000, 40)] {
        let mut new = cluster_with_holds(local_holds);
        assert!(accepts_step(&mut new, begin_step(&old)));
        let local_lines = audit_lines(&new, None);
        for chunk in old_lines.chunks(chunk_size) {
            assert!(
                !accepts_step(&mut new, RecoveryStep::End(Policy::development())),
                "the imported log is incomplete"
            );
            assert!(
                accepts_step(&mut new, RecoveryStep::Log(chunk.to_vec()))
                    && accepts_step(&mut new, RecoveryStep::Log(chunk.to_vec()))
            );
            new.reload();
        }
        let merged = audit_lines(&new, None);
        assert_eq!(merged[..old_lines.len()], old_lines);
        let without_sequence_number = |(line, reason): &(String, Bytes)| {
            (line.split_once(',').unwrap().1.to_owned(), reason.clone())
        };
        assert!(
            merged[old_lines.len()..]
                .iter()
                .map(without_sequence_number)
                .eq(local_lines.iter().map(without_sequence_number))
        );
        for size in 0..=old_lines.len() as u64 {
            assert_eq!(
                audit::tree(&new.state, size).unwrap().root(),
                audit::tree(&old.state, size).unwrap().root()
            );
        }
        let study_lines = merged
            .iter()
            .filter(|(line, _)| line.contains("main/9.1"))
            .cloned();
        assert_eq!(
            audit_lines(&new, Some(&"main/9.1".parse().unwrap())),
            Vec::from_iter(study_lines)
        );
        assert!(accepts_step(
            &mut new,
            RecoveryStep::End(Policy::development())
        ));
    }
}

#[test]
fn audit_log_with_gap_or_wrong_root_is_rejected() {
    let old = cluster_with_holds(5);
    let mut new = cluster_with_holds(0);
    let mut old_lines = audit_lines(&old, None);
    assert!(accepts_step(&mut new, begin_step(&old)));
    assert!(!accepts_step(&mut new, begin_step(&cluster_with_holds(6))));
    assert!(!accepts_step(
        &mut new,
        RecoveryStep::Log(old_lines[1..].to_vec())
    ));
    let hold_index = old_lines.len() - 2;
    old_lines[hold_index].0 = old_lines[hold_index]
        .0
        .replace("operator/admin", "operator/other");
    assert!(!accepts_step(&mut new, RecoveryStep::Log(old_lines)));
}

#[test]
fn history_can_be_rewritten_only_during_recovery_of_an_empty_cluster() {
    let old = cluster_with_holds(1);
    let mut used = cluster_with_holds(0);
    let mut new = cluster_with_holds(0);
    used.expect_commit(START, commit_record(KEY, "first", write_id_at(START, 1)));
    assert!(is_accepted(
        &mut used,
        Command::Delete {
            key: key(KEY),
            version: None
        }
    ));
    assert!(!accepts_step(&mut used, begin_step(&old)));
    assert!(!accepts_step(
        &mut new,
        RecoveryStep::Skip(key(KEY), VersionNumber(2))
    ));

    assert!(
        accepts_step(&mut new, begin_step(&old))
            && accepts_step(&mut new, RecoveryStep::Log(audit_lines(&old, None)))
    );
    for number in [3, 4] {
        assert!(accepts_step(
            &mut new,
            RecoveryStep::Expect(key(KEY), VersionNumber(number))
        ));
        let mut write = |write_number| {
            new.expect_commit(
                START,
                commit_record(KEY, "same", write_id_at(START, write_number)),
            )
            .0
            .version
            .0
        };
        assert_eq!(
            [write(number.into()), write(u64::from(number) + 10)],
            [number; 2],
            "a repeated write creates no version"
        );
    }
    assert!(accepts_step(&mut new, backdate_step()));
    assert_eq!(
        lookup(&new.state, &key(KEY), Some(VersionNumber(3)))
            .unwrap()
            .unwrap()
            .time,
        WallMillis(7)
    );
    let delete = Command::Delete {
        key: key(KEY),
        version: None,
    };
    assert!(!is_accepted(&mut new, delete.clone()));
    assert!(!is_accepted(
        &mut new,
        GovernanceCommand::SetPolicy(Policy::development().with_next_version())
    ));

    assert!(accepts_step(
        &mut new,
        RecoveryStep::End(Policy::development())
    ));
    // Repeating the first step does not restart the recovery.
    accepts_step(&mut new, begin_step(&old));
    assert!(
        !accepts_step(&mut new, backdate_step())
            && !accepts_step(&mut new, RecoveryStep::Log(Vec::new()))
    );
    assert!(is_accepted(&mut new, delete));
}

const STUDIES: [&str; 3] = ["main/1.1", "main/1.2", "main/1.3"];

/// Returns a policy in which the operator already has one of the roles that the copy needs, in its second grant.
fn recovered_policy() -> Policy {
    let mut policy = Policy::fallback().message().clone();
    policy
        .grants
        .extend(["auditor", "reader"].map(|role| v1::Grant {
            subject: "operator/admin".to_owned(),
            tenant: "*".to_owned(),
            roles: vec![role.to_owned()],
            unattended: true,
        }));
    policy.try_into().unwrap()
}

/// Returns an open cluster in which [`STUDIES`], from the oldest to the newest, and a bucket are nearline.
fn cluster_with_nearline_content() -> Replica {
    let old = cluster_with_holds(1);
    let mut replica = Replica::with_cluster();
    let nearline = (1..).zip(STUDIES.into_iter().chain(["main/@files"]));
    let nearline = nearline.map(|(stored_millis, scope)| {
        let record = v1::NearlineRecord {
            stored_millis,
            highest_version: 7,
            ..Default::default()
        };
        RecoveryStep::Nearline(scope.parse().unwrap(), record)
    });
    let rules = [begin_step(&old), RecoveryStep::Log(audit_lines(&old, None))];
    let last = [
        RecoveryStep::Skip(key(KEY), VersionNumber(5)),
        RecoveryStep::End(recovered_policy()),
    ];
    for step in rules.into_iter().chain(nearline).chain(last) {
        assert!(accepts_step(&mut replica, step));
    }
    replica
}

fn is_accepted_from(
    replica: &mut Replica,
    principal: &str,
    request: &str,
    command: Command,
) -> bool {
    let origin = Origin::new(
        principal.parse().unwrap(),
        RequestId::parse(request).unwrap(),
    );
    let outcomes = replica.propose(START, Proposal::new(origin, [command]));
    !matches!(outcomes[0], Outcome::Rejected(_))
}

fn job_applies(replica: &mut Replica, step: RecoveryStep) -> bool {
    let command = GovernanceCommand::Recover(step).into();
    is_accepted_from(replica, "operator/admin", RequestId::RECOVERY, command)
}

#[test]
fn nearline_studies_are_queued_by_request_then_by_age() {
    let mut replica = cluster_with_nearline_content();
    let [oldest, middle, newest] = STUDIES;
    let queue = |replica: &Replica| {
        let items = nearline::front(&replica.state, STUDIES.len()).unwrap();
        Vec::from_iter(items.into_iter().map(|item| item.scope))
    };
    assert_eq!(queue(&replica), [newest, middle, oldest, "main/@files"]);
    assert!(job_applies(
        &mut replica,
        RecoveryStep::Request(oldest.parse().unwrap())
    ));
    assert!(job_applies(
        &mut replica,
        RecoveryStep::Failed(newest.parse().unwrap())
    ));
    assert_eq!(queue(&replica), [oldest, middle, newest, "main/@files"]);
    let arrival = commit_record("main/1.3/1.4/1.5", "pixels", write_id_at(START, 1));
    assert!(is_accepted(
        &mut replica,
        Command::Commit(Box::new(arrival))
    ));
    assert_eq!(queue(&replica), [oldest, newest, middle, "main/@files"]);
}

#[test]
fn only_the_copy_job_changes_history_and_only_while_it_is_nearline() {
    let mut replica = cluster_with_nearline_content();
    let expect = || RecoveryStep::Expect(key(KEY), VersionNumber(3));
    for (principal, request) in [
        ("operator/admin", "other"),
        ("operator/other", RequestId::RECOVERY),
    ] {
        let step = GovernanceCommand::Recover(expect()).into();
        assert!(!is_accepted_from(&mut replica, principal, request, step));
        assert!(!is_accepted_from(
            &mut replica,
            principal,
            request,
            original_put(1, 1)
        ));
    }
    assert!(job_applies(&mut replica, expect()));
    let write = |number| {
        Command::Commit(Box::new(commit_record(
            KEY,
            "pixels",
            write_id_at(START, number),
        )))
    };
    assert!(is_accepted_from(
        &mut replica,
        "operator/admin",
        RequestId::RECOVERY,
        write(2)
    ));
    assert!(job_applies(&mut replica, backdate_step()));
    let delete = || Command::Delete {
        key: key(KEY),
        version: None,
    };
    assert!(!is_accepted(&mut replica, delete()));

    let copied = |scope: &str| RecoveryStep::Copied(scope.parse().unwrap());
    assert!(job_applies(&mut replica, copied("main/1.2")));
    assert!(!job_applies(&mut replica, backdate_step()));
    assert!(is_accepted(&mut replica, delete()));
    assert!(is_accepted(&mut replica, write(3)));
    let current = lookup(&replica.state, &key(KEY), None).unwrap().unwrap();
    assert_eq!(
        current.version,
        VersionNumber(6),
        "deleted numbers are not reused"
    );

    let grants = |replica: &Replica| replica.machine.policy().message().grants.clone();
    assert_ne!(grants(&replica), recovered_policy().message().grants);
    for scope in STUDIES.into_iter().chain(["main/@files"]) {
        assert!(job_applies(&mut replica, copied(scope)));
    }
    assert_eq!(grants(&replica), recovered_policy().message().grants);
}

const OBJECT: &str = "main/@files/a";

/// Returns the write with which the copy job stores a version of [`OBJECT`].
fn original_put(version: u32, highest_version: u32) -> Command {
    let original = v1::OriginalVersion {
        version,
        time_millis: version.into(),
        origin: Some((&origin()).into()),
        highest_version,
    };
    let options = v1::PutOptions {
        original: Some(original),
        ..Default::default()
    };
    let commit = commit_record(
        OBJECT,
        "old",
        write_id_at(START, (10 * highest_version + version).into()),
    );
    Command::Put(Box::new(Put { commit, options }))
}

#[test]
fn write_to_a_nearline_bucket_has_the_same_result_at_any_point_of_the_copy() {
    // Version 1 was made current again after version 2.
    let copy = [original_put(1, 2), original_put(2, 0)];
    for position in 0..=copy.len() + 1 {
        let mut replica = cluster_with_nearline_content();
        let job_writes = |replica: &mut Replica, write: &Command| {
            is_accepted_from(
                replica,
                "operator/admin",
                RequestId::RECOVERY,
                write.clone(),
            )
        };
        let (before, after) = copy.split_at(position.min(copy.len()));
        let has_arrival = position <= copy.len();
        assert!(before.iter().all(|write| job_writes(&mut replica, write)));
        if has_arrival {
            let write = commit_record(OBJECT, "new", write_id_at(START, 100));
            assert!(is_accepted(&mut replica, Command::Commit(Box::new(write))));
        }
        assert!(after.iter().all(|write| job_writes(&mut replica, write)));

        let current = lookup(&replica.state, &key(OBJECT), None).unwrap().unwrap();
        assert_eq!(current.version.0, if has_arrival { 8 } else { 1 });
        let count = visible_versions(&replica.state, &key(OBJECT))
            .unwrap()
            .len();
        assert_eq!(count, 2 + usize::from(has_arrival));
        let delete = Command::Delete {
            key: key(OBJECT),
            version: None,
        };
        assert!(is_accepted(&mut replica, delete));
        assert!(
            !job_writes(&mut replica, &original_put(1, 3)),
            "a deleted version stays deleted"
        );
    }
}

#[test]
fn overwritten_null_version_goes_to_the_trash_when_it_is_copied() {
    let mut replica = cluster_with_nearline_content();
    let arrival = Put {
        commit: commit_record(OBJECT, "new", write_id_at(START, 100)),
        options: v1::PutOptions::default(),
    };
    assert!(is_accepted(&mut replica, Command::Put(Box::new(arrival))));
    let mut copy = original_put(1, 1);
    if let Command::Put(put) = &mut copy {
        put.options.settings.get_or_insert_default().is_null = true;
    }
    assert!(is_accepted_from(
        &mut replica,
        "operator/admin",
        RequestId::RECOVERY,
        copy
    ));
    assert_eq!(
        visible_versions(&replica.state, &key(OBJECT)).unwrap(),
        [VersionNumber(8)]
    );
}
