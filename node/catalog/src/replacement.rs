//! Decides whether a write may replace the current version of an instance or of a study's document.
//!
//! The earlier version would stay stored, but every reader receives the current one. A replacement
//! therefore changes what a radiologist sees, and is restricted like a change to the record.
//!
//! # Invariants
//!
//! - Different content becomes current only if the node that received the proposal has found that
//!   the writer may replace content (see `Proposal::forbids_replacement`).
//! - While a legal hold protects a study, no writer can replace its content, except for its correction.
//!   A retention date does the same, but allows a new version of an instance, which deletes nothing.
//! - A sender can always replace its own pending version, which no reader receives.
//! - The same rules apply to a SOP Instance UID that another series of the study already uses.
//! - The catalog cannot verify the content ID that a writer states. A write with the same content
//!   ID is therefore exempt from these rules only if the current version does not meet its
//!   durability target, because sending it again may then be the only way to restore it.
//! - In a protected study, the current version stays current and repair restores it. The write is
//!   acknowledged with the present durability of that version, or is rejected with a retryable
//!   error.
//! - If the current version is [lost](crate::loss), such a write takes the place of its shards.
//! - A degraded write never replaces the same content if that is readable, and is fully redundant
//!   once an outage ends.
//!
//! Only the last two rules apply to commits in buckets. S3 writes are not affected, and follow the
//! versioning and Object Lock rules of S3.

use pacsvault_model::{
    catalog::{CommitRecord, CommittedVersion, Rejection},
    documents::{CORRECTION, DELETE_MARKER, PENDING_VERSION, is_disposable},
    ids::ObjectScope,
    layout::{Profile, survival::covers},
    wire::v1,
};

use crate::{
    context::CommandError,
    durability::DurabilityChecker,
    instance_uids::Claim,
    loss, nearline,
    objects::{is_protected, resolve},
    retention,
    txn::Txn,
};

/// The result of a write that the rules for replacement do not reject.
pub(crate) enum Decision {
    /// The write becomes the current version.
    Store,
    /// The write is acknowledged with this version, which stays current.
    KeepOriginal(Box<CommittedVersion>),
    /// The shards of the write replace those of this lost version, which stays current.
    RepairOriginal(Box<CommittedVersion>),
}

/// Decides whether `commit`, which was not deduplicated, becomes a new version in place of
/// `current`. `latest_profile` is the latest version of the profile that the write requests.
pub(crate) fn check(
    txn: &Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    latest_profile: &Profile,
    current: Option<&v1::StoredVersion>,
) -> Result<Decision, CommandError> {
    let Some(current) = current.filter(|current| is_protected(current)) else {
        return Ok(Decision::Store);
    };
    // A disaster recovery stores all versions of each object in order.
    if nearline::is_restoring_key(txn, &commit.key)? {
        return Ok(Decision::Store);
    }
    let original = resolve(txn.overlay, current.clone())?;
    let current = &original.commit;
    let is_same_content = current.content_id == commit.content_id
        && current.size_bytes == commit.size_bytes
        && !is_disposable(&commit.media_type)
        // A delete marker hides the object from readers, whatever its bytes are.
        && commit.media_type != DELETE_MARKER;
    if is_same_content
        && current.media_type == commit.media_type
        && loss::is_lost(txn.overlay, txn.layout, current)?
    {
        return Ok(Decision::RepairOriginal(Box::new(original)));
    }
    if is_same_content && current.media_type == commit.media_type && !commit.strict {
        let present = original.clone().with_current_durability(txn.layout);
        let requested = &latest_profile.durability_target;
        if present.degraded
            && present.is_surviving_outage(txn.layout)
            && covers(present.durability_target.failures(), requested)
            && !meets_target(txn, durability, commit)
        {
            return Ok(Decision::KeepOriginal(Box::new(present)));
        }
    }
    let is_own_pending_version = commit.key.document().is_some()
        && commit.media_type == PENDING_VERSION
        && current.media_type == PENDING_VERSION
        && original.origin.sender() == txn.context.origin.sender();
    if commit.key.study().is_none() || is_own_pending_version {
        return Ok(Decision::Store);
    }
    if is_same_content && !meets_target(txn, durability, current) {
        let study = ObjectScope::containing(&commit.key);
        if retention::active_protection(txn.overlay, &study)?.is_none() {
            return Ok(Decision::Store);
        }
        // A delete marker cannot be acknowledged in place of an object.
        if current.media_type != DELETE_MARKER {
            return keep_original(txn, durability, commit, latest_profile, original);
        }
    }
    let (operation, alternative) = if is_same_content {
        (
            format!("store {} again with another profile", commit.key),
            "change its redundancy with `pacsvault study set-profile`",
        )
    } else {
        (
            format!("replace {} with different content", commit.key),
            "store the new content under a new SOP Instance UID or name",
        )
    };
    let is_correction = commit.key.document().is_some()
        && commit.media_type == CORRECTION
        && current.media_type == CORRECTION;
    if !is_correction {
        check_unprotected(txn, commit, &operation, alternative)?;
    }
    check_permitted(txn, commit, &operation, alternative)?;
    Ok(Decision::Store)
}

/// Acknowledges `commit` with the present durability of `original`, which is protected and below
/// its durability target. Rejects the write with a retryable error if it requires more.
fn keep_original(
    txn: &Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    latest_profile: &Profile,
    mut original: CommittedVersion,
) -> Result<Decision, CommandError> {
    let stripe = match durability.check(txn.layout, &original.commit, latest_profile, true) {
        Err(Rejection::InsufficientRedundancy { stripe, .. }) => stripe,
        _ => 0,
    };
    // The original may have been committed with a weaker target. The acknowledgment must then show
    // that it falls short of the requested one.
    if !covers(
        original.durability_target.failures(),
        &latest_profile.durability_target,
    ) {
        original.durability_target = latest_profile.durability_target.clone();
    }
    // Otherwise, no retained study could be sent again during a site outage.
    let present = original.clone().with_current_durability(txn.layout);
    if !commit.strict && present.is_surviving_outage(txn.layout) {
        return Ok(Decision::KeepOriginal(Box::new(present)));
    }
    // The new shards are not used, so their durability is not compared with that of the original.
    match durability.check_duplicate(txn.layout, original, commit.strict, latest_profile, &[]) {
        Some(original) => Ok(Decision::KeepOriginal(Box::new(original))),
        None => Err(Rejection::InsufficientRedundancy {
            stripe,
            reason: format!(
                "{} is already stored, and a legal hold or a retention date prevents its \
                 replacement; retry after its nodes have returned or repair has finished, or \
                 fence the volumes that are destroyed",
                commit.key
            ),
        }
        .into()),
    }
}

/// Applies the rules for a replacement to a new instance whose SOP Instance UID is already used in
/// another series of the study.
pub(crate) fn check_uid_reuse(
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
    claim: &Claim,
) -> Result<(), CommandError> {
    let Claim::Conflict(existing) = claim else {
        return Ok(());
    };
    if nearline::is_restoring_key(txn, &commit.key)? {
        return Ok(());
    }
    let operation = format!("reuse the SOP Instance UID of {existing} in another series");
    let alternative = "store the instance under a new SOP Instance UID";
    check_unprotected(txn, commit, &operation, alternative)?;
    check_permitted(txn, commit, &operation, alternative)
}

fn check_unprotected(
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
    operation: &str,
    alternative: &str,
) -> Result<(), CommandError> {
    let study = ObjectScope::containing(&commit.key);
    let adds_version = commit.key.is_instance() && commit.media_type == "application/dicom";
    let protection = if adds_version {
        retention::hold_blocker(txn.overlay, &study)?
    } else {
        retention::active_protection(txn.overlay, &study)?
    };
    match protection {
        Some(reason) => Err(denial(format!(
            "cannot {operation}: {reason}; {alternative}"
        ))),
        None => Ok(()),
    }
}

fn check_permitted(
    txn: &Txn<'_, '_>,
    commit: &CommitRecord,
    operation: &str,
    alternative: &str,
) -> Result<(), CommandError> {
    if txn.context.forbids_replacement {
        return Err(denial(format!(
            "cannot {operation}: this requires the role curator in tenant {}; {alternative}, or \
             grant that role to the sender",
            commit.key.tenant
        )));
    }
    Ok(())
}

/// Returns whether `commit` meets the durability target of its own profile in the current layout.
fn meets_target(
    txn: &Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
) -> bool {
    txn.layout
        .profiles
        .get(&commit.profile)
        .is_some_and(|profile| durability.check(txn.layout, commit, profile, true).is_ok())
}

fn denial(message: String) -> CommandError {
    Rejection::ReplacementDenied(message).into()
}
