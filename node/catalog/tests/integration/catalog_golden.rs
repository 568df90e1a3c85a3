//! Bytes of log entries, stored rows, receipts and labels, as released: old bytes open for ever.
//!
//! `catalog_golden.txt` holds `name hex` lines. After a deliberate, additive change, run with `CATALOG_GOLDEN_WRITE=1` and review the
//! difference: once a version was released, no old line may change.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::fmt::Write as _;

use crate::catalog_support::{
    ALL, Replica, START, State, deleted_at, details, encryption, entry, init, instance, join, key, profile, seal,
};
use crate::catalog_support::{spare, stripe, volume};
use pacsvault_catalog::{
    FIRST_BYTES, Machine,
    lease::lease,
    objects::{by_instance, list},
    repair::{groups, quarantined},
    tiering::study_profiles,
};
use pacsvault_model::catalog::command::{
    Command, DrainTarget, Outcome, Relocate, Replace, Rewrap, SharedName, Wrapped,
};
use pacsvault_model::catalog::query::Scope;
use pacsvault_model::catalog::{CommitRecord, Error, Lease};
use pacsvault_model::ids::{Digest, LogIndex, NodeId, ShardIndex, StripeIndex, VersionNumber, WallMillis};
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
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// One of each command, and of each state that they bring about.
fn commands() -> Vec<Command> {
    let mut commands = vec![init()];
    commands.extend((0..6).map(|node| Command::JoinNode(join(node))));
    commands.push(Command::Activate { version: 1 });
    for state in [NodeState::Down, NodeState::Lost, NodeState::Suspect] {
        commands.push(Command::SetNodeState { node: NodeId(6), state });
    }
    for node in [1_u8, 2] {
        let id = NodeId(u64::from(node) + 1);
        commands.push(Command::AddVolume { node: id, volume: spare(node), capacity_bytes: 5 << 40 });
    }
    commands.push(Command::SetVolumeState { volume: spare(2), state: VolumeState::Away });
    let mut hot = profile();
    hot.name = "hot".parse().unwrap();
    commands.push(Command::SetProfile { profile: hot, make_default: false });
    let id = instance(START, 1);
    let mut first = seal(KEY, "abcdefgh", id);
    first.stripes = vec![stripe(5, ALL), stripe(3, ALL & !(1 << 5))];
    commands.push(Command::Commit(Box::new(first)));
    commands.push(Command::Commit(Box::new(seal(KEY, "second", instance(START, 2)))));
    // The same content again: answered with the record that there is.
    commands.push(Command::Commit(Box::new(seal(KEY, "second", instance(START, 9)))));
    for (name, number) in [("main/1.2.840/@/report", 5), ("main/@backups/2026/plan.txt", 6), ("main/@backups/old", 7)] {
        commands.push(Command::Commit(Box::new(seal(name, "text", instance(START, number)))));
    }
    commands.push(Command::Relocate(Relocate {
        instance: id,
        stripe: StripeIndex(1),
        expected: (0..6).map(volume).collect(),
        persisted: ALL & !(1 << 5),
        moves: vec![(ShardIndex(5), volume(5)), (ShardIndex(1), spare(1))],
        not_after: WallMillis(START + 1),
    }));
    let damaged = ShardId { instance: id, stripe: StripeIndex(1), shard: ShardIndex(1) };
    commands.push(Command::ReportDamage { volume: spare(1), shards: vec![damaged] });
    let lost = Command::Quarantine { instance: id, stripe: StripeIndex(1), reason: "3 of 4 shards".to_owned() };
    commands.extend([lost.clone(), Command::RetryQuarantined, lost]);
    let same = encryption(&key(KEY), instance(START, 2));
    let replacement = CommitRecord { encryption: same, ..seal(KEY, "second", instance(START, 3)) };
    let (version, replaces) = (VersionNumber(2), instance(START, 2));
    commands.push(Command::Replace(Box::new(Replace { seal: replacement, version, replaces })));
    let before = encryption(&key(KEY), id).key;
    let after = [&[0, 0, 0, 2][..], &before[4..]].concat().into();
    commands.push(Command::Rewrap(Rewrap { what: Wrapped::Key(id), before, after }));
    let name = SharedName { tenant: "main".parse().unwrap(), study: "1.2.840".parse().unwrap(), id: [1; 8] };
    let before = encryption(&key(KEY), id).study;
    let after = [&[0, 0, 0, 2][..], &before[4..]].concat().into();
    commands.push(Command::Rewrap(Rewrap { what: Wrapped::Shared(name), before, after }));
    commands.push(Command::Delete { key: key("main/@backups/old"), version: None });
    for (study, profile) in [("1.2.840", Some(profile().name)), ("1.3", None)] {
        let (tenant, study) = ("main".parse().unwrap(), study.parse().unwrap());
        commands.push(Command::SetStudyProfile { tenant, study, profile });
    }
    commands.push(Command::SetDrain { target: DrainTarget::Volume(spare(1)), draining: true });
    commands.push(Command::SetDrain { target: DrainTarget::Volume(spare(1)), draining: false });
    commands.push(Command::SetDrain { target: DrainTarget::Node(NodeId(3)), draining: true });
    commands.push(Command::UnfenceVolume { volume: spare(2) });
    let began = WallMillis(START - 5);
    commands.push(Command::GrantLease { node: NodeId(1), began, lasts_ms: 900_000 });
    commands.push(Command::EndLease(Lease { node: NodeId(1), began, until: WallMillis(START + 900_000) }));
    commands.push(Command::GrantLease { node: NodeId(2), began, lasts_ms: 900_000 });
    commands.push(Command::CompareDigest { index: LogIndex(1), digest: Digest([9; 32]) });
    commands
}

type Lines = Vec<(String, Vec<u8>)>;

fn lines() -> Lines {
    let mut replica = Replica::new();
    let mut lines = Lines::new();
    for command in commands() {
        lines.push(("entry".to_owned(), entry(START, vec![command.clone()]).encode()));
        // Its digest is made up: it would stop the replica.
        if !matches!(command, Command::CompareDigest { .. }) {
            let outcome = replica.one(START, command);
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{outcome:?}");
        }
    }
    let layout = replica.machine.layout().unwrap();
    let sealed = by_instance(&replica.state, instance(START, 1)).unwrap().unwrap();
    lines.push(("receipt".to_owned(), Receipt::of(&sealed, &details(), &layout).encode()));
    lines.extend((0..2).map(|stripe| ("label".to_owned(), sealed.shard_label(StripeIndex(stripe)).encode().to_vec())));
    lines.extend(replica.state.into_iter().map(|(key, value)| (format!("state/{}", hex(&key)), value)));
    lines
}

fn golden() -> Lines {
    let lines = GOLDEN.lines().map(|line| line.split_once(' ').unwrap());
    lines.map(|(name, bytes)| (name.to_owned(), unhex(bytes))).collect()
}

#[test]
fn today_writes_the_bytes_that_were_released() {
    let today = lines();
    if std::env::var_os("CATALOG_GOLDEN_WRITE").is_some() {
        let text: String = today.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
        return std::fs::write(format!("{}/tests/integration/catalog_golden.txt", env!("CARGO_MANIFEST_DIR")), text)
            .unwrap();
    }
    let golden = golden();
    for ((name, bytes), (golden_name, golden_bytes)) in today.iter().zip(&golden) {
        assert_eq!((name, hex(bytes)), (golden_name, hex(golden_bytes)));
    }
    assert_eq!(today.len(), golden.len());
}

#[test]
fn released_bytes_open_and_are_written_back_alike() {
    for (name, bytes) in golden() {
        let again = match name.as_str() {
            "entry" => Entry::decode(&bytes).unwrap().encode(),
            "receipt" => Receipt::decode(&bytes).unwrap().encode(),
            "label" => Label::decode(&bytes).unwrap().encode().to_vec(),
            state => {
                assert!(FIRST_BYTES.contains(&unhex(&state["state/".len()..])[0]));
                continue;
            }
        };
        assert_eq!(hex(&again), hex(&bytes), "{name}");
    }
}

#[test]
fn a_released_state_loads_and_is_readable() {
    let rows = golden().into_iter();
    let state: State = rows.filter_map(|(name, bytes)| Some((unhex(name.strip_prefix("state/")?), bytes))).collect();
    let kinds: std::collections::BTreeSet<u8> = state.keys().map(|key| key[0]).collect();
    assert_eq!(kinds.len(), 29, "a row of each kind: {kinds:x?}");
    let machine = Machine::load(&state).unwrap();
    assert!(!machine.derived_stale());
    let layout = machine.layout().unwrap();
    assert_eq!((layout.format, layout.nodes[&NodeId(6)].state), (1, NodeState::Suspect));
    assert_eq!(layout.volumes[&spare(2)].state, VolumeState::Away);
    assert!(layout.nodes[&NodeId(3)].draining && !layout.volumes[&spare(1)].draining);
    let moved = by_instance(&state, instance(START, 1)).unwrap().unwrap();
    assert_eq!(moved.origin, crate::catalog_support::origin());
    assert_eq!(moved.moved[&StripeIndex(1)].former[&ShardIndex(1)], volume(1));
    assert_eq!(moved.commit.stripes[1].persisted, ALL & !(1 << 1));
    let replaced = by_instance(&state, instance(START, 2)).unwrap().unwrap();
    assert!(deleted_at(&replaced).is_some());
    assert_eq!(groups(&state).unwrap().iter().map(|group| group.sums.stripes).sum::<u64>(), 5);
    assert_eq!(quarantined(&state, 9).unwrap().0[0].reason, "3 of 4 shards");
    assert_eq!(study_profiles(&state, None, 9).unwrap().len(), 1);
    assert_eq!(lease(&state).unwrap().map(|lease| lease.node), Some(NodeId(2)));
    let page = list(&state, &"main".parse().unwrap(), &Scope::Everything, &[], 10).unwrap();
    let found: Vec<String> = page.instances.iter().map(|one| format!("{} {}", one.commit.key, one.version)).collect();
    assert_eq!(found, [&format!("{KEY} 2"), "main/1.2.840/@/report 1", "main/@backups/2026/plan.txt 1"]);
}

#[test]
fn what_is_newer_or_torn_is_an_error_and_never_skipped() {
    let whole = entry(START, commands());
    let bytes = whole.encode();
    assert_eq!(Entry::decode(&bytes), Ok(whole));
    let unreadable = |bytes: &[u8]| matches!(Entry::decode(bytes), Err(Error::Unreadable { .. }));
    assert!(unreadable(&[]));
    assert!(matches!(Entry::decode(&[&[2], &bytes[1..]].concat()), Err(Error::Format { format: 2, .. })));
    assert!(unreadable(&bytes[..bytes.len() - 1]), "torn");
    assert!(unreadable(&[&bytes[..], &[0x78, 1]].concat()), "field 15 of the entry");
    // Commands inside a proposal: the first is known, and no other.
    let within = |command: &[u8]| {
        let part = |tag: u8, bytes: &[u8]| [&[tag, u8::try_from(bytes.len()).unwrap()], bytes].concat();
        let proposal = [part(0x0a, b"\x0a\x06node/a\x1a\x01r"), part(0x12, command)].concat();
        [vec![1], part(0x12, &proposal)].concat()
    };
    assert!(Entry::decode(&within(&[0x1a, 4, 0x08, 1, 0x10, 1])).is_ok(), "node 1 is up");
    for (command, why) in [
        (&[0xfa, 0x7f, 0][..], "a command of a later version"),
        (&[], "none"),
        (&[0x1a, 4, 0x08, 1, 0x10, 99], "an unknown state"),
        (&[0x1a, 6, 0x08, 1, 0x10, 1, 0x78, 1], "an unknown field"),
        (&[0x70, 0], "to retry nothing means nothing"),
    ] {
        assert!(unreadable(&within(command)), "{why}");
    }
}
