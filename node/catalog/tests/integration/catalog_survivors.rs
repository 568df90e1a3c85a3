//! Tests the membership of a rewound catalog.
#![allow(clippy::unwrap_used, reason = "tests")]

use pacsvault_catalog::{
    Overlay, Survivors, hosts,
    rewind::{RecentShards, Restart, Rewind},
};
use pacsvault_model::{
    catalog::{
        Command, Outcome, Rejection,
        command::{GovernanceCommand, JoinNode},
    },
    ids::{LogIndex, NodeId, Term, WallMillis},
    layout::NodeState,
    wire::v1,
};

use crate::catalog_support::{NODES, Replica, START, join, origin, volume};

fn id(number: u8) -> NodeId {
    NodeId(u64::from(number) + 1)
}

fn survivors(numbers: impl Iterator<Item = u8>, lost: &[u8]) -> Survivors {
    Survivors {
        nodes: numbers.map(|number| (id(number), join(number))).collect(),
        lost: lost.iter().map(|number| join(*number).name).collect(),
        blocked: Vec::new(),
    }
}

/// Admits the gateway `name` with a key that consists of the byte `key`.
fn admit(replica: &mut Replica, name: &str, key: u8) {
    let host = v1::Host {
        name: name.to_owned(),
        key: vec![key; 32].into(),
        role: v1::HostRole::Gateway.into(),
        ..Default::default()
    };
    let command = GovernanceCommand::Host(v1::host_command::Kind::Admit(host));
    replica.apply_one(START, command.into());
}

/// Rewinds to the time before the nodes 6, 7 and 8 joined.
fn rewind(survivors: &Survivors) -> Result<Replica, Rejection> {
    let mut later = Replica::with_cluster();
    for number in NODES..NODES + 3 {
        later.apply_one(START, Command::JoinNode(join(number)));
    }
    rewind_from(&later, Replica::with_cluster(), survivors)
}

fn rewind_from(
    later: &Replica,
    mut replica: Replica,
    survivors: &Survivors,
) -> Result<Replica, Rejection> {
    replica.index = later.index + 1;
    let restart = Restart {
        index: LogIndex(replica.index),
        term: Term(2),
        now: WallMillis(START),
        origin: &origin(),
        survivors,
    };
    let mut overlay = Overlay::new(&replica.state);
    let rewind = Rewind::new(&replica.state, RecentShards::default()).unwrap();
    rewind
        .finish(&mut overlay, &later.state, &restart)
        .unwrap()?;
    let batch = overlay.into_batch();
    replica.write(batch);
    replica.reload();
    Ok(replica)
}

#[test]
fn member_must_be_either_surviving_or_lost() {
    for invalid in [survivors(1..NODES, &[]), survivors(0..NODES, &[0])] {
        let rejection = rewind(&invalid).err().unwrap().to_string();
        assert!(rejection.contains("node node-0 must either"), "{rejection}");
    }
}

#[test]
fn only_named_nodes_are_members() {
    let mut replica = rewind(&survivors(1..=6, &[0, 7])).unwrap();
    let layout = replica.machine.layout().unwrap();
    for (number, expected) in [
        (0, Some(NodeState::Lost)),
        (1, Some(NodeState::Up)),
        (6, Some(NodeState::Up)),
        (7, Some(NodeState::Lost)),
        (8, None),
    ] {
        let state = layout.node_of(volume(number)).map(|node| node.state);
        assert_eq!(state, expected, "node-{number}");
    }
    let policy = replica.machine.policy();
    assert_eq!(policy.message().blocked, ["node/node-0", "node/node-7"]);
    let joined = replica.apply_one(START, Command::JoinNode(join(9)));
    assert_eq!(joined, Outcome::Joined(id(8)), "the ID must be unused");
}

#[test]
fn later_replacement_removes_its_predecessor() {
    let mut survivors = survivors(1..NODES, &[]);
    let replacement = JoinNode {
        name: join(0).name,
        ..join(6)
    };
    survivors.nodes.insert(id(6), replacement);
    let layout = rewind(&survivors).unwrap().machine.layout().unwrap();
    assert_eq!(layout.nodes[&id(0)].state, NodeState::Removed);
    assert_eq!(layout.nodes[&id(6)].state, NodeState::Up);
}

#[test]
fn name_that_was_bound_again_keeps_neither_key() {
    let [later, earlier] = [3, 2].map(|key| {
        let mut replica = Replica::with_cluster();
        admit(&mut replica, "kept", 1);
        admit(&mut replica, "replaced", key);
        replica
    });
    let replica = rewind_from(&later, earlier, &survivors(0..NODES, &[])).unwrap();
    let hosts = hosts::all(&replica.state).unwrap();
    assert_eq!(Vec::from_iter(hosts.iter().map(|host| host.key[0])), [1, 0]);
}
