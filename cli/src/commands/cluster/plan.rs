//! The `cluster plan` command, which shows the failures that each profile survives.

use pacsvault_cli_args as args;
use pacsvault_model::{
    ids::SiteName,
    layout::{
        Impossible, Plan, Profile, Topology,
        plan::{Writes, defaults_for},
    },
};
use pacsvault_ports::peer::ErrorCode;
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, failures},
};

/// Judges profiles on the topology that was named, or on the live one.
pub async fn run(context: &Context, args: args::Plan) -> Result<(), Failure> {
    let asked: Vec<Profile> = args.profiles.into_iter().map(|profile| profile.0).collect();
    let (topology, known) = if args.sites.is_empty() {
        let layout = context.connect()?.layout().await?;
        (Topology::of(&layout), layout.profiles.values().cloned().collect())
    } else {
        let topology = topology(&args.sites, args.witness)?;
        let defaults = defaults_for(&topology);
        (topology, defaults)
    };
    let profiles = if asked.is_empty() { known } else { asked };
    if profiles.is_empty() {
        let text = "no built-in profile is available: redundancy requires at least two storage nodes";
        return Err(Failure::failed(ErrorCode::ProfileNotFound, text).hint("add a node or, preferably, a site"));
    }
    let plans: Vec<ProfilePlan> = profiles.iter().map(|profile| ProfilePlan::new(profile, &topology)).collect();
    for (index, plan) in plans.iter().enumerate() {
        if index > 0 && !context.out.json {
            context.out.say("");
        }
        context.out.print(plan);
    }
    let impossible = plans.iter().filter(|plan| plan.outcome.is_err()).count();
    if impossible == 0 {
        return Ok(());
    }
    Err(Failure::failed(
        ErrorCode::TargetUnachievable,
        format!("{impossible} of {} profiles cannot meet their durability target on this topology", plans.len()),
    ))
}

/// Sites `site-1`, `site-2`, …, and perhaps one that only votes.
pub fn topology(nodes: &[u8], witness: bool) -> Result<Topology, Failure> {
    let mut sites: Vec<(SiteName, usize)> = Vec::new();
    for (number, nodes) in (1..).zip(nodes) {
        sites.push((site(&format!("site-{number}"))?, usize::from(*nodes)));
    }
    if witness {
        sites.push((site("witness")?, 0));
    }
    Ok(Topology::with_nodes(sites))
}

fn site(name: &str) -> Result<SiteName, Failure> {
    name.parse().map_err(|error| Failure::usage(format!("{error}")))
}

/// The plan of one profile on a topology, or the reason why there is none.
struct ProfilePlan<'a> {
    profile: &'a Profile,
    outcome: Result<Plan, Impossible>,
}

impl<'a> ProfilePlan<'a> {
    fn new(profile: &'a Profile, topology: &Topology) -> Self {
        Self { profile, outcome: Plan::of(profile, topology) }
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
            Err(impossible) => value["reason"] = json!(impossible.to_string()),
            Ok(plan) => {
                let shards: Vec<Value> = plan
                    .shards
                    .iter()
                    .map(|(site, nodes, shards)| json!({"site": site.as_str(), "nodes": nodes, "shards": shards}))
                    .collect();
                let away: Vec<Value> = plan
                    .away
                    .iter()
                    .map(|(away, writes)| {
                        let (outcome, survives) = match writes {
                            Writes::Full => ("fully-redundant", Vec::new()),
                            Writes::Degraded(claims) => ("degraded", failures(claims)),
                            Writes::Refused(claims) => ("rejected", failures(claims)),
                        };
                        json!({"failure": away.to_string(), "writes": outcome, "survives": survives})
                    })
                    .collect();
                value["overhead_percent"] = json!(plan.overhead_percent());
                value["survives"] = json!(failures(&plan.survives));
                value["shards"] = json!(shards);
                value["outages"] = json!(away);
            }
        }
        value
    }

    fn text(&self) -> String {
        match &self.outcome {
            Ok(plan) => plan.to_string(),
            Err(impossible) => impossible.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_sites_of_two_nodes_get_four_plus_two() {
        let topology = topology(&[2, 2, 2], false).expect("valid");
        let standard = &defaults_for(&topology)[0];
        let value = ProfilePlan::new(standard, &topology).json();
        assert_eq!(value["code"], "4+2");
        assert_eq!(value["achievable"], true);
        assert_eq!(value["durability_target"], "any one site");
    }

    #[test]
    fn a_witness_holds_no_shards() {
        let topology = topology(&[3, 3], true).expect("valid");
        assert_eq!(topology.nodes(), [3, 3]);
        assert_eq!(topology.sites.len(), 3);
    }
}
