//! Decides whether a write may replace the current version of an instance or of a study's document.
//!
//! The earlier version would stay stored, but every reader receives the current one. A replacement
//! therefore changes what a radiologist sees, and is restricted like a change to the record.
//!
//! # Invariants
//!
//! - Different content becomes current only if the node that received the proposal has found that
//!   the writer may replace content (see `Proposal::forbids_replacement`).
//! - While a legal hold or a retention date protects a study, no writer can replace its content.
//!   The one exception is the study's correction, whose versions form its history.
//! - The same rules apply to a SOP Instance UID that another series of the study already uses.
//! - The catalog cannot verify the content ID that a writer states. A write with the same content
//!   ID is therefore exempt from these rules only if the current version does not meet its
//!   durability target, because sending it again may then be the only way to restore it.
//!
//! Objects in buckets are not affected. They follow the versioning and Object Lock rules of S3.

use pacsvault_model::{
    catalog::{CommitRecord, Rejection},
    documents::{CORRECTION, DELETE_MARKER, is_disposable},
    ids::ObjectScope,
    wire::v1,
};

use crate::{
    context::CommandError,
    durability::DurabilityChecker,
    instance_uids::Claim,
    objects::{is_protected, resolve},
    retention, state,
    txn::Txn,
};

/// Rejects `commit` unless it may become a new version in place of `current`.
pub(crate) fn check(
    txn: &Txn<'_, '_>,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
    current: Option<&v1::StoredVersion>,
) -> Result<(), CommandError> {
    let Some(current) = current.filter(|current| is_protected(current)) else {
        return Ok(());
    };
    // A disaster recovery stores all versions of each object in order, and excludes other writers.
    if commit.key.study().is_none() || state::recovery_blocker(txn.overlay)?.is_some() {
        return Ok(());
    }
    let current = resolve(txn.overlay, current.clone())?.commit;
    let is_same_content = current.content_id == commit.content_id
        && current.size_bytes == commit.size_bytes
        && !is_disposable(&commit.media_type)
        // A delete marker hides the object from readers, whatever its bytes are.
        && commit.media_type != DELETE_MARKER;
    if is_same_content && !meets_target(txn, durability, &current) {
        return Ok(());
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
    check_permitted(txn, commit, &operation, alternative)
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
    if state::recovery_blocker(txn.overlay)?.is_some() {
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
    match retention::active_protection(txn.overlay, &ObjectScope::containing(&commit.key))? {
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
