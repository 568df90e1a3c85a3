//! The wire format of messages between replicas, which are carried in `Request::Raft` and
//! `Reply::Raft`.
//!
//! # Invariants
//!
//! - Every request is an [`Envelope`], which names the cluster, replica and incarnation of its
//!   recipient.
//! - Every message begins with the format byte.

use bytes::Bytes;
use openraft::{
    AsyncRuntime,
    raft::{
        AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use crate::{
    rows::{
        EntryRow, LogIdRow, MemberRow, MembershipRow, RowError, VoteRow, entry_from_row, entry_row,
    },
    types::{LogId, Types, Vote},
};

/// A request with its sender and recipient.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Envelope {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) cluster: Bytes,
    /// The recipient's replica ID.
    #[prost(uint64, tag = "2")]
    pub(crate) to: u64,
    /// The recipient's incarnation.
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) incarnation: Bytes,
    /// The sender's replica ID.
    #[prost(uint64, tag = "4")]
    pub(crate) from: u64,
    #[prost(oneof = "RequestBody", tags = "5, 6, 7, 8, 9, 10, 14, 20, 21, 22")]
    pub(crate) body: Option<RequestBody>,
    /// The sender's current `host:port`, which may be newer than the address in the layout.
    #[prost(string, tag = "11")]
    pub(crate) address: String,
    /// The last committed entry that the sender knows the recipient to have stored.
    #[prost(message, optional, tag = "12")]
    pub(crate) matched: Option<LogIdRow>,
    /// The last index of the sender's log.
    #[prost(uint64, optional, tag = "13")]
    pub(crate) last_index: Option<u64>,
    /// The sender, if it is a candidate or a leader and the request carries no entries. The
    /// recipient's log may not list the sender yet.
    #[prost(message, optional, tag = "15")]
    pub(crate) candidate: Option<MemberRow>,
}

/// The body of a request.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum RequestBody {
    #[prost(message, tag = "5")]
    Append(Append),
    #[prost(message, tag = "6")]
    Vote(RequestVote),
    #[prost(message, tag = "7")]
    PreVote(RequestVote),
    #[prost(message, tag = "8")]
    Transfer(Transfer),
    #[prost(message, tag = "9")]
    Offer(Offer),
    #[prost(message, tag = "10")]
    Probe(ReplicaIds),
    /// Requests the recipient's match index for the sender.
    #[prost(message, tag = "14")]
    Handshake(HandshakeRequest),
    #[prost(message, tag = "20")]
    Confirm(ConfirmRequest),
    #[prost(message, tag = "21")]
    Membership(MembershipRequest),
    /// A reader on the sender is waiting for an entry.
    #[prost(message, tag = "22")]
    Reader(()),
}

/// Requests the latest membership in the recipient's log.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct MembershipRequest {}

/// The handshake request. The envelope carries all of its information.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct HandshakeRequest {}

/// Requests a confirmation that the recipient can persist entries.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ConfirmRequest {
    /// The index of the last entry that the sender has applied.
    #[prost(uint64, tag = "1")]
    pub(crate) applied: u64,
}

/// Confirms that the responder can persist entries.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct ConfirmReply {
    /// Whether the responder has found corruption in its stores.
    #[prost(bool, tag = "1")]
    pub(crate) is_corrupt: bool,
}

/// A response.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ResponseEnvelope {
    #[prost(oneof = "ResponseBody", tags = "1, 2, 3, 4, 5, 7, 8, 20, 21, 22")]
    pub(crate) body: Option<ResponseBody>,
    /// The responder's wall clock, in milliseconds since the Unix epoch.
    #[prost(uint64, tag = "6")]
    pub(crate) wall_millis: u64,
    /// Whether a reader on the responder has waited for an entry since the last append.
    #[prost(bool, tag = "9")]
    pub(crate) has_readers: bool,
}

/// The body of a response.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum ResponseBody {
    #[prost(message, tag = "1")]
    Append(AppendReply),
    #[prost(message, tag = "2")]
    Vote(VoteReply),
    #[prost(message, tag = "3")]
    Transfer(TransferReply),
    #[prost(message, tag = "4")]
    Offer(OfferReply),
    #[prost(message, tag = "5")]
    Probe(ReplicaIds),
    /// The request was not executed, because the sender's or the recipient's node has a newer
    /// replica ID, given here.
    #[prost(uint64, tag = "7")]
    NewerReplica(u64),
    /// The recipient's match index for the sender. For any request other than a handshake, this
    /// means that the request was not executed because the sender's log ends before this entry.
    #[prost(message, tag = "8")]
    Matched(LogIdRow),
    #[prost(message, tag = "20")]
    Confirm(ConfirmReply),
    #[prost(message, tag = "21")]
    Membership(MembershipRow),
    #[prost(message, tag = "22")]
    Reader(()),
}

/// The members to probe (in a request), or the members that responded (in a response).
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ReplicaIds {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) ids: Vec<u64>,
}

/// Entries to append, or a heartbeat.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Append {
    #[prost(message, optional, tag = "1")]
    pub(crate) vote: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) previous: Option<LogIdRow>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) entries: Vec<EntryRow>,
    #[prost(message, optional, tag = "4")]
    pub(crate) commit: Option<LogIdRow>,
    /// In heartbeats only: the leader's match indexes for the voters and for replicas that replaced
    /// a rolled-back one.
    #[prost(message, repeated, tag = "5")]
    pub(crate) match_indexes: Vec<MatchIndexRow>,
}

/// The last committed entry that a replica is known to store. Term 0 records only that the replica
/// exists.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct MatchIndexRow {
    #[prost(uint64, tag = "1")]
    pub(crate) replica_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
}

/// The stored match indexes of all replicas.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct MatchIndexesRow {
    #[prost(message, repeated, tag = "1")]
    pub(crate) replicas: Vec<MatchIndexRow>,
}

/// The stored ID of the first entry of each term.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TermsRow {
    #[prost(message, repeated, tag = "1")]
    pub(crate) starts: Vec<LogIdRow>,
}

/// The response to an append.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct AppendReply {
    #[prost(enumeration = "AppendReplyKind", tag = "1")]
    pub(crate) kind: i32,
    /// After a conflict: samples of the follower's log, which shorten the leader's search for the
    /// last matching entry.
    #[prost(message, repeated, tag = "2")]
    pub(crate) conflict_hint: Vec<LogIdRow>,
    #[prost(message, optional, tag = "3")]
    pub(crate) vote: Option<VoteRow>,
}

/// The result of an append. Tags are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub(crate) enum AppendReplyKind {
    Unknown = 0,
    Success = 1,
    Conflict = 3,
    HigherVote = 4,
}

/// A vote or pre-vote request.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RequestVote {
    #[prost(message, optional, tag = "1")]
    pub(crate) vote: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) last: Option<LogIdRow>,
    /// The vote of the leader that requested this election, in a leadership transfer.
    #[prost(message, optional, tag = "3")]
    pub(crate) transfer_from: Option<VoteRow>,
}

/// The response to a vote or pre-vote request.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct VoteReply {
    #[prost(message, optional, tag = "1")]
    pub(crate) vote: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) last: Option<LogIdRow>,
    #[prost(bool, tag = "3")]
    pub(crate) granted: bool,
}

/// The leader's request that a follower take over leadership.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Transfer {
    #[prost(message, optional, tag = "1")]
    pub(crate) vote: Option<VoteRow>,
    #[prost(uint64, tag = "2")]
    pub(crate) to: u64,
    #[prost(message, optional, tag = "3")]
    pub(crate) last: Option<LogIdRow>,
}

/// The response to a leadership transfer. Both fields are absent on success.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TransferReply {
    #[prost(message, optional, tag = "1")]
    pub(crate) vote_changed: Option<VotePair>,
    #[prost(message, optional, tag = "2")]
    pub(crate) not_flushed: Option<LogIdPair>,
}

/// Expected and actual vote.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct VotePair {
    #[prost(message, optional, tag = "1")]
    pub(crate) expected: Option<VoteRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) actual: Option<VoteRow>,
}

/// Expected and actual log ID.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct LogIdPair {
    #[prost(message, optional, tag = "1")]
    pub(crate) expected: Option<LogIdRow>,
    #[prost(message, optional, tag = "2")]
    pub(crate) actual: Option<LogIdRow>,
}

/// Announces a snapshot that the recipient can fetch from the sender. The leader repeats the offer
/// until the snapshot is installed.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Offer {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
    #[prost(message, optional, tag = "2")]
    pub(crate) vote: Option<VoteRow>,
    #[prost(message, optional, tag = "3")]
    pub(crate) last: Option<LogIdRow>,
    #[prost(message, optional, tag = "4")]
    pub(crate) membership: Option<MembershipRow>,
    /// The member from which to fetch the snapshot.
    #[prost(message, optional, tag = "5")]
    pub(crate) sender: Option<MemberRow>,
}

/// The response to a snapshot offer, which reports the progress of the transfer.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct OfferReply {
    /// Bytes received so far.
    #[prost(uint64, tag = "1")]
    pub(crate) received_bytes: u64,
    /// The recipient's vote. Present once the snapshot is installed or turns out not to be needed.
    #[prost(message, optional, tag = "2")]
    pub(crate) vote: Option<VoteRow>,
    /// The reason, if the transfer failed.
    #[prost(string, optional, tag = "3")]
    pub(crate) failure: Option<String>,
}

/// Unwraps a required field, or fails with its name.
pub(crate) fn required<T>(value: Option<T>, field: &'static str) -> Result<T, RowError> {
    value.ok_or(RowError::InvalidField(field))
}

fn required_vote(row: Option<VoteRow>) -> Result<Vote, RowError> {
    required(row, "vote").map(Vote::from)
}

fn optional_log_id_row(id: &Option<LogId>) -> Option<LogIdRow> {
    id.as_ref().map(LogIdRow::from)
}

impl MatchIndexRow {
    pub(crate) fn new(replica_id: u64, matched: Option<LogId>) -> Self {
        let LogIdRow { term, index } = optional_log_id_row(&matched).unwrap_or_default();
        Self {
            replica_id,
            index,
            term,
        }
    }
}

impl Append {
    pub(crate) fn new<R: AsyncRuntime>(request: &AppendEntriesRequest<Types<R>>) -> Self {
        Self {
            vote: Some((&request.vote).into()),
            previous: optional_log_id_row(&request.prev_log_id),
            entries: request.entries.iter().map(entry_row).collect(),
            commit: optional_log_id_row(&request.leader_commit),
            match_indexes: Vec::new(),
        }
    }

    pub(crate) fn into_request<R: AsyncRuntime>(
        self,
    ) -> Result<AppendEntriesRequest<Types<R>>, RowError> {
        Ok(AppendEntriesRequest {
            vote: required_vote(self.vote)?,
            prev_log_id: self.previous.map(LogId::from),
            entries: self
                .entries
                .into_iter()
                .map(entry_from_row)
                .collect::<Result<_, _>>()?,
            leader_commit: self.commit.map(LogId::from),
        })
    }
}

impl AppendReply {
    pub(crate) fn new<R: AsyncRuntime>(response: &AppendResult<Types<R>>) -> Self {
        let mut reply = Self::default();
        match response {
            Ok(_) => reply.set_kind(AppendReplyKind::Success),
            Err(AppendError::Conflict { log_id: _, hint }) => {
                reply.set_kind(AppendReplyKind::Conflict);
                let samples = hint.iter().flat_map(|hint| &hint.log_ids);
                reply.conflict_hint = samples.map(LogIdRow::from).collect();
            }
            Err(AppendError::HigherVote(vote)) => {
                reply.set_kind(AppendReplyKind::HigherVote);
                reply.vote = Some(vote.into());
            }
        }
        reply
    }

    /// Converts the reply to an append of the entries after `previous`, up to `last`.
    pub(crate) fn into_response<R: AsyncRuntime>(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<Types<R>>, RowError> {
        match self.kind() {
            AppendReplyKind::Unknown => Err(RowError::InvalidField("append result")),
            AppendReplyKind::Success => Ok(Ok(last)),
            AppendReplyKind::Conflict => {
                let samples = self.conflict_hint.into_iter().map(LogId::from);
                Ok(Err(AppendError::Conflict {
                    log_id: required(previous, "append result")?,
                    hint: Some(ConflictHint::new(samples.collect())),
                }))
            }
            AppendReplyKind::HigherVote => {
                Ok(Err(AppendError::HigherVote(required_vote(self.vote)?)))
            }
        }
    }
}

impl RequestVote {
    pub(crate) fn new<R: AsyncRuntime>(request: &VoteRequest<Types<R>>) -> Self {
        Self {
            vote: Some((&request.vote).into()),
            last: optional_log_id_row(&request.last_log_id),
            transfer_from: request.leadership_transfer_from.as_ref().map(VoteRow::from),
        }
    }

    pub(crate) fn into_request<R: AsyncRuntime>(self) -> Result<VoteRequest<Types<R>>, RowError> {
        let mut request = VoteRequest::new(required_vote(self.vote)?, self.last.map(LogId::from));
        request.leadership_transfer_from = self.transfer_from.map(Vote::from);
        Ok(request)
    }
}

impl VoteReply {
    pub(crate) fn new<R: AsyncRuntime>(response: &VoteResponse<Types<R>>) -> Self {
        Self {
            vote: Some((&response.vote).into()),
            last: optional_log_id_row(&response.last_log_id),
            granted: response.vote_granted,
        }
    }

    pub(crate) fn into_response<R: AsyncRuntime>(self) -> Result<VoteResponse<Types<R>>, RowError> {
        Ok(VoteResponse::new(
            required_vote(self.vote)?,
            self.last.map(LogId::from),
            self.granted,
        ))
    }
}

impl Transfer {
    pub(crate) fn new<R: AsyncRuntime>(request: &TransferLeaderRequest<Types<R>>) -> Self {
        Self {
            vote: Some(request.from_leader().into()),
            to: *request.to_node_id(),
            last: request.last_log_id().map(LogIdRow::from),
        }
    }

    pub(crate) fn into_request<R: AsyncRuntime>(
        self,
    ) -> Result<TransferLeaderRequest<Types<R>>, RowError> {
        Ok(TransferLeaderRequest::new(
            required_vote(self.vote)?,
            self.to,
            self.last.map(LogId::from),
        ))
    }
}

impl TransferReply {
    pub(crate) fn new<R: AsyncRuntime>(response: &TransferLeaderResponse<Types<R>>) -> Self {
        match response {
            Ok(()) => Self::default(),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => Self {
                vote_changed: Some(VotePair {
                    expected: Some(expected.into()),
                    actual: Some(actual.into()),
                }),
                not_flushed: None,
            },
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => Self {
                vote_changed: None,
                not_flushed: Some(LogIdPair {
                    expected: optional_log_id_row(expected),
                    actual: optional_log_id_row(actual),
                }),
            },
        }
    }

    pub(crate) fn into_response<R: AsyncRuntime>(
        self,
    ) -> Result<TransferLeaderResponse<Types<R>>, RowError> {
        if let Some(pair) = self.vote_changed {
            let expected = required_vote(pair.expected)?;
            let actual = required_vote(pair.actual)?;
            return Ok(Err(TransferLeaderError::VoteChanged { expected, actual }));
        }
        if let Some(pair) = self.not_flushed {
            let expected = pair.expected.map(LogId::from);
            let actual = pair.actual.map(LogId::from);
            return Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual }));
        }
        Ok(Ok(()))
    }
}
