//! Streams a byte range of one write from its recorded shards, prefetching stripes.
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
//! # Invariants
//!
//! - At most one transfer window of parts is fetched ahead of the part being read.
//! - Memory is reserved from before data is requested until the reader has consumed it. A download
//!   waits for memory only while it has none reserved.
//! - Every decrypted byte was authenticated with the content's key for its position. Modified,
//!   reordered or truncated data causes an error.

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::Error;
use pacsvault_model::{catalog::CommittedVersion, ids::StripeIndex};
use pacsvault_ports::{peer::RequestError, trace_context::current_actor};

use crate::{
    cluster::Cluster,
    decrypt::{Decryptor, Encrypted},
    fetch::{FetchError, Verification},
    memory::{PIECE_BYTES_MAX, ParkedHandle, READ_EVICTION_DELAY, ReadBuffer, ReadReservation},
    read_share::ReadShare,
    stripe_part::{PartFetch, StripePart},
};

/// The smallest part that is fetched for a slow reader: one piece.
const PART_BYTES_MIN: u64 = PIECE_BYTES_MAX as u64;

/// The stripes of one write, and the means to read them.
#[derive(Clone)]
pub struct StripeSource {
    pub cluster: Arc<Cluster>,
    pub committed: Arc<CommittedVersion>,
    /// What readers decrypt. Without it, they return the stored bytes.
    pub encrypted: Option<Encrypted>,
    share: Option<ReadShare>,
}

impl StripeSource {
    /// Creates a source whose reads count against the memory share of the current client.
    pub fn new(
        cluster: Arc<Cluster>,
        committed: Arc<CommittedVersion>,
        encrypted: Option<Encrypted>,
    ) -> Self {
        Self {
            share: current_actor().and_then(|actor| cluster.memory.read_shares.of(&actor)),
            cluster,
            committed,
            encrypted,
        }
    }

    /// Starts to read `range` of the plaintext or, without a key, of the stored bytes of the write. For
    /// a member, the write is its pack.
    pub fn read(&self, range: Range<u64>) -> StripeReader {
        let mut reader = StripeReader {
            cluster: self.cluster.clone(),
            committed: self.committed.clone(),
            decryptor: self.encrypted.clone().map(Decryptor::new),
            verification: if self.encrypted.is_some() {
                Verification::Deferred
            } else {
                Verification::Digest
            },
            position: range.start,
            range,
            pending: VecDeque::new(),
            prefetched: VecDeque::new(),
            current: None,
            part_bytes_max: u64::MAX,
            share: self.share.clone(),
        };
        reader.restart();
        reader
    }
}

/// A read of one range in progress.
pub struct StripeReader {
    cluster: Arc<Cluster>,
    committed: Arc<CommittedVersion>,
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
    prefetched: VecDeque<PartFetch>,
    /// The part being read, and the value of `position` when reading it started.
    current: Option<(ParkedHandle<ReadBuffer>, u64)>,
    /// The maximum size of a part. It shrinks for a slow reader.
    part_bytes_max: u64,
    share: Option<ReadShare>,
}

impl StripeReader {
    /// Makes a new reader use `fetches` for its first parts. A fetch that has already failed is
    /// repeated, because the cause may have passed since then.
    pub fn with_fetches(mut self, fetches: Vec<PartFetch>) -> Self {
        for mut fetch in fetches {
            let is_next = self.pending.front() == Some(&(fetch.stripe, fetch.range.clone()));
            if !is_next || fetch.has_failed() {
                break;
            }
            self.pending.pop_front();
            self.prefetched.push_back(fetch);
        }
        self
    }

    /// Returns the next piece, or `None` at the end. The reader must be dropped after an error.
    /// This method is cancellation safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, FetchError> {
        loop {
            match self.take_content() {
                Ok(Some(piece)) => {
                    self.position += piece.len() as u64;
                    return Ok(Some(piece));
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
                    return Err(RequestError { message, ..error }.into());
                }
            }
            if self.prefetched.is_empty()
                && let Some(part) = self.next_part()
            {
                let reservation = self.cluster.memory.reserve_shared_read(
                    self.cluster.env.as_ref(),
                    self.share.as_ref(),
                    part.memory_bytes(),
                );
                let reservation = reservation.await?;
                self.start_fetch(part, reservation);
            }
            self.prefetch();
            let Some(prefetch) = self.prefetched.front_mut() else {
                return Ok(None);
            };
            let content = match prefetch.wait().await {
                Err(error) if error.is_range_damaged && prefetch.is_shared => {
                    self.restart();
                    continue;
                }
                result => result?,
            };
            self.prefetched.pop_front();
            self.current = Some((content, self.position));
        }
    }

    /// Reads the rest of the range into one buffer. The caller must bound its length.
    pub async fn bytes(mut self) -> Result<Bytes, FetchError> {
        let mut bytes = Vec::new();
        while let Some(piece) = self.next().await? {
            bytes.extend_from_slice(&piece);
        }
        Ok(bytes.into())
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
            let Some(piece) = self.take_piece() else {
                // If nothing remains to be fetched, the range extends past the last stripe.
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
            let mut content = decryptor.decrypt(piece)?;
            content.truncate(usize::try_from(self.range.end - self.position).unwrap_or(usize::MAX));
            // The content is empty if the piece ended inside a frame. The next piece continues it.
            if !content.is_empty() {
                return Ok(Some(content.into()));
            }
        }
        self.stop();
        Ok(None)
    }

    /// Discards all prefetched parts and recomputes the stripe ranges to fetch, starting at
    /// `position`.
    fn restart(&mut self) {
        self.prefetched.clear();
        self.pending.clear();
        let remaining = self.position..self.range.end;
        if let Some(decryptor) = &mut self.decryptor {
            self.pending = decryptor.seek(remaining);
            return;
        }
        let mut start = 0;
        for (index, stripe) in (0..).map(StripeIndex).zip(&self.committed.commit.stripes) {
            let from = remaining.start.max(start);
            let to = remaining.end.min(start + stripe.stripe_bytes);
            if from < to {
                self.pending.push_back((index, from - start..to - start));
            }
            start += stripe.stripe_bytes;
        }
    }

    /// Ends the read and releases its buffers.
    fn stop(&mut self) {
        self.position = self.range.end;
        self.pending.clear();
        self.prefetched.clear();
        self.current = None;
    }

    /// Returns the next part to fetch. This is the remaining range of a stripe or, for a slow
    /// reader, at most `part_bytes_max` of it.
    fn next_part(&mut self) -> Option<StripePart> {
        let (stripe, range) = self.pending.front_mut()?;
        let stripe = *stripe;
        let part = range.start
            ..range
                .end
                .min(range.start.saturating_add(self.part_bytes_max));
        Some(StripePart::new(
            self.committed.clone(),
            stripe,
            part,
            self.verification,
        ))
    }

    fn prefetch(&mut self) {
        while !self.pending.is_empty() && self.prefetched.len() < self.cluster.transfer_window() {
            let Some(part) = self.next_part() else { return };
            let Some(reservation) = self
                .cluster
                .memory
                .try_reserve_shared_read(self.share.as_ref(), part.memory_bytes())
            else {
                return;
            };
            self.start_fetch(part, reservation);
        }
    }

    /// Starts to fetch `part`, which must come from [`Self::next_part`].
    fn start_fetch(&mut self, part: StripePart, reservation: ReadReservation) {
        if let Some((_, pending_range)) = self.pending.front_mut() {
            pending_range.start = part.range.end;
            if pending_range.is_empty() {
                self.pending.pop_front();
            }
        }
        let range = std::iter::once(part.range.clone());
        self.prefetched
            .extend(part.start(&self.cluster, reservation, range));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use pacsvault_ports::env::MonoTime;

    use super::*;
    use crate::{memory::MemoryBudget, retry::tests::VirtualTimeEnv};

    #[test]
    fn memory_is_released_as_pieces_are_consumed() {
        let memory = MemoryBudget::new(32 << 20, Duration::ZERO);
        let reservation = memory
            .reserve_read(&VirtualTimeEnv::default(), 2 << 20)
            .now_or_never()
            .expect("does not block")
            .expect("memory is available");
        let pieces = [1, 2].map(|byte| Bytes::from(vec![byte; PIECE_BYTES_MAX]));
        let fetched_at = MonoTime::default();
        let mut content = ReadBuffer {
            pieces: pieces.into(),
            reservation,
            fetched_at,
        };
        let mut taken = Vec::new();
        while let Some(piece) = content.take_piece() {
            taken.push((piece[0], content.reservation.kib()));
        }
        assert_eq!(taken, [(1, 512), (2, 256)]);
    }
}
