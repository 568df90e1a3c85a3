//! Determines how long the modalities of a site waited, and which failures the marks excuse.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{History, Span},
    record::Outcome,
};

/// How far a stale read can be from the evidence that its site was isolated.
const ISOLATION_MARGIN_MS: u64 = 30_000;

pub struct Availability {
    /// The waits for a C-STORE acknowledgement. Consecutive failures and the success that follows
    /// them form one wait.
    pub waits: Vec<Span>,
    /// The parts of the waits that no mark excuses.
    pub pauses: Vec<Span>,
    excused: Vec<Span>,
    failed_stores: Vec<Span>,
}

impl Availability {
    pub fn by_site(history: &History) -> BTreeMap<String, Self> {
        let sites = BTreeSet::from_iter(history.requests.iter().map(|request| &request.site));
        sites
            .into_iter()
            .map(|site| (site.clone(), Self::of_site(history, site)))
            .collect()
    }

    pub fn is_excused(&self, request: Span) -> bool {
        self.excused.iter().any(|span| span.overlaps(request))
    }

    /// Returns the full length of the longest pause that overlaps `period`.
    pub fn longest_pause_ms(&self, period: Span) -> u64 {
        // A pause that was cut at the boundary of a mark is not within that mark.
        let is_within =
            |pause: &&Span| pause.start_ms < period.end_ms && period.start_ms < pause.end_ms;
        let pauses = self.pauses.iter().filter(is_within);
        pauses.map(|pause| pause.duration_ms()).max().unwrap_or(0)
    }

    /// An isolated site refuses stores, so a site that accepts them must give current answers.
    pub fn may_be_isolated(&self, at_ms: u64) -> bool {
        let period = Span::ending_at(at_ms + ISOLATION_MARGIN_MS, 2 * ISOLATION_MARGIN_MS);
        self.is_excused(period) || self.failed_stores.iter().any(|span| span.overlaps(period))
    }

    fn of_site(history: &History, site: &str) -> Self {
        let mut stores = Vec::from_iter(history.answered());
        stores.retain(|(request, _)| request.site == site && request.operation.is_c_store());
        stores.sort_by_key(|(_, response)| response.position);
        let mut waits = Vec::<Span>::new();
        let mut failed_stores = Vec::new();
        // No modality waits between two runs.
        let mut failing_run = None;
        for (request, response) in stores {
            if failing_run == Some(request.run)
                && let Some(wait) = waits.last_mut()
            {
                wait.start_ms = wait.start_ms.min(response.span.start_ms);
                wait.end_ms = response.span.end_ms;
            } else {
                waits.push(response.span);
            }
            failing_run = None;
            if response.outcome != Outcome::Ok {
                failing_run = Some(request.run);
                failed_stores.push(response.span);
            }
        }
        let marks = history
            .marked_spans()
            .filter(|(mark, _)| mark.excuses(site));
        let excused = Vec::from_iter(marks.map(|(_, span)| span));
        let pauses = waits
            .iter()
            .flat_map(|wait| wait.without(&excused))
            .collect();
        Self {
            waits,
            pauses,
            excused,
            failed_stores,
        }
    }
}
