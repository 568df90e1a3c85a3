//! The scenarios of health trials, which `crate::trials::health` runs.

use std::fmt;

use clap::ValueEnum;

/// The single, lasting failure of a health trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum HealthTrial {
    /// Nothing fails.
    NoFault,
    /// I/O on one node's Raft log does not complete.
    StalledLog,
    /// I/O on one node's catalog does not complete.
    StalledCatalog,
    /// I/O on one volume does not complete.
    StalledVolume,
    /// The links of one site are limited to between 2 and 10 Mbit/s.
    BandwidthLimit,
    /// The links of one site deliver only small messages.
    LargePacketLoss,
    /// The links of one site lose 20% of their packets.
    PacketLoss,
    /// All volumes of one site are full.
    FullSite,
    /// One gateway restarts with a keyring that has only a retired generation.
    OutdatedKeyring,
    /// One gateway cannot reach any node.
    IsolatedGateway,
    /// The link between two sites is cut.
    CutLink,
}

/// Formats the name used on the command line.
impl fmt::Display for HealthTrial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
