//! Presents an object version as S3 clients receive it. An object in an ordinary bucket is sent as it
//! is stored. An instance in the `studies` bucket passes through the outgoing view of its study.
//!
//! # Invariants
//!
//! - The size, the ETag, the modification time and every byte range of an object describe the same
//!   bytes, in reads, copies and listings.
//! - The ETag changes whenever a correction, a merge or an update changes those bytes.

use std::{io, ops::Range};

use bytes::{Buf, Bytes};
use futures::{
    StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use pacsvault_client::outgoing::{self, FileStream, edit_file, edited_size};
use pacsvault_dicom::edit::Edit;
use pacsvault_gateway_net::budget::{Exhausted, Reservation};
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Digest, WallMillis},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use s3s::{S3Result, s3_error};

use crate::{
    content, context::RequestContext, error::IntoS3Result, metadata::ObjectMetadata,
    studies::Instance, values::hex, versions,
};

/// The part of an instance that is read first to determine its edited size. It covers the attributes
/// of most images.
const HEADER_READ_BYTES: u64 = 64 << 10;

/// An object version, with the properties of the bytes that a client receives.
pub struct OutgoingObject {
    pub version: CommittedVersion,
    pub metadata: ObjectMetadata,
    pub size_bytes: u64,
    pub modified_at: WallMillis,
    edit: Option<Edit>,
    /// The length of the end that is sent as it is stored.
    unchanged_bytes: u64,
}

impl OutgoingObject {
    /// Returns the version with this ID, or the current version if `id` is `None`.
    pub async fn find(
        context: &RequestContext,
        bucket: &str,
        name: &str,
        id: Option<&str>,
    ) -> S3Result<Self> {
        let version = versions::find_object(context, bucket, name, id).await?;
        Self::load(context, version).await
    }

    /// Applies the outgoing view if `version` is an instance. Fails with `NoSuchKey` if the view
    /// hides it.
    pub async fn load(context: &RequestContext, version: CommittedVersion) -> S3Result<Self> {
        let Some(study) = version.commit.key.study() else {
            return Ok(Self::as_stored(version));
        };
        let patients = context.client().patients();
        let view = patients
            .study_view(&context.tenant, study)
            .await
            .into_s3()?;
        if view.hides(&version) {
            return Err(s3_error!(NoSuchKey));
        }
        let edit = view.edit(&version);
        let mut object = Self::as_stored(version);
        object.apply(context, edit).await.into_s3()?;
        Ok(object)
    }

    /// Describes a listed instance. One that can never be read or edited is described as it is
    /// stored, so that it does not make the whole listing fail. Reading it reports the error.
    pub async fn for_listing(context: &RequestContext, instance: Instance) -> S3Result<Self> {
        let mut object = Self::as_stored(instance.version);
        match object.apply(context, instance.edit).await {
            Err(error) if error.code.is_unreadable() || error.code == ErrorCode::Unsupported => {}
            result => result.into_s3()?,
        }
        Ok(object)
    }

    /// Describes an object in an ordinary bucket.
    pub fn as_stored(version: CommittedVersion) -> Self {
        Self {
            metadata: ObjectMetadata::from_version(&version),
            size_bytes: version.commit.size_bytes,
            modified_at: version.time,
            edit: None,
            unchanged_bytes: version.commit.size_bytes,
            version,
        }
    }

    /// Returns a stream of the bytes in `range`, which must be within the object.
    pub async fn read(
        self,
        context: &RequestContext,
        range: Range<u64>,
    ) -> S3Result<BoxStream<'static, S3Result<Bytes>>> {
        let stored_bytes = self.version.commit.size_bytes;
        let is_unchanged = self.size_bytes - range.start <= self.unchanged_bytes;
        if is_unchanged {
            // These bytes have the same distance from the end in both files.
            let to_stored = |offset: u64| stored_bytes - (self.size_bytes - offset);
            let stored_range = to_stored(range.start)..to_stored(range.end);
            return content::read(context, self.version, stored_range);
        }
        let stored = stored_file(context, self.version, 0..stored_bytes);
        let edited = edit_file(stored, self.edit, Reservation::empty()).await;
        let edited = edited.map_err(to_request_error).into_s3()?;
        let chunks = select_range(edited, range).map_err(to_request_error);
        Ok(chunks.map(IntoS3Result::into_s3).boxed())
    }

    /// Changes the properties to those of the edited file. Nothing is changed if this fails.
    async fn apply(
        &mut self,
        context: &RequestContext,
        edit: Option<Edit>,
    ) -> Result<(), RequestError> {
        let Some(edit) = edit else {
            return Ok(());
        };
        let stored_bytes = self.version.commit.size_bytes;
        let header_bytes = stored_bytes.min(HEADER_READ_BYTES);
        let header = stored_file(context, self.version.clone(), 0..header_bytes);
        let rest = stored_file(context, self.version.clone(), header_bytes..stored_bytes);
        let file = header.chain(rest).boxed();
        let size = edited_size(file, stored_bytes, edit.clone(), Reservation::empty())
            .await
            .map_err(to_request_error)?;
        self.metadata.etag = edited_etag(&self.metadata.etag, &edit, size.size_bytes);
        self.size_bytes = size.size_bytes;
        self.unchanged_bytes = size.unchanged_bytes;
        self.modified_at = edit.time;
        self.edit = Some(edit);
        Ok(())
    }
}

/// Returns a range of the stored bytes. The read starts only when the stream is polled.
fn stored_file(
    context: &RequestContext,
    version: CommittedVersion,
    range: Range<u64>,
) -> FileStream {
    if range.is_empty() {
        return stream::empty().boxed();
    }
    let context = context.clone();
    let open = future::lazy(move |_| content::read_stored(&context, version, range));
    let chunks = stream::once(open).try_flatten();
    chunks.map_err(io::Error::other).boxed()
}

fn to_request_error(error: io::Error) -> RequestError {
    error
        .downcast::<Exhausted>()
        .map_or_else(outgoing::to_request_error, RequestError::from)
}

/// Returns an ETag in the form of a multipart ETag, which clients do not interpret as an MD5 digest.
fn edited_etag(stored_etag: &str, edit: &Edit, size_bytes: u64) -> String {
    let values = edit.values.iter().map(|value| (value.tag, &value.value));
    let description = serde_json::json!([
        stored_etag,
        size_bytes,
        Vec::from_iter(values),
        edit.replaces_patient,
        edit.reason.as_str(),
        edit.time.0,
        edit.withholds_original_values,
    ]);
    let digest = Digest::of(description.to_string().as_bytes());
    format!("{}-1", hex(&digest.0[..16]))
}

/// Returns the bytes of `file` that are in `range`. The stream fails if the file ends earlier.
fn select_range(file: FileStream, range: Range<u64>) -> FileStream {
    let next = |(mut file, range): (FileStream, Range<u64>)| async move {
        if range.is_empty() {
            return Ok(None);
        }
        let mut chunk = file.try_next().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let length = chunk.len() as u64;
        let to_index = |offset: u64| usize::try_from(offset.min(length)).unwrap_or(usize::MAX);
        chunk.truncate(to_index(range.end));
        chunk.advance(to_index(range.start));
        let rest = range.start.saturating_sub(length)..range.end.saturating_sub(length);
        io::Result::Ok(Some((chunk, (file, rest))))
    };
    stream::try_unfold((file, range), next)
        .try_filter(|chunk| future::ready(!chunk.is_empty()))
        .boxed()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn selected_range_matches_a_slice(
            chunks in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..6), 0..6),
            start in 0_usize..20,
            length in 1_usize..20,
        ) {
            let file = chunks.concat();
            let input = stream::iter(chunks).map(|chunk| Ok(Bytes::from(chunk))).boxed();
            let selected = select_range(input, start as u64..(start + length) as u64)
                .try_collect::<Vec<Bytes>>()
                .now_or_never()
                .expect("the stream is ready");
            let selected = selected.ok().map(|chunks| chunks.concat());
            prop_assert_eq!(selected.as_deref(), file.get(start..start + length));
        }
    }
}
