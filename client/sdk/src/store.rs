//! Stores a file while it is being read.
//!
//! The trailer is sent only after the reader has ended without an error. A node stores nothing without it.

use std::path::Path;

use bytes::{Bytes, BytesMut};
use futures::{FutureExt, SinkExt, channel::mpsc, future::BoxFuture};
use pacsvault_api::{StoreHeader, StoreRequest, StoreResponse, StoreTrailer, store_request::Part};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt},
};
use tonic::Response;

use crate::{
    client::Client,
    error::Error,
    nodes::{Retries, Stub},
    trust::verify_receipt,
};

const CHUNK_BYTES: usize = 256 << 10;
/// How much of a reader is kept, so that it can be sent to another node.
const REPLAY_BYTES_MAX: u64 = 64 << 20;

impl Client {
    /// Stores the DICOM file that `reader` produces, and verifies its receipt. The reader must fail, and
    /// not end, if its source is cut off.
    ///
    /// The first 64 MiB are kept for a failover. A later transient failure is returned, and the caller
    /// must store the file again.
    pub fn store<'a>(&'a self, reader: impl AsyncRead + Send + 'a) -> Store<'a> {
        Store {
            client: self,
            source: Source::Reader(Box::new(Box::pin(reader))),
            header: StoreHeader::default(),
        }
    }

    /// Like [`Self::store`], but reads the file again for each failover.
    pub fn store_file<'a>(&'a self, path: &'a (impl AsRef<Path> + ?Sized)) -> Store<'a> {
        Store {
            client: self,
            source: Source::File(path.as_ref()),
            header: StoreHeader::default(),
        }
    }
}

/// A write, which starts when it is awaited.
#[must_use = "nothing is stored unless the write is awaited"]
pub struct Store<'a> {
    client: &'a Client,
    source: Source<'a>,
    header: StoreHeader,
}

enum Source<'a> {
    Reader(Box<dyn AsyncRead + Send + Unpin + 'a>),
    File(&'a Path),
}

impl Store<'_> {
    /// Selects a storage profile instead of that of the peer or the cluster.
    pub fn profile(mut self, name: impl Into<String>) -> Self {
        self.header.profile = name.into();
        self
    }

    /// Fails instead of writing with reduced redundancy, as happens while a site is down.
    pub fn strict(mut self) -> Self {
        self.header.strict = true;
        self
    }

    /// Sets the Issuer of Patient ID for a file that has none.
    pub fn default_issuer(mut self, issuer: impl Into<String>) -> Self {
        self.header.default_issuer = Some(issuer.into());
        self
    }

    /// Returns as soon as the instance is durable, without a receipt. This saves a round trip between
    /// sites, and suits a gateway, whose peer receives only a status.
    pub fn skip_receipt(mut self) -> Self {
        self.header.skip_receipt = true;
        self
    }
}

impl<'a> IntoFuture for Store<'a> {
    type Output = Result<StoreResponse, Error>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let client = self.client;
        let header = StoreHeader {
            tenant: client.tenant(),
            ..self.header
        };
        async move {
            let header = &header;
            match self.source {
                Source::File(path) => {
                    let attempt = |node| async move {
                        let mut upload = Upload::new(File::open(path).await?, None);
                        upload.send(client, node, header).await.map(Response::new)
                    };
                    client.call(attempt).await
                }
                Source::Reader(reader) => {
                    let mut upload = Upload::new(reader, Some(Vec::new()));
                    let mut retries = Retries::default();
                    loop {
                        let (address, node) = client.nodes.preferred().await;
                        let error = match upload.send(client, node, header).await {
                            Ok(response) => return Ok(response),
                            Err(error) => error,
                        };
                        retries.is_final = upload.replay.is_none();
                        client
                            .nodes
                            .fail_over(&address, error, &mut retries)
                            .await?;
                    }
                }
            }
        }
        .boxed()
    }
}

/// The progress of reading a file, which outlives an attempt to send it.
struct Upload<R> {
    reader: R,
    has_ended: bool,
    /// The bytes that have been read but do not fill a chunk yet.
    buffer: BytesMut,
    /// All earlier chunks, if they are kept.
    replay: Option<Vec<Bytes>>,
    hasher: blake3::Hasher,
}

impl<R: AsyncRead + Unpin> Upload<R> {
    fn new(reader: R, replay: Option<Vec<Bytes>>) -> Self {
        Self {
            reader,
            has_ended: false,
            buffer: BytesMut::new(),
            replay,
            hasher: blake3::Hasher::new(),
        }
    }

    async fn send(
        &mut self,
        client: &Client,
        mut node: Stub,
        header: &StoreHeader,
    ) -> Result<StoreResponse, Error> {
        let (sender, receiver) = mpsc::channel(1);
        let response = tokio::select! {
            response = node.store(client.request(receiver)) => response?.into_inner(),
            Err(error) = self.produce(sender, header) => return Err(error),
        };
        if header.skip_receipt {
            return Ok(response);
        }
        let receipt = verify_receipt(&response.signed_receipt, &client.nodes.config.ca_pem)?;
        let is_same_tenant = receipt
            .key
            .as_ref()
            .is_some_and(|key| key.tenant == header.tenant);
        let is_same_file = self.hasher.finalize() == receipt.digest[..] || response.is_equivalent;
        if !is_same_tenant || !is_same_file {
            return Err(Error::Receipt("it is for another file".to_owned()));
        }
        Ok(StoreResponse {
            receipt: Some(receipt),
            ..response
        })
    }

    /// Sends all messages. It is cancellation safe. If the channel is closed, the call reports the cause.
    async fn produce(
        &mut self,
        mut sender: mpsc::Sender<StoreRequest>,
        header: &StoreHeader,
    ) -> Result<(), Error> {
        let request = |part| StoreRequest { part: Some(part) };
        let _ = sender.feed(request(Part::Header(header.clone()))).await;
        for chunk in self.replay.clone().unwrap_or_default() {
            let _ = sender.feed(request(Part::Data(chunk))).await;
        }
        while !sender.is_closed()
            && let Some(chunk) = self.read_chunk().await?
        {
            let _ = sender.feed(request(Part::Data(chunk))).await;
        }
        let trailer = StoreTrailer {
            size_bytes: self.hasher.count(),
            digest: self.hasher.finalize().as_bytes().to_vec().into(),
        };
        let _ = sender.feed(request(Part::Trailer(trailer))).await;
        Ok(())
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, Error> {
        while !self.has_ended && self.buffer.len() < CHUNK_BYTES {
            self.buffer.reserve(CHUNK_BYTES - self.buffer.len());
            self.has_ended = self.reader.read_buf(&mut self.buffer).await? == 0;
        }
        let chunk = self.buffer.split().freeze();
        if chunk.is_empty() {
            return Ok(None);
        }
        self.hasher.update(&chunk);
        match &mut self.replay {
            Some(chunks) if self.hasher.count() <= REPLAY_BYTES_MAX => chunks.push(chunk.clone()),
            replay => *replay = None,
        }
        Ok(Some(chunk))
    }
}
