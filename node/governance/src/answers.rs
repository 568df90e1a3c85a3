//! Answers of `governance.proto`, but for the audit log.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use futures::future::join_all;
use pacsvault_catalog::{
    approval, backup::reports, buckets::listing, deletion::rate_limit, history, objects, retention, state, tiering,
    trash,
};
use pacsvault_model::{
    catalog::{View, approval::COMMANDS_MAX, audit::Accessed, command::Govern, reports::Kind},
    ids::{Extent, ShardIndex, StripeIndex, Tenant, VolumeId, WallMillis},
    layout::NodeState,
    limits::LIST_ROWS_MAX,
    policy::{BACKUP, Need, Policy, Within, check_label, key_pair::WITHHELD},
    shard::ShardId,
    wire::{Invalid, optional_text, text, v1},
};
use pacsvault_ports::peer::{
    Class, ErrorCode, PeerExt, RequestError, Scope, ShardProof, Target, VerifyShards, rejected,
};

use crate::{Error, denied, guard::Asking, rules};

/// Studies in one page.
const PAGE_STUDIES: usize = 500;
/// Records whose shards are looked for in one page, and how long their holders have.
const PAGE_RECORDS: usize = 200;
const HOLDERS_WITHIN: Duration = Duration::from_secs(3);
const REASON_BYTES_MAX: usize = 1_000;

/// Whether it asks for a policy with key pairs.
fn has_secrets(request: &v1::ApprovalRequest) -> bool {
    request.commands.iter().flat_map(|asked| &asked.commands).any(|command| {
        let Some(v1::command::Kind::Governance(govern)) = &command.kind else { return false };
        matches!(&govern.kind, Some(v1::governance_command::Kind::SetPolicy(policy)) if !policy.access_keys.is_empty())
    })
}

impl Asking<'_> {
    pub(crate) async fn access(&self, asked: v1::CheckAccessRequest) -> Result<v1::CheckAccessResponse, Error> {
        if let Some(tenant) = optional_text("write_tenant", &asked.write_tenant)? {
            let need = Need::of("store", &["writer", "curator"]);
            self.require(need, Some(&Extent::all(&tenant))).await?;
        } else if asked.require_role {
            self.require_within(Need::STATUS, Within::Anywhere, None).await?;
        } else {
            self.catch_up().await;
            self.require_admitted().await?;
        }
        let policy = self.governance.policy();
        Ok(v1::CheckAccessResponse {
            subject: self.asker.subject(),
            grants: policy.grants_of(&self.asker),
            mfa_verified: self.asker.person.as_ref().is_some_and(|person| person.stepped_up),
            oidc: policy.message().oidc.clone(),
        })
    }

    pub(crate) async fn overview(&self, asked: v1::GetOverviewRequest) -> Result<v1::GetOverviewResponse, Error> {
        let tenant: Tenant = text("tenant", &asked.tenant)?;
        let (whole, own) = (Need::of("read-policy", &["operator", "auditor", BACKUP]), Extent::all(&tenant));
        if asked.full_policy { self.require(whole, None) } else { self.require(Need::EXPLAIN, Some(&own)) }.await?;
        let sees_all = self.may(whole, Within::Cluster);
        let (mut policy, now) = (self.governance.policy().message().clone(), self.governance.now()?);
        if !sees_all {
            policy.tenants.retain(|own| own.name == asked.tenant);
            (policy.grants, policy.blocked, policy.access_keys) = Default::default();
        }
        let sees_secrets = self.may(Need::OPERATE, Within::Cluster);
        policy
            .access_keys
            .iter_mut()
            .filter(|_| !sees_secrets)
            .for_each(|pair| pair.encrypted_secret = WITHHELD.to_owned());
        let (layout, whole) = (self.governance.replica()?.layout(), self.governance.policy());
        let reply = self.governance.scan(move |view| {
            let space = layout.map(|layout| trash::space_of(view, &layout, &whole, tenant.clone())).transpose()?;
            let (trash_bytes, trash_bytes_max, trash_s) =
                space.map_or((0, 0, 0), |it| (it.bytes, it.bytes_max, it.window_s));
            let mut requests = approval::requests(view)?;
            requests.retain(|it| {
                now.0 < it.until_millis
                    && pacsvault_model::catalog::approval::tenant_of(it).map_or(sees_all, |own| own == tenant)
            });
            requests.retain(|it| sees_secrets || !has_secrets(it));
            let (holds, stopped) = (retention::holds_in(view, &tenant)?, rate_limit::stopped(view)?.contains(&tenant));
            let reports = reports::records(view, &Kind::ALL)?;
            let tenants = if asked.full_policy {
                [objects::tenants(view)?, listing::tenants(view)?].concat()
            } else {
                Vec::new()
            };
            let tenants = BTreeSet::from_iter(tenants).iter().map(ToString::to_string).collect();
            let recovery = state::recovery(view)?;
            Ok(v1::GetOverviewResponse {
                recovery,
                policy: Some(policy),
                holds,
                requests,
                deletions_suspended: stopped,
                trash_bytes,
                max_trash_bytes: trash_bytes_max,
                trash_retention_s: trash_s,
                reports,
                tenants,
                tier: Some(tiering::sums(view, Some(&tenant))?),
            })
        });
        reply.await
    }

    pub(crate) async fn explain(
        &self,
        asked: v1::ExplainRetentionRequest,
    ) -> Result<v1::ExplainRetentionResponse, Error> {
        let (governance, extent) = (self.governance, text::<Extent>("scope", &asked.scope)?);
        // That somebody is a patient is nothing for operators.
        let need = if asked.patient.is_empty() { Need::EXPLAIN } else { Need::of("explain", &["curator", "auditor"]) };
        self.require(need, Some(&extent)).await?;
        let keyring = governance.parts.keys.to_read();
        let is_whole = keyring.is_ok() && asked.page_token.is_empty() && governance.catch_up(&extent.tenant).await?;
        let mut named = extent.collection.is_some().then(|| vec![extent.clone()]);
        if !asked.patient.is_empty() {
            keyring.clone()?;
            if !is_whole {
                return Err(RequestError::new(
                    Class::Retry,
                    ErrorCode::Unavailable,
                    "cannot look up the patient: many studies are still waiting to be indexed, or this node does not \
                     have their encryption keys; retry later",
                )
                .into());
            }
            named = Some(governance.patient(&extent.tenant, &asked.patient)?.1);
        }
        self.record(self.accessed("explain", named.clone().unwrap_or_else(|| vec![extent.clone()]))).await?;
        asked.proposed_policy.iter().try_for_each(|trial| rules::check(&trial.retention_rules))?;
        let (policy, now) = (governance.policy(), governance.now()?);
        let reply = governance.scan(move |view| {
            let (extents, next) =
                named.map_or_else(|| listed(view, &extent.tenant, &asked), |all| Ok((all, Bytes::new())))?;
            let mut standings = Vec::new();
            for one in extents {
                let mut standing = standing(view, &policy, &one)?;
                if let Some(trial) = &asked.proposed_policy {
                    let known = retention::retention(view, &one)?;
                    standing.proposed_dates =
                        rules::assess(view, &*keyring.clone()?, &trial.retention_rules, &one, now)?.dates;
                    standing
                        .proposed_dates
                        .retain(|date| now.0 < date.until_millis && !retention::covers(&known, date));
                }
                if asked.versions && extent.study().is_some() {
                    standing.versions = objects::visible(view, &one)?;
                    standing.versions.truncate(COMMANDS_MAX);
                }
                standings.push(standing);
            }
            Ok(v1::ExplainRetentionResponse { statuses: standings, next_page_token: next })
        });
        reply.await
    }

    pub(crate) async fn differences(&self, asked: v1::ListChangesRequest) -> Result<v1::ListChangesResponse, Error> {
        let (extent, time) = (text::<Extent>("scope", &asked.scope)?, WallMillis(asked.as_of_millis));
        self.require(Need::CURATE.to("explain"), Some(&extent)).await?;
        self.record(self.accessed("explain", [extent.clone()])).await?;
        self.governance.settled().await?;
        let format = self.governance.replica()?.layout().map_or(0, |layout| layout.format);
        let reply = self.governance.scan(move |view| match history::unknown(view, format, time)? {
            Some(why) => Err(rejected(&why).into()),
            None => Ok(history::differences(view, &extent, &asked.page_token, time)?),
        });
        reply.await
    }

    /// Free text of the request's `field`, encrypted.
    pub(crate) fn sealed_line(&self, field: &str, tenant: &Tenant, reason: &str) -> Result<Bytes, Error> {
        if reason.trim().is_empty() || reason.len() > REASON_BYTES_MAX || reason.contains(char::is_control) {
            return Err(Invalid::new(field, format!("must be a single line of 1 to {REASON_BYTES_MAX} bytes")).into());
        }
        let parts = &self.governance.parts;
        let random = u128::from(parts.env.random()) << 64 | u128::from(parts.env.random());
        Ok(parts.keys.to_read()?.seal_reason(tenant, reason, random.to_be_bytes()))
    }

    pub(crate) async fn place_hold(&self, asked: v1::PlaceHoldRequest) -> Result<v1::PlaceHoldResponse, Error> {
        let extent: Extent = text("scope", &asked.scope)?;
        self.require(Need::CURATE.to("hold"), Some(&extent)).await?;
        check_label("name", &asked.name)?;
        let reason = if asked.reason.is_empty() {
            Bytes::new()
        } else {
            self.sealed_line("reason", &extent.tenant, &asked.reason)?
        };
        self.governance.propose(self.origin()?, vec![Govern::Hold(extent, asked.name, reason).into()]).await?;
        Ok(v1::PlaceHoldResponse {})
    }

    pub(crate) async fn emergency(
        &self,
        asked: v1::EmergencyAccessRequest,
    ) -> Result<v1::EmergencyAccessResponse, Error> {
        let (governance, tenant) = (self.governance, text::<Tenant>("tenant", &asked.tenant)?);
        self.require(Need::EMERGENCY, Some(&Extent::all(&tenant))).await?;
        if self.origin()?.proven() != self.asker.subject() {
            return Err(denied("emergency access requires a signed-in user; run `pacsvault auth login`"));
        }
        let reason = self.sealed_line("reason", &tenant, &asked.reason)?;
        // Behind a backlog the studies that are known are better than none.
        governance.catch_up(&tenant).await?;
        let found = governance.patient(&tenant, &asked.patient);
        if found.is_err() {
            self.record(Accessed { refused: true, ..self.accessed("emergency", [Extent::all(&tenant)]) }).await?;
        }
        let (patient, _) = found?;
        governance.propose(self.origin()?, vec![Govern::Emergency(tenant.clone(), patient, reason).into()]).await?;
        tracing::warn!(subject = self.asker.subject(), %tenant, "emergency access granted");
        governance.confirm().await?;
        Ok(v1::EmergencyAccessResponse { studies: self.opened(&tenant)?.iter().map(ToString::to_string).collect() })
    }

    pub(crate) async fn remains(&self, asked: v1::VerifyErasureRequest) -> Result<v1::VerifyErasureResponse, Error> {
        let extent: Extent = text("scope", &asked.scope)?;
        self.require(Need::EXPLAIN, Some(&extent)).await?;
        extent.study().ok_or_else(|| Invalid::new("scope", "must identify a study"))?;
        let keyring = self.governance.parts.keys.to_read()?;
        let skip = asked.page_token.first_chunk().copied().map_or(0, usize::from_be_bytes);
        let found = self.governance.scan(move |view| {
            let (all, mut reply) = (objects::ever_stored(view, &extent)?, v1::VerifyErasureResponse::default());
            let mut places: BTreeMap<VolumeId, Vec<ShardId>> = BTreeMap::new();
            for sealed in all.iter().skip(skip).take(PAGE_RECORDS) {
                reply.records += 1;
                reply.decryptable += u64::from(keyring.open(&sealed.commit.key, &sealed.commit.encryption).is_ok());
                for (one, stripe) in sealed.commit.stripes.iter().zip((0..).map(StripeIndex)) {
                    let former = sealed.moved.get(&stripe).into_iter().flat_map(|moved| moved.former.clone());
                    for (shard, volume) in (0..).map(ShardIndex).zip(one.placement.iter().copied()).chain(former) {
                        places.entry(volume).or_default().push(ShardId {
                            instance: sealed.commit.write_id,
                            stripe,
                            shard,
                        });
                    }
                }
            }
            if all.len().saturating_sub(skip) > PAGE_RECORDS {
                reply.next_page_token = (skip + PAGE_RECORDS).to_be_bytes().to_vec().into();
            } else {
                let shared = objects::ever_shared(view, &extent)?.len() as u64;
                (reply.records, reply.decryptable) = (reply.records + shared, reply.decryptable + shared);
            }
            Ok((reply, places))
        });
        let (mut reply, places) = found.await?;
        let lists =
            places.iter().flat_map(|(volume, all)| all.chunks(LIST_ROWS_MAX).map(|some| (*volume, some.to_vec())));
        let asked: Vec<_> = lists.map(|(volume, shards)| self.count_on(volume, shards)).collect();
        for (there, unheard) in join_all(asked).await {
            (reply.shards, reply.unreachable) = (reply.shards + there, reply.unreachable + unheard);
        }
        Ok(reply)
    }

    /// How many of these shards a volume has, and of how many it says nothing. Disks of removed nodes are beyond the cluster.
    async fn count_on(&self, volume: VolumeId, shards: Vec<ShardId>) -> (u64, u64) {
        let count = shards.len() as u64;
        let Some(layout) = self.governance.replica().ok().and_then(|replica| replica.layout()) else {
            return (0, count);
        };
        let Some(node) = layout.node_of(volume).filter(|node| node.state != NodeState::Removed) else { return (0, 0) };
        let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
        let proofs = self.governance.parts.peer.ask(&target, VerifyShards { volume, shards }, HOLDERS_WITHIN).await;
        proofs
            .map_or((0, count), |all| (all.iter().filter(|it| !matches!(it, ShardProof::Missing(_))).count() as u64, 0))
    }
}

/// A page of a tenant's studies, or of what has something in the trash; and the next token.
fn listed(
    view: &dyn View,
    tenant: &Tenant,
    asked: &v1::ExplainRetentionRequest,
) -> Result<(Vec<Extent>, Bytes), Error> {
    if !asked.trashed {
        let page = objects::list(view, tenant, &Scope::Studies, &asked.page_token, PAGE_STUDIES)?;
        let extents =
            page.collections.into_iter().map(|row| Extent { tenant: tenant.clone(), collection: Some(row.collection) });
        return Ok((extents.collect(), page.next_page_token.into()));
    }
    let (after, mut all) = (optional_text("page_token", &String::from_utf8_lossy(&asked.page_token))?, Vec::new());
    while let Some(next) = trash::next_trashed(view, tenant, all.last().or(after.as_ref()))? {
        let token = next.to_string();
        all.push(next);
        if all.len() == PAGE_STUDIES {
            return Ok((all, token.into()));
        }
    }
    Ok((all, Bytes::new()))
}

fn standing(view: &dyn View, policy: &Policy, extent: &Extent) -> Result<v1::RetentionStatus, Error> {
    let (retention, purges) = (retention::retention(view, extent)?, trash::trashed(view, extent)?);
    Ok(v1::RetentionStatus {
        scope: extent.to_string(),
        objects: objects::objects_in(view, extent)?,
        tier: Some(tiering::record(view, extent)?),
        pinned_profile: tiering::pinned(view, extent)?.map(|name| name.to_string()).unwrap_or_default(),
        retention_reason: retention::kept(view, policy, extent)?.map(|why| why.to_string()).unwrap_or_default(),
        holds: retention::holds_on(view, extent)?,
        multiple_patients: retention.patients.len() + retention.former.len() > 1,
        dates: retention.dates,
        trashed: purges.len() as u64,
        purge_millis: purges.iter().map(|one| one.until_millis).min().unwrap_or(0),
        ..v1::RetentionStatus::default()
    })
}
