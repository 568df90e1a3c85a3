//! Makes the operator confirm a profile that rejects writes while one node is down.

use pacsvault_model::layout::{
    Profile, Topology,
    plan::{defaults_for, tolerates_node_outage},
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
        None => "use at least three storage nodes".to_owned(),
    };
    Err(
        Failure::new(ErrorCode::WriteOutage, message).with_hint(format!(
            "{remedy} to keep accepting writes, or add --allow-write-outage to accept the outages"
        )),
    )
}
