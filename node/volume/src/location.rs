//! The compact keys and values of the index. Checkpoints store the same representation.

use pacsvault_model::{
    ids::{ShardIndex, StripeIndex, WriteId},
    shard::ShardId,
};

use crate::format::RECORD_ALIGN;

/// A 21-byte encoding of a shard ID that sorts in the same order as [`ShardId`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ShardKey(pub(crate) [u8; 21]);

impl From<ShardId> for ShardKey {
    fn from(id: ShardId) -> Self {
        let mut bytes = [0; 21];
        bytes[..16].copy_from_slice(&id.write_id.0);
        bytes[16..20].copy_from_slice(&id.stripe.0.to_be_bytes());
        bytes[20] = id.shard.0;
        Self(bytes)
    }
}

impl From<ShardKey> for ShardId {
    fn from(ShardKey(bytes): ShardKey) -> Self {
        let mut write_id = [0; 16];
        let mut stripe = [0; 4];
        write_id.copy_from_slice(&bytes[..16]);
        stripe.copy_from_slice(&bytes[16..20]);
        Self {
            write_id: WriteId(write_id),
            stripe: StripeIndex(u32::from_be_bytes(stripe)),
            shard: ShardIndex(bytes[20]),
        }
    }
}

/// The location of a record, packed into 12 bytes. It can represent sequence numbers below 2^32,
/// offsets below 2 TiB and spans below 32 MiB. The offset and the span are in units of
/// `RECORD_ALIGN`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Location {
    sequence: u32,
    offset_units: u32,
    span_units: u16,
}

impl Location {
    /// Returns `None` if a value is out of range, which does not happen for records that this crate
    /// wrote.
    pub(crate) fn new(sequence: u64, offset: u64, span_bytes: u64) -> Option<Self> {
        Some(Self {
            sequence: u32::try_from(sequence).ok()?,
            offset_units: u32::try_from(offset / RECORD_ALIGN).ok()?,
            span_units: u16::try_from(span_bytes / RECORD_ALIGN).ok()?,
        })
    }

    pub(crate) fn sequence(self) -> u64 {
        u64::from(self.sequence)
    }

    pub(crate) fn offset(self) -> u64 {
        u64::from(self.offset_units) * RECORD_ALIGN
    }

    pub(crate) fn span_bytes(self) -> u64 {
        u64::from(self.span_units) * RECORD_ALIGN
    }

    /// Encodes the span, segment and offset in the format that checkpoints use.
    pub(crate) fn encode(self) -> [u8; 10] {
        let mut bytes = [0; 10];
        bytes[..2].copy_from_slice(&self.span_units.to_le_bytes());
        bytes[2..6].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[6..].copy_from_slice(&self.offset_units.to_le_bytes());
        bytes
    }

    pub(crate) fn decode(bytes: [u8; 10]) -> Self {
        Self {
            span_units: u16::from_le_bytes([bytes[0], bytes[1]]),
            sequence: u32::from_le_bytes([bytes[2], bytes[3], bytes[4], bytes[5]]),
            offset_units: u32::from_le_bytes([bytes[6], bytes[7], bytes[8], bytes[9]]),
        }
    }
}
