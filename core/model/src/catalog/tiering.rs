//! The states of a study in the cold tier and the commands that change them.

use crate::encoding::v1;

/// What moves a study on.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Somebody wants it cold now.
    Freeze,
    /// Somebody wants it back.
    Recall,
    /// The leader has found that nobody uses it.
    Cool,
    /// The leader went through it in this turn: all its versions are as its state asks, and take so much.
    Arrive(u64, v1::TierBytes),
}

/// A state, as people and the audit log call it.
pub fn word(state: v1::TierState) -> &'static str {
    match state {
        v1::TierState::Hot => "hot",
        v1::TierState::Cooling => "cooling",
        v1::TierState::Cold => "cold",
        v1::TierState::Recalling => "recalling",
    }
}
