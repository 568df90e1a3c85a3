//! The states of a study in the cold tier and the commands that change them.

use crate::encoding::v1;

/// A transition in the tiering state of a study.
#[derive(Debug, Clone, PartialEq)]
pub enum TierTransition {
    /// A user requests that the study move to the cold tier now.
    Freeze,
    /// A user requests that the study return to the hot tier.
    Recall,
    /// The leader found that the study is idle and starts moving it to the cold tier.
    Cool,
    /// The leader verified that all versions of the study match its target tier. The fields are the
    /// generation of the tier record that the leader checked, and the space that the study uses.
    Complete(u64, v1::TierBytes),
}

/// Returns the name of a state as it appears in messages and in the audit log.
pub fn state_name(state: v1::TierState) -> &'static str {
    match state {
        v1::TierState::Hot => "hot",
        v1::TierState::Cooling => "cooling",
        v1::TierState::Cold => "cold",
        v1::TierState::Recalling => "recalling",
    }
}
