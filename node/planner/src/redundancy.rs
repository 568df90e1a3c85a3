//! Compares the sets of failures that two placements survive.

use pacsvault_model::layout::{DurabilityTarget, Failures, survival::covers};

/// True when whoever survives `more` survives `less`.
pub(super) fn covers_all(more: &[Failures], less: &[Failures]) -> bool {
    less.iter().all(|&one| covers(more, &DurabilityTarget::one(one))) && (less.is_empty() || !more.is_empty())
}

/// True when `more` is survived and more than `less`.
pub(super) fn better(more: &[Failures], less: &[Failures]) -> bool {
    covers_all(more, less) && !covers_all(less, more)
}
