//! Each request: who asks, whether they may, and the record of it.
//!
//! **Invariants.** A request that is not named here needs the role operator for the whole cluster. Shards carry no tenant: they are asked for
//! by ids that only the catalog tells, so the record is made where it does. A request with the secret of a share is answered by
//! [`crate::share`] alone, but for the layout.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::{access, audit, retention, tiering};
use pacsvault_model::{
    catalog::{
        Rejection,
        audit::Accessed,
        command::{Attribute, Govern},
    },
    cluster_version::HISTORY_VERSION,
    ids::{Collection, Digest, Extent, STUDIES, Tenant, Uid},
    origin::{Origin, Principal},
    policy::{
        Asker, BACKUP, DOORS, Denial, Need, PURPOSES, Within, check_subject, key_pair::S3, kind_of, mfa_max_age_s,
    },
    wire::{Invalid, v1},
};
use pacsvault_ports::{
    BoxFuture,
    env::timeout,
    peer::{Class, ErrorCode, Find, FindLevel, Reply, Request, RequestError, Scope, Service, rejected},
    trail::{Actor, Trail, current_actor},
};

use crate::{Error, Governance, buckets, denied, share::is_share};

/// How long a refusal waits for a newer policy, and then for its record.
const REFUSE_WITHIN: Duration = Duration::from_secs(1);
/// Refusals recorded in a second. Who may do nothing must not fill the disks; the process's log has the others.
const REFUSALS_MAX: u32 = 20;
const STUDY: u32 = 0x0020_000d;

/// The node as its peers and clients see it.
pub struct Guard(pub Arc<Governance>);

impl Service for Guard {
    fn handle(&self, caller: Principal, request: Request) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let actor = current_actor();
        let need = match (&request, &caller) {
            _ if actor.as_deref().is_some_and(is_share) => None,
            (Request::Raft(_) | Request::Heartbeat(_) | Request::ReadIndex, Principal::Node(_)) => Some(Need::STATUS),
            (Request::PutShard(_), _) => Some(Need::STORE),
            (Request::GetShard(_), caller) if self.0.is_in_touch() || matches!(caller, Principal::Node(_)) => {
                Some(Need::READ)
            }
            _ => None,
        };
        let alone = Asker { principal: caller, door: None, person: None };
        // Most requests: they take no detour.
        if need.is_some_and(|need| self.0.policy().decide(&alone, need, Within::Anywhere).is_ok()) {
            return self.0.parts.service.handle(alone.principal, request);
        }
        let governance = self.0.clone();
        // What the node asks of others for this, it asks for itself.
        Box::pin(Trail::current().acting(None).follow(async move {
            governance.answer(alone.principal, actor, request).await.map_err(|Error(fault)| fault)
        }))
    }

    fn before_upload(&self, caller: Principal, tenant: &Tenant) -> BoxFuture<'static, Result<(), RequestError>> {
        let asked = v1::CheckAccessRequest { write_tenant: tenant.to_string(), require_role: false };
        let answer = self.handle(caller, Request::Access(Box::new(asked)));
        Box::pin(async move { answer.await.err().filter(RequestError::is_denial).map_or(Ok(()), Err) })
    }
}

/// One request, and who makes it.
pub(crate) struct Asking<'a> {
    pub governance: &'a Governance,
    /// Who is at the other end of the connection.
    pub caller: Principal,
    pub asker: Asker,
    pub actor: Option<Arc<Actor>>,
}

impl Governance {
    async fn answer(&self, caller: Principal, mut actor: Option<Arc<Actor>>, request: Request) -> Result<Reply, Error> {
        if let Some(actor) = actor.as_deref().filter(|actor| is_share(actor) && !matches!(request, Request::Layout(_)))
        {
            return Box::pin(self.answer_link(caller, actor, request)).await;
        }
        match &request {
            Request::Lookup(_)
            | Request::List(_)
            | Request::Locate(_)
            | Request::Find(_)
            | Request::Propose(_)
            | Request::ListBuckets(_)
            | Request::ListObjects(_)
            | Request::ListUploads(_)
            | Request::FindKeyPair(_)
            | Request::GetShard(_) => {
                self.check_in_touch(&caller, actor.is_some(), &request).await?;
            }
            Request::Outdated(find) if find.newest > 0 => self.confirm().await?,
            Request::Overview(_) | Request::Explain(_) | Request::Audit(_) => self.confirm().await?,
            Request::Differences(_) => self.confirm().await?,
            Request::PlaceHold(_) | Request::Emergency(_) | Request::Remains(_) => self.confirm().await?,
            Request::CreateShare(_) | Request::ListShares(_) => self.confirm().await?,
            Request::Access(_) => {}
            Request::Layout(_) | Request::PutShard(_) => actor = None,
            _ => actor = actor.filter(|_| !matches!(caller, Principal::Node(_))),
        }
        let asker = self.identify(&caller, actor.as_deref()).await?;
        self.check_known(&asker.principal)?;
        Asking { governance: self, caller, asker, actor }.answer(request).await
    }

    /// Answers an `actor` who shows the secret of a share.
    async fn answer_link(&self, caller: Principal, actor: &Actor, request: Request) -> Result<Reply, Error> {
        self.check_in_touch(&caller, true, &request).await?;
        let asker = self.identify(&caller, Some(&Actor { token: String::new(), ..actor.clone() })).await?;
        let asking = Asking { governance: self, caller, asker, actor: None };
        asking.answer_share(Digest::of(actor.token.as_bytes()), request).await
    }

    /// Refuses a principal whose name some member could not read in the log, were it only in the record of a refusal.
    fn check_known(&self, principal: &Principal) -> Result<(), RequestError> {
        if !matches!(principal, Principal::Backup(_)) {
            return Ok(());
        }
        match self.replica()?.layout().map(|layout| layout.format) {
            Some(HISTORY_VERSION..) => Ok(()),
            Some(present) => Err(rejected(&Rejection::UpgradePending { needed: HISTORY_VERSION, present })),
            None => Err(RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is not a cluster member yet")),
        }
    }

    fn is_in_touch(&self) -> bool {
        self.is_confirmed_within(Duration::from_secs(self.policy().max_staleness_s()))
    }

    /// Refuses when the policy here may be too old.
    async fn check_in_touch(&self, caller: &Principal, has_actor: bool, request: &Request) -> Result<(), RequestError> {
        let max_staleness_s = self.policy().max_staleness_s();
        let is_forwarded = !has_actor && matches!((caller, request), (Principal::Node(_), Request::Propose(_)));
        if is_forwarded || self.is_in_touch() {
            return Ok(());
        }
        self.confirm().await.map_err(|fault| {
            let text = format!(
                "cannot authorize the request: this node has had no contact with a leader for {max_staleness_s} s, so \
                 its access policy may be out of date: {fault}"
            );
            reworded(fault, RequestError::new(Class::Retry, ErrorCode::PolicyStale, text))
        })
    }

    async fn identify(&self, caller: &Principal, actor: Option<&Actor>) -> Result<Asker, Error> {
        let mut asker = Asker { principal: caller.clone(), door: None, person: None };
        // A certificate that is revoked speaks for nobody.
        let Some(actor) = actor.filter(|_| self.policy().admit(&asker).is_ok()) else { return Ok(asker) };
        if let (Principal::Node(_), Some(principal)) = (caller, &actor.principal) {
            asker.principal = principal.clone();
        }
        if !actor.door.is_empty() {
            check_subject("pacsvault-for", &actor.door, &[&DOORS[..], &[S3]].concat())?;
        }
        if !actor.recipient.is_empty() {
            check_subject("pacsvault-recipient", &actor.recipient, &[&DOORS[..], &["medium"]].concat())?;
        }
        if self.policy().is_revoked(&actor.recipient) {
            return Err(denied(format!("{} is blocked", actor.recipient)));
        }
        if !actor.purpose.is_empty() && !PURPOSES.contains(&actor.purpose.as_str()) {
            return Err(Invalid::new("pacsvault-purpose", format!("must be one of {}", PURPOSES.join(", "))).into());
        }
        asker.door = Some(actor.door.clone()).filter(|door| !door.is_empty());
        if !actor.token.is_empty() {
            if self.policy().message().oidc.is_none() {
                self.confirm().await?;
            }
            let policy = self.policy();
            let none = || {
                RequestError::new(
                    Class::Reject,
                    ErrorCode::Unauthenticated,
                    "cannot verify the token: the access policy has no OpenID Connect provider; run `pacsvault auth \
                     logout` to use the certificate alone",
                )
            };
            asker.person =
                Some(self.parts.trust.verify(policy.message().oidc.as_ref().ok_or_else(none)?, &actor.token).await?);
        }
        Ok(asker)
    }

    fn may_record_refusal(&self) -> bool {
        let (second, refusals) = (self.parts.env.now().0.as_secs(), &mut self.known().refusals);
        *refusals = (second, if refusals.0 == second { refusals.1.saturating_add(1) } else { 1 });
        refusals.1 <= REFUSALS_MAX
    }
}

/// `told` for `cause`, but for the causes by which clients know that asking on is in vain.
fn reworded(cause: RequestError, told: RequestError) -> RequestError {
    match cause.code {
        ErrorCode::NotMember | ErrorCode::PermissionDenied => cause,
        ErrorCode::NoLeader => RequestError { code: cause.code, ..told },
        _ => told,
    }
}

impl Asking<'_> {
    async fn answer(self, request: Request) -> Result<Reply, Error> {
        let meant = if let Request::For { request, .. } = &request { request } else { &request };
        let (need, within) = match meant {
            Request::PutShard(_) => (Need::STORE, Within::Anywhere),
            Request::GetShard(_) => (Need::READ, Within::Anywhere),
            Request::Status | Request::Health | Request::WhatIf(_) | Request::DrainPlan(_) => {
                (Need::STATUS, Within::Anywhere)
            }
            Request::Outdated(find) if find.newest == 0 => (Need::STATUS, Within::Anywhere),
            _ => (Need::OPERATE, Within::Cluster),
        };
        match request {
            Request::Lookup(_) | Request::List(_) | Request::Locate(_) | Request::Find(_) => {
                return self.show(request).await;
            }
            Request::Propose(proposal) => return self.propose(proposal).await,
            Request::Access(it) => return Ok(Reply::Access(Box::pin(self.access(*it)).await?.into())),
            Request::Overview(it) => return Ok(Reply::Overview(Box::pin(self.overview(*it)).await?.into())),
            Request::Protection(_) => return Ok(Reply::Protection(Box::pin(self.protection()).await?.into())),
            Request::Explain(it) => return Ok(Reply::Explain(Box::pin(self.explain(*it)).await?.into())),
            Request::Differences(it) => return Ok(Reply::Differences(Box::pin(self.differences(*it)).await?.into())),
            Request::Audit(it) => return Ok(Reply::Audit(Box::pin(self.audit(*it)).await?.into())),
            Request::PlaceHold(it) => return Ok(Reply::PlaceHold(Box::pin(self.place_hold(*it)).await?.into())),
            Request::CreateShare(it) => return Ok(Reply::CreateShare(Box::pin(self.create_share(*it)).await?.into())),
            Request::ListShares(it) => return Ok(Reply::ListShares(Box::pin(self.list_shares(*it)).await?.into())),
            Request::OpenShare(_) => return Err(denied("this operation requires the secret of a share link")),
            Request::Emergency(it) => return Ok(Reply::Emergency(Box::pin(self.emergency(*it)).await?.into())),
            Request::Remains(it) => return Ok(Reply::Remains(Box::pin(self.remains(*it)).await?.into())),
            Request::ListBuckets(it) => return Ok(Reply::ListBuckets(Box::pin(self.list_buckets(*it)).await?.into())),
            Request::ListObjects(it) => return Ok(Reply::ListObjects(Box::pin(self.list_objects(*it)).await?.into())),
            Request::ListUploads(it) => return Ok(Reply::ListUploads(Box::pin(self.list_uploads(*it)).await?.into())),
            Request::FindKeyPair(it) => return Ok(Reply::FindKeyPair(Box::pin(self.find_key_pair(*it)).await?.into())),
            Request::SealSecret(it) => return Ok(Reply::SealSecret(Box::pin(self.seal_secret(*it)).await?.into())),
            Request::Layout(_) => self.require_admitted().await?,
            _ => self.require_within(need, within, None).await?,
        }
        self.pass(request).await
    }

    pub async fn pass(&self, request: Request) -> Result<Reply, Error> {
        Ok(self.governance.parts.service.handle(self.caller.clone(), request).await?)
    }

    pub fn origin(&self) -> Result<Origin, RequestError> {
        let (principal, on_behalf_of) =
            (self.asker.principal.clone(), self.asker.behind().cloned().unwrap_or_default());
        Ok(Origin { principal, on_behalf_of, ..self.governance.replica()?.origin() })
    }

    pub fn may(&self, need: Need, within: Within<'_>) -> bool {
        self.governance.policy().decide(&self.asker, need, within).is_ok()
    }

    /// Refuses who is revoked.
    pub async fn require_admitted(&self) -> Result<(), Error> {
        match self.governance.policy().admit(&self.asker) {
            Ok(()) => Ok(()),
            Err(_) => self.require_within(Need::STATUS, Within::Anywhere, None).await,
        }
    }

    /// Refuses unless the asker may do this to `about`; `None` is the cluster.
    pub async fn require(&self, need: Need, about: Option<&Extent>) -> Result<(), Error> {
        self.require_within(need, about.map_or(Within::Cluster, Within::of), about).await
    }

    pub async fn require_within(&self, need: Need, within: Within<'_>, about: Option<&Extent>) -> Result<(), Error> {
        if self.may(need, within) { Ok(()) } else { Box::pin(self.refuse(need, within, about)).await }
    }

    /// A grant of the last moment may not be here yet.
    pub async fn catch_up(&self) {
        let _ = timeout(self.governance.parts.env.as_ref(), REFUSE_WITHIN, self.governance.confirm()).await;
    }

    async fn refuse(&self, need: Need, within: Within<'_>, about: Option<&Extent>) -> Result<(), Error> {
        self.catch_up().await;
        let policy = self.governance.policy();
        let Err(denial) = policy.decide(&self.asker, need, within) else { return Ok(()) };
        self.record_refusal(self.accessed(need.action, about.cloned())).await;
        let roles = need.roles.join(" or ");
        Err(match (denial, within) {
            (Denial::Revoked(subject), _) => denied(format!("{subject} is blocked")),
            (Denial::NoRole(subject), _) if kind_of(&subject) == BACKUP && need.roles.contains(&BACKUP) => {
                denied(format!(
                    "{subject} does not have the role {BACKUP}; an operator can grant it with `pacsvault access grant \
                     {subject} {BACKUP} --all-tenants`"
                ))
            }
            (Denial::NoRole(subject), Within::Bucket(_, bucket)) if kind_of(&subject) == S3 => {
                denied(buckets::lacks(&subject, need, bucket.as_str()))
            }
            (Denial::NoRole(subject), Within::Tenant(_)) if kind_of(&subject) == S3 => {
                denied(buckets::lacks(&subject, need, STUDIES))
            }
            (Denial::NoRole(subject), _) if need.roles == Need::STATUS.roles => {
                denied(format!("{subject} has no roles"))
            }
            (Denial::NoRole(subject), Within::Anywhere) => {
                denied(format!("{subject} does not have the role {roles} in any tenant"))
            }
            (Denial::NoRole(subject), Within::Tenant(tenant) | Within::Bucket(tenant, _)) => {
                denied(format!("{subject} does not have the role {roles} in tenant {tenant}"))
            }
            (Denial::NoRole(subject), Within::Cluster) => {
                denied(format!("{subject} does not have the cluster-wide role {roles}"))
            }
            (Denial::StepUp, _) => {
                let oidc = policy.message().oidc.clone().unwrap_or_default();
                let acr = oidc.mfa_acr_values.join(" ");
                let text = format!(
                    "this operation requires recent multi-factor authentication; run `pacsvault auth login --mfa` \
                     (Bearer error=\"insufficient_user_authentication\"{}, max_age=\"{}\")",
                    if acr.is_empty() { String::new() } else { format!(", acr_values=\"{acr}\"") },
                    mfa_max_age_s(&oidc)
                );
                RequestError::new(Class::Reject, ErrorCode::MfaRequired, text).into()
            }
        })
    }

    /// Records that this was refused, unless that takes long or too much is refused now.
    pub async fn record_refusal(&self, accessed: Accessed) {
        let (governance, refused) = (self.governance, Accessed { refused: true, ..accessed });
        let is_new = || {
            let missing = audit::unrecorded(governance.view()?.as_ref(), &self.origin()?, &refused, governance.now()?)?;
            Ok::<_, Error>(!missing.is_empty())
        };
        // What has its record takes no turn: whoever repeats it would keep others' refusals out of the log.
        if is_new().unwrap_or(true) && governance.may_record_refusal() {
            let _ = timeout(self.governance.parts.env.as_ref(), REFUSE_WITHIN, self.record(refused)).await;
        }
    }

    pub fn accessed(&self, action: &str, extents: impl IntoIterator<Item = Extent>) -> Accessed {
        let (purpose, recipient) =
            self.actor.as_ref().map(|it| (it.purpose.clone(), it.recipient.clone())).unwrap_or_default();
        let purpose = if matches!(self.asker.principal, Principal::Backup(_)) { BACKUP.to_owned() } else { purpose };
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
        let (governance, origin) = (self.governance, self.origin()?);
        let layout = governance.replica()?.layout();
        let is_upgrading = layout.is_some() && !governance.is_in_force();
        if is_upgrading
            || audit::unrecorded(governance.view()?.as_ref(), &origin, &accessed, governance.now()?)?.is_empty()
        {
            // The study went cold since that record. The read does not depend on its recall.
            if !is_upgrading && tiering::recalls(governance.view()?.as_ref(), &origin, &accessed)? {
                let recall = Box::pin(governance.propose(origin, vec![Govern::Record(accessed).into()]));
                let _ = timeout(governance.parts.env.as_ref(), REFUSE_WITHIN, recall).await;
            }
            return Ok(());
        }
        Box::pin(governance.propose(origin, vec![Govern::Record(accessed).into()])).await.map_err(|fault| {
            let text = format!("cannot return data because the access could not be written to the audit log: {fault}");
            reworded(fault, RequestError::new(Class::Retry, ErrorCode::AuditUnavailable, text)).into()
        })
    }

    /// The studies that emergency access opens to the asker; none without it.
    pub fn opened(&self, tenant: &Tenant) -> Result<BTreeSet<Uid>, Error> {
        let (view, subject, mut studies) = (self.governance.view()?, self.asker.subject(), BTreeSet::new());
        let all = access::emergencies(view.as_ref(), self.governance.now()?)?;
        let own = all.iter().find(|one| one.tenant == tenant.as_str() && one.subject == subject);
        let Some(own) = own.filter(|_| self.may(Need::EMERGENCY, Within::Tenant(tenant))) else { return Ok(studies) };
        for (_, study) in retention::studies_of(view.as_ref(), tenant, &own.patient)? {
            if retention::retention(view.as_ref(), &study)?.patients == [&own.patient[..]] {
                studies.extend(study.study().cloned());
            }
        }
        Ok(studies)
    }

    /// Answers a question about content.
    async fn show(&self, mut request: Request) -> Result<Reply, Error> {
        let is_export = self.actor.as_ref().is_some_and(|actor| !actor.recipient.is_empty());
        let (action, about) = match &request {
            Request::Lookup(lookup) => (if is_export { "export" } else { "read" }, Extent::of(&lookup.key)),
            Request::List(list) => {
                ("list", Extent { tenant: list.tenant.clone(), collection: collection_of(&list.scope) })
            }
            Request::Locate(locate) => ("list", Extent::all(&locate.tenant)),
            Request::Find(find) => ("search", Extent::all(&find.tenant)),
            _ => return Err(denied("the request is not a lookup, listing or search")),
        };
        let mut accessed = self.accessed(action, []);
        if request.as_of().is_some() {
            // A backup reads what was deleted from a bucket since it was listed.
            let is_listed =
                matches!(&request, Request::Lookup(it) if it.version.is_some() && it.key.object().is_some());
            let need = if is_listed { Need::of(action, &["curator", BACKUP]) } else { Need::READ_PAST.to(action) };
            self.require(need, Some(&about)).await?;
        }
        let mut only = None;
        if !self.may(Need::READ, Within::of(&about)) {
            Box::pin(self.catch_up()).await;
            let opened = self.opened(&about.tenant)?;
            let is_open = match &mut request {
                Request::Find(find) => narrow(find, &opened),
                _ => about.study().is_some_and(|study| opened.contains(study)),
            };
            if is_open {
                (accessed.purpose, only) = ("emergency".to_owned(), Some(opened));
            } else {
                self.require(Need::READ.to(action), Some(&about)).await?;
            }
        }
        let mut reply = self.pass(request).await?;
        if let (Reply::Find(page), Some(only)) = (&mut reply, only) {
            page.rows.retain(|row| study_in(row).is_some_and(|study| only.contains(&study)));
        }
        accessed.extents = self.shown(&reply, about)?.into_iter().collect();
        if !accessed.extents.is_empty() {
            self.record(accessed).await?;
        }
        Ok(reply)
    }

    /// What an answer to a question about `about` tells of.
    fn shown(&self, reply: &Reply, about: Extent) -> Result<BTreeSet<Extent>, Error> {
        let tenant = about.tenant.clone();
        Ok(match reply {
            Reply::Lookup(found) if found.sealed.is_none() => BTreeSet::new(),
            Reply::List(page) if page.collections.is_empty() => {
                page.instances.iter().map(|it| Extent::of(&it.commit.key)).collect()
            }
            Reply::Locate(located) => located.found.iter().map(|it| Extent::of(&it.commit.key)).collect(),
            Reply::Find(page) => {
                let mut all = BTreeSet::from([about]);
                for row in &page.rows {
                    match study_in(row) {
                        Some(study) => all.extend([Extent::of_study(&tenant, study)]),
                        // A row of a patient: one study is enough for the report on them.
                        None => all.extend(self.governance.study_of_patient(&tenant, row)?),
                    }
                }
                all
            }
            _ => BTreeSet::from([about]),
        })
    }
}

pub(crate) fn collection_of(scope: &Scope) -> Option<Collection> {
    match scope {
        Scope::Study(study) | Scope::Series(study, _) => Some(Collection::Study(study.clone())),
        Scope::Bucket { bucket, .. } => Some(Collection::Bucket(bucket.clone())),
        Scope::Everything | Scope::Studies | Scope::Buckets => None,
    }
}

fn study_in(row: &[Attribute]) -> Option<Uid> {
    row.iter().find(|attribute| attribute.tag == STUDY)?.value.parse().ok()
}

/// Keeps a search within these studies; false when nothing is left of it.
fn narrow(find: &mut Find, studies: &BTreeSet<Uid>) -> bool {
    let named = |study: &&str| {
        let mut keys = find.filters.iter().filter(|key| key.tag == STUDY && !key.value.is_empty());
        keys.all(|key| key.value.split('\\').any(|uid| uid == *study))
    };
    let left: Vec<&str> = studies.iter().map(Uid::as_str).filter(named).collect();
    if left.is_empty() || find.level == FindLevel::Patient {
        return false;
    }
    find.filters.retain(|key| key.tag != STUDY);
    find.filters.push(Attribute { tag: STUDY, value: left.join("\\") });
    true
}
