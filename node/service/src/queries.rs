//! Serves catalog queries, searches and proposals from the local replica.
//!
//! **Invariants.** A query waits until the replica has the requested freshness and the pending commits that affect
//! its result are resolved, because such a commit may already have been acknowledged. A lookup reports an object as
//! absent only after a linearizable read.

use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};

use pacsvault_catalog::{history, key_rotation, studies};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{self, Command, Outcome, Rejection, View},
    ids::{LogIndex, NodeName, ObjectKey, Uid},
    wire::Proposal,
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::{
        Class, ErrorCode, Find, FindOutdated, Found, Freshness, List, Locate, Located, Lookup, Principal, Reply,
        RequestError, Scope, Search, rejected,
    },
};

use crate::{slots::ReplicaSlot, warnings::LEADERLESS_S};

/// Rough size of a record on the wire, and of one of its stripes; and after how many bytes of records an answer ends.
const RECORD_BYTES: usize = 1_024;
const STRIPE_BYTES: usize = 256;
const LOCATED_BYTES_MAX: usize = 4 << 20;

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
        Self { search: OnceLock::new(), name, env, replica }
    }

    /// Sets the search index. Only the first call has an effect.
    pub(crate) fn set_search(&self, search: Arc<dyn Search>) {
        let _ = self.search.set(search);
    }

    pub(crate) async fn layout(&self, freshness: Freshness) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        wait(replica.as_ref(), freshness).await?;
        replica.layout().map(Reply::Layout).ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })
    }

    pub(crate) async fn lookup(&self, lookup: Lookup) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        let concerns = |key: &ObjectKey| *key == lookup.key;
        let mut applied = settled(replica.as_ref(), lookup.freshness, concerns).await?;
        let find = || {
            history::lookup(replica.view().as_ref(), &lookup.key, lookup.version, lookup.freshness.as_of())
                .map_err(|error| catalog_fault(&error))
        };
        let mut found = find()?;
        if found.is_none() && matches!(lookup.freshness, Freshness::AtLeast(_)) {
            // A replica that lags would deny what others have acknowledged: a miss is never answered from it alone.
            applied = settled(replica.as_ref(), Freshness::Linearizable, concerns).await?;
            found = find()?;
            if found.is_some() {
                pacsvault_model::sometimes!("recovery: lagging replica would have denied what is stored");
            } else {
                pacsvault_model::sometimes!("recovery: miss proven by the leader");
            }
        }
        Ok(Reply::Lookup(Found { sealed: found.map(Box::new), applied }))
    }

    pub(crate) async fn list(&self, list: List) -> Result<Reply, RequestError> {
        let replica = self.replica.require()?;
        let in_scope = |key: &ObjectKey| match &list.scope {
            Scope::Study(study) | Scope::Series(study, _) => key.study() == Some(study),
            Scope::Buckets | Scope::Bucket { .. } => key.study().is_none(),
            Scope::Everything | Scope::Studies => true,
        };
        settled(replica.as_ref(), list.freshness, |key| key.tenant == list.tenant && in_scope(key)).await?;
        let page = self.scan(move |view| {
            history::list(view, &list.tenant, &list.scope, (&list.page_token, list.rows_max), list.freshness.as_of())
        });
        Ok(Reply::List(Box::new(page.await?)))
    }

    pub(crate) async fn locate(&self, locate: Locate) -> Result<Reply, RequestError> {
        let (replica, locate) = (self.replica.require()?, Arc::new(locate));
        let wanted: BTreeSet<&Uid> = locate.instances.iter().collect();
        let mut freshness = locate.freshness;
        if freshness.as_of().is_some() {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "cannot locate instances at a past point in time; use a list or search request instead",
            ));
        }
        loop {
            settled(replica.as_ref(), freshness, |key| key.instance().is_some_and(|uid| wanted.contains(uid))).await?;
            let locate = locate.clone();
            let (located, all_found) = self.scan(move |view| located(view, &locate)).await?;
            // As with a lookup: what is not there is said only as of now.
            if all_found || freshness == Freshness::Linearizable {
                return Ok(Reply::Locate(Box::new(located)));
            }
            freshness = Freshness::Linearizable;
        }
    }

    pub(crate) async fn find(&self, find: Find) -> Result<Reply, RequestError> {
        let none = || {
            let text = "search is unavailable on this node because it has no keyring or search is disabled in its \
                        configuration; try another node";
            RequestError::new(Class::Retry, ErrorCode::SearchUnavailable, text)
        };
        let (replica, search) = (self.replica.require()?, self.search.get().ok_or_else(none)?);
        // Without a leader nothing is settled, and a site that is cut off must still find all else.
        let is_led = !matches!(find.freshness, Freshness::AtLeast(_)) || replica.status().leaderless.is_none();
        let applied = settled(replica.as_ref(), find.freshness, |key| is_led && key.tenant == find.tenant).await?;
        // What an entry has staged shows with a later one.
        let at_least = if find.freshness == Freshness::AtLeast(LogIndex(0)) { LogIndex(0) } else { applied };
        search.find(find, at_least).await.map(|page| Reply::Find(Box::new(page)))
    }

    pub(crate) async fn outdated(&self, find: FindOutdated) -> Result<Reply, RequestError> {
        let page = self.scan(move |view| key_rotation::outdated(view, find.newest, &find.after));
        Ok(Reply::Outdated(Box::new(page.await?)))
    }

    pub(crate) async fn propose(&self, caller: &Principal, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let replica = self.replica.require()?;
        if matches!(caller, Principal::Node(name) if *name != self.name) {
            return replica.propose_local(proposal).await;
        }
        check_led(replica.as_ref())?;
        let outcomes = replica.propose(proposal.clone()).await?;
        let is_held_up = outcomes.iter().all(|outcome| matches!(outcome, Outcome::Rejected(Rejection::Unsettled)));
        let key = match proposal.iter().next() {
            Some(Command::Commit(seal)) if is_held_up => &seal.key,
            Some(Command::Put(put)) if is_held_up => &put.seal.key,
            Some(Command::Delete { key, .. }) if is_held_up => key,
            _ => return Ok(outcomes),
        };
        settled(replica.as_ref(), Freshness::Linearizable, |staged| staged == key).await?;
        replica.propose(proposal).await
    }

    /// Reads many rows of the catalog, away from the threads that serve sockets.
    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, catalog::Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.replica.require()?.view();
        let read = blocking(self.env.as_ref(), move || read(view.as_ref())).await;
        let stopping = || RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down");
        read.ok_or_else(stopping)?.map_err(|error| catalog_fault(&error))
    }
}

/// As many of the instances as fit an answer, and whether each one that was looked for is there.
fn located(view: &dyn View, locate: &Locate) -> Result<(Located, bool), catalog::Error> {
    let (mut found, mut looked, mut bytes, mut all_found) = (Vec::new(), 0, 0, true);
    for uid in &locate.instances {
        let mut instances = studies::by_uid(view, &locate.tenant, uid)?;
        all_found &= !instances.is_empty();
        bytes +=
            instances.iter().map(|sealed| RECORD_BYTES + sealed.commit.stripes.len() * STRIPE_BYTES).sum::<usize>();
        found.append(&mut instances);
        looked += 1;
        if bytes > LOCATED_BYTES_MAX {
            break;
        }
    }
    Ok((Located { found, looked }, all_found))
}

/// Waits until the replica is so fresh.
async fn wait(replica: &dyn Replica, freshness: Freshness) -> Result<LogIndex, RequestError> {
    if !matches!(freshness, Freshness::AtLeast(_)) {
        check_led(replica)?;
    }
    let applied = replica.wait(freshness).await?;
    let Some(time) = freshness.as_of() else { return Ok(applied) };
    let unknown = history::unknown(replica.view().as_ref(), time).map_err(|error| catalog_fault(&error))?;
    unknown.map_or(Ok(applied), |why| Err(rejected(&why)))
}

/// As [`wait`], and until each seal is settled that was staged by then for a key that `concerns` the asker: it may be acknowledged.
async fn settled(
    replica: &dyn Replica,
    freshness: Freshness,
    concerns: impl Fn(&ObjectKey) -> bool,
) -> Result<LogIndex, RequestError> {
    let mut applied = wait(replica, freshness).await?;
    let upto = match freshness {
        Freshness::AtLeast(index) => index,
        Freshness::Linearizable | Freshness::AsOf(_) => applied,
    };
    while replica.staged().iter().any(|(key, staged)| staged.record.index <= upto && concerns(key)) {
        pacsvault_model::sometimes!("recovery: staged seal waited for");
        applied = replica.wait(Freshness::AtLeast(LogIndex(applied.0 + 1))).await?;
    }
    // With the entry that settled the last one.
    replica.wait(Freshness::AtLeast(applied)).await
}

/// Refuses at once what only a leader can do when none was heard for longer than an election takes. Who asks has other nodes to ask,
/// and would not wait for this one's word as long as it waits for a leader.
fn check_led(replica: &dyn Replica) -> Result<(), RequestError> {
    match replica.status().leaderless.map(|silent| silent.as_secs()) {
        Some(silent @ LEADERLESS_S..) => {
            let text = format!("there is no leader: this node has had no contact with a leader for {silent} s");
            Err(RequestError::new(Class::Retry, ErrorCode::NoLeader, text))
        }
        Some(_) | None => Ok(()),
    }
}

fn catalog_fault(error: &catalog::Error) -> RequestError {
    RequestError::new(
        Class::Bug,
        ErrorCode::CatalogReadFailed,
        format!("cannot read the catalog on this node: {error}; try another node"),
    )
}
