//! The JSON output of the CLI and the console.
//!
//! Scripts depend on this format, so fields can be added but must never be renamed.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommittedVersion, StripeRecord},
    health::{
        QuarantinedStripe, RedundancyMargin, StripeTotals, TotalsByMargin,
        report::{Health, ScrubStatus, WhatIf},
    },
    ids::NodeId,
    layout::{Layout, Profile},
    receipt::Receipt,
};
use serde_json::{Value, json};

use crate::{
    buckets,
    cluster::{NodeView, StatusSnapshot},
    text::{cause_name, describe_redundancy, failures, node_state, time_text, volume_state},
};

/// Returns the output of `pacsvault status`.
pub fn status(snapshot: &StatusSnapshot) -> Value {
    let view = &snapshot.view;
    let layout = view.layout.as_deref().ok();
    let nodes: Vec<Value> = view
        .nodes
        .iter()
        .map(|node_view| node(node_view, layout))
        .collect();
    json!({
        "cluster": view.cluster.to_string(), "leader": view.leader.as_ref().map(|name| name.as_str()), "nodes": nodes,
        "layout_version": layout.map(|layout| layout.version.0), "cluster_version": layout.map(|layout| layout.cluster_version),
        "profiles": layout.map(|layout| layout.profiles.values().map(|entry| profile(entry, layout)).collect::<Vec<_>>()),
        "warnings": view.warnings().map(|(source, warning)| json!({
            "node": source, "code": warning.code, "message": warning.message, "action": warning.action,
        })).collect::<Vec<_>>(),
        "health": snapshot.health.as_ref().ok().map(|report| health(report, layout)),
        "health_report": crate::health::json(&snapshot.health_report),
        "data_protection": snapshot.protection.as_ref().map(crate::protection::json),
        "packing": snapshot.packing.as_ref().map(crate::packing::json),
        "health_error": snapshot.health.as_ref().err().map(|error| json!({"code": error.code, "message": error.message})),
    })
}

fn node(node: &NodeView, layout: Option<&Layout>) -> Value {
    let (state, reason) = node.state();
    let status = node.status.as_ref().ok();
    let member = node.id.and_then(|id| layout?.nodes.get(&id));
    let volumes = status.iter().flat_map(|status| &status.volumes).map(|volume| {
        json!({
            "id": volume.volume.to_string(), "state": volume_state(volume.state), "reason": volume.reason, "path": volume.path,
            "used_bytes": volume.used_bytes, "free_bytes": volume.free_bytes, "capacity_bytes": volume.capacity_bytes,
            "shards": volume.shards, "scrub": scrub(&volume.scrub),
            "draining": layout.map(|layout| layout.is_draining(volume.volume)),
        })
    });
    json!({
        "name": node.name.as_ref().map(|name| name.as_str()), "site": node.site.as_ref().map(|site| site.as_str()),
        "id": node.id.map(|id| id.0), "address": node.address, "state": state, "reason": reason,
        "layout_state": node.state.map(node_state), "draining": member.map(|member| member.draining),
        "role": node.role.as_str(), "applied_index": status.map(|status| status.applied.0),
        "last_log_index": status.map(|status| status.last_log.0), "term": status.map(|status| status.term.0),
        "version": status.map(|status| status.binary_version.as_str()),
        "max_cluster_version": member.map(|member| member.version), "volumes": volumes.collect::<Vec<_>>(),
    })
}

pub fn profile(profile: &Profile, layout: &Layout) -> Value {
    json!({
        "name": profile.name.as_str(), "version": profile.version, "code": profile.code.to_string(),
        "durability_target": profile.durability_target.to_string(), "minimum_durability": profile.minimum_durability.to_string(),
        "default": profile.name == layout.default_profile,
        "media": profile.media.name(), "pack_profile": profile.pack_profile.as_ref().map(|name| name.as_str()),
    })
}

pub fn health(health: &Health, layout: Option<&Layout>) -> Value {
    let pending = health.pending.iter().map(|(cause, total)| {
        let mut value = stripe_totals(*total);
        value["cause"] = json!(cause_name(*cause));
        value
    });
    let name =
        |node: NodeId| layout.map_or_else(|| node.to_string(), |layout| layout.name_of(node));
    let nodes = health.nodes.iter().map(|node| {
        json!({
            "id": node.node, "name": name(NodeId(node.node)), "heartbeat_age_ms": node.heartbeat_age_millis,
        })
    });
    let volumes = health.volumes.iter().map(|volume| {
        let entry = layout.and_then(|layout| layout.volumes.get(&volume.volume));
        json!({
            "id": volume.volume.to_string(), "node": entry.map(|entry| name(entry.node)),
            "state": entry.map(|entry| volume_state(entry.state)), "draining": layout.map(|layout| layout.is_draining(volume.volume)),
            "catalog_bytes": volume.catalog_bytes, "used_bytes": volume.used_bytes, "free_bytes": volume.free_bytes,
            "capacity_bytes": entry.map(|entry| entry.capacity_bytes), "scrub": scrub(&volume.scrub),
        })
    });
    json!({
        "leader": name(health.leader), "layout_version": health.layout.0, "cluster_version": health.cluster_version,
        "redundancy": redundancy_totals(&health.by_margin), "below_target": stripe_totals(health.below_target),
        "lowest_redundancy": health.lowest_margin.map(|margin| with_redundancy(json!({}), margin)),
        "sites_down": health.sites_down.iter().map(|site| site.as_str()).collect::<Vec<_>>(),
        "pending": pending.collect::<Vec<_>>(), "in_progress": health.in_progress,
        "rate_bytes_per_s": health.rate_bytes_per_s, "completed_stripes": health.done_stripes,
        "completed_bytes": health.done_bytes,
        "wan_bytes": health.wan_bytes, "eta_s": health.eta_s, "wait_reasons": health.blocked_reasons,
        "quarantined": health.quarantined.iter().map(quarantined).collect::<Vec<_>>(), "quarantined_total": health.quarantined_total,
        "nodes": nodes.collect::<Vec<_>>(), "volumes": volumes.collect::<Vec<_>>(),
        "disruption_lease": health.lease.map(|lease| json!({"node": name(lease.node), "expires": time_text(lease.until.0)})),
    })
}

pub fn stripe_totals(totals: StripeTotals) -> Value {
    json!({"stripes": totals.stripes, "content_bytes": totals.content_bytes, "shard_bytes": totals.shard_bytes})
}

/// Returns the stripe totals for each redundancy margin, lowest margin first.
pub fn redundancy_totals(by_margin: &TotalsByMargin) -> Value {
    by_margin
        .0
        .iter()
        .map(|(margin, total)| with_redundancy(stripe_totals(*total), *margin))
        .collect()
}

/// Adds the fields that describe a redundancy margin to the JSON object `value`.
fn with_redundancy(mut value: Value, margin: RedundancyMargin) -> Value {
    value["failures_tolerated"] = match margin {
        RedundancyMargin::Unreadable => Value::Null,
        RedundancyMargin::Tolerates(count) => json!(count),
    };
    value["readable"] = json!(margin != RedundancyMargin::Unreadable);
    value["description"] = json!(describe_redundancy(margin));
    value
}

pub fn scrub(status: &ScrubStatus) -> Value {
    json!({
        "age_histogram": status.histogram, "oldest": status.oldest.map(|oldest| time_text(oldest.0)), "corrupt": status.corrupt,
        "verified": status.verified, "manual_scrub_running": status.manual,
    })
}

pub fn quarantined(stripe: &QuarantinedStripe) -> Value {
    json!({
        "write_id": stripe.write_id.to_string(), "stripe": stripe.stripe.0, "reason": stripe.reason,
        "since": time_text(stripe.since.0), "layout_version": stripe.layout.0,
        "scope": stripe.scope.as_ref().map(ToString::to_string),
    })
}

/// Returns the predicted effect of a failure scenario.
pub fn what_if(prediction: &WhatIf, layout: &Layout) -> Value {
    let writes = prediction.writes.iter().map(|writes| {
        json!({
            "profile": writes.profile.as_str(), "survives": failures(&writes.durability), "meets_target": writes.meets_target,
            "rejected": writes.durability.is_empty(), "reason": writes.reason,
        })
    });
    let names = |nodes: &[NodeId]| -> Vec<String> {
        nodes.iter().map(|node| layout.name_of(*node)).collect()
    };
    json!({
        "loss": {
            "sites": prediction.scenario.sites.iter().map(|site| site.as_str()).collect::<Vec<_>>(),
            "nodes": names(&prediction.scenario.nodes),
            "volumes": prediction.scenario.volumes.iter().map(ToString::to_string).collect::<Vec<_>>(),
        },
        "nodes_lost": names(&prediction.nodes_lost), "all_readable": prediction.all_readable, "quorum": prediction.quorum,
        "voters_remaining": prediction.voters.0, "voters": prediction.voters.1, "redundancy": redundancy_totals(&prediction.by_margin),
        "meets_target": stripe_totals(prediction.meets_target), "below_target": stripe_totals(prediction.below_target),
        "writes": writes.collect::<Vec<_>>(), "rebuild": stripe_totals(prediction.rebuild),
        "urgent_bytes": prediction.urgent_bytes, "wan_bytes": prediction.wan_bytes, "rebuild_duration_s": prediction.repair_s,
        "rate_bytes_per_s": prediction.rate_bytes_per_s, "shortfall_bytes": prediction.shortfall_bytes,
        "single_providers": prediction.single_providers.iter().map(|site| site.as_str()).collect::<Vec<_>>(),
    })
}

/// Returns the key, size and durability of one object version. DICOM attributes are omitted.
pub fn object_version(version: &CommittedVersion) -> Value {
    let commit = &version.commit;
    let mut value = json!({
        "key": version.key().to_string(), "version": version.version.0, "size_bytes": commit.size_bytes,
        "digest": version.digest().map(|digest| digest.to_string()), "media_type": commit.media_type, "degraded": version.degraded,
        "survives": failures(&version.durability), "time": time_text(version.time.0),
    });
    if commit.key.object_name().is_some() {
        value["delete_marker"] = json!(buckets::is_delete_marker(version));
        value["retention"] = json!(version.settings.retention.as_ref().map(buckets::retention));
        value["legal_hold"] = json!(version.settings.legal_hold());
    }
    value
}

/// Returns the locations of a stripe's shards according to the catalog.
pub fn stripe(stripe: &StripeRecord, layout: &Layout) -> Value {
    let shards = stripe.placement.iter().zip(0_u32..).map(|(volume, shard)| {
        let node = layout.node_of(*volume);
        json!({
            "shard": shard, "persisted": stripe.persisted & (1 << shard) != 0, "volume": volume.to_string(),
            "node": node.map(|node| node.name.as_str()), "site": node.map(|node| node.site.as_str()),
        })
    });
    let shards: Vec<Value> = shards.collect();
    json!({"stripe_bytes": stripe.stripe_bytes, "shard_root": stripe.shard_root.to_string(), "shards": shards})
}

/// Counts the persisted shards of a version in each site, across all stripes.
pub fn shards_per_site(version: &CommittedVersion, layout: &Layout) -> BTreeMap<String, u64> {
    let mut sites = BTreeMap::new();
    for stripe in &version.commit.stripes {
        for (volume, _) in stripe
            .placement
            .iter()
            .zip(0_u32..)
            .filter(|(_, shard)| stripe.persisted & (1 << shard) != 0)
        {
            let site = layout
                .node_of(*volume)
                .map_or_else(|| "unknown".to_owned(), |node| node.site.to_string());
            *sites.entry(site).or_insert(0) += 1;
        }
    }
    sites
}

/// Returns the content of a receipt, without its signature.
pub fn receipt(receipt: &Receipt) -> Value {
    let stripes: Vec<Value> = receipt
        .stripes
        .iter()
        .map(|stripe| {
            let shards: Vec<Value> = stripe
                .shards
                .iter()
                .map(|(shard, site, volume)| json!({"shard": shard, "site": site.as_str(), "volume": volume.to_string()}))
                .collect();
            json!({"shard_root": stripe.shard_root.to_string(), "shards": shards})
        })
        .collect();
    json!({
        "cluster": receipt.cluster.to_string(), "key": receipt.key.to_string(), "version": receipt.version.0,
        "write_id": receipt.write_id.to_string(), "size_bytes": receipt.size_bytes, "digest": receipt.digest.to_string(),
        "profile": receipt.profile.as_str(), "profile_version": receipt.profile_version, "code": receipt.code.to_string(),
        "durability_target": receipt.durability_target.to_string(), "survives": failures(&receipt.durability), "degraded": receipt.degraded,
        "stripes": stripes, "layout_version": receipt.layout.0, "term": receipt.term.0, "index": receipt.index.0,
        "time": time_text(receipt.time.0), "coordinator": receipt.coordinator,
        "single_provider": receipt.single_provider.as_ref().map(|site| site.as_str()),
    })
}
