//! Copies the missing instances of one study, and classifies the study.
//!
//! The **expected** instances are all those that the source has listed or sent. A truncated listing
//! is thus completed by a retrieval of the whole study, and an incomplete retrieval is exposed by
//! the listing. Only the source's counts can reveal an instance that is absent from both.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::date_time::format_date;
use pacsvault_model::ids::Digest;
use pacsvault_remote::Part;
use pacsvault_runtime::wall_now;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::{
    archives::{Archives, CopyRequest, Instances, Listing, Study},
    error::Error,
    outcome::{Cause, MissingInstance, Problem, ProblemKind, Reason, Status, StudyOutcome},
};

/// The findings about a study that a later pass cannot obtain by listing it again.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// The instances that the source has sent but not listed.
    unlisted: Instances,
    /// The instances that were missing. They remain expected if the source stops listing them,
    /// unless its count confirms that they have been deleted.
    missing: Instances,
    /// Whether the source has completed a retrieval of the whole study that included every listed
    /// instance, and has listed no new instance since then.
    was_retrieved: bool,
    /// The number of instances that the destination had. It does not decrease while any is missing.
    stored_count: usize,
    /// See [`StudyOutcome::vanished_instances`].
    vanished: BTreeSet<String>,
    /// See [`StudyOutcome::store_warnings`].
    store_warnings: BTreeSet<String>,
}

pub struct Reconciled {
    pub outcome: StudyOutcome,
    pub history: History,
    /// The number of instances that the destination has gained.
    pub copied_count: u64,
}

/// Reconciles one study. It is safe to cancel or repeat the call at any point.
///
/// # Errors
/// Never returns [`Error::Request`], which makes the study incomplete instead.
pub async fn reconcile(
    archives: &impl Archives,
    study: &Study,
    history: &History,
) -> Result<Reconciled, Error> {
    let mut comparison = Comparison {
        history: history.clone(),
        ..Comparison::default()
    };
    let problem = match comparison.run(archives, study).await {
        Ok(problem) => problem,
        Err(error) => {
            let detail = format!("A request failed: {}.", error.into_request_failure()?);
            Some(ProblemKind::QueryFailed.with_detail(detail))
        }
    };
    Ok(comparison.finish(study, problem))
}

/// The level of a retrieval. Archives differ in the levels that they support, and one corrupt file
/// can abort every retrieval that includes it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Level {
    Study,
    Series,
    Instance,
}

#[derive(Default)]
struct Comparison {
    history: History,
    source: Listing,
    destination: Listing,
    expected: Instances,
    /// The cause to report for each instance that was sent, in case it remains missing.
    causes: BTreeMap<String, Cause>,
    /// The last failure that the source has reported.
    failure: Option<String>,
    /// Whether a retrieval of the whole study has omitted an instance that the source lists.
    has_omitted_listed: bool,
    was_attempted: bool,
    copied_count: u64,
}

impl Comparison {
    async fn run(
        &mut self,
        archives: &impl Archives,
        study: &Study,
    ) -> Result<Option<Problem>, Error> {
        self.expected = self.history.missing.clone();
        self.source = archives
            .list_source(&study.uid, &self.history.unlisted)
            .await?;
        let has_left_source = self.has_left_source();
        self.expected.clear();
        if !has_left_source {
            self.expected.extend(self.history.unlisted.clone());
        }
        self.expected.extend(self.source.instances.clone());
        if !self.is_count_confirmed() {
            self.expected.extend(self.history.missing.clone());
        }
        self.destination = archives
            .list_destination(&study.uid, &self.expected)
            .await?;
        if has_left_source {
            return Ok(None);
        }
        // Copying the study again could undo an erasure or an expunge.
        let has_shrunk = self.destination.stored_count() < self.history.stored_count;
        if has_shrunk && self.missing().next().is_some() {
            let detail = "Instances were removed from the destination, so copying has stopped.";
            return Ok(Some(ProblemKind::Removed.with_detail(detail)));
        }

        self.history.stored_count = self.destination.stored_count();
        // A study that has grown may also have new instances that the listing omits.
        let has_grown = self
            .missing()
            .any(|uid| !self.history.missing.contains_key(uid));
        self.history.was_retrieved &= !has_grown;

        let is_mostly_missing = self.missing().count() * 2 > self.expected.len();
        let levels = if is_mostly_missing || self.may_have_unlisted() {
            [Level::Study, Level::Instance, Level::Series]
        } else {
            [Level::Instance, Level::Series, Level::Study]
        };
        for level in levels {
            self.copy(archives, study, level).await?;
        }
        Ok(self
            .listing_problem()
            .or_else(|| self.retrieval_problem())
            .or_else(|| self.destination_problem()))
    }

    async fn copy(
        &mut self,
        archives: &impl Archives,
        study: &Study,
        level: Level,
    ) -> Result<(), Error> {
        let request = CopyRequest {
            study,
            patient: self.source.patient.as_ref(),
            parts: self.parts(level),
            expected: &self.expected,
            is_listing_partial: self.listing_problem().is_some(),
            destination: &self.destination,
        };
        if request.parts.is_empty() {
            return Ok(());
        }
        let delivery = archives.copy(&request).await?;
        self.was_attempted = true;
        if level == Level::Study {
            let mut listed = self.source.instances.keys();
            self.has_omitted_listed = listed.any(|uid| !delivery.sent.contains_key(uid));
            self.history.was_retrieved |= delivery.failure.is_none() && !self.has_omitted_listed;
        }
        self.failure = delivery.failure.or(self.failure.take());
        for (uid, instance) in delivery.sent {
            let cause = Reason::NotStored.with_detail("the transfer was acknowledged");
            self.causes.insert(uid.clone(), cause);
            if !self.expected.contains_key(&uid) {
                self.history.unlisted.insert(uid.clone(), instance.clone());
                self.expected.insert(uid, instance);
            }
        }
        self.causes.extend(delivery.failures);
        self.history.store_warnings.extend(delivery.warnings);

        let previous_count = self.destination.stored_count();
        self.destination = archives
            .list_destination(&study.uid, &self.expected)
            .await?;
        self.copied_count += self
            .destination
            .stored_count()
            .saturating_sub(previous_count) as u64;
        Ok(())
    }

    /// Returns the retrievals at `level` that could make progress. An instance that has arrived but
    /// was not stored does not justify the retrieval of other instances.
    fn parts(&self, level: Level) -> Vec<Part> {
        let undelivered_series: BTreeSet<&String> = self
            .missing()
            .filter(|uid| !self.causes.contains_key(*uid))
            .map(|uid| &self.expected[uid].series_uid)
            .collect();
        match level {
            Level::Study if undelivered_series.is_empty() && !self.may_have_unlisted() => {
                Vec::new()
            }
            Level::Study => vec![Part::Study],
            Level::Series => undelivered_series
                .into_iter()
                .filter(|uid| !uid.is_empty())
                .map(|uid| Part::Series {
                    series_uid: uid.clone(),
                })
                .collect(),
            Level::Instance => self
                .missing()
                .filter(|uid| !self.expected[*uid].series_uid.is_empty())
                .map(|uid| Part::Instances {
                    series_uid: self.expected[uid].series_uid.clone(),
                    instance_uids: vec![uid.clone()],
                })
                .collect(),
        }
    }

    /// Returns whether the source no longer has a study whose known instances were all copied.
    fn has_left_source(&self) -> bool {
        let was_copied = self.history.stored_count > 0 && self.history.missing.is_empty();
        let is_absent =
            self.source.stored_count() == 0 && self.stated_count() == 0 && !self.source.is_partial;
        was_copied && is_absent
    }

    fn missing(&self) -> impl Iterator<Item = &String> {
        self.expected
            .keys()
            .filter(|uid| !self.destination.contains(uid))
    }

    fn extra(&self) -> impl Iterator<Item = &String> {
        let stored = self.destination.instances.keys();
        stored.filter(|uid| !self.expected.contains_key(*uid))
    }

    /// Returns the highest number of instances that the source has stated.
    fn stated_count(&self) -> u64 {
        self.source
            .series_total
            .max(self.source.study_count.unwrap_or(0))
    }

    fn is_count_confirmed(&self) -> bool {
        let count = self.expected.len() as u64;
        self.source.study_count == Some(count) && self.source.series_total <= count
    }

    fn may_have_unlisted(&self) -> bool {
        let is_doubtful = !self.is_count_confirmed() || self.extra().next().is_some();
        self.listing_problem().is_some() || (is_doubtful && !self.history.was_retrieved)
    }

    /// Returns the evidence that the source has instances whose UIDs are not known.
    fn listing_problem(&self) -> Option<Problem> {
        let known_count = self.expected.len() as u64;
        let stated_count = self.stated_count();
        if stated_count > known_count {
            return Some(ProblemKind::CountMismatch.with_detail(format!(
                "The source counts {stated_count} instances, but has listed or sent only \
                 {known_count} distinct UIDs."
            )));
        }
        if self.expected.is_empty() && self.source.hidden.is_empty() {
            let detail = "The source has neither listed nor sent any instance of the study.";
            return Some(ProblemKind::NotFound.with_detail(detail));
        }
        let is_truncated =
            self.source.is_partial || self.expected.len() > self.source.instances.len();
        (is_truncated && !self.is_count_confirmed()).then(|| {
            ProblemKind::ListingTruncated.with_detail(
                "The source's list of instances is incomplete, and no count confirms that it has \
                 sent all of them.",
            )
        })
    }

    /// Without a count, a failed or partial retrieval may be the only trace of an unlisted instance.
    fn retrieval_problem(&self) -> Option<Problem> {
        let omission = self
            .has_omitted_listed
            .then_some("it omitted instances that it lists");
        let failure = self.failure.as_deref().or(omission)?;
        (!self.is_count_confirmed() && !self.history.was_retrieved).then(|| {
            ProblemKind::RetrievalFailed.with_detail(format!(
                "The source has not sent the whole study ({failure}), and no count confirms its \
                 list of instances."
            ))
        })
    }

    /// A truncated listing of the destination can hide instances that the source does not have.
    fn destination_problem(&self) -> Option<Problem> {
        let known_count = Some(self.destination.instances.len() as u64);
        let stated_count = self.destination.study_count;
        let is_unconfirmed = self.destination.is_partial && stated_count != known_count;
        (is_unconfirmed || stated_count > known_count).then(|| {
            ProblemKind::ListingTruncated.with_detail(
                "The destination's list of instances is incomplete, and no count confirms it.",
            )
        })
    }

    fn describe_missing(&self, uid: &str) -> MissingInstance {
        let cause = match (self.causes.get(uid), &self.failure) {
            (Some(cause), _) => cause.clone(),
            (None, Some(failure)) => Reason::NotDelivered.with_detail(failure),
            (None, None) if self.was_attempted => {
                Reason::NotDelivered.with_detail("it reported success")
            }
            (None, None) => Reason::NotStored.with_detail("the last pass attempted no transfer"),
        };
        MissingInstance {
            series_uid: self.expected[uid].series_uid.clone(),
            instance_uid: uid.to_owned(),
            cause,
        }
    }

    fn finish(mut self, study: &Study, problem: Option<Problem>) -> Reconciled {
        let vanished = &mut self.history.vanished;
        vanished.extend(self.history.missing.keys().cloned());
        vanished.retain(|uid| {
            !self.expected.contains_key(uid)
                && !self.source.contains(uid)
                && !self.destination.contains(uid)
        });
        let missing = Vec::from_iter(self.missing().map(|uid| self.describe_missing(uid)));
        let extra_instances = Vec::from_iter(self.extra().cloned());
        let different_attributes = if self.destination.instances.is_empty() {
            Vec::new()
        } else {
            self.source
                .attributes
                .differences(&self.destination.attributes)
        };
        let status = if problem.is_some() || !missing.is_empty() {
            Status::Incomplete
        } else if extra_instances.is_empty() && different_attributes.is_empty() {
            Status::Complete
        } else {
            Status::Different
        };
        let mut uid_hasher = Sha256::new();
        for uid in self.expected.keys() {
            uid_hasher.update(format!("{uid}\n"));
        }
        let outcome = StudyOutcome {
            study_uid: study.uid.clone(),
            study_date: study.date.map(format_date).unwrap_or_default(),
            status,
            checked_millis: wall_now().0,
            source_instances: self.expected.len() as u64,
            source_uids_sha256: Digest(uid_hasher.finalize().into()).to_string(),
            is_count_confirmed: self.is_count_confirmed(),
            hidden_instances: (self.source.hidden.len() + self.destination.hidden.len()) as u64,
            missing,
            problems: Vec::from_iter(problem),
            different_attributes,
            extra_instances,
            vanished_instances: self.history.vanished.clone(),
            store_warnings: self.history.store_warnings.clone(),
        };
        self.history.stored_count = self
            .history
            .stored_count
            .max(self.destination.stored_count());
        self.history.missing = self.expected;
        self.history
            .missing
            .retain(|uid, _| !self.destination.contains(uid));
        Reconciled {
            outcome,
            history: self.history,
            copied_count: self.copied_count,
        }
    }
}
