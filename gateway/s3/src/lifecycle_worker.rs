//! The background task that applies lifecycle rules to objects, noncurrent versions, delete markers and uploads.
//!
//! Every gateway scans the buckets that have rules, without coordination. Each step names the version that it
//! affects, so a duplicate step has no effect.
//!
//! **Invariant.** Expiration uses the ordinary deletion path. Retention and legal holds therefore block it, and
//! expired versions go to the trash.

use std::time::Duration;

use futures::{StreamExt, stream};
use pacsvault_client::{Client, buckets::ListedVersion};
use pacsvault_model::{catalog::CommittedVersion, ids::Tenant, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use s3s::{S3ErrorCode, S3Result, dto};

use crate::{
    bucket_records,
    context::RequestContext,
    delete,
    error::{IntoS3Result, cluster_error_code},
    lifecycle::{Age, Facts, Filter, LIFECYCLE, enabled, has_passed, is_due},
    metadata::{is_marker, name_of},
    multipart, tags,
};

/// Versions that are deleted at once.
const AT_ONCE: usize = 16;

/// Tells the [`Age`] of the versions of a listing, which come by name, the newest first.
#[derive(Default)]
struct Ages {
    /// Of the name that is being walked, from its current version on: when the last one was stored, and how many were not current.
    before: Option<(String, u64, i32)>,
    /// A current delete marker, until it is known whether anything is behind it.
    marker: Option<CommittedVersion>,
}

impl Ages {
    /// Takes the next version, or the end. Answers those whose age is known now.
    fn next(&mut self, listed: Option<ListedVersion>) -> Vec<(CommittedVersion, Age)> {
        let name = listed.as_ref().map(|listed| name_of(&listed.stored).to_owned());
        let lone = self.marker.take().filter(|marker| Some(name_of(marker)) != name.as_deref());
        let mut known = Vec::from_iter(lone.map(|marker| (marker, Age::LoneMarker)));
        let Some((ListedVersion { stored: sealed, is_current }, name)) = listed.zip(name) else { return known };
        match self.before.take().filter(|(before, ..)| *before == name) {
            Some((_, since_millis, newer)) => {
                self.before = Some((name, sealed.time.0, newer.saturating_add(1)));
                known.push((sealed, Age::Noncurrent { since_millis, newer }));
            }
            // What a restore has brought back, and the versions that it has put aside, are left to people.
            None if !is_current || sealed.highest.is_some() => {}
            None => {
                self.before = Some((name, sealed.time.0, 0));
                if is_marker(&sealed) {
                    self.marker = Some(sealed);
                } else {
                    known.push((sealed, Age::Current));
                }
            }
        }
        known
    }
}

/// Applies the lifecycle rules of all buckets at random intervals of up to `every`. Never returns.
pub async fn run(client: Client, every: Duration) {
    loop {
        // Gateways that have started together do not walk together.
        let share = u32::try_from(client.env().random() % 512).unwrap_or(0);
        tokio::time::sleep(every * (512 + share) / 1_024).await;
        let tenants = client.call(v1::ListBucketsRequest::default()).await.into_s3();
        for tenant in counted(tenants).map(|reply| reply.tenants).unwrap_or_default() {
            let Ok(tenant) = tenant.parse::<Tenant>() else { continue };
            let context = RequestContext::internal(client.clone(), tenant);
            for bucket in counted(client.buckets().list(&context.tenant).await.into_s3()).unwrap_or_default() {
                if bucket.settings.iter().any(|setting| setting.name == LIFECYCLE) {
                    counted(apply_rules(&context, &bucket.name).await);
                }
            }
        }
    }
}

/// Tells of a failure. The next walk tries again.
fn counted<T>(result: S3Result<T>) -> Option<T> {
    let tell = |error: &s3s::S3Error| {
        metrics::counter!("pacsvault_gateway_s3_lifecycle_failures_total").increment(1);
        let code = cluster_error_code(error).map(tracing::field::display);
        tracing::warn!(
            error = error.code().as_str(),
            code,
            "cannot apply lifecycle rules; will retry in the next scan"
        );
    };
    result.inspect_err(tell).ok()
}

async fn load_rules(
    context: &RequestContext,
    bucket: &str,
) -> S3Result<(v1::Versioning, Vec<(dto::LifecycleRule, Filter)>)> {
    let bucket = bucket_records::get(context, bucket).await?;
    Ok((bucket.versioning(), enabled(&bucket)?))
}

async fn apply_rules(context: &RequestContext, bucket: &str) -> S3Result<()> {
    let (expired, now_millis) = (metrics::counter!("pacsvault_gateway_s3_expired_total"), context.now_millis());
    let (_, rules) = load_rules(context, bucket).await?;
    let is_abandoned = |upload: &v1::UploadRecord| {
        let days = |rule: &dto::LifecycleRule| rule.abort_incomplete_multipart_upload.as_ref()?.days_after_initiation;
        rules.iter().any(|(rule, it)| {
            upload.name.starts_with(&it.prefix) && has_passed(days(rule), upload.created_millis, now_millis)
        })
    };
    expired.increment(multipart::abort_uploads(context, bucket, is_abandoned).await?);
    let mut asked =
        v1::ListObjectsRequest { scope: context.scope(bucket)?.to_string(), versions: true, ..Default::default() };
    let mut ages = Ages::default();
    loop {
        // Anew for each page: who takes a rule back wants it to stop.
        let (versioning, rules) = load_rules(context, bucket).await?;
        if rules.iter().all(|(rule, _)| rule.expiration.is_none() && rule.noncurrent_version_expiration.is_none()) {
            return Ok(());
        }
        let page =
            context.client().buckets().list_objects(asked.clone()).await.or_missing(S3ErrorCode::NoSuchBucket)?;
        asked.page_token = page.next_page_token;
        let listed = page.versions.into_iter().map(Some).chain(asked.page_token.is_empty().then_some(None));
        let mut due = Vec::new();
        for (sealed, age) in Vec::from_iter(listed.flat_map(|listed| ages.next(listed))) {
            let (name, size_bytes, tags) =
                (name_of(&sealed), sealed.commit.size_bytes, tags::decrypt(context, &sealed.settings)?);
            let facts = Facts { name, size_bytes, tags, stored_millis: sealed.time.0, age };
            if rules.iter().any(|rule| is_due(rule, &facts, now_millis)) {
                due.push(expire(context, sealed, matches!(age, Age::Current) && versioning != v1::Versioning::Never));
            }
        }
        let mut expiring = stream::iter(due).buffer_unordered(AT_ONCE);
        while let Some(is_gone) = expiring.next().await {
            expired.increment(is_gone?.into());
        }
        if asked.page_token.is_empty() {
            return Ok(());
        }
    }
}

/// Deletes a version, or hides it behind a delete marker. Returns `false` if the version is protected or was
/// changed concurrently.
async fn expire(context: &RequestContext, sealed: CommittedVersion, by_marker: bool) -> S3Result<bool> {
    let is_locked = sealed.settings.legal_hold()
        || sealed.settings.retention.is_some_and(|it| context.now_millis() < it.until_millis);
    let done = match (by_marker, is_locked) {
        (true, _) => {
            delete::put_delete_marker(context, sealed.commit.key.clone(), Some(sealed.version.0)).await.map(|_| true)
        }
        (false, true) => Ok(false),
        (false, false) => delete::remove_versions(context, &[&sealed]).await,
    };
    let is_protected = |error: &s3s::S3Error| {
        matches!(cluster_error_code(error), Some(ErrorCode::LegalHold | ErrorCode::UnderRetention))
    };
    match done {
        Err(error) if *error.code() == S3ErrorCode::PreconditionFailed || is_protected(&error) => Ok(false),
        done => done,
    }
}
