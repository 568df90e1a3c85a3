//! The scenarios of the isolation trial, which `crate::trials::isolation` runs.

use pacsvault_model::config::IsolationConfig;
use std::time::Duration;

/// The period of stale reads in a trial that outlasts it.
const SHORT_STALE_PERIOD: Duration = Duration::from_secs(60);
/// The variant of an isolation trial. Any 16 consecutive seeds have all variants.
#[derive(Debug, Clone, Copy)]
pub struct IsolationTrial {
    /// Whether the isolated site is that of the leader, unless the leader is a witness.
    pub isolates_leader: bool,
    /// Whether the link fails several more times after it has been restored.
    pub link_flaps: bool,
    /// Whether the isolation lasts longer than the period of stale reads.
    pub outlasts_period: bool,
    /// Whether the studies are packed before they are cached.
    pub packs: bool,
}

impl IsolationTrial {
    /// Returns the settings of every node.
    pub(crate) fn node_config(self) -> IsolationConfig {
        let mut config = IsolationConfig::default();
        if self.outlasts_period {
            config.max_duration = SHORT_STALE_PERIOD;
        }
        config
    }
}
