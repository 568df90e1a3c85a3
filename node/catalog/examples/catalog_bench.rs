//! Measures how many commits per second the catalog state machine applies to an in-memory map.
//! Commits are batched into log entries, as on a real node.
//!
//! `cargo run --release -p pacsvault-catalog --example catalog_bench [COMMITS]`

use std::{collections::BTreeMap, time::Instant};

use pacsvault_catalog::{Machine, Overlay};
use pacsvault_model::{
    batch::Change,
    catalog::{Command, CommitRecord, Outcome, StripeRecord, command::JoinNode},
    encryption::{Encryption, SALT_BYTES, stored_bytes},
    ids::{
        ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, Term, VolumeId, WallMillis,
        WriteId,
    },
    layout::{DurabilityTarget, Failures, Profile, Roles, profile::Code},
    origin::{Origin, Principal, RequestId},
    wire::{Entry, Proposal},
};

type State = BTreeMap<Vec<u8>, Vec<u8>>;

const NODES: u8 = 6;
const VOLUMES_PER_NODE: u8 = 4;
const COMMITS_PER_ENTRY: u64 = 256;
const START_MILLIS: u64 = 1_700_000_000_000;

fn volume(node: u8, volume: u8) -> VolumeId {
    VolumeId([node * VOLUMES_PER_NODE + volume + 1; 16])
}

fn apply_changes(state: &mut State, changes: Vec<Change>) {
    for change in changes {
        match change {
            Change::Put(key, value) => {
                state.insert(key, value);
            }
            Change::Delete(key) => {
                state.remove(&key);
            }
            Change::DeleteRange(from, to) => state.retain(|key, _| *key < from || *key >= to),
        }
    }
}

fn cluster_setup_commands() -> Vec<Command> {
    let profile = Profile {
        name: "standard".parse().expect("a valid name"),
        version: 1,
        code: Code::new(4, 2).expect("a valid code"),
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        minimum_durability: DurabilityTarget::single(Failures { sites: 0, nodes: 1 }),
        media: pacsvault_model::layout::Media::Disks,
        pack_profile: None,
    };
    let default_profile = profile.name.clone();
    let mut commands = vec![Command::InitCluster {
        cluster: ClusterId([7; 16]),
        profiles: vec![profile],
        default_profile,
    }];
    commands.extend((0..NODES).map(|node| {
        Command::JoinNode(JoinNode {
            name: format!("node-{node}").parse().expect("a valid name"),
            incarnation: Incarnation([node + 1; 16]),
            site: format!("site-{}", node % 3).parse().expect("a valid name"),
            address: format!("10.0.0.{node}:7000"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            volumes: (0..VOLUMES_PER_NODE)
                .map(|volume_number| (volume(node, volume_number), 1 << 40))
                .collect(),
            version: 1,
            key: None,
        })
    }));
    commands
}

fn commit_command(number: u64) -> Command {
    let study = number / 400;
    let key = format!(
        "main/1.2.840.99.{study}/1.2.840.99.{study}.{}/1.2.840.99.{study}.{number}",
        number % 4
    );
    let volume_number =
        u8::try_from(number % u64::from(VOLUMES_PER_NODE)).expect("the remainder fits in u8");
    let digest = Digest::of(&number.to_be_bytes());
    let write_id = WriteId::new(WallMillis(START_MILLIS), u128::from(number) << 8);
    // These lengths model twelve encrypted attributes, most of which belong to the study or the
    // series.
    let shared_attributes = |seed: u64, length: usize| {
        [&[0, 0, 0, 1][..], &seed.to_be_bytes(), &vec![7; length]]
            .concat()
            .into()
    };
    let encryption = Encryption {
        study: shared_attributes(study, 250),
        series: shared_attributes(number % 4, 120),
        ..Encryption::placeholder(write_id)
    };
    Command::Commit(Box::new(CommitRecord {
        write_id,
        key: key.parse().expect("a valid key"),
        size_bytes: 524_288,
        content_id: digest,
        profile: "standard".parse().expect("a valid name"),
        profile_version: 1,
        code: Code::new(4, 2).expect("a valid code"),
        layout: LayoutVersion(7),
        stripes: vec![StripeRecord {
            stripe_bytes: stored_bytes(524_288),
            salt: [3; SALT_BYTES],
            shard_root: digest,
            placement: (0..NODES).map(|node| volume(node, volume_number)).collect(),
            persisted: 0b11_1111,
        }],
        media_type: "application/dicom".to_owned(),
        encryption,
        strict: false,
        coordinator: "CN=gateway-1".to_owned(),
    }))
}

fn log_entry(time: u64, commands: Vec<Command>) -> Entry {
    let origin = Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(7));
    Entry {
        time: WallMillis(time),
        proposals: vec![Proposal::new(origin, commands)],
    }
}

fn main() {
    let commits: u64 = std::env::args().nth(1).map_or(200_000, |text| {
        text.parse().expect("the argument is a number of commits")
    });
    let mut state = State::new();
    let mut machine = Machine::load(&state).expect("an empty state loads");
    let changes = {
        let mut overlay = Overlay::new(&state);
        let entry = log_entry(START_MILLIS, cluster_setup_commands());
        let outcomes = machine
            .apply(&mut overlay, LogIndex(1), Term(1), &entry)
            .expect("the cluster forms");
        assert!(
            outcomes
                .iter()
                .all(|outcome| !matches!(outcome, Outcome::Rejected(_))),
            "{outcomes:?}"
        );
        overlay.into_batch().changes
    };
    apply_changes(&mut state, changes);

    let entries: Vec<Vec<u8>> = (0..commits.div_ceil(COMMITS_PER_ENTRY))
        .map(|entry| {
            let first_commit = entry * COMMITS_PER_ENTRY;
            let commands = (first_commit..commits.min(first_commit + COMMITS_PER_ENTRY))
                .map(commit_command)
                .collect();
            log_entry(START_MILLIS + entry, commands).encode()
        })
        .collect();
    let log_bytes: usize = entries.iter().map(Vec::len).sum();

    let mut apply_s = 0.0;
    let mut decode_s = 0.0;
    let mut change_count = 0_usize;
    let started_at = Instant::now();
    for (bytes, index) in entries.iter().zip(2_u64..) {
        let start = Instant::now();
        let entry = Entry::decode(bytes).expect("the entry decodes");
        decode_s += start.elapsed().as_secs_f64();
        let start = Instant::now();
        let mut overlay = Overlay::new(&state);
        let outcomes = machine
            .apply(&mut overlay, LogIndex(index), Term(1), &entry)
            .expect("the entry applies");
        let changes = overlay.into_batch().changes;
        apply_s += start.elapsed().as_secs_f64();
        let is_created =
            |outcome: &Outcome| matches!(outcome, Outcome::Committed { created: true, .. });
        assert!(
            outcomes.iter().all(is_created),
            "a commit did not create a version"
        );
        change_count += changes.len();
        apply_changes(&mut state, changes);
    }
    let total_s = started_at.elapsed().as_secs_f64();
    let count = f64::from(u32::try_from(commits).expect("the count fits in u32"));
    let state_bytes: usize = state
        .iter()
        .map(|(key, value)| key.len() + value.len())
        .sum();
    let start = Instant::now();
    let mut reloaded = Machine::load(&state).expect("the state loads");
    let mut overlay = Overlay::new(&state);
    while reloaded
        .rebuild_derived(&mut overlay)
        .expect("the records are readable")
    {}
    let rebuild_s = start.elapsed().as_secs_f64();
    println!(
        "{commits} commits, {COMMITS_PER_ENTRY} per log entry, {} bytes of log each",
        log_bytes / entries.len().max(1) / 256
    );
    println!("decode entry       {:>9.0} commits/s", count / decode_s);
    println!("apply and batch    {:>9.0} commits/s", count / apply_s);
    println!("rebuild totals     {:>9.0} records/s", count / rebuild_s);
    println!("including store    {:>9.0} commits/s", count / total_s);
    println!(
        "state              {:>9.1} bytes and {:.2} changes per commit",
        to_f64(state_bytes) / count,
        to_f64(change_count) / count
    );
}

fn to_f64(count: usize) -> f64 {
    f64::from(u32::try_from(count).unwrap_or(u32::MAX))
}
