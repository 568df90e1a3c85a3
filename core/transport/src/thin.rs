//! A thin client for the `Archive` service. The node performs erasure coding and shard placement on
//! behalf of the client.
//!
//! # Invariants
//!
//! - If an upload is dropped while its content stream is still open, the HTTP/2 stream is reset and
//!   nothing is stored. A content stream that ends early looks complete to the node, unless the
//!   header declares the size or the digest.
//! - Errors are classified as for [`crate::TonicPeer`]. Class `Retry` means that the request had no
//!   effect.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::{Request, Response, Uri};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    ids::{Digest, VersionNumber},
    limits::MESSAGE_BYTES_MAX,
    wire::{copy_bytes, parse_fixed, v1},
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, Lane, RequestError, Target},
};
use pacsvault_proto::internal::v1::archive_client::ArchiveClient;
use pacsvault_security::tls::SERVER_NAME;
use tonic::{Status, Streaming};

use crate::{
    client::TonicPeer,
    link::{Link, RequestBody},
    status::{error_from_status, invalid_argument, remove_malformed_details, status_from_error},
};

/// Adapts a [`Link`] to the interface that generated tonic clients require.
#[derive(Clone)]
pub struct Channel {
    link: Arc<Link>,
}

impl tower::Service<Request<tonic::body::Body>> for Channel {
    type Response = Response<ChannelBody>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<ChannelBody>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<tonic::body::Body>) -> Self::Future {
        let link = self.link.clone();
        Box::pin(async move {
            let response = link.send(request.map(RequestBody::Stream)).await;
            let mut response = response.map_err(|error| status_from_error(&error))?;
            remove_malformed_details(response.headers_mut());
            Ok(response.map(ChannelBody))
        })
    }
}

/// The body of a response on a [`Channel`]. Its trailers contain no malformed status details.
#[derive(Debug)]
pub struct ChannelBody(Incoming);

impl Body for ChannelBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let mut next = ready!(Pin::new(&mut self.0).poll_frame(cx));
        if let Some(Ok(frame)) = &mut next
            && let Some(trailers) = frame.trailers_mut()
        {
            remove_malformed_details(trailers);
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

impl TonicPeer {
    /// Returns a channel to `target` and the origin URI, from which any generated client can be
    /// built.
    ///
    /// # Errors
    ///
    /// Returns `PV-UNTRUSTED-CERTIFICATE` if the credentials cannot be used for TLS.
    pub fn channel(&self, target: &Target) -> Result<(Channel, Uri), RequestError> {
        self.channel_for_lane(target, Lane::Bulk)
    }

    /// Like [`Self::channel`], but selects the connection.
    pub fn channel_for_lane(
        &self,
        target: &Target,
        lane: Lane,
    ) -> Result<(Channel, Uri), RequestError> {
        let origin = format!("https://{SERVER_NAME}");
        let origin = origin.parse().map_err(|error| {
            RequestError::new(Class::Bug, ErrorCode::Internal, format!("{error}"))
        })?;
        Ok((
            Channel {
                link: self.link(target, lane)?,
            },
            origin,
        ))
    }

    /// Returns a client for the `Archive` service of `target`.
    ///
    /// # Errors
    ///
    /// Returns `PV-UNTRUSTED-CERTIFICATE` if the credentials cannot be used for TLS.
    pub fn archive(&self, target: &Target) -> Result<ThinArchive, RequestError> {
        let client = |lane| {
            let (channel, origin) = self.channel_for_lane(target, lane)?;
            Ok::<_, RequestError>(
                ArchiveClient::with_origin(channel, origin)
                    .max_decoding_message_size(MESSAGE_BYTES_MAX),
            )
        };
        Ok(ThinArchive {
            downloads: client(Lane::Bulk)?,
            uploads: client(Lane::Uploads)?,
        })
    }
}

/// A client for the `Archive` service of one node. It is cheap to clone.
#[derive(Clone)]
pub struct ThinArchive {
    /// The client for downloads, which uses the bulk lane.
    downloads: ArchiveClient<Channel>,
    uploads: ArchiveClient<Channel>,
}

/// The result of an acknowledged upload.
#[derive(Debug, Clone)]
pub struct ThinPutOutput {
    /// The version that was assigned to the content.
    pub version: VersionNumber,
    /// The BLAKE3 digest of the content, as computed by the node.
    pub digest: Digest,
    /// Whether the write is currently below the durability target of its profile.
    pub degraded: bool,
    pub signed_receipt: Bytes,
    /// Whether a new version was created. It is `false` if the same content was already stored
    /// under the key.
    pub created: bool,
}

/// A download in progress.
pub struct ThinDownload {
    pub version: VersionNumber,
    /// The size of the entire version.
    pub size_bytes: u64,
    /// The BLAKE3 digest of the entire version.
    pub digest: Digest,
    /// The number of bytes that this download returns.
    pub len_bytes: u64,
    stream: Streaming<v1::GetResponse>,
}

impl ThinArchive {
    /// Stores `content`. Dropping the future cancels the upload.
    ///
    /// Declare the size or the digest in `header`, so that the node rejects a content stream that
    /// ends early. This also matters for cancellation: if the producer of `content` is dropped at
    /// the same time as the future, the node can receive the end of the content before the HTTP/2
    /// reset that cancels the upload.
    ///
    /// # Errors
    ///
    /// Returns the node's error, or an error of class `Unknown` if the connection fails during the
    /// upload.
    pub async fn put(
        &self,
        header: PutHeader,
        content: impl Stream<Item = Bytes> + Send + 'static,
    ) -> Result<ThinPutOutput, RequestError> {
        let header = v1::PutRequest {
            part: Some(v1::put_request::Part::Header(header_message(header))),
        };
        let data = content.map(|data| v1::PutRequest {
            part: Some(v1::put_request::Part::Data(data)),
        });
        let parts = stream::once(std::future::ready(header)).chain(data);
        let response = self
            .uploads
            .clone()
            .put(parts)
            .await
            .map_err(|status| error_from_status(&status, true))?
            .into_inner();
        let receipt = response.receipt.unwrap_or_default();
        Ok(ThinPutOutput {
            version: VersionNumber(receipt.version),
            // The content has been stored even if the receipt is malformed.
            digest: Digest(
                parse_fixed("receipt.digest", &receipt.digest).map_err(|invalid| {
                    RequestError::new(
                        Class::Unknown,
                        ErrorCode::ReceiptMismatch,
                        format!("the node returned a malformed receipt: {invalid}"),
                    )
                })?,
            ),
            degraded: receipt.degraded,
            signed_receipt: response.signed_receipt,
            created: response.created,
        })
    }

    /// Starts a download.
    ///
    /// # Errors
    ///
    /// Returns the node's error, or an error if the connection fails or the response is malformed.
    pub async fn get(&self, query: GetQuery) -> Result<ThinDownload, RequestError> {
        let request = v1::GetRequest {
            key: Some((&query.key).into()),
            version: query.version.map(|version| version.0),
            offset_bytes: query.offset_bytes,
            len_bytes: query.len_bytes,
            freshness: Some(query.freshness.into()),
        };
        let response = self
            .downloads
            .clone()
            .get(request)
            .await
            .map_err(|status| error_from_status(&status, true))?;
        let mut stream = response.into_inner();
        let first = stream
            .message()
            .await
            .map_err(|status| error_from_status(&status, true))?;
        let Some(v1::GetResponse {
            part: Some(v1::get_response::Part::Header(header)),
        }) = first
        else {
            return Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: the download did not start with a header",
            ));
        };
        let stored = header.stored.unwrap_or_default();
        let commit = stored.commit.unwrap_or_default();
        let details = stored.details.unwrap_or_default();
        Ok(ThinDownload {
            version: VersionNumber(stored.version),
            size_bytes: commit.size_bytes,
            digest: Digest(
                parse_fixed("stored.details.digest", &details.digest)
                    .map_err(|error| invalid_argument(&error))?,
            ),
            len_bytes: header.len_bytes,
            stream,
        })
    }
}

impl ThinDownload {
    /// Returns the next chunk of content, or `None` at the end. An empty chunk means that the node
    /// is still fetching shards.
    pub async fn next(&mut self) -> Option<Result<Bytes, RequestError>> {
        match self.stream.message().await {
            Ok(Some(v1::GetResponse {
                part: Some(v1::get_response::Part::Data(data)),
            })) => Some(Ok(data)),
            Ok(None) => None,
            Ok(Some(_)) => Some(Err(RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                "internal error: the download contains an unexpected message",
            ))),
            Err(status) => Some(Err(error_from_status(&status, true))),
        }
    }
}

fn header_message(header: PutHeader) -> v1::PutHeader {
    v1::PutHeader {
        key: Some((&header.key).into()),
        media_type: header.media_type,
        profile: header
            .profile
            .map(|name| name.to_string())
            .unwrap_or_default(),
        strict: header.strict,
        size_bytes: header.declared_size_bytes,
        digest: header
            .declared_digest
            .map(|digest| copy_bytes(&digest.0))
            .unwrap_or_default(),
        attributes: header.attributes.iter().map(v1::Attribute::from).collect(),
        on_behalf_of: header.on_behalf_of,
    }
}
