//! The check of the outcomes that clients have recently observed. It detects the effects of faults
//! for which there is no probe.

use pacsvault_coordinator::OPERATION_WINDOW;
use pacsvault_model::wire::v1::HealthStatus;

use crate::{ClusterEvidence, findings::Findings};

/// The number of failures that is needed to declare an outage.
pub(crate) const OUTAGE_FAILURES_MIN: u64 = 3;

/// Returns whether `affected` of `total` operations are more than one exception among successes.
pub(crate) fn is_significant(affected: u64, total: u64) -> bool {
    affected > 1 || (affected == 1 && total == 1)
}

pub(crate) fn client_requests(evidence: &ClusterEvidence, findings: &mut Findings) {
    findings.require_nodes(evidence);
    let window_s = OPERATION_WINDOW.as_secs();
    for process in evidence.processes() {
        let operations = [
            ("writes", &process.evidence.stores),
            ("reads", &process.evidence.reads),
            ("searches", &process.evidence.searches),
        ];
        for (kind, counts) in operations {
            let Some(counts) = counts else { continue };
            let total = counts.failed.saturating_add(counts.succeeded);
            if is_significant(counts.failed, total) {
                let status = if counts.failed >= OUTAGE_FAILURES_MIN.max(counts.succeeded) {
                    HealthStatus::Critical
                } else {
                    HealthStatus::Warning
                };
                let text = format!(
                    "{} of {total} recent {kind} through {process} failed, most recently with {}",
                    counts.failed, counts.last_error_code
                );
                findings.add(status, text);
            }
            if counts.stuck > 0 {
                findings.warning(format!(
                    "{kind} through {process} have been waiting for the cluster for more than \
                     {window_s} s ({} in total)",
                    counts.stuck
                ));
            }
        }
    }
}
