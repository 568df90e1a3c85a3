//! Two-person approval. A request stores a list of commands under its digest, and approving that
//! digest executes them.
//!
//! # Invariants
//!
//! - Only the commands that the digest covers are executed, and only within a day of the request. A
//!   request is removed once all its commands have succeeded. If a command is rejected, the request
//!   stays pending, and another approval executes the list from the start.
//! - A requested deletion names specific versions.
//! - A study is not erased if a merge, an update or a rejection has affected it since the request.
//! - A request by a person needs approval by a different person, and a request by a certificate
//!   needs approval by a different certificate. A person cannot approve a certificate's request or
//!   vice versa, because one person may have both a login and a certificate.

use pacsvault_model::{
    catalog::{
        Command, Error, Rejection, View,
        approval::{check, commands, digest, request_tenant},
        command::GovernanceCommand,
        removal::{Removal, RemovalMode},
    },
    ids::{Digest, ObjectScope, WallMillis},
    origin::USER_PREFIX,
    wire::{encode_framed, v1},
};
use prost::Message;

use crate::{
    audit::AuditEvent,
    context::{CommandContext, CommandError},
    overlay::Overlay,
    review, studies,
    tables::{Table, read_message, scan_messages},
    trash,
    txn::Txn,
};

/// How long a request remains pending before it expires.
const REQUEST_TTL_MILLIS: u64 = 86_400_000;
/// Limits on the number and total size of a tenant's pending requests, so that one response can
/// list them all.
const PENDING_REQUESTS_MAX: usize = 256;
const PENDING_BYTES_MAX: usize = 8 << 20;

/// Returns all requests, including expired ones that have not been removed yet.
pub fn requests(view: &dyn View) -> Result<Vec<v1::ApprovalRequest>, Error> {
    scan_messages(view, Table::ApprovalRequest.key(&[]), usize::MAX)
}

/// Returns the request with this digest, even if it has expired.
pub fn request(view: &dyn View, digest: Digest) -> Result<Option<v1::ApprovalRequest>, Error> {
    read_message(view, &Table::ApprovalRequest.key(&[&digest.0]))
}

fn pending_request(
    view: &dyn View,
    context: CommandContext<'_>,
    digest: Digest,
) -> Result<v1::ApprovalRequest, CommandError> {
    let found = request(view, digest)?.filter(|request| context.time.0 < request.until_millis);
    found.ok_or_else(|| {
        Rejection::ApprovalRequired(format!(
            "approval request {digest} is not pending; it was already approved or declined, or it \
             has expired"
        ))
        .into()
    })
}

/// Rejects `command` if it would destroy more than a reviewer saw at the log index `index`, whose catalog
/// time is `time`.
pub(crate) fn check_unchanged(
    view: &dyn View,
    command: &Command,
    index: u64,
    time: WallMillis,
) -> Result<(), CommandError> {
    let outdated = |change: String| {
        Err(Rejection::ApprovalRequired(format!(
            "{change} after the request was made; submit a new request"
        ))
        .into())
    };
    let (scope, is_erasure) = match command.governance() {
        Some(GovernanceCommand::Purge(scope)) => (scope, false),
        Some(GovernanceCommand::Remove(Removal {
            study,
            contents: None,
            ..
        })) => return outdated(format!("{study} may have changed")),
        Some(GovernanceCommand::Remove(removal)) => (
            &removal.study,
            matches!(removal.mode, RemovalMode::Erase(_)),
        ),
        _ => return Ok(()),
    };
    if trash::list_trash(view, scope)?
        .iter()
        .any(|entry| entry.index >= index)
    {
        return outdated(format!("more objects were moved to the trash of {scope}"));
    }
    if is_erasure && studies::is_view_changed_after(view, scope, time)? {
        return outdated(format!(
            "{scope} may belong to another patient, because a merge, an update or a rejection affected it"
        ));
    }
    Ok(())
}

pub(crate) fn audit_event(
    action: &'static str,
    request: &v1::ApprovalRequest,
) -> AuditEvent<'static> {
    AuditEvent::new(
        action,
        request_tenant(request)
            .as_ref()
            .map(ObjectScope::for_tenant),
        format!("{} requested by {}", digest(request), request.requested_by),
    )
}

/// Rejects the current command if `tenant` requires two-person approval and the command has not
/// been approved.
pub(crate) fn check_approved(txn: &Txn<'_, '_>, tenant: &str) -> Result<(), Rejection> {
    if txn.context.requested_by.is_some() || !txn.policy.settings(tenant).require_approval {
        return Ok(());
    }
    Err(Rejection::ApprovalRequired(format!(
        "tenant {tenant} requires two-person approval for this operation"
    )))
}

/// Like [`check_approved`], for an operation that affects every tenant.
pub(crate) fn check_cluster_change(txn: &Txn<'_, '_>, operation: &str) -> Result<(), Rejection> {
    if txn.policy.requires_approval() {
        require(txn, operation)?;
    }
    Ok(())
}

/// Rejects the current command unless it has been approved, regardless of the tenant's settings.
/// `operation` describes the command in the error message.
pub(crate) fn require(txn: &Txn<'_, '_>, operation: &str) -> Result<(), Rejection> {
    if txn.context.requested_by.is_some() {
        return Ok(());
    }
    Err(Rejection::ApprovalRequired(format!(
        "{operation} requires two-person approval"
    )))
}

/// Stores a request for approval. Repeating a pending request has no effect.
pub(crate) fn submit(txn: &mut Txn<'_, '_>, commands: &[Command]) -> Result<(), CommandError> {
    let tenant = check(commands)?;
    let encoded_commands = Some(v1::Commands {
        commands: commands.iter().map(v1::Command::from).collect(),
    });
    let request = v1::ApprovalRequest {
        requested_by: txn.context.origin.authenticated_subject(),
        until_millis: txn.context.time.0.saturating_add(REQUEST_TTL_MILLIS),
        commands: encoded_commands,
        index: txn.context.index.0,
    };
    let (mut pending, expired): (Vec<_>, Vec<_>) = requests(txn.overlay)?
        .into_iter()
        .partition(|other| txn.context.time.0 < other.until_millis);
    pending.retain(|other| request_tenant(other).as_ref() == tenant);
    if pending.iter().any(|other| {
        (&other.requested_by, &other.commands) == (&request.requested_by, &request.commands)
    }) {
        return Ok(());
    }
    let pending_bytes: usize = pending
        .iter()
        .chain([&request])
        .map(Message::encoded_len)
        .sum();
    if pending.len() >= PENDING_REQUESTS_MAX || pending_bytes > PENDING_BYTES_MAX {
        return Err(Rejection::NotAllowed(
            "too many approval requests are pending; review them with `pacsvault access approval list`"
                .to_owned(),
        )
        .into());
    }
    expired.iter().for_each(|expired_request| {
        txn.overlay
            .delete(Table::ApprovalRequest.key(&[&digest(expired_request).0]))
    });
    txn.overlay.put(
        Table::ApprovalRequest.key(&[&digest(&request).0]),
        encode_framed(&request),
    );
    for command in commands {
        if let Some(mut item) = review::discarded_by(txn.overlay, command)? {
            item.opposed_by.clone_from(&request.requested_by);
            review::store(txn.overlay, &item);
        }
    }
    txn.record(audit_event("request-approval", &request));
    Ok(())
}

/// An approved request, whose commands the caller must now execute.
pub(crate) struct ApprovedRequest {
    pub requested_by: String,
    pub commands: Vec<Command>,
}

/// Checks and records an approval. The caller executes the commands in order and then calls
/// [`complete`]. If a command is rejected, the earlier commands stay applied and the request stays
/// pending.
pub(crate) fn approve(
    txn: &mut Txn<'_, '_>,
    digest: Digest,
) -> Result<ApprovedRequest, CommandError> {
    let request = pending_request(txn.overlay, txn.context, digest)?;
    let approver = txn.context.origin.authenticated_subject();
    if approver == request.requested_by
        || approver.starts_with(USER_PREFIX) != request.requested_by.starts_with(USER_PREFIX)
    {
        let required_approver = if request.requested_by.starts_with(USER_PREFIX) {
            "signed-in user"
        } else {
            "operator, without an identity provider"
        };
        return Err(Rejection::ApprovalRequired(format!(
            "this request was made by {} and must be approved by a different {required_approver}",
            request.requested_by
        ))
        .into());
    }
    if txn.policy.is_blocked(&request.requested_by) {
        return Err(Rejection::Blocked(request.requested_by).into());
    }
    let commands = commands(&request)?;
    let requested_at = WallMillis(request.until_millis.saturating_sub(REQUEST_TTL_MILLIS));
    for command in commands.iter().flat_map(Command::steps) {
        check_unchanged(txn.overlay, command, request.index, requested_at)?;
    }
    txn.record(audit_event("approve", &request));
    Ok(ApprovedRequest {
        requested_by: request.requested_by,
        commands,
    })
}

/// Removes a request whose commands have all been executed.
pub(crate) fn complete(overlay: &mut Overlay<'_>, digest: Digest) {
    overlay.delete(Table::ApprovalRequest.key(&[&digest.0]));
}

pub(crate) fn decline(txn: &mut Txn<'_, '_>, digest: Digest) -> Result<(), CommandError> {
    let request = pending_request(txn.overlay, txn.context, digest)?;
    txn.overlay.delete(Table::ApprovalRequest.key(&[&digest.0]));
    txn.record(audit_event("decline", &request));
    Ok(())
}
