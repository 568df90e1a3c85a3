//! The operations of the client.

use std::{
    collections::HashSet,
    future::ready,
    io::{self, Cursor},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use pacsvault_api::{
    CommitRequest, CommitResponse, FindRequest, FindResponse, GetReceiptRequest,
    GetReceiptResponse, InstanceName, ReadFeedRequest, ReadFeedResponse, RetrieveRequest,
    RetrieveResponse, StoreHeader, StoreRequest, StoreResponse, retrieve_response::Part,
    store_request,
};
use tokio::{
    fs::File,
    io::{AsyncRead, AsyncReadExt},
};
use tonic::{
    Extensions, Request, Response, Streaming,
    metadata::{MetadataKey, MetadataMap},
};

use crate::{
    error::Error,
    nodes::{Config, Nodes, Retries, Stub},
    trust::verify_receipt,
};

const CHUNK_BYTES: u64 = 256 << 10;
/// The number of references that always fit into one request.
const COMMIT_BATCH_MAX: usize = 100;

/// A handle to a cluster. Clones are cheap and share their connections.
///
/// Each method calls the RPC of the same name, whose documentation lists its roles and errors. After a
/// [transient](Error::is_transient) failure, it tries other nodes for up to a minute. If the future of a
/// write is dropped, the instance is stored completely or not at all.
#[derive(Clone)]
pub struct Client {
    nodes: Arc<Nodes>,
    metadata: MetadataMap,
}

impl Client {
    /// Creates a client, which connects when it is first used. It needs a Tokio runtime.
    ///
    /// # Errors
    /// Returns [`Error::Config`].
    pub fn new(config: Config) -> Result<Self, Error> {
        Ok(Self {
            nodes: Arc::new(Nodes::new(config)?),
            metadata: MetadataMap::new(),
        })
    }

    /// Returns a client that adds gRPC metadata to its calls, such as `pacsvault-for` with the value
    /// `ae/CT1`. The value must be percent-encoded.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the name or the value is not valid in a header.
    pub fn with_metadata(&self, name: &str, value: &str) -> Result<Self, Error> {
        let (Ok(key), Ok(value)) = (MetadataKey::from_bytes(name.as_bytes()), value.parse()) else {
            return Err(Error::Config(format!("invalid metadata {name:?}")));
        };
        let mut client = self.clone();
        client.metadata.insert(key, value);
        Ok(client)
    }

    /// Stores a DICOM file, and verifies its receipt. The size and the digest in `header` are filled
    /// in. The file is streamed, and the write fails if it changes in the meantime.
    pub async fn store_file(
        &self,
        header: StoreHeader,
        path: &Path,
    ) -> Result<StoreResponse, Error> {
        self.store(header, || File::open(path)).await
    }

    /// Like [`Self::store_file`], for a file in memory.
    pub async fn store_bytes(
        &self,
        header: StoreHeader,
        file: Bytes,
    ) -> Result<StoreResponse, Error> {
        self.store(header, || ready(Ok(Cursor::new(file.clone()))))
            .await
    }

    /// Returns one page of search results.
    pub async fn find(&self, request: &FindRequest) -> Result<FindResponse, Error> {
        self.call(|mut node| async move { Ok(node.find(self.request(request.clone())).await?) })
            .await
    }

    /// Prepares to read the files of a study, a series or an instance.
    pub fn retrieve(&self, request: RetrieveRequest) -> Retrieval {
        Retrieval {
            client: self.clone(),
            request,
            address: String::new(),
            stream: None,
            completed: HashSet::new(),
            is_repeated: false,
            retries: Retries::default(),
        }
    }

    /// Confirms any number of instances that the caller has stored.
    pub async fn commit(&self, request: &CommitRequest) -> Result<CommitResponse, Error> {
        let mut result = CommitResponse::default();
        for batch in request.instances.chunks(COMMIT_BATCH_MAX) {
            let batch = &CommitRequest {
                tenant: request.tenant.clone(),
                instances: batch.to_vec(),
            };
            let response = self
                .call(|mut node| async move { Ok(node.commit(self.request(batch.clone())).await?) })
                .await?;
            result.committed.extend(response.committed);
            result.failed.extend(response.failed);
        }
        Ok(result)
    }

    /// Returns a new, verified receipt for an instance.
    pub async fn get_receipt(
        &self,
        request: &GetReceiptRequest,
    ) -> Result<GetReceiptResponse, Error> {
        let response =
            self.call(|mut node| async move {
                Ok(node.get_receipt(self.request(request.clone())).await?)
            })
            .await?;
        let receipt = verify_receipt(&response.signed_receipt, &self.nodes.config.ca_pem)?;
        if receipt.key != request.key {
            return Err(Error::Receipt("it is for another instance".to_owned()));
        }
        Ok(GetReceiptResponse {
            receipt: Some(receipt),
            ..response
        })
    }

    /// Returns the next changes to the studies of a tenant.
    pub async fn read_feed(&self, request: &ReadFeedRequest) -> Result<ReadFeedResponse, Error> {
        self.call(
            |mut node| async move { Ok(node.read_feed(self.request(request.clone())).await?) },
        )
        .await
    }

    async fn store<R, F>(
        &self,
        mut header: StoreHeader,
        open: impl Fn() -> F,
    ) -> Result<StoreResponse, Error>
    where
        R: AsyncRead + Unpin + Send + 'static,
        F: Future<Output = io::Result<R>>,
    {
        let mut hasher = blake3::Hasher::new();
        let mut file = chunks(open().await?).boxed();
        while let Some(chunk) = file.try_next().await? {
            hasher.update(&chunk);
        }
        // The node then refuses a stream that ends early, after a read error or a cancellation.
        header.size_bytes = Some(hasher.count());
        header.digest = hasher.finalize().as_bytes().to_vec().into();
        let attempt = |mut node: Stub| {
            let file = open();
            let first = store_request::Part::Header(header.clone());
            async move {
                let data = chunks(file.await?)
                    .filter_map(|chunk| ready(chunk.ok().map(store_request::Part::Data)));
                let requests = stream::iter([first])
                    .chain(data)
                    .map(|part| StoreRequest { part: Some(part) });
                Ok(node.store(self.request(requests)).await?)
            }
        };
        let response = self.call(attempt).await?;
        let receipt = verify_receipt(&response.signed_receipt, &self.nodes.config.ca_pem)?;
        let is_same_tenant = receipt
            .key
            .as_ref()
            .is_some_and(|key| key.tenant == header.tenant);
        if !is_same_tenant || (receipt.digest != header.digest && !response.is_equivalent) {
            return Err(Error::Receipt("it is for another file".to_owned()));
        }
        Ok(StoreResponse {
            receipt: Some(receipt),
            ..response
        })
    }

    async fn call<T, F: Future<Output = Result<Response<T>, Error>>>(
        &self,
        attempt: impl Fn(Stub) -> F,
    ) -> Result<T, Error> {
        let mut retries = Retries::default();
        loop {
            let (address, node) = self.nodes.preferred().await;
            match attempt(node).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(error) => self.nodes.fail_over(&address, error, &mut retries).await?,
            }
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Extensions::default(), message)
    }
}

/// A retrieval in progress. Dropping it cancels the call.
pub struct Retrieval {
    client: Client,
    request: RetrieveRequest,
    /// The node of the latest attempt.
    address: String,
    stream: Option<Streaming<RetrieveResponse>>,
    completed: HashSet<InstanceName>,
    /// Whether an earlier attempt has already delivered the current file.
    is_repeated: bool,
    retries: Retries,
}

impl Retrieval {
    /// Returns the next part, or `None` after the last file. A file is complete only after its
    /// [`Part::End`]. After a failover, the interrupted file starts again, and completed ones do not.
    pub async fn next(&mut self) -> Result<Option<Part>, Error> {
        loop {
            let part = match self.receive().await {
                Ok(Some(RetrieveResponse { part: Some(part) })) => part,
                Ok(Some(RetrieveResponse { part: None })) => continue,
                Ok(None) => return Ok(None),
                Err(error) => {
                    self.stream = None;
                    self.client
                        .nodes
                        .fail_over(&self.address, error, &mut self.retries)
                        .await?;
                    continue;
                }
            };
            match &part {
                Part::Start(start) => {
                    self.is_repeated = start
                        .name
                        .as_ref()
                        .is_some_and(|name| self.completed.contains(name))
                }
                Part::End(name) if self.completed.insert(name.clone()) => {
                    self.retries = Retries::default()
                }
                Part::End(_) | Part::Data(_) => {}
            }
            if !self.is_repeated {
                return Ok(Some(part));
            }
        }
    }

    async fn receive(&mut self) -> Result<Option<RetrieveResponse>, Error> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let (address, mut node) = self.client.nodes.preferred().await;
                self.address = address;
                let response = node
                    .retrieve(self.client.request(self.request.clone()))
                    .await?;
                self.stream.insert(response.into_inner())
            }
        };
        Ok(stream.message().await?)
    }
}

fn chunks(reader: impl AsyncRead + Unpin) -> impl Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(reader, |mut reader| async {
        let mut chunk = Vec::new();
        (&mut reader)
            .take(CHUNK_BYTES)
            .read_to_end(&mut chunk)
            .await?;
        Ok((!chunk.is_empty()).then(|| (chunk.into(), reader)))
    })
}
