//! Finds all studies in an archive that may truncate its results and still report success.
//!
//! The search divides the range of dates, and then of times, until both halves of a period agree
//! with the whole. Agreement alone is not sufficient, because a half can be truncated to the same
//! results as the whole. A response is therefore also divided if no earlier response was larger.
//! If the archive has a fixed limit, every response that is not divided is below that limit.
//!
//! A study without a date or a time is in no period, so the search also queries prefixes of the
//! Patient ID. That cannot be exhaustive, because an ID can be empty or contain any character.
//!
//! # Invariants
//!
//! - If the archive has a fixed limit, every study in the scope is either found or covered by a
//!   [`SearchGap`]. Only a response that is smaller than another one counts as complete, and only a
//!   division by date counts as exhaustive. A search for all studies therefore always has a gap.
//! - The number of queries is bounded even if the archive fails all of them or ignores their keys.

mod period;

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_dicom::tags;
use pacsvault_remote::{Matches, Query};

use self::period::Period;
use crate::{
    archives::{Study, StudySink},
    error::Error,
    outcome::{GapKind, SearchGap},
    pacing::Pacer,
    remote::Finder,
    scope::{DateRange, Scope},
};

/// The most results that are read for one query. A larger response counts as truncated.
const MATCHES_MAX: usize = 2_000;
/// A failed query is divided, because some archives reject wide ranges. This limit on consecutive
/// failures is high enough to narrow the widest range to one second.
const FAILURES_MAX: u32 = 80;
/// An archive that ignores dates can fail the query for every day, while its responses for the times
/// of each day succeed. This is the limit on failed days without a study in between.
const FAILED_DAYS_MAX: u32 = 10;
const GAPS_MAX: usize = 1_000;
/// The maximum length of a Patient ID (`SPEC: PS3.5 §6.2`).
const PATIENT_ID_CHARS_MAX: usize = 64;
/// The most characters that are remembered for one position of the Patient ID.
const ALPHABET_MAX: usize = 128;

/// Passes the studies of the archive to `found`, and returns the parts in which some may have been
/// missed.
pub async fn search(
    finder: &impl Finder,
    pacer: &Pacer,
    dates: Option<DateRange>,
    found: StudySink<'_>,
) -> Result<Vec<SearchGap>, Error> {
    let mut search = Search {
        finder,
        pacer,
        dates,
        found,
        first_uids: None,
        has_limit: false,
        largest_count: 0,
        failure_count: 0,
        failed_day_count: 0,
        alphabets: BTreeMap::new(),
        gaps: Vec::new(),
    };
    let scope = dates.map_or(Scope::All, Scope::Dates).to_string();
    if dates.is_some() {
        search.probe_limit().await?;
    } else {
        search.add_gap(GapKind::UndatedStudies, &scope);
    }
    let everything = search.query(search.scope_filters()).await?;
    search.has_limit = everything.defect.is_some();
    search.first_uids = Some(everything.studies.into_keys().collect());
    if everything.has_invalid_results {
        search.add_gap(GapKind::InvalidResults, &scope);
    }
    search.search_periods().await?;
    search.search_patients(&scope).await?;

    let mut gaps = search.gaps;
    if search.has_limit {
        for gap in &mut gaps {
            if gap.kind == GapKind::LimitUnknown {
                gap.kind = GapKind::Truncated;
            }
        }
    }
    Ok(gaps)
}

#[derive(Default)]
struct Response {
    studies: BTreeMap<String, Study>,
    patient_ids: BTreeSet<String>,
    /// The number of results, including invalid and repeated ones.
    count: u64,
    has_invalid_results: bool,
    /// The reason why the response is known to be incomplete.
    defect: Option<GapKind>,
}

impl Response {
    fn includes(&self, other: &Self) -> bool {
        other
            .studies
            .keys()
            .all(|uid| self.studies.contains_key(uid))
    }
}

struct Search<'a, F> {
    finder: &'a F,
    pacer: &'a Pacer,
    dates: Option<DateRange>,
    found: StudySink<'a>,
    /// The result of the query for the entire scope.
    first_uids: Option<BTreeSet<String>>,
    /// Whether that result has turned out to be incomplete.
    has_limit: bool,
    largest_count: u64,
    /// The number of consecutive queries that have failed without a result.
    failure_count: u32,
    /// The number of days whose query has failed since a period last had a study.
    failed_day_count: u32,
    /// The characters that have occurred at each position of a Patient ID.
    alphabets: BTreeMap<usize, BTreeSet<char>>,
    gaps: Vec<SearchGap>,
}

impl<F: Finder> Search<'_, F> {
    /// Obtains a response that can show those for a range of dates to be below the limit.
    async fn probe_limit(&mut self) -> Result<(), Error> {
        let query = Query::new(pacsvault_remote::Scope::Studies, MATCHES_MAX);
        match self.pacer.run(|| self.finder.query(&query)).await {
            Ok(matches) => self.largest_count = matches.rows.len() as u64,
            Err(Error::Request(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Searches depth first, so that the stack has at most one response for each level.
    async fn search_periods(&mut self) -> Result<(), Error> {
        let widest = Period::Days(self.dates.unwrap_or(DateRange::ALL));
        let mut stack = vec![(widest, self.query_period(widest).await?)];
        while let Some((period, whole)) = stack.pop() {
            let halves = period.split().filter(|_| self.can_narrow(period, &whole));
            let Some([earlier, later]) = halves else {
                self.finish_period(period, &whole);
                continue;
            };
            let first = self.query_period(earlier).await?;
            let second = self.query_period(later).await?;

            let ignores_keys =
                !first.studies.is_empty() && first.studies.keys().eq(second.studies.keys());
            let are_halves_complete =
                !self.may_be_truncated(&first) && !self.may_be_truncated(&second);
            let is_in_no_half = |study: &Study| {
                let is_returned = [&first, &second]
                    .iter()
                    .any(|half| half.studies.contains_key(&study.uid));
                let has_half = earlier.contains(study) || later.contains(study);
                period.contains(study) && !is_returned && (are_halves_complete || !has_half)
            };
            // An archive that cannot match times returns nothing for the halves of a failed day.
            let is_failure_unexplained = period.is_within_one_day()
                && whole.defect.is_some()
                && [&first, &second]
                    .iter()
                    .all(|half| half.count == 0 && half.defect.is_none());
            // In these cases, the halves cannot reveal the studies that the whole has omitted.
            if ignores_keys || is_failure_unexplained || whole.studies.values().any(is_in_no_half) {
                self.finish_period(period, &whole);
            }
            if ignores_keys {
                continue;
            }

            let agrees =
                whole.defect.is_none() && whole.includes(&first) && whole.includes(&second);
            for (half, response) in [(earlier, first), (later, second)] {
                let is_undivided = response.count >= whole.count.max(2);
                if !agrees || is_undivided || self.may_be_truncated(&response) {
                    stack.push((half, response));
                } else {
                    self.finish_period(half, &response);
                }
            }
        }
        Ok(())
    }

    async fn query_period(&mut self, period: Period) -> Result<Response, Error> {
        let response = self.query(period.filters()).await?;
        let is_one_day = matches!(period, Period::Days(_)) && period.is_within_one_day();
        if response
            .studies
            .values()
            .any(|study| period.contains(study))
        {
            self.failed_day_count = 0;
        } else if is_one_day && response.defect.is_some() {
            self.failed_day_count += 1;
        }
        if is_one_day && self.dates.is_some() && self.may_be_truncated(&response) {
            self.add_gap(GapKind::UndatedStudies, &period.to_string());
        }
        Ok(response)
    }

    fn can_narrow(&self, period: Period, response: &Response) -> bool {
        if response.studies.is_empty() && response.defect.is_some() {
            return self.failure_count < FAILURES_MAX && self.failed_day_count < FAILED_DAYS_MAX;
        }
        // Not every archive supports time ranges, so they are used only if they are needed.
        let is_needed = !period.is_within_one_day() || self.may_be_truncated(response);
        is_needed
            && response
                .studies
                .values()
                .any(|study| period.contains(study))
    }

    fn may_be_truncated(&self, response: &Response) -> bool {
        response.defect.is_some() || response.count >= self.largest_count.max(1)
    }

    /// Records the gaps of a period for which `response` is the best available evidence.
    fn finish_period(&mut self, period: Period, response: &Response) {
        if self.may_be_truncated(response) {
            let kind = response.defect.unwrap_or(GapKind::LimitUnknown);
            self.add_gap(kind, &period.to_string());
        }
        if response.has_invalid_results {
            self.add_gap(GapKind::InvalidResults, &period.to_string());
        }
    }

    async fn search_patients(&mut self, scope: &str) -> Result<(), Error> {
        let mut prefixes = self.extensions("");
        while let Some(prefix) = prefixes.pop() {
            let response = self.query_patients(format!("{prefix}*")).await?;
            if response.has_invalid_results {
                self.add_gap(GapKind::InvalidResults, scope);
            }
            // Some archives return a key that they ignore unchanged.
            let is_match = response
                .patient_ids
                .iter()
                .any(|id| id.starts_with(&prefix) && !id.contains('*'));
            if is_match && self.may_be_truncated(&response) {
                prefixes.extend(self.extensions(&prefix));
                self.query_patients(prefix).await?;
            }
        }
        Ok(())
    }

    /// Returns the likely prefixes that are one character longer than `prefix`.
    fn extensions(&self, prefix: &str) -> Vec<String> {
        let position = prefix.chars().count();
        if position + 1 >= PATIENT_ID_CHARS_MAX {
            return Vec::new();
        }
        let mut alphabet = self.alphabets.get(&position).cloned().unwrap_or_default();
        alphabet.extend('0'..='9');
        if position == 0 {
            alphabet.extend(('A'..='Z').chain('a'..='z'));
        }
        alphabet
            .iter()
            .map(|next| format!("{prefix}{next}"))
            .collect()
    }

    async fn query_patients(&mut self, pattern: String) -> Result<Response, Error> {
        let mut filters = self.scope_filters();
        filters.push((tags::PATIENT_ID, pattern));
        self.query(filters).await
    }

    fn scope_filters(&self) -> Vec<(u32, String)> {
        self.dates
            .map_or_else(Vec::new, |dates| Period::Days(dates).filters())
    }

    async fn query(&mut self, filters: Vec<(u32, String)>) -> Result<Response, Error> {
        let query = Query {
            scope: pacsvault_remote::Scope::Studies,
            filters,
            returned: [&Study::TAGS[..], &[tags::PATIENT_ID]].concat(),
            matches_max: MATCHES_MAX,
        };
        let result = self.pacer.run(|| self.finder.query(&query)).await;
        let response = match result {
            Ok(matches) => self.record(&matches)?,
            Err(error) => {
                let cause = error.into_request_failure()?;
                tracing::info!(cause, "cannot search a part of the source");
                Response {
                    defect: Some(GapKind::QueryFailed),
                    ..Response::default()
                }
            }
        };
        if response.defect.is_some() && response.studies.is_empty() {
            self.failure_count += 1;
        } else {
            self.failure_count = 0;
        }
        Ok(response)
    }

    fn record(&mut self, matches: &Matches) -> Result<Response, Error> {
        let mut response = Response {
            count: (matches.rows.len() + matches.repeated_rows.len()) as u64
                + matches.invalid_count,
            has_invalid_results: matches.invalid_count > 0,
            defect: matches.is_truncated.then_some(GapKind::Truncated),
            ..Response::default()
        };
        self.largest_count = self.largest_count.max(response.count);
        let mut in_scope = Vec::new();
        for row in &matches.rows {
            let study = Study::from_attributes(|tag| row.value(tag));
            if self
                .dates
                .zip(study.date)
                .is_none_or(|(dates, date)| dates.contains(date))
            {
                in_scope.push(study.clone());
            }
            if let Some(first_uids) = &self.first_uids {
                self.has_limit |= !first_uids.contains(&study.uid);
            }
            let patient_id = row.value(tags::PATIENT_ID);
            self.learn_characters(patient_id);
            response.patient_ids.insert(patient_id.to_owned());
            response.studies.insert(study.uid.clone(), study);
        }
        (self.found)(&in_scope)?;
        Ok(response)
    }

    fn learn_characters(&mut self, patient_id: &str) {
        for (position, character) in patient_id.chars().take(PATIENT_ID_CHARS_MAX).enumerate() {
            let alphabet = self.alphabets.entry(position).or_default();
            if alphabet.len() < ALPHABET_MAX && !['*', '?', '\\'].contains(&character) {
                alphabet.insert(character);
            }
        }
    }

    fn add_gap(&mut self, kind: GapKind, query: &str) {
        let query = if self.gaps.len() < GAPS_MAX {
            query
        } else {
            "further periods"
        };
        let gap = SearchGap {
            kind,
            query: query.to_owned(),
        };
        if !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }
}
