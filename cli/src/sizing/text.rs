//! Formats an estimate for a terminal.

use crate::sizing::{
    chart,
    cloud::{CloudUsage, Transfer},
    estimate::{Estimate, Year},
    scenario::{ColdBuckets, Scenario, Topology},
    units::{
        DAYS_PER_YEAR, MONTHS_PER_YEAR, SECONDS_PER_DAY, cost_text, count_text, days_text,
        memory_text, rate_text, size_text,
    },
};

/// Returns the report, without a final newline.
pub fn report(estimate: &Estimate) -> String {
    let mut sections = vec![
        design(estimate.scenario()),
        format!(
            "Capacity at the end of each year:\n{}",
            capacity_table(estimate)
        ),
        chart::terminal(estimate),
        hardware(estimate),
    ];
    if let Some(Year {
        number,
        cloud: Some(usage),
        ..
    }) = estimate.years().last()
    {
        sections.push(object_storage(estimate));
        sections.push(monthly_costs(estimate));
        sections.push(one_time_transfers(estimate.scenario(), *number, usage));
    }
    sections.join("\n\n")
}

fn design(scenario: &Scenario) -> String {
    let topology = match scenario.topology {
        Topology::ThreeSites => "three sites",
        Topology::TwoSitesAndCloud => "two sites and a cloud",
    };
    let cold_tier = scenario.cold_tier.as_ref().map_or_else(
        || "none".to_owned(),
        |tier| {
            let buckets = match tier.buckets {
                ColdBuckets::One => "one bucket",
                ColdBuckets::Two => "two buckets",
            };
            format!(
                "from age {}, {} in {buckets}, {}% read per year",
                tier.after_years,
                tier.buckets.code(),
                tier.read_percent
            )
        },
    );
    fields(
        "Design:",
        &[
            ("Topology", topology.to_owned()),
            (
                "Storage nodes per site",
                scenario.nodes_per_site.to_string(),
            ),
            (
                "Erasure code",
                format!(
                    "{} for new instances, {} for packs",
                    scenario.default_code,
                    scenario.pack_code()
                ),
            ),
            (
                "Compression ratio",
                scenario.workload.compression_ratio.to_string(),
            ),
            (
                "Repair headroom",
                format!("{:.1}", scenario.repair_headroom()),
            ),
            ("Cold tier", cold_tier),
        ],
    )
}

fn capacity_table(estimate: &Estimate) -> String {
    let rows = estimate.years().iter().map(|year| {
        vec![
            year.number.to_string(),
            count_text(year.studies),
            size_text(year.data_bytes),
            size_text(year.raw_disk_bytes),
            year.cloud
                .as_ref()
                .map_or_else(|| "-".to_owned(), |cloud| size_text(cloud.stored_bytes)),
            size_text(year.metadata_disk_bytes),
            memory_text(year.node_memory_bytes),
        ]
    });
    table(
        &[
            "YEAR",
            "STUDIES",
            "DATA",
            "RAW DISKS",
            "IN BUCKETS",
            "METADATA DISK",
            "NODE MEMORY",
        ],
        rows,
    )
}

fn hardware(estimate: &Estimate) -> String {
    let rebuild_bytes = estimate.peak(|year| year.node_rebuild_bytes);
    let rebuild_days = estimate.peak(|year| year.node_rebuild_seconds) / SECONDS_PER_DAY;
    let recovery_days = estimate.peak(|year| year.recovery_seconds) / SECONDS_PER_DAY;
    let inter_site = estimate.peak(|year| year.inter_site_bits_per_second);
    fields(
        "Hardware (highest value of any year):",
        &[
            (
                "Disks per storage node",
                size_text(estimate.peak(|year| year.raw_disk_bytes_per_node)),
            ),
            (
                "Catalog on every node",
                size_text(estimate.peak(|year| year.catalog_bytes)),
            ),
            (
                "Metadata disk per node",
                size_text(estimate.peak(|year| year.metadata_disk_bytes)),
            ),
            (
                "Memory per storage node",
                format!(
                    "at least {}",
                    memory_text(estimate.peak(|year| year.node_memory_bytes))
                ),
            ),
            (
                "Traffic between sites",
                format!("{} on average, without client reads", rate_text(inter_site)),
            ),
            (
                "Rebuilding one node",
                format!(
                    "{} between sites, {} at 1 Gbit/s",
                    size_text(rebuild_bytes),
                    days_text(rebuild_days)
                ),
            ),
            ("Recovery from a backup", days_text(recovery_days)),
            ("Second cluster", second_cluster(estimate)),
        ],
    )
}

fn second_cluster(estimate: &Estimate) -> String {
    let studies = estimate.cluster_studies_max();
    let size = size_text(studies * estimate.scenario().workload.study_bytes as f64);
    let limit = format!("{} studies ({size})", count_text(studies));
    match estimate.second_cluster_year() {
        Some(year) => format!("start one in year {year}, at {limit}"),
        None => format!("not needed below {limit}"),
    }
}

fn object_storage(estimate: &Estimate) -> String {
    let peak = |quantity: fn(&CloudUsage) -> f64| {
        estimate.peak(|year| year.cloud.as_ref().map_or(0.0, quantity))
    };
    let monthly_traffic = |bytes: f64| {
        let bits_per_second = bytes * 8.0 * MONTHS_PER_YEAR / (DAYS_PER_YEAR * SECONDS_PER_DAY);
        format!(
            "{} per month, {} on average",
            size_text(bytes),
            rate_text(bits_per_second)
        )
    };
    let scrub_budget = estimate.scenario().cloud.scrub_egress_bytes_per_day as f64;
    fields(
        "Object storage (highest value of any year):",
        &[
            (
                "Largest bucket",
                size_text(peak(|usage| usage.largest_bucket_bytes)),
            ),
            (
                "Memory of its node",
                format!(
                    "at least {}",
                    memory_text(peak(|usage| usage.node_memory_bytes))
                ),
            ),
            (
                "Scrubbing it once",
                format!(
                    "{} at {} per day",
                    days_text(peak(|usage| usage.scrub_pass_days)),
                    size_text(scrub_budget)
                ),
            ),
            (
                "Upload",
                monthly_traffic(peak(|usage| usage.monthly_transfer().upload_bytes)),
            ),
            (
                "Egress",
                monthly_traffic(peak(|usage| usage.monthly_transfer().egress_bytes)),
            ),
        ],
    )
}

fn monthly_costs(estimate: &Estimate) -> String {
    let Some(total_cost) = estimate.total_cost() else {
        return "The cloud cost is not shown because no prices were given.".to_owned();
    };
    let rows = estimate.years().iter().filter_map(|year| {
        let cost = estimate.monthly_cost(year)?;
        let parts = [
            cost.storage,
            cost.uploads,
            cost.scrubbing,
            cost.listings,
            cost.cold_reads,
            cost.total(),
        ];
        Some(
            std::iter::once(year.number.to_string())
                .chain(parts.map(cost_text))
                .collect(),
        )
    });
    format!(
        "Cloud cost of an average month, in the currency of the prices:\n{}\nTotal of all years: {}",
        table(
            &[
                "YEAR",
                "STORAGE",
                "PUT AND READ-BACK",
                "SCRUBBING",
                "LISTING",
                "COLD READS",
                "TOTAL"
            ],
            rows
        ),
        cost_text(total_cost)
    )
}

fn one_time_transfers(scenario: &Scenario, year: u32, usage: &CloudUsage) -> String {
    let describe = |transfer: Transfer| {
        let egress = size_text(transfer.egress_bytes);
        match scenario.cloud.prices {
            _ if transfer.egress_bytes <= 0.0 => "no egress".to_owned(),
            Some(prices) => format!(
                "{} for {egress} of egress",
                cost_text(transfer.cost(prices))
            ),
            None => format!("{egress} of egress"),
        }
    };
    let mut site_rebuild = describe(usage.site_rebuild);
    if usage.site_rebuild_days > 0.0 {
        site_rebuild += &format!(", at least {}", days_text(usage.site_rebuild_days));
    }
    let bucket_rebuild = usage.bucket_rebuild.map_or_else(
        || "impossible: it has the only copy of the cold studies".to_owned(),
        describe,
    );
    fields(
        &format!("One-time cloud cost at the end of year {year}:"),
        &[
            ("Rebuilding a lost site", site_rebuild),
            ("Rebuilding a lost bucket", bucket_rebuild),
            ("Leaving the provider", describe(usage.provider_exit)),
        ],
    )
}

fn fields(title: &str, fields: &[(&str, String)]) -> String {
    let mut lines = vec![title.to_owned()];
    for (label, value) in fields {
        lines.push(format!("  {:<26}{value}", format!("{label}:")));
    }
    lines.join("\n")
}

/// Formats a table of numbers, whose columns are aligned to the right.
fn table(headers: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let header_row = headers.iter().map(ToString::to_string).collect();
    let rows: Vec<Vec<String>> = std::iter::once(header_row).chain(rows).collect();
    let widths: Vec<usize> = (0..headers.len())
        .map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0))
        .collect();
    let format_row = |row: &Vec<String>| {
        let cells = row
            .iter()
            .zip(&widths)
            .map(|(cell, &width)| format!("{cell:>width$}"));
        cells.collect::<Vec<_>>().join("  ")
    };
    rows.iter().map(format_row).collect::<Vec<_>>().join("\n")
}
