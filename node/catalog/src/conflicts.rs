//! The review queue, which lists the evidence that a patient identity may be wrong.
//!
//! A node that has the keys finds the conflicts of a study when it assesses the study. The catalog
//! stores them with the assessment, and indexes those that have not been accepted.
//!
//! # Invariants
//!
//! - A conflict is open exactly if the latest assessment of some study has found it and no curator
//!   has accepted it.
//! - When a study changes, the studies whose conflicts refer to it are assessed again. So is a study to
//!   which a new conflict refers.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    catalog::{
        Error, Rejection, View,
        identity::{ConflictId, conflict_kind_name},
    },
    ids::{ObjectScope, Tenant, WallMillis},
    wire::{decode_framed, encode_framed, parse_fixed, parse_text, required, v1},
};

use crate::{
    audit::AuditEvent,
    context::CommandError,
    keys,
    overlay::Overlay,
    pending_versions, studies,
    tables::{Table, parse_scope, read_message, scan_messages, scan_prefix, scope_prefix},
    txn::Txn,
};

/// Returns the open conflict of `tenant` that has the lowest ID after `after`.
pub fn next_open(
    view: &dyn View,
    tenant: &Tenant,
    after: Option<ConflictId>,
) -> Result<Option<ConflictId>, Error> {
    let (first, end) = keys::prefix_range(Table::OpenConflict.tenant_key(tenant, &[]));
    let from = after.map_or(first, |id| keys::prefix_range(open_prefix(tenant, id)).1);
    let rows = view.scan(&from, &end, 1)?;
    let parse_id = |(_, value): &(Vec<u8>, Vec<u8>)| {
        let record: v1::ConflictRecord = decode_framed("conflict record", value)?;
        let finding = required("finding", record.finding)?;
        Ok(ConflictId(parse_fixed("id", &finding.id)?))
    };
    rows.first().map(parse_id).transpose()
}

/// Returns up to `limit` entries of an open conflict, one for each study that has it.
pub fn entries(
    view: &dyn View,
    tenant: &Tenant,
    id: ConflictId,
    limit: usize,
) -> Result<Vec<v1::ConflictRecord>, Error> {
    scan_messages(view, open_prefix(tenant, id), limit)
}

/// Returns the number of open conflicts of each kind in all tenants. At most `rows_max` entries are
/// examined. A conflict has one entry for each of its studies.
pub fn count_open(
    view: &dyn View,
    rows_max: usize,
) -> Result<BTreeMap<v1::ConflictKind, usize>, Error> {
    let records: Vec<v1::ConflictRecord> =
        scan_messages(view, Table::OpenConflict.key(&[]), rows_max)?;
    let conflicts: BTreeSet<_> = records
        .into_iter()
        .filter_map(|record| record.finding)
        .map(|finding| (finding.kind(), finding.id))
        .collect();
    let mut counts = BTreeMap::new();
    for (kind, _) in conflicts {
        *counts.entry(kind).or_default() += 1;
    }
    Ok(counts)
}

/// Returns whether a curator has accepted the conflict.
pub fn is_accepted(view: &dyn View, tenant: &Tenant, id: &[u8]) -> Result<bool, Error> {
    let key = Table::AcceptedConflict.tenant_key(tenant, &[id]);
    Ok(view.get(&key)?.is_some())
}

/// Returns whether one of the `findings` of a study has not been accepted.
pub fn any_open(
    view: &dyn View,
    tenant: &Tenant,
    findings: &[v1::ConflictFinding],
) -> Result<bool, Error> {
    for finding in findings {
        if !is_accepted(view, tenant, &finding.id)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the kinds of the open conflicts of `study`.
pub fn open_kinds(
    view: &dyn View,
    study: &ObjectScope,
) -> Result<BTreeSet<v1::ConflictKind>, Error> {
    let assessment: Option<v1::Retention> = read_message(view, &Table::Retention.scope_key(study))?;
    let mut kinds = BTreeSet::new();
    for finding in assessment.unwrap_or_default().conflicts {
        if !is_accepted(view, &study.tenant, &finding.id)? {
            kinds.insert(finding.kind());
        }
    }
    Ok(kinds)
}

/// Returns the studies that have a conflict which refers to `study`.
pub(crate) fn dependents(view: &dyn View, study: &ObjectScope) -> Result<Vec<ObjectScope>, Error> {
    let prefix = Table::ConflictDependent.scope_key(study);
    scan_prefix(view, prefix.clone(), usize::MAX)?
        .iter()
        .map(|(key, _)| parse_scope(&key[prefix.len()..]))
        .collect()
}

/// Updates the queue after the conflicts of `study` have changed from `old` to `new`.
pub(crate) fn reindex_study(
    overlay: &mut Overlay<'_>,
    now: WallMillis,
    study: &ObjectScope,
    old: &[v1::ConflictFinding],
    new: &[v1::ConflictFinding],
) -> Result<(), Error> {
    let open_key = |finding: &v1::ConflictFinding| {
        Table::OpenConflict.tenant_key(&study.tenant, &[&finding.id, &scope_prefix(study)])
    };
    let dependent_key = |finding: &v1::ConflictFinding| {
        let related = ObjectScope::for_study(&study.tenant, finding.related_study.parse().ok()?);
        Some(Table::ConflictDependent.key(&[&scope_prefix(&related), &scope_prefix(study)]))
    };
    for finding in old {
        dependent_key(finding)
            .into_iter()
            .for_each(|key| overlay.delete(key));
        if new.iter().all(|other| other.id != finding.id) {
            overlay.delete(open_key(finding));
        }
    }
    for finding in new {
        if is_accepted(overlay, &study.tenant, &finding.id)? {
            continue;
        }
        if let Some(key) = dependent_key(finding) {
            overlay.put(key, Vec::new());
        }
        let existing: Option<v1::ConflictRecord> = read_message(overlay, &open_key(finding))?;
        let record = v1::ConflictRecord {
            finding: Some(finding.clone()),
            study: study.study().map(ToString::to_string).unwrap_or_default(),
            since_millis: existing.map_or(now.0, |record| record.since_millis),
        };
        overlay.put(open_key(finding), encode_framed(&record));
    }
    Ok(())
}

/// Closes a conflict. The same evidence does not open it again.
pub(crate) fn accept(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    id: ConflictId,
) -> Result<(), CommandError> {
    let open_entries = entries(txn.overlay, tenant, id, usize::MAX)?;
    if open_entries.is_empty() && !is_accepted(txn.overlay, tenant, &id.0)? {
        return Err(Rejection::NotFound(format!("open conflict {id}")).into());
    }
    for entry in open_entries {
        let kind = required("finding", entry.finding)?.kind();
        let study = ObjectScope::for_study(tenant, parse_text("study", &entry.study)?);
        if matches!(
            kind,
            v1::ConflictKind::Demographics | v1::ConflictKind::Merge
        ) {
            let message = format!(
                "only a change of the patient closes conflict {id}; run `pacsvault patient conflict show {id}`"
            );
            return Err(Rejection::NotAllowed(message).into());
        }
        if kind == v1::ConflictKind::PendingVersion {
            let undecided = pending_versions::undecided(txn.overlay, &study)?;
            if pending_versions::conflict_id(&undecided) != id {
                let message = format!(
                    "cannot close conflict {id}: the pending versions of {study} have changed; run \
                     `pacsvault patient conflict list` again"
                );
                return Err(Rejection::NotAllowed(message).into());
            }
            for version in undecided {
                store_accepted(txn.overlay, tenant, version)?;
            }
        }
        studies::reindex(txn.overlay, txn.context, &study)?;
        let detail = format!("{} {id}", conflict_kind_name(kind));
        txn.record(AuditEvent::new("accept-conflict", Some(study), detail));
    }
    Ok(store_accepted(txn.overlay, tenant, id)?)
}

pub(crate) fn store_accepted(
    overlay: &mut Overlay<'_>,
    tenant: &Tenant,
    id: ConflictId,
) -> Result<(), Error> {
    for (key, _) in scan_prefix(overlay, open_prefix(tenant, id), usize::MAX)? {
        overlay.delete(key);
    }
    overlay.put(
        Table::AcceptedConflict.tenant_key(tenant, &[&id.0]),
        Vec::new(),
    );
    Ok(())
}

fn open_prefix(tenant: &Tenant, id: ConflictId) -> Vec<u8> {
    Table::OpenConflict.tenant_key(tenant, &[&id.0])
}
