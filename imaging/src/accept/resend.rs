//! Recognizes an instance that is sent again with other File Meta Information.
//!
//! A file that was imported with STOW-RS or the command line keeps its own File Meta Information,
//! but the gateway generates that part for C-STORE. When a PACS later sends the same instance, the
//! two files differ although their data sets are identical, and the cluster rejects the write as a
//! replacement. Reporting a failure would block the sender's queue on an instance that is stored.
//!
//! # Invariants
//!
//! - The stored file and its attributes never change, and none of them reaches the sender.
//! - The result is a receipt for a new write of the stored file. The cluster deduplicates that
//!   write only if the stored version is sufficiently durable.

use std::io;

use crc_fast::{CrcAlgorithm, Digest};
use futures::{StreamExt, TryStreamExt};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::part10::locate_data_set;
use pacsvault_ports::{
    peer::{Class, RequestError},
    trace_context::TraceContext,
};

use crate::storage::{Archive, write::PutOutput};
use crate::{storage::without_client, upload};

/// The longest preamble and File Meta Information of a stored file that is compared.
const FILE_META_BYTES_MAX: usize = 64 << 10;

/// Summarizes the data set of a file that is read in chunks.
///
/// Every incoming instance is summarized, so this uses a fast checksum instead of a cryptographic
/// hash. A sender that constructs a collision only causes its own instance to be ignored.
pub struct DataSetSummary {
    transfer_syntax: String,
    data_offset: u64,
    file_bytes: u64,
    checksum: Digest,
}

impl DataSetSummary {
    /// Returns an empty summary for the file that begins with `start`, or `None` if `start` does
    /// not contain the complete File Meta Information. All chunks of the file, including `start`,
    /// must then be passed to [`Self::update`].
    pub fn for_file(start: &[u8]) -> Option<Self> {
        let (transfer_syntax, data_offset) = locate_data_set(start)?;
        Some(Self {
            transfer_syntax,
            data_offset: data_offset as u64,
            file_bytes: 0,
            checksum: Digest::new(CrcAlgorithm::Crc64Nvme),
        })
    }

    pub fn update(&mut self, chunk: &[u8]) {
        let remaining_meta_bytes = self.data_offset.saturating_sub(self.file_bytes);
        let data = usize::try_from(remaining_meta_bytes)
            .ok()
            .and_then(|skipped_bytes| chunk.get(skipped_bytes..));
        self.checksum.update(data.unwrap_or_default());
        self.file_bytes += chunk.len() as u64;
    }

    fn data_set_bytes(&self) -> u64 {
        self.file_bytes.saturating_sub(self.data_offset)
    }
}

/// Returns a receipt for the stored instance if it has the data set that `received` summarizes, and
/// `None` if it differs, is missing, or the caller is not allowed to read it.
///
/// # Errors
///
/// Fails if the stored instance cannot be read or written again.
pub async fn acknowledge_if_stored(
    archive: &Archive,
    mut header: PutHeader,
    received: &DataSetSummary,
) -> Result<Option<PutOutput>, RequestError> {
    let read_as_gateway = |query| {
        TraceContext::current()
            .with_actor(without_client())
            .attach(archive.get(query))
    };
    let file = match read_as_gateway(GetQuery::whole(header.key.clone())).await {
        Err(error) if error.is_denial() || error.class == Class::NotFound => return Ok(None),
        result => result?,
    };
    let version = file.committed_version().version;
    let size_bytes = file.committed_version().commit.size_bytes;
    // The write can create a version, and the sender can forge the checksum. Its attributes could
    // otherwise assign the stored instance to another patient.
    header.attributes = file.committed_version().attributes().to_vec();
    // A write with a more durable profile would be rejected as a replacement again.
    header.profile = Some(file.committed_version().commit.profile.clone());
    // A short file ends within the first loop, and is polled again by the second.
    let mut file = file.fuse();
    let mut start = Vec::new();
    while start.len() < FILE_META_BYTES_MAX
        && let Some(chunk) = file.try_next().await?
    {
        start.extend_from_slice(&chunk);
    }
    let Some(mut stored) = DataSetSummary::for_file(&start).filter(|stored| {
        stored.transfer_syntax == received.transfer_syntax
            && size_bytes.checked_sub(stored.data_offset) == Some(received.data_set_bytes())
    }) else {
        return Ok(None);
    };
    stored.update(&start);
    drop(start);
    while let Some(chunk) = file.try_next().await? {
        stored.update(&chunk);
    }
    if stored.checksum.finalize() != received.checksum.finalize() {
        return Ok(None);
    }
    let same_version = GetQuery {
        version: Some(version),
        ..GetQuery::whole(header.key.clone())
    };
    let file = read_as_gateway(same_version).await?;
    upload::put(archive, header, file.map_err(io::Error::other))
        .await
        .map(Some)
}
