//! The command that removes data that was stored in error or is lost, although it is protected.

use std::{fmt, str::FromStr};

use crate::ids::{ObjectKey, VersionNumber};

/// Permanently removes one version of an object. It requires two-person approval.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expunge {
    pub key: ObjectKey,
    pub version: VersionNumber,
    pub reason: ExpungeReason,
}

/// Why data is removed. The reasons are fixed values because free text could
/// contain PHI, which the audit log would keep permanently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpungeReason {
    /// An attacker or a system that should not have had access sent the data.
    UnauthorizedSender,
    /// The data comes from a test, a phantom scan or a demonstration.
    TestData,
    /// The data belongs to another organization or tenant.
    WrongDestination,
    /// The data is corrupt or incorrect, and is not part of a medical record.
    InvalidContent,
    /// Too few shards remain to rebuild the data. The catalog verifies this.
    Lost,
}

impl ExpungeReason {
    pub const ALL: [Self; 5] = [
        Self::UnauthorizedSender,
        Self::TestData,
        Self::WrongDestination,
        Self::InvalidContent,
        Self::Lost,
    ];

    /// Returns the name of the reason on the command line and in the audit log.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::UnauthorizedSender => "unauthorized-sender",
            Self::TestData => "test-data",
            Self::WrongDestination => "wrong-destination",
            Self::InvalidContent => "invalid-content",
            Self::Lost => "lost",
        }
    }
}

impl fmt::Display for ExpungeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The text does not name an [`ExpungeReason`].
#[derive(Debug, thiserror::Error)]
#[error("the reason must be one of {}", ExpungeReason::ALL.map(ExpungeReason::as_str).join(", "))]
pub struct UnknownReason;

impl FromStr for ExpungeReason {
    type Err = UnknownReason;

    fn from_str(text: &str) -> Result<Self, UnknownReason> {
        Self::ALL
            .into_iter()
            .find(|reason| reason.as_str() == text)
            .ok_or(UnknownReason)
    }
}
