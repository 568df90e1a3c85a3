//! Keeps the latest joined shards that have not been stored, by digest. A packer stores one with its
//! next request. Only that request uses them, so a verifier gets an independent result.

use std::collections::VecDeque;

use bytes::Bytes;
use pacsvault_model::ids::Digest;
use parking_lot::Mutex;

/// A typical cluster runs this many packers and verifiers. A shard usually has at most 4 MiB.
const RECENT_JOINS_MAX: usize = 6;

#[derive(Default)]
pub(crate) struct RecentJoins(Mutex<VecDeque<(Digest, Bytes)>>);

impl RecentJoins {
    pub(crate) fn insert(&self, digest: Digest, data: Bytes) {
        let mut joins = self.0.lock();
        joins.truncate(RECENT_JOINS_MAX - 1);
        joins.push_front((digest, data));
    }

    pub(crate) fn take(&self, digest: Digest) -> Option<(Digest, Bytes)> {
        let mut joins = self.0.lock();
        let position = joins.iter().position(|join| join.0 == digest)?;
        joins.remove(position)
    }
}
