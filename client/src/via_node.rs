//! The implementation of [`Mode::ViaNode`](crate::Mode::ViaNode), which uses a node's `Archive` service.
//!
//! A write succeeds only if its receipt verifies against the cluster's CA and matches the key and content that were
//! sent. Later reads by this client reflect that write on every node. If the source fails, the upload is reset, so the
//! node stores nothing. If a node fails during a read, another node resumes at the same offset.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use pacsvault_coordinator::{
    GetQuery, PutHeader, ShardCheck, ShardFinding,
    repeat::{backoff, worth_repeating},
};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, ObjectKey, ShardIndex, StripeIndex, VersionNumber, VolumeId},
    layout::Layout,
    limits::MESSAGE_BYTES_MAX,
    receipt::Receipt,
    wire::{Invalid, parse, v1},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, Freshness, List, ListPage, Lookup, RequestError, Target},
};
use pacsvault_proto::v1::archive_client::ArchiveClient;
use pacsvault_transport::{
    fault::fault_of,
    thin::{Channel, ThinDownload},
};
use tokio::sync::oneshot;

use crate::{
    connection::Connection,
    content::Content,
    read::ContentStream,
    receipt as proof,
    source::{Pieces, Source},
    write::{ProgressCallback, PutOutput},
};

/// The interval between progress callbacks.
const WATCH_EVERY: Duration = Duration::from_millis(100);
/// The timeout for the first response to a read.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// The timeout for verifying all shards of an object.
const VERIFIED_WITHIN: Duration = Duration::from_secs(30);
/// The delay after which a read-only request is also sent to the next node.
const OVERTAKEN_AFTER: Duration = Duration::from_secs(2);
/// The size of one upload message.
const PIECE_BYTES: u64 = 256 << 10;
/// The number of consecutive failures without progress that are retried. The backoff totals about six seconds.
const FALTERS_MAX: u32 = 6;
/// The idle timeout during a read. It is longer than a node's own timeouts for memory and shards.
const SILENT_MAX: Duration = Duration::from_secs(30);

/// Delegates to a node, except for metadata operations that this process can perform itself.
pub struct ViaNode(pub Arc<Connection>);

impl Content for ViaNode {
    fn put<'a>(
        &'a self,
        header: PutHeader,
        source: &'a Source,
        watch: ProgressCallback<'a>,
    ) -> BoxFuture<'a, Result<PutOutput, RequestError>> {
        Box::pin(put(&self.0, header, source.pieces(PIECE_BYTES), watch))
    }

    fn lookup(&self, lookup: Lookup) -> BoxFuture<'_, Result<CommittedVersion, RequestError>> {
        Box::pin(async move {
            let own = || self.0.coordinator.lookup(&lookup.key, lookup.version, lookup.freshness);
            match self.0.coordinator.check_keys() {
                Ok(()) => own().await,
                Err(_) => match find(&self.0, lookup.clone()).await {
                    Err(fault) if fault.code == ErrorCode::KeysUnavailable && lookup.key.document().is_none() => {
                        own().await
                    }
                    told => told,
                },
            }
        })
    }

    fn list(&self, list: List) -> BoxFuture<'_, Result<ListPage, RequestError>> {
        Box::pin(async move {
            match self.0.coordinator.check_keys() {
                Ok(()) => self.0.coordinator.list(list).await,
                Err(_) => match self::list(&self.0, list.clone()).await {
                    Err(fault) if fault.code == ErrorCode::KeysUnavailable => self.0.coordinator.list(list).await,
                    told => told,
                },
            }
        })
    }

    fn delete(
        &self,
        key: ObjectKey,
        version: Option<VersionNumber>,
    ) -> BoxFuture<'_, Result<Vec<VersionNumber>, RequestError>> {
        // Only names of documents need keys.
        if key.document().is_none() || self.0.coordinator.check_keys().is_ok() {
            return Box::pin(self.0.coordinator.delete(key, version));
        }
        Box::pin(delete(&self.0, key, version))
    }

    fn get(&self, query: GetQuery) -> BoxFuture<'_, Result<ContentStream, RequestError>> {
        Box::pin(async move {
            let lookup = Lookup { key: query.key.clone(), version: query.version, freshness: query.freshness };
            let sealed = self.lookup(lookup).await?;
            let reading = read(&self.0, sealed, &query).await;
            reading.map_err(|fault| match (fault.class, query.version) {
                // The version that was the newest is gone: that says nothing about others.
                (Class::NotFound, None) => {
                    let text = format!("{} was modified during the lookup; retry the read", query.key);
                    RequestError::new(Class::Retry, ErrorCode::Conflict, text)
                }
                _ => fault,
            })
        })
    }

    fn verify<'a>(&'a self, sealed: &'a CommittedVersion) -> BoxFuture<'a, Result<Vec<ShardCheck>, RequestError>> {
        Box::pin(verify(&self.0, sealed))
    }

    fn receipt<'a>(&'a self, sealed: &'a CommittedVersion) -> BoxFuture<'a, Result<(Receipt, Vec<u8>), RequestError>> {
        Box::pin(receipt(&self.0, sealed))
    }
}

/// Returns the metadata of one version, decrypted by a node.
async fn find(connection: &Connection, lookup: Lookup) -> Result<CommittedVersion, RequestError> {
    let freshness = connection.coordinator.fresh_for(Some(&lookup.key), lookup.freshness);
    let ask = |host: Target| {
        let request = v1::HeadRequest {
            key: Some((&lookup.key).into()),
            version: lookup.version.map(|version| version.0),
            freshness: Some(freshness.into()),
        };
        async move {
            let reply = archive(connection, &host)?.head(request).await.map_err(|status| fault_of(&status, true))?;
            parse("stored", reply.into_inner().stored).map_err(|invalid| malformed(&invalid))
        }
    };
    connection.anywhere(OVERTAKEN_AFTER, ANSWER_WITHIN, ask).await
}

async fn list(connection: &Connection, mut list: List) -> Result<ListPage, RequestError> {
    list.freshness = connection.coordinator.fresh_for(None, list.freshness);
    let ask = |host: Target| {
        let request = v1::ListRequest::from(&list);
        async move {
            let reply = archive(connection, &host)?.list(request).await.map_err(|status| fault_of(&status, true))?;
            reply.into_inner().try_into().map_err(|invalid| malformed(&invalid))
        }
    };
    connection.anywhere(OVERTAKEN_AFTER, ANSWER_WITHIN, ask).await
}

/// Deletes through a node, and tries another node after a failure that had no effect.
async fn delete(
    connection: &Connection,
    key: ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Vec<VersionNumber>, RequestError> {
    let mut falters = 0;
    loop {
        let host = connection.host().await?;
        let request = v1::DeleteRequest {
            key: Some((&key).into()),
            version: version.map(|version| version.0),
            on_behalf_of: String::new(),
        };
        let reply = archive(connection, &host)?.delete(request).await.map_err(|status| fault_of(&status, true));
        let fault = match reply {
            Ok(reply) => return Ok(reply.into_inner().versions.into_iter().map(VersionNumber).collect()),
            Err(fault) => fault,
        };
        connection.note_host(&host, &fault);
        falters += 1;
        if fault.class != Class::Retry || falters > FALTERS_MAX {
            return Err(fault);
        }
        connection.env.sleep(backoff(falters, connection.env.random())).await;
    }
}

fn archive(connection: &Connection, host: &Target) -> Result<ArchiveClient<Channel>, RequestError> {
    let (channel, origin) = connection.peer.channel(host)?;
    Ok(ArchiveClient::with_origin(channel, origin).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

fn malformed(invalid: &Invalid) -> RequestError {
    RequestError::new(Class::Bug, ErrorCode::Internal, format!("malformed response from a node: {invalid}"))
}

/// Makes one attempt to write through the preferred node.
async fn put(
    connection: &Connection,
    header: PutHeader,
    pieces: Pieces,
    watch: ProgressCallback<'_>,
) -> Result<PutOutput, RequestError> {
    if header.bucket.is_some() {
        let text = "S3 writes cannot be sent through a node; they require a gateway certificate and the keyring";
        return Err(RequestError::new(Class::Reject, ErrorCode::Unsupported, text));
    }
    let (key, size) = (header.key.clone(), header.declared_size_bytes);
    let (sent, (ended, mut ends)) = (Arc::<Sent>::default(), oneshot::channel());
    let host = connection.host().await?;
    let archive = connection.peer.archive(&host)?;
    let upload = archive.put(header, content(pieces, sent.clone(), ended));
    tokio::pin!(upload);
    let mut is_over = false;
    let stored = loop {
        tokio::select! {
            result = &mut upload => break result,
            end = &mut ends, if !is_over => {
                is_over = true;
                match end {
                    // Whose body is gone has an answer, or a broken connection: the upload tells.
                    Ok(End::Whole(confirm)) => drop(confirm.send(())),
                    // Leaving drops the upload, which resets it.
                    Ok(End::Broken(fault)) => return Err(fault),
                    Err(_) => {}
                }
            }
            () = tokio::time::sleep(WATCH_EVERY) => watch(sent.bytes.load(Ordering::Relaxed)),
        }
    };
    let stored = stored.inspect_err(|fault| connection.note_host(&host, fault)).map_err(|fault| match fault.code {
        // One node's word: another one may hear a leader.
        ErrorCode::NoLeader => RequestError { code: ErrorCode::Unavailable, ..fault },
        _ => fault,
    })?;
    watch(sent.bytes.load(Ordering::Relaxed));
    let digest = Digest(*sent.hasher.lock().unwrap_or_else(PoisonError::into_inner).finalize().as_bytes());
    let receipt = proven(connection, &stored.signed, &host)?;
    let ours = receipt.key == key && receipt.digest == digest && size.is_none_or(|size| receipt.size_bytes == size);
    if !ours {
        let text = format!(
            "the receipt from {} for {} does not match the key or content that was sent",
            host.address, receipt.key
        );
        return Err(RequestError::new(Class::Unknown, ErrorCode::ReceiptMismatch, text));
    }
    connection.coordinator.note_write(&key, receipt.index);
    Ok(PutOutput {
        receipt,
        signed_receipt: stored.signed.to_vec(),
        created: stored.first,
        attempts: 1,
        is_null_version: false,
    })
}

/// The size and digest of the content sent so far.
#[derive(Default)]
struct Sent {
    bytes: AtomicU64,
    hasher: Mutex<blake3::Hasher>,
}

/// How the source ended.
enum End {
    /// All content was sent. The request stream ends after a confirmation on this channel.
    Whole(oneshot::Sender<()>),
    Broken(RequestError),
}

/// Converts the chunks into a request stream that ends cleanly only after the caller confirms it.
///
/// The stream is polled by the connection's task. Without the confirmation, a canceled write could appear to the node
/// as a complete, shorter object.
fn content(pieces: Pieces, sent: Arc<Sent>, ended: oneshot::Sender<End>) -> impl Stream<Item = Bytes> + Send + 'static {
    stream::unfold((pieces, sent, ended), async |(mut pieces, sent, ended)| {
        let end = match pieces.next().await {
            Some(Ok(piece)) => {
                sent.bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
                sent.hasher.lock().unwrap_or_else(PoisonError::into_inner).update(&piece);
                return Some((piece, (pieces, sent, ended)));
            }
            Some(Err(fault)) => End::Broken(fault),
            None => {
                let (confirm, confirmed) = oneshot::channel();
                if ended.send(End::Whole(confirm)).is_ok() && confirmed.await.is_ok() {
                    return None;
                }
                return std::future::pending().await;
            }
        };
        // Nobody listens any more: the write was given up.
        let _ = ended.send(end);
        std::future::pending().await
    })
}

fn proven(connection: &Connection, signed: &[u8], host: &Target) -> Result<Receipt, RequestError> {
    let proven = proof::verify(signed, connection.trust.present().ca_pem());
    let (receipt, _) = proven.map_err(|error| {
        let text = format!("cannot verify the receipt from {}: {error}", host.address);
        RequestError::new(Class::Unknown, ErrorCode::ReceiptMismatch, text)
    })?;
    Ok(receipt)
}

/// Starts reading a version.
async fn read(
    connection: &Arc<Connection>,
    sealed: CommittedVersion,
    query: &GetQuery,
) -> Result<ContentStream, RequestError> {
    let (offset, len, freshness) =
        (query.offset_bytes, query.len_bytes, query.freshness.or(Freshness::AtLeast(sealed.index)));
    let size = sealed.commit.size_bytes;
    if offset > size {
        let text = format!("invalid range: it starts at byte {offset}, but {} is {size} bytes long", sealed.commit.key);
        return Err(RequestError::new(Class::Reject, ErrorCode::InvalidRange, text));
    }
    let left = len.unwrap_or(u64::MAX).min(size - offset);
    let hasher = (left == size).then(blake3::Hasher::new);
    let pieces = get(connection, (&sealed, freshness), offset, left).await?;
    let (connection, shown) = (connection.clone(), sealed.clone());
    let handed =
        Handed { connection, sealed, freshness, pieces, position: offset, left, falters: 0, hasher, over: false };
    let pieces = stream::unfold(handed, async |mut handed| Some((handed.next().await?, handed)));
    Ok(ContentStream::new(shown, pieces))
}

/// A response stream from one node.
struct Download {
    host: Target,
    download: ThinDownload,
}

/// A read that fails over between nodes.
struct Handed {
    connection: Arc<Connection>,
    sealed: CommittedVersion,
    freshness: Freshness,
    pieces: Download,
    /// The offset of the next chunk.
    position: u64,
    left: u64,
    /// The number of failures since the last chunk was received.
    falters: u32,
    hasher: Option<blake3::Hasher>,
    over: bool,
}

impl Handed {
    async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        if self.over {
            return None;
        }
        loop {
            let next = tokio::time::timeout(SILENT_MAX, self.pieces.download.next()).await;
            let silent = |_| {
                let text = format!(
                    "download timed out: {} sent no data for {} s",
                    self.pieces.host.address,
                    SILENT_MAX.as_secs()
                );
                Some(Err(RequestError::new(Class::Retry, ErrorCode::Timeout, text)))
            };
            let fault = match next.unwrap_or_else(silent) {
                Some(Ok(piece)) if piece.len() as u64 <= self.left => {
                    self.left -= piece.len() as u64;
                    self.position += piece.len() as u64;
                    self.falters = 0;
                    if let Some(hasher) = &mut self.hasher {
                        hasher.update(&piece);
                    }
                    return Some(Ok(piece));
                }
                Some(Ok(_)) => return self.fail(ErrorCode::Internal, "sent more data than requested"),
                Some(Err(fault)) => fault,
                None if self.left > 0 => {
                    let text = format!(
                        "{} ended the download before all data was received; retry the read",
                        self.pieces.host.address
                    );
                    RequestError::new(Class::Retry, ErrorCode::ConnectionLost, text)
                }
                None => {
                    self.over = true;
                    let digest = self.hasher.take().map(|hasher| Digest(*hasher.finalize().as_bytes()))?;
                    if self.sealed.digest() == Some(digest) {
                        return None;
                    }
                    return self.fail(
                        ErrorCode::ReadDigestMismatch,
                        "sent data that does not match the stored BLAKE3 digest; discard the data and report this \
                         error",
                    );
                }
            };
            if let Err(fault) = self.go_on(fault).await {
                self.over = true;
                return Some(Err(fault));
            }
        }
    }

    /// Resumes the read after a failure, on another node if possible.
    async fn go_on(&mut self, fault: RequestError) -> Result<(), RequestError> {
        self.falters += 1;
        if !worth_repeating(fault.class) || self.falters > FALTERS_MAX {
            return Err(fault);
        }
        self.connection.note_host(&self.pieces.host, &fault);
        let env = &self.connection.env;
        env.sleep(backoff(self.falters, env.random())).await;
        self.pieces = get(&self.connection, (&self.sealed, self.freshness), self.position, self.left).await?;
        Ok(())
    }

    fn fail(&mut self, code: ErrorCode, what: &str) -> Option<Result<Bytes, RequestError>> {
        self.over = true;
        Some(Err(RequestError::new(
            Class::Bug,
            code,
            format!("cannot read {}: the node {what}", self.sealed.commit.key),
        )))
    }
}

/// Starts reading `len` bytes at `offset`.
async fn get(
    connection: &Connection,
    (sealed, freshness): (&CommittedVersion, Freshness),
    offset: u64,
    len: u64,
) -> Result<Download, RequestError> {
    let query = GetQuery {
        key: sealed.key(),
        version: Some(sealed.version),
        offset_bytes: offset,
        len_bytes: Some(len),
        freshness,
    };
    let ask = |host: Target| {
        let query = query.clone();
        async move {
            let download = connection.peer.archive(&host)?.get(query).await?;
            Ok(Download { host, download })
        }
    };
    let pieces = connection.anywhere(OVERTAKEN_AFTER, ANSWER_WITHIN, ask).await?;
    if pieces.download.len_bytes == len && pieces.download.version == sealed.version {
        return Ok(pieces);
    }
    let text =
        format!("cannot read {len} bytes of {}: the node returned the wrong length or version", sealed.commit.key);
    Err(RequestError::new(Class::Bug, ErrorCode::Internal, text))
}

/// Has a node verify every shard of the current version.
async fn verify(connection: &Connection, sealed: &CommittedVersion) -> Result<Vec<ShardCheck>, RequestError> {
    let layout = connection.coordinator.layout().await?;
    let key = &sealed.key();
    let ask = |host: Target| {
        let request = v1::VerifyRequest { key: Some(key.into()), ..v1::VerifyRequest::default() };
        async move {
            let reply = archive(connection, &host)?.verify(request).await;
            let mut replies = reply.map_err(|status| fault_of(&status, true))?.into_inner();
            let first = replies.message().await.map_err(|status| fault_of(&status, true))?;
            first.ok_or_else(|| {
                RequestError::new(
                    Class::Retry,
                    ErrorCode::ConnectionLost,
                    "the node closed the stream before verification finished",
                )
            })
        }
    };
    // Every shard is read for it: nobody is asked for that twice.
    let reply = connection.anywhere(VERIFIED_WITHIN, VERIFIED_WITHIN, ask).await?;
    if reply.version != sealed.version.0 {
        let text =
            format!("version {} of {key} was written during verification; run the verification again", reply.version);
        return Err(RequestError::new(Class::Retry, ErrorCode::Conflict, text));
    }
    Ok(checks(sealed, &layout, &reply.problems))
}

/// Builds a result for every shard. The node reports only problems, so all other shards are verified.
fn checks(sealed: &CommittedVersion, layout: &Layout, faults: &[v1::ShardReport]) -> Vec<ShardCheck> {
    let finding = |stripe: u32, shard: u8| {
        let fault = faults.iter().find(|fault| fault.stripe == stripe && fault.shard == u32::from(shard));
        let Some(fault) = fault else { return ShardFinding::Proven };
        match fault.health() {
            v1::ShardHealth::Good => ShardFinding::Proven,
            v1::ShardHealth::Missing => ShardFinding::Missing,
            v1::ShardHealth::Unreachable => ShardFinding::Away(fault.detail.clone()),
            v1::ShardHealth::Corrupt | v1::ShardHealth::Unspecified => ShardFinding::Damaged(fault.detail.clone()),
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
    let stripes = sealed.commit.stripes.iter().zip(0_u32..);
    stripes
        .flat_map(|(it, stripe)| it.placement.iter().zip(0_u8..).map(move |(volume, shard)| (stripe, shard, *volume)))
        .map(|(stripe, shard, volume)| check(stripe, shard, volume))
        .collect()
}

/// Requests a receipt from a node and verifies it.
async fn receipt(connection: &Connection, sealed: &CommittedVersion) -> Result<(Receipt, Vec<u8>), RequestError> {
    let key = &sealed.key();
    let ask = |host: Target| {
        let request = v1::ReceiptRequest {
            key: Some(key.into()),
            version: Some(sealed.version.0),
            freshness: Some(Freshness::AtLeast(sealed.index).into()),
        };
        async move {
            let reply = archive(connection, &host)?.receipt(request).await;
            let signed = reply.map_err(|status| fault_of(&status, true))?.into_inner().signed_receipt.to_vec();
            Ok((proven(connection, &signed, &host)?, signed))
        }
    };
    connection.anywhere(OVERTAKEN_AFTER, ANSWER_WITHIN, ask).await
}
