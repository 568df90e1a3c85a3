//! Serves the requests that write, read and verify shards on the volumes of this node.
//!
//! **Invariants.** A write ends the sweeper's watch on the shard before it reaches the volume; [`crate::stale`]
//! explains why. A volume that fails a write is fenced. A shard that cannot be read is marked as suspect. Client
//! requests make background work yield, and repair requests do not.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    ids::{NodeName, VolumeId},
    limits::LIST_ROWS_MAX,
    shard::ShardId,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, GetShard, PutShard, Reply, RequestError, ShardProof},
};
use pacsvault_repair::maintenance::damage::proof;
use pacsvault_volume::{Error, Purpose, Volume};

use crate::{slots::RepairSlot, stale::StaleCopies, volumes::LocalVolumes};

/// Serves shard requests.
pub(crate) struct ShardService {
    name: NodeName,
    env: SharedEnv,
    volumes: Arc<LocalVolumes>,
    stale: Arc<StaleCopies>,
    repair: Arc<RepairSlot>,
}

impl ShardService {
    pub(crate) fn new(
        name: NodeName,
        env: SharedEnv,
        volumes: Arc<LocalVolumes>,
        stale: Arc<StaleCopies>,
        repair: Arc<RepairSlot>,
    ) -> Self {
        Self { name, env, volumes, stale, repair }
    }

    pub(crate) async fn put_shard(&self, put: PutShard) -> Result<Reply, RequestError> {
        let id = put.volume;
        let purpose = if put.repair { Purpose::Repair } else { Purpose::Client };
        if let Some(reason) = self.volumes.distrusted(id) {
            return Err(Error::Poisoned { volume: id, reason: reason.into() }.into());
        }
        let (shard, began) = (put.header.id, self.env.now().0);
        if self.stale.get(&id).is_some_and(|stale| !stale.touch(shard)) {
            pacsvault_model::sometimes!("recovery: write refused while an old copy is being deleted");
            let text = format!("a stale copy of shard {shard} is being deleted from volume {id}; retry shortly");
            return Err(RequestError::new(Class::Retry, ErrorCode::VolumeBusy, text));
        }
        let by_repair = put.repair;
        if !by_repair {
            self.record_client_request();
        }
        match self.volume(id)?.put(put.header, put.data, purpose).await {
            Ok(durable) => {
                if !by_repair {
                    self.record_client_latency(began);
                }
                Ok(Reply::PutShard(durable))
            }
            Err(error) => {
                if matches!(error, Error::Write { .. } | Error::Poisoned { .. }) {
                    self.volumes.fence(id, &error.to_string());
                }
                Err(error.into())
            }
        }
    }

    pub(crate) async fn get_shard(&self, get: GetShard) -> Result<Reply, RequestError> {
        let began = self.env.now().0;
        if !get.background {
            self.record_client_request();
        }
        let purpose = if get.background { Purpose::Repair } else { Purpose::Client };
        let read = self.volume(get.volume)?.get(get.id, get.offset_bytes, get.len_bytes, purpose).await;
        // What repair waits for says nothing of clients. Nodes read for clients, too: whoever calls, the request tells.
        if read.is_ok() && !get.background {
            self.record_client_latency(began);
        }
        if let Err(Error::Corrupt { .. } | Error::Read { .. } | Error::NotFound { .. }) = &read {
            self.suspect(get.volume, get.id);
        }
        read.map(|shard| Reply::GetShard(Box::new(shard))).map_err(RequestError::from)
    }

    /// Proves shards from the disk, one after the other.
    pub(crate) async fn verify_shards(
        &self,
        id: VolumeId,
        shards: Vec<ShardId>,
    ) -> Result<Vec<ShardProof>, RequestError> {
        if shards.len() > LIST_ROWS_MAX {
            let text = format!("cannot verify {} shards in one request: the limit is {LIST_ROWS_MAX}", shards.len());
            return Err(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text));
        }
        let volume = self.volume(id)?;
        let mut proofs = Vec::with_capacity(shards.len());
        for shard in shards {
            let proof = proof(volume, shard).await.map_err(RequestError::from)?;
            if !matches!(proof, ShardProof::Sound(_)) {
                self.suspect(id, shard);
            }
            proofs.push(proof);
        }
        Ok(proofs)
    }

    /// A shard could not be read, or is not there: whether that is wrong is looked into beside.
    fn suspect(&self, volume: VolumeId, shard: ShardId) {
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.suspect(volume, shard);
        }
    }

    fn volume(&self, id: VolumeId) -> Result<&Arc<Volume>, RequestError> {
        self.volumes.get(id).map(|own| &own.volume).ok_or_else(|| {
            let text = format!("volume {id} is not on node {}; refresh the cluster layout", self.name);
            RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, text)
        })
    }

    /// A client's request for a shard begins: scrubbing and compaction yield for a while.
    fn record_client_request(&self) {
        if let Some(maintenance) = self.repair.maintenance() {
            maintenance.record_client_request();
        }
    }

    /// A client's request for a shard began then and is done: repair yields when that takes longer than usual.
    fn record_client_latency(&self, began: Duration) {
        if let Some(healer) = self.repair.healer() {
            healer.worker().foreground(self.env.now().0.saturating_sub(began));
        }
    }
}
