//! Stores an edited copy of an instance. The content is streamed, and is never written to a local
//! file.

use std::io;

use bytes::BytesMut;
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::{self as dicom, edit::Edit};
use pacsvault_model::{catalog::CommittedVersion, ids::ObjectKey};
use pacsvault_ports::peer::{ErrorCode, Freshness, RequestError};

use super::{TenantArchive, rejected};
use crate::{
    open::outgoing::{FileStream, Unlimited, edit_file},
    storage::source::Source,
};

/// How much of a copy is held in memory. The indexed attributes must be within this part.
const BUFFERED_BYTES_MAX: usize = 16 << 20;

/// Applies `edits` to `original` in order, and stores the result under `key`. Returns after the copy
/// is durable.
pub(super) async fn store_copy(
    archive: TenantArchive<'_>,
    original: &CommittedVersion,
    edits: Vec<Edit>,
    key: ObjectKey,
) -> Result<(), RequestError> {
    let invalid = |cause: &str| {
        let message = format!("cannot copy {}: {cause}", original.commit.key);
        rejected(ErrorCode::InvalidDicom, message)
    };
    let to_request_error = |error: io::Error| {
        error
            .downcast::<RequestError>()
            .unwrap_or_else(|error| invalid(&error.to_string()))
    };
    let mut file = open(archive, original).await?;
    for edit in edits {
        file = edit_file(file, Some(edit), Unlimited)
            .await
            .map_err(to_request_error)?;
    }
    let mut start = BytesMut::new();
    let mut has_ended = false;
    while !has_ended && start.len() < BUFFERED_BYTES_MAX {
        match file.try_next().await.map_err(to_request_error)? {
            Some(chunk) => start.extend_from_slice(&chunk),
            None => has_ended = true,
        }
    }
    let start = start.freeze();
    let (header, content) = if has_ended {
        let header = dicom::read(&start[..], start.len() as u64).ok();
        (header, Source::from(start))
    } else {
        let header = dicom::read_start(&start);
        (
            header,
            Source::stream(stream::iter([Ok(start)]).chain(file)),
        )
    };
    let header = header
        .filter(|header| ObjectKey::for_instance(&key.tenant, header) == key)
        .ok_or_else(|| invalid("the instance is malformed, so its UIDs cannot be replaced"))?;
    let mut put_header = PutHeader::new(key, original.commit.media_type.clone());
    put_header.attributes = header.attributes;
    archive.put(put_header, &content, &|_| {}).await?;
    Ok(())
}

/// Returns the content of `original`.
async fn open(
    archive: TenantArchive<'_>,
    original: &CommittedVersion,
) -> Result<FileStream, RequestError> {
    let query = GetQuery {
        version: Some(original.version),
        freshness: Freshness::AtLeast(original.index),
        ..GetQuery::whole(original.key())
    };
    Ok(archive.get(query).await?.map_err(io::Error::other).boxed())
}
