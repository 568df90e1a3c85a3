//! Text that describes the redundancy of stored data and the progress of repair.

use pacsvault_model::{
    health::{ByTier, Sums, Tier, report::Health},
    layout::{Layout, NodeState},
};
use pacsvault_view::text::{ago, cause_word, labeled, node_state, tier_means, volume_state};

use crate::output::{counted, size_text, span_text, table, time_text};

/// Upper ends of the columns of [`pacsvault_model::health::report::ScrubAge::histogram`].
pub const AGES: [&str; 7] = ["<1d", "<2d", "<4d", "<7d", "<14d", "<28d", ">=28d"];

/// Content by tier as lines, closest to loss first.
pub fn tiers_words(by_tier: &ByTier) -> Vec<String> {
    let line = |(tier, sums): (&Tier, &Sums)| format!("{}: {}", data_amount(*sums), tier_means(*tier));
    labeled("redundancy", by_tier.0.iter().map(line))
}

/// Formats an amount of data, such as `3.0 MiB in 3 stripes`.
pub fn data_amount(sums: Sums) -> String {
    format!("{} in {}", size_text(sums.content_bytes), stripes(sums.stripes))
}

/// So many stripes.
pub fn stripes(count: u64) -> String {
    counted(count, "stripe")
}

/// Who may be stopped now.
pub fn lease_words(health: &Health, layout: Option<&Layout>) -> Option<String> {
    let lease = health.lease?;
    let name = layout.map_or_else(|| lease.node.to_string(), |layout| layout.name_of(lease.node));
    let expires = time_text(lease.until.0);
    Some(format!("{name} may be stopped; other nodes must wait until it is back or until {expires}"))
}

/// Describes whether the stored data meets its durability target and how many node failures it tolerates.
pub fn protection_words(health: &Health) -> Vec<String> {
    let durability = match health.worst {
        None => "no data is stored".to_owned(),
        Some(_) if health.below_contract.stripes == 0 => "all data meets its durability target".to_owned(),
        Some(_) => format!("DEGRADED: {} below the durability target", data_amount(health.below_contract)),
    };
    let mut lines = labeled("durability", [durability]);
    lines.extend(tiers_words(&health.by_tier));
    lines.extend(labeled("sites down", health.sites_away.iter().map(ToString::to_string)));
    lines
}

/// Describes the progress of repair, draining and rebalancing.
pub fn work_words(health: &Health) -> Vec<String> {
    let is_busy = health.in_progress > 0 || health.waiting.values().any(|sums| sums.stripes > 0);
    let mut repair = Vec::new();
    if is_busy {
        let rate = size_text(health.rate_bytes_per_s);
        let eta = health.eta_s.map_or_else(|| "unknown".to_owned(), span_text);
        repair.push(format!("{} in progress at {rate}/s, time remaining: {eta}", stripes(health.in_progress)));
        for (cause, sums) in &health.waiting {
            let size = size_text(sums.shard_bytes);
            repair.push(format!("pending {}: {size} in {}", cause_word(*cause), stripes(sums.stripes)));
        }
    } else {
        repair.push("idle".to_owned());
    }
    if health.done_stripes > 0 {
        repair.push(format!(
            "completed since the last leader change: {} in {} ({} transferred between sites)",
            size_text(health.done_bytes),
            stripes(health.done_stripes),
            size_text(health.wan_bytes)
        ));
    }
    let mut lines = labeled("repair", repair);
    lines.extend(labeled("waiting", health.held_back.iter().cloned()));
    if health.quarantined_total > 0 {
        let count = stripes(health.quarantined_total);
        lines.extend(labeled("quarantined", [format!("{count} cannot be repaired; see `pacsvault repair status`")]));
    }
    lines
}

/// Every volume, but for fenced ones that no node serves any more.
pub fn volumes_words(health: &Health, layout: &Layout, now_millis: u64) -> String {
    let rows: Vec<Vec<String>> = health
        .volumes
        .iter()
        .map(|volume| {
            let known = layout.volumes.get(&volume.volume);
            let node = layout.node_of(volume.volume);
            let state = known.map_or("unknown", |known| volume_state(known.state));
            // What the catalog says of a volume is of when its node was heard.
            let silent = node.filter(|node| !matches!(node.state, NodeState::Up | NodeState::Removed));
            let state = match silent {
                Some(node) if state == "up" => format!("node {}", node_state(node.state)),
                _ => state.to_owned(),
            };
            let draining = if layout.draining(volume.volume) { ", draining" } else { "" };
            let oldest = volume.scrub.oldest.map_or_else(|| "-".to_owned(), |oldest| ago(oldest.0, now_millis));
            vec![
                volume.volume.to_string()[..12].to_owned(),
                node.map_or_else(|| "-".to_owned(), |node| node.name.to_string()),
                format!("{state}{draining}"),
                size_text(volume.used_bytes),
                if silent.is_some() { "-".to_owned() } else { size_text(volume.free_bytes) },
                known.map_or_else(|| "-".to_owned(), |known| fullness(volume.used_bytes, known.capacity_bytes)),
                oldest,
                volume.scrub.damaged.to_string(),
            ]
        })
        .collect();
    table(&["VOLUME", "NODE", "STATE", "USED", "FREE", "USE%", "OLDEST SCRUB", "CORRUPT"], &rows)
}

/// How full, in percent.
pub fn fullness(used_bytes: u64, capacity_bytes: u64) -> String {
    if capacity_bytes == 0 {
        return "-".to_owned();
    }
    format!("{}%", u128::from(used_bytes) * 100 / u128::from(capacity_bytes))
}

#[cfg(test)]
pub mod tests {
    use pacsvault_model::{
        catalog::Lease,
        health::{
            Cause, Quarantined,
            report::{ScrubAge, VolumeHealth},
        },
        ids::{LayoutVersion, NodeId, StripeIndex, WallMillis, WriteId},
    };
    use pacsvault_view::json;
    use serde_json::{Value, json};

    use super::*;
    use crate::resolve::cluster::tests::layout;

    fn sums(stripes: u64) -> Sums {
        Sums { stripes, content_bytes: stripes << 20, shard_bytes: stripes << 18 }
    }

    /// A cluster with something of everything.
    pub fn health() -> Health {
        let volumes = layout().volumes.into_keys().map(|volume| VolumeHealth {
            volume,
            catalog_bytes: 1,
            used_bytes: 50 << 20,
            free_bytes: 50 << 20,
            scrub: ScrubAge { oldest: Some(WallMillis(0)), damaged: 3, ..ScrubAge::default() },
        });
        let lost = Quarantined {
            instance: WriteId([1; 16]),
            stripe: StripeIndex(2),
            reason: "1 of 2 shards".to_owned(),
            since: WallMillis(0),
            layout: LayoutVersion(40),
        };
        Health {
            leader: NodeId(2),
            by_tier: ByTier(
                [(Tier::Unreadable, sums(1)), (Tier::Distance(0), sums(2)), (Tier::Distance(1), sums(3))].into(),
            ),
            below_contract: sums(3),
            worst: Some(Tier::Unreadable),
            waiting: [(Cause::Repair, sums(3))].into(),
            in_progress: 4,
            rate_bytes_per_s: 100 << 20,
            eta_s: Some(90),
            held_back: vec!["site west is down".to_owned()],
            quarantined: vec![lost],
            quarantined_total: 1,
            volumes: volumes.collect(),
            lease: Some(Lease { node: NodeId(2), began: WallMillis(0), until: WallMillis(60_000) }),
            ..Health::default()
        }
    }

    #[test]
    fn what_is_close_to_loss_comes_first_and_in_words() {
        let words = protection_words(&health());
        assert_eq!(words[0], "  durability:  DEGRADED: 3.0 MiB in 3 stripes below the durability target");
        assert!(words[1].starts_with("  redundancy:  1.0 MiB in 1 stripe: unreadable"), "{}", words[1]);
        assert!(words[2].ends_with("2.0 MiB in 2 stripes: cannot tolerate another node failure"));
        assert!(words[3].ends_with("tolerates 1 node failure"));
        assert_eq!(protection_words(&Health::default()), ["  durability:  no data is stored"]);
    }

    #[test]
    fn work_is_told_with_rate_end_and_reasons() {
        let text = work_words(&health()).join("\n");
        for word in [
            "4 stripes in progress at 100.0 MiB/s, time remaining: 1.5 min",
            "pending repair",
            "waiting:     site west",
            "quarantined: 1 stripe",
        ] {
            assert!(text.contains(word), "{word}: {text}");
        }
        assert_eq!(work_words(&Health::default()), ["  repair:      idle"]);
    }

    #[test]
    fn who_may_be_stopped_is_named() {
        let text = lease_words(&health(), Some(&layout())).expect("there is a lease");
        assert_eq!(text, "east-1 may be stopped; other nodes must wait until it is back or until 1970-01-01T00:01:00Z");
        assert_eq!(json::health(&health(), Some(&layout()))["disruption_lease"]["node"], "east-1");
    }

    #[test]
    fn json_has_the_same_with_names() {
        let layout = layout();
        let value = json::health(&health(), Some(&layout));
        assert_eq!((&value["leader"], &value["redundancy"][0]["failures_tolerated"]), (&json!("east-1"), &Value::Null));
        assert_eq!(
            (&value["redundancy"][1]["failures_tolerated"], &value["redundancy"][0]["readable"]),
            (&json!(0), &json!(false))
        );
        assert_eq!((&value["pending"][0]["cause"], &value["eta_s"]), (&json!("repair"), &json!(90)));
        assert_eq!((&value["volumes"][0]["node"], &value["volumes"][0]["state"]), (&json!("7"), &json!("up")));
        assert_eq!(value["quarantined"][0]["reason"], "1 of 2 shards");
    }

    #[test]
    fn volumes_show_fullness_and_the_age_of_their_verification() {
        let text = volumes_words(&health(), &layout(), 3 * 86_400_000);
        assert!(text.contains("50%") && text.contains("3.0 d ago") && text.contains("22abababab"), "{text}");
        let silent = text.lines().find(|line| line.contains("22abababab")).expect("its line");
        assert!(silent.contains("node suspect") && !silent.contains("up"), "{silent}");
        assert_eq!((fullness(1, 0), fullness(u64::MAX, u64::MAX)), ("-".to_owned(), "100%".to_owned()));
    }
}
