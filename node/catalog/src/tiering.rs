//! The choice of a study's profile: the profile to which an operator has pinned it, or the cold
//! profile once it matches a cold tier rule. A study is *cooling* while its writes are being
//! re-encoded with the cold profile.
//!
//! A study gets a tier record when it starts cooling, is migrated, or is used while its tenant has
//! a cold tier. For all other studies, the audit log shows the last use.
//!
//! # Invariants
//!
//! - A tier state describes the intended placement and never determines whether content is
//!   readable. Only `Replace` commands, which re-encode a write, move data.
//! - Reading a study never changes its tier state. Only pinning it to a profile makes it hot again,
//!   and a pinned study does not cool.
//! - The generation of a tier record is incremented when the tier state changes, and when the
//!   versions of a cooling or cold study change. A move completes only if the generation is still
//!   the one that the leader read when it processed the study. Otherwise, the leader processes the
//!   study again.
//! - The index of cooling studies and the totals of the tenant change together with the record of
//!   the study. The function `store` updates all three.

use pacsvault_model::{
    catalog::{
        CommittedVersion, Error, Outcome, Rejection, View,
        audit::AccessEvent,
        tiering::{TierTransition, state_name},
    },
    ids::{ObjectScope, ProfileName, Tenant, Uid, WallMillis},
    layout::{Layout, Profile, survival::covers},
    origin::Origin,
    pack::is_loose,
    policy::{Policy, subject_kind},
    wire::{
        decode_framed, encode_framed, parse_text,
        v1::{self, TierState},
    },
};

use crate::{
    audit::{self, AuditEvent},
    cold_rules,
    context::CommandError,
    durability_floor, keys, nearline, objects,
    overlay::Overlay,
    provenance,
    queue::{Queue, QueuedScope},
    studies,
    tables::{Table, read_message, scan_messages},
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

/// Returns the profile with which `version` should be stored, if that is not its current profile
/// and erasure code. This is the pinned profile of its study or, for a study that is not hot, the
/// cold profile if it is cheaper. A loose version gets no profile that uses object storage.
/// A profile that could take a protected version below the
/// [durability floor](durability_floor) is never returned.
pub fn preferred_profile<'a>(
    view: &dyn View,
    layout: &'a Layout,
    version: &CommittedVersion,
) -> Result<Option<&'a Profile>, Error> {
    let target = target_profile(view, layout, version)?;
    Ok(target.filter(|profile| profile.can_store(!is_loose(&version.commit))))
}

/// Returns the [preferred profile](preferred_profile) of a pack that contains `version`, if the pack
/// may be written with it directly. Packing never lowers a durability target.
pub fn preferred_pack_profile<'a>(
    view: &dyn View,
    layout: &'a Layout,
    version: &CommittedVersion,
) -> Result<Option<&'a ProfileName>, Error> {
    let target = target_profile(view, layout, version)?.filter(|profile| {
        let tolerated = profile.durability_target.failures();
        profile.pack_profile.is_none() && covers(tolerated, &version.durability_target)
    });
    Ok(target.map(|profile| &profile.name))
}

fn target_profile<'a>(
    view: &dyn View,
    layout: &'a Layout,
    version: &CommittedVersion,
) -> Result<Option<&'a Profile>, Error> {
    let commit = &version.commit;
    let study = ObjectScope::containing(&commit.key);
    let preferred = match pinned_profile(view, &study)? {
        Some(name) => layout
            .profiles
            .get(&name)
            .filter(|pinned| pinned.name != commit.profile || pinned.code != commit.code),
        None => tier_record(view, &study)?
            .cold_profile
            .parse::<ProfileName>()
            .ok()
            .and_then(|name| layout.profiles.get(&name))
            .filter(|cold| {
                let current = layout.profiles.get(&commit.profile);
                let media = current.map(|current| current.media).unwrap_or_default();
                cold.is_cheaper_than(media, commit.code)
            }),
    };
    let Some(profile) = preferred else {
        return Ok(None);
    };
    let is_permitted = durability_floor::permits_profile(version, profile)
        || !durability_floor::applies_to(view, &study)?;
    Ok(is_permitted.then_some(profile))
}

/// Returns up to `limit` cooling studies after `after`, in the order in which they started cooling.
pub fn cooling_studies(
    view: &dyn View,
    after: Option<&QueuedScope>,
    limit: usize,
) -> Result<Vec<QueuedScope>, Error> {
    let queue = Queue::of(Table::TierCooling);
    let after = after.map(|(study, since_millis)| queue.scope_key(*since_millis, study));
    queue.scopes(view, after, u64::MAX, limit)
}

/// Returns the studies in `studies` that are hot, are not pinned and match one of `rules` at `now`,
/// each with the name of the first rule that it matches.
pub fn filter_matching(
    view: &dyn View,
    mut studies: Vec<ObjectScope>,
    rules: &[v1::ColdRule],
    now: WallMillis,
) -> Result<Vec<(ObjectScope, String)>, Error> {
    let mut matches = Vec::new();
    for rule in rules {
        let mut matching = Vec::new();
        for study in &studies {
            if may_cool_under(view, study, rule, now)? {
                matching.push(study.clone());
            }
        }
        if rule.after_s.is_some() && !matching.is_empty() {
            matching = filter_unused(view, matching, idle_horizon(rule, now))?;
        }
        studies.retain(|study| !matching.contains(study));
        matches.extend(matching.into_iter().map(|study| (study, rule.name.clone())));
    }
    Ok(matches)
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

/// Returns whether `rule` allows `study` to start cooling. For a study whose tier record has no time
/// of last use, the leader must also consult the audit log (see [`filter_unused`]).
fn may_cool_under(
    view: &dyn View,
    study: &ObjectScope,
    rule: &v1::ColdRule,
    now: WallMillis,
) -> Result<bool, Error> {
    let current = tier_record(view, study)?;
    Ok(may_cool(view, study, &current, idle_horizon(rule, now))?
        && cold_rules::selects(view, rule, study, now)?)
}

/// Returns the latest time of last use with which a study can match `rule`.
fn idle_horizon(rule: &v1::ColdRule, now: WallMillis) -> WallMillis {
    WallMillis(rule.after_s.map_or(u64::MAX, |after_s| {
        now.0.saturating_sub(u64::from(after_s) * 1_000)
    }))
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
        bytes: Some(v1::TierBytes {
            content_bytes: combine(left_bytes.content_bytes, right_bytes.content_bytes),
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
        bytes: record.bytes,
    }
}

/// Replaces the record `old` with `new`, and updates the index of cooling studies and the tenant's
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
        let cooling = Queue::of(Table::TierCooling);
        if old.state() == TierState::Cooling {
            cooling.delete(overlay, cooling.scope_key(old.since_millis, study))?;
        }
        if new.state() == TierState::Cooling {
            cooling.put(
                overlay,
                cooling.scope_key(new.since_millis, study),
                Vec::new(),
            )?;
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
    let old = tier_record(overlay, study)?;
    if old.state() == TierState::Hot {
        return Ok(());
    }
    store(
        overlay,
        study,
        &old,
        &next_generation(&old, TierState::Cooling, now),
    )
}

/// Handles the pinning of a study to a profile. A cooling or cold study becomes hot, and its idle
/// period starts again.
fn on_pinned(overlay: &mut Overlay<'_>, study: &ObjectScope, now: WallMillis) -> Result<(), Error> {
    let old = tier_record(overlay, study)?;
    if old.state() == TierState::Hot {
        return Ok(());
    }
    let new = v1::TierRecord {
        used_millis: now.0,
        cold_profile: String::new(),
        ..next_generation(&old, TierState::Hot, now)
    };
    store(overlay, study, &old, &new)
}

/// Removes the tier record of an erased study.
pub(crate) fn erase_study(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    let old = tier_record(overlay, study)?;
    store(overlay, study, &old, &v1::TierRecord::default())
}

/// Returns what a backup records about the placement of a study.
pub(crate) fn export(view: &dyn View, study: &ObjectScope) -> Result<v1::StudyPlacement, Error> {
    let mut record = tier_record(view, study)?;
    if record.state() != TierState::Cold {
        record.cold_profile.clear();
    }
    let pinned = pinned_profile(view, study)?;
    Ok(v1::StudyPlacement {
        pinned_profile: pinned.map(|name| name.to_string()).unwrap_or_default(),
        cold_profile: record.cold_profile,
        used_millis: record.used_millis,
    })
}

/// Restores the placement of a study. A cold study starts cooling, so that the leader moves whatever
/// the recovery could not write with the cold profile.
pub(crate) fn import(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    placement: &v1::StudyPlacement,
) -> Result<(), CommandError> {
    let layout = txn.layout;
    let find_profile = |name: &str| layout.profiles.get(&name.parse::<ProfileName>().ok()?);
    let Some(uid) = study.study() else {
        return Ok(());
    };
    if let Some(pinned) = find_profile(&placement.pinned_profile) {
        match set_study_profile(txn, &study.tenant, uid, Some(&pinned.name)) {
            // A hold that was placed later can forbid the profile.
            Ok(_) | Err(CommandError::Rejected(_)) => {}
            Err(fatal) => return Err(fatal),
        }
    }
    let old = tier_record(txn.overlay, study)?;
    let mut new = old.clone();
    if let Some(cold) = find_profile(&placement.cold_profile) {
        new = next_generation(&old, TierState::Cooling, txn.context.time);
        new.cold_profile = cold.name.to_string();
    }
    new.used_millis = placement.used_millis;
    Ok(store(txn.overlay, study, &old, &new)?)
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

/// Marks `study` as used by a write, unless the write belongs to a migration or a recovery.
pub(crate) fn on_write(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    if study.study().is_none()
        || provenance::is_migrating(txn, study)?
        || nearline::is_restoring(txn, study)?
    {
        return Ok(());
    }
    mark_used(txn, study)
}

/// Starts the idle period of a study that is about to be migrated at the time of its acquisition.
/// A study without a date counts as old. A study that already exists keeps its time of last use.
pub(crate) fn backdate(
    txn: &mut Txn<'_, '_>,
    study: &ObjectScope,
    acquired_at: Option<WallMillis>,
) -> Result<(), Error> {
    if objects::object_count(txn.overlay, study)? > 0 {
        return Ok(());
    }
    let old = tier_record(txn.overlay, study)?;
    let acquired_millis = acquired_at.map_or(0, |time| time.min(txn.context.time).0);
    let new = v1::TierRecord {
        // With 0, the `store` records in the audit log would determine the last use.
        used_millis: old.used_millis.max(acquired_millis).max(1),
        ..old.clone()
    };
    store(txn.overlay, study, &old, &new)
}

/// Records that `study` was read or written. Does nothing for a scope that is not a study, or for a
/// study that has no tier record while its tenant has no cold tier.
fn mark_used(txn: &mut Txn<'_, '_>, study: &ObjectScope) -> Result<(), Error> {
    let old = tier_record(txn.overlay, study)?;
    let has_cold_tier = txn.policy.has_cold_rules(study.tenant.as_str());
    if study.study().is_none() || (!has_cold_tier && old == v1::TierRecord::default()) {
        return Ok(());
    }
    let new = v1::TierRecord {
        used_millis: txn.context.time.0,
        ..old.clone()
    };
    store(txn.overlay, study, &old, &new)
}

/// Applies one step of a study's move to the cold tier.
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
        (TierTransition::Cool(rule_name), _) => {
            let rules = policy.cold_rules(study.tenant.as_str());
            let rule = rules
                .iter()
                .find(|rule| rule.name == *rule_name)
                .ok_or_else(changed_error)?;
            let is_due = may_cool_under(txn.overlay, study, rule, txn.context.time)?;
            is_due.then_some(cooling).ok_or_else(changed_error)?
        }
        (TierTransition::Complete(generation, bytes), TierState::Cooling)
            if *generation == old.generation =>
        {
            v1::TierRecord {
                bytes: Some(*bytes),
                ..next_generation(&old, TierState::Cold, txn.context.time)
            }
        }
        (TierTransition::Complete(..), _) => return Err(changed_error()),
    };
    if old.state != new.state {
        txn.record(AuditEvent::new(
            "tier",
            Some(study.clone()),
            state_name(new.state()),
        ));
    }
    Ok(store(txn.overlay, study, &old, &new)?)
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
            // The leader finds new assignments among the changed studies.
            studies::reindex(txn.overlay, txn.context, &scope)?;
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
