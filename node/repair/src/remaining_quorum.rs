//! Checks, before a voter is stopped, that the remaining voters can really commit entries. A voter
//! whose disk is stalled still sends heartbeats, so its liveness does not show this.

use pacsvault_consensus::Replica;
use pacsvault_model::{ids::NodeId, layout::Layout};

/// Returns the reason why `node` must wait, unless the other voters confirm that they can persist
/// entries. A sole voter never waits, because no other voter could take over.
pub(crate) async fn check(
    replica: &dyn Replica,
    layout: &Layout,
    node: NodeId,
) -> Result<(), String> {
    let voters = replica.status().voters;
    if voters.len() == 1 || !voters.contains(&node) {
        return Ok(());
    }
    let Err(unconfirmed) = replica.confirm_quorum_without(node).await else {
        return Ok(());
    };
    let names: Vec<String> = unconfirmed
        .into_iter()
        .map(|voter| layout.name_of(voter))
        .collect();
    let cause = if names.is_empty() {
        "the leader has not finished changing the voters".to_owned()
    } else {
        format!(
            "{} did not confirm a test write to data_dir; run `pacsvault health` to check for a \
             stalled disk or a lagging replica",
            names.join(", ")
        )
    };
    Err(format!(
        "stopping the node would break the Raft quorum, because {cause}"
    ))
}
