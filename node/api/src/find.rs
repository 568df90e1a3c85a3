//! `DicomService.Find`, which treats its keys as C-FIND and QIDO-RS do.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use pacsvault_api as api;
use pacsvault_dicom::{
    Attribute, attribute_value, lookup_searchable, lookup_searchable_by_name,
    matching::is_universal,
    query::combine_dates_and_times,
    read_selected,
    selected_attributes::{Key, Value},
    tags,
};
use pacsvault_imaging::{
    open::{
        listing,
        outgoing::to_request_error,
        retrieval::{Priority, Retrieval},
    },
    query_keys::{is_returned, matching_key},
    storage::Archive,
};
use pacsvault_model::{
    ids::ObjectKey,
    wire::{InvalidField, parse_text, v1},
};
use pacsvault_net::budget;
use pacsvault_ports::peer::{Class, Find, FindLevel, Freshness, RequestError};
use pacsvault_transport::status::CallError;

/// A page of this many of the largest rows is within the 4 MiB that gRPC clients accept by default.
const PAGE_ROWS_MAX: u32 = 200;
/// The size of a page for which files must be read.
const READ_ROWS_MAX: u32 = 20;
/// The part of a file in which attributes that are not indexed are looked for.
const HEAD_BYTES: usize = 1 << 20;

pub async fn run(
    archive: Archive,
    request: api::FindRequest,
) -> Result<api::FindResponse, CallError> {
    let level = match api::Level::try_from(request.level) {
        Ok(api::Level::Patient) => FindLevel::Patient,
        Ok(api::Level::Study | api::Level::Unspecified) => FindLevel::Study,
        Ok(api::Level::Series) => FindLevel::Series,
        Ok(api::Level::Image) => FindLevel::Instance,
        Err(_) => return Err(InvalidField::new("level", "is not a known level").into()),
    };
    let mut response = api::FindResponse::default();
    let mut filters = Vec::new();
    let mut unindexed = BTreeMap::new();
    for (name, value) in request.filters {
        let tag = parse_tag("filters", &name)?;
        let indexed = lookup_searchable(tag);
        let can_match = indexed
            .is_some_and(|key| matching_key(key.sequence(), tag, level).is_some())
            || [
                tags::TIMEZONE_OFFSET_FROM_UTC,
                tags::STUDY_LABELS,
                tags::OPEN_CONFLICTS,
            ]
            .contains(&tag);
        if !is_universal(&value) && can_match {
            filters.push(Attribute { tag, value });
        } else if !is_universal(&value) {
            response.ignored_filters.push(name);
        } else if indexed.is_none() && !is_returned(tag, level) && level != FindLevel::Patient {
            unindexed.insert(tag, name);
        }
    }
    combine_dates_and_times(&mut filters);
    let sort_key = request.order_by.trim_start_matches('-');
    let order = (!sort_key.is_empty()).then(|| parse_tag("order_by", sort_key));
    let rows_max = if unindexed.is_empty() {
        PAGE_ROWS_MAX
    } else {
        READ_ROWS_MAX
    };
    let query = Find {
        tenant: parse_text("tenant", &request.tenant)?,
        level,
        filters,
        fuzzy: request.fuzzy,
        order: order
            .transpose()?
            .map(|tag| (tag, sort_key != request.order_by)),
        skip_rows: if request.page_token.is_empty() {
            request.offset
        } else {
            0
        },
        page_token: request.page_token.into(),
        page_size: if (1..rows_max).contains(&request.page_size) {
            request.page_size
        } else {
            rows_max
        } as usize,
        count: request.count,
        freshness: Freshness::Linearizable,
    };
    // A request within the process is not validated on the way.
    let page = archive
        .coordinator()
        .search(v1::FindRequest::from(&query).try_into()?)
        .await?;
    for row in page.rows {
        let mut attributes = BTreeMap::new();
        if !unindexed.is_empty() {
            match read_attributes(&archive, &query, &row, &unindexed).await {
                // The instance has been deleted or rejected since the search.
                Err(error) if error.class == Class::NotFound => {}
                result => attributes = result?,
            }
        }
        for Attribute { tag, value } in row {
            attributes.extend(lookup_searchable(tag).map(|key| (key.keyword.to_owned(), value)));
        }
        response.matches.push(api::Match { attributes });
    }
    response.next_page_token = page.next_page_token.into();
    response.total = page.total;
    Ok(response)
}

fn parse_tag(field: &str, name: &str) -> Result<u32, InvalidField> {
    let tag = lookup_searchable_by_name(name)
        .map(|key| key.tag)
        .or_else(|| tags::parse(name));
    tag.ok_or_else(|| InvalidField::new(field, format!("{name:?} is not a DICOM attribute")))
}

/// Reads the attributes in `names` from the first instance of a match, in its outgoing view.
async fn read_attributes(
    archive: &Archive,
    query: &Find,
    row: &[Attribute],
    names: &BTreeMap<u32, String>,
) -> Result<BTreeMap<String, String>, RequestError> {
    const UID_TAGS: [u32; 3] = [
        tags::STUDY_INSTANCE_UID,
        tags::SERIES_INSTANCE_UID,
        tags::SOP_INSTANCE_UID,
    ];
    let mut row = row.to_vec();
    if query.level != FindLevel::Instance {
        row.retain(|attribute| {
            UID_TAGS.contains(&attribute.tag) || attribute.tag == tags::PATIENT_ID
        });
        let first = Find::new(&query.tenant, FindLevel::Instance, row, 1);
        row = archive
            .coordinator()
            .search(first)
            .await?
            .rows
            .pop()
            .unwrap_or_default();
    }
    let uids = UID_TAGS.map(|tag| attribute_value(&row, tag)).join("/");
    let key = format!("{}/{uids}", query.tenant).parse::<ObjectKey>().ok();
    let Some((key, study)) = key.as_ref().and_then(|key| Some((key, key.study()?))) else {
        return Ok(BTreeMap::new());
    };
    let (version, view) = listing::instance_with_view(archive, key, study).await?;
    let _memory = budget::reserve(2 * HEAD_BYTES as u64).await?;
    let mut head = Vec::new();
    let mut retrieval = Retrieval::new(archive, vec![version], Priority::Throughput);
    if let Some((_, stored)) = retrieval.open_next().await {
        let mut file = view.apply(stored?).await.map_err(to_request_error)?;
        while head.len() < HEAD_BYTES
            && let Some(chunk) = file.try_next().await.map_err(to_request_error)?
        {
            head.extend_from_slice(&chunk[..chunk.len().min(HEAD_BYTES - head.len())]);
        }
    }
    let keys = Vec::from_iter(names.keys().map(|&tag| Key {
        tag,
        item_keys: &[],
    }));
    let values = read_selected(&head[..], head.len() as u64, &keys).map(|(_, values)| values);
    let texts = values
        .unwrap_or_default()
        .into_iter()
        .filter_map(|(tag, value)| match value {
            Value::Text(text) => Some((names.get(&tag)?.clone(), text)),
            Value::Items(_) => None,
        });
    Ok(texts.collect())
}
