//! The tables below key prefix 0x32, and helpers that read ranges of records.
//!
//! A key consists of the prefix, a [`Table`] byte and the fields that the variant documents. The state digest covers
//! all of these rows.

use pacsvault_model::{
    catalog::{Error, View, view::Rows},
    ids::Extent,
    wire::{open, text},
};
use prost::Message;

use crate::keys;

/// Rows read at once.
const ROWS: usize = 1_024;

/// Key, then value. An extent is written as the names of its objects begin.
#[derive(Clone, Copy)]
#[repr(u8)]
pub(crate) enum Table {
    /// Nothing: `GovernanceRecord`.
    State = 1,
    /// Nothing: `Policy`.
    Policy = 2,
    /// Extent, 00, name: `HoldRecord`.
    Hold = 3,
    /// Tenant, or bucket for its overwrites: `BurstRecord`.
    Burst = 4,
    /// Digest: `RequestRecord`.
    Request = 5,
    /// Tenant, subject: `EmergencyRecord`.
    Emergency = 6,
    /// Study, id: `ShareRecord`.
    Share = 21,
    /// Id of a share: `SharedStudyRecord`.
    SharedStudy = 22,
    /// Study: `Retention`.
    Retention = 7,
    /// Study: `DueRecord`.
    Due = 8,
    /// Tenant, pseudonym, study: nothing.
    Patient = 9,
    /// Object name, version u32: `TrashRecord`.
    Trash = 10,
    /// Time u64, object name, version u32: the same.
    Ripening = 11,
    /// Extent, instance that was replaced by another encoding: nothing.
    Replaced = 12,
    /// Nothing: `RecoveryRecord`.
    Recovery = 23,
    /// Object name: the version u32 that a recovery expects of it.
    Expected = 24,
    /// Kind, 00, name: `ReportRecord`. Nothing: `BurstRecord` of the reports of backups' certificates.
    Report = 20,
    /// Slot of 20 bits: `SessionRecord`.
    Session = 13,
    /// Extent, 00, number u64 of a record about it: its encrypted reason.
    Trail = 14,
    /// Number u64: a line of JSON.
    Record = 15,
    /// End u64, count u64: the root of these records.
    Subtree = 16,
    /// Object name, time u64: the version u32 that was current until then; 0 for none.
    Timeline = 17,
    /// Tenant: `TrashSumRecord`.
    TrashSum = 18,
    /// Study: `TierRecord`.
    Tier = 26,
    /// State u8, study that is cooling or being recalled: nothing.
    TierMoving = 27,
    /// Tenant: `TierTotals`.
    TierTotals = 28,
    /// Bucket: `BucketRecord`.
    Bucket = 40,
    /// Object name, id: `UploadRecord`.
    Upload = 41,
    /// Second u64 in which the retention of some version ends: nothing.
    Expiry = 42,
}

impl Table {
    pub fn key(self, parts: &[&[u8]]) -> Vec<u8> {
        [&[keys::GOVERNED, self as u8], &parts.concat()[..]].concat()
    }

    /// The row of `extent`, and the beginning of all rows within it.
    pub fn of(self, extent: &Extent) -> Vec<u8> {
        self.key(&[&name(extent)])
    }
}

/// How the names of an extent's objects begin.
pub(crate) fn name(extent: &Extent) -> Vec<u8> {
    format!("{extent}/").replace('/', "\0").into_bytes()
}

/// The study or bucket with which `name` begins, or the tenant that it is.
pub(crate) fn extent(name: &[u8]) -> Result<Extent, Error> {
    let parts = name.split(|byte| *byte == 0).take(2).filter(|part| !part.is_empty());
    Ok(text("scope", &parts.map(String::from_utf8_lossy).collect::<Vec<_>>().join("/"))?)
}

pub(crate) fn read<M: Message + Default>(view: &dyn View, key: &[u8]) -> Result<Option<M>, Error> {
    view.get(key)?.map(|bytes| open("governance record", &bytes)).transpose()
}

/// The first `limit` rows that begin with `prefix`.
pub(crate) fn within(view: &dyn View, prefix: Vec<u8>, limit: usize) -> Result<Rows, Error> {
    let ((mut from, to), mut all) = (keys::within(prefix), Rows::new());
    loop {
        let rows = view.scan(&from, &to, ROWS.min(limit - all.len()))?;
        let last = rows.get(ROWS - 1).map(|(key, _)| key.clone());
        all.extend(rows);
        let Some(last) = last.filter(|_| all.len() < limit) else { return Ok(all) };
        from = keys::after(last);
    }
}

/// Their values.
pub(crate) fn values<M: Message + Default>(view: &dyn View, prefix: Vec<u8>, limit: usize) -> Result<Vec<M>, Error> {
    within(view, prefix, limit)?.iter().map(|(_, value)| open("governance record", value)).collect()
}

/// Rows read at once when loading.
const LOAD_ROWS: usize = 1_024;

/// Passes each value of a range to `read`.
pub(crate) fn load_rows(
    view: &dyn View,
    range: keys::Range,
    mut read: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let (mut from, to) = range;
    loop {
        let rows = view.scan(&from, &to, LOAD_ROWS)?;
        for (_, value) in &rows {
            read(value)?;
        }
        match rows.into_iter().nth(LOAD_ROWS - 1) {
            Some((last, _)) => from = keys::after(last),
            None => return Ok(()),
        }
    }
}
