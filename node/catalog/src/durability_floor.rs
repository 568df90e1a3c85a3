//! The redundancy that re-encoding and tiering must leave to data under a legal hold, a retention
//! date or Object Lock. Without this floor, one operator could assign a weak profile to such data,
//! and the next failure would destroy it.
//!
//! # Invariants
//!
//! - The new encoding of a protected version survives the loss of a site, or else every failure
//!   that the old encoding was recorded or required to survive.
//! - The floor depends on the version's record and not on the layout, so an outage or a fenced
//!   volume does not lower it.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, Rejection, View},
    ids::ObjectScope,
    layout::{DurabilityTarget, Failures, Profile, survival::covers},
};

use crate::{context::CommandError, object_lock, objects, retention};

const ONE_SITE: Failures = Failures { sites: 1, nodes: 0 };

/// Returns whether a legal hold or a retention date subjects the versions of `scope` to the floor.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn applies_to(view: &dyn View, scope: &ObjectScope) -> Result<bool, Error> {
    Ok(retention::active_protection(view, scope)?.is_some())
}

/// Returns whether a protected version may be rewritten with `profile`. Background work calls this
/// first, because a rejected encoding leaves orphaned shards.
///
/// Only the durability target of another profile is known in advance. A version can always be
/// rewritten with its own profile and erasure code, but the catalog still checks the new placement.
pub fn permits_profile(version: &CommittedVersion, profile: &Profile) -> bool {
    let is_unchanged =
        version.commit.profile == profile.name && version.commit.code == profile.code;
    is_unchanged || lost_scenario(version, profile.durability_target.failures()).is_none()
}

/// Rejects a new encoding of `version` that tolerates only `tolerated`, if the version is protected
/// and would fall below the floor.
pub(crate) fn check_encoding(
    view: &dyn View,
    version: &CommittedVersion,
    tolerated: &[Failures],
) -> Result<(), CommandError> {
    let Some(lost) = lost_scenario(version, tolerated) else {
        return Ok(());
    };
    let scope = ObjectScope::containing(&version.commit.key);
    // One credential can turn off an S3 legal hold, so the floor outlasts the hold.
    let is_locked = version.settings.legal_hold.is_some()
        || object_lock::active_retention(view, &version.settings)?.is_some();
    if is_locked || applies_to(view, &scope)? {
        return Err(rejection(&scope, lost));
    }
    Ok(())
}

/// Rejects the assignment of `profile` to a protected study if any of its versions could fall below
/// the floor.
pub(crate) fn check_assignment(
    view: &dyn View,
    study: &ObjectScope,
    profile: &Profile,
) -> Result<(), CommandError> {
    let target = profile.durability_target.failures();
    if survives(target, ONE_SITE) || !applies_to(view, study)? {
        return Ok(());
    }
    let lost = objects::all_versions(view, study)?
        .iter()
        .filter(|version| version.deleted.is_none() && !permits_profile(version, profile))
        .find_map(|version| lost_scenario(version, target));
    lost.map_or(Ok(()), |lost| Err(rejection(study, lost)))
}

/// Returns a failure that `version` must keep surviving and that `tolerated` does not cover.
fn lost_scenario(version: &CommittedVersion, tolerated: &[Failures]) -> Option<Failures> {
    if survives(tolerated, ONE_SITE) {
        return None;
    }
    let lost = version
        .durability
        .iter()
        .chain(version.durability_target.failures())
        .find(|failures| !survives(tolerated, **failures))?;
    Some(if lost.sites > 0 { ONE_SITE } else { *lost })
}

fn survives(tolerated: &[Failures], failures: Failures) -> bool {
    covers(tolerated, &DurabilityTarget::single(failures))
}

fn rejection(scope: &ObjectScope, lost: Failures) -> CommandError {
    Rejection::NotAllowed(format!(
        "cannot re-encode {scope}: its data is under a legal hold or retention, and might no \
         longer survive the loss of {lost}; choose a profile whose durability target includes \
         that failure"
    ))
    .into()
}
