//! Fetches a range of a stripe in the background, and parks it until its readers consume it.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_model::{catalog::CommittedVersion, ids::StripeIndex};
use pacsvault_ports::trace_context::TraceContext;

use crate::{
    cluster::{Cluster, shutdown_error},
    fetch::{FetchError, StripeRead, Verification, fetch_stripe_range, shard_columns},
    memory::{ParkedHandle, ReadBuffer, ReadReservation, to_usize},
};

type FetchResult = Result<ParkedHandle<ReadBuffer>, FetchError>;

/// A range of a stripe that is fetched as a unit.
pub struct StripePart {
    committed: Arc<CommittedVersion>,
    stripe: StripeIndex,
    /// The byte range within the stored stripe.
    pub range: Range<u64>,
    verification: Verification,
    /// The number of bytes that are fetched from all shards together.
    fetched_bytes: u64,
}

/// The range of a started part that is meant for one reader. Dropping it releases the data.
pub struct PartFetch {
    pub stripe: StripeIndex,
    /// The byte range within the stored stripe.
    pub range: Range<u64>,
    /// Whether the fetch includes more than `range`, and can therefore fail for unrelated damage.
    pub is_shared: bool,
    receiver: oneshot::Receiver<FetchResult>,
    /// The result, if it was received before the reader needed it.
    received: Option<FetchResult>,
}

impl StripePart {
    /// Describes a fetch of the non-empty `range` of a stored stripe.
    pub fn new(
        committed: Arc<CommittedVersion>,
        stripe: StripeIndex,
        range: Range<u64>,
        verification: Verification,
    ) -> Self {
        let columns = shard_columns(&committed.commit, stripe, &range, verification);
        Self {
            fetched_bytes: (columns.end - columns.start) * committed.commit.code.data() as u64,
            committed,
            stripe,
            range,
            verification,
        }
    }

    /// Returns the memory needed to fetch the part and to reconstruct its missing shards.
    pub fn memory_bytes(&self) -> u64 {
        // Deinterleaving copies the part.
        2 * self.fetched_bytes + 1024
    }

    /// Starts the fetch, and returns a handle for each of `ranges`. The ranges must be within the
    /// part, and can overlap.
    pub fn start(
        self,
        cluster: &Arc<Cluster>,
        reservation: ReadReservation,
        ranges: impl Iterator<Item = Range<u64>>,
    ) -> Vec<PartFetch> {
        let mut readers = Vec::new();
        let mut fetches = Vec::new();
        for range in ranges {
            let (sender, receiver) = oneshot::channel();
            readers.push((range.clone(), sender));
            fetches.push(PartFetch {
                stripe: self.stripe,
                is_shared: range != self.range,
                range,
                receiver,
                received: None,
            });
        }
        let task = self.fetch(cluster.clone(), reservation, readers);
        cluster
            .env
            .spawn(Box::pin(TraceContext::current().attach(task)));
        fetches
    }

    async fn fetch(
        self,
        cluster: Arc<Cluster>,
        reservation: ReadReservation,
        readers: Vec<(Range<u64>, oneshot::Sender<FetchResult>)>,
    ) {
        let (mut reservation, working_memory) = reservation.split_at(self.fetched_bytes);
        let request = StripeRead {
            committed: &self.committed,
            stripe: self.stripe,
            range: self.range.clone(),
            verification: self.verification,
            working_memory: Arc::new(working_memory),
        };
        let result = fetch_stripe_range(&cluster, &request).await;
        let total_bytes: u64 = readers
            .iter()
            .map(|(range, _)| range.end - range.start)
            .sum();
        for (range, sender) in readers {
            // The readers share the buffers, so each accounts for its proportion of them.
            let own_bytes = self.fetched_bytes * (range.end - range.start) / total_bytes;
            let (own_reservation, rest) = reservation.split_at(own_bytes);
            reservation = rest;
            let parked = result.as_ref().map_err(FetchError::clone).map(|pieces| {
                let buffer = ReadBuffer {
                    pieces: slice_pieces(pieces, self.range.start, &range),

                    reservation: own_reservation,
                    fetched_at: cluster.env.now(),
                };
                buffer.park(&cluster.memory)
            });
            // The receiver is gone if the download was dropped or restarted.
            let _ = sender.send(parked);
        }
    }
}

impl PartFetch {
    /// Returns whether the fetch has already ended with an error.
    pub fn has_failed(&mut self) -> bool {
        if self.received.is_none() {
            self.received = self.receiver.try_recv().ok().flatten();
        }
        matches!(self.received, Some(Err(_)))
    }

    /// Waits for the data, which is returned only once. This method is cancellation safe.
    pub async fn wait(&mut self) -> FetchResult {
        match self.received.take() {
            Some(result) => result,
            None => (&mut self.receiver).await.map_err(|_| shutdown_error())?,
        }
    }
}

/// Returns `range` of a stripe from consecutive `pieces` that start at `offset`, without copying.
fn slice_pieces(pieces: &[Bytes], mut offset: u64, range: &Range<u64>) -> VecDeque<Bytes> {
    let mut slices = VecDeque::new();
    for piece in pieces {
        let from = to_usize(range.start.saturating_sub(offset));
        let to = to_usize(range.end.saturating_sub(offset)).min(piece.len());
        if from < to {
            slices.push_back(piece.slice(from..to));
        }
        offset += piece.len() as u64;
    }
    slices
}
