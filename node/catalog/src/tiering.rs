//! The cold tier: when each study was last used, whether it is hot, cooling, cold or being
//! recalled, and which profile it is pinned to. A study is *cooling* while it moves to the cold
//! tier, and is *recalled* to move it back to the hot tier.
//!
//! A study gets a tier record when it moves between tiers, or when it is used while its tenant has
//! a cold tier. For all other studies, the audit log shows the last use.
//!
//! # Invariants
//!
//! - A tier state describes the intended placement and never determines whether content is
//!   readable. Only `Replace` commands, which re-encode a version, move data between tiers.
//! - Using a cooling or cold study recalls it. A study that an operator has pinned to a profile
//!   does not cool.
//! - The generation of a tier record is incremented when the tier state changes, and when the
//!   versions of a cooling or cold study change. A move completes only if the generation is still
//!   the one that the leader read when it processed the study. Otherwise, the leader processes the
//!   study again.
//! - The index of moving studies and the totals of the tenant change together with the record of
//!   the study. The function `store` updates all three.

use pacsvault_model::{
    catalog::{
        CommitRecord, Error, Outcome, Rejection, View,
        audit::AccessEvent,
        tiering::{TierTransition, state_name},
    },
    ids::{ObjectScope, ProfileName, Tenant, Uid, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::{Policy, subject_kind},
    wire::{
        decode_framed, encode_framed, parse_text,
        v1::{self, TierState},
    },
};

use crate::{
    audit::{self, AuditEvent},
    context::CommandError,
    durability_floor, keys, objects,
    overlay::Overlay,
    tables::{Table, parse_scope, read_message, scan_messages, scope_prefix},
    trash,
    txn::Txn,
};

/// Returns the tier record of a study. A study without a stored record is hot.
pub fn tier_record(view: &dyn View, study: &ObjectScope) -> Result<v1::TierRecord, Error> {
    Ok(read_message(view, &Table::Tier.scope_key(study))?.unwrap_or_default())
}

/// Returns the profile to which an operator has pinned a study.
pub fn pinned_profile(view: &dyn View, study: &ObjectScope) -> Result<Option<ProfileName>, Error> {
    study
        .study()
        .map_or(Ok(None), |uid| study_profile(view, &study.tenant, uid))
}

/// Returns the totals over the studies that are not hot, for one tenant or for all.
pub fn totals(view: &dyn View, tenant: Option<&Tenant>) -> Result<v1::TierTotals, Error> {
    let prefix = tenant.map_or_else(
        || Table::TierTotals.key(&[]),
        |tenant| Table::TierTotals.scope_key(&ObjectScope::for_tenant(tenant)),
    );
    let per_tenant: Vec<v1::TierTotals> = scan_messages(view, prefix, usize::MAX)?;
    Ok(per_tenant
        .iter()
        .fold(v1::TierTotals::default(), |sum, tenant_totals| {
            combine_totals(&sum, tenant_totals, u64::saturating_add)
        }))
}

/// Returns up to `limit` studies after `after` that are in `state`, which must be cooling or
/// recalling.
pub fn moving_studies(
    view: &dyn View,
    state: TierState,
    after: Option<&ObjectScope>,
    limit: usize,
) -> Result<Vec<ObjectScope>, Error> {
    let prefix = Table::TierMoving.key(&[&[state as u8]]);
    let (first, to) = keys::prefix_range(prefix.clone());
    let from = after.map_or(first, |study| keys::after(moving_key(state, study)));
    view.scan(&from, &to, limit)?
        .iter()
        .map(|(key, _)| parse_scope(&key[prefix.len()..]))
        .collect()
}

/// Returns the studies in `studies` that are hot, are not pinned and have not been used after
/// `horizon`.
pub fn filter_unused(
    view: &dyn View,
    studies: Vec<ObjectScope>,
    horizon: WallMillis,
) -> Result<Vec<ObjectScope>, Error> {
    let first_recent_record = audit::first_since(view, 0..audit::size(view)?, horizon)?;
    let mut unused = Vec::new();
    for study in studies {
        let current = tier_record(view, &study)?;
        if !may_cool(view, &study, &current, horizon)? {
            continue;
        }
        let is_use = |record: &pacsvault_model::audit::Record| {
            ["store", "correct"].contains(&record.action.as_str())
                || (!record.denied
                    && counts_as_use(
                        &record.action,
                        &record.purpose,
                        &record.principal,
                        &record.on_behalf_of,
                    ))
        };
        // If the tier record has a time of last use, `may_cool` has already checked it. Otherwise,
        // the audit log must show that the study was unused, which it can do only if it has a
        // record from before `horizon`.
        if current.used_millis > 0
            || (first_recent_record > 0
                && !audit::may_contain(view, &study, first_recent_record, is_use)?)
        {
            unused.push(study);
        }
    }
    Ok(unused)
}

/// Returns whether this access starts the recall of a study.
pub fn triggers_recall(
    view: &dyn View,
    origin: &Origin,
    access: &AccessEvent,
) -> Result<bool, Error> {
    for study in studies_read(origin, access) {
        if is_cooling_or_cold(&tier_record(view, study)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether an access counts as use of a study. Searches, listings, backups and a node's own
/// reads do not.
fn counts_as_use(action: &str, purpose: &str, principal: &str, on_behalf_of: &str) -> bool {
    ["read", "export"].contains(&action)
        && purpose != "backup"
        && !(subject_kind(principal) == "node" && on_behalf_of.is_empty())
}

fn studies_read<'a>(origin: &Origin, access: &'a AccessEvent) -> &'a [ObjectScope] {
    let principal = origin.principal.to_string();
    let is_use = !access.denied
        && counts_as_use(
            &access.action,
            &access.purpose,
            &principal,
            &origin.on_behalf_of,
        );
    if is_use { &access.scopes } else { &[] }
}

fn is_cooling_or_cold(record: &v1::TierRecord) -> bool {
    matches!(record.state(), TierState::Cooling | TierState::Cold)
}

fn is_moving(state: TierState) -> bool {
    matches!(state, TierState::Cooling | TierState::Recalling)
}

fn may_cool(
    view: &dyn View,
    study: &ObjectScope,
    current: &v1::TierRecord,
    horizon: WallMillis,
) -> Result<bool, Error> {
    Ok(current.state() == TierState::Hot
        && current.used_millis <= horizon.0
        && pinned_profile(view, study)?.is_none())
}

fn moving_key(state: TierState, study: &ObjectScope) -> Vec<u8> {
    Table::TierMoving.key(&[&[state as u8], &scope_prefix(study)])
}

fn combine_totals(
    left: &v1::TierTotals,
    right: &v1::TierTotals,
    combine: fn(u64, u64) -> u64,
) -> v1::TierTotals {
    let left_bytes = left.bytes.unwrap_or_default();
    let right_bytes = right.bytes.unwrap_or_default();
    v1::TierTotals {
        cooling: combine(left.cooling, right.cooling),
        cold: combine(left.cold, right.cold),
        recalling: combine(left.recalling, right.recalling),
        bytes: Some(v1::TierBytes {
            content_bytes: combine(left_bytes.content_bytes, right_bytes.content_bytes),
            hot_bytes: combine(left_bytes.hot_bytes, right_bytes.hot_bytes),
            stored_bytes: combine(left_bytes.stored_bytes, right_bytes.stored_bytes),
        }),
    }
}

/// Returns the contribution of one study to its tenant's totals. A cold study whose versions are
/// all deleted contributes nothing.
fn contribution(record: &v1::TierRecord) -> v1::TierTotals {
    v1::TierTotals {
        cooling: (record.state() == TierState::Cooling).into(),
        cold: record
            .bytes
            .is_some_and(|bytes| bytes.stored_bytes > 0)
            .into(),
        recalling: (record.state() == TierState::Recalling).into(),
        bytes: record.bytes,
    }
}

/// Replaces the record `old` with `new`, and updates the index of moving studies and the tenant's
/// totals.
fn store(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    old: &v1::TierRecord,
    new: &v1::TierRecord,
) -> Result<(), Error> {
    if old == new {
        return Ok(());
    }
    if *new == v1::TierRecord::default() {
        overlay.delete(Table::Tier.scope_key(study));
    } else {
        overlay.put(Table::Tier.scope_key(study), encode_framed(new));
    }
    if old.state != new.state {
        if is_moving(old.state()) {
            overlay.delete(moving_key(old.state(), study));
        }
        if is_moving(new.state()) {
            overlay.put(moving_key(new.state(), study), Vec::new());
        }
        let row = Table::TierTotals.scope_key(&ObjectScope::for_tenant(&study.tenant));
        let remainder = combine_totals(
            &read_message(overlay, &row)?.unwrap_or_default(),
            &contribution(old),
            u64::saturating_sub,
        );
        overlay.put(
            row,
            encode_framed(&combine_totals(
                &remainder,
                &contribution(new),
                u64::saturating_add,
            )),
        );
    }
    Ok(())
}

/// Returns a copy of `record` with the given `state` and the next generation. A move that the
/// leader checked under an earlier generation can then no longer complete.
fn next_generation(record: &v1::TierRecord, state: TierState, now: WallMillis) -> v1::TierRecord {
    let since_millis = if record.state() == state {
        record.since_millis
    } else {
        now.0
    };
    v1::TierRecord {
        state: state.into(),
        since_millis,
        generation: record.generation + 1,
        bytes: None,
        ..record.clone()
    }
}

/// Handles a change of the versions of a study. A cooling or cold study starts cooling again.
pub(crate) fn on_versions_changed(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    now: WallMillis,
) -> Result<(), Error> {
    transition_if_cold(overlay, study, TierState::Cooling, now)
}

/// Handles the pinning of a study to a profile. A cooling or cold study is recalled.
fn on_pinned(overlay: &mut Overlay<'_>, study: &ObjectScope, now: WallMillis) -> Result<(), Error> {
    transition_if_cold(overlay, study, TierState::Recalling, now)
}

fn transition_if_cold(
    overlay: &mut Overlay<'_>,
    study: &ObjectScope,
    state: TierState,
    now: WallMillis,
) -> Result<(), Error> {
    let old = tier_record(overlay, study)?;
    if is_cooling_or_cold(&old) {
        store(overlay, study, &old, &next_generation(&old, state, now))
    } else {
        Ok(())
    }
}

/// Handles the re-encoding of a version. The versions of a cooling study may come from several
/// profiles. Of these source profiles, the tier record keeps the one with the highest storage
/// overhead, and a recall returns the study to that profile.
pub(crate) fn on_reencoded(
    overlay: &mut Overlay<'_>,
    layout: &Layout,
    from: &CommitRecord,
    to: &CommitRecord,
) -> Result<(), Error> {
    let study = ObjectScope::containing(&from.key);
    let old = tier_record(overlay, &study)?;
    let recorded = old
        .hot_profile
        .parse()
        .ok()
        .and_then(|name: ProfileName| layout.profiles.get(&name));
    let is_most_expensive =
        recorded.is_none_or(|recorded| recorded.code.is_cheaper_than(from.code));
    if old.state() == TierState::Cooling && from.profile != to.profile && is_most_expensive {
        store(
            overlay,
            &study,
            &old,
            &v1::TierRecord {
                hot_profile: from.profile.to_string(),
                ..old.clone()
            },
        )?;
    }
    Ok(())
}

/// Removes the tier record of an erased study.
pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    let old = tier_record(overlay, study)?;
    store(overlay, study, &old, &v1::TierRecord::default())
}

/// Rejects a policy that names a cold profile that does not exist.
pub(crate) fn check_profiles(policy: &Policy, layout: &Layout) -> Result<(), Rejection> {
    let mut cold_profiles = policy
        .message()
        .tenants
        .iter()
        .filter_map(|tenant_policy| policy.cold_profile(&tenant_policy.name));
    let unknown = cold_profiles.find(|name| !layout.profiles.contains_key(name));
    unknown.map_or(Ok(()), |name| {
        Err(Rejection::Unknown(format!("profile {name}")))
    })
}

/// Marks the studies in `access` as used, if the access counts as use (see `counts_as_use`).
pub(crate) fn on_access(txn: &mut Txn<'_, '_>, access: &AccessEvent) -> Result<(), Error> {
    studies_read(txn.context.origin, access)
        .iter()
        .try_for_each(|study| mark_used(txn, study))
}

/// Records that `study` was read or written, and recalls it if it is cooling or cold. Does nothing
/// for a scope that is not a study, or for a study that has no tier record while its tenant has no
/// cold tier.
pub(crate) fn mark_used(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    let old = tier_record(txn.overlay, study)?;
    let has_cold_tier = txn.policy.cold_after_ms(study.tenant.as_str()).is_some();
    if study.study().is_none() || (!has_cold_tier && old == v1::TierRecord::default()) {
        return Ok(());
    }
    let new = if is_cooling_or_cold(&old) {
        next_generation(&old, TierState::Recalling, txn.context.time)
    } else {
        old.clone()
    };
    change_tier(
        txn,
        study,
        &old,
        &v1::TierRecord {
            used_millis: txn.context.time.0,
            ..new
        },
    )
}

/// Applies one step of a study's move between the hot and cold tiers.
pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    step: &TierTransition,
) -> Result<(), CommandError> {
    if study.study().is_none() {
        return Err(Rejection::NotAllowed(format!(
            "cannot change the tier of {study}: only studies can move between tiers"
        ))
        .into());
    }
    if !matches!(step, TierTransition::Complete(..))
        && objects::object_count(txn.overlay, study)? == 0
    {
        return Err(Rejection::NotFound(format!("study {study}")).into());
    }
    let layout = txn.layout;
    let policy = txn.policy;
    let old = tier_record(txn.overlay, study)?;
    let changed_error = || CommandError::from(Rejection::Changed(format!("study {study}")));
    let profile = policy
        .cold_profile(study.tenant.as_str())
        .unwrap_or_else(|| layout.default_profile.clone());
    let cooling = v1::TierRecord {
        cold_profile: profile.to_string(),
        ..next_generation(&old, TierState::Cooling, txn.context.time)
    };
    let new = match (step, old.state()) {
        (TierTransition::Freeze, _) => match pinned_profile(txn.overlay, study)? {
            None => cooling,
            Some(name) => {
                let message = format!(
                    "study {study} is pinned to profile {name}; to allow it to move to the cold \
                     tier, run `pacsvault study set-profile --clear` for it"
                );
                return Err(Rejection::NotAllowed(message).into());
            }
        },
        (TierTransition::Cool, _) => {
            let after_ms = policy
                .cold_after_ms(study.tenant.as_str())
                .ok_or_else(changed_error)?;
            let is_due = may_cool(
                txn.overlay,
                study,
                &old,
                WallMillis(txn.context.time.0.saturating_sub(after_ms)),
            )?;
            is_due.then_some(cooling).ok_or_else(changed_error)?
        }
        // A hot study can be recalled too, because it may have cold versions after a restore from
        // the trash or a rebuild of the catalog.
        (TierTransition::Recall, _) => v1::TierRecord {
            used_millis: txn.context.time.0,
            ..next_generation(&old, TierState::Recalling, txn.context.time)
        },
        (TierTransition::Complete(generation, bytes), TierState::Cooling)
            if *generation == old.generation =>
        {
            v1::TierRecord {
                bytes: Some(*bytes),
                ..next_generation(&old, TierState::Cold, txn.context.time)
            }
        }
        (TierTransition::Complete(generation, _), TierState::Recalling)
            if *generation == old.generation =>
        {
            // Versions in the trash were not recalled, so the hot profile is still needed unless
            // the study has no versions in the trash.
            let is_trash_empty = trash::list_trash(txn.overlay, study)?.is_empty();
            let hot_profile = if is_trash_empty {
                String::new()
            } else {
                old.hot_profile.clone()
            };
            v1::TierRecord {
                hot_profile,
                cold_profile: String::new(),
                ..next_generation(&old, TierState::Hot, txn.context.time)
            }
        }
        (TierTransition::Complete(..), _) => return Err(changed_error()),
    };
    Ok(change_tier(txn, study, &old, &new)?)
}

/// Stores a tier record, and writes an audit record if the state changes.
fn change_tier(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    old: &v1::TierRecord,
    new: &v1::TierRecord,
) -> Result<(), Error> {
    if old.state != new.state {
        txn.record(AuditEvent::new(
            "tier",
            Some(study.clone()),
            state_name(new.state()),
        ));
    }
    store(txn.overlay, study, old, new)
}

/// Pins a study to `profile`, or unpins it if `profile` is `None`.
pub(crate) fn set_study_profile(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    study: &Uid,
    profile: Option<&ProfileName>,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    let key = keys::study_profile(tenant, study);
    match profile {
        Some(name) => {
            let Some(assigned) = layout.profiles.get(name) else {
                return Err(Rejection::Unknown(format!("profile {name}")).into());
            };
            let scope = ObjectScope::for_study(tenant, study.clone());
            durability_floor::check_assignment(txn.overlay, &scope, assigned)?;
            txn.overlay.put(
                key,
                encode_framed(&v1::StudyProfileRecord {
                    profile: name.to_string(),
                }),
            );
            on_pinned(txn.overlay, &scope, txn.context.time)?;
        }
        None if txn.overlay.get(&key)?.is_some() => txn.overlay.delete(key),
        None => {}
    }
    Ok(Outcome::Done)
}

/// Returns the pinned studies and their profiles in key order, continuing after `after`. It returns
/// fewer than `limit` only at the end.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn study_profiles(
    view: &dyn View,
    after: Option<(Tenant, Uid)>,
    limit: usize,
) -> Result<Vec<(Tenant, Uid, ProfileName)>, Error> {
    let (mut from, to) = keys::study_profiles();
    if let Some((tenant, study)) = after {
        from = keys::after(keys::study_profile(&tenant, &study));
    }
    let parse_row = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let (tenant, study) = keys::parse_tenant_study(key)?;
        Ok((tenant, study, parse_pinned_profile(value)?))
    };
    view.scan(&from, &to, limit)?
        .iter()
        .map(parse_row)
        .collect()
}

/// Returns the profile to which this study is pinned, if any.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn study_profile(
    view: &dyn View,
    tenant: &Tenant,
    study: &Uid,
) -> Result<Option<ProfileName>, Error> {
    view.get(&keys::study_profile(tenant, study))?
        .map(|value| parse_pinned_profile(&value))
        .transpose()
}

fn parse_pinned_profile(value: &[u8]) -> Result<ProfileName, Error> {
    Ok(parse_text(
        "profile",
        &decode_framed::<v1::StudyProfileRecord>("pinned profile record", value)?.profile,
    )?)
}
