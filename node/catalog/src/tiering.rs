//! The cold tier: when each study was last used, whether it is hot, cooling, cold or being recalled, and which profile
//! it is pinned to.
//!
//! **Invariants.**
//! - A state describes the intended placement and never determines whether content is readable. Only `Replace` commands
//!   move data.
//! - A study that is in use is hot or being recalled. A study that an operator has pinned to a profile does not cool.
//! - A move completes only in the generation in which the leader processed the study. After any change, the leader
//!   processes it again.
//! - The index of moving studies and the totals of the tenant change together with the record of the study, in `store`.
//!
//! A study gets a record when it moves, or when it is used while its tenant has a cold tier. For all other studies, the
//! audit log shows the last use.

use pacsvault_model::{
    catalog::{
        CommitRecord, Error, Outcome, Rejection, View,
        audit::Accessed,
        tiering::{Step, word},
    },
    ids::{Extent, ProfileName, Tenant, Uid, WallMillis},
    layout::Layout,
    origin::Origin,
    policy::{Policy, kind_of},
    wire::{
        frame, open, text,
        v1::{self, TierState},
    },
};

use crate::{
    audit::{self, Event},
    context::Stop,
    keys, objects,
    overlay::Overlay,
    tables::{Table, extent, name, read, values},
    trash,
    txn::Txn,
};

/// Where a study stands.
pub fn record(view: &dyn View, study: &Extent) -> Result<v1::TierRecord, Error> {
    Ok(read(view, &Table::Tier.of(study))?.unwrap_or_default())
}

/// The profile that an operator has given a study.
pub fn pinned(view: &dyn View, study: &Extent) -> Result<Option<ProfileName>, Error> {
    study.study().map_or(Ok(None), |uid| study_profile(view, &study.tenant, uid))
}

/// The studies that are not hot: of one tenant, or of all.
pub fn sums(view: &dyn View, tenant: Option<&Tenant>) -> Result<v1::TierTotals, Error> {
    let prefix = tenant.map_or_else(|| Table::TierTotals.key(&[]), |tenant| Table::TierTotals.of(&Extent::all(tenant)));
    let all: Vec<v1::TierTotals> = values(view, prefix, usize::MAX)?;
    Ok(all.iter().fold(v1::TierTotals::default(), |sum, one| joined(&sum, one, u64::saturating_add)))
}

/// Up to `limit` studies behind `after` that are cooling, or that are being recalled.
pub fn moving(view: &dyn View, state: TierState, after: Option<&Extent>, limit: usize) -> Result<Vec<Extent>, Error> {
    let start = Table::TierMoving.key(&[&[state as u8]]);
    let (first, to) = keys::within(start.clone());
    let from = after.map_or(first, |study| keys::after(moving_key(state, study)));
    view.scan(&from, &to, limit)?.iter().map(|(key, _)| extent(&key[start.len()..])).collect()
}

/// Those of these studies that are hot, may cool, and were not used after `horizon`.
pub fn unused(view: &dyn View, studies: Vec<Extent>, horizon: WallMillis) -> Result<Vec<Extent>, Error> {
    let (first, mut found) = (audit::first_since(view, 0..audit::size(view)?, horizon)?, Vec::new());
    for study in studies {
        let known = record(view, &study)?;
        if !may_cool(view, &study, &known, horizon)? {
            continue;
        }
        let is_use = |it: &pacsvault_model::audit::Record| {
            ["store", "correct"].contains(&it.action.as_str())
                || (!it.refused && is_read(&it.action, &it.purpose, &it.by, &it.behind))
        };
        // What happened before the audit log began, nobody knows.
        if known.used_millis > 0 || (first > 0 && !audit::may_have(view, &study, first, is_use)?) {
            found.push(study);
        }
    }
    Ok(found)
}

/// Whether this access brings a study back.
pub fn recalls(view: &dyn View, origin: &Origin, accessed: &Accessed) -> Result<bool, Error> {
    for study in studies_read(origin, accessed) {
        if is_away(&record(view, study)?) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Searches and listings use no study, nor do backups, nor what a node reads for itself.
fn is_read(action: &str, purpose: &str, by: &str, behind: &str) -> bool {
    ["read", "export"].contains(&action) && purpose != "backup" && !(kind_of(by) == "node" && behind.is_empty())
}

fn studies_read<'a>(origin: &Origin, accessed: &'a Accessed) -> &'a [Extent] {
    let by = origin.principal.to_string();
    let counts = !accessed.refused && is_read(&accessed.action, &accessed.purpose, &by, &origin.on_behalf_of);
    if counts { &accessed.extents } else { &[] }
}

fn is_away(record: &v1::TierRecord) -> bool {
    matches!(record.state(), TierState::Cooling | TierState::Cold)
}

fn is_moving(state: TierState) -> bool {
    matches!(state, TierState::Cooling | TierState::Recalling)
}

fn may_cool(view: &dyn View, study: &Extent, known: &v1::TierRecord, horizon: WallMillis) -> Result<bool, Error> {
    Ok(known.state() == TierState::Hot && known.used_millis <= horizon.0 && pinned(view, study)?.is_none())
}

fn moving_key(state: TierState, study: &Extent) -> Vec<u8> {
    Table::TierMoving.key(&[&[state as u8], &name(study)])
}

fn joined(one: &v1::TierTotals, other: &v1::TierTotals, join: fn(u64, u64) -> u64) -> v1::TierTotals {
    let (bytes, more) = (one.bytes.unwrap_or_default(), other.bytes.unwrap_or_default());
    v1::TierTotals {
        cooling: join(one.cooling, other.cooling),
        cold: join(one.cold, other.cold),
        recalling: join(one.recalling, other.recalling),
        bytes: Some(v1::TierBytes {
            content_bytes: join(bytes.content_bytes, more.content_bytes),
            hot_bytes: join(bytes.hot_bytes, more.hot_bytes),
            stored_bytes: join(bytes.stored_bytes, more.stored_bytes),
        }),
    }
}

/// What one study adds to the sums. A cold one of which all is deleted adds nothing.
fn share(record: &v1::TierRecord) -> v1::TierTotals {
    v1::TierTotals {
        cooling: (record.state() == TierState::Cooling).into(),
        cold: record.bytes.is_some_and(|bytes| bytes.stored_bytes > 0).into(),
        recalling: (record.state() == TierState::Recalling).into(),
        bytes: record.bytes,
    }
}

/// Puts `new` in the place of `old`.
fn store(overlay: &mut Overlay<'_>, study: &Extent, old: &v1::TierRecord, new: &v1::TierRecord) -> Result<(), Error> {
    if old == new {
        return Ok(());
    }
    if *new == v1::TierRecord::default() {
        overlay.delete(Table::Tier.of(study));
    } else {
        overlay.put(Table::Tier.of(study), frame(new));
    }
    if old.state != new.state {
        if is_moving(old.state()) {
            overlay.delete(moving_key(old.state(), study));
        }
        if is_moving(new.state()) {
            overlay.put(moving_key(new.state(), study), Vec::new());
        }
        let row = Table::TierTotals.of(&Extent::all(&study.tenant));
        let without = joined(&read(overlay, &row)?.unwrap_or_default(), &share(old), u64::saturating_sub);
        overlay.put(row, frame(&joined(&without, &share(new), u64::saturating_add)));
    }
    Ok(())
}

/// The same study at the beginning of a turn in `state`.
fn turned(record: &v1::TierRecord, state: TierState, now: WallMillis) -> v1::TierRecord {
    let since_millis = if record.state() == state { record.since_millis } else { now.0 };
    v1::TierRecord {
        state: state.into(),
        since_millis,
        generation: record.generation + 1,
        bytes: None,
        ..record.clone()
    }
}

/// Versions of a study have come or gone. If it is away, the leader looks at it again.
pub(crate) fn note_changed(overlay: &mut Overlay<'_>, study: &Extent, now: WallMillis) -> Result<(), Error> {
    send_on(overlay, study, TierState::Cooling, now)
}

/// An operator has given a study a profile: that ends its time in the cold.
fn note_pinned(overlay: &mut Overlay<'_>, study: &Extent, now: WallMillis) -> Result<(), Error> {
    send_on(overlay, study, TierState::Recalling, now)
}

fn send_on(overlay: &mut Overlay<'_>, study: &Extent, state: TierState, now: WallMillis) -> Result<(), Error> {
    let old = record(overlay, study)?;
    if is_away(&old) { store(overlay, study, &old, &turned(&old, state, now)) } else { Ok(()) }
}

/// A version leaves the encoding `from` for `to`. Of all profiles that a study leaves while it cools, it comes back to the dearest.
pub(crate) fn note_recoded(
    overlay: &mut Overlay<'_>,
    layout: &Layout,
    (from, to): (&CommitRecord, &CommitRecord),
) -> Result<(), Error> {
    let study = Extent::of(&from.key);
    let old = record(overlay, &study)?;
    let noted = old.hot_profile.parse().ok().and_then(|name: ProfileName| layout.profiles.get(&name));
    let is_dearest = noted.is_none_or(|noted| noted.code.is_cheaper_than(from.code));
    if old.state() == TierState::Cooling && from.profile != to.profile && is_dearest {
        store(overlay, &study, &old, &v1::TierRecord { hot_profile: from.profile.to_string(), ..old.clone() })?;
    }
    Ok(())
}

/// Forgets a study that is erased.
pub(crate) fn forget(overlay: &mut Overlay<'_>, study: &Extent) -> Result<(), Error> {
    let old = record(overlay, study)?;
    store(overlay, study, &old, &v1::TierRecord::default())
}

/// Refuses a policy that sends studies to a profile which the cluster lacks.
pub(crate) fn check_profiles(policy: &Policy, layout: &Layout) -> Result<(), Rejection> {
    let mut named = policy.message().tenants.iter().filter_map(|own| policy.cold_profile(&own.name));
    let unknown = named.find(|name| !layout.profiles.contains_key(name));
    unknown.map_or(Ok(()), |name| Err(Rejection::Unknown(format!("profile {name}"))))
}

/// Somebody was shown something.
pub(crate) fn note_read(txn: &mut Txn<'_, '_>, accessed: &Accessed) -> Result<(), Error> {
    studies_read(txn.at.origin, accessed).iter().try_for_each(|study| note_used(txn, study))
}

/// Somebody has read or written in `study`, if that is one.
pub(crate) fn note_used(txn: &mut Txn<'_, '_>, study: &Extent) -> Result<(), Error> {
    let old = record(txn.overlay, study)?;
    let has_tier = txn.policy.cold_after_ms(study.tenant.as_str()).is_some();
    if study.study().is_none() || (!has_tier && old == v1::TierRecord::default()) {
        return Ok(());
    }
    let new = if is_away(&old) { turned(&old, TierState::Recalling, txn.at.time) } else { old.clone() };
    change_tier(txn, study, &old, &v1::TierRecord { used_millis: txn.at.time.0, ..new })
}

pub(crate) fn apply(txn: &mut Txn<'_, '_>, study: &Extent, step: &Step) -> Result<(), Stop> {
    if study.study().is_none() {
        return Err(Rejection::NotAllowed(format!(
            "cannot change the tier of {study}: only studies can move between tiers"
        ))
        .into());
    }
    if !matches!(step, Step::Arrive(..)) && objects::objects_in(txn.overlay, study)? == 0 {
        return Err(Rejection::NotFound(format!("study {study}")).into());
    }
    let (layout, policy, old) = (txn.layout, txn.policy, record(txn.overlay, study)?);
    let changed = || Stop::from(Rejection::Changed(format!("study {study}")));
    let profile = policy.cold_profile(study.tenant.as_str()).unwrap_or_else(|| layout.default_profile.clone());
    let cooling = v1::TierRecord { cold_profile: profile.to_string(), ..turned(&old, TierState::Cooling, txn.at.time) };
    let new = match (step, old.state()) {
        (Step::Freeze, _) => match pinned(txn.overlay, study)? {
            None => cooling,
            Some(name) => {
                let text = format!(
                    "study {study} is pinned to profile {name}; to allow it to move to the cold tier, run \
                     `pacsvault study set-profile --clear` for it"
                );
                return Err(Rejection::NotAllowed(text).into());
            }
        },
        (Step::Cool, _) => {
            let after_ms = policy.cold_after_ms(study.tenant.as_str()).ok_or_else(changed)?;
            let is_due = may_cool(txn.overlay, study, &old, WallMillis(txn.at.time.0.saturating_sub(after_ms)))?;
            is_due.then_some(cooling).ok_or_else(changed)?
        }
        // Of a hot one too: what came out of the trash, or a catalog that was made again, may hide cold versions.
        (Step::Recall, _) => {
            v1::TierRecord { used_millis: txn.at.time.0, ..turned(&old, TierState::Recalling, txn.at.time) }
        }
        (Step::Arrive(turn, bytes), TierState::Cooling) if *turn == old.generation => {
            v1::TierRecord { bytes: Some(*bytes), ..turned(&old, TierState::Cold, txn.at.time) }
        }
        (Step::Arrive(turn, _), TierState::Recalling) if *turn == old.generation => {
            // What is in the trash has not come back with it.
            let is_whole = trash::trashed(txn.overlay, study)?.is_empty();
            let hot_profile = if is_whole { String::new() } else { old.hot_profile.clone() };
            v1::TierRecord { hot_profile, cold_profile: String::new(), ..turned(&old, TierState::Hot, txn.at.time) }
        }
        (Step::Arrive(..), _) => return Err(changed()),
    };
    Ok(change_tier(txn, study, &old, &new)?)
}

/// Stores a record, and tells the audit log of another state.
fn change_tier(txn: &mut Txn<'_, '_>, study: &Extent, old: &v1::TierRecord, new: &v1::TierRecord) -> Result<(), Error> {
    if old.state != new.state {
        txn.record(Event::new("tier", Some(study.clone()), word(new.state())));
    }
    store(txn.overlay, study, old, new)
}

pub(crate) fn set_study_profile(
    txn: &mut Txn<'_, '_>,
    tenant: &Tenant,
    study: &Uid,
    profile: Option<&ProfileName>,
) -> Result<Outcome, Stop> {
    let layout = txn.layout;
    let key = keys::study_profile(tenant, study);
    match profile {
        Some(name) if !layout.profiles.contains_key(name) => {
            return Err(Rejection::Unknown(format!("profile {name}")).into());
        }
        Some(name) => {
            txn.overlay.put(key, frame(&v1::WantedProfile { profile: name.to_string() }));
            note_pinned(txn.overlay, &pacsvault_model::ids::Extent::of_study(tenant, study.clone()), txn.at.time)?;
        }
        None if txn.overlay.get(&key)?.is_some() => txn.overlay.delete(key),
        None => {}
    }
    Ok(Outcome::Done)
}

/// Studies with a wanted profile, in key order, at most `limit`, after `after`; fewer only at the end.
/// # Errors
/// The state is unreadable.
pub fn study_profiles(
    view: &dyn View,
    after: Option<(Tenant, Uid)>,
    limit: usize,
) -> Result<Vec<(Tenant, Uid, ProfileName)>, Error> {
    let (mut from, to) = keys::study_profiles();
    if let Some((tenant, study)) = after {
        from = keys::after(keys::study_profile(&tenant, &study));
    }
    let one = |(key, value): &(Vec<u8>, Vec<u8>)| {
        let (tenant, study) = keys::parse_tenant_study(key)?;
        Ok((tenant, study, read_wanted(value)?))
    };
    view.scan(&from, &to, limit)?.iter().map(one).collect()
}

/// The profile that this study is to have, if one was set.
/// # Errors
/// The state is unreadable.
pub fn study_profile(view: &dyn View, tenant: &Tenant, study: &Uid) -> Result<Option<ProfileName>, Error> {
    view.get(&keys::study_profile(tenant, study))?.map(|value| read_wanted(&value)).transpose()
}

fn read_wanted(value: &[u8]) -> Result<ProfileName, Error> {
    Ok(text("profile", &open::<v1::WantedProfile>("pinned profile record", value)?.profile)?)
}
