//! One function per request: thin, because each module answers its own.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_catalog::{history, key_rotation, studies};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{self, Command, Outcome, Rejection, View},
    health::report::Heartbeat,
    ids::{Digest, LogIndex, NodeId, NodeName, ObjectKey, Term, Uid, VolumeId},
    layout::NodeState,
    limits::LIST_ROWS_MAX,
    shard::ShardId,
    wire::Proposal,
};
use pacsvault_ports::{
    BoxFuture,
    env::blocking,
    peer::{
        Accepted, Class, ErrorCode, Find, FindOutdated, Found, Freshness, GetShard, InitCluster, JoinVia, Joined, List,
        Locate, Located, Lookup, NodeStatus, Principal, PutShard, Reply, Request, RequestError, Scope, Service,
        ShardProof, SnapshotRead, Target, TransferLeader, VerifyShards, rejected,
    },
};
use pacsvault_repair::{Upkeep, damage::proof};
use pacsvault_volume::{Error, Purpose, Volume};

use crate::{Node, warnings::LEADERLESS_S};

/// How long another node has to tell its status to somebody who asks through this one.
const STATUS_WITHIN: Duration = Duration::from_secs(1);
/// How long it has to read and prove shards.
const WORK_WITHIN: Duration = Duration::from_secs(60);

/// Rough size of a record on the wire, and of one of its stripes; and after how many bytes of records an answer ends.
const RECORD_BYTES: usize = 1_024;
const STRIPE_BYTES: usize = 256;
const LOCATED_BYTES_MAX: usize = 4 << 20;

/// The node as its peers and clients see it.
pub struct Front(pub Arc<Node>);

impl Service for Front {
    fn handle(&self, caller: Principal, request: Request) -> BoxFuture<'static, Result<Reply, RequestError>> {
        let node = self.0.clone();
        Box::pin(node.answer(caller, request))
    }
}

impl Node {
    /// Rare requests with much state are boxed, or each shard would carry room for them.
    async fn answer(self: Arc<Self>, caller: Principal, request: Request) -> Result<Reply, RequestError> {
        // What another node asks for was passed on by it, and is never passed on again: there are no circles.
        let forwarded = matches!(&caller, Principal::Node(name) if *name != self.identity.name);
        match request {
            Request::PutShard(put) => self.put_shard(*put).await,
            Request::GetShard(get) => self.get_shard(get).await,
            Request::Layout(freshness) => self.layout(freshness).await,
            Request::Lookup(lookup) => self.lookup(lookup).await,
            Request::List(list) => self.list(list).await,
            Request::Locate(locate) => self.locate(locate).await,
            Request::Find(find) => self.find(*find).await,
            Request::Outdated(find) => self.outdated(find).await,
            Request::Propose(proposal) => self.propose(&caller, proposal).await.map(Reply::Propose),
            Request::Raft(message) => {
                let from = if let Principal::Node(name) = caller { Some(name) } else { None };
                self.member()?.handle(from, message).await.map(Reply::Raft)
            }
            Request::SnapshotFiles(files) => self.member()?.snapshot_files(&files.id).await.map(Reply::SnapshotFiles),
            Request::SnapshotRead(SnapshotRead { id, name, offset_bytes, len_bytes }) => {
                self.member()?.snapshot_read(&id, &name, offset_bytes, len_bytes).await.map(Reply::SnapshotRead)
            }
            Request::ReadIndex => self.member()?.read_index().await.map(Reply::ReadIndex),
            Request::Join(join) => match &caller {
                Principal::Node(name) if *name != join.name => {
                    let text = format!(
                        "join request denied: the certificate is for node {name}, but the request is for node {}",
                        join.name
                    );
                    Err(RequestError::new(Class::Reject, ErrorCode::JoinRejected, text))
                }
                _ => Box::pin(self.admit(caller, join)).await.map(Reply::Join),
            },
            Request::JoinVia(JoinVia { seeds }) => {
                Box::pin(self.join_via(&seeds)).await.map(|id| Reply::JoinVia(self.joined(id)))
            }
            Request::InitCluster(InitCluster { profiles, asked_at }) => {
                self.check_clock(asked_at)?;
                Box::pin(self.found(caller, &profiles)).await.map(|id| Reply::InitCluster(self.joined(id)))
            }
            Request::Status => Ok(Reply::Status(Box::new(self.status()))),
            Request::TransferLeader(TransferLeader { to }) => {
                self.member()?.transfer_leader(to).await.map(|()| Reply::TransferLeader(Accepted))
            }
            Request::Heartbeat(beat) => {
                self.check_sender(&caller, &beat)?;
                self.healing()?.heartbeat(*beat).await.map(|()| Reply::Heartbeat(Accepted))
            }
            Request::Repair(task) => Box::pin(self.healing()?.repair(*task)).await.map(Reply::Repair),
            Request::Health => {
                let healer = self.healing()?;
                let health = if forwarded { healer.health_here().await? } else { healer.health().await? };
                Ok(Reply::Health(Box::new(health)))
            }
            Request::WhatIf(loss) => {
                let healer = self.healing()?;
                let answer = if forwarded { healer.what_if_here(loss).await? } else { healer.what_if(loss).await? };
                Ok(Reply::WhatIf(Box::new(answer)))
            }
            Request::DrainPlan(target) => {
                let healer = self.healing()?;
                let plan =
                    if forwarded { healer.drain_plan_here(target).await? } else { healer.drain_plan(target).await? };
                Ok(Reply::DrainPlan(Box::new(plan)))
            }
            Request::MayStop(name) => {
                let healer = self.healing()?;
                // Who asks for itself is no forwarder, it has no other certificate.
                let forwarded = forwarded && caller != Principal::Node(name.clone());
                let answer = if forwarded { healer.may_stop_here(name).await? } else { healer.may_stop(name).await? };
                Ok(Reply::MayStop(answer))
            }
            Request::ScrubNow(volume) => self.keeping()?.scrub_now(volume).map(|()| Reply::ScrubNow(Accepted)),
            Request::VerifyShards(VerifyShards { volume, shards }) => {
                self.prove(volume, shards).await.map(Reply::VerifyShards)
            }
            Request::For { node, request } => self.pass_on(&node, *request).await,
            pacsvault_ports::governance_request!() => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "this node does not support the request; upgrade the node",
            )),
        }
    }

    /// This node as member `node`.
    fn joined(&self, node: NodeId) -> Joined {
        Joined { node, cluster: self.identity.cluster, incarnation: self.identity.incarnation }
    }

    /// Puts a question to another node, for somebody who cannot reach it. Its own answer counts, also that it is away.
    async fn pass_on(&self, name: &NodeName, request: Request) -> Result<Reply, RequestError> {
        let within = match request {
            Request::Status => STATUS_WITHIN,
            Request::ScrubNow(_) | Request::VerifyShards(_) => WORK_WITHIN,
            _ => {
                let text = "this type of request cannot be forwarded to another node";
                return Err(RequestError::new(Class::Reject, ErrorCode::Unsupported, text));
            }
        };
        let layout = self.member()?.layout();
        let node = layout.as_ref().and_then(|layout| {
            layout.nodes.values().find(|node| node.name == *name && node.state != NodeState::Removed)
        });
        let Some(node) = node else {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                format!("node {name} is not a member of the cluster"),
            ));
        };
        let target = Target { address: node.address.clone(), name: Some(node.name.clone()) };
        self.peer.call(&target, request, within).await
    }

    fn keeping(&self) -> Result<Arc<Upkeep>, RequestError> {
        self.member()?;
        self.upkeep().ok_or_else(|| {
            RequestError::new(Class::Retry, ErrorCode::NotMember, "this node is still starting; retry shortly")
        })
    }

    /// Proves shards from the disk, one after the other.
    async fn prove(&self, id: VolumeId, shards: Vec<ShardId>) -> Result<Vec<ShardProof>, RequestError> {
        if shards.len() > LIST_ROWS_MAX {
            let text = format!("cannot verify {} shards in one request: the limit is {LIST_ROWS_MAX}", shards.len());
            return Err(RequestError::new(Class::Reject, ErrorCode::InvalidArgument, text));
        }
        let volume = self.volume(id)?;
        let mut proofs = Vec::with_capacity(shards.len());
        for shard in shards {
            let proof = proof(volume, shard).await.map_err(RequestError::from)?;
            if !matches!(proof, ShardProof::Sound(_)) {
                self.suspect(id, shard);
            }
            proofs.push(proof);
        }
        Ok(proofs)
    }

    /// A shard could not be read, or is not there: whether that is wrong is looked into beside.
    fn suspect(&self, volume: VolumeId, shard: ShardId) {
        if let Some(upkeep) = self.upkeep() {
            upkeep.suspect(volume, shard);
        }
    }

    fn volume(&self, id: VolumeId) -> Result<&Arc<Volume>, RequestError> {
        self.volumes.get(&id).map(|own| &own.volume).ok_or_else(|| {
            let text = format!("volume {id} is not on node {}; refresh the cluster layout", self.identity.name);
            RequestError::new(Class::NotFound, ErrorCode::UnknownVolume, text)
        })
    }

    /// A node may speak for itself only.
    fn check_sender(&self, caller: &Principal, beat: &Heartbeat) -> Result<(), RequestError> {
        let Principal::Node(name) = caller else { return Ok(()) };
        let layout = self.replica().and_then(|replica| replica.layout());
        match layout.as_ref().and_then(|layout| layout.nodes.get(&beat.node)) {
            Some(node) if node.name != *name => {
                let text = format!(
                    "heartbeat denied: the certificate is for node {name}, but the heartbeat is from node {}",
                    node.name
                );
                Err(RequestError::new(Class::Reject, ErrorCode::PermissionDenied, text))
            }
            _ => Ok(()),
        }
    }

    async fn put_shard(self: &Arc<Self>, put: PutShard) -> Result<Reply, RequestError> {
        let id = put.volume;
        let purpose = if put.repair { Purpose::Repair } else { Purpose::Client };
        if let Some(reason) = self.distrusted(id) {
            return Err(Error::Poisoned { volume: id, reason: reason.into() }.into());
        }
        let (shard, began) = (put.header.id, self.env.now().0);
        if self.stale.get(&id).is_some_and(|stale| !stale.touch(shard)) {
            pacsvault_model::sometimes!("recovery: write refused while an old copy is being deleted");
            let text = format!("a stale copy of shard {shard} is being deleted from volume {id}; retry shortly");
            return Err(RequestError::new(Class::Retry, ErrorCode::VolumeBusy, text));
        }
        let by_repair = put.repair;
        if !by_repair {
            self.client_asks();
        }
        match self.volume(id)?.put(put.header, put.data, purpose).await {
            Ok(durable) => {
                if !by_repair {
                    self.felt(began);
                }
                Ok(Reply::PutShard(durable))
            }
            Err(error) => {
                if matches!(error, Error::Write { .. } | Error::Poisoned { .. }) {
                    self.fence(id, &error.to_string());
                }
                Err(error.into())
            }
        }
    }

    async fn get_shard(&self, get: GetShard) -> Result<Reply, RequestError> {
        let began = self.env.now().0;
        if !get.background {
            self.client_asks();
        }
        let purpose = if get.background { Purpose::Repair } else { Purpose::Client };
        let read = self.volume(get.volume)?.get(get.id, get.offset_bytes, get.len_bytes, purpose).await;
        // What repair waits for says nothing of clients. Nodes read for clients, too: whoever calls, the request tells.
        if read.is_ok() && !get.background {
            self.felt(began);
        }
        if let Err(Error::Corrupt { .. } | Error::Read { .. } | Error::NotFound { .. }) = &read {
            self.suspect(get.volume, get.id);
        }
        read.map(|shard| Reply::GetShard(Box::new(shard))).map_err(RequestError::from)
    }

    /// A client's request for a shard begins: scrubbing and compaction yield for a while.
    fn client_asks(&self) {
        if let Some(upkeep) = self.upkeep() {
            upkeep.client_asks();
        }
    }

    /// A client's request for a shard began then and is done: repair yields when that takes longer than usual.
    fn felt(&self, began: std::time::Duration) {
        if let Some(healer) = self.healer() {
            healer.foreground(self.env.now().0.saturating_sub(began));
        }
    }

    async fn layout(&self, freshness: Freshness) -> Result<Reply, RequestError> {
        let replica = self.member()?;
        wait(replica.as_ref(), freshness).await?;
        replica.layout().map(Reply::Layout).ok_or_else(|| {
            RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                "this node has not received the cluster layout yet; try another node",
            )
        })
    }

    async fn lookup(&self, lookup: Lookup) -> Result<Reply, RequestError> {
        let replica = self.member()?;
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

    async fn list(&self, list: List) -> Result<Reply, RequestError> {
        let replica = self.member()?;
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

    async fn locate(&self, locate: Locate) -> Result<Reply, RequestError> {
        let (replica, locate) = (self.member()?, Arc::new(locate));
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

    /// Reads many rows of the catalog, away from the threads that serve sockets.
    async fn scan<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn View) -> Result<T, catalog::Error> + Send + 'static,
    ) -> Result<T, RequestError> {
        let view = self.member()?.view();
        let read = blocking(self.env.as_ref(), move || read(view.as_ref())).await;
        let stopping = || RequestError::new(Class::Retry, ErrorCode::ShuttingDown, "the node is shutting down");
        read.ok_or_else(stopping)?.map_err(|error| catalog_fault(&error))
    }

    async fn find(&self, find: Find) -> Result<Reply, RequestError> {
        let none = || {
            let text = "search is unavailable on this node because it has no keyring or search is disabled in its \
                        configuration; try another node";
            RequestError::new(Class::Retry, ErrorCode::SearchUnavailable, text)
        };
        let (replica, search) = (self.member()?, self.search.get().ok_or_else(none)?);
        // Without a leader nothing is settled, and a site that is cut off must still find all else.
        let is_led = !matches!(find.freshness, Freshness::AtLeast(_)) || replica.status().leaderless.is_none();
        let applied = settled(replica.as_ref(), find.freshness, |key| is_led && key.tenant == find.tenant).await?;
        // What an entry has staged shows with a later one.
        let at_least = if find.freshness == Freshness::AtLeast(LogIndex(0)) { LogIndex(0) } else { applied };
        search.find(find, at_least).await.map(|page| Reply::Find(Box::new(page)))
    }

    async fn outdated(&self, find: FindOutdated) -> Result<Reply, RequestError> {
        let page = self.scan(move |view| key_rotation::outdated(view, find.newest, &find.after));
        Ok(Reply::Outdated(Box::new(page.await?)))
    }

    async fn propose(&self, caller: &Principal, proposal: Proposal) -> Result<Vec<Outcome>, RequestError> {
        let replica = self.member()?;
        if matches!(caller, Principal::Node(name) if *name != self.identity.name) {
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

    fn status(&self) -> NodeStatus {
        let replica = self.replica().map(|replica| replica.status());
        let volumes = self.volume_statuses();
        let identity = &self.identity;
        NodeStatus {
            // One that is still opening its stores is a member, too.
            node: replica
                .as_ref()
                .map(|status| status.node)
                .or_else(|| Some(self.registry.load().ok()??.node))
                .or_else(|| self.founds_as()),
            name: identity.name.clone(),
            site: identity.site.clone(),
            address: identity.address.clone(),
            binary_version: identity.binary_version.clone(),
            cluster: identity.cluster,
            leader: replica.as_ref().and_then(pacsvault_consensus::Status::present_leader),
            term: replica.as_ref().map_or(Term(0), |status| status.term),
            last_log: replica.as_ref().map_or(LogIndex(0), |status| status.last_log),
            last_term: replica.as_ref().map_or(Term(0), |status| status.last_term),
            applied: replica.as_ref().map_or(LogIndex(0), |status| status.applied),
            state_digest: replica.as_ref().map_or(Digest([0; 32]), |status| status.digest),
            voters: replica.as_ref().map(|status| status.voters.clone()).unwrap_or_default(),
            learners: replica.map(|status| status.learners).unwrap_or_default(),
            volumes,
            warnings: self.warnings(),
        }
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
    let format = replica.layout().map_or(0, |layout| layout.format);
    let unknown = history::unknown(replica.view().as_ref(), format, time).map_err(|error| catalog_fault(&error))?;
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
