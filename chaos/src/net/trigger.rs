//! Classifies messages for traces, for the trace hash, and for faults that wait for a particular
//! request.
//!
//! Nothing in this module modifies a message.

use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand},
    wire::v1,
};
use pacsvault_ports::peer::{Reply, Request, RequestError, VerifyShards};

use crate::rng::splitmix;

/// Returns the name of the request type in traces.
pub(super) fn request_kind(request: &Request) -> &'static str {
    match request {
        Request::PutShard(_) => "put-shard",
        Request::GetShard(_) => "get-shard",
        Request::GetLayout(_) => "layout",
        Request::Lookup(_) => "lookup",
        Request::List(_) => "list",
        Request::Propose(_) => "propose",
        Request::Raft(_) => "raft",
        Request::SnapshotFiles(_) => "snapshot-files",
        Request::SnapshotRead(_) => "snapshot-read",
        Request::ReadIndex => "read-index",
        Request::Join(_) => "join",
        Request::InitCluster(_) => "init",
        Request::Status => "status",
        Request::TransferLeader(_) => "transfer-leader",
        Request::Heartbeat(_) => "heartbeat",
        Request::Repair(_) => "repair",
        Request::DrainPlan(_) => "drain-plan",
        Request::OkToStop(_) => "may-stop",
        Request::StartScrub(_) => "scrub-now",
        Request::VerifyShards(_) => "verify-shards",
        Request::JoinShards(_) => "join-shards",
        Request::RunRewriteTask(_) => "rewrite-task",
        Request::Health => "health",
        Request::CheckHealth(_)
        | Request::GetEvidence(_)
        | Request::Ping(_)
        | Request::ProbeLink(_)
        | Request::CheckShard(_)
        | Request::SendGatewayHeartbeat(_) => "monitoring",
        _ => "other",
    }
}

/// Returns a hash of the request's type and of the fields that are cheap to read.
pub(super) fn request_fingerprint(request: &Request) -> u64 {
    let kind_hash = request_kind(request)
        .bytes()
        .fold(0, |word, byte| splitmix(word ^ u64::from(byte)));
    let first_word = |bytes: &[u8]| {
        bytes
            .iter()
            .take(8)
            .fold(0, |word, byte| word << 8 | u64::from(*byte))
    };
    let hash_of = |bytes: &[u8]| {
        let mixed = bytes
            .chunks(8)
            .fold(0_u64, |word, chunk| splitmix(word ^ first_word(chunk)));
        mixed ^ bytes.len() as u64
    };
    let content_hash = match request {
        Request::PutShard(put) => first_word(&put.header.digest.0) ^ put.data.len() as u64,
        Request::GetShard(get) => u64::from(get.id.shard.0) << 32 ^ hash_of(&get.id.write_id.0),
        Request::Raft(message) => hash_of(message),
        Request::Propose(commands) => commands.commands.len() as u64,
        Request::SnapshotRead(v1::SnapshotReadRequest {
            offset_bytes,
            len_bytes,
            ..
        }) => *offset_bytes ^ u64::from(*len_bytes) << 32,
        Request::VerifyShards(VerifyShards { shards, .. }) => shards.len() as u64,
        _ => 0,
    };
    splitmix(kind_hash ^ content_hash)
}

/// Returns an inexpensive hash of a response.
pub(super) fn response_fingerprint(response: &Result<Reply, RequestError>) -> u64 {
    match response {
        Ok(Reply::Raft(message)) => message.len() as u64,
        Ok(Reply::Propose(outcomes)) => outcomes.len() as u64,
        Ok(_) => 0,
        Err(error) => error
            .code
            .as_str()
            .bytes()
            .fold(1, |word, byte| splitmix(word ^ u64::from(byte))),
    }
}

/// A kind of request that a fault waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trigger {
    /// A step of a repair: assigning a task, writing a shard or proposing a relocation.
    Repair,
    /// A client writes a shard.
    Write,
    /// A replica downloads part of a snapshot.
    Snapshot,
    /// A node proposes entries of its audit journal.
    JournalMerge,
}

impl Trigger {
    pub(super) fn matches(self, request: &Request) -> bool {
        match (self, request) {
            (Self::Repair, Request::Repair(_)) => true,
            (Self::Repair, Request::PutShard(put)) => put.repair,
            (Self::Repair, Request::Propose(commands)) => commands
                .iter()
                .any(|command| matches!(command, Command::Relocate(_))),
            (Self::Write, Request::PutShard(put)) => !put.repair,
            (Self::Snapshot, Request::SnapshotRead(_)) => true,
(Self::JournalMerge, Request::Propose(commands)) => commands.iter().any(|command| matches!(command, Command::Governance(command) if matches!(**command, GovernanceCommand::MergeJournal(_)))),
            _ => false,
        }
    }
}
