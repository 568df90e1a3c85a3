//! Compares the reported health with the marks and with what the modalities experienced.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::availability::Availability;
use crate::{
    history::{History, Span},
    record::HealthStatus,
};

pub const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// How long health may take to notice a fault. By default, a node is declared down after 30 seconds.
const GRACE_MS: u64 = 45_000;

#[derive(Default, Serialize)]
pub struct HealthSummary {
    pub samples: usize,
    pub unanswered: usize,
    pub untruthful: Vec<UntruthfulSample>,
    pub not_ok_outside_marks_ms: u64,
    pub checks_outside_marks: BTreeSet<String>,
}

#[derive(Serialize)]
pub struct UntruthfulSample {
    pub at_ms: u64,
    pub site: String,
    pub reason: String,
}

pub fn check(history: &History, sites: &BTreeMap<String, Availability>) -> HealthSummary {
    let mut faults = Vec::new();
    for (mark, span) in history
        .marked_spans()
        .filter(|(mark, _)| mark.expect_warning)
    {
        faults.push((span, format!("health was OK during {:?}", mark.text)));
    }
    for (name, site) in sites {
        for wait in site
            .waits
            .iter()
            .filter(|wait| wait.duration_ms() > GRACE_MS)
        {
            faults.push((
                *wait,
                format!("health was OK while site {name} could not store"),
            ));
        }
    }
    let marks = Vec::from_iter(history.marked_spans().map(|(_, span)| span));
    let mut summary = HealthSummary::default();
    // The samples of several sites cover the same time, which counts only once.
    let mut counted_until_ms = 0;
    for timed in &history.health {
        let sample = &timed.value;
        let span = Span::ending_at(timed.at_ms, sample.duration_ms);
        summary.samples += 1;
        summary.unanswered += usize::from(sample.status == HealthStatus::NoAnswer);
        if sample.status == HealthStatus::Ok {
            let fault = faults.iter().find(|(fault, _)| {
                fault.start_ms + GRACE_MS < span.start_ms && span.end_ms <= fault.end_ms
            });
            if let Some((_, reason)) = fault {
                summary.untruthful.push(UntruthfulSample {
                    at_ms: timed.at_ms,
                    site: sample.site.clone(),
                    reason: reason.clone(),
                });
            }
        } else if !marks.iter().any(|mark| mark.overlaps(span)) {
            let uncounted_ms = timed.at_ms.saturating_sub(counted_until_ms);
            summary.not_ok_outside_marks_ms +=
                sample.duration_ms.max(SAMPLE_INTERVAL_MS).min(uncounted_ms);
            summary.checks_outside_marks.extend(sample.checks.clone());
            counted_until_ms = timed.at_ms;
        }
    }
    summary
}
