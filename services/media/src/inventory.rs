//! The media inventory, which consists of the job reports of kind `medium` in the catalog.
//!
//! # Invariants
//!
//! - The `detail` field of a report starts with the fingerprint of the medium.
//! - Later reports repeat the registered fingerprint, never a different one that was read from the
//!   medium. Verifying a completely rewritten medium therefore cannot make it appear authentic.

use std::time::Instant;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::reports::JobKind,
    ids::{Digest, WallMillis},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;
use pacsvault_runtime::wall_now;

use crate::{
    bag::TAG_MANIFEST,
    error::{Defect, Error},
    medium::Medium,
};

/// The text that precedes the fingerprint in a report's `detail` field.
const FINGERPRINT_PREFIX: &str = "sha256:";

const DAY_MILLIS: u64 = 86_400_000;

/// Returns the records that describe media, each with its latest report.
pub fn media(
    records: &[v1::JobReportRecord],
) -> impl Iterator<Item = (&v1::JobReportRecord, &v1::JobReport)> {
    let reports = records
        .iter()
        .filter_map(|record| Some((record, record.last.as_ref()?)));
    reports.filter(|(_, last_report)| last_report.kind == JobKind::Medium.as_str())
}

/// Returns the record and the latest report of the medium `name`.
pub fn find<'a>(
    records: &'a [v1::JobReportRecord],
    name: &str,
) -> Option<(&'a v1::JobReportRecord, &'a v1::JobReport)> {
    media(records).find(|(_, last_report)| last_report.name == name)
}

/// Returns the registered fingerprint.
pub fn fingerprint(report: &v1::JobReport) -> Option<Digest> {
    report
        .detail
        .strip_prefix(FINGERPRINT_PREFIX)?
        .split(' ')
        .next()?
        .parse()
        .ok()
}

/// Returns the reason why the last verification failed, or an empty string if it passed.
pub fn failure_reason(report: &v1::JobReport) -> &str {
    report
        .detail
        .split_once(' ')
        .map_or("", |(_, reason)| reason)
}

/// Returns whether the inventory contains `medium`.
///
/// # Errors
/// Returns [`Defect::FingerprintMismatch`] if the inventory has a different medium with the same
/// name.
pub fn contains(records: &[v1::JobReportRecord], medium: &Medium) -> Result<bool, Error> {
    match find(records, &medium.label().name) {
        Some((_, last_report)) if fingerprint(last_report) != Some(medium.fingerprint()) => {
            Err(Defect::FingerprintMismatch.at(TAG_MANIFEST))
        }
        record => Ok(record.is_some()),
    }
}

/// Returns the report for a medium that passed a complete verification.
pub fn success_report(medium: &Medium, due_millis: u64) -> v1::JobReport {
    v1::JobReport {
        ok: true,
        due_millis,
        bytes: medium.entries().iter().map(|entry| entry.size_bytes).sum(),
        objects: medium.entries().len() as u64,
        detail: format!("{FINGERPRINT_PREFIX}{}", medium.fingerprint()),
        ..empty_report(&medium.label().name)
    }
}

/// Returns the report that follows `last_report` when a verification fails with `error`. It
/// contains no text from the untrusted medium.
pub fn failure_report(last_report: &v1::JobReport, error: &Error) -> v1::JobReport {
    let reason = match error {
        Error::InvalidFile { defect, .. } => format!("a file {defect}"),
        Error::NotABag => "bagit.txt is missing".to_owned(),
        Error::Read { .. } | Error::Write { .. } | Error::NotEmpty | Error::Full => {
            "the medium cannot be read".to_owned()
        }
    };
    let registered_fingerprint = last_report.detail.split(' ').next().unwrap_or_default();
    v1::JobReport {
        ok: false,
        detail: format!("{registered_fingerprint} {reason}"),
        ..last_report.clone()
    }
}

/// Returns the report that removes a medium from the inventory.
pub fn retirement_report(name: &str) -> v1::JobReport {
    v1::JobReport {
        retired: true,
        ..empty_report(name)
    }
}

fn empty_report(name: &str) -> v1::JobReport {
    v1::JobReport {
        kind: JobKind::Medium.as_str().to_owned(),
        name: name.to_owned(),
        ..v1::JobReport::default()
    }
}

/// Records that `medium` passed a complete verification that began at `started_at`, and returns
/// when the next one is due.
///
/// Without `due_days`, the interval of the `existing` record is kept. If there is no record either,
/// the interval is one year. An interval of zero disables the due date.
///
/// # Errors
/// Fails if the cluster is unavailable, or if the caller lacks the operator or backup role.
pub async fn record_verification(
    client: &Client,
    medium: &Medium,
    due_days: Option<u16>,
    existing: Option<&v1::JobReportRecord>,
    started_at: Instant,
) -> Result<Option<WallMillis>, RequestError> {
    let previous_interval_ms = existing.map_or(365 * DAY_MILLIS, |existing| {
        existing.due_millis.saturating_sub(existing.good_millis)
    });
    let interval_ms = due_days.map_or(previous_interval_ms, |days| u64::from(days) * DAY_MILLIS);
    let due_millis = if interval_ms == 0 {
        0
    } else {
        wall_now().0.saturating_add(interval_ms)
    };
    let took_ms = u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
    client
        .reports()
        .submit(v1::JobReport {
            took_ms,
            ..success_report(medium, due_millis)
        })
        .await?;
    // The due date is read back because the catalog limits the value that a backup certificate can
    // set.
    let records = client.governance().overview().await?.reports;
    let due_millis =
        find(&records, &medium.label().name).map_or(0, |(record, _)| record.due_millis);
    Ok((due_millis > 0).then_some(WallMillis(due_millis)))
}
