//! Makes the operator confirm a profile that rejects writes while one node or site is down.

use pacsvault_model::layout::{
    Profile, Topology,
    plan::{Plan, WriteAvailability, defaults_for, tolerates_node_outage},
};
use pacsvault_ports::peer::ErrorCode;

use crate::failure::Failure;

/// Fails with the available choices if `profile` rejects writes while one node is down.
pub fn check_profile(profile: &Profile, topology: &Topology) -> Result<(), Failure> {
    if tolerates_node_outage(profile, topology) {
        return Ok(());
    }
    let message = format!(
        "profile {} ({}) would reject writes while one node is down, including during upgrades",
        profile.name, profile.code
    );
    let alternative = defaults_for(topology)
        .into_iter()
        .find(|built_in| tolerates_node_outage(built_in, topology));
    let remedy = match alternative {
        Some(built_in) => format!("use erasure code {}", built_in.code),
        None => "use at least three storage nodes, or two in each of two sites,".to_owned(),
    };
    Err(
        Failure::new(ErrorCode::WriteOutage, message).with_hint(format!(
            "{remedy} to keep accepting writes, or add --allow-write-outage to accept the outages"
        )),
    )
}

/// Fails if `profile` spans several sites, but rejects writes while one of them is down.
pub fn check_sites(profile: &Profile, topology: &Topology) -> Result<(), Failure> {
    let is_rejected = |plan: Plan| {
        plan.shards.len() > 1
            && plan.outages.iter().any(|(failures, writes)| {
                failures.nodes == 0
                    && matches!(
                        writes,
                        WriteAvailability::Rejected(_) | WriteAvailability::NoQuorum
                    )
            })
    };
    if !Plan::new(profile, topology).is_ok_and(is_rejected) {
        return Ok(());
    }
    let message = format!(
        "profile {} ({}) would reject writes while one site is down",
        profile.name, profile.code
    );
    Err(Failure::new(ErrorCode::WriteOutage, message).with_hint(
        "two sites need two storage nodes each and a witness (--sites 2,2 --witness); add \
         --allow-write-outage to accept the outages",
    ))
}
