//! The pinned public key of the root key, and the policy reset that it authorizes. The leader verifies
//! the signature of a reset before it appends the command (`root_key` in `pacsvault-governance`).
//!
//! # Invariants
//!
//! - No command replaces the pinned key.
//! - A reset takes effect at most once.

use pacsvault_model::{
    catalog::{Error, Rejection, View},
    wire::{copy_bytes, v1},
};

use crate::{
    access::Access,
    audit::AuditEvent,
    context::{CommandContext, CommandError, not_allowed},
    enrollment,
    state::{recovery_blocker, state, update_state},
    txn::Txn,
};

/// Returns the public key, or `None` if no leader has had the keyring yet.
pub fn pinned(view: &dyn View) -> Result<Option<[u8; 32]>, Error> {
    Ok(state(view)?.root_public_key.first_chunk().copied())
}

pub(crate) fn pin(txn: &mut Txn<'_, '_>, key: &[u8; 32]) -> Result<(), CommandError> {
    if pinned(txn.overlay)?.is_none() {
        update_state(txn.overlay, |state| state.root_public_key = copy_bytes(key))?;
    }
    Ok(())
}

pub(crate) fn reset_policy(
    txn: &mut Txn<'_, '_>,
    access: &mut Access,
    reset: &v1::ResetPolicy,
) -> Result<(), CommandError> {
    let previous_millis = state(txn.overlay)?.policy_reset_millis;
    if reset.signed_millis == previous_millis {
        return Ok(());
    }
    if reset.signed_millis < previous_millis {
        return Err(not_allowed("a later policy reset has already been applied").into());
    }
    if let Some(reason) = recovery_blocker(txn.overlay)? {
        return Err(Rejection::NotAllowed(reason).into());
    }
    let policy = txn
        .policy
        .with_administrators(&reset.administrators)
        .map_err(|invalid| Rejection::Malformed(invalid.to_string()))?;
    for token in &reset.tokens {
        enrollment::check_token(txn, token)?;
    }
    // The signature takes the place of two-person approval.
    let approved = CommandContext {
        requested_by: Some("root-key"),
        ..txn.context
    };
    access.set_policy(&mut txn.with_context(approved), &policy)?;
    enrollment::replace_tokens(&mut txn.with_context(approved), &reset.tokens)?;
    update_state(txn.overlay, |state| {
        state.policy_reset_millis = reset.signed_millis
    })?;
    txn.record(AuditEvent::new(
        "reset-policy",
        None,
        reset.administrators.join(", "),
    ));
    Ok(())
}
