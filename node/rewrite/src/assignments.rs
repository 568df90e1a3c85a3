//! Selects the studies with an assigned profile whose writes a survey lists.
//!
//! A study is listed when it changes, and then until it has its profile. In addition, a pass cycles
//! through all assignments, because a new document or the end of a legal hold does not count as a
//! change. The pass is slow, except after an election, after a change of the profiles, and while more
//! studies have work than are remembered.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_catalog::{studies, tiering};
use pacsvault_model::{
    catalog::{Error, View, query::ChangedStudy},
    ids::{LogIndex, ObjectScope, Tenant, Uid, WallMillis},
    layout::{Layout, Profile},
};

/// The most studies of one source whose writes a survey lists. Listing 1,000 instances takes 10 ms.
pub(crate) const LISTED_STUDIES_MAX: usize = 32;
/// The most changed studies that one survey examines.
const PAGE_CHANGES: usize = 2_048;
/// A slow pass reads one page per idle time or per this time, whichever is less.
const PAGE_INTERVAL_MAX: Duration = Duration::from_secs(180);

#[derive(Default)]
pub(crate) struct Assignments {
    /// The studies that the next survey lists.
    remembered: BTreeSet<ObjectScope>,
    last_change: Option<ChangedStudy>,
    profiles: Vec<Profile>,
    /// The position of the pass.
    after: Option<(Tenant, Uid)>,
    page_read_at: WallMillis,
    /// How many more times the pass reaches its end before it slows down.
    fast_passes: u8,
}

impl Assignments {
    /// Returns the studies to list now.
    pub(crate) fn select(
        &mut self,
        view: &dyn View,
        layout: &Layout,
        idle_after: Duration,
        now: WallMillis,
    ) -> Result<BTreeSet<ObjectScope>, Error> {
        if !self.profiles.iter().eq(layout.profiles.values()) {
            self.profiles = layout.profiles.values().cloned().collect();
            self.last_change = studies::last_change(view)?;
            self.list_all();
        }
        for change in
            studies::changed_studies(view, LogIndex(0), self.last_change.as_ref(), PAGE_CHANGES)?
        {
            if tiering::study_profile(view, &change.tenant, &change.study)?.is_some() {
                self.list_again(ObjectScope::for_study(&change.tenant, change.study.clone()));
            }
            self.last_change = Some(change);
        }
        let mut selected = std::mem::take(&mut self.remembered);
        let waited = Duration::from_millis(now.0.abs_diff(self.page_read_at.0));
        if self.fast_passes > 0 || waited >= idle_after.min(PAGE_INTERVAL_MAX) {
            let page = tiering::study_profiles(view, self.after.take(), LISTED_STUDIES_MAX)?;
            match page.get(LISTED_STUDIES_MAX - 1) {
                Some((tenant, uid, _)) => self.after = Some((tenant.clone(), uid.clone())),
                None => self.fast_passes = self.fast_passes.saturating_sub(1),
            }
            self.page_read_at = now;
            selected.extend(
                page.into_iter()
                    .map(|(tenant, uid, _)| ObjectScope::for_study(&tenant, uid)),
            );
        }
        Ok(selected)
    }

    /// Makes sure that `study` is listed again soon.
    pub(crate) fn list_again(&mut self, study: ObjectScope) {
        self.remembered.insert(study);
        if self.remembered.len() > LISTED_STUDIES_MAX {
            self.remembered.pop_last();
            self.list_all();
        }
    }

    /// Speeds up the rest of the current pass, and one complete pass.
    fn list_all(&mut self) {
        self.fast_passes = 1 + u8::from(self.after.is_some());
    }
}
