//! Formats the capacity report: the size of the stored data and the space that remains.

use pacsvault_model::wire::v1;
use serde_json::{Value, json};

/// Returns the capacity report as JSON.
pub fn json(report: &v1::CapacityReport) -> Value {
    let profiles = report.profiles.iter().map(|profile| {
        json!({
            "profile": profile.profile,
            "code": profile.code,
            "in_use": profile.in_use,
            "achievable": profile.achievable,
            "usable_bytes": profile.usable_bytes,
            "total_bytes": profile.total_bytes,
            "limiting_site": profile.achievable.then_some(&profile.limiting_site),
            "days_until_full": profile.days_until_full,
            "tolerates_node_outage": profile.tolerates_node_outage,
        })
    });
    let sites = report.sites.iter().map(|site| {
        json!({
            "site": site.site,
            "used_bytes": site.used_bytes,
            "available_bytes": site.available_bytes,
        })
    });
    let usage = report.usage.unwrap_or_default();
    json!({
        "studies": usage.studies,
        "logical_bytes": usage.logical_bytes,
        "compressed_bytes": usage.compressed_bytes,
        "stored_bytes": usage.stored_bytes,
        "reclaimable_bytes": usage.reclaimable_bytes,
        "retained_bytes": usage.retained_bytes,
        "history_bytes": usage.history_bytes,
        "packs": usage.packs,
        "packed_instances": usage.packed_instances,
        "packed_logical_bytes": usage.packed_logical_bytes,
        "compression_ratio": compression_ratio(&usage),
        "stored_per_logical_byte": stored_per_logical_byte(&usage),
        "profiles": Vec::from_iter(profiles),
        "sites": Vec::from_iter(sites),
        "growth_bytes_per_day": report.growth_bytes_per_day,
        "estimated_volumes": report.estimated_volumes,
    })
}

/// Returns the size of all data before compression divided by its size after compression, or `None`
/// if no data is stored.
pub fn compression_ratio(usage: &v1::SpaceUsage) -> Option<f64> {
    ratio(usage.logical_bytes, usage.compressed_bytes)
}

/// Returns the stored size, including parity, divided by the logical size, or `None` if no data is
/// stored.
pub fn stored_per_logical_byte(usage: &v1::SpaceUsage) -> Option<f64> {
    ratio(usage.stored_bytes, usage.logical_bytes)
}

fn ratio(dividend: u64, divisor: u64) -> Option<f64> {
    (dividend > 0 && divisor > 0).then(|| dividend as f64 / divisor as f64)
}
