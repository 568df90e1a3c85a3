//! Command-line changes to a seed's scenario, used to investigate a failure or to replay a
//! minimized run.
//!
//! # Invariants
//!
//! - The seed and the overrides together determine a run.
//! - [`Overrides`] are displayed as command-line options that parse to the same value, except that
//!   the fault time is rounded down to whole milliseconds.

use std::{collections::BTreeSet, fmt, time::Duration};

use clap::Args;
use pacsvault_model::{
    layout::{Media, Profile, profile::Code},
    units::parse_duration,
};

use super::{
    Fault, FollowUp, HealingTrial, HealthTrial, IsolationTrial, ObjectStorageTrial, PlantedBug,
    SITES_MAX, Scenario, profiles::profile_for, sites::latencies,
};

/// The idle time of a trial that packs. The initial studies are stored in less time.
const PACKING_IDLE_TIME: Duration = Duration::from_secs(5);

/// Changes to drawn scenarios.
#[derive(Debug, Clone, PartialEq, Eq, Default, Args)]
pub struct Overrides {
    /// Enable this planted bug
    #[arg(long)]
    pub bug: Option<PlantedBug>,
    /// Inject one lasting gray failure instead of the usual faults, and check the health reports
    #[arg(long, value_name = "FAILURE")]
    pub health_trial: Option<HealthTrial>,
    /// Isolate a site that has a cache, instead of the usual faults
    #[arg(long, conflicts_with = "health_trial")]
    pub isolation_trial: bool,
    /// Run two sites and an object store node whose provider fails, instead of the usual faults
    #[arg(long, conflicts_with_all = ["health_trial", "isolation_trial"])]
    pub object_storage_trial: bool,
    /// Cause one event instead of the usual faults, and check that the cluster's reaction does no harm
    #[arg(long, value_name = "EVENT", conflicts_with_all = ["health_trial", "isolation_trial", "object_storage_trial"])]
    pub healing_trial: Option<HealingTrial>,
    /// Inject only these of the seed's fault types, for example crash,bit-rot, or `none`
    #[arg(long, value_delimiter = ',', value_parser = parse_fault_or_none)]
    pub only: Option<Vec<Option<Fault>>>,
    /// Skip the faults with these numbers, as shown in the trace
    #[arg(long, value_delimiter = ',')]
    pub skip_fault: Vec<u64>,
    /// Duration of the fault phase, for example 6s or 6500ms
    #[arg(long, value_parser = parse_duration)]
    pub fault_time: Option<Duration>,
    /// Number of concurrent clients
    #[arg(long, value_parser = clap::value_parser!(u16).range(0..100))]
    pub clients: Option<u16>,
    /// Number of keys that the clients share
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..1000))]
    pub keys: Option<u16>,
    /// Number of nodes per site (1 to 3); also selects a matching profile and removes the witness
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=3))]
    pub nodes: Option<u8>,
    /// Skip the follow-up test that runs after the cluster has recovered
    #[arg(long)]
    pub no_follow_up: bool,
    /// Skip the liveness check, in which one failure persists after the fault phase
    #[arg(long = "no-liveness-check")]
    pub no_liveness_check: bool,
    /// Skip the final test that destroys more than the durability target covers
    #[arg(long = "no-excess-failures")]
    pub no_excess_failures: bool,
    /// Disable clock drift and initial clock offsets
    #[arg(long = "no-clock-skew")]
    pub no_clock_skew: bool,
    /// Set the latency between all sites to 0.5 ms
    #[arg(long = "low-latency")]
    pub low_latency: bool,
    /// Create no packs, neither automatically nor by imports
    #[arg(long)]
    pub no_packing: bool,
    /// Omit the client that stores, imports and erases entire studies
    #[arg(long)]
    pub no_modality: bool,
    /// Leave deleted versions in the trash
    #[arg(long)]
    pub no_purges: bool,
}

fn parse_fault_or_none(text: &str) -> Result<Option<Fault>, String> {
    if text == "none" {
        Ok(None)
    } else {
        text.parse().map(Some)
    }
}

impl Overrides {
    /// Returns the fault types to which the run is restricted, if it is restricted.
    pub fn allowed_faults(&self) -> Option<BTreeSet<Fault>> {
        self.only
            .as_ref()
            .map(|kinds| kinds.iter().flatten().copied().collect())
    }

    /// Restricts the run to these fault types.
    pub fn set_allowed_faults(&mut self, kinds: &BTreeSet<Fault>) {
        let kinds: Vec<Option<Fault>> = kinds.iter().copied().map(Some).collect();
        self.only = Some(if kinds.is_empty() { vec![None] } else { kinds });
    }

    /// Returns the scenario for `seed` with these overrides applied.
    pub fn draw(&self, seed: u64) -> Scenario {
        let mut scenario = Scenario::draw(seed);
        scenario.bug = self.bug;
        if let Some(trial) = self.health_trial {
            apply_health_trial(trial, &mut scenario);
        }
        if self.isolation_trial {
            apply_isolation_trial(&mut scenario);
        }
        if let Some(nodes) = self.nodes {
            scenario.resize(usize::from(nodes));
        }
        if self.object_storage_trial {
            apply_object_storage_trial(&mut scenario);
        }
        if let Some(trial) = self.healing_trial {
            apply_healing_trial(trial, &mut scenario);
        }
        if let Some(only) = self.allowed_faults() {
            scenario.disabled_faults = scenario.faults.difference(&only).copied().collect();
        }
        scenario.skipped_faults = self.skip_fault.iter().copied().collect();
        if let Some(time) = self.fault_time {
            scenario.fault_time = time;
        }
        if let Some(clients) = self.clients {
            scenario.clients = usize::from(clients);
        }
        if let Some(keys) = self.keys {
            scenario.keys = usize::from(keys);
        }
        if self.no_follow_up {
            scenario.follow_up = FollowUp::Nothing;
        }
        if self.no_liveness_check {
            scenario.persistent_failure = None;
        }
        if self.no_excess_failures {
            scenario.excess_failure = None;
        }
        if self.no_clock_skew {
            scenario.clock_ppm = 0;
            scenario.clock_offset_millis = 0;
        }
        if self.no_packing {
            scenario.packing.disable();
        }
        if self.no_modality {
            scenario.packing.has_modality = false;
        }
        if self.no_purges {
            scenario.packing.has_trash = true;
            scenario.packing.purge_per_mille = 0;
            scenario.packing.erase_per_mille = 0;
        }
        if self.low_latency {
            scenario.latency_micros = latencies(scenario.sites, |_, _| 500);
        }
        scenario
    }
}

impl fmt::Display for Overrides {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |items: Vec<String>| items.join(",");
        if let Some(bug) = self.bug {
            write!(f, " --bug {bug}")?;
        }
        if let Some(trial) = self.health_trial {
            write!(f, " --health-trial {trial}")?;
        }
        if let Some(trial) = self.healing_trial {
            write!(f, " --healing-trial {trial}")?;
        }
        if let Some(kinds) = &self.only {
            let name = |kind: &Option<Fault>| {
                kind.map_or_else(|| "none".to_owned(), |kind| kind.to_string())
            };
            write!(f, " --only {}", list(kinds.iter().map(name).collect()))?;
        }
        if !self.skip_fault.is_empty() {
            write!(
                f,
                " --skip-fault {}",
                list(self.skip_fault.iter().map(u64::to_string).collect())
            )?;
        }
        if let Some(time) = self.fault_time {
            write!(f, " --fault-time {}ms", time.as_millis())?;
        }
        if let Some(clients) = self.clients {
            write!(f, " --clients {clients}")?;
        }
        if let Some(keys) = self.keys {
            write!(f, " --keys {keys}")?;
        }
        if let Some(nodes) = self.nodes {
            write!(f, " --nodes {nodes}")?;
        }
        for (enabled, name) in [
            (self.isolation_trial, "isolation-trial"),
            (self.object_storage_trial, "object-storage-trial"),
            (self.no_follow_up, "no-follow-up"),
            (self.no_liveness_check, "no-liveness-check"),
            (self.no_excess_failures, "no-excess-failures"),
            (self.no_clock_skew, "no-clock-skew"),
            (self.low_latency, "low-latency"),
            (self.no_packing, "no-packing"),
            (self.no_modality, "no-modality"),
            (self.no_purges, "no-purges"),
        ] {
            if enabled {
                write!(f, " --{name}")?;
            }
        }
        Ok(())
    }
}

/// Turns `scenario` into a health trial, keeping its topology, profiles and latencies.
fn apply_health_trial(trial: HealthTrial, scenario: &mut Scenario) {
    scenario.health_trial = Some(trial);
    scenario.use_production_settings();
}

/// Turns `scenario` into a self-healing trial on three sites of two nodes, keeping its latencies.
fn apply_healing_trial(trial: HealingTrial, scenario: &mut Scenario) {
    scenario.healing_trial = Some(trial);
    scenario.use_production_settings();
    scenario.sites = 3;
    scenario.resize(2);
    scenario.volumes_per_node = 1;
    scenario.latency_micros = latencies(scenario.sites, |a, b| scenario.latency_micros[a][b]);
    scenario.healing.preferred_leader_site = None;
    scenario.stripe_bytes = 1 << 20;
    // A larger drift would make the `clocks` health check fail within the trial.
    scenario.clock_ppm = scenario.clock_ppm.min(200);
    if trial != HealingTrial::Duplicates {
        scenario.recovery_window = pacsvault_consensus::history::DEFAULT_WINDOW;
    }
    match trial {
        HealingTrial::ReadErrors
        | HealingTrial::SiteIoErrors
        | HealingTrial::ReadOnlyMounts
        | HealingTrial::LostMetadata
        | HealingTrial::PowerFailure
        | HealingTrial::CutLink
        | HealingTrial::ResendInOutage
        | HealingTrial::RewindAfterRepair
        | HealingTrial::DeletedFiles
        | HealingTrial::Reboot
        | HealingTrial::Duplicates => {
            scenario.packing.config.idle_after = PACKING_IDLE_TIME;
        }
        HealingTrial::CorruptChunks | HealingTrial::PausedRepair => scenario.packing.disable(),
        HealingTrial::SlowRepair => {
            scenario.packing.config.idle_after = Duration::from_secs(1);
            scenario.healing.repair_rate.0 = 2 << 10;
        }
        HealingTrial::FullDisks => {
            scenario.gc_interval = Duration::from_secs(3_600);
            scenario.packing.disable();
            scenario.tuning.segment_bytes = 64 << 10;
            scenario.tuning.capacity_bytes = 4 << 20;
            scenario.healing.repair_after = Duration::from_secs(40);
            scenario.healing.lost_after = Duration::from_secs(60);
        }
    }
}

/// Turns `scenario` into an isolation trial, keeping its topology, profiles and latencies.
fn apply_isolation_trial(scenario: &mut Scenario) {
    let has_bit = |bit: u32| scenario.seed & (1 << bit) != 0;
    let trial = IsolationTrial {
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

/// Turns `scenario` into an object storage trial, keeping its latencies and the timing of its
/// repairs.
fn apply_object_storage_trial(scenario: &mut Scenario) {
    let seed = scenario.seed;
    let has_bit = |bit: u32| seed & (1 << bit) != 0;
    scenario.object_storage_trial = Some(ObjectStorageTrial {
        deletes_bucket: has_bit(0),
        reuses_name: has_bit(0) == (has_bit(1) != has_bit(2)),
    });
    let nodes_per_site = if has_bit(1) { 2 } else { 1 };
    scenario.sites = ObjectStorageTrial::CLOUD_SITE + 1;
    scenario.witness = true;
    scenario.nodes_per_site = usize::from(nodes_per_site);
    scenario.extra_nodes = [0; SITES_MAX];
    scenario.latency_micros = latencies(scenario.sites, |a, b| scenario.latency_micros[a][b]);

    let on_disks = profile_for(scenario.sites, 1, false);
    let hybrid = Profile {
        name: "hybrid".parse().expect("a valid name"),
        code: Code::new(2, 1).expect("a valid code"),
        media: Media::Hybrid,
        ..on_disks.clone()
    };
    scenario.profile = Profile {
        code: Code::new(nodes_per_site, nodes_per_site).expect("a valid code"),
        pack_profile: Some(hybrid.name.clone()),
        ..on_disks
    };
    scenario.alternate_profile = Some(hybrid);

    scenario.faults.clear();
    scenario.clock_offset_millis = 0;
    scenario.clock_ppm = scenario.clock_ppm.min(200);
    scenario.healing.preferred_leader_site = None;
    scenario.healing.rebalance_threshold_percent = 5;
    // Only a scrub finds an object that was altered before its node last started.
    scenario.healing.scrub_interval = Duration::from_secs(15);
    scenario.tuning.capacity_bytes = 1 << 30;
    scenario.tuning.snapshot_chunk_bytes = 1 << 20;
    scenario.tuning.payload_entries_max = 64;
    scenario.packing.keyless_machines.clear();
    scenario.packing.config.idle_after = Duration::from_millis(500);
    scenario.packing.config.max_wait = Duration::from_secs(1);
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct CommandLine {
        #[command(flatten)]
        overrides: Overrides,
    }

    #[test]
    fn overrides_round_trip_through_the_command_line() {
        let line = "x --bug volume-acks-before-sync --health-trial full-site \
                    --only crash,bit-rot --skip-fault 3,7 \
                    --fault-time 6500ms --clients 1 --keys 2 --nodes 1 --no-follow-up \
                    --no-liveness-check --no-excess-failures --no-clock-skew --low-latency \
                    --no-packing --no-modality --no-purges";
        let parsed = CommandLine::try_parse_from(line.split_whitespace())
            .expect("the options are valid")
            .overrides;
        assert_eq!(
            format!("x{parsed}"),
            line.split_whitespace().collect::<Vec<_>>().join(" ")
        );
        let scenario = parsed.draw(5);
        assert_eq!(
            (scenario.clients, scenario.keys, scenario.nodes_per_site),
            (1, 2, 1)
        );
        assert!(
            scenario.skipped_faults.contains(&7)
                && scenario.follow_up == FollowUp::Nothing
                && scenario.clock_ppm == 0
        );
        assert_eq!(scenario.persistent_failure, None);
        assert!((0..50).all(|seed| parsed.draw(seed).excess_failure.is_none()));
    }

    #[test]
    fn only_none_disables_all_faults() {
        let none = CommandLine::try_parse_from(["x", "--only", "none"])
            .expect("the options are valid")
            .overrides;
        assert!((0..50).all(|seed| {
            let scenario = none.draw(seed);
            scenario
                .faults
                .iter()
                .all(|kind| !scenario.has_fault(*kind))
        }));
    }

    #[test]
    fn unknown_fault_type_is_rejected() {
        assert!(CommandLine::try_parse_from(["x", "--only", "flood"]).is_err());
    }
}
