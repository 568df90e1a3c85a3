//! Authorization of proposals, according to the rule of each command in
//! [`pacsvault_authz::command`].
//!
//! # Invariants
//!
//! - A client can name a user in the origin of a proposal only if the request carries that user's
//!   token. A proposal from another node has already passed [`crate::forwarded`].
//! - Requesting an approval, and giving it, require every permission that the commands themselves
//!   require.

use std::time::Duration;

use pacsvault_authz::{
    GrantScope, Permission,
    command::{self, Requirement, Route},
    policy::check_not_blocked,
};
use pacsvault_catalog::{approval, audit, history, jobs, objects};
use pacsvault_model::{
    catalog::{
        self, Command, CommitRecord, Outcome, Rejection, command::GovernanceCommand,
        identity::IdentityChange, recovery,
    },
    config::Right,
    documents::{CORRECTION, correction_key, is_disposable},
    ids::{ObjectKey, ObjectScope, VersionNumber},
    limits::VIEW_LEASE_MILLIS,
    origin::{Principal, is_person},
    policy::has_second_approver,
    wire::{InvalidField, Proposal, v1},
};
use pacsvault_ports::peer::{
    Class, ErrorCode, Method, Reply, Request, RequestError, rejection_to_error,
};

use crate::{
    assessment,
    context::{RequestContext, stamp_source},
    error::{Error, denied},
    key_rotation, nearline, node_removal, root_key, rules,
};

/// How long the response to a command that withdraws instances is delayed, so that every lease on an
/// earlier view has ended. The margin allows for clocks that run at different rates.
pub const LEASE_WAIT: Duration = Duration::from_millis(VIEW_LEASE_MILLIS * 5 / 4);

/// Authorizes a proposal, sets its origin, and submits it.
///
/// If the proposal sets retention dates and this node has the keyring, the node discards the
/// proposed dates and evaluates the retention rules for those studies itself.
pub async fn propose(context: &RequestContext<'_>, proposal: Proposal) -> Result<Reply, Error> {
    for command in proposal.iter() {
        if let Some(GovernanceCommand::ResetPolicy(reset)) = command.governance() {
            if proposal.commands.len() > 1 {
                return Err(denied("a policy reset must be submitted alone"));
            }
            return Box::pin(root_key::reset_policy(context.node, reset)).await;
        }
    }
    let must_outlast_leases = !is_forwarded(context) && proposal.iter().any(may_withdraw_instances);
    let reply = authorize_and_submit(context, proposal).await?;
    if must_outlast_leases {
        context.node.parts.env.sleep(LEASE_WAIT).await;
    }
    Ok(reply)
}

fn is_forwarded(context: &RequestContext<'_>) -> bool {
    matches!(context.caller, Principal::Node(_)) && context.actor.is_none()
}

/// An approval can execute an erasure, and accepting a conflict follows the promotion of its versions.
fn may_withdraw_instances(command: &Command) -> bool {
    let Command::Governance(command) = command else {
        return matches!(command, Command::Delete { key, .. } if key.is_instance());
    };
    if let GovernanceCommand::Identity(identity) = command.as_ref() {
        return matches!(
            identity.kind,
            IdentityChange::Reject(_) | IdentityChange::AcceptConflict(_)
        );
    }
    matches!(
        **command,
        GovernanceCommand::Remove(_)
            | GovernanceCommand::Expunge(_)
            | GovernanceCommand::Revert(..)
            | GovernanceCommand::RevertStudy(..)
            | GovernanceCommand::RevokeShare(..)
            | GovernanceCommand::EndSession(_)
            | GovernanceCommand::Approve(_)
    )
}

async fn authorize_and_submit(
    context: &RequestContext<'_>,
    mut proposal: Proposal,
) -> Result<Reply, Error> {
    if !context.is_allowed(Method::Propose.permission(), GrantScope::Anywhere) {
        // The requester has no role. The denial of a command names the one that it needs.
        let commands: Vec<&Command> = proposal.iter().collect();
        Box::pin(require_permissions(context, &commands)).await?;
    }
    context
        .require_within(Method::Propose.permission(), GrantScope::Anywhere, None)
        .await?;
    stamp_source(context, &mut proposal.origin);
    let is_forwarded = is_forwarded(context);
    let requires_leader =
        command::check_route(&context.caller, &context.requester, is_forwarded, &proposal)?;
    let assessed_studies: Vec<ObjectScope> = proposal
        .iter()
        .filter_map(assessed_study)
        .cloned()
        .collect();
    // A node that has the keys evaluates the rules itself instead of trusting the proposed dates.
    if !assessed_studies.is_empty() && context.node.parts.keys.for_read().is_ok() {
        if assessed_studies.len() < proposal.commands.len() {
            return Err(denied(
                "retention dates cannot be submitted together with other catalog changes",
            ));
        }
        let all_assessed = Box::pin(assessment::assess(context.node, assessed_studies)).await?;
        let outcome = if all_assessed {
            Outcome::Done
        } else {
            Outcome::Rejected(Rejection::Changed("the keyring".to_owned()))
        };
        return Ok(Reply::Propose(vec![outcome; proposal.commands.len()]));
    }
    if key_rotation::contains_rewrap(&proposal) {
        if !is_forwarded {
            return Err(denied("only nodes can rewrap keys"));
        }
        return Box::pin(key_rotation::submit_rewraps(context.node, proposal)).await;
    }
    if is_forwarded {
        key_rotation::check_commits(context.node, &proposal)?;
        return context.call_service(Request::Propose(proposal)).await;
    }
    if proposal
        .iter()
        .any(|command| matches!(command, Command::Governance(_)))
    {
        Box::pin(context.node.confirm_with_leader()).await?;
    }
    let commands: Vec<&Command> = proposal.iter().collect();
    require_permissions(context, &commands).await?;
    for command in commands {
        Box::pin(nearline::check_command(context, command)).await?;
    }
    let sent = Vec::from_iter(proposal.iter().flat_map(sent_studies));
    Box::pin(context.count_disclosure(sent)).await?;
    key_rotation::check_commits(context.node, &proposal)?;
    proposal.forbids_replacement |= !may_replace_content(context, &proposal);
    proposal.origin.principal = context.requester.principal.clone();
    match context.requester.on_behalf_of() {
        Some(subject) => proposal.origin.on_behalf_of.clone_from(subject),
        None if is_person(&proposal.origin.on_behalf_of) => {
            return Err(denied(
                "acting on behalf of a user or an operator requires that person's token",
            ));
        }
        // The write quota treats a name of the form `KIND/NAME` as an authorized client, so a
        // gateway must not be able to supply one as free text.
        None if matches!(proposal.origin.principal, Principal::Gateway(_))
            && proposal.origin.on_behalf_of.contains('/') =>
        {
            proposal.origin.on_behalf_of.clear();
        }
        None => {}
    }
    if !requires_leader {
        return context.call_service(Request::Propose(proposal)).await;
    }
    // A witness leads while the link between two sites is down, so it must serve routine commands.
    if context.node.is_witness(&context.node.parts.name)
        && proposal
            .iter()
            .any(|command| command::rule(command).route == Route::DirectToLeader)
    {
        let text = "a witness cannot perform this operation; if it is the leader, run `pacsvault \
                    cluster transfer-leader NODE`";
        return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text).into());
    }
    for command in proposal.iter() {
        Box::pin(node_removal::check_no_backlog(context.node, command)).await?;
    }
    let add_context = |error: RequestError| RequestError {
        message: format!("this operation must be sent directly to the leader: {error}"),
        ..error
    };
    let replica = context.node.replica()?;
    let outcomes = replica.submit_after_packs(proposal, |proposal| replica.propose_local(proposal));
    let outcomes = Box::pin(outcomes).await;
    Ok(Reply::Propose(outcomes.map_err(add_context)?))
}

/// Denies the request unless the requester has every permission that `commands` require.
pub async fn require_permissions(
    context: &RequestContext<'_>,
    commands: &[&Command],
) -> Result<(), Error> {
    let mut required = Vec::new();
    for command in commands {
        collect_permissions(context, command, &mut required)?;
    }
    required.dedup();
    let object = match commands {
        [only] => audit::command_target(only),
        _ => String::new(),
    };
    for (permission, scope) in &required {
        context
            .require_for_object(*permission, scope.as_ref(), &object)
            .await?;
    }
    Ok(())
}

/// Appends the permissions that `command` requires, each with its scope. `None` stands for the
/// cluster.
fn collect_permissions(
    context: &RequestContext<'_>,
    command: &Command,
    required: &mut Vec<(Permission, Option<ObjectScope>)>,
) -> Result<(), Error> {
    check_new_policy(context, command)?;
    match command::rule(command).requirement {
        Requirement::One(permission, resource) => required.push((permission, resource.scope())),
        Requirement::All(permissions, resource) => {
            required.extend(
                permissions
                    .iter()
                    .map(|permission| (*permission, resource.scope())),
            );
        }
        Requirement::Commit(commit) => {
            required.push((
                commit_permission(context, commit),
                Some(ObjectScope::containing(&commit.key)),
            ));
        }
        Requirement::Delete(key, version) => {
            required.push((
                delete_permission(context, key, version)?,
                Some(ObjectScope::containing(key)),
            ));
        }
        Requirement::Peers(change) => {
            let scopes = match crate::config::tenants_of_peers(context.node, change) {
                Some(tenants) => {
                    Vec::from_iter(tenants.iter().map(ObjectScope::for_tenant).map(Some))
                }
                None => vec![None],
            };
            required.extend(
                scopes
                    .into_iter()
                    .map(|scope| (Permission::MANAGE_PEERS, scope)),
            );
        }
        Requirement::Commands(commands) => {
            catalog::approval::check(commands)
                .map_err(|rejection| rejection_to_error(&rejection))?;
            for command in commands {
                collect_permissions(context, command, required)?;
            }
        }
        Requirement::PendingRequest(digest) => {
            let request = approval::request(context.node.view()?.as_ref(), digest)?;
            let request = request
                .ok_or_else(|| denied(format!("approval request {digest} is not pending")))?;
            for command in &catalog::approval::commands(&request)? {
                collect_permissions(context, command, required)?;
            }
        }
        Requirement::Job(id) => {
            for (_, step) in jobs::steps(
                context.node.view()?.as_ref(),
                id,
                0,
                catalog::approval::COMMANDS_MAX,
            )? {
                collect_permissions(context, &step, required)?;
            }
        }
        Requirement::Internal => return Err(denied("only nodes can submit this catalog change")),
    }
    Ok(())
}

/// If `command` installs an access policy, validates the policy's retention rules. Also rejects a
/// `SetPolicy` command that would block the requester, or turn on approval that nobody could give.
fn check_new_policy(context: &RequestContext<'_>, command: &Command) -> Result<(), Error> {
    let Command::Governance(governance) = command else {
        return Ok(());
    };
    let (GovernanceCommand::SetPolicy(policy)
    | GovernanceCommand::Recover(recovery::RecoveryStep::End(policy))) = &**governance
    else {
        return Ok(());
    };
    policy
        .message()
        .tenants
        .iter()
        .try_for_each(|tenant| rules::check(&tenant.retention_rules))?;
    if !matches!(**governance, GovernanceCommand::SetPolicy(_)) {
        return Ok(());
    }
    if policy.requires_approval()
        && !context.node.policy().requires_approval()
        && !has_second_approver(policy.message())
    {
        return Err(InvalidField::new(
            "require_approval",
            "there is no second approver; first grant access-admin in all tenants to two users, \
             or to two operator certificates with --unattended",
        )
        .into());
    }
    if check_not_blocked(policy, &context.requester).is_err() {
        return Err(InvalidField::new(
            "blocked",
            "you cannot block yourself; another access administrator must do it",
        )
        .into());
    }
    Ok(())
}

/// Returns whether the requester may replace the content of every object that `proposal` commits.
pub fn may_replace_content(context: &RequestContext<'_>, proposal: &Proposal) -> bool {
    proposal.iter().all(|command| {
        let Command::Commit(commit) = command else {
            return true;
        };
        context.is_allowed(Permission::REPLACE, GrantScope::Tenant(&commit.key.tenant))
            || may_supersede(context, commit).unwrap_or(false)
    })
}

/// Returns whether the requester is a peer that is trusted to replace this instance, which it has stored
/// itself. In a corrected study, the new content could belong to the former patient.
fn may_supersede(context: &RequestContext<'_>, commit: &CommitRecord) -> Result<bool, Error> {
    let key = &commit.key;
    let client = context.requester.client.as_deref().unwrap_or_default();
    let config = context.node.replica()?.config();
    if !config
        .peer_of(client, &key.tenant)
        .is_some_and(|peer| peer.allow.contains(&Right::Supersede))
    {
        return Ok(false);
    }
    let view = context.node.view()?;
    let current = objects::lookup(view.as_ref(), key, None)?;
    Ok(current.is_some_and(|current| {
        current.origin.sender() == client && current.commit.media_type == commit.media_type
    }) && !history::has_correction(view.as_ref(), &ObjectScope::containing(key), None)?)
}

fn commit_permission(context: &RequestContext<'_>, commit: &CommitRecord) -> Permission {
    let study = commit
        .key
        .study()
        .filter(|_| commit.key.document().is_some());
    let correction_key_of = |study| {
        let keyring = context.node.parts.keys.for_read().ok()?;
        keyring
            .catalog_key(&correction_key(&commit.key.tenant, study))
            .ok()
    };
    let is_correction = commit.media_type == CORRECTION
        || study.and_then(correction_key_of).as_ref() == Some(&commit.key);
    if is_correction {
        Permission::CURATE.for_action("correct")
    } else {
        Permission::STORE
    }
}

/// Returns the permission for a deletion. `Permission::STORE` is sufficient to delete a single
/// version of temporary data (see `is_disposable`).
fn delete_permission(
    context: &RequestContext<'_>,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Permission, Error> {
    if version.is_none()
        || context.is_allowed(
            Permission::DELETE,
            GrantScope::from_object_scope(&ObjectScope::containing(key)),
        )
    {
        return Ok(Permission::DELETE);
    }
    let view = context.node.view()?;
    // If the version no longer exists, use the media type of the current version, provided that the
    // current version is newer.
    let newer =
        objects::lookup(view.as_ref(), key, None)?.filter(|newest| Some(newest.version) > version);
    let target = objects::lookup(view.as_ref(), key, version)?.or(newer);
    Ok(
        if target.is_some_and(|stored| is_disposable(&stored.commit.media_type)) {
            Permission::STORE
        } else {
            Permission::DELETE
        },
    )
}

/// Returns the studies that `command` sends to a peer.
fn sent_studies(command: &Command) -> Vec<ObjectScope> {
    match command.governance() {
        Some(GovernanceCommand::Task(study, v1::job_task::Kind::Send(_))) => vec![study.clone()],
        Some(GovernanceCommand::StartJob { steps, .. } | GovernanceCommand::Request(steps)) => {
            steps.iter().flat_map(sent_studies).collect()
        }
        _ => Vec::new(),
    }
}

/// Returns the study whose retention dates `command` sets, if any.
fn assessed_study(command: &Command) -> Option<&ObjectScope> {
    let Command::Governance(governance) = command else {
        return None;
    };
    if let GovernanceCommand::Retain { scope: study, .. } = &**governance {
        Some(study)
    } else {
        None
    }
}
