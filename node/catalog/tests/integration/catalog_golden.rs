//! Golden tests for the encodings of log entries, catalog rows, receipts and shard labels. Released
//! encodings must remain readable permanently.
//!
//! `catalog_golden.txt` contains lines of the form `name hex`. After a deliberate, additive change,
//! run the tests with `CATALOG_GOLDEN_WRITE=1` and review the diff. Lines from a released version
//! must not change.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fmt::Write as _;

use crate::catalog_support::{
    ALL, Replica, START, State, commit_record, deleted_at, details, encryption, entry, init, join,
    key, profile, write_id_at,
};
use crate::catalog_support::{spare, stripe, volume};
use pacsvault_catalog::{
    FIRST_BYTES, Machine,
    lease::lease,
    objects::{by_write_id, list},
    repair::{groups, quarantined},
    tiering::study_profiles,
};
use pacsvault_model::catalog::command::{
    Command, DrainTarget, Outcome, Relocate, Replace, Rewrap, SharedName, WrappedItem,
};
use pacsvault_model::catalog::query::ListScope;
use pacsvault_model::catalog::{CommitRecord, Error, Lease};
use pacsvault_model::ids::{
    Digest, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber, WallMillis,
};
use pacsvault_model::layout::{NodeState, VolumeState};
use pacsvault_model::receipt::Receipt;
use pacsvault_model::shard::{Label, ShardId};
use pacsvault_model::wire::Entry;

const GOLDEN: &str = include_str!("catalog_golden.txt");
const KEY: &str = "main/1.2.840/1.3/1.4";

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").unwrap();
        text
    })
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len())
        .step_by(2)
        .map(|offset| u8::from_str_radix(&text[offset..offset + 2], 16).unwrap())
        .collect()
}

/// Returns a command sequence whose log entries and resulting catalog rows are recorded in the
/// golden file.
fn commands() -> Vec<Command> {
    let mut commands = vec![init()];
    commands.extend((0..6).map(|node| Command::JoinNode(join(node))));
    commands.push(Command::Activate { version: 1 });
    for state in [NodeState::Down, NodeState::Lost, NodeState::Suspect] {
        commands.push(Command::SetNodeState {
            node: NodeId(6),
            state,
        });
    }
    for node in [1_u8, 2] {
        let id = NodeId(u64::from(node) + 1);
        commands.push(Command::AddVolume {
            node: id,
            volume: spare(node),
            capacity_bytes: 5 << 40,
        });
    }
    commands.push(Command::SetVolumeState {
        volume: spare(2),
        state: VolumeState::Down,
    });
    let mut hot = profile();
    hot.name = "hot".parse().unwrap();
    commands.push(Command::SetProfile {
        profile: hot,
        make_default: false,
    });
    let id = write_id_at(START, 1);
    let mut first = commit_record(KEY, "abcdefgh", id);
    first.stripes = vec![stripe(5, ALL), stripe(3, ALL & !(1 << 5))];
    commands.push(Command::Commit(Box::new(first)));
    commands.push(Command::Commit(Box::new(commit_record(
        KEY,
        "second",
        write_id_at(START, 2),
    ))));
    // This commit has the same content as the previous one, so it is deduplicated.
    commands.push(Command::Commit(Box::new(commit_record(
        KEY,
        "second",
        write_id_at(START, 9),
    ))));
    for (name, number) in [
        ("main/1.2.840/@/report", 5),
        ("main/@backups/2026/plan.txt", 6),
        ("main/@backups/old", 7),
    ] {
        commands.push(Command::Commit(Box::new(commit_record(
            name,
            "text",
            write_id_at(START, number),
        ))));
    }
    commands.push(Command::Relocate(Relocate {
        write_id: id,
        stripe: StripeIndex(1),
        expected: (0..6).map(volume).collect(),
        persisted: ALL & !(1 << 5),
        moves: vec![(ShardIndex(5), volume(5)), (ShardIndex(1), spare(1))],
        not_after: WallMillis(START + 1),
    }));
    let corrupt = ShardId {
        write_id: id,
        stripe: StripeIndex(1),
        shard: ShardIndex(1),
    };
    commands.push(Command::ReportCorruption {
        volume: spare(1),
        shards: vec![corrupt],
    });
    let quarantine = Command::Quarantine {
        write_id: id,
        stripe: StripeIndex(1),
        reason: "3 of 4 shards".to_owned(),
    };
    commands.extend([quarantine.clone(), Command::RetryQuarantined, quarantine]);
    let original_encryption = encryption(&key(KEY), write_id_at(START, 2));
    let replacement = CommitRecord {
        encryption: original_encryption,
        ..commit_record(KEY, "second", write_id_at(START, 3))
    };
    let version = VersionNumber(2);
    let replaces = write_id_at(START, 2);
    commands.push(Command::Replace(Box::new(Replace {
        commit: replacement,
        version,
        replaces,
    })));
    let before = encryption(&key(KEY), id).key;
    let after = [&[0, 0, 0, 2][..], &before[4..]].concat().into();
    commands.push(Command::Rewrap(Rewrap {
        item: WrappedItem::Key(id),
        before,
        after,
    }));
    let name = SharedName {
        tenant: "main".parse().unwrap(),
        study: "1.2.840".parse().unwrap(),
        id: [1; 8],
    };
    let before = encryption(&key(KEY), id).study;
    let after = [&[0, 0, 0, 2][..], &before[4..]].concat().into();
    commands.push(Command::Rewrap(Rewrap {
        item: WrappedItem::Shared(name),
        before,
        after,
    }));
    commands.push(Command::Delete {
        key: key("main/@backups/old"),
        version: None,
    });
    for (study, profile) in [("1.2.840", Some(profile().name)), ("1.3", None)] {
        let tenant = "main".parse().unwrap();
        let study = study.parse().unwrap();
        commands.push(Command::SetStudyProfile {
            tenant,
            study,
            profile,
        });
    }
    commands.push(Command::SetDrain {
        target: DrainTarget::Volume(spare(1)),
        draining: true,
    });
    commands.push(Command::SetDrain {
        target: DrainTarget::Volume(spare(1)),
        draining: false,
    });
    commands.push(Command::SetDrain {
        target: DrainTarget::Node(NodeId(3)),
        draining: true,
    });
    commands.push(Command::UnfenceVolume { volume: spare(2) });
    let process_started_at = WallMillis(START - 5);
    commands.push(Command::GrantLease {
        node: NodeId(1),
        process_started_at,
        duration_ms: 900_000,
    });
    commands.push(Command::EndLease(Lease {
        node: NodeId(1),
        process_started_at,
        until: WallMillis(START + 900_000),
    }));
    commands.push(Command::GrantLease {
        node: NodeId(2),
        process_started_at,
        duration_ms: 900_000,
    });
    commands.push(Command::CompareDigest {
        index: LogIndex(1),
        digest: Digest([9; 32]),
    });
    commands
}

type Lines = Vec<(String, Vec<u8>)>;

fn current_encodings() -> Lines {
    let mut replica = Replica::new();
    let mut lines = Lines::new();
    for command in commands() {
        lines.push((
            "entry".to_owned(),
            entry(START, vec![command.clone()]).encode(),
        ));
        // The digest in this command is arbitrary, so applying it would stop the replica.
        if !matches!(command, Command::CompareDigest { .. }) {
            let outcome = replica.apply_one(START, command);
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        }
    }
    let layout = replica.machine.layout().unwrap();
    let committed = by_write_id(&replica.state, write_id_at(START, 1))
        .unwrap()
        .unwrap();
    lines.push((
        "receipt".to_owned(),
        Receipt::new(&committed, &details(), &layout).encode(),
    ));
    lines.extend((0..2).map(|stripe| {
        (
            "label".to_owned(),
            committed.shard_label(StripeIndex(stripe)).encode().to_vec(),
        )
    }));
    lines.extend(
        replica
            .state
            .into_iter()
            .map(|(key, value)| (format!("state/{}", hex(&key)), value)),
    );
    lines
}

fn golden_encodings() -> Lines {
    let lines = GOLDEN.lines().map(|line| line.split_once(' ').unwrap());
    lines
        .map(|(name, bytes)| (name.to_owned(), unhex(bytes)))
        .collect()
}

#[test]
fn encodings_match_golden_file() {
    let current = current_encodings();
    if std::env::var_os("CATALOG_GOLDEN_WRITE").is_some() {
        let text: String = current
            .iter()
            .map(|(name, bytes)| format!("{name} {}\n", hex(bytes)))
            .collect();
        return std::fs::write(
            format!(
                "{}/tests/integration/catalog_golden.txt",
                env!("CARGO_MANIFEST_DIR")
            ),
            text,
        )
        .unwrap();
    }
    let golden = golden_encodings();
    for ((name, bytes), (golden_name, golden_bytes)) in current.iter().zip(&golden) {
        assert_eq!((name, hex(bytes)), (golden_name, hex(golden_bytes)));
    }
    assert_eq!(current.len(), golden.len());
}

#[test]
fn golden_encodings_round_trip() {
    for (name, bytes) in golden_encodings() {
        let reencoded = match name.as_str() {
            "entry" => Entry::decode(&bytes).unwrap().encode(),
            "receipt" => Receipt::decode(&bytes).unwrap().encode(),
            "label" => Label::decode(&bytes).unwrap().encode().to_vec(),
            state => {
                assert!(FIRST_BYTES.contains(&unhex(&state["state/".len()..])[0]));
                continue;
            }
        };
        assert_eq!(hex(&reencoded), hex(&bytes), "{name}");
    }
}

#[test]
fn golden_state_is_readable() {
    let rows = golden_encodings().into_iter();
    let state: State = rows
        .filter_map(|(name, bytes)| Some((unhex(name.strip_prefix("state/")?), bytes)))
        .collect();
    let kinds: std::collections::BTreeSet<u8> = state.keys().map(|key| key[0]).collect();
    assert_eq!(kinds.len(), 30, "a row of each kind: {kinds:x?}");
    let machine = Machine::load(&state).unwrap();
    assert!(!machine.needs_derived_rebuild());
    let layout = machine.layout().unwrap();
    assert_eq!(
        (layout.cluster_version, layout.nodes[&NodeId(6)].state),
        (1, NodeState::Suspect)
    );
    assert_eq!(layout.volumes[&spare(2)].state, VolumeState::Down);
    assert!(layout.nodes[&NodeId(3)].draining && !layout.volumes[&spare(1)].draining);
    let moved = by_write_id(&state, write_id_at(START, 1)).unwrap().unwrap();
    assert_eq!(moved.origin, crate::catalog_support::origin());
    assert_eq!(
        moved.relocations[&StripeIndex(1)].former[&ShardIndex(1)],
        volume(1)
    );
    assert_eq!(moved.commit.stripes[1].persisted, ALL & !(1 << 1));
    let replaced = by_write_id(&state, write_id_at(START, 2)).unwrap().unwrap();
    assert!(deleted_at(&replaced).is_some());
    assert_eq!(
        groups(&state)
            .unwrap()
            .iter()
            .map(|group| group.totals.stripes)
            .sum::<u64>(),
        5
    );
    assert_eq!(quarantined(&state, 9).unwrap().0[0].reason, "3 of 4 shards");
    assert_eq!(study_profiles(&state, None, 9).unwrap().len(), 1);
    assert_eq!(
        lease(&state).unwrap().map(|lease| lease.node),
        Some(NodeId(2))
    );
    let page = list(
        &state,
        &"main".parse().unwrap(),
        &ListScope::Everything,
        &[],
        10,
    )
    .unwrap();
    let found: Vec<String> = page
        .versions
        .iter()
        .map(|version| format!("{} {}", version.commit.key, version.version))
        .collect();
    assert_eq!(
        found,
        [
            &format!("{KEY} 2"),
            "main/1.2.840/@/report 1",
            "main/@backups/2026/plan.txt 1"
        ]
    );
}

#[test]
fn unknown_or_truncated_entry_fails_to_decode() {
    let original = entry(START, commands());
    let bytes = original.encode();
    assert_eq!(Entry::decode(&bytes), Ok(original));
    let unreadable = |bytes: &[u8]| matches!(Entry::decode(bytes), Err(Error::Unreadable { .. }));
    assert!(unreadable(&[]));
    assert!(matches!(
        Entry::decode(&[&[2], &bytes[1..]].concat()),
        Err(Error::Format { format: 2, .. })
    ));
    assert!(unreadable(&bytes[..bytes.len() - 1]), "torn");
    assert!(
        unreadable(&[&bytes[..], &[0x78, 1]].concat()),
        "field 15 of the entry"
    );
    // Embed raw commands in a proposal. Only the first of the following commands is valid.
    let entry_with_command = |command: &[u8]| {
        let part =
            |tag: u8, bytes: &[u8]| [&[tag, u8::try_from(bytes.len()).unwrap()], bytes].concat();
        let proposal = [part(0x0a, b"\x0a\x06node/a\x1a\x01r"), part(0x12, command)].concat();
        [vec![1], part(0x12, &proposal)].concat()
    };
    assert!(
        Entry::decode(&entry_with_command(&[0x1a, 4, 0x08, 1, 0x10, 1])).is_ok(),
        "node 1 is up"
    );
    for (command, description) in [
        (&[0xfa, 0x7f, 0][..], "a command of a later version"),
        (&[], "an empty command"),
        (&[0x1a, 4, 0x08, 1, 0x10, 99], "an unknown state"),
        (&[0x1a, 6, 0x08, 1, 0x10, 1, 0x78, 1], "an unknown field"),
        (&[0x70, 0], "a retry command whose flag is false"),
    ] {
        assert!(unreadable(&entry_with_command(command)), "{description}");
    }
}
