//! The use of object storage in one year, and its cost.
//!
//! Each shard is one object. Storing it takes one PUT, and one GET that reads it back to verify it.
//! Clients cause egress only when they read cold studies, because other reads use the disks.

use crate::sizing::{
    archive::{Pack, Shards, StudyCounts},
    measured::NODE_BASE_MEMORY_BYTES,
    scenario::{ColdBuckets, Prices, Scenario},
    units::{DAYS_PER_YEAR, GB, MONTHS_PER_YEAR, SECONDS_PER_DAY},
};

/// The memory that an object store node needs for each shard in its index.
const INDEX_BYTES_PER_SHARD: f64 = 100.0;
/// The number of objects that one request of the S3 API can list.
const OBJECTS_PER_LIST_REQUEST: f64 = 1_000.0;
/// An allowance for the XML that describes one object in a listing: its key, size, time and ETag.
const LISTING_BYTES_PER_OBJECT: f64 = 300.0;

/// The use of all provider buckets in one year.
#[derive(Debug, Clone, PartialEq)]
pub struct CloudUsage {
    /// The size of all objects at the end of the year.
    pub stored_bytes: f64,
    /// The mean of the stored size at the start and at the end of the year.
    pub mean_stored_bytes: f64,
    pub objects: f64,
    /// The size of the objects in the fullest bucket at the end of the year.
    pub largest_bucket_bytes: f64,
    /// The minimum memory of the node that serves the fullest bucket.
    pub node_memory_bytes: f64,
    /// The uploads of an average month, with their read-back.
    pub monthly_uploads: Transfer,
    /// The scrubbing of an average month, if it uses its entire budget.
    pub monthly_scrubbing: Transfer,
    /// The listings of an average month. Providers charge a LIST request like a PUT request.
    pub monthly_listings: Transfer,
    pub monthly_cold_reads: Transfer,
    /// The time that scrubbing needs to read the fullest bucket once.
    pub scrub_pass_days: f64,
    /// Rebuilding the shards of a lost site with disks at the end of the year.
    pub site_rebuild: Transfer,
    /// The shortest time in which the repair budget allows `site_rebuild`.
    pub site_rebuild_days: f64,
    /// Rebuilding the fullest bucket in a new bucket. `None` if it has the only copy of cold studies.
    pub bucket_rebuild: Option<Transfer>,
    /// Downloading everything that is needed to stop using object storage.
    pub provider_exit: Transfer,
}

/// The traffic and the requests of an operation.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Transfer {
    pub upload_bytes: f64,
    pub egress_bytes: f64,
    pub puts: f64,
    pub gets: f64,
}

/// The cost of an average month. Each part other than `storage` includes egress and requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct MonthlyCost {
    pub storage: f64,
    pub uploads: f64,
    pub scrubbing: f64,
    pub listings: f64,
    pub cold_reads: f64,
}

/// Converts numbers of studies to the shards that they have in buckets.
struct BucketShards<'a> {
    scenario: &'a Scenario,
    pack: Pack,
}

impl CloudUsage {
    /// Returns the usage in a year that begins with the studies `start` and ends with the studies
    /// `end`, or `None` if the scenario has no buckets.
    pub(crate) fn new(scenario: &Scenario, start: StudyCounts, end: StudyCounts) -> Option<Self> {
        if scenario.bucket_count() == 0 {
            return None;
        }
        let bucket_count = f64::from(scenario.bucket_count());
        let shards = BucketShards {
            scenario,
            pack: Pack::new(scenario),
        };
        let tier = scenario.cold_tier.as_ref();

        let hot = shards.of_hot(end.hot);
        let stored = hot + shards.of_cold(end.cold);
        let mean_stored =
            (shards.of_hot(start.hot) + shards.of_cold(start.cold) + stored).scaled(0.5);
        // In the worst case, one bucket receives the shards of all studies that are not cold.
        let largest_bucket = hot + shards.of_cold(end.cold).scaled(1.0 / bucket_count);

        let uploaded = shards.of_hot(end.arrived) + shards.of_cold(end.cooled);
        let scrub_budget = scenario.cloud.scrub_egress_bytes_per_day as f64;
        let scrubbed = if mean_stored.bytes > 0.0 {
            mean_stored.scaled(scrub_budget * DAYS_PER_YEAR * bucket_count / mean_stored.bytes)
        } else {
            Shards::default()
        };
        let listings_per_year =
            DAYS_PER_YEAR * SECONDS_PER_DAY / scenario.cloud.list_interval.as_secs_f64();
        let listed = mean_stored.scaled(listings_per_year);
        let read_share = tier.map_or(0.0, |tier| tier.read_percent / 100.0);
        let read = shards.to_read_cold((start.cold + end.cold) / 2.0 * read_share);
        let monthly = |yearly: Shards| yearly.scaled(1.0 / MONTHS_PER_YEAR);

        let all_cold_data = shards.to_read_cold(end.cold);
        let has_only_copy =
            end.cold > 0.0 && tier.is_some_and(|tier| tier.buckets == ColdBuckets::One);
        let bucket_rebuild = Transfer::download(all_cold_data) + Transfer::upload(largest_bucket);
        Some(Self {
            stored_bytes: stored.bytes,
            mean_stored_bytes: mean_stored.bytes,
            objects: stored.count,
            largest_bucket_bytes: largest_bucket.bytes,
            node_memory_bytes: NODE_BASE_MEMORY_BYTES
                + largest_bucket.count * INDEX_BYTES_PER_SHARD,
            monthly_uploads: Transfer::upload(monthly(uploaded)),
            monthly_scrubbing: Transfer::download(monthly(scrubbed)),
            monthly_listings: Transfer::list(monthly(listed)),
            monthly_cold_reads: Transfer::download(monthly(read)),
            scrub_pass_days: largest_bucket.bytes / scrub_budget,
            // Rebuilding a shard of a `2+1` stripe reads both other shards. One is in the bucket.
            site_rebuild: Transfer::download(hot),
            site_rebuild_days: hot.bytes / scenario.cloud.repair_egress_bytes_per_day as f64,
            bucket_rebuild: (!has_only_copy).then_some(bucket_rebuild),
            provider_exit: Transfer::download(hot + all_cold_data),
        })
    }

    /// Returns all traffic and requests of an average month.
    pub fn monthly_transfer(&self) -> Transfer {
        self.monthly_uploads
            + self.monthly_scrubbing
            + self.monthly_listings
            + self.monthly_cold_reads
    }

    pub fn monthly_cost(&self, prices: Prices) -> MonthlyCost {
        MonthlyCost {
            storage: self.mean_stored_bytes / GB * prices.storage_per_gb_month,
            uploads: self.monthly_uploads.cost(prices),
            scrubbing: self.monthly_scrubbing.cost(prices),
            listings: self.monthly_listings.cost(prices),
            cold_reads: self.monthly_cold_reads.cost(prices),
        }
    }
}

impl Transfer {
    pub fn cost(self, prices: Prices) -> f64 {
        self.egress_bytes / GB * prices.egress_per_gb
            + self.puts / 1_000.0 * prices.per_thousand_puts
            + self.gets / 1_000.0 * prices.per_thousand_gets
    }

    /// Returns the transfer that stores `shards` and reads them back.
    fn upload(shards: Shards) -> Self {
        Self {
            upload_bytes: shards.bytes,
            puts: shards.count,
            ..Self::download(shards)
        }
    }

    fn list(shards: Shards) -> Self {
        Self {
            egress_bytes: shards.count * LISTING_BYTES_PER_OBJECT,
            puts: shards.count / OBJECTS_PER_LIST_REQUEST,
            ..Self::default()
        }
    }

    fn download(shards: Shards) -> Self {
        Self {
            egress_bytes: shards.bytes,
            gets: shards.count,
            ..Self::default()
        }
    }
}

impl std::ops::Add for Transfer {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            upload_bytes: self.upload_bytes + other.upload_bytes,
            egress_bytes: self.egress_bytes + other.egress_bytes,
            puts: self.puts + other.puts,
            gets: self.gets + other.gets,
        }
    }
}

impl MonthlyCost {
    pub fn total(self) -> f64 {
        self.storage + self.uploads + self.scrubbing + self.listings + self.cold_reads
    }
}

impl BucketShards<'_> {
    fn of_hot(&self, studies: f64) -> Shards {
        let per_stripe = self.scenario.topology.bucket_shards();
        self.pack
            .shards(studies, self.scenario.pack_code(), per_stripe)
    }

    fn of_cold(&self, studies: f64) -> Shards {
        self.scenario
            .cold_tier
            .as_ref()
            .map_or_else(Shards::default, |tier| {
                let code = tier.buckets.code();
                self.pack.shards(studies, code, code.total())
            })
    }

    /// Returns the shards that are needed to read cold studies, which are `k` of each stripe.
    fn to_read_cold(&self, studies: f64) -> Shards {
        self.scenario
            .cold_tier
            .as_ref()
            .map_or_else(Shards::default, |tier| {
                let code = tier.buckets.code();
                self.pack.shards(studies, code, code.data.into())
            })
    }
}
