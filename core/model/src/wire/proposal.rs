//! Proposals and Raft log entries. Each command is encoded once, by its proposer.
//!
//! Protobuf encodes an embedded message and a bytes field identically. The schema can therefore
//! declare `repeated Command`, while the message types in this module keep the commands in encoded
//! form.
//!
//! # Invariants
//!
//! The bytes of an [`EncodedCommand`] pass unchanged from the proposer through forwarding, the
//! leader's batch and the log to every replica.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use super::{
    InvalidField, Parsed, copy_bytes, decode_framed, encode_framed, open_pack::parse_id, parse, v1,
};
use crate::{
    catalog::{Command, Error, open_pack::OpenPackId},
    ids::WallMillis,
    limits::COMMANDS_PER_ENTRY_MAX,
    origin::Origin,
};

/// A command together with its encoding. Every retry and every forwarding step clones it, so clones
/// share the command and its bytes instead of copying them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncodedCommand {
    command: Arc<Command>,
    bytes: Bytes,
}

impl EncodedCommand {
    pub fn command(&self) -> &Command {
        &self.command
    }

    /// Returns the size of the encoded command in bytes.
    pub fn encoded_len(&self) -> usize {
        self.bytes.len()
    }

    /// Decodes a `v1::Command`. Unknown fields are an error, because a replica that ignored them
    /// would diverge.
    fn decode(bytes: Bytes) -> Parsed<Self> {
        let message =
            v1::Command::decode(bytes.clone()).map_err(|error| InvalidField::new("", error))?;
        if message.encoded_len() != bytes.len() {
            return Err(InvalidField::new(
                "",
                "contains fields that this version does not support",
            ));
        }
        Ok(Self {
            command: Arc::new(message.try_into()?),
            bytes,
        })
    }
}

impl From<Command> for EncodedCommand {
    fn from(command: Command) -> Self {
        let bytes = v1::Command::from(&command).encode_to_vec().into();
        Self {
            command: Arc::new(command),
            bytes,
        }
    }
}

/// The commands of one request, together with their origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    pub origin: Origin,
    /// At most [`COMMANDS_PER_ENTRY_MAX`] commands.
    pub commands: Vec<EncodedCommand>,
    /// Whether a commit is rejected if it would replace an object in a study with different
    /// content. The node that authorizes the proposal sets this flag. Only the state machine knows
    /// the current version, and only that node knows the roles of the requester.
    pub forbids_replacement: bool,
    /// The proposer's own open pack, if the commits cannot conflict with its members.
    pub open_pack: Option<OpenPackId>,
}

impl Proposal {
    /// Creates a proposal and encodes its commands.
    pub fn new(origin: Origin, commands: impl IntoIterator<Item = Command>) -> Self {
        Self {
            origin,
            commands: commands.into_iter().map(EncodedCommand::from).collect(),
            forbids_replacement: false,
            open_pack: None,
        }
    }

    /// Returns the commands in order.
    pub fn iter(&self) -> impl Iterator<Item = &Command> {
        self.commands.iter().map(EncodedCommand::command)
    }

    /// Returns the approximate size of the proposal in a log entry, in bytes.
    pub fn encoded_len(&self) -> usize {
        const ORIGIN_BYTES: usize = 192;
        self.commands
            .iter()
            .map(|command| command.encoded_len() + 4)
            .sum::<usize>()
            + ORIGIN_BYTES
    }
}

/// `v1::Proposal` with its commands left encoded.
#[derive(Clone, PartialEq, Message)]
pub struct ProposalMessage {
    #[prost(message, optional, tag = "1")]
    pub origin: Option<v1::Origin>,
    /// Each element is an encoded `v1::Command`.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub commands: Vec<Bytes>,
    #[prost(bool, tag = "8")]
    pub forbids_replacement: bool,
    #[prost(bytes = "bytes", tag = "9")]
    pub open_pack: Bytes,
}

impl From<&Proposal> for ProposalMessage {
    fn from(proposal: &Proposal) -> Self {
        let commands = proposal
            .commands
            .iter()
            .map(|command| command.bytes.clone())
            .collect();
        Self {
            origin: Some((&proposal.origin).into()),
            commands,
            forbids_replacement: proposal.forbids_replacement,
            open_pack: proposal
                .open_pack
                .map(|id| copy_bytes(&id.0))
                .unwrap_or_default(),
        }
    }
}

impl TryFrom<ProposalMessage> for Proposal {
    type Error = InvalidField;
    fn try_from(message: ProposalMessage) -> Parsed<Self> {
        let count = message.commands.len();
        if count == 0 || count > COMMANDS_PER_ENTRY_MAX {
            return Err(InvalidField::new(
                "commands",
                format!("must contain 1 to {COMMANDS_PER_ENTRY_MAX} commands, got {count}"),
            ));
        }
        let commands = message
            .commands
            .into_iter()
            .map(EncodedCommand::decode)
            .collect::<Parsed<_>>();
        Ok(Self {
            origin: parse("origin", message.origin)?,
            commands: commands.map_err(|error| error.within("commands"))?,
            forbids_replacement: message.forbids_replacement,
            open_pack: (!message.open_pack.is_empty())
                .then(|| parse_id(&message.open_pack))
                .transpose()?,
        })
    }
}

/// `v1::Entry` with its commands left encoded.
#[derive(Clone, PartialEq, Message)]
struct EntryMessage {
    #[prost(uint64, tag = "1")]
    time_millis: u64,
    #[prost(message, repeated, tag = "2")]
    proposals: Vec<ProposalMessage>,
}

/// A Raft log entry, which contains a batch of proposals and a timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The time that a majority of the voters' clocks had reached when the entry was proposed.
    /// Applying the entry sets `catalog_time = max(catalog_time, time)`.
    pub time: WallMillis,
    /// The proposals, which are applied in order. Each command has its own outcome.
    pub proposals: Vec<Proposal>,
}

impl Entry {
    /// Encodes the entry for the Raft log.
    pub fn encode(&self) -> Vec<u8> {
        let proposals = self.proposals.iter().map(ProposalMessage::from).collect();
        encode_framed(&EntryMessage {
            time_millis: self.time.0,
            proposals,
        })
    }

    /// Decodes an entry from the Raft log.
    ///
    /// # Errors
    ///
    /// Returns an error if the entry is malformed or contains a format, command or field that this
    /// release does not support. The replica must then stop until it is upgraded.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let message: EntryMessage = decode_framed("log entry", bytes)?;
        let proposals = message
            .proposals
            .into_iter()
            .map(Proposal::try_from)
            .collect::<Parsed<_>>()?;
        Ok(Self {
            time: WallMillis(message.time_millis),
            proposals,
        })
    }
}
