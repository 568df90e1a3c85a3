//! Streams the content of one version to a reader, prefetching stripes.
//!
//! Decryption authenticates the data, so shards are not hashed at first. If a frame fails
//! authentication, the remaining range is fetched again with digest verification. That identifies
//! the corrupt shard, which is then reconstructed from the others.
//!
//! Data is fetched in *parts*, each of which is a range of one stripe, and is returned to the
//! reader in smaller *pieces*. Fetched data is parked (see the `memory` module) until the reader
//! consumes it. If the reader leaves it for longer than [`READ_EVICTION_DELAY`], other transfers
//! may reclaim the memory, and the reader keeps only its current piece. When the reader resumes,
//! the data is fetched again in smaller parts, sized to the amount that the reader consumed before
//! its memory was reclaimed. A slow connection therefore uses little memory and soon stops causing
//! repeated fetches.
//!
//! Repair, drains and re-encoding can move shards during a read. If a stripe is unreadable, and
//! either a volume lacks a recorded shard or the layout has changed, the record is looked up again.
//! The download then resumes at the same byte, from the new locations or from another encoding with
//! the same version, content ID and size. That encoding may differ in compression.
//!
//! A compressed stripe is always fetched from its beginning, and is decompressed one block at a
//! time as the reader consumes it.
//!
//! # Invariants
//!
//! - At most one window of parts (see [`crate::latency`]) is fetched ahead of the part being read.
//! - Memory is reserved from before data is requested until the reader has consumed it. A download
//!   waits for memory only while it has none reserved.
//! - Every decrypted byte was authenticated with the content's key for its position. Modified,
//!   reordered or truncated data causes an error.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_keys::{ContentKey, Error};
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    ids::{LayoutVersion, StripeIndex},
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, Freshness, RequestError},
    trace_context::{TraceContext, current_actor},
};

use crate::{
    cluster::{Cluster, RECORD_REFRESHES_MAX},
    decrypt::{Decryptor, frame_range},
    fetch::{FetchError, ShardSpan, StripeRead, Verification, fetch_stripe_range},
    memory::{PIECE_BYTES_MAX, ParkedHandle, READ_EVICTION_DELAY, ReadBuffer, ReadReservation},
    operations::Operation,
    read_share::ReadShare,
};

/// The smallest part that is fetched for a slow reader: one piece.
const PART_BYTES_MIN: u64 = PIECE_BYTES_MAX as u64;

type FetchResult = Result<ParkedHandle<ReadBuffer>, FetchError>;

/// A read in progress.
pub struct Download {
    cluster: Arc<Cluster>,
    committed: Arc<CommittedVersion>,
    /// The layout version at the time that `committed` was looked up.
    layout_version: Option<LayoutVersion>,
    record_refreshes: u32,
    /// The freshness with which `committed` was looked up.
    pub(crate) freshness: Freshness,
    /// Decrypts the fetched data. If this is `None`, the stored bytes are returned unchanged and
    /// `range` refers to them.
    decryptor: Option<Decryptor>,
    verification: Verification,
    range: Range<u64>,
    /// The offset of the next byte to return.
    position: u64,
    /// The stripe ranges that have not been requested yet.
    pending: VecDeque<(StripeIndex, Range<u64>)>,
    /// The parts that have been requested, in content order.
    prefetched: VecDeque<oneshot::Receiver<FetchResult>>,
    /// The part being read, and the value of `position` when reading it started.
    current: Option<(ParkedHandle<ReadBuffer>, u64)>,
    /// The maximum size of a part. It shrinks for a slow reader.
    part_bytes_max: u64,
    share: Option<ReadShare>,
}

impl Download {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        committed: CommittedVersion,
        key: ContentKey,
        offset_bytes: u64,
        len_bytes: Option<u64>,
    ) -> Result<Self, RequestError> {
        let size = committed.commit.size_bytes;
        if offset_bytes > size {
            let message = format!(
                "invalid range: it starts at byte {offset_bytes}, but {} is {size} bytes long",
                committed.commit.key
            );
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidRange,
                message,
            ));
        }
        // Decryption authenticates each stripe, but not the object size in the record. Check that
        // the stripes add up to it.
        if !committed.commit.has_consistent_size() {
            return Err(Error::DecryptionFailed.into());
        }
        let end = len_bytes.map_or(size, |len| size.min(offset_bytes.saturating_add(len)));
        Ok(Self::with_range(
            cluster,
            Arc::new(committed),
            Some(Decryptor::new(key)),
            offset_bytes..end,
        ))
    }

    /// Creates a download of all stored bytes without decrypting them. No key is needed.
    pub(crate) fn ciphertext(cluster: Arc<Cluster>, committed: Arc<CommittedVersion>) -> Self {
        let end = committed
            .commit
            .stripes
            .iter()
            .map(|stripe| stripe.stripe_bytes)
            .sum();
        Self::with_range(cluster, committed, None, 0..end)
    }

    fn with_range(
        cluster: Arc<Cluster>,
        committed: Arc<CommittedVersion>,
        decryptor: Option<Decryptor>,
        range: Range<u64>,
    ) -> Self {
        let mut download = Self {
            layout_version: cluster.layout_version(),
            pending: VecDeque::new(),
            share: current_actor().and_then(|actor| cluster.memory.read_shares.of(&actor)),
            cluster,
            committed,
            record_refreshes: 0,
            freshness: Freshness::Linearizable,
            verification: if decryptor.is_some() {
                Verification::Deferred
            } else {
                Verification::Digest
            },
            decryptor,
            position: range.start,
            range,
            prefetched: VecDeque::new(),
            current: None,
            part_bytes_max: u64::MAX,
        };
        download.restart();
        download
    }

    /// Disables record refreshes, so that the download reads exactly the shards in its record or
    /// fails.
    pub(crate) fn without_record_refresh(self) -> Self {
        Self {
            record_refreshes: RECORD_REFRESHES_MAX,
            ..self
        }
    }

    /// Returns the version being read.
    pub fn committed(&self) -> &CommittedVersion {
        &self.committed
    }

    /// Returns the byte range of the content that this download covers.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the next piece of content, or `None` at the end. An error ends the download.
    pub async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        let step = self.cluster.operations.begin(Operation::Read);
        let piece = self.next_piece().await;
        if piece.is_some() && self.position == self.range.end {
            step.complete(piece.transpose()).transpose()
        } else {
            step.end(piece.transpose()).transpose()
        }
    }

    async fn next_piece(&mut self) -> Option<Result<Bytes, RequestError>> {
        loop {
            match self.take_content() {
                Ok(Some(piece)) => {
                    self.position += piece.len() as u64;
                    return Some(Ok(piece));
                }
                Ok(None) => {}
                Err(_) if self.verification == Verification::Deferred => {
                    self.verification = Verification::Digest;
                    self.current = None;
                    self.restart();
                }
                Err(decrypt_error) => {
                    let error = RequestError::from(decrypt_error);
                    let message = format!("cannot read {}: {error}", self.committed.commit.key);
                    return Some(Err(self.fail(RequestError { message, ..error })));
                }
            }
            if self.prefetched.is_empty()
                && let Some(part) = self.next_part()
            {
                let reservation = self.cluster.memory.reserve_shared_read(
                    self.cluster.env.as_ref(),
                    self.share.as_ref(),
                    self.memory_bytes(&part),
                );
                match reservation.await {
                    Ok(reservation) => self.start_fetch(part, reservation),
                    Err(error) => return Some(Err(self.fail(error))),
                }
            }
            self.prefetch();
            let prefetch = self.prefetched.front_mut()?;
            let prefetch = prefetch.await;
            self.prefetched.pop_front();
            match prefetch {
                Ok(Ok(content)) => self.current = Some((content, self.position)),
                Ok(Err(fetch_error)) => {
                    if let Err(error) = self.refresh_record(fetch_error).await {
                        return Some(Err(self.fail(error)));
                    }
                }
                Err(_) => {
                    let error = RequestError::new(
                        Class::Retry,
                        ErrorCode::ShuttingDown,
                        "this process is shutting down; retry through another node or gateway",
                    );
                    return Some(Err(self.fail(error)));
                }
            }
        }
    }

    /// Reads the remaining content into one buffer. Use this only for content that fits in memory.
    pub async fn bytes(mut self) -> Result<Bytes, RequestError> {
        let mut pieces = Vec::new();
        while let Some(piece) = self.next().await {
            pieces.push(piece?);
        }
        if pieces.len() == 1 {
            Ok(pieces.swap_remove(0))
        } else {
            Ok(pieces.concat().into())
        }
    }

    /// Returns the next piece of the current part, or `None` if the part is exhausted or its memory
    /// was reclaimed.
    fn take_piece(&mut self) -> Option<Bytes> {
        let (content, start_position) = self.current.take()?;
        let consumed_bytes = self.position - start_position;
        let Some(mut content) = content.unpark() else {
            self.part_bytes_max = consumed_bytes.max(PART_BYTES_MIN);
            self.restart();
            return None;
        };
        let parked_for = self
            .cluster
            .env
            .now()
            .0
            .saturating_sub(content.fetched_at.0);
        let Some(piece) = content.take_piece() else {
            if parked_for < READ_EVICTION_DELAY / 2 {
                self.part_bytes_max = self.part_bytes_max.saturating_mul(2);
            }
            return None;
        };
        self.current = Some((content.park(&self.cluster.memory), start_position));
        Some(piece)
    }

    /// Returns the next bytes of the requested range from the fetched data. Returns `None` if more
    /// must be fetched or the range is complete.
    fn take_content(&mut self) -> Result<Option<Bytes>, Error> {
        while self.position < self.range.end {
            let mut content = match self
                .decryptor
                .as_mut()
                .map_or(Ok(None), Decryptor::next_decompressed)?
            {
                Some(content) => content,
                None => {
                    let Some(piece) = self.take_piece() else {
                        // If nothing remains to be fetched, the blocks contained less content than
                        // their stripe should have.
                        let is_truncated = self.pending.is_empty() && self.prefetched.is_empty();
                        return if is_truncated {
                            Err(Error::DecryptionFailed)
                        } else {
                            Ok(None)
                        };
                    };
                    self.prefetch();
                    let Some(decryptor) = &mut self.decryptor else {
                        return Ok(Some(piece));
                    };
                    decryptor.decrypt(&self.committed.commit, piece)?
                }
            };
            content.truncate(usize::try_from(self.range.end - self.position).unwrap_or(usize::MAX));
            // The content is empty if the piece ended inside a frame or block. The next piece
            // continues it.
            if !content.is_empty() {
                return Ok(Some(content.into()));
            }
        }
        // A compressed stripe may extend past the requested range.
        self.stop();
        Ok(None)
    }

    /// Handles a failed fetch. If the shards may have moved, looks up the record again and resumes
    /// at the current position.
    async fn refresh_record(&mut self, fetch_error: FetchError) -> Result<(), RequestError> {
        // Reset first, so that the download remains consistent if this future is canceled.
        self.restart();
        let may_have_moved = fetch_error.record_may_be_stale
            || (self.layout_version.is_some()
                && self.layout_version != self.cluster.layout_version());
        if !may_have_moved {
            return Err(fetch_error.for_current_record());
        }
        if self.record_refreshes == RECORD_REFRESHES_MAX {
            return Err(fetch_error.error);
        }
        self.record_refreshes += 1;
        match self
            .cluster
            .refresh_record(&self.committed, self.freshness)
            .await
        {
            Ok(Some(committed))
                if self.decryptor.is_none()
                    && !has_same_ciphertext(&committed.commit, &self.committed.commit) =>
            {
                Err(RequestError::new(
                    Class::NotFound,
                    ErrorCode::NotFound,
                    "the object was compressed or decompressed during the read",
                ))
            }
            Ok(Some(committed)) => {
                pacsvault_model::sometimes!("recovery: reader found relocated shards");
                tracing::info!(instance = %committed.commit.write_id, "shards were moved during the read; continuing from their new locations");
                self.committed = Arc::new(committed);
                self.layout_version = self.cluster.layout_version();
                self.restart();
                Ok(())
            }
            // The version was deleted or has different content. That error explains the failed
            // fetch.
            Err(error) if matches!(error.class, Class::NotFound | Class::Bug) => Err(error),
            Ok(None) => Err(fetch_error.for_current_record()),
            Err(_) => Err(fetch_error.error),
        }
    }

    /// Discards all prefetched parts and recomputes the stripe ranges to fetch, starting at
    /// `position`.
    fn restart(&mut self) {
        self.prefetched.clear();
        self.pending.clear();
        let commit = &self.committed.commit;
        let mut stored_range = 0..0;
        let remaining = self.position..self.range.end;
        for ((stripe, content_range), index) in commit
            .stripes
            .iter()
            .zip(commit.content_ranges())
            .zip((0_u32..).map(StripeIndex))
        {
            stored_range = stored_range.end..stored_range.end + stripe.stripe_bytes;
            let stripe_range = if self.decryptor.is_some() {
                &content_range
            } else {
                &stored_range
            };
            let from = remaining.start.max(stripe_range.start);
            let to = remaining.end.min(stripe_range.end);
            if from >= to {
                continue;
            }
            let mut fetch_range = from - stripe_range.start..to - stripe_range.start;
            if let Some(decryptor) = &mut self.decryptor {
                if self.pending.is_empty() {
                    decryptor.seek(commit, index, fetch_range.start);
                }
                // Block boundaries are recorded only in the block headers, so a compressed stripe
                // is read from its start.
                let is_compressed = commit.encryption.compressed_stripe_bytes.is_some();
                fetch_range = if is_compressed {
                    0..stripe.stripe_bytes
                } else {
                    frame_range(fetch_range, stripe.stripe_bytes)
                };
            }
            self.pending.push_back((index, fetch_range));
        }
    }

    fn fail(&mut self, error: RequestError) -> RequestError {
        self.stop();
        error
    }

    /// Ends the download and releases its buffers.
    fn stop(&mut self) {
        self.position = self.range.end;
        self.pending.clear();
        self.prefetched.clear();
        self.current = None;
    }

    /// Returns the next part to fetch. This is the remaining range of a stripe or, for a slow
    /// reader, at most `part_bytes_max` from one shard.
    fn next_part(&mut self) -> Option<StripePart> {
        let (stripe, range) = self.pending.front_mut()?;
        let stripe = *stripe;
        let mut part = range.clone();
        let commit = &self.committed.commit;
        let shard_bytes = commit
            .code
            .shard_bytes(commit.stripes[stripe.0 as usize].stripe_bytes);
        if part.end - part.start > self.part_bytes_max {
            let end_of_shard = (part.start / shard_bytes + 1) * shard_bytes;
            part.end = (part.start + self.part_bytes_max)
                .min(end_of_shard)
                .min(range.end);
        }
        let span = ShardSpan::new(&part, shard_bytes, self.verification);
        Some(StripePart {
            stripe,
            range: part,
            span,
        })
    }

    /// Returns the memory needed to fetch `part` and to reconstruct its missing shards.
    fn memory_bytes(&self, part: &StripePart) -> u64 {
        let code = self.committed.commit.code;
        let data_shards = code.data() as u64;
        let parity_shards = (code.total() - code.data()) as u64;
        let content_bytes = part.bytes();
        content_bytes + content_bytes * parity_shards.min(data_shards) / data_shards + 1024
    }

    fn prefetch(&mut self) {
        let window = self.cluster.transfer_window();
        while self.prefetched.len() < window {
            let Some(part) = self.next_part() else { return };
            let Some(reservation) = self
                .cluster
                .memory
                .try_reserve_shared_read(self.share.as_ref(), self.memory_bytes(&part))
            else {
                return;
            };
            self.start_fetch(part, reservation);
        }
    }

    /// Starts to fetch `part`, which must come from [`Download::next_part`].
    fn start_fetch(&mut self, part: StripePart, reservation: ReadReservation) {
        if let Some((_, pending_range)) = self.pending.front_mut() {
            pending_range.start = part.range.end;
            if pending_range.is_empty() {
                self.pending.pop_front();
            }
        }
        let (sender, receiver) = oneshot::channel();
        let cluster = self.cluster.clone();
        let committed = self.committed.clone();
        let verification = self.verification;
        self.cluster
            .env
            .spawn(Box::pin(TraceContext::current().attach(async move {
                let (reservation, working_memory) = reservation.split_at(part.bytes());
                let shard_bytes = part.shard_bytes();
                let request = StripeRead {
                    committed: &committed,
                    stripe: part.stripe,
                    range: part.range,
                    verification,
                    working_memory: Arc::new(working_memory),
                };
                let result = fetch_stripe_range(&cluster, &request).await.map(|shards| {
                    let fetched_at = cluster.env.now();
                    ReadBuffer {
                        shards: shards.into(),
                        shard_bytes,
                        is_first_shard_started: false,
                        reservation,
                        fetched_at,
                    }
                    .park(&cluster.memory)
                });
                // The receiver is gone if the download was dropped or restarted.
                let _ = sender.send(result);
            })));
        self.prefetched.push_back(receiver);
    }
}

/// Returns whether two encodings of the same content have identical stored bytes. Comparing salts
/// is sufficient, because a salt is derived from the data that it encrypts.
fn has_same_ciphertext(left: &CommitRecord, right: &CommitRecord) -> bool {
    left.stripes
        .iter()
        .map(|stripe| stripe.salt)
        .eq(right.stripes.iter().map(|stripe| stripe.salt))
}

/// A range of a stripe that is fetched as a unit.
struct StripePart {
    stripe: StripeIndex,
    /// The byte range within the stored stripe.
    range: Range<u64>,
    span: ShardSpan,
}

impl StripePart {
    /// Returns the number of bytes fetched from each shard.
    fn shard_bytes(&self) -> u64 {
        self.span.columns.end - self.span.columns.start
    }

    /// Returns the number of bytes fetched from all shards together.
    fn bytes(&self) -> u64 {
        (self.span.shards.end - self.span.shards.start) * self.shard_bytes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use pacsvault_ports::env::MonoTime;

    use super::*;
    use crate::{memory::MemoryBudget, retry::tests::VirtualTimeEnv};

    const MIB: usize = 1 << 20;

    #[test]
    fn shard_memory_is_reserved_until_last_piece_is_consumed() {
        let memory = MemoryBudget::new(32 << 20, Duration::ZERO);
        let reservation = memory
            .reserve_read(&VirtualTimeEnv::default(), 2 << 20)
            .now_or_never()
            .expect("does not block")
            .expect("memory is available");
        let shards = VecDeque::from([Bytes::from(vec![1; MIB]), Bytes::from(vec![2; MIB / 2])]);
        let fetched_at = MonoTime::default();
        let mut content = ReadBuffer {
            shards,
            shard_bytes: 1 << 20,
            is_first_shard_started: false,
            reservation,
            fetched_at,
        };
        let mut taken = Vec::new();
        while let Some(piece) = content.take_piece() {
            taken.push((piece[0], content.reservation.kib()));
        }
        assert_eq!(
            taken,
            [
                (1, 2_048),
                (1, 2_048),
                (1, 2_048),
                (1, 2_048),
                (2, 1_024),
                (2, 1_024)
            ]
        );
    }

    #[test]
    fn range_spanning_shards_fetches_them_entirely() {
        let bytes = |range: Range<u64>| {
            let span = ShardSpan::new(&range, 4 << 20, Verification::Deferred);
            StripePart {
                stripe: StripeIndex(0),
                range,
                span,
            }
            .bytes()
        };
        assert_eq!(bytes(0..16 << 20), 16 << 20);
        assert_eq!(bytes(10..20), 64 << 10);
        assert_eq!(bytes((4 << 20) - 1..(4 << 20) + 1), 8 << 20);
    }
}
