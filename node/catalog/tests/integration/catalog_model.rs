//! Property tests: the catalog matches a simple reference model after any command sequence, and
//! replicas agree regardless of how they batch entries.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{
    Overlay,
    lease::lease,
    objects::{by_write_id, list, lookup},
    repair::{deleted_writes, groups, missing_shards, quarantined, totals_by_volume},
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Lease, Outcome, Rejection,
        command::{DrainTarget, Relocate, Replace},
        query::{CollectionRow, ListScope, Page},
    },
    encryption::content_bytes,
    health::StripeTotals,
    ids::{
        Collection, Digest, LogIndex, NodeId, ObjectKey, ShardIndex, StripeIndex, Uid,
        VersionNumber, VolumeId, WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout, NodeState, VolumeState,
        survival::{PlacedShard, survives},
    },
    limits::WRITE_WINDOW_MILLIS,
    shard::ShardId,
    wire::{Entry, v1},
};
use proptest::prelude::*;

use crate::catalog_support::{
    ALL, NODES, Replica, START, State, commit_record, deleted_at, entry, key, profile, spare,
    stripe, volume, write_id_at,
};

const KEYS: [&str; 10] = [
    "main/1.2/1.3/1.4",
    "main/1.2/1.3/1.40",
    "main/1.2/1.30/1.4",
    "main/1.2/@/report",
    "main/1.20/1.3/1.4",
    "main/1.20/1.3/1.5",
    "main/@1.2/a/b",
    "main/@1.2/ab",
    "main/@1.20/a/b",
    "other/1.2/1.3/1.4",
];
const CONTENTS: [&str; 3] = ["", "abc", "abcdefgh"];

#[derive(Debug, Clone)]
enum Step {
    Commit {
        key: usize,
        content: usize,
        write_number: u64,
        age_ms: u64,
        /// For each stripe, a bit mask of the shards that were not persisted.
        lost: [u32; 2],
        two_stripes: bool,
        strict: bool,
        /// The number of positions by which the placement is rotated.
        rotation: usize,
    },
    Delete {
        key: usize,
        version: Option<u32>,
    },
    SetNodeState {
        node: u64,
        up: bool,
    },
    /// Relocates shards of the first or last stripe of the selected version. If `stale` is set, the
    /// command expects an outdated stripe state.
    Relocate {
        pick: usize,
        last: bool,
        /// Each shard with its destination. `None` repairs the shard in place.
        moves: Vec<(u8, Option<u8>)>,
        stale: bool,
    },
    ReportCorruption {
        pick: usize,
        volume: u8,
        shards: u8,
    },
    Replace {
        pick: usize,
        write_number: u64,
        lost: u32,
        rotation: usize,
    },
    Quarantine {
        pick: usize,
    },
    RetryQuarantined,
    Drain {
        node: u64,
        draining: bool,
    },
    GrantLease {
        node: u64,
        duration_ms: u64,
    },
    /// Ends the current lease or, if `stale` is set, a lease that does not match it.
    EndLease {
        stale: bool,
    },
}

/// Returns one of nine volumes: one per node, plus a spare on each of the first three nodes.
fn destination_volume(number: u8) -> VolumeId {
    if number < NODES {
        volume(number)
    } else {
        spare(number - NODES)
    }
}

/// Returns the test cluster with three spare volumes.
fn cluster() -> Replica {
    let mut replica = Replica::with_cluster();
    (0..3).for_each(|node| replica.add_spare(node));
    replica
}

fn steps() -> impl Strategy<Value = Vec<(u64, Vec<Step>)>> {
    let lost =
        prop_oneof![3 => Just(0_u32), 2 => (0..6_u32).prop_map(|bit| 1 << bit), 1 => 0..64_u32];
    let age_ms = prop_oneof![4 => Just(0_u64), 1 => Just(WRITE_WINDOW_MILLIS), 1 => Just(WRITE_WINDOW_MILLIS + 1)];
    let commit_step = (
        0..KEYS.len(),
        0..3_usize,
        0..40_u64,
        age_ms,
        [lost.clone(), lost],
        any::<bool>(),
        any::<bool>(),
        0..6_usize,
    )
        .prop_map(
            |(key, content, write_number, age_ms, lost, two_stripes, strict, rotation)| {
                Step::Commit {
                    key,
                    content,
                    write_number,
                    age_ms,
                    lost,
                    two_stripes,
                    strict,
                    rotation,
                }
            },
        );
    let shard = prop_oneof![30 => 0..6_u8, 1 => Just(6_u8)];
    let destination = prop_oneof![1 => Just(None), 2 => (0..9_u8).prop_map(Some)];
    let moves = prop_oneof![
        1 => Just(Vec::new()),
        12 => proptest::collection::vec((shard.clone(), destination.clone()), 1..2),
        8 => proptest::collection::vec((shard, destination), 2..4),
    ];
    let step = prop_oneof![
        12 => commit_step,
        3 => (0..KEYS.len(), proptest::option::of(1..4_u32)).prop_map(|(key, version)| Step::Delete { key, version }),
        2 => (1..=6_u64, any::<bool>()).prop_map(|(node, up)| Step::SetNodeState { node, up }),
        9 => (0..9_usize, any::<bool>(), moves, 0..9_u8)
            .prop_map(|(pick, last, moves, stale)| Step::Relocate { pick, last, moves, stale: stale == 0 }),
        3 => (0..9_usize, 0..9_u8, any::<u8>())
            .prop_map(|(pick, volume, shards)| Step::ReportCorruption { pick, volume, shards }),
        3 => (0..9_usize, 0..9_u64, prop_oneof![2 => Just(0_u32), 1 => 0..64_u32], 0..6_usize)
            .prop_map(|(pick, write_number, lost, rotation)| Step::Replace { pick, write_number, lost, rotation }),
        2 => (0..9_usize).prop_map(|pick| Step::Quarantine { pick }),
        1 => Just(Step::RetryQuarantined),
        1 => (1..=6_u64, any::<bool>()).prop_map(|(node, draining)| Step::Drain { node, draining }),
        2 => (1..=7_u64, 0..9_u64).prop_map(|(node, duration_ms)| Step::GrantLease { node, duration_ms }),
        1 => any::<bool>().prop_map(|stale| Step::EndLease { stale }),
    ];
    let ticks = prop_oneof![3 => 0..5_u64, 1 => Just(WRITE_WINDOW_MILLIS / 2)];
    proptest::collection::vec((ticks, proptest::collection::vec(step, 0..5)), 1..25)
}

/// Selects the current version of one of the objects in tenant `main`.
fn pick_version(state: &State, pick: usize) -> Option<CommittedVersion> {
    let page = list(
        state,
        &"main".parse().unwrap(),
        &ListScope::Everything,
        &[],
        1_000,
    )
    .unwrap();
    let count = page.versions.len();
    page.versions.into_iter().nth(pick % count.max(1))
}

fn relocate(
    existing: &CommittedVersion,
    last: bool,
    moves: &[(u8, Option<u8>)],
    stale: bool,
) -> Command {
    let index = if last {
        existing.commit.stripes.len() - 1
    } else {
        0
    };
    let stripe = &existing.commit.stripes[index];
    let current_volume = |shard: u8| {
        stripe
            .placement
            .get(usize::from(shard))
            .copied()
            .unwrap_or(volume(0))
    };
    Command::Relocate(Relocate {
        write_id: existing.commit.write_id,
        stripe: StripeIndex(u32::try_from(index).unwrap()),
        expected: stripe.placement.clone(),
        persisted: if stale {
            stripe.persisted ^ 1
        } else {
            stripe.persisted
        },
        moves: moves
            .iter()
            .map(|(shard, to)| {
                (
                    ShardIndex(*shard),
                    to.map_or(current_volume(*shard), destination_volume),
                )
            })
            .collect(),
        not_after: WallMillis(u64::MAX),
    })
}

fn report_corruption(existing: &CommittedVersion, volume: u8, shards: u8) -> Command {
    let write_id = existing.commit.write_id;
    let corrupt = (0..8)
        .filter(|shard| shards & (1 << shard) != 0)
        .map(ShardIndex);
    // Include one stripe that does not exist.
    let stripes = (0..=u32::try_from(existing.commit.stripes.len()).unwrap()).map(StripeIndex);
    let shards = stripes.flat_map(|stripe| {
        corrupt.clone().map(move |shard| ShardId {
            write_id,
            stripe,
            shard,
        })
    });
    Command::ReportCorruption {
        volume: destination_volume(volume),
        shards: shards.collect(),
    }
}

fn replace(existing: CommittedVersion, id: WriteId, lost: u32, rotation: usize) -> Command {
    let replaces = existing.commit.write_id;
    let mut commit = CommitRecord {
        write_id: id,
        ..existing.commit
    };
    for stripe in &mut commit.stripes {
        stripe.placement = (0..NODES).map(volume).collect();
        stripe.placement.rotate_left(rotation);
        stripe.persisted = ALL & !lost;
    }
    Command::Replace(Box::new(Replace {
        commit,
        version: existing.version,
        replaces,
    }))
}

fn build_command(step: &Step, now: u64, state: &State) -> Command {
    let with_picked = |pick: &usize, make: &dyn Fn(CommittedVersion) -> Command| {
        pick_version(state, *pick).map_or(Command::RetryQuarantined, make)
    };
    match step {
        Step::Relocate {
            pick,
            last,
            moves,
            stale,
        } => with_picked(pick, &|existing| relocate(&existing, *last, moves, *stale)),
        Step::ReportCorruption {
            pick,
            volume,
            shards,
        } => with_picked(pick, &|existing| {
            report_corruption(&existing, *volume, *shards)
        }),
        Step::Replace {
            pick,
            write_number,
            lost,
            rotation,
        } => with_picked(pick, &|existing| {
            replace(
                existing,
                write_id_at(now, 1_000 + write_number),
                *lost,
                *rotation,
            )
        }),
        Step::Quarantine { pick } => with_picked(pick, &|existing| Command::Quarantine {
            write_id: existing.commit.write_id,
            stripe: StripeIndex(0),
            reason: "unreadable".to_owned(),
        }),
        Step::RetryQuarantined => Command::RetryQuarantined,
        Step::Drain { node, draining } => Command::SetDrain {
            target: DrainTarget::Node(NodeId(*node)),
            draining: *draining,
        },
        Step::GrantLease { node, duration_ms } => Command::GrantLease {
            node: NodeId(*node),
            process_started_at: WallMillis(now),
            duration_ms: *duration_ms,
        },
        Step::EndLease { stale } => {
            let placeholder = Lease {
                node: NodeId(1),
                process_started_at: WallMillis(0),
                until: WallMillis(0),
            };
            let granted = lease(state).unwrap().unwrap_or(placeholder);
            Command::EndLease(if *stale {
                Lease {
                    until: WallMillis(granted.until.0 + 1),
                    ..granted
                }
            } else {
                granted
            })
        }
        Step::Commit {
            key,
            content,
            write_number,
            age_ms,
            lost,
            two_stripes,
            strict,
            rotation,
        } => {
            let mut commit = commit_record(
                KEYS[*key],
                CONTENTS[*content],
                write_id_at(now - age_ms, *write_number),
            );
            if *two_stripes && commit.size_bytes > 1 {
                commit.stripes = vec![
                    stripe(commit.size_bytes - 1, ALL & !lost[0]),
                    stripe(1, ALL & !lost[1]),
                ];
            } else {
                commit.stripes[0].persisted = ALL & !lost[0];
            }
            commit
                .stripes
                .iter_mut()
                .for_each(|stripe| stripe.placement.rotate_left(*rotation));
            commit.strict = *strict;
            Command::Commit(Box::new(commit))
        }
        Step::Delete {
            key: index,
            version,
        } => Command::Delete {
            key: key(KEYS[*index]),
            version: version.map(VersionNumber),
        },
        Step::SetNodeState { node, up } => Command::SetNodeState {
            node: NodeId(*node),
            state: if *up { NodeState::Up } else { NodeState::Down },
        },
    }
}

struct ModelVersion {
    commit: CommitRecord,
    degraded: bool,
    deleted: Option<LogIndex>,
}

/// Returns every failure scenario for six nodes in three sites.
fn failure_sets() -> impl Iterator<Item = DurabilityTarget> {
    (0..=3).flat_map(|sites| {
        (0..=6).map(move |nodes| DurabilityTarget::single(Failures { sites, nodes }))
    })
}

/// Returns whether every stripe meets `target` with its persisted shards that are available in
/// `layout`.
fn meets_durability(commit: &CommitRecord, target: &DurabilityTarget, layout: &Layout) -> bool {
    commit.stripes.iter().all(|stripe| {
        let placed = (0..)
            .zip(&stripe.placement)
            .filter(|(shard, _)| stripe.persisted & (1 << shard) != 0);
        let shards = placed.map(|(shard, volume)| PlacedShard {
            shard: ShardIndex(shard),
            volume: *volume,
        });
        let shards: Vec<PlacedShard> = shards
            .filter(|shard| layout.is_available(shard.volume))
            .collect();
        survives(&shards, 4, target, layout).is_ok()
    })
}

/// Like [`meets_durability`], but assumes that all temporarily unavailable nodes and volumes have
/// returned.
fn meets_durability_without_outages(
    commit: &CommitRecord,
    target: &DurabilityTarget,
    layout: &Layout,
) -> bool {
    let mut without_outages = layout.clone();
    let nodes = without_outages
        .nodes
        .values_mut()
        .filter(|node| node.state != NodeState::Removed);
    nodes.for_each(|node| node.state = NodeState::Up);
    let volumes = without_outages
        .volumes
        .values_mut()
        .filter(|volume| volume.state != VolumeState::Fenced);
    volumes.for_each(|volume| volume.state = VolumeState::Up);
    meets_durability(commit, target, &without_outages)
}

/// A reference model of the catalog. It stores a list of versions per key and has no indexes.
#[derive(Default)]
struct Model {
    time: u64,
    objects: BTreeMap<ObjectKey, Vec<ModelVersion>>,
    /// The entry that last added or deleted a version of each key.
    changed: BTreeMap<ObjectKey, LogIndex>,
    /// Encodings that were superseded by re-encoding. They are marked as deleted.
    replaced: Vec<(VersionNumber, ModelVersion)>,
    /// The writes in `replaced` that were lost. They are released, so they have no tombstone.
    released: BTreeSet<WriteId>,
    quarantined: BTreeSet<(WriteId, StripeIndex)>,
    /// Maps each deduplicated write to the write whose version it received.
    deduplicated: BTreeMap<WriteId, WriteId>,
    /// The disruption leases that were granted and not ended. Some may have expired.
    leases: Vec<Lease>,
}

impl Model {
    fn find(&self, id: WriteId) -> Option<(VersionNumber, &ModelVersion)> {
        let mut all_versions = self
            .objects
            .values()
            .flat_map(|versions| (1..).zip(versions));
        all_versions
            .find(|(_, version)| version.commit.write_id == id)
            .map(|(number, version)| (VersionNumber(number), version))
    }

    fn current_version(&self, key: &ObjectKey) -> Option<(VersionNumber, &ModelVersion)> {
        let mut versions = (1..)
            .zip(self.objects.get(key)?)
            .collect::<Vec<_>>()
            .into_iter()
            .rev();
        versions
            .find(|(_, version)| version.deleted.is_none())
            .map(|(number, version)| (VersionNumber(number), version))
    }

    /// Returns the version that `write_id` committed. If that version was re-encoded, is still live
    /// and belongs to `key`, returns its current encoding.
    fn resolve_write(
        &self,
        write_id: WriteId,
        key: &ObjectKey,
    ) -> Option<(VersionNumber, &ModelVersion)> {
        let replaced = self
            .replaced
            .iter()
            .find(|(_, old)| old.commit.write_id == write_id);
        let replaced = replaced.map(|(number, old)| {
            let replacement = &self.objects[&old.commit.key][number.0 as usize - 1];
            (
                *number,
                if replacement.deleted.is_none() && old.commit.key == *key {
                    replacement
                } else {
                    old
                },
            )
        });
        self.find(write_id).or(replaced)
    }

    /// Records that `write_id` was deduplicated to `original`. The entry is kept at least until the
    /// write window of `write_id` closes.
    fn record_deduplication(&mut self, write_id: WriteId, original: WriteId) {
        let expired = |id: &WriteId, now: u64| id.time().0 + WRITE_WINDOW_MILLIS < now;
        let oldest: Vec<WriteId> = self.deduplicated.keys().take(2).copied().collect();
        for id in oldest.iter().take_while(|id| expired(id, self.time)) {
            self.deduplicated.remove(id);
        }
        if !expired(&write_id, self.time) {
            self.deduplicated.insert(write_id, original);
        }
    }

    /// Applies a commit, and returns the expected outcome in the format of [`summarize`].
    fn apply_commit(&mut self, layout: &Layout, index: LogIndex, commit: &CommitRecord) -> String {
        let deduplicated = self
            .deduplicated
            .get(&commit.write_id)
            .and_then(|original_write_id| self.resolve_write(*original_write_id, &commit.key))
            // A deduplication refers to the version, and therefore to its last encoding.
            .map(|(number, original)| {
                (
                    number,
                    &self.objects[&original.commit.key][number.0 as usize - 1],
                )
            });
        if let Some((number, existing)) = self
            .resolve_write(commit.write_id, &commit.key)
            .or(deduplicated)
        {
            let is_same_object = existing.commit.key == commit.key
                && existing.commit.content_id == commit.content_id;
            let degraded = existing.degraded
                || !meets_durability_without_outages(
                    &existing.commit,
                    &profile().durability_target,
                    layout,
                );
            let duplicate = format!("version {number} existing, degraded {degraded}");
            return if is_same_object {
                duplicate
            } else {
                "malformed".to_owned()
            };
        }
        let standard_profile = profile();
        if let Some((number, existing)) = self
            .current_version(&commit.key)
            .filter(|(_, existing)| existing.commit.content_id == commit.content_id)
        {
            let meets_target = meets_durability(
                &existing.commit,
                &standard_profile.durability_target,
                layout,
            );
            let at_least_as_durable = meets_target
                || failure_sets().all(|scenario| {
                    !meets_durability(commit, &scenario, layout)
                        || meets_durability(&existing.commit, &scenario, layout)
                });
            let degraded = existing.degraded
                || !meets_durability(
                    &existing.commit,
                    &standard_profile.durability_target,
                    layout,
                );
            let target = &standard_profile.durability_target;
            let is_readable =
                failure_sets().any(|set| meets_durability(&existing.commit, &set, layout));
            let outlasts_outage = is_readable
                && meets_durability_without_outages(&existing.commit, target, layout)
                && !meets_durability(commit, target, layout);
            let minimum = &standard_profile.minimum_durability;
            let is_sufficient =
                at_least_as_durable && meets_durability(&existing.commit, minimum, layout);
            if (is_sufficient || outlasts_outage) && !(commit.strict && degraded) {
                let original_write_id = existing.commit.write_id;
                self.record_deduplication(commit.write_id, original_write_id);
                return format!("version {number} existing, degraded {degraded}");
            }
        }
        if commit.write_id.time().0 + WRITE_WINDOW_MILLIS < self.time {
            return "write expired".to_owned();
        }
        let meets_target = meets_durability(commit, &standard_profile.durability_target, layout);
        if !meets_durability(commit, &standard_profile.minimum_durability, layout)
            || (commit.strict && !meets_target)
        {
            return "insufficient redundancy".to_owned();
        }
        self.changed.insert(commit.key.clone(), index);
        if let Some((number, existing)) = self.current_version(&commit.key)
            && existing.commit.content_id == commit.content_id
            && self.is_lost(&existing.commit)
        {
            self.released.insert(existing.commit.write_id);
            self.replace_encoding(index, number, commit, !meets_target);
            return format!("version {number} existing, degraded {}", !meets_target);
        }
        let versions = self.objects.entry(commit.key.clone()).or_default();
        versions.push(ModelVersion {
            commit: commit.clone(),
            degraded: !meets_target,
            deleted: None,
        });
        format!(
            "version {} created, degraded {}",
            versions.len(),
            !meets_target
        )
    }

    fn delete(
        &mut self,
        index: LogIndex,
        key: &ObjectKey,
        requested: Option<VersionNumber>,
    ) -> String {
        let Some(versions) = self.objects.get_mut(key) else {
            return "not found".to_owned();
        };
        if requested.is_some_and(|number| number.0 == 0 || number.0 as usize > versions.len()) {
            return "not found".to_owned();
        }
        let mut deleted = Vec::new();
        for (number, version) in (1..).map(VersionNumber).zip(versions) {
            if version.deleted.is_none() && requested.is_none_or(|requested| requested == number) {
                version.deleted = Some(index);
                self.changed.insert(key.clone(), index);
                self.quarantined
                    .retain(|(write_id, _)| *write_id != version.commit.write_id);
                deleted.push(number);
            }
        }
        format!("deleted {deleted:?}")
    }

    /// Returns the version that `write_id` committed, unless it was deleted.
    fn live_version_mut(&mut self, write_id: WriteId) -> Option<&mut ModelVersion> {
        let mut all_versions = self.objects.values_mut().flatten();
        all_versions
            .find(|version| version.commit.write_id == write_id && version.deleted.is_none())
    }

    fn relocate(&mut self, layout: &Layout, relocate: &Relocate) -> String {
        let Some(version) = self.live_version_mut(relocate.write_id) else {
            return "not found".to_owned();
        };
        let before = &version.commit.stripes[relocate.stripe.0 as usize];
        if before.placement != relocate.expected || before.persisted != relocate.persisted {
            return "changed".to_owned();
        }
        let mut after = before.clone();
        let mut moved = BTreeSet::new();
        for (shard, volume) in &relocate.moves {
            if shard.0 >= 6 || !moved.insert(*shard) {
                return "malformed".to_owned();
            }
            let assigned = &mut after.placement[usize::from(shard.0)];
            if !layout.is_available(*volume) || (layout.is_draining(*volume) && assigned != volume)
            {
                return "not allowed".to_owned();
            }
            *assigned = *volume;
            after.persisted |= 1 << shard.0;
        }
        if moved.is_empty() {
            return "malformed".to_owned();
        }
        let mut single_stripe = version.commit.clone();
        single_stripe.stripes = vec![before.clone()];
        let survived: Vec<DurabilityTarget> = failure_sets()
            .filter(|set| meets_durability(&single_stripe, set, layout))
            .collect();
        single_stripe.stripes = vec![after.clone()];
        let weaker = survived
            .iter()
            .any(|set| !meets_durability(&single_stripe, set, layout));
        // A drain may reduce durability as long as the stripe still meets its target.
        let drained = relocate
            .moves
            .iter()
            .any(|(shard, _)| layout.is_draining(before.placement[usize::from(shard.0)]));
        if weaker
            && !(drained && meets_durability(&single_stripe, &profile().durability_target, layout))
        {
            return "insufficient redundancy".to_owned();
        }
        let may_clear_degraded = *before != after && !weaker;
        version.commit.stripes[relocate.stripe.0 as usize] = after;
        version.degraded &= !may_clear_degraded
            || !meets_durability(&version.commit, &profile().durability_target, layout);
        self.quarantined
            .remove(&(relocate.write_id, relocate.stripe));
        summarize(&Outcome::Done)
    }

    fn report_corruption(&mut self, volume: VolumeId, shards: &[ShardId]) -> String {
        for shard in shards {
            let Some(version) = self.live_version_mut(shard.write_id) else {
                continue;
            };
            let Some(stripe) = version.commit.stripes.get_mut(shard.stripe.0 as usize) else {
                continue;
            };
            if stripe.placement.get(usize::from(shard.shard.0)) == Some(&volume) {
                stripe.persisted &= !(1 << shard.shard.0);
            }
        }
        summarize(&Outcome::Done)
    }

    fn replace(&mut self, layout: &Layout, index: LogIndex, replace: &Replace) -> String {
        let commit = &replace.commit;
        let number = replace.version;
        let retried = self
            .find(commit.write_id)
            .filter(|(existing_number, existing)| {
                *existing_number == number && existing.commit.key == commit.key
            });
        if let Some((number, existing)) = retried {
            let degraded = existing.degraded
                || !meets_durability_without_outages(
                    &existing.commit,
                    &profile().durability_target,
                    layout,
                );
            return format!("version {number} existing, degraded {degraded}");
        }
        let was_replaced = self
            .replaced
            .iter()
            .any(|(_, old)| old.commit.write_id == commit.write_id);
        if was_replaced || self.find(commit.write_id).is_some() {
            return "malformed".to_owned();
        }
        if !meets_durability(commit, &profile().durability_target, layout)
            || !meets_durability(commit, &profile().minimum_durability, layout)
        {
            return "insufficient redundancy".to_owned();
        }
        self.replace_encoding(index, number, commit, false);
        format!("version {number} created, degraded false")
    }

    fn is_lost(&self, commit: &CommitRecord) -> bool {
        (0..)
            .map(StripeIndex)
            .zip(&commit.stripes)
            .any(|(index, stripe)| {
                stripe.persisted.count_ones() < 4
                    && self.quarantined.contains(&(commit.write_id, index))
            })
    }

    fn replace_encoding(
        &mut self,
        index: LogIndex,
        number: VersionNumber,
        commit: &CommitRecord,
        degraded: bool,
    ) {
        let slot = &mut self.objects.get_mut(&commit.key).unwrap()[number.0 as usize - 1];
        let new = ModelVersion {
            commit: commit.clone(),
            degraded,
            deleted: None,
        };
        let old = std::mem::replace(slot, new);
        self.quarantined
            .retain(|(write_id, _)| *write_id != old.commit.write_id);
        self.replaced.push((
            number,
            ModelVersion {
                deleted: Some(index),
                ..old
            },
        ));
    }

    /// Grants a disruption lease, unless another node has an unexpired one.
    fn grant_lease(
        &mut self,
        layout: &Layout,
        node: NodeId,
        process_started_at: WallMillis,
        duration_ms: u64,
    ) -> String {
        if !layout.nodes.contains_key(&node) {
            return summarize(&Outcome::Rejected(Rejection::Unknown(format!(
                "node {node}"
            ))));
        }
        self.leases.retain(|granted| granted.until.0 > self.time);
        if self.leases.iter().any(|granted| granted.node != node) {
            return "not allowed".to_owned();
        }
        self.leases = vec![Lease {
            node,
            process_started_at,
            until: WallMillis(self.time + duration_ms),
        }];
        summarize(&Outcome::Done)
    }

    /// Applies a command, and returns the expected outcome in the format of [`summarize`].
    fn expected_outcome(
        &mut self,
        layout: &Layout,
        index: LogIndex,
        command: &Command,
        outcome: &Outcome,
    ) -> String {
        match command {
            Command::Commit(commit) => self.apply_commit(layout, index, commit),
            Command::Delete { key, version } => self.delete(index, key, *version),
            Command::Relocate(relocate) => self.relocate(layout, relocate),
            Command::ReportCorruption { volume, shards } => self.report_corruption(*volume, shards),
            Command::Replace(replace) => self.replace(layout, index, replace),
            Command::Quarantine {
                write_id, stripe, ..
            } => {
                self.quarantined.insert((*write_id, *stripe));
                summarize(&Outcome::Done)
            }
            Command::RetryQuarantined => {
                self.quarantined.clear();
                summarize(&Outcome::Done)
            }
            Command::GrantLease {
                node,
                process_started_at,
                duration_ms,
            } => self.grant_lease(layout, *node, *process_started_at, *duration_ms),
            Command::EndLease(ended) => {
                self.leases.retain(|granted| granted != ended);
                summarize(&Outcome::Done)
            }
            // Other tests check whether a drain is allowed.
            Command::SetDrain { .. } => summarize(outcome),
            _ => summarize(&Outcome::Done),
        }
    }
}

/// Reduces an outcome to the properties that the model predicts.
fn summarize(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Committed {
            version: committed,
            created: true,
        } => {
            format!(
                "version {} created, degraded {}",
                committed.version, committed.degraded
            )
        }
        Outcome::Committed {
            version: committed,
            created: false,
        } => {
            format!(
                "version {} existing, degraded {}",
                committed.version, committed.degraded
            )
        }
        Outcome::Deleted { versions, .. } => format!("deleted {versions:?}"),
        Outcome::Rejected(Rejection::Malformed(_)) => "malformed".to_owned(),
        Outcome::Rejected(Rejection::WriteExpired { .. }) => "write expired".to_owned(),
        Outcome::Rejected(Rejection::InsufficientRedundancy { .. }) => {
            "insufficient redundancy".to_owned()
        }
        Outcome::Rejected(Rejection::NotFound(_)) => "not found".to_owned(),
        Outcome::Rejected(Rejection::Changed(_)) => "changed".to_owned(),
        Outcome::Rejected(Rejection::NotAllowed(_)) => "not allowed".to_owned(),
        other => format!("{other:?}"),
    }
}

fn list_all_pages(state: &State, scope: &ListScope, rows_max: usize) -> Page {
    let mut combined = Page::default();
    let mut token = Vec::new();
    loop {
        let tenant = "main".parse().unwrap();
        let page = list(state, &tenant, scope, &token, rows_max).unwrap();
        assert!(page.versions.len() + page.collections.len() <= rows_max);
        assert_eq!(
            Page::try_from(v1::ListResponse::from(&page)).as_ref(),
            Ok(&page)
        );
        combined.versions.extend(page.versions);
        combined.collections.extend(page.collections);
        token = page.next_page_token;
        if token.is_empty() {
            return combined;
        }
    }
}

fn check_reads(replica: &Replica, model: &Model, rows_max: usize) {
    let state = &replica.state;
    for text in KEYS {
        let found = lookup(state, &key(text), None).unwrap();
        let expected = model.current_version(&key(text));
        assert_eq!(
            found
                .as_ref()
                .map(|version| (version.version, &version.commit)),
            expected.map(|(number, version)| (number, &version.commit))
        );
        for (number, version) in (1..).zip(model.objects.get(&key(text)).into_iter().flatten()) {
            let found = lookup(state, &key(text), Some(VersionNumber(number))).unwrap();
            assert_eq!(
                found.map(|version| version.commit),
                version.deleted.is_none().then(|| version.commit.clone())
            );
            let stored = by_write_id(state, version.commit.write_id)
                .unwrap()
                .unwrap();
            assert_eq!(
                (stored.version.0, deleted_at(&stored), stored.degraded),
                (number, version.deleted, version.degraded)
            );
        }
    }
    let live = |matches_key: &dyn Fn(&str) -> bool| -> Vec<WriteId> {
        let keys: BTreeSet<ObjectKey> = KEYS
            .iter()
            .filter(|text| matches_key(text))
            .map(|text| key(text))
            .collect();
        keys.iter()
            .filter_map(|key| model.current_version(key))
            .map(|(_, version)| version.commit.write_id)
            .collect()
    };
    let ids = |page: Page| {
        page.versions
            .iter()
            .map(|version| version.commit.write_id)
            .collect::<Vec<_>>()
    };
    let study: Uid = "1.2".parse().unwrap();
    let series: Uid = "1.3".parse().unwrap();
    let bucket = |prefix: &str| ListScope::Bucket {
        bucket: "1.2".parse().unwrap(),
        prefix: prefix.to_owned(),
    };
    for (scope, prefix) in [
        (ListScope::Everything, "main/"),
        (ListScope::Study(study.clone()), "main/1.2/"),
        (ListScope::Series(study, series), "main/1.2/1.3/"),
        (bucket(""), "main/@1.2/"),
        (bucket("a/"), "main/@1.2/a/"),
    ] {
        assert_eq!(
            ids(list_all_pages(state, &scope, rows_max)),
            live(&|text| text.starts_with(prefix)),
            "{scope:?}"
        );
    }
    let mut totals: BTreeMap<Collection, CollectionRow> = BTreeMap::new();
    for (key, versions) in model
        .objects
        .iter()
        .filter(|(key, _)| key.tenant.as_str() == "main")
    {
        assert!(!versions.is_empty());
        let Some((_, version)) = model.current_version(key) else {
            continue;
        };
        let collection = key.collection();
        let changes = model
            .changed
            .iter()
            .filter(|(other, _)| other.tenant == key.tenant && other.collection() == collection);
        let changed = changes.map(|(_, index)| *index).max().unwrap();
        let empty = CollectionRow {
            collection: collection.clone(),
            objects: 0,
            size_bytes: 0,
            changed_index: changed,
        };
        let row = totals.entry(collection).or_insert(empty);
        row.objects += 1;
        row.size_bytes += version.commit.size_bytes;
    }
    let studies = list_all_pages(state, &ListScope::Studies, rows_max);
    let buckets = list_all_pages(state, &ListScope::Buckets, rows_max);
    assert_eq!(
        [studies.collections, buckets.collections].concat(),
        totals.into_values().collect::<Vec<_>>()
    );
    let all_versions = || model.objects.values().flatten();
    let including_replaced = || all_versions().chain(model.replaced.iter().map(|(_, old)| old));
    let deleted: BTreeSet<_> = including_replaced()
        .filter(|version| !model.released.contains(&version.commit.write_id))
        .filter_map(|version| {
            version
                .deleted
                .map(|index| (index, version.commit.write_id))
        })
        .collect();
    for (number, old) in &model.replaced {
        let stored = by_write_id(state, old.commit.write_id).unwrap().unwrap();
        assert_eq!(
            (stored.version, deleted_at(&stored), &stored.commit),
            (*number, old.deleted, &old.commit)
        );
    }
    assert_eq!(
        deleted_writes(state, None, 1_000).unwrap(),
        deleted.into_iter().collect::<Vec<_>>()
    );
    let mut missing: Vec<_> = all_versions()
        .filter(|version| version.deleted.is_none())
        .flat_map(|version| {
            (0..)
                .zip(&version.commit.stripes)
                .map(move |(index, stripe)| (version.commit.write_id, index, stripe))
        })
        .filter(|(_, _, stripe)| stripe.persisted != ALL)
        .map(|(write_id, index, _)| (write_id, StripeIndex(index)))
        .collect();
    missing.sort_unstable();
    assert_eq!(missing_shards(state, None, 1_000).unwrap(), missing);
    let is_active = |lease: &Lease| lease.until.0 > model.time;
    assert_eq!(
        lease(state).unwrap().filter(is_active),
        model.leases.iter().copied().find(is_active)
    );
    check_derived(replica, model);
}

/// Checks that the totals and stripe indexes match a full scan of the model's live versions.
fn check_derived(replica: &Replica, model: &Model) {
    let state = &replica.state;
    let live = || {
        model
            .objects
            .values()
            .flatten()
            .filter(|version| version.deleted.is_none())
    };
    let mut by_placement: BTreeMap<Vec<VolumeId>, StripeTotals> = BTreeMap::new();
    let mut placed = BTreeSet::new();
    let mut persisted_bits = BTreeMap::new();
    for commit in live().map(|version| &version.commit) {
        for (stripe, index) in commit.stripes.iter().zip(0_u32..) {
            let totals = by_placement.entry(stripe.placement.clone()).or_default();
            totals.stripes += 1;
            totals.content_bytes += content_bytes(stripe.stripe_bytes);
            totals.shard_bytes += commit.code.shard_bytes(stripe.stripe_bytes);
            let stripe_key = [&commit.write_id.0[..], &index.to_be_bytes()].concat();
            placed.insert(stripe_key.clone());
            if stripe.persisted != ALL {
                let persisted = u8::try_from(stripe.persisted).unwrap();
                persisted_bits.insert(
                    stripe_key,
                    if persisted == 0 {
                        vec![1]
                    } else {
                        vec![1, 8, persisted]
                    },
                );
            }
        }
    }
    let found = groups(state).unwrap();
    let group_totals: BTreeMap<_, _> = found
        .iter()
        .map(|group| (group.volumes.clone(), group.totals))
        .collect();
    assert_eq!(
        (group_totals, found.len()),
        (by_placement.clone(), by_placement.len())
    );
    let stripes_on_first_volume: u64 = by_placement
        .iter()
        .filter(|(placement, _)| placement.contains(&volume(0)))
        .map(|(_, totals)| totals.stripes)
        .sum();
    let repeats_first_volume = |placement: &[VolumeId]| {
        placement
            .iter()
            .filter(|assigned| **assigned == volume(0))
            .count()
            > 1
    };
    if !by_placement
        .keys()
        .any(|placement| repeats_first_volume(placement))
    {
        assert_eq!(
            totals_by_volume(&found)
                .get(&volume(0))
                .map_or(0, |totals| totals.stripes),
            stripes_on_first_volume
        );
    }
    let rows = |kind: u8| state.iter().filter(move |(key, _)| key[0] == kind);
    let found: BTreeMap<_, _> = rows(0x24)
        .map(|(key, value)| (key[1..].to_vec(), value.clone()))
        .collect();
    assert_eq!(found, persisted_bits, "persisted bits");
    assert_eq!(
        rows(0x23).count(),
        placed.len(),
        "each live stripe must be indexed under exactly one placement"
    );
    let found: BTreeSet<_> = rows(0x23).map(|(key, _)| key[9..].to_vec()).collect();
    assert_eq!(found, placed);
    let (found, total) = quarantined(state, 1_000).unwrap();
    let found: BTreeSet<_> = found
        .into_iter()
        .map(|stripe| (stripe.write_id, stripe.stripe))
        .collect();
    assert_eq!(
        (&found, total),
        (&model.quarantined, model.quarantined.len() as u64)
    );
    // A rebuild from the version records produces the same groups.
    let mut machine = pacsvault_catalog::Machine::load(state).unwrap();
    let mut overlay = Overlay::new(state);
    while machine.rebuild_derived(&mut overlay).unwrap() {}
    assert_eq!(groups(&overlay).unwrap(), groups(state).unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn catalog_matches_reference_model(
        steps in steps(), rows_max in 1..6_usize, reload_every in 1..6_usize,
    ) {
        let mut replica = cluster();
        let mut model = Model { time: START, ..Model::default() };
        let mut now = START;
        for (round, (tick, steps)) in steps.iter().enumerate() {
            now += tick;
            if round % reload_every == 0 {
                replica.reload();
            }
            for step in steps {
                let command = build_command(step, now, &replica.state);
                let layout = replica.machine.layout().unwrap();
                let outcome = replica.apply_one(now, command.clone());
                prop_assert_eq!(Outcome::try_from(v1::Outcome::from(&outcome)), Ok(outcome.clone()));
                model.time = now;
                let expected = model.expected_outcome(&layout, LogIndex(replica.index), &command, &outcome);
                prop_assert_eq!(summarize(&outcome), expected, "{:?}", command);
            }
        }
        check_reads(&replica, &model, rows_max);
    }

    #[test]
    fn replicas_agree_regardless_of_batching_and_restarts(steps in steps(), batch in 2..9_usize) {
        let mut now = START;
        let mut entries = Vec::new();
        // Build each command from the current state, as the repair scheduler does.
        let mut proposer = cluster();
        for (tick, steps) in &steps {
            now += tick;
            let commands = steps.iter().map(|step| build_command(step, now, &proposer.state)).collect();
            let entry = entry(now, commands);
            prop_assert_eq!(Entry::decode(&entry.encode()), Ok(entry.clone()));
            proposer.try_apply(std::slice::from_ref(&entry)).unwrap();
            entries.push(entry);
        }
        let mut single = cluster();
        let mut grouped = cluster();
        let mut outcomes = Vec::new();
        for entry in &entries {
            outcomes.extend(single.try_apply(std::slice::from_ref(entry)).unwrap());
            single.reload();
        }
        let grouped_outcomes: Vec<_> =
            entries.chunks(batch).flat_map(|chunk| grouped.try_apply(chunk).unwrap()).collect();
        prop_assert_eq!(outcomes, grouped_outcomes);
        prop_assert_eq!(single.machine.digest(), grouped.machine.digest());
        prop_assert_eq!(&single.state, &grouped.state);
        let digest = grouped.machine.digest();
        let compare = Command::CompareDigest { index: LogIndex(grouped.index), digest };
        prop_assert_eq!(single.apply_one(now, compare), Outcome::Done);
    }
}

#[test]
fn digest_depends_on_entry_order() {
    let mut forward = Replica::with_cluster();
    let mut reversed = Replica::with_cluster();
    let commits = [1, 2].map(|n| {
        Command::Commit(Box::new(commit_record(
            KEYS[0],
            &n.to_string(),
            write_id_at(START, n),
        )))
    });
    commits
        .iter()
        .for_each(|commit| drop(forward.apply_one(START, commit.clone())));
    commits
        .iter()
        .rev()
        .for_each(|commit| drop(reversed.apply_one(START, commit.clone())));
    assert_ne!(forward.machine.digest(), reversed.machine.digest());
    assert_ne!(forward.machine.digest(), Digest([0; 32]));
}

#[test]
fn listing_pages_are_limited_by_size() {
    let mut replica = Replica::with_cluster();
    for number in 0..400_u64 {
        let mut commit = commit_record(
            &format!("main/1.2/1.3/1.{number}"),
            "abc",
            write_id_at(START, number),
        );
        commit.encryption.study = [&[0, 0, 0, 1][..], &number.to_be_bytes(), &[b'x'; 8_000]]
            .concat()
            .into();
        let object_key = commit.key.clone();
        replica.apply_one(START, Command::Commit(Box::new(commit)));
        if number % 3 == 0 {
            replica.apply_one(
                START,
                Command::Delete {
                    key: object_key,
                    version: None,
                },
            );
        }
    }
    let first = list(
        &replica.state,
        &"main".parse().unwrap(),
        &ListScope::Everything,
        &[],
        1_000,
    )
    .unwrap();
    assert!(first.versions.len() < 200 && !first.next_page_token.is_empty());
    assert_eq!(
        list_all_pages(&replica.state, &ListScope::Everything, 1_000)
            .versions
            .len(),
        266
    );
    let foreign_token_result = list(
        &replica.state,
        &"other".parse().unwrap(),
        &ListScope::Everything,
        &first.next_page_token,
        10,
    );
    assert_eq!(
        foreign_token_result,
        Err(pacsvault_model::catalog::Error::PageToken)
    );
}
