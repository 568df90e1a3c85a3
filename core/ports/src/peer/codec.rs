//! Codecs, which map the Rust type of a request or reply to its protobuf message.
//!
//! Most RPCs use [`Generated`], [`Converted`] or [`Boxed`]. If a message needs special handling,
//! the message type itself implements [`Codec`].
//!
//! # Invariants
//!
//! - Decoding an encoded value returns the same value.
//! - A bulk payload (a shard, a Raft message or a part of a snapshot) is never copied, except in a
//!   batch of small shards.

use std::{marker::PhantomData, mem, sync::Arc};

use bytes::{Buf, Bytes};
use pacsvault_model::{
    catalog::{Outcome, command::DrainTarget},
    health::{FailureScenario, report::StopRequest},
    ids::{LogIndex, VolumeId},
    layout::Layout,
    origin::Principal,
    wire::{
        InvalidField, Parsed, Proposal, ProposalMessage, copy_bytes, parse, parse_all, parse_fixed,
        parse_text, v1,
    },
};
use prost::Message;

use super::messages::{GetShard, GetShards, PutShard, ShardData, ShardVerification};
use crate::{kv::CheckpointFile, trace_context::current_request_id};

/// An encoded message in the form in which a transport sends it.
pub trait Encoded {
    /// Encodes `message`. If `payload` is not empty, it is the value of the message's bulk field,
    /// such as the data of a shard. The caller leaves that field empty in `message`, so that the
    /// payload can be sent without a copy.
    fn from_message(message: &impl Message, payload: Bytes) -> Self;
}

/// Encodes and decodes values of type `T`.
pub(super) trait Codec<T> {
    fn encode<E: Encoded>(value: &T) -> E;

    fn decode(bytes: impl Buf) -> Parsed<T>;

    /// Decodes a request that `caller` sent.
    fn decode_request(_caller: &Principal, bytes: impl Buf) -> Parsed<T> {
        Self::decode(bytes)
    }
}

/// The codec for a generated protobuf type that is used directly.
pub(super) struct Generated;

impl<M: Message + Default> Codec<M> for Generated {
    fn encode<E: Encoded>(message: &M) -> E {
        encode_message(message)
    }

    fn decode(bytes: impl Buf) -> Parsed<M> {
        decode_message(bytes)
    }
}

/// The codec for a validated type that converts to and from the message `M`.
pub(super) struct Converted<M>(PhantomData<M>);

impl<M, T> Codec<T> for Converted<M>
where
    M: Message + Default + for<'a> From<&'a T>,
    T: TryFrom<M, Error = InvalidField>,
{
    fn encode<E: Encoded>(value: &T) -> E {
        encode_message(&M::from(value))
    }

    fn decode(bytes: impl Buf) -> Parsed<T> {
        T::try_from(decode_message::<M>(bytes)?)
    }
}

/// The same as [`Converted`], for a boxed value.
pub(super) struct Boxed<M>(PhantomData<M>);

impl<M, T> Codec<Box<T>> for Boxed<M>
where
    Converted<M>: Codec<T>,
{
    fn encode<E: Encoded>(value: &Box<T>) -> E {
        <Converted<M> as Codec<T>>::encode(value)
    }

    fn decode(bytes: impl Buf) -> Parsed<Box<T>> {
        <Converted<M> as Codec<T>>::decode(bytes).map(Box::new)
    }
}

impl Codec<Proposal> for ProposalMessage {
    fn encode<E: Encoded>(proposal: &Proposal) -> E {
        encode_message(&Self::from(proposal))
    }

    fn decode(bytes: impl Buf) -> Parsed<Proposal> {
        decode_message::<Self>(bytes)?.try_into()
    }

    /// Fills in the parts of the origin that the caller omitted.
    fn decode_request(caller: &Principal, bytes: impl Buf) -> Parsed<Proposal> {
        let mut message = decode_message::<Self>(bytes)?;
        let origin = message.origin.get_or_insert_default();
        if origin.principal.is_empty() {
            origin.principal = caller.to_string();
        }
        if origin.request_id.is_empty() {
            origin.request_id = current_request_id()
                .map(|id| id.to_string())
                .unwrap_or_default();
        }
        message.try_into()
    }
}

impl Codec<Box<PutShard>> for v1::PutShardRequest {
    fn encode<E: Encoded>(put: &Box<PutShard>) -> E {
        let mut message = Self::from(&**put);
        let payload = mem::take(&mut message.data);
        E::from_message(&message, payload)
    }

    fn decode(bytes: impl Buf) -> Parsed<Box<PutShard>> {
        decode_message::<Self>(bytes)?.try_into().map(Box::new)
    }
}

impl Codec<Box<ShardData>> for v1::GetShardReply {
    fn encode<E: Encoded>(shard: &Box<ShardData>) -> E {
        let mut message = Self::from(&**shard);
        let payload = mem::take(&mut message.data);
        E::from_message(&message, payload)
    }

    fn decode(bytes: impl Buf) -> Parsed<Box<ShardData>> {
        decode_message::<Self>(bytes)?.try_into().map(Box::new)
    }
}

impl Codec<GetShards> for v1::GetShardsRequest {
    fn encode<E: Encoded>(batch: &GetShards) -> E {
        encode_message(&Self {
            reads: batch.0.iter().map(Into::into).collect(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<GetShards> {
        let reads: Vec<GetShard> = parse_all("reads", decode_message::<Self>(bytes)?.reads)?;
        if !GetShards::fits(reads.iter()) {
            return Err(InvalidField::new("reads", "exceed the limits of one call"));
        }
        Ok(GetShards(reads))
    }
}

impl Codec<Vec<Option<ShardData>>> for v1::GetShardsResponse {
    fn encode<E: Encoded>(shards: &Vec<Option<ShardData>>) -> E {
        let encode = |shard: &Option<ShardData>| shard.as_ref().map(Into::into).unwrap_or_default();
        encode_message(&Self {
            shards: shards.iter().map(encode).collect(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<Option<ShardData>>> {
        let shards = decode_message::<Self>(bytes)?.shards.into_iter();
        shards
            .map(|shard| shard.header.is_some().then(|| shard.try_into()).transpose())
            .collect()
    }
}

impl Codec<Bytes> for v1::RaftMessage {
    fn encode<E: Encoded>(payload: &Bytes) -> E {
        E::from_message(&Self::default(), payload.clone())
    }

    fn decode(bytes: impl Buf) -> Parsed<Bytes> {
        Ok(decode_message::<Self>(bytes)?.payload)
    }
}

impl Codec<Bytes> for v1::SnapshotReadReply {
    fn encode<E: Encoded>(data: &Bytes) -> E {
        E::from_message(&Self::default(), data.clone())
    }

    fn decode(bytes: impl Buf) -> Parsed<Bytes> {
        Ok(decode_message::<Self>(bytes)?.data)
    }
}

impl Codec<Arc<Layout>> for v1::Layout {
    fn encode<E: Encoded>(layout: &Arc<Layout>) -> E {
        encode_message(&Self::from(&**layout))
    }

    fn decode(bytes: impl Buf) -> Parsed<Arc<Layout>> {
        decode_message::<Self>(bytes)?.try_into().map(Arc::new)
    }
}

impl Codec<LogIndex> for v1::ReadIndexReply {
    fn encode<E: Encoded>(index: &LogIndex) -> E {
        encode_message(&Self { index: index.0 })
    }

    fn decode(bytes: impl Buf) -> Parsed<LogIndex> {
        Ok(LogIndex(decode_message::<Self>(bytes)?.index))
    }
}

impl Codec<Vec<Outcome>> for v1::ProposeResponse {
    fn encode<E: Encoded>(outcomes: &Vec<Outcome>) -> E {
        encode_message(&Self {
            outcomes: outcomes.iter().map(v1::Outcome::from).collect(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<Outcome>> {
        parse_all("outcomes", decode_message::<Self>(bytes)?.outcomes)
    }
}

impl Codec<Vec<CheckpointFile>> for v1::SnapshotFilesReply {
    fn encode<E: Encoded>(files: &Vec<CheckpointFile>) -> E {
        encode_message(&Self {
            files: files.iter().map(v1::SnapshotFile::from).collect(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<CheckpointFile>> {
        parse_all("files", decode_message::<Self>(bytes)?.files)
    }
}

impl Codec<Vec<ShardVerification>> for v1::VerifyShardsResponse {
    fn encode<E: Encoded>(results: &Vec<ShardVerification>) -> E {
        encode_message(&Self {
            results: results.iter().map(v1::ShardVerification::from).collect(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<ShardVerification>> {
        parse_all("results", decode_message::<Self>(bytes)?.results)
    }
}

impl Codec<FailureScenario> for v1::WhatIfRequest {
    fn encode<E: Encoded>(scenario: &FailureScenario) -> E {
        encode_message(&Self {
            scenario: Some(scenario.into()),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<FailureScenario> {
        parse("scenario", decode_message::<Self>(bytes)?.scenario)
    }
}

impl Codec<DrainTarget> for v1::DrainPlanRequest {
    fn encode<E: Encoded>(target: &DrainTarget) -> E {
        encode_message(&Self {
            target: Some((*target).into()),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<DrainTarget> {
        parse("target", decode_message::<Self>(bytes)?.target)
    }
}

impl Codec<StopRequest> for v1::OkToStopRequest {
    fn encode<E: Encoded>(request: &StopRequest) -> E {
        encode_message(&Self {
            node: request.node.to_string(),
            allow_write_outage: request.allow_write_outage,
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<StopRequest> {
        let message = decode_message::<Self>(bytes)?;
        Ok(StopRequest {
            node: parse_text("node", &message.node)?,
            allow_write_outage: message.allow_write_outage,
        })
    }
}

impl Codec<Option<VolumeId>> for v1::StartScrubRequest {
    fn encode<E: Encoded>(volume: &Option<VolumeId>) -> E {
        encode_message(&Self {
            volume: volume
                .map(|volume| copy_bytes(&volume.0))
                .unwrap_or_default(),
        })
    }

    fn decode(bytes: impl Buf) -> Parsed<Option<VolumeId>> {
        let volume = decode_message::<Self>(bytes)?.volume;
        (!volume.is_empty())
            .then(|| parse_fixed("volume", &volume).map(VolumeId))
            .transpose()
    }
}

fn encode_message<E: Encoded>(message: &impl Message) -> E {
    E::from_message(message, Bytes::new())
}

fn decode_message<M: Message + Default>(bytes: impl Buf) -> Parsed<M> {
    M::decode(bytes).map_err(|error| InvalidField::new("message", error))
}
