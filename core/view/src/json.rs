//! Everything that is told as JSON. Fields are added, never renamed: scripts read them.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{CommittedVersion, StripeRecord},
    health::{
        ByTier, Quarantined, Sums, Tier,
        report::{Health, ScrubAge, WhatIf},
    },
    ids::NodeId,
    layout::{Layout, Profile},
    receipt::Receipt,
};
use serde_json::{Value, json};

use crate::{
    buckets,
    cluster::{Look, NodeView},
    text::{cause_word, failures, node_state, tier_means, time_text, volume_state},
};

/// What `status` shows.
pub fn status(look: &Look) -> Value {
    let view = &look.view;
    let layout = view.layout.as_deref().ok();
    let nodes: Vec<Value> = view.nodes.iter().map(|it| node(it, layout)).collect();
    json!({
        "cluster": view.cluster.to_string(), "leader": view.leader.as_ref().map(|name| name.as_str()), "nodes": nodes,
        "layout_version": layout.map(|layout| layout.version.0), "cluster_version": layout.map(|layout| layout.format),
        "profiles": layout.map(|layout| layout.profiles.values().map(|it| profile(it, layout)).collect::<Vec<_>>()),
        "warnings": view.warnings().map(|(who, it)| json!({
            "node": who, "code": it.code, "message": it.message, "action": it.action,
        })).collect::<Vec<_>>(),
        "health": look.health.as_ref().ok().map(|it| health(it, layout)),
        "data_protection": look.way_back.as_ref().map(crate::way_back::json),
        "health_error": look.health.as_ref().err().map(|fault| json!({"code": fault.code, "message": fault.message})),
    })
}

fn node(node: &NodeView, layout: Option<&Layout>) -> Value {
    let (state, reason) = node.state();
    let status = node.answer.as_ref().ok();
    let member = node.id.and_then(|id| layout?.nodes.get(&id));
    let volumes = status.iter().flat_map(|status| &status.volumes).map(|it| {
        json!({
            "id": it.volume.to_string(), "state": volume_state(it.state), "reason": it.reason,
            "used_bytes": it.used_bytes, "free_bytes": it.free_bytes, "capacity_bytes": it.capacity_bytes,
            "shards": it.shards, "scrub": scrub(&it.scrub),
            "draining": layout.map(|layout| layout.draining(it.volume)),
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

/// One profile as JSON.
pub fn profile(profile: &Profile, layout: &Layout) -> Value {
    json!({
        "name": profile.name.as_str(), "version": profile.version, "code": profile.code.to_string(),
        "durability_target": profile.durability_target.to_string(), "minimum_durability": profile.minimum_durability.to_string(),
        "default": profile.name == layout.default_profile,
    })
}

/// The health of the cluster.
pub fn health(health: &Health, layout: Option<&Layout>) -> Value {
    let waiting = health.waiting.iter().map(|(cause, total)| {
        let mut value = sums(*total);
        value["cause"] = json!(cause_word(*cause));
        value
    });
    let name = |node: NodeId| layout.map_or_else(|| node.to_string(), |layout| layout.name_of(node));
    let nodes = health.nodes.iter().map(|node| {
        json!({
            "id": node.node, "name": name(NodeId(node.node)), "heartbeat_age_ms": node.heartbeat_age_millis,
            "repair_rate_limit_bytes_per_s": node.repair_limit_bytes_per_s,
        })
    });
    let volumes = health.volumes.iter().map(|volume| {
        let known = layout.and_then(|layout| layout.volumes.get(&volume.volume));
        json!({
            "id": volume.volume.to_string(), "node": known.map(|known| name(known.node)),
            "state": known.map(|known| volume_state(known.state)), "draining": layout.map(|it| it.draining(volume.volume)),
            "catalog_bytes": volume.catalog_bytes, "used_bytes": volume.used_bytes, "free_bytes": volume.free_bytes,
            "capacity_bytes": known.map(|known| known.capacity_bytes), "scrub": scrub(&volume.scrub),
        })
    });
    json!({
        "leader": name(health.leader), "layout_version": health.layout.0, "cluster_version": health.format,
        "redundancy": tiers(&health.by_tier), "below_target": sums(health.below_contract),
        "lowest_redundancy": health.worst.map(|worst| with_redundancy(json!({}), worst)),
        "sites_down": health.sites_away.iter().map(|site| site.as_str()).collect::<Vec<_>>(),
        "pending": waiting.collect::<Vec<_>>(), "in_progress": health.in_progress,
        "rate_bytes_per_s": health.rate_bytes_per_s, "completed_stripes": health.done_stripes,
        "completed_bytes": health.done_bytes,
        "wan_bytes": health.wan_bytes, "eta_s": health.eta_s, "wait_reasons": health.held_back,
        "quarantined": health.quarantined.iter().map(quarantined).collect::<Vec<_>>(), "quarantined_total": health.quarantined_total,
        "nodes": nodes.collect::<Vec<_>>(), "volumes": volumes.collect::<Vec<_>>(),
        "disruption_lease": health.lease.map(|lease| json!({"node": name(lease.node), "expires": time_text(lease.until.0)})),
    })
}

/// Sums as JSON.
pub fn sums(sums: Sums) -> Value {
    json!({"stripes": sums.stripes, "content_bytes": sums.content_bytes, "shard_bytes": sums.shard_bytes})
}

/// Content by tier as JSON, closest to loss first.
pub fn tiers(by_tier: &ByTier) -> Value {
    by_tier.0.iter().map(|(tier, total)| with_redundancy(sums(*total), *tier)).collect()
}

/// Adds the fields that describe a redundancy level to the JSON object `value`.
fn with_redundancy(mut value: Value, tier: Tier) -> Value {
    value["failures_tolerated"] = match tier {
        Tier::Unreadable => Value::Null,
        Tier::Distance(survived) => json!(survived),
    };
    value["readable"] = json!(tier != Tier::Unreadable);
    value["description"] = json!(tier_means(tier));
    value
}

/// Age of verification as JSON.
pub fn scrub(age: &ScrubAge) -> Value {
    json!({
        "age_histogram": age.histogram, "oldest": age.oldest.map(|oldest| time_text(oldest.0)), "corrupt": age.damaged,
        "verified": age.verified, "manual_scrub_running": age.hurried,
    })
}

/// What was quarantined, as JSON.
pub fn quarantined(it: &Quarantined) -> Value {
    json!({
        "write_id": it.instance.to_string(), "stripe": it.stripe.0, "reason": it.reason,
        "since": time_text(it.since.0), "layout_version": it.layout.0,
    })
}

/// What would be if something were lost.
pub fn what_if(answer: &WhatIf, layout: &Layout) -> Value {
    let writes = answer.writes.iter().map(|writes| {
        json!({
            "profile": writes.profile.as_str(), "survives": failures(&writes.survives), "meets_target": writes.full,
            "rejected": writes.survives.is_empty(), "reason": writes.why,
        })
    });
    let names = |nodes: &[NodeId]| -> Vec<String> { nodes.iter().map(|node| layout.name_of(*node)).collect() };
    json!({
        "loss": {
            "sites": answer.loss.sites.iter().map(|site| site.as_str()).collect::<Vec<_>>(),
            "nodes": names(&answer.loss.nodes),
            "volumes": answer.loss.volumes.iter().map(ToString::to_string).collect::<Vec<_>>(),
        },
        "nodes_lost": names(&answer.nodes_lost), "all_readable": answer.all_readable, "quorum": answer.quorum,
        "voters_remaining": answer.voters.0, "voters": answer.voters.1, "redundancy": tiers(&answer.by_tier),
        "meets_target": sums(answer.within_contract), "below_target": sums(answer.below_contract),
        "writes": writes.collect::<Vec<_>>(), "rebuild": sums(answer.rebuild_bytes),
        "urgent_bytes": answer.urgent_bytes, "wan_bytes": answer.wan_bytes, "rebuild_duration_s": answer.repair_s,
        "rate_bytes_per_s": answer.rate_bytes_per_s,
    })
}

/// One version of an object: key and promise, no attributes.
pub fn instance(sealed: &CommittedVersion) -> Value {
    let seal = &sealed.commit;
    let mut value = json!({
        "key": sealed.key().to_string(), "version": sealed.version.0, "size_bytes": seal.size_bytes,
        "digest": sealed.digest().map(|digest| digest.to_string()), "media_type": seal.media_type, "degraded": sealed.degraded,
        "survives": failures(&sealed.durability), "time": time_text(sealed.time.0),
    });
    if seal.key.object().is_some() {
        value["delete_marker"] = json!(buckets::is_marker(sealed));
        value["retention"] = json!(sealed.settings.retention.as_ref().map(buckets::retention));
        value["legal_hold"] = json!(sealed.settings.legal_hold());
    }
    value
}

/// Where the shards of a stripe are, by the catalog.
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

/// Shards of all stripes per site, as persisted.
pub fn sites_of(sealed: &CommittedVersion, layout: &Layout) -> BTreeMap<String, u64> {
    let mut sites = BTreeMap::new();
    for stripe in &sealed.commit.stripes {
        for (volume, _) in
            stripe.placement.iter().zip(0_u32..).filter(|(_, shard)| stripe.persisted & (1 << shard) != 0)
        {
            let site = layout.node_of(*volume).map_or_else(|| "unknown".to_owned(), |node| node.site.to_string());
            *sites.entry(site).or_insert(0) += 1;
        }
    }
    sites
}

/// What a receipt promises.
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
    })
}
