//! The index of the audit log. For each value by which records can be selected, such as a study or
//! an actor, it lists the blocks of [`BLOCK_RECORDS`] records in which the value occurs.
//!
//! # Invariants
//!
//! The index never omits a block, but may list one without a match: values are hashed, and a
//! disaster recovery leaves the rows of renumbered records in place. Readers check each record.

use pacsvault_model::{
    audit::Record,
    catalog::{Error, View},
    ids::Digest,
    wire::v1,
};

use crate::tables::Table;

/// The number of consecutive records that share their index rows.
pub(crate) const BLOCK_RECORDS: u64 = 256;
const HASH_BYTES: usize = 6;

/// An indexed property of a record. The discriminant is part of the stored key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Collection = 1,
    Tenant = 2,
    Actor = 3,
    Address = 4,
    Action = 5,
    Outcome = 6,
}

/// A field and one of its values.
type Term<'a> = (Field, &'a str);

/// The conditions that an audit record must all satisfy.
pub struct Filter<'a>(Vec<Term<'a>>);

impl<'a> Filter<'a> {
    /// Selects the records about `scope` or anything within it, or all records if it is empty.
    pub(crate) fn for_scope(scope: &'a str) -> Self {
        Self(scope_terms(scope).filter(has_value).collect())
    }

    /// Selects the records that match the scope, actor, address, action and outcome of `request`.
    pub fn for_request(request: &'a v1::ReadAuditLogRequest) -> Self {
        let terms = scope_terms(&request.scope).chain([
            (Field::Actor, request.actor.as_str()),
            (Field::Address, request.address.as_str()),
            (Field::Action, request.action.as_str()),
            outcome_term(request.denied),
        ]);
        Self(terms.filter(has_value).collect())
    }

    /// Rules out most records about other studies and buckets without parsing them. Those names
    /// contain no character that JSON escapes.
    pub(crate) fn may_match(&self, line: &str) -> bool {
        self.0
            .iter()
            .all(|(field, value)| *field != Field::Collection || line.contains(value))
    }

    pub(crate) fn matches(&self, record: &Record) -> bool {
        self.0
            .iter()
            .all(|wanted| terms(record).any(|term| term == *wanted))
    }

    /// Returns a record number such that no record from `number` up to it matches. The result is
    /// `number` itself if its block contains all values of the filter.
    pub(crate) fn skip(&self, view: &dyn View, mut number: u64) -> Result<u64, Error> {
        for &term in &self.0 {
            let rows = view.scan(&key(term, number), &key(term, u64::MAX), 1)?;
            let Some(block) = rows.first().and_then(|(key, _)| key.last_chunk()) else {
                return Ok(u64::MAX);
            };
            number = number.max(u64::from_be_bytes(*block));
        }
        Ok(number)
    }
}

/// Returns the keys of the index rows that `record` needs.
pub(crate) fn keys(record: &Record) -> impl Iterator<Item = Vec<u8>> {
    terms(record).map(|term| key(term, record.number))
}

fn terms(record: &Record) -> impl Iterator<Item = Term<'_>> {
    let subjects = [
        &record.principal,
        &record.on_behalf_of,
        &record.requested_by,
    ];
    let actors = subjects
        .into_iter()
        .chain(&record.submitted_by)
        .flat_map(|subject| {
            [
                subject.as_str(),
                subject.split_once('/').unwrap_or_default().1,
            ]
        });
    let studies = record.studies.iter();
    scope_terms(&record.resource)
        .chain([
            (Field::Address, record.address.as_str()),
            (Field::Address, record.client_address.as_str()),
            (Field::Action, record.action.as_str()),
            outcome_term(record.denied),
        ])
        .chain(actors.map(|actor| (Field::Actor, actor)))
        .chain(studies.map(|study| (Field::Collection, study.as_str())))
        .filter(has_value)
}

fn scope_terms(scope: &str) -> impl Iterator<Item = Term<'_>> {
    let (tenant, collection) = scope.split_once('/').unwrap_or((scope, ""));
    [(Field::Collection, collection), (Field::Tenant, tenant)].into_iter()
}

fn outcome_term(denied: bool) -> Term<'static> {
    (Field::Outcome, if denied { "denied" } else { "" })
}

fn has_value((_, value): &Term<'_>) -> bool {
    !value.is_empty()
}

fn key((field, value): Term<'_>, number: u64) -> Vec<u8> {
    // The two forms of an actor, `KIND/NAME` and `NAME`, share a row.
    let name = value.rsplit('/').next().unwrap_or(value);
    let hash = Digest::of(name.as_bytes());
    let block = number - number % BLOCK_RECORDS;
    Table::AuditIndex.key(&[&[field as u8], &hash.0[..HASH_BYTES], &block.to_be_bytes()])
}
