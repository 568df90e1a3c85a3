//! Finds the studies that are due for packing.
//!
//! A study is due when it has been idle, so that its series are packed together. If it keeps
//! receiving instances, it becomes due when its oldest instance has waited for `max_wait`. Only the
//! instances that are older than the idle time are packed in that case.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_catalog::packs::queue;
use pacsvault_model::config::PackingConfig;
use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectScope, WallMillis},
};

/// The most studies, and the most rewrites, that one survey reads. Successive surveys read
/// successive parts of a larger backlog.
const PAGE_ROWS: usize = 1_024;

/// The cutoff of each request to pack now, by study. `None` stands for the whole cluster.
pub(crate) type Requests = BTreeMap<Option<ObjectScope>, WallMillis>;

/// The work that is due in one study.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DueWork {
    /// The catalog time up to which instances are packed.
    pub cutoff: WallMillis,
    pub overdue: Duration,
    pub is_requested: bool,
    pub has_rewrite: bool,
}

/// The studies after which the next survey continues. `None` stands for the start of a queue.
#[derive(Clone, Default)]
pub(crate) struct Cursor {
    backlog: Option<ObjectScope>,
    rewrites: Option<ObjectScope>,
}

#[derive(Default)]
pub(crate) struct Survey {
    pub due: BTreeMap<ObjectScope, DueWork>,
    pub cursor: Cursor,
}

impl Survey {
    pub(crate) fn read(
        view: &dyn View,
        config: &PackingConfig,
        requests: &Requests,
        cursor: &Cursor,
        now: WallMillis,
    ) -> Result<Self, Error> {
        let idle_cutoff = WallMillis(now.0.saturating_sub(millis(config.idle_after)));
        let mut due: BTreeMap<ObjectScope, DueWork> = BTreeMap::new();
        let mut consider =
            |study: &ObjectScope, first: WallMillis, last: WallMillis, is_rewrite: bool| {
                let idle_since = last.0.min(first.0.saturating_add(millis(config.max_wait)));
                let overdue_ms = idle_cutoff.0.checked_sub(idle_since);
                let requested = requests.get(&None).filter(|cutoff| first <= **cutoff);
                if overdue_ms.is_none() && requested.is_none() {
                    return;
                }
                let work = due.entry(study.clone()).or_default();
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
                let work = due.entry(study.clone()).or_default();
                work.cutoff = work.cutoff.max(*cutoff);
                work.is_requested = true;
            }
        }
        let cursor = Cursor {
            backlog: studies
                .get(PAGE_ROWS - 1)
                .map(|queued| queued.study.clone()),
            rewrites: rewrites
                .get(PAGE_ROWS - 1)
                .map(|queued| queued.study.clone()),
        };
        Ok(Self { due, cursor })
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

/// Returns whether `study`, or the cluster, has work that was queued by `cutoff`.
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
