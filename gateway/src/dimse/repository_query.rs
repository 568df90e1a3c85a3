//! Repository Query: a C-FIND that can continue after any of its results (`SPEC: PS3.4 §C.6.4`).
//!
//! Records are ordered by their UIDs, which no correction changes. A Record Key is the text
//! `STUDY/SERIES/INSTANCE/N`, in which the UIDs below the level of the query are empty. `N`
//! distinguishes the records of a study or series that contains several patients.
//!
//! The cluster returns rows in the order of their Study Instance UIDs. The gateway orders the rows
//! within a study, and keeps only those that fit in the response.
//!
//! # Invariants
//!
//! A key refers to no state of a gateway or a node. It stays valid everywhere, even after its record
//! has been deleted.

use std::{collections::BTreeMap, fmt, slice};

use pacsvault_client::Client;
use pacsvault_dicom::{attribute_value, dataset::DataSet, tags};
use pacsvault_model::{catalog::command::Attribute, ids::Uid};
use pacsvault_net::budget::Reservation;
use pacsvault_ports::peer::{Find, FindLevel, RequestError};

use crate::listing;

pub const SOP_CLASS: &str = "1.2.840.10008.5.1.4.1.1.201.6";
/// The maximum number of records in one transaction.
const RECORDS_MAX: usize = 1_000;
const UID_TAGS: [u32; 3] = [
    tags::STUDY_INSTANCE_UID,
    tags::SERIES_INSTANCE_UID,
    tags::SOP_INSTANCE_UID,
];
const PAGING_TAGS: [u32; 3] = [
    tags::RECORD_KEY,
    tags::PRIOR_RECORD_KEY,
    tags::MAXIMUM_NUMBER_OF_RECORDS,
];

/// The position of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordKey {
    uids: [String; 3],
    ordinal: u32,
}

impl RecordKey {
    /// Parses the key of a record of `level`.
    pub fn parse(text: &str, level: FindLevel) -> Option<Self> {
        let mut key = Self::default();
        let mut rest = text;
        for (index, uid) in key.uids.iter_mut().enumerate() {
            let (part, remainder) = rest.split_once('/')?;
            if index < uid_count(level) {
                *uid = part.parse::<Uid>().ok()?.to_string();
            } else if !part.is_empty() {
                return None;
            }
            rest = remainder;
        }
        key.ordinal = rest.parse().ok()?;
        Some(key)
    }

    fn study(&self) -> &str {
        &self.uids[0]
    }
}

impl fmt::Display for RecordKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.uids.join("/"), self.ordinal)
    }
}

/// An invalid paging attribute. The message fits in an Error Comment.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidPaging {
    #[error("the Prior Record Key is not a Record Key of this level")]
    PriorKey,
    #[error("Maximum Number of Records must be one positive UV value")]
    Maximum,
}

/// The paging attributes of a request.
pub(super) struct Paging {
    pub returns_keys: bool,
    level: FindLevel,
    /// The default value precedes all records.
    prior_key: RecordKey,
    records_max: usize,
}

/// The records of one transaction.
#[derive(Default)]
pub(super) struct Records {
    pub rows: BTreeMap<RecordKey, Vec<Attribute>>,
    /// Whether further records follow `rows`.
    pub has_more: bool,
    /// The number of rows so far that have the UIDs of the prior key.
    prior_row_count: u32,
}

impl Paging {
    /// Removes the paging attributes from an identifier in a little-endian transfer syntax.
    pub fn extract(identifier: &mut DataSet, level: FindLevel) -> Result<Self, InvalidPaging> {
        let prior_key = if identifier.bytes(tags::PRIOR_RECORD_KEY).is_empty() {
            RecordKey::default()
        } else {
            let text = identifier.ascii(tags::PRIOR_RECORD_KEY);
            RecordKey::parse(&text, level).ok_or(InvalidPaging::PriorKey)?
        };
        let maximum = match identifier.bytes(tags::MAXIMUM_NUMBER_OF_RECORDS) {
            [] => u64::MAX,
            bytes => u64::from_le_bytes(bytes.try_into().map_err(|_| InvalidPaging::Maximum)?),
        };
        if maximum == 0 {
            return Err(InvalidPaging::Maximum);
        }
        let returns_keys = identifier.get(tags::RECORD_KEY).is_some();
        identifier
            .elements
            .retain(|element| !PAGING_TAGS.contains(&element.tag));
        Ok(Self {
            returns_keys,
            level,
            prior_key,
            records_max: usize::try_from(maximum)
                .unwrap_or(usize::MAX)
                .min(RECORDS_MAX),
        })
    }

    /// Returns the first matches of `query` after the prior key, and their reservation.
    pub async fn fetch(
        &self,
        client: &Client,
        mut query: Find,
    ) -> Result<(Records, Reservation), RequestError> {
        query.order = Some((tags::STUDY_INSTANCE_UID, false));
        query.page_token = self.prior_key.study().into();
        let mut records = Records::default();
        let mut memory = Reservation::empty();
        loop {
            let _page_memory = listing::reserve_page().await?;
            // `Client::search` can fall back to a stale index, whose gaps the SCU would skip.
            let page = client.coordinator().search(query.clone()).await?;
            let is_complete = records.add_page(self, page.rows);
            memory.grow_to(records.memory_bytes()).await?;
            if is_complete || page.next_page_token.is_empty() {
                return Ok((records, memory));
            }
            query.page_token = page.next_page_token;
        }
    }
}

impl Records {
    /// Adds rows that are ordered by study. Returns whether later rows cannot change the result.
    fn add_page(&mut self, paging: &Paging, rows: Vec<Vec<Attribute>>) -> bool {
        for row in rows {
            let key = self.assign_key(paging, &row);
            let last_key = self.rows.keys().next_back();
            if self.has_more && last_key.is_some_and(|last| last.study() < key.study()) {
                return true;
            }
            if key > paging.prior_key {
                self.rows.insert(key, row);
            }
            if self.rows.len() > paging.records_max {
                self.rows.pop_last();
                self.has_more = true;
            }
        }
        false
    }

    fn assign_key(&mut self, paging: &Paging, row: &[Attribute]) -> RecordKey {
        let mut key = RecordKey::default();
        for (uid, tag) in key
            .uids
            .iter_mut()
            .zip(&UID_TAGS[..uid_count(paging.level)])
        {
            uid.push_str(attribute_value(row, *tag));
        }
        // An instance is one record, even if the rows of several patients lead to it.
        if paging.level == FindLevel::Instance {
            return key;
        }
        if key.uids == paging.prior_key.uids {
            key.ordinal = self.prior_row_count;
            self.prior_row_count += 1;
        }
        while self.rows.contains_key(&key) {
            key.ordinal += 1;
        }
        key
    }

    fn memory_bytes(&self) -> u64 {
        self.rows
            .values()
            .map(slice::from_ref)
            .map(listing::rows_bytes)
            .sum()
    }
}

/// Returns the number of UIDs that identify a record of `level`.
fn uid_count(level: FindLevel) -> usize {
    match level {
        FindLevel::Patient => 0,
        FindLevel::Study => 1,
        FindLevel::Series => 2,
        FindLevel::Instance => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The study, series and patient of each row, in an order in which the cluster can return them.
    const SERIES: [[&str; 3]; 8] = [
        ["1.1", "2.9", "A"],
        ["1.1", "2.1", "A"],
        ["1.1", "2.9", "B"],
        ["1.1", "2.5", "B"],
        ["1.1", "2.9", "C"],
        ["1.1.1", "2.3", "D"],
        ["1.10", "2.7", "E"],
        ["1.10", "2.2", "E"],
    ];

    fn row(values: [&str; 3]) -> Vec<Attribute> {
        let row_tags = [
            tags::STUDY_INSTANCE_UID,
            tags::SERIES_INSTANCE_UID,
            tags::PATIENT_ID,
        ];
        let pairs = row_tags.into_iter().zip(values.map(str::to_owned));
        pairs.map(|(tag, value)| Attribute { tag, value }).collect()
    }

    #[test]
    fn every_page_size_returns_each_record_once() {
        let mut expected = SERIES;
        expected.sort_unstable();
        for records_max in 1..=SERIES.len() {
            let mut paging = Paging {
                returns_keys: true,
                level: FindLevel::Series,
                prior_key: RecordKey::default(),
                records_max,
            };
            let mut found = Vec::new();
            for _ in 0..SERIES.len().div_ceil(records_max) {
                let mut records = Records::default();
                records.add_page(&paging, SERIES.map(row).into());
                for (key, row) in records.rows {
                    paging.prior_key = key;
                    found.push(row);
                }
                assert_eq!(records.has_more, found.len() < SERIES.len());
            }
            assert_eq!(found, expected.map(row), "pages of {records_max}");
        }
    }
}
