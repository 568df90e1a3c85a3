//! Reads shards and verifies them.
//!
//! # Invariants
//!
//! - Data is returned only if the record header matches the expected volume, location and shard,
//!   and the chunk checksums match.
//! - A read takes only the index lock, so it never waits for a sync. If a shard is moved during a
//!   read, the read is repeated at the new location.
//! - If [`ShardReader::verify`] reports a shard as missing, any later acknowledgment of that shard
//!   has a new epoch.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use pacsvault_model::{
    checksum::verify_chunks,
    ids::{Digest, VolumeId},
    limits::CHUNK_BYTES,
    merkle,
    shard::{DurableShard, ShardHeader, ShardId},
};
use pacsvault_ports::{disk::DiskFile, peer::ShardData};

use crate::{
    error::Error,
    format::{Record, RecordBody, SECTOR_BYTES, to_usize},
    index::Index,
    io_error::IoErrorCause,
    location::Location,
    operation::Purpose,
};

/// Client reads of at least this size bypass the page cache, because they do not benefit from
/// read-ahead.
const DIRECT_READ_BYTES_MIN: usize = 1 << 20;
/// The largest range that is read on the calling thread. Copying and verifying it takes about as
/// long as handing the read to another thread.
const CACHED_READ_BYTES_MAX: u64 = 256 << 10;

/// A shard that was read from the device and verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedShard {
    pub header: ShardHeader,
    /// The stripe root that results from the shard's Merkle path. The shard belongs to the expected
    /// stripe only if the catalog has the same root.
    pub root: Digest,
}

/// The read path of a volume.
pub(crate) struct ShardReader {
    volume: VolumeId,
    run_id: u64,
    index: Arc<Index>,
    /// The number of times that [`DurableShard::epoch`] has changed in this run.
    epoch_increments: AtomicU64,
}

impl ShardReader {
    pub(crate) fn new(volume: VolumeId, run_id: u64, index: Arc<Index>) -> Self {
        Self {
            volume,
            run_id,
            index,
            epoch_increments: AtomicU64::new(0),
        }
    }

    pub(crate) fn contains(&self, id: ShardId) -> bool {
        self.index.read().find(id).is_some()
    }

    /// Reads and verifies the chunks that cover a range of a shard.
    pub(crate) fn read_for(
        &self,
        purpose: Purpose,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> Result<ShardData, Error> {
        let direct_bytes_min = if purpose == Purpose::Repair {
            CHUNK_BYTES
        } else {
            DIRECT_READ_BYTES_MIN
        };
        self.with_location(id, |location, file| {
            let read = |offset, len| {
                let direct = (len >= direct_bytes_min)
                    .then(|| file.read_direct(offset, len))
                    .flatten();
                direct.map_or_else(|| self.read_bytes(id, file, offset, len), Ok)
            };
            self.read_range(id, location, read, offset_bytes, len_bytes)
        })
    }

    /// Reads a small shard or range from the page cache without blocking. Returns `None` if that
    /// fails for any reason.
    pub(crate) fn read_cached(
        &self,
        id: ShardId,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> Option<ShardData> {
        let (location, file) = self.index.try_read()?.locate(id)?;
        if location.span_bytes().min(len_bytes) > CACHED_READ_BYTES_MAX {
            return None;
        }
        let read = |offset, len| {
            file.read_cached(offset, len)
                .ok_or_else(|| self.not_found(id))
        };
        self.read_range(id, location, read, offset_bytes, len_bytes)
            .ok()
    }

    pub(crate) fn header(&self, id: ShardId) -> Result<ShardHeader, Error> {
        self.with_location(id, |location, file| {
            let bytes = self.read_bytes(
                id,
                file,
                location.offset(),
                to_usize(SECTOR_BYTES.min(location.span_bytes())),
            )?;
            self.decode(id, location, &bytes).map(|(header, _)| header)
        })
    }

    /// Reads an entire shard from the device, verifies it, and computes the root of its stripe.
    pub(crate) fn verify(&self, id: ShardId) -> Result<VerifiedShard, Error> {
        if !self.contains(id) {
            // A put inserts the shard into the index and then reads the epoch. This method
            // increments the epoch and then checks the index again. Either the shard is found
            // below, or its writer receives the new epoch.
            self.epoch_increments.fetch_add(1, Ordering::SeqCst);
        }
        let (header, _) =
            self.with_location(id, |location, file| self.read_verified(id, location, file))?;
        let shard_count = header.code.data() + header.code.parity();
        let root =
            merkle::root_from_path(header.digest, id.shard, shard_count, &header.merkle_path);
        let root = root.ok_or(Error::Corrupt {
            shard: id,
            volume: self.volume,
            offset_bytes: 0,
        })?;
        Ok(VerifiedShard { header, root })
    }

    /// Reads the record at `location` from the device and verifies its chunk checksums and its
    /// digest.
    pub(crate) fn read_verified(
        &self,
        id: ShardId,
        location: Location,
        file: &dyn DiskFile,
    ) -> Result<(ShardHeader, Bytes), Error> {
        let shard = id;
        let volume = self.volume;
        let mut bytes = vec![0; to_usize(location.span_bytes())];
        file.read_at_uncached(location.offset(), &mut bytes)
            .map_err(|error| self.read_error(shard, error))?;
        let (header, start) = self.decode(id, location, &bytes)?;
        let corrupt = |offset_bytes| Error::Corrupt {
            shard,
            volume,
            offset_bytes,
        };
        let end = start + to_usize(header.shard_bytes());
        if end > bytes.len() {
            return Err(corrupt(0));
        }
        let data = Bytes::from(bytes).slice(start..end);
        verify_chunks(&data, 0, &header.chunk_crcs)
            .map_err(|bad_chunk| corrupt(bad_chunk as u64 * CHUNK_BYTES as u64))?;
        if Digest::of(&data) != header.digest {
            return Err(corrupt(0));
        }
        Ok((header, data))
    }

    /// Checks whether a write repeats an earlier one. Returns `Some` if the same shard is stored
    /// and intact, and `None` if it is missing or damaged and must be written. The shard is
    /// verified from the device, because the write may be repairing corruption that a read from the
    /// page cache would not detect.
    pub(crate) fn already_stored(
        &self,
        id: ShardId,
        digest: Digest,
    ) -> Result<Option<DurableShard>, Error> {
        match self.with_location(id, |location, file| self.read_verified(id, location, file)) {
            Ok((header, _)) if header.digest != digest => Err(Error::Conflict { shard: id }),
            Ok(_) => Ok(Some(self.acknowledgment(id, digest))),
            Err(error @ Error::ResourceExhausted { .. }) => Err(error),
            Err(_) => Ok(None),
        }
    }

    /// Builds the acknowledgment for a shard, which must already be in the index.
    pub(crate) fn acknowledgment(&self, id: ShardId, digest: Digest) -> DurableShard {
        DurableShard {
            id,
            volume: self.volume,
            digest,
            epoch: self.epoch(),
        }
    }

    /// Returns the current [`DurableShard::epoch`].
    pub(crate) fn epoch(&self) -> u64 {
        self.run_id
            .wrapping_add(self.epoch_increments.load(Ordering::SeqCst))
    }

    /// Runs `work` on the record of a shard. The record may be deleted or moved concurrently, and
    /// its file reused. A failure then does not indicate corruption, so `work` runs again at the
    /// shard's current location.
    fn with_location<T>(
        &self,
        id: ShardId,
        work: impl Fn(Location, &dyn DiskFile) -> Result<T, Error>,
    ) -> Result<T, Error> {
        loop {
            let (location, file) = self.locate(id)?;
            match work(location, &*file) {
                Err(Error::Corrupt { .. } | Error::Read { .. })
                    if self.index.read().find(id) != Some(location) => {}
                other => return other,
            }
        }
    }

    fn locate(&self, id: ShardId) -> Result<(Location, Arc<dyn DiskFile>), Error> {
        self.index
            .read()
            .locate(id)
            .ok_or_else(|| self.not_found(id))
    }

    /// Reads and verifies the chunks that cover a range of the shard at `location`. `read` takes an
    /// offset and a length, and returns those bytes of the segment file.
    fn read_range(
        &self,
        id: ShardId,
        location: Location,
        read: impl Fn(u64, usize) -> Result<Bytes, Error>,
        offset_bytes: u64,
        len_bytes: u64,
    ) -> Result<ShardData, Error> {
        // A request for the entire shard reads its record in one call. Otherwise the header is read
        // first, to locate the chunks, so that a bad sector elsewhere does not fail the request.
        let read_entire_record = offset_bytes == 0
            && len_bytes >= location.span_bytes().saturating_sub(2 * SECTOR_BYTES);
        let first_read_bytes = if read_entire_record {
            location.span_bytes()
        } else {
            SECTOR_BYTES.min(location.span_bytes())
        };
        let bytes = read(location.offset(), to_usize(first_read_bytes))?;
        let (header, header_bytes) = self.decode(id, location, &bytes)?;
        let shard_bytes = header.shard_bytes();
        if offset_bytes > shard_bytes {
            return Err(Error::Range {
                shard: id,
                shard_bytes,
                offset_bytes,
            });
        }
        let chunk_bytes = CHUNK_BYTES as u64;
        let chunks_start = offset_bytes / chunk_bytes * chunk_bytes;
        let chunks_end = offset_bytes
            .saturating_add(len_bytes)
            .min(shard_bytes)
            .div_ceil(chunk_bytes)
            .saturating_mul(chunk_bytes);
        let chunks_end = chunks_end.min(shard_bytes).max(chunks_start);
        let start = header_bytes + to_usize(chunks_start);
        let end = header_bytes + to_usize(chunks_end);
        let data = if end <= bytes.len() {
            bytes.slice(start..end)
        } else {
            read(location.offset() + start as u64, end - start)?
        };
        verify_chunks(
            &data,
            to_usize(chunks_start / chunk_bytes),
            &header.chunk_crcs,
        )
        .map_err(|bad_chunk| Error::Corrupt {
            shard: id,
            volume: self.volume,
            offset_bytes: bad_chunk as u64 * chunk_bytes,
        })?;
        Ok(ShardData {
            header,
            offset_bytes: chunks_start,
            data,
        })
    }

    fn read_bytes(
        &self,
        shard: ShardId,
        file: &dyn DiskFile,
        offset: u64,
        len_bytes: usize,
    ) -> Result<Bytes, Error> {
        let mut bytes = vec![0; len_bytes];
        file.read_at(offset, &mut bytes)
            .map_err(|error| self.read_error(shard, error))?;
        Ok(bytes.into())
    }

    /// Decodes the record header at the start of `bytes`, checks that it belongs to shard `id` at
    /// `location`, and returns it with its length.
    fn decode(
        &self,
        id: ShardId,
        location: Location,
        bytes: &[u8],
    ) -> Result<(ShardHeader, usize), Error> {
        let volume = self.volume;
        let corrupt = Error::Corrupt {
            shard: id,
            volume,
            offset_bytes: 0,
        };
        let record = Record::decode(bytes).map_err(|_| corrupt.clone())?;
        let stamp = record.stamp;
        let location_matches = stamp.volume == volume
            && stamp.sequence == location.sequence()
            && stamp.offset == location.offset();
        match record.body {
            RecordBody::Shard(header) if location_matches && header.id == id => {
                Ok((header, record.header_bytes))
            }
            _ => Err(corrupt),
        }
    }

    /// Converts the I/O error of a failed read to a volume error. A resource shortage does not
    /// indicate that the shard is damaged.
    fn read_error(&self, shard: ShardId, error: io::Error) -> Error {
        let volume = self.volume;
        let source = Arc::new(error);
        match IoErrorCause::classify(&source) {
            IoErrorCause::Media | IoErrorCause::DiskFull => Error::Read {
                shard,
                volume,
                source,
            },
            IoErrorCause::Shortage(shortage) => Error::ResourceExhausted {
                step: "read a shard",
                volume,
                shortage,
                source,
            },
        }
    }

    fn not_found(&self, shard: ShardId) -> Error {
        Error::NotFound {
            shard,
            volume: self.volume,
        }
    }
}
