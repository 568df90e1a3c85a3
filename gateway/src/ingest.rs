//! Streams an incoming DICOM instance into the cluster. C-STORE and STOW-RS share this path.
//!
//! # Invariants
//!
//! - Success is reported only after the cluster has returned a receipt. While the site is isolated,
//!   an instance from a peer with `store_and_forward` is validated and queued instead.
//! - The stored object is exactly the received bytes. If they lack part of the prefix that a DICOM
//!   file has before its data set, the missing part is prepended. If the same data set is already
//!   stored with another prefix and cannot be replaced, the stored file is acknowledged instead.
//! - Only the header and a few chunks of an instance are buffered here. A long header is charged to
//!   the sender's memory budget.
//! - An instance whose transfer is interrupted, or that has a [`Defect`], is not stored.
//! - A rejection note is acknowledged only after its rejections have been committed.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use pacsvault_client::{PutOutput, gateway::for_client, v1};
use pacsvault_coordinator::PutHeader;
use pacsvault_dicom::{
    Header,
    part10::{locate_data_set, missing_prefix},
    read, read_start, rejection_note, tags,
    validation::{self, AffectedSop, DeclaredDataSet, Defect},
};
use pacsvault_gateway_upload as upload;
use pacsvault_model::config::Peer;
use pacsvault_model::{
    ids::{ObjectKey, Uid, WallMillis},
    study_view::assign_issuer,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use tokio::{sync::Mutex, time::timeout};

pub use crate::ingest_error::IngestError;
use crate::{
    gateway::{Gateway, attribute_value},
    instance_index::EntryBuilder,
    queued, rejection_notes,
    resend::{self, DataSetSummary},
    truncation::reject_incomplete,
};

/// The header is first parsed when this many bytes are buffered, and again each time the buffer has
/// grown fourfold. Most headers have a few kilobytes.
const FIRST_PARSE_BYTES: usize = 64 << 10;
/// The maximum size of a header. The header must be buffered, because it contains the UIDs that
/// form the object key.
const HEADER_BYTES_MAX: usize = 64 << 20;
/// The size of the largest chunk that the endpoints usually pass on.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// A header that exceeds this size is rare, and must arrive within [`LONG_HEADER_TIMEOUT`].
const LONG_HEADER_BYTES: usize = 1 << 20;
/// The time limit for reading a long header. It allows a header of the maximum size at 5 Mbit/s.
const LONG_HEADER_TIMEOUT: Duration = Duration::from_secs(120);

/// A stored instance.
#[derive(Debug)]
pub struct StoredInstance {
    pub header: Header,
    /// The result of the write, including its receipt. `None` if the instance was only queued.
    pub output: Option<PutOutput>,
}

type FileStream = stream::Fuse<stream::BoxStream<'static, io::Result<Bytes>>>;

/// The start of a file that is being received.
struct Head {
    bytes: Vec<u8>,
    /// Covers `bytes` once they are longer than the fixed buffers of a request.
    memory: Reservation,
}

impl Head {
    /// Appends chunks of `file` until the header can be parsed. Returns `None` if the header does
    /// not end within `bytes_max`.
    async fn read_header_within(
        &mut self,
        file: &mut FileStream,
        bytes_max: usize,
    ) -> Result<Option<Header>, IngestError> {
        while self.bytes.len() < bytes_max {
            let length = self.bytes.len();
            let next_parse_len = (length * 4).clamp(FIRST_PARSE_BYTES, bytes_max);
            if length > 0 {
                // The buffer is copied when it grows, and its last chunk can overshoot.
                let capacity = next_parse_len + CHUNK_BYTES_MAX;
                self.memory.grow_to((length + capacity) as u64).await?;
                self.bytes.reserve_exact(capacity - length);
                self.memory.shrink_to(capacity as u64);
            }
            while self.bytes.len() < next_parse_len {
                let Some(chunk) = file.next().await else {
                    return self.parse_as_file().await.map(Some);
                };
                self.bytes.extend_from_slice(&chunk?);
            }
            if let Some(header) = self.parse(read_start).await {
                return Ok(Some(header));
            }
        }
        Ok(None)
    }

    async fn read_header(&mut self, file: &mut FileStream) -> Result<Header, IngestError> {
        if let Some(header) = self.read_header_within(file, LONG_HEADER_BYTES).await? {
            return Ok(header);
        }
        let long_header = self.read_header_within(file, HEADER_BYTES_MAX);
        match timeout(LONG_HEADER_TIMEOUT, long_header).await {
            Ok(Ok(None)) => self.parse_as_file().await,
            Ok(Ok(Some(header))) => Ok(header),
            Ok(Err(error)) => Err(error),
            Err(elapsed) => Err(io::Error::from(elapsed).into()),
        }
    }

    /// Parses the buffered bytes as if they were the entire file.
    async fn parse_as_file(&mut self) -> Result<Header, IngestError> {
        Ok(self.parse(|bytes| read(bytes, bytes.len() as u64)).await?)
    }

    async fn parse<T: Send + 'static>(&mut self, parser: fn(&[u8]) -> T) -> T {
        let bytes = std::mem::take(&mut self.bytes);
        let (output, bytes) = budget::run_parser(move || (parser(&bytes), bytes)).await;
        self.bytes = bytes;
        output
    }

    /// Returns the bytes, which keep their reservation.
    fn into_bytes(mut self) -> Bytes {
        self.bytes.shrink_to_fit();
        self.memory.attach(self.bytes.into())
    }
}

/// The settings that apply to an incoming instance.
pub struct IngestOptions<'a> {
    /// The sending peer, which determines the tenant and the profile.
    pub peer: &'a Peer,
    /// If set, an instance of any other study is rejected.
    pub expected_study: Option<Uid>,
    /// The UIDs in the C-STORE command, with which the data set must agree.
    pub command: Option<AffectedSop<'a>>,
    /// The Issuer of Patient ID for an instance that has none, or an empty string.
    pub default_issuer: &'a str,
    /// Whether the gateway accepts rejection notes. The cluster also applies the access policy.
    pub may_reject: bool,
    /// For a forwarded instance, the value of [`PutHeader::started_at`].
    pub started_at: Option<WallMillis>,
}

/// Stores the DICOM file that `file` yields, and adds its entry to the instance index.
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
    let mut head = Head {
        bytes: Vec::new(),
        memory: Reservation::empty(),
    };
    let header = head.read_header(&mut file).await?;
    if options
        .expected_study
        .as_ref()
        .is_some_and(|study| *study != header.study)
    {
        return Err(IngestError::StudyMismatch(Box::new(header)));
    }
    let invalid = |defect| IngestError::Invalid(Box::new(header.clone()), defect);
    let accept_private = options.peer.accept_private;
    validation::check_uids(&header, options.command, accept_private).map_err(invalid)?;
    let prefix = missing_prefix(
        &head.bytes,
        attribute_value(&header.attributes, tags::SOP_CLASS_UID),
        header.instance.as_str(),
    );
    if !prefix.is_empty() {
        head.memory.grow_by(head.bytes.len() as u64).await?;
        head.bytes = [&prefix[..], &head.bytes].concat();
    }
    let head = head.into_bytes();
    let (syntax, offset_bytes) = locate_data_set(&head).ok_or_else(|| invalid(Defect::FileMeta))?;
    let declared = DeclaredDataSet {
        syntax,
        offset_bytes,
    };
    validation::check_encoding(&header, &declared, prefix.len(), accept_private)
        .map_err(invalid)?;
    let cluster_error = |error| IngestError::Cluster(Box::new(header.clone()), for_client(error));
    let isolation = gateway.client.coordinator().isolation();
    let should_queue = || gateway.can_queue_for(options.peer) && isolation.current().is_some();
    let mut is_queued = should_queue();
    if !is_queued {
        let admission = gateway.monitor.admit_write().await;
        // A gateway that has just started detects the isolation while the write waits.
        is_queued = should_queue();
        if !is_queued {
            admission.map_err(cluster_error)?;
        }
    }
    let mut put_header = PutHeader::new(
        ObjectKey::for_instance(&options.peer.tenant, &header),
        "application/dicom",
    );
    put_header.attributes.clone_from(&header.attributes);
    assign_issuer(&mut put_header.attributes, options.default_issuer);
    put_header.profile.clone_from(&options.peer.profile);
    put_header.started_at = options.started_at;
    let builder = EntryBuilder::new(&declared.syntax, declared.offset_bytes);
    let builder = Arc::new(Mutex::new(Some(builder)));
    let shared_builder = builder.clone();
    let summary = Arc::new(Mutex::new(DataSetSummary::for_file(&head)));
    let shared_summary = summary.clone();
    let defect = Arc::new(OnceLock::new());
    let file = stream::once(async { Ok(head) }).chain(file).boxed();
    let mut file = reject_incomplete(file, &declared, header.format, defect.clone());
    if rejection_note::is_key_object_selection(&header) {
        file = rejection_notes::apply_if_note(
            gateway,
            &header,
            options.peer,
            options.may_reject,
            file,
        )
        .await
        .map_err(|error| defect.get().cloned().map_or(error, invalid))?;
    }
    if is_queued {
        let result = Box::pin(enqueue(gateway, put_header, &options, file)).await;
        if let Some(defect) = defect.get() {
            return Err(invalid(defect.clone()));
        }
        result.map_err(cluster_error)?;
        return Ok(StoredInstance {
            header,
            output: None,
        });
    }
    let content = file.then(move |chunk| {
        let shared_builder = shared_builder.clone();
        let shared_summary = shared_summary.clone();
        async move {
            if let (Ok(chunk), Some(summary)) = (&chunk, shared_summary.lock().await.as_mut()) {
                summary.update(chunk);
            }
            let mut slot = shared_builder.lock().await;
            if let Ok(chunk) = &chunk
                && let Some(builder) = slot.take()
            {
                *slot = Some(builder.feed_async(chunk.clone()).await);
            }
            chunk
        }
    });
    let mut output = upload::put(&gateway.client, put_header.clone(), content).await;
    if let Some(defect) = defect.get() {
        return Err(invalid(defect.clone()));
    }
    if let Err(denial) = &output
        && denial.code == ErrorCode::ReplacementDenied
        && let Some(received) = summary.lock().await.take()
    {
        match resend::acknowledge_if_stored(&gateway.client, put_header, &received).await {
            Ok(Some(output)) => {
                return Ok(StoredInstance {
                    header,
                    output: Some(output),
                });
            }
            Ok(None) => {}
            Err(error) => output = Err(error),
        }
    }
    let output = output.map_err(cluster_error)?;
    let size_bytes = output.receipt.size_bytes;
    let builder = builder.lock().await.take();
    // If no entry can be built now, the first request for the metadata tries again.
    if let Some(builder) = builder
        && let Ok(entry) = builder.finish_async(size_bytes).await
    {
        gateway.index.add(&output.receipt, &entry);
    }
    gateway.record_stored(options.peer, &header, &output);
    Ok(StoredInstance {
        header,
        output: Some(output),
    })
}

async fn enqueue(
    gateway: &Gateway,
    header: PutHeader,
    options: &IngestOptions<'_>,
    file: stream::BoxStream<'static, io::Result<Bytes>>,
) -> Result<(), RequestError> {
    let peer = options.peer;
    let sender = v1::QueueSender {
        peer: peer.ae_title.clone(),
        default_issuer: options.default_issuer.to_owned(),
        accept_private: peer.accept_private,
        may_reject: options.may_reject,
    };
    queued::enqueue(&gateway.client, header, sender, file).await?;
    metrics::counter!("pacsvault_gateway_queued_instances_total", "peer" => peer.ae_title.clone())
        .increment(1);
    Ok(())
}
