//! Reports this node's warnings in its log and its metrics.
//!
//! # Invariants
//!
//! - The metric is updated before every scrape, so it always reflects the current warnings.
//! - Warnings are not logged at every poll. Their text can change between polls, so changes are
//!   detected by counting the warnings of each code. All warnings of a code are logged when that
//!   count increases, and the code is logged as cleared when the count reaches 0.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_ports::peer::Warning;
use pacsvault_runtime::log::WARNINGS_TARGET;
use parking_lot::Mutex;

/// How often warnings are polled, independently of metric scrapes.
pub const WARNING_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Tracks the number of warnings last reported for each code. A cleared code is kept with a count
/// of 0.
#[derive(Default)]
pub struct WarningReporter(Mutex<BTreeMap<String, usize>>);

impl WarningReporter {
    /// Logs the changes since the previous call, and updates the warning gauge.
    pub fn report(&self, current: &[Warning]) {
        let mut reported = self.0.lock();
        let mut by_code: BTreeMap<&str, Vec<&Warning>> = reported
            .keys()
            .map(|code| (code.as_str(), Vec::new()))
            .collect();
        for warning in current {
            by_code
                .entry(warning.code.as_str())
                .or_default()
                .push(warning);
        }
        let counts: BTreeMap<String, usize> = by_code
            .iter()
            .map(|(code, warnings)| ((*code).to_owned(), warnings.len()))
            .collect();
        for (code, warnings) in by_code {
            let previous_count = reported.get(code).copied().unwrap_or(0);
            if warnings.len() > previous_count {
                for Warning {
                    message, action, ..
                } in &warnings
                {
                    tracing::warn!(target: WARNINGS_TARGET, code, action, "{message}");
                }
            } else if warnings.is_empty() && previous_count > 0 {
                tracing::info!(target: WARNINGS_TARGET, code, "warning cleared");
            }
            // The cardinality of this label is bounded by the number of error codes.
            metrics::gauge!("pacsvault_warning", "code" => code.to_owned())
                .set(f64::from(u8::from(!warnings.is_empty())));
        }
        *reported = counts;
    }
}

#[cfg(test)]
mod tests {
    use metrics_exporter_prometheus::PrometheusBuilder;
    use pacsvault_ports::peer::ErrorCode;

    use super::*;

    #[test]
    fn cleared_warning_resets_its_gauge() {
        let recorder = PrometheusBuilder::new().build_recorder();
        let handle = recorder.handle();
        metrics::with_local_recorder(&recorder, || {
            let reporter = WarningReporter::default();
            reporter.report(&[Warning::new(ErrorCode::ClockSkew, "message", "action")]);
            assert!(
                handle
                    .render()
                    .contains("pacsvault_warning{code=\"PV-CLOCK-SKEW\"} 1")
            );
            reporter.report(&[]);
            assert!(
                handle
                    .render()
                    .contains("pacsvault_warning{code=\"PV-CLOCK-SKEW\"} 0")
            );
        });
    }
}
