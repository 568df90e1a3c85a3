//! Compares the sets of failures that two placements survive.

use pacsvault_model::layout::{DurabilityTarget, Failures, survival::covers};

/// Returns whether a placement that tolerates the failures in `candidate` also tolerates all those
/// in `baseline`.
pub(super) fn covers_all(candidate: &[Failures], baseline: &[Failures]) -> bool {
    baseline
        .iter()
        .all(|&failures| covers(candidate, &DurabilityTarget::single(failures)))
        && (baseline.is_empty() || !candidate.is_empty())
}

/// Returns whether `candidate` covers `baseline` and tolerates at least one additional failure.
pub(super) fn is_strictly_stronger(candidate: &[Failures], baseline: &[Failures]) -> bool {
    covers_all(candidate, baseline) && !covers_all(baseline, candidate)
}
