//! Codecs, which map the Rust type of a request or reply to its protobuf message.
//!
//! Most RPCs use [`Generated`], [`Converted`] or [`Boxed`]. If a message needs special handling, the message type itself
//! implements [`Codec`].
//!
//! **Invariants.** Decoding an encoded value returns the same value. A bulk payload (a shard, a Raft message or a part of
//! a snapshot) is never copied.

use std::{marker::PhantomData, mem, sync::Arc};

use bytes::{Buf, Bytes};
use pacsvault_model::{
    catalog::{Outcome, command::DrainTarget},
    health::Loss,
    ids::{LogIndex, NodeName, VolumeId},
    layout::Layout,
    origin::Principal,
    wire::{Invalid, Parsed, Proposal, ProposalMessage, fixed, parse, parse_all, raw, text, v1},
};
use prost::Message;

use super::messages::{PutShard, ShardData, ShardProof};
use crate::{kv::CheckpointFile, trail::current_request};

/// An encoded message in the form in which a transport sends it.
pub trait Encoded {
    /// Encodes `message`. If `payload` is not empty, it is the value of the message's bulk field, which is empty in
    /// `message` so that the payload can be sent without a copy.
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
        write(message)
    }

    fn decode(bytes: impl Buf) -> Parsed<M> {
        read(bytes)
    }
}

/// The codec for a validated type that converts to and from the message `M`.
pub(super) struct Converted<M>(PhantomData<M>);

impl<M, T> Codec<T> for Converted<M>
where
    M: Message + Default + for<'a> From<&'a T>,
    T: TryFrom<M, Error = Invalid>,
{
    fn encode<E: Encoded>(value: &T) -> E {
        write(&M::from(value))
    }

    fn decode(bytes: impl Buf) -> Parsed<T> {
        T::try_from(read::<M>(bytes)?)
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
        write(&Self::from(proposal))
    }

    fn decode(bytes: impl Buf) -> Parsed<Proposal> {
        read::<Self>(bytes)?.try_into()
    }

    /// Fills in the parts of the origin that the caller omitted.
    fn decode_request(caller: &Principal, bytes: impl Buf) -> Parsed<Proposal> {
        let mut message = read::<Self>(bytes)?;
        let origin = message.origin.get_or_insert_default();
        if origin.principal.is_empty() {
            origin.principal = caller.to_string();
        }
        if origin.request_id.is_empty() {
            origin.request_id = current_request().map(|id| id.to_string()).unwrap_or_default();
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
        read::<Self>(bytes)?.try_into().map(Box::new)
    }
}

impl Codec<Box<ShardData>> for v1::GetShardReply {
    fn encode<E: Encoded>(shard: &Box<ShardData>) -> E {
        let mut message = Self::from(&**shard);
        let payload = mem::take(&mut message.data);
        E::from_message(&message, payload)
    }

    fn decode(bytes: impl Buf) -> Parsed<Box<ShardData>> {
        read::<Self>(bytes)?.try_into().map(Box::new)
    }
}

impl Codec<Bytes> for v1::RaftMessage {
    fn encode<E: Encoded>(payload: &Bytes) -> E {
        E::from_message(&Self::default(), payload.clone())
    }

    fn decode(bytes: impl Buf) -> Parsed<Bytes> {
        Ok(read::<Self>(bytes)?.payload)
    }
}

impl Codec<Bytes> for v1::SnapshotReadReply {
    fn encode<E: Encoded>(data: &Bytes) -> E {
        E::from_message(&Self::default(), data.clone())
    }

    fn decode(bytes: impl Buf) -> Parsed<Bytes> {
        Ok(read::<Self>(bytes)?.data)
    }
}

impl Codec<Arc<Layout>> for v1::Layout {
    fn encode<E: Encoded>(layout: &Arc<Layout>) -> E {
        write(&Self::from(&**layout))
    }

    fn decode(bytes: impl Buf) -> Parsed<Arc<Layout>> {
        read::<Self>(bytes)?.try_into().map(Arc::new)
    }
}

impl Codec<LogIndex> for v1::ReadIndexReply {
    fn encode<E: Encoded>(index: &LogIndex) -> E {
        write(&Self { index: index.0 })
    }

    fn decode(bytes: impl Buf) -> Parsed<LogIndex> {
        Ok(LogIndex(read::<Self>(bytes)?.index))
    }
}

impl Codec<Vec<Outcome>> for v1::ProposeResponse {
    fn encode<E: Encoded>(outcomes: &Vec<Outcome>) -> E {
        write(&Self { outcomes: outcomes.iter().map(v1::Outcome::from).collect() })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<Outcome>> {
        parse_all("outcomes", read::<Self>(bytes)?.outcomes)
    }
}

impl Codec<Vec<CheckpointFile>> for v1::SnapshotFilesReply {
    fn encode<E: Encoded>(files: &Vec<CheckpointFile>) -> E {
        write(&Self { files: files.iter().map(v1::SnapshotFile::from).collect() })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<CheckpointFile>> {
        parse_all("files", read::<Self>(bytes)?.files)
    }
}

impl Codec<Vec<ShardProof>> for v1::VerifyShardsResponse {
    fn encode<E: Encoded>(results: &Vec<ShardProof>) -> E {
        write(&Self { results: results.iter().map(v1::ShardVerification::from).collect() })
    }

    fn decode(bytes: impl Buf) -> Parsed<Vec<ShardProof>> {
        parse_all("results", read::<Self>(bytes)?.results)
    }
}

impl Codec<Loss> for v1::WhatIfRequest {
    fn encode<E: Encoded>(loss: &Loss) -> E {
        write(&Self { scenario: Some(loss.into()) })
    }

    fn decode(bytes: impl Buf) -> Parsed<Loss> {
        parse("scenario", read::<Self>(bytes)?.scenario)
    }
}

impl Codec<DrainTarget> for v1::DrainPlanRequest {
    fn encode<E: Encoded>(target: &DrainTarget) -> E {
        write(&Self { target: Some((*target).into()) })
    }

    fn decode(bytes: impl Buf) -> Parsed<DrainTarget> {
        parse("target", read::<Self>(bytes)?.target)
    }
}

impl Codec<NodeName> for v1::OkToStopRequest {
    fn encode<E: Encoded>(node: &NodeName) -> E {
        write(&Self { node: node.to_string() })
    }

    fn decode(bytes: impl Buf) -> Parsed<NodeName> {
        text("node", &read::<Self>(bytes)?.node)
    }
}

impl Codec<Option<VolumeId>> for v1::StartScrubRequest {
    fn encode<E: Encoded>(volume: &Option<VolumeId>) -> E {
        write(&Self { volume: volume.map(|volume| raw(&volume.0)).unwrap_or_default() })
    }

    fn decode(bytes: impl Buf) -> Parsed<Option<VolumeId>> {
        let volume = read::<Self>(bytes)?.volume;
        (!volume.is_empty()).then(|| fixed("volume", &volume).map(VolumeId)).transpose()
    }
}

fn write<E: Encoded>(message: &impl Message) -> E {
    E::from_message(message, Bytes::new())
}

fn read<M: Message + Default>(bytes: impl Buf) -> Parsed<M> {
    M::decode(bytes).map_err(|error| Invalid::new("message", error))
}
