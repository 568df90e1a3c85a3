//! Streams an incoming DICOM instance into the cluster. C-STORE and STOW-RS share this path.
//!
//! # Invariants
//!
//! - Success is reported only after the cluster has returned a receipt.
//! - The stored object is exactly the received bytes. If they lack part of the prefix that a DICOM
//!   file has before its data set, the missing part is prepended.
//! - Only the header and a few chunks of an instance are buffered here.
//! - An instance whose transfer is interrupted is not stored.

use std::{io, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt, stream};
use pacsvault_client::{PutOutput, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    Header,
    part10::{locate_data_set, missing_prefix},
    read, read_start, tags,
};
use pacsvault_model::ids::Uid;
use pacsvault_ports::peer::RequestError;
use tokio::{
    sync::{Mutex, Semaphore},
    time::timeout,
};

use crate::{
    config::Peer,
    gateway::{Gateway, attribute_value},
    series_index::EntryBuilder,
};

/// The header is first parsed when this many bytes are buffered, and again each time the buffer has
/// grown fourfold. Most headers have a few kilobytes.
const FIRST_PARSE_BYTES: usize = 64 << 10;
/// The maximum size of a header. The header must be buffered, because it contains the UIDs that
/// form the object key.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// A header that exceeds this size is rare and needs a permit from [`LONG_HEADER_PERMITS`].
const LONG_HEADER_BYTES: usize = 1 << 20;
/// Limits the number of long headers that are being read concurrently to 8, or about 512 MiB in
/// total. Instances with short headers never wait for a permit.
static LONG_HEADER_PERMITS: Semaphore = Semaphore::const_new(8);
/// The time limit for acquiring a permit and reading a long header. It allows a header of the
/// maximum size at 5 Mbit/s.
const LONG_HEADER_TIMEOUT: Duration = Duration::from_secs(120);

/// A stored instance.
#[derive(Debug)]
pub struct StoredInstance {
    pub header: Header,
    /// The result of the write, including its receipt.
    pub output: PutOutput,
}

/// The reason why an instance could not be stored.
#[derive(Debug, thiserror::Error)]
pub enum IngestError {
    /// The data is not a DICOM instance with a usable header.
    #[error(transparent)]
    Unreadable(#[from] pacsvault_dicom::Error),
    /// The instance belongs to a different study than the request specified.
    #[error("the instance belongs to study {}, which is not the study in the request", .0.study)]
    StudyMismatch(Box<Header>),
    /// The transfer failed or timed out while the header was being read.
    #[error("the transfer was interrupted: {0}")]
    Interrupted(#[from] io::Error),
    /// The write to the cluster failed.
    #[error("{1}")]
    Cluster(Box<Header>, RequestError),
}

impl IngestError {
    /// Returns the header of the instance, if it could be parsed.
    pub fn header(&self) -> Option<&Header> {
        match self {
            Self::StudyMismatch(header) | Self::Cluster(header, _) => Some(header),
            Self::Unreadable(_) | Self::Interrupted(_) => None,
        }
    }
}

type FileStream = stream::Fuse<stream::BoxStream<'static, io::Result<Bytes>>>;

/// Appends chunks of `file` to `head` until the header can be parsed. Returns `None` if the header
/// does not end within `bytes_max`.
async fn read_header_within(
    file: &mut FileStream,
    head: &mut BytesMut,
    bytes_max: usize,
) -> Result<Option<Header>, IngestError> {
    while head.len() < bytes_max {
        let next_parse_len = (head.len() * 4).clamp(FIRST_PARSE_BYTES, bytes_max);
        while head.len() < next_parse_len {
            let Some(chunk) = file.next().await else {
                return Ok(Some(read(&head[..], head.len() as u64)?));
            };
            head.extend_from_slice(&chunk?);
        }
        if let Some(header) = read_start(head) {
            return Ok(Some(header));
        }
    }
    Ok(None)
}

/// Continues to read a header that exceeds [`LONG_HEADER_BYTES`], after waiting for a permit.
async fn read_long_header(
    file: &mut FileStream,
    head: &mut BytesMut,
) -> Result<Header, IngestError> {
    let _permit = LONG_HEADER_PERMITS.acquire().await;
    match read_header_within(file, head, HEADER_BYTES_MAX).await? {
        Some(header) => Ok(header),
        None => Ok(read(&head[..], head.len() as u64)?),
    }
}

/// The settings that apply to an incoming instance.
pub struct IngestOptions<'a> {
    /// The sending peer, which determines the tenant and the profile.
    pub peer: &'a Peer,
    /// If set, an instance of any other study is rejected.
    pub expected_study: Option<Uid>,
}

/// Stores the DICOM file that `file` yields, and queues its entry for the series index.
///
/// # Errors
///
/// An error means that nothing was stored, except that the outcome is unknown after a
/// [`RequestError`] of class `Unknown`. It is always safe to send the instance again.
pub async fn ingest(
    gateway: &Gateway,
    file: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    options: IngestOptions<'_>,
) -> Result<StoredInstance, IngestError> {
    let mut file = file.boxed().fuse();
    let mut head = BytesMut::new();
    let mut header = match read_header_within(&mut file, &mut head, LONG_HEADER_BYTES).await? {
        Some(header) => header,
        None => timeout(LONG_HEADER_TIMEOUT, read_long_header(&mut file, &mut head))
            .await
            .map_err(io::Error::from)??,
    };
    if options
        .expected_study
        .is_some_and(|study| study != header.study)
    {
        return Err(IngestError::StudyMismatch(Box::new(header)));
    }
    let prefix = missing_prefix(
        &head,
        attribute_value(&header.attributes, tags::SOP_CLASS_UID),
        header.instance.as_str(),
    );
    if !prefix.is_empty() {
        head = [&prefix[..], &head].concat().as_slice().into();
    }
    let mut put_header = PutHeader::new(header.key(&options.peer.tenant), "application/dicom");
    put_header.attributes.clone_from(&header.attributes);
    put_header.profile.clone_from(&options.peer.profile);
    let builder =
        locate_data_set(&head).map(|(syntax, data_offset)| EntryBuilder::new(&syntax, data_offset));
    let builder = Arc::new(Mutex::new(builder));
    let shared_builder = builder.clone();
    let head = head.freeze();
    let content = stream::once(async { Ok(head) })
        .chain(file)
        .then(move |chunk| {
            let shared_builder = shared_builder.clone();
            async move {
                if let (Ok(chunk), Some(builder)) = (&chunk, shared_builder.lock().await.as_mut()) {
                    builder.feed(chunk);
                }
                chunk
            }
        });
    let output = gateway
        .client
        .put(put_header, &Source::stream(content), &|_| {})
        .await;
    let output = output.map_err(|error| IngestError::Cluster(Box::new(header.clone()), error))?;
    let series_key = (
        options.peer.tenant.clone(),
        header.study.clone(),
        header.series.clone(),
    );
    let write_id = output.receipt.write_id.to_string();
    let size_bytes = output.receipt.size_bytes;
    let builder = builder.lock().await.take();
    if builder
        .as_ref()
        .is_some_and(|builder| builder.is_truncated(size_bytes))
    {
        header
            .warnings
            .push("the file is truncated within its pixel data".to_owned());
    }
    if let Some(entry) =
        builder.and_then(|builder| builder.finish(&header.instance, write_id, size_bytes))
    {
        gateway.index.add(series_key, entry);
    }
    gateway.record_stored(options.peer, &header, &output);
    Ok(StoredInstance { header, output })
}
