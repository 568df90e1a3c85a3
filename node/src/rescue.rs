//! `pacsvault-node --unsafe-recover`: this node goes on alone when most voters are lost for good.
//!
//! **Invariants.** Nothing is changed unless everybody was asked: who is given up must be silent, everybody else must answer, and
//! nobody may have more of the log than this node. What is given up is told before, and only a second call with `--yes` does it.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use futures::future::join_all;
use pacsvault_consensus::{
    Options,
    rescue::{Remains, Survivor},
};
use pacsvault_model::{
    ids::{Date, Incarnation, NodeId, NodeName},
    layout::{Node, NodeState},
};
use pacsvault_ports::peer::{ErrorCode, GetStatus, NodeStatus, Peer, PeerExt, Target};
use pacsvault_runtime::TokioEnv;
use pacsvault_service::Registry;
use pacsvault_transport::TonicPeer;
use pacsvault_volume::Place;

use crate::{
    config::Config,
    credentials,
    identity::{self, IdentityFile},
    shell::open_stores_at,
};

/// How long a member has to answer: one that is busy starting must not pass for lost.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// One other member, and what it says.
type Asked<'a> = (&'a Node, Option<NodeStatus>);

/// Makes this node the only member, without those that are `lost`; only tells what that means unless `sure`.
///
/// # Errors
/// It would not be right, with what to do instead; nothing was changed.
pub async fn run(config: &Config, lost: &[NodeName], sure: bool) -> anyhow::Result<()> {
    let credentials = credentials::load(config)?;
    ensure!(
        !identity::is_unused(&config.data_dir),
        "cannot recover the quorum: {} contains no Raft data",
        config.data_dir.display()
    );
    let identity = IdentityFile::open(&config.data_dir, &config.name, credentials.cluster(), Incarnation([0; 16]))
        .context("cannot open the data directory (the node must be stopped)")?;
    let membership =
        identity.load()?.context("cannot recover the quorum: this node has never been a member of a cluster")?;
    let data = Box::leak(Box::new(Place::open(&config.data_dir)?));
    let stores = open_stores_at(data, &identity)?;
    let who = (config.name.clone(), config.site.clone());
    let options =
        Options::new(membership.node, membership.cluster, identity.incarnation()?, who, config.advertise.clone());
    let survivor = Survivor::open(options, TokioEnv::current(), stores.log, stores.state)?;
    let remains = survivor.remains()?;
    let peer = Arc::new(TonicPeer::dialling_from(config.source, credentials));
    let others =
        remains.layout.nodes.values().filter(|node| node.state != NodeState::Removed && node.id != membership.node);
    let asked = join_all(others.map(|node| ask(peer.as_ref(), node))).await;
    judge(&remains, membership.node, lost, &asked).map_err(anyhow::Error::msg)?;
    let names: Vec<&str> = lost.iter().map(NodeName::as_str).collect();
    let (term, index) = remains.end;
    println!(
        "This node will become the only voter. Its Raft log ends at index {index} of term {term}, and the last change \
         was applied at {}.\n- Lost nodes: {}. Changes that only they recorded are lost. Resend everything that was \
         stored in the minute before they failed.\n- If they are only unreachable and still running, everything \
         stored on them since then is DESTROYED when the network recovers. Confirm on site that they are down.\n- \
         Never start a node from their data directories while it cannot reach this node: they would continue as the \
         old cluster.\n- The remaining members follow this node automatically and keep their shards.",
        Date(remains.time),
        names.join(", "),
    );
    if !sure {
        bail!("nothing was changed; run this command again with --yes to proceed");
    }
    survivor.go_on_alone(rand::random())?;
    println!(
        "Quorum recovery is complete. Start this node, then the others, and run `pacsvault node remove NAME --lost` \
         for each lost node."
    );
    Ok(())
}

async fn ask<'a>(peer: &dyn Peer, node: &'a Node) -> Asked<'a> {
    let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
    (node, peer.ask(&target, GetStatus, ANSWER_WITHIN).await.ok().map(|status| *status))
}

/// Whether `own` is the right one to go on, and has to.
fn judge(remains: &Remains, own: NodeId, lost: &[NodeName], asked: &[Asked<'_>]) -> Result<(), String> {
    let names = |nodes: Vec<&Node>| nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    let is_lost = |node: &Node| lost.contains(&node.name);
    if let Some(unknown) = lost.iter().find(|name| asked.iter().all(|(node, _)| node.name != **name)) {
        let others = names(asked.iter().map(|(node, _)| *node).collect());
        return Err(format!("{unknown} is not another member of this cluster; the other members are {others}"));
    }
    if let Some((node, _)) = asked.iter().find(|(_, status)| status.as_ref().is_some_and(|one| one.leader.is_some())) {
        return Err(format!(
            "recovery is not needed: {} reports that the cluster has a leader; start this node normally",
            node.name
        ));
    }
    // One that joins anew, with empty disks, has nothing.
    let is_member =
        |node: &Node, status: &Option<NodeStatus>| status.as_ref().is_some_and(|one| one.node == Some(node.id));
    // Who has just started knows its id, and neither its log nor who votes.
    let has_told = |status: &Option<NodeStatus>| status.as_ref().is_some_and(|one| !one.voters.is_empty());
    let alive: Vec<&Node> =
        asked.iter().filter(|(node, status)| is_lost(node) && is_member(node, status)).map(|it| it.0).collect();
    if !alive.is_empty() {
        return Err(format!("these nodes respond and are not lost: {}; remove them from --lost", names(alive)));
    }
    let silent: Vec<&Node> =
        asked.iter().filter(|(node, status)| !is_lost(node) && !has_told(status)).map(|it| it.0).collect();
    if !silent.is_empty() {
        return Err(format!(
            "these nodes do not respond: {}; start them so that their Raft logs can be compared, or add them to \
             --lost if they are permanently lost",
            names(silent)
        ));
    }
    // One that was set back never votes again as who it was.
    let votes = |status: &Option<NodeStatus>| {
        status
            .as_ref()
            .is_some_and(|one| one.warnings.iter().all(|warning| warning.code != ErrorCode::RollbackDetected))
    };
    let left = |id: &&NodeId| {
        **id == own || asked.iter().any(|(node, status)| node.id == **id && !is_lost(node) && votes(status))
    };
    let left = remains.voters.iter().filter(left).count();
    if left * 2 > remains.voters.len() {
        return Err(format!(
            "recovery is not needed: {left} of {} voters remain, which is a majority; start them and this node",
            remains.voters.len()
        ));
    }
    let end = |status: &NodeStatus| (status.last_term, status.last_log);
    let most =
        asked.iter().filter_map(|(node, status)| Some((end(status.as_ref()?), *node))).max_by_key(|(end, _)| *end);
    match most.filter(|(end, _)| *end > remains.end) {
        Some((_, node)) => Err(format!(
            "{} has a newer Raft log than this node; start this node, stop {0}, and run this command there",
            node.name
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use pacsvault_model::{
        ids::{ClusterId, Digest, LayoutVersion, LogIndex, Term, WallMillis},
        layout::{Layout, Roles},
    };

    use super::*;

    /// Nodes n1 to n3.
    fn layout() -> Layout {
        let node = |id: u64| Node {
            id: NodeId(id),
            name: format!("n{id}").parse().expect("a name"),
            site: format!("s{id}").parse().expect("a name"),
            address: format!("10.0.0.{id}:7400"),
            roles: Roles { storage: true, voter: true },
            state: NodeState::Up,
            incarnation: Incarnation([1; 16]),
            version: 1,
            draining: false,
        };
        Layout {
            cluster: ClusterId([7; 16]),
            version: LayoutVersion(1),
            format: 1,
            nodes: (1..=3).map(|id| (NodeId(id), node(id))).collect(),
            volumes: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
            profiles: BTreeMap::new(),
        }
    }

    #[test]
    fn a_node_goes_on_alone_only_when_it_is_the_right_one_and_has_to() {
        let layout = Arc::new(layout());
        let ids: Vec<NodeId> = layout.nodes.keys().copied().collect();
        let voters: BTreeSet<NodeId> = ids.iter().copied().collect();
        let remains = Remains { layout: layout.clone(), voters, end: (Term(3), LogIndex(90)), time: WallMillis(0) };
        let says = |leader: Option<NodeId>, term: u64, index: u64| {
            Some(NodeStatus {
                node: Some(ids[1]),
                name: "x".parse().expect("a name"),
                site: "x".parse().expect("a name"),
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
        let (second, third) = (&layout.nodes[&ids[1]], &layout.nodes[&ids[2]]);
        let told = |lost: &[&Node], answers: [Option<NodeStatus>; 2]| {
            let lost: Vec<NodeName> = lost.iter().map(|node| node.name.clone()).collect();
            let [one, other] = answers;
            judge(&remains, ids[0], &lost, &[(second, one), (third, other)])
        };
        assert_eq!(told(&[second, third], [None, None]), Ok(()));
        for (lost, answers, why) in [
            (&[second, third][..], [says(None, 3, 9), None], "are not lost"),
            (&[third], [None, None], "do not respond"),
            (&[third], [says(None, 3, 9), None], "which is a majority"),
            (&[third], [says(Some(ids[1]), 3, 9), None], "has a leader"),
        ] {
            let refused = told(lost, answers).expect_err(why);
            assert!(refused.contains(why), "{refused}");
        }
        // Of five voters three are lost; the other survivor was in a later term.
        let more = Remains { voters: (1..=5).map(NodeId).collect(), ..remains.clone() };
        let lost = [third.name.clone()];
        let judged = |answer| judge(&more, ids[0], &lost, &[(second, answer), (third, None)]);
        assert!(judged(says(None, 4, 80)).expect_err("it has more").contains("run this command there"));
        assert_eq!(judged(says(None, 3, 90)), Ok(()));
    }
}
