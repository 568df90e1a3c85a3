//! Share links: their creation and listing, and all requests that present the secret of a link.
//!
//! # Invariants
//!
//! - A secret can only reduce access. The certificate that presents it must itself be allowed to
//!   read the shared study. Regardless of the other permissions of that certificate, only the
//!   requests listed in `ShareAccess::serve` are served.
//! - A link exposes an instance only if the link [covers](ShareLink::covers) it, and only in a
//!   version that was current when the link was created and is still current and not rejected.
//!   It also exposes the study's view and correction, which a gateway needs to display the
//!   instances. Searches are denied, so that no count or patient row can disclose other data.
//! - A lookup or listing succeeds only if the study still belongs to exactly the patient to whom it
//!   belonged when it was shared. This is checked after the reply has been built, so that a
//!   concurrent change cannot bypass the check. Shard reads do not repeat the check.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_authz::Requester;
use pacsvault_catalog::{
    history, objects, rejections,
    shares::{self, ShareLink},
};
use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{
        CommittedVersion, View,
        audit::AccessEvent,
        command::GovernanceCommand,
        retention::Pseudonym,
        shares::{SECRET_PREFIX, Share},
    },
    documents::CORRECTION,
    ids::{Date, Digest, ObjectScope, WallMillis, WriteId},
    wire::{InvalidField, Proposal, copy_bytes, parse_text, v1},
};
use pacsvault_patients::study::read_study;
use pacsvault_ports::{
    auth_failures::Reason,
    peer::{
        Class, ErrorCode, Freshness, List, ListScope, Method, Reply, Request, RequestError,
        check_outcomes,
    },
    trace_context::Actor,
};

use crate::{
    content::collection_of,
    context::{Authorized, RequestContext},
    error::{Error, denied},
    failures,
    local::LocalNode,
    nearline, review, study_view,
};

/// The maximum number of shares in one page. Listing a share requires reading its study.
const PAGE_SHARES: usize = 500;

/// Returns whether `actor` presents the secret of a share link.
pub fn has_share_secret(actor: &Actor) -> bool {
    actor.token.starts_with(SECRET_PREFIX)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ShareState {
    Open,
    /// The study was deleted or now belongs to a different patient. The share opens again if that
    /// change is reverted.
    Suspended,
    Expired,
    Revoked,
}

impl ShareState {
    /// Returns the state according to the link alone. The result is never `Suspended`.
    fn from_link(link: &ShareLink, now: WallMillis) -> Self {
        match (link.is_active(now), link.revoked_by.is_empty()) {
            (true, _) => Self::Open,
            (false, true) => Self::Expired,
            (false, false) => Self::Revoked,
        }
    }

    /// Returns the state according to both the link and the current contents of the study.
    fn from_link_and_study(
        view: &dyn View,
        keyring: &Keyring,
        link: &ShareLink,
        now: WallMillis,
    ) -> Result<Self, Error> {
        let state = Self::from_link(link, now);
        let Share { study, patient, .. } = &link.share;
        if state != Self::Open {
            return Ok(state);
        }
        let has_same_patient = objects::object_count(view, study)? > 0
            && presented_patients(view, keyring, study)?.concat() == patient[..];
        Ok(if has_same_patient {
            Self::Open
        } else {
            Self::Suspended
        })
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Suspended => "suspended",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        }
    }
}

/// Builds the summary of a share. The recipient is left empty because it is stored encrypted.
fn summary(link: &ShareLink, state: ShareState) -> v1::ShareSummary {
    v1::ShareSummary {
        id: link.id(),
        scope: link.share.study.to_string(),
        series: link.share.series.iter().map(ToString::to_string).collect(),
        download: link.share.download,
        recipient: String::new(),
        created_by: link.created_by.clone(),
        since_millis: link.created_at.0,
        until_millis: link.expires_at().0,
        state: state.as_str().to_owned(),
        revoked_by: link.revoked_by.clone(),
    }
}

/// Returns the pseudonyms of the patients under which the visible instances of a study are presented.
fn presented_patients(
    view: &dyn View,
    keyring: &Keyring,
    scope: &ObjectScope,
) -> Result<Vec<Pseudonym>, Error> {
    let patients = read_study(view, keyring, scope, |study| {
        study.pseudonyms(&study.presented(&study.visible_attributes()?))
    })?;
    Ok(Vec::from_iter(patients))
}

fn find_share(node: &LocalNode, digest: Digest) -> Result<Option<ShareLink>, Error> {
    Ok(shares::by_digest(node.view()?.as_ref(), digest)?)
}

pub async fn create_share(
    context: &RequestContext<'_>,
    request: v1::CreateShareRequest,
) -> Result<Authorized<v1::ShareSummary>, Error> {
    let v1::CreateShareRequest {
        scope,
        digest,
        recipient,
        series,
        download,
        duration_ms,
    } = request;
    let purpose = context
        .actor
        .as_ref()
        .map(|actor| actor.purpose.clone())
        .unwrap_or_default();
    let share_message = v1::Share {
        scope,
        digest,
        series,
        download,
        purpose,
        duration_ms,
        ..v1::Share::default()
    };
    let node = context.node;
    let mut share = Share::try_from(share_message)?;
    let permit = context
        .require(Method::CreateShare.permission(), Some(&share.study))
        .await?;
    share.recipient = context.encrypt_text("recipient", &share.study.tenant, &recipient)?;
    share.patient = patient_to_share(context, &share).await?;
    context.count_disclosure(vec![share.study.clone()]).await?;
    let digest = share.digest;
    // The leader does not accept a share link from another node.
    let command = GovernanceCommand::Share(Box::new(share));
    let proposal = Proposal::new(context.origin()?, [command.into()]);
    let outcomes = node.replica()?.propose_local(proposal).await;
    let add_context = |error: RequestError| RequestError {
        message: format!("only a leader that has the keyring can create a share link: {error}"),
        ..error
    };
    check_outcomes(&outcomes.map_err(add_context)?)?;
    node.confirm_with_leader().await?;
    let link = find_share(node, digest)?
        .ok_or_else(|| denied("the study was erased while the share link was being created"))?;
    let response = v1::ShareSummary {
        recipient,
        ..summary(&link, ShareState::from_link(&link, node.now()?))
    };
    Ok(Authorized::new(permit, response))
}

/// Returns the pseudonym of the study's patient. Fails if the study is empty, lacks a series of
/// `share`, or contains more than one patient.
async fn patient_to_share(context: &RequestContext<'_>, share: &Share) -> Result<Bytes, Error> {
    let node = context.node;
    let study_scope = share.study.clone();
    let shared_series = share.series.clone();
    let study = study_scope
        .study()
        .cloned()
        .ok_or_else(|| InvalidField::new("scope", "must identify a study"))?;
    let keyring = node.parts.keys.for_read()?;
    // The result of this listing is not needed. The call waits for the study's open pack.
    let tenant = study_scope.tenant.clone();
    let scope = ListScope::Study(study);
    let freshness = Freshness::Linearizable;
    node.call(List {
        tenant,
        scope,
        page_token: Vec::new(),
        rows_max: 1,
        freshness,
    })
    .await?;
    let patient = node.scan(move |view| {
        let groups = read_study(view, &keyring, &study_scope, |study| study.visible_groups())?;
        let missing = shared_series
            .iter()
            .find(|series| groups.iter().all(|group| group.stored.series != **series));
        if groups.is_empty() || missing.is_some() {
            let series = missing
                .map(|series| format!("series {series} of "))
                .unwrap_or_default();
            let text = format!(
                "no instances found in {series}{study_scope}; search for studies with `pacsvault \
                 find`"
            );
            return Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, text).into());
        }
        let mut patients = presented_patients(view, &keyring, &study_scope)?;
        if patients.len() > 1 {
            let text = format!(
                "cannot share {study_scope}: it contains instances of more than one patient; \
                 correct or delete those instances first"
            );
            return Err(RequestError::new(Class::Reject, ErrorCode::Rejected, text).into());
        }
        Ok(patients
            .pop()
            .map(|patient| copy_bytes(&patient))
            .unwrap_or_default())
    });
    patient.await
}

pub async fn list_shares(
    context: &RequestContext<'_>,
    request: v1::ListSharesRequest,
) -> Result<Authorized<v1::ListSharesResponse>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let permission = Method::ListShares.permission();
    let permit = context.require(permission, Some(&scope)).await?;
    let keyring = context.node.parts.keys.for_read()?;
    let now = context.node.now()?;
    context
        .record(context.describe_access(permission.action, [scope.clone()]))
        .await?;
    let response = context.node.scan(move |view| {
        let (links, next) = shares::page(view, &scope, &request.page_token, PAGE_SHARES)?;
        let summarize = |link: &ShareLink| {
            let recipient = keyring
                .decrypt_reason(&scope.tenant, &link.share.recipient)
                .unwrap_or_default();
            Ok(v1::ShareSummary {
                recipient,
                ..summary(
                    link,
                    ShareState::from_link_and_study(view, &keyring, link, now)?,
                )
            })
        };
        let shares = links.iter().map(summarize).collect::<Result<_, Error>>()?;
        Ok(v1::ListSharesResponse {
            shares,
            next_page_token: next.into(),
        })
    });
    Ok(Authorized::new(permit, response.await?))
}

/// Serves a request that presents the share secret whose hash is `digest`.
pub async fn serve_share_request(
    context: RequestContext<'_>,
    digest: Digest,
    request: Request,
) -> Result<Reply, Error> {
    let node = context.node;
    // A gateway sends `OpenShare` for every browser request, so catching up with the leader here
    // makes a revocation take effect immediately, provided that the leader responds in time.
    if matches!(request, Request::OpenShare(_)) || find_share(node, digest)?.is_none() {
        context.catch_up().await;
    }
    let Some(link) = find_share(node, digest)? else {
        let actor = context.actor.as_deref();
        let caller = context.caller.to_string();
        failures::count(node, actor, Reason::InvalidShareSecret, &caller);
        return Err(denied("the share link is not valid"));
    };
    context
        .require(Method::OpenShare.permission(), Some(&link.share.study))
        .await?;
    let requester = Requester {
        client: Some(format!("share/{}", link.id())),
        ..context.requester
    };
    let actor = Some(Arc::new(Actor {
        purpose: link.share.purpose.clone(),
        ..context.actor.as_deref().cloned().unwrap_or_default()
    }));
    ShareAccess {
        context: RequestContext {
            node,
            caller: context.caller,
            requester,
            actor,
            has_recorded_denial: false.into(),
            is_stale: false,
        },
        link,
    }
    .serve(request)
    .await
}

/// One request made through a share link. The audit log identifies the requester as `share/ID`.
struct ShareAccess<'a> {
    context: RequestContext<'a>,
    link: ShareLink,
}

impl ShareAccess<'_> {
    async fn serve(&self, request: Request) -> Result<Reply, Error> {
        let study = &self.link.share.study;
        let (action, is_in_scope) = match &request {
            Request::OpenShare(open) if open.download => ("export", self.link.share.download),
            Request::OpenShare(_) => ("read", true),
            Request::Lookup(lookup) => ("read", ObjectScope::containing(&lookup.key) == *study),
            Request::List(list) => {
                let scope = ObjectScope {
                    tenant: list.tenant.clone(),
                    collection: collection_of(&list.scope),
                };
                ("list", scope == *study)
            }
            Request::GetStudyView(view) => (
                "list",
                view.scope == study.to_string() && view.as_of_millis.is_none(),
            ),
            Request::ListCachedShards(list) => ("read", list.study == *study),
            Request::OfferShards(offer) => ("read", offer.study == *study),
            Request::ReportStudyUse(report) => ("read", report.study == *study && !report.stored),
            Request::GetShard(get) => ("read", self.is_write_in_study(get.id.write_id).await?),
            _ => (
                if request.is_read_only() {
                    "read"
                } else {
                    "modify"
                },
                false,
            ),
        };
        self.require_open(
            action,
            ShareState::from_link(&self.link, self.context.node.now()?),
        )
        .await?;
        if !is_in_scope || request.as_of().is_some() {
            return Err(self.deny(action, "not valid for this request").await);
        }
        nearline::require_online(&self.context, [study]).await?;
        match request {
            // The audit record was written for the preceding lookup. The study is not checked
            // again, because a node that stores shards may not have the keys.
            Request::GetShard(_)
            | Request::ListCachedShards(_)
            | Request::OfferShards(_)
            | Request::ReportStudyUse(_) => self.context.call_service(request).await,
            Request::GetStudyView(mut request) => {
                // These would reveal the rules of patients who are not in the shared study.
                request.presented_as.clear();
                request.find_disputes = false;
                let (mut view, indexes) = study_view::compute(&self.context, &request).await?;
                // The replaced values can describe another patient.
                view.withholds_original_values = true;
                self.check_study(action).await?;
                self.context.record(self.describe_access(action)).await?;
                let response = study_view::response(&view, &indexes);
                Ok(Reply::GetStudyView(Box::new(response)))
            }
            Request::OpenShare(open) => {
                self.check_study(action).await?;
                if open.download {
                    // Including the minute in the event produces at most one audit record per
                    // minute. This distinguishes separate downloads, but does not let an external
                    // recipient fill the audit log.
                    let minute = WallMillis(self.context.node.now()?.0 / 60_000 * 60_000);
                    let recipient = format!("download at {}", Date(minute));
                    self.context
                        .record(AccessEvent {
                            recipient,
                            ..self.describe_access(action)
                        })
                        .await?;
                }
                Ok(Reply::OpenShare(
                    summary(&self.link, ShareState::Open).into(),
                ))
            }
            _ => {
                let unfiltered = self.context.call_service(request).await?;
                let link = self.link.clone();
                let reply = self
                    .context
                    .node
                    .scan(move |view| filter_reply(view, &link, unfiltered))
                    .await?;
                self.check_study(action).await?;
                self.context.record(self.describe_access(action)).await?;
                Ok(reply)
            }
        }
    }

    /// Returns whether the write belongs to the shared study. A finer check is not possible,
    /// because the shards of a pack can also contain instances that the link does not cover. The
    /// recipient never receives shards: the gateway returns only the content of the versions that
    /// the filtered lookups name.
    async fn is_write_in_study(&self, write_id: WriteId) -> Result<bool, Error> {
        let find_version = || {
            Ok::<_, Error>(objects::by_write_id(
                self.context.node.view()?.as_ref(),
                write_id,
            )?)
        };
        if find_version()?.is_none() {
            self.context.catch_up().await;
        }
        Ok(find_version()?.is_some_and(|version| {
            ObjectScope::containing(&version.commit.key) == self.link.share.study
        }))
    }

    /// Denies the request unless the share is open according to the current state of the link and
    /// the study in the replica.
    async fn check_study(&self, action: &str) -> Result<(), Error> {
        let node = self.context.node;
        let digest = self.link.share.digest;
        let keyring = node.parts.keys.for_read()?;
        let now = node.now()?;
        let state = node.scan(move |view| match shares::by_digest(view, digest)? {
            Some(link) => ShareState::from_link_and_study(view, &keyring, &link, now),
            None => Ok(ShareState::Revoked),
        });
        self.require_open(action, state.await?).await?;
        review::check_not_withheld(&self.context, &self.link.share.study)
    }

    async fn require_open(&self, action: &str, state: ShareState) -> Result<(), Error> {
        if state == ShareState::Open {
            Ok(())
        } else {
            Err(self.deny(action, state.as_str()).await)
        }
    }

    /// Records a denial and returns its error. The record always names the shared study, regardless
    /// of the request, so that an external recipient cannot add records to the audit trail of
    /// another study.
    async fn deny(&self, action: &str, reason: &str) -> Error {
        self.context
            .record_denial(AccessEvent {
                recipient: reason.to_owned(),
                ..self.describe_access(action)
            })
            .await;
        denied(format!("share link {} is {reason}", self.link.id()))
    }

    fn describe_access(&self, action: &str) -> AccessEvent {
        self.context
            .describe_access(action, [self.link.share.study.clone()])
    }
}

/// Removes everything from `reply` that the share does not expose.
fn filter_reply(view: &dyn View, link: &ShareLink, reply: Reply) -> Result<Reply, Error> {
    let is_current = |version: &CommittedVersion, as_of| {
        let current = history::lookup(view, &version.commit.key, None, as_of)?;
        Ok::<_, Error>(
            current.is_some_and(|current_version| current_version.version == version.version),
        )
    };
    // The version must have been current when the share was created. Otherwise, deleting a version
    // would expose the version that it replaced.
    let is_shared = |version: &CommittedVersion| {
        Ok::<_, Error>(
            link.covers(version)
                && is_current(version, Some(link.created_at))?
                && rejections::reason(view, &version.commit.key)?.is_none(),
        )
    };
    match reply {
        Reply::List(mut page) => {
            for version in std::mem::take(&mut page.versions) {
                page.versions
                    .extend(is_shared(&version)?.then_some(version));
            }
            Ok(Reply::List(page))
        }
        Reply::Lookup(mut lookup_result) => {
            if let Some(version) = lookup_result.committed.take() {
                let key = &version.commit.key;
                let media_type = version.commit.media_type.as_str();
                let is_correction = !key.is_instance() && media_type == CORRECTION;
                lookup_result.committed = ((is_correction || is_shared(&version)?)
                    && is_current(&version, None)?)
                .then_some(version);
            }
            Ok(Reply::Lookup(lookup_result))
        }
        _ => Err(denied("the response is not a lookup or listing result")),
    }
}
