//! Disaster recovery, which restores a backup into an empty cluster. Writes and imports restore the
//! content, and the steps in this module restore all other state.
//!
//! # Invariants
//!
//! - A recovery starts once, in a cluster that has never stored anything. Its steps are rejected
//!   before it starts. After the cluster has been opened, they can change only what is still
//!   [`nearline`], so they cannot change any other history.
//! - Until then, only the operator who started it has roles, and the policy cannot change.
//! - The cluster continues the audit log from the backup. The old records keep their numbers and
//!   bytes, so the old checkpoints stay valid. The few records that this cluster has already
//!   written are renumbered to follow them, and are otherwise unchanged.
//! - The cluster is opened only when the audit log begins with the records whose root hash was given at
//!   the start.
//! - Every step is idempotent.

use bytes::Bytes;
use pacsvault_model::{
    audit::{Record, leaf_hash},
    catalog::{
        Error, Rejection, View,
        recovery::{RecoveredVersion, RecoveryStep},
    },
    ids::{ObjectKey, ObjectScope},
    policy::{ACCESS_ADMIN, Policy, WILDCARD},
    wire::{copy_bytes, encode_framed, parse_fixed, required, v1},
};

use crate::{
    access::Access,
    audit::{self, AuditEvent},
    backup::reports,
    buckets,
    context::CommandError,
    copy_queue,
    derived::DerivedTables,
    erasure, identity, keys, nearline,
    objects::{members::pack_id, read_object, read_version},
    overlay::Overlay,
    retention,
    state::{recovery, update_state},
    tables::{Table, scan_prefix},
    tiering,
    txn::Txn,
    versions::{Versions, open_pack_table::OpenPackTable},
};

/// The most audit records that the cluster may have before a recovery starts. Each imported batch
/// renumbers all of them.
const LOCAL_RECORDS_MAX: u64 = 10_000;
/// The action under which the steps of a recovery appear in the audit log.
const AUDIT_ACTION: &str = "recover";
/// The roles that the copy of the content needs.
const COPY_ROLES: [&str; 4] = ["reader", "writer", "curator", "operator"];

/// Returns whether a recovery expects the object to get a version later than `current`. If so, a
/// write of the object must create a version even if its content is unchanged.
pub(crate) fn expects_later_version(
    view: &dyn View,
    name: &[u8],
    current: u32,
) -> Result<bool, Error> {
    let expected = view
        .get(&Table::ExpectedVersion.key(&[name]))?
        .map(|bytes| parse_fixed("version", &bytes))
        .transpose()?;
    Ok(expected.is_some_and(|number| u32::from_be_bytes(number) > current))
}

fn rejected(reason: impl ToString) -> CommandError {
    Rejection::NotAllowed(reason.to_string()).into()
}

fn store(overlay: &mut Overlay<'_>, state: &v1::RecoveryRecord) {
    overlay.put(Table::Recovery.key(&[]), encode_framed(state));
}

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    access: &mut Access,
    step: &RecoveryStep,
) -> Result<(), CommandError> {
    let Versions {
        open_packs,
        derived,
        ..
    } = versions;
    let event = match (step, recovery(txn.overlay)?) {
        (
            RecoveryStep::Begin {
                records,
                root,
                blocked,
                is_rehearsal,
                snapshot,
            },
            None,
        ) => {
            lock_cluster(txn, access, blocked)?;
            store(
                txn.overlay,
                &v1::RecoveryRecord {
                    records: *records,
                    root: copy_bytes(&root.0),
                    is_rehearsal: *is_rehearsal,
                    snapshot: snapshot.clone(),
                    operator: txn.context.origin.principal.to_string(),
                    ..Default::default()
                },
            );
            Some(AuditEvent::new(
                AUDIT_ACTION,
                None,
                format!("started: {records} audit records with root {root}"),
            ))
        }
        (RecoveryStep::Begin { root, .. }, Some(state)) if state.root == root.0[..] => None,
        (RecoveryStep::Begin { .. }, Some(_)) => {
            return Err(rejected(
                "a recovery from a different backup has already been started on this cluster",
            ));
        }
        (RecoveryStep::End(_), Some(state)) if state.ended => None,
        (RecoveryStep::Request(scope), _) => copy_queue::request(txn, scope).map(|()| None)?,
        (RecoveryStep::RequestObject(key), _) => {
            nearline::request_object(txn.overlay, key).map(|()| None)?
        }
        (RecoveryStep::Copied(scope), Some(_)) if !nearline::is_nearline(txn.overlay, scope)? => {
            None
        }
        (_, None) => return Err(rejected("no disaster recovery is in progress")),
        (_, Some(state)) if state.ended && !is_part_of_copy(txn, step)? => {
            return Err(rejected(format!(
                "the cluster is open, so a recovery can only copy nearline content, as {}",
                state.operator
            )));
        }
        (RecoveryStep::Nearline(scope, record), Some(mut state)) => {
            copy_queue::add(txn, &mut state, scope, record)?;
            store(txn.overlay, &state);
            None
        }
        (RecoveryStep::Failed(scope), Some(_)) => {
            copy_queue::record_failure(txn, scope).map(|()| None)?
        }
        (RecoveryStep::CopiedObject(key) | RecoveryStep::FailedObject(key), Some(_)) => {
            nearline::end_object_request(
                txn.overlay,
                key,
                matches!(step, RecoveryStep::CopiedObject(_)),
            );
            None
        }
        (RecoveryStep::Copied(scope), Some(state)) => complete_copy(txn, access, state, scope)?,
        (RecoveryStep::Log(lines), Some(state)) => {
            import_audit_records(txn, state, lines).map(|()| None)?
        }
        (
            RecoveryStep::Hold {
                scope,
                name,
                placed_by,
                since,
            },
            Some(_),
        ) => {
            let scope_name = scope.to_string();
            let name = name.clone();
            let placed_by = placed_by.clone();
            let hold = v1::HoldRecord {
                scope: scope_name,
                name,
                placed_by,
                since_millis: since.0,
                is_on_patient: false,
            };
            let is_new = retention::insert_hold(txn.overlay, scope, &hold)?;
            is_new.then(|| {
                AuditEvent::new(
                    AUDIT_ACTION,
                    Some(scope.clone()),
                    format!("legal hold {}", hold.name),
                )
            })
        }
        (RecoveryStep::Dates(study, dates), Some(_)) => {
            let restored = v1::Retention {
                dates: dates.clone(),
                ..retention::retention(txn.overlay, study)?
            };
            let rules = retention::extend(txn, study, &restored)?;
            (!rules.is_empty()).then(|| {
                AuditEvent::new(
                    AUDIT_ACTION,
                    Some(study.clone()),
                    format!("retention dates for {rules}"),
                )
            })
        }
        (RecoveryStep::Skip(key, version), Some(_))
            if key.study().is_some()
                && nearline::is_nearline(txn.overlay, &ObjectScope::containing(key))? =>
        {
            // The earlier versions must be stored first.
            let row = Table::NearlineDeletedVersion.key(&[&keys::object_name(key)]);
            let number = version.0.to_be_bytes().to_vec();
            let highest = txn.overlay.get(&row)?.unwrap_or_default().max(number);
            txn.overlay.put(row, highest);
            None
        }
        (RecoveryStep::Skip(key, version), Some(_)) => {
            skip_versions(txn, open_packs, key, version.0).map(|()| None)?
        }
        (RecoveryStep::Expect(key, version), Some(_)) => {
            skip_versions(txn, open_packs, key, version.0.saturating_sub(1))?;
            txn.overlay.put(
                Table::ExpectedVersion.key(&[&keys::object_name(key)]),
                version.0.to_be_bytes().to_vec(),
            );
            None
        }
        (RecoveryStep::Backdate(versions), Some(_)) => backdate(txn, derived, versions)?,
        (RecoveryStep::Report(report, record), Some(_)) => {
            let kind = report.kind().as_str();
            let name = &report.message().name;
            reports::import(txn.overlay, report, record)?.then(|| {
                AuditEvent::new(AUDIT_ACTION, None, format!("job report for {kind} {name}"))
            })
        }
        (RecoveryStep::Bucket(scope, record), Some(_)) => {
            buckets::import(txn.overlay, scope, record)?
                .then(|| AuditEvent::new(AUDIT_ACTION, Some(scope.clone()), "bucket settings"))
        }
        (RecoveryStep::Identity(tenant, records), Some(_)) => {
            identity::export::import(txn, tenant, records)?;
            let detail = format!("{} patient identity records", records.len());
            let scope = ObjectScope::for_tenant(tenant);
            Some(AuditEvent::new(AUDIT_ACTION, Some(scope), detail))
        }
        (RecoveryStep::Placement(study, placement), Some(_)) => {
            tiering::import(txn, study, placement).map(|()| None)?
        }
        (RecoveryStep::End(policy), Some(mut state)) => {
            if state.inherited < state.records {
                return Err(rejected(
                    "cannot finish the recovery: the audit log has not been fully restored",
                ));
            }
            let mut policy = policy.message().clone();
            if state.nearline > 0 {
                state.added_roles = add_copy_roles(&mut policy, &state.operator);
            }
            replace_policy(txn, access, policy)?;
            store(
                txn.overlay,
                &v1::RecoveryRecord {
                    ended: true,
                    ..state
                },
            );
            // The timeline (see `crate::history`) is not restored, so point-in-time history starts
            // now.
            update_state(txn.overlay, |state| {
                state.history_millis = txn.context.time.0
            })?;
            Some(AuditEvent::new(AUDIT_ACTION, None, "opened"))
        }
    };
    event.into_iter().for_each(|event| txn.record(event));
    Ok(())
}

fn is_part_of_copy(txn: &Txn<'_, '_>, step: &RecoveryStep) -> Result<bool, Error> {
    step.copied_scope()
        .map_or(Ok(false), |scope| nearline::is_restoring(txn, &scope))
}

fn is_operator_grant(grant: &v1::Grant, operator: &str) -> bool {
    grant.subject == operator && grant.tenant == WILDCARD && grant.unattended
}

/// Grants `operator` those of [`COPY_ROLES`] that it lacks, and returns them.
fn add_copy_roles(policy: &mut v1::Policy, operator: &str) -> Vec<String> {
    let mut roles = COPY_ROLES.map(str::to_owned).to_vec();
    let mut grants = policy.grants.iter_mut();
    match grants.find(|grant| is_operator_grant(grant, operator)) {
        Some(grant) => {
            roles.retain(|role| !grant.roles.contains(role));
            grant.roles.extend_from_slice(&roles);
        }
        None => policy.grants.push(v1::Grant {
            subject: operator.to_owned(),
            tenant: WILDCARD.to_owned(),
            roles: roles.clone(),
            unattended: true,
        }),
    }
    roles
}

/// Makes a study or bucket readable. After the last one, the operator loses the added roles.
fn complete_copy(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    mut state: v1::RecoveryRecord,
    scope: &ObjectScope,
) -> Result<Option<AuditEvent<'static>>, CommandError> {
    let name_start = Table::NearlineDeletedVersion.key(&[]).len();
    let deleted = Table::NearlineDeletedVersion.scope_key(scope);
    for (row, number) in scan_prefix(txn.overlay, deleted, usize::MAX)? {
        let number = u32::from_be_bytes(parse_fixed("version", &number)?);
        raise_highest_version(txn.overlay, &row[name_start..], number)?;
        txn.overlay.delete(row);
    }
    copy_queue::remove(txn, &mut state, scope)?;
    store(txn.overlay, &state);
    if state.nearline > 0 || !state.ended {
        return Ok(None);
    }
    let mut policy = txn.policy.message().clone();
    // The roles were added to the first grant. A later one may have had them before the recovery.
    let mut grants = policy.grants.iter_mut();
    if let Some(grant) = grants.find(|grant| is_operator_grant(grant, &state.operator)) {
        grant.roles.retain(|role| !state.added_roles.contains(role));
    }
    policy.grants.retain(|grant| !grant.roles.is_empty());
    let detail = match replace_policy(txn, access, policy) {
        Ok(()) => "completed",
        Err(CommandError::Rejected(_)) => "completed; the added roles could not be revoked",
        Err(fatal) => return Err(fatal),
    };
    Ok(Some(AuditEvent::new(AUDIT_ACTION, None, detail)))
}

/// Checks that the cluster is empty, and installs a policy that grants roles only to the caller.
fn lock_cluster(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    blocked: &[String],
) -> Result<(), CommandError> {
    if !scan_prefix(txn.overlay, keys::all_objects().0, 1)?.is_empty() {
        return Err(rejected(
            "cannot start the recovery: this cluster has already stored data; recover into a new, \
             empty cluster",
        ));
    }
    if txn.audit.size() > LOCAL_RECORDS_MAX {
        return Err(rejected(
            "cannot start the recovery: this cluster's own audit log is too long; recover into a \
             new, empty cluster",
        ));
    }
    let roles = [
        "reader",
        "writer",
        "curator",
        "auditor",
        "operator",
        ACCESS_ADMIN,
    ]
    .map(str::to_owned)
    .to_vec();
    let operator_grant = v1::Grant {
        subject: txn.context.origin.principal.to_string(),
        tenant: WILDCARD.to_owned(),
        roles,
        unattended: true,
    };
    let locked_policy = v1::Policy {
        grants: vec![operator_grant],
        blocked: blocked.to_vec(),
        ..v1::Policy::default()
    };
    replace_policy(txn, access, locked_policy)
}

/// Replaces the active policy, ignoring the version number in `policy`.
fn replace_policy(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    policy: v1::Policy,
) -> Result<(), CommandError> {
    let version = txn.policy.message().version;
    access.set_policy(
        txn,
        &Policy::try_from(v1::Policy { version, ..policy }).map_err(rejected)?,
    )
}

/// Inserts the next records of the old audit log before the records that this cluster has written.
/// Records that were already imported are skipped.
fn import_audit_records(
    txn: &mut Txn<'_, '_>,
    mut state: v1::RecoveryRecord,
    lines: &[(String, Bytes)],
) -> Result<(), CommandError> {
    let imported_tree = audit::tree(txn.overlay, state.inherited)?;
    let mut tree = imported_tree.clone();
    let mut imported = Vec::new();
    for (line, reason) in lines {
        let record: Record = serde_json::from_str(line).map_err(|_| {
            rejected("cannot restore the audit log: a line is not a valid audit record")
        })?;
        if record.number < state.inherited {
            continue;
        }
        if record.number != tree.size() || record.number >= state.records {
            return Err(rejected(format!(
                "cannot restore the audit log: record {} is out of sequence",
                record.number
            )));
        }
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        imported.push((record, line, reason));
    }
    if tree.size() == state.records && state.root != tree.root().0[..] {
        return Err(rejected(
            "cannot restore the audit log: the records do not match the root hash given at the \
             start of the recovery",
        ));
    }
    if imported.is_empty() {
        return Ok(());
    }
    let local_records = txn.audit.truncate(txn.overlay, imported_tree)?;
    for (record, line, reason) in imported {
        if let Some(study) = record
            .scope()
            .filter(|_| record.action == "erase" && !record.denied)
        {
            erasure::import(
                txn,
                &study,
                record.latest_time().unwrap_or(txn.context.time),
            )?;
        }
        if let Some(study) = record
            .scope()
            .filter(|_| record.action == "rewind" && !record.denied)
        {
            txn.overlay.delete(Table::Erasure.scope_key(&study));
        }
        txn.audit.push(txn.overlay, &record, line, reason);
    }
    for (record, reason) in local_records {
        let record = Record {
            number: txn.audit.size(),
            ..record
        };
        let line = serde_json::to_string(&record).expect("strings and numbers always serialize");
        txn.audit.push(txn.overlay, &record, &line, &reason);
    }
    state.inherited = tree.size();
    store(txn.overlay, &state);
    Ok(())
}

/// Raises the highest version number of `key` to `highest_version`, so that the next write gets the
/// number that follows it.
pub(crate) fn skip_versions(
    txn: &mut Txn<'_, '_>,
    open_packs: &OpenPackTable,
    key: &ObjectKey,
    highest_version: u32,
) -> Result<(), CommandError> {
    let name = keys::object_name(key);
    if keys::is_pack_name(&name) {
        return Err(rejected("the key is reserved for packs"));
    }
    open_packs.check_none_in(&ObjectScope::containing(key))?;
    Ok(raise_highest_version(txn.overlay, &name, highest_version)?)
}

fn raise_highest_version(
    overlay: &mut Overlay<'_>,
    name: &[u8],
    highest_version: u32,
) -> Result<(), Error> {
    let object = read_object(overlay, name)?.unwrap_or_default();
    if object.highest_version < highest_version {
        overlay.put(
            keys::object(name),
            encode_framed(&v1::ObjectRecord {
                highest_version,
                ..object
            }),
        );
    }
    Ok(())
}

/// Restores the original commit time and writer of versions within one study.
fn backdate(
    txn: &mut Txn<'_, '_>,
    derived: &mut DerivedTables,
    versions: &[RecoveredVersion],
) -> Result<Option<AuditEvent<'static>>, CommandError> {
    let scope = versions
        .first()
        .map(|first| ObjectScope::containing(&first.key));
    for RecoveredVersion {
        key, version, time, ..
    } in versions
    {
        if scope != Some(ObjectScope::containing(key)) || *time > txn.context.time {
            return Err(rejected(
                "cannot restore version history: the versions belong to different studies, or \
                 have timestamps in the future; check the cluster's clock",
            ));
        }
        if read_version(txn.overlay, &keys::object_name(key), *version)?.is_none() {
            return Err(Rejection::NotFound(format!("version {version} of {key}")).into());
        }
    }
    let mut count = 0;
    for recovered in versions {
        count += u64::from(backdate_version(txn.overlay, derived, recovered)?);
    }
    // The order of arrival determines whom a patient ID stands for.
    if let Some(scope) = scope.as_ref().filter(|_| count > 0) {
        retention::on_version_added(txn.overlay, txn.context, scope)?;
    }
    Ok((count > 0).then(|| {
        AuditEvent::new(
            AUDIT_ACTION,
            scope,
            format!("timestamps and writers restored for {count} versions"),
        )
    }))
}

/// Restores the time and origin of one version, and returns whether they have changed. If
/// a packed version changes, it gets a row of its own, which takes precedence over its chunk entry.
fn backdate_version(
    overlay: &mut Overlay<'_>,
    derived: &mut DerivedTables,
    recovered: &RecoveredVersion,
) -> Result<bool, Error> {
    let name = keys::object_name(&recovered.key);
    let before = required("version", read_version(overlay, &name, recovered.version)?)?;
    let mut after = v1::StoredVersion {
        time_millis: recovered.time.0,
        origin: Some((&recovered.origin).into()),
        ..before.clone()
    };
    // Packing drops the request ID of an instance, so a repeated step must not restore it.
    if pack_id(&before).is_some()
        && recovered.key.is_instance()
        && let (Some(origin), Some(packed)) = (&mut after.origin, &before.origin)
    {
        origin.request_id.clone_from(&packed.request_id);
    }
    if before.deleted.is_some() || after == before {
        return Ok(false);
    }
    let mut object = required("object", read_object(overlay, &name)?)?;
    if object
        .current
        .as_ref()
        .is_some_and(|current| current.version == after.version)
    {
        derived.on_current_changed(Some(&before), Some(&after))?;
        object.current = Some(after);
        overlay.put(keys::object(&name), encode_framed(&object));
    } else {
        overlay.put(
            keys::version(&name, recovered.version),
            encode_framed(&after),
        );
    }
    Ok(true)
}
