//! The register of media: reports of the kind `medium` in the cluster's log.
//!
//! **Invariants.** The detail of a report begins with the medium's fingerprint. Each later report repeats the one that was registered, never
//! the one that was found: so a medium that was rewritten as a whole does not become the true one by being verified.

use std::time::Instant;

use pacsvault_client::Client;
use pacsvault_model::{
    catalog::reports::Kind,
    ids::{Digest, WallMillis},
    wire::v1,
};
use pacsvault_ports::peer::RequestError;
use pacsvault_runtime::wall_now;

use crate::{
    bag::TAG_MANIFEST,
    error::{Error, Flaw},
    medium::Medium,
};

/// Before the fingerprint.
const MARK: &str = "sha256:";

const DAY_MILLIS: u64 = 86_400_000;

/// The media among the records of an overview, each with its last report.
pub fn media(records: &[v1::JobReportRecord]) -> impl Iterator<Item = (&v1::JobReportRecord, &v1::JobReport)> {
    let reports = records.iter().filter_map(|record| Some((record, record.last.as_ref()?)));
    reports.filter(|(_, last)| last.kind == Kind::Medium.as_str())
}

/// The record of the medium `name`.
pub fn find<'a>(
    records: &'a [v1::JobReportRecord],
    name: &str,
) -> Option<(&'a v1::JobReportRecord, &'a v1::JobReport)> {
    media(records).find(|(_, last)| last.name == name)
}

/// The fingerprint that was registered.
pub fn fingerprint(report: &v1::JobReport) -> Option<Digest> {
    report.detail.strip_prefix(MARK)?.split(' ').next()?.parse().ok()
}

/// Why the last verification has failed; empty if it has not.
pub fn finding(report: &v1::JobReport) -> &str {
    report.detail.split_once(' ').map_or("", |(_, finding)| finding)
}

/// Whether the register knows a medium of this name.
///
/// # Errors
/// [`Flaw::Rewritten`]: it knows another one.
pub fn knows(records: &[v1::JobReportRecord], medium: &Medium) -> Result<bool, Error> {
    match find(records, &medium.label().name) {
        Some((_, last)) if fingerprint(last) != Some(medium.fingerprint()) => Err(Flaw::Rewritten.at(TAG_MANIFEST)),
        known => Ok(known.is_some()),
    }
}

/// The report of a medium that was read whole.
pub fn good(medium: &Medium, due_millis: u64) -> v1::JobReport {
    v1::JobReport {
        ok: true,
        due_millis,
        bytes: medium.entries().iter().map(|entry| entry.size_bytes).sum(),
        objects: medium.entries().len() as u64,
        detail: format!("{MARK}{}", medium.fingerprint()),
        ..named(&medium.label().name)
    }
}

/// The report after `last`, of a medium with this error. Nothing that the medium says gets into it.
pub fn failed(last: &v1::JobReport, error: &Error) -> v1::JobReport {
    let finding = match error {
        Error::Refused { flaw, .. } => format!("a file {flaw}"),
        Error::NoBag => "bagit.txt is missing".to_owned(),
        Error::Read { .. } | Error::Write { .. } | Error::NotEmpty | Error::Full => {
            "the medium cannot be read".to_owned()
        }
    };
    let registered = last.detail.split(' ').next().unwrap_or_default();
    v1::JobReport { ok: false, detail: format!("{registered} {finding}"), ..last.clone() }
}

/// The report that takes a medium out of the register.
pub fn retired(name: &str) -> v1::JobReport {
    v1::JobReport { retired: true, ..named(name) }
}

fn named(name: &str) -> v1::JobReport {
    v1::JobReport { kind: Kind::Medium.as_str().to_owned(), name: name.to_owned(), ..v1::JobReport::default() }
}

/// Records that `medium` passed a complete verification that started at `began`, and returns when the next one is due.
///
/// Without `due_days`, the interval of the `known` record is kept, or else it is one year. Zero disables the due date.
///
/// # Errors
/// Fails if the cluster is unavailable, or if the caller lacks the operator or backup role.
pub async fn record_verification(
    client: &Client,
    medium: &Medium,
    due_days: Option<u16>,
    known: Option<&v1::JobReportRecord>,
    began: Instant,
) -> Result<Option<WallMillis>, RequestError> {
    let before = known.map_or(365 * DAY_MILLIS, |known| known.due_millis.saturating_sub(known.good_millis));
    let interval = due_days.map_or(before, |days| u64::from(days) * DAY_MILLIS);
    let due_millis = if interval == 0 { 0 } else { wall_now().0.saturating_add(interval) };
    let took_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
    client.reports().submit(v1::JobReport { took_ms, ..good(medium, due_millis) }).await?;
    // The catalog bounds what a backup's certificate says.
    let records = client.governance().overview().await?.reports;
    let due_millis = find(&records, &medium.label().name).map_or(0, |(record, _)| record.due_millis);
    Ok((due_millis > 0).then_some(WallMillis(due_millis)))
}
