//! The entry points through which `tests/fuzz` reaches the private Raft message format.
//!
//! They decode a message and convert it to openraft's types. They do not deliver it to a replica.

use bytes::Bytes;
use pacsvault_model::ids::Incarnation;

use crate::{
    Member, TokioRuntime,
    messages::{
        Append, AppendReply, AppendReplyKind, Envelope, LogIdPair, MatchIndexRow, Offer,
        RequestBody, RequestVote, ResponseBody, ResponseEnvelope, Transfer, TransferReply,
        VotePair, VoteReply,
    },
    rows::{
        EntryRow, LogIdRow, MemberRow, MembershipRow, PayloadRow, VoteRow, VotersRow, decode_row,
        encode_row, member_from_row, member_row, membership_from_row, snapshot_meta,
    },
};

const LOG_ID: LogIdRow = LogIdRow { term: 2, index: 9 };
const VOTE: VoteRow = VoteRow {
    term: 2,
    node: 1,
    committed: true,
};

/// Returns whether `input` is a well-formed request.
pub fn request(input: &[u8]) -> bool {
    let envelope = decode_row::<Envelope>(input.to_vec());
    let Some(body) = envelope.ok().and_then(|envelope| envelope.body) else {
        return false;
    };
    match body {
        RequestBody::Append(append) => append.into_request::<TokioRuntime>().is_ok(),
        RequestBody::Vote(vote) | RequestBody::PreVote(vote) => {
            vote.into_request::<TokioRuntime>().is_ok()
        }
        RequestBody::Transfer(transfer) => transfer.into_request::<TokioRuntime>().is_ok(),
        RequestBody::Offer(offer) => {
            let meta = offer.membership.map(|row| snapshot_meta(offer.last, row));
            let sender = offer.sender.map(member_from_row);
            matches!(
                (offer.vote, meta, sender),
                (Some(_), Some(Ok(_)), Some(Ok(_)))
            )
        }
        RequestBody::Probe(_)
        | RequestBody::Handshake(_)
        | RequestBody::Reader(())
        | RequestBody::Confirm(_)
        | RequestBody::Membership(_) => true,
    }
}

/// Returns whether `input` is a well-formed response.
pub fn response(input: &[u8]) -> bool {
    let envelope = decode_row::<ResponseEnvelope>(input.to_vec());
    let Some(body) = envelope.ok().and_then(|envelope| envelope.body) else {
        return false;
    };
    match body {
        ResponseBody::Append(reply) => reply
            .into_response::<TokioRuntime>(Some(LOG_ID.into()), None)
            .is_ok(),
        ResponseBody::Vote(reply) => reply.into_response::<TokioRuntime>().is_ok(),
        ResponseBody::Transfer(reply) => reply.into_response::<TokioRuntime>().is_ok(),
        ResponseBody::Membership(row) => membership_from_row(row).is_ok(),
        ResponseBody::Offer(_)
        | ResponseBody::Probe(_)
        | ResponseBody::NewerReplica(_)
        | ResponseBody::Matched(_)
        | ResponseBody::Reader(())
        | ResponseBody::Confirm(_) => true,
    }
}

/// Returns an example of each request that needs a conversion.
pub fn request_seeds() -> Vec<Vec<u8>> {
    let membership = MembershipRow {
        log_id: Some(LOG_ID),
        configs: vec![VotersRow { ids: vec![1, 2] }, VotersRow { ids: vec![1, 3] }],
        members: (1..=3).map(example_member).collect(),
    };
    let entry = |offset, payload| EntryRow {
        term: LOG_ID.term,
        index: LOG_ID.index + offset,
        payload: Some(payload),
    };
    let bodies = [
        RequestBody::Append(Append {
            vote: Some(VOTE),
            previous: Some(LOG_ID),
            entries: vec![
                entry(1, PayloadRow::Blank(true)),
                entry(2, PayloadRow::Normal(Bytes::from_static(b"commands"))),
                entry(3, PayloadRow::Membership(membership.clone())),
            ],
            commit: Some(LOG_ID),
            match_indexes: vec![MatchIndexRow::new(2, Some(LOG_ID.into()))],
        }),
        RequestBody::Vote(RequestVote {
            vote: Some(VOTE),
            last: Some(LOG_ID),
            transfer_from: None,
        }),
        RequestBody::Transfer(Transfer {
            vote: Some(VOTE),
            to: 2,
            last: Some(LOG_ID),
        }),
        RequestBody::Offer(Offer {
            id: "snapshot".to_owned(),
            vote: Some(VOTE),
            last: Some(LOG_ID),
            membership: Some(membership),
            sender: Some(example_member(1)),
        }),
    ];
    let encode = |body| {
        encode_row(&Envelope {
            body: Some(body),
            ..Envelope::default()
        })
    };
    bodies.map(encode).into()
}

/// Returns an example of each response that needs a conversion.
pub fn response_seeds() -> Vec<Vec<u8>> {
    let bodies = [
        ResponseBody::Append(AppendReply {
            kind: AppendReplyKind::HigherVote.into(),
            conflict_hint: vec![LOG_ID],
            vote: Some(VOTE),
        }),
        ResponseBody::Vote(VoteReply {
            vote: Some(VOTE),
            last: Some(LOG_ID),
            granted: true,
        }),
        ResponseBody::Transfer(TransferReply {
            vote_changed: Some(VotePair {
                expected: Some(VOTE),
                actual: Some(VOTE),
            }),
            not_flushed: Some(LogIdPair {
                expected: Some(LOG_ID),
                actual: Some(LOG_ID),
            }),
        }),
    ];
    let encode = |body| {
        encode_row(&ResponseEnvelope {
            body: Some(body),
            ..ResponseEnvelope::default()
        })
    };
    bodies.map(encode).into()
}

fn example_member(id: u64) -> MemberRow {
    let member = Member {
        address: format!("192.0.2.{id}:7000"),
        name: format!("node-{id}").parse().ok(),
        site: "east".parse().ok(),
        incarnation: Incarnation([1; 16]),
    };
    member_row(id, &member)
}
