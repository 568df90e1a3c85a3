//! Legal holds and retention dates. Nodes that have the keyring evaluate the retention rules, and the catalog stores
//! only the resulting dates.
//!
//! **Invariants.**
//! - [`kept`] is checked before a version is deleted, and again before it is purged.
//! - A date never moves earlier, even if its rule changes. A study is protected until the rules have been evaluated for
//!   it.
//! - Dates are compared with the retention clock, which is never ahead of catalog time and runs at most one eighth
//!   faster than the leader's monotonic clock. Changing the wall clocks of all nodes therefore cannot make a date
//!   expire.

use bytes::Bytes;
use pacsvault_model::{
    catalog::{Error, Rejection, View, retention::Pseudonym},
    ids::{Date, Extent, LogIndex, Tenant, WallMillis},
    policy::Policy,
    wire::{fixed, frame, open, v1},
};

use crate::{
    approval,
    audit::Event,
    context::{At, Stop},
    keys,
    objects::objects_in,
    overlay::Overlay,
    state::{self, change_state, state},
    tables::{Table, extent, name, read, values, within},
    txn::Txn,
};

/// Studies that one entry queues for new rules.
const WALK_ROWS: usize = 1_024;
/// Most holds that are listed.
const HOLDS_MAX: usize = 50_000;

/// Holds on `extent` itself and on its tenant.
pub fn holds_on(view: &dyn View, extent: &Extent) -> Result<Vec<v1::HoldRecord>, Error> {
    let on = |extent: &Extent| values(view, hold_key(extent, ""), HOLDS_MAX);
    Ok([on(&Extent::all(&extent.tenant))?, on(extent)?].concat())
}

/// All holds of a tenant.
pub fn holds_in(view: &dyn View, tenant: &Tenant) -> Result<Vec<v1::HoldRecord>, Error> {
    values(view, Table::Hold.of(&Extent::all(tenant)), HOLDS_MAX)
}

fn hold_key(extent: &Extent, case: &str) -> Vec<u8> {
    Table::Hold.key(&[&name(extent), &[0], case.as_bytes()])
}

/// What rules have said of a study.
pub fn retention(view: &dyn View, study: &Extent) -> Result<v1::Retention, Error> {
    Ok(read(view, &Table::Retention.of(study))?.unwrap_or_default())
}

/// Studies of the patients whose pseudonyms begin with `patient`: also deleted ones, until they are erased.
pub fn studies_of(view: &dyn View, tenant: &Tenant, patient: &[u8]) -> Result<Vec<(Pseudonym, Extent)>, Error> {
    let start = Table::Patient.of(&Extent::all(tenant));
    let one = |(key, _): &(Vec<u8>, Vec<u8>)| {
        let (patient, study) = key[start.len()..].split_at_checked(size_of::<Pseudonym>()).unwrap_or_default();
        Ok((fixed("pseudonym", patient)?, extent(study)?))
    };
    within(view, [&start, patient].concat(), usize::MAX)?.iter().map(one).collect()
}

/// Up to `limit` studies behind `after` that have changed since rules looked at them, each with the entry that changed it. Of one tenant,
/// or of all.
pub fn due(
    view: &dyn View,
    tenant: Option<&Tenant>,
    after: Option<&Extent>,
    limit: usize,
) -> Result<Vec<(Extent, LogIndex)>, Error> {
    let start = Table::Due.key(&[]);
    let (first, to) = keys::within(tenant.map_or_else(|| start.clone(), |tenant| Table::Due.of(&Extent::all(tenant))));
    let from = after.map_or(first, |study| keys::after(Table::Due.of(study)));
    let one = |(key, value): &(Vec<u8>, Vec<u8>)| {
        Ok((extent(&key[start.len()..])?, LogIndex(open::<v1::DueRecord>("pending retention record", value)?.index)))
    };
    view.scan(&from, &to, limit)?.iter().map(one).collect()
}

/// Why nothing of a study or bucket may be deleted now; `None` when it may.
pub fn kept(view: &dyn View, policy: &Policy, extent: &Extent) -> Result<Option<Rejection>, Error> {
    if let Some(hold) = holds_on(view, extent)?.first() {
        return Ok(Some(Rejection::Held(format!(
            "{extent} is under legal hold {}, placed by {}",
            hold.name, hold.placed_by
        ))));
    }
    if let Some(why) = state::under_way(view)? {
        return Ok(Some(Rejection::Retained(why)));
    }
    let (Some(collection), Some(_)) = (&extent.collection, extent.study()) else { return Ok(None) };
    let (state, mut own) = (state(view)?, retention(view, extent)?);
    own.dates.sort_by_key(|date| std::cmp::Reverse(date.until_millis));
    for date in own.dates.iter().filter(|date| state.clock_millis < date.until_millis) {
        if !(date.if_latest && has_successor(view, &extent.tenant, &own, date)?) {
            let unless =
                if date.if_latest { ", or until the patient has a newer study that matches the rule" } else { "" };
            let until = Date(WallMillis(date.until_millis));
            return Ok(Some(Rejection::Retained(format!(
                "retention rule {} protects {extent} until {until}{unless}",
                date.rule
            ))));
        }
    }
    let waits = !policy.settings(extent.tenant.as_str()).rules.is_empty()
        && (state.walk.is_some_and(|from| from[..] <= keys::collection(&extent.tenant, collection)[..])
            || may_extend(view, extent)?);
    let text = || {
        format!(
            "the retention rules have not been evaluated for {extent} yet (this requires a node with the keyring); \
             retry in a few seconds"
        )
    };
    Ok(waits.then(|| Rejection::Retained(text())))
}

fn may_extend(view: &dyn View, study: &Extent) -> Result<bool, Error> {
    Ok(read::<v1::DueRecord>(view, &Table::Due.of(study))?.is_some_and(|due| due.may_extend))
}

/// Whether a newer study of the same patient is there, and is kept by the same rule for at least as long.
fn has_successor(
    view: &dyn View,
    tenant: &Tenant,
    own: &v1::Retention,
    date: &v1::RetentionDate,
) -> Result<bool, Error> {
    let [patient] = &own.patients[..] else { return Ok(false) };
    for (_, study) in studies_of(view, tenant, patient)? {
        let other = retention(view, &study)?;
        let is_newer = other.patients == own.patients && other.dated_millis > own.dated_millis;
        if is_newer && covers(&other, date) && objects_in(view, &study)? > 0 && !may_extend(view, &study)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether `retention` has this date, or a later one of the same rule.
pub fn covers(retention: &v1::Retention, date: &v1::RetentionDate) -> bool {
    retention.dates.iter().any(|known| is_alike(known, date) && known.until_millis >= date.until_millis)
}

fn is_alike(one: &v1::RetentionDate, other: &v1::RetentionDate) -> bool {
    (&one.rule, one.if_latest) == (&other.rule, other.if_latest)
}

/// A study has got something: it is kept until rules have looked at it.
pub(crate) fn note_grown(overlay: &mut Overlay<'_>, at: At<'_>, extent: &Extent) {
    if extent.study().is_some() {
        overlay.put(Table::Due.of(extent), frame(&v1::DueRecord { index: at.index.0, may_extend: true }));
    }
}

/// A study has lost something: it may be another patient's now.
pub(crate) fn note_shrunk(overlay: &mut Overlay<'_>, at: At<'_>, extent: &Extent) -> Result<(), Error> {
    if extent.study().is_some() {
        let due = v1::DueRecord { index: at.index.0, may_extend: may_extend(overlay, extent)? };
        overlay.put(Table::Due.of(extent), frame(&due));
    }
    Ok(())
}

/// Has rules look at all studies again.
pub(crate) fn begin_walk(overlay: &mut Overlay<'_>, at: At<'_>) -> Result<(), Error> {
    change_state(overlay, |state| state.walk = Some(Bytes::new()))?;
    walk(overlay, at)
}

fn walk(overlay: &mut Overlay<'_>, at: At<'_>) -> Result<(), Error> {
    let Some(from) = state(overlay)?.walk else { return Ok(()) };
    let (first, end) = keys::all_collections();
    let rows = overlay.scan(std::cmp::max(&first[..], &from[..]), &end, WALK_ROWS)?;
    for (key, _) in &rows {
        note_grown(overlay, at, &extent(&key[1..])?);
    }
    let next = rows.get(WALK_ROWS - 1).map(|(last, _)| keys::after(last.clone()).into());
    change_state(overlay, |state| state.walk = next)
}

/// Moves the retention clock, and the walk. The same tick twice moves the clock no further than once.
pub(crate) fn tick(overlay: &mut Overlay<'_>, at: At<'_>, showed: WallMillis, elapsed_ms: u64) -> Result<(), Error> {
    change_state(overlay, |state| {
        let reached = showed.0.min(state.clock_millis).saturating_add(elapsed_ms).saturating_add(elapsed_ms / 8);
        state.clock_millis = state.clock_millis.max(reached.min(at.time.0));
    })?;
    walk(overlay, at)
}

/// Stores what is known of a study, with the index of its patients.
fn store(overlay: &mut Overlay<'_>, study: &Extent, new: &v1::Retention) -> Result<(), Error> {
    let old = retention(overlay, study)?;
    if old != *new {
        let key = |patient: &[u8]| Table::Patient.key(&[&name(&Extent::all(&study.tenant)), patient, &name(study)]);
        old.patients.iter().chain(&old.former).for_each(|patient| overlay.delete(key(patient)));
        new.patients.iter().chain(&new.former).for_each(|patient| overlay.put(key(patient), Vec::new()));
        overlay.put(Table::Retention.of(study), frame(new));
    }
    Ok(())
}

/// Stores what was `found`, but moves no date nearer. Answers the names of the rules whose dates have moved.
pub(crate) fn extend(overlay: &mut Overlay<'_>, study: &Extent, found: &v1::Retention) -> Result<String, Error> {
    let mut new = v1::Retention { dates: retention(overlay, study)?.dates, ..found.clone() };
    let mut rules = Vec::new();
    for date in &found.dates {
        if !covers(&new, date) {
            new.dates.retain(|known| !is_alike(known, date));
            new.dates.push(date.clone());
            rules.push(date.rule.as_str());
        }
    }
    store(overlay, study, &new)?;
    rules.dedup();
    Ok(rules.join(" "))
}

/// Places a hold; false when there is one of this name already.
pub(crate) fn place(overlay: &mut Overlay<'_>, extent: &Extent, hold: &v1::HoldRecord) -> Result<bool, Error> {
    let is_new = overlay.get(&hold_key(extent, &hold.name))?.is_none();
    if is_new {
        overlay.put(hold_key(extent, &hold.name), frame(hold));
    }
    Ok(is_new)
}

/// Forgets whose study it was.
pub(crate) fn forget(overlay: &mut Overlay<'_>, study: &Extent) -> Result<(), Error> {
    overlay.delete(Table::Due.of(study));
    store(overlay, study, &v1::Retention::default())
}

/// Refuses while [`kept`].
pub(crate) fn check_free(txn: &Txn<'_, '_>, extent: &Extent) -> Result<(), Stop> {
    kept(txn.overlay, txn.policy, extent)?.map_or(Ok(()), |why| Err(why.into()))
}

pub(crate) fn apply_dates(
    txn: &mut Txn<'_, '_>,
    study: &Extent,
    seen: LogIndex,
    policy_version: u64,
    found: &v1::Retention,
) -> Result<(), Stop> {
    let Some(due) = read::<v1::DueRecord>(txn.overlay, &Table::Due.of(study))? else { return Ok(()) };
    if policy_version != txn.policy.message().version {
        return Err(Rejection::Changed("the policy".to_owned()).into());
    }
    let rules = extend(txn.overlay, study, found)?;
    if due.index <= seen.0 {
        txn.overlay.delete(Table::Due.of(study));
    }
    if !rules.is_empty() {
        // Not the date: it could tell a birthday.
        txn.record(Event::new("retain", Some(study.clone()), rules));
    }
    Ok(())
}

pub(crate) fn place_hold(txn: &mut Txn<'_, '_>, extent: &Extent, case: &str, reason: &[u8]) -> Result<(), Stop> {
    let (name, by) = (case.to_owned(), txn.at.origin.proven());
    let hold = v1::HoldRecord { scope: extent.to_string(), name, placed_by: by, since_millis: txn.at.time.0 };
    if place(txn.overlay, extent, &hold)? {
        txn.record(Event { reason, ..Event::new("hold", Some(extent.clone()), case) });
    }
    Ok(())
}

pub(crate) fn release_hold(txn: &mut Txn<'_, '_>, extent: &Extent, case: &str) -> Result<(), Stop> {
    approval::check_approved(txn, extent.tenant.as_str())?;
    if txn.overlay.get(&hold_key(extent, case))?.is_some() {
        txn.overlay.delete(hold_key(extent, case));
        txn.record(Event::new("release", Some(extent.clone()), case));
    }
    Ok(())
}
