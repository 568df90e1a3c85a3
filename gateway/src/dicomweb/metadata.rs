//! Turns instance index entries into DICOM JSON for a client, within the client's memory budget.
//!
//! # Invariants
//!
//! - No instance is omitted silently. One that cannot be parsed is listed with the attributes from
//!   the catalog and a Failure Reason. One that is permanently unreadable is added to the omissions.
//! - Memory use does not depend on the size of an instance. A sequence that is too long for the
//!   index is converted while it is read from the instance.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::{
    StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use pacsvault_dicom::{
    edit::{Edit, EditError},
    json::{
        self,
        stream::{
            BulkValue, CANNOT_UNDERSTAND, SequenceEncoder, TemplatePart, insert_bulk_data_url,
            length_with_bulk_data_url, split_template,
        },
    },
    tags,
};
use pacsvault_imaging::open::outgoing::OutgoingView;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    documents::ISSUER_IS_ASSIGNED,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde_json::{Map, Value, json, value::RawValue};

use super::{
    content::{Chunks, Content, split_chunks},
    state::WebState,
    url::instance_url,
};
use crate::{
    edited_metadata::{MEMORY_PER_METADATA_BYTE, edit_metadata},
    instance_index::Entry,
    unreadable::{Omissions, instance_name},
};

/// The amount of a deferred sequence that is converted at a time.
const SEQUENCE_STEP_BYTES: usize = 64 << 10;
/// The number of instances whose entries are in memory at the same time.
const BATCH_INSTANCES: usize = 2_000;
/// The memory of parsed JSON values for each byte of their text. An object with one short member
/// needs more than 600 bytes.
const MEMORY_PER_PARSED_BYTE: u64 = 48;

/// Returns the pieces of a JSON array with the metadata of `instances`.
/// Those that are permanently unreadable are added to `omissions`. If the response must then
/// be aborted, the array has no closing bracket.
pub fn array(
    state: WebState,
    instances: Vec<CommittedVersion>,
    view: OutgoingView,
    base: String,
    omissions: Omissions,
) -> BoxStream<'static, Result<Bytes, RequestError>> {
    let gateway = state.gateway.clone();
    let entries = stream::iter(instances)
        .chunks(BATCH_INSTANCES)
        .then(move |batch| {
            let gateway = gateway.clone();
            async move { gateway.index.entries(batch).await }
        })
        .map_ok(|entries| stream::iter(entries).map(Ok::<_, RequestError>))
        .try_flatten()
        .boxed();
    let array = JsonArray {
        state,
        entries: Some(entries),
        view,
        base,
        omissions,
        is_empty: true,
    };
    stream::try_unfold(array, JsonArray::next)
        .try_flatten()
        .boxed()
}

/// Returns the top-level attributes of `entry` that have one of the JSON keys `names`, and the
/// reservation for them. A sequence that is too long for the index is not returned.
///
/// # Errors
///
/// Fails if memory is exhausted.
pub async fn select(
    entry: &Entry,
    edit: Option<&Edit>,
    names: &BTreeSet<String>,
    bulk_data_url: &str,
) -> Result<(Map<String, Value>, Reservation), RequestError> {
    let text = entry.metadata.get();
    let mut memory = budget::reserve(MEMORY_PER_METADATA_BYTE * text.len() as u64).await?;
    let text = edited(text, edit)?;
    let mut members: BTreeMap<String, &RawValue> = serde_json::from_str(&text).unwrap_or_default();
    members.retain(|name, member| names.contains(name) && split_template(member.get()).len() == 1);
    let parsed_bytes = |member: &&RawValue| {
        MEMORY_PER_PARSED_BYTE * member.get().len() as u64
            + 3 * length_with_bulk_data_url(member.get(), bulk_data_url) as u64
    };
    let selected_bytes = members.values().map(parsed_bytes).sum();
    memory.shrink_to(selected_bytes);
    memory.grow_to(selected_bytes).await?;
    let parse = |(name, member): (String, &RawValue)| {
        let mut text = String::new();
        insert_bulk_data_url(member.get(), bulk_data_url, &mut text);
        Some((name, serde_json::from_str(&text).ok()?))
    };
    Ok((members.into_iter().filter_map(parse).collect(), memory))
}

/// Returns the bulk data value `name`, or `None` if the metadata of `entry` does not offer it after
/// `edit`.
///
/// # Errors
///
/// Fails if memory is exhausted.
pub async fn offered_value(
    entry: &Entry,
    edit: Option<&Edit>,
    name: &str,
) -> Result<Option<BulkValue>, RequestError> {
    let stored = entry.metadata.get();
    let copies = edit.map_or(1, |_| MEMORY_PER_METADATA_BYTE);
    let _memory = budget::reserve(copies * stored.len() as u64).await?;
    Ok(find_value(&edited(stored, edit)?, name))
}

/// Returns the value `name` if `template` has a URI for it, or if it is part of a deferred sequence.
/// The metadata discloses such a sequence completely, so its values need not be located.
fn find_value(template: &str, name: &str) -> Option<BulkValue> {
    let value: BulkValue = name.parse().ok()?;
    let end = value.offset.checked_add(value.length)?;
    // A quotation mark within a value is escaped, so no value can imitate this text.
    let reference = format!("\"BulkDataURI\":\"/{name}\"");
    let offers_value = |part| match part {
        TemplatePart::Text(range) => {
            let text = &template[range];
            let mut resolved = String::with_capacity(text.len());
            insert_bulk_data_url(text, "", &mut resolved);
            resolved.contains(&reference)
        }
        TemplatePart::Sequence { offset, length } => {
            offset <= value.offset && end <= offset.saturating_add(length)
        }
    };
    split_template(template)
        .into_iter()
        .any(offers_value)
        .then_some(value)
}

/// Applies `edit`, if there is one, to the metadata in `stored`.
fn edited<'a>(stored: &'a str, edit: Option<&Edit>) -> Result<Cow<'a, str>, RequestError> {
    let Some(edit) = edit else {
        return Ok(stored.into());
    };
    edit_metadata(stored, edit).map(Cow::from).ok_or_else(|| {
        RequestError::new(
            Class::Reject,
            ErrorCode::Rejected,
            EditError::Malformed.to_string(),
        )
    })
}

type IndexedInstance = (CommittedVersion, Result<Entry, RequestError>);

struct JsonArray {
    state: WebState,
    /// The remaining instances, or `None` after the closing bracket.
    entries: Option<BoxStream<'static, Result<IndexedInstance, RequestError>>>,
    view: OutgoingView,
    base: String,
    omissions: Omissions,
    is_empty: bool,
}

impl JsonArray {
    /// Returns the pieces of the next instance, or the end of the array.
    async fn next(mut self) -> Result<Option<(Chunks, Self)>, RequestError> {
        let Some(entries) = &mut self.entries else {
            return Ok(None);
        };
        while let Some((version, entry)) = entries.try_next().await? {
            let entry = match entry {
                Ok(entry) => Some(entry),
                Err(error) if error.code.is_unreadable() => {
                    self.omissions.record(instance_name(&version), error.code);
                    continue;
                }
                Err(error) => {
                    tracing::warn!(%error, "listed an instance with its catalog attributes only");
                    None
                }
            };
            let pieces = self.instance_pieces(&version, entry.as_ref()).await?;
            self.is_empty = false;
            return Ok(Some((pieces, self)));
        }
        self.entries = None;
        // An empty array is returned before the headers are sent, so it needs no abort.
        if !self.is_empty && self.omissions.requires_abort() {
            return Ok(None);
        }
        let end = if self.is_empty { "[]" } else { "]" };
        Ok(Some((stream::iter([Ok(Bytes::from(end))]).boxed(), self)))
    }

    // The receiver is exclusive because `Self` is not `Sync`.
    async fn instance_pieces(
        &mut self,
        version: &CommittedVersion,
        entry: Option<&Entry>,
    ) -> Result<Chunks, RequestError> {
        let from_catalog;
        let stored = if let Some(entry) = entry {
            entry.metadata.get()
        } else {
            from_catalog = catalog_metadata(version);
            &from_catalog
        };
        let mut memory = Reservation::empty();
        let edit = self.view.edit(version);
        if edit.is_some() {
            memory
                .grow_to(MEMORY_PER_METADATA_BYTE * stored.len() as u64)
                .await?;
        }
        let template = &*edited(stored, edit.as_ref())?;
        let url = format!("{}/bulkdata", instance_url(&self.base, version));
        let mut prefix = if self.is_empty { "[" } else { "," };
        let mut pieces: Vec<Chunks> = Vec::new();
        for part in split_template(template) {
            match (part, entry) {
                (TemplatePart::Text(range), _) => {
                    let piece = text_piece(prefix, &template[range], &url).await?;
                    pieces.push(stream::once(future::ready(Ok(piece))).boxed());
                    prefix = "";
                }
                (TemplatePart::Sequence { offset, length }, Some(entry)) => {
                    let range = (entry.data_offset.saturating_add(offset), length);
                    let content = Content::new(&self.state, version, entry, vec![range]);
                    let encoder = SequenceEncoder::new(&entry.syntax, &entry.character_set, offset);
                    let sequence = sequence_pieces(content, encoder, url.clone());
                    pieces.push(stream::once(sequence).try_flatten().boxed());
                }
                (TemplatePart::Sequence { .. }, None) => {}
            }
        }
        Ok(stream::iter(pieces).flatten().boxed())
    }
}

/// Returns the metadata of an instance whose data set cannot be converted.
fn catalog_metadata(version: &CommittedVersion) -> String {
    // Group 0002 is File Meta Information, which does not belong in a data set.
    let is_included = |attribute: &&Attribute| {
        attribute.tag >> 16 != 2
            && attribute.tag != ISSUER_IS_ASSIGNED
            && !attribute.value.is_empty()
    };
    let attributes = version.attributes().iter().filter(is_included);
    let mut members: Map<String, Value> = attributes.map(json::attribute).collect();
    members.insert(
        json::tag_key(tags::SPECIFIC_CHARACTER_SET),
        json!({"vr": "CS", "Value": ["ISO_IR 192"]}),
    );
    members.insert(
        json::tag_key(tags::FAILURE_REASON),
        json!({"vr": "US", "Value": [CANNOT_UNDERSTAND]}),
    );
    Value::Object(members).to_string()
}

/// Returns `prefix` and `text`, with `url` as the start of each bulk data URI.
async fn text_piece(prefix: &str, text: &str, url: &str) -> Result<Bytes, RequestError> {
    let piece_bytes = prefix.len() + length_with_bulk_data_url(text, url);
    let memory = budget::reserve(piece_bytes as u64).await?;
    let mut piece = String::with_capacity(piece_bytes);
    piece.push_str(prefix);
    insert_bulk_data_url(text, url, &mut piece);
    Ok(memory.attach(piece.into()))
}

/// Converts the sequence in `content` while it is read.
async fn sequence_pieces(
    content: Content,
    encoder: SequenceEncoder,
    url: String,
) -> Result<Chunks, RequestError> {
    let chunks = split_chunks(content.open().await?, SEQUENCE_STEP_BYTES);
    let next = |(mut chunks, mut encoder, url): (Chunks, SequenceEncoder, String)| async move {
        let Some(chunk) = chunks.try_next().await? else {
            return Ok(None);
        };
        let _memory = budget::reserve(encoder.memory_bytes_max(chunk.len())).await?;
        let (text, encoder) = budget::run_parser(move || (encoder.feed(&chunk), encoder)).await;
        let text = text.map_err(|error| {
            RequestError::new(Class::Reject, ErrorCode::InvalidArgument, error.to_string())
        })?;
        let piece = text_piece("", &text, &url).await?;
        Ok(Some((piece, (chunks, encoder, url))))
    };
    Ok(stream::try_unfold((chunks, encoder, url), next).boxed())
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::edit::Reason;

    use super::*;

    /// Patient Comments, Other Patient IDs Sequence, Image Comments, Content Sequence and
    /// Encapsulated Document.
    const TEMPLATE: &str = concat!(
        r#"{"00104000":{"vr":"LT","BulkDataURI":"%BULK%/100-70000"},"#,
        r#""00101002":{"Deferred":[80000,5000],"vr":"SQ"},"#,
        r#""00204000":{"vr":"LT","Value":["\"BulkDataURI\":\"%BULK%/0-99\""]},"#,
        r#""0040A730":{"Deferred":[90000,5000],"vr":"SQ"},"#,
        r#""00420011":{"vr":"OB","BulkDataURI":"%BULK%/99000-2000"}}"#,
    );

    #[test]
    fn only_offered_bulk_data_is_found() {
        for name in ["100-70000", "99000-2000", "90100-4900"] {
            assert!(find_value(TEMPLATE, name).is_some(), "{name}");
        }
        let overflowing = format!("90100-{}", u64::MAX);
        for name in [
            "0-99",
            "100-7000",
            "99000-2001",
            "89999-9",
            "90100-4901",
            &overflowing,
        ] {
            assert!(find_value(TEMPLATE, name).is_none(), "{name}");
        }
    }

    #[test]
    fn withheld_patient_attributes_are_not_offered() -> anyhow::Result<()> {
        let edit = Edit {
            values: Vec::new(),
            replaces_patient: true,
            new_uids: BTreeMap::new(),
            reason: Reason::Correct,
            time_ms: 0,
            withholds_original_values: true,
        };
        let template = edited(TEMPLATE, Some(&edit))?;
        assert_eq!(split_template(&template).len(), 3);
        for name in ["100-70000", "80100-2000"] {
            assert!(find_value(&template, name).is_none(), "{name}");
        }
        for name in ["99000-2000", "90100-2000"] {
            assert!(find_value(&template, name).is_some(), "{name}");
        }
        Ok(())
    }
}
