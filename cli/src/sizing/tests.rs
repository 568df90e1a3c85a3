//! Compares estimates with cases that were calculated by hand.

use std::time::Duration;

use crate::sizing::{
    Cloud, Code, ColdBuckets, ColdTier, Estimate, InvalidScenario, Prices, Scenario, Topology,
    Workload, Year, chart, measured, text, units::GIB,
};

/// The prices are powers of ten so that each term of a cost is easy to recognize.
const PRICES: Prices = Prices {
    storage_per_gb_month: 0.01,
    egress_per_gb: 0.1,
    per_thousand_puts: 1.0,
    per_thousand_gets: 0.1,
};

/// Each year adds 12,000 packs of 100 MB, or 1.2 TB. A pack has six stripes and a manifest.
fn three_sites() -> Scenario {
    Scenario {
        workload: Workload {
            studies_per_year: 12_000,
            study_bytes: 200_000_000,
            instances_per_study: 365,
            growth_percent: 0.0,
            compression_ratio: 2.0,
            existing_bytes: 0,
            existing_years: 1,
            retention_years: 3,
        },
        years: 4,
        topology: Topology::ThreeSites,
        nodes_per_site: 2,
        default_code: Code { data: 4, parity: 2 },
        cold_tier: None,
        cloud: Cloud {
            scrub_egress_bytes_per_day: 1_200_000_000,
            repair_egress_bytes_per_day: 100_000_000_000,
            // There are 100 listings per month.
            list_interval: Duration::from_secs(26_280),
            prices: Some(PRICES),
        },
        stripe_bytes: 16 << 20,
        volume_reserve_percent: 10,
    }
}

fn two_sites_and_cloud() -> Scenario {
    Scenario {
        topology: Topology::TwoSitesAndCloud,
        default_code: Code { data: 2, parity: 2 },
        ..three_sites()
    }
}

fn with_cold_tier(scenario: Scenario, buckets: ColdBuckets) -> Scenario {
    Scenario {
        cold_tier: Some(ColdTier {
            after_years: 1,
            buckets,
            read_percent: 10.0,
        }),
        ..scenario
    }
}

fn estimate(scenario: Scenario) -> Estimate {
    Estimate::new(scenario).expect("the scenario is valid")
}

fn third_year(scenario: Scenario) -> Year {
    estimate(scenario).years()[2].clone()
}

#[track_caller]
fn assert_close(actual: f64, expected: f64) {
    assert!(
        (actual - expected).abs() <= expected * 1e-9,
        "{actual} is not {expected}"
    );
}

#[test]
fn studies_expire_after_the_retention_period() {
    let mut scenario = three_sites();
    scenario.workload.growth_percent = 50.0;
    // The years add 12,000, 18,000, 27,000 and 40,500 studies.
    let expected = [12_000.0, 30_000.0, 57_000.0, 85_500.0];
    for (year, studies) in estimate(scenario).years().iter().zip(expected) {
        assert_close(year.studies, studies);
    }
}

#[test]
fn existing_archive_expires_by_age() {
    let mut scenario = three_sites();
    scenario.workload.existing_bytes = 400_000_000_000;
    scenario.workload.existing_years = 2;
    // Of the 2,000 existing studies, 1,000 expire in the second year and 1,000 in the third.
    let expected = [14_000.0, 25_000.0, 36_000.0, 36_000.0];
    for (year, studies) in estimate(scenario).years().iter().zip(expected) {
        assert_close(year.studies, studies);
    }
}

#[test]
fn old_imported_studies_are_uploaded_in_the_first_year() {
    let mut scenario = with_cold_tier(three_sites(), ColdBuckets::Two);
    scenario.workload.existing_bytes = 2_400_000_000_000;
    scenario.workload.existing_years = 2;
    let usage = estimate(scenario).years()[0]
        .cloud
        .clone()
        .expect("buckets");
    assert_close(usage.monthly_uploads.upload_bytes, 2.0 * 1.2e12 / 12.0);
}

#[test]
fn three_sites_follow_the_sizing_formulas() {
    let year = third_year(three_sites());
    assert_close(year.raw_disk_bytes, 3.6e12 * 1.5 * 2.0 / 0.9);
    assert_close(year.raw_disk_bytes_per_node, 2e12);
    // Of 13,140,000 instances, the 24,000 of the last two days are recent.
    assert_close(
        year.catalog_bytes,
        36_000.0 * measured::CATALOG_BYTES_PER_STUDY + 13_116_000.0 * 100.0 + 24_000.0 * 800.0,
    );
    assert_close(
        year.metadata_disk_bytes,
        3.0 * (year.catalog_bytes + 36_000.0 * measured::SEARCH_BYTES_PER_STUDY) + 1e10,
    );
    // Each node has 36,000 × 7 × 6 / 6 shards.
    assert_close(
        year.node_memory_bytes,
        2.0 * GIB + 0.252 * 63.0 * 1_048_576.0 * 2.0,
    );
    // 1.2 TB of compressed instances and 1.2 TB of packs are each written (1.0) and read (0.5).
    assert_close(year.inter_site_bits_per_second, 3.6e12 * 8.0 / 31_536_000.0);
    assert_close(year.node_rebuild_bytes, 0.9e12 * 3.0);
    // The links need six hours for these 2.7 TB.
    let processing_seconds = measured::REBUILD.seconds(36_000.0, 0.9e12);
    assert_close(year.node_rebuild_seconds, processing_seconds.max(21_600.0));
    assert_close(
        year.recovery_seconds,
        measured::RECOVERY.seconds(36_000.0, 7.2e12),
    );
    assert_eq!(year.cloud, None);
}

#[test]
fn second_cluster_starts_at_the_first_limit() {
    for (studies_per_year, instances_per_study, expected) in [
        (1_000_000, 2, None),
        (1_500_000, 2, Some(3)),
        (1_000_000, 1_000, Some(2)),
    ] {
        let mut scenario = three_sites();
        scenario.workload.studies_per_year = studies_per_year;
        scenario.workload.instances_per_study = instances_per_study;
        assert_eq!(estimate(scenario).second_cluster_year(), expected);
    }
}

#[test]
fn repair_headroom_covers_the_larger_loss() {
    for (nodes_per_site, expected) in [(1, 1.5), (2, 2.0), (4, 1.5)] {
        assert_close(
            Scenario {
                nodes_per_site,
                ..three_sites()
            }
            .repair_headroom(),
            expected,
        );
    }
}

#[test]
fn cloud_site_stores_one_of_three_shards() {
    let year = third_year(two_sites_and_cloud());
    assert_close(year.raw_disk_bytes, 3.6e12 * 2.0 / 0.9);
    let usage = year.cloud.expect("a bucket");
    assert_close(usage.stored_bytes, 1.8e12);
    assert_close(usage.node_memory_bytes, 2.0 * GIB + 252_000.0 * 100.0);
    assert_close(usage.scrub_pass_days, 1_500.0);
}

#[test]
fn monthly_cost_of_a_cloud_site() {
    let cost = third_year(two_sites_and_cloud())
        .cloud
        .expect("a bucket")
        .monthly_cost(PRICES);
    // The bucket grows from 1,200 GB to 1,800 GB.
    assert_close(cost.storage, 15.0);
    // 7,000 shards of together 50 GB are uploaded and read back.
    assert_close(cost.uploads, 5.0 + 7.0 + 0.7);
    // The budget is 36.5 GB per month, at 140 shards per GB.
    assert_close(cost.scrubbing, 3.65 + 0.511);
    // 100 listings of a mean of 210,000 objects take 21,000 requests and return 6.3 GB.
    assert_close(cost.listings, 21.0 + 0.63);
    assert_close(cost.cold_reads, 0.0);
}

#[test]
fn total_cost_adds_all_months() {
    // Storage costs 3, 9, 15 and 18 per month in the four years. Listing is proportional to it.
    let expected = 12.0 * (45.0 + 3.0 * 21.63 + 4.0 * (12.7 + 4.161));
    assert_close(
        estimate(two_sites_and_cloud())
            .total_cost()
            .expect("prices"),
        expected,
    );
}

#[test]
fn site_rebuild_downloads_the_shards_in_the_bucket() {
    let usage = third_year(two_sites_and_cloud()).cloud.expect("a bucket");
    assert_close(usage.site_rebuild.cost(PRICES), 180.0 + 25.2);
    assert_close(usage.site_rebuild_days, 18.0);
}

#[test]
fn cold_tier_with_two_buckets_stores_two_copies() {
    let year = third_year(with_cold_tier(three_sites(), ColdBuckets::Two));
    assert_close(year.disk_stored_bytes, 1.2e12 * 1.5);
    let usage = year.cloud.expect("buckets");
    assert_close(usage.stored_bytes, 4.8e12);
    assert_close(usage.largest_bucket_bytes, 2.4e12);
    let cost = usage.monthly_cost(PRICES);
    assert_close(cost.uploads, 20.0 + 14.0 + 1.4);
    // Each bucket has its own budget. There are 70 shards per GB.
    assert_close(cost.scrubbing, 7.3 + 0.511);
    // 10% of a mean of 18,000 cold studies are 150 per month, with 15 GB in 1,050 shards.
    assert_close(cost.cold_reads, 1.5 + 0.105);
    assert_close(usage.site_rebuild.cost(PRICES), 0.0);
    // 2,400 GB in 168,000 shards are downloaded, uploaded and read back.
    let bucket_rebuild = usage.bucket_rebuild.expect("a second copy");
    assert_close(bucket_rebuild.cost(PRICES), 480.0 + 168.0 + 33.6);
}

#[test]
fn only_bucket_of_a_cold_tier_cannot_be_rebuilt() {
    let usage = third_year(with_cold_tier(three_sites(), ColdBuckets::One))
        .cloud
        .expect("a bucket");
    assert_close(usage.stored_bytes, 2.4e12 * 1.5);
    assert_eq!(usage.bucket_rebuild, None);
}

#[test]
fn provider_exit_does_not_download_cold_parity() {
    let scenario = with_cold_tier(two_sites_and_cloud(), ColdBuckets::One);
    let usage = third_year(scenario).cloud.expect("a bucket");
    // 600 GB in 84,000 shards are not cold, and cold studies have 2,400 GB in 336,000 data shards.
    assert_close(usage.provider_exit.cost(PRICES), 300.0 + 42.0);
}

#[test]
fn empty_buckets_cost_nothing() {
    let estimate = estimate(with_cold_tier(three_sites(), ColdBuckets::Two));
    let cost = estimate.monthly_cost(&estimate.years()[0]).expect("prices");
    assert_close(cost.total(), 0.0);
}

#[test]
fn cost_is_omitted_without_prices() {
    let mut scenario = two_sites_and_cloud();
    scenario.cloud.prices = None;
    let estimate = estimate(scenario);
    assert_eq!(estimate.total_cost(), None);
    assert!(text::report(&estimate).contains("no prices were given"));
}

#[test]
fn invalid_numbers_are_rejected() {
    let setters: [fn(&mut Scenario, f64); 3] = [
        |scenario, value| scenario.workload.growth_percent = value,
        |scenario, value| scenario.workload.compression_ratio = value,
        |scenario, value| {
            scenario.cloud.prices = Some(Prices {
                egress_per_gb: value,
                ..PRICES
            })
        },
    ];
    for set in setters {
        for value in [f64::NAN, f64::INFINITY, f64::MAX, -1.0, -0.0] {
            let mut scenario = three_sites();
            set(&mut scenario, value);
            let result = Estimate::new(scenario);
            assert!(
                matches!(result, Err(InvalidScenario::OutOfRange { .. })),
                "{value}"
            );
        }
    }
}

#[test]
fn ages_beyond_the_retention_period_are_rejected() {
    let mut scenario = with_cold_tier(three_sites(), ColdBuckets::Two);
    scenario.workload.retention_years = 1;
    assert!(matches!(
        Estimate::new(scenario.clone()),
        Err(InvalidScenario::ColdAfterRetention { .. })
    ));
    scenario.workload.existing_years = 2;
    assert!(matches!(
        Estimate::new(scenario),
        Err(InvalidScenario::ExistingBeyondRetention { .. })
    ));
}

#[test]
fn unbounded_growth_is_rejected() {
    let mut scenario = three_sites();
    scenario.years = 150;
    scenario.workload.growth_percent = 100.0;
    // The last three years of year n have 2.4 TB × 7 × 2^(n − 3), which exceeds 1 EB from n = 19.
    assert_eq!(
        Estimate::new(scenario),
        Err(InvalidScenario::TooLarge { year: 19 })
    );
}

#[test]
fn terminal_bars_are_proportional() {
    // Of the 9.8 TB of the third year, 3.6 TB are on disks, 4.4 TB are free and 1.8 TB are objects.
    let chart = chart::terminal(&estimate(two_sites_and_cloud()));
    let bar = "#".repeat(22) + &"-".repeat(27) + &"o".repeat(11);
    assert_eq!(
        chart.lines().nth(3),
        Some(format!("   3 |{bar} 9.8 TB").as_str())
    );
}

#[test]
fn svg_bars_are_proportional() {
    // The axis ends at 10 TB and is 288 high, so 1.8 TB are 51.84 high.
    let svg = chart::svg(&estimate(two_sites_and_cloud()));
    assert!(
        svg.contains(">10 TB</text>") && !svg.contains(">12 TB</text>"),
        "{svg}"
    );
    let bar = r##"height="51.8" fill="#e69f00"><title>Stored in buckets in year 3: 1.8 TB"##;
    assert!(svg.contains(bar), "{svg}");
}
