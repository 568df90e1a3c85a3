//! The ways in which a conversion fails.

use std::io;

use pacsvault_net::budget::Exhausted;

/// The reason why a conversion failed. The stored instance is never affected.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// The instance is malformed or unsupported. The text comes from the decoder process.
    #[error("{0}")]
    Rejected(String),
    #[error(
        "the conversion needs at least {needed_mib} MiB of memory, but the memory limit of the \
         gateway allows {available_mib} MiB for one conversion"
    )]
    TooLarge { needed_mib: u64, available_mib: u64 },
    #[error("the decoder crashed or exceeded its memory limit of {limit_mib} MiB ({status})")]
    Crashed { limit_mib: u64, status: String },
    #[error("the decoder exceeded its time limit of {limit_s} s")]
    TimedOut { limit_s: u64 },
    #[error("the recipient did not read the converted instance for {limit_s} s")]
    Stalled { limit_s: u64 },
    #[error("the decoder returned a result that is too large or has the wrong format")]
    InvalidResult,
    /// A decoder never runs without its sandbox.
    #[error("cannot start a sandboxed decoder process: {0}")]
    Unavailable(String),
    #[error("cannot read the instance: {0}")]
    Read(io::Error),
    #[error(transparent)]
    Overloaded(#[from] Exhausted),
}

impl ConvertError {
    /// Returns whether the cause is the state of the gateway or the cluster, and not the instance.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Unavailable(_) | Self::Read(_) | Self::Stalled { .. } => true,
            Self::Overloaded(error) => error.is_retryable(),
            Self::Rejected(_)
            | Self::TooLarge { .. }
            | Self::Crashed { .. }
            | Self::TimedOut { .. }
            | Self::InvalidResult => false,
        }
    }

    /// Returns the label of the failure metric, or `None` if no decoder process misbehaved.
    pub(super) fn decoder_failure(&self) -> Option<&'static str> {
        match self {
            Self::Crashed { .. } => Some("crash"),
            Self::TimedOut { .. } => Some("timeout"),
            Self::InvalidResult => Some("invalid_result"),
            Self::Unavailable(_) => Some("unavailable"),
            Self::Rejected(_)
            | Self::TooLarge { .. }
            | Self::Stalled { .. }
            | Self::Read(_)
            | Self::Overloaded(_) => None,
        }
    }
}
