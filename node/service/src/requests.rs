//! Dispatches each request to the component that serves it.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{health::report::Heartbeat, ids::NodeName, layout::NodeState, wire::v1};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Accepted, Class, ErrorCode, InitCluster, JoinVia, Principal, Reply, Request, RequestError, Service, Target,
        TransferLeader, VerifyShards,
    },
};

use crate::node::Node;

/// How long another node has to tell its status to somebody who asks through this one.
const STATUS_WITHIN: Duration = Duration::from_secs(1);
/// How long it has to read and prove shards.
const WORK_WITHIN: Duration = Duration::from_secs(60);

/// The node as its peers and clients see it.
#[derive(Clone)]
pub struct Front(pub Arc<Node>);

impl Service for Front {
    fn handle(&self, caller: Principal, request: Request) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(self.clone().answer(caller, request))
    }
}

impl Front {
    /// Rare requests with much state are boxed, or each shard would carry room for them.
    async fn answer(self, caller: Principal, request: Request) -> Result<Reply, RequestError> {
        let node = &self.0;
        // What another node asks for was passed on by it, and is never passed on again: there are no circles.
        let forwarded = matches!(&caller, Principal::Node(name) if *name != node.identity.name);
        match request {
            Request::PutShard(put) => node.shards.put_shard(*put).await,
            Request::GetShard(get) => node.shards.get_shard(get).await,
            Request::Layout(freshness) => node.catalog.layout(freshness).await,
            Request::Lookup(lookup) => node.catalog.lookup(lookup).await,
            Request::List(list) => node.catalog.list(list).await,
            Request::Locate(locate) => node.catalog.locate(locate).await,
            Request::Find(find) => node.catalog.find(*find).await,
            Request::Outdated(find) => node.catalog.outdated(find).await,
            Request::Propose(proposal) => node.catalog.propose(&caller, proposal).await.map(Reply::Propose),
            Request::Raft(message) => {
                let from = if let Principal::Node(name) = caller { Some(name) } else { None };
                node.replica.require()?.handle(from, message).await.map(Reply::Raft)
            }
            Request::SnapshotFiles(files) => {
                node.replica.require()?.snapshot_files(&files.id).await.map(Reply::SnapshotFiles)
            }
            Request::SnapshotRead(v1::SnapshotReadRequest { id, name, offset_bytes, len_bytes }) => node
                .replica
                .require()?
                .snapshot_read(&id, &name, offset_bytes, len_bytes)
                .await
                .map(Reply::SnapshotRead),
            Request::ReadIndex => node.replica.require()?.read_index().await.map(Reply::ReadIndex),
            Request::Join(join) => match &caller {
                Principal::Node(name) if *name != join.name => {
                    let text = format!(
                        "join request denied: the certificate is for node {name}, but the request is for node {}",
                        join.name
                    );
                    Err(RequestError::new(Class::Reject, ErrorCode::JoinRejected, text))
                }
                _ => Box::pin(node.membership.admit(caller, join)).await.map(Reply::Join),
            },
            Request::JoinVia(JoinVia { seeds }) => {
                Box::pin(node.membership.join_via(&seeds)).await.map(|id| Reply::JoinVia(node.membership.joined(id)))
            }
            Request::InitCluster(InitCluster { profiles, asked_at }) => {
                node.membership.check_clock(asked_at)?;
                Box::pin(node.membership.found(caller, &profiles))
                    .await
                    .map(|id| Reply::InitCluster(node.membership.joined(id)))
            }
            Request::Status => Ok(Reply::Status(Box::new(node.status.status()))),
            Request::TransferLeader(TransferLeader { to }) => {
                node.replica.require()?.transfer_leader(to).await.map(|()| Reply::TransferLeader(Accepted))
            }
            Request::Heartbeat(beat) => {
                self.check_sender(&caller, &beat)?;
                node.repair
                    .require_healer()?
                    .failure_detector()
                    .record_heartbeat(*beat)
                    .map(|()| Reply::Heartbeat(Accepted))
            }
            Request::Repair(task) => {
                Box::pin(node.repair.require_healer()?.worker().run(*task)).await.map(Reply::Repair)
            }
            Request::Health => {
                let healer = node.repair.require_healer()?;
                let health =
                    if forwarded { healer.health().report_here().await? } else { healer.health().report().await? };
                Ok(Reply::Health(Box::new(health)))
            }
            Request::WhatIf(loss) => {
                let healer = node.repair.require_healer()?;
                let answer = if forwarded {
                    healer.forecaster().what_if_here(loss).await?
                } else {
                    healer.forecaster().what_if(loss).await?
                };
                Ok(Reply::WhatIf(Box::new(answer)))
            }
            Request::DrainPlan(target) => {
                let healer = node.repair.require_healer()?;
                let plan = if forwarded {
                    healer.forecaster().drain_plan_here(target).await?
                } else {
                    healer.forecaster().drain_plan(target).await?
                };
                Ok(Reply::DrainPlan(Box::new(plan)))
            }
            Request::MayStop(name) => {
                let healer = node.repair.require_healer()?;
                // Who asks for itself is no forwarder, it has no other certificate.
                let forwarded = forwarded && caller != Principal::Node(name.clone());
                let answer = if forwarded {
                    healer.leases().may_stop_here(name).await?
                } else {
                    healer.leases().may_stop(name).await?
                };
                Ok(Reply::MayStop(answer))
            }
            Request::ScrubNow(volume) => {
                node.repair.require_maintenance()?.scrub_now(volume).map(|()| Reply::ScrubNow(Accepted))
            }
            Request::VerifyShards(VerifyShards { volume, shards }) => {
                node.shards.verify_shards(volume, shards).await.map(Reply::VerifyShards)
            }
            Request::For { node: name, request } => self.pass_on(&name, *request).await,
            pacsvault_ports::governance_request!() => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "this node does not support the request; upgrade the node",
            )),
        }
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
        let layout = self.0.replica.require()?.layout();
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
        self.0.peer.call(&target, request, within).await
    }

    /// A node may speak for itself only.
    fn check_sender(&self, caller: &Principal, beat: &Heartbeat) -> Result<(), RequestError> {
        let Principal::Node(name) = caller else { return Ok(()) };
        let layout = self.0.replica.get().and_then(|replica| replica.layout());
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
}
