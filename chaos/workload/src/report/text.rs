//! The report as text. The timeline uses the same sentences.

use std::fmt;

use indicatif::DecimalBytes;

use super::summary::{MarkSummary, Report, Verdict};
use crate::record::Verification;

pub const TIME: &str = "%H:%M:%S";
const DATE_AND_TIME: &str = "%Y-%m-%d %H:%M:%S";
/// The number of entries that are printed from each list. `report.json` has all of them.
const ENTRIES_MAX: usize = 10;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n\n{}", headline(self), overview(self).join("\n"))?;
        for (name, site) in &self.sites {
            writeln!(
                f,
                "\nSite {name}: longest pause {}",
                seconds(site.longest_pause_ms)
            )?;
            writeln!(f, "  REQUEST         SUCCEEDED  FAILED  EXCUSED")?;
            for (kind, counts) in &site.requests {
                writeln!(
                    f,
                    "  {kind:<15} {:>9} {:>7} {:>8}",
                    counts.succeeded, counts.failed, counts.excused
                )?;
            }
        }
        write_list(f, "Marks", self.marks.iter().map(describe_mark))?;
        write_list(
            f,
            "Verifications",
            self.verifications.iter().map(describe_verification),
        )?;
        let findings = self.findings.iter().map(|timed| {
            let finding = &timed.value;
            let origin = origin(timed.at_ms, &finding.site);
            let kind = finding.kind.label();
            format!("{origin} {kind}: {}: {}", finding.subject, finding.detail)
        });
        write_list(f, "Findings", findings)?;
        let samples = self.health.untruthful.iter();
        let samples = samples
            .map(|sample| format!("{} {}", origin(sample.at_ms, &sample.site), sample.reason));
        write_list(f, "Untruthful health", samples)?;
        let mut failures = Vec::from_iter(self.failures.iter().filter(|failure| !failure.excused));
        failures.sort_by_key(|failure| !failure.is_c_store);
        let failures = failures.iter().map(|failure| {
            let origin = origin(failure.at_ms, &failure.site);
            format!("{origin} {}: {}", failure.kind, failure.error)
        });
        write_list(f, "Failed requests", failures)
    }
}

pub fn headline(report: &Report) -> String {
    let reasons = report.reasons.join("; ");
    match report.verdict {
        Verdict::Passed => {
            "PASSED: no data was lost or wrong, and no unexcused C-STORE failed".to_owned()
        }
        Verdict::DataFailure => format!("FAILED: {reasons}"),
        Verdict::NoEvidence => format!("INCOMPLETE: {reasons}"),
        Verdict::AvailabilityFailure => format!("FAILED: the data is intact, but {reasons}"),
    }
}

pub fn overview(report: &Report) -> Vec<String> {
    let totals = &report.totals;
    let health = &report.health;
    let findings = totals
        .findings
        .iter()
        .map(|(kind, count)| format!("{}: {count}.", kind.label()));
    let mut lines = vec![
        format!(
            "Test {}, from {} to {} UTC.",
            report.test_id,
            format_time(report.span.start_ms, DATE_AND_TIME),
            format_time(report.span.end_ms, DATE_AND_TIME)
        ),
        format!(
            "Acknowledged: {} instances in {} studies ({}). Not yet verified: {}.",
            totals.acknowledged_instances,
            totals.studies,
            DecimalBytes(totals.acknowledged_bytes as u64),
            totals.unverified_instances
        ),
        Vec::from_iter(findings).join(" "),
        format!(
            "C-STORE: {} failed, {} excused. Longest pause: {} (limit {}).",
            totals.failed_stores,
            totals.excused_stores,
            seconds(totals.longest_pause_ms),
            seconds(report.max_pause_ms)
        ),
        format!(
            "Failed without an excuse: {} retrievals, {} storage commitments.",
            totals.failed_retrievals, totals.failed_commitments
        ),
        format!(
            "Health: {} samples, {} unanswered, {} untruthful. Not OK outside the marks: {}.",
            health.samples,
            health.unanswered,
            health.untruthful.len(),
            seconds(health.not_ok_outside_marks_ms)
        ),
    ];
    if !health.checks_outside_marks.is_empty() {
        let checks = Vec::from_iter(health.checks_outside_marks.clone()).join(", ");
        lines.push(format!("Checks that failed outside the marks: {checks}."));
    }
    lines.extend(
        report
            .omitted
            .iter()
            .map(|omitted| format!("Not tested in {omitted}.")),
    );
    lines
}

pub fn describe_mark(summary: &MarkSummary) -> String {
    let pauses = summary.longest_pause_ms.iter().map(|(site, pause_ms)| {
        if summary.mark.excuses(site) {
            format!("{site} excused")
        } else {
            format!("{site} {}", seconds(*pause_ms))
        }
    });
    format!(
        "{} {} ({}). Unexcused failures: {}. Longest pause: {}.",
        format_time(summary.span.start_ms, TIME),
        summary.mark.text,
        seconds(summary.span.duration_ms()),
        summary.failed_stores,
        Vec::from_iter(pauses).join(", ")
    )
}

pub fn describe_verification(verification: &Verification) -> String {
    format!(
        "{} {}: checked {} instances through {}. Findings: {}.",
        format_time(verification.start_ms, TIME),
        verification.label,
        verification.instances,
        verification.sites.join(", "),
        verification.findings
    )
}

pub fn seconds(duration_ms: u64) -> String {
    format!("{:.1} s", duration_ms as f64 / 1000.0)
}

pub fn format_time(at_ms: u64, format: &str) -> String {
    let time = jiff::Timestamp::from_millisecond(at_ms.cast_signed()).unwrap_or_default();
    time.strftime(format).to_string()
}

fn origin(at_ms: u64, site: &str) -> String {
    format!("{} site {site}:", format_time(at_ms, TIME))
}

fn write_list(
    f: &mut fmt::Formatter<'_>,
    title: &str,
    entries: impl ExactSizeIterator<Item = String>,
) -> fmt::Result {
    let count = entries.len();
    if count > 0 {
        writeln!(f, "\n{title}:")?;
    }
    for entry in entries.take(ENTRIES_MAX) {
        writeln!(f, "  {entry}")?;
    }
    if count > ENTRIES_MAX {
        writeln!(f, "  and {} more in report.json", count - ENTRIES_MAX)?;
    }
    Ok(())
}
