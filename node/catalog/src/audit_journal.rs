//! Merges the audit journals of nodes that were isolated into the audit log.
//!
//! A journal consists of segments, each of which is a hash chain. The catalog stores the head of
//! each chain under the name of the node that proposed its entries.
//!
//! # Invariants
//!
//! - An entry is merged at most once, however often it is proposed.
//! - A node cannot advance the chain of another node, or attribute a record to it.
//! - An entry that does not continue its chain is merged after an `audit-gap` record. Rejecting it
//!   would lose the records that survived the damage.
//! - Search terms are not stored if an erasure since the search would have removed them.

use pacsvault_model::{
    catalog::{Error, View, audit::JournalEntry},
    ids::{Digest, ObjectScope},
    origin::Principal,
    wire::{copy_bytes, encode_framed, v1},
};

use crate::{
    audit::AuditEvent,
    context::{CommandContext, CommandError, not_allowed},
    erasure, read_limit, search_terms,
    tables::{Table, read_message},
    tiering,
    txn::Txn,
};

/// The [`JournalEntry::previous`] digest of the first entry of a segment.
pub const CHAIN_START: Digest = Digest([0; 32]);

/// Returns the digest that links the next entry to `entry`. It covers the search terms only through
/// their own digest, so that they can be erased.
pub fn entry_digest(entry: &JournalEntry) -> Digest {
    let mut entry = entry.clone();
    entry.event.search_terms = None;
    Digest::of(&encode_framed(&v1::AuditJournalEntry::from(entry)))
}

/// Returns whether the search terms of `entry` may identify a patient whose study was erased while
/// the node was isolated.
pub fn are_terms_erased(view: &dyn View, entry: &JournalEntry) -> Result<bool, Error> {
    let studies = search_terms::indexed_studies(&entry.event.scopes);
    for study in &studies {
        if erasure::of_study(view, study)?.is_some_and(|erasure| erasure.index > entry.applied) {
            return Ok(true);
        }
    }
    Ok(studies.is_empty() && erasure::latest(view)?.index > entry.applied)
}

pub(crate) fn merge(txn: &mut Txn<'_, '_>, entry: &JournalEntry) -> Result<(), CommandError> {
    let node = txn.context.origin.principal.clone();
    let Principal::Node(name) = &node else {
        return Err(not_allowed("only a node can merge an audit journal").into());
    };
    let key =
        Table::AuditJournal.key(&[name.as_str().as_bytes(), &[0], &entry.segment.to_be_bytes()]);
    let chain = read_message(txn.overlay, &key)?.unwrap_or_else(|| v1::AuditJournalRecord {
        next_sequence: 0,
        head: copy_bytes(&CHAIN_START.0),
    });
    if entry.sequence < chain.next_sequence {
        return Ok(());
    }
    if entry.sequence > chain.next_sequence || chain.head != entry.previous.0[..] {
        let detail = format!("segment {:016x} entry {}", entry.segment, entry.sequence);
        txn.record(AuditEvent {
            count: Some(entry.sequence - chain.next_sequence),
            ..AuditEvent::new("audit-gap", None, detail)
        });
    }
    let chain = v1::AuditJournalRecord {
        next_sequence: entry.sequence.saturating_add(1),
        head: copy_bytes(&entry_digest(entry).0),
    };
    txn.overlay.put(key, encode_framed(&chain));
    let context = CommandContext {
        origin: &entry.origin,
        ..txn.context
    };
    Ok(record(&mut txn.with_context(context), &node, entry)?)
}

/// Appends the records of `entry`. They neither use nor start a session, because the access did not
/// happen at the current time.
fn record(txn: &mut Txn<'_, '_>, node: &Principal, entry: &JournalEntry) -> Result<(), Error> {
    let access = &entry.event;
    let event = |scope| AuditEvent {
        journaled: Some((node, entry.time)),
        ..AuditEvent::for_access(access, scope)
    };
    match (access.scopes.first(), entry.terms_digest) {
        (None, _) => txn.record(event(None)),
        (Some(_), None) => {
            for scope in &access.scopes {
                txn.record(event(Some(scope.clone())));
            }
        }
        (Some(first), Some(digest)) => {
            if let Some(terms) = &access.search_terms
                && !are_terms_erased(txn.overlay, entry)?
            {
                search_terms::store(
                    txn.overlay,
                    &first.tenant,
                    &access.scopes,
                    &terms.encrypted,
                    txn.context.time,
                )?;
            }
            let studies = access.scopes.iter().filter_map(ObjectScope::study);
            txn.record(AuditEvent {
                search_terms: Some(digest),
                studies: studies.map(ToString::to_string).collect(),
                ..event(Some(ObjectScope::for_tenant(&first.tenant)))
            });
        }
    }
    read_limit::count(txn, access)?;
    tiering::on_access(txn, access)
}
