//! Member chunks, which store the current versions of packed instances in place of their object
//! rows.
//!
//! # Invariants
//!
//! - The chunks of a study cover disjoint ranges of object names. The key of a chunk contains its
//!   last name, so one forward seek finds the chunk of any name.
//! - An object row takes precedence over a chunk entry. A change to a packed object writes an object
//!   row and leaves the chunk alone.
//! - An object row is removed only in the batch that writes its entry. A reader that reads object
//!   rows *before* chunks therefore misses no object, even if the view changes between its reads.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Error, View},
    ids::Digest,
    origin::RequestId,
    pack::PackExtent,
    wire::{copy_bytes, decode_framed, encode_framed, v1},
};

use super::columns::{decode_numbers, decode_numeric_text, encode_numbers, encode_numeric_text};
use crate::{keys, overlay::Overlay, tables::Table};

/// The most entries in a chunk. A lookup decodes a whole chunk, which has up to about 10 KiB.
const ENTRIES_MAX: usize = 160;

/// One member of a pack, without the fields that the record of the pack provides.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ChunkEntry {
    pub group: Arc<v1::MemberChunkGroup>,
    pub instance: String,
    pub time_millis: u64,
    pub size_bytes: u64,
    pub content_id: Digest,
    pub extent: PackExtent,
    pub details: Bytes,
}

impl ChunkEntry {
    /// Returns the series and the instance, which sort like the object name.
    fn uids(&self) -> [&[u8]; 2] {
        [self.group.series.as_bytes(), self.instance.as_bytes()]
    }

    /// Returns the object name. `study` is the prefix of the study's object names.
    pub(crate) fn name(&self, study: &[u8]) -> Vec<u8> {
        let [series, instance] = self.uids();
        [study, series, &[0], instance, &[0]].concat()
    }

    /// Returns the stored form of the version (see [`super::members`]).
    pub(crate) fn to_record(&self, study: &[u8]) -> v1::StoredVersion {
        let [tenant, study, ..] = keys::name_parts(study);
        let name = v1::InstanceName {
            study: String::from_utf8_lossy(study).into_owned(),
            series: self.group.series.clone(),
            instance: self.instance.clone(),
        };
        self.to_record_of(v1::ObjectKey {
            tenant: String::from_utf8_lossy(tenant).into_owned(),
            name: Some(v1::object_key::Name::Instance(name)),
        })
    }

    /// Like [`Self::to_record`], for a member with any key.
    pub(crate) fn to_record_of(&self, key: v1::ObjectKey) -> v1::StoredVersion {
        let group = &self.group;
        let commit = v1::Commit {
            key: Some(key),
            size_bytes: self.size_bytes,
            content_id: copy_bytes(&self.content_id.0),
            media_type: group.media_type.clone(),
            encryption: Some(v1::Encryption {
                write_id: group.pack_id.clone(),
                key: Bytes::new(),
                details: self.details.clone(),
                study: group.study_attributes.clone(),
                series: group.series_attributes.clone(),
                extent: Some(self.extent.into()),
                pack_state: v1::PackState::Member.into(),
            }),
            ..v1::Commit::default()
        };
        v1::StoredVersion {
            commit: Some(commit),
            version: group.version,
            time_millis: self.time_millis,
            origin: Some(v1::Origin {
                principal: group.principal.clone(),
                on_behalf_of: group.on_behalf_of.clone(),
                request_id: RequestId::PACKED.to_owned(),
                source: None,
            }),
            ..v1::StoredVersion::default()
        }
    }

    /// Returns the object row that this entry stands for.
    pub(crate) fn to_object(&self, study: &[u8]) -> v1::ObjectRecord {
        v1::ObjectRecord {
            highest_version: self.group.version,
            current: Some(self.to_record(study)),
        }
    }
}

/// Returns whether `study` has ever had a pack. This read saves the commits to other studies a seek.
pub(crate) fn is_packed_study(view: &dyn View, study: &[u8]) -> Result<bool, Error> {
    Ok(view.get(&Table::PackedStudy.key(&[study]))?.is_some())
}

/// Returns the entry of an object as an object row. The caller must have found no actual row.
pub(super) fn find(view: &dyn View, name: &[u8]) -> Result<Option<v1::ObjectRecord>, Error> {
    let [_, _, series, instance] = keys::name_parts(name);
    let study = keys::collection_prefix(name);
    if instance.is_empty() || !is_packed_study(view, study)? {
        return Ok(None);
    }
    let (_, end) = keys::prefix_range(keys::member_chunk(study));
    let Some((_, value)) = view.scan(&keys::member_chunk(name), &end, 1)?.pop() else {
        return Ok(None);
    };
    let entries = decode_selected(&value, |[entry_series, entry_instance]| {
        entry_instance == instance && entry_series == series
    })?;
    Ok(entries.first().map(|entry| entry.to_object(study)))
}

/// Adds or replaces entries of `study`. They must be in key order, and the caller must remove their
/// object rows.
pub(crate) fn insert(
    overlay: &mut Overlay<'_>,
    study: &[u8],
    mut entries: Vec<ChunkEntry>,
) -> Result<(), Error> {
    if !is_packed_study(overlay, study)? {
        overlay.put(Table::PackedStudy.key(&[study]), Vec::new());
        store(overlay, study, &entries);
        return Ok(());
    }
    let (start, end) = keys::prefix_range(keys::member_chunk(study));
    while let Some(first) = entries.first() {
        let from = keys::member_chunk(&first.name(study));
        let (count, chunk) = match overlay.scan(&from, &end, 1)?.pop() {
            Some((row, value)) => {
                let count = entries.partition_point(|entry| entry.name(study)[..] <= row[1..]);
                (count, Some((row, value)))
            }
            None => (entries.len(), overlay.last(&start, &end)?),
        };
        let mut merged: Vec<ChunkEntry> = entries.drain(..count).collect();
        if let Some((row, value)) = chunk {
            overlay.delete(row);
            merged.extend(decode(&value)?);
        }
        // The sort is stable, so a new entry precedes the old one that it replaces.
        merged.sort_by(|left, right| left.uids().cmp(&right.uids()));
        merged.dedup_by(|later, earlier| later.uids() == earlier.uids());
        store(overlay, study, &merged);
    }
    Ok(())
}

/// Writes `entries` as chunks of about equal size.
fn store(overlay: &mut Overlay<'_>, study: &[u8], entries: &[ChunkEntry]) {
    if entries.is_empty() {
        return;
    }
    let chunk_count = entries.len().div_ceil(ENTRIES_MAX);
    for chunk in entries.chunks(entries.len().div_ceil(chunk_count)) {
        let last_name = chunk[chunk.len() - 1].name(study);
        overlay.put(keys::member_chunk(&last_name), encode(chunk));
    }
}

fn encode(entries: &[ChunkEntry]) -> Vec<u8> {
    let mut groups: Vec<v1::MemberChunkGroup> = Vec::new();
    let mut first_offsets = Vec::new();
    let mut next_offsets = Vec::new();
    let mut group_positions = Vec::with_capacity(entries.len());
    let mut extent_gaps = Vec::with_capacity(entries.len());
    let mut prefix_lengths = Vec::with_capacity(entries.len());
    let mut suffixes = Vec::new();
    let mut content_ids = Vec::new();
    let mut details = Vec::new();
    let mut previous_uid: &[u8] = &[];
    for entry in entries {
        let known = groups.iter().rposition(|group| *group == *entry.group);
        let position = known.unwrap_or(groups.len());
        if known.is_none() {
            groups.push(entry.group.as_ref().clone());
            first_offsets.push(entry.extent.offset);
            next_offsets.push(entry.extent.offset);
        }
        group_positions.push(position as u64);
        extent_gaps.push(entry.extent.offset.wrapping_sub(next_offsets[position]));
        next_offsets[position] = entry.extent.range().end;

        let uid = entry.instance.as_bytes();
        let pairs = uid.iter().zip(previous_uid);
        let prefix_length = pairs.take_while(|(left, right)| left == right).count();
        prefix_lengths.push(prefix_length as u64);
        suffixes.extend_from_slice(&uid[prefix_length..]);
        previous_uid = uid;

        content_ids.extend_from_slice(&entry.content_id.0);
        details.extend_from_slice(&entry.details);
    }
    let column = |field: fn(&ChunkEntry) -> u64| Some(encode_numbers(entries.iter().map(field)));
    let numeric_suffixes = encode_numeric_text(&suffixes);
    encode_framed(&v1::MemberChunkRecord {
        groups,
        first_offsets,
        group_positions: Some(encode_numbers(group_positions.iter().copied())),
        uid_prefix_lengths: Some(encode_numbers(prefix_lengths.iter().copied())),
        uid_lengths: column(|entry| entry.instance.len() as u64),
        has_numeric_uids: numeric_suffixes.is_some(),
        uid_suffixes: numeric_suffixes.unwrap_or(suffixes).into(),
        times: column(|entry| entry.time_millis),
        sizes: column(|entry| entry.size_bytes),
        extent_gaps: Some(encode_numbers(extent_gaps.iter().copied())),
        extent_lengths: column(|entry| entry.extent.length),
        content_ids: content_ids.into(),
        details_lengths: column(|entry| entry.details.len() as u64),
        details: details.into(),
    })
}

/// Returns the entries in the value of a chunk row.
pub(crate) fn decode(value: &[u8]) -> Result<Vec<ChunkEntry>, Error> {
    decode_selected(value, |_| true)
}

/// Returns the entries for whose series and instance `is_selected` is true.
fn decode_selected(
    value: &[u8],
    is_selected: impl Fn([&[u8]; 2]) -> bool,
) -> Result<Vec<ChunkEntry>, Error> {
    let record_kind = "member chunk";
    decode_columns(decode_framed(record_kind, value)?, is_selected).ok_or_else(|| {
        Error::Unreadable {
            record_kind,
            reason: "its columns do not match".to_owned(),
        }
    })
}

fn decode_columns(
    chunk: v1::MemberChunkRecord,
    is_selected: impl Fn([&[u8]; 2]) -> bool,
) -> Option<Vec<ChunkEntry>> {
    let (content_ids, _) = chunk.content_ids.as_chunks::<32>();
    let column = |column: Option<v1::NumberColumn>| decode_numbers(&column?, content_ids.len());
    let to_usize = |value: u64| usize::try_from(value).ok();
    let group_positions = column(chunk.group_positions)?;
    let prefix_lengths = column(chunk.uid_prefix_lengths)?;
    let uid_lengths = column(chunk.uid_lengths)?;
    let times = column(chunk.times)?;
    let sizes = column(chunk.sizes)?;
    let extent_gaps = column(chunk.extent_gaps)?;
    let extent_lengths = column(chunk.extent_lengths)?;
    let details_lengths = column(chunk.details_lengths)?;
    let groups: Vec<Arc<v1::MemberChunkGroup>> = chunk.groups.into_iter().map(Arc::new).collect();
    let suffix_text = if chunk.has_numeric_uids {
        decode_numeric_text(&chunk.uid_suffixes)
    } else {
        chunk.uid_suffixes.to_vec()
    };
    let mut suffixes = std::str::from_utf8(&suffix_text).ok()?;
    let mut next_offsets = chunk.first_offsets;
    let mut remaining_details = &chunk.details[..];
    let mut instance = String::new();
    let mut entries = Vec::new();
    for (index, content_id) in content_ids.iter().enumerate() {
        let prefix_length = instance.get(..to_usize(prefix_lengths[index])?)?.len();
        let suffix_length = to_usize(uid_lengths[index])?.checked_sub(prefix_length)?;
        let (suffix, remaining) = suffixes.split_at_checked(suffix_length)?;
        suffixes = remaining;
        instance.truncate(prefix_length);
        instance.push_str(suffix);

        let position = to_usize(group_positions[index])?;
        let next_offset = next_offsets.get_mut(position)?;
        let extent = PackExtent {
            offset: next_offset.wrapping_add(extent_gaps[index]),
            length: extent_lengths[index],
        };
        *next_offset = extent.range().end;

        let (details, remaining) =
            remaining_details.split_at_checked(to_usize(details_lengths[index])?)?;
        remaining_details = remaining;

        let group = groups.get(position)?;
        if !is_selected([group.series.as_bytes(), instance.as_bytes()]) {
            continue;
        }
        entries.push(ChunkEntry {
            group: Arc::clone(group),
            instance: instance.clone(),
            time_millis: times[index],
            size_bytes: sizes[index],
            content_id: Digest(*content_id),
            extent,
            details: chunk.details.slice_ref(details),
        });
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn entry() -> impl Strategy<Value = ChunkEntry> {
        let uid = prop_oneof![20 => "1\\.2[0-9.]{0,40}", 1 => "1[a-z_-]{0,9}"];
        (uid, 1..4_u32, any::<[u64; 4]>(), vec(any::<u8>(), 1..20)).prop_map(
            |(instance, version, [time_millis, size_bytes, offset, length], details)| ChunkEntry {
                group: Arc::new(v1::MemberChunkGroup {
                    version,
                    ..v1::MemberChunkGroup::default()
                }),
                instance,
                time_millis,
                size_bytes,
                content_id: Digest::of(&details),
                extent: PackExtent { offset, length },
                details: details.into(),
            },
        )
    }

    proptest! {
        #[test]
        fn entries_round_trip(entries in vec(entry(), 1..20)) {
            prop_assert_eq!(decode(&encode(&entries)), Ok(entries));
        }
    }
}
