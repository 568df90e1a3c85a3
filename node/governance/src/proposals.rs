//! Authorization of proposals, according to the rule of each command in [`pacsvault_authz::command`].
//!
//! **Invariants.** A user appears in the origin of a proposal only if the request carries that user's token. Requesting an
//! approval, and giving it, require every permission that the commands themselves require.

use pacsvault_authz::{
    GrantScope, Permission,
    command::{self, Requirement},
    policy::check_not_blocked,
};
use pacsvault_catalog::{approval, objects};
use pacsvault_model::{
    catalog::{
        self, Command, CommitRecord, Outcome, Rejection,
        command::{Govern, Rewrap, Wrapped},
        recovery,
    },
    documents::{CORRECTION, SERIES_INDEX, correction_of, is_disposable},
    ids::{Extent, ObjectKey, VersionNumber},
    origin::{PERSON, Principal},
    wire::{Invalid, Proposal},
};
use pacsvault_ports::peer::{Method, Reply, Request, RequestError, rejected};

use crate::{
    assessment,
    context::RequestContext,
    error::{Error, denied},
    rules,
};

/// Authorizes a proposal, sets its origin, and submits it.
pub async fn propose(context: &RequestContext<'_>, mut proposal: Proposal) -> Result<Reply, Error> {
    context.require_within(Method::Propose.permission(), GrantScope::Anywhere, None).await?;
    let is_forwarded = matches!(context.caller, Principal::Node(_)) && context.actor.is_none();
    let at_leader = command::check_route(&context.caller, &context.requester, is_forwarded, &proposal)?;
    let dated: Vec<Extent> = proposal.iter().filter_map(dated_study).cloned().collect();
    // A node that has the keys evaluates the rules itself instead of trusting the proposed dates.
    if !dated.is_empty() && context.node.parts.keys.to_read().is_ok() {
        if dated.len() < proposal.commands.len() {
            return Err(denied("retention dates cannot be submitted together with other catalog changes"));
        }
        let is_done = Box::pin(assessment::assess(context.node, dated)).await?;
        let outcome =
            if is_done { Outcome::Done } else { Outcome::Rejected(Rejection::Changed("the keyring".to_owned())) };
        return Ok(Reply::Propose(vec![outcome; proposal.commands.len()]));
    }
    for command in proposal.iter() {
        match command {
            Command::Rewrap(rewrap) => check_rewrap(context, rewrap)?,
            Command::Commit(seal) => check_index(context, seal)?,
            Command::Stage(stage) => check_index(context, &stage.seal)?,
            _ => {}
        }
    }
    if is_forwarded {
        return context.pass(Request::Propose(proposal)).await;
    }
    if proposal.iter().any(|command| matches!(command, Command::Govern(_))) {
        Box::pin(context.node.confirm()).await?;
    }
    let mut required = Vec::new();
    proposal.iter().try_for_each(|command| collect_permissions(context, command, &mut required))?;
    required.dedup();
    for (permission, about) in &required {
        context.require(*permission, about.as_ref()).await?;
    }
    proposal.origin.principal = context.requester.principal.clone();
    match context.requester.on_behalf_of() {
        Some(subject) => proposal.origin.on_behalf_of.clone_from(subject),
        None if proposal.origin.on_behalf_of.starts_with(PERSON) => {
            return Err(denied("acting on behalf of a user/ subject requires that user's token"));
        }
        None => {}
    }
    if !at_leader {
        return context.pass(Request::Propose(proposal)).await;
    }
    let outcomes = context.node.replica()?.propose_local(proposal).await;
    let told = |fault: RequestError| RequestError {
        message: format!("this operation must be sent directly to the leader: {fault}"),
        ..fault
    };
    Ok(Reply::Propose(outcomes.map_err(told)?))
}

/// Appends the permissions that `command` requires, each with its scope. `None` stands for the cluster.
fn collect_permissions(
    context: &RequestContext<'_>,
    command: &Command,
    required: &mut Vec<(Permission, Option<Extent>)>,
) -> Result<(), Error> {
    check_new_policy(context, command)?;
    match command::rule(command).requirement {
        Requirement::One(permission, resource) => required.push((permission, resource.extent())),
        Requirement::All(permissions, resource) => {
            required.extend(permissions.iter().map(|permission| (*permission, resource.extent())));
        }
        Requirement::Commit(commit) => {
            required.push((commit_permission(context, commit), Some(Extent::of(&commit.key))));
        }
        Requirement::Delete(key, version) => {
            required.push((delete_permission(context, key, version)?, Some(Extent::of(key))));
        }
        Requirement::Rewrap => {
            let can_verify = context.node.parts.keys.to_read().is_ok();
            required.push((if can_verify { Permission::OPERATE } else { Permission::CONTROL }, None));
        }
        Requirement::Commands(commands) => {
            catalog::approval::check(commands).map_err(|why| rejected(&why))?;
            for command in commands {
                collect_permissions(context, command, required)?;
            }
        }
        Requirement::PendingRequest(digest) => {
            let request = approval::request(context.node.view()?.as_ref(), digest)?;
            let request = request.ok_or_else(|| denied(format!("approval request {digest} is not pending")))?;
            for command in &catalog::approval::commands(&request)? {
                collect_permissions(context, command, required)?;
            }
        }
        Requirement::Internal => return Err(denied("only nodes can submit this catalog change")),
    }
    Ok(())
}

/// If `command` installs an access policy, checks its retention rules, and that an update does not block the requester.
fn check_new_policy(context: &RequestContext<'_>, command: &Command) -> Result<(), Error> {
    let Command::Govern(govern) = command else { return Ok(()) };
    let (Govern::SetPolicy(policy) | Govern::Recover(recovery::Step::End(policy))) = &**govern else { return Ok(()) };
    policy.message().tenants.iter().try_for_each(|tenant| rules::check(&tenant.retention_rules))?;
    if matches!(**govern, Govern::SetPolicy(_)) && check_not_blocked(policy, &context.requester).is_err() {
        return Err(Invalid::new("blocked", "you cannot block yourself; another operator must do it").into());
    }
    Ok(())
}

fn commit_permission(context: &RequestContext<'_>, seal: &CommitRecord) -> Permission {
    let study = seal.key.study().filter(|_| seal.key.document().is_some());
    let correction =
        |study| Some(context.node.parts.keys.to_read().ok()?.catalog_key(&correction_of(&seal.key.tenant, study)));
    let corrects = seal.media_type == CORRECTION || study.and_then(correction).as_ref() == Some(&seal.key);
    if corrects { Permission::CURATE.for_action("correct") } else { Permission::STORE }
}

/// Returns the permission for a deletion. Writers can delete individual versions of disposable documents.
fn delete_permission(
    context: &RequestContext<'_>,
    key: &ObjectKey,
    version: Option<VersionNumber>,
) -> Result<Permission, Error> {
    if version.is_none() || context.may(Permission::DELETE, GrantScope::of(&Extent::of(key))) {
        return Ok(Permission::DELETE);
    }
    let view = context.node.view()?;
    // If the version no longer exists, the media type of the newer version decides.
    let newer = objects::lookup(view.as_ref(), key, None)?.filter(|newest| Some(newest.version) > version);
    let found = objects::lookup(view.as_ref(), key, version)?.or(newer);
    Ok(if found.is_some_and(|it| is_disposable(&it.commit.media_type)) {
        Permission::STORE
    } else {
        Permission::DELETE
    })
}

/// A gateway writes the index of a series seconds after it has seen the images. By then their study may be erased, and the index
/// would bring its patient back.
fn check_index(context: &RequestContext<'_>, seal: &CommitRecord) -> Result<(), Error> {
    let is_index = seal.media_type == SERIES_INDEX && seal.key.document().is_some();
    if is_index && objects::objects_in(context.node.view()?.as_ref(), &Extent::of(&seal.key))? == 0 {
        return Err(rejected(&Rejection::NotAllowed(
            "cannot store a series index for a study that has no objects".to_owned(),
        ))
        .into());
    }
    Ok(())
}

/// Checks the new value if this node has the keys, because replacing a key with garbage would destroy the data.
fn check_rewrap(context: &RequestContext<'_>, rewrap: &Rewrap) -> Result<(), Error> {
    let Ok(keyring) = context.node.parts.keys.to_read() else { return Ok(()) };
    let is_same = match &rewrap.what {
        Wrapped::Shared(it) => {
            keyring.shared(&it.tenant, &it.study, &rewrap.after)?
                == keyring.shared(&it.tenant, &it.study, &rewrap.before)?
        }
        Wrapped::Key(instance) => {
            let found = objects::by_instance(context.node.view()?.as_ref(), *instance)?;
            let Some(mut found) = found.filter(|found| found.deleted.is_none()) else { return Ok(()) };
            found.commit.encryption.key = rewrap.after.clone();
            keyring.details(&found.commit).map(|_| true)?
        }
    };
    if is_same { Ok(()) } else { Err(denied("the rewrapped value does not match the original")) }
}

fn dated_study(command: &Command) -> Option<&Extent> {
    let Command::Govern(govern) = command else { return None };
    if let Govern::Retain { extent, .. } = &**govern { Some(extent) } else { None }
}
