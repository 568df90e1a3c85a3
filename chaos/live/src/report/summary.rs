//! Formats a run as plain text. The verdict is on the first line.

use std::fmt::{self, Display, Formatter};

use crate::record::{Outage, Run, SiteOutage};

/// The plain-text summary of a run.
pub(super) struct Summary<'a>(pub(super) &'a Run);

/// Returns the verdict as one line that starts with `PASSED` or `FAILED`.
pub(super) fn verdict(run: &Run) -> String {
    if run.is_verified_pass() {
        return format!(
            "PASSED: all checks passed (faults: {}, longest write gap: {} ms, longest read gap: \
             {} ms)",
            run.faults.len(),
            run.totals.max_write_gap_ms,
            run.totals.max_read_gap_ms
        );
    }
    let failed: Vec<&str> = run
        .checks
        .iter()
        .filter(|check| !check.passed)
        .map(|check| check.name.as_str())
        .collect();
    let reason = if run.checks.is_empty() {
        "no checks were run".to_owned()
    } else if failed.is_empty() {
        "the run did not complete".to_owned()
    } else {
        format!(
            "{} of {} checks failed: {}",
            failed.len(),
            run.checks.len(),
            failed.join("; ")
        )
    };
    match &run.interrupted {
        Some(interruption) => format!("FAILED: the run was {interruption}; {reason}"),
        None => format!("FAILED: {reason}"),
    }
}

impl Display for Summary<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}", verdict(self.0))?;
        self.write_environment(out)?;
        self.write_checks(out)?;
        self.write_faults(out)?;
        self.write_requests(out)
    }
}

impl Summary<'_> {
    fn write_environment(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let run = self.0;
        writeln!(out, "\nScenario: {} with seed {}", run.scenario, run.seed)?;
        writeln!(out, "Command:  {}", run.command)?;
        writeln!(out, "Version:  {}", run.binary.version)?;
        writeln!(
            out,
            "Cluster:  {} nodes, {} network, profile {}",
            run.nodes.len(),
            run.network,
            run.profile
        )?;
        writeln!(out, "Timings:  {}", run.timings)?;
        writeln!(out, "Machine:  {}", run.machine)?;
        writeln!(
            out,
            "Duration: {} s, including the checks",
            run.duration_ms / 1000
        )
    }

    fn write_checks(&self, out: &mut Formatter<'_>) -> fmt::Result {
        writeln!(out, "\nChecks:")?;
        for check in &self.0.checks {
            let result = if check.passed { "ok" } else { "FAILED" };
            writeln!(out, "  {result:<7} {}: {}", check.name, check.detail)?;
        }
        for name in &self.0.skipped_checks {
            writeln!(out, "  skipped {name}")?;
        }
        Ok(())
    }

    fn write_faults(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let run = self.0;
        writeln!(out, "\nFaults:")?;
        for fault in &run.faults {
            let end = fault.ended_ms.map_or_else(|| "the end".to_owned(), seconds);
            writeln!(
                out,
                "  {:>3}. From {} to {end}: {}",
                fault.number,
                seconds(fault.started_ms),
                fault.description
            )?;
            if !fault.effect.is_empty() {
                writeln!(out, "       Observed: {}", fault.effect)?;
            }
            if let Some(outage) = run
                .outages
                .iter()
                .find(|outage| outage.fault == fault.number)
            {
                let site = longest_site_gap(outage, |site| site.write_gap_ms);
                writeln!(out, "       Write gap: {} ms{site}", outage.write_gap_ms)?;
                let site = longest_site_gap(outage, |site| site.read_gap_ms);
                writeln!(out, "       Read gap: {} ms{site}", outage.read_gap_ms)?;
            }
        }
        if !run.unsupported_faults.is_empty() {
            writeln!(
                out,
                "  Unsupported in this environment: {}",
                run.unsupported_faults.join(", ")
            )?;
        }
        Ok(())
    }

    fn write_requests(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let counts = &self.0.totals.counts;
        writeln!(
            out,
            "\nWrites:    {} acknowledged, {} with unknown outcome, {} rejected",
            counts.writes_acked, counts.writes_unknown, counts.writes_rejected
        )?;
        writeln!(
            out,
            "Reads:     {} verified, {} failed",
            counts.reads_ok, counts.reads_failed
        )?;
        writeln!(
            out,
            "Deletions: {} acknowledged, {} failed or unknown",
            counts.deletes, counts.deletes_failed
        )?;
        for rejection in &self.0.rejections {
            writeln!(
                out,
                "Rejected with {}: {} (first message: {})",
                rejection.code, rejection.count, rejection.first
            )?;
        }
        Ok(())
    }
}

/// Names the site with the longest gap, and the length of that gap. Sites that were isolated from
/// the quorum are ignored.
fn longest_site_gap(outage: &Outage, gap_ms: fn(&SiteOutage) -> u64) -> String {
    let slowest = outage
        .sites
        .iter()
        .filter(|site| !site.isolated)
        .max_by_key(|site| gap_ms(site));
    slowest
        .map(|site| format!(" ({} ms in site {})", gap_ms(site), site.site))
        .unwrap_or_default()
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms / 100 % 10)
}
