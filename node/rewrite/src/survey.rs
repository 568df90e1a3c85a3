//! Finds the work that is due. A survey reads one page of each source: the packing backlog, the packs
//! with purged versions, the profile assignments and the cooling studies.
//!
//! A study is packed when it has been idle, so that its series are packed together. If it keeps
//! receiving instances, it becomes due when its oldest instance has waited for `max_wait`. Only the
//! instances that are older than the idle time are packed in that case. A bucket is rarely idle and
//! has no series, so it waits for at most a second idle time.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_catalog::{QueuedScope, packs::queue, tiering};
use pacsvault_model::{
    catalog::{Command, Error, View, command::GovernanceCommand, tiering::TierTransition},
    config::PackingConfig,
    ids::{ObjectScope, ProfileName, WallMillis},
    layout::Layout,
    wire::v1::TierState,
};

use crate::{
    assignments::{Assignments, LISTED_STUDIES_MAX},
    reencode::Listing,
};

/// The most studies, and the most rewrites, that one survey reads. Successive surveys read
/// successive parts of a larger backlog.
const PAGE_ROWS: usize = 1_024;

/// The cutoff of each request to pack now, by study. `None` stands for the whole cluster.
pub(crate) type Requests = BTreeMap<Option<ObjectScope>, WallMillis>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Goal {
    Pack,
    Reencode(ProfileName),
}

/// One kind of work in a study or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Job {
    pub collection: ObjectScope,
    pub goal: Goal,
}

impl Job {
    pub(crate) fn pack(collection: &ObjectScope) -> Self {
        Self {
            collection: collection.clone(),
            goal: Goal::Pack,
        }
    }

    pub(crate) fn is_packing(&self) -> bool {
        self.goal == Goal::Pack
    }
}

/// The amount and the urgency of a job.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DueWork {
    /// The catalog time up to which instances are packed.
    pub cutoff: WallMillis,
    pub overdue: Duration,
    pub is_requested: bool,
    pub has_rewrite: bool,
    pub writes_to_reencode: usize,
}

/// The studies after which the next survey continues. `None` stands for the start of a queue.
#[derive(Default)]
pub(crate) struct Cursor {
    backlog: Option<queue::QueuedStudy>,
    rewrites: Option<queue::QueuedRewrite>,
    cooling: Option<QueuedScope>,
    assignments: Assignments,
}

#[derive(Default)]
pub(crate) struct Survey {
    pub due: BTreeMap<Job, DueWork>,
    /// The commands that mark cooling studies without remaining work as cold.
    pub completions: Vec<Command>,
    pub cursor: Cursor,
}

impl Survey {
    pub(crate) fn read(
        view: &dyn View,
        layout: &Layout,
        config: &PackingConfig,
        requests: &Requests,
        cursor: Cursor,
        now: WallMillis,
    ) -> Result<Self, Error> {
        let idle_cutoff = WallMillis(now.0.saturating_sub(millis(config.idle_after)));
        let mut due: BTreeMap<Job, DueWork> = BTreeMap::new();
        let mut consider =
            |study: &ObjectScope, first: WallMillis, last: WallMillis, is_rewrite: bool| {
                let max_wait = match study.study() {
                    Some(_) => config.max_wait,
                    None => config.max_wait.min(config.idle_after),
                };
                let idle_since = last.0.min(first.0.saturating_add(millis(max_wait)));
                let overdue_ms = idle_cutoff.0.checked_sub(idle_since);
                let requested = requests.get(&None).filter(|cutoff| first <= **cutoff);
                if overdue_ms.is_none() && requested.is_none() {
                    return;
                }
                let work = due.entry(Job::pack(study)).or_default();
                work.cutoff = work
                    .cutoff
                    .max(idle_cutoff)
                    .max(requested.copied().unwrap_or_default());
                work.overdue = work
                    .overdue
                    .max(Duration::from_millis(overdue_ms.unwrap_or(0)));
                work.is_requested |= requested.is_some();
                work.has_rewrite |= is_rewrite;
            };
        let mut studies = queue::studies(view, cursor.backlog.as_ref(), PAGE_ROWS)?;
        if studies.is_empty() && cursor.backlog.is_some() {
            studies = queue::studies(view, None, PAGE_ROWS)?;
        }
        for queued in &studies {
            consider(
                &queued.study,
                queued.first_arrival,
                queued.last_arrival,
                false,
            );
        }
        let mut rewrites = queue::rewrites_after(view, cursor.rewrites.as_ref(), PAGE_ROWS)?;
        if rewrites.is_empty() && cursor.rewrites.is_some() {
            rewrites = queue::rewrites_after(view, None, PAGE_ROWS)?;
        }
        for rewrite in &rewrites {
            consider(
                &rewrite.study,
                rewrite.requested_at,
                rewrite.requested_at,
                true,
            );
        }
        for (study, cutoff) in requests {
            if let Some(study) = study
                && has_work(view, Some(study), *cutoff)?
            {
                let work = due.entry(Job::pack(study)).or_default();
                work.cutoff = work.cutoff.max(*cutoff);
                work.is_requested = true;
            }
        }
        let cursor = Cursor {
            // The backlog is in order of arrival, so no idle study follows a recent one.
            backlog: studies
                .get(PAGE_ROWS - 1)
                .filter(|last| last.first_arrival <= idle_cutoff || requests.contains_key(&None))
                .cloned(),
            rewrites: rewrites.get(PAGE_ROWS - 1).cloned(),
            ..cursor
        };
        let mut survey = Self {
            due,
            completions: Vec::new(),
            cursor,
        };
        for study in survey
            .cursor
            .assignments
            .select(view, layout, config.idle_after, now)?
        {
            if !survey
                .list(view, layout, &study, idle_cutoff)?
                .due
                .is_empty()
            {
                survey.cursor.assignments.list_again(study);
            }
        }
        survey.read_cooling(view, layout, idle_cutoff)?;
        Ok(survey)
    }

    fn read_cooling(
        &mut self,
        view: &dyn View,
        layout: &Layout,
        idle_cutoff: WallMillis,
    ) -> Result<(), Error> {
        let page =
            tiering::cooling_studies(view, self.cursor.cooling.as_ref(), LISTED_STUDIES_MAX)?;
        self.cursor.cooling = page.get(LISTED_STUDIES_MAX - 1).cloned();
        for (study, _) in page {
            // The catalog rejects the completion if the study changes after this read.
            let record = tiering::tier_record(view, &study)?;
            let listing = self.list(view, layout, &study, idle_cutoff)?;
            if listing.due.is_empty() && record.state() == TierState::Cooling {
                let completion = TierTransition::Complete(record.generation, listing.bytes);
                self.completions
                    .push(GovernanceCommand::Tier(study, completion).into());
            }
        }
        Ok(())
    }

    /// Lists the writes of `study`, and adds its jobs if some of them need another profile.
    fn list(
        &mut self,
        view: &dyn View,
        layout: &Layout,
        study: &ObjectScope,
        idle_cutoff: WallMillis,
    ) -> Result<Listing, Error> {
        let listing = Listing::read(view, layout, study)?;
        if let Some(profile) = listing.profile.clone() {
            let job = Job {
                collection: study.clone(),
                goal: Goal::Reencode(profile),
            };
            self.due.entry(job).or_default().writes_to_reencode = listing.due.len();
            // Packing comes first, even if the study is not idle or is on another page of the backlog.
            if has_work(view, Some(study), idle_cutoff)? {
                let work = self.due.entry(Job::pack(study)).or_default();
                work.cutoff = work.cutoff.max(idle_cutoff);
            }
        }
        Ok(listing)
    }

    /// Returns the time for which the oldest work has been due.
    pub(crate) fn overdue(&self) -> Duration {
        self.due
            .values()
            .map(|work| work.overdue)
            .max()
            .unwrap_or_default()
    }
}

/// Returns whether `study`, or the cluster, has packing work that was queued by `cutoff`.
pub(crate) fn has_work(
    view: &dyn View,
    study: Option<&ObjectScope>,
    cutoff: WallMillis,
) -> Result<bool, Error> {
    if queue::count_until(view, study, cutoff)? > 0 {
        return Ok(true);
    }
    let rewrites = queue::rewrites(view, study, PAGE_ROWS)?;
    Ok(rewrites.len() == PAGE_ROWS
        || rewrites
            .iter()
            .any(|rewrite| rewrite.requested_at <= cutoff))
}

/// Extrapolates catalog time, which advances only with log entries, with the monotonic clock.
#[derive(Default)]
pub(crate) struct CatalogClock {
    observed: WallMillis,
    observed_at: Duration,
}

impl CatalogClock {
    pub(crate) fn estimate(&mut self, catalog_time: WallMillis, now: Duration) -> WallMillis {
        if catalog_time != self.observed {
            self.observed = catalog_time;
            self.observed_at = now;
        }
        let elapsed = now.saturating_sub(self.observed_at);
        WallMillis(catalog_time.0.saturating_add(millis(elapsed)))
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
