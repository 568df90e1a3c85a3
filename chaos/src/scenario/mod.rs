//! The configuration that a seed selects: topology, profiles, timing, workload and faults.
//!
//! A drawn scenario depends only on its seed. Each scenario enables a random subset of the fault
//! types, so that some runs are quiet enough to reach rare states and others are under heavy
//! stress.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use pacsvault_model::{
    config::{ClusterConfig, ErasureConfig, GcConfig, HealingConfig, PackingConfig, Size},
    ids::{ObjectKey, Uid},
    layout::{Profile, plan::Topology},
};

use crate::rng::{SimRng, splitmix};

mod fault;
mod health;
mod isolation;
mod object_storage;
pub mod overrides;
mod packing;
mod planted;
mod profiles;
mod self_healing;
mod sites;
mod tuning;

use fault::GRAY_FAULTS;
pub use fault::{FAULTS, Fault, PACKING_FAULTS};
pub use health::HealthTrial;
pub use isolation::IsolationTrial;
pub use object_storage::ObjectStorageTrial;
pub use packing::PackingScenario;
pub use planted::{PackingBug, PlantedBug, planted_bugs};
pub use self_healing::HealingTrial;
pub use sites::{SITES_MAX, site_letter, site_name};
pub use tuning::{Tuning, WorkloadMix};

/// The number of the first key of the simulated modality. The shared keys have lower numbers.
const FIRST_MODALITY_KEY: usize = 1_000;
const KEYS_PER_MODALITY_STUDY: usize = 10;
/// The modality stores the studies with this number or a higher one as files in a shared bucket.
pub const FIRST_BUCKET_STUDY: usize = 100;
/// The stripe size of runs with a large instance. Such a stripe has two encryption frames.
const LARGE_STRIPE_BYTES: u64 = 80 << 10;

/// An additional test that runs once the cluster is verified to be fully redundant. The cluster
/// must be fully redundant again afterward. A run that has an excess failure skips this test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowUp {
    Nothing,
    /// Time advances until all unreferenced shards must have been garbage collected.
    GarbageCollection,
    /// A machine loses all its data.
    Wipe,
    /// An entire site loses all its data.
    WipeSite,
    /// A node is drained, removed and replaced.
    DrainAndRemove,
    /// All studies are re-encoded with the alternate profile.
    Reencode,
    /// The written data on one machine's disks is corrupted.
    BitRot,
}

/// A failure that the cluster is not designed to tolerate: it exceeds every durability target, or
/// destroys the quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExcessFailure {
    /// All volumes in two sites are corrupted, or in three sites if the profile tolerates the loss
    /// of two.
    BitRot,
    /// All volumes in two sites are replaced with empty ones, or in three sites if the profile
    /// tolerates the loss of two.
    ReplaceSites,
    /// The volumes of just enough machines are replaced to exceed every durability target.
    OneMachineTooMany,
    /// Enough machines are wiped simultaneously that no majority of the voters remains.
    QuorumLoss,
}

/// A failure that persists after the fault phase. The liveness check requires the rest of the
/// cluster to make progress despite it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PersistentFailure {
    /// A site has no power.
    SitePoweredOff,
    /// A site is running but is isolated from the other sites.
    SiteIsolated,
    /// One or two nodes have no power.
    NodesPoweredOff,
    /// One or two processes are paused, and their connections stay open.
    NodesPaused,
    /// The link between two nodes is cut in one or both directions.
    LinkCut,
    /// The links between two sites are cut in one or both directions.
    SitesCut,
}

/// All persistent failures, in the order in which they are tried if the drawn one is not
/// applicable.
pub const PERSISTENT_FAILURES: [PersistentFailure; 6] = [
    PersistentFailure::NodesPoweredOff,
    PersistentFailure::SitePoweredOff,
    PersistentFailure::SiteIsolated,
    PersistentFailure::NodesPaused,
    PersistentFailure::LinkCut,
    PersistentFailure::SitesCut,
];

impl PersistentFailure {
    /// Returns the coverage tag of this failure.
    pub fn coverage_tag(self) -> &'static str {
        match self {
            Self::SitePoweredOff => "liveness: site down",
            Self::SiteIsolated => "liveness: site isolated",
            Self::NodesPoweredOff => "liveness: nodes down",
            Self::NodesPaused => "liveness: nodes stopped",
            Self::LinkCut => "liveness: link between nodes cut",
            Self::SitesCut => "liveness: links between two sites cut",
        }
    }
}

/// The parameters of one run.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub seed: u64,
    pub sites: usize,
    /// The base number of nodes in each site.
    pub nodes_per_site: usize,
    /// The number of nodes that each site has in addition to `nodes_per_site`.
    pub extra_nodes: [usize; SITES_MAX],
    /// Whether the last site consists of a single witness, which votes but stores no shards.
    pub witness: bool,
    pub volumes_per_node: usize,
    /// The default profile.
    pub profile: Profile,
    /// A second profile with a different erasure code, which can be assigned to studies.
    pub alternate_profile: Option<Profile>,
    /// Content bytes per stripe.
    pub stripe_bytes: u64,
    /// One-way latency between sites, in microseconds.
    pub latency_micros: Vec<Vec<u64>>,
    /// The number of log entries between snapshots.
    pub snapshot_interval_entries: u64,
    /// The number of log entries that are retained although a snapshot already covers them.
    pub retained_log_entries: u64,
    /// The number of concurrent clients.
    pub clients: usize,
    /// The number of object keys that the clients share.
    pub keys: usize,
    /// The fault types drawn for this run.
    pub faults: BTreeSet<Fault>,
    /// The duration of the fault phase.
    pub fault_time: Duration,
    /// Longest pause between two faults, in milliseconds.
    pub fault_pause_millis: u64,
    /// The maximum baseline rate error of a monotonic clock, in parts per million.
    pub clock_ppm: u64,
    /// The maximum baseline offset of a wall clock, in milliseconds.
    pub clock_offset_millis: u64,
    /// The timing of failure detection and repair.
    pub healing: HealingConfig,
    /// Whether the operator requests scrubs after the fault phase. Otherwise the nodes must detect
    /// damage on their own.
    pub operator_scrubs: bool,
    /// The interval between garbage collection passes.
    pub gc_interval: Duration,
    /// The recovery window of every node that stores shards.
    pub recovery_window: Duration,
    pub follow_up: FollowUp,
    /// The failure that persists during the liveness check, if the run has one.
    pub persistent_failure: Option<PersistentFailure>,
    /// The failure beyond the durability target that ends the run, if any.
    pub excess_failure: Option<ExcessFailure>,
    /// The health trial that replaces all phases of the run, if any. It is never drawn.
    pub health_trial: Option<HealthTrial>,
    /// The self-healing trial that replaces all phases of the run, if any. It is never drawn.
    pub healing_trial: Option<HealingTrial>,
    /// The isolation trial that replaces all phases of the run, if any. It is never drawn.
    pub isolation_trial: Option<IsolationTrial>,
    /// The object storage trial that replaces all phases of the run, if any. It is never drawn.
    pub object_storage_trial: Option<ObjectStorageTrial>,
    pub tuning: Tuning,
    pub workload: WorkloadMix,
    pub packing: PackingScenario,
    pub bug: Option<PlantedBug>,
    /// Fault types that were drawn but are disabled.
    pub disabled_faults: BTreeSet<Fault>,
    /// The individual faults to skip, identified by their numbers in the seed's fault schedule.
    pub skipped_faults: BTreeSet<u64>,
}

impl Scenario {
    /// Returns the settings of every node.
    pub(crate) fn cluster_config(&self) -> ClusterConfig {
        ClusterConfig {
            healing: self.healing.clone(),
            packing: self.packing.config.clone(),
            isolation: self
                .isolation_trial
                .map(|trial| trial.node_config())
                .unwrap_or_default(),
            gc: GcConfig {
                interval: self.gc_interval,
            },
            erasure: ErasureConfig {
                delay: self.gc_interval,
            },
            ..ClusterConfig::default()
        }
    }

    /// Returns whether faults of this type are enabled.
    pub fn has_fault(&self, fault: Fault) -> bool {
        self.faults.contains(&fault) && !self.disabled_faults.contains(&fault)
    }

    /// Returns whether no faults are enabled. In such a run, the cluster must serve every client.
    pub fn is_fault_free(&self) -> bool {
        self.faults
            .iter()
            .all(|fault| self.disabled_faults.contains(fault))
    }

    /// Returns whether the faults begin before the other nodes have been promoted to voters. Faults
    /// usually prevent the promotion, so such a run has no elections until they end.
    pub fn starts_with_one_voter(&self) -> bool {
        self.seed % 5 == 4
    }

    /// Returns the default profile, followed by the alternate profile if there is one.
    pub fn profiles(&self) -> impl Iterator<Item = &Profile> + Clone {
        [&self.profile].into_iter().chain(&self.alternate_profile)
    }

    /// Sets the number of nodes per site and selects a matching profile. This removes the witness,
    /// the extra nodes and the alternate profile.
    pub fn resize(&mut self, nodes_per_site: usize) {
        self.nodes_per_site = nodes_per_site;
        self.witness = false;
        self.extra_nodes = [0; SITES_MAX];
        self.profile = profiles::profile_for(self.sites, nodes_per_site, false);
        self.alternate_profile = None;
        self.faults.remove(&Fault::ChangeProfile);
        if self.follow_up == FollowUp::Reencode {
            self.follow_up = FollowUp::Nothing;
        }
        if nodes_per_site == 1 {
            self.faults.remove(&Fault::FailingVolumeSync);
            self.faults.remove(&Fault::FullVolume);
        }
    }

    /// Returns the initial number of nodes in `site`.
    pub fn nodes_of(&self, site: usize) -> usize {
        if self.is_witness(site) {
            1
        } else {
            self.nodes_per_site + self.extra_nodes[site]
        }
    }

    /// Returns whether `site` contains only the witness.
    pub fn is_witness(&self, site: usize) -> bool {
        self.witness && site == self.sites - 1
    }

    /// Returns whether the witness in `site` is also an object store node.
    pub fn is_object_store(&self, site: usize) -> bool {
        self.object_storage_trial.is_some() && self.is_witness(site)
    }

    /// Removes the drawn faults, and gives failure detection and repair their production settings.
    /// A trial needs them to check the time limits that are promised to operators.
    fn use_production_settings(&mut self) {
        self.faults.clear();
        self.clock_offset_millis = 0;
        self.healing = HealingConfig {
            preferred_leader_site: self.healing.preferred_leader_site.take(),
            ..HealingConfig::default()
        };
        self.packing.config = PackingConfig::default();
        self.packing.keyless_machines.clear();
        self.gc_interval *= 20;
        self.tuning.segment_bytes = 1 << 20;
        self.tuning.capacity_bytes = 1 << 40;
        self.tuning.snapshot_chunk_bytes = 1 << 20;
        self.tuning.payload_entries_max = 64;
    }

    /// Returns the topology of the storage nodes.
    fn topology(&self) -> Topology {
        let sites = (0..self.sites).filter(|site| !self.is_witness(*site));
        Topology::with_nodes(sites.map(|site| (site_name(site), self.nodes_of(site))))
    }

    /// Returns the scenario for `seed`.
    pub fn draw(seed: u64) -> Self {
        let rng = &mut SimRng::new(splitmix(seed ^ 0x5ce7_a210));
        // This value and several below use separate generators, so that changing one does not shift
        // the other draws.
        let sites = sites::draw_sites(&mut SimRng::new(splitmix(seed ^ 0x0051_7e50)));
        let mut nodes_per_site = *rng.pick(&[1, 1, 1, 2, 2, 2, 2, 2, 2, 2, 2, 3, 3, 3, 4]);
        if sites > 3 {
            nodes_per_site = nodes_per_site.min(2);
        }
        let witness = nodes_per_site == 3 && rng.chance(500);
        let extra_nodes = sites::draw_extra_nodes(rng, sites, nodes_per_site);
        let base_latency = *rng.pick(&sites::SITE_LATENCIES_MICROS);
        let latency_micros = sites::latencies(sites, |a, b| base_latency + 300 * (a + b) as u64);
        let fault_per_mille = *rng.pick(&[150, 300, 300, 600]);
        // These types are drawn later. `ChangeProfile` depends on the alternate profile, and the
        // others are drawn from separate generators below.
        let deferred_faults = [
            Fault::ChangeProfile,
            Fault::FailingStateStore,
            Fault::MisdirectedRead,
            Fault::LargeClockError,
        ];
        let is_drawn_now = |fault: &Fault| {
            !deferred_faults.contains(fault)
                && !GRAY_FAULTS.contains(fault)
                && !PACKING_FAULTS.contains(fault)
        };
        let independent = FAULTS.into_iter().filter(is_drawn_now);
        let mut faults: BTreeSet<Fault> = independent
            .filter(|_| rng.chance(fault_per_mille))
            .collect();
        // Most bugs appear only after a crash, so nine runs in ten include a crash or a power loss.
        // The other runs have no faults.
        if rng.chance(900) {
            faults.insert(*rng.pick(&[
                Fault::Crash,
                Fault::PowerLoss,
                Fault::SitePowerLoss,
                Fault::TotalPowerLoss,
            ]));
        } else {
            faults.clear();
        }
        if nodes_per_site == 1 {
            // With one node per site, the loss of a volume can leave too few nodes to meet the
            // minimum durability. The cluster would then correctly reject all writes.
            faults.remove(&Fault::FailingVolumeSync);
            faults.remove(&Fault::FullVolume);
        }
        let packing_rng = &mut SimRng::new(splitmix(seed ^ 0x9ac4_ed00));
        let window_rng = &mut SimRng::new(splitmix(seed ^ 0x7e71_0d00));
        let mut scenario = Self {
            seed,
            sites,
            nodes_per_site,
            extra_nodes,
            witness,
            volumes_per_node: if nodes_per_site >= 3 {
                1
            } else {
                *rng.pick(&[1, 1, 2])
            },
            profile: profiles::profile_for(sites, nodes_per_site, witness),
            alternate_profile: None,
            stripe_bytes: *rng.pick(&[256, 1_000, 4_096]),
            latency_micros,
            snapshot_interval_entries: rng.range(5, 60),
            retained_log_entries: rng.range(0, 20),
            clients: rng.index(3) + 2,
            keys: rng.index(8) + 3,
            faults,
            fault_time: Duration::from_millis(rng.range(8_000, 16_000)),
            fault_pause_millis: *rng.pick(&[800, 1_500, 3_000]),
            clock_ppm: *rng.pick(&[0, 0, 200, 20_000]),
            clock_offset_millis: 0,
            healing: draw_healing_config(rng, sites),
            operator_scrubs: true,
            gc_interval: Duration::from_millis(rng.range(500, 3_000)),
            // The shortest window does not hide a premature deletion.
            recovery_window: Duration::from_millis(*window_rng.pick(&[1, 2_000, 7_000])),
            follow_up: *rng.pick(&[
                FollowUp::Nothing,
                FollowUp::Nothing,
                FollowUp::Nothing,
                FollowUp::GarbageCollection,
                FollowUp::GarbageCollection,
                FollowUp::Wipe,
                FollowUp::WipeSite,
                FollowUp::DrainAndRemove,
            ]),
            persistent_failure: None,
            excess_failure: rng.chance(60).then(|| {
                *rng.pick(&[
                    ExcessFailure::BitRot,
                    ExcessFailure::ReplaceSites,
                    ExcessFailure::OneMachineTooMany,
                ])
            }),
            tuning: Tuning::draw(rng),
            workload: WorkloadMix::draw(rng),
            packing: PackingScenario::draw(packing_rng),
            health_trial: None,
            healing_trial: None,
            isolation_trial: None,
            object_storage_trial: None,
            bug: None,
            disabled_faults: BTreeSet::new(),
            skipped_faults: BTreeSet::new(),
        };
        // Model a modality, which mostly writes new keys.
        if SimRng::new(splitmix(seed ^ 0x57a6_ed00)).chance(250) {
            scenario.keys *= 5;
        }
        let topology = scenario.topology();
        scenario.profile = profiles::draw_profile(rng, scenario.profile, &topology);
        let rng = &mut SimRng::new(splitmix(seed ^ 0x0e4c_0de5));
        scenario.alternate_profile = profiles::draw_alternate(rng, &scenario.profile, &topology);
        if scenario.alternate_profile.is_some() {
            let has_faults = !scenario.faults.is_empty();
            if has_faults && rng.chance(700) {
                scenario.faults.insert(Fault::ChangeProfile);
            }
            if rng.chance(200) {
                scenario.follow_up = FollowUp::Reencode;
            }
        }
        scenario.clock_offset_millis = *rng.pick(&[0, 0, 30_000, 3_600_000]);
        scenario.persistent_failure = rng.chance(700).then(|| *rng.pick(&PERSISTENT_FAILURES));
        if !scenario.faults.is_empty() && rng.chance(250) {
            scenario.faults.insert(Fault::FailingStateStore);
        }
        if !scenario.faults.is_empty() && rng.chance(300) {
            scenario.faults.insert(Fault::MisdirectedRead);
        }
        // Small volumes are not used with a heavy workload, which would fill them permanently.
        let is_light_workload = scenario.workload.max_pause_micros >= 150_000;
        if scenario.tuning.draw_remaining(rng, is_light_workload) {
            scenario.healing.rebalance_threshold_percent = 1;
        }
        if scenario.excess_failure.is_none() && rng.chance(50) {
            scenario.excess_failure = Some(ExcessFailure::QuorumLoss);
        }
        if rng.chance(400) {
            scenario.latency_micros = sites::draw_latencies(rng, sites);
        }
        debug_assert_eq!(
            scenario.healing.validate(),
            Ok(()),
            "the drawn timing is invalid"
        );
        // To keep runs short, the scrub interval drawn here is below the minimum for a real
        // cluster, so it is set after the validation above.
        let rng = &mut SimRng::new(splitmix(seed ^ 0x5c2b_0b0d));
        if rng.chance(500) {
            scenario.operator_scrubs = false;
            scenario.healing.scrub_interval = Duration::from_millis(rng.range(10_000, 20_000));
        }
        if scenario.follow_up == FollowUp::Nothing && rng.chance(350) {
            scenario.follow_up = FollowUp::BitRot;
        }
        let rng = &mut SimRng::new(splitmix(seed ^ 0x0c10_c4a5));
        if !scenario.faults.is_empty() && rng.chance(300) {
            scenario.faults.insert(Fault::LargeClockError);
        }
        if !scenario.faults.is_empty() {
            let drawn = GRAY_FAULTS
                .into_iter()
                .filter(|_| rng.chance(fault_per_mille));
            scenario.faults.extend(drawn);
            let drawn = PACKING_FAULTS
                .into_iter()
                .filter(|_| packing_rng.chance(400));
            scenario.faults.extend(drawn);
        }
        let has_large_volumes = scenario.tuning.segment_bytes >= 256 << 10
            && scenario.tuning.capacity_bytes >= 64 << 20;
        if has_large_volumes && scenario.packing.has_modality && packing_rng.chance(200) {
            scenario.packing.has_large_instance = true;
            scenario.stripe_bytes = LARGE_STRIPE_BYTES;
            scenario.packing.config.stripe_bytes = LARGE_STRIPE_BYTES;
            scenario.packing.config.max_bytes = 1 << 20;
        }
        scenario
    }
}

/// Returns the numbers of the keys in one study of the simulated modality.
pub fn modality_keys(study: usize) -> Range<usize> {
    let first = FIRST_MODALITY_KEY + study * KEYS_PER_MODALITY_STUDY;
    first..first + KEYS_PER_MODALITY_STUDY
}

/// Returns the object key with number `key`. The shared keys belong to two studies with two series
/// each, and every fifth one is a document. Each range of [`modality_keys`] is one series.
pub fn key_name(key: usize) -> ObjectKey {
    if key >= modality_keys(FIRST_BUCKET_STUDY).start {
        return format!("main/@pacs/{key}").parse().expect("a valid key");
    }
    if key >= FIRST_MODALITY_KEY {
        let study = key / KEYS_PER_MODALITY_STUDY;
        let text = format!("main/1.3.{study}/1.3.{study}.1/1.3.{study}.1.{key}");
        return text.parse().expect("a valid key");
    }
    let study = key % 2 + 1;
    let series = key / 2 % 2 + 1;
    let text = match key % 5 {
        4 => format!("main/1.2.{study}/@/report {key}.pdf"),
        _ => format!(
            "main/1.2.{study}/1.2.{study}.{series}/1.2.{study}.{series}.{}",
            key + 1
        ),
    };
    text.parse().expect("a valid key")
}

/// Returns the study of a key that is not in a bucket.
pub fn study_of(key: &ObjectKey) -> &Uid {
    key.study().expect("the key is in a study")
}

/// Draws timing that is fast enough for an outage to be detected and repaired within seconds.
fn draw_healing_config(rng: &mut SimRng, sites: usize) -> HealingConfig {
    let heartbeat = Duration::from_millis(rng.range(150, 300));
    let suspect_after = heartbeat * u32::try_from(rng.range(3, 6)).unwrap_or(3);
    let urgent_after = suspect_after + Duration::from_millis(rng.range(100, 1_500));
    let down_after = urgent_after + Duration::from_millis(rng.range(500, 3_000));
    let lost_after = down_after + Duration::from_millis(rng.range(2_000, 15_000));
    HealingConfig {
        heartbeat_interval: heartbeat,
        suspect_after,
        urgent_repair_after: urgent_after,
        down_after,
        lost_after,
        up_after: Duration::from_millis(rng.range(100, 800)),
        repair_after: down_after + Duration::from_millis(rng.range(0, 1_500)),
        repair_rate: Size(0),
        maintenance: Vec::new(),
        repair_concurrency: rng.index(8) + 1,
        scrub_interval: Duration::from_secs(60),
        reconcile_interval: Duration::from_millis(rng.range(1_000, 5_000)),
        rebalance_threshold_percent: 5,
        voter_grace_period: suspect_after + Duration::from_millis(rng.range(1_000, 5_000)),
        preferred_leader_site: rng.chance(300).then(|| site_name(rng.index(sites))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_determines_scenario() {
        assert_eq!(
            format!("{:?}", Scenario::draw(9)),
            format!("{:?}", Scenario::draw(9))
        );
    }

    #[test]
    fn seeds_cover_every_scenario_option() {
        for fault in FAULTS {
            assert!(
                (0..100).any(|seed| Scenario::draw(seed).faults.contains(&fault)),
                "{fault:?}"
            );
        }
        let any_seed = |predicate: fn(&Scenario) -> bool| {
            (0..300).any(|seed| predicate(&Scenario::draw(seed)))
        };
        assert!(
            any_seed(|scenario| scenario.witness)
                && any_seed(|scenario| scenario.extra_nodes.contains(&1))
        );
        assert!(any_seed(
            |scenario| scenario.profile.minimum_durability == scenario.profile.durability_target
        ));
        assert!(
            any_seed(|scenario| scenario.follow_up == FollowUp::Reencode)
                && any_seed(|scenario| scenario.follow_up == FollowUp::BitRot)
        );
        assert!(
            any_seed(|scenario| scenario.is_fault_free())
                && any_seed(|scenario| scenario.operator_scrubs)
                && any_seed(|scenario| !scenario.operator_scrubs)
        );
        let profile_pairs = (0..300)
            .map(Scenario::draw)
            .filter_map(|scenario| Some((scenario.profile.clone(), scenario.alternate_profile?)));
        assert!(
            profile_pairs.clone().count() > 50
                && profile_pairs
                    .clone()
                    .all(|(default, alternate)| default.code != alternate.code)
        );
        assert!(
            profile_pairs.clone().any(
                |(default, alternate)| default.durability_target != alternate.durability_target
            )
        );
        for failure in [
            ExcessFailure::BitRot,
            ExcessFailure::ReplaceSites,
            ExcessFailure::OneMachineTooMany,
            ExcessFailure::QuorumLoss,
        ] {
            assert!(
                (0..300).any(|seed| Scenario::draw(seed).excess_failure == Some(failure)),
                "{failure:?}"
            );
        }
        for failure in PERSISTENT_FAILURES {
            assert!(
                (0..100).any(|seed| Scenario::draw(seed).persistent_failure == Some(failure)),
                "{failure:?}"
            );
        }
        for sites in 3..=SITES_MAX {
            assert!((0..100).any(|seed| Scenario::draw(seed).sites == sites));
        }
        for nodes in 1..=4 {
            assert!((0..100).any(|seed| Scenario::draw(seed).nodes_per_site == nodes));
        }
    }
}
