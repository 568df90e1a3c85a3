//! The entry point of every request: identifies the requester, applies the declared
//! [`Authorization`], and calls the handler.
//!
//! # Invariants
//!
//! - A shard request is authorized for the tenant in the shard's label (see
//!   [`crate::shard_access`]). A successful read is audited when the client looks up the object,
//!   not for each shard.
//! - A request with the secret of a share link is served only by [`crate::share`], unless it is a
//!   request for the layout.

use std::{sync::Arc, time::Duration};

use futures::future::{Either, select};
use pacsvault_authz::{GrantScope, Permission, Requester, policy::decide};
use pacsvault_model::{
    ids::{Digest, ObjectKey, ObjectScope, Tenant},
    origin::Principal,
    wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    env::timeout,
    node_request,
    peer::{
        ActorUse, Authorization, Check, Class, ErrorCode, Method, PolicyFreshness, Reply, Request,
        RequestError, Service,
    },
    trace_context::{Actor, TraceContext, current_actor},
};

use crate::{
    access, alarms, arrival, audit, buckets, config, conflicts, content,
    context::{Authorized, RequestContext, count_unrecorded_denial},
    erasure,
    error::{Error, denied, replace_unless_permanent},
    failure_reports, feed,
    governance::Governance,
    identity, isolated, jobs, key_rotation,
    local::LocalNode,
    members, nearline, patients, proposals, protection, quarantine, retention, review,
    shard_access, share, usage, weak_settings,
};

/// How long a shard read waits for a leader to confirm the policy. The reader can use other shards,
/// and would exclude this node from new writes if the request timed out.
const SHARD_READ_CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The service that a node exposes to its peers and clients.
pub struct Guard(pub Arc<Governance>);

impl Guard {
    /// Serves a request with all checks, including those that wait for a leader or the audit log.
    fn serve(
        &self,
        caller: Principal,
        actor: Option<Arc<Actor>>,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let governance = self.0.clone();
        // The node sends any follow-up requests in its own name.
        Box::pin(TraceContext::current().with_actor(None).attach(async move {
            let node = &governance.node;
            let allows_stale = actor
                .as_deref()
                .is_some_and(|actor| isolated::allows_stale(&caller, actor, &request));
            let result = if allows_stale {
                Box::pin(serve_allowing_stale(node, caller, actor, request)).await
            } else {
                serve_request(node, caller, actor, request, false).await
            };
            let mut reply = result.map_err(|Error(error)| error)?;
            isolated::add_status(node, &mut reply);
            Ok(reply)
        }))
    }

    /// Reads a shard on the fast path. Its tenant is known only after the read. If the certificate
    /// alone does not allow that tenant, the request is served again with all checks.
    fn read_shard(
        &self,
        requester: Requester,
        actor: Option<Arc<Actor>>,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let guard = Self(self.0.clone());
        let service = &self.0.node.parts.service;
        let read = service.handle(requester.principal.clone(), request.clone());
        Box::pin(TraceContext::current().attach(async move {
            let reply = read.await?;
            if let Reply::GetShard(shard) = &reply
                && shard_access::allows_read(&guard.0.node, &requester, &shard.header)
            {
                return Ok(reply);
            }
            guard.serve(requester.principal, actor, request).await
        }))
    }
}

impl Service for Guard {
    fn handle(
        &self,
        caller: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let actor = current_actor();
        let fast_path_permission = match (&request, &caller) {
            _ if actor.as_deref().is_some_and(share::has_share_secret) => None,
            (Request::Raft(_) | Request::Heartbeat(_) | Request::ReadIndex, Principal::Node(_)) => {
                Some(Permission::STATUS)
            }
            (Request::PutShard(_), _) => Some(Method::PutShard.permission()),
            (Request::GetShard(_), caller)
                if self.0.node.may_serve_shards(caller) || matches!(caller, Principal::Node(_)) =>
            {
                Some(Method::GetShard.permission())
            }
            _ => None,
        };
        let certificate_only = Requester::new(caller);
        // Raft and shard traffic takes a fast path if the certificate alone authorizes it.
        if fast_path_permission.is_some_and(|permission| {
            decide(
                &self.0.node.policy(),
                &certificate_only,
                permission,
                GrantScope::Anywhere,
            )
            .is_ok()
        }) {
            let node = &self.0.node;
            let is_from_node = matches!(certificate_only.principal, Principal::Node(_));
            let writable_shard = match &request {
                Request::PutShard(put) if is_from_node => {
                    shard_access::coordinated_write(actor.as_deref(), put)
                }
                Request::PutShard(put) => shard_access::check_write(node, &certificate_only, put),
                _ => None,
            };
            if let Some(shard) = writable_shard {
                let caller = certificate_only.principal;
                return shard_access::write(node, caller, actor.as_deref(), &shard, request);
            }
            match &request {
                _ if is_from_node => {
                    return node
                        .parts
                        .service
                        .handle(certificate_only.principal, request);
                }
                Request::GetShard(_) => return self.read_shard(certificate_only, actor, request),
                _ => {}
            }
        }
        // A write uses other nodes instead of waiting for a new node to receive the catalog.
        if matches!(request, Request::PutShard(_))
            && !matches!(certificate_only.principal, Principal::Node(_))
            && let Err(error) = self.0.node.ensure_has_policy()
        {
            return Box::pin(std::future::ready(Err(error)));
        }
        self.serve(certificate_only.principal, actor, request)
    }

    fn handle_remote(
        &self,
        caller: Principal,
        key: Option<Digest>,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let Principal::Node(sender) = caller else {
            return self.handle(caller, request);
        };
        // The actor of a shard write grants nothing. It only selects whose limit applies.
        let actor = current_actor()
            .filter(|_| matches!(request, Request::PutShard(_)))
            .map(|actor| actor.sender_only());
        let guard = Self(self.0.clone());
        Box::pin(
            TraceContext::current()
                .with_actor(actor)
                .attach(async move {
                    let response = members::serve(&guard.0.node, &guard, sender, key, request);
                    response.await.map_err(|Error(error)| error)
                }),
        )
    }

    fn is_revoked(&self, caller: &Principal, key: Digest) -> bool {
        if let Principal::Node(name) = caller {
            return members::is_revoked(&self.0.node, name, key);
        }
        members::has_other_key(&self.0.node, caller, key)
    }

    fn admit_revoked(
        &self,
        caller: &Principal,
        key: Digest,
        method: Option<Method>,
    ) -> Result<(), RequestError> {
        let Principal::Node(sender) = caller else {
            // The error is temporary, because this replica may not have a new enrollment yet.
            let text = format!(
                "{caller} is enrolled with another key; enroll again with a new join token"
            );
            return Err(RequestError::new(Class::Retry, ErrorCode::NotMember, text));
        };
        members::admit_revoked(&self.0.node, sender, key, method).map_err(|Error(error)| error)
    }

    fn check_originals(
        &self,
        caller: Principal,
        key: &ObjectKey,
        is_required: bool,
    ) -> BoxFuture<'static, Result<bool, RequestError>> {
        let request = v1::CheckAccessRequest {
            original_scope: ObjectScope::containing(key).to_string(),
            require_originals: is_required,
            ..Default::default()
        };
        let response = self.handle(caller, Request::CheckAccess(Box::new(request)));
        Box::pin(async move {
            Ok(matches!(response.await?, Reply::CheckAccess(access) if access.may_access_originals))
        })
    }

    fn before_upload(
        &self,
        caller: Principal,
        tenant: &Tenant,
    ) -> BoxFuture<'static, Result<(), RequestError>> {
        let request = v1::CheckAccessRequest {
            write_tenant: tenant.to_string(),
            require_role: false,
            ..Default::default()
        };
        let response = self.handle(caller, Request::CheckAccess(Box::new(request)));
        Box::pin(async move {
            response
                .await
                .err()
                .filter(RequestError::is_denial)
                .map_or(Ok(()), Err)
        })
    }
}

/// Serves a request that accepts a stale response if the node is isolated.
async fn serve_allowing_stale(
    node: &LocalNode,
    caller: Principal,
    actor: Option<Arc<Actor>>,
    mut request: Request,
) -> Result<Reply, Error> {
    if request.is_read_only() && !node.is_isolated() {
        // If the link has just failed, the read waits for a leader in vain and must start again.
        let read = serve_request(node, caller.clone(), actor.clone(), request.clone(), false);
        let isolation = isolated::wait_until_isolated(node);
        if let Either::Left((result, _)) = select(Box::pin(read), Box::pin(isolation)).await {
            return result;
        }
    }
    let since = match node.active_isolation() {
        Some(isolation) => isolation.admit()?,
        None => None,
    };
    if since.is_some() {
        isolated::read_locally(&mut request);
    }
    let reply = serve_request(node, caller, actor, request, since.is_some()).await?;
    Ok(reply.with_stale_since(since))
}

async fn serve_request(
    node: &LocalNode,
    caller: Principal,
    actor: Option<Arc<Actor>>,
    request: Request,
    is_stale: bool,
) -> Result<Reply, Error> {
    let share_actor = actor.as_deref().filter(|actor| {
        share::has_share_secret(actor) && !matches!(request, Request::GetLayout(_))
    });
    if let Some(actor) = share_actor {
        return Box::pin(serve_share_link(node, caller, actor, request)).await;
    }
    let authorization = request.authorization();
    match authorization.policy {
        PolicyFreshness::Local => {}
        PolicyFreshness::RecentOrIsolated if is_stale => {}
        PolicyFreshness::Recent
            if matches!(request, Request::GetShard(_)) && node.may_serve_shards(&caller) => {}
        PolicyFreshness::Recent | PolicyFreshness::RecentOrIsolated => {
            ensure_recent_policy(node, &caller, actor.is_some(), &request).await?
        }
        PolicyFreshness::Latest => node.confirm_with_leader().await?,
    }
    let actor = match authorization.actor {
        ActorUse::Always => actor,
        ActorUse::UnlessFromNode => actor.filter(|_| !matches!(caller, Principal::Node(_))),
        ActorUse::Never => None,
    };
    let requester = identity::identify(node, &caller, actor.as_deref()).await?;
    let context = RequestContext {
        node,
        caller,
        requester,
        actor,
        has_recorded_denial: false.into(),
        is_stale,
    };
    dispatch(&context, authorization, request)
        .await
        .inspect_err(|error| count_unrecorded_denial(&context, error))
}

/// Serves a request whose `actor` presents the secret of a share link.
async fn serve_share_link(
    node: &LocalNode,
    caller: Principal,
    actor: &Actor,
    request: Request,
) -> Result<Reply, Error> {
    isolated::check_share_links(node)?;
    ensure_recent_policy(node, &caller, true, &request).await?;
    let requester = identity::identify(
        node,
        &caller,
        Some(&Actor {
            token: String::new(),
            ..actor.clone()
        }),
    )
    .await?;
    let context = RequestContext {
        node,
        caller,
        requester,
        actor: Some(Arc::new(Actor {
            client_endpoint: actor.client_endpoint,
            ..Actor::default()
        })),
        has_recorded_denial: false.into(),
        is_stale: false,
    };
    share::serve_share_request(context, Digest::of(actor.token.as_bytes()), request).await
}

/// Fails if this node's policy may be out of date and no leader can confirm it. A proposal that a
/// node sends without an `Actor`, such as one that it forwards to the leader, is exempt.
async fn ensure_recent_policy(
    node: &LocalNode,
    caller: &Principal,
    has_actor: bool,
    request: &Request,
) -> Result<(), RequestError> {
    let max_staleness_s = node.policy().max_staleness_s();
    let is_forwarded =
        !has_actor && matches!((caller, request), (Principal::Node(_), Request::Propose(_)));
    if is_forwarded || node.has_recent_policy() {
        return Ok(());
    }
    let confirmation = node.confirm_with_leader();
    let result = if matches!(request, Request::GetShard(_)) {
        let timed_out = || {
            RequestError::new(
                Class::Retry,
                ErrorCode::ReplicaLagging,
                "its replica has not caught up",
            )
        };
        timeout(
            node.parts.env.as_ref(),
            SHARD_READ_CONFIRMATION_TIMEOUT,
            confirmation,
        )
        .await
        .unwrap_or_else(|| Err(timed_out()))
    } else {
        confirmation.await
    };
    result.map_err(|error| {
        let text = format!(
            "cannot authorize the request: this node has had no contact with a leader for \
             {max_staleness_s} s, so its access policy may be out of date: {error}"
        );
        replace_unless_permanent(
            error,
            RequestError::new(Class::Retry, ErrorCode::PolicyStale, text),
        )
    })
}

/// Checks the permission, unless `authorization` leaves the check to a later step, and calls the
/// handler.
///
/// Every handler must return an [`Authorized`] response. A handler that is declared with
/// [`Check::Handler`] obtains the permit from its own check. Any other handler uses the permit from
/// the check that is made here.
async fn dispatch(
    context: &RequestContext<'_>,
    authorization: Authorization,
    request: Request,
) -> Result<Reply, Error> {
    let Authorization {
        permission, check, ..
    } = authorization;
    let permit = match check {
        Check::AnyTenant => Some(
            context
                .require_within(permission, GrantScope::Anywhere, None)
                .await?,
        ),
        Check::Cluster => Some(
            context
                .require_within(permission, GrantScope::Cluster, None)
                .await?,
        ),
        Check::NotBlocked => Some(context.require_not_blocked(permission).await?),
        Check::Content => return content::read(context, permission, request).await,
        Check::PerCommand => {
            let Request::Propose(proposal) = request else {
                return Err(denied("the request is not a proposal"));
            };
            return proposals::propose(context, proposal).await;
        }
        Check::Handler => None,
    };
    let guard_permit = || permit.ok_or_else(|| denied("the request has no permission check"));
    // The handlers' futures are boxed so that their state does not enlarge this function's future,
    // which shard requests also use.
    let reply: Authorized<Reply> = match request {
        Request::CheckAccess(request) => Box::pin(access::check_access(context, *request))
            .await?
            .into_reply(Reply::CheckAccess),
        Request::GetOverview(request) => Box::pin(access::get_overview(context, *request))
            .await?
            .into_reply(Reply::GetOverview),
        Request::RequestEmergencyAccess(request) => {
            Box::pin(access::grant_emergency_access(context, *request))
                .await?
                .into_reply(Reply::RequestEmergencyAccess)
        }
        Request::ExplainRetention(request) => {
            Box::pin(retention::explain_retention(context, *request))
                .await?
                .into_reply(Reply::ExplainRetention)
        }
        Request::PlanJob(request) => Box::pin(jobs::plan::plan_job(context, *request))
            .await?
            .into_reply(Reply::PlanJob),
        Request::ListJobs(request) => Box::pin(jobs::status::list_jobs(context, *request))
            .await?
            .into_reply(Reply::ListJobs),
        Request::PlaceHold(request) => Box::pin(retention::place_hold(context, *request))
            .await?
            .into_reply(Reply::PlaceHold),
        Request::GetStudyView(request) => Box::pin(content::get_study_view(context, *request))
            .await?
            .into_reply(Reply::GetStudyView),
        Request::DescribeArrival(request) => Box::pin(arrival::describe(context, *request))
            .await?
            .into_reply(Reply::DescribeArrival),
        Request::ListSenders(request) => Box::pin(arrival::list_senders(context, *request))
            .await?
            .into_reply(Reply::ListSenders),
        Request::GetPatient(request) => Box::pin(patients::get_patient(context, *request))
            .await?
            .into_reply(Reply::GetPatient),
        Request::ChangePatient(request) => Box::pin(patients::change_patient(context, *request))
            .await?
            .into_reply(Reply::ChangePatient),
        Request::ListConflicts(request) => Box::pin(conflicts::list_conflicts(context, *request))
            .await?
            .into_reply(Reply::ListConflicts),
        Request::ListNearline(_) => Box::pin(nearline::list(context))
            .await?
            .into_reply(Reply::ListNearline),
        Request::ListReviewItems(request) => Box::pin(review::list_items(context, *request))
            .await?
            .into_reply(Reply::ListReviewItems),
        Request::ReadFeed(request) => Box::pin(feed::read_feed(context, *request))
            .await?
            .into_reply(Reply::ReadFeed),
        Request::ExportChanges(request) => Box::pin(protection::export_changes(context, *request))
            .await?
            .into_reply(Reply::ExportChanges),
        Request::VerifyErasure(request) => Box::pin(erasure::verify_erasure(context, *request))
            .await?
            .into_reply(Reply::VerifyErasure),
        Request::ReadAuditLog(request) => Box::pin(audit::read_audit_log(context, *request))
            .await?
            .into_reply(Reply::ReadAuditLog),
        Request::CreateShare(request) => Box::pin(share::create_share(context, *request))
            .await?
            .into_reply(Reply::CreateShare),
        Request::ListShares(request) => Box::pin(share::list_shares(context, *request))
            .await?
            .into_reply(Reply::ListShares),
        Request::ListBuckets(request) => Box::pin(buckets::list_buckets(context, *request))
            .await?
            .into_reply(Reply::ListBuckets),
        Request::ListObjects(request) => Box::pin(buckets::list_objects(context, *request))
            .await?
            .into_reply(Reply::ListObjects),
        Request::ListChangedObjects(request) => {
            Box::pin(buckets::list_changed_objects(context, *request))
                .await?
                .into_reply(Reply::ListChangedObjects)
        }
        Request::ListUploads(request) => Box::pin(buckets::list_uploads(context, *request))
            .await?
            .into_reply(Reply::ListUploads),
        Request::GetAccessKey(request) => Box::pin(buckets::get_access_key(context, *request))
            .await?
            .into_reply(Reply::GetAccessKey),
        Request::GetConfig(request) => Box::pin(config::get_config(context, *request))
            .await?
            .into_reply(Reply::GetConfig),
        Request::RunGatewayTask(task) => Box::pin(config::run_gateway_task(context, *task))
            .await?
            .into_reply(Reply::RunGatewayTask),
        Request::GetUsage(request) => Box::pin(usage::get_usage(context, *request))
            .await?
            .into_reply(Reply::GetUsage),
        Request::GetProtectionStatus(_) => Box::pin(protection::get_protection_status(context))
            .await?
            .into_reply(Reply::GetProtectionStatus),
        Request::ReportGatewaySettings(request) => {
            weak_settings::report_gateway_settings(context, guard_permit()?, *request)?
                .into_reply(Reply::ReportGatewaySettings)
        }
        Request::GetWeakSettings(_) => weak_settings::get_weak_settings(context, guard_permit()?)
            .into_reply(Reply::GetWeakSettings),
        Request::GetKeyUsage(request) => {
            let permit = guard_permit()?;
            Box::pin(key_rotation::get_key_usage(context, permit, *request))
                .await?
                .into_reply(Reply::GetKeyUsage)
        }
        Request::EncryptSecret(request) => {
            buckets::encrypt_secret(context, guard_permit()?, *request)?
                .into_reply(Reply::EncryptSecret)
        }
        Request::ReportAuthenticationFailures(request) => {
            let permit = guard_permit()?;
            Box::pin(failure_reports::report_authentication_failures(
                context, permit, *request,
            ))
            .await?
            .into_reply(Reply::ReportAuthenticationFailures)
        }
        Request::OpenShare(_) => {
            return Err(denied("this operation requires the secret of a share link"));
        }
        // The service does not check permissions, so the permit must be obtained before the request
        // is passed to it.
        node_request!() => {
            let permit = guard_permit()?;
            shard_access::authorize_cache_use(context, &request).await?;
            if let Request::AcknowledgeWarning(request) = &request {
                Box::pin(alarms::acknowledge(context, request)).await?;
            }
            let reply = if matches!(request, Request::GetShard(_) | Request::PutShard(_)) {
                shard_access::serve(context, request).await?
            } else if let Request::SendGatewayHeartbeat(heartbeat) = request {
                Box::pin(config::serve_heartbeat(context, heartbeat)).await?
            } else if matches!(request, Request::Health) {
                quarantine::hide_scopes(context, context.call_service(request).await?)
            } else {
                context.call_service(request).await?
            };
            Authorized::new(permit, reply)
        }
    };
    Ok(reply.into_inner())
}
