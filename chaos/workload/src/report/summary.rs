//! Combines the checks into the content of `report.json`, and decides the verdict.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use crate::{
    check::{
        availability::Availability,
        health::{self, HealthSummary},
        linearizability,
    },
    history::{History, Span, Timed},
    record::{Finding, FindingKind, Mark, Operation, Outcome, Verification},
};

const NOT_REDUNDANT: &str = "instances were not committed, with reason 0213";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    Passed = 0,
    DataFailure = 1,
    #[default]
    NoEvidence = 2,
    AvailabilityFailure = 3,
}

#[derive(Default, Serialize)]
pub struct Report {
    pub test_id: String,
    pub verdict: Verdict,
    pub exit_status: u8,
    pub reasons: Vec<&'static str>,
    #[serde(flatten)]
    pub span: Span,
    pub max_pause_ms: u64,
    pub totals: Totals,
    pub sites: BTreeMap<String, SiteSummary>,
    pub marks: Vec<MarkSummary>,
    pub verifications: Vec<Verification>,
    pub health: HealthSummary,
    /// The first finding of each kind for each subject.
    pub findings: Vec<Timed<Finding>>,
    pub failures: Vec<Failure>,
    pub omitted: BTreeSet<String>,
    #[serde(skip)]
    pub(super) availability: BTreeMap<String, Availability>,
}

#[derive(Default, Serialize)]
pub struct Totals {
    pub studies: usize,
    pub acknowledged_instances: usize,
    pub acknowledged_bytes: usize,
    pub unverified_instances: usize,
    pub failed_stores: usize,
    pub excused_stores: usize,
    pub failed_retrievals: usize,
    pub failed_commitments: usize,
    pub longest_pause_ms: u64,
    pub excused_stale_reads: usize,
    pub findings: BTreeMap<FindingKind, usize>,
}

#[derive(Default, Serialize)]
pub struct SiteSummary {
    pub longest_pause_ms: u64,
    pub requests: BTreeMap<&'static str, RequestCounts>,
}

#[derive(Default, Serialize)]
pub struct RequestCounts {
    pub succeeded: usize,
    pub failed: usize,
    pub excused: usize,
}

#[derive(Serialize)]
pub struct MarkSummary {
    #[serde(flatten)]
    pub mark: Mark,
    #[serde(flatten)]
    pub span: Span,
    pub longest_pause_ms: BTreeMap<String, u64>,
    pub failed_stores: usize,
}

#[derive(Serialize)]
pub struct Failure {
    /// The time at which the request was sent.
    pub at_ms: u64,
    pub duration_ms: u64,
    pub site: String,
    pub kind: &'static str,
    pub excused: bool,
    pub error: String,
    #[serde(skip)]
    pub is_c_store: bool,
}

impl Report {
    pub(crate) fn new(history: &History, max_pause_ms: u64) -> Self {
        let availability = Availability::by_site(history);
        let verified = history
            .verifications
            .iter()
            .map(|entry| entry.instances)
            .max();
        let totals = Totals {
            studies: history.stored_studies().count(),
            acknowledged_instances: history.acknowledged_instances,
            acknowledged_bytes: history.acknowledged_bytes,
            unverified_instances: history
                .acknowledged_instances
                .saturating_sub(verified.unwrap_or(0)),
            findings: FindingKind::ALL.map(|kind| (kind, 0)).into(),
            ..Totals::default()
        };
        let mut report = Self {
            test_id: history.test_id.clone(),
            span: history.span,
            max_pause_ms,
            totals,
            verifications: history.verifications.clone(),
            health: health::check(history, &availability),
            omitted: history.omitted.clone(),
            availability,
            ..Self::default()
        };
        report.add_requests(history);
        report.add_pauses(history);
        report.add_findings(history);
        report.decide(history);
        report
    }

    fn add_requests(&mut self, history: &History) {
        for (request, response) in history.answered() {
            let kind = request.operation.kind();
            let site = self.sites.entry(request.site.clone()).or_default();
            let counts = site.requests.entry(kind).or_default();
            let is_commitment = matches!(request.operation, Operation::Commit { .. });
            let (error, excused) = match (&request.operation, &response.outcome) {
                (_, Outcome::Failed(error)) => (
                    error.as_str(),
                    self.availability[&request.site].is_excused(response.span),
                ),
                // A fault in any site can leave the study incomplete.
                (Operation::Commit { study }, Outcome::Refused) => {
                    let start_ms = history
                        .first_store_ms(study)
                        .unwrap_or(response.span.start_ms);
                    let transfer = Span::new(start_ms, response.span.end_ms);
                    let mut marks = history.marked_spans();
                    (
                        NOT_REDUNDANT,
                        marks.any(|(_, span)| span.overlaps(transfer)),
                    )
                }
                _ => {
                    counts.succeeded += 1;
                    continue;
                }
            };
            let is_c_store = request.operation.is_c_store();
            if excused {
                counts.excused += 1;
                self.totals.excused_stores += usize::from(is_c_store);
            } else {
                counts.failed += 1;
                self.totals.failed_stores += usize::from(is_c_store);
                self.totals.failed_retrievals += usize::from(request.operation.is_retrieval());
                self.totals.failed_commitments += usize::from(is_commitment);
            }
            self.failures.push(Failure {
                at_ms: response.span.start_ms,
                duration_ms: response.span.duration_ms(),
                site: request.site.clone(),
                kind,
                excused,
                error: error.to_owned(),
                is_c_store,
            });
        }
    }

    fn add_pauses(&mut self, history: &History) {
        for (name, site) in &mut self.sites {
            site.longest_pause_ms = self.availability[name].longest_pause_ms(history.span);
            self.totals.longest_pause_ms = self.totals.longest_pause_ms.max(site.longest_pause_ms);
        }
        for (mark, span) in history.marked_spans() {
            let sites = self.availability.iter();
            let pauses = sites.map(|(name, site)| (name.clone(), site.longest_pause_ms(span)));
            let failed = self.failures.iter().filter(|failure| {
                failure.is_c_store && !failure.excused && failure.span().overlaps(span)
            });
            self.marks.push(MarkSummary {
                mark: mark.clone(),
                span,
                longest_pause_ms: pauses.collect(),
                failed_stores: failed.count(),
            });
        }
    }

    fn add_findings(&mut self, history: &History) {
        let anomalies = linearizability::check(history);
        let mut seen = BTreeSet::new();
        for timed in history.findings.iter().chain(&anomalies) {
            let finding = &timed.value;
            let site = self.availability.get(&finding.site);
            if finding.kind == FindingKind::StaleRead
                && site.is_some_and(|site| site.may_be_isolated(timed.at_ms))
            {
                self.totals.excused_stale_reads += 1;
            } else if seen.insert((finding.kind, &finding.subject)) {
                *self.totals.findings.entry(finding.kind).or_default() += 1;
                self.findings.push(timed.clone());
            }
        }
    }

    /// The first rule that applies determines the verdict.
    fn decide(&mut self, history: &History) {
        let totals = &self.totals;
        let rules = [
            (
                !self.findings.is_empty(),
                Verdict::DataFailure,
                "data was lost, wrong or unreadable",
            ),
            (
                totals.unverified_instances == totals.acknowledged_instances,
                Verdict::NoEvidence,
                "no acknowledged instance was verified",
            ),
            (
                totals.failed_stores > 0,
                Verdict::AvailabilityFailure,
                "a C-STORE failed",
            ),
            (
                totals.failed_retrievals > 0,
                Verdict::AvailabilityFailure,
                "a retrieval failed",
            ),
            (
                totals.failed_commitments > 0,
                Verdict::AvailabilityFailure,
                "a storage commitment failed",
            ),
            (
                totals.longest_pause_ms > self.max_pause_ms,
                Verdict::AvailabilityFailure,
                "a pause exceeded the limit",
            ),
            (
                !self.health.untruthful.is_empty(),
                Verdict::AvailabilityFailure,
                "health was OK during a fault",
            ),
            (
                (1..totals.acknowledged_instances).contains(&totals.unverified_instances),
                Verdict::NoEvidence,
                "some instances have not been verified yet",
            ),
            (
                history.marks.iter().any(|mark| mark.end_ms.is_none()),
                Verdict::NoEvidence,
                "a mark has not been ended",
            ),
            (
                self.health.unanswered > 0 && self.health.unanswered == self.health.samples,
                Verdict::NoEvidence,
                "the health command never answered",
            ),
        ];
        let broken = Vec::from_iter(rules.into_iter().filter(|(applies, ..)| *applies));
        self.verdict = broken
            .first()
            .map_or(Verdict::Passed, |(_, verdict, _)| *verdict);
        self.exit_status = self.verdict as u8;
        self.reasons = broken.iter().map(|(.., reason)| *reason).collect();
    }
}

impl Failure {
    pub fn span(&self) -> Span {
        Span::new(self.at_ms, self.at_ms + self.duration_ms)
    }
}
