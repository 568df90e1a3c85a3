//! Lifecycle rules: the operations that configure them, and the evaluation of when a version or an
//! upload expires.
//!
//! [`crate::lifecycle_worker`] applies the rules.
//!
//! SPEC: Amazon S3 User Guide, "Lifecycle configuration elements".

use std::collections::BTreeSet;

use pacsvault_model::wire::v1;
use s3s::{S3Result, dto, s3_error};

use crate::{
    bucket_records::{self, setting},
    context::RequestContext,
    tags::{self, Tags, key_and_value},
    values::{millis, timestamp, to_signed},
};

/// The name of the bucket setting that stores the lifecycle configuration.
pub const LIFECYCLE_SETTING: &str = "lifecycle";
/// The maximum number of lifecycle rules on a bucket, as in Amazon S3.
const RULES_MAX: usize = 1_000;
/// The maximum length of a rule ID, as in Amazon S3.
const ID_CHARS_MAX: usize = 255;
const DAY_MILLIS: u64 = 86_400_000;

/// Selects the objects to which a rule applies.
#[derive(Default)]
pub struct Filter {
    pub prefix: String,
    tags: Vec<(String, String)>,
    larger_than_bytes: Option<i64>,
    smaller_than_bytes: Option<i64>,
}

/// The properties of a version that rules are evaluated against.
pub struct VersionProperties<'a> {
    pub name: &'a str,
    pub size_bytes: u64,
    pub tags: Tags,
    pub stored_millis: u64,
    pub status: VersionStatus,
}

/// The position of a version among the versions of its object.
#[derive(Clone, Copy)]
pub enum VersionStatus {
    Current,
    /// A current delete marker that has no older versions.
    ExpiredDeleteMarker,
    /// A version that was superseded at `since_millis`. `newer_count` is the number of newer
    /// noncurrent versions.
    Noncurrent {
        since_millis: u64,
        newer_count: i32,
    },
}

impl Filter {
    fn from_rule(rule: &dto::LifecycleRule) -> Self {
        let filter = rule.filter.clone().unwrap_or_default();
        let and = filter.and.unwrap_or_default();
        Self {
            prefix: and
                .prefix
                .or(filter.prefix)
                .or_else(|| rule.prefix.clone())
                .unwrap_or_default(),
            tags: and
                .tags
                .iter()
                .flatten()
                .chain(&filter.tag)
                .map(key_and_value)
                .collect(),
            larger_than_bytes: and
                .object_size_greater_than
                .or(filter.object_size_greater_than),
            smaller_than_bytes: and.object_size_less_than.or(filter.object_size_less_than),
        }
    }

    fn matches(&self, properties: &VersionProperties<'_>) -> bool {
        let size = to_signed::<i64>(properties.size_bytes);
        properties.name.starts_with(&self.prefix)
            && self
                .tags
                .iter()
                .all(|(key, value)| properties.tags.get(key) == Some(value))
            && self.larger_than_bytes.is_none_or(|minimum| size > minimum)
            && self.smaller_than_bytes.is_none_or(|maximum| size < maximum)
    }
}

/// Returns the time `days` days after `since_millis`. As in Amazon S3, it is rounded up to the next
/// midnight UTC.
fn deadline_millis(days: Option<i32>, since_millis: u64) -> Option<u64> {
    Some((since_millis.div_ceil(DAY_MILLIS) + u64::try_from(days?).ok()?) * DAY_MILLIS)
}

pub fn have_days_passed(days: Option<i32>, since_millis: u64, now_millis: u64) -> bool {
    deadline_millis(days, since_millis).is_some_and(|expires_millis| expires_millis <= now_millis)
}

/// Returns the expiration time of a current version that was stored at `stored_millis`.
fn expiration_millis(expiration: &dto::LifecycleExpiration, stored_millis: u64) -> Option<u64> {
    deadline_millis(expiration.days, stored_millis).or(expiration.date.as_ref().map(millis))
}

/// Returns the enabled rules of a bucket, each with its filter.
pub fn enabled_rules(bucket: &v1::BucketRecord) -> S3Result<Vec<(dto::LifecycleRule, Filter)>> {
    let configuration: dto::BucketLifecycleConfiguration =
        setting(bucket, LIFECYCLE_SETTING)?.unwrap_or_default();
    let enabled = configuration
        .rules
        .into_iter()
        .filter(|rule| rule.status.as_str() == dto::ExpirationStatus::ENABLED);
    Ok(enabled
        .map(|rule| (rule.clone(), Filter::from_rule(&rule)))
        .collect())
}

/// Returns whether `rule`, whose filter is `filter`, expires a version at `now_millis`.
pub fn is_due(
    rule: &dto::LifecycleRule,
    filter: &Filter,
    properties: &VersionProperties<'_>,
    now_millis: u64,
) -> bool {
    let expires = |action: &dto::LifecycleExpiration| {
        expiration_millis(action, properties.stored_millis)
            .is_some_and(|expires_millis| expires_millis <= now_millis)
    };
    filter.matches(properties)
        && match properties.status {
            VersionStatus::Current => rule.expiration.as_ref().is_some_and(expires),
            VersionStatus::ExpiredDeleteMarker => rule.expiration.as_ref().is_some_and(|action| {
                action.expired_object_delete_marker == Some(true) || expires(action)
            }),
            VersionStatus::Noncurrent {
                since_millis,
                newer_count,
            } => rule
                .noncurrent_version_expiration
                .as_ref()
                .is_some_and(|action| {
                    have_days_passed(action.noncurrent_days, since_millis, now_millis)
                        && newer_count >= action.newer_noncurrent_versions.unwrap_or(0)
                }),
        }
}

/// Rejects a rule that Amazon S3 rejects, or that has an action that the gateway does not support.
pub fn validate_rule(rule: &dto::LifecycleRule) -> S3Result<()> {
    if rule.transitions.iter().flatten().next().is_some()
        || rule
            .noncurrent_version_transitions
            .iter()
            .flatten()
            .next()
            .is_some()
    {
        return Err(s3_error!(
            NotImplemented,
            "lifecycle transitions are not supported because STANDARD is the only storage class"
        ));
    }
    let expiration = rule.expiration.clone().unwrap_or_default();
    let filter = rule.filter.clone().unwrap_or_default();
    let count = |flags: &[bool]| flags.iter().filter(|is_set| **is_set).count();
    let expiration_count = count(&[
        expiration.days.is_some(),
        expiration.date.is_some(),
        expiration.expired_object_delete_marker == Some(true),
    ]);
    let sizes = [
        filter.object_size_greater_than.is_some(),
        filter.object_size_less_than.is_some(),
    ];
    let filter_count = count(&[
        filter.and.is_some(),
        filter.prefix.is_some(),
        filter.tag.is_some(),
        rule.prefix.is_some(),
    ]) + count(&sizes);
    if !matches!(
        rule.status.as_str(),
        dto::ExpirationStatus::ENABLED | dto::ExpirationStatus::DISABLED
    ) || expiration_count > 1
        || filter_count > 1
    {
        return Err(s3_error!(
            MalformedXML,
            "a lifecycle rule must have the status Enabled or Disabled, have at most one \
             expiration condition, and combine multiple filters with And"
        ));
    }
    let noncurrent_days = rule
        .noncurrent_version_expiration
        .as_ref()
        .map(|action| action.noncurrent_days.unwrap_or(0));
    let abort_days = rule
        .abort_incomplete_multipart_upload
        .as_ref()
        .map(|action| action.days_after_initiation.unwrap_or(0));
    let violations = [
        (
            rule.id
                .as_ref()
                .is_some_and(|id| id.chars().count() > ID_CHARS_MAX),
            "a rule ID must not exceed 255 characters",
        ),
        (
            [expiration.days, noncurrent_days, abort_days]
                .into_iter()
                .flatten()
                .any(|days| days < 1),
            "the number of days must be at least 1",
        ),
        (
            expiration
                .date
                .is_some_and(|date| !millis(&date).is_multiple_of(DAY_MILLIS)),
            "the expiration date must be at midnight UTC",
        ),
        (
            rule.expiration.is_none() && noncurrent_days.is_none() && abort_days.is_none(),
            "a lifecycle rule must have at least one action",
        ),
        (
            abort_days.is_some() && !Filter::from_rule(rule).tags.is_empty(),
            "AbortIncompleteMultipartUpload cannot be combined with a tag filter",
        ),
    ];
    violations
        .into_iter()
        .find(|(is_violated, _)| *is_violated)
        .map_or(Ok(()), |(_, message)| {
            Err(s3_error!(InvalidArgument, "{message}"))
        })
}

/// Returns the `x-amz-expiration` header of a current version: its earliest expiry time and the
/// rule that sets it.
pub fn expiration_header(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    name: &str,
    size_bytes: u64,
    settings: &v1::VersionSettings,
    stored_millis: u64,
) -> Option<String> {
    let rules = enabled_rules(bucket)
        .ok()
        .filter(|rules| !rules.is_empty())?;
    let properties = VersionProperties {
        name,
        size_bytes,
        tags: tags::decrypt(context, settings).ok()?,
        stored_millis,
        status: VersionStatus::Current,
    };
    let matching = rules
        .into_iter()
        .filter(|(_, filter)| filter.matches(&properties));
    let (expires_millis, id) = matching
        .filter_map(|(rule, _)| expiration_millis(&rule.expiration?, stored_millis).zip(rule.id))
        .min()?;
    let mut date = Vec::new();
    timestamp(expires_millis)
        .format(dto::TimestampFormat::HttpDate, &mut date)
        .ok()?;
    let id = String::from_iter(form_urlencoded::byte_serialize(id.as_bytes()));
    Some(format!(
        "expiry-date=\"{}\", rule-id=\"{id}\"",
        String::from_utf8_lossy(&date)
    ))
}

pub async fn get_bucket_lifecycle_configuration(
    context: &RequestContext,
    input: dto::GetBucketLifecycleConfigurationInput,
) -> S3Result<dto::GetBucketLifecycleConfigurationOutput> {
    let configuration: Option<dto::BucketLifecycleConfiguration> = setting(
        &bucket_records::get(context, &input.bucket).await?,
        LIFECYCLE_SETTING,
    )?;
    let rules = Some(
        configuration
            .ok_or_else(|| s3_error!(NoSuchLifecycleConfiguration))?
            .rules,
    );
    Ok(dto::GetBucketLifecycleConfigurationOutput {
        rules,
        ..Default::default()
    })
}

pub async fn put_bucket_lifecycle_configuration(
    context: &RequestContext,
    input: dto::PutBucketLifecycleConfigurationInput,
) -> S3Result<dto::PutBucketLifecycleConfigurationOutput> {
    let mut configuration = input.lifecycle_configuration.unwrap_or_default();
    let mut ids = BTreeSet::new();
    if !(1..=RULES_MAX).contains(&configuration.rules.len()) {
        return Err(s3_error!(
            MalformedXML,
            "a lifecycle configuration must have 1 to {RULES_MAX} rules"
        ));
    }
    for rule in &mut configuration.rules {
        validate_rule(rule)?;
        if !ids.insert(
            rule.id
                .get_or_insert_with(|| format!("{:016x}", context.client().env().random()))
                .clone(),
        ) {
            return Err(s3_error!(
                InvalidArgument,
                "lifecycle rule IDs must be unique"
            ));
        }
    }
    bucket_records::put_setting(
        context,
        &input.bucket,
        LIFECYCLE_SETTING,
        Some(&configuration),
    )
    .await
    .map(|()| Default::default())
}

pub async fn delete_bucket_lifecycle(
    context: &RequestContext,
    input: dto::DeleteBucketLifecycleInput,
) -> S3Result<dto::DeleteBucketLifecycleOutput> {
    bucket_records::put_setting::<dto::BucketLifecycleConfiguration>(
        context,
        &input.bucket,
        LIFECYCLE_SETTING,
        None,
    )
    .await
    .map(|()| Default::default())
}

#[cfg(test)]
mod tests {
    use s3s::xml::{Deserialize, Deserializer};

    use super::*;

    /// Returns the first day on which `rule` expires a version of `name` that was stored at noon on
    /// day 0.
    fn expiration_day(rule: &str, name: &str, status: VersionStatus) -> Option<u64> {
        let text = format!(
            "<LifecycleConfiguration><Rule><Status>Enabled</Status>{rule}</Rule></\
             LifecycleConfiguration>"
        );
        let configuration =
            dto::BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(text.as_bytes()))
                .expect("the configuration is valid XML");
        let rule = &configuration.rules[0];
        let filter = Filter::from_rule(rule);
        let tags = Tags::from([("kind".to_owned(), "log".to_owned())]);
        let properties = VersionProperties {
            name,
            size_bytes: 100,
            tags,
            stored_millis: DAY_MILLIS / 2,
            status,
        };
        (0..100).find(|day| is_due(rule, &filter, &properties, day * DAY_MILLIS))
    }

    #[test]
    fn current_version_expires_only_if_the_filter_matches() {
        let rule_with_filter = |filter: &str| {
            format!("<Filter>{filter}</Filter><Expiration><Days>3</Days></Expiration>")
        };
        let rule_with_tag = |value: &str| {
            rule_with_filter(&format!(
                "<And><Prefix>a/</Prefix><Tag><Key>kind</Key><Value>{value}</Value></Tag></And>"
            ))
        };
        assert_eq!(
            expiration_day(&rule_with_tag("log"), "a/b", VersionStatus::Current),
            Some(4)
        );
        assert_eq!(
            expiration_day(&rule_with_tag("log"), "b/b", VersionStatus::Current),
            None
        );
        assert_eq!(
            expiration_day(&rule_with_tag("image"), "a/b", VersionStatus::Current),
            None
        );
        assert_eq!(
            expiration_day(
                &rule_with_filter("<ObjectSizeGreaterThan>100</ObjectSizeGreaterThan>"),
                "a",
                VersionStatus::Current
            ),
            None
        );
    }

    #[test]
    fn noncurrent_version_expires_only_under_a_noncurrent_rule() {
        let older = |newer_count| VersionStatus::Noncurrent {
            since_millis: 10 * DAY_MILLIS + 1,
            newer_count,
        };
        let current_only = "<Filter></Filter><Expiration><Days>3</Days></Expiration>";
        assert_eq!(expiration_day(current_only, "a", older(0)), None);
        let keep_two = "<NoncurrentVersionExpiration><NoncurrentDays>5</\
                        NoncurrentDays><NewerNoncurrentVersions>2</NewerNoncurrentVersions></\
                        NoncurrentVersionExpiration>";
        assert_eq!(
            [VersionStatus::Current, older(1), older(2)]
                .map(|status| expiration_day(keep_two, "a", status)),
            [None, None, Some(16)]
        );
    }

    #[test]
    fn expired_delete_marker_rule_applies_only_to_markers() {
        let markers =
            "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        assert_eq!(
            [VersionStatus::Current, VersionStatus::ExpiredDeleteMarker]
                .map(|status| expiration_day(markers, "a", status)),
            [None, Some(0)]
        );
    }
}
