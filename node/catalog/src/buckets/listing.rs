//! S3 listings of buckets, objects and multipart uploads.
//!
//! **Invariants.** Names are returned in byte order. A common prefix costs one seek, however many names share it. A
//! page is bounded by the rows read and by its size, so it may be short.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        Error, View,
        buckets::{RESERVED, common_prefix},
        query::Scope,
    },
    ids::{Collection, Extent, Tenant, VersionNumber},
    limits::LIST_ROWS_MAX,
    wire::{open, stored, v1},
};
use prost::Message;

use crate::{
    buckets::{self, upload_row},
    keys,
    objects::{self, PAGE_BYTES, Placements, ROWS_SEEN_MAX, SCAN_ROWS, is_marker},
    tables::{Table, extent, name, read},
    trash::is_trashed,
};

/// Rows read behind a seek; twice as many each time after that.
const FIRST_ROWS: usize = 2;
/// A position in front of all versions of a name.
const ALL_VERSIONS: u32 = u32::MAX;

/// Tenants in which a bucket was created.
pub fn tenants(view: &dyn View) -> Result<Vec<Tenant>, Error> {
    let ((mut from, to), mut all) = (keys::within(Table::Bucket.key(&[])), Vec::new());
    while let Some((row, _)) = view.scan(&from, &to, 1)?.pop() {
        let tenant = extent(&row[2..])?.tenant;
        from = keys::within(Table::Bucket.of(&Extent::all(&tenant))).1;
        all.push(tenant);
    }
    Ok(all)
}

/// A page of the buckets behind the name `after`. Their settings are named, and have no values.
pub fn buckets(view: &dyn View, tenant: &Tenant, after: &str) -> Result<v1::ListBucketsResponse, Error> {
    let rows = |(start, end): keys::Range| view.scan(&[&start, after.as_bytes(), &[1]].concat(), &end, SCAN_ROWS);
    let mut all = BTreeMap::new();
    for (row, _) in rows(keys::listed(tenant, &Scope::Buckets))? {
        if let Collection::Bucket(name) = keys::parse_collection(&row)? {
            all.insert(name.to_string(), buckets::plain(&name));
        }
    }
    for (_, value) in rows(keys::within(Table::Bucket.key(&[&name(&Extent::all(tenant)), b"@"])))? {
        let mut bucket: v1::BucketRecord = open("bucket record", &value)?;
        bucket.settings.iter_mut().for_each(|setting| setting.value = String::new());
        all.insert(bucket.name.clone(), bucket);
    }
    let buckets: Vec<v1::BucketRecord> = all.into_values().take(SCAN_ROWS).collect();
    let next = buckets.get(SCAN_ROWS - 1).map(|last| last.name.clone()).unwrap_or_default();
    Ok(v1::ListBucketsResponse { buckets, next, tenants: Vec::new() })
}

/// A page of the uploads of a bucket, or the one that is asked for.
pub fn uploads(
    view: &dyn View,
    bucket: &Extent,
    asked: &v1::ListUploadsRequest,
) -> Result<v1::ListUploadsResponse, Error> {
    if !asked.id.is_empty() {
        let uploads = Vec::from_iter(read(view, &upload_row(bucket, &asked.prefix, &asked.id))?);
        return Ok(v1::ListUploadsResponse { uploads, truncated: false });
    }
    let (start, end) = keys::within(Table::Upload.key(&[&name(bucket), asked.prefix.as_bytes()]));
    let behind = asked.after.as_ref().map(|after| match after.id.as_str() {
        "" => keys::within(upload_row(bucket, &after.name, "")).1,
        id => keys::after(upload_row(bucket, &after.name, id)),
    });
    let from = behind.unwrap_or_default().max(start);
    let rows = if from < end { view.scan(&from, &end, SCAN_ROWS)? } else { Vec::new() };
    let uploads = rows.iter().map(|(_, value)| open("upload record", value)).collect::<Result<_, _>>()?;
    Ok(v1::ListUploadsResponse { uploads, truncated: rows.len() == SCAN_ROWS })
}

/// A page of the objects of a bucket. The vault's own are left out, unless the prefix asks for them.
///
/// # Errors
/// [`Error::PageToken`]; otherwise the state is unreadable.
pub fn objects(
    view: &dyn View,
    bucket: &Extent,
    asked: &v1::ListObjectsRequest,
) -> Result<v1::ListObjectsResponse, Error> {
    let (base, page) = (keys::object(&name(bucket)), v1::ListObjectsResponse::default());
    let mut walk = Walk { view, asked, base, placements: Placements::new(view), page, seen: 0, bytes: 0 };
    let (start, end) = keys::within([&walk.row(&asked.prefix)[..], if asked.exact { &[0] } else { &[] }].concat());
    let first = walk.first()?;
    let mut position = if first.row < start { Position::at(start) } else { first };
    let mut wanted = FIRST_ROWS;
    while position.row < end {
        let rows = view.scan(&position.row, &end, wanted)?;
        let (is_end, mut has_jumped) = (rows.len() < wanted, false);
        for (row, value) in rows {
            if row < position.row {
                has_jumped = true;
                continue;
            }
            let below = if row == position.row { position.below } else { ALL_VERSIONS };
            (position, has_jumped) = (walk.visit(Position { row, below }, &value)?, false);
            if walk.is_full() {
                let next_page_token = [&position.below.to_be_bytes()[..], &position.row].concat().into();
                return Ok(v1::ListObjectsResponse { next_page_token, ..walk.page });
            }
        }
        if is_end {
            break;
        }
        wanted = if has_jumped { FIRST_ROWS } else { SCAN_ROWS.min(wanted * 2) };
    }
    Ok(walk.page)
}

/// Where a listing goes on.
struct Position {
    /// The first row that it looks at.
    row: Vec<u8>,
    /// Of that very row, only versions with smaller numbers.
    below: u32,
}

impl Position {
    fn at(row: Vec<u8>) -> Self {
        Self { row, below: ALL_VERSIONS }
    }
}

struct Walk<'a> {
    view: &'a dyn View,
    asked: &'a v1::ListObjectsRequest,
    /// How the rows of the bucket's objects begin.
    base: Vec<u8>,
    placements: Placements<'a>,
    page: v1::ListObjectsResponse,
    /// Rows looked at.
    seen: usize,
    bytes: usize,
}

impl Walk<'_> {
    fn row(&self, text: &str) -> Vec<u8> {
        [&self.base, text.as_bytes()].concat()
    }

    fn behind_all(&self, prefix: &str) -> Position {
        Position::at(keys::within(self.row(prefix)).1)
    }

    fn first(&self) -> Result<Position, Error> {
        let asked = self.asked;
        if !asked.page_token.is_empty() {
            let (below, row) = asked.page_token.split_first_chunk().ok_or(Error::PageToken)?;
            return Ok(Position { row: row.to_vec(), below: u32::from_be_bytes(*below) });
        }
        let Some(after) = &asked.after else { return Ok(Position::at(Vec::new())) };
        let row = keys::after(self.row(&after.name));
        Ok(match common_prefix(&after.name, &asked.prefix, &asked.delimiter) {
            Some(common) => self.behind_all(common),
            None if asked.versions && after.version > 0 => Position { row, below: after.version },
            None => Position::at(keys::after(row)),
        })
    }

    fn is_full(&self) -> bool {
        let rows_max = match self.asked.page_size as usize {
            0 => LIST_ROWS_MAX,
            asked => asked.min(LIST_ROWS_MAX + 1),
        };
        let rows = self.page.versions.len() + self.page.prefixes.len();
        rows >= rows_max || self.seen >= ROWS_SEEN_MAX || self.bytes >= PAGE_BYTES
    }

    /// Lists what the row of one object gives, and answers where to go on.
    fn visit(&mut self, Position { row, below }: Position, value: &[u8]) -> Result<Position, Error> {
        let asked = self.asked;
        self.seen += 1;
        let name = String::from_utf8_lossy(&row[self.base.len()..row.len() - 1]).into_owned();
        if name.starts_with(RESERVED) && !asked.prefix.starts_with(RESERVED) {
            return Ok(self.behind_all(RESERVED));
        }
        let v1::ObjectRecord { newest, live } = open("object record", value)?;
        let Some(live) = live.filter(|live| asked.versions || !is_marker(live)) else {
            return Ok(Position::at(keys::after(row)));
        };
        if let Some(common) = common_prefix(&name, &asked.prefix, &asked.delimiter) {
            self.bytes += common.len();
            self.page.prefixes.push(common.to_owned());
            return Ok(self.behind_all(common));
        }
        let numbers =
            if asked.versions { 1..=newest.min(below.saturating_sub(1)) } else { live.version..=live.version };
        for number in numbers.rev() {
            let record = if number == live.version { Some(live.clone()) } else { self.older(&row[1..], number)? };
            record.into_iter().try_for_each(|record| self.push(record, number == live.version))?;
            if asked.versions && self.is_full() {
                return Ok(Position { row, below: number });
            }
        }
        Ok(Position::at(keys::after(row)))
    }

    fn older(&mut self, name: &[u8], number: u32) -> Result<Option<v1::StoredVersion>, Error> {
        self.seen += 1;
        // The view may move: a version that has just become the current one is in the row of its object.
        let record = objects::read_version(self.view, name, VersionNumber(number))?;
        match record.filter(|record| record.deleted.is_none()) {
            Some(record) if !is_trashed(self.view, name, number)? => Ok(Some(record)),
            _ => Ok(None),
        }
    }

    fn push(&mut self, record: v1::StoredVersion, is_current: bool) -> Result<(), Error> {
        let stored = v1::StoredVersion::from(&stored(record, &mut |id| self.placements.get(id))?);
        self.bytes += stored.encoded_len();
        self.page.versions.push(v1::ListedVersion { stored: Some(stored), is_current });
        Ok(())
    }
}
