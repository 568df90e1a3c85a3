//! Two-person approval. Commands wait under their digest, and approving that digest executes them.
//!
//! **Invariants.** Only the commands that the digest covers are executed, once, and within a day of the request.
//! Deletions name specific versions. A request by a person needs approval by a different person, and a request by a
//! certificate needs a different certificate. The two kinds cannot be mixed, because one human may have both.

use pacsvault_model::{
    catalog::{
        Command, Error, Rejection, View,
        approval::{check, commands, digest, tenant_of},
        command::Govern,
    },
    ids::{Digest, Extent},
    origin::PERSON,
    wire::{frame, v1},
};
use prost::Message;

use crate::{
    audit::Event,
    context::{At, Stop},
    overlay::Overlay,
    tables::{Table, read, values},
    trash,
    txn::Txn,
};

/// How long a request waits.
const LASTS_MILLIS: u64 = 86_400_000;
/// Most requests of a tenant that wait, and their bytes: one answer lists them all.
const WAITING_MAX: usize = 256;
const WAITING_BYTES_MAX: usize = 8 << 20;

/// All requests, also those that have expired lately.
pub fn requests(view: &dyn View) -> Result<Vec<v1::ApprovalRequest>, Error> {
    values(view, Table::Request.key(&[]), usize::MAX)
}

/// The request with this digest.
pub fn request(view: &dyn View, digest: Digest) -> Result<Option<v1::ApprovalRequest>, Error> {
    read(view, &Table::Request.key(&[&digest.0]))
}

fn waiting(view: &dyn View, at: At<'_>, digest: Digest) -> Result<v1::ApprovalRequest, Stop> {
    let found = request(view, digest)?.filter(|request| at.time.0 < request.until_millis);
    found.ok_or_else(|| {
        Rejection::Unapproved(format!(
            "approval request {digest} is not pending; it was already approved or declined, or it has expired"
        ))
        .into()
    })
}

/// Refuses to purge what has come into the trash after entry `asked`: nobody has asked for that.
fn check_same_trash(view: &dyn View, command: &Command, asked: u64) -> Result<(), Stop> {
    let Command::Govern(govern) = command else { return Ok(()) };
    let (Govern::Purge(extent) | Govern::Erase(extent)) = &**govern else { return Ok(()) };
    if trash::trashed(view, extent)?.iter().any(|one| one.index >= asked) {
        return Err(Rejection::Unapproved(format!(
            "more objects were moved to the trash of {extent} after the request was made; decline this request and \
             submit a new one"
        ))
        .into());
    }
    Ok(())
}

pub(crate) fn event(action: &'static str, request: &v1::ApprovalRequest) -> Event<'static> {
    Event::new(
        action,
        tenant_of(request).as_ref().map(Extent::all),
        format!("{} requested by {}", digest(request), request.requested_by),
    )
}

/// Refuses what `tenant` wants a second person for.
pub(crate) fn check_approved(txn: &Txn<'_, '_>, tenant: &str) -> Result<(), Rejection> {
    if txn.at.asked_by.is_some() || !txn.policy.settings(tenant).require_approval {
        return Ok(());
    }
    Err(Rejection::Unapproved(format!("tenant {tenant} requires two-person approval for this operation")))
}

pub(crate) fn submit(txn: &mut Txn<'_, '_>, commands: &[Command]) -> Result<(), Stop> {
    let tenant = check(commands)?;
    let asked = Some(v1::Commands { commands: commands.iter().map(v1::Command::from).collect() });
    let new = v1::ApprovalRequest {
        requested_by: txn.at.origin.proven(),
        until_millis: txn.at.time.0.saturating_add(LASTS_MILLIS),
        commands: asked,
        index: txn.at.index.0,
    };
    let (mut others, expired): (Vec<_>, Vec<_>) =
        requests(txn.overlay)?.into_iter().partition(|other| txn.at.time.0 < other.until_millis);
    others.retain(|other| tenant_of(other).as_ref() == tenant);
    if others.iter().any(|other| (&other.requested_by, &other.commands) == (&new.requested_by, &new.commands)) {
        return Ok(());
    }
    let bytes: usize = others.iter().chain([&new]).map(Message::encoded_len).sum();
    if others.len() >= WAITING_MAX || bytes > WAITING_BYTES_MAX {
        return Err(Rejection::NotAllowed(
            "too many approval requests are pending; review them with `pacsvault approval list`".to_owned(),
        )
        .into());
    }
    expired.iter().for_each(|old| txn.overlay.delete(Table::Request.key(&[&digest(old).0])));
    txn.overlay.put(Table::Request.key(&[&digest(&new).0]), frame(&new));
    txn.record(event("request-approval", &new));
    Ok(())
}

/// An approved request, whose commands the caller must now execute.
pub(crate) struct Approved {
    pub requested_by: String,
    pub commands: Vec<Command>,
}

/// Checks and records an approval. The caller executes the commands in order and then calls [`complete`]. If one of them
/// is rejected, the earlier ones stay applied and the request stays pending.
pub(crate) fn approve(txn: &mut Txn<'_, '_>, digest: Digest) -> Result<Approved, Stop> {
    let (request, approver) = (waiting(txn.overlay, txn.at, digest)?, txn.at.origin.proven());
    if approver == request.requested_by || approver.starts_with(PERSON) != request.requested_by.starts_with(PERSON) {
        let other = if request.requested_by.starts_with(PERSON) {
            "signed-in user"
        } else {
            "certificate, used without signing in"
        };
        return Err(Rejection::Unapproved(format!(
            "this request was made by {} and must be approved by a different {other}",
            request.requested_by
        ))
        .into());
    }
    if txn.policy.is_revoked(&request.requested_by) {
        return Err(Rejection::Revoked(request.requested_by).into());
    }
    let commands = commands(&request)?;
    commands.iter().try_for_each(|command| check_same_trash(txn.overlay, command, request.index))?;
    txn.record(event("approve", &request));
    Ok(Approved { requested_by: request.requested_by, commands })
}

/// Removes a request whose commands have all been executed.
pub(crate) fn complete(overlay: &mut Overlay<'_>, digest: Digest) {
    overlay.delete(Table::Request.key(&[&digest.0]));
}

pub(crate) fn decline(txn: &mut Txn<'_, '_>, digest: Digest) -> Result<(), Stop> {
    let request = waiting(txn.overlay, txn.at, digest)?;
    txn.overlay.delete(Table::Request.key(&[&digest.0]));
    txn.record(event("decline", &request));
    Ok(())
}
