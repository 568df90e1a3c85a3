//! The packing settings of a run, and the parts of the workload that exercise packs.

use pacsvault_model::config::PackingConfig;
use std::{collections::BTreeSet, time::Duration};

use crate::rng::SimRng;

/// The first machines always have keys, because packing needs two storage nodes that have them.
const KEY_HOLDERS_MIN: usize = 2;
/// Machines with this index or a higher one have keys.
const KEYLESS_INDEX_END: usize = 16;
/// The longest idle time for which a run waits until everything is packed.
const SHORT_IDLE_MAX: Duration = Duration::from_secs(2);
/// An idle time that no clock jump exceeds.
const ENDLESS_IDLE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// How a run uses packs.
#[derive(Debug, Clone)]
pub struct PackingScenario {
    /// The settings of every node.
    pub config: PackingConfig,
    /// The machines whose packer has no keys. They still store, scrub and repair packs.
    pub keyless_machines: BTreeSet<usize>,
    /// How long the modality runs alone, so that the scheduled faults find packs.
    pub warm_up: Duration,
    /// Whether deleted versions enter the trash. Otherwise, a delete purges them at once.
    pub has_trash: bool,
    /// The share of deletes, per 1,000, after which an operator empties the study's trash.
    pub purge_per_mille: u64,
    /// Whether an additional client stores series in new studies.
    pub has_modality: bool,
    /// Whether the first of those series has an instance of several compression blocks.
    pub has_large_instance: bool,
    /// The share of those series, per 1,000, that are imported directly as a pack.
    pub import_per_mille: u64,
    /// The share of those studies, per 1,000, that are erased.
    pub erase_per_mille: u64,
}

impl PackingScenario {
    pub(super) fn draw(rng: &mut SimRng) -> Self {
        let production = PackingConfig::default();
        let mut config = PackingConfig {
            idle_after: Duration::from_millis(*rng.pick(&[50, 200, 200, 1_000])),
            max_wait: Duration::from_millis(*rng.pick(&[100, 100, 500, 3_000])),
            max_instances: *rng.pick(&[3, 8, 8, 64]),
            max_bytes: *rng.pick(&[8 << 10, 32 << 10]),
            busy_duty_percent: *rng.pick(&[50, 100, 100]),
            retry_after: Duration::from_millis(*rng.pick(&[100, 250, 250])),
            stripe_bytes: *rng.pick(&[2_000, 8_192, 24_576]),
            retry_after_max: Duration::from_millis(rng.range(2_000, 5_000)),
        };
        // In these runs, instances stay loose unless the clocks jump.
        if rng.chance(150) {
            config.idle_after = production.idle_after;
            config.max_wait = production.max_wait;
        }
        let keyless_per_mille = *rng.pick(&[0, 300, 700]);
        Self {
            config,
            keyless_machines: (KEY_HOLDERS_MIN..KEYLESS_INDEX_END)
                .filter(|_| rng.chance(keyless_per_mille))
                .collect(),
            purge_per_mille: *rng.pick(&[0, 400, 1_000]),
            has_modality: rng.chance(650),
            import_per_mille: *rng.pick(&[0, 500, 1_000]),
            erase_per_mille: *rng.pick(&[0, 500, 1_000]),
            has_large_instance: false,
            has_trash: rng.chance(400),
            warm_up: Duration::from_millis(*rng.pick(&[0, 2_000])),
        }
    }

    /// Returns whether instances become due for packing within seconds.
    pub fn has_short_idle_time(&self) -> bool {
        self.config.idle_after <= SHORT_IDLE_MAX
    }

    /// Prevents the creation of any pack.
    pub fn disable(&mut self) {
        self.config.idle_after = ENDLESS_IDLE;
        self.import_per_mille = 0;
    }
}
