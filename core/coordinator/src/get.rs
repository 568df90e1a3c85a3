//! Streams the content of one version to a reader, wherever that content is stored.
//!
//! Repair, drains, re-encoding and packing can move content during a read. If a stripe is
//! unreadable, and either a volume lacks a recorded shard or the layout has changed, the record is
//! looked up again. The download then resumes at the same byte, from the new locations or from
//! another write with the same version, content ID and size. That write may be a pack.
//!
//! # Invariants
//!
//! - The extent is used only after the version's details, which authenticate it, have
//!   been decrypted.
//! - If a download covers the entire content, the last piece is returned only if the
//!   content matches its digest.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use pacsvault_keys::Error;
use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion},
    ids::{Digest, LayoutVersion},
    pack::is_pack,
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};

use crate::{
    cluster::{Cluster, RECORD_REFRESHES_MAX},
    decrypt::Encrypted,
    fetch::FetchError,
    member_reader::{MemberReader, corrupt_pack_error},
    operations::Operation,
    stripe_part::PartFetch,
    stripe_reader::{StripeReader, StripeSource},
};

/// A read in progress.
pub struct Download {
    source: StripeSource,
    /// The layout version at the time that the record was looked up.
    layout_version: Option<LayoutVersion>,
    record_refreshes: u32,
    /// The freshness with which the record was looked up.
    pub(crate) freshness: Freshness,
    range: Range<u64>,
    /// The offset of the next byte to return.
    position: u64,
    /// The reader of the remaining range. It is created on demand from the current record.
    reader: Option<Reader>,
    /// The parts that were requested in advance. The first reader takes them.
    fetches: Vec<PartFetch>,
    /// Hashes the returned content, if its digest is to be checked.
    hasher: Option<Box<blake3::Hasher>>,
}

enum Reader {
    /// Returns the ciphertext, for re-encoding.
    Stripes(Box<StripeReader>),
    Member(Box<MemberReader>),
}

impl Download {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        committed: CommittedVersion,
        extent: Encrypted,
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

        let end = len_bytes.map_or(size, |len| size.min(offset_bytes.saturating_add(len)));
        let is_whole = offset_bytes == 0 && end == size;
        let source = StripeSource::new(cluster, Arc::new(committed), Some(extent));
        Ok(Self {
            hasher: is_whole.then(Box::default),
            ..Self::with_range(source, offset_bytes..end)
        })
    }

    /// Creates a download of all stored bytes without decrypting them. No key is needed.
    pub(crate) fn ciphertext(cluster: Arc<Cluster>, committed: Arc<CommittedVersion>) -> Self {
        let end = committed
            .commit
            .stripes
            .iter()
            .map(|stripe| stripe.stripe_bytes)
            .sum();
        Self::with_range(StripeSource::new(cluster, committed, None), 0..end)
    }

    fn with_range(source: StripeSource, range: Range<u64>) -> Self {
        Self {
            layout_version: source.cluster.layout_version(),
            source,
            record_refreshes: 0,
            freshness: Freshness::Linearizable,
            position: range.start,
            range,
            reader: None,
            fetches: Vec::new(),
            hasher: None,
        }
    }

    /// Supplies the first parts of the content, which have already been requested.
    pub(crate) fn with_fetches(self, fetches: Vec<PartFetch>) -> Self {
        Self { fetches, ..self }
    }

    /// Disables record refreshes, so that the download reads exactly the shards in its record or
    /// fails.
    pub(crate) fn without_record_refresh(mut self) -> Self {
        self.record_refreshes = RECORD_REFRESHES_MAX;
        self
    }

    /// Returns the version being read.
    pub fn committed(&self) -> &CommittedVersion {
        &self.source.committed
    }

    /// Returns the byte range of the content that this download covers.
    pub fn range(&self) -> Range<u64> {
        self.range.clone()
    }

    /// Returns the next piece of content, or `None` at the end. An error ends the download.
    pub async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        let step = self.source.cluster.operations.begin(Operation::Read);
        let piece = self.next_piece().await;
        if piece.is_some() && self.position == self.range.end {
            step.complete(piece.transpose()).transpose()
        } else {
            step.end(piece.transpose()).transpose()
        }
    }

    async fn next_piece(&mut self) -> Option<Result<Bytes, RequestError>> {
        while self.position < self.range.end {
            let fetch_error = match self.read_piece().await {
                Ok(piece) => return Some(Ok(piece)),
                Err(fetch_error) => fetch_error,
            };
            // Reset first, so that the download remains consistent if this future is canceled.
            self.reader = None;
            if let Err(error) = self.refresh_record(fetch_error).await {
                self.position = self.range.end;
                let isolation = &self.source.cluster.catalog.isolation;
                return Some(Err(isolation.explain_read_error(error)));
            }
        }
        self.reader = None;
        None
    }

    /// Reads the piece at `position`, which must be within the range.
    async fn read_piece(&mut self) -> Result<Bytes, FetchError> {
        let source = &self.source;
        let remaining = self.position..self.range.end;
        let fetches = std::mem::take(&mut self.fetches);
        let reader = match (&mut self.reader, &source.encrypted) {
            (Some(reader), _) => reader,
            (slot, None) => slot.insert(Reader::Stripes(Box::new(source.read(remaining)))),
            (slot, Some(_)) => {
                let member = Box::pin(MemberReader::open(source, remaining, fetches)).await?;
                slot.insert(Reader::Member(Box::new(member)))
            }
        };
        let piece = match reader {
            Reader::Stripes(stripes) => stripes.next().await?,
            Reader::Member(member) => member.next().await?,
        };
        let piece = piece.ok_or_else(|| RequestError::from(Error::DecryptionFailed))?;
        self.position += piece.len() as u64;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&piece);
            if self.position == self.range.end
                && source.committed.digest() != Some(Digest(*hasher.finalize().as_bytes()))
            {
                let write_id = source.committed.commit.write_id;
                return Err(
                    corrupt_pack_error(write_id, "the content does not match its digest").into(),
                );
            }
        }
        Ok(piece)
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

    /// Handles a failed fetch. If the shards may have moved, looks up the record again.
    async fn refresh_record(&mut self, fetch_error: FetchError) -> Result<(), RequestError> {
        let StripeSource {
            cluster,
            committed,
            encrypted,
            ..
        } = &self.source;
        // These failures do not depend on where the shards are.
        if matches!(fetch_error.error.class, Class::Corrupt | Class::Exhausted) {
            return Err(fetch_error.error);
        }
        let may_have_moved = fetch_error.record_may_be_stale
            || (self.layout_version.is_some() && self.layout_version != cluster.layout_version());
        if !may_have_moved {
            return Err(fetch_error.for_current_record());
        }
        // A lookup never returns the record of a pack itself.
        if self.record_refreshes == RECORD_REFRESHES_MAX || is_pack(&committed.commit) {
            return Err(fetch_error.error);
        }
        self.record_refreshes += 1;
        let refreshed = cluster.refresh_record(committed, self.freshness).await;
        match refreshed {
            Ok(Some(current))
                if encrypted.is_none()
                    && !has_same_ciphertext(&current.commit, &committed.commit) =>
            {
                Err(RequestError::new(
                    Class::NotFound,
                    ErrorCode::NotFound,
                    "the object was packed or stored again during the read",
                ))
            }
            Ok(Some(current)) => {
                pacsvault_model::sometimes!("recovery: reader found relocated shards");
                tracing::info!(instance = %current.commit.write_id, "shards were moved during the read; continuing from their new locations");
                self.switch_record(current)
            }
            // The version was deleted or has different content. That error explains the failed
            // fetch.
            Err(error) if matches!(error.class, Class::NotFound | Class::Bug) => Err(error),
            Ok(None) => Err(fetch_error.for_current_record()),
            Err(_) => Err(fetch_error.error),
        }
    }

    /// Continues the download with another record of the same content.
    fn switch_record(&mut self, mut current: CommittedVersion) -> Result<(), RequestError> {
        let old = &self.source.committed.commit.encryption;
        let new = &current.commit.encryption;
        if self.source.encrypted.is_some()
            && (new.write_id != old.write_id || new.extent != old.extent)
        {
            let keyring = self.source.cluster.options.keys.for_read()?;
            current.details = Some(keyring.decrypt_details(&current.commit)?.into());
            self.source.encrypted = Some(Encrypted::extent(&keyring, &current.commit)?);
        } else {
            current.details = self.source.committed.details.clone();
        }
        self.source.committed = Arc::new(current);
        self.layout_version = self.source.cluster.layout_version();
        Ok(())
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
