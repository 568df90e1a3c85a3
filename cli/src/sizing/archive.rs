//! Follows the studies of each year through the cluster, from their arrival to their deletion.
//!
//! The studies of one year are a *cohort*. A cohort has the age 0 at the end of the year in which it
//! arrives. It is cold from the age of the cold tier, and it is deleted at the age of the retention
//! period. The existing archive consists of equal cohorts that precede the first year. All of them
//! are imported during the first year.

use crate::sizing::scenario::{Code, Scenario};

/// The numbers of studies in one year. They are expected values, so they need not be integers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StudyCounts {
    /// The studies that are stored and not cold at the end of the year.
    pub hot: f64,
    /// The studies that are cold at the end of the year.
    pub cold: f64,
    /// The studies that arrived during the year, including imported ones.
    pub arrived: f64,
    /// The studies that moved to the cold tier during the year.
    pub cooled: f64,
}

/// The pack of a study of the mean size.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pack {
    /// The size after compression.
    pub bytes: f64,
    pub stripes: f64,
}

/// A number of shards and their total size.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Shards {
    pub count: f64,
    pub bytes: f64,
}

impl StudyCounts {
    /// Returns the counts of `year`, where the first year is 1. Year 0 has no studies.
    pub fn in_year(scenario: &Scenario, year: u32) -> Self {
        let mut counts = Self::default();
        if year == 0 {
            return counts;
        }
        let workload = &scenario.workload;
        let cold_age = scenario
            .cold_tier
            .as_ref()
            .map_or(u32::MAX, |tier| tier.after_years);
        let existing_studies = workload.existing_bytes as f64 / workload.study_bytes as f64;
        for age in 0..year + workload.existing_years {
            let studies = if age < year {
                new_studies(scenario, year - age)
            } else {
                existing_studies / f64::from(workload.existing_years)
            };
            let has_arrived = age == 0 || year == 1;
            if has_arrived {
                counts.arrived += studies;
            }
            if age == cold_age || (has_arrived && age > cold_age) {
                counts.cooled += studies;
            }
            if age >= workload.retention_years {
                continue;
            }
            if age >= cold_age {
                counts.cold += studies;
            } else {
                counts.hot += studies;
            }
        }
        counts
    }
}

impl Pack {
    pub fn new(scenario: &Scenario) -> Self {
        let bytes = scenario.workload.study_bytes as f64 / scenario.workload.compression_ratio;
        // The manifest has a stripe of its own, whose size is negligible.
        let stripes = (bytes / scenario.stripe_bytes as f64).ceil() + 1.0;
        Self { bytes, stripes }
    }

    /// Returns `per_stripe` shards of each stripe of the packs of `studies` studies.
    pub fn shards(self, studies: f64, code: Code, per_stripe: f64) -> Shards {
        Shards {
            count: studies * self.stripes * per_stripe,
            bytes: studies * self.bytes * per_stripe / f64::from(code.data),
        }
    }
}

impl Shards {
    pub fn scaled(self, factor: f64) -> Self {
        Self {
            count: self.count * factor,
            bytes: self.bytes * factor,
        }
    }
}

impl std::ops::Add for Shards {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            count: self.count + other.count,
            bytes: self.bytes + other.bytes,
        }
    }
}

/// Returns the number of studies that modalities send in `year`, where the first year is 1.
pub(crate) fn new_studies(scenario: &Scenario, year: u32) -> f64 {
    let growth = 1.0 + scenario.workload.growth_percent / 100.0;
    scenario.workload.studies_per_year as f64 * growth.powf(f64::from(year - 1))
}
