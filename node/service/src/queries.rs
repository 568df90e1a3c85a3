//! Serves catalog queries, searches and proposals from the local replica.
//!
//! # Invariants
//!
//! - A query waits until the replica has the requested freshness.
//! - A lookup reports an object as absent only after a linearizable read, and after the open packs
//!   that may contain it have been closed. A linearizable listing of one study also waits for its pack.
//! - Neither rule applies to [`Freshness::Local`], with which an isolated node serves stale reads.

use std::sync::{Arc, OnceLock};

use pacsvault_catalog::{history, key_rotation, rejections, studies};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{self, Outcome, View},
    ids::{LogIndex, NodeName, ObjectScope},
    wire::{Proposal, v1::RejectionReason},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{
        Class, ErrorCode, Find, FindOutdated, Freshness, List, ListScope, Locate, LocateResult,
        Lookup, LookupResult, Principal, Reply, RequestError, Search, rejection_to_error,
    },
};

use crate::{slots::ReplicaSlot, warnings::LEADERLESS_THRESHOLD_S};

/// The approximate encoded size of a commit record, excluding its stripes.
const RECORD_BYTES: usize = 1_024;
/// The approximate encoded size of one stripe of a commit record.
const STRIPE_BYTES: usize = 256;
/// The estimated size at which a `Locate` response is truncated.
const LOCATE_RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Serves catalog requests.
pub(crate) struct CatalogService {
    name: NodeName,
    env: SharedEnv,
    replica: Arc<ReplicaSlot>,
    /// The search index, on nodes that have one.
    search: OnceLock<Arc<dyn Search>>,
}

impl CatalogService {
    pub(crate) fn new(name: NodeName, env: SharedEnv, replica: Arc<ReplicaSlot>) -> Self {
        Self {
            search: OnceLock::new(),
            name,
            env,
            replica,
        }
    }

    /// Sets the search index. Only the first call has an effect.
    pub(crate) fn set_search(&self, search: Arc<dyn Search>) {
        let _ = self.search.set(search);
    }

    pub(crate) async fn layout(&self, freshness: Freshness) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        wait_for_freshness(replica.as_ref(), freshness).await?;
        replica.layout().map(Reply::GetLayout).ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })
    }

    pub(crate) async fn lookup(&self, lookup: Lookup) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        let mut applied = wait_for_freshness(replica.as_ref(), lookup.freshness).await?;
        let read_version = || {
            history::lookup(
                replica.view().as_ref(),
                &lookup.key,
                lookup.version,
                lookup.freshness.as_of(),
            )
            .map_err(|error| catalog_read_error(&error))
        };
        let mut version = read_version()?;
        if version.is_none() && matches!(lookup.freshness, Freshness::AtLeast(_)) {
            // A lagging replica could miss a write that was already acknowledged, so a miss is
            // confirmed with a linearizable read.
            applied = wait_for_freshness(replica.as_ref(), Freshness::Linearizable).await?;
            version = read_version()?;
            if version.is_some() {
                pacsvault_model::sometimes!(
                    "recovery: linearizable lookup found a record that the replica lacked"
                );
            } else {
                pacsvault_model::sometimes!("recovery: lookup miss confirmed by the leader");
            }
        }
        let is_current = matches!(
            lookup.freshness,
            Freshness::AtLeast(_) | Freshness::Linearizable
        );
        if version.is_none() && is_current && lookup.key.is_instance() {
            let study = ObjectScope::containing(&lookup.key);
            replica.seal_packs(|pack| pack.is_in(&study)).await?;
            version = read_version()?;
        }
        Ok(Reply::Lookup(LookupResult {
            committed: version.map(Box::new),
            applied,
        }))
    }

    pub(crate) async fn list(&self, list: List) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        wait_for_freshness(replica.as_ref(), list.freshness).await?;
        if let ListScope::Study(study) | ListScope::Series(study, _) = &list.scope
            && list.freshness == Freshness::Linearizable
        {
            let study = ObjectScope::for_study(&list.tenant, study.clone());
            replica.seal_packs(|pack| pack.is_in(&study)).await?;
        }
        let page = self.scan(move |view| {
            history::list(
                view,
                &list.tenant,
                &list.scope,
                &list.page_token,
                list.rows_max,
                list.freshness.as_of(),
            )
        });
        Ok(Reply::List(Box::new(page.await?)))
    }

    pub(crate) async fn locate(&self, locate: Locate) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        let locate = Arc::new(locate);
        if locate.freshness.as_of().is_some() {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "cannot locate instances at a past point in time; use a list request instead",
            ));
        }
        let read = || {
            let locate = locate.clone();
            self.scan(move |view| locate_instances(view, &locate))
        };
        wait_for_freshness(replica.as_ref(), locate.freshness).await?;
        let (mut result, all_found) = read().await?;
        if !all_found && locate.freshness != Freshness::Local {
            wait_for_freshness(replica.as_ref(), Freshness::Linearizable).await?;
            let tenant = ObjectScope::for_tenant(&locate.tenant);
            replica.seal_packs(|pack| pack.is_in(&tenant)).await?;
            (result, _) = read().await?;
        }
        studies::check_uid_reuse(result.processed_count, result.versions.len())
            .map_err(|text| RequestError::new(Class::Reject, ErrorCode::Rejected, text))?;
        Ok(Reply::Locate(Box::new(result)))
    }

    pub(crate) async fn find(&self, find: Find) -> Result<Reply, RequestError> {
        if find.freshness.as_of().is_some() {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "cannot search at a past point in time; use a list request instead",
            ));
        }
        let search_unavailable = || {
            let text = "search is unavailable on this node because it has no keyring or search is \
                        disabled in its configuration; try another node";
            RequestError::new(Class::Retry, ErrorCode::SearchUnavailable, text)
        };
        let replica = self.replica.require()?;
        let search = self.search.get().ok_or_else(search_unavailable)?;
        let applied = wait_for_freshness(replica.as_ref(), find.freshness).await?;
        let min_index = if find.freshness == Freshness::AtLeast(LogIndex(0)) {
            LogIndex(0)
        } else {
            applied
        };
        search
            .find(find, min_index)
            .await
            .map(|page| Reply::Find(Box::new(page)))
    }

    /// Lists the items that key rotation has not rewrapped yet.
    pub(crate) async fn list_outdated(&self, request: FindOutdated) -> Result<Reply, RequestError> {
        let page = self.scan(move |view| {
            key_rotation::list_outdated(view, request.current_generation, &request.page_token)
        });
        Ok(Reply::Outdated(Box::new(page.await?)))
    }

    /// Submits a proposal. A proposal that another node has forwarded is not forwarded again.
    pub(crate) async fn propose(
        &self,
        caller: &Principal,
        proposal: Proposal,
    ) -> Result<Vec<Outcome>, RequestError> {
        let replica = self.replica.require()?;
        if matches!(caller, Principal::Node(name) if *name != self.name) {
            return replica.propose_local(proposal).await;
        }
        require_recent_leader(replica.as_ref())?;
        // The leader would deny a client's proposal from a witness, so the client must try another node.
        let can_forward = matches!(proposal.origin.principal, Principal::Node(_))
            || !replica
                .layout()
                .is_some_and(|layout| layout.is_witness(&self.name));
        let submit = |proposal| {
            if can_forward {
                replica.propose(proposal)
            } else {
                replica.propose_local(proposal)
            }
        };
        replica.submit_after_packs(proposal, submit).await
    }

    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, catalog::Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.replica.require()?.view();
        read_blocking(&self.env, move || read(view.as_ref())).await
    }
}

/// Runs a long catalog read on a blocking thread, so that it does not stall network I/O.
pub(crate) async fn read_blocking<T: Send + 'static>(
    env: &SharedEnv,
    read: impl FnOnce() -> Result<T, catalog::Error> + Send + 'static,
) -> Result<T, RequestError> {
    blocking(env.as_ref(), read)
        .await
        .ok_or_else(RequestError::shutting_down)?
        .map_err(|error| catalog_read_error(&error))
}

/// Looks up as many of the requested instances as fit in one response. Also returns whether every
/// instance that was looked up exists.
fn locate_instances(
    view: &dyn View,
    locate: &Locate,
) -> Result<(LocateResult, bool), catalog::Error> {
    let mut versions = Vec::new();
    let mut processed_count = 0;
    let mut estimated_bytes = 0;
    let mut all_found = true;
    for uid in &locate.instances {
        let mut instances = Vec::new();
        for version in studies::by_uid(view, &locate.tenant, uid)? {
            // Storage commitment must not confirm a rejected instance, but must confirm its note.
            let reason = rejections::reason(view, &version.commit.key)?;
            if reason.is_none_or(|reason| reason == RejectionReason::Note) {
                instances.push(version);
            }
        }
        all_found &= !instances.is_empty();
        estimated_bytes += instances
            .iter()
            .map(|version| RECORD_BYTES + version.commit.stripes.len() * STRIPE_BYTES)
            .sum::<usize>();
        versions.append(&mut instances);
        processed_count += 1;
        if estimated_bytes > LOCATE_RESPONSE_BYTES_MAX {
            break;
        }
    }
    Ok((
        LocateResult {
            versions,
            processed_count,
        },
        all_found,
    ))
}

/// Waits until the replica satisfies `freshness`, and returns its applied index. Fails if
/// `freshness` names a time for which the catalog has no history.
async fn wait_for_freshness(
    replica: &dyn Replica,
    freshness: Freshness,
) -> Result<LogIndex, RequestError> {
    if !matches!(freshness, Freshness::AtLeast(_) | Freshness::Local) {
        require_recent_leader(replica)?;
    }
    let applied = replica.wait(freshness).await?;
    let Some(time) = freshness.as_of() else {
        return Ok(applied);
    };
    let out_of_range = history::out_of_range_rejection(replica.view().as_ref(), time)
        .map_err(|error| catalog_read_error(&error))?;
    out_of_range.map_or(Ok(applied), |rejection| Err(rejection_to_error(&rejection)))
}

/// Fails immediately if this node has had no leader for at least `LEADERLESS_THRESHOLD_S` seconds,
/// which is much longer than an election takes.
///
/// Call this before an operation that needs a leader. The client can then try another node instead
/// of timing out while this node waits for a leader.
fn require_recent_leader(replica: &dyn Replica) -> Result<(), RequestError> {
    match replica
        .status()
        .leaderless_for
        .map(|duration| duration.as_secs())
    {
        Some(leaderless_s @ LEADERLESS_THRESHOLD_S..) => {
            let text = format!(
                "there is no leader: this node has had no contact with a leader for \
                 {leaderless_s} s"
            );
            Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, text))
        }
        Some(_) | None => Ok(()),
    }
}

fn catalog_read_error(error: &catalog::Error) -> RequestError {
    // A failure of the store, such as a corrupt block, does not affect the other nodes.
    let class = if matches!(error, catalog::Error::View(_)) {
        Class::Retry
    } else {
        Class::Bug
    };
    RequestError::new(
        class,
        ErrorCode::CatalogReadFailed,
        format!("cannot read the catalog on this node: {error}; try another node"),
    )
}
