//! The `capacity` command, which shows the size of the stored data, and the usable space of each
//! profile and site.

use pacsvault_admin::retry;
use pacsvault_model::wire::v1;
use pacsvault_view::capacity;
use serde_json::Value;

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, format_table, size_text},
};

pub async fn run(context: &Context) -> Result<(), Failure> {
    let client = context.connect()?;
    let report = retry::during_election(async || client.admin().capacity().await).await?;
    context.out.print(&Capacity(report));
    Ok(())
}

struct Capacity(v1::CapacityReport);

impl Capacity {
    fn usage_text(&self) -> String {
        let usage = self.0.usage.unwrap_or_default();
        let mut logical = size_text(usage.logical_bytes);
        if usage.packs > 0 {
            logical += &format!(
                ", of which {} is packed ({} in {})",
                size_text(usage.packed_logical_bytes),
                count_text(usage.packed_instances, "instance"),
                count_text(usage.packs, "pack")
            );
        }
        let mut stored = size_text(usage.stored_bytes);
        if let Some(share) = capacity::stored_per_logical_byte(&usage) {
            stored += &format!(" including parity ({share:.2} bytes per logical byte)");
        }
        let ratio = capacity::compression_ratio(&usage)
            .map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}:1"));
        let reclaimable = size_text(usage.reclaimable_bytes);
        [
            format!("Logical size:           {logical}"),
            format!("Stored size:            {stored}"),
            format!("Compression ratio:      {ratio}"),
            format!(
                "Recovery window:        {} of shards, and up to {} of catalog history per node",
                size_text(usage.retained_bytes),
                size_text(usage.history_bytes)
            ),
            format!("Waiting for compaction: {reclaimable}"),
        ]
        .join("\n")
    }

    fn profile_cells(&self, profile: &v1::ProfileCapacity) -> Vec<String> {
        let days = match (profile.days_until_full, self.0.growth_bytes_per_day) {
            _ if !profile.achievable => "-".to_owned(),
            _ if profile.usable_bytes == 0 => "full".to_owned(),
            (Some(days), _) => days.to_string(),
            (None, Some(_)) => "not growing".to_owned(),
            (None, None) => "unknown".to_owned(),
        };
        let limit = if profile.achievable {
            format!("site {}", profile.limiting_site)
        } else {
            "too few sites or nodes".to_owned()
        };
        vec![
            profile.profile.clone(),
            profile.code.clone(),
            if profile.in_use { "yes" } else { "no" }.to_owned(),
            size_text(profile.usable_bytes),
            size_text(profile.total_bytes),
            limit,
            days,
        ]
    }

    fn notes(&self) -> Vec<String> {
        let report = &self.0;
        let mut notes = vec![match report.growth_bytes_per_day {
            Some(bytes) => format!(
                "The data grows by {} per day, including parity.",
                size_text(bytes)
            ),
            None => "The growth is unknown until the cluster has three days of history.".to_owned(),
        }];
        if report.usage.is_some_and(|usage| usage.packs > 0) {
            notes.push("USABLE, TOTAL and the growth are sizes after compression.".to_owned());
        }
        if report.estimated_volumes > 0 {
            notes.push(format!(
                "The space of {} is estimated, because the leader has no current report.",
                count_text(report.estimated_volumes, "volume")
            ));
        }
        for profile in &report.profiles {
            if profile.in_use && !profile.tolerates_node_outage {
                notes.push(format!(
                    "Profile {} rejects writes while a node is down. See `pacsvault cluster plan`.",
                    profile.profile
                ));
            }
        }
        notes
    }
}

impl Report for Capacity {
    fn json(&self) -> Value {
        capacity::json(&self.0)
    }

    fn text(&self) -> String {
        let profiles = self
            .0
            .profiles
            .iter()
            .map(|profile| self.profile_cells(profile));
        let profiles = format_table(
            &[
                "PROFILE",
                "CODE",
                "IN USE",
                "USABLE",
                "TOTAL",
                "LIMITED BY",
                "DAYS UNTIL FULL",
            ],
            &Vec::from_iter(profiles),
        );
        let sites = self.0.sites.iter().map(|site| {
            vec![
                site.site.clone(),
                size_text(site.used_bytes),
                size_text(site.available_bytes),
            ]
        });
        let sites = format_table(&["SITE", "USED", "AVAILABLE"], &Vec::from_iter(sites));
        [self.usage_text(), profiles, sites, self.notes().join("\n")].join("\n\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_ratio_excludes_parity() {
        let report = Capacity(v1::CapacityReport {
            usage: Some(v1::SpaceUsage {
                logical_bytes: 1_000,
                compressed_bytes: 400,
                stored_bytes: 600,
                ..Default::default()
            }),
            ..Default::default()
        });
        assert_eq!(report.json()["compression_ratio"], 2.5);
        let text = report.text();
        assert!(text.contains("2.50:1"), "{text}");
        assert!(text.contains("0.60 bytes per logical byte"), "{text}");
    }

    #[test]
    fn empty_cluster_has_no_compression_ratio() {
        let report = Capacity(v1::CapacityReport::default());
        assert!(report.json()["compression_ratio"].is_null());
        assert!(!report.text().contains("NaN"));
    }
}
