//! Tests of the decision whether a node can be stopped.

use pacsvault_model::{
    health::Sums,
    ids::{PlacementId, StripeIndex, WriteId},
    layout::testing::{cluster, volume},
};

use super::*;

/// Ten stripes on the first six volumes, one of a node each.
fn stored(code: &str) -> Group {
    let code: pacsvault_model::layout::profile::Code = code.parse().expect("a code");
    Group {
        placement: PlacementId(1),
        volumes: (0..code.total() as u64).map(volume).collect(),
        profile: "tested".parse().expect("a name"),
        profile_version: 1,
        code,
        sums: Sums { stripes: 10, content_bytes: 10 << 20, shard_bytes: 10 << 18 },
    }
}

fn lacks(group: &Group, persisted: u32) -> StripeState {
    StripeState {
        instance: WriteId([1; 16]),
        stripe: StripeIndex(0),
        stripe_bytes: 1 << 20,
        code: group.code,
        profile: group.profile.clone(),
        volumes: group.volumes.clone(),
        persisted,
        former: BTreeMap::new(),
    }
}

fn ask(node: u64, away: &[u64], layout: &Layout, incomplete: &[StripeState], code: &str) -> Result<(), String> {
    let voters: Vec<NodeId> = layout.nodes.keys().copied().take(5).collect();
    let away = away.iter().copied().map(NodeId).collect();
    may_stop(NodeId(node), &away, layout, &voters, (&[stored(code)], incomplete))
}

#[test]
fn one_node_may_go_and_others_wait_for_it() {
    let layout = cluster(&[2, 2, 2], 1);
    let name = |id: u64| layout.nodes[&NodeId(id)].name.as_str();
    assert_eq!(ask(0, &[], &layout, &[], "4+2"), Ok(()));
    let why = ask(2, &[0], &layout, &[], "4+2").expect_err("four shards are left of the four needed");
    assert!(why.contains("leave 10 stripes unable to tolerate another node failure") && why.contains(name(0)), "{why}");
    let why = ask(4, &[0, 2], &layout, &[], "4+2").expect_err("three shards of four");
    assert!(why.contains("make 10 stripes unreadable") && why.contains("2 of 5 voters"), "{why}");
    assert!(why.contains(name(0)) && why.contains(name(2)) && !why.contains(name(4)), "{why}");
}

#[test]
fn what_repair_will_mend_is_waited_for() {
    let layout = cluster(&[2, 2, 2], 1);
    let why = ask(0, &[], &layout, &[lacks(&stored("4+2"), 0b00_1111)], "4+2").expect_err("its last four shards");
    assert!(
        why.contains("make 1 stripe unreadable") && why.ends_with("waiting for repair to rebuild the missing shards"),
        "{why}"
    );
    // It has none of them.
    assert_eq!(ask(5, &[], &layout, &[lacks(&stored("4+2"), 0b00_1111)], "4+2"), Ok(()));
}

#[test]
fn what_waiting_cannot_change_holds_nobody() {
    // A cluster of one: it is never readable without its node.
    assert_eq!(ask(0, &[], &cluster(&[1], 2), &[], "1+1"), Ok(()));
    // Lost already, with this node or without it.
    let layout = cluster(&[2, 2, 2], 1);
    assert_eq!(ask(0, &[], &layout, &[lacks(&stored("4+2"), 0b00_0111)], "4+2"), Ok(()));
}
