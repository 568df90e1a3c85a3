//! Protobuf conversions for shard IDs, headers and labels.

use bytes::Bytes;

use super::{
    InvalidField, Parsed, copy_bytes, decode_framed, encode_framed, parse, parse_fixed, parse_text,
    parse_u8, required,
    stored::{encryption_message, parse_encryption},
    v1,
};
use crate::{
    catalog::Error,
    encryption::Encryption,
    ids::{Digest, ShardIndex, StripeIndex, VolumeId, WriteId},
    join::{Destination, JoinShards, JoinedShard, ShardPiece},
    limits::{LABEL_BYTES_MAX, STRIPE_BYTES_MAX},
    shard::{DurableShard, Label, ObjectLabel, ShardHeader, ShardId},
};

/// Parses a shard ID from the fields of a message.
pub fn parse_shard_id(write_id: &[u8], stripe: u32, shard: u32) -> Parsed<ShardId> {
    Ok(ShardId {
        write_id: WriteId(parse_fixed("write_id", write_id)?),
        stripe: StripeIndex(stripe),
        shard: ShardIndex(parse_u8("shard", shard)?),
    })
}

impl From<&ShardId> for v1::ShardName {
    fn from(id: &ShardId) -> Self {
        Self {
            write_id: copy_bytes(&id.write_id.0),
            stripe: id.stripe.0,
            shard: id.shard.0.into(),
        }
    }
}

impl TryFrom<v1::ShardName> for ShardId {
    type Error = InvalidField;
    fn try_from(message: v1::ShardName) -> Parsed<Self> {
        parse_shard_id(&message.write_id, message.stripe, message.shard)
    }
}

impl From<&JoinShards> for v1::JoinShardsRequest {
    fn from(join: &JoinShards) -> Self {
        let piece_message = |piece: &ShardPiece| v1::ShardPiece {
            id: Some((&piece.id).into()),
            volume: copy_bytes(&piece.volume.0),
            shard_root: copy_bytes(&piece.root.0),
            offset_bytes: piece.columns.start,
            len_bytes: piece.columns.end - piece.columns.start,
            suffix_bytes: piece.suffix_bytes,
        };
        let destination_message = |destination: &Destination| v1::JoinDestination {
            id: Some((&destination.id).into()),
            code: Some(destination.code.into()),
            stripe_bytes: destination.stripe_bytes,
            digests: Vec::from_iter(
                destination
                    .digests
                    .iter()
                    .map(|digest| copy_bytes(&digest.0)),
            ),
            label: destination.label.clone(),
        };
        Self {
            volume: copy_bytes(&join.volume.0),
            pieces: join.pieces.iter().map(piece_message).collect(),
            destination: join.destination.as_ref().map(destination_message),
        }
    }
}

impl TryFrom<v1::JoinShardsRequest> for JoinShards {
    type Error = InvalidField;
    fn try_from(message: v1::JoinShardsRequest) -> Parsed<Self> {
        let mut pieces = Vec::with_capacity(message.pieces.len());
        let mut total_bytes = 0;
        let mut suffix_bytes = 0;
        for piece in message.pieces {
            total_bytes = piece.len_bytes.saturating_add(total_bytes);
            suffix_bytes = piece.suffix_bytes.saturating_add(suffix_bytes);
            if total_bytes.max(suffix_bytes).max(piece.offset_bytes) > STRIPE_BYTES_MAX {
                return Err(InvalidField::new("pieces", "exceed the size of a shard"));
            }
            pieces.push(ShardPiece {
                id: parse("pieces.id", piece.id)?,
                volume: VolumeId(parse_fixed("pieces.volume", &piece.volume)?),
                root: Digest(parse_fixed("pieces.shard_root", &piece.shard_root)?),
                columns: piece.offset_bytes..piece.offset_bytes + piece.len_bytes,
                suffix_bytes: piece.suffix_bytes,
            });
        }
        Ok(Self {
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            pieces,
            destination: message.destination.map(TryInto::try_into).transpose()?,
        })
    }
}

impl TryFrom<v1::JoinDestination> for Destination {
    type Error = InvalidField;
    fn try_from(message: v1::JoinDestination) -> Parsed<Self> {
        let parse_digest = |digest: &Bytes| parse_fixed("digests", digest).map(Digest);
        Ok(Self {
            id: parse("id", message.id)?,
            code: parse("code", message.code)?,
            stripe_bytes: message.stripe_bytes,
            digests: message
                .digests
                .iter()
                .map(parse_digest)
                .collect::<Parsed<_>>()?,
            label: message.label,
        })
    }
}

impl From<&JoinedShard> for v1::JoinShardsResponse {
    fn from(joined: &JoinedShard) -> Self {
        Self {
            digest: copy_bytes(&joined.digest.0),
            suffixes: joined.suffixes.clone(),
        }
    }
}

impl TryFrom<v1::JoinShardsResponse> for JoinedShard {
    type Error = InvalidField;
    fn try_from(message: v1::JoinShardsResponse) -> Parsed<Self> {
        Ok(Self {
            digest: Digest(parse_fixed("digest", &message.digest)?),
            suffixes: message.suffixes,
        })
    }
}

impl From<&ShardHeader> for v1::ShardHeader {
    fn from(header: &ShardHeader) -> Self {
        Self {
            write_id: copy_bytes(&header.id.write_id.0),
            stripe: header.id.stripe.0,
            shard: header.id.shard.0.into(),
            code: Some(header.code.into()),
            stripe_bytes: header.stripe_bytes,
            digest: copy_bytes(&header.digest.0),
            merkle_path: header
                .merkle_path
                .iter()
                .flat_map(|digest| digest.0)
                .collect(),
            chunk_crcs: header.chunk_crcs.clone(),
            label: header.label.clone(),
        }
    }
}

impl TryFrom<v1::ShardHeader> for ShardHeader {
    type Error = InvalidField;
    fn try_from(message: v1::ShardHeader) -> Parsed<Self> {
        if !message.merkle_path.len().is_multiple_of(32) {
            return Err(InvalidField::new(
                "merkle_path",
                "must be a sequence of 32-byte digests",
            ));
        }
        if message.label.len() > LABEL_BYTES_MAX {
            return Err(InvalidField::new(
                "label",
                format!("must be at most {LABEL_BYTES_MAX} bytes long"),
            ));
        }
        Ok(Self {
            id: parse_shard_id(&message.write_id, message.stripe, message.shard)?,
            code: parse("code", message.code)?,
            stripe_bytes: message.stripe_bytes,
            digest: Digest(parse_fixed("digest", &message.digest)?),
            merkle_path: message
                .merkle_path
                .as_chunks()
                .0
                .iter()
                .copied()
                .map(Digest)
                .collect(),
            chunk_crcs: message.chunk_crcs,
            label: message.label,
        })
    }
}

impl From<&DurableShard> for v1::PutShardReply {
    fn from(durable: &DurableShard) -> Self {
        Self {
            write_id: copy_bytes(&durable.id.write_id.0),
            stripe: durable.id.stripe.0,
            shard: durable.id.shard.0.into(),
            volume: copy_bytes(&durable.volume.0),
            digest: copy_bytes(&durable.digest.0),
            epoch: durable.epoch,
        }
    }
}

impl TryFrom<v1::PutShardReply> for DurableShard {
    type Error = InvalidField;
    fn try_from(message: v1::PutShardReply) -> Parsed<Self> {
        Ok(Self {
            id: parse_shard_id(&message.write_id, message.stripe, message.shard)?,
            volume: VolumeId(parse_fixed("volume", &message.volume)?),
            digest: Digest(parse_fixed("digest", &message.digest)?),
            epoch: message.epoch,
        })
    }
}

impl Label {
    /// Encodes the label for a shard header. If the result would exceed [`LABEL_BYTES_MAX`], the
    /// shared study and series attributes are omitted.
    pub fn encode(&self) -> Bytes {
        let complete = self.encode_with(|encryption| encryption.clone());
        if complete.len() <= LABEL_BYTES_MAX {
            return complete;
        }
        self.encode_with(|encryption| Encryption {
            study: Bytes::new(),
            series: Bytes::new(),
            ..encryption.clone()
        })
    }

    fn encode_with(&self, select_fields: impl Fn(&Encryption) -> Encryption) -> Bytes {
        let object = self.object.as_ref().map(|object| v1::ObjectLabel {
            size_bytes: object.size_bytes,
            content_id: copy_bytes(&object.content_id.0),
            profile: object.profile.to_string(),
            profile_version: object.profile_version,
            media_type: object.media_type.clone(),
            coordinator: object.coordinator.clone(),
            encryption: Some(encryption_message(&select_fields(&object.encryption), None)),
        });
        encode_framed(&v1::ShardLabel {
            key: Some((&self.key).into()),
            object,
            salt: copy_bytes(&self.salt),
        })
        .into()
    }

    /// Decodes the label from a shard header.
    ///
    /// # Errors
    ///
    /// Returns an error if the label is malformed or was written in a newer format.
    pub fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let message: v1::ShardLabel = decode_framed("shard label", bytes)?;
        let object = message.object.map(|object| {
            Ok::<_, InvalidField>(ObjectLabel {
                size_bytes: object.size_bytes,
                content_id: Digest(parse_fixed("object.content_id", &object.content_id)?),
                profile: parse_text("object.profile", &object.profile)?,
                profile_version: object.profile_version,
                media_type: object.media_type,
                coordinator: object.coordinator,
                encryption: parse_encryption(
                    required("object.encryption", object.encryption)?,
                    None,
                )?,
            })
        });
        let salt = parse_fixed("salt", &message.salt)?;
        Ok(Self {
            key: parse("key", message.key)?,
            salt,
            object: object.transpose()?,
        })
    }
}
