//! Legal holds and retention dates. Nodes that have the keyring evaluate the retention rules, and
//! the catalog stores only the resulting dates.
//!
//! `evaluation_queue` tracks the studies for which that is still to be done.
//!
//! # Invariants
//!
//! - [`deletion_blocker`] is checked before a version is deleted, and again before it is purged.
//!   Disposable versions, such as the parts of multipart uploads, are exempt.
//! - A date never moves earlier, even if its rule changes. If its tenant has retention rules, a
//!   study is protected until they have been evaluated for it.
//! - One credential cannot end a protection. Releasing a hold and expunging data that a date
//!   protects both require two-person approval.
//! - Dates are compared with the retention clock, a stored time that the leader advances with
//!   periodic ticks. It is never ahead of catalog time and runs at most one eighth faster than the
//!   leader's monotonic clock. Setting the wall clocks of all nodes forward therefore cannot make
//!   the retention clock jump past a date. It can only make that clock run up to one eighth too
//!   fast.

use pacsvault_model::{
    catalog::{Error, Rejection, View, retention::Pseudonym},
    ids::{Date, LogIndex, ObjectScope, Tenant, WallMillis},
    policy::Policy,
    wire::{decode_framed, encode_framed, parse_fixed, parse_text, v1},
};

use crate::{
    approval,
    audit::AuditEvent,
    conflicts,
    context::{CommandContext, CommandError},
    evaluation_queue::{self, continue_rescan, may_extend},
    feed, history,
    keys::prefix_range,
    nearline,
    objects::object_count,
    overlay::Overlay,
    patient_holds, patients, rejections, review,
    state::{self, state, update_state},
    studies,
    tables::{Table, read_message, scan_messages, scan_prefix, scope_prefix},
    txn::Txn,
};

pub use crate::evaluation_queue::{
    DueQueue, DueStudy, RESCAN_BATCH_STUDIES, awaits_evaluation, is_pending,
};
pub(crate) use crate::evaluation_queue::{on_version_added, queue_recheck, start_rescan};

/// The most legal holds that one scan returns.
const HOLDS_MAX: usize = 50_000;

/// Returns the legal holds on the tenant of `scope`, followed by those on `scope` itself.
pub fn holds_on(view: &dyn View, scope: &ObjectScope) -> Result<Vec<v1::HoldRecord>, Error> {
    let direct_holds = |scope: &ObjectScope| scan_messages(view, hold_key(scope, ""), HOLDS_MAX);
    Ok([
        direct_holds(&ObjectScope::for_tenant(&scope.tenant))?,
        direct_holds(scope)?,
    ]
    .concat())
}

/// Returns all legal holds within a tenant. The holds on patients come first, so that a caller who
/// releases the holds in order ends their extension to new studies first.
pub fn holds_in(view: &dyn View, tenant: &Tenant) -> Result<Vec<v1::HoldRecord>, Error> {
    let scope = ObjectScope::for_tenant(tenant);
    let mut holds: Vec<v1::HoldRecord> = patient_holds::in_tenant(view, tenant, HOLDS_MAX)?
        .iter()
        .map(|hold| patient_holds::for_scope(hold, &scope))
        .collect();
    let limit = HOLDS_MAX - holds.len();
    holds.extend(scan_messages(view, Table::Hold.scope_key(&scope), limit)?);
    Ok(holds)
}

/// Returns the first study or bucket of a tenant after `after` that has a legal hold of its own.
pub fn next_held_scope(
    view: &dyn View,
    tenant: &Tenant,
    after: Option<&ObjectScope>,
) -> Result<Option<ObjectScope>, Error> {
    let whole_tenant = ObjectScope::for_tenant(tenant);
    let (start, end) = prefix_range(Table::Hold.scope_key(&whole_tenant));
    let (_, from) = prefix_range(hold_key(after.unwrap_or(&whole_tenant), ""));
    let Some((_, value)) = view.scan(&from.max(start), &end, 1)?.pop() else {
        return Ok(None);
    };
    let hold: v1::HoldRecord = decode_framed("legal hold", &value)?;
    Ok(Some(parse_text("scope", &hold.scope)?))
}

fn hold_key(scope: &ObjectScope, hold_name: &str) -> Vec<u8> {
    Table::Hold.key(&[&scope_prefix(scope), &[0], hold_name.as_bytes()])
}

/// Returns the stored result of evaluating the retention rules for a study.
pub fn retention(view: &dyn View, study: &ObjectScope) -> Result<v1::Retention, Error> {
    Ok(read_message(view, &Table::Retention.scope_key(study))?.unwrap_or_default())
}

/// Returns the reason why nothing in a study or bucket may be deleted now, or `None` if deletion is
/// allowed.
///
/// Deletion is blocked by a legal hold, a disaster recovery in progress, an unexpired retention
/// date, or a pending evaluation that could extend a date.
pub fn deletion_blocker(
    view: &dyn View,
    policy: &Policy,
    scope: &ObjectScope,
) -> Result<Option<Rejection>, Error> {
    if let Some(hold) = hold_blocker(view, scope)? {
        return Ok(Some(hold));
    }
    if let Some(reason) = state::recovery_blocker(view)? {
        return Ok(Some(Rejection::Retained(reason)));
    }
    if scope.study().is_none() {
        return Ok(None);
    }
    if let Some(rejection) = nearline::deletion_blocker(view, scope)? {
        return Ok(Some(rejection));
    }
    if let Some(date) = date_blocker(view, scope)? {
        return Ok(Some(date));
    }
    if !patient_holds::in_tenant(view, &scope.tenant, 1)?.is_empty() && may_extend(view, scope)? {
        return Ok(Some(Rejection::Retained(format!(
            "{scope} may belong to a patient who is under a legal hold, because its patient has \
             not been indexed yet (this requires a node with the keyring); retry in a few seconds"
        ))));
    }
    let rules = policy.settings(scope.tenant.as_str()).retention_rules;
    let is_blocked = !rules.is_empty() && awaits_evaluation(view, scope)?;
    let message = || {
        format!(
            "the retention rules have not been evaluated for {scope} yet (this requires a node \
             with the keyring); run `pacsvault explain` for the study to evaluate them now, and retry"
        )
    };
    Ok(is_blocked.then(|| Rejection::Retained(message())))
}

/// Returns the legal hold or the unexpired retention date that protects a study, if there is one.
pub fn active_protection(view: &dyn View, study: &ObjectScope) -> Result<Option<Rejection>, Error> {
    match hold_blocker(view, study)? {
        Some(hold) => Ok(Some(hold)),
        None => date_blocker(view, study),
    }
}

/// Returns the rejection for the first legal hold that covers `scope`.
pub fn hold_blocker(view: &dyn View, scope: &ObjectScope) -> Result<Option<Rejection>, Error> {
    Ok(holds_on(view, scope)?.first().map(|hold| {
        Rejection::LegalHold(format!(
            "{scope} is under legal hold {}, placed by {}",
            hold.name, hold.placed_by
        ))
    }))
}

/// Returns the rejection for the latest retention date that still protects `study`.
fn date_blocker(view: &dyn View, study: &ObjectScope) -> Result<Option<Rejection>, Error> {
    let clock_millis = state(view)?.clock_millis;
    let mut record = retention(view, study)?;
    record
        .dates
        .sort_by_key(|date| std::cmp::Reverse(date.until_millis));
    for date in record
        .dates
        .iter()
        .filter(|date| clock_millis < date.until_millis)
    {
        if !(date.if_latest && has_successor(view, &study.tenant, &record, date)?) {
            let exception = if date.if_latest {
                ", or until the patient has a newer study that matches the rule"
            } else {
                ""
            };
            let until = Date(WallMillis(date.until_millis));
            return Ok(Some(Rejection::Retained(format!(
                "retention rule {} protects {study} until {until}{exception}",
                date.rule
            ))));
        }
    }
    Ok(None)
}

/// Returns whether the cluster has a legal hold, or has ever assigned a retention date.
pub(crate) fn protects_any_data(view: &dyn View) -> Result<bool, Error> {
    Ok(state(view)?.has_retention_dates || !scan_prefix(view, Table::Hold.key(&[]), 1)?.is_empty())
}

/// Returns whether the same patient has a newer, visible study that the same rule retains for at
/// least as long. A study with an open conflict may belong to another person, so it neither has nor
/// is a successor.
fn has_successor(
    view: &dyn View,
    tenant: &Tenant,
    record: &v1::Retention,
    date: &v1::RetentionDate,
) -> Result<bool, Error> {
    // Merges are ignored here. A merge can be undone, so it must not end the retention of a study.
    let [patient] = &record.patients[..] else {
        return Ok(false);
    };
    if conflicts::any_open(view, tenant, &record.conflicts)? {
        return Ok(false);
    }
    let patient = parse_fixed("pseudonym", patient)?;
    for study in patients::own_studies(view, tenant, &patient, usize::MAX)? {
        let other = retention(view, &study)?;
        // An undated study has the date of its arrival, but it may be an old one from another archive.
        let is_newer = other.patients == record.patients
            && !other.is_undated
            && other.dated_millis > record.dated_millis;
        if is_newer
            && covers(&other, date)
            && object_count(view, &study)? > 0
            && !may_extend(view, &study)?
            && !conflicts::any_open(view, tenant, &other.conflicts)?
            && !is_fully_rejected(view, &study)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_fully_rejected(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    let hidden = rejections::hidden_instances(view, study, None)?;
    Ok(!hidden.is_empty()
        && history::series_groups(view, study, None, |uid| hidden.contains(uid))?
            .iter()
            .all(|group| group.class))
}

/// Returns whether `retention` has a date from the same rule as `date` that is at least as late.
pub fn covers(retention: &v1::Retention, date: &v1::RetentionDate) -> bool {
    retention
        .dates
        .iter()
        .any(|existing| is_same_rule(existing, date) && existing.until_millis >= date.until_millis)
}

fn is_same_rule(left: &v1::RetentionDate, right: &v1::RetentionDate) -> bool {
    (&left.rule, left.if_latest) == (&right.rule, right.if_latest)
}

/// Advances the retention clock from `observed`, the value that the leader read, and continues the
/// rescan. `elapsed_ms` is added to `observed` and not to the current value, so a tick that is
/// applied twice does not count the elapsed time twice.
pub(crate) fn tick(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    observed: WallMillis,
    elapsed_ms: u64,
) -> Result<(), Error> {
    update_state(overlay, |state| {
        let advanced_millis = observed
            .0
            .min(state.clock_millis)
            .saturating_add(elapsed_ms)
            .saturating_add(elapsed_ms / 8);
        state.clock_millis = state.clock_millis.max(advanced_millis.min(context.time.0));
    })?;
    continue_rescan(overlay, context)
}

/// Stores the assessment of a study, and updates the index of patients and the review queue.
fn store_retention(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    new: &v1::Retention,
) -> Result<(), Error> {
    let old = retention(txn.overlay, study)?;
    if old.conflicts != new.conflicts {
        studies::reindex(txn.overlay, txn.context, study)?;
    }
    if old != *new {
        patients::reindex_study(txn.overlay, study, &old, new);
        let now = txn.context.time;
        conflicts::reindex_study(txn.overlay, now, study, &old.conflicts, &new.conflicts)?;
        txn.overlay
            .put(Table::Retention.scope_key(study), encode_framed(new));
    }
    for finding in &new.conflicts {
        if let Ok(related) = finding.related_study.parse()
            && old.conflicts.iter().all(|known| known.id != finding.id)
        {
            // The other study may have been assessed before this one was indexed.
            let mut affected = vec![ObjectScope::for_study(&study.tenant, related)];
            // If this study has become the first one of its ID, it disputes other studies too.
            if finding.kind() == v1::ConflictKind::Demographics {
                for patient in patients::all_in(new) {
                    let limit = patients::COMPARED_STUDIES_MAX;
                    affected.extend(patients::own_studies(
                        txn.overlay,
                        &study.tenant,
                        &patient,
                        limit,
                    )?);
                }
            }
            for other in affected.iter().filter(|other| *other != study) {
                queue_recheck(txn.overlay, txn.context, other)?;
            }
        }
    }
    Ok(())
}

/// Stores the result of an evaluation without moving any date earlier. Returns the space-separated
/// names of the rules whose dates were extended.
pub(crate) fn extend(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    evaluated: &v1::Retention,
) -> Result<String, Error> {
    let mut new = v1::Retention {
        dates: retention(txn.overlay, study)?.dates,
        ..evaluated.clone()
    };
    let mut extended_rules = Vec::new();
    for date in &evaluated.dates {
        if !covers(&new, date) {
            new.dates.retain(|existing| !is_same_rule(existing, date));
            new.dates.push(date.clone());
            extended_rules.push(date.rule.as_str());
        }
    }
    store_retention(txn, study, &new)?;
    if !extended_rules.is_empty() && !state(txn.overlay)?.has_retention_dates {
        update_state(txn.overlay, |state| state.has_retention_dates = true)?;
    }
    extended_rules.dedup();
    Ok(extended_rules.join(" "))
}

/// Stores a legal hold. Returns `false` if the scope already has one with this name.
pub(crate) fn insert_hold(
    overlay: &mut Overlay<'_>,
    scope: &ObjectScope,
    hold: &v1::HoldRecord,
) -> Result<bool, Error> {
    let is_new = overlay.get(&hold_key(scope, &hold.name))?.is_none();
    if is_new {
        overlay.put(hold_key(scope, &hold.name), encode_framed(hold));
    }
    Ok(is_new)
}

/// Removes the retention dates of a study whose last version has been expunged.
pub(crate) fn clear_dates(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    let without_dates = v1::Retention {
        dates: Vec::new(),
        ..retention(txn.overlay, study)?
    };
    store_retention(txn, study, &without_dates)
}

/// Removes the retention dates of an erased study, its conflicts and its association with patients.
pub(crate) fn erase_study(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    evaluation_queue::erase_study(txn.overlay, study)?;
    store_retention(txn, study, &v1::Retention::default())?;
    recheck_dependents(txn, study)
}

/// Queues the studies whose conflicts refer to `study`.
pub(crate) fn recheck_dependents(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    for dependent in conflicts::dependents(txn.overlay, study)? {
        queue_recheck(txn.overlay, txn.context, &dependent)?;
    }
    Ok(())
}

/// Places each of `holds` on `study`, which belongs to their patient.
pub(crate) fn extend_holds(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    holds: &[v1::PatientHoldRecord],
    reason: &[u8],
) -> Result<(), Error> {
    for hold in holds {
        if insert_hold(txn.overlay, study, &patient_holds::for_scope(hold, study))? {
            txn.record(AuditEvent {
                reason,
                ..AuditEvent::new("hold", Some(study.clone()), hold.name.as_str())
            });
        }
    }
    Ok(())
}

/// Applies the holds and rules of `patient` to a study that has just been indexed under it.
fn on_patient_added(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    patient: &Pseudonym,
) -> Result<(), Error> {
    let tenant = &study.tenant;
    let holds = patient_holds::on_group(txn.overlay, tenant, patient)?;
    extend_holds(txn, study, &holds, &[])?;
    if patients::state(txn.overlay, tenant, patient, None)?.is_some_and(|state| !state.is_passive) {
        txn.record(AuditEvent::new(
            "apply-patient-rule",
            Some(study.clone()),
            "",
        ));
        studies::mark_view_changed(txn.overlay, txn.context, study)?;
        feed::record_existing_patient_rule(txn, study)?;
    }
    // The assessment could not compare the study with one that was indexed at the same time.
    if patients::own_studies(txn.overlay, tenant, patient, 2)?.len() > 1 {
        queue_recheck(txn.overlay, txn.context, study)?;
    }
    Ok(())
}

/// Rejects the command if [`deletion_blocker`] finds a reason, or if the scope awaits a review.
pub(crate) fn check_deletable(txn: &Txn<'_, '_>, scope: &ObjectScope) -> Result<(), CommandError> {
    deletion_blocker(txn.overlay, txn.policy, scope)?.map_or_else(
        || review::check_deletable(txn, scope),
        |reason| Err(reason.into()),
    )
}

/// Stores the dates that a node computed from the study as of `evaluated_index`. The study stays
/// queued if it has changed since.
pub(crate) fn apply_dates(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    evaluated_index: LogIndex,
    policy_version: u64,
    evaluated: &v1::Retention,
) -> Result<(), CommandError> {
    if !is_pending(txn.overlay, study)? && !awaits_evaluation(txn.overlay, study)? {
        return Ok(());
    }
    if policy_version != txn.policy.message().version {
        return Err(Rejection::Changed("the policy".to_owned()).into());
    }
    let old_patients = Vec::from_iter(patients::all_in(&retention(txn.overlay, study)?));
    let extended_rules = extend(txn, study, evaluated)?;
    let has_changed =
        evaluation_queue::on_evaluated(txn.overlay, txn.context, study, evaluated_index)?;
    for patient in patients::all_in(evaluated).filter(|patient| !old_patients.contains(patient)) {
        on_patient_added(txn, study, &patient)?;
    }
    if has_changed {
        recheck_dependents(txn, study)?;
    }
    if !extended_rules.is_empty() {
        // The date is omitted from the audit log, because it could reveal the patient's date of
        // birth.
        txn.record(AuditEvent::new(
            "retain",
            Some(study.clone()),
            extended_rules,
        ));
    }
    Ok(())
}

pub(crate) fn place_hold(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    hold_name: &str,
    reason: &[u8],
) -> Result<(), CommandError> {
    let name = hold_name.to_owned();
    let placed_by = txn.context.origin.authenticated_subject();
    let hold = v1::HoldRecord {
        scope: scope.to_string(),
        name,
        placed_by,
        since_millis: txn.context.time.0,
        is_on_patient: false,
    };
    if insert_hold(txn.overlay, scope, &hold)? {
        txn.record(AuditEvent {
            reason,
            ..AuditEvent::new("hold", Some(scope.clone()), hold_name)
        });
    }
    Ok(())
}

pub(crate) fn release_hold(
    txn: &mut Txn<'_, '_>,
    scope: &ObjectScope,
    hold_name: &str,
) -> Result<(), CommandError> {
    // Like the trash, this safeguard starts with the first stored policy.
    if txn.policy.message().version > 0 {
        approval::require(txn, "releasing a legal hold")?;
    }
    let is_on_patient =
        scope.collection.is_none() && patient_holds::remove(txn.overlay, &scope.tenant, hold_name)?;
    if is_on_patient || txn.overlay.get(&hold_key(scope, hold_name))?.is_some() {
        txn.overlay.delete(hold_key(scope, hold_name));
        txn.record(AuditEvent::new("release", Some(scope.clone()), hold_name));
    }
    Ok(())
}
