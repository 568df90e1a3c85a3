//! Tests which disaster recovery steps the catalog accepts, and in which states.
#![allow(clippy::unwrap_used, reason = "tests")]

use crate::catalog_support::{Replica, START, commit_record, key, origin, write_id_at};
use bytes::Bytes;
use pacsvault_catalog::{audit, objects::lookup};
use pacsvault_model::catalog::command::GovernanceCommand;
use pacsvault_model::catalog::recovery::{RecoveredVersion, RecoveryStep};
use pacsvault_model::catalog::{Command, Outcome};
use pacsvault_model::ids::{ObjectScope, VersionNumber, WallMillis};
use pacsvault_model::origin::Origin;
use pacsvault_model::policy::Policy;
use pacsvault_model::wire::{Proposal, copy_bytes};

const KEY: &str = "main/1.2/1.3/1.4";

fn is_accepted(replica: &mut Replica, command: impl Into<Command>) -> bool {
    let operator = Origin {
        principal: "operator/admin".parse().unwrap(),
        ..origin()
    };
    !matches!(
        replica.propose(START, Proposal::new(operator, [command.into()]))[0],
        Outcome::Rejected(_)
    )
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
    }
}

fn backdate_step() -> RecoveryStep {
    RecoveryStep::Backdate(vec![RecoveredVersion {
        key: key(KEY),
        version: VersionNumber(3),
        time: WallMillis(7),
        origin: origin(),
        settings: None,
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
