//! Combines concurrent reads of small shards from one volume into one call. The shard of a CT slice
//! costs less to transfer than its call does.
//!
//! # Invariants
//!
//! - A read never waits for a timer. The first one yields to the other tasks once, and then sends the
//!   batch.
//! - A read has the result that it would have alone. If the batch does not return its shard, or if
//!   the first read is canceled, it is sent by itself.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use futures::future::join_all;
use pacsvault_model::ids::{Digest, VolumeId};
use pacsvault_ports::{
    BoxFuture,
    peer::{GetShard, GetShards, Principal, Reply, Request, RequestError, Service},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

type ReadResult = Result<Reply, RequestError>;

/// The reads that have not been sent yet. A batch without reads is closed.
type Batch = Mutex<Vec<(GetShard, oneshot::Sender<ReadResult>)>>;

/// The open batch of each volume of one node.
#[derive(Default)]
pub struct ReadBatcher(Mutex<BTreeMap<VolumeId, Weak<Batch>>>);

impl ReadBatcher {
    /// `send` makes one call.
    pub async fn read(
        &self,
        get: GetShard,
        send: impl Fn(Request) -> BoxFuture<'static, ReadResult>,
    ) -> ReadResult {
        if !get.background && !get.relay && get.len_bytes <= GetShards::BYTES_MAX / 2 {
            let (sender, receiver) = oneshot::channel();
            if let Some(batch) = self.join(get.clone(), sender) {
                tokio::task::yield_now().await;
                let reads = std::mem::take(&mut *batch.lock());
                if reads.len() > 1 {
                    send_batch(reads, &send).await;
                }
            }
            if let Ok(result) = receiver.await {
                return result;
            }
        }
        send(Request::GetShard(get)).await
    }

    /// Adds a read to the open batch, or else returns a new batch that the caller must send.
    fn join(&self, get: GetShard, sender: oneshot::Sender<ReadResult>) -> Option<Arc<Batch>> {
        let mut batches = self.0.lock();
        let slot = batches.entry(get.volume).or_default();
        if let Some(batch) = slot.upgrade()
            && let mut reads = batch.lock()
            && !reads.is_empty()
            && GetShards::fits(reads.iter().map(|(get, _)| get).chain([&get]))
        {
            reads.push((get, sender));
            return None;
        }
        let batch = Arc::new(Mutex::new(vec![(get, sender)]));
        *slot = Arc::downgrade(&batch);
        Some(batch)
    }
}

async fn send_batch(
    reads: Vec<(GetShard, oneshot::Sender<ReadResult>)>,
    send: &impl Fn(Request) -> BoxFuture<'static, ReadResult>,
) {
    let (gets, senders): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
    // A receiver is gone if its read was canceled.
    match send(Request::GetShards(GetShards(gets))).await {
        Ok(Reply::GetShards(shards)) => {
            for (sender, shard) in senders.into_iter().zip(shards) {
                if let Some(shard) = shard {
                    let _ = sender.send(Ok(Reply::GetShard(Box::new(shard))));
                }
            }
        }
        Ok(_) => {}
        Err(error) => {
            for sender in senders {
                let _ = sender.send(Err(error.clone()));
            }
        }
    }
}

/// Serves a batch. `service` authorizes each read as if it had been sent alone.
pub fn serve(
    service: &dyn Service,
    caller: &Principal,
    key: Digest,
    batch: GetShards,
) -> BoxFuture<'static, ReadResult> {
    let read = |get| service.handle_remote(caller.clone(), Some(key), Request::GetShard(get));
    let reads = join_all(batch.0.into_iter().map(read));
    Box::pin(async move {
        let shards = reads.await.into_iter().map(|result| match result {
            Ok(Reply::GetShard(shard)) => Some(*shard),
            _ => None,
        });
        Ok(Reply::GetShards(shards.collect()))
    })
}
