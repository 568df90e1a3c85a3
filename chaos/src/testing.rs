//! Fixtures shared by the unit tests of several checks.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, StripeRecord, command::Deletion},
    encryption::{Details, Encryption, SALT_BYTES, stored_bytes},
    ids::{
        Digest, LayoutVersion, LogIndex, ObjectKey, Term, VersionNumber, VolumeId, WallMillis,
        WriteId,
    },
    layout::{DurabilityTarget, Failures, profile::Code},
    origin::{Origin, Principal, RequestId},
};

/// Returns the object key that all test records use.
pub(crate) fn object_key() -> ObjectKey {
    "t/1.2/3/4".parse().expect("the key is valid")
}

/// Returns a write ID with a start time of 1 s.
pub(crate) fn write_id(number: u8) -> WriteId {
    WriteId::new(WallMillis(1_000), u128::from(number))
}

pub(crate) fn origin() -> Origin {
    Origin::new(Principal::Gateway("main".to_owned()), RequestId::new(1))
}

/// Returns a deletion by the log entry at `index`.
pub(crate) fn deletion(index: u64) -> Option<Deletion> {
    Some(Deletion {
        index: LogIndex(index),
        origin: origin(),
    })
}

pub(crate) fn volume(number: u8) -> VolumeId {
    VolumeId([number; 16])
}

/// Returns a version with one 2+1 stripe on the first three volumes, committed by log entry 7.
pub(crate) fn record(number: u8, version: u32, content: &[u8]) -> CommittedVersion {
    let stripe = StripeRecord {
        stripe_bytes: stored_bytes(content.len() as u64),
        salt: [0; SALT_BYTES],
        shard_root: Digest::of(content),
        placement: (0..3).map(volume).collect(),
        persisted: 0b111,
    };
    let commit = CommitRecord {
        write_id: write_id(number),
        key: object_key(),
        size_bytes: content.len() as u64,
        content_id: Digest::of(content),
        profile: "standard".parse().expect("the name is valid"),
        profile_version: 1,
        code: Code::new(2, 1).expect("the code is valid"),
        layout: LayoutVersion(1),
        stripes: vec![stripe],
        media_type: String::new(),
        encryption: Encryption::placeholder(write_id(number)),
        strict: false,
        coordinator: String::new(),
    };
    CommittedVersion {
        commit,
        version: VersionNumber(version),
        durability_target: DurabilityTarget::single(Failures { sites: 1, nodes: 0 }),
        durability: Vec::new(),
        degraded: false,
        term: Term(1),
        index: LogIndex(7),
        time: WallMillis(1),
        origin: origin(),
        deleted: None,
        highest_version: None,
        settings: pacsvault_model::wire::v1::VersionSettings::default(),
        relocations: BTreeMap::new(),
        details: Some(Arc::new(Details {
            digest: Digest::of(content),
            document: None,
            attributes: Vec::new(),
        })),
    }
}
