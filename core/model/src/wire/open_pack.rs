//! Protobuf conversions for open packs.

use v1::open_pack_command::Kind;

use super::{InvalidField, Parsed, copy_bytes, parse, parse_fixed, parse_text, required, v1};
use crate::{
    catalog::open_pack::{OpenPack, OpenPackCommand, OpenPackId, Opening},
    ids::{LogIndex, WallMillis},
};

pub(super) fn parse_id(bytes: &[u8]) -> Parsed<OpenPackId> {
    parse_fixed("open_pack", bytes).map(OpenPackId)
}

impl From<&Opening> for v1::PackOpening {
    fn from(opening: &Opening) -> Self {
        Self {
            id: copy_bytes(&opening.id.0),
            template: Some((&opening.template).into()),
            epochs: opening.epochs.clone(),
        }
    }
}

impl TryFrom<v1::PackOpening> for Opening {
    type Error = InvalidField;
    fn try_from(message: v1::PackOpening) -> Parsed<Self> {
        Ok(Self {
            id: parse_id(&message.id)?,
            template: parse("template", message.template)?,
            epochs: message.epochs,
        })
    }
}

impl From<&OpenPack> for v1::OpenPackRecord {
    fn from(pack: &OpenPack) -> Self {
        Self {
            opening: Some((&pack.opening).into()),
            origin: Some((&pack.origin).into()),
            opened_index: pack.opened_at.0,
            member_count: pack.member_count,
            reserved_bytes: pack.reserved_bytes,
            sealed: pack.is_sealed,
            rewound_to_millis: pack.rewound_to.map(|time| time.0),
        }
    }
}

impl TryFrom<v1::OpenPackRecord> for OpenPack {
    type Error = InvalidField;
    fn try_from(message: v1::OpenPackRecord) -> Parsed<Self> {
        Ok(Self {
            opening: parse("opening", message.opening)?,
            origin: parse("origin", message.origin)?,
            opened_at: LogIndex(message.opened_index),
            member_count: message.member_count,
            reserved_bytes: message.reserved_bytes,
            is_sealed: message.sealed,
            rewound_to: message.rewound_to_millis.map(WallMillis),
        })
    }
}

impl From<&OpenPackCommand> for v1::OpenPackCommand {
    fn from(command: &OpenPackCommand) -> Self {
        let kind = match command {
            OpenPackCommand::Open(opening) => Kind::Open(opening.into()),
            OpenPackCommand::Commit {
                commit,
                unreachable,
            } => Kind::Commit(v1::CommitMember {
                commit: Some(commit.into()),
                unreachable: *unreachable,
            }),
            OpenPackCommand::Seal(id) => Kind::Seal(copy_bytes(&id.0)),
            OpenPackCommand::Close(study, id) => Kind::Close(v1::ClosePack {
                study: study.to_string(),
                id: copy_bytes(&id.0),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::OpenPackCommand> for OpenPackCommand {
    type Error = InvalidField;
    fn try_from(message: v1::OpenPackCommand) -> Parsed<Self> {
        Ok(match required("kind", message.kind)? {
            Kind::Open(opening) => Self::Open(parse("open", Some(opening))?),
            Kind::Commit(member) => Self::Commit {
                commit: parse("commit", member.commit)?,
                unreachable: member.unreachable,
            },
            Kind::Seal(id) => Self::Seal(parse_id(&id)?),
            Kind::Close(close) => {
                Self::Close(parse_text("study", &close.study)?, parse_id(&close.id)?)
            }
        })
    }
}
