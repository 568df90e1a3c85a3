//! The change feed of a tenant, from which a backup learns about its studies, buckets, retention dates,
//! placements and identity records. Reading the feed from its start returns all of them.
//!
//! # Invariants
//!
//! The feed is derived from the rows that each log entry writes, so no command can bypass it. Every
//! change to a version writes or deletes the totals row of its study or bucket.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectScope, Tenant},
    limits::LIST_ROWS_MAX,
    wire::{
        copy_bytes, required,
        v1::{
            self,
            export_changes_response::{ChangedCollection, IdentitySet},
        },
    },
};
use prost::Message;

use crate::{
    backup::reports,
    identity::export,
    keys, nearline,
    object_changes::{self, Position},
    overlay::Overlay,
    rejections, retention,
    tables::{Table, parse_scope, read_message},
    tiering,
};

/// The first byte of the name of a study or bucket in the feed. Other names are IDs of identity sets.
const COLLECTION_MARKER: u8 = 0;
/// The size after which a page ends.
const PAGE_BYTES: usize = 512 << 10;
/// The tables whose changes a backup saves, although they are in no feed.
const SETTINGS_TABLES: [Table; 5] = [
    Table::Policy,
    Table::Config,
    Table::Host,
    Table::Hold,
    Table::Bucket,
];

/// Adds the changes of the current log entry to the feeds of their tenants.
pub(crate) fn record_entry(overlay: &mut Overlay<'_>, at: Position) -> Result<(), Error> {
    let prefixes = [keys::all_collections().0, keys::study_profiles().0];
    let feed_and_name = |row: &Vec<u8>| {
        let (table, key) = match row.as_slice() {
            [keys::TABLES, table, key @ ..] => (Some(*table), key),
            other => (
                None,
                prefixes
                    .iter()
                    .find_map(|prefix| other.strip_prefix(prefix.as_slice()))?,
            ),
        };
        let mut fields = key.splitn(2, |byte| *byte == 0);
        let tenant = fields.next()?;
        let rest = fields.next()?;
        let name = match table
            .filter(|table| ![Table::Retention as u8, Table::Tier as u8].contains(table))
        {
            Some(table) => export::set_id(table, rest)?,
            None => [&[COLLECTION_MARKER], rest].concat(),
        };
        Some((feed_of(tenant), name))
    };
    // A rejection also changes how a backup describes its study.
    let rejected_study = |row: &Vec<u8>| {
        let key = row.strip_prefix(&[keys::TABLES, Table::Rejection as u8])?;
        let mut fields = key.split(|byte| *byte == 0);
        let feed = feed_of(fields.next()?);
        Some((feed, [&[COLLECTION_MARKER], fields.next()?, &[0]].concat()))
    };
    let rows = overlay.journaled_rows().iter();
    let changes = BTreeSet::from_iter(
        rows.flat_map(|row| [feed_and_name(row), rejected_study(row)])
            .flatten(),
    );
    let is_setting = |row: &Vec<u8>| {
        SETTINGS_TABLES
            .iter()
            .any(|table| row.starts_with(&[keys::TABLES, *table as u8]))
    };
    if !changes.is_empty() || overlay.journaled_rows().iter().any(is_setting) {
        reports::on_change(overlay, at.time)?;
    }
    for (feed, name) in changes {
        object_changes::append(overlay, &feed, &name, at)?;
    }
    Ok(())
}

/// Returns one page of what has changed in `tenant` after `cursor`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn page(
    view: &dyn View,
    tenant: &Tenant,
    cursor: &[u8],
) -> Result<v1::ExportChangesResponse, Error> {
    let mut page = v1::ExportChangesResponse::default();
    let tenant_name = tenant.as_str().as_bytes();
    let Some(changes) = object_changes::read(view, &feed_of(tenant_name), cursor)? else {
        page.needs_full_listing = true;
        return Ok(page);
    };
    page.cursor = copy_bytes(cursor);
    page.truncated = changes.len() == LIST_ROWS_MAX;
    let mut size_bytes = 0;
    for change in changes {
        if let [COLLECTION_MARKER, name @ ..] = change.name.as_slice() {
            let collection = describe(view, &parse_scope(&[tenant_name, &[0], name].concat())?)?;
            size_bytes += collection.encoded_len();
            page.collections.push(collection);
        } else {
            let records = export::read_set(view, tenant, &change.name)?;
            let set = IdentitySet {
                id: change.name.into(),
                records: records.into_iter().map(Into::into).collect(),
            };
            size_bytes += set.encoded_len();
            page.identity_sets.push(set);
        }
        page.cursor = change.cursor.into();
        if size_bytes >= PAGE_BYTES {
            page.truncated = true;
            break;
        }
    }
    Ok(page)
}

fn feed_of(tenant: &[u8]) -> Vec<u8> {
    [tenant, &[0, 0]].concat()
}

fn describe(view: &dyn View, scope: &ObjectScope) -> Result<ChangedCollection, Error> {
    let row = keys::collection(
        &scope.tenant,
        required("collection", scope.collection.as_ref())?,
    );
    let totals: v1::CollectionRecord = read_message(view, &row)?.unwrap_or_default();
    let hidden = rejections::hidden_instances(view, scope, None)?;
    Ok(ChangedCollection {
        scope: scope.to_string(),
        objects: totals.objects,
        size_bytes: totals.size_bytes,
        changed_index: totals.changed_index,
        dates: retention::retention(view, scope)?.dates,
        placement: Some(tiering::export(view, scope)?),
        hidden_instances: hidden.iter().map(ToString::to_string).collect(),
        is_nearline: nearline::is_nearline(view, scope)?,
    })
}
