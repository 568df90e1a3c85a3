//! The implementation of [`Mode::ViaNode`](crate::Mode::ViaNode), which uses a node's `Archive`
//! service.
//!
//! A write succeeds only if its receipt verifies against the cluster's CA and matches the key and
//! content that were sent. Later reads by this client reflect that write on every node. If the
//! source fails, the upload is reset, so the node stores nothing. If a node fails during a read,
//! another node resumes at the same offset.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt, Stream, StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_api::{
    RetrieveRequest, StoreHeader, StoreRequest, StoreResponse, StoreTrailer,
    dicom_service_client::DicomServiceClient, retrieve_response, store_request,
};
use pacsvault_coordinator::{
    GetQuery, PutHeader, ShardCheck, ShardFinding,
    retry::{backoff, is_retryable},
};
use pacsvault_imaging::accept::StoreOptions;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ObjectKey, ShardIndex, StripeIndex, VersionNumber, VolumeId},
    layout::Layout,
    limits::MESSAGE_BYTES_MAX,
    receipt::Receipt,
    wire::{InvalidField, parse, v1},
};
use pacsvault_ports::{
    BoxFuture,
    file_stream::FileStream,
    peer::{Class, ErrorCode, Freshness, Lane, List, ListPage, Lookup, RequestError, Target},
};
use pacsvault_proto::internal::v1::archive_client::ArchiveClient;
use pacsvault_transport::{
    status::error_from_status,
    thin::{Channel, ThinDownload},
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use crate::{
    connection::Connection,
    content::Content,
    read::ContentStream,
    receipt::verify as verify_signed_receipt,
    source::{ChunkStream, Source},
    write::{ProgressCallback, PutOutput},
};

/// The interval between progress callbacks.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for the first response to a read.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for verifying all shards of a small object.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// Each multiple of this size adds a second to [`VERIFY_TIMEOUT`], which allows for a link of about
/// 1 Mbit/s. The node fails sooner if a shard stops making progress.
const VERIFY_BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// The delay after which a read-only request is also sent to the next node.
const HEDGE_DELAY: Duration = Duration::from_secs(2);
/// The size of one upload message.
const CHUNK_BYTES: u64 = 256 << 10;
/// The number of consecutive failures without progress that are retried. The backoff totals about
/// six to nine seconds, depending on jitter.
const RETRIES_MAX: u32 = 6;
/// How long a read is retried while the nodes report that they cannot reach enough shards.
const UNAVAILABLE_RETRY_WINDOW: Duration = Duration::from_millis(4_900);
/// The maximum number of nodes that a deletion tries in search of the leader.
const REDIRECTS_MAX: u32 = 128;
/// The idle timeout during a read. A node that is waiting for memory or for shards sends empty
/// chunks more often than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Delegates to a node, except for metadata operations that this process can perform itself.
pub struct ViaNode(pub Arc<Connection>);

impl Content for ViaNode {
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        progress: ProgressCallback<'a>,
    ) -> BoxFuture<'a, Result<PutOutput, RequestError>> {
        Box::pin(put_on_node(
            &self.0,
            header,
            source.chunks(CHUNK_BYTES),
            progress,
        ))
    }

    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<CommittedVersion, RequestError>> {
        Box::pin(async move {
            let lookup_locally = || {
                self.0
                    .coordinator
                    .lookup(&lookup.key, lookup.version, lookup.freshness)
            };
            match self.0.coordinator.check_keys() {
                Ok(()) => lookup_locally().await,
                Err(_) => match lookup_on_node(&self.0, lookup.clone()).await {
                    Err(error)
                        if error.code == ErrorCode::KeysUnavailable
                            && lookup.key.document().is_none() =>
                    {
                        lookup_locally().await
                    }
                    result => result,
                },
            }
        })
    }

    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, RequestError>> {
        Box::pin(async move {
            match self.0.coordinator.check_keys() {
                Ok(()) => self.0.coordinator.list(list).await,
                Err(_) => match list_on_node(&self.0, list.clone()).await {
                    Err(error) if error.code == ErrorCode::KeysUnavailable => {
                        self.0.coordinator.list(list).await
                    }
                    result => result,
                },
            }
        })
    }

    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, RequestError>> {
        // The keyring is needed only to encrypt the name of a document.
        if key.document().is_none() || self.0.coordinator.check_keys().is_ok() {
            return Box::pin(self.0.coordinator.delete(key, version));
        }
        Box::pin(delete_on_node(&self.0, key, version))
    }

    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<ContentStream, RequestError>> {
        Box::pin(async move {
            let lookup = Lookup {
                key: query.key.clone(),
                version: query.version,
                freshness: query.freshness,
            };
            let committed = self.lookup(lookup).await?;
            let result = read_on_node(&self.0, committed, &query).await;
            result.map_err(|error| match (error.class, query.version) {
                // The version that was current has been deleted since the lookup. Other versions
                // may exist, so `NotFound` would be incorrect.
                (Class::NotFound, None) => {
                    let message = format!(
                        "{} was modified during the lookup; retry the read",
                        query.key
                    );
                    RequestError::new(Class::Retry, ErrorCode::Conflict, message)
                }
                _ => error,
            })
        })
    }

    fn verify<'a>(
        &'a self,
        committed: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<Vec<ShardCheck>, RequestError>> {
        Box::pin(verify_on_node(&self.0, committed))
    }

    fn issue_receipt<'a>(
        &'a self,
        committed: &'a CommittedVersion,
    ) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), RequestError>> {
        Box::pin(issue_receipt_on_node(&self.0, committed))
    }
}

/// Returns the metadata of one version, decrypted by a node.
async fn lookup_on_node(
    connection: &Connection,
    lookup: Lookup,
) -> Result<CommittedVersion, RequestError> {
    let freshness = connection
        .coordinator
        .required_freshness(Some(&lookup.key), lookup.freshness);
    let send = |host: Target| {
        let request = v1::HeadRequest {
            key: Some((&lookup.key).into()),
            version: lookup.version.map(|version| version.0),
            freshness: Some(freshness.into()),
        };
        async move {
            let reply = archive_client(connection, &host)?
                .head(request)
                .await
                .map_err(|status| error_from_status(&status, true))?;
            parse("stored", reply.into_inner().stored)
                .map_err(|invalid_field| malformed_response_error(&invalid_field))
        }
    };
    connection
        .call_any_node(HEDGE_DELAY, RESPONSE_TIMEOUT, send)
        .await
}

async fn list_on_node(connection: &Connection, mut list: List) -> Result<ListPage, RequestError> {
    list.freshness = connection
        .coordinator
        .required_freshness(None, list.freshness);
    let send = |host: Target| {
        let request = v1::ListRequest::from(&list);
        async move {
            let reply = archive_client(connection, &host)?
                .list(request)
                .await
                .map_err(|status| error_from_status(&status, true))?;
            reply
                .into_inner()
                .try_into()
                .map_err(|invalid_field| malformed_response_error(&invalid_field))
        }
    };
    connection
        .call_any_node(HEDGE_DELAY, RESPONSE_TIMEOUT, send)
        .await
}

/// Deletes through a node, and tries another node after a failure that had no effect.
async fn delete_on_node(
    connection: &Connection,
    key: ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Vec<VersionNumber>, RequestError> {
    let mut failures = 0;
    let mut redirects = 0;
    loop {
        let host = connection.preferred_node().await?;
        let request = v1::DeleteRequest {
            key: Some((&key).into()),
            version: version.map(|version| version.0),
            on_behalf_of: String::new(),
        };
        let reply = archive_client(connection, &host)?
            .delete(request)
            .await
            .map_err(|status| error_from_status(&status, true));
        let error = match reply {
            Ok(reply) => {
                return Ok(reply
                    .into_inner()
                    .versions
                    .into_iter()
                    .map(VersionNumber)
                    .collect());
            }
            Err(error) => error,
        };
        connection.record_failure(&host, &error);
        // Only the leader deletes, so try the next node without a backoff.
        if error.code == ErrorCode::NotLeader && redirects < REDIRECTS_MAX {
            redirects += 1;
            continue;
        }
        failures += 1;
        if error.class != Class::Retry || failures > RETRIES_MAX {
            return Err(error);
        }
        connection
            .env
            .sleep(backoff(failures, connection.env.random()))
            .await;
    }
}

fn archive_client(
    connection: &Connection,
    host: &Target,
) -> Result<ArchiveClient<Channel>, RequestError> {
    let (channel, origin) = connection.peer.channel(host)?;
    Ok(ArchiveClient::with_origin(channel, origin).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

fn malformed_response_error(invalid_field: &InvalidField) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::Internal,
        format!("malformed response from a node: {invalid_field}"),
    )
}

/// Makes one attempt to write through the preferred node.
async fn put_on_node(
    connection: &Connection,
    header: PutHeader,
    chunks: ChunkStream,
    progress: ProgressCallback<'_>,
) -> Result<PutOutput, RequestError> {
    if header.bucket.is_some() {
        let message = "S3 writes cannot be sent through a node; they require a gateway \
                       certificate and the keyring";
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::Unsupported,
            message,
        ));
    }
    let key = header.key.clone();
    let declared_size_bytes = header.declared_size_bytes;
    let host = connection.preferred_node().await?;
    let archive = connection.peer.archive(&host)?;
    let send = |content| archive.put(header, content).boxed();
    let (response, digest) = upload(connection, &host, chunks, progress, send).await?;
    let matches = |receipt: &Receipt| {
        receipt.key == key
            && receipt.digest == digest
            && declared_size_bytes.is_none_or(|size| receipt.size_bytes == size)
    };
    acknowledge(
        connection,
        &host,
        &response.signed_receipt,
        response.created,
        matches,
    )
}

/// Makes one attempt to store a DICOM file through the public API of the preferred node.
pub async fn store_on_node(
    connection: &Connection,
    options: &StoreOptions,
    source: &Source,
    progress: ProgressCallback<'_>,
) -> Result<PutOutput, RequestError> {
    let tenant = &connection.config.tenant;
    let header = store_request::Part::Header(StoreHeader {
        tenant: tenant.to_string(),
        skip_receipt: false,
        size_bytes: options.size_bytes,
        profile: options
            .profile
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        strict: options.strict,
        default_issuer: options.default_issuer.clone(),
    });
    let host = connection.preferred_node().await?;
    let (channel, origin) = connection.peer.channel_for_lane(&host, Lane::Uploads)?;
    let send = |content: BoxStream<'static, Bytes>| {
        let trailer = StoreTrailer {
            size_bytes: 0,
            digest: options
                .digest
                .map(|digest| Bytes::copy_from_slice(&digest.0))
                .unwrap_or_default(),
        };
        // `content` ends only if the whole source has been read.
        let rest = content
            .map(Some)
            .chain(stream::iter([None]))
            .scan(trailer, |trailer, chunk| {
                trailer.size_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
                let part = chunk.map_or_else(
                    || store_request::Part::Trailer(trailer.clone()),
                    store_request::Part::Data,
                );
                std::future::ready(Some(part))
            });
        let parts = stream::iter([header]).chain(rest);
        let requests = parts.map(|part| StoreRequest { part: Some(part) });
        store_call(DicomServiceClient::with_origin(channel, origin), requests).boxed()
    };
    let (response, digest) = upload(
        connection,
        &host,
        source.chunks(CHUNK_BYTES),
        progress,
        send,
    )
    .await?;
    let matches = |receipt: &Receipt| {
        receipt.key.tenant == *tenant && (receipt.digest == digest || response.is_equivalent)
    };
    acknowledge(
        connection,
        &host,
        &response.signed_receipt,
        response.created,
        matches,
    )
}

async fn store_call(
    mut node: DicomServiceClient<Channel>,
    requests: impl Stream<Item = StoreRequest> + Send + 'static,
) -> Result<StoreResponse, RequestError> {
    Ok(node
        .store(requests)
        .await
        .map_err(|status| error_from_status(&status, true))?
        .into_inner())
}

/// Starts to read an instance in the outgoing view, through the public API of any node.
pub async fn retrieve_on_node(
    connection: &Connection,
    version: &CommittedVersion,
) -> Result<FileStream, RequestError> {
    let key = &version.commit.key;
    let [study, series, instance] = [key.study(), key.series(), key.instance()]
        .map(|uid| uid.map(ToString::to_string).unwrap_or_default());
    let request = &RetrieveRequest {
        tenant: key.tenant.to_string(),
        study,
        series,
        instance,
        version: Some(version.version.0),
    };
    let send = |host: Target| async move {
        let (channel, origin) = connection.peer.channel(&host)?;
        let response = DicomServiceClient::with_origin(channel, origin)
            .retrieve(request.clone())
            .await;
        Ok(response
            .map_err(|status| error_from_status(&status, true))?
            .into_inner())
    };
    let messages = connection
        .call_any_node(HEDGE_DELAY, RESPONSE_TIMEOUT, send)
        .await?;
    let chunks = stream::try_unfold(messages, |mut messages| async move {
        loop {
            let message = messages
                .message()
                .await
                .map_err(|status| error_from_status(&status, true))?;
            match message.and_then(|message| message.part) {
                Some(retrieve_response::Part::Start(_)) => {}
                Some(retrieve_response::Part::Data(chunk)) => return Ok(Some((chunk, messages))),
                Some(retrieve_response::Part::End(_)) => return Ok(None),
                None => {
                    return Err(RequestError::new(
                        Class::Retry,
                        ErrorCode::ConnectionLost,
                        "the node ended the download early; retry the read",
                    ));
                }
            }
        }
    });
    Ok(chunks.map(|chunk| chunk.map_err(io::Error::other)).boxed())
}

/// Passes `chunks` to the call that `send` makes. Returns its response and the digest of what was sent.
async fn upload<T, F: Future<Output = Result<T, RequestError>>>(
    connection: &Connection,
    host: &Target,
    chunks: ChunkStream,
    progress: ProgressCallback<'_>,
    send: impl FnOnce(BoxStream<'static, Bytes>) -> F,
) -> Result<(T, Digest), RequestError> {
    let sent = Arc::<SentContent>::default();
    let (end_sender, mut end_receiver) = oneshot::channel();
    let upload = send(request_stream(chunks, sent.clone(), end_sender).boxed());
    tokio::pin!(upload);
    let mut source_ended = false;
    let response = loop {
        tokio::select! {
            result = &mut upload => break result,
            end = &mut end_receiver, if !source_ended => {
                source_ended = true;
                match end {
                    // If the request stream has been dropped, the node has already responded or the
                    // connection has failed. `upload` reports either case.
                    Ok(SourceEnd::Complete(confirm)) => drop(confirm.send(())),
                    // Returning drops `upload`, which resets the request stream.
                    Ok(SourceEnd::Failed(error)) => return Err(error),
                    Err(_) => {}
                }
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL) => progress(sent.size_bytes.load(Ordering::Relaxed)),
        }
    };
    let response = response
        .inspect_err(|error| connection.record_failure(host, error))
        .map_err(|error| match error.code {
            // Only this node is known to be cut off. Another node may still reach the cluster.
            ErrorCode::NoLeader | ErrorCode::NodesUnresponsive => RequestError {
                code: ErrorCode::Unavailable,
                ..error
            },
            _ => error,
        })?;
    progress(sent.size_bytes.load(Ordering::Relaxed));
    let digest = Digest(*sent.hasher.lock().finalize().as_bytes());
    Ok((response, digest))
}

/// Verifies the receipt of a write, and makes later reads of this client reflect the write.
fn acknowledge(
    connection: &Connection,
    host: &Target,
    signed_receipt: &[u8],
    created: bool,
    matches_request: impl Fn(&Receipt) -> bool,
) -> Result<PutOutput, RequestError> {
    let receipt = verify_receipt(connection, signed_receipt, host)?;
    if !matches_request(&receipt) {
        let message = format!(
            "the receipt from {} for {} does not match the key or content that was sent",
            host.address, receipt.key
        );
        return Err(RequestError::new(
            Class::Unknown,
            ErrorCode::ReceiptMismatch,
            message,
        ));
    }
    connection
        .coordinator
        .record_write(&receipt.key, receipt.index);
    Ok(PutOutput {
        receipt,
        signed_receipt: signed_receipt.to_vec(),
        created,
        attempts: 1,
        is_null_version: false,
    })
}

/// The size and digest of the content sent so far.
#[derive(Default)]
struct SentContent {
    size_bytes: AtomicU64,
    hasher: Mutex<blake3::Hasher>,
}

/// How the source ended.
enum SourceEnd {
    /// All content was sent. The request stream ends after a confirmation on this channel.
    Complete(oneshot::Sender<()>),
    Failed(RequestError),
}

/// Converts the chunks into a request stream that ends cleanly only after the caller confirms it.
///
/// The connection's task polls the stream, and may continue to do so after the write is canceled.
/// Without the confirmation, a canceled write could appear to the node as a complete, shorter
/// object.
fn request_stream(
    chunks: ChunkStream,
    sent: Arc<SentContent>,
    end_sender: oneshot::Sender<SourceEnd>,
) -> impl Stream<Item = Bytes> + Send + 'static {
    stream::unfold(
        (chunks, sent, end_sender),
        async |(mut chunks, sent, end_sender)| {
            let end = match chunks.next().await {
                Some(Ok(chunk)) => {
                    sent.size_bytes
                        .fetch_add(chunk.len() as u64, Ordering::Relaxed);
                    sent.hasher.lock().update(&chunk);
                    return Some((chunk, (chunks, sent, end_sender)));
                }
                Some(Err(error)) => SourceEnd::Failed(error),
                None => {
                    let (confirm, confirmed) = oneshot::channel();
                    if end_sender.send(SourceEnd::Complete(confirm)).is_ok()
                        && confirmed.await.is_ok()
                    {
                        return None;
                    }
                    return std::future::pending().await;
                }
            };
            // If the receiver has been dropped, the write was canceled.
            let _ = end_sender.send(end);
            std::future::pending().await
        },
    )
}

fn verify_receipt(
    connection: &Connection,
    signed: &[u8],
    host: &Target,
) -> Result<Receipt, RequestError> {
    let verified = verify_signed_receipt(signed, connection.credential_store.current().ca_pem());
    let (receipt, _) = verified.map_err(|error| {
        let message = format!("cannot verify the receipt from {}: {error}", host.address);
        RequestError::new(Class::Unknown, ErrorCode::ReceiptMismatch, message)
    })?;
    Ok(receipt)
}

/// Starts reading a version.
async fn read_on_node(
    connection: &Arc<Connection>,
    committed: CommittedVersion,
    query: &GetQuery,
) -> Result<ContentStream, RequestError> {
    let offset = query.offset_bytes;
    let len = query.len_bytes;
    let freshness = query.freshness.or(Freshness::AtLeast(committed.index));
    let size_bytes = committed.commit.size_bytes;
    if offset > size_bytes {
        let message = format!(
            "invalid range: it starts at byte {offset}, but {} is {size_bytes} bytes long",
            committed.commit.key
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidRange,
            message,
        ));
    }
    let remaining_bytes = len.unwrap_or(u64::MAX).min(size_bytes - offset);
    let hasher = (remaining_bytes == size_bytes).then(blake3::Hasher::new);
    let response =
        start_download(connection, &committed, freshness, offset, remaining_bytes).await?;
    let connection = connection.clone();
    let metadata = committed.clone();
    let download = ResumableDownload {
        connection,
        committed,
        freshness,
        response,
        position: offset,
        remaining_bytes,
        failures: 0,
        failing_since: None,
        hasher,
        is_finished: false,
    };
    let chunks = stream::unfold(download, async |mut download| {
        Some((download.next().await?, download))
    });
    Ok(ContentStream::new(metadata, chunks))
}

/// A response stream from one node.
struct NodeDownload {
    host: Target,
    stream: ThinDownload,
}

/// A read that fails over between nodes.
struct ResumableDownload {
    connection: Arc<Connection>,
    committed: CommittedVersion,
    freshness: Freshness,
    response: NodeDownload,
    /// The offset of the next chunk.
    position: u64,
    remaining_bytes: u64,
    /// The number of failures since the last chunk was received.
    failures: u32,
    /// The time of the first of those failures.
    failing_since: Option<Instant>,
    /// The hash of the bytes received so far. It is `None` for a partial read, because the stored
    /// digest covers the entire object.
    hasher: Option<blake3::Hasher>,
    is_finished: bool,
}

impl ResumableDownload {
    async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        if self.is_finished {
            return None;
        }
        loop {
            let next = tokio::time::timeout(IDLE_TIMEOUT, self.response.stream.next()).await;
            let timed_out = |_| {
                let message = format!(
                    "download timed out: {} sent no data for {} s",
                    self.response.host.address,
                    IDLE_TIMEOUT.as_secs()
                );
                Some(Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::Timeout,
                    message,
                )))
            };
            let error = match next.unwrap_or_else(timed_out) {
                Some(Ok(chunk)) if chunk.is_empty() => continue,
                Some(Ok(chunk)) if chunk.len() as u64 <= self.remaining_bytes => {
                    self.remaining_bytes -= chunk.len() as u64;
                    self.position += chunk.len() as u64;
                    self.failures = 0;
                    self.failing_since = None;
                    if let Some(hasher) = &mut self.hasher {
                        hasher.update(&chunk);
                    }
                    return Some(Ok(chunk));
                }
                Some(Ok(_)) => {
                    return self.fail(ErrorCode::Internal, "sent more data than requested");
                }
                Some(Err(error)) => error,
                None if self.remaining_bytes > 0 => {
                    let message = format!(
                        "{} ended the download before all data was received; retry the read",
                        self.response.host.address
                    );
                    RequestError::new(Class::Retry, ErrorCode::ConnectionLost, message)
                }
                None => {
                    self.is_finished = true;
                    let digest = self
                        .hasher
                        .take()
                        .map(|hasher| Digest(*hasher.finalize().as_bytes()))?;
                    if self.committed.digest() == Some(digest) {
                        return None;
                    }
                    return self.fail(
                        ErrorCode::ReadDigestMismatch,
                        "sent data that does not match the stored BLAKE3 digest; discard the data \
                         and report this error",
                    );
                }
            };
            if let Err(error) = self.resume(error).await {
                self.is_finished = true;
                return Some(Err(error));
            }
        }
    }

    /// Resumes the read after a failure, on another node if possible.
    async fn resume(&mut self, error: RequestError) -> Result<(), RequestError> {
        self.failures += 1;
        let failing_since = *self.failing_since.get_or_insert_with(Instant::now);
        let lacks_shards = error.code == ErrorCode::DataUnavailable
            && failing_since.elapsed() > UNAVAILABLE_RETRY_WINDOW;
        if !is_retryable(error.class) || self.failures > RETRIES_MAX || lacks_shards {
            return Err(error);
        }
        self.connection.record_failure(&self.response.host, &error);
        let env = &self.connection.env;
        env.sleep(backoff(self.failures, env.random())).await;
        self.response = start_download(
            &self.connection,
            &self.committed,
            self.freshness,
            self.position,
            self.remaining_bytes,
        )
        .await?;
        Ok(())
    }

    fn fail(&mut self, code: ErrorCode, problem: &str) -> Option<Result<Bytes, RequestError>> {
        self.is_finished = true;
        Some(Err(RequestError::new(
            Class::Bug,
            code,
            format!(
                "cannot read {}: the node {problem}",
                self.committed.commit.key
            ),
        )))
    }
}

/// Starts reading `len` bytes at `offset`.
async fn start_download(
    connection: &Connection,
    committed: &CommittedVersion,
    freshness: Freshness,
    offset: u64,
    len: u64,
) -> Result<NodeDownload, RequestError> {
    let query = GetQuery {
        key: committed.key(),
        version: Some(committed.version),
        offset_bytes: offset,
        len_bytes: Some(len),
        freshness,
    };
    let send = |host: Target| {
        let query = query.clone();
        async move {
            let download = connection.peer.archive(&host)?.get(query).await?;
            Ok(NodeDownload {
                host,
                stream: download,
            })
        }
    };
    let response = connection
        .call_any_node(HEDGE_DELAY, RESPONSE_TIMEOUT, send)
        .await?;
    if response.stream.len_bytes == len && response.stream.version == committed.version {
        return Ok(response);
    }
    let message = format!(
        "cannot read {len} bytes of {}: the node returned the wrong length or version",
        committed.commit.key
    );
    Err(RequestError::new(Class::Bug, ErrorCode::Internal, message))
}

/// Requests that a node verify every shard of the current version. Fails with a retryable conflict
/// if `committed` is not the current version.
async fn verify_on_node(
    connection: &Connection,
    committed: &CommittedVersion,
) -> Result<Vec<ShardCheck>, RequestError> {
    let layout = connection.coordinator.layout().await?;
    let key = &committed.key();
    let send = |host: Target| {
        let request = v1::VerifyRequest {
            key: Some(key.into()),
            ..v1::VerifyRequest::default()
        };
        async move {
            let reply = archive_client(connection, &host)?.verify(request).await;
            let mut replies = reply
                .map_err(|status| error_from_status(&status, true))?
                .into_inner();
            let first = replies
                .message()
                .await
                .map_err(|status| error_from_status(&status, true))?;
            first.ok_or_else(|| {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::ConnectionLost,
                    "the node closed the stream before verification finished",
                )
            })
        }
    };
    // Verification reads every shard. The hedge delay equals the timeout, so that two nodes do not
    // do this work concurrently.
    let stored_bytes: u64 = committed
        .commit
        .required_stripes()
        .map(|(_, stripe)| stripe.stripe_bytes)
        .sum();
    let transfer_s = stored_bytes / VERIFY_BYTES_PER_SECOND_MIN;
    let time_limit = VERIFY_TIMEOUT + Duration::from_secs(transfer_s);
    let reply = connection
        .call_any_node(time_limit, time_limit, send)
        .await?;
    if reply.version != committed.version.0 {
        let message = format!(
            "version {} of {key} was written during verification; run the verification again",
            reply.version
        );
        return Err(RequestError::new(
            Class::Retry,
            ErrorCode::Conflict,
            message,
        ));
    }
    Ok(shard_checks(committed, &layout, &reply.problems))
}

/// Builds a result for every shard. The node reports only problems, so a shard that is not in
/// `problems` has been verified.
fn shard_checks(
    committed: &CommittedVersion,
    layout: &Layout,
    problems: &[v1::ShardReport],
) -> Vec<ShardCheck> {
    let finding = |stripe: u32, shard: u8| {
        let problem = problems
            .iter()
            .find(|problem| problem.stripe == stripe && problem.shard == u32::from(shard));
        let Some(problem) = problem else {
            return ShardFinding::Verified;
        };
        match problem.health() {
            v1::ShardHealth::Good => ShardFinding::Verified,
            v1::ShardHealth::Missing => ShardFinding::Missing,
            v1::ShardHealth::Unreachable => ShardFinding::Unreachable(problem.detail.clone()),
            v1::ShardHealth::Corrupt | v1::ShardHealth::Unspecified => {
                ShardFinding::Corrupt(problem.detail.clone())
            }
        }
    };
    let check = |stripe: u32, shard: u8, volume: VolumeId| {
        let node = layout.node_of(volume);
        ShardCheck {
            stripe: StripeIndex(stripe),
            shard: ShardIndex(shard),
            volume,
            node: node.map(|node| node.id),
            site: node.map(|node| node.site.clone()),
            finding: finding(stripe, shard),
        }
    };
    let stripes = committed.commit.required_stripes();
    stripes
        .flat_map(|(StripeIndex(stripe), record)| {
            record
                .placement
                .iter()
                .zip(0_u8..)
                .map(move |(volume, shard)| (stripe, shard, *volume))
        })
        .map(|(stripe, shard, volume)| check(stripe, shard, volume))
        .collect()
}

/// Requests a receipt from a node and verifies it.
async fn issue_receipt_on_node(
    connection: &Connection,
    committed: &CommittedVersion,
) -> Result<(Receipt, Vec<u8>), RequestError> {
    let key = &committed.key();
    let send = |host: Target| {
        let request = v1::ReceiptRequest {
            key: Some(key.into()),
            version: Some(committed.version.0),
            freshness: Some(Freshness::AtLeast(committed.index).into()),
        };
        async move {
            let reply = archive_client(connection, &host)?.receipt(request).await;
            let signed = reply
                .map_err(|status| error_from_status(&status, true))?
                .into_inner()
                .signed_receipt
                .to_vec();
            Ok((verify_receipt(connection, &signed, &host)?, signed))
        }
    };
    connection
        .call_any_node(HEDGE_DELAY, RESPONSE_TIMEOUT, send)
        .await
}
