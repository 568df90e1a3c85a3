//! Text that describes the redundancy of stored data and the progress of repair.

use pacsvault_model::{
    health::{RedundancyMargin, StripeTotals, TotalsByMargin, report::Health},
    layout::{Layout, NodeState},
};
use pacsvault_ports::peer::VolumeStatus;
use pacsvault_view::text::{
    ago, cause_name, describe_redundancy, labeled, node_state, volume_state,
};

use crate::output::{count_text, format_table, seconds_text, size_text, time_text};

/// The column headers for the buckets of
/// [`pacsvault_model::health::report::ScrubStatus::histogram`].
pub const SCRUB_AGE_HEADERS: [&str; 7] = ["<1d", "<2d", "<4d", "<7d", "<14d", "<28d", ">=28d"];

/// Returns one line for each redundancy margin, lowest first, that states how much data has that
/// margin.
pub fn redundancy_lines(by_margin: &TotalsByMargin) -> Vec<String> {
    let line = |(margin, totals): (&RedundancyMargin, &StripeTotals)| {
        format!(
            "{}: {}",
            data_amount_text(*totals),
            describe_redundancy(*margin)
        )
    };
    labeled("redundancy", by_margin.0.iter().map(line))
}

/// Formats an amount of data, such as `3.0 MiB in 3 stripes`.
pub fn data_amount_text(totals: StripeTotals) -> String {
    format!(
        "{} in {}",
        size_text(totals.content_bytes),
        stripe_count_text(totals.stripes)
    )
}

pub fn stripe_count_text(count: u64) -> String {
    count_text(count, "stripe")
}

/// Describes the disruption lease, if a node has one.
pub fn lease_text(health: &Health, layout: Option<&Layout>) -> Option<String> {
    let lease = health.lease?;
    let name = layout.map_or_else(
        || lease.node.to_string(),
        |layout| layout.name_of(lease.node),
    );
    let expires = time_text(lease.until.0);
    Some(format!(
        "{name} may be stopped; other nodes must wait until it is back or until {expires}"
    ))
}

/// Describes whether the stored data meets its durability target and how many node failures it
/// tolerates.
pub fn durability_lines(health: &Health) -> Vec<String> {
    let durability = match health.lowest_margin {
        None => "no data is stored".to_owned(),
        Some(_) if health.below_target.stripes == 0 => {
            "all data meets its durability target".to_owned()
        }
        Some(_) => format!(
            "DEGRADED: {} below the durability target",
            data_amount_text(health.below_target)
        ),
    };
    let mut lines = labeled("durability", [durability]);
    lines.extend(redundancy_lines(&health.by_margin));
    lines.extend(labeled(
        "sites down",
        health.sites_down.iter().map(ToString::to_string),
    ));
    lines
}

/// Describes the progress of repair, draining and rebalancing.
pub fn repair_lines(health: &Health) -> Vec<String> {
    let is_busy =
        health.in_progress > 0 || health.pending.values().any(|totals| totals.stripes > 0);
    let mut repair = Vec::new();
    if is_busy {
        let rate = size_text(health.rate_bytes_per_s);
        let eta = health
            .eta_s
            .map_or_else(|| "unknown".to_owned(), seconds_text);
        repair.push(format!(
            "{} in progress at {rate}/s, time remaining: {eta}",
            stripe_count_text(health.in_progress)
        ));
        for (cause, totals) in &health.pending {
            let size = size_text(totals.shard_bytes);
            repair.push(format!(
                "pending {}: {size} in {}",
                cause_name(*cause),
                stripe_count_text(totals.stripes)
            ));
        }
    } else {
        repair.push("idle".to_owned());
    }
    if health.done_stripes > 0 {
        repair.push(format!(
            "completed since the last leader change: {} in {} ({} transferred between sites)",
            size_text(health.done_bytes),
            stripe_count_text(health.done_stripes),
            size_text(health.wan_bytes)
        ));
    }
    let mut lines = labeled("repair", repair);
    lines.extend(labeled("waiting", health.blocked_reasons.iter().cloned()));
    if health.quarantined_total > 0 {
        let count = stripe_count_text(health.quarantined_total);
        lines.extend(labeled(
            "quarantined",
            [format!(
                "{count} cannot be repaired; see `pacsvault storage repair status`"
            )],
        ));
    }
    lines
}

/// Formats a table of the volumes in the health report, which omits fenced volumes that no node
/// serves any longer.
pub fn volume_table(
    health: &Health,
    layout: &Layout,
    reported: &[&VolumeStatus],
    now_millis: u64,
) -> String {
    let rows: Vec<Vec<String>> = health
        .volumes
        .iter()
        .map(|volume| {
            let entry = layout.volumes.get(&volume.volume);
            let node = layout.node_of(volume.volume);
            let state = entry.map_or("unknown", |entry| volume_state(entry.state));
            // The catalog's volume state dates from the node's last heartbeat, so it is stale if
            // the node is not up.
            let unresponsive_node =
                node.filter(|node| !matches!(node.state, NodeState::Up | NodeState::Removed));
            let state = match unresponsive_node {
                Some(node) if state == "up" => format!("node {}", node_state(node.state)),
                _ => state.to_owned(),
            };
            let draining = if layout.is_draining(volume.volume) {
                ", draining"
            } else {
                ""
            };
            let oldest = volume
                .scrub
                .oldest
                .map_or_else(|| "-".to_owned(), |oldest| ago(oldest.0, now_millis));
            vec![
                volume.volume.to_string()[..12].to_owned(),
                node.map_or_else(|| "-".to_owned(), |node| node.name.to_string()),
                format!("{state}{draining}"),
                size_text(volume.used_bytes),
                if unresponsive_node.is_some() {
                    "-".to_owned()
                } else {
                    size_text(volume.free_bytes)
                },
                entry.map_or_else(
                    || "-".to_owned(),
                    |entry| utilization_text(volume.used_bytes, entry.capacity_bytes),
                ),
                oldest,
                volume.scrub.corrupt.to_string(),
                reported
                    .iter()
                    .find(|status| status.volume == volume.volume)
                    .map(|status| status.path.clone())
                    .unwrap_or_default(),
            ]
        })
        .collect();
    format_table(
        &[
            "VOLUME",
            "NODE",
            "STATE",
            "USED",
            "FREE",
            "USE%",
            "OLDEST SCRUB",
            "CORRUPT",
            "PATH",
        ],
        &rows,
    )
}

/// Formats the utilization as a percentage, or as `-` if the capacity is zero.
pub fn utilization_text(used_bytes: u64, capacity_bytes: u64) -> String {
    if capacity_bytes == 0 {
        return "-".to_owned();
    }
    format!(
        "{}%",
        u128::from(used_bytes) * 100 / u128::from(capacity_bytes)
    )
}

#[cfg(test)]
pub mod tests {
    use pacsvault_model::{
        catalog::Lease,
        health::{
            Cause, QuarantinedStripe,
            report::{ScrubStatus, VolumeHealth},
        },
        ids::{LayoutVersion, NodeId, StripeIndex, WallMillis, WriteId},
    };
    use pacsvault_view::json;
    use serde_json::{Value, json};

    use super::*;
    use crate::resolve::cluster::tests::sample_layout;

    fn sample_totals(stripes: u64) -> StripeTotals {
        StripeTotals {
            stripes,
            content_bytes: stripes << 20,
            shard_bytes: stripes << 18,
        }
    }

    /// Returns a health report with unreadable, degraded and quarantined data, repair in progress
    /// and a disruption lease.
    pub fn sample_health() -> Health {
        let volumes = sample_layout()
            .volumes
            .into_keys()
            .map(|volume| VolumeHealth {
                volume,
                catalog_bytes: 1,
                used_bytes: 50 << 20,
                free_bytes: 50 << 20,
                scrub: ScrubStatus {
                    oldest: Some(WallMillis(0)),
                    corrupt: 3,
                    ..ScrubStatus::default()
                },
            });
        let quarantined = QuarantinedStripe {
            scope: "main/1.2.840.1".parse().ok(),
            write_id: WriteId([1; 16]),
            stripe: StripeIndex(2),
            reason: "1 of 2 shards".to_owned(),
            since: WallMillis(0),
            layout: LayoutVersion(40),
        };
        Health {
            leader: NodeId(2),
            by_margin: TotalsByMargin(
                [
                    (RedundancyMargin::Unreadable, sample_totals(1)),
                    (RedundancyMargin::Tolerates(0), sample_totals(2)),
                    (RedundancyMargin::Tolerates(1), sample_totals(3)),
                ]
                .into(),
            ),
            below_target: sample_totals(3),
            lowest_margin: Some(RedundancyMargin::Unreadable),
            pending: [(Cause::Repair, sample_totals(3))].into(),
            in_progress: 4,
            rate_bytes_per_s: 100 << 20,
            eta_s: Some(90),
            blocked_reasons: vec!["site west is down".to_owned()],
            quarantined: vec![quarantined],
            quarantined_total: 1,
            volumes: volumes.collect(),
            lease: Some(Lease {
                node: NodeId(2),
                process_started_at: WallMillis(0),
                until: WallMillis(60_000),
            }),
            ..Health::default()
        }
    }

    #[test]
    fn lowest_redundancy_is_listed_first() {
        let lines = durability_lines(&sample_health());
        assert_eq!(
            lines[0],
            "  durability:  DEGRADED: 3.0 MiB in 3 stripes below the durability target"
        );
        assert!(
            lines[1].starts_with("  redundancy:  1.0 MiB in 1 stripe: unreadable"),
            "{}",
            lines[1]
        );
        assert!(lines[2].ends_with("2.0 MiB in 2 stripes: cannot tolerate another node failure"));
        assert!(lines[3].ends_with("tolerates 1 node failure"));
        assert_eq!(
            durability_lines(&Health::default()),
            ["  durability:  no data is stored"]
        );
    }

    #[test]
    fn repair_progress_shows_rate_eta_and_wait_reasons() {
        let text = repair_lines(&sample_health()).join("\n");
        for expected in [
            "4 stripes in progress at 100.0 MiB/s, time remaining: 1.5 min",
            "pending repair",
            "waiting:     site west",
            "quarantined: 1 stripe",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert_eq!(repair_lines(&Health::default()), ["  repair:      idle"]);
    }

    #[test]
    fn disruption_lease_names_its_node() {
        let text = lease_text(&sample_health(), Some(&sample_layout())).expect("there is a lease");
        assert_eq!(
            text,
            "east-1 may be stopped; other nodes must wait until it is back or until \
             1970-01-01T00:01:00Z"
        );
        assert_eq!(
            json::health(&sample_health(), Some(&sample_layout()))["disruption_lease"]["node"],
            "east-1"
        );
    }

    #[test]
    fn health_json_identifies_nodes_by_name() {
        let layout = sample_layout();
        let value = json::health(&sample_health(), Some(&layout));
        assert_eq!(
            (
                &value["leader"],
                &value["redundancy"][0]["failures_tolerated"]
            ),
            (&json!("east-1"), &Value::Null)
        );
        assert_eq!(
            (
                &value["redundancy"][1]["failures_tolerated"],
                &value["redundancy"][0]["readable"]
            ),
            (&json!(0), &json!(false))
        );
        assert_eq!(
            (&value["pending"][0]["cause"], &value["eta_s"]),
            (&json!("repair"), &json!(90))
        );
        assert_eq!(
            (&value["volumes"][0]["node"], &value["volumes"][0]["state"]),
            (&json!("7"), &json!("up"))
        );
        assert_eq!(value["quarantined"][0]["reason"], "1 of 2 shards");
    }

    #[test]
    fn volume_table_shows_utilization_and_scrub_age() {
        let text = volume_table(&sample_health(), &sample_layout(), &[], 3 * 86_400_000);
        assert!(
            text.contains("50%") && text.contains("3.0 d ago") && text.contains("22abababab"),
            "{text}"
        );
        let suspect_row = text
            .lines()
            .find(|line| line.contains("22abababab"))
            .expect("the volume has a row");
        assert!(
            suspect_row.contains("node suspect") && !suspect_row.contains("up"),
            "{suspect_row}"
        );
    }

    #[test]
    fn utilization_handles_extreme_capacities() {
        assert_eq!(utilization_text(1, 0), "-");
        assert_eq!(utilization_text(u64::MAX, u64::MAX), "100%");
    }
}
