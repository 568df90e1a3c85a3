//! S3 listings of buckets, objects and multipart uploads.
//!
//! # Invariants
//!
//! - Names are returned in byte order.
//! - A common prefix costs one seek, however many names share it.
//! - A page of objects ends when it reaches the limit on rows examined or on bytes, so it may have
//!   fewer entries than requested even if more follow.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, View,
        buckets::{RESERVED_PREFIX, common_prefix},
        query::ListScope,
    },
    ids::{Collection, ObjectScope, Tenant, VersionNumber},
    limits::LIST_ROWS_MAX,
    wire::{decode_framed, v1},
};
use prost::Message;

use crate::{
    buckets::{self, upload_key},
    keys,
    objects::{self, PAGE_BYTES, ROWS_EXAMINED_MAX, Resolver, SCAN_ROWS, is_delete_marker},
    tables::{Table, parse_scope, read_message, scope_prefix},
    trash::is_trashed,
};

/// The number of rows read by the first scan after a seek. Each following scan reads twice as many.
const INITIAL_SCAN_ROWS: usize = 2;
/// A version bound that includes every version of an object.
const ALL_VERSIONS: u32 = u32::MAX;

/// Returns the tenants that have a bucket record.
pub fn tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let (mut from, to) = keys::prefix_range(Table::Bucket.key(&[]));
    let mut tenants = Vec::new();
    while let Some((row, _)) = view.scan(&from, &to, 1)?.pop() {
        let tenant = parse_scope(&row[2..])?.tenant;
        from = keys::prefix_range(Table::Bucket.scope_key(&ObjectScope::for_tenant(&tenant))).1;
        tenants.push(tenant);
    }
    Ok(tenants)
}

/// Returns one page of the buckets whose names sort after `after`. Their settings are listed by
/// name, without values.
pub fn buckets(
    view: &dyn View,
    tenant: &Tenant,
    after: &str,
) -> Result<v1::ListBucketsResponse, Error> {
    let scan_after = |(start, end): keys::Range| {
        view.scan(&[&start, after.as_bytes(), &[1]].concat(), &end, SCAN_ROWS)
    };
    let mut by_name = BTreeMap::new();
    for (row, _) in scan_after(keys::listing_range(tenant, &ListScope::Buckets))? {
        if let Collection::Bucket(name) = keys::parse_collection(&row)? {
            by_name.insert(name.to_string(), buckets::default_record(&name));
        }
    }
    for (_, value) in scan_after(keys::prefix_range(
        Table::Bucket.key(&[&scope_prefix(&ObjectScope::for_tenant(tenant)), b"@"]),
    ))? {
        let mut bucket: v1::BucketRecord = decode_framed("bucket record", &value)?;
        bucket
            .settings
            .iter_mut()
            .for_each(|setting| setting.value = String::new());
        by_name.insert(bucket.name.clone(), bucket);
    }
    let buckets: Vec<v1::BucketRecord> = by_name.into_values().take(SCAN_ROWS).collect();
    let next = buckets
        .get(SCAN_ROWS - 1)
        .map(|last| last.name.clone())
        .unwrap_or_default();
    Ok(v1::ListBucketsResponse {
        buckets,
        next,
        ..Default::default()
    })
}

/// Returns one page of a bucket's multipart uploads, or a single upload if the request has an ID.
pub fn uploads(
    view: &dyn View,
    bucket: &ObjectScope,
    request: &v1::ListUploadsRequest,
) -> Result<v1::ListUploadsResponse, Error> {
    if !request.id.is_empty() {
        let uploads = Vec::from_iter(read_message(
            view,
            &upload_key(bucket, &request.prefix, &request.id),
        )?);
        return Ok(v1::ListUploadsResponse {
            uploads,
            truncated: false,
        });
    }
    let (start, end) =
        keys::prefix_range(Table::Upload.key(&[&scope_prefix(bucket), request.prefix.as_bytes()]));
    let resume_key = request.after.as_ref().map(|after| match after.id.as_str() {
        "" => keys::prefix_range(upload_key(bucket, &after.name, "")).1,
        id => keys::after(upload_key(bucket, &after.name, id)),
    });
    let from = resume_key.unwrap_or_default().max(start);
    let rows = if from < end {
        view.scan(&from, &end, SCAN_ROWS)?
    } else {
        Vec::new()
    };
    let uploads = rows
        .iter()
        .map(|(_, value)| decode_framed("upload record", value))
        .collect::<Result<_, _>>()?;
    Ok(v1::ListUploadsResponse {
        uploads,
        truncated: rows.len() == SCAN_ROWS,
    })
}

/// Returns one page of a bucket's objects. Objects with reserved names are omitted unless the
/// requested prefix is itself reserved. Packs are always omitted.
///
/// # Errors
///
/// Returns [`Error::PageToken`] if the token is malformed. Also fails if the stored state is
/// unreadable.
pub fn objects(
    view: &dyn View,
    bucket: &ObjectScope,
    request: &v1::ListObjectsRequest,
) -> Result<v1::ListObjectsResponse, Error> {
    let key_prefix = keys::object(&scope_prefix(bucket));
    let page = v1::ListObjectsResponse::default();
    let mut lister = ObjectLister {
        view,
        request,
        key_prefix,
        resolver: Resolver::new(view),
        page,
        rows_examined: 0,
        bytes: 0,
    };
    let (start, end) = keys::prefix_range(
        [
            &lister.row_key(&request.prefix)[..],
            if request.exact { &[0] } else { &[] },
        ]
        .concat(),
    );
    let first = lister.start_position()?;
    let mut position = if first.row < start {
        Position::at(start)
    } else {
        first
    };
    let mut scan_limit = INITIAL_SCAN_ROWS;
    while position.row < end {
        let rows = view.scan(&position.row, &end, scan_limit)?;
        let is_end = rows.len() < scan_limit;
        let mut has_skipped = false;
        for (row, value) in rows {
            if row < position.row {
                has_skipped = true;
                continue;
            }
            let below_version = if row == position.row {
                position.below_version
            } else {
                ALL_VERSIONS
            };
            position = lister.visit(Position { row, below_version }, &value)?;
            has_skipped = false;
            if lister.is_full() {
                let next_page_token = [&position.below_version.to_be_bytes()[..], &position.row]
                    .concat()
                    .into();
                return Ok(v1::ListObjectsResponse {
                    next_page_token,
                    ..lister.page
                });
            }
        }
        if is_end {
            break;
        }
        scan_limit = if has_skipped {
            INITIAL_SCAN_ROWS
        } else {
            SCAN_ROWS.min(scan_limit * 2)
        };
    }
    Ok(lister.page)
}

/// The position at which a listing continues.
struct Position {
    /// The key of the first row to examine.
    row: Vec<u8>,
    /// For that row only, the exclusive upper bound on version numbers.
    below_version: u32,
}

impl Position {
    fn at(row: Vec<u8>) -> Self {
        Self {
            row,
            below_version: ALL_VERSIONS,
        }
    }
}

/// Builds one page of an object listing.
struct ObjectLister<'a> {
    view: &'a dyn View,
    request: &'a v1::ListObjectsRequest,
    /// The prefix of the keys of the bucket's objects.
    key_prefix: Vec<u8>,
    resolver: Resolver<'a>,
    page: v1::ListObjectsResponse,
    rows_examined: usize,
    bytes: usize,
}

impl ObjectLister<'_> {
    fn row_key(&self, text: &str) -> Vec<u8> {
        [&self.key_prefix, text.as_bytes()].concat()
    }

    fn skip_prefix(&self, prefix: &str) -> Position {
        Position::at(keys::prefix_range(self.row_key(prefix)).1)
    }

    fn start_position(&self) -> Result<Position, Error> {
        let request = self.request;
        if !request.page_token.is_empty() {
            let (below_version, row) = request
                .page_token
                .split_first_chunk()
                .ok_or(Error::PageToken)?;
            return Ok(Position {
                row: row.to_vec(),
                below_version: u32::from_be_bytes(*below_version),
            });
        }
        let Some(after) = &request.after else {
            return Ok(Position::at(Vec::new()));
        };
        let row = keys::after(self.row_key(&after.name));
        Ok(
            match common_prefix(&after.name, &request.prefix, &request.delimiter) {
                Some(common) => self.skip_prefix(common),
                None if request.versions && after.version > 0 => Position {
                    row,
                    below_version: after.version,
                },
                None => Position::at(keys::after(row)),
            },
        )
    }

    fn is_full(&self) -> bool {
        let rows_max = match self.request.page_size as usize {
            0 => LIST_ROWS_MAX,
            page_size => page_size.min(LIST_ROWS_MAX + 1),
        };
        let rows = self.page.versions.len() + self.page.prefixes.len();
        rows >= rows_max || self.rows_examined >= ROWS_EXAMINED_MAX || self.bytes >= PAGE_BYTES
    }

    /// Adds the entries for one object row to the page, and returns the position at which to
    /// continue.
    fn visit(
        &mut self,
        Position { row, below_version }: Position,
        value: &[u8],
    ) -> Result<Position, Error> {
        let request = self.request;
        self.rows_examined += 1;
        let name = String::from_utf8_lossy(&row[self.key_prefix.len()..row.len() - 1]).into_owned();
        if name.starts_with(RESERVED_PREFIX) && !request.prefix.starts_with(RESERVED_PREFIX) {
            return Ok(self.skip_prefix(RESERVED_PREFIX));
        }
        if keys::is_pack_name(&row[1..]) {
            return Ok(Position::at(keys::packs(&row[1..]).1));
        }
        let v1::ObjectRecord {
            highest_version,
            current,
        } = decode_framed("object record", value)?;
        if request.exact {
            self.page.highest_version = highest_version;
        }
        let Some(current) =
            current.filter(|current| request.versions || !is_delete_marker(current))
        else {
            return Ok(Position::at(keys::after(row)));
        };
        if let Some(common) = common_prefix(&name, &request.prefix, &request.delimiter) {
            self.bytes += common.len();
            self.page.prefixes.push(common.to_owned());
            return Ok(self.skip_prefix(common));
        }
        let numbers = if request.versions {
            1..=highest_version.min(below_version.saturating_sub(1))
        } else {
            current.version..=current.version
        };
        for number in numbers.rev() {
            let record = if number == current.version {
                Some(current.clone())
            } else {
                self.read_noncurrent(&row[1..], number)?
            };
            record
                .into_iter()
                .try_for_each(|record| self.push(record, number == current.version))?;
            if request.versions && self.is_full() {
                return Ok(Position {
                    row,
                    below_version: number,
                });
            }
        }
        Ok(Position::at(keys::after(row)))
    }

    fn read_noncurrent(
        &mut self,
        name: &[u8],
        number: u32,
    ) -> Result<Option<v1::StoredVersion>, Error> {
        self.rows_examined += 1;
        // The view may change between reads, so this version may have just become current.
        // `read_version` checks both locations.
        let record = objects::read_version(self.view, name, VersionNumber(number))?;
        match record.filter(|record| record.deleted.is_none()) {
            Some(record) if !is_trashed(self.view, name, number)? => Ok(Some(record)),
            _ => Ok(None),
        }
    }

    fn push(&mut self, record: v1::StoredVersion, is_current: bool) -> Result<(), Error> {
        let stored = v1::StoredVersion::from(&self.resolver.resolve(record)?);
        self.bytes += stored.encoded_len();
        self.page.versions.push(v1::ListedVersion {
            stored: Some(stored),
            is_current,
        });
        Ok(())
    }
}
