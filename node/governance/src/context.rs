//! The context of one request, through which handlers check permissions and write audit records.
//!
//! **Invariants.** A denial is returned only after the node has tried to obtain the latest policy. [`RequestContext::record`]
//! succeeds only if a committed audit record covers the access, or if the cluster version has no audit log yet.
//! Only this module can create a [`Permit`], and it does so only after a check has passed.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_authz::{
    GrantScope, Permission, Requester,
    policy::{check_not_blocked, decide},
};
use pacsvault_catalog::{access, audit, retention, tiering};
use pacsvault_model::{
    catalog::{audit::Accessed, command::Govern},
    ids::{Extent, Tenant, Uid},
    origin::{Origin, Principal},
    policy::BACKUP,
    wire::Invalid,
};
use pacsvault_ports::{
    env::timeout,
    peer::{Class, ErrorCode, Reply, Request, RequestError},
    trail::Actor,
};

use crate::{
    error::{Error, reworded},
    local::LocalNode,
};

/// How long a denial waits for a newer policy, and then for its audit record.
const DENIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum length of a reason or a recipient.
const REASON_BYTES_MAX: usize = 1_000;

/// Evidence that a request has passed one of the `require` methods of [`RequestContext`].
///
/// A permit does not record the permission or the scope. The handler must still choose them correctly, and must make the
/// check before it changes any state.
pub struct Permit(());

/// A response to a request that has passed a permission check.
///
/// The guard accepts only this type from a handler, so a handler that can succeed without a check does not compile.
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
    /// The other end of the connection.
    pub caller: Principal,
    pub requester: Requester,
    pub actor: Option<Arc<Actor>>,
}

impl RequestContext<'_> {
    /// Passes an authorized request to the node's service.
    pub async fn pass(&self, request: Request) -> Result<Reply, Error> {
        Ok(self.node.parts.service.handle(self.caller.clone(), request).await?)
    }

    pub fn origin(&self) -> Result<Origin, RequestError> {
        let (principal, on_behalf_of) =
            (self.requester.principal.clone(), self.requester.on_behalf_of().cloned().unwrap_or_default());
        Ok(Origin { principal, on_behalf_of, ..self.node.replica()?.origin() })
    }

    pub fn may(&self, permission: Permission, scope: GrantScope<'_>) -> bool {
        decide(&self.node.policy(), &self.requester, permission, scope).is_ok()
    }

    /// Denies the request if one of its identities is blocked. `permission` names the denial in the audit log.
    ///
    /// This check requires no role. Use it only if the response contains no data of any tenant, and describes only the
    /// requester or what every client needs in order to connect.
    pub async fn require_not_blocked(&self, permission: Permission) -> Result<Permit, Error> {
        match check_not_blocked(&self.node.policy(), &self.requester) {
            Ok(()) => Ok(Permit(())),
            Err(_) => self.require_within(permission, GrantScope::Anywhere, None).await,
        }
    }

    /// Denies the request unless the requester has the permission for `about`. `None` stands for the cluster.
    pub async fn require(&self, permission: Permission, about: Option<&Extent>) -> Result<Permit, Error> {
        self.require_within(permission, about.map_or(GrantScope::Cluster, GrantScope::of), about).await
    }

    /// Denies the request unless the requester has the permission in at least one tenant.
    ///
    /// Use it only if the request has no single scope to check. The handler must then call [`Self::may`] for each item, and
    /// omit the items that the requester is not allowed to see.
    pub async fn require_for_filtered_results(&self, permission: Permission) -> Result<Permit, Error> {
        self.require_within(permission, GrantScope::Anywhere, None).await
    }

    /// Denies the request unless the requester has the permission in `scope`. The audit record of a denial names `about`.
    pub async fn require_within(
        &self,
        permission: Permission,
        scope: GrantScope<'_>,
        about: Option<&Extent>,
    ) -> Result<Permit, Error> {
        if !self.may(permission, scope) {
            Box::pin(self.deny(permission, scope, about)).await?;
        }
        Ok(Permit(()))
    }

    /// Waits briefly for the replica to catch up, because it may not have a recent grant yet.
    pub async fn catch_up(&self) {
        let _ = timeout(self.node.parts.env.as_ref(), DENIAL_TIMEOUT, self.node.confirm()).await;
    }

    /// Checks again with the latest policy. If the permission is still missing, records and returns the denial.
    async fn deny(&self, permission: Permission, scope: GrantScope<'_>, about: Option<&Extent>) -> Result<(), Error> {
        self.catch_up().await;
        let policy = self.node.policy();
        let Err(denial) = decide(&policy, &self.requester, permission, scope) else { return Ok(()) };
        self.record_denial(self.accessed(permission.action, about.cloned())).await;
        Err(denial.into_error(&policy, permission, scope).into())
    }

    /// Records that this was refused, unless that takes long or too much is refused now.
    pub async fn record_denial(&self, accessed: Accessed) {
        let (node, refused) = (self.node, Accessed { refused: true, ..accessed });
        let is_new = || {
            let missing = audit::unrecorded(node.view()?.as_ref(), &self.origin()?, &refused, node.now()?)?;
            Ok::<_, Error>(!missing.is_empty())
        };
        // What has its record takes no turn: whoever repeats it would keep others' refusals out of the log.
        if is_new().unwrap_or(true) && node.may_record_denial() {
            let _ = timeout(self.node.parts.env.as_ref(), DENIAL_TIMEOUT, self.record(refused)).await;
        }
    }

    pub fn accessed(&self, action: &str, extents: impl IntoIterator<Item = Extent>) -> Accessed {
        let (purpose, recipient) =
            self.actor.as_ref().map(|it| (it.purpose.clone(), it.recipient.clone())).unwrap_or_default();
        let purpose =
            if matches!(self.requester.principal, Principal::Backup(_)) { BACKUP.to_owned() } else { purpose };
        Accessed {
            action: action.to_owned(),
            extents: extents.into_iter().collect(),
            refused: false,
            purpose,
            recipient,
        }
    }

    /// Returns when a committed record covers this access.
    pub async fn record(&self, accessed: Accessed) -> Result<(), Error> {
        let (node, origin) = (self.node, self.origin()?);
        if audit::unrecorded(node.view()?.as_ref(), &origin, &accessed, node.now()?)?.is_empty() {
            // The study went cold since that record. The read does not depend on its recall.
            if tiering::recalls(node.view()?.as_ref(), &origin, &accessed)? {
                let recall = Box::pin(node.propose(origin, vec![Govern::Record(accessed).into()]));
                let _ = timeout(node.parts.env.as_ref(), DENIAL_TIMEOUT, recall).await;
            }
            return Ok(());
        }
        Box::pin(node.propose(origin, vec![Govern::Record(accessed).into()])).await.map_err(|fault| {
            let text = format!("cannot return data because the access could not be written to the audit log: {fault}");
            reworded(fault, RequestError::new(Class::Retry, ErrorCode::AuditUnavailable, text)).into()
        })
    }

    /// The studies that emergency access opens to the asker; none without it.
    pub fn emergency_studies(&self, tenant: &Tenant) -> Result<BTreeSet<Uid>, Error> {
        let (view, subject, mut studies) = (self.node.view()?, self.requester.subject(), BTreeSet::new());
        let all = access::emergencies(view.as_ref(), self.node.now()?)?;
        let own = all.iter().find(|one| one.tenant == tenant.as_str() && one.subject == subject);
        let Some(own) = own.filter(|_| self.may(Permission::EMERGENCY, GrantScope::Tenant(tenant))) else {
            return Ok(studies);
        };
        for (_, study) in retention::studies_of(view.as_ref(), tenant, &own.patient)? {
            if retention::retention(view.as_ref(), &study)?.patients == [&own.patient[..]] {
                studies.extend(study.study().cloned());
            }
        }
        Ok(studies)
    }

    /// Free text of the request's `field`, encrypted.
    pub fn encrypt_text(&self, field: &str, tenant: &Tenant, reason: &str) -> Result<Bytes, Error> {
        if reason.trim().is_empty() || reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
            return Err(Invalid::new(field, format!("must be a single line of 1 to {REASON_BYTES_MAX} bytes")).into());
        }
        let parts = &self.node.parts;
        let random = u128::from(parts.env.random()) << 64 | u128::from(parts.env.random());
        Ok(parts.keys.to_read()?.seal_reason(tenant, reason, random.to_be_bytes()))
    }
}
