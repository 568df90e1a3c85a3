//! Calculates the hardware that a scenario needs in each year.

use crate::sizing::{
    archive::{Pack, StudyCounts, new_studies},
    cloud::{CloudUsage, MonthlyCost},
    measured::{
        CATALOG_BYTES_PER_PACKED_INSTANCE, CATALOG_BYTES_PER_RECENT_INSTANCE,
        CATALOG_BYTES_PER_STUDY, INDEX_BYTES_PER_SHARD, NODE_BASE_MEMORY_BYTES, REBUILD, RECOVERY,
        SEARCH_BYTES_PER_STUDY,
    },
    scenario::{ARCHIVE_BYTES_MAX, ARCHIVE_STUDIES_MAX, InvalidScenario, Scenario, Topology},
    units::{DAYS_PER_YEAR, GB, MONTHS_PER_YEAR, SECONDS_PER_DAY},
};

/// An instance is recent until 24 hours after it was packed. The second day allows for a backlog.
const RECENT_DAYS: f64 = 2.0;
/// The factor and the fixed size allow for audit records, the Raft log, compaction and snapshots.
const METADATA_DISK_FACTOR: f64 = 3.0;
const METADATA_DISK_BASE_BYTES: f64 = 10.0 * GB;
/// The link speed that the rebuild time assumes. It is the recommended minimum.
const LINK_BITS_PER_SECOND: f64 = 1e9;
/// The recommended limits of one cluster. More nodes do not raise them, because each node stores the
/// whole catalog.
const CLUSTER_CATALOG_BYTES_MAX: f64 = 150.0 * GB;
const CLUSTER_STUDIES_MAX: f64 = 3.5e6;

/// The requirements of a scenario in each year of its planning period.
#[derive(Debug, Clone, PartialEq)]
pub struct Estimate {
    scenario: Scenario,
    /// Never empty.
    years: Vec<Year>,
}

/// The requirements at the end of one year. Rates are averages over the year.
#[derive(Debug, Clone, PartialEq)]
pub struct Year {
    /// The first year is 1.
    pub number: u32,
    pub studies: f64,
    pub cold_studies: f64,
    pub instances: f64,
    /// The size of the stored studies before compression.
    pub data_bytes: f64,
    /// The size of the shards on disks, including parity.
    pub disk_stored_bytes: f64,
    /// The disk capacity of the cluster, including the repair headroom and the volume reserve.
    pub raw_disk_bytes: f64,
    pub raw_disk_bytes_per_node: f64,
    pub catalog_bytes: f64,
    /// The size of the metadata disk of each node.
    pub metadata_disk_bytes: f64,
    /// The minimum memory of each storage node.
    pub node_memory_bytes: f64,
    /// The traffic between the sites with disks for writing, packing and tiering.
    pub inter_site_bits_per_second: f64,
    /// The traffic between the sites with disks that rebuilds one lost node.
    pub node_rebuild_bytes: f64,
    pub node_rebuild_seconds: f64,
    /// The time to recover all studies from a backup.
    pub recovery_seconds: f64,
    pub cloud: Option<CloudUsage>,
}

impl Estimate {
    /// Calculates the estimate.
    ///
    /// # Errors
    /// Returns an error if an input is out of range, if two inputs contradict each other, or if the
    /// archive becomes implausibly large.
    pub fn new(scenario: Scenario) -> Result<Self, InvalidScenario> {
        scenario.validate()?;
        let years = (1..=scenario.years)
            .map(|number| Year::new(&scenario, number))
            .collect::<Result<_, _>>()?;
        Ok(Self { scenario, years })
    }

    pub fn scenario(&self) -> &Scenario {
        &self.scenario
    }

    pub fn years(&self) -> &[Year] {
        &self.years
    }

    /// Returns the highest value that `quantity` has in any year.
    pub fn peak(&self, quantity: impl Fn(&Year) -> f64) -> f64 {
        self.years.iter().map(quantity).fold(0.0, f64::max)
    }

    /// Returns the number of studies above which a second cluster is recommended.
    pub fn cluster_studies_max(&self) -> f64 {
        let instances = f64::from(self.scenario.workload.instances_per_study);
        let study_bytes = CATALOG_BYTES_PER_STUDY + instances * CATALOG_BYTES_PER_PACKED_INSTANCE;
        CLUSTER_STUDIES_MAX.min(CLUSTER_CATALOG_BYTES_MAX / study_bytes)
    }

    /// Returns the first year that exceeds [`Self::cluster_studies_max`].
    pub fn second_cluster_year(&self) -> Option<u32> {
        let limit = self.cluster_studies_max();
        Some(self.years.iter().find(|year| year.studies > limit)?.number)
    }

    /// Returns the cost of an average month of `year`, if the scenario has buckets and prices.
    pub fn monthly_cost(&self, year: &Year) -> Option<MonthlyCost> {
        Some(
            year.cloud
                .as_ref()?
                .monthly_cost(self.scenario.cloud.prices?),
        )
    }

    /// Returns the cloud cost of the entire planning period, without one-time costs.
    pub fn total_cost(&self) -> Option<f64> {
        self.years
            .iter()
            .map(|year| Some(self.monthly_cost(year)?.total() * MONTHS_PER_YEAR))
            .sum()
    }
}

impl Year {
    fn new(scenario: &Scenario, number: u32) -> Result<Self, InvalidScenario> {
        let workload = &scenario.workload;
        let counts = StudyCounts::in_year(scenario, number);
        let studies = counts.hot + counts.cold;
        let instances = studies * f64::from(workload.instances_per_study);
        let data_bytes = studies * workload.study_bytes as f64;
        if data_bytes > ARCHIVE_BYTES_MAX || studies > ARCHIVE_STUDIES_MAX {
            return Err(InvalidScenario::TooLarge { year: number });
        }

        let node_count =
            f64::from(scenario.topology.disk_site_count()) * f64::from(scenario.nodes_per_site);
        let headroom = scenario.repair_headroom();
        let on_disks =
            Pack::new(scenario).shards(counts.hot, scenario.pack_code(), disk_shards(scenario));
        let usable_share = 1.0 - scenario.volume_reserve_percent as f64 / 100.0;
        let raw_disk_bytes = on_disks.bytes * headroom / usable_share;
        let index_bytes = on_disks.count / node_count * INDEX_BYTES_PER_SHARD * headroom;

        let recent_studies = new_studies(scenario, number) * RECENT_DAYS / DAYS_PER_YEAR;
        let recent_instances = recent_studies * f64::from(workload.instances_per_study);
        let catalog_bytes = studies * CATALOG_BYTES_PER_STUDY
            + (instances - recent_instances) * CATALOG_BYTES_PER_PACKED_INSTANCE
            + recent_instances * CATALOG_BYTES_PER_RECENT_INSTANCE;
        let search_bytes = studies * SEARCH_BYTES_PER_STUDY;

        let node_bytes = on_disks.bytes / node_count;
        let node_studies = counts.hot * (disk_shards(scenario) / node_count).min(1.0);
        let node_rebuild_bytes = node_bytes * remote_rebuild_sources(scenario);
        let link_seconds = node_rebuild_bytes * 8.0 / LINK_BITS_PER_SECOND;

        Ok(Self {
            number,
            studies,
            cold_studies: counts.cold,
            instances,
            data_bytes,
            disk_stored_bytes: on_disks.bytes,
            raw_disk_bytes,
            raw_disk_bytes_per_node: raw_disk_bytes / node_count,
            catalog_bytes,
            metadata_disk_bytes: METADATA_DISK_FACTOR * (catalog_bytes + search_bytes)
                + METADATA_DISK_BASE_BYTES,
            node_memory_bytes: NODE_BASE_MEMORY_BYTES + index_bytes,
            inter_site_bits_per_second: inter_site_bytes(scenario, counts) * 8.0
                / (DAYS_PER_YEAR * SECONDS_PER_DAY),
            node_rebuild_bytes,
            node_rebuild_seconds: REBUILD.seconds(node_studies, node_bytes).max(link_seconds),
            recovery_seconds: RECOVERY.seconds(studies, data_bytes),
            cloud: CloudUsage::new(scenario, StudyCounts::in_year(scenario, number - 1), counts),
        })
    }
}

/// Returns how many shards of each stripe of a pack are on disks before the pack is cold.
fn disk_shards(scenario: &Scenario) -> f64 {
    scenario.pack_code().total() - scenario.topology.bucket_shards()
}

/// Returns the traffic between the sites with disks in one year.
///
/// A study is written, read for packing, written as a pack, and read to verify the pack. It is read
/// once more when it becomes cold. It is compressed in all of these transfers.
fn inter_site_bytes(scenario: &Scenario, counts: StudyCounts) -> f64 {
    let site_count = f64::from(scenario.topology.disk_site_count());
    // A write sends the shards of the other sites, and a read fetches those that its site lacks.
    let write = |overhead: f64| overhead * (site_count - 1.0) / site_count;
    let read = |overhead: f64| (1.0 - overhead / site_count).max(0.0);
    let unpacked = scenario.default_code.total() / f64::from(scenario.default_code.data);
    let packed = disk_shards(scenario) / f64::from(scenario.pack_code().data);
    let pack_bytes = Pack::new(scenario).bytes;
    let per_arrival = write(unpacked) + read(unpacked) + write(packed) + read(packed);
    pack_bytes * (counts.arrived * per_arrival + counts.cooled * read(packed))
}

/// Returns how many of the `k` shards that rebuild a lost shard come from another site with disks.
fn remote_rebuild_sources(scenario: &Scenario) -> f64 {
    let sources = f64::from(scenario.pack_code().data);
    match scenario.topology {
        Topology::ThreeSites if scenario.nodes_per_site == 1 => sources,
        // One source is on another node of the same site, or in the bucket.
        Topology::ThreeSites | Topology::TwoSitesAndCloud => sources - 1.0,
    }
}
