//! The recent failures of a volume, from which its state and its warnings follow.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{Failure, FailureKind, Options};

/// A failure is reported for this many check intervals.
const FAILURE_INTERVALS: u32 = 10;
/// Damage is reported for longer, because repair may remove it before an operator has seen it.
const DAMAGE_INTERVALS: u32 = 120;
/// Providers expect clients to retry, so fewer failed attempts than this cause no warning.
const ATTEMPTS_REPORTED_MIN: u64 = 3;

/// Events that followed each other closely enough to be reported together.
#[derive(Default)]
struct Episode {
    count: u64,
    ends_at: Duration,
    detail: String,
}

impl Episode {
    fn add(&mut self, count: u64, now: Duration, duration: Duration) {
        self.count = self.current_count(now) + count;
        self.ends_at = now + duration;
    }

    fn current_count(&self, now: Duration) -> u64 {
        if now < self.ends_at { self.count } else { 0 }
    }
}

pub(crate) struct Condition {
    bucket: String,
    check_interval: Duration,
    /// The result of the latest check of the bucket, or `None` before the first one.
    pub(crate) access: Option<Result<(), Failure>>,
    /// The reason why the bucket permanently rejected the latest upload, if it did.
    pub(crate) upload_failure: Option<Failure>,
    /// Whether a request has failed since the latest check.
    pub(crate) needs_check: bool,
    failures: BTreeMap<FailureKind, Episode>,
    damage: Episode,
    deferred_reads: Episode,
}

impl Condition {
    pub(crate) fn new(options: &Options) -> Self {
        Self {
            bucket: options.bucket.clone(),
            check_interval: options.check_interval,
            access: None,
            upload_failure: None,
            needs_check: false,
            failures: BTreeMap::new(),
            damage: Episode::default(),
            deferred_reads: Episode::default(),
        }
    }

    /// Records a failed attempt. `is_final` is set if the request will not be retried.
    pub(crate) fn record_failure(&mut self, failure: &Failure, is_final: bool, now: Duration) {
        let episode = self.failures.entry(failure.kind).or_default();
        episode.add(1, now, self.check_interval * FAILURE_INTERVALS);
        episode.detail.clone_from(&failure.detail);
        self.needs_check |= is_final;
    }

    pub(crate) fn record_damage(&mut self, shards: u64, now: Duration) {
        self.damage
            .add(shards, now, self.check_interval * DAMAGE_INTERVALS);
    }

    pub(crate) fn record_deferred_read(&mut self, now: Duration) {
        self.deferred_reads
            .add(1, now, self.check_interval * FAILURE_INTERVALS);
    }

    pub(crate) fn warnings(&self, archived_count: usize, now: Duration) -> Vec<Warning> {
        let bucket = &self.bucket;
        let warning =
            |kind: FailureKind, message: String| Warning::new(kind.code(), message, remedy(kind));
        let outage = self
            .access
            .as_ref()
            .and_then(|access| access.as_ref().err());
        let mut warnings = Vec::from_iter(outage.map(|failure| {
            warning(
                failure.kind,
                format!("bucket {bucket} is out of service: {failure}"),
            )
        }));
        for (kind, episode) in &self.failures {
            let count = episode.current_count(now);
            let count_min = if is_transient(*kind) {
                ATTEMPTS_REPORTED_MIN
            } else {
                1
            };
            if count >= count_min && outage.is_none_or(|failure| failure.kind != *kind) {
                let message = format!(
                    "requests to bucket {bucket} have failed recently ({count} in total): {}",
                    episode.detail
                );
                warnings.push(warning(*kind, message));
            }
        }
        let unsupported = FailureKind::Unsupported;
        if archived_count > 0
            && warnings
                .iter()
                .all(|warning| warning.code != unsupported.code())
        {
            let message = format!(
                "objects in bucket {bucket} have been archived and cannot be read (at least {archived_count})"
            );
            warnings.push(warning(unsupported, message));
        }
        let damaged = self.damage.current_count(now);
        if damaged > 0 {
            let message =
                format!("objects in bucket {bucket} were missing or altered ({damaged} in total)");
            warnings.push(warning(FailureKind::NotFound, message));
        }
        if self.deferred_reads.current_count(now) > 0 {
            warnings.push(Warning::new(
                ErrorCode::EgressBudget,
                format!("repair or re-encoding is waiting because today's egress budget of bucket {bucket} is exhausted"),
                "wait until 00:00 UTC, or raise object_store.repair_egress_per_day and restart this node",
            ));
        }
        warnings
    }
}

/// Returns whether an immediate retry can succeed.
pub(crate) fn is_transient(kind: FailureKind) -> bool {
    matches!(kind, FailureKind::Throttled | FailureKind::Unreachable)
}

fn remedy(kind: FailureKind) -> &'static str {
    match kind {
        FailureKind::NotFound | FailureKind::TooShort => {
            "follow their repair with `pacsvault storage repair status`, and check the bucket's lifecycle \
             rules and who can write to it"
        }
        FailureKind::Throttled => {
            "ask the provider for a higher request limit, or lower healing.repair_rate"
        }
        FailureKind::Unreachable => {
            "check the provider's status and the network path to its endpoint"
        }
        FailureKind::Denied => {
            "renew the credentials in [object_store], and check that they allow reading, writing, \
             listing and deleting objects"
        }
        FailureKind::VolumeMissing => {
            "restore the bucket, or configure a new bucket or prefix in [object_store] and restart \
             this node"
        }
        FailureKind::Foreign => "check the bucket, the prefix and the key in [object_store]",
        FailureKind::Unsupported => {
            "use a bucket without versioning, and without lifecycle rules that archive objects"
        }
    }
}
