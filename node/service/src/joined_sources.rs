//! Frees the shards of loose writes that a pack on the same volume contains, and restores them for a
//! rewind. Without this, the recovery window would keep every new image twice.
//!
//! # Invariants
//!
//! - The catalog only says where to look. A shard is freed only after this node has compared it with the
//!   joined shard, and has added a durable note to its [`History`] with everything else that the shard
//!   consists of. A dishonest leader or a faulty packer therefore cannot destroy it.
//! - The window of the joined shard has not begun, so it ends later than that of the source would.
//! - Only a young shard is freed, because a nearly full volume can reclaim the joined shard while that is
//!   young (see `released`).

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use pacsvault_catalog::objects;
use pacsvault_consensus::history::History;
use pacsvault_model::{
    catalog::{Error, View, view::ViewError},
    ids::{Digest, LogIndex, WallMillis},
    interleave::columns,
    pack::{is_loose, is_member},
    shard::{ShardHeader, ShardId},
    wire::{copy_bytes, decode_framed, encode_framed, v1},
};
use pacsvault_ports::{
    env::SharedEnv,
    kv::KvError,
    peer::{RequestError, ShardData},
};
use pacsvault_volume::{Store, Volume};

use crate::{queries::read_blocking, released::ReleasedShards};

/// The most bytes of a shard that a note keeps. They belong to the excerpt of its write.
const REST_BYTES_MAX: usize = 16 << 10;
/// A rewind also restores what was freed this long before its target, because clocks differ.
const CLOCK_MARGIN_MILLIS: u64 = 3_600_000;

/// The shards that were freed together.
#[derive(prost::Message)]
struct Note {
    #[prost(bytes = "bytes", tag = "1")]
    volume: Bytes,
    #[prost(uint64, tag = "2")]
    wall_millis: u64,
    #[prost(message, repeated, tag = "3")]
    sources: Vec<Source>,
}

/// A shard that consists of a range of the shard `joined`, followed by `rest`.
#[derive(prost::Message)]
struct Source {
    #[prost(message, required, tag = "1")]
    header: v1::ShardHeader,
    #[prost(message, required, tag = "2")]
    joined: v1::ShardName,
    #[prost(uint64, tag = "3")]
    offset_bytes: u64,
    #[prost(uint64, tag = "4")]
    len_bytes: u64,
    #[prost(bytes = "bytes", tag = "5")]
    rest: Bytes,
}

impl Source {
    /// Returns the shard, if `store` has the bytes that its digest requires.
    fn assemble(&self, store: &Store) -> Option<(ShardHeader, Bytes)> {
        let header = ShardHeader::try_from(self.header.clone()).ok()?;
        let joined = ShardId::try_from(self.joined.clone()).ok()?;
        let range = store.read(joined, self.offset_bytes, self.len_bytes).ok()?;
        let range = range.trimmed(self.offset_bytes, self.len_bytes).data;
        let data = Bytes::from([range, self.rest.clone()].concat());
        (Digest::of(&data) == header.digest).then_some((header, data))
    }
}

/// Returns those of the `unreferenced` shards of `volume` that can be deleted now, because a rewind can
/// restore them.
pub(crate) async fn preserve_joined_sources(
    env: &SharedEnv,
    released: &ReleasedShards,
    view: Arc<dyn View>,
    volume: &Volume,
    unreferenced: &BTreeMap<ShardId, LogIndex>,
) -> Result<Vec<ShardId>, RequestError> {
    let Some(history) = released.history().filter(|_| !unreferenced.is_empty()) else {
        return Ok(Vec::new());
    };
    let store = volume.store();
    let mut shards = Vec::from_iter(unreferenced.keys().copied());
    let mut note = Note {
        volume: copy_bytes(&store.volume().0),
        wall_millis: env.wall().0,
        sources: Vec::new(),
    };
    let preserve = move || -> Result<_, Error> {
        let young_after = history.young_after();
        let mut preserved = Vec::new();
        for shard in shards
            .iter()
            .filter(|shard| shard.write_id.time() > young_after)
        {
            if let Some((joined, source)) = describe(view.as_ref(), &store, *shard)?
                && shards.binary_search(&joined).is_err()
                && !ReleasedShards::is_released(&history, store.volume(), joined)?
                && source.assemble(&store).is_some()
            {
                note.sources.push(source);
                preserved.push(*shard);
            }
        }
        shards = preserved;
        if !shards.is_empty()
            && !history
                .add_note(encode_framed(&note))
                .map_err(ViewError::from)?
        {
            shards.clear();
        }
        Ok(shards)
    };
    read_blocking(env, preserve).await
}

/// Returns the shard of a pack that contains `shard` according to the catalog, and its position there.
fn describe(
    view: &dyn View,
    store: &Store,
    shard: ShardId,
) -> Result<Option<(ShardId, Source)>, Error> {
    let original = objects::by_write_id(view, shard.write_id)?;
    let Some(original) = original.filter(|original| is_loose(&original.commit)) else {
        return Ok(None);
    };
    let member = objects::lookup(view, &original.commit.key, Some(original.version))?;
    let Some(member) = member.filter(|member| is_member(&member.commit)) else {
        return Ok(None);
    };
    let sections = member.commit.extent_sections();
    let Some(section) = sections.get(shard.stripe.0 as usize) else {
        return Ok(None);
    };
    let joined = ShardId {
        write_id: member.commit.write_id,
        stripe: section.stripe,
        shard: shard.shard,
    };
    let columns = columns(member.commit.code, &section.stored);
    let len_bytes = columns.end - columns.start;
    let read_rest = || {
        let last_byte = store.read(shard, len_bytes - 1, u64::MAX).ok()?;
        Some(last_byte.trimmed(len_bytes, u64::MAX))
    };
    let rest = store.contains(joined).then(read_rest).flatten();
    let Some(ShardData { header, data, .. }) =
        rest.filter(|rest| rest.data.len() <= REST_BYTES_MAX)
    else {
        return Ok(None);
    };
    let source = Source {
        header: (&header).into(),
        joined: (&joined).into(),
        offset_bytes: columns.start,
        len_bytes,
        rest: copy_bytes(&data),
    };
    Ok(Some((joined, source)))
}

/// Writes the shards that were freed after `to` back to the volumes of a stopped node, and returns the
/// number of shards and unreadable notes that remain. The call can be repeated.
///
/// # Errors
///
/// Fails if the history cannot be read.
pub fn restore_joined_sources(
    history: &History,
    stores: &[Arc<Store>],
    to: WallMillis,
) -> Result<u64, KvError> {
    let mut failed_count = 0;
    history.visit_notes(|note| {
        let Ok(note) = decode_framed::<Note>("note about joined shards", note) else {
            failed_count += 1;
            return;
        };
        let store = stores
            .iter()
            .find(|store| store.volume().0[..] == note.volume);
        let is_later = note.wall_millis.saturating_add(CLOCK_MARGIN_MILLIS) >= to.0;
        if let Some(store) = store.filter(|_| is_later) {
            let shards = Vec::from_iter(
                note.sources
                    .iter()
                    .filter_map(|source| source.assemble(store)),
            );
            let restored_count = store.append(&shards).iter().flatten().count();
            failed_count += (note.sources.len() - restored_count) as u64;
        }
    })?;
    Ok(failed_count)
}
