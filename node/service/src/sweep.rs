//! The sweeper: frees the bytes of deleted instances, of attempts that were never sealed and never can be, and of copies that
//! moves and repairs have left behind.
//!
//! **Why it is safe.** `apply(Commit)` refuses an attempt whose time lies before `catalog_time − WRITE_WINDOW`, and
//! catalog time only grows. The sweeper deletes an unsealed shard only after a linearizable read showed (a) that bound
//! has passed the attempt's time and (b) no such instance is sealed or staged. From (a) on no later seal of it can be accepted,
//! whatever any clock says. Nor does such a shard go while a member is away: those who are left may all have been set
//! back. Then (b) is of an older catalog, and only who is away could tell. A deleted instance, and one that another
//! encoding has replaced, is swept on the authority of its logged tombstone.
//!
//! A copy of a live shard that the catalog names on another volume is stale: a move left it, or a write that chose another
//! holder when this one was slow. It goes on the authority of the stripe's last relocation, or of the seal, when a linearizable read
//! shows that every shard of the stripe is durable where it is named, that all these volumes count on nodes that are up (a
//! suspect one may be about to fall), and that they keep the contract of the newest version of its profile: then the copy is not
//! needed for anything that is promised. What lies where the catalog names it is never stale, also when it was reported damaged:
//! repair will write over it. A reader with an older record finds nothing, looks the record up again and reads from the present
//! holder: a sweep costs it a retry, never data. That no copy goes that is about to be named again is argued in
//! [`crate::stale`].
//!
//! Of content under a hold or retention a stale copy goes only when the named holder has proven its own: a relocation is a node's word.
//!
//! Only a volume that the catalog gives to this very node is swept.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use metrics::counter;
use pacsvault_catalog::{access, objects, retention, state};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    health::held,
    ids::{Digest, Extent, LogIndex, VolumeId, WallMillis, WriteId},
    layout::{Layout, NodeState, survival::survives},
    limits::{RELOCATE_WINDOW_MILLIS, WRITE_WINDOW_MILLIS},
    shard::ShardId,
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, Peer, PeerExt, RequestError, ShardProof, Target, VerifyShards},
};

use crate::{
    slots::ReplicaSlot,
    stale::{Stale, StaleCopies},
    volumes::{LocalVolumes, OwnVolume},
};

/// Shards judged per round: one page of the inventory, so that a sweep never holds a volume for long.
const PAGE_SHARDS: usize = 1_000;
/// How often a resting sweeper looks whether somebody waits for it.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// How long a holder has to prove one shard.
const PROVEN_WITHIN: Duration = Duration::from_secs(5);
/// After this long, copies found stale by one pass can be freed by the next; with a margin for catalog time, which lags behind.
const RIPE_AFTER: Duration = Duration::from_millis(RELOCATE_WINDOW_MILLIS + 15_000);

/// What is to become of one shard on one volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Sealed, or may still be sealed.
    Keep,
    /// May be deleted on the authority of this log index.
    Sweep(LogIndex),
    /// A copy that is not needed: may be deleted on the authority of this log index, as soon as nobody can adopt it.
    Stale(LogIndex),
}

/// A view of the catalog that was linearizable.
pub struct Ground<'a> {
    /// At this index.
    pub read: LogIndex,
    /// Catalog time then, or before.
    pub time: WallMillis,
    /// The layout then, or later.
    pub layout: &'a Layout,
}

/// Whether members are away. They may know better of what seems never to have been sealed: those who are left may all have been set
/// back to an older state.
fn some_are_away(layout: &Layout) -> bool {
    layout.nodes.values().any(|node| !matches!(node.state, NodeState::Up | NodeState::Removed))
}

/// Judges a shard held by volume `on`, whose record is `sealed`.
pub fn judge(shard: ShardId, on: VolumeId, sealed: Option<&CommittedVersion>, ground: &Ground<'_>) -> Verdict {
    match sealed {
        Some(CommittedVersion { deleted: Some(deleted), .. }) => Verdict::Sweep(deleted.index),
        Some(sealed) => stale(shard, on, sealed, ground.layout).map_or(Verdict::Keep, Verdict::Stale),
        None if some_are_away(ground.layout) => Verdict::Keep,
        None if shard.instance.time().0 < ground.time.0.saturating_sub(WRITE_WINDOW_MILLIS) => {
            Verdict::Sweep(ground.read)
        }
        None => Verdict::Keep,
    }
}

/// The authority to delete this copy of a live shard, if the present holders of its stripe keep what is promised without it.
fn stale(shard: ShardId, on: VolumeId, sealed: &CommittedVersion, layout: &Layout) -> Option<LogIndex> {
    let authority = sealed.moved.get(&shard.stripe).map_or(sealed.index, |moved| moved.index);
    let seal = &sealed.commit;
    let stripe = seal.stripes.get(usize::try_from(shard.stripe.0).ok()?)?;
    let named = *stripe.placement.get(usize::from(shard.shard.0))?;
    let holders = held(&stripe.placement, stripe.persisted);
    let up = |volume| layout.node_of(volume).is_some_and(|node| node.state == NodeState::Up);
    let here = |volume| layout.counts(volume) && up(volume);
    let whole = holders.len() == stripe.placement.len() && holders.iter().all(|one| here(one.volume));
    let contract = &layout.profiles.get(&seal.profile)?.durability_target;
    let keeps = named != on && whole && survives(&holders, seal.code.data(), contract, layout).is_ok();
    keeps.then_some(authority)
}

/// Deletes the shards that are no longer needed from the volumes of this node.
pub struct Sweeper {
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    replica: Arc<ReplicaSlot>,
    volumes: Arc<LocalVolumes>,
    stale: Arc<StaleCopies>,
}

impl Sweeper {
    pub(crate) fn new(
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        replica: Arc<ReplicaSlot>,
        volumes: Arc<LocalVolumes>,
        stale: Arc<StaleCopies>,
    ) -> Self {
        Self { env, peer, replica, volumes, stale }
    }

    /// Sweeps all volumes every `every`, for ever; sooner when a pass found stale copies, so that a drained volume, or one that
    /// shards were moved away from, has room soon.
    pub(crate) async fn run(&self, every: Duration) {
        let (mut pause, mut purges) = (every, 0);
        loop {
            purges = self.rest(pause, purges).await;
            let mut freed = 0;
            for (_, own) in self.volumes.iter() {
                match self.sweep(own).await {
                    Ok(0) => {}
                    Ok(count) => {
                        tracing::info!(volume = %own.volume.id(), shards = count, "garbage collection freed shards");
                        freed += count;
                    }
                    Err(fault) => {
                        tracing::debug!(volume = %own.volume.id(), error = %fault, "garbage collection deferred")
                    }
                }
            }
            pause = next_pause(every, pause, freed, self.stale.values().any(Stale::waits));
        }
    }

    /// Waits for `pause`, or until people have asked for more than so many `purges`: they wait for those shards to go.
    async fn rest(&self, mut pause: Duration, purges: u64) -> u64 {
        loop {
            self.env.sleep(pause.min(LOOK_EVERY)).await;
            pause = pause.saturating_sub(LOOK_EVERY);
            let state = self.replica.get().and_then(|replica| state::state(replica.view().as_ref()).ok());
            let now = state.map_or(purges, |state| state.purges);
            if pause.is_zero() || now != purges {
                return now;
            }
        }
    }

    /// Whether `volume` has this shard of the stripe with this root.
    async fn is_proven(&self, shard: ShardId, (volume, root): (VolumeId, Digest)) -> bool {
        let layout = self.replica.get().and_then(|replica| replica.layout());
        let Some(node) = layout.as_ref().and_then(|layout| layout.node_of(volume)) else { return false };
        let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
        let proofs = self.peer.ask(&target, VerifyShards { volume, shards: vec![shard] }, PROVEN_WITHIN).await;
        proofs.is_ok_and(|proofs| proofs == [ShardProof::Sound(root)])
    }

    /// One pass over a volume; returns how many shards were freed.
    pub async fn sweep(&self, own: &OwnVolume) -> Result<u64, RequestError> {
        let none = || RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, "the volume is not on this node");
        let stale = self.stale.get(&own.volume.id()).ok_or_else(none)?;
        let mut after: Option<ShardId> = None;
        let mut swept = 0;
        loop {
            let page = own.volume.list(after, PAGE_SHARDS).await.map_err(RequestError::from)?;
            let Some(last) = page.last().copied() else { return Ok(swept) };
            after = Some(last);
            swept += self.sweep_page(own, stale, page).await?;
        }
    }

    async fn sweep_page(&self, own: &OwnVolume, stale: &Stale, page: Vec<ShardId>) -> Result<u64, RequestError> {
        let (replica, id) = (self.replica.require()?, own.volume.id());
        stale.watch(&page);
        // The inventory page was read before this index was confirmed: whatever it lists was judged by a later catalog.
        let read = replica.wait(Freshness::Linearizable).await?;
        // A node under a wrong id, or on another cluster's catalog, must not judge by it what this volume holds.
        let layout = replica
            .layout()
            .filter(|layout| layout.volumes.get(&id).is_some_and(|volume| volume.node == replica.status().node));
        let Some(layout) = layout else {
            pacsvault_model::sometimes!("recovery: sweep refused: the catalog does not give the volume to this node");
            let text = format!("the catalog does not assign volume {id} to this node");
            return Err(RequestError::new(Class::Reject, ErrorCode::UnknownVolume, text));
        };
        // Time first: whatever is sealed later is judged by a catalog time at least this late.
        let (time, view) = (replica.catalog_time(), replica.view());
        // Then what is staged, and then the view: a seal that is confirmed meanwhile is in one of the two.
        let staged: BTreeSet<WriteId> = replica.staged().values().map(|staged| staged.record.commit.write_id).collect();
        let judging = move || {
            let settled: Vec<ShardId> =
                page.iter().copied().filter(|shard| !staged.contains(&shard.instance)).collect();
            let judged = judge_page(view.as_ref(), &settled, id, &Ground { read, time, layout: &layout });
            judged.map(|judged| (page, judged))
        };
        let judged = blocking(self.env.as_ref(), judging).await;
        let stopping = || RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down");
        let catalog = |error: Error| RequestError::new(Class::Bug, ErrorCode::CatalogReadFailed, error.to_string());
        let (page, Judged { by_authority, mut copies, kept }) = judged.ok_or_else(stopping)?.map_err(catalog)?;
        let ripe = stale.judged(&page, &copies.keys().copied().collect::<BTreeSet<_>>(), time);
        for (shard, named) in ripe.iter().filter_map(|shard| kept.get_key_value(shard)).collect::<Vec<_>>() {
            if !self.is_proven(*shard, *named).await {
                copies.remove(shard);
            }
        }
        let mut swept = 0;
        for (authority, shards) in by_authority {
            swept += own.volume.delete(shards, authority).await.map_err(RequestError::from)?;
        }
        for (authority, shards) in grouped(&ripe, &copies) {
            let (doomed, deletion) = stale.doom(&shards, |doomed| own.volume.delete(doomed, authority));
            if !doomed.is_empty() {
                pacsvault_model::sometimes!("recovery: stale copy swept");
            }
            let deleted = deletion.await;
            stale.done(&doomed);
            swept += deleted.map_err(RequestError::from)?;
        }
        counter!("pacsvault_gc_deleted_shards_total", "volume" => id.to_string()).increment(swept);
        Ok(swept)
    }
}

/// How long to wait after a pass that came after `pause` and freed so many shards; `waits` when copies are not ripe yet.
fn next_pause(every: Duration, pause: Duration, freed: u64, waits: bool) -> Duration {
    // An early pass in vain (catalog time stands still, or volumes are at fault) is not repeated early.
    let in_vain = pause < every && freed == 0;
    if waits && !in_vain { every.min(RIPE_AFTER) } else { every }
}

/// What may be deleted of one page.
#[derive(Default)]
struct Judged {
    by_authority: BTreeMap<LogIndex, Vec<ShardId>>,
    /// Stale copies.
    copies: BTreeMap<ShardId, LogIndex>,
    /// Of those whose content must stay: the holder that is named, and the root of the stripe.
    kept: BTreeMap<ShardId, (VolumeId, Digest)>,
}

fn mark_kept(shard: ShardId, on: VolumeId, sealed: Option<&CommittedVersion>) {
    let Some(sealed) = sealed else {
        pacsvault_model::sometimes!("recovery: orphan kept: it may yet be sealed");
        return;
    };
    let stripe = usize::try_from(shard.stripe.0).ok().and_then(|index| sealed.commit.stripes.get(index));
    if stripe.is_some_and(|stripe| stripe.placement.get(usize::from(shard.shard.0)) != Some(&on)) {
        pacsvault_model::sometimes!("recovery: copy kept: its stripe is not whole without it");
    }
}

/// Looks up and judges each shard of a page, which is in order. It blocks.
fn judge_page(view: &dyn View, page: &[ShardId], on: VolumeId, ground: &Ground<'_>) -> Result<Judged, Error> {
    let (mut judged, policy) = (Judged::default(), access::policy(view)?);
    let mut known: Option<(WriteId, Option<CommittedVersion>)> = None;
    for shard in page {
        if known.as_ref().is_none_or(|(instance, _)| *instance != shard.instance) {
            known = Some((shard.instance, objects::by_instance(view, shard.instance)?));
        }
        let sealed = known.as_ref().and_then(|(_, sealed)| sealed.as_ref());
        match judge(*shard, on, sealed, ground) {
            Verdict::Keep => mark_kept(*shard, on, sealed),
            Verdict::Sweep(authority) => {
                if sealed.is_some() {
                    pacsvault_model::sometimes!("recovery: shard of a deleted instance swept");
                } else {
                    pacsvault_model::sometimes!("recovery: orphan of an attempt that was never sealed swept");
                }
                judged.by_authority.entry(authority).or_default().push(*shard);
            }
            Verdict::Stale(authority) => {
                judged.copies.insert(*shard, authority);
                if let Some(CommittedVersion { commit: seal, .. }) = sealed
                    && retention::kept(view, &policy, &Extent::of(&seal.key))?.is_some()
                {
                    let stripe = &seal.stripes[shard.stripe.0 as usize];
                    judged.kept.insert(*shard, (stripe.placement[usize::from(shard.shard.0)], stripe.shard_root));
                }
            }
        }
    }
    Ok(judged)
}

fn grouped(ripe: &[ShardId], copies: &BTreeMap<ShardId, LogIndex>) -> BTreeMap<LogIndex, Vec<ShardId>> {
    let mut groups: BTreeMap<LogIndex, Vec<ShardId>> = BTreeMap::new();
    for shard in ripe {
        if let Some(authority) = copies.get(shard) {
            groups.entry(*authority).or_default().push(*shard);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{
        ids::{ClusterId, Incarnation, LayoutVersion, NodeId, ShardIndex, StripeIndex},
        layout::{Node, Roles},
    };

    use super::*;

    const ON: VolumeId = VolumeId([1; 16]);

    fn unsealed(attempt: WriteId, time: u64) -> Verdict {
        unsealed_beside(attempt, time, NodeState::Up)
    }

    fn unsealed_beside(attempt: WriteId, time: u64, state: NodeState) -> Verdict {
        let node = Node {
            id: NodeId(2),
            name: "b1".parse().expect("a name"),
            site: "b".parse().expect("a name"),
            address: "b1:7400".to_owned(),
            roles: Roles { storage: true, voter: true },
            state,
            incarnation: Incarnation([2; 16]),
            version: 1,
            draining: false,
        };
        let layout = Layout {
            cluster: ClusterId([0; 16]),
            version: LayoutVersion(1),
            format: 1,
            nodes: BTreeMap::from([(node.id, node)]),
            volumes: BTreeMap::new(),
            profiles: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
        };
        let shard = ShardId { instance: attempt, stripe: StripeIndex(0), shard: ShardIndex(0) };
        let ground = Ground { read: LogIndex(9), time: WallMillis(time), layout: &layout };
        judge(shard, ON, None, &ground)
    }

    #[test]
    fn an_attempt_is_kept_while_it_could_still_be_sealed() {
        let attempt = WriteId::new(WallMillis(1_000_000), 7);
        let edge = 1_000_000 + WRITE_WINDOW_MILLIS;
        assert_eq!(unsealed(attempt, edge), Verdict::Keep);
        assert_eq!(unsealed(attempt, edge + 1), Verdict::Sweep(LogIndex(9)));
        // Whoever is away may know that it was sealed.
        assert_eq!(unsealed_beside(attempt, edge + 1, NodeState::Suspect), Verdict::Keep);
        assert_eq!(unsealed_beside(attempt, edge + 1, NodeState::Removed), Verdict::Sweep(LogIndex(9)));
    }

    #[test]
    fn stale_copies_are_looked_at_again_as_soon_as_they_can_go_and_not_for_ever() {
        let day = Duration::from_secs(86_400);
        assert_eq!(next_pause(day, day, 7, false), day);
        assert_eq!(next_pause(day, day, 0, true), RIPE_AFTER, "found");
        assert_eq!(next_pause(day, RIPE_AFTER, 9, true), RIPE_AFTER, "freed, and others were found");
        assert_eq!(next_pause(day, RIPE_AFTER, 0, true), day, "in vain");
        let second = Duration::from_secs(1);
        assert_eq!(next_pause(second, second, 0, true), second, "never later than asked for");
    }

    #[test]
    fn an_attempt_from_the_future_is_never_swept_by_a_slow_catalog_clock() {
        assert_eq!(unsealed(WriteId::new(WallMillis(u64::MAX >> 17), 7), 1), Verdict::Keep);
    }
}
