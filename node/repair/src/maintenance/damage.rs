//! Verifies suspect shards on this node's volumes and reports damage through the Raft log.
//!
//! Any component that finds a shard unreadable or missing marks it as suspect. A linearizable catalog read then
//! confirms that the shard is live and is recorded as durable on this volume. The shard is verified from the device
//! once more, and is reported if that verification also fails.
//!
//! **Invariants.** Only shards that the catalog records on this volume are reported, each once until it is repaired.
//! A report can be redundant or late, in which case repair writes an intact shard again and the volume acknowledges
//! it immediately. A report never claims more redundancy than exists. If a suspect is dropped, the next read,
//! reconciliation or scrub finds it again.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use metrics::counter;
use pacsvault_catalog::objects;
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Command, CommittedVersion, Outcome, View},
    ids::VolumeId,
    shard::ShardId,
};
use pacsvault_ports::{
    crash,
    env::{SharedEnv, blocking},
    peer::{Class, ErrorCode, Freshness, RequestError, ShardProof},
};
use pacsvault_volume::{Error, Volume};
use tokio::sync::Notify;

use super::volumes::{ManagedVolumes, Standing};
use crate::catalog_reader::{stopping, unreadable};

/// Most shards in one report: the log allows 1 000.
pub(crate) const REPORT_MAX: usize = 500;
/// Most suspicions kept: 64 bytes each.
const SUSPECTS_MAX: usize = 100_000;
/// Pause after a report that could not be made.
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// Proves one shard from the device.
///
/// # Errors
/// The volume cannot be asked now: it says nothing about the shard.
pub async fn proof(volume: &Volume, id: ShardId) -> Result<ShardProof, Error> {
    match volume.verify(id).await {
        Ok(verified) => Ok(ShardProof::Sound(verified.root)),
        Err(Error::NotFound { .. }) => Ok(ShardProof::Missing(volume.store().epoch())),
        Err(error @ (Error::Corrupt { .. } | Error::Read { .. })) => {
            Ok(ShardProof::Damaged(RequestError::from(error).message))
        }
        Err(error) => Err(error),
    }
}

/// Whether the catalog counts the shard on that volume.
pub(crate) fn counts_on(sealed: &CommittedVersion, volume: VolumeId, id: ShardId) -> bool {
    let stripe = usize::try_from(id.stripe.0).ok().and_then(|index| sealed.commit.stripes.get(index));
    sealed.deleted.is_none()
        && stripe.is_some_and(|stripe| {
            let here = stripe.placement.get(usize::from(id.shard.0)) == Some(&volume);
            here && stripe.persisted & (1 << id.shard.0) != 0
        })
}

/// Whether a sound shard is the one that the catalog knows.
pub(crate) fn belongs(sealed: &CommittedVersion, id: ShardId, proof: &ShardProof) -> bool {
    let stripe = usize::try_from(id.stripe.0).ok().and_then(|index| sealed.commit.stripes.get(index));
    match (stripe, proof) {
        (Some(stripe), ShardProof::Sound(root)) => stripe.shard_root == *root,
        (None, ShardProof::Sound(_)) => true,
        (_, ShardProof::Missing(_) | ShardProof::Damaged(_)) => false,
    }
}

/// Verifies suspect shards and reports the damaged ones to the catalog.
pub(crate) struct DamageReporter {
    env: SharedEnv,
    replica: Arc<dyn Replica>,
    volumes: Arc<ManagedVolumes>,
    /// Shards that may be damaged or missing.
    suspects: Mutex<BTreeSet<(VolumeId, ShardId)>>,
    /// Signaled when a suspect is added.
    suspected: Notify,
}

impl DamageReporter {
    pub(crate) fn new(env: SharedEnv, replica: Arc<dyn Replica>, volumes: Arc<ManagedVolumes>) -> Self {
        Self { suspects: Mutex::default(), suspected: Notify::new(), env, replica, volumes }
    }

    fn suspects(&self) -> MutexGuard<'_, BTreeSet<(VolumeId, ShardId)>> {
        self.suspects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A shard of this node's volume could not be read or was not found: looked into soon.
    pub(crate) fn suspect(&self, volume: VolumeId, shard: ShardId) {
        let mut suspects = self.suspects();
        if self.volumes.get(volume).is_some() && suspects.len() < SUSPECTS_MAX {
            suspects.insert((volume, shard));
            self.suspected.notify_one();
        }
    }

    /// Looks into suspicions for ever.
    pub(crate) async fn run(self: Arc<Self>) {
        // Told from 0 on: the first damages must show as an increase.
        for id in self.volumes.ids() {
            counter!("pacsvault_scrub_corrupt_shards_total", "volume" => id.to_string()).increment(0);
        }
        loop {
            let Some((volume, shards)) = self.next_suspects() else {
                self.suspected.notified().await;
                continue;
            };
            let settled = match self.volumes.standing(volume) {
                Standing::Never => Ok(0),
                Standing::NotYet => Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::UpgradePending,
                    "the volume is not in the cluster layout yet",
                )),
                Standing::Ours => self.look_into(volume, shards.clone()).await,
            };
            if let Err(fault) = settled {
                tracing::debug!(%volume, code = %fault.code, error = %fault, "verification of suspect shards deferred");
                for shard in shards {
                    self.suspect(volume, shard);
                }
                self.env.sleep(RETRY_AFTER).await;
            }
        }
    }

    /// Some suspects of one volume, off the list.
    fn next_suspects(&self) -> Option<(VolumeId, Vec<ShardId>)> {
        let mut suspects = self.suspects();
        let volume = suspects.first()?.0;
        let of_one = suspects.iter().take_while(|(on, _)| *on == volume).take(REPORT_MAX);
        let taken: Vec<ShardId> = of_one.map(|(_, shard)| *shard).collect();
        for shard in &taken {
            suspects.remove(&(volume, *shard));
        }
        Some((volume, taken))
    }

    /// As [`DamageReporter::settle`], for what this replica counts here: readers with old records ask for much that was moved away.
    async fn look_into(&self, volume: VolumeId, shards: Vec<ShardId>) -> Result<u64, RequestError> {
        let view = self.replica.view();
        let look = move || counted(view.as_ref(), volume, &shards);
        let counted = blocking(self.env.as_ref(), look).await.ok_or_else(stopping)??;
        let shards: Vec<ShardId> = counted.into_iter().map(|(shard, _)| shard).collect();
        if shards.is_empty() { Ok(0) } else { self.settle(volume, shards).await }
    }

    /// Looks into suspected shards of a volume that is ours and reports those that are not as the catalog says; how many.
    ///
    /// # Errors
    /// The catalog, the volume or the log could not serve; nothing is lost by asking again.
    pub(crate) async fn settle(&self, volume: VolumeId, shards: Vec<ShardId>) -> Result<u64, RequestError> {
        let Some(kept) = self.volumes.get(volume) else { return Ok(0) };
        self.replica.wait(Freshness::Linearizable).await?;
        if self.volumes.standing(volume) != Standing::Ours {
            return Ok(0);
        }
        let view = self.replica.view();
        let look = move || counted(view.as_ref(), volume, &shards);
        let counted = blocking(self.env.as_ref(), look).await.ok_or_else(stopping)??;
        let mut damaged = Vec::new();
        for (shard, sealed) in counted {
            // After the read: what was put here or moved away meanwhile is judged by what is there now.
            let proof = proof(&kept.volume, shard).await.map_err(RequestError::from)?;
            if !belongs(&sealed, shard, &proof) {
                tracing::warn!(%volume, %shard, result = ?proof, "shard failed verification and will be repaired");
                damaged.push(shard);
            } else {
                pacsvault_model::sometimes!("recovery: suspected shard found sound");
            }
        }
        for shards in damaged.chunks(REPORT_MAX) {
            self.report(volume, shards.to_vec()).await?;
        }
        let count = damaged.len() as u64;
        kept.age().damaged += count;
        counter!("pacsvault_scrub_corrupt_shards_total", "volume" => volume.to_string()).increment(count);
        Ok(count)
    }

    async fn report(&self, volume: VolumeId, shards: Vec<ShardId>) -> Result<(), RequestError> {
        // CRASH(healing.damage.1): nothing was told; reading, reconciling or scrubbing finds it again.
        crash::point("healing.damage.1");
        let outcomes = self.replica.propose_own(vec![Command::ReportDamage { volume, shards }]).await?;
        // CRASH(healing.damage.2): told or to be told; if it was, the next look finds that the shard counts no more.
        crash::point("healing.damage.2");
        match outcomes.into_iter().next() {
            Some(Outcome::Rejected(why)) => Err(RequestError::new(Class::Retry, ErrorCode::Rejected, why.to_string())),
            Some(_) => Ok(()),
            None => Err(RequestError::new(Class::Bug, ErrorCode::Internal, "the Raft proposal returned no outcome")),
        }
    }
}

/// Those of the shards that the catalog counts on the volume, with their records.
fn counted(
    view: &dyn View,
    volume: VolumeId,
    shards: &[ShardId],
) -> Result<Vec<(ShardId, Arc<CommittedVersion>)>, RequestError> {
    let mut known: Option<Arc<CommittedVersion>> = None;
    let mut counted = Vec::new();
    for shard in shards {
        if known.as_ref().is_none_or(|known| known.commit.write_id != shard.instance) {
            known = objects::by_instance(view, shard.instance).map_err(|error| unreadable(&error))?.map(Arc::new);
        }
        if let Some(sealed) = known.as_ref().filter(|sealed| counts_on(sealed, volume, *shard)) {
            counted.push((*shard, sealed.clone()));
        }
    }
    Ok(counted)
}
