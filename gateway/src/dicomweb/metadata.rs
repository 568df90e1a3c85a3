//! Turns series index entries into DICOM JSON for a client, within the client's memory budget.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_dicom::{correction::applicable_to_instance, json::BULK_URL_PLACEHOLDER};
use pacsvault_gateway_net::budget::{self, Reservation};
use pacsvault_model::catalog::{CommittedVersion, command::Attribute};
use pacsvault_ports::peer::RequestError;
use serde_json::{Map, Value, value::RawValue};

use super::{state::WebState, url::instance_url};
use crate::{
    correction::{MEMORY_PER_METADATA_BYTE, correct_metadata},
    series_index::{Entry, Unreadable},
    unreadable::Omissions,
};

/// The number of instances whose entries are in memory at the same time.
const BATCH_INSTANCES: usize = 2_000;
/// The memory of parsed JSON values for each byte of their text. An object with one short member
/// needs more than 600 bytes.
const MEMORY_PER_PARSED_BYTE: u64 = 48;

/// Returns the pieces of a JSON array with the metadata of `instances`, which should be grouped by
/// series. If there is more than one instance, those that are not valid DICOM are omitted, and those
/// that are permanently unreadable are added to `omissions`. If the response must then be aborted,
/// the array has no closing bracket.
pub fn array(
    state: WebState,
    instances: Vec<CommittedVersion>,
    correction: Vec<Attribute>,
    base: String,
    omissions: Omissions,
) -> BoxStream<'static, Result<Bytes, RequestError>> {
    let unreadable = if instances.len() == 1 {
        Unreadable::Fail
    } else {
        Unreadable::Omit(omissions.clone())
    };
    let mut batches: Vec<Vec<CommittedVersion>> = Vec::new();
    for version in instances {
        let batch = batches.last_mut().filter(|batch| {
            batch.len() < BATCH_INSTANCES
                && batch[0].commit.key.series() == version.commit.key.series()
        });
        match batch {
            Some(batch) => batch.push(version),
            None => batches.push(vec![version]),
        }
    }
    let entries = stream::iter(batches)
        .then(move |batch| {
            let gateway = state.gateway.clone();
            let unreadable = unreadable.clone();
            async move { gateway.index.entries(batch, &unreadable).await }
        })
        .map_ok(|entries| stream::iter(entries).map(Ok::<_, RequestError>))
        .try_flatten()
        .boxed();
    let array = JsonArray {
        entries: Some(entries),
        correction,
        base,
        omissions,
        is_empty: true,
    };
    stream::try_unfold(array, JsonArray::next).boxed()
}

/// Returns the top-level attributes of `entry` that have one of the JSON keys `names`, and the
/// reservation for them.
///
/// # Errors
///
/// Fails if memory is exhausted.
pub async fn select(
    entry: &Entry,
    names: &BTreeSet<String>,
    bulk_data_url: &str,
) -> Result<(Map<String, Value>, Reservation), RequestError> {
    let text = entry.metadata.get();
    let mut memory = budget::reserve(MEMORY_PER_METADATA_BYTE * text.len() as u64).await?;
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(text).unwrap_or_default();
    members.retain(|name, _| names.contains(name));
    let parsed_bytes = |member: &&RawValue| {
        MEMORY_PER_PARSED_BYTE * member.get().len() as u64
            + 3 * expanded_bytes(member.get(), bulk_data_url)
    };
    let selected_bytes = members.values().map(parsed_bytes).sum();
    memory.shrink_to(selected_bytes);
    memory.grow_to(selected_bytes).await?;
    let parse = |(name, member): (String, &RawValue)| {
        let text = member.get().replace(BULK_URL_PLACEHOLDER, bulk_data_url);
        Some((name, serde_json::from_str(&text).ok()?))
    };
    Ok((members.into_iter().filter_map(parse).collect(), memory))
}

/// Returns an upper bound on the length of `text` with `url` in place of each placeholder.
fn expanded_bytes(text: &str, url: &str) -> u64 {
    text.len() as u64 + text.matches(BULK_URL_PLACEHOLDER).count() as u64 * url.len() as u64
}

struct JsonArray {
    /// The remaining entries, or `None` after the closing bracket.
    entries: Option<BoxStream<'static, Result<(CommittedVersion, Entry), RequestError>>>,
    correction: Vec<Attribute>,
    base: String,
    omissions: Omissions,
    is_empty: bool,
}

impl JsonArray {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, RequestError> {
        let Some(entries) = &mut self.entries else {
            return Ok(None);
        };
        let Some((version, entry)) = entries.try_next().await? else {
            self.entries = None;
            // An empty array is returned before the headers are sent, so it needs no abort.
            if !self.is_empty && self.omissions.requires_abort() {
                return Ok(None);
            }
            let end = if self.is_empty { "[]" } else { "]" };
            return Ok(Some((Bytes::from(end), self)));
        };
        let stored = entry.metadata.get();
        let correction = applicable_to_instance(version.attributes(), &self.correction);
        let mut memory = Reservation::empty();
        let mut corrected = None;
        if !correction.is_empty() {
            memory
                .grow_to(MEMORY_PER_METADATA_BYTE * stored.len() as u64)
                .await?;
            corrected = correct_metadata(stored, &correction);
        }
        let text = corrected.as_deref().unwrap_or(stored);
        let url = format!("{}/bulkdata", instance_url(&self.base, &version));
        let piece_bytes = 1 + expanded_bytes(text, &url);
        memory.grow_by(piece_bytes).await?;
        let mut piece = String::with_capacity(usize::try_from(piece_bytes).unwrap_or(0));
        piece.push(if self.is_empty { '[' } else { ',' });
        for (index, part) in text.split(BULK_URL_PLACEHOLDER).enumerate() {
            if index > 0 {
                piece.push_str(&url);
            }
            piece.push_str(part);
        }
        self.is_empty = false;
        Ok(Some((memory.attach(piece.into()), self)))
    }
}
