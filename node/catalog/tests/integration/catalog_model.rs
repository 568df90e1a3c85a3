//! The catalog equals a naive model after any sequence of commands, and replicas agree however they batch.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_catalog::{
    Overlay,
    lease::lease,
    objects::{by_instance, list, lookup},
    repair::{deleted_instances, groups, missing_shards, quarantined, volume_sums},
};
use pacsvault_model::{
    catalog::{
        Command, CommitRecord, CommittedVersion, Lease, Outcome, Rejection,
        command::{DrainTarget, Relocate, Replace},
        query::{CollectionRow, Page, Scope},
    },
    encryption::content_bytes,
    health::Sums,
    ids::{
        Collection, Digest, LogIndex, NodeId, ObjectKey, ShardIndex, StripeIndex, Uid, VersionNumber, VolumeId,
        WallMillis, WriteId,
    },
    layout::{
        DurabilityTarget, Failures, Layout, NodeState, VolumeState,
        survival::{Held, survives},
    },
    limits::WRITE_WINDOW_MILLIS,
    shard::ShardId,
    wire::{Entry, v1},
};
use proptest::prelude::*;

use crate::catalog_support::{
    ALL, NODES, Replica, START, State, deleted_at, entry, instance, key, profile, seal, spare, stripe, volume,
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
        attempt: u64,
        age: u64,
        lost: [u32; 2],
        stripes: bool,
        strict: bool,
        turn: usize,
    },
    Delete {
        key: usize,
        version: Option<u32>,
    },
    Node {
        node: u64,
        up: bool,
    },
    /// Of a stripe of the picked instance; `stale` when it was decided on old news.
    Relocate {
        pick: usize,
        last: bool,
        /// To a target, or again to where the shard belongs.
        moves: Vec<(u8, Option<u8>)>,
        stale: bool,
    },
    Damage {
        pick: usize,
        volume: u8,
        shards: u8,
    },
    Replace {
        pick: usize,
        attempt: u64,
        lost: u32,
        turn: usize,
    },
    Quarantined {
        pick: usize,
    },
    Retry,
    Drain {
        node: u64,
        on: bool,
    },
    /// For so many milliseconds.
    Lease {
        node: u64,
        lasts: u64,
    },
    /// Of the lease that there is, or of one that was.
    Return {
        stale: bool,
    },
}

/// Volumes that shards can be on: one of each node, and a second one of the first three.
fn target(number: u8) -> VolumeId {
    if number < NODES { volume(number) } else { spare(number - NODES) }
}

/// With spare volumes.
fn cluster() -> Replica {
    let mut replica = Replica::with_cluster();
    (0..3).for_each(|node| replica.add_spare(node));
    replica
}

fn steps() -> impl Strategy<Value = Vec<(u64, Vec<Step>)>> {
    let lost = prop_oneof![3 => Just(0_u32), 2 => (0..6_u32).prop_map(|bit| 1 << bit), 1 => 0..64_u32];
    let age = prop_oneof![4 => Just(0_u64), 1 => Just(WRITE_WINDOW_MILLIS), 1 => Just(WRITE_WINDOW_MILLIS + 1)];
    let a_seal =
        (0..KEYS.len(), 0..3_usize, 0..40_u64, age, [lost.clone(), lost], any::<bool>(), any::<bool>(), 0..6_usize)
            .prop_map(|(key, content, attempt, age, lost, stripes, strict, turn)| Step::Commit {
                key,
                content,
                attempt,
                age,
                lost,
                stripes,
                strict,
                turn,
            });
    let shard = prop_oneof![30 => 0..6_u8, 1 => Just(6_u8)];
    let place = prop_oneof![1 => Just(None), 2 => (0..9_u8).prop_map(Some)];
    let moves = prop_oneof![
        1 => Just(Vec::new()),
        12 => proptest::collection::vec((shard.clone(), place.clone()), 1..2),
        8 => proptest::collection::vec((shard, place), 2..4),
    ];
    let step = prop_oneof![
        12 => a_seal,
        3 => (0..KEYS.len(), proptest::option::of(1..4_u32)).prop_map(|(key, version)| Step::Delete { key, version }),
        2 => (1..=6_u64, any::<bool>()).prop_map(|(node, up)| Step::Node { node, up }),
        9 => (0..9_usize, any::<bool>(), moves, 0..9_u8)
            .prop_map(|(pick, last, moves, stale)| Step::Relocate { pick, last, moves, stale: stale == 0 }),
        3 => (0..9_usize, 0..9_u8, any::<u8>())
            .prop_map(|(pick, volume, shards)| Step::Damage { pick, volume, shards }),
        3 => (0..9_usize, 0..9_u64, prop_oneof![2 => Just(0_u32), 1 => 0..64_u32], 0..6_usize)
            .prop_map(|(pick, attempt, lost, turn)| Step::Replace { pick, attempt, lost, turn }),
        2 => (0..9_usize).prop_map(|pick| Step::Quarantined { pick }),
        1 => Just(Step::Retry),
        1 => (1..=6_u64, any::<bool>()).prop_map(|(node, on)| Step::Drain { node, on }),
        2 => (1..=7_u64, 0..9_u64).prop_map(|(node, lasts)| Step::Lease { node, lasts }),
        1 => any::<bool>().prop_map(|stale| Step::Return { stale }),
    ];
    let ticks = prop_oneof![3 => 0..5_u64, 1 => Just(WRITE_WINDOW_MILLIS / 2)];
    proptest::collection::vec((ticks, proptest::collection::vec(step, 0..5)), 1..25)
}

/// One of the newest live instances.
fn picked(state: &State, pick: usize) -> Option<CommittedVersion> {
    let page = list(state, &"main".parse().unwrap(), &Scope::Everything, &[], 1_000).unwrap();
    let count = page.instances.len();
    page.instances.into_iter().nth(pick % count.max(1))
}

fn relocate(known: &CommittedVersion, last: bool, moves: &[(u8, Option<u8>)], stale: bool) -> Command {
    let index = if last { known.commit.stripes.len() - 1 } else { 0 };
    let stripe = &known.commit.stripes[index];
    let own = |shard: u8| stripe.placement.get(usize::from(shard)).copied().unwrap_or(volume(0));
    Command::Relocate(Relocate {
        instance: known.commit.write_id,
        stripe: StripeIndex(u32::try_from(index).unwrap()),
        expected: stripe.placement.clone(),
        persisted: if stale { stripe.persisted ^ 1 } else { stripe.persisted },
        moves: moves.iter().map(|(shard, to)| (ShardIndex(*shard), to.map_or(own(*shard), target))).collect(),
        not_after: WallMillis(u64::MAX),
    })
}

fn damage(known: &CommittedVersion, volume: u8, shards: u8) -> Command {
    let instance = known.commit.write_id;
    let hit = (0..8).filter(|shard| shards & (1 << shard) != 0).map(ShardIndex);
    // One stripe more than there is.
    let stripes = (0..=u32::try_from(known.commit.stripes.len()).unwrap()).map(StripeIndex);
    let shards = stripes.flat_map(|stripe| hit.clone().map(move |shard| ShardId { instance, stripe, shard }));
    Command::ReportDamage { volume: target(volume), shards: shards.collect() }
}

fn replace(known: CommittedVersion, id: WriteId, lost: u32, turn: usize) -> Command {
    let replaces = known.commit.write_id;
    let mut seal = CommitRecord { write_id: id, ..known.commit };
    for stripe in &mut seal.stripes {
        stripe.placement = (0..NODES).map(volume).collect();
        stripe.placement.rotate_left(turn);
        stripe.persisted = ALL & !lost;
    }
    Command::Replace(Box::new(Replace { seal, version: known.version, replaces }))
}

fn command(step: &Step, now: u64, state: &State) -> Command {
    let with = |pick: &usize, make: &dyn Fn(CommittedVersion) -> Command| {
        picked(state, *pick).map_or(Command::RetryQuarantined, make)
    };
    match step {
        Step::Relocate { pick, last, moves, stale } => with(pick, &|known| relocate(&known, *last, moves, *stale)),
        Step::Damage { pick, volume, shards } => with(pick, &|known| damage(&known, *volume, *shards)),
        Step::Replace { pick, attempt, lost, turn } => {
            with(pick, &|known| replace(known, instance(now, 1_000 + attempt), *lost, *turn))
        }
        Step::Quarantined { pick } => with(pick, &|known| Command::Quarantine {
            instance: known.commit.write_id,
            stripe: StripeIndex(0),
            reason: "unreadable".to_owned(),
        }),
        Step::Retry => Command::RetryQuarantined,
        Step::Drain { node, on } => Command::SetDrain { target: DrainTarget::Node(NodeId(*node)), draining: *on },
        Step::Lease { node, lasts } => {
            Command::GrantLease { node: NodeId(*node), began: WallMillis(now), lasts_ms: *lasts }
        }
        Step::Return { stale } => {
            let none = Lease { node: NodeId(1), began: WallMillis(0), until: WallMillis(0) };
            let held = lease(state).unwrap().unwrap_or(none);
            Command::EndLease(if *stale { Lease { until: WallMillis(held.until.0 + 1), ..held } } else { held })
        }
        Step::Commit { key, content, attempt, age, lost, stripes, strict, turn } => {
            let mut one = seal(KEYS[*key], CONTENTS[*content], instance(now - age, *attempt));
            if *stripes && one.size_bytes > 1 {
                one.stripes = vec![stripe(one.size_bytes - 1, ALL & !lost[0]), stripe(1, ALL & !lost[1])];
            } else {
                one.stripes[0].persisted = ALL & !lost[0];
            }
            one.stripes.iter_mut().for_each(|stripe| stripe.placement.rotate_left(*turn));
            one.strict = *strict;
            Command::Commit(Box::new(one))
        }
        Step::Delete { key: index, version } => {
            Command::Delete { key: key(KEYS[*index]), version: version.map(VersionNumber) }
        }
        Step::Node { node, up } => {
            Command::SetNodeState { node: NodeId(*node), state: if *up { NodeState::Up } else { NodeState::Down } }
        }
    }
}

struct Version {
    seal: CommitRecord,
    degraded: bool,
    deleted: Option<LogIndex>,
}

/// Everything that six nodes on three sites can suffer.
fn failure_sets() -> impl Iterator<Item = DurabilityTarget> {
    (0..=3).flat_map(|sites| (0..=6).map(move |nodes| DurabilityTarget::one(Failures { sites, nodes })))
}

/// True when every stripe survives `contract` by its shards that count by `layout`.
fn keeps(seal: &CommitRecord, contract: &DurabilityTarget, layout: &Layout) -> bool {
    seal.stripes.iter().all(|stripe| {
        let placed = (0..).zip(&stripe.placement).filter(|(shard, _)| stripe.persisted & (1 << shard) != 0);
        let held = placed.map(|(shard, volume)| Held { shard: ShardIndex(shard), volume: *volume });
        let held: Vec<Held> = held.filter(|held| layout.counts(held.volume)).collect();
        survives(&held, 4, contract, layout).is_ok()
    })
}

/// The same once everybody is back who may come back.
fn lasts(seal: &CommitRecord, contract: &DurabilityTarget, layout: &Layout) -> bool {
    let mut whole = layout.clone();
    let nodes = whole.nodes.values_mut().filter(|node| node.state != NodeState::Removed);
    nodes.for_each(|node| node.state = NodeState::Up);
    let volumes = whole.volumes.values_mut().filter(|volume| volume.state != VolumeState::Fenced);
    volumes.for_each(|volume| volume.state = VolumeState::Up);
    keeps(seal, contract, &whole)
}

/// The naive catalog: versions in a list per key, everything else by looking at all of them.
#[derive(Default)]
struct Model {
    time: u64,
    objects: BTreeMap<ObjectKey, Vec<Version>>,
    /// The entry that last added or deleted a version of each key.
    changed: BTreeMap<ObjectKey, LogIndex>,
    /// Encodings that others took the place of, as deleted.
    replaced: Vec<(VersionNumber, Version)>,
    quarantined: BTreeSet<(WriteId, StripeIndex)>,
    /// Attempts that were answered with the record of another.
    answered: BTreeMap<WriteId, WriteId>,
    /// Everybody who was let go and has not returned, with the time from which on nobody waits for it.
    let_go: Vec<Lease>,
}

impl Model {
    fn find(&self, id: WriteId) -> Option<(VersionNumber, &Version)> {
        let mut all = self.objects.values().flat_map(|versions| (1..).zip(versions));
        all.find(|(_, version)| version.seal.write_id == id).map(|(number, version)| (VersionNumber(number), version))
    }

    fn newest(&self, key: &ObjectKey) -> Option<(VersionNumber, &Version)> {
        let mut versions = (1..).zip(self.objects.get(key)?).collect::<Vec<_>>().into_iter().rev();
        versions.find(|(_, version)| version.deleted.is_none()).map(|(number, one)| (VersionNumber(number), one))
    }

    /// The record of an instance, or the encoding that took its place while that version lives.
    fn stands_for(&self, instance: WriteId, key: &ObjectKey) -> Option<(VersionNumber, &Version)> {
        let replaced = self.replaced.iter().find(|(_, old)| old.seal.write_id == instance);
        // The encoding that took its place answers, while the version lives.
        let replaced = replaced.map(|(number, old)| {
            let heir = &self.objects[&old.seal.key][number.0 as usize - 1];
            (*number, if heir.deleted.is_none() && old.seal.key == *key { heir } else { old })
        });
        self.find(instance).or(replaced)
    }

    /// An attempt is answered with the record of another, and so for as long as it could be sealed.
    fn answer(&mut self, attempt: WriteId, record: WriteId) {
        let expired = |id: &WriteId, now: u64| id.time().0 + WRITE_WINDOW_MILLIS < now;
        let oldest: Vec<WriteId> = self.answered.keys().take(2).copied().collect();
        for id in oldest.iter().take_while(|id| expired(id, self.time)) {
            self.answered.remove(id);
        }
        if !expired(&attempt, self.time) {
            self.answered.insert(attempt, record);
        }
    }

    /// What the catalog should say, in short.
    fn seal(&mut self, layout: &Layout, index: LogIndex, seal: &CommitRecord) -> String {
        let answered = self.answered.get(&seal.write_id).and_then(|record| self.stands_for(*record, &seal.key));
        if let Some((number, known)) = self.stands_for(seal.write_id, &seal.key).or(answered) {
            let same = known.seal.key == seal.key && known.seal.content_id == seal.content_id;
            let degraded = known.degraded || !lasts(&known.seal, &profile().durability_target, layout);
            let again = format!("version {number} again, degraded {degraded}");
            return if same { again } else { "malformed".to_owned() };
        }
        let promise = profile();
        if let Some((number, known)) =
            self.newest(&seal.key).filter(|(_, known)| known.seal.content_id == seal.content_id)
        {
            let kept = keeps(&known.seal, &promise.durability_target, layout);
            let as_good =
                kept || failure_sets().all(|one| !keeps(seal, &one, layout) || keeps(&known.seal, &one, layout));
            let degraded = known.degraded || !keeps(&known.seal, &promise.durability_target, layout);
            if as_good && keeps(&known.seal, &promise.minimum_durability, layout) && !(seal.strict && degraded) {
                let record = known.seal.write_id;
                self.answer(seal.write_id, record);
                return format!("version {number} again, degraded {degraded}");
            }
        }
        if seal.write_id.time().0 + WRITE_WINDOW_MILLIS < self.time {
            return "window closed".to_owned();
        }
        let whole = keeps(seal, &promise.durability_target, layout);
        if !keeps(seal, &promise.minimum_durability, layout) || (seal.strict && !whole) {
            return "too weak".to_owned();
        }
        self.changed.insert(seal.key.clone(), index);
        let versions = self.objects.entry(seal.key.clone()).or_default();
        versions.push(Version { seal: seal.clone(), degraded: !whole, deleted: None });
        format!("version {} first, degraded {}", versions.len(), !whole)
    }

    fn delete(&mut self, index: LogIndex, key: &ObjectKey, wanted: Option<VersionNumber>) -> String {
        let Some(versions) = self.objects.get_mut(key) else { return "not found".to_owned() };
        if wanted.is_some_and(|number| number.0 == 0 || number.0 as usize > versions.len()) {
            return "not found".to_owned();
        }
        let mut deleted = Vec::new();
        for (number, version) in (1..).map(VersionNumber).zip(versions) {
            if version.deleted.is_none() && wanted.is_none_or(|wanted| wanted == number) {
                version.deleted = Some(index);
                self.changed.insert(key.clone(), index);
                self.quarantined.retain(|(instance, _)| *instance != version.seal.write_id);
                deleted.push(number);
            }
        }
        format!("deleted {deleted:?}")
    }

    /// The live version that an attempt sealed.
    fn live(&mut self, instance: WriteId) -> Option<&mut Version> {
        let mut all = self.objects.values_mut().flatten();
        all.find(|one| one.seal.write_id == instance && one.deleted.is_none())
    }

    fn relocate(&mut self, layout: &Layout, relocate: &Relocate) -> String {
        let Some(version) = self.live(relocate.instance) else { return "not found".to_owned() };
        let before = &version.seal.stripes[relocate.stripe.0 as usize];
        if before.placement != relocate.expected || before.persisted != relocate.persisted {
            return "changed".to_owned();
        }
        let mut after = before.clone();
        let mut moved = BTreeSet::new();
        for (shard, volume) in &relocate.moves {
            if shard.0 >= 6 || !moved.insert(*shard) {
                return "malformed".to_owned();
            }
            let place = &mut after.placement[usize::from(shard.0)];
            if !layout.counts(*volume) || (layout.draining(*volume) && place != volume) {
                return "not allowed".to_owned();
            }
            *place = *volume;
            after.persisted |= 1 << shard.0;
        }
        if moved.is_empty() {
            return "malformed".to_owned();
        }
        let mut one = version.seal.clone();
        one.stripes = vec![before.clone()];
        let survived: Vec<DurabilityTarget> = failure_sets().filter(|set| keeps(&one, set, layout)).collect();
        one.stripes = vec![after.clone()];
        let weaker = survived.iter().any(|set| !keeps(&one, set, layout));
        // Emptying what an operator drains may cost what exceeds the contract.
        let drained = relocate.moves.iter().any(|(shard, _)| layout.draining(before.placement[usize::from(shard.0)]));
        if weaker && !(drained && keeps(&one, &profile().durability_target, layout)) {
            return "too weak".to_owned();
        }
        let changed = *before != after && !weaker;
        version.seal.stripes[relocate.stripe.0 as usize] = after;
        version.degraded &= !changed || !keeps(&version.seal, &profile().durability_target, layout);
        self.quarantined.remove(&(relocate.instance, relocate.stripe));
        said(&Outcome::Done)
    }

    fn damage(&mut self, volume: VolumeId, shards: &[ShardId]) -> String {
        for shard in shards {
            let Some(version) = self.live(shard.instance) else { continue };
            let Some(stripe) = version.seal.stripes.get_mut(shard.stripe.0 as usize) else { continue };
            if stripe.placement.get(usize::from(shard.shard.0)) == Some(&volume) {
                stripe.persisted &= !(1 << shard.shard.0);
            }
        }
        said(&Outcome::Done)
    }

    fn replace(&mut self, layout: &Layout, index: LogIndex, replace: &Replace) -> String {
        let seal = &replace.seal;
        let number = replace.version;
        let same = self.find(seal.write_id).filter(|(at, known)| *at == number && known.seal.key == seal.key);
        if let Some((number, known)) = same {
            let degraded = known.degraded || !lasts(&known.seal, &profile().durability_target, layout);
            return format!("version {number} again, degraded {degraded}");
        }
        let known = self.replaced.iter().any(|(_, old)| old.seal.write_id == seal.write_id);
        if known || self.find(seal.write_id).is_some() {
            return "malformed".to_owned();
        }
        if !keeps(seal, &profile().durability_target, layout) || !keeps(seal, &profile().minimum_durability, layout) {
            return "too weak".to_owned();
        }
        let place = &mut self.objects.get_mut(&seal.key).unwrap()[number.0 as usize - 1];
        let new = Version { seal: seal.clone(), degraded: false, deleted: None };
        let old = std::mem::replace(place, new);
        self.quarantined.retain(|(instance, _)| *instance != old.seal.write_id);
        self.replaced.push((number, Version { deleted: Some(index), ..old }));
        format!("version {number} first, degraded false")
    }

    /// Two nodes are never let go together.
    fn lease(&mut self, layout: &Layout, node: NodeId, began: WallMillis, lasts: u64) -> String {
        if !layout.nodes.contains_key(&node) {
            return said(&Outcome::Rejected(Rejection::Unknown(format!("node {node}"))));
        }
        self.let_go.retain(|held| held.until.0 > self.time);
        if self.let_go.iter().any(|held| held.node != node) {
            return "not allowed".to_owned();
        }
        self.let_go = vec![Lease { node, began, until: WallMillis(self.time + lasts) }];
        said(&Outcome::Done)
    }

    /// What the catalog should say.
    fn expects(&mut self, layout: &Layout, index: LogIndex, command: &Command, outcome: &Outcome) -> String {
        match command {
            Command::Commit(seal) => self.seal(layout, index, seal),
            Command::Delete { key, version } => self.delete(index, key, *version),
            Command::Relocate(relocate) => self.relocate(layout, relocate),
            Command::ReportDamage { volume, shards } => self.damage(*volume, shards),
            Command::Replace(replace) => self.replace(layout, index, replace),
            Command::Quarantine { instance, stripe, .. } => {
                self.quarantined.insert((*instance, *stripe));
                said(&Outcome::Done)
            }
            Command::RetryQuarantined => {
                self.quarantined.clear();
                said(&Outcome::Done)
            }
            Command::GrantLease { node, began, lasts_ms } => self.lease(layout, *node, *began, *lasts_ms),
            Command::EndLease(ended) => {
                self.let_go.retain(|held| held != ended);
                said(&Outcome::Done)
            }
            // Whether it is possible has tests of its own.
            Command::SetDrain { .. } => said(outcome),
            _ => said(&Outcome::Done),
        }
    }
}

fn said(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Sealed { sealed, first: true } => {
            format!("version {} first, degraded {}", sealed.version, sealed.degraded)
        }
        Outcome::Sealed { sealed, first: false } => {
            format!("version {} again, degraded {}", sealed.version, sealed.degraded)
        }
        Outcome::Deleted { versions, .. } => format!("deleted {versions:?}"),
        Outcome::Rejected(Rejection::Malformed(_)) => "malformed".to_owned(),
        Outcome::Rejected(Rejection::WindowClosed { .. }) => "window closed".to_owned(),
        Outcome::Rejected(Rejection::TooWeak { .. }) => "too weak".to_owned(),
        Outcome::Rejected(Rejection::NotFound(_)) => "not found".to_owned(),
        Outcome::Rejected(Rejection::Changed(_)) => "changed".to_owned(),
        Outcome::Rejected(Rejection::NotAllowed(_)) => "not allowed".to_owned(),
        other => format!("{other:?}"),
    }
}

fn pages(state: &State, scope: &Scope, rows_max: usize) -> Page {
    let mut whole = Page::default();
    let mut token = Vec::new();
    loop {
        let tenant = "main".parse().unwrap();
        let page = list(state, &tenant, scope, &token, rows_max).unwrap();
        assert!(page.instances.len() + page.collections.len() <= rows_max);
        assert_eq!(Page::try_from(v1::ListResponse::from(&page)).as_ref(), Ok(&page));
        whole.instances.extend(page.instances);
        whole.collections.extend(page.collections);
        token = page.next_page_token;
        if token.is_empty() {
            return whole;
        }
    }
}

fn check_reads(replica: &Replica, model: &Model, rows_max: usize) {
    let state = &replica.state;
    for text in KEYS {
        let found = lookup(state, &key(text), None).unwrap();
        let expected = model.newest(&key(text));
        assert_eq!(
            found.as_ref().map(|one| (one.version, &one.commit)),
            expected.map(|(number, one)| (number, &one.seal))
        );
        for (number, version) in (1..).zip(model.objects.get(&key(text)).into_iter().flatten()) {
            let found = lookup(state, &key(text), Some(VersionNumber(number))).unwrap();
            assert_eq!(found.map(|one| one.commit), version.deleted.is_none().then(|| version.seal.clone()));
            let proof = by_instance(state, version.seal.write_id).unwrap().unwrap();
            assert_eq!(
                (proof.version.0, deleted_at(&proof), proof.degraded),
                (number, version.deleted, version.degraded)
            );
        }
    }
    let live = |wanted: &dyn Fn(&str) -> bool| -> Vec<WriteId> {
        let keys: BTreeSet<ObjectKey> = KEYS.iter().filter(|text| wanted(text)).map(|text| key(text)).collect();
        keys.iter().filter_map(|key| model.newest(key)).map(|(_, version)| version.seal.write_id).collect()
    };
    let ids = |page: Page| page.instances.iter().map(|one| one.commit.write_id).collect::<Vec<_>>();
    let (study, series): (Uid, Uid) = ("1.2".parse().unwrap(), "1.3".parse().unwrap());
    let bucket = |prefix: &str| Scope::Bucket { bucket: "1.2".parse().unwrap(), prefix: prefix.to_owned() };
    for (scope, beginning) in [
        (Scope::Everything, "main/"),
        (Scope::Study(study.clone()), "main/1.2/"),
        (Scope::Series(study, series), "main/1.2/1.3/"),
        (bucket(""), "main/@1.2/"),
        (bucket("a/"), "main/@1.2/a/"),
    ] {
        assert_eq!(ids(pages(state, &scope, rows_max)), live(&|text| text.starts_with(beginning)), "{scope:?}");
    }
    let mut sums: BTreeMap<Collection, CollectionRow> = BTreeMap::new();
    for (key, versions) in model.objects.iter().filter(|(key, _)| key.tenant.as_str() == "main") {
        assert!(!versions.is_empty());
        let Some((_, version)) = model.newest(key) else { continue };
        let collection = key.collection();
        let changes =
            model.changed.iter().filter(|(other, _)| other.tenant == key.tenant && other.collection() == collection);
        let changed = changes.map(|(_, index)| *index).max().unwrap();
        let empty = CollectionRow { collection: collection.clone(), objects: 0, size_bytes: 0, changed };
        let row = sums.entry(collection).or_insert(empty);
        row.objects += 1;
        row.size_bytes += version.seal.size_bytes;
    }
    let (studies, buckets) = (pages(state, &Scope::Studies, rows_max), pages(state, &Scope::Buckets, rows_max));
    assert_eq!([studies.collections, buckets.collections].concat(), sums.into_values().collect::<Vec<_>>());
    let all = || model.objects.values().flatten();
    let dead = || all().chain(model.replaced.iter().map(|(_, old)| old));
    let deleted: BTreeSet<_> = dead().filter_map(|one| one.deleted.map(|index| (index, one.seal.write_id))).collect();
    for (number, old) in &model.replaced {
        let proof = by_instance(state, old.seal.write_id).unwrap().unwrap();
        assert_eq!((proof.version, deleted_at(&proof), &proof.commit), (*number, old.deleted, &old.seal));
    }
    assert_eq!(deleted_instances(state, None, 1_000).unwrap(), deleted.into_iter().collect::<Vec<_>>());
    let mut missing: Vec<_> = all()
        .filter(|one| one.deleted.is_none())
        .flat_map(|one| (0..).zip(&one.seal.stripes).map(move |(index, stripe)| (one.seal.write_id, index, stripe)))
        .filter(|(_, _, stripe)| stripe.persisted != ALL)
        .map(|(instance, index, _)| (instance, StripeIndex(index)))
        .collect();
    missing.sort_unstable();
    assert_eq!(missing_shards(state, None, 1_000).unwrap(), missing);
    let held = |lease: &Lease| lease.until.0 > model.time;
    assert_eq!(lease(state).unwrap().filter(held), model.let_go.iter().copied().find(held));
    check_derived(replica, model);
}

/// Sums, and the indexes by stripe, are what a look at all live records finds.
fn check_derived(replica: &Replica, model: &Model) {
    let state = &replica.state;
    let live = || model.objects.values().flatten().filter(|one| one.deleted.is_none());
    let mut by_placement: BTreeMap<Vec<VolumeId>, Sums> = BTreeMap::new();
    let (mut placed, mut bits) = (BTreeSet::new(), BTreeMap::new());
    for seal in live().map(|one| &one.seal) {
        for (stripe, index) in seal.stripes.iter().zip(0_u32..) {
            let sums = by_placement.entry(stripe.placement.clone()).or_default();
            sums.stripes += 1;
            sums.content_bytes += content_bytes(stripe.stripe_bytes);
            sums.shard_bytes += seal.code.shard_bytes(stripe.stripe_bytes);
            let name = [&seal.write_id.0[..], &index.to_be_bytes()].concat();
            placed.insert(name.clone());
            if stripe.persisted != ALL {
                let bits_of = u8::try_from(stripe.persisted).unwrap();
                bits.insert(name, if bits_of == 0 { vec![1] } else { vec![1, 8, bits_of] });
            }
        }
    }
    let found = groups(state).unwrap();
    let of_groups: BTreeMap<_, _> = found.iter().map(|group| (group.volumes.clone(), group.sums)).collect();
    assert_eq!((of_groups, found.len()), (by_placement.clone(), by_placement.len()));
    let on_first: u64 = by_placement.iter().filter(|(at, _)| at.contains(&volume(0))).map(|(_, one)| one.stripes).sum();
    let twice = |at: &[VolumeId]| at.iter().filter(|one| **one == volume(0)).count() > 1;
    if !by_placement.keys().any(|at| twice(at)) {
        assert_eq!(volume_sums(&found).get(&volume(0)).map_or(0, |sums| sums.stripes), on_first);
    }
    let rows = |kind: u8| state.iter().filter(move |(key, _)| key[0] == kind);
    let found: BTreeMap<_, _> = rows(0x24).map(|(key, value)| (key[1..].to_vec(), value.clone())).collect();
    assert_eq!(found, bits, "persisted bits");
    assert_eq!(rows(0x23).count(), placed.len(), "each live stripe under one placement");
    let found: BTreeSet<_> = rows(0x23).map(|(key, _)| key[9..].to_vec()).collect();
    assert_eq!(found, placed);
    let (found, total) = quarantined(state, 1_000).unwrap();
    let found: BTreeSet<_> = found.into_iter().map(|one| (one.instance, one.stripe)).collect();
    assert_eq!((&found, total), (&model.quarantined, model.quarantined.len() as u64));
    // Made again from the records alone, they are the same rows.
    let mut machine = pacsvault_catalog::Machine::load(state).unwrap();
    let mut overlay = Overlay::new(state);
    while machine.rebuild_derived(&mut overlay).unwrap() {}
    assert_eq!(groups(&overlay).unwrap(), groups(state).unwrap());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn the_catalog_equals_a_naive_model(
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
                let command = command(step, now, &replica.state);
                let layout = replica.machine.layout().unwrap();
                let outcome = replica.one(now, command.clone());
                prop_assert_eq!(Outcome::try_from(v1::Outcome::from(&outcome)), Ok(outcome.clone()));
                model.time = now;
                let expected = model.expects(&layout, LogIndex(replica.index), &command, &outcome);
                prop_assert_eq!(said(&outcome), expected, "{:?}", command);
            }
        }
        check_reads(&replica, &model, rows_max);
    }

    #[test]
    fn replicas_agree_however_they_batch_and_restart(steps in steps(), batch in 2..9_usize) {
        let mut now = START;
        let mut entries = Vec::new();
        // Commands are decided on a state, as those who heal do it.
        let mut seen = cluster();
        for (tick, steps) in &steps {
            now += tick;
            let commands = steps.iter().map(|step| command(step, now, &seen.state)).collect();
            let entry = entry(now, commands);
            prop_assert_eq!(Entry::decode(&entry.encode()), Ok(entry.clone()));
            seen.try_apply(std::slice::from_ref(&entry)).unwrap();
            entries.push(entry);
        }
        let (mut single, mut grouped) = (cluster(), cluster());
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
        prop_assert_eq!(single.one(now, compare), Outcome::Done);
    }
}

#[test]
fn another_order_of_the_same_entries_gives_another_digest() {
    let (mut one, mut two) = (Replica::with_cluster(), Replica::with_cluster());
    let seals = [1, 2].map(|n| Command::Commit(Box::new(seal(KEYS[0], &n.to_string(), instance(START, n)))));
    seals.iter().for_each(|seal| drop(one.one(START, seal.clone())));
    seals.iter().rev().for_each(|seal| drop(two.one(START, seal.clone())));
    assert_ne!(one.machine.digest(), two.machine.digest());
    assert_ne!(one.machine.digest(), Digest([0; 32]));
}

#[test]
fn a_long_listing_is_cut_by_bytes_and_passes_over_deleted_objects() {
    let mut replica = Replica::with_cluster();
    for number in 0..400_u64 {
        let mut one = seal(&format!("main/1.2/1.3/1.{number}"), "abc", instance(START, number));
        one.encryption.study = [&[0, 0, 0, 1][..], &number.to_be_bytes(), &[b'x'; 8_000]].concat().into();
        let name = one.key.clone();
        replica.one(START, Command::Commit(Box::new(one)));
        if number % 3 == 0 {
            replica.one(START, Command::Delete { key: name, version: None });
        }
    }
    let first = list(&replica.state, &"main".parse().unwrap(), &Scope::Everything, &[], 1_000).unwrap();
    assert!(first.instances.len() < 200 && !first.next_page_token.is_empty());
    assert_eq!(pages(&replica.state, &Scope::Everything, 1_000).instances.len(), 266);
    let stolen = list(&replica.state, &"other".parse().unwrap(), &Scope::Everything, &first.next_page_token, 10);
    assert_eq!(stolen, Err(pacsvault_model::catalog::Error::PageToken));
}
