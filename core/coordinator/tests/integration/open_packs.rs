//! Tests when a write is acknowledged before it is committed.

use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_model::{
    catalog::{Command, open_pack::OpenPackCommand},
    ids::LogIndex,
};
use pacsvault_ports::peer::Class;

use crate::support::{NODES, OPENED_AT, TestCluster, content, key};

fn header(number: u32) -> PutHeader {
    let mut header = PutHeader::new(key(number), "application/dicom");
    header.unused_at = Some(OPENED_AT);
    header
}

/// Returns whether the write was acknowledged before its commit.
async fn is_member(coordinator: &Coordinator, header: PutHeader) -> Result<bool, Class> {
    let write = coordinator.put(header, content(1_000)).await;
    Ok(write.map_err(|error| error.class)?.committed.index == LogIndex(0))
}

/// Writes instances until one is acknowledged through an open pack, and returns its number.
async fn first_member(coordinator: &Coordinator) -> u32 {
    for number in 1..1_000 {
        if is_member(coordinator, header(number)).await == Ok(true) {
            return number;
        }
    }
    panic!("no pack was opened");
}

#[tokio::test]
async fn write_is_a_member_only_if_nothing_can_refuse_it() {
    type Change = fn(&TestCluster, &mut PutHeader);
    let cases: [(Change, Result<bool, Class>); 8] = [
        (|_, _| (), Ok(true)),
        (|_, header| header.unused_at = None, Ok(false)),
        (
            |_, header| header.unused_at = Some(LogIndex(OPENED_AT.0 - 1)),
            Ok(false),
        ),
        (|_, header| header.key = key(1), Ok(false)),
        (
            |_, header| header.on_behalf_of = "other".to_owned(),
            Ok(false),
        ),
        (|_, header| header.strict = true, Ok(false)),
        (|cluster, _| cluster.state().epoch += 1, Ok(false)),
        (
            |cluster, _| cluster.state().full_nodes.extend(1..=NODES),
            Err(Class::Unknown),
        ),
    ];
    for (position, (change, expected)) in cases.into_iter().enumerate() {
        let cluster = TestCluster::new(4, 2);
        let coordinator = cluster.coordinator(|_| ());
        let mut header = header(first_member(&coordinator).await + 1);
        change(&cluster, &mut header);
        assert_eq!(
            is_member(&coordinator, header).await,
            expected,
            "case {position}"
        );
    }
}

#[tokio::test]
async fn member_is_committed_before_another_write_of_its_uid() {
    let cluster = TestCluster::new(4, 2);
    let coordinator = cluster.coordinator(|_| ());
    let number = first_member(&coordinator).await;
    assert_eq!(is_member(&coordinator, header(number)).await, Ok(false));
    let is_member_commit = |command: &Command| match command {
        Command::Commit(commit) if commit.key == key(number) => Some(false),
        Command::OpenPack(command) => {
            matches!(**command, OpenPackCommand::Commit { .. }).then_some(true)
        }
        _ => None,
    };
    let commits = Vec::from_iter(cluster.state().proposed.iter().filter_map(is_member_commit));
    assert_eq!(commits, [true, false]);
}
