//! The `capacity` command, which shows the usable space of each profile and site.

use pacsvault_model::wire::v1;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, format_table, size_text},
};

pub async fn run(context: &Context) -> Result<(), Failure> {
    let report = context.connect()?.admin().capacity().await?;
    context.out.print(&Capacity(report));
    Ok(())
}

struct Capacity(v1::CapacityReport);

impl Capacity {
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
        let report = &self.0;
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
        json!({
            "profiles": Vec::from_iter(profiles),
            "sites": Vec::from_iter(sites),
            "growth_bytes_per_day": report.growth_bytes_per_day,
            "estimated_volumes": report.estimated_volumes,
        })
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
        [profiles, sites, self.notes().join("\n")].join("\n\n")
    }
}
