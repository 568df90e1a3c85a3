//! ListObjects, ListObjectsV2 and ListObjectVersions.
//!
//! # Invariants
//!
//! - Every page but the last is full.
//! - A page is marked as truncated only if more entries follow.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use pacsvault_client::buckets::ListedVersion;
use pacsvault_model::{catalog::buckets::RESERVED_PREFIX, limits::LIST_ROWS_MAX, wire::v1};
use s3s::{S3ErrorCode, S3Response, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    context::RequestContext,
    error::IntoS3Result,
    metadata::{Checksum, ObjectMetadata, is_delete_marker, object_name, version_id},
    values::{timestamp, to_signed},
    version_order::{EntryKind, VersionOrder},
    versions,
};

/// The parameters that the three list operations share.
struct ListQuery<'a> {
    bucket: &'a str,
    prefix: &'a str,
    delimiter: &'a str,
    after: Option<v1::VersionName>,
    rows_max: usize,
    all_versions: bool,
}

#[derive(Default)]
struct Page {
    versions: Vec<(String, ListedVersion)>,
    prefixes: Vec<String>,
    /// The last entry of this page, if more entries follow. A common prefix has version 0.
    next: Option<v1::VersionName>,
}

impl Page {
    fn len(&self) -> usize {
        self.versions.len() + self.prefixes.len()
    }

    fn last(&self) -> Option<v1::VersionName> {
        let version = self
            .versions
            .last()
            .map(|(name, listed)| (name, listed.committed.version.0));
        let (name, version) = version.max(self.prefixes.last().map(|prefix| (prefix, 0)))?;
        Some(v1::VersionName {
            name: name.clone(),
            version,
        })
    }

    /// Removes the last entry and marks the page as truncated.
    fn truncate(&mut self) {
        if self.last().is_some_and(|last| last.version == 0) {
            self.prefixes.pop();
        } else {
            self.versions.pop();
        }
        self.next = self.last();
    }
}

/// Whether names in a response are URL-encoded. Clients request this because XML cannot represent
/// every character.
#[derive(Clone, Copy)]
pub struct NameEncoding(bool);

impl NameEncoding {
    pub fn from_request(requested: Option<&dto::EncodingType>) -> S3Result<Self> {
        match requested.map(dto::EncodingType::as_str) {
            None | Some(dto::EncodingType::URL) => Ok(Self(requested.is_some())),
            Some(_) => Err(s3_error!(InvalidArgument, "encoding-type must be url")),
        }
    }

    pub fn encode(self, text: &str) -> String {
        if !self.0 {
            return text.to_owned();
        }
        String::from_iter(form_urlencoded::byte_serialize(text.as_bytes()))
            .replace('+', "%20")
            .replace("%2F", "/")
    }

    /// Encodes `text`, or returns `None` if it is absent or empty.
    pub fn encode_non_empty(self, text: Option<&str>) -> Option<String> {
        text.filter(|text| !text.is_empty())
            .map(|text| self.encode(text))
    }

    pub fn encode_prefixes(self, prefixes: &[String]) -> Option<Vec<dto::CommonPrefix>> {
        Some(
            prefixes
                .iter()
                .map(|prefix| dto::CommonPrefix {
                    prefix: Some(self.encode(prefix)),
                })
                .collect(),
        )
    }
}

/// Returns the requested page size, capped at [`LIST_ROWS_MAX`], which is also the default.
pub fn page_size(requested: Option<i32>) -> S3Result<usize> {
    let rows = requested.map_or(Ok(LIST_ROWS_MAX), usize::try_from);
    rows.map(|rows| rows.min(LIST_ROWS_MAX)).map_err(|_| {
        s3_error!(
            InvalidArgument,
            "max-keys, max-parts and max-uploads must not be negative"
        )
    })
}

/// Returns the listing position that follows all versions of `name`.
fn position_after(name: Option<&str>) -> Option<v1::VersionName> {
    name.filter(|name| !name.is_empty())
        .map(|name| v1::VersionName {
            name: name.to_owned(),
            version: 0,
        })
}

/// Builds the [`ListQuery`] of a request.
macro_rules! list_query {
    ($input:expr, $after:expr) => {
        ListQuery {
            bucket: &$input.bucket,
            prefix: $input.prefix.as_deref().unwrap_or_default(),
            delimiter: $input.delimiter.as_deref().unwrap_or_default(),
            after: $after,
            rows_max: page_size($input.max_keys)?,
            all_versions: false,
        }
    };
}

async fn read_page(context: &RequestContext, query: ListQuery<'_>) -> S3Result<Page> {
    let ListQuery {
        bucket,
        prefix,
        delimiter,
        after,
        rows_max,
        all_versions,
    } = query;
    if rows_max == 0 || prefix.starts_with(RESERVED_PREFIX) {
        return bucket_records::get(context, bucket)
            .await
            .map(|_| Page::default());
    }
    let scope = context.scope(bucket)?.to_string();
    let prefix = prefix.to_owned();
    let delimiter = delimiter.to_owned();
    let mut request = v1::ListObjectsRequest {
        scope,
        prefix,
        delimiter,
        after,
        versions: all_versions,
        ..Default::default()
    };
    let mut page = Page::default();
    loop {
        // Request one extra entry to determine whether the page is truncated.
        request.page_size = to_signed((rows_max + 1 - page.len()) as u64);
        let response = context
            .client()
            .buckets()
            .list_objects(request.clone())
            .await
            .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)?;
        for listed in response.versions {
            let name = object_name(&listed.committed).to_owned();
            page.versions.push((name, listed));
        }
        page.prefixes.extend(response.prefixes);
        request.page_token = response.next_page_token;
        if page.len() > rows_max {
            page.truncate();
        }
        if page.next.is_some() || request.page_token.is_empty() {
            return Ok(page);
        }
    }
}

fn to_objects(context: &RequestContext, page: &Page, encoding: NameEncoding) -> Vec<dto::Object> {
    let object = |(name, listed): &(String, ListedVersion)| {
        let metadata = ObjectMetadata::from_version(&listed.committed);
        let checksum = metadata.checksum.as_ref();
        dto::Object {
            key: Some(encoding.encode(name)),
            e_tag: metadata.e_tag(),
            size: Some(to_signed(listed.committed.commit.size_bytes)),
            last_modified: Some(timestamp(listed.committed.time.0)),
            owner: Some(context.owner()),
            storage_class: Some(dto::ObjectStorageClass::from_static(
                dto::ObjectStorageClass::STANDARD,
            )),
            checksum_algorithm: checksum
                .map(|checksum| vec![dto::ChecksumAlgorithm::from_static(checksum.0.name())]),
            checksum_type: checksum.map(Checksum::checksum_type),
            restore_status: None,
        }
    };
    page.versions.iter().map(object).collect()
}

pub async fn list_objects(
    context: &RequestContext,
    input: dto::ListObjectsInput,
) -> S3Result<dto::ListObjectsOutput> {
    let encoding = NameEncoding::from_request(input.encoding_type.as_ref())?;
    let page = read_page(
        context,
        list_query!(input, position_after(input.marker.as_deref())),
    )
    .await?;
    Ok(dto::ListObjectsOutput {
        contents: Some(to_objects(context, &page, encoding)),
        common_prefixes: encoding.encode_prefixes(&page.prefixes),
        is_truncated: Some(page.next.is_some()),
        next_marker: page.next.map(|next| encoding.encode(&next.name)),
        marker: Some(encoding.encode(&input.marker.unwrap_or_default())),
        delimiter: encoding.encode_non_empty(input.delimiter.as_deref()),
        // Clients do not URL-decode the prefix in a ListObjects (version 1) response.
        prefix: Some(input.prefix.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(to_signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub async fn list_objects_v2(
    context: &RequestContext,
    input: dto::ListObjectsV2Input,
) -> S3Result<dto::ListObjectsV2Output> {
    let encoding = NameEncoding::from_request(input.encoding_type.as_ref())?;
    let decode_token =
        |token: &String| String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(token).ok()?).ok();
    let after = match input
        .continuation_token
        .as_ref()
        .filter(|token| !token.is_empty())
    {
        Some(token) => Some(
            decode_token(token)
                .ok_or_else(|| s3_error!(InvalidArgument, "invalid continuation token"))?,
        ),
        None => input.start_after.clone(),
    };
    let page = read_page(
        context,
        list_query!(input, position_after(after.as_deref())),
    )
    .await?;
    let mut contents = to_objects(context, &page, encoding);
    contents
        .iter_mut()
        .filter(|_| input.fetch_owner != Some(true))
        .for_each(|object| object.owner = None);
    Ok(dto::ListObjectsV2Output {
        contents: Some(contents),
        common_prefixes: encoding.encode_prefixes(&page.prefixes),
        key_count: Some(to_signed(page.len() as u64)),
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page
            .next
            .map(|next| BASE64_URL_SAFE_NO_PAD.encode(next.name)),
        continuation_token: input.continuation_token,
        start_after: encoding.encode_non_empty(input.start_after.as_deref()),
        delimiter: encoding.encode_non_empty(input.delimiter.as_deref()),
        prefix: Some(encoding.encode(&input.prefix.unwrap_or_default())),
        max_keys: input.max_keys.or(Some(to_signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

/// Returns the version number after which a listing continues. 0 means after all versions of the
/// object.
async fn marker_version(
    context: &RequestContext,
    bucket: &str,
    name: Option<&str>,
    id: Option<&str>,
) -> S3Result<u32> {
    match (name, id.filter(|id| !id.is_empty())) {
        (_, None) => Ok(0),
        (Some(name), Some("null")) => {
            let null_version =
                versions::list(context, bucket, name, |version| version.settings.is_null, 1)
                    .await?
                    .pop();
            Ok(null_version.map_or(0, |null_version| null_version.committed.version.0))
        }
        (Some(_), Some(id)) => id
            .parse()
            .map_err(|_| s3_error!(InvalidArgument, "invalid version ID")),
        (None, Some(_)) => Err(s3_error!(
            InvalidArgument,
            "version-id-marker requires key-marker"
        )),
    }
}

pub async fn list_object_versions(
    context: &RequestContext,
    input: dto::ListObjectVersionsInput,
) -> S3Result<S3Response<dto::ListObjectVersionsOutput>> {
    let encoding = NameEncoding::from_request(input.encoding_type.as_ref())?;
    let name = input.key_marker.as_deref();
    let version = marker_version(
        context,
        &input.bucket,
        name,
        input.version_id_marker.as_deref(),
    )
    .await?;
    let after = position_after(name).map(|after| v1::VersionName { version, ..after });
    let page = read_page(
        context,
        ListQuery {
            all_versions: true,
            ..list_query!(input, after)
        },
    )
    .await?;
    let mut versions = Vec::new();
    let mut markers = Vec::new();
    let mut order = Vec::new();
    let objects = to_objects(context, &page, encoding);
    for (object, (_, listed)) in objects.into_iter().zip(&page.versions) {
        let committed = &listed.committed;
        let dto::Object {
            key,
            e_tag,
            size,
            last_modified,
            owner,
            checksum_algorithm,
            checksum_type,
            ..
        } = object;
        let is_latest = Some(listed.is_current);
        let version_id = Some(version_id(committed));
        if is_delete_marker(committed) {
            order.push(EntryKind::DeleteMarker);
            markers.push(dto::DeleteMarkerEntry {
                is_latest,
                key,
                last_modified,
                owner,
                version_id,
            });
            continue;
        }
        order.push(EntryKind::Version);
        versions.push(dto::ObjectVersion {
            checksum_algorithm,
            checksum_type,
            e_tag,
            is_latest,
            key,
            last_modified,
            owner,
            restore_status: None,
            size,
            storage_class: Some(dto::ObjectVersionStorageClass::from_static(
                dto::ObjectVersionStorageClass::STANDARD,
            )),
            version_id,
        });
    }
    let mut response = S3Response::new(dto::ListObjectVersionsOutput {
        versions: Some(versions),
        delete_markers: Some(markers),
        common_prefixes: encoding.encode_prefixes(&page.prefixes),
        is_truncated: Some(page.next.is_some()),
        // The marker is a version number even for the null version. The client may delete that
        // version before it requests the next page, and `null` would then not identify a position.
        next_version_id_marker: page
            .next
            .as_ref()
            .filter(|next| next.version > 0)
            .map(|next| next.version.to_string()),
        next_key_marker: page.next.map(|next| encoding.encode(&next.name)),
        key_marker: Some(encoding.encode(name.unwrap_or_default())),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        delimiter: encoding.encode_non_empty(input.delimiter.as_deref()),
        prefix: Some(encoding.encode(&input.prefix.unwrap_or_default())),
        max_keys: input.max_keys.or(Some(to_signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    });
    response.extensions.insert(VersionOrder(order));
    Ok(response)
}
