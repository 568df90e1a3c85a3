//! The authority of the root key over the keyring and the access policy.
//!
//! The first leader that has a keyring pins the root key's public key in the catalog. No other node
//! can propose it, because the holder of the key controls the policy.

use pacsvault_catalog::root_key;
use pacsvault_keys::signature::Statement;
use pacsvault_model::{catalog::command::GovernanceCommand, wire::v1};
use pacsvault_ports::peer::{Reply, check_outcomes};

use crate::{
    error::{Error, denied},
    local::LocalNode,
};

/// How long a signed reset is valid. The catalog prevents a replay, but forgets a reset in a rewind.
const RESET_VALIDITY_MILLIS: u64 = 600_000;

/// Restricts this node to keyrings of the pinned key. If there is no such key, the leader pins its own.
pub async fn maintain_pin(node: &LocalNode, is_leader: bool) -> Result<(), Error> {
    let replica = node.replica()?;
    let pinned = root_key::pinned(replica.view().as_ref())?;
    if let Some(key) = pinned {
        node.parts.keys.pin(key, node.parts.env.wall());
    } else if is_leader && let Ok(keyring) = node.parts.keys.for_read() {
        let command = GovernanceCommand::PinRootKey(keyring.root_public_key);
        check_outcomes(&replica.propose_own_local(vec![command.into()]).await?)?;
    }
    Ok(())
}

/// Verifies a reset, and proposes it in this node's name, because the caller may be blocked. If this
/// node is a follower, the leader verifies the reset again.
pub async fn reset_policy(node: &LocalNode, reset: &v1::ResetPolicy) -> Result<Reply, Error> {
    node.confirm_with_leader().await?;
    let key = root_key::pinned(node.view()?.as_ref())?.ok_or_else(|| {
        denied("cannot verify the policy reset: no leader has had the keyring; install it on the leader")
    })?;
    if !Statement::policy_reset(node.layout()?.cluster, reset).is_signed_by(&key, &reset.signature)
    {
        return Err(denied(
            "the policy reset is not signed by this cluster's root key",
        ));
    }
    if node.parts.env.wall().0.abs_diff(reset.signed_millis) > RESET_VALIDITY_MILLIS {
        return Err(denied(
            "the policy reset has expired; check the clock of this machine",
        ));
    }
    let command = GovernanceCommand::ResetPolicy(reset.clone());
    let outcomes = node.replica()?.propose_own(vec![command.into()]).await?;
    Ok(Reply::Propose(outcomes))
}
