//! The context of one request, through which handlers check permissions and write audit records.
//!
//! # Invariants
//!
//! - The `require` methods return a denial only after the node has tried to obtain the latest
//!   policy.
//! - [`RequestContext::record`] succeeds only if a committed audit record covers the access, or if
//!   the cluster version has no audit log yet. An isolated node uses its audit journal instead for
//!   stale requests and for denials.
//! - Only this module can create a [`Permit`], and it does so only after a check has passed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{check_not_blocked, decide},
};
use pacsvault_catalog::{audit, gateways, read_limit};
use pacsvault_model::{
    catalog::{audit::AccessEvent, command::GovernanceCommand},
    ids::{ObjectScope, Tenant},
    origin::{Origin, Principal, Source},
    policy::{BACKUP, ReadLimit},
    wire::InvalidField,
};
use pacsvault_ports::{
    auth_failures::Reason,
    env::timeout,
    peer::{Class, ErrorCode, Reply, Request, RequestError},
    trace_context::{Actor, current_connection},
};

use crate::{
    error::{Error, denied, replace_unless_permanent},
    failure_quota::Limits,
    failures,
    local::LocalNode,
};

/// The timeout for recording a denial, whose failure does not affect the response.
const BEST_EFFORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum length of free text, such as the reason for a legal hold or the recipient of a share
/// link.
const REASON_BYTES_MAX: usize = 1_000;

/// The number of denials that get their own record, for each requester and for the whole node.
const DENIAL_LIMITS: Limits = Limits {
    per_subject: 200,
    total: 2_000,
};

/// Evidence that a request has passed one of the `require` methods of [`RequestContext`].
///
/// A permit does not record the permission or the scope. The handler must still choose them
/// correctly, and must make the check before it changes any state.
pub struct Permit(());

/// A response to a request that has passed a permission check.
///
/// The guard accepts only this type from a handler, so a handler that can succeed without a check
/// does not compile.
pub struct Authorized<T>(T);

impl<T> Authorized<T> {
    pub fn new(_permit: Permit, response: T) -> Self {
        Self(response)
    }

    /// Wraps the response in its variant of [`Reply`].
    pub fn into_reply(self, variant: fn(Box<T>) -> Reply) -> Authorized<Reply> {
        Authorized(variant(Box::new(self.0)))
    }

    pub fn into_inner(self) -> T {
        self.0
    }
}

/// One request and the identities behind it.
pub struct RequestContext<'a> {
    pub node: &'a LocalNode,
    /// The identity in the certificate of the connection.
    pub caller: Principal,
    /// The identities whose permissions are checked.
    pub requester: Requester,
    /// The caller's unverified statement of whom it acts for and for what purpose.
    pub actor: Option<Arc<Actor>>,
    /// Whether [`Self::record_denial`] has been called. The guard counts any other denial.
    pub has_recorded_denial: AtomicBool,
    /// Whether an isolated node serves the request from its own replica.
    pub is_stale: bool,
}

impl RequestContext<'_> {
    /// Passes an authorized request to the node's service.
    pub async fn call_service(&self, request: Request) -> Result<Reply, Error> {
        Ok(self
            .node
            .parts
            .service
            .handle(self.caller.clone(), request)
            .await?)
    }

    /// Returns the origin under which this request's commands enter the Raft log.
    pub fn origin(&self) -> Result<Origin, RequestError> {
        let principal = self.requester.principal.clone();
        let on_behalf_of = self.requester.on_behalf_of().cloned().unwrap_or_default();
        Ok(Origin {
            principal,
            on_behalf_of,
            source: source_of(self),
            ..self.node.replica()?.origin()
        })
    }

    /// Checks a permission against the local policy, without waiting for a newer one or recording a
    /// denial.
    pub fn is_allowed(&self, permission: Permission, scope: GrantScope<'_>) -> bool {
        decide(&self.node.policy(), &self.requester, permission, scope).is_ok()
    }

    /// Denies the request if one of its identities is blocked. The audit record of a denial names
    /// the action of `permission`.
    ///
    /// This check requires no role. Use it only if the response contains no tenant data. The
    /// response may describe the requester, and may contain the settings that every client needs in
    /// order to connect.
    pub async fn require_not_blocked(&self, permission: Permission) -> Result<Permit, Error> {
        match check_not_blocked(&self.node.policy(), &self.requester) {
            Ok(()) => Ok(Permit(())),
            Err(_) => {
                self.require_within(permission, GrantScope::Anywhere, None)
                    .await
            }
        }
    }

    /// Denies the request unless the requester has the permission for `target`. `None` stands for
    /// the cluster.
    pub async fn require(
        &self,
        permission: Permission,
        target: Option<&ObjectScope>,
    ) -> Result<Permit, Error> {
        self.require_within(
            permission,
            target.map_or(GrantScope::Cluster, GrantScope::from_object_scope),
            target,
        )
        .await
    }

    /// Denies the request unless the requester has the permission in at least one tenant.
    ///
    /// Use it only if the request has no single scope to check. The handler must then call
    /// [`Self::is_allowed`] for each item, and omit the items that the requester is not allowed to
    /// see.
    pub async fn require_for_filtered_results(
        &self,
        permission: Permission,
    ) -> Result<Permit, Error> {
        self.require_within(permission, GrantScope::Anywhere, None)
            .await
    }

    /// Denies the request unless the requester has the permission in `scope`. The audit record of a
    /// denial names `target`.
    pub async fn require_within(
        &self,
        permission: Permission,
        scope: GrantScope<'_>,
        target: Option<&ObjectScope>,
    ) -> Result<Permit, Error> {
        if !self.is_allowed(permission, scope) {
            Box::pin(self.recheck_or_deny(permission, scope, target, "")).await?;
        }
        Ok(Permit(()))
    }

    /// Like [`Self::require`], but the audit record of a denial also contains `detail`, which names
    /// an object within `target`.
    pub async fn require_for_object(
        &self,
        permission: Permission,
        target: Option<&ObjectScope>,
        detail: &str,
    ) -> Result<Permit, Error> {
        let scope = target.map_or(GrantScope::Cluster, GrantScope::from_object_scope);
        if !self.is_allowed(permission, scope) {
            Box::pin(self.recheck_or_deny(permission, scope, target, detail)).await?;
        }
        Ok(Permit(()))
    }

    /// Waits briefly for the replica to catch up, because it may not have a recent grant yet.
    pub async fn catch_up(&self) {
        self.node.catch_up().await;
    }

    /// Tries to obtain the latest policy, and checks the permission again. If the permission is
    /// still missing, records and returns the denial.
    async fn recheck_or_deny(
        &self,
        permission: Permission,
        scope: GrantScope<'_>,
        target: Option<&ObjectScope>,
        detail: &str,
    ) -> Result<(), Error> {
        self.catch_up().await;
        let policy = self.node.policy();
        let Err(denial) = decide(&policy, &self.requester, permission, scope) else {
            return Ok(());
        };
        self.node.ensure_has_policy()?;
        self.record_denial(AccessEvent {
            detail: detail.to_owned(),
            ..self.describe_access(permission.action, target.cloned())
        })
        .await;
        Err(denial.into_error(&policy, permission, scope).into())
    }

    /// Writes a denied access to the audit log. If that exceeds the requester's quota or
    /// [`BEST_EFFORT_TIMEOUT`], the denial is counted and later recorded without its target.
    pub async fn record_denial(&self, event: AccessEvent) {
        self.has_recorded_denial.store(true, Ordering::Relaxed);
        let node = self.node;
        let denial = AccessEvent {
            denied: true,
            ..event
        };
        let is_new = || {
            if let Some(isolation) = node.active_isolation() {
                return Ok(!isolation.has_recorded(&self.origin()?, &denial));
            }
            let unrecorded = audit::unrecorded_scopes(
                node.view()?.as_ref(),
                &self.origin()?,
                &denial,
                node.now()?,
            )?;
            Ok::<_, Error>(!unrecorded.is_empty())
        };
        // A denial that is already recorded does not count toward the rate limit. Otherwise, a
        // client could repeat one request to keep other denials out of the audit log.
        if !is_new().unwrap_or(true) {
            return;
        }
        let env = node.parts.env.as_ref();
        let is_recorded = try_reserve_denial(self)
            && matches!(
                timeout(env, BEST_EFFORT_TIMEOUT, self.record(denial)).await,
                Some(Ok(()))
            );
        if !is_recorded {
            count_denial(self);
        }
    }

    /// Describes an access by this requester, in the form that [`Self::record`] accepts.
    pub fn describe_access(
        &self,
        action: &str,
        scopes: impl IntoIterator<Item = ObjectScope>,
    ) -> AccessEvent {
        let (purpose, recipient) = self
            .actor
            .as_ref()
            .map(|actor| (actor.purpose.clone(), actor.recipient.clone()))
            .unwrap_or_default();
        let purpose = if matches!(self.requester.principal, Principal::Backup(_)) {
            BACKUP.to_owned()
        } else {
            purpose
        };
        AccessEvent {
            action: action.to_owned(),
            scopes: scopes.into_iter().collect(),
            purpose,
            recipient,
            ..AccessEvent::default()
        }
    }

    /// Ensures that a committed audit record covers this access. Proposes a record if none does.
    /// Denies a read that exceeds the requester's read limit.
    pub async fn record(&self, mut event: AccessEvent) -> Result<(), Error> {
        let node = self.node;
        let origin = self.origin()?;
        let reads_study = ["read", "export", ""].contains(&event.action.as_str())
            && event.scopes.iter().any(|scope| scope.study().is_some());
        if reads_study && !event.denied {
            event.read_limit = self.read_limit(&origin)?;
            // The catalog checks this again, because other reads may be in progress.
            let view = node.view()?;
            if let Some(rejection) = read_limit::check(view.as_ref(), &origin, &event, node.now()?)?
            {
                return Err(denied(rejection.to_string()));
            }
        }
        if let Some(isolation) = &node.parts.isolation
            && (self.is_stale || event.denied && isolation.is_isolated())
        {
            return Ok(Box::pin(isolation.record(origin, event)).await?);
        }
        let now = node.now()?;
        let sessions: Vec<_> =
            audit::unrecorded_scopes(node.view()?.as_ref(), &origin, &event, now)?
                .into_iter()
                .map(|scope| audit::session_digest(&origin, &event, scope))
                .collect();
        if sessions
            .iter()
            .all(|session| node.recent_records.contains(*session, now))
        {
            return Ok(());
        }
        Box::pin(node.propose(origin, vec![GovernanceCommand::Record(event).into()]))
            .await
            .map_err(|error| {
                if error.code == ErrorCode::QuotaExceeded {
                    return denied(error.message).0;
                }
                let text = format!(
                    "cannot return data because the access could not be written to the audit log: \
                     {error}"
                );
                replace_unless_permanent(
                    error,
                    RequestError::new(Class::Retry, ErrorCode::AuditUnavailable, text),
                )
            })?;
        for session in sessions {
            node.recent_records.insert(session, now);
        }
        Ok(())
    }

    /// Counts `studies` toward the requester's read limit before a gateway or a share link discloses them on
    /// its behalf.
    pub async fn count_disclosure(&self, studies: Vec<ObjectScope>) -> Result<(), Error> {
        if studies.is_empty() || self.read_limit(&self.origin()?)? == ReadLimit::NONE {
            return Ok(());
        }
        self.record(self.describe_access("", studies)).await
    }

    /// Returns the read limit of `origin`. Nodes, backups and registered gateways read for the whole
    /// hospital, so they have none unless the policy names them individually.
    fn read_limit(&self, origin: &Origin) -> Result<ReadLimit, Error> {
        let subject = origin.responsible_subject();
        let is_service = match &origin.principal {
            principal if principal.to_string() != subject => false,
            Principal::Node(_) | Principal::Backup(_) => true,
            Principal::Gateway(name) => gateways::is_registered(self.node.view()?.as_ref(), name)?,
            Principal::Operator(_) | Principal::Auditor(_) => false,
        };
        let policy = self.node.policy();
        let mut limits = policy.message().read_limits.iter();
        if is_service && !limits.any(|limit| limit.subject == subject) {
            return Ok(ReadLimit::NONE);
        }
        let limit = policy.read_limit(&subject, self.requester.groups());
        Ok(limit.unwrap_or(ReadLimit::STANDARD))
    }

    /// Validates and encrypts free text, such as a reason. `field` names the request field in a
    /// validation error.
    pub fn encrypt_text(
        &self,
        field: &str,
        tenant: &Tenant,
        plaintext: &str,
    ) -> Result<Bytes, Error> {
        if plaintext.trim().is_empty()
            || plaintext.len() > REASON_BYTES_MAX
            || plaintext.contains(char::is_control)
        {
            return Err(InvalidField::new(
                field,
                format!("must be a single line of 1 to {REASON_BYTES_MAX} bytes"),
            )
            .into());
        }
        let parts = &self.node.parts;
        let random_bits = u128::from(parts.env.random()) << 64 | u128::from(parts.env.random());
        Ok(parts
            .keys
            .for_read()?
            .encrypt_reason(tenant, plaintext, random_bits.to_be_bytes())?)
    }
}

/// Returns the network path of a request, which its audit records contain.
///
/// # Invariants
///
/// - A client cannot choose the connection in its records, and cannot name relays.
/// - A proposal that a node submits for another principal always names that node. The receiver adds
///   the name from the certificate of the connection.
fn source_of(context: &RequestContext<'_>) -> Source {
    let person = context.requester.person.as_ref();
    let application = person.and_then(|person| person.application.as_ref());
    let mut source = Source {
        client: context
            .actor
            .as_ref()
            .map(|actor| actor.client_endpoint)
            .unwrap_or_default(),
        application: application
            .map(|application| application.client_id.as_str().into())
            .unwrap_or_default(),
        ..Source::default()
    };
    add_caller(context, &context.requester.principal, &mut source);
    source
}

/// Sets the source in the origin of a proposal that this node has received.
pub fn stamp_source(context: &RequestContext<'_>, origin: &mut Origin) {
    let is_forwarded = matches!(context.caller, Principal::Node(_)) && context.actor.is_none();
    if is_forwarded {
        add_caller(context, &origin.principal, &mut origin.source);
    } else {
        origin.source = source_of(context);
    }
}

/// Adds what this node knows first-hand about a request that names `principal`.
fn add_caller(context: &RequestContext<'_>, principal: &Principal, source: &mut Source) {
    let is_for_thin_client = context.requester.principal != context.caller;
    match &context.caller {
        // This node's coordinator makes the call while it serves the client's own connection.
        Principal::Node(node) if is_for_thin_client && *node == context.node.parts.name => {
            source.connection = current_connection().unwrap_or_default();
        }
        Principal::Node(node) if context.caller != *principal => source.add_relay(node),
        _ => source.connection = current_connection().unwrap_or_default(),
    }
}

/// Returns whether a denial of this request may have its own record. If not, the caller must pass
/// it to [`count_denial`].
fn try_reserve_denial(context: &RequestContext<'_>) -> bool {
    let node = context.node;
    let subject = context.requester.subject();
    let now = node.parts.env.now().0;
    node.failures
        .denials
        .try_reserve(DENIAL_LIMITS, now, subject, 1)
}

/// Counts a denial that has no record of its own.
fn count_denial(context: &RequestContext<'_>) {
    let subject = context.requester.subject();
    let actor = context.actor.as_deref();
    failures::count(context.node, actor, Reason::NotAllowed, &subject);
}

/// Counts `error` if it is a denial that was not passed to [`RequestContext::record_denial`], so
/// that a check outside the access policy cannot deny a request without a trace.
pub fn count_unrecorded_denial(context: &RequestContext<'_>, Error(error): &Error) {
    let is_recorded = context.has_recorded_denial.load(Ordering::Relaxed);
    if error.code == ErrorCode::PermissionDenied && !is_recorded {
        count_denial(context);
    }
}
