//! The background task that applies lifecycle rules to objects, noncurrent versions, delete markers
//! and uploads.
//!
//! Every gateway scans the buckets that have rules, without coordination. Each step names the
//! version that it affects, so a duplicate step has no effect.
//!
//! # Invariants
//!
//! Expiration uses the ordinary deletion path. Retention and legal holds therefore block it, and
//! expired versions go to the trash. Rules are evaluated at cluster time, so a wrong clock on a
//! gateway expires nothing early.

use std::sync::Arc;

use futures::{StreamExt, stream};
use pacsvault_client::{Client, buckets::ListedVersion};
use pacsvault_model::config::ClusterConfig;
use pacsvault_model::{catalog::CommittedVersion, ids::Tenant, wire::v1};
use pacsvault_ports::peer::ErrorCode;
use s3s::{S3ErrorCode, S3Result, dto};
use tokio::sync::watch;

use crate::{
    bucket_records,
    context::RequestContext,
    delete,
    error::{IntoS3Result, cluster_error_code},
    lifecycle::{
        Filter, LIFECYCLE_SETTING, VersionProperties, VersionStatus, enabled_rules,
        have_days_passed, is_due,
    },
    metadata::{is_delete_marker, object_name},
    multipart, tags,
};

/// The number of versions that are expired concurrently.
const CONCURRENT_EXPIRATIONS: usize = 16;

/// Determines the [`VersionStatus`] of each version in a listing. The listing is ordered by object
/// name and then from newest to oldest.
#[derive(Default)]
struct VersionClassifier {
    /// The name of the object that is being scanned, the time at which its previously listed
    /// version was stored, and the number of its noncurrent versions so far. It is set when the
    /// current version of the object is reached.
    previous: Option<(String, u64, i32)>,
    /// A current delete marker, which is kept until the next entry shows whether it has older
    /// versions.
    pending_marker: Option<CommittedVersion>,
}

impl VersionClassifier {
    /// Accepts the next version, or `None` at the end of the listing. Returns the versions that can
    /// now be classified.
    fn classify(
        &mut self,
        listed: Option<ListedVersion>,
    ) -> Vec<(CommittedVersion, VersionStatus)> {
        let name = listed
            .as_ref()
            .map(|listed| object_name(&listed.committed).to_owned());
        let expired_marker = self
            .pending_marker
            .take()
            .filter(|marker| Some(object_name(marker)) != name.as_deref());
        let mut classified = Vec::from_iter(
            expired_marker.map(|marker| (marker, VersionStatus::ExpiredDeleteMarker)),
        );
        let Some((
            ListedVersion {
                committed,
                is_current,
            },
            name,
        )) = listed.zip(name)
        else {
            return classified;
        };
        match self
            .previous
            .take()
            .filter(|(previous_name, ..)| *previous_name == name)
        {
            Some((_, since_millis, newer_count)) => {
                self.previous = Some((name, committed.time.0, newer_count.saturating_add(1)));
                classified.push((
                    committed,
                    VersionStatus::Noncurrent {
                        since_millis,
                        newer_count,
                    },
                ));
            }
            // If a restore has made an earlier version current, skip all versions of the object.
            // They must be deleted manually.
            None if !is_current || committed.highest_version.is_some() => {}
            None => {
                self.previous = Some((name, committed.time.0, 0));
                if is_delete_marker(&committed) {
                    self.pending_marker = Some(committed);
                } else {
                    classified.push((committed, VersionStatus::Current));
                }
            }
        }
        classified
    }
}

/// Applies the lifecycle rules of all buckets after each random pause of up to `s3.lifecycle_interval`.
pub async fn run(client: Client, mut config: watch::Receiver<Arc<ClusterConfig>>) {
    loop {
        let max_interval = config.borrow().s3.lifecycle_interval;
        // Jitter keeps gateways that started at the same time from scanning at the same time.
        let jitter = u32::try_from(client.env().random() % 512).unwrap_or(0);
        let change = async {
            config
                .wait_for(|config| config.s3.lifecycle_interval != max_interval)
                .await
                .is_ok()
        };
        if tokio::time::timeout(max_interval * (512 + jitter) / 1_024, change).await == Ok(false) {
            return;
        }
        let listing = client
            .call(v1::ListBucketsRequest::default())
            .await
            .into_s3();
        let Some(listing) = log_failure(listing) else {
            continue;
        };
        for tenant in &listing.tenants {
            let Ok(tenant) = tenant.parse::<Tenant>() else {
                continue;
            };
            let context = RequestContext::internal(client.clone(), tenant);
            for bucket in log_failure(client.buckets().list(&context.tenant).await.into_s3())
                .unwrap_or_default()
            {
                if bucket
                    .settings
                    .iter()
                    .any(|setting| setting.name == LIFECYCLE_SETTING)
                {
                    log_failure(apply_rules(&context, &bucket.name, listing.time_millis).await);
                }
            }
        }
    }
}

/// Logs and counts a failure. The next scan retries the work.
fn log_failure<T>(result: S3Result<T>) -> Option<T> {
    let report = |error: &s3s::S3Error| {
        metrics::counter!("pacsvault_gateway_s3_lifecycle_failures_total").increment(1);
        let code = cluster_error_code(error).map(tracing::field::display);
        tracing::warn!(
            error = error.code().as_str(),
            code,
            "cannot apply lifecycle rules; will retry in the next scan"
        );
    };
    result.inspect_err(report).ok()
}

async fn load_rules(
    context: &RequestContext,
    bucket: &str,
) -> S3Result<(v1::Versioning, Vec<(dto::LifecycleRule, Filter)>)> {
    let bucket = bucket_records::get(context, bucket).await?;
    Ok((bucket.versioning(), enabled_rules(&bucket)?))
}

async fn apply_rules(context: &RequestContext, bucket: &str, now_millis: u64) -> S3Result<()> {
    let expired_counter = metrics::counter!("pacsvault_gateway_s3_expired_total");
    let (_, rules) = load_rules(context, bucket).await?;
    let is_abandoned = |upload: &v1::UploadRecord| {
        let days = |rule: &dto::LifecycleRule| {
            rule.abort_incomplete_multipart_upload
                .as_ref()?
                .days_after_initiation
        };
        rules.iter().any(|(rule, filter)| {
            upload.name.starts_with(&filter.prefix)
                && have_days_passed(days(rule), upload.created_millis, now_millis)
        })
    };
    expired_counter.increment(multipart::abort_uploads(context, bucket, is_abandoned).await?);
    let mut request = v1::ListObjectsRequest {
        scope: context.scope(bucket)?.to_string(),
        versions: true,
        ..Default::default()
    };
    let mut classifier = VersionClassifier::default();
    loop {
        // Reload the rules for each page, so that removing a rule stops a scan that is in progress.
        let (versioning, rules) = load_rules(context, bucket).await?;
        if rules.iter().all(|(rule, _)| {
            rule.expiration.is_none() && rule.noncurrent_version_expiration.is_none()
        }) {
            return Ok(());
        }
        let page = context
            .client()
            .buckets()
            .list_objects(request.clone())
            .await
            .into_s3_with_not_found(S3ErrorCode::NoSuchBucket)?;
        request.page_token = page.next_page_token;
        let listed = page
            .versions
            .into_iter()
            .map(Some)
            .chain(request.page_token.is_empty().then_some(None));
        let mut expirations = Vec::new();
        for (committed, status) in
            Vec::from_iter(listed.flat_map(|listed| classifier.classify(listed)))
        {
            let name = object_name(&committed);
            let size_bytes = committed.commit.size_bytes;
            let tags = tags::decrypt(context, &committed.settings)?;
            let properties = VersionProperties {
                name,
                size_bytes,
                tags,
                stored_millis: committed.time.0,
                status,
            };
            if rules
                .iter()
                .any(|(rule, filter)| is_due(rule, filter, &properties, now_millis))
            {
                expirations.push(expire(
                    context,
                    committed,
                    matches!(status, VersionStatus::Current) && versioning != v1::Versioning::Never,
                ));
            }
        }
        let mut expiring = stream::iter(expirations).buffer_unordered(CONCURRENT_EXPIRATIONS);
        while let Some(was_expired) = expiring.next().await {
            expired_counter.increment(was_expired?.into());
        }
        if request.page_token.is_empty() {
            return Ok(());
        }
    }
}

/// Deletes a version, or hides it behind a delete marker. Returns `false` if the version is
/// protected or was changed concurrently.
async fn expire(
    context: &RequestContext,
    committed: CommittedVersion,
    use_delete_marker: bool,
) -> S3Result<bool> {
    let is_locked = committed.settings.legal_hold()
        || committed
            .settings
            .retention
            .is_some_and(|retention| context.now_millis() < retention.until_millis);
    let result = match (use_delete_marker, is_locked) {
        (true, _) => delete::put_delete_marker(
            context,
            committed.commit.key.clone(),
            Some(committed.version.0),
        )
        .await
        .map(|_| true),
        (false, true) => Ok(false),
        (false, false) => delete::remove_versions(context, &[&committed]).await,
    };
    let is_protected = |error: &s3s::S3Error| {
        matches!(
            cluster_error_code(error),
            Some(ErrorCode::LegalHold | ErrorCode::UnderRetention)
        )
    };
    match result {
        Err(error) if *error.code() == S3ErrorCode::PreconditionFailed || is_protected(&error) => {
            Ok(false)
        }
        result => result,
    }
}
