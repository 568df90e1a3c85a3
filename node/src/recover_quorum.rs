//! Implements `pacsvault-node --unsafe-recover`, which makes this node the only voter after a
//! majority of the voters is permanently lost.
//!
//! # Invariants
//!
//! Nothing is changed until every other member has been queried and these conditions are met:
//!
//! - The nodes that are declared lost do not respond as members, and all other members do respond.
//! - No node reports a leader, and the remaining voters are not a majority.
//! - No responding node has a more up-to-date Raft log than this node.
//! - The operator has passed `--yes`. Without it, the command only prints the consequences.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use pacsvault_consensus::rescue::{Survivor, SurvivorSummary};
use pacsvault_model::{
    ids::{Date, NodeId, NodeName},
    layout::{Node, NodeState},
};
use pacsvault_ports::peer::{ErrorCode, GetStatus, NodeStatus, Peer, PeerExt, Target};
use pacsvault_runtime::TokioEnv;
use pacsvault_transport::TonicPeer;

use crate::{
    config::Config, credentials, daemon::open_stores_offline, quarantine::is_replacement_pending,
    stopped_member::StoppedMember,
};

/// The timeout of a status request. It is long enough that a member that is still starting is not
/// mistaken for a lost one.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Another member and its status. The status is `None` if the request failed.
type MemberResponse<'a> = (&'a Node, Option<NodeStatus>);

/// Makes this node the only member of the Raft group after the nodes in `lost` have failed. If
/// `confirmed` is false, only prints the consequences.
///
/// # Errors
///
/// Fails without changing anything if recovery is unsafe, unnecessary or not confirmed. The error
/// says what to do instead.
pub async fn run(config: &Config, lost: &[NodeName], confirmed: bool) -> anyhow::Result<()> {
    let credentials = credentials::load(config)?;
    let StoppedMember { identity, options } =
        StoppedMember::open(config).context("cannot recover the quorum")?;
    let local_id = options.node;
    ensure!(
        !is_replacement_pending(&config.data_dir)?,
        "cannot recover the quorum from this node: its next start will set its catalog replica \
         aside; use another node, or see docs/runbooks/catalog-corruption.md"
    );
    let stores = open_stores_offline(&config.data_dir, &identity)?;
    let survivor = Survivor::open(options, TokioEnv::current(), stores.log, stores.state)?;
    let local_state = survivor.summary()?;
    let peer = Arc::new(TonicPeer::with_source(config.source_address, credentials));
    let others = local_state
        .layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed && node.id != local_id);
    let responses = join_all(others.map(|node| query_status(peer.as_ref(), node))).await;
    check_preconditions(&local_state, local_id, lost, &responses).map_err(anyhow::Error::msg)?;
    let names: Vec<&str> = lost.iter().map(NodeName::as_str).collect();
    let (term, index) = local_state.last_entry;
    println!(
        "This node will become the only voter. Its Raft log ends at index {index} of term {term}, \
         and the last change was applied at {}.\n- Lost nodes: {}. Changes that only they \
         recorded are lost. Resend everything that was stored in the minute before they \
         failed.\n- If they are only unreachable and still running, everything stored on them \
         since then is DESTROYED when the network recovers. Confirm on site that they are \
         down.\n- Never start a node from their data directories while it cannot reach this node: \
         they would continue as the old cluster.\n- The remaining members follow this node \
         automatically and keep their shards.",
        Date(local_state.time),
        names.join(", "),
    );
    if !confirmed {
        bail!("nothing was changed; run this command again with --yes to proceed");
    }
    survivor.force_sole_member(rand::random())?;
    println!(
        "Quorum recovery is complete. Start this node, then the others, and run `pacsvault node \
         remove NAME --lost` for each lost node."
    );
    Ok(())
}

async fn query_status<'a>(peer: &dyn Peer, node: &'a Node) -> MemberResponse<'a> {
    let target = Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    };
    (
        node,
        peer.invoke(&target, GetStatus, STATUS_TIMEOUT)
            .await
            .ok()
            .map(|status| *status),
    )
}

/// Checks that recovery is necessary, and that `local_id` is the right node to recover from.
fn check_preconditions(
    local_state: &SurvivorSummary,
    local_id: NodeId,
    lost: &[NodeName],
    responses: &[MemberResponse<'_>],
) -> Result<(), String> {
    let join_names = |nodes: Vec<&Node>| {
        nodes
            .iter()
            .map(|node| node.name.as_str())
            .collect::<Vec<_>>()
            .join(", ")
    };
    let is_lost = |node: &Node| lost.contains(&node.name);
    if let Some(unknown_name) = lost
        .iter()
        .find(|name| responses.iter().all(|(node, _)| node.name != **name))
    {
        let others = join_names(responses.iter().map(|(node, _)| *node).collect());
        return Err(format!(
            "{unknown_name} is not another member of this cluster; the other members are {others}"
        ));
    }
    if let Some((node, _)) = responses.iter().find(|(_, status)| {
        status
            .as_ref()
            .is_some_and(|status| status.leader.is_some())
    }) {
        return Err(format!(
            "recovery is not needed: {} reports that the cluster has a leader; start this node \
             normally",
            node.name
        ));
    }
    // A node that was reinstalled with empty disks responds, but it is not the former member and
    // has none of its log.
    let is_member = |node: &Node, status: &Option<NodeStatus>| {
        status
            .as_ref()
            .is_some_and(|status| status.node == Some(node.id))
    };
    // A node that has just started knows its ID, but cannot yet report its log or the voters.
    let has_reported_log = |status: &Option<NodeStatus>| {
        status
            .as_ref()
            .is_some_and(|status| !status.voters.is_empty())
    };
    let lost_but_responding: Vec<&Node> = responses
        .iter()
        .filter(|(node, status)| is_lost(node) && is_member(node, status))
        .map(|response| response.0)
        .collect();
    if !lost_but_responding.is_empty() {
        return Err(format!(
            "these nodes respond and are not lost: {}; remove them from --lost",
            join_names(lost_but_responding)
        ));
    }
    let unresponsive: Vec<&Node> = responses
        .iter()
        .filter(|(node, status)| !is_lost(node) && !has_reported_log(status))
        .map(|response| response.0)
        .collect();
    if !unresponsive.is_empty() {
        return Err(format!(
            "these nodes do not respond: {}; start them so that their Raft logs can be compared, \
             or add them to --lost if they are permanently lost",
            join_names(unresponsive)
        ));
    }
    // A replica that was rolled back never votes again under its old identity.
    let can_vote = |status: &Option<NodeStatus>| {
        status.as_ref().is_some_and(|status| {
            status
                .warnings
                .iter()
                .all(|warning| warning.code != ErrorCode::RollbackDetected)
        })
    };
    let is_remaining = |id: &&NodeId| {
        **id == local_id
            || responses
                .iter()
                .any(|(node, status)| node.id == **id && !is_lost(node) && can_vote(status))
    };
    let remaining_voters = local_state.voters.iter().filter(is_remaining).count();
    if remaining_voters * 2 > local_state.voters.len() {
        return Err(format!(
            "recovery is not needed: {remaining_voters} of {} voters remain, which is a majority; \
             start them and this node",
            local_state.voters.len()
        ));
    }
    let log_end = |status: &NodeStatus| (status.last_term, status.last_log);
    let newest = responses
        .iter()
        .filter_map(|(node, status)| Some((log_end(status.as_ref()?), *node)))
        .max_by_key(|(end, _)| *end);
    match newest.filter(|(end, _)| *end > local_state.last_entry) {
        Some((_, node)) => Err(format!(
            "{} has a newer Raft log than this node; start this node, stop {0}, and run this \
             command there",
            node.name
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use pacsvault_model::{
        ids::{ClusterId, Digest, Incarnation, LayoutVersion, LogIndex, Term, WallMillis},
        layout::{Layout, Roles},
    };

    use super::*;

    /// Returns a layout with the nodes n1, n2 and n3.
    fn layout() -> Layout {
        let node = |id: u64| Node {
            id: NodeId(id),
            name: format!("n{id}").parse().expect("the name is valid"),
            site: format!("s{id}").parse().expect("the name is valid"),
            address: format!("10.0.0.{id}:7400"),
            roles: Roles {
                storage: true,
                voter: true,
                object_store: false,
            },
            state: NodeState::Up,
            incarnation: Incarnation([1; 16]),
            version: 1,
            draining: false,
        };
        Layout {
            cluster: ClusterId([7; 16]),
            version: LayoutVersion(1),
            cluster_version: 1,
            key_generation: 0,
            nodes: (1..=3).map(|id| (NodeId(id), node(id))).collect(),
            volumes: BTreeMap::new(),
            default_profile: "standard".parse().expect("the name is valid"),
            profiles: BTreeMap::new(),
        }
    }

    #[test]
    fn recovery_requires_lost_quorum_and_newest_log() {
        let layout = Arc::new(layout());
        let ids: Vec<NodeId> = layout.nodes.keys().copied().collect();
        let voters: BTreeSet<NodeId> = ids.iter().copied().collect();
        let local_state = SurvivorSummary {
            layout: layout.clone(),
            voters,
            last_entry: (Term(3), LogIndex(90)),
            time: WallMillis(0),
        };
        let status = |leader: Option<NodeId>, term: u64, index: u64| {
            Some(NodeStatus {
                node: Some(ids[1]),
                name: "x".parse().expect("the name is valid"),
                site: "x".parse().expect("the name is valid"),
                address: String::new(),
                binary_version: String::new(),
                cluster: ClusterId([7; 16]),
                leader,
                term: Term(9),
                last_log: LogIndex(index),
                last_term: Term(term),
                applied: LogIndex(0),
                state_digest: Digest([0; 32]),
                voters: vec![ids[1]],
                learners: Vec::new(),
                volumes: Vec::new(),
                warnings: Vec::new(),
            })
        };
        let second = &layout.nodes[&ids[1]];
        let third = &layout.nodes[&ids[2]];
        let check = |lost: &[&Node], statuses: [Option<NodeStatus>; 2]| {
            let lost: Vec<NodeName> = lost.iter().map(|node| node.name.clone()).collect();
            let [second_status, third_status] = statuses;
            check_preconditions(
                &local_state,
                ids[0],
                &lost,
                &[(second, second_status), (third, third_status)],
            )
        };
        assert_eq!(check(&[second, third], [None, None]), Ok(()));
        for (lost, statuses, expected) in [
            (
                &[second, third][..],
                [status(None, 3, 9), None],
                "are not lost",
            ),
            (&[third], [None, None], "do not respond"),
            (&[third], [status(None, 3, 9), None], "which is a majority"),
            (&[third], [status(Some(ids[1]), 3, 9), None], "has a leader"),
        ] {
            let error = check(lost, statuses).expect_err(expected);
            assert!(error.contains(expected), "{error}");
        }
        // Three of five voters are lost, and the other survivor's log ends in a later term.
        let five_voters = SurvivorSummary {
            voters: (1..=5).map(NodeId).collect(),
            ..local_state.clone()
        };
        let lost = [third.name.clone()];
        let check_five_voters = |response| {
            check_preconditions(
                &five_voters,
                ids[0],
                &lost,
                &[(second, response), (third, None)],
            )
        };
        assert!(
            check_five_voters(status(None, 4, 80))
                .expect_err("the other log is newer")
                .contains("run this command there")
        );
        assert_eq!(check_five_voters(status(None, 3, 90)), Ok(()));
    }
}
