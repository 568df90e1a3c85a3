//! The `cluster plan` command, which shows the failures that each profile survives.

use pacsvault_cli_args as args;
use pacsvault_model::{
    ids::SiteName,
    layout::{
        Layout, Plan, Profile, Topology, UnachievableTarget,
        plan::{WriteAvailability, defaults_for},
    },
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, failures},
};

/// Evaluates profiles on the topology given with `--sites`, or else on the topology of the running
/// cluster.
pub async fn run(context: &Context, args: args::Plan) -> Result<(), Failure> {
    let requested: Vec<Profile> = args.profiles.into_iter().map(|profile| profile.0).collect();
    let (topology, available) = if args.sites.is_empty() {
        let layout = context.connect()?.layout().await?;
        (Topology::from_layout(&layout), cluster_profiles(&layout))
    } else {
        let topology = build_topology(&args.sites, args.witness)?;
        let defaults = defaults_for(&topology);
        (topology, defaults)
    };
    let profiles = if requested.is_empty() {
        available
    } else {
        requested
    };
    if profiles.is_empty() {
        let text =
            "no built-in profile is available: redundancy requires at least two storage nodes";
        return Err(Failure::new(ErrorCode::TargetUnachievable, text)
            .with_hint("add a node or, preferably, a site"));
    }
    let plans: Vec<ProfilePlan> = profiles
        .iter()
        .map(|profile| ProfilePlan::new(profile, &topology))
        .collect();
    for (index, plan) in plans.iter().enumerate() {
        if index > 0 && !context.out.json {
            context.out.print_line("");
        }
        context.out.print(plan);
    }
    let unachievable_count = plans.iter().filter(|plan| plan.outcome.is_err()).count();
    if unachievable_count == 0 {
        return Ok(());
    }
    Err(Failure::new(
        ErrorCode::TargetUnachievable,
        format!(
            "{unachievable_count} of {} profiles cannot meet their durability target on this \
             topology",
            plans.len()
        ),
    ))
}

/// Returns the profiles of a cluster, except those that became obsolete when it removed its last
/// object store node.
fn cluster_profiles(layout: &Layout) -> Vec<Profile> {
    let has_object_storage = !Topology::from_layout(layout).object_store_sites.is_empty();
    let profiles = layout.required_profiles(|_| has_object_storage);
    profiles.into_iter().cloned().collect()
}

/// Builds a topology with the sites `site-1`, `site-2` and so on, where `node_counts` gives the
/// number of nodes in each site. `witness` adds a site without storage nodes.
pub fn build_topology(node_counts: &[u8], witness: bool) -> Result<Topology, Failure> {
    let mut sites: Vec<(SiteName, usize)> = Vec::new();
    for (number, node_count) in (1..).zip(node_counts) {
        sites.push((
            parse_site_name(&format!("site-{number}"))?,
            usize::from(*node_count),
        ));
    }
    if witness {
        sites.push((parse_site_name("witness")?, 0));
    }
    Ok(Topology::with_nodes(sites))
}

fn parse_site_name(name: &str) -> Result<SiteName, Failure> {
    name.parse()
        .map_err(|error| Failure::usage(format!("{error}")))
}

/// The plan of one profile on a topology, or the reason why there is none.
struct ProfilePlan<'a> {
    profile: &'a Profile,
    outcome: Result<Plan, UnachievableTarget>,
}

impl<'a> ProfilePlan<'a> {
    fn new(profile: &'a Profile, topology: &Topology) -> Self {
        Self {
            profile,
            outcome: Plan::new(profile, topology),
        }
    }
}

impl Report for ProfilePlan<'_> {
    fn json(&self) -> Value {
        let Self { profile, outcome } = self;
        let mut value = json!({
            "profile": profile.name.as_str(), "version": profile.version, "code": profile.code.to_string(),
            "durability_target": profile.durability_target.to_string(),
            "minimum_durability": profile.minimum_durability.to_string(), "achievable": outcome.is_ok(),
        });
        match outcome {
            Err(error) => value["reason"] = json!(error.to_string()),
            Ok(plan) => {
                let shards: Vec<Value> = plan
                    .shards
                    .iter()
                    .map(|(site, nodes, shards)| json!({"site": site.as_str(), "nodes": nodes, "shards": shards}))
                    .collect();
                let outages: Vec<Value> = plan
                    .outages
                    .iter()
                    .map(|(outage, writes)| {
                        let (outcome, survives) = match writes {
                            WriteAvailability::Full => ("fully-redundant", Vec::new()),
                            WriteAvailability::Degraded(tolerated) => ("degraded", failures(tolerated)),
                            WriteAvailability::Rejected(tolerated) => ("rejected", failures(tolerated)),
                            WriteAvailability::NoQuorum => ("rejected", Vec::new()),
                        };
                        json!({"failure": outage.to_string(), "writes": outcome, "survives": survives})
                    })
                    .collect();
                value["overhead_percent"] = json!(plan.overhead_percent());
                value["survives"] = json!(failures(&plan.durability));
                value["shards"] = json!(shards);
                value["outages"] = json!(outages);
            }
        }
        value
    }

    fn text(&self) -> String {
        match &self.outcome {
            Ok(plan) => plan.to_string(),
            Err(error) => error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::layout::{
        Media,
        testing::{cluster, profile, use_object_store},
    };

    use super::*;

    #[test]
    fn hybrid_profile_is_omitted_without_an_object_store_node() {
        let mut layout = cluster(&[1, 1, 1], 1);
        let hybrid = Profile {
            media: Media::Hybrid,
            ..profile("2+1", "1 site")
        };
        layout.profiles.insert(hybrid.name.clone(), hybrid);
        assert!(cluster_profiles(&layout).is_empty());
        use_object_store(&mut layout, 2);
        assert_eq!(cluster_profiles(&layout).len(), 1);
    }

    #[test]
    fn three_sites_of_two_nodes_default_to_four_plus_two() {
        let topology = build_topology(&[2, 2, 2], false).expect("valid");
        let standard = &defaults_for(&topology)[0];
        let value = ProfilePlan::new(standard, &topology).json();
        assert_eq!(value["code"], "4+2");
        assert_eq!(value["achievable"], true);
        assert_eq!(value["durability_target"], "any one site");
    }

    #[test]
    fn witness_site_has_no_storage_nodes() {
        let topology = build_topology(&[3, 3], true).expect("valid");
        assert_eq!(topology.nodes_per_site(), [3, 3]);
        assert_eq!(topology.sites.len(), 3);
    }
}
