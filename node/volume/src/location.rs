//! The compact keys and values of the index. Checkpoints store the same representation.

use pacsvault_model::{
    ids::{ShardIndex, StripeIndex, WriteId},
    shard::ShardId,
};

use crate::format::RECORD_ALIGN;

/// A shard id in 21 bytes whose order is that of [`ShardId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key(pub(crate) [u8; 21]);

impl From<ShardId> for Key {
    fn from(id: ShardId) -> Self {
        let mut bytes = [0; 21];
        bytes[..16].copy_from_slice(&id.instance.0);
        bytes[16..20].copy_from_slice(&id.stripe.0.to_be_bytes());
        bytes[20] = id.shard.0;
        Self(bytes)
    }
}

impl From<Key> for ShardId {
    fn from(Key(bytes): Key) -> Self {
        let (mut instance, mut stripe) = ([0; 16], [0; 4]);
        instance.copy_from_slice(&bytes[..16]);
        stripe.copy_from_slice(&bytes[16..20]);
        Self {
            instance: WriteId(instance),
            stripe: StripeIndex(u32::from_be_bytes(stripe)),
            shard: ShardIndex(bytes[20]),
        }
    }
}

/// Where a record lies, in 12 bytes: segments below 2^32, offsets below 2 TiB, spans below 32 MiB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    sequence: u32,
    units: u32,
    span_units: u16,
}

impl Location {
    /// `None` beyond the bounds above, which no volume reaches that we wrote.
    pub(crate) fn new(sequence: u64, offset: u64, span_bytes: u64) -> Option<Self> {
        Some(Self {
            sequence: u32::try_from(sequence).ok()?,
            units: u32::try_from(offset / RECORD_ALIGN).ok()?,
            span_units: u16::try_from(span_bytes / RECORD_ALIGN).ok()?,
        })
    }

    pub(crate) fn sequence(self) -> u64 {
        u64::from(self.sequence)
    }

    pub(crate) fn offset(self) -> u64 {
        u64::from(self.units) * RECORD_ALIGN
    }

    pub(crate) fn span_bytes(self) -> u64 {
        u64::from(self.span_units) * RECORD_ALIGN
    }

    /// Span, segment and offset, as checkpoints have them.
    pub(crate) fn encode(self) -> [u8; 10] {
        let mut bytes = [0; 10];
        bytes[..2].copy_from_slice(&self.span_units.to_le_bytes());
        bytes[2..6].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[6..].copy_from_slice(&self.units.to_le_bytes());
        bytes
    }

    pub(crate) fn decode([a, b, c, d, e, f, g, h, i, j]: [u8; 10]) -> Self {
        let (span_units, sequence) = (u16::from_le_bytes([a, b]), u32::from_le_bytes([c, d, e, f]));
        Self { sequence, units: u32::from_le_bytes([g, h, i, j]), span_units }
    }
}
