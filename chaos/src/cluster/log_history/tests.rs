//! Tests of authorized and unauthorized shard deletions.

use pacsvault_model::{
    catalog::command::{Relocate, Replace},
    checksum::chunk_crcs,
    ids::{ShardIndex, VolumeId},
    layout::profile::Code,
    pack::{PackExtent, PackManifest, pack_key},
    shard::build_headers,
};
use pacsvault_volume::format::Record;

use super::*;
use crate::testing::{deletion, object_key, origin, record, write_id};

const VOLUME: VolumeId = VolumeId([1; 16]);
const BEFORE_EXPIRY: WallMillis = WallMillis(2_000);
const AFTER_EXPIRY: WallMillis = WallMillis(2_000 + WRITE_WINDOW_MILLIS);

fn shard(number: u8) -> ShardId {
    ShardId {
        write_id: write_id(number),
        stripe: StripeIndex(0),
        shard: ShardIndex(1),
    }
}

fn append_entry(history: &LogHistory, index: u64, time: WallMillis, commands: Vec<Command>) {
    let bytes = Entry {
        time,
        proposals: vec![Proposal::new(origin(), commands)],
    }
    .encode();
    history.record_entry(Term(1), LogIndex(index), Some(&bytes));
}

/// Returns a history in which entry 7 commits write 1, entry 9 relocates it, entry 11 re-encodes it
/// and entry 13 deletes the version.
fn history() -> LogHistory {
    let history = LogHistory::default();
    let commit = record(1, 1, b"content").commit;
    append_entry(
        &history,
        7,
        BEFORE_EXPIRY,
        vec![Command::Commit(Box::new(commit.clone()))],
    );
    let relocate = Relocate {
        write_id: write_id(1),
        stripe: StripeIndex(0),
        expected: Vec::new(),
        persisted: 0,
        moves: Vec::new(),
        not_after: BEFORE_EXPIRY,
    };
    append_entry(
        &history,
        9,
        BEFORE_EXPIRY,
        vec![Command::Relocate(relocate)],
    );
    let replace = Replace {
        commit,
        version: VersionNumber(1),
        replaces: write_id(1),
    };
    append_entry(
        &history,
        11,
        BEFORE_EXPIRY,
        vec![Command::Replace(Box::new(replace))],
    );
    append_entry(
        &history,
        13,
        BEFORE_EXPIRY,
        vec![Command::Delete {
            key: object_key(),
            version: None,
        }],
    );
    history
}

fn committed_version(deleted: Option<u64>) -> CommittedVersion {
    CommittedVersion {
        deleted: deleted.and_then(deletion),
        ..record(1, 1, b"content")
    }
}

fn check(authority: u64, committed: Option<&CommittedVersion>) -> Result<(), String> {
    history().check_deletion(shard(1), LogIndex(authority), committed)
}

#[test]
fn recovered_member_reports_only_the_volume_that_lacks_its_shard() {
    let placement = [VolumeId([1; 16]), VolumeId([2; 16]), VolumeId([3; 16])];
    let mut commit = record(1, 1, b"content").commit;
    commit.stripes[0].placement = placement.to_vec();
    commit.stripes[0].persisted = 0b100;
    let command = OpenPackCommand::Commit {
        commit,
        unreachable: 0b010,
    };
    let history = LogHistory::default();

    append_entry(&history, 7, BEFORE_EXPIRY, vec![command.into()]);

    assert_eq!(
        history.take_incomplete_volumes(),
        BTreeSet::from([placement[0]])
    );
}

#[test]
fn authorized_deletions_pass() {
    assert_eq!(
        check(7, Some(&committed_version(None))),
        Ok(()),
        "a copy left by its write"
    );
    assert_eq!(
        check(9, Some(&committed_version(None))),
        Ok(()),
        "a copy left by a move"
    );
    assert_eq!(
        check(9, Some(&committed_version(Some(13)))),
        Ok(()),
        "a copy left by a move of a version that was deleted later"
    );
    assert_eq!(
        check(11, Some(&committed_version(Some(11)))),
        Ok(()),
        "a former encoding"
    );
    assert_eq!(
        check(13, Some(&committed_version(Some(13)))),
        Ok(()),
        "a deleted version"
    );
}

#[test]
fn unauthorized_deletions_are_reported() {
    let assert_rejected = |authority, committed: Option<&CommittedVersion>, expected: &str| {
        let message = check(authority, committed).expect_err("the deletion is invalid");
        assert!(message.contains(expected), "{message}");
    };
    assert_rejected(8, Some(&committed_version(None)), "no log has that entry");
    assert_rejected(14, None, "no log has that entry");
    assert_rejected(
        13,
        Some(&committed_version(None)),
        "does not apply to this committed shard",
    );
    assert_rejected(
        11,
        Some(&committed_version(None)),
        "does not apply to this committed shard",
    );
    assert_rejected(
        13,
        Some(&committed_version(Some(11))),
        "does not apply to this committed shard",
    );
    // These entries exist but apply to a different write.
    let history = history();
    let other = CommittedVersion {
        deleted: deletion(13),
        ..record(2, 5, b"other")
    };
    for authority in [7, 9, 11] {
        assert!(
            history
                .check_deletion(shard(2), LogIndex(authority), Some(&other))
                .is_err(),
            "{authority}"
        );
    }
    assert_rejected(13, None, "could still be committed");
}

/// Regression test for seed 325, in which a re-encoding left a surplus copy on a slow node.
#[test]
fn replace_entry_authorizes_deleting_surplus_copies() {
    let history = history();
    let later = CommittedVersion {
        index: LogIndex(15),
        ..record(3, 1, b"content")
    };
    let replace = Replace {
        commit: later.commit.clone(),
        version: VersionNumber(1),
        replaces: write_id(1),
    };
    append_entry(
        &history,
        15,
        BEFORE_EXPIRY,
        vec![Command::Replace(Box::new(replace))],
    );
    assert_eq!(
        history.check_deletion(shard(3), LogIndex(15), Some(&later)),
        Ok(())
    );
    assert!(
        history
            .check_deletion(shard(3), LogIndex(11), Some(&later))
            .is_err(),
        "entry 11 applies to another encoding"
    );
    let other = CommittedVersion {
        index: LogIndex(15),
        ..record(2, 1, b"content")
    };
    assert!(
        history
            .check_deletion(shard(2), LogIndex(15), Some(&other))
            .is_err(),
        "the shard belongs to neither encoding"
    );
}

#[test]
fn uncommitted_write_may_be_deleted_after_it_expires() {
    let history = history();
    append_entry(&history, 20, AFTER_EXPIRY, vec![Command::RetryQuarantined]);
    // A later entry with an earlier timestamp does not move cluster time backward.
    append_entry(&history, 21, BEFORE_EXPIRY, vec![Command::RetryQuarantined]);
    assert_eq!(history.check_deletion(shard(3), LogIndex(21), None), Ok(()));
    assert!(
        history
            .check_deletion(shard(3), LogIndex(13), None)
            .is_err(),
        "the write had not expired at entry 13"
    );
    assert!(
        history
            .check_deletion(shard(1), LogIndex(21), Some(&committed_version(None)))
            .is_err(),
        "a committed write does not expire"
    );
}

#[test]
fn pack_entries_release_only_unused_writes() {
    let key = object_key();
    let mut pack = record(9, 1, b"two members");
    pack.commit.key = pack_key(&key.tenant, &key.collection(), write_id(9));
    let member = |number: u8| PackMember {
        key: object_key(),
        version: VersionNumber(number.into()),
        time: BEFORE_EXPIRY,
        source: Some(write_id(number)),
        size_bytes: 1,
        content_id: pack.commit.content_id,
        media_type: String::new(),
        extent: PackExtent {
            offset: number.into(),
            length: 1,
        },
        details: vec![0; 8].into(),
        study: Default::default(),
        series: Default::default(),
    };
    let prepare = PackCommand::Prepare {
        commit: pack.commit.clone(),
        manifest: PackManifest {
            members: vec![member(1), member(2)],
        },
    };
    let activate = PackCommand::Activate {
        write_id: write_id(9),
    };
    let delete = |version| Command::Delete {
        key: object_key(),
        version: Some(VersionNumber(version)),
    };
    let commands = [
        Command::Pack(Box::new(prepare)),
        Command::Pack(Box::new(activate)),
        delete(1),
        delete(2),
    ];
    let history = LogHistory::default();
    for (command, index) in commands.into_iter().zip(20..) {
        append_entry(&history, index, BEFORE_EXPIRY, vec![command]);
    }
    // In each case, the catalog claims that the entry has released the write.
    let may_release = |write: &CommittedVersion, index: u64| {
        let released = CommittedVersion {
            deleted: deletion(index),
            ..write.clone()
        };
        let shard = ShardId {
            write_id: write.commit.write_id,
            ..shard(0)
        };
        history
            .check_deletion(shard, LogIndex(index), Some(&released))
            .is_ok()
    };

    let original = record(1, 1, b"content");
    assert!(!may_release(&original, 20), "the pack is only pending");
    assert!(may_release(&original, 21));
    assert!(
        !may_release(&record(3, 3, b"other"), 21),
        "the write is not in the pack"
    );
    assert!(!may_release(&pack, 22), "one member is live");
    assert!(may_release(&pack, 23));
}

/// Returns the buffers with which a volume would write these deletions.
fn tombstone_write(authority: u64, shards: &[ShardId]) -> Vec<Vec<u8>> {
    let mut payload = Vec::new();
    shards.iter().for_each(|id| {
        Tombstone {
            id: *id,
            sequence: 1,
            offset: 8192,
        }
        .encode(&mut payload)
    });
    let body = RecordBody::Tombstones {
        authority: LogIndex(authority),
    };
    let record = Record::new(VOLUME, body, payload.len() as u64, chunk_crcs(&payload));
    vec![record.encode(), payload, vec![0; 100]]
}

fn check_parts(history: &LogHistory, parts: &[Vec<u8>]) -> Result<u64, String> {
    let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
    history.check_write(VOLUME, &parts, |id| {
        Some((id == write_id(1)).then(|| committed_version(Some(13))))
    })
}

#[test]
fn every_tombstone_in_a_write_is_checked() {
    let history = history();
    assert_eq!(check_parts(&history, &[vec![7; 512]]), Ok(0));
    let authorized = tombstone_write(13, &[shard(1)]);
    assert_eq!(check_parts(&history, &authorized), Ok(1));
    assert_eq!(
        check_parts(&history, &authorized),
        Ok(0),
        "compaction may copy a tombstone"
    );
    assert_eq!(
        check_parts(&history, &tombstone_write(0, &[shard(1)])),
        Ok(0),
        "the shard is already deleted"
    );
    let mut unauthorized = tombstone_write(13, &[shard(1)]);
    unauthorized.extend(tombstone_write(13, &[shard(1), shard(5)]));
    let message =
        check_parts(&history, &unauthorized).expect_err("the last tombstone is unauthorized");
    assert!(message.contains(&shard(5).to_string()), "{message}");
}

#[test]
fn deletion_without_entry_requires_a_superseding_record() {
    let history = history();
    let shard_write = |id| {
        let (_, headers) = build_headers(
            write_id(5),
            StripeIndex(0),
            Code::new(2, 1).expect("2+1 is a valid erasure code"),
            4,
            &Default::default(),
            &shards(),
        );
        let header = headers
            .into_iter()
            .find(|header| header.id == id)
            .expect("the shard is in the stripe");
        let len = 2;
        let crcs = header.chunk_crcs.clone();
        vec![
            Record::new(VOLUME, RecordBody::Shard(header), len, crcs).encode(),
            vec![7; 2],
        ]
    };
    assert!(
        check_parts(&history, &tombstone_write(0, &[shard(5)])).is_err(),
        "nothing was written"
    );
    let history = super::tests::history();
    assert_eq!(check_parts(&history, &shard_write(shard(5))), Ok(0));
    let mut torn = tombstone_write(0, &[shard(5)]);
    torn.extend(shard_write(shard(5)));
    let message = check_parts(&history, &torn)
        .expect_err("a crash may tear the batch that contains the replacement");
    assert!(message.contains("no other record"), "{message}");
    let history = super::tests::history();
    assert_eq!(check_parts(&history, &shard_write(shard(5))), Ok(0));
    assert_eq!(
        check_parts(&history, &shard_write(shard(5))),
        Ok(0),
        "the shard is written again"
    );
    assert_eq!(
        check_parts(&history, &tombstone_write(0, &[shard(5)])),
        Ok(0),
        "the second record supersedes the first"
    );
    assert_eq!(
        check_parts(&history, &tombstone_write(0, &[shard(5)])),
        Ok(0),
        "the tombstone is copied"
    );
    let mut last = tombstone_write(0, &[shard(5)]);
    last[1].clear();
    Tombstone {
        id: shard(5),
        sequence: 2,
        offset: 0,
    }
    .encode(&mut last[1]);
    let record = Record::new(
        VOLUME,
        RecordBody::Tombstones {
            authority: LogIndex(0),
        },
        last[1].len() as u64,
        chunk_crcs(&last[1]),
    );
    last[0] = record.encode();
    let message = check_parts(&history, &last).expect_err("the only remaining record is deleted");
    assert!(message.contains("no other record"), "{message}");
}

fn shards() -> Vec<Vec<u8>> {
    vec![vec![7; 2]; 3]
}

#[test]
fn rows_that_are_not_entries_are_ignored() {
    let history = LogHistory::default();
    let mut batch = Batch::default();
    batch.changes.push(Change::Put(b"v".to_vec(), vec![1]));
    batch
        .changes
        .push(Change::Put(b"e12345678".to_vec(), vec![9]));
    history.record_batch(&batch);
    assert!(history.state().entries.is_empty(), "no entries");
    assert!(!history.is_replaced(write_id(1)));
}

#[test]
fn replace_entry_marks_the_write_as_replaced() {
    assert!(super::tests::history().is_replaced(write_id(1)));
}
