//! Arguments of `pacsvault cluster estimate`. `cli/src/sizing` checks their ranges.

use std::{path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};

use crate::values::{parse_duration, parse_size};

#[derive(Debug, Args)]
pub struct Estimate {
    /// Number of new studies in the first year
    #[arg(long, value_name = "COUNT")]
    pub studies_per_year: u64,
    /// Mean size of a study before compression, such as 190MB
    #[arg(long, value_name = "SIZE", value_parser = parse_decimal_size)]
    pub study_size: u64,
    /// Mean number of instances in a study
    #[arg(long, value_name = "COUNT")]
    pub instances_per_study: u32,
    /// Age in years at which studies are deleted
    #[arg(long, value_name = "YEARS")]
    pub retention_years: u32,
    /// Number of years to estimate [default: the retention period]
    #[arg(long, value_name = "YEARS")]
    pub plan_years: Option<u32>,
    /// Yearly increase in the number of new studies, in percent
    #[arg(long, value_name = "PERCENT", default_value = "0")]
    pub growth: f64,
    /// Size before compression divided by size after compression. Use 1 for images that are
    /// already compressed
    #[arg(long, value_name = "RATIO", default_value = "2")]
    pub compression_ratio: f64,
    /// Size before compression of an existing archive that is imported in the first year
    #[arg(long, value_name = "SIZE", value_parser = parse_decimal_size)]
    pub existing_size: Option<u64>,
    /// Number of past years over which the existing archive is evenly distributed
    #[arg(
        long,
        value_name = "YEARS",
        default_value = "1",
        requires = "existing_size"
    )]
    pub existing_years: u32,
    /// Sites that store the studies that are not cold
    #[arg(
        long,
        value_name = "TOPOLOGY",
        value_enum,
        default_value = "three-sites"
    )]
    pub topology: EstimateTopology,
    /// Number of storage nodes in each site that has disks
    #[arg(long, value_name = "COUNT", default_value = "2", value_parser = clap::value_parser!(u8).range(1..=32))]
    pub nodes_per_site: u8,
    /// Age in years at which studies move entirely to object storage [default: never]
    #[arg(long, value_name = "YEARS")]
    pub cold_after_years: Option<u32>,
    /// Number of provider buckets for cold studies, 1 or 2
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "2",
        value_parser = clap::value_parser!(u8).range(1..=2),
        requires = "cold_after_years"
    )]
    pub cold_buckets: u8,
    /// Percentage of the cold studies that clients read in a year
    #[arg(
        long,
        value_name = "PERCENT",
        default_value = "5",
        requires = "cold_after_years"
    )]
    pub cold_reads: f64,
    /// Daily egress budget of each provider bucket for scrubbing
    #[arg(long, value_name = "SIZE", default_value = "3GB", value_parser = parse_decimal_size)]
    pub scrub_budget: u64,
    /// Daily egress budget of each provider bucket for repair
    #[arg(long, value_name = "SIZE", default_value = "1TB", value_parser = parse_decimal_size)]
    pub repair_budget: u64,
    /// Time between two listings of a provider bucket, at least 10m
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_duration)]
    pub list_interval: Duration,
    /// Price of storing 1 GB for a month. Give all four prices or none
    #[arg(long, value_name = "PRICE", requires_all = ["egress_price", "put_price", "get_price"])]
    pub storage_price: Option<f64>,
    /// Price of downloading 1 GB
    #[arg(long, value_name = "PRICE", requires = "storage_price")]
    pub egress_price: Option<f64>,
    /// Price of 1,000 PUT or LIST requests
    #[arg(long, value_name = "PRICE", requires = "storage_price")]
    pub put_price: Option<f64>,
    /// Price of 1,000 GET requests
    #[arg(long, value_name = "PRICE", requires = "storage_price")]
    pub get_price: Option<f64>,
    /// Also write the capacity chart to this file as an SVG image
    #[arg(long, value_name = "FILE")]
    pub plot: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EstimateTopology {
    /// Three sites with disks
    ThreeSites,
    /// Two sites with disks, and a provider bucket as the third site
    TwoSitesAndCloud,
}

/// Parses a size with a decimal unit, in which disks and cloud services are sold, or with a binary
/// unit. A unit is required, because a bare `190` is much more likely a mistake than 190 bytes.
fn parse_decimal_size(text: &str) -> Result<u64, String> {
    let lowercase = text.trim().to_ascii_lowercase();
    let size = if lowercase.ends_with("ib") {
        parse_size(text).ok()
    } else {
        [("kb", 3), ("mb", 6), ("gb", 9), ("tb", 12), ("pb", 15)]
            .into_iter()
            .find_map(|(unit, exponent)| {
                let number: u64 = lowercase.strip_suffix(unit)?.trim_end().parse().ok()?;
                number.checked_mul(10_u64.pow(exponent))
            })
    };
    size.ok_or_else(|| {
        "expected a whole number with a unit, such as 190MB, 40TB or 512GiB, and at most 18000PB"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_sizes_need_a_decimal_or_binary_unit() {
        assert_eq!(parse_decimal_size("190MB"), Ok(190_000_000));
        assert_eq!(parse_decimal_size("2 tb"), Ok(2_000_000_000_000));
        assert_eq!(parse_decimal_size("3MiB"), Ok(3 << 20));
        for text in ["", "190", "MB", "-1GB", "1.5TB", "NaNGB", "20000PB"] {
            assert!(parse_decimal_size(text).is_err(), "{text}");
        }
    }
}
