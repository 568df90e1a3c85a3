//! Accepts the files of applications, which declare what they send and retry on their own.

use std::{
    io,
    pin::pin,
    sync::{Arc, OnceLock},
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::PutHeader;
use pacsvault_model::{ids::Tenant, wire::v1};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::sync::{OnceCell, watch};

use super::{
    hold::Hold,
    incoming::{Incoming, Route},
    sender::{Sender, StoreOptions},
};
use crate::storage::{
    Archive,
    source::{ChunkStream, Source},
    write::{ProgressCallback, PutOutput},
};

const CHUNK_BYTES: u64 = 256 << 10;

/// The error of the input, which takes precedence over the errors that it causes.
type InputError = Arc<OnceLock<RequestError>>;

/// A stored file.
pub struct Stored {
    pub output: PutOutput,
    /// Whether the receipt covers the same content with other bytes.
    pub is_equivalent: bool,
    /// See [`pacsvault_dicom::Header::warnings`].
    pub warnings: Vec<String>,
}

/// Makes one attempt to store `file` for the current caller.
///
/// # Errors
/// Returns the error of `file`, `PV-INVALID-DICOM`, or the errors of [`Archive::put`].
pub async fn store_stream(
    archive: &Archive,
    tenant: &Tenant,
    options: &StoreOptions,
    file: ChunkStream,
) -> Result<Stored, RequestError> {
    let sender = Sender::current(archive, tenant).await?;
    let (incoming, input_error) = receive(sender, options, file).await?;
    let has_added_prefix = incoming.added_bytes > 0;
    let accepted = incoming.accept(archive, Route::StoreOnce).await;
    let accepted =
        accepted.map_err(|error| input_error.get().cloned().unwrap_or_else(|| error.into()))?;
    Ok(Stored {
        output: accepted.output,
        is_equivalent: has_added_prefix || accepted.is_equivalent,
        warnings: accepted.header.warnings,
    })
}

/// Like [`store_stream`], but reads `source` and reports the progress.
///
/// # Errors
/// See [`store_stream`].
pub async fn store_source(
    archive: &Archive,
    tenant: &Tenant,
    options: &StoreOptions,
    source: &Source,
    progress: ProgressCallback<'_>,
) -> Result<PutOutput, RequestError> {
    let (counter, mut read_bytes) = watch::channel(0);
    let file = source
        .chunks(CHUNK_BYTES)
        .inspect_ok(move |chunk| counter.send_modify(|bytes| *bytes += chunk.len() as u64));
    let mut write = pin!(store_stream(archive, tenant, options, file.boxed()));
    loop {
        let result = tokio::select! {
            result = &mut write => Some(result),
            Ok(()) = read_bytes.changed() => None,
        };
        progress(*read_bytes.borrow());
        if let Some(result) = result {
            return Ok(result?.output);
        }
    }
}

/// Returns what a pack must store for a file. The content fails at its end if the file is incomplete.
/// The members of a pack have one study and patient, so they share `arrival`.
///
/// # Errors
/// Fails if the header is invalid, and for a rejection note, which must be accepted on its own.
pub async fn pack_member(
    archive: &Archive,
    arrival: &OnceCell<v1::Arrival>,
    sender: &Sender,
    options: &StoreOptions,
    source: &Source,
) -> Result<(PutHeader, Source), RequestError> {
    let options = options.for_source(source).await?;
    let (mut incoming, _) = receive(sender.clone(), &options, source.chunks(CHUNK_BYTES)).await?;
    if incoming.is_rejection_note() {
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            "a rejection note cannot be imported in a pack",
        ));
    }
    let arrival = arrival
        .get_or_try_init(|| incoming.describe(archive, Hold::none()))
        .await?;
    incoming.assign_issuer(arrival.study_issuer.as_deref());
    Ok((
        incoming.put_header,
        Source::stream_with_budget(incoming.content, |_| false),
    ))
}

async fn receive(
    mut sender: Sender,
    options: &StoreOptions,
    file: ChunkStream,
) -> Result<(Incoming, InputError), RequestError> {
    if let Some(issuer) = &options.default_issuer {
        sender.settings.default_issuer.clone_from(issuer);
    }
    if let Some(profile) = &options.profile {
        sender.settings.profile = profile.to_string();
    }
    let input_error = InputError::default();
    let recorded = input_error.clone();
    let file = verify(file, options)
        .map_err(move |error| io::Error::other(recorded.get_or_init(|| error).clone()));
    let incoming = Box::pin(Incoming::receive(sender, file.boxed(), None)).await;
    let mut incoming =
        incoming.map_err(|error| input_error.get().cloned().unwrap_or_else(|| error.into()))?;
    incoming.needs_receipt = !options.skip_receipt;
    incoming.put_header.strict = options.strict;
    incoming.put_header.declared_size_bytes = options
        .size_bytes
        .map(|size| size.saturating_add(incoming.added_bytes));
    Ok((incoming, input_error))
}

/// Fails `file` at its end unless it has the declared size and digest. The coordinator's own check
/// would come after a rejection note has been applied.
fn verify(file: ChunkStream, options: &StoreOptions) -> ChunkStream {
    let StoreOptions {
        size_bytes, digest, ..
    } = *options;
    let next = move |(mut file, mut hasher, received_bytes): (
        ChunkStream,
        Box<blake3::Hasher>,
        u64,
    )| async move {
        let (code, property) = match file.try_next().await? {
            Some(chunk) => {
                if digest.is_some() {
                    hasher.update(&chunk);
                }
                let received_bytes = received_bytes + chunk.len() as u64;
                return Ok(Some((chunk, (file, hasher, received_bytes))));
            }
            None if size_bytes.is_some_and(|size| size != received_bytes) => {
                (ErrorCode::SizeMismatch, "size")
            }
            None if digest.is_some_and(|digest| hasher.finalize() != digest.0) => {
                (ErrorCode::DigestMismatch, "digest")
            }
            None => return Ok(None),
        };
        let message = format!(
            "the file of {received_bytes} bytes does not have its declared {property}; nothing was stored"
        );
        Err(RequestError::new(Class::Reject, code, message))
    };
    stream::try_unfold((file, Box::default(), 0), next).boxed()
}
