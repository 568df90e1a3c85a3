//! Disaster recovery, which turns an empty cluster into the cluster of a backup. Ordinary writes restore the content,
//! and these steps restore everything else.
//!
//! **Invariants.**
//! - A recovery starts once, in a cluster that has never stored anything. Its steps are rejected before it starts and
//!   after it ends, so they cannot change the history of a cluster in use.
//! - During a recovery, only the operator who started it has roles, the policy cannot change, and nothing can be
//!   deleted.
//! - The old audit log is continued. Its records keep their numbers and bytes, so its checkpoints stay valid. The few
//!   records that this cluster has already written are renumbered to follow them, and are otherwise unchanged.
//! - A recovery ends only when the audit log begins with the records whose root hash was given at the start.
//! - Every step is idempotent.

use bytes::Bytes;
use pacsvault_model::{
    audit::{Record, leaf_hash},
    catalog::{
        Error, Rejection, View,
        recovery::{Step, Stored},
    },
    ids::{Extent, ObjectKey, WriteId},
    policy::{ALL, Policy},
    wire::{fixed, frame, raw, required, v1},
};

use crate::{
    access::Access,
    audit::{self, Event},
    backup::reports,
    buckets,
    context::Stop,
    keys, object_lock,
    objects::{live::Record as Live, read_object, read_version},
    overlay::Overlay,
    retention,
    state::{change_state, recovery},
    tables::{Table, within},
    txn::Txn,
    versions::staging::Staging,
};

/// Most records that a cluster may have written before: each piece of the old log moves them all.
const OWN_RECORDS_MAX: u64 = 10_000;
/// The action of all steps in the audit log.
const ACTION: &str = "recover";

/// Whether a version behind `current` is expected of the object with this name.
pub(crate) fn is_expected(view: &dyn View, name: &[u8], current: u32) -> Result<bool, Error> {
    let expected = view.get(&Table::Expected.key(&[name]))?.map(|bytes| fixed("version", &bytes)).transpose()?;
    Ok(expected.is_some_and(|number| u32::from_be_bytes(number) > current))
}

fn refused(why: impl ToString) -> Stop {
    Rejection::NotAllowed(why.to_string()).into()
}

fn store(overlay: &mut Overlay<'_>, state: &v1::RecoveryRecord) {
    overlay.put(Table::Recovery.key(&[]), frame(state));
}

pub(crate) fn apply(txn: &mut Txn<'_, '_>, staging: &Staging, access: &mut Access, step: &Step) -> Result<(), Stop> {
    let event = match (step, recovery(txn.overlay)?) {
        (Step::Begin { records, root, revoked }, None) => {
            lock_cluster(txn, staging, access, revoked)?;
            store(txn.overlay, &v1::RecoveryRecord { records: *records, root: raw(&root.0), ..Default::default() });
            Some(Event::new(ACTION, None, format!("started: {records} audit records with root {root}")))
        }
        (Step::Begin { root, .. }, Some(state)) if state.root == root.0[..] => None,
        (Step::Begin { .. }, Some(_)) => {
            return Err(refused("a recovery from a different backup has already been started on this cluster"));
        }
        (Step::End(_), Some(state)) if state.ended => None,
        (_, None | Some(v1::RecoveryRecord { ended: true, .. })) => {
            return Err(refused("no disaster recovery is in progress"));
        }
        (Step::Log(lines), Some(state)) => import_audit_records(txn, state, lines).map(|()| None)?,
        (Step::Hold { extent, name, by, since }, Some(_)) => {
            let (on, name, by) = (extent.to_string(), name.clone(), by.clone());
            let hold = v1::HoldRecord { scope: on, name, placed_by: by, since_millis: since.0 };
            let is_new = retention::place(txn.overlay, extent, &hold)?;
            is_new.then(|| Event::new(ACTION, Some(extent.clone()), format!("legal hold {}", hold.name)))
        }
        (Step::Dates(study, dates), Some(_)) => {
            let found = v1::Retention { dates: dates.clone(), ..retention::retention(txn.overlay, study)? };
            let rules = retention::extend(txn.overlay, study, &found)?;
            (!rules.is_empty()).then(|| Event::new(ACTION, Some(study.clone()), format!("retention dates for {rules}")))
        }
        (Step::Skip(key, version), Some(_)) => skip_versions(txn, staging, key, version.0).map(|()| None)?,
        (Step::Expect(key, version), Some(_)) => {
            skip_versions(txn, staging, key, version.0.saturating_sub(1))?;
            txn.overlay.put(Table::Expected.key(&[&keys::object_name(key)]), version.0.to_be_bytes().to_vec());
            None
        }
        (Step::Backdate(all), Some(_)) => backdate(txn, staging, all)?,
        (Step::Report(last, record), Some(_)) => {
            let kind = last.kind().as_str();
            let name = &last.message().name;
            reports::adopt(txn.overlay, last, record)?
                .then(|| Event::new(ACTION, None, format!("job report for {kind} {name}")))
        }
        (Step::Bucket(extent, record), Some(_)) => buckets::adopt(txn.overlay, extent, record)?
            .then(|| Event::new(ACTION, Some(extent.clone()), "bucket settings")),
        (Step::End(policy), Some(state)) => {
            if state.inherited < state.records {
                return Err(refused("cannot finish the recovery: the audit log has not been fully restored"));
            }
            replace_policy(txn, access, policy.message().clone())?;
            store(txn.overlay, &v1::RecoveryRecord { ended: true, ..state });
            // What was current when, before this, nobody knows.
            change_state(txn.overlay, |state| state.history_millis = txn.at.time.0)?;
            Some(Event::new(ACTION, None, "completed"))
        }
    };
    event.into_iter().for_each(|event| txn.record(event));
    Ok(())
}

fn lock_cluster(txn: &mut Txn<'_, '_>, staging: &Staging, access: &mut Access, revoked: &[String]) -> Result<(), Stop> {
    if !staging.all().is_empty() || !within(txn.overlay, keys::all_objects().0, 1)?.is_empty() {
        return Err(refused(
            "cannot start the recovery: this cluster has already stored data; recover into a new, empty cluster",
        ));
    }
    if txn.audit.size() > OWN_RECORDS_MAX {
        return Err(refused(
            "cannot start the recovery: this cluster's own audit log is too long; recover into a new, empty \
             cluster",
        ));
    }
    let roles = ["reader", "writer", "curator", "auditor", "operator"].map(str::to_owned).to_vec();
    let only =
        v1::Grant { subject: txn.at.origin.principal.to_string(), tenant: ALL.to_owned(), roles, unattended: true };
    let closed = v1::Policy { grants: vec![only], blocked: revoked.to_vec(), ..v1::Policy::default() };
    replace_policy(txn, access, closed)
}

/// Sets a policy, whichever version it names.
fn replace_policy(txn: &mut Txn<'_, '_>, access: &mut Access, policy: v1::Policy) -> Result<(), Stop> {
    let version = txn.policy.message().version;
    access.set_policy(txn, &Policy::try_from(v1::Policy { version, ..policy }).map_err(refused)?)
}

fn import_audit_records(
    txn: &mut Txn<'_, '_>,
    mut state: v1::RecoveryRecord,
    lines: &[(String, Bytes)],
) -> Result<(), Stop> {
    let before = audit::tree(txn.overlay, state.inherited)?;
    let (mut tree, mut old) = (before.clone(), Vec::new());
    for (line, reason) in lines {
        let record: Record = serde_json::from_str(line)
            .map_err(|_| refused("cannot restore the audit log: a line is not a valid audit record"))?;
        if record.number < state.inherited {
            continue;
        }
        if record.number != tree.size() || record.number >= state.records {
            return Err(refused(format!("cannot restore the audit log: record {} is out of sequence", record.number)));
        }
        tree.push(1, leaf_hash(line.as_bytes()), |_, _| ());
        old.push((record, line, reason));
    }
    if tree.size() == state.records && state.root != tree.root().0[..] {
        return Err(refused(
            "cannot restore the audit log: the records do not match the root hash given at the start of the \
             recovery",
        ));
    }
    if old.is_empty() {
        return Ok(());
    }
    let own = txn.audit.truncate(txn.overlay, before)?;
    for (record, line, reason) in old {
        // A backup keeps old pieces of the log, and with them reasons that were erased since.
        if let Some(study) = record.extent().filter(|_| record.action == "erase" && !record.refused) {
            audit::forget_reasons(txn.overlay, &study)?;
        }
        txn.audit.push(txn.overlay, record.extent().as_ref(), line.clone().into_bytes(), reason);
    }
    for (record, reason) in own {
        let record = Record { number: txn.audit.size(), ..record };
        let line = serde_json::to_vec(&record).expect("strings and numbers always serialize");
        txn.audit.push(txn.overlay, record.extent().as_ref(), line, &reason);
    }
    state.inherited = tree.size();
    store(txn.overlay, &state);
    Ok(())
}

fn skip_versions(txn: &mut Txn<'_, '_>, staging: &Staging, key: &ObjectKey, newest: u32) -> Result<(), Stop> {
    let name = keys::object_name(key);
    let object = read_object(txn.overlay, &name)?.unwrap_or_default();
    if staging.contains(key) {
        return Err(Rejection::Unsettled.into());
    }
    if object.newest < newest {
        txn.overlay.put(keys::object(&name), frame(&v1::ObjectRecord { newest, ..object }));
    }
    Ok(())
}

fn backdate(txn: &mut Txn<'_, '_>, staging: &Staging, all: &[Stored]) -> Result<Option<Event<'static>>, Stop> {
    let extent = all.first().map(|first| Extent::of(&first.key));
    let mut instances = Vec::new();
    for Stored { key, version, time, terms, .. } in all {
        if staging.contains(key) {
            return Err(Rejection::Unsettled.into());
        }
        if extent != Some(Extent::of(key)) || *time > txn.at.time {
            return Err(refused(
                "cannot restore version history: the versions belong to different studies or buckets, or have \
                 timestamps in the future; check the cluster's clock",
            ));
        }
        if terms.as_ref().is_some_and(|terms| key.object().is_none() || terms.tags.len() > object_lock::TAGS_BYTES_MAX)
        {
            return Err(refused(
                "cannot restore version history: a version outside a bucket has Object Lock settings or tags, or \
                 its tags are too large",
            ));
        }
        let record = read_version(txn.overlay, &keys::object_name(key), *version)?;
        let record = record.ok_or_else(|| Rejection::NotFound(format!("version {version} of {key}")))?;
        instances.push(WriteId(fixed("write_id", &required("commit", record.commit)?.write_id)?));
    }
    let mut count = 0;
    for (stored, instance) in all.iter().zip(instances) {
        let Some(mut live) = Live::live(txn.overlay, instance)? else { continue };
        let then = (stored.time.0, Some((&stored.origin).into()));
        let terms = stored.terms.clone().or_else(|| live.message.settings.clone());
        if (live.message.time_millis, &live.message.origin, &live.message.settings) != (then.0, &then.1, &terms) {
            terms.iter().for_each(|terms| object_lock::note_expiry(txn.overlay, terms));
            (live.message.time_millis, live.message.origin) = then;
            live.message.settings = terms;
            live.store(txn.overlay);
            count += 1;
        }
    }
    Ok((count > 0).then(|| Event::new(ACTION, extent, format!("timestamps and writers restored for {count} versions"))))
}
