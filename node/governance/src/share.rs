//! Share links: their creation and listing, and all requests that present the secret of a link.
//!
//! **Invariants.**
//! - A secret can only reduce access. The certificate that presents it must be able to read the tenant. Whatever other
//!   permissions that certificate has, only the requests that `Visit::answer` names are answered.
//! - A link exposes each instance that the share [covers](Record::covers) and that was current when the link was created and
//!   still is, and the two documents that a gateway needs to display them. Searches are denied, so that no count or patient
//!   row can disclose other data.
//! - No data is returned unless the study still belongs to exactly the patient to whom it belonged when it was shared. This is
//!   checked after the reply has been built, so that a concurrent change cannot bypass the check.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_authz::Requester;
use pacsvault_catalog::{
    history, objects,
    shares::{self, Record},
    studies,
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        CommittedVersion, View,
        audit::Accessed,
        command::Govern,
        shares::{SECRET_PREFIX, Share},
    },
    documents::{CORRECTION, SERIES_INDEX},
    ids::{Date, Digest, Extent, WallMillis, WriteId},
    wire::{Invalid, text, v1},
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, Freshness, List, Method, Reply, Request, RequestError, Scope},
    trail::Actor,
};

use crate::{
    content::collection_of,
    context::{Authorized, RequestContext},
    error::{Error, denied},
    local::LocalNode,
    rules,
};

/// Shares in one page: each costs a look at its study.
const PAGE_SHARES: usize = 500;

/// Whether `actor` shows the secret of a share.
pub fn is_share(actor: &Actor) -> bool {
    actor.token.starts_with(SECRET_PREFIX)
}

/// What a share does now.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// Its study is deleted, or shows somebody else. It opens again if that is taken back.
    Suspended,
    Expired,
    Revoked,
}

impl State {
    /// By its record alone.
    fn of(record: &Record, now: WallMillis) -> Self {
        match (record.is_in_force(now), record.revoked_by.is_empty()) {
            (true, _) => Self::Open,
            (false, true) => Self::Expired,
            (false, false) => Self::Revoked,
        }
    }

    /// By its study, too.
    fn with_study(view: &dyn View, keyring: &Keyring, record: &Record, now: WallMillis) -> Result<Self, Error> {
        let (state, Share { study, patient, .. }) = (Self::of(record, now), &record.share);
        if state != Self::Open {
            return Ok(state);
        }
        let is_same =
            objects::objects_in(view, study)? > 0 && rules::shown(view, keyring, study)?.concat() == patient[..];
        Ok(if is_same { Self::Open } else { Self::Suspended })
    }

    fn word(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Suspended => "suspended",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

/// Without the recipient.
fn summary(record: &Record, state: State) -> v1::ShareSummary {
    v1::ShareSummary {
        id: record.id(),
        scope: record.share.study.to_string(),
        series: record.share.series.iter().map(ToString::to_string).collect(),
        download: record.share.download,
        recipient: String::new(),
        created_by: record.by.clone(),
        since_millis: record.since.0,
        until_millis: record.until().0,
        state: state.word().to_owned(),
        revoked_by: record.revoked_by.clone(),
    }
}

fn find_share(node: &LocalNode, digest: Digest) -> Result<Option<Record>, Error> {
    Ok(shares::by_digest(node.view()?.as_ref(), digest)?)
}

pub async fn create_share(
    context: &RequestContext<'_>,
    request: v1::CreateShareRequest,
) -> Result<Authorized<v1::ShareSummary>, Error> {
    let v1::CreateShareRequest { scope: extent, digest, recipient, series, download, duration_ms: lasts_ms } = request;
    let purpose = context.actor.as_ref().map(|actor| actor.purpose.clone()).unwrap_or_default();
    let request =
        v1::Share { scope: extent, digest, series, download, purpose, duration_ms: lasts_ms, ..v1::Share::default() };
    let (node, mut share) = (context.node, Share::try_from(request)?);
    let permit = context.require(Method::CreateShare.permission(), Some(&share.study)).await?;
    share.recipient = context.encrypt_text("recipient", &share.study.tenant, &recipient)?;
    share.patient = patient_to_share(context, &share).await?;
    let digest = share.digest;
    node.propose(context.origin()?, vec![Govern::Share(Box::new(share)).into()]).await?;
    node.confirm().await?;
    let record = find_share(node, digest)?
        .ok_or_else(|| denied("the study was erased while the share link was being created"))?;
    let response = v1::ShareSummary { recipient, ..summary(&record, State::of(&record, node.now()?)) };
    Ok(Authorized::new(permit, response))
}

/// The one patient of a study that has all the series of `share`.
async fn patient_to_share(context: &RequestContext<'_>, share: &Share) -> Result<Bytes, Error> {
    let (node, extent, wanted) = (context.node, share.study.clone(), share.series.clone());
    let study = extent.study().cloned().ok_or_else(|| Invalid::new("scope", "must identify a study"))?;
    let keyring = node.parts.keys.to_read()?;
    // It waits for what is staged: that may be acknowledged.
    let (tenant, scope, freshness) = (extent.tenant.clone(), Scope::Study(study.clone()), Freshness::Linearizable);
    node.ask(List { tenant, scope, page_token: Vec::new(), rows_max: 1, freshness }).await?;
    let patient = node.scan(move |view| {
        let groups = studies::series_groups(view, &extent.tenant, &study)?;
        let missing = wanted.iter().find(|series| groups.iter().all(|group| group.series != **series));
        if groups.is_empty() || missing.is_some() {
            let series = missing.map(|series| format!("series {series} of ")).unwrap_or_default();
            let text = format!("no instances found in {series}{extent}; search for studies with `pacsvault find`");
            return Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, text).into());
        }
        let mut patients = rules::shown(view, &keyring, &extent)?;
        if patients.len() > 1 {
            let text = format!(
                "cannot share {extent}: it contains instances of more than one patient; correct or delete those \
                 instances first"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::Rejected, text).into());
        }
        Ok(patients.pop().unwrap_or_default())
    });
    patient.await
}

pub async fn list_shares(
    context: &RequestContext<'_>,
    request: v1::ListSharesRequest,
) -> Result<Authorized<v1::ListSharesResponse>, Error> {
    let extent: Extent = text("scope", &request.scope)?;
    let permission = Method::ListShares.permission();
    let permit = context.require(permission, Some(&extent)).await?;
    let (keyring, now) = (context.node.parts.keys.to_read()?, context.node.now()?);
    context.record(context.accessed(permission.action, [extent.clone()])).await?;
    let reply = context.node.scan(move |view| {
        let (records, next) = shares::page(view, &extent, &request.page_token, PAGE_SHARES)?;
        let told = |record: &Record| {
            let recipient = keyring.open_reason(&extent.tenant, &record.share.recipient).unwrap_or_default();
            Ok(v1::ShareSummary { recipient, ..summary(record, State::with_study(view, &keyring, record, now)?) })
        };
        let shares = records.iter().map(told).collect::<Result<_, Error>>()?;
        Ok(v1::ListSharesResponse { shares, next_page_token: next.into() })
    });
    Ok(Authorized::new(permit, reply.await?))
}

/// Answers a request that shows the secret with this digest.
pub async fn answer_share(context: RequestContext<'_>, digest: Digest, request: Request) -> Result<Reply, Error> {
    let node = context.node;
    // A gateway opens the share for each request of a browser, and so hears of a revocation at once.
    if matches!(request, Request::OpenShare(_)) || find_share(node, digest)?.is_none() {
        context.catch_up().await;
    }
    // A secret of no share names nobody, and is only counted.
    let record = find_share(node, digest)?.ok_or_else(|| denied("the share link is not valid"))?;
    context.require(Method::OpenShare.permission(), Some(&record.share.study)).await?;
    let requester = Requester { client: Some(format!("share/{}", record.id())), ..context.requester };
    let actor = Some(Arc::new(Actor { purpose: record.share.purpose.clone(), ..Actor::default() }));
    Visit { context: RequestContext { node, caller: context.caller, requester, actor }, record }.answer(request).await
}

/// One request by the holder of a link. The audit log calls them `share/ID`.
struct Visit<'a> {
    context: RequestContext<'a>,
    record: Record,
}

impl Visit<'_> {
    async fn answer(&self, request: Request) -> Result<Reply, Error> {
        let study = &self.record.share.study;
        let (action, is_within) = match &request {
            Request::OpenShare(open) if open.download => ("export", self.record.share.download),
            Request::OpenShare(_) => ("read", true),
            Request::Lookup(it) => ("read", Extent::of(&it.key) == *study),
            Request::List(it) => {
                let about = Extent { tenant: it.tenant.clone(), collection: collection_of(&it.scope) };
                ("list", about == *study)
            }
            Request::GetShard(it) => ("read", self.is_of_study(it.id.instance).await?),
            _ => (if request.only_reads() { "read" } else { "modify" }, false),
        };
        self.check(action, State::of(&self.record, self.context.node.now()?)).await?;
        if !is_within || request.as_of().is_some() {
            return Err(self.refuse(action, "not valid for this request").await);
        }
        match request {
            // Its record was made with the lookup, and the holder of a shard may have no keys.
            Request::GetShard(_) => self.context.pass(request).await,
            Request::OpenShare(open) => {
                self.check_study(action).await?;
                if open.download {
                    // One record a minute tells downloads apart, and lets no stranger fill the log.
                    let minute = WallMillis(self.context.node.now()?.0 / 60_000 * 60_000);
                    let recipient = format!("download at {}", Date(minute));
                    self.context.record(Accessed { recipient, ..self.accessed(action) }).await?;
                }
                Ok(Reply::OpenShare(summary(&self.record, State::Open).into()))
            }
            _ => {
                let (whole, record) = (self.context.pass(request).await?, self.record.clone());
                let reply = self.context.node.scan(move |view| narrowed(view, &record, whole)).await?;
                self.check_study(action).await?;
                self.context.record(self.accessed(action)).await?;
                Ok(reply)
            }
        }
    }

    /// Whether the shards of this attempt are the study's. Their ids come from lookups, which decide about the rest.
    async fn is_of_study(&self, instance: WriteId) -> Result<bool, Error> {
        let found = || Ok::<_, Error>(objects::by_instance(self.context.node.view()?.as_ref(), instance)?);
        if found()?.is_none() {
            self.context.catch_up().await;
        }
        Ok(found()?.is_some_and(|sealed| Extent::of(&sealed.commit.key) == self.record.share.study))
    }

    /// Refuses unless the share is open, by all that this replica has now.
    async fn check_study(&self, action: &str) -> Result<(), Error> {
        let (node, digest) = (self.context.node, self.record.share.digest);
        let (keyring, now) = (node.parts.keys.to_read()?, node.now()?);
        let state = node.scan(move |view| match shares::by_digest(view, digest)? {
            Some(record) => State::with_study(view, &keyring, &record, now),
            None => Ok(State::Revoked),
        });
        self.check(action, state.await?).await
    }

    async fn check(&self, action: &str, state: State) -> Result<(), Error> {
        if state == State::Open { Ok(()) } else { Err(self.refuse(action, state.word()).await) }
    }

    /// The record is about the shared study, whatever was asked for: a stranger writes into the custody of no other.
    async fn refuse(&self, action: &str, why: &str) -> Error {
        self.context.record_denial(Accessed { recipient: why.to_owned(), ..self.accessed(action) }).await;
        denied(format!("share link {} is {why}", self.record.id()))
    }

    fn accessed(&self, action: &str) -> Accessed {
        self.context.accessed(action, [self.record.share.study.clone()])
    }
}

/// `reply` as if nothing were stored but what is shared.
fn narrowed(view: &dyn View, record: &Record, reply: Reply) -> Result<Reply, Error> {
    let is_current = |sealed: &CommittedVersion, as_of| {
        let current = history::lookup(view, &sealed.commit.key, None, as_of)?;
        Ok::<_, Error>(current.is_some_and(|it| it.version == sealed.version))
    };
    // Else deleting a version would bring out the one that it has replaced.
    let is_shared =
        |sealed: &CommittedVersion| Ok::<_, Error>(record.covers(sealed) && is_current(sealed, Some(record.since))?);
    match reply {
        Reply::List(mut page) => {
            for sealed in std::mem::take(&mut page.instances) {
                page.instances.extend(is_shared(&sealed)?.then_some(sealed));
            }
            Ok(Reply::List(page))
        }
        Reply::Lookup(mut found) => {
            if let Some(sealed) = found.sealed.take() {
                let (key, kind) = (&sealed.commit.key, sealed.commit.media_type.as_str());
                let is_for_gateway = !key.is_instance() && [CORRECTION, SERIES_INDEX].contains(&kind);
                found.sealed =
                    ((is_for_gateway || is_shared(&sealed)?) && is_current(&sealed, None)?).then_some(sealed);
            }
            Ok(Reply::Lookup(found))
        }
        _ => Err(denied("the response is not a lookup or listing result")),
    }
}
