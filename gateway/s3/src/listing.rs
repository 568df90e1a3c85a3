//! ListObjects, ListObjectsV2 and ListObjectVersions.
//!
//! **Invariants.** Every page but the last is full, and a page is marked as truncated only if more entries follow.
//! Pages of the `studies` bucket may be short.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use pacsvault_client::buckets::ListedVersion;
use pacsvault_model::{catalog::buckets::RESERVED, ids::STUDIES, limits::LIST_ROWS_MAX, wire::v1};
use s3s::{S3ErrorCode, S3Result, dto, s3_error};

use crate::{
    bucket_records,
    context::RequestContext,
    error::IntoS3Result,
    metadata::{Checksum, ObjectMetadata, is_marker, name_of, version_id},
    studies,
    values::{signed, timestamp},
    versions,
};

/// What the three operations ask.
struct ListQuery<'a> {
    bucket: &'a str,
    prefix: &'a str,
    delimiter: &'a str,
    after: Option<v1::VersionName>,
    rows_max: usize,
    versions: bool,
}

#[derive(Default)]
struct Page {
    versions: Vec<(String, ListedVersion)>,
    prefixes: Vec<String>,
    /// Its last row, if more follow. A common prefix has the version 0.
    next: Option<v1::VersionName>,
}

impl Page {
    fn len(&self) -> usize {
        self.versions.len() + self.prefixes.len()
    }

    fn last(&self) -> Option<v1::VersionName> {
        let version = self.versions.last().map(|(name, listed)| (name, listed.stored.version.0));
        let (name, version) = version.max(self.prefixes.last().map(|prefix| (prefix, 0)))?;
        Some(v1::VersionName { name: name.clone(), version })
    }

    /// Ends it before its last row.
    fn truncate(&mut self) {
        if self.last().is_some_and(|last| last.version == 0) {
            self.prefixes.pop();
        } else {
            self.versions.pop();
        }
        self.next = self.last();
    }
}

/// How names are written in an answer: XML cannot hold every character.
#[derive(Clone, Copy)]
pub struct Encoding(bool);

impl Encoding {
    pub fn of(asked: Option<&dto::EncodingType>) -> S3Result<Self> {
        match asked.map(dto::EncodingType::as_str) {
            None | Some(dto::EncodingType::URL) => Ok(Self(asked.is_some())),
            Some(_) => Err(s3_error!(InvalidArgument, "encoding-type must be url")),
        }
    }

    pub fn text(self, text: &str) -> String {
        if !self.0 {
            return text.to_owned();
        }
        String::from_iter(form_urlencoded::byte_serialize(text.as_bytes())).replace('+', "%20").replace("%2F", "/")
    }

    /// None of an empty one.
    pub fn optional(self, text: Option<&str>) -> Option<String> {
        text.filter(|text| !text.is_empty()).map(|text| self.text(text))
    }

    pub fn prefixes(self, prefixes: &[String]) -> Option<Vec<dto::CommonPrefix>> {
        Some(prefixes.iter().map(|prefix| dto::CommonPrefix { prefix: Some(self.text(prefix)) }).collect())
    }
}

/// How many rows a page has at most.
pub fn rows_max(asked: Option<i32>) -> S3Result<usize> {
    let rows = asked.map_or(Ok(LIST_ROWS_MAX), usize::try_from);
    rows.map(|rows| rows.min(LIST_ROWS_MAX))
        .map_err(|_| s3_error!(InvalidArgument, "max-keys, max-parts and max-uploads must not be negative"))
}

fn behind(name: Option<&str>) -> Option<v1::VersionName> {
    name.filter(|name| !name.is_empty()).map(|name| v1::VersionName { name: name.to_owned(), version: 0 })
}

/// The [`ListQuery`] of a request.
macro_rules! list_query {
    ($it:expr, $after:expr) => {
        ListQuery {
            bucket: &$it.bucket,
            prefix: $it.prefix.as_deref().unwrap_or_default(),
            delimiter: $it.delimiter.as_deref().unwrap_or_default(),
            after: $after,
            rows_max: rows_max($it.max_keys)?,
            versions: false,
        }
    };
}

async fn read_page(context: &RequestContext, query: ListQuery<'_>) -> S3Result<Page> {
    let ListQuery { bucket, prefix, delimiter, after, rows_max, versions } = query;
    if rows_max == 0 || prefix.starts_with(RESERVED) {
        return bucket_records::get(context, bucket).await.map(|_| Page::default());
    }
    if bucket == STUDIES {
        let after = after.unwrap_or_default().name;
        let page =
            studies::list(context.client(), &context.tenant, prefix, delimiter, &after, rows_max).await.into_s3()?;
        let versions =
            page.objects.into_iter().map(|(name, sealed)| (name, ListedVersion { stored: sealed, is_current: true }));
        return Ok(Page { versions: versions.collect(), prefixes: page.prefixes, next: behind(page.next.as_deref()) });
    }
    let (extent, prefix, delimiter) = (context.scope(bucket)?.to_string(), prefix.to_owned(), delimiter.to_owned());
    let mut asked = v1::ListObjectsRequest { scope: extent, prefix, delimiter, after, versions, ..Default::default() };
    let mut page = Page::default();
    loop {
        // One more tells whether there is more.
        asked.page_size = signed((rows_max + 1 - page.len()) as u64);
        let more =
            context.client().buckets().list_objects(asked.clone()).await.or_missing(S3ErrorCode::NoSuchBucket)?;
        page.versions.extend(more.versions.into_iter().map(|it| (name_of(&it.stored).to_owned(), it)));
        page.prefixes.extend(more.prefixes);
        asked.page_token = more.next_page_token;
        if page.len() > rows_max {
            page.truncate();
        }
        if page.next.is_some() || asked.page_token.is_empty() {
            return Ok(page);
        }
    }
}

fn to_objects(context: &RequestContext, page: &Page, encoding: Encoding) -> Vec<dto::Object> {
    let object = |(name, ListedVersion { stored: sealed, .. }): &(String, ListedVersion)| {
        let description = ObjectMetadata::of(sealed);
        let checksum = description.checksum.as_ref();
        dto::Object {
            key: Some(encoding.text(name)),
            e_tag: description.e_tag(),
            size: Some(signed(sealed.commit.size_bytes)),
            last_modified: Some(timestamp(sealed.time.0)),
            owner: Some(context.owner()),
            storage_class: Some(dto::ObjectStorageClass::from_static(dto::ObjectStorageClass::STANDARD)),
            checksum_algorithm: checksum.map(|it| vec![dto::ChecksumAlgorithm::from_static(it.0.name())]),
            checksum_type: checksum.map(Checksum::kind),
            restore_status: None,
        }
    };
    page.versions.iter().map(object).collect()
}

pub async fn list_objects(context: &RequestContext, input: dto::ListObjectsInput) -> S3Result<dto::ListObjectsOutput> {
    let encoding = Encoding::of(input.encoding_type.as_ref())?;
    let page = read_page(context, list_query!(input, behind(input.marker.as_deref()))).await?;
    Ok(dto::ListObjectsOutput {
        contents: Some(to_objects(context, &page, encoding)),
        common_prefixes: encoding.prefixes(&page.prefixes),
        is_truncated: Some(page.next.is_some()),
        next_marker: page.next.map(|next| encoding.text(&next.name)),
        marker: Some(encoding.text(&input.marker.unwrap_or_default())),
        delimiter: encoding.optional(input.delimiter.as_deref()),
        // Clients do not decode it in this version.
        prefix: Some(input.prefix.unwrap_or_default()),
        max_keys: input.max_keys.or(Some(signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

pub async fn list_objects_v2(
    context: &RequestContext,
    input: dto::ListObjectsV2Input,
) -> S3Result<dto::ListObjectsV2Output> {
    let encoding = Encoding::of(input.encoding_type.as_ref())?;
    let name_in = |token: &String| String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(token).ok()?).ok();
    let after = match input.continuation_token.as_ref().filter(|token| !token.is_empty()) {
        Some(token) => Some(name_in(token).ok_or_else(|| s3_error!(InvalidArgument, "invalid continuation token"))?),
        None => input.start_after.clone(),
    };
    let page = read_page(context, list_query!(input, behind(after.as_deref()))).await?;
    let mut contents = to_objects(context, &page, encoding);
    contents.iter_mut().filter(|_| input.fetch_owner != Some(true)).for_each(|object| object.owner = None);
    Ok(dto::ListObjectsV2Output {
        contents: Some(contents),
        common_prefixes: encoding.prefixes(&page.prefixes),
        key_count: Some(signed(page.len() as u64)),
        is_truncated: Some(page.next.is_some()),
        next_continuation_token: page.next.map(|next| BASE64_URL_SAFE_NO_PAD.encode(next.name)),
        continuation_token: input.continuation_token,
        start_after: encoding.optional(input.start_after.as_deref()),
        delimiter: encoding.optional(input.delimiter.as_deref()),
        prefix: Some(encoding.text(&input.prefix.unwrap_or_default())),
        max_keys: input.max_keys.or(Some(signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}

/// Returns the version number after which a listing continues. 0 means after all versions of the object.
async fn marker_version(context: &RequestContext, bucket: &str, name: Option<&str>, id: Option<&str>) -> S3Result<u32> {
    match (name, id.filter(|id| !id.is_empty())) {
        (_, None) => Ok(0),
        (Some(_), Some(_)) if bucket == STUDIES => Ok(0),
        (Some(name), Some("null")) => {
            let null = versions::list(context, bucket, name, |it| it.settings.is_null, 1).await?.pop();
            Ok(null.map_or(0, |null| null.stored.version.0))
        }
        (Some(_), Some(id)) => id.parse().map_err(|_| s3_error!(InvalidArgument, "invalid version ID")),
        (None, Some(_)) => Err(s3_error!(InvalidArgument, "version-id-marker requires key-marker")),
    }
}

pub async fn list_object_versions(
    context: &RequestContext,
    input: dto::ListObjectVersionsInput,
) -> S3Result<dto::ListObjectVersionsOutput> {
    let (encoding, name) = (Encoding::of(input.encoding_type.as_ref())?, input.key_marker.as_deref());
    let version = marker_version(context, &input.bucket, name, input.version_id_marker.as_deref()).await?;
    let after = behind(name).map(|after| v1::VersionName { version, ..after });
    let page = read_page(context, ListQuery { versions: true, ..list_query!(input, after) }).await?;
    let (mut versions, mut markers) = (Vec::new(), Vec::new());
    for (object, (_, ListedVersion { stored: sealed, is_current })) in
        to_objects(context, &page, encoding).into_iter().zip(&page.versions)
    {
        let dto::Object { key, e_tag, size, last_modified, owner, checksum_algorithm, checksum_type, .. } = object;
        let (is_latest, version_id) = (Some(*is_current), Some(version_id(sealed)));
        if is_marker(sealed) {
            markers.push(dto::DeleteMarkerEntry { is_latest, key, last_modified, owner, version_id });
            continue;
        }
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
            storage_class: Some(dto::ObjectVersionStorageClass::from_static(dto::ObjectVersionStorageClass::STANDARD)),
            version_id,
        });
    }
    Ok(dto::ListObjectVersionsOutput {
        versions: Some(versions),
        delete_markers: Some(markers),
        common_prefixes: encoding.prefixes(&page.prefixes),
        is_truncated: Some(page.next.is_some()),
        // A number also of a null version: the client may have deleted that when it comes back.
        next_version_id_marker: page.next.as_ref().filter(|next| next.version > 0).map(|next| next.version.to_string()),
        next_key_marker: page.next.map(|next| encoding.text(&next.name)),
        key_marker: Some(encoding.text(name.unwrap_or_default())),
        version_id_marker: Some(input.version_id_marker.unwrap_or_default()),
        delimiter: encoding.optional(input.delimiter.as_deref()),
        prefix: Some(encoding.text(&input.prefix.unwrap_or_default())),
        max_keys: input.max_keys.or(Some(signed(LIST_ROWS_MAX as u64))),
        name: Some(input.bucket),
        encoding_type: input.encoding_type,
        ..Default::default()
    })
}
