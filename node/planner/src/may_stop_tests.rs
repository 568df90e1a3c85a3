//! Tests of the decision whether a node can be stopped.

use pacsvault_model::{
    health::StripeTotals,
    ids::{PlacementId, StripeIndex, WriteId},
    layout::testing::{cluster, volume},
};

use super::*;

/// Returns a group of ten stripes whose shards are on the first `k + m` volumes.
fn test_group(code: &str) -> StripeGroup {
    let code: pacsvault_model::layout::profile::Code = code.parse().expect("a code");
    StripeGroup {
        placement: PlacementId(1),
        volumes: (0..code.total() as u64).map(volume).collect(),
        profile: "tested".parse().expect("a name"),
        profile_version: 1,
        code,
        totals: StripeTotals {
            stripes: 10,
            content_bytes: 10 << 20,
            shard_bytes: 10 << 18,
        },
    }
}

fn incomplete_stripe(group: &StripeGroup, persisted: u32) -> StripeState {
    StripeState {
        write_id: WriteId([1; 16]),
        stripe: StripeIndex(0),
        stripe_bytes: 1 << 20,
        code: group.code,
        profile: group.profile.clone(),
        volumes: group.volumes.clone(),
        persisted,
        former: BTreeMap::new(),
    }
}

fn check_stop(
    node: u64,
    unavailable: &[u64],
    layout: &Layout,
    incomplete: &[StripeState],
    code: &str,
) -> Result<(), String> {
    let voters: Vec<NodeId> = layout.nodes.keys().copied().take(5).collect();
    let unavailable = unavailable.iter().copied().map(NodeId).collect();
    may_stop(
        NodeId(node),
        &unavailable,
        layout,
        &voters,
        &[test_group(code)],
        incomplete,
    )
}

#[test]
fn second_node_must_wait_for_the_first() {
    let layout = cluster(&[2, 2, 2], 1);
    let name = |id: u64| layout.nodes[&NodeId(id)].name.as_str();
    assert_eq!(check_stop(0, &[], &layout, &[], "4+2"), Ok(()));
    let reason = check_stop(2, &[0], &layout, &[], "4+2")
        .expect_err("only the four required shards would remain");
    assert!(
        reason.contains("leave 10 stripes unable to tolerate another node failure")
            && reason.contains(name(0)),
        "{reason}"
    );
    let reason = check_stop(4, &[0, 2], &layout, &[], "4+2")
        .expect_err("only three of the four required shards would remain");
    assert!(
        reason.contains("make 10 stripes unreadable") && reason.contains("2 of 5 voters"),
        "{reason}"
    );
    assert!(
        reason.contains(name(0)) && reason.contains(name(2)) && !reason.contains(name(4)),
        "{reason}"
    );
}

#[test]
fn stop_waits_for_pending_repair() {
    let layout = cluster(&[2, 2, 2], 1);
    let reason = check_stop(
        0,
        &[],
        &layout,
        &[incomplete_stripe(&test_group("4+2"), 0b00_1111)],
        "4+2",
    )
    .expect_err("the node stores one of the last four shards");
    assert!(
        reason.contains("make 1 stripe unreadable")
            && reason.ends_with("waiting for repair to rebuild the missing shards"),
        "{reason}"
    );
    // Node 5 stores none of the remaining shards.
    assert_eq!(
        check_stop(
            5,
            &[],
            &layout,
            &[incomplete_stripe(&test_group("4+2"), 0b00_1111)],
            "4+2"
        ),
        Ok(())
    );
}

#[test]
fn stop_is_allowed_when_waiting_cannot_help() {
    // A single-node cluster is never readable without its node.
    assert_eq!(check_stop(0, &[], &cluster(&[1], 2), &[], "1+1"), Ok(()));
    // The stripe is already unreadable, with or without this node.
    let layout = cluster(&[2, 2, 2], 1);
    assert_eq!(
        check_stop(
            0,
            &[],
            &layout,
            &[incomplete_stripe(&test_group("4+2"), 0b00_0111)],
            "4+2"
        ),
        Ok(())
    );
}
