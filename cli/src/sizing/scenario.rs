//! The inputs of an estimate, and their validation.

use std::{fmt, ops::RangeInclusive, time::Duration};

/// The longest retention period and the longest planning period.
const YEARS_MAX: f64 = 150.0;
/// The largest archive that can be estimated (1 EB). Its raw capacity still fits in a `u64`.
pub(crate) const ARCHIVE_BYTES_MAX: f64 = 1e18;
/// The largest number of studies that can be estimated. Their catalog still fits in a `u64`.
pub(crate) const ARCHIVE_STUDIES_MAX: f64 = 1e10;
/// The highest price. It is large enough for any currency and keeps every cost finite.
const PRICE_MAX: f64 = 1e9;

/// A planned cluster and its workload.
#[derive(Debug, Clone, PartialEq)]
pub struct Scenario {
    pub workload: Workload,
    /// The length of the planning period.
    pub years: u32,
    pub topology: Topology,
    /// The number of storage nodes in each site that has disks.
    pub nodes_per_site: u8,
    /// The erasure code of the default profile, with which new instances are written.
    pub default_code: Code,
    pub cold_tier: Option<ColdTier>,
    pub cloud: Cloud,
    /// The maximum size of a stripe.
    pub stripe_bytes: u64,
    /// The share of each volume that client writes must leave free.
    pub volume_reserve_percent: u64,
}

/// The studies that the cluster receives, and how long it keeps them.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// The number of new studies in the first year.
    pub studies_per_year: u64,
    /// The mean size of a study before compression.
    pub study_bytes: u64,
    pub instances_per_study: u32,
    /// The yearly increase in the number of new studies.
    pub growth_percent: f64,
    pub compression_ratio: f64,
    /// The size before compression of the archive that is imported in the first year.
    pub existing_bytes: u64,
    /// The number of past years over which the existing archive is evenly distributed.
    pub existing_years: u32,
    pub retention_years: u32,
}

/// The sites that store the studies that are not cold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    /// Three sites with disks. Packs use the default code.
    ThreeSites,
    /// Two sites with disks. Each stripe of a pack has one shard in each site and one in a bucket.
    TwoSitesAndCloud,
}

/// An erasure code with `data` data shards and `parity` parity shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Code {
    pub data: u8,
    pub parity: u8,
}

/// A policy that moves old studies entirely to object storage.
#[derive(Debug, Clone, PartialEq)]
pub struct ColdTier {
    pub after_years: u32,
    pub buckets: ColdBuckets,
    /// The share of the cold studies that clients read in a year.
    pub read_percent: f64,
}

/// The provider buckets of the cold tier. With [`Topology::TwoSitesAndCloud`], the bucket of that
/// topology is one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ColdBuckets {
    /// One bucket stores all three shards of a `2+1` code.
    One,
    /// Each of two buckets stores one shard of a `1+1` code.
    Two,
}

/// The settings of each object store node, and the prices of its provider.
#[derive(Debug, Clone, PartialEq)]
pub struct Cloud {
    pub scrub_egress_bytes_per_day: u64,
    pub repair_egress_bytes_per_day: u64,
    /// The time between two listings of a bucket.
    pub list_interval: Duration,
    pub prices: Option<Prices>,
}

/// The prices of a provider, in any one currency. A GB is 10⁹ bytes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Prices {
    pub storage_per_gb_month: f64,
    pub egress_per_gb: f64,
    pub per_thousand_puts: f64,
    pub per_thousand_gets: f64,
}

/// The reason why a scenario cannot be estimated.
#[derive(Debug, Clone, PartialEq)]
pub enum InvalidScenario {
    OutOfRange {
        input: &'static str,
        value: f64,
        range: RangeInclusive<f64>,
    },
    /// Studies would be deleted before they become cold.
    ColdAfterRetention {
        after_years: u32,
        retention_years: u32,
    },
    /// A part of the existing archive would already have been deleted.
    ExistingBeyondRetention {
        existing_years: u32,
        retention_years: u32,
    },
    TooLarge {
        year: u32,
    },
}

impl Scenario {
    /// Returns the number of provider buckets.
    pub fn bucket_count(&self) -> u8 {
        match (&self.cold_tier, self.topology) {
            (Some(tier), _) => tier.buckets.count(),
            (None, Topology::TwoSitesAndCloud) => 1,
            (None, Topology::ThreeSites) => 0,
        }
    }

    /// Returns the erasure code of the packs that are not cold.
    pub fn pack_code(&self) -> Code {
        match self.topology {
            Topology::ThreeSites => self.default_code,
            Topology::TwoSitesAndCloud => Code { data: 2, parity: 1 },
        }
    }

    /// Returns the factor by which the disks must exceed their contents, so that repair can rebuild
    /// the shards of a lost node in its site, and those of a lost site in the other sites.
    pub fn repair_headroom(&self) -> f64 {
        let after_losing_one_of = |count: u8| match count {
            0 | 1 => 1.0,
            _ => f64::from(count) / f64::from(count - 1),
        };
        let node_loss: f64 = after_losing_one_of(self.nodes_per_site);
        node_loss.max(after_losing_one_of(self.topology.disk_site_count()))
    }

    pub(crate) fn validate(&self) -> Result<(), InvalidScenario> {
        self.workload.validate()?;
        check(
            "the planning period in years",
            self.years.into(),
            1.0..=YEARS_MAX,
        )?;
        check(
            "the number of nodes per site",
            self.nodes_per_site.into(),
            1.0..=32.0,
        )?;
        check(
            "the number of data shards",
            self.default_code.data.into(),
            1.0..=32.0,
        )?;
        check(
            "the stripe size in bytes",
            self.stripe_bytes as f64,
            1e3..=1e9,
        )?;
        check(
            "the volume reserve in percent",
            self.volume_reserve_percent as f64,
            0.0..=50.0,
        )?;
        if let Some(tier) = &self.cold_tier {
            tier.validate(self.workload.retention_years)?;
        }
        self.cloud.validate()
    }
}

impl Workload {
    fn validate(&self) -> Result<(), InvalidScenario> {
        check(
            "the number of studies per year",
            self.studies_per_year as f64,
            1.0..=1e9,
        )?;
        check(
            "the study size in bytes",
            self.study_bytes as f64,
            1e3..=1e12,
        )?;
        check(
            "the number of instances per study",
            self.instances_per_study.into(),
            1.0..=1e6,
        )?;
        check(
            "the yearly growth in percent",
            self.growth_percent,
            0.0..=100.0,
        )?;
        check("the compression ratio", self.compression_ratio, 1.0..=100.0)?;
        check(
            "the size of the existing archive in bytes",
            self.existing_bytes as f64,
            0.0..=ARCHIVE_BYTES_MAX,
        )?;
        check(
            "the retention period in years",
            self.retention_years.into(),
            1.0..=YEARS_MAX,
        )?;
        check(
            "the age of the existing archive in years",
            self.existing_years.into(),
            1.0..=YEARS_MAX,
        )?;
        if self.existing_years > self.retention_years {
            return Err(InvalidScenario::ExistingBeyondRetention {
                existing_years: self.existing_years,
                retention_years: self.retention_years,
            });
        }
        Ok(())
    }
}

impl Topology {
    /// Returns the number of sites that have disks.
    pub fn disk_site_count(self) -> u8 {
        match self {
            Self::ThreeSites => 3,
            Self::TwoSitesAndCloud => 2,
        }
    }

    /// Returns how many shards of each stripe of a pack are in a bucket before the pack is cold.
    pub(crate) fn bucket_shards(self) -> f64 {
        match self {
            Self::ThreeSites => 0.0,
            Self::TwoSitesAndCloud => 1.0,
        }
    }
}

impl Code {
    pub(crate) fn total(self) -> f64 {
        f64::from(self.data) + f64::from(self.parity)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl ColdTier {
    fn validate(&self, retention_years: u32) -> Result<(), InvalidScenario> {
        check(
            "the age of cold studies in years",
            self.after_years.into(),
            1.0..=YEARS_MAX,
        )?;
        check(
            "the percentage of cold studies read per year",
            self.read_percent,
            0.0..=1_000.0,
        )?;
        if self.after_years >= retention_years {
            return Err(InvalidScenario::ColdAfterRetention {
                after_years: self.after_years,
                retention_years,
            });
        }
        Ok(())
    }
}

impl ColdBuckets {
    pub fn count(self) -> u8 {
        match self {
            Self::One => 1,
            Self::Two => 2,
        }
    }

    /// Returns the erasure code of cold packs.
    pub fn code(self) -> Code {
        match self {
            Self::One => Code { data: 2, parity: 1 },
            Self::Two => Code { data: 1, parity: 1 },
        }
    }
}

impl Cloud {
    fn validate(&self) -> Result<(), InvalidScenario> {
        check(
            "the daily scrub budget in bytes",
            self.scrub_egress_bytes_per_day as f64,
            1.0..=1e15,
        )?;
        check(
            "the daily repair budget in bytes",
            self.repair_egress_bytes_per_day as f64,
            1.0..=1e15,
        )?;
        check(
            "the listing interval in seconds",
            self.list_interval.as_secs_f64(),
            600.0..=1e9,
        )?;
        let Some(prices) = self.prices else {
            return Ok(());
        };
        check(
            "the storage price",
            prices.storage_per_gb_month,
            0.0..=PRICE_MAX,
        )?;
        check("the egress price", prices.egress_per_gb, 0.0..=PRICE_MAX)?;
        check(
            "the price of PUT requests",
            prices.per_thousand_puts,
            0.0..=PRICE_MAX,
        )?;
        check(
            "the price of GET requests",
            prices.per_thousand_gets,
            0.0..=PRICE_MAX,
        )
    }
}

impl fmt::Display for InvalidScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfRange {
                input,
                value,
                range,
            } => write!(
                f,
                "{input} must be a number from {} to {}, but it is {value}",
                range.start(),
                range.end()
            ),
            Self::ColdAfterRetention {
                after_years,
                retention_years,
            } => write!(
                f,
                "studies would be deleted at the age of {retention_years} and never become cold at \
                 the age of {after_years}; move them to the cold tier earlier"
            ),
            Self::ExistingBeyondRetention {
                existing_years,
                retention_years,
            } => write!(
                f,
                "the existing archive covers {existing_years} years, but the retention period is \
                 only {retention_years}; omit the studies that have expired"
            ),
            Self::TooLarge { year } => write!(
                f,
                "the archive would exceed 1 EB or 10^10 studies in year {year}; check the study \
                 volume and the growth, or plan for fewer years"
            ),
        }
    }
}

impl std::error::Error for InvalidScenario {}

/// Checks that `value` is within `range`, which no NaN is. Negative zero is rejected because it
/// would be printed as a negative cost.
fn check(
    input: &'static str,
    value: f64,
    range: RangeInclusive<f64>,
) -> Result<(), InvalidScenario> {
    if range.contains(&value) && value.is_sign_positive() {
        Ok(())
    } else {
        Err(InvalidScenario::OutOfRange {
            input,
            value,
            range,
        })
    }
}
