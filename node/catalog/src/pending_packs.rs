//! Pending packs, which one node has written and another has yet to verify.
//!
//! # Invariants
//!
//! - No version refers to a pending pack. For garbage collection, it is an uncommitted write.
//! - A write ID is pending at most once, and its content never changes. An activation therefore
//!   applies to exactly the pack that its sender has verified.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View},
    encryption::Encryption,
    ids::{NodeName, ObjectScope, WallMillis, WriteId},
    pack::PackManifest,
    wire::{decode_framed, encode_framed, parse, parse_fixed, parse_text, required, v1},
};

use crate::{
    keys,
    overlay::Overlay,
    queue::Queue,
    released,
    tables::{Table, read_message},
    txn::Txn,
};

/// The most packs that can be pending at a time.
pub(crate) const PENDING_PACKS_MAX: usize = 256;

/// A pack that waits for verification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingPack {
    pub study: ObjectScope,
    pub write_id: WriteId,
    /// The node that wrote the pack, and that therefore cannot activate it.
    pub packer: NodeName,
    pub prepared_at: WallMillis,
}

/// Returns all pending packs, ordered by the start of their writes.
pub fn pending(view: &dyn View) -> Result<Vec<PendingPack>, Error> {
    let table = Table::PendingPack.key(&[]);
    let mut packs = Vec::new();
    for (row, value) in Queue::of(Table::PendingPack).front(view, u64::MAX, PENDING_PACKS_MAX)? {
        let record: v1::PendingPackRecord = decode_framed("pending pack", &value)?;
        packs.push(PendingPack {
            study: parse_text("study", &record.study)?,
            write_id: WriteId(parse_fixed("write_id", &row[table.len()..])?),
            packer: parse_text("packer", &record.packer)?,
            prepared_at: WallMillis(record.prepared_millis),
        });
    }
    Ok(packs)
}

/// Returns the record and the manifest of a pending pack. The origin of the record is the packer.
pub fn pending_pack(
    view: &dyn View,
    write_id: WriteId,
) -> Result<Option<(CommittedVersion, PackManifest)>, Error> {
    let Some(content) = read_content(view, write_id)? else {
        return Ok(None);
    };
    let manifest = PackManifest::decode(&content.manifest)?;
    Ok(Some((parse("record", content.record)?, manifest)))
}

fn read_content(
    view: &dyn View,
    write_id: WriteId,
) -> Result<Option<v1::PendingPackContent>, Error> {
    read_message(view, &Table::PendingPackContent.key(&[&write_id.0]))
}

pub(crate) fn insert(
    overlay: &mut Overlay<'_>,
    packer: &NodeName,
    pack: &CommittedVersion,
    encoded_manifest: Vec<u8>,
) -> Result<(), Error> {
    let write_id = pack.commit.write_id;
    let record = v1::PendingPackRecord {
        study: ObjectScope::containing(&pack.commit.key).to_string(),
        packer: packer.to_string(),
        prepared_millis: pack.time.0,
    };
    let content = v1::PendingPackContent {
        record: Some(pack.into()),
        manifest: encoded_manifest.into(),
    };
    overlay.put(
        Table::PendingPackContent.key(&[&write_id.0]),
        encode_framed(&content),
    );
    Queue::of(Table::PendingPack).put(
        overlay,
        Table::PendingPack.key(&[&write_id.0]),
        encode_framed(&record),
    )
}

pub(crate) fn remove(overlay: &mut Overlay<'_>, write_id: WriteId) -> Result<(), Error> {
    overlay.delete(Table::PendingPackContent.key(&[&write_id.0]));
    Queue::of(Table::PendingPack).delete(overlay, Table::PendingPack.key(&[&write_id.0]))
}

/// Drops a pack if it is pending, and releases its shards.
pub(crate) fn discard(txn: &mut Txn<'_, '_>, write_id: WriteId) -> Result<(), Error> {
    let Some(content) = read_content(txn.overlay, write_id)? else {
        return Ok(());
    };
    remove(txn.overlay, write_id)?;
    // A packer can claim the ID of another write that is in progress. If that write has been
    // committed since, its shards must not be released.
    if txn.overlay.get(&keys::write(write_id))?.is_some() {
        return Ok(());
    }
    release(txn, required("record", content.record)?)
}

/// Releases a pack that was never active. Its data key is dropped, because nothing reads the pack
/// and its study may already have been erased.
pub(crate) fn release(txn: &mut Txn<'_, '_>, mut record: v1::StoredVersion) -> Result<(), Error> {
    let commit = required("commit", record.commit.as_mut())?;
    required("encryption", commit.encryption.as_mut())?.key =
        Encryption::placeholder(WriteId([0; 16])).key;
    released::record(txn, vec![record])
}

/// Discards the pending packs of `study`.
pub(crate) fn discard_study(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    for pack in pending(txn.overlay)? {
        if pack.study == *study {
            discard(txn, pack.write_id)?;
        }
    }
    Ok(())
}
