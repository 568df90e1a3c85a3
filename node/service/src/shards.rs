//! Serves the requests that write, read and verify shards on the volumes of this node.
//!
//! # Invariants
//!
//! - A write ends the garbage collector's watch on the shard before it reaches the volume.
//!   [`crate::stale`] explains why.
//! - A stale copy that is about to be deleted is never confirmed. Two nodes that verify each other's
//!   copy therefore cannot both delete theirs.
//! - A shard that cannot be read is marked as suspect.
//! - Client requests make background work yield, and background requests do not.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    ids::{NodeName, VolumeId},
    limits::LIST_ROWS_MAX,
    shard::{ANY_VOLUME, ShardId},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{
        Class, ErrorCode, GetShard, PutShard, Reply, RequestError, ShardData, ShardVerification,
    },
};
use pacsvault_repair::maintenance::damage::verify_shard;
use pacsvault_volume::{Error, Purpose, ShardVolume};

use crate::{slots::RepairSlot, volumes::LocalVolumes};

/// Serves shard requests.
pub(crate) struct ShardService {
    name: NodeName,
    pub(crate) env: SharedEnv,
    volumes: Arc<LocalVolumes>,
    repair: Arc<RepairSlot>,
}

impl ShardService {
    pub(crate) fn new(
        name: NodeName,
        env: SharedEnv,
        volumes: Arc<LocalVolumes>,
        repair: Arc<RepairSlot>,
    ) -> Self {
        Self {
            name,
            env,
            volumes,
            repair,
        }
    }

    pub(crate) async fn put_shard(&self, put: PutShard) -> Result<Reply, RequestError> {
        let volume_id = put.volume;
        let purpose = if put.repair {
            Purpose::Repair
        } else {
            Purpose::Client
        };
        let shard = put.header.id;
        let started_at = self.env.now().0;
        if self
            .volumes
            .stale_tracker(volume_id)
            .is_some_and(|tracker| !tracker.admit_write(shard))
        {
            pacsvault_model::sometimes!(
                "recovery: write rejected while a stale copy is being deleted"
            );
            let text = format!(
                "a stale copy of shard {shard} is being deleted from volume {volume_id}; retry \
                 shortly"
            );
            return Err(RequestError::new(Class::Retry, ErrorCode::VolumeBusy, text));
        }
        let is_background = put.background;
        let size_bytes = put.data.len();
        if !is_background {
            self.record_client_request();
        }
        let volume = self.volume(volume_id)?;
        let durable = volume.put(put.header, put.data, purpose).await?;
        if !is_background {
            self.record_client_latency(started_at, size_bytes);
        }
        Ok(Reply::PutShard(durable))
    }

    pub(crate) async fn get_shard(
        &self,
        mut get: GetShard,
    ) -> Result<Box<ShardData>, RequestError> {
        if get.volume == ANY_VOLUME {
            get.volume = self.find(get.id)?;
        }
        let started_at = self.env.now().0;
        if !get.background {
            self.record_client_request();
        }
        let purpose = if get.background {
            Purpose::Repair
        } else {
            Purpose::Client
        };
        let result = self
            .volume(get.volume)?
            .get(get.id, get.offset_bytes, get.len_bytes, purpose)
            .await;
        // Background reads are excluded from client latency. Nodes also read on behalf of clients,
        // so the request's `background` flag, not the caller's identity, marks a background read.
        if let Ok(shard) = &result
            && !get.background
        {
            self.record_client_latency(started_at, shard.data.len());
        }
        if let Err(Error::Corrupt { .. } | Error::Read { .. } | Error::NotFound { .. }) = &result {
            self.mark_suspect(get.volume, get.id);
        }
        result
            .map(|shard| Box::new(shard.trimmed(get.offset_bytes, get.len_bytes)))
            .map_err(RequestError::from)
    }

    pub(crate) async fn check_shard(&self, range: GetShard) -> Result<(), RequestError> {
        let volume = self.volume(range.volume)?;
        let result = volume
            .check(range.id, range.offset_bytes, range.len_bytes)
            .await;
        if let Err(Error::Corrupt { .. } | Error::Read { .. } | Error::NotFound { .. }) = &result {
            self.mark_suspect(range.volume, range.id);
        }
        Ok(result?)
    }

    /// Reads and verifies `shards` sequentially, and returns one result for each.
    pub(crate) async fn verify_shards(
        &self,
        volume_id: VolumeId,
        shards: Vec<ShardId>,
    ) -> Result<Vec<ShardVerification>, RequestError> {
        if shards.len() > LIST_ROWS_MAX {
            let text = format!(
                "cannot verify {} shards in one request: the limit is {LIST_ROWS_MAX}",
                shards.len()
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                text,
            ));
        }
        let volume = self.volume(volume_id)?;
        let mut results = Vec::with_capacity(shards.len());
        let tracker = self.volumes.stale_tracker(volume_id).unwrap_or_default();
        let mut has_new_epoch = false;
        for shard in shards {
            if tracker.is_condemned(shard) {
                results.push(ShardVerification::Missing(volume.epoch()));
                continue;
            }
            // Recovery asks for every possible member of an open pack, and one new epoch covers them all.
            let result = if has_new_epoch && !volume.contains(shard) {
                ShardVerification::Missing(volume.epoch())
            } else {
                verify_shard(volume.as_ref(), shard)
                    .await
                    .map_err(RequestError::from)?
            };
            has_new_epoch |= matches!(result, ShardVerification::Missing(_));
            if !matches!(result, ShardVerification::Valid(_)) {
                self.mark_suspect(volume_id, shard);
            }
            results.push(result);
        }
        Ok(results)
    }

    /// Reports an unreadable or missing shard to maintenance, which checks in the background
    /// whether it is actually damaged.
    fn mark_suspect(&self, volume: VolumeId, shard: ShardId) {
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.mark_suspect(volume, shard);
        }
    }

    /// Returns a volume that has `shard`, preferring one that has not failed.
    fn find(&self, shard: ShardId) -> Result<VolumeId, RequestError> {
        let volumes = self.volumes.all().into_values().map(|local| local.volume);
        let found = volumes
            .filter(|volume| volume.contains(shard))
            .min_by_key(|volume| volume.has_failed());
        found.map(|volume| volume.id()).ok_or_else(|| {
            let text = format!("shard {shard} is not on node {}", self.name);
            RequestError::new(Class::NotFound, ErrorCode::ShardNotFound, text)
        })
    }

    pub(crate) fn volume(&self, volume_id: VolumeId) -> Result<Arc<dyn ShardVolume>, RequestError> {
        self.volumes
            .get(volume_id)
            .map(|local| local.volume)
            .ok_or_else(|| {
                let text = format!(
                    "volume {volume_id} is not on node {}; refresh the cluster layout",
                    self.name
                );
                RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, text)
            })
    }

    /// Records the start of a client request, which makes scrubbing and compaction yield.
    fn record_client_request(&self) {
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.record_client_request();
        }
    }

    /// Records a completed client request, from which rewriting derives its pace.
    fn record_client_latency(&self, started_at: Duration, size_bytes: usize) {
        let latency = self.env.now().0.saturating_sub(started_at);
        if let Some(rewriter) = self.repair.rewriter() {
            rewriter.record_client_request(latency, size_bytes as u64);
        }
    }
}
