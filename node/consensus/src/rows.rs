//! The encoding of log IDs, votes, members, memberships and entries, for both storage and messages.
//!
//! # Invariants
//!
//! - Every encoded value begins with [`FORMAT`].
//! - Decoding an encoded value returns the original.
//! - A value with another format byte, or without a required field, is an error and never decodes
//!   to a default.

use bytes::Bytes;
use openraft::EntryPayload;
use pacsvault_model::ids::Incarnation;
use prost::Message;

use crate::types::{
    EncodedEntry, Entry, LeaderId, LogId, Member, Membership, SnapshotMeta, StoredMembership, Vote,
    log_id,
};

/// First byte of every stored value and of every message.
pub(crate) const FORMAT: u8 = 1;

/// An error in decoding a stored value or a message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RowError {
    /// The first byte is not [`FORMAT`].
    #[error("unsupported format version {0:?}")]
    Format(Option<u8>),
    /// The bytes are not a valid protobuf message of the expected type.
    #[error("invalid protobuf encoding: {0}")]
    Decode(String),
    /// A required field is missing or malformed.
    #[error("{0} is missing or malformed")]
    InvalidField(&'static str),
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct LogIdRow {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct VoteRow {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) node: u64,
    #[prost(bool, tag = "3")]
    pub(crate) committed: bool,
}

/// A node of a membership.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MemberRow {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) address: String,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(string, tag = "4")]
    pub(crate) site: String,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) incarnation: Bytes,
}

/// One voter set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VotersRow {
    #[prost(uint64, repeated, tag = "1")]
    pub(crate) ids: Vec<u64>,
}

/// A membership. A [`StoredMembership`] also includes the log ID of the entry that set it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MembershipRow {
    #[prost(message, optional, tag = "1")]
    pub(crate) log_id: Option<LogIdRow>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) configs: Vec<VotersRow>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) members: Vec<MemberRow>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct EntryRow {
    #[prost(uint64, tag = "1")]
    pub(crate) term: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) index: u64,
    #[prost(oneof = "PayloadRow", tags = "3, 4, 5")]
    pub(crate) payload: Option<PayloadRow>,
}

/// The payload of an entry.
#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum PayloadRow {
    /// The empty entry with which a leader begins its term.
    #[prost(bool, tag = "3")]
    Blank(bool),
    /// Encoded commands.
    #[prost(bytes = "bytes", tag = "4")]
    Normal(Bytes),
    #[prost(message, tag = "5")]
    Membership(MembershipRow),
}

/// Encodes `row` as the format byte followed by the protobuf message.
pub(crate) fn encode_row(row: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(1 + row.encoded_len());
    bytes.push(FORMAT);
    row.encode_raw(&mut bytes);
    bytes
}

/// Decodes the output of [`encode_row`].
pub(crate) fn decode_row<M: Message + Default>(bytes: impl Into<Bytes>) -> Result<M, RowError> {
    let mut bytes: Bytes = bytes.into();
    match bytes.first() {
        Some(&FORMAT) => {}
        other => return Err(RowError::Format(other.copied())),
    }
    M::decode(bytes.split_off(1)).map_err(|error| RowError::Decode(error.to_string()))
}

impl From<&LogId> for LogIdRow {
    fn from(id: &LogId) -> Self {
        Self {
            term: id.leader_id.term,
            index: id.index,
        }
    }
}

impl From<LogIdRow> for LogId {
    fn from(row: LogIdRow) -> Self {
        log_id(row.term, row.index)
    }
}

impl From<&Vote> for VoteRow {
    fn from(vote: &Vote) -> Self {
        Self {
            term: vote.leader_id.term,
            node: vote.leader_id.voted_for,
            committed: vote.committed,
        }
    }
}

impl From<VoteRow> for Vote {
    fn from(row: VoteRow) -> Self {
        Self {
            leader_id: LeaderId {
                term: row.term,
                voted_for: row.node,
            },
            committed: row.committed,
        }
    }
}

pub(crate) fn member_row(id: u64, member: &Member) -> MemberRow {
    MemberRow {
        id,
        address: member.address.clone(),
        name: member
            .name
            .as_ref()
            .map(|name| name.as_str().to_owned())
            .unwrap_or_default(),
        site: member
            .site
            .as_ref()
            .map(|site| site.as_str().to_owned())
            .unwrap_or_default(),
        incarnation: Bytes::copy_from_slice(&member.incarnation.0),
    }
}

/// Converts a row to a member. The name and site are empty only for members created by tests.
pub(crate) fn member_from_row(row: MemberRow) -> Result<Member, RowError> {
    let name = match row.name.as_str() {
        "" => None,
        text => Some(
            text.parse()
                .map_err(|_| RowError::InvalidField("member name"))?,
        ),
    };
    let site = match row.site.as_str() {
        "" => None,
        text => Some(
            text.parse()
                .map_err(|_| RowError::InvalidField("member site"))?,
        ),
    };
    let incarnation = Incarnation::from_slice(&row.incarnation)
        .ok_or(RowError::InvalidField("member incarnation"))?;
    Ok(Member {
        address: row.address,
        name,
        site,
        incarnation,
    })
}

fn bare_membership_row(membership: &Membership) -> MembershipRow {
    MembershipRow {
        log_id: None,
        configs: membership
            .get_joint_config()
            .iter()
            .map(|config| VotersRow {
                ids: config.iter().copied().collect(),
            })
            .collect(),
        members: membership
            .nodes()
            .map(|(id, node)| member_row(*id, node))
            .collect(),
    }
}

fn bare_membership_from_row(row: MembershipRow) -> Result<Membership, RowError> {
    let configs: Vec<_> = row
        .configs
        .into_iter()
        .map(|voters| voters.ids.into_iter().collect())
        .collect();
    let mut nodes = std::collections::BTreeMap::new();
    for member_row in row.members {
        nodes.insert(member_row.id, member_from_row(member_row)?);
    }
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|_| RowError::InvalidField("membership"))
}

pub(crate) fn membership_row(stored: &StoredMembership) -> MembershipRow {
    MembershipRow {
        log_id: stored.log_id().as_ref().map(LogIdRow::from),
        ..bare_membership_row(stored.membership())
    }
}

pub(crate) fn membership_from_row(row: MembershipRow) -> Result<StoredMembership, RowError> {
    let id = row.log_id.map(LogId::from);
    Ok(StoredMembership::new(id, bare_membership_from_row(row)?))
}

/// Converts an entry to a row. The command bytes are shared, not copied.
pub(crate) fn entry_row(entry: &Entry) -> EntryRow {
    let payload = match &entry.payload {
        EntryPayload::Blank => PayloadRow::Blank(true),
        EntryPayload::Normal(data) => PayloadRow::Normal(data.0.clone()),
        EntryPayload::Membership(membership) => {
            PayloadRow::Membership(bare_membership_row(membership))
        }
    };
    EntryRow {
        term: entry.log_id.leader_id.term,
        index: entry.log_id.index,
        payload: Some(payload),
    }
}

pub(crate) fn entry_from_row(row: EntryRow) -> Result<Entry, RowError> {
    let payload = match row.payload.ok_or(RowError::InvalidField("entry payload"))? {
        PayloadRow::Blank(_) => EntryPayload::Blank,
        PayloadRow::Normal(bytes) => EntryPayload::Normal(EncodedEntry(bytes)),
        PayloadRow::Membership(row) => EntryPayload::Membership(bare_membership_from_row(row)?),
    };
    Ok(Entry {
        log_id: log_id(row.term, row.index),
        payload,
    })
}

/// Builds snapshot metadata from the last log ID and the membership in a snapshot offer.
pub(crate) fn snapshot_meta(
    last: Option<LogIdRow>,
    row: MembershipRow,
) -> Result<SnapshotMeta, RowError> {
    Ok(SnapshotMeta {
        last_log_id: last.map(LogId::from),
        last_membership: membership_from_row(row)?,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use pacsvault_model::ids::{LogIndex, Term};

    use super::*;
    use crate::log_store::decode_log_row;

    fn joint_membership() -> Membership {
        let member = |n: u8| Member {
            address: format!("10.0.0.{n}:7000"),
            name: Some(format!("node-{n}").parse().expect("a name")),
            site: Some("east".parse().expect("a name")),
            incarnation: Incarnation([n; 16]),
        };
        let nodes: BTreeMap<u64, Member> = (1..=4).map(|n| (u64::from(n), member(n))).collect();
        Membership::new(
            vec![BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])],
            nodes,
        )
        .expect("a membership")
    }

    #[test]
    fn entries_round_trip() {
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(EncodedEntry(Bytes::from_static(b"commands"))),
            EntryPayload::Normal(EncodedEntry(Bytes::new())),
            EntryPayload::Membership(joint_membership()),
        ] {
            let original = Entry {
                log_id: log_id(7, 42),
                payload,
            };
            let decoded =
                entry_from_row(decode_row(encode_row(&entry_row(&original))).expect("readable"))
                    .expect("an entry");
            assert_eq!(original, decoded);
        }
    }

    #[test]
    fn only_entry_rows_decode_to_commands() {
        let row = |payload| {
            encode_row(&entry_row(&Entry {
                log_id: log_id(7, 42),
                payload,
            }))
        };
        let expected = |commands| Some((Term(7), LogIndex(42), commands));
        let commands = Bytes::from_static(b"commands");
        assert_eq!(
            decode_log_row(
                b"e00000042",
                &row(EntryPayload::Normal(EncodedEntry(commands.clone())))
            ),
            expected(Some(commands))
        );
        assert_eq!(
            decode_log_row(b"e00000042", &row(EntryPayload::Blank)),
            expected(None)
        );
        assert_eq!(decode_log_row(b"c", &row(EntryPayload::Blank)), None);
        assert_eq!(decode_log_row(b"e00000042", b"\x02"), None);
    }

    #[test]
    fn memberships_round_trip() {
        for original in [
            StoredMembership::default(),
            StoredMembership::new(Some(log_id(1, 2)), joint_membership()),
        ] {
            assert_eq!(
                membership_from_row(
                    decode_row(encode_row(&membership_row(&original))).expect("readable")
                ),
                Ok(original)
            );
        }
    }

    #[test]
    fn votes_round_trip() {
        for committed in [false, true] {
            let vote = Vote {
                leader_id: LeaderId {
                    term: 3,
                    voted_for: 9,
                },
                committed,
            };
            assert_eq!(
                Vote::from(
                    decode_row::<VoteRow>(encode_row(&VoteRow::from(&vote))).expect("readable")
                ),
                vote
            );
        }
    }

    #[test]
    fn invalid_encoding_is_rejected() {
        assert_eq!(
            decode_row::<VoteRow>(vec![2, 0]),
            Err(RowError::Format(Some(2)))
        );
        assert_eq!(
            decode_row::<VoteRow>(Vec::new()),
            Err(RowError::Format(None))
        );
        assert!(entry_from_row(decode_row(vec![FORMAT]).expect("an empty message")).is_err());
    }
}
