//! A replica's Raft ID, and the retirement of a replica that was rolled back.
//!
//! A machine that is restored from a snapshot, or a disk that is restored from an old copy, loses
//! entries that it acknowledged and votes that it granted. Raft tolerates voters that crash, but
//! not voters that lose durable state. A rolled-back replica is therefore *retired*: it is treated
//! as permanently failed, and its node continues as a new replica with a new ID, an empty log and
//! no vote.
//!
//! # Invariants
//!
//! - A replica ID permanently identifies one log. A node generates its next ID itself, greater than
//!   any ID by which it has been addressed. The ID has a random part, so it is new even if the
//!   rollback also erased the node's earlier IDs.
//! - A retired replica never participates again. In the current process its log rejects writes, so
//!   it cannot vote, acknowledge or commit. After a restart, the retirement that is recorded in its
//!   log store takes effect before openraft receives any message.
//! - A retired replica keeps its data until a leader addresses the node by its next ID. That leader
//!   has already removed the old replica with a majority of the other voters. Therefore, if a
//!   majority was rolled back, no node discards data that may be the last copy.
//!
//! # Safety argument
//!
//! After detection, the old replica is a crashed voter and the new replica is a new learner, which
//! is ordinary Raft. Before detection, the lost state can affect a decision only through a quorum
//! in which no member has a record of that state. A replica that starts gives members with such a
//! record time to respond ([`crate::handshake`]).
//!
//! # Limits of detection
//!
//! A rollback goes undetected while every member with a newer record is down. For example, a sole
//! voter that reaches no other node continues to lead. It retires when it does reach one, and the
//! writes that it acknowledged in the meantime are lost. The records are also slightly out of date:
//! only the leader knows which replicas stored the entries that were committed within the last
//! heartbeat interval (see the `match_index` module).
//!
//! The identity is stored under the key `i` in the log store.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::ids::NodeId;
use pacsvault_ports::{
    crash,
    env::Env,
    kv::{Batch, Change, Durability, Kv, KvError},
    peer::{Class, ErrorCode, RequestError},
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    error::Error,
    messages::MatchIndexesRow,
    options::Options,
    rows::{decode_row, encode_row},
    state::APPLIED,
    types::node_of,
};

const KEY: &[u8] = b"i";
/// Sorts after every key in both stores.
const END: &[u8] = &[0xff];

/// The stored record of the replica that owns this log.
#[derive(Clone, PartialEq, prost::Message)]
struct IdentityRow {
    #[prost(bytes = "bytes", tag = "1")]
    cluster: Bytes,
    #[prost(uint64, tag = "2")]
    node: u64,
    #[prost(bytes = "bytes", tag = "3")]
    incarnation: Bytes,
    /// The replica ID, or 0 for the node's first replica, which uses the node ID.
    #[prost(uint64, tag = "4")]
    replica: u64,
    /// The node's next replica ID if this replica is retired, otherwise 0.
    #[prost(uint64, tag = "5")]
    next: u64,
    /// Whether a leader has addressed the node by its next ID.
    #[prost(bool, tag = "6")]
    reset_pending: bool,
    /// The last log index that the node is known to have stored before the rollback.
    #[prost(uint64, tag = "7")]
    missing_up_to: u64,
}

/// Whether a replica may participate in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Participation {
    Active,
    /// The replica was rolled back. It sends no messages and keeps its data until a leader adds its
    /// node as `next`.
    Retired {
        next: u64,
    },
    /// A leader has added the node again. The next start discards the data and begins with an empty
    /// log.
    ResetPending,
}

/// The identity of one replica.
pub(crate) struct Identity {
    log: Arc<dyn Kv>,
    /// Never locked during I/O, which may be stalled, because every status request reads the row.
    row: Mutex<IdentityRow>,
    /// Serializes the changes of the row with their writes to the store.
    write_lock: Mutex<()>,
}

/// Generates a replica ID for the same node that is greater than `greatest`.
///
/// From the most significant bit, the ID consists of a 12-bit counter, 20 random bits and the
/// 32-bit node ID.
fn next_replica_id(greatest: u64, random: u64) -> u64 {
    let counter = ((greatest >> 52) + 1).min(0xfff);
    let random_bits = random & 0xf_ffff;
    let node_id = greatest & u64::from(u32::MAX);
    (counter << 52) | (random_bits << 32) | node_id
}

impl Identity {
    /// Loads the identity from `log`, or creates it. Empties both stores if a reset is pending.
    /// Performs blocking I/O.
    pub(crate) fn open(
        options: &Options,
        env: &dyn Env,
        log: Arc<dyn Kv>,
        state: &dyn Kv,
    ) -> Result<Self, Error> {
        let mut expected = IdentityRow {
            cluster: Bytes::copy_from_slice(&options.cluster.0),
            node: options.node.0,
            incarnation: Bytes::copy_from_slice(&options.incarnation.0),
            ..IdentityRow::default()
        };
        let row = match load_row(options, log.as_ref())? {
            Some(stored) => {
                if stored.reset_pending {
                    reset_stores(log.as_ref(), state, stored)?
                } else {
                    stored
                }
            }
            None if state.get(APPLIED)?.is_some() => {
                // Without its stored vote, this replica could vote twice in one term.
                let message = "a replica whose Raft log is missing; restore the log, or run \
                               `pacsvault-node --reset-replica`";
                return Err(Error::ForeignData(message.into()));
            }
            None => {
                if options.is_replacement() {
                    // The previous ID may be unreadable. If it is greater than this one, the first
                    // message from a leader retires this replica in favor of a still greater ID.
                    expected.replica = next_replica_id(options.node.0, env.random());
                }
                let mut batch = Batch::default();
                batch.put(KEY, encode_row(&expected));
                // CRASH(consensus.8): if this write is lost, the stores are still empty and the
                // next start repeats it.
                crash::point("consensus.8");
                log.write(batch, Durability::Synced)?;
                expected
            }
        };
        Ok(Self {
            log,
            row: Mutex::new(row),
            write_lock: Mutex::new(()),
        })
    }

    fn row(&self) -> MutexGuard<'_, IdentityRow> {
        self.row.lock()
    }

    /// Returns the ID under which openraft runs.
    pub(crate) fn replica_id(&self) -> u64 {
        let row = self.row();
        if row.replica == 0 {
            row.node
        } else {
            row.replica
        }
    }

    /// Returns the ID by which peers should address this node: the next ID if the replica is
    /// retired.
    pub(crate) fn advertised_id(&self) -> u64 {
        let next = self.row().next;
        if next == 0 { self.replica_id() } else { next }
    }

    pub(crate) fn participation(&self) -> Participation {
        let row = self.row();
        match (row.next, row.reset_pending) {
            (0, _) => Participation::Active,
            (next, false) => Participation::Retired { next },
            (_, true) => Participation::ResetPending,
        }
    }

    /// Fails if the replica is retired.
    pub(crate) fn ensure_active(&self) -> Result<(), RequestError> {
        if self.participation() == Participation::Active {
            return Ok(());
        }
        let message =
            "this replica was rolled back and no longer participates in Raft; try another node";
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::RollbackDetected,
            message,
        ))
    }

    /// Returns the last index that the node stored before a rollback, if the replica is retired or
    /// its log, which ends at `last_index`, has not yet caught up to that index.
    pub(crate) fn missing_up_to(&self, last_index: u64) -> Option<u64> {
        let row = self.row();
        (row.next != 0 || last_index < row.missing_up_to).then_some(row.missing_up_to)
    }

    /// Retires this replica, because a peer knows the node as `known_id` or knows that it stored
    /// entries through `missing_up_to`.
    ///
    /// Returns `true` if the replica was active until now. Blocks until the change is durable.
    pub(crate) fn retire(
        &self,
        missing_up_to: u64,
        known_id: u64,
        random: u64,
    ) -> Result<bool, KvError> {
        let _write_guard = self.write_lock.lock();
        let mut row = self.row();
        let previous = row.clone();
        let greatest = previous.node.max(previous.replica).max(known_id);
        if previous.next <= greatest {
            row.next = next_replica_id(greatest, random);
            row.reset_pending = false;
        }
        row.missing_up_to = previous.missing_up_to.max(missing_up_to);
        if *row == previous {
            return Ok(false);
        }
        let mut batch = Batch::default();
        batch.put(KEY, encode_row(&*row));
        drop(row);
        // CRASH(consensus.10): if this write is lost, the replica is active at the next start. A
        // peer with a record of its log then retires it again, before any message between the two
        // has an effect.
        crash::point("consensus.10");
        self.log.write(batch, Durability::Synced)?;
        Ok(previous.next == 0)
    }

    /// Records that a leader addressed the node by its next ID. Blocks until the change is durable.
    pub(crate) fn mark_reset_pending(&self) -> Result<(), KvError> {
        let _write_guard = self.write_lock.lock();
        let mut row = self.row().clone();
        if row.next == 0 || row.reset_pending {
            return Ok(());
        }
        row.reset_pending = true;
        let mut batch = Batch::default();
        batch.put(KEY, encode_row(&row));
        // CRASH(consensus.11): if this write is lost, the leader's next message repeats it.
        crash::point("consensus.11");
        self.log.write(batch, Durability::Synced)?;
        *self.row() = row;
        Ok(())
    }
}

/// Reads the stored identity, if there is one. Fails if it does not match `options`.
fn load_row(options: &Options, log: &dyn Kv) -> Result<Option<IdentityRow>, Error> {
    let Some(value) = log.get(KEY)? else {
        return Ok(None);
    };
    let stored: IdentityRow = decode_row(value).map_err(|error| Error::Corrupt {
        record: "replica identity".into(),
        reason: error.to_string(),
    })?;
    let expected = (
        &options.cluster.0[..],
        options.node.0,
        &options.incarnation.0[..],
    );
    if (&stored.cluster[..], stored.node, &stored.incarnation[..]) != expected {
        return Err(Error::ForeignData(format!(
            "node {} of another incarnation or cluster",
            stored.node
        )));
    }
    Ok(Some(stored))
}

/// Fails if the log was never initialized, or is about to be discarded after a rollback.
pub(crate) fn ensure_log_usable(options: &Options, log: &dyn Kv) -> Result<(), Error> {
    match load_row(options, log)? {
        Some(row) if !row.reset_pending => Ok(()),
        Some(_) => Err(Error::ForeignData(
            "a rolled-back replica that the leader has added again; its old log and catalog can \
             no longer be used"
                .to_owned(),
        )),
        None => Err(Error::ForeignData(
            "a replica that was never initialized".to_owned(),
        )),
    }
}

/// Returns a replica ID for `node` that is greater than all of its IDs in `match_indexes`.
pub(crate) fn unused_replica_id(node: NodeId, match_indexes: &MatchIndexesRow, random: u64) -> u64 {
    let previous = match_indexes
        .replicas
        .iter()
        .map(|record| record.replica_id)
        .filter(|id| node_of(*id) == node);
    next_replica_id(previous.fold(node.0, u64::max), random)
}

/// Returns the ID under which this replica continues as the sole member ([`crate::rescue`]), and
/// the change that stores this ID. The ID is at least `min_id`.
pub(crate) fn sole_member_change(
    options: &Options,
    log: &dyn Kv,
    min_id: u64,
    random: u64,
) -> Result<(u64, Change), Error> {
    let row = load_row(options, log)?
        .ok_or_else(|| Error::ForeignData("a replica that was never initialized".to_owned()))?;
    let previous = row.replica.max(row.next);
    let replica = if min_id > previous {
        min_id
    } else {
        next_replica_id(previous, random)
    };
    let row = IdentityRow {
        replica,
        next: 0,
        reset_pending: false,
        missing_up_to: 0,
        ..row
    };
    Ok((replica, Change::Put(KEY.to_vec(), encode_row(&row))))
}

/// Empties both stores and writes the identity of the next replica to the log store.
fn reset_stores(log: &dyn Kv, state: &dyn Kv, previous: IdentityRow) -> Result<IdentityRow, Error> {
    tracing::warn!(
        code = %ErrorCode::RollbackDetected,
        "resetting the rolled-back replica; it will receive the catalog from the leader"
    );
    let delete_all = || Batch {
        changes: vec![Change::DeleteRange(Vec::new(), END.to_vec())],
    };
    state.write(delete_all(), Durability::Buffered)?;
    // CRASH(consensus.12): the state store may or may not be empty. The identity still marks the
    // reset as pending, so the next start empties both stores.
    crash::point("consensus.12");
    state.flush()?;
    let row = IdentityRow {
        replica: previous.next,
        next: 0,
        reset_pending: false,
        ..previous
    };
    let mut batch = delete_all();
    batch.put(KEY, encode_row(&row));
    // CRASH(consensus.13): the batch is atomic. A crash leaves either the old log, which is reset
    // again, or the empty log of the next replica.
    crash::point("consensus.13");
    log.write(batch, Durability::Synced)?;
    Ok(row)
}
