//! The outcomes of comparing identities.

/// How two descriptions of a patient, or two of their values, relate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Agreement {
    /// One side has no value.
    InsufficientEvidence,
    /// The values are equal, apart from case, accents and punctuation.
    Same,
    /// One name omits a part of the other, or is another spelling of it.
    Variant,
    /// The values differ.
    Contradiction,
}
