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
    machine::Machine,
    overlay::Overlay,
    tables::{Table, read, values},
    trash,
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

impl Machine {
    /// Refuses what `tenant` wants a second person for.
    pub(crate) fn check_approved(&self, at: At<'_>, tenant: &str) -> Result<(), Rejection> {
        if at.asked_by.is_some() || !self.governed.policy.settings(tenant).require_approval {
            return Ok(());
        }
        Err(Rejection::Unapproved(format!("tenant {tenant} requires two-person approval for this operation")))
    }

    pub(crate) fn request(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, commands: &[Command]) -> Result<(), Stop> {
        let tenant = check(commands)?;
        let asked = Some(v1::Commands { commands: commands.iter().map(v1::Command::from).collect() });
        let new = v1::ApprovalRequest {
            requested_by: at.origin.proven(),
            until_millis: at.time.0.saturating_add(LASTS_MILLIS),
            commands: asked,
            index: at.index.0,
        };
        let (mut others, expired): (Vec<_>, Vec<_>) =
            requests(overlay)?.into_iter().partition(|other| at.time.0 < other.until_millis);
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
        expired.iter().for_each(|old| overlay.delete(Table::Request.key(&[&digest(old).0])));
        overlay.put(Table::Request.key(&[&digest(&new).0]), frame(&new));
        self.append(overlay, at, event("request-approval", &new));
        Ok(())
    }

    /// Stops at the first command that is refused. Those before it stay done, and the request goes on waiting.
    pub(crate) fn approve(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, digest: Digest) -> Result<(), Stop> {
        let (request, approver) = (waiting(overlay, at, digest)?, at.origin.proven());
        if approver == request.requested_by || approver.starts_with(PERSON) != request.requested_by.starts_with(PERSON)
        {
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
        if self.governed.policy.is_revoked(&request.requested_by) {
            return Err(Rejection::Revoked(request.requested_by).into());
        }
        let commands = commands(&request)?;
        commands.iter().try_for_each(|command| check_same_trash(overlay, command, request.index))?;
        self.append(overlay, at, event("approve", &request));
        for command in &commands {
            self.audited(overlay, At { asked_by: Some(&request.requested_by), ..at }, command)?;
        }
        overlay.delete(Table::Request.key(&[&digest.0]));
        Ok(())
    }

    pub(crate) fn decline(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, digest: Digest) -> Result<(), Stop> {
        let request = waiting(overlay, at, digest)?;
        overlay.delete(Table::Request.key(&[&digest.0]));
        self.append(overlay, at, event("decline", &request));
        Ok(())
    }
}
