//! The `cluster estimate` command, which estimates the hardware and the cloud cost of a planned
//! cluster.

use pacsvault_cli::sizing::{
    Cloud, CloudUsage, Code, ColdBuckets, ColdTier, Estimate, Prices, Scenario, Topology, Transfer,
    Workload, Year, chart, text,
};
use pacsvault_cli_args::{self as args, EstimateTopology};
use pacsvault_model::{
    layout::plan::defaults_for,
    limits::{INGEST_RESERVE_PERCENT, STRIPE_BYTES_MAX, VOLUME_RESERVE_PERCENT},
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use super::plan::build_topology;
use crate::{context::Context, failure::Failure, output::Report};

pub fn run(context: &Context, args: &args::Estimate) -> Result<(), Failure> {
    let estimate = Estimate::new(build_scenario(args)?)
        .map_err(|error| Failure::usage(format!("cannot calculate the estimate: {error}")))?;
    if let Some(path) = &args.plot {
        std::fs::write(path, chart::svg(&estimate))
            .map_err(|error| Failure::file("write", path, &error))?;
    }
    context.out.print(&estimate);
    Ok(())
}

fn build_scenario(args: &args::Estimate) -> Result<Scenario, Failure> {
    let topology = match args.topology {
        EstimateTopology::ThreeSites => Topology::ThreeSites,
        EstimateTopology::TwoSitesAndCloud => Topology::TwoSitesAndCloud,
    };
    let cold_tier = args.cold_after_years.map(|after_years| ColdTier {
        after_years,
        buckets: if args.cold_buckets == 1 {
            ColdBuckets::One
        } else {
            ColdBuckets::Two
        },
        read_percent: args.cold_reads,
    });
    Ok(Scenario {
        workload: Workload {
            studies_per_year: args.studies_per_year,
            study_bytes: args.study_size,
            instances_per_study: args.instances_per_study,
            growth_percent: args.growth,
            compression_ratio: args.compression_ratio,
            existing_bytes: args.existing_size.unwrap_or(0),
            existing_years: args.existing_years,
            retention_years: args.retention_years,
        },
        years: args.plan_years.unwrap_or(args.retention_years),
        topology,
        nodes_per_site: args.nodes_per_site,
        default_code: default_code(topology, args.nodes_per_site)?,
        cold_tier,
        cloud: Cloud {
            scrub_egress_bytes_per_day: args.scrub_budget,
            repair_egress_bytes_per_day: args.repair_budget,
            list_interval: args.list_interval,
            prices: prices(args),
        },
        stripe_bytes: STRIPE_BYTES_MAX,
        volume_reserve_percent: VOLUME_RESERVE_PERCENT + INGEST_RESERVE_PERCENT,
    })
}

/// Returns the erasure code that `pacsvault cluster init` selects for the sites with disks.
fn default_code(topology: Topology, nodes_per_site: u8) -> Result<Code, Failure> {
    let node_counts = vec![nodes_per_site; topology.disk_site_count().into()];
    let profiles = defaults_for(&build_topology(&node_counts, false)?);
    let profile = profiles.first().ok_or_else(|| {
        Failure::new(
            ErrorCode::TargetUnachievable,
            "no built-in profile is available for this topology",
        )
    })?;
    Ok(Code {
        data: profile.code.data_u8(),
        parity: profile.code.parity_u8(),
    })
}

fn prices(args: &args::Estimate) -> Option<Prices> {
    Some(Prices {
        storage_per_gb_month: args.storage_price?,
        egress_per_gb: args.egress_price?,
        per_thousand_puts: args.put_price?,
        per_thousand_gets: args.get_price?,
    })
}

impl Report for Estimate {
    fn json(&self) -> Value {
        let scenario = self.scenario();
        let prices = scenario.cloud.prices;
        let years: Vec<Value> = self
            .years()
            .iter()
            .map(|year| year_json(year, prices))
            .collect();
        json!({
            "default_code": scenario.default_code.to_string(),
            "pack_code": scenario.pack_code().to_string(),
            "cold_code": scenario.cold_tier.as_ref().map(|tier| tier.buckets.code().to_string()),
            "repair_headroom": scenario.repair_headroom(),
            "buckets": scenario.bucket_count(),
            "total_cloud_cost": self.total_cost().map(two_decimals),
            "cluster_studies_max": integer(self.cluster_studies_max()),
            "second_cluster_year": self.second_cluster_year(),
            "years": years,
        })
    }

    fn text(&self) -> String {
        text::report(self)
    }
}

fn year_json(year: &Year, prices: Option<Prices>) -> Value {
    json!({
        "year": year.number,
        "studies": integer(year.studies),
        "cold_studies": integer(year.cold_studies),
        "instances": integer(year.instances),
        "data_bytes": integer(year.data_bytes),
        "disk_stored_bytes": integer(year.disk_stored_bytes),
        "raw_disk_bytes": integer(year.raw_disk_bytes),
        "raw_disk_bytes_per_node": integer(year.raw_disk_bytes_per_node),
        "catalog_bytes": integer(year.catalog_bytes),
        "metadata_disk_bytes": integer(year.metadata_disk_bytes),
        "node_memory_bytes": integer(year.node_memory_bytes),
        "inter_site_bits_per_second": integer(year.inter_site_bits_per_second),
        "node_rebuild_bytes": integer(year.node_rebuild_bytes),
        "node_rebuild_seconds": integer(year.node_rebuild_seconds),
        "recovery_seconds": integer(year.recovery_seconds),
        "cloud": year.cloud.as_ref().map(|usage| cloud_json(usage, prices)),
    })
}

fn cloud_json(usage: &CloudUsage, prices: Option<Prices>) -> Value {
    let transfer_json = |transfer: Transfer| {
        json!({
            "upload_bytes": integer(transfer.upload_bytes),
            "egress_bytes": integer(transfer.egress_bytes),
            "puts": integer(transfer.puts),
            "gets": integer(transfer.gets),
            "cost": prices.map(|prices| two_decimals(transfer.cost(prices))),
        })
    };
    let cost = prices.map(|prices| usage.monthly_cost(prices));
    json!({
        "stored_bytes": integer(usage.stored_bytes),
        "objects": integer(usage.objects),
        "largest_bucket_bytes": integer(usage.largest_bucket_bytes),
        "node_memory_bytes": integer(usage.node_memory_bytes),
        "scrub_pass_days": two_decimals(usage.scrub_pass_days),
        "monthly_cost": cost.map(|cost| two_decimals(cost.total())),
        "monthly_storage_cost": cost.map(|cost| two_decimals(cost.storage)),
        "monthly_uploads": transfer_json(usage.monthly_uploads),
        "monthly_scrubbing": transfer_json(usage.monthly_scrubbing),
        "monthly_listings": transfer_json(usage.monthly_listings),
        "monthly_cold_reads": transfer_json(usage.monthly_cold_reads),
        "site_rebuild": transfer_json(usage.site_rebuild),
        "site_rebuild_days": two_decimals(usage.site_rebuild_days),
        "bucket_rebuild": usage.bucket_rebuild.map(transfer_json),
        "provider_exit": transfer_json(usage.provider_exit),
    })
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the sizes and counts of an estimate are not negative and fit in a u64"
)]
fn integer(value: f64) -> u64 {
    value.round() as u64
}

fn two_decimals(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}
