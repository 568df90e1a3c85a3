//! Validates tag sets and implements the object tagging operations. Object tags are stored
//! encrypted.

use std::collections::BTreeMap;

use bytes::Bytes;
use pacsvault_model::wire::v1::{self, update_version};
use s3s::{S3Result, dto, s3_error};

use crate::{context::RequestContext, metadata::version_id, versions};

/// Tag values by key.
pub type Tags = BTreeMap<String, String>;

/// The maximum number of tags on an object. This limit and the two length limits are those of
/// Amazon S3.
const TAGS_MAX: usize = 10;
const KEY_CHARS_MAX: usize = 128;
const VALUE_CHARS_MAX: usize = 256;

/// Validates a tag set. It must have at most `limit` tags with unique keys, valid lengths and no
/// control characters.
pub fn validate_tags(
    pairs: impl IntoIterator<Item = (String, String)>,
    limit: usize,
) -> S3Result<Tags> {
    let mut tags = Tags::new();
    for (key, value) in pairs {
        let is_valid = (1..=KEY_CHARS_MAX).contains(&key.chars().count())
            && value.chars().count() <= VALUE_CHARS_MAX
            && !format!("{key}{value}").contains(char::is_control);
        if !is_valid || tags.insert(key, value).is_some() || tags.len() > limit {
            let rule = format!(
                "unique keys of 1 to {KEY_CHARS_MAX} characters and values of at most \
                 {VALUE_CHARS_MAX} characters"
            );
            return Err(s3_error!(
                InvalidTag,
                "a tag set can have at most {limit} tags, with {rule} and no control characters"
            ));
        }
    }
    Ok(tags)
}

/// Parses and validates the value of the `x-amz-tagging` header.
pub fn parse_tags(header: &str) -> S3Result<Tags> {
    validate_tags(
        form_urlencoded::parse(header.as_bytes()).into_owned(),
        TAGS_MAX,
    )
}

pub fn key_and_value(tag: &dto::Tag) -> (String, String) {
    (
        tag.key.clone().unwrap_or_default(),
        tag.value.clone().unwrap_or_default(),
    )
}

pub fn tag_set(tags: Tags) -> Vec<dto::Tag> {
    tags.into_iter()
        .map(|(key, value)| dto::Tag {
            key: Some(key),
            value: Some(value),
        })
        .collect()
}

/// Encrypts tags for the catalog. An empty tag set is stored as an empty byte string.
pub fn encrypt(context: &RequestContext, tags: &Tags) -> S3Result<Bytes> {
    if tags.is_empty() {
        Ok(Bytes::new())
    } else {
        context.encrypt(tags)
    }
}

/// Decrypts the tags of a version.
pub fn decrypt(context: &RequestContext, settings: &v1::VersionSettings) -> S3Result<Tags> {
    context.decrypt(&settings.tags)
}

pub async fn get_object_tagging(
    context: &RequestContext,
    input: dto::GetObjectTaggingInput,
) -> S3Result<dto::GetObjectTaggingOutput> {
    let committed = versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let version_id = Some(version_id(&committed)).filter(|id| id != "null");
    Ok(dto::GetObjectTaggingOutput {
        tag_set: tag_set(decrypt(context, &committed.settings)?),
        version_id,
    })
}

pub async fn put_object_tagging(
    context: &RequestContext,
    input: dto::PutObjectTaggingInput,
) -> S3Result<dto::PutObjectTaggingOutput> {
    let tags = encrypt(
        context,
        &validate_tags(input.tagging.tag_set.iter().map(key_and_value), TAGS_MAX)?,
    )?;
    let committed = versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let version_id = versions::update_settings(
        context,
        &input.bucket,
        &committed,
        update_version::Kind::Tags(tags),
        false,
    )
    .await?;
    Ok(dto::PutObjectTaggingOutput { version_id })
}

pub async fn delete_object_tagging(
    context: &RequestContext,
    input: dto::DeleteObjectTaggingInput,
) -> S3Result<dto::DeleteObjectTaggingOutput> {
    let committed = versions::find_object(
        context,
        &input.bucket,
        &input.key,
        input.version_id.as_deref(),
    )
    .await?;
    let version_id = versions::update_settings(
        context,
        &input.bucket,
        &committed,
        update_version::Kind::Tags(Bytes::new()),
        false,
    )
    .await?;
    Ok(dto::DeleteObjectTaggingOutput { version_id })
}
