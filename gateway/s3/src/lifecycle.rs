//! Lifecycle rules: the operations that configure them, and the evaluation of when a version or an upload expires.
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
    tags::{self, Tags, pair},
    values::{millis, signed, timestamp},
};

pub const LIFECYCLE: &str = "lifecycle";
/// Most rules of a bucket, and the longest id of one: those of S3.
const RULES_MAX: usize = 1_000;
const ID_CHARS_MAX: usize = 255;
const DAY_MILLIS: u64 = 86_400_000;

/// What a rule is for.
#[derive(Default)]
pub struct Filter {
    pub prefix: String,
    tags: Vec<(String, String)>,
    larger_than: Option<i64>,
    smaller_than: Option<i64>,
}

/// What rules ask of a version.
pub struct Facts<'a> {
    pub name: &'a str,
    pub size_bytes: u64,
    pub tags: Tags,
    pub stored_millis: u64,
    pub age: Age,
}

#[derive(Clone, Copy)]
pub enum Age {
    /// The current version.
    Current,
    /// A delete marker with nothing behind it.
    LoneMarker,
    /// Another one has come at this time; so many others that are not current are newer.
    Noncurrent { since_millis: u64, newer: i32 },
}

impl Filter {
    fn of(rule: &dto::LifecycleRule) -> Self {
        let filter = rule.filter.clone().unwrap_or_default();
        let and = filter.and.unwrap_or_default();
        Self {
            prefix: and.prefix.or(filter.prefix).or_else(|| rule.prefix.clone()).unwrap_or_default(),
            tags: and.tags.iter().flatten().chain(&filter.tag).map(pair).collect(),
            larger_than: and.object_size_greater_than.or(filter.object_size_greater_than),
            smaller_than: and.object_size_less_than.or(filter.object_size_less_than),
        }
    }

    fn picks(&self, facts: &Facts<'_>) -> bool {
        let size = signed::<i64>(facts.size_bytes);
        facts.name.starts_with(&self.prefix)
            && self.tags.iter().all(|(key, value)| facts.tags.get(key) == Some(value))
            && self.larger_than.is_none_or(|least| size > least)
            && self.smaller_than.is_none_or(|most| size < most)
    }
}

/// When so many days have passed. As in S3, they end at the next midnight UTC.
fn end_of(days: Option<i32>, since_millis: u64) -> Option<u64> {
    Some((since_millis.div_ceil(DAY_MILLIS) + u64::try_from(days?).ok()?) * DAY_MILLIS)
}

pub fn has_passed(days: Option<i32>, since_millis: u64, now_millis: u64) -> bool {
    end_of(days, since_millis).is_some_and(|end| end <= now_millis)
}

/// When a current version expires that was stored at this time.
fn expiry(expiration: &dto::LifecycleExpiration, stored_millis: u64) -> Option<u64> {
    end_of(expiration.days, stored_millis).or(expiration.date.as_ref().map(millis))
}

/// The rules of a bucket that are enabled.
pub fn enabled(bucket: &v1::BucketRecord) -> S3Result<Vec<(dto::LifecycleRule, Filter)>> {
    let all: dto::BucketLifecycleConfiguration = setting(bucket, LIFECYCLE)?.unwrap_or_default();
    let enabled = all.rules.into_iter().filter(|rule| rule.status.as_str() == dto::ExpirationStatus::ENABLED);
    Ok(enabled.map(|rule| (rule.clone(), Filter::of(&rule))).collect())
}

pub fn is_due(entry: &(dto::LifecycleRule, Filter), facts: &Facts<'_>, now_millis: u64) -> bool {
    let (rule, filter) = entry;
    let expires = |it: &dto::LifecycleExpiration| expiry(it, facts.stored_millis).is_some_and(|end| end <= now_millis);
    filter.picks(facts)
        && match facts.age {
            Age::Current => rule.expiration.as_ref().is_some_and(expires),
            Age::LoneMarker => {
                rule.expiration.as_ref().is_some_and(|it| it.expired_object_delete_marker == Some(true) || expires(it))
            }
            Age::Noncurrent { since_millis, newer } => rule.noncurrent_version_expiration.as_ref().is_some_and(|it| {
                has_passed(it.noncurrent_days, since_millis, now_millis)
                    && newer >= it.newer_noncurrent_versions.unwrap_or(0)
            }),
        }
}

/// Refuses a rule that S3 refuses, or that would not be followed.
fn check(rule: &dto::LifecycleRule) -> S3Result<()> {
    if rule.transitions.iter().flatten().next().is_some()
        || rule.noncurrent_version_transitions.iter().flatten().next().is_some()
    {
        return Err(s3_error!(
            NotImplemented,
            "lifecycle transitions are not supported because STANDARD is the only storage class"
        ));
    }
    let (expiration, filter) = (rule.expiration.clone().unwrap_or_default(), rule.filter.clone().unwrap_or_default());
    let count = |said: &[bool]| said.iter().filter(|is_said| **is_said).count();
    let whens = count(&[
        expiration.days.is_some(),
        expiration.date.is_some(),
        expiration.expired_object_delete_marker == Some(true),
    ]);
    let sizes = [filter.object_size_greater_than.is_some(), filter.object_size_less_than.is_some()];
    let filters = count(&[filter.and.is_some(), filter.prefix.is_some(), filter.tag.is_some(), rule.prefix.is_some()])
        + count(&sizes);
    if !matches!(rule.status.as_str(), dto::ExpirationStatus::ENABLED | dto::ExpirationStatus::DISABLED)
        || whens > 1
        || filters > 1
    {
        return Err(s3_error!(
            MalformedXML,
            "a lifecycle rule must have the status Enabled or Disabled, have at most one expiration condition, and \
             combine multiple filters with And"
        ));
    }
    let noncurrent = rule.noncurrent_version_expiration.as_ref().map(|it| it.noncurrent_days.unwrap_or(0));
    let abort = rule.abort_incomplete_multipart_upload.as_ref().map(|it| it.days_after_initiation.unwrap_or(0));
    let wrong = [
        (
            rule.id.as_ref().is_some_and(|id| id.chars().count() > ID_CHARS_MAX),
            "a rule ID must not exceed 255 characters",
        ),
        (
            [expiration.days, noncurrent, abort].into_iter().flatten().any(|days| days < 1),
            "the number of days must be at least 1",
        ),
        (
            expiration.date.is_some_and(|date| !millis(&date).is_multiple_of(DAY_MILLIS)),
            "the expiration date must be at midnight UTC",
        ),
        (
            rule.expiration.is_none() && noncurrent.is_none() && abort.is_none(),
            "a lifecycle rule must have at least one action",
        ),
        (
            abort.is_some() && !Filter::of(rule).tags.is_empty(),
            "AbortIncompleteMultipartUpload cannot be combined with a tag filter",
        ),
    ];
    wrong
        .into_iter()
        .find(|(is_wrong, _)| *is_wrong)
        .map_or(Ok(()), |(_, why)| Err(s3_error!(InvalidArgument, "{why}")))
}

/// Returns the `x-amz-expiration` header of a current version: its earliest expiry time and the rule that sets
/// it.
pub fn expiration_header(
    context: &RequestContext,
    bucket: &v1::BucketRecord,
    name: &str,
    size_bytes: u64,
    terms: &v1::VersionSettings,
    stored_millis: u64,
) -> Option<String> {
    let rules = enabled(bucket).ok().filter(|rules| !rules.is_empty())?;
    let facts = Facts { name, size_bytes, tags: tags::decrypt(context, terms).ok()?, stored_millis, age: Age::Current };
    let picking = rules.into_iter().filter(|(_, filter)| filter.picks(&facts));
    let (end, id) = picking.filter_map(|(rule, _)| expiry(&rule.expiration?, stored_millis).zip(rule.id)).min()?;
    let mut date = Vec::new();
    timestamp(end).format(dto::TimestampFormat::HttpDate, &mut date).ok()?;
    let id = String::from_iter(form_urlencoded::byte_serialize(id.as_bytes()));
    Some(format!("expiry-date=\"{}\", rule-id=\"{id}\"", String::from_utf8_lossy(&date)))
}

pub async fn get_bucket_lifecycle_configuration(
    context: &RequestContext,
    input: dto::GetBucketLifecycleConfigurationInput,
) -> S3Result<dto::GetBucketLifecycleConfigurationOutput> {
    let all: Option<dto::BucketLifecycleConfiguration> =
        setting(&bucket_records::get(context, &input.bucket).await?, LIFECYCLE)?;
    let rules = Some(all.ok_or_else(|| s3_error!(NoSuchLifecycleConfiguration))?.rules);
    Ok(dto::GetBucketLifecycleConfigurationOutput { rules, ..Default::default() })
}

pub async fn put_bucket_lifecycle_configuration(
    context: &RequestContext,
    input: dto::PutBucketLifecycleConfigurationInput,
) -> S3Result<dto::PutBucketLifecycleConfigurationOutput> {
    let (mut all, mut ids) = (input.lifecycle_configuration.unwrap_or_default(), BTreeSet::new());
    if !(1..=RULES_MAX).contains(&all.rules.len()) {
        return Err(s3_error!(MalformedXML, "a lifecycle configuration must have 1 to {RULES_MAX} rules"));
    }
    for rule in &mut all.rules {
        check(rule)?;
        if !ids.insert(rule.id.get_or_insert_with(|| format!("{:016x}", context.client().env().random())).clone()) {
            return Err(s3_error!(InvalidArgument, "lifecycle rule IDs must be unique"));
        }
    }
    bucket_records::put_setting(context, &input.bucket, LIFECYCLE, Some(&all)).await.map(|()| Default::default())
}

pub async fn delete_bucket_lifecycle(
    context: &RequestContext,
    input: dto::DeleteBucketLifecycleInput,
) -> S3Result<dto::DeleteBucketLifecycleOutput> {
    bucket_records::put_setting::<dto::BucketLifecycleConfiguration>(context, &input.bucket, LIFECYCLE, None)
        .await
        .map(|()| Default::default())
}

#[cfg(test)]
mod tests {
    use s3s::xml::{Deserialize, Deserializer};

    use super::*;

    /// The first day on which these rules want a version of `name` gone that was stored at noon of day 0.
    fn first_day(rule: &str, name: &str, age: Age) -> Option<u64> {
        let text =
            format!("<LifecycleConfiguration><Rule><Status>Enabled</Status>{rule}</Rule></LifecycleConfiguration>");
        let all =
            dto::BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(text.as_bytes())).expect("rules");
        let rule = (all.rules[0].clone(), Filter::of(&all.rules[0]));
        let tags = Tags::from([("kind".to_owned(), "log".to_owned())]);
        let facts = Facts { name, size_bytes: 100, tags, stored_millis: DAY_MILLIS / 2, age };
        (0..100).find(|day| is_due(&rule, &facts, day * DAY_MILLIS))
    }

    #[test]
    fn a_version_is_due_at_the_midnight_behind_its_days_if_the_filter_picks_it() {
        let days = |filter: &str| format!("<Filter>{filter}</Filter><Expiration><Days>3</Days></Expiration>");
        let tag = |value: &str| {
            days(&format!("<And><Prefix>a/</Prefix><Tag><Key>kind</Key><Value>{value}</Value></Tag></And>"))
        };
        assert_eq!(first_day(&tag("log"), "a/b", Age::Current), Some(4));
        assert_eq!(first_day(&tag("log"), "b/b", Age::Current), None);
        assert_eq!(first_day(&tag("image"), "a/b", Age::Current), None);
        assert_eq!(first_day(&days("<ObjectSizeGreaterThan>100</ObjectSizeGreaterThan>"), "a", Age::Current), None);
        let older = |newer| Age::Noncurrent { since_millis: 10 * DAY_MILLIS + 1, newer };
        assert_eq!(first_day(&days(""), "a", older(0)), None);
        let keep_two = "<NoncurrentVersionExpiration><NoncurrentDays>5</NoncurrentDays><NewerNoncurrentVersions>2</\
                        NewerNoncurrentVersions></NoncurrentVersionExpiration>";
        assert_eq!([Age::Current, older(1), older(2)].map(|age| first_day(keep_two, "a", age)), [None, None, Some(16)]);
        let markers = "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
        assert_eq!([Age::Current, Age::LoneMarker].map(|age| first_day(markers, "a", age)), [None, Some(0)]);
    }
}
