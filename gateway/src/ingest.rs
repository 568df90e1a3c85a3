//! Passes an instance from C-STORE or STOW-RS to [`pacsvault_imaging::accept`], and adds the
//! gateway's admission control, instance index and metrics.

use std::{io, sync::Arc};

use bytes::Bytes;
use futures::{Stream, StreamExt, future::BoxFuture};
use pacsvault_client::{gateway::for_client, outgoing::FileStream, v1};
use pacsvault_dicom::{Attribute, transfer_syntax::EXPLICIT_LITTLE, validation::AffectedSop};
pub use pacsvault_imaging::accept::{AcceptError, Accepted, Hold};
use pacsvault_imaging::accept::{Incoming, Route, Sender};
use pacsvault_model::{config::Peer, ids::Uid};
use tokio::sync::Mutex;

use crate::{convert, gateway::Gateway, instance_index::EntryBuilder};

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
    /// How long the instance waits for a temporary condition to end.
    pub hold: Hold,
}

/// Stores the DICOM file that `file` yields, and adds its entry to the instance index.
///
/// # Errors
///
/// See [`Incoming::accept`].
pub async fn ingest(
    gateway: &Gateway,
    file: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    options: IngestOptions<'_>,
) -> Result<Accepted, AcceptError> {
    let peer = options.peer;
    let settings = v1::SenderSettings {
        default_issuer: options.default_issuer.to_owned(),
        replaced_issuers: peer.replaced_issuers.clone(),
        profile: peer
            .profile
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        accept_private: peer.accept_private,
        may_reject: options.may_reject,
        expose_quality_rejections: gateway.config().dicom.expose_quality_rejections,
    };
    let sender = Sender {
        tenant: peer.tenant.clone(),
        settings,
    };
    let incoming = Incoming::receive(sender, file.boxed(), options.command).await?;
    if options
        .expected_study
        .is_some_and(|study| study != incoming.header().study)
    {
        return Err(AcceptError::StudyMismatch(Box::new(
            incoming.header().clone(),
        )));
    }

    let hold = options.hold;
    let result = match hold.run(|| gateway.monitor.admit_write()).await {
        Ok(()) => store(gateway, incoming, peer, hold).await,
        Err(error) => Err(AcceptError::Cluster(
            Box::new(incoming.header().clone()),
            error,
        )),
    };
    if let Err(AcceptError::Cluster(header, error)) = result {
        return Err(AcceptError::Cluster(header, for_client(error)));
    }
    result
}

async fn store(
    gateway: &Gateway,
    incoming: Incoming,
    peer: &Peer,
    hold: Hold,
) -> Result<Accepted, AcceptError> {
    let data_set = incoming.data_set();
    let builder = Arc::new(Mutex::new(Some(EntryBuilder::new(
        &data_set.syntax,
        data_set.offset_bytes,
    ))));
    let shared_builder = builder.clone();
    let incoming = incoming.observe(move |chunk| {
        let shared_builder = shared_builder.clone();
        async move {
            let mut slot = shared_builder.lock().await;
            if let Some(builder) = slot.take() {
                *slot = Some(builder.feed_async(chunk).await);
            }
        }
    });
    let accepted = incoming
        .with_transcoder(decode)
        .accept(&gateway.client, Route::Store(hold))
        .await?;
    let output = &accepted.output;
    if !accepted.is_equivalent && output.receipt.key.is_instance() {
        let builder = builder.lock().await.take();
        // If no entry can be built now, the first request for the metadata tries again.
        if let Some(builder) = builder
            && let Ok(entry) = builder.finish_async(output.receipt.size_bytes).await
        {
            gateway.index.add(&output.receipt, &entry);
        }
        gateway.record_stored(peer, &accepted.header, output);
    }
    Ok(accepted)
}

fn decode(
    chunks: FileStream,
    size_bytes: u64,
    attributes: Vec<Attribute>,
) -> BoxFuture<'static, io::Result<FileStream>> {
    let file = convert::InputFile {
        chunks,
        size_bytes,
        attributes,
    };
    Box::pin(async {
        convert::transcode(file, EXPLICIT_LITTLE)
            .await
            .map_err(io::Error::other)
    })
}
