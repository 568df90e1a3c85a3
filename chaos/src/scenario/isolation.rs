//! The scenarios of the isolation trial, which `crate::trials::isolation` runs.

use std::time::Duration;

use pacsvault_site::isolation::IsolationConfig;

use super::Scenario;

/// The period of stale reads in a trial that outlasts it.
const SHORT_STALE_PERIOD: Duration = Duration::from_secs(60);
/// The idle time of a trial that packs. The initial studies are stored in less time.
const PACKING_IDLE_TIME: Duration = Duration::from_secs(5);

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
    /// Turns `scenario` into an isolation trial, keeping its topology, profiles and latencies.
    pub(super) fn apply(scenario: &mut Scenario) {
        let has_bit = |bit: u32| scenario.seed & (1 << bit) != 0;
        let trial = Self {
            isolates_leader: has_bit(0),
            link_flaps: has_bit(1),
            outlasts_period: has_bit(0) != has_bit(2),
            packs: has_bit(1) != has_bit(3),
        };
        let gc_interval = scenario.gc_interval;
        scenario.use_production_settings();
        // Erasure sweeps run at this interval.
        scenario.gc_interval = gc_interval;
        // A larger drift would make the `clocks` health check fail within the trial.
        scenario.clock_ppm = scenario.clock_ppm.min(200);
        if trial.packs {
            scenario.packing.config.idle_after = PACKING_IDLE_TIME;
        } else {
            scenario.packing.disable();
        }
        scenario.isolation_trial = Some(trial);
    }

    /// Returns the settings of every node.
    pub(crate) fn node_config(self) -> IsolationConfig {
        let mut config = IsolationConfig::default();
        if self.outlasts_period {
            config.max_duration = SHORT_STALE_PERIOD;
        }
        config
    }
}
