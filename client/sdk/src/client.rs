//! The client, and its calls that are not streams.

use std::sync::Arc;

use pacsvault_api::{
    CommitRequest, CommitResponse, GetReceiptRequest, GetReceiptResponse, InstanceKey,
    InstanceName, ReadFeedRequest, ReadFeedResponse, SopReference,
};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tonic::{
    Extensions, Request, Response,
    metadata::{MetadataKey, MetadataMap},
};

use crate::{
    builder::Builder,
    error::Error,
    nodes::{Nodes, Retries, Stub},
    trust::verify_receipt,
};

/// The number of references that always fit into one request.
const COMMIT_BATCH_MAX: usize = 100;

/// A handle to a cluster, created by a [`Builder`]. Clones are cheap and share their
/// connections.
///
/// Each method calls the RPC of the same name, whose documentation lists its roles and errors. After a
/// [transient](Error::is_transient) failure, it tries other nodes. If the future of a write is dropped,
/// the instance is stored completely or not at all.
#[derive(Clone)]
pub struct Client {
    pub(crate) nodes: Arc<Nodes>,
    metadata: MetadataMap,
}

impl Builder {
    /// Connects to the first endpoint that responds, without retries.
    ///
    /// # Errors
    /// Returns [`Error::Config`], [`Error::Certificate`], or the failure of the last endpoint.
    pub async fn connect(self) -> Result<Client, Error> {
        let nodes = Nodes::new(self)?;
        nodes.discover().await?;
        Ok(Client::new(nodes))
    }

    /// Creates a client that connects when it is first used. It needs a Tokio runtime.
    ///
    /// # Errors
    /// Returns [`Error::Config`] or [`Error::Certificate`].
    pub fn connect_lazy(self) -> Result<Client, Error> {
        Nodes::new(self).map(Client::new)
    }
}

impl Client {
    fn new(nodes: Nodes) -> Self {
        Self {
            nodes: Arc::new(nodes),
            metadata: MetadataMap::new(),
        }
    }

    /// Returns a client that calls on behalf of a DICOM peer, with the rights and the settings of that
    /// peer. The caller must have authenticated it.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the title is not valid in a header.
    pub fn on_behalf_of(&self, ae_title: &str) -> Result<Self, Error> {
        self.with_metadata(
            "pacsvault-for",
            &format!("ae/{}", utf8_percent_encode(ae_title, NON_ALPHANUMERIC)),
        )
    }

    /// Returns a client that adds gRPC metadata to its calls, such as `pacsvault-purpose` with the value
    /// `research`. The value must be percent-encoded.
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

    /// Confirms any number of instances that the caller has stored.
    pub async fn commit(&self, instances: &[SopReference]) -> Result<CommitResponse, Error> {
        let mut result = CommitResponse::default();
        for batch in instances.chunks(COMMIT_BATCH_MAX) {
            let batch = &CommitRequest {
                tenant: self.tenant(),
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
    pub async fn get_receipt(&self, name: InstanceName) -> Result<GetReceiptResponse, Error> {
        let request = &GetReceiptRequest {
            key: Some(InstanceKey {
                tenant: self.tenant(),
                name: Some(name),
            }),
        };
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

    /// Returns the next changes to the studies after `cursor`, which is the `next_cursor` of an earlier
    /// response, `oldest` or `latest`.
    pub async fn read_feed(&self, cursor: &str) -> Result<ReadFeedResponse, Error> {
        let request = &ReadFeedRequest {
            tenant: self.tenant(),
            cursor: cursor.to_owned(),
            limit: 0,
        };
        self.call(
            |mut node| async move { Ok(node.read_feed(self.request(request.clone())).await?) },
        )
        .await
    }

    pub(crate) async fn call<T, F: Future<Output = Result<Response<T>, Error>>>(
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

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Extensions::default(), message)
    }

    pub(crate) fn tenant(&self) -> String {
        self.nodes.config.tenant.clone()
    }
}
