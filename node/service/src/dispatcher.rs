//! Dispatches each request to the component that serves it.

use std::{sync::Arc, time::Duration};

use pacsvault_health::respond_to_link_probe;
use pacsvault_model::{
    health::report::Heartbeat, ids::NodeName, layout::NodeState, policy::Policy,
    site_cache::CACHE_VOLUME, wire::v1,
};
use pacsvault_ports::{
    BoxFuture,
    peer::{
        Accepted, CheckShard, Class, ErrorCode, GetShard, InitCluster, Principal, Reply, Request,
        RequestError, Service, Target, TransferLeader, VerifyShards,
    },
    trace_context::TraceContext,
};

use crate::{join::join_shards, node::Node};

/// The timeout of a status request that this node forwards to another node.
const FORWARD_STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a forwarded scrub or shard verification request.
const FORWARD_VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle timeout of a relayed shard read.
const RELAY_TIMEOUT: Duration = Duration::from_secs(3);

/// Implements [`Service`] for a [`Node`] by routing each request to one of its components.
#[derive(Clone)]
pub struct Dispatcher(pub Arc<Node>);

impl Service for Dispatcher {
    fn handle(
        &self,
        caller: Principal,
        request: Request,
    ) -> BoxFuture<'static, Result<Reply, RequestError>> {
        Box::pin(self.clone().dispatch(caller, request))
    }
}

impl Dispatcher {
    /// Passes a read or a check on to the node that has the volume. The guard authorizes the reply.
    async fn relay_shard(
        &self,
        get: GetShard,
        to_request: fn(GetShard) -> Request,
    ) -> Result<Reply, RequestError> {
        let node = &self.0;
        let target = node.owner_of(get.volume)?;
        let request = to_request(GetShard {
            relay: false,
            ..get
        });
        let read = async { node.peer.call(&target, request, RELAY_TIMEOUT).await };
        TraceContext::current().with_actor(None).attach(read).await
    }

    /// Routes one request. The large futures of infrequent requests are boxed, so that they do not
    /// enlarge the future of every shard request.
    async fn dispatch(self, caller: Principal, request: Request) -> Result<Reply, RequestError> {
        let node = &self.0;
        // A request from another node counts as forwarded and is not passed on to the leader again,
        // which prevents loops.
        let is_forwarded = matches!(&caller, Principal::Node(name) if *name != node.identity.name);
        match request {
            Request::PutShard(put) => node.shards.put_shard(*put).await,
            Request::GetShard(get) if get.relay => {
                Box::pin(self.relay_shard(get, Request::GetShard)).await
            }
            Request::GetShard(get) if get.volume == CACHE_VOLUME => node.cache.get_shard(get).await,
            Request::GetShard(get) => node.shards.get_shard(get).await.map(Reply::GetShard),
            Request::JoinShards(join) => Box::pin(join_shards(node, *join))
                .await
                .map(Reply::JoinShards),
            // The guard authorizes only single reads.
            Request::GetShards(_) => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "a batch of shard reads cannot be forwarded",
            )),
            Request::CheckShard(check) if check.0.relay => {
                Box::pin(self.relay_shard(check.0, |get| Request::CheckShard(CheckShard(get))))
                    .await
            }
            Request::CheckShard(check) => {
                node.shards.check_shard(check.0).await?;
                Ok(Reply::CheckShard(v1::CheckShardResponse {}))
            }
            Request::ProbeCache(_) => Ok(node.cache.probe()),
            Request::ListCachedShards(list) => {
                let inventory = node.cache.require()?.inventory(&list.study);
                Ok(Reply::ListCachedShards(inventory))
            }
            Request::OfferShards(offer) => {
                Box::pin(node.cache.require()?.offer(offer)).await?;
                Ok(Reply::OfferShards(v1::OfferShardsResponse {}))
            }
            Request::ReportStudyUse(report) => {
                node.cache.require()?.record_use(report);
                Ok(Reply::ReportStudyUse(v1::ReportStudyUseResponse {}))
            }
            Request::WarmCache(request) => Box::pin(node.cache.warm(*request)).await,
            Request::GetCacheStatus(request) => Box::pin(node.cache.status(*request)).await,
            Request::GetLayout(freshness) => node.catalog.layout(freshness).await,
            Request::Lookup(lookup) => node.catalog.lookup(lookup).await,
            Request::List(list) => node.catalog.list(list).await,
            Request::Locate(locate) => node.catalog.locate(locate).await,
            Request::Find(find) => node.catalog.find(*find).await,
            Request::Outdated(find) => node.catalog.list_outdated(find).await,
            Request::Propose(proposal) => node
                .catalog
                .propose(&caller, proposal)
                .await
                .map(Reply::Propose),
            Request::Raft(message) => {
                let from = if let Principal::Node(name) = caller {
                    Some(name)
                } else {
                    None
                };
                node.replica
                    .require()?
                    .handle(from, message)
                    .await
                    .map(Reply::Raft)
            }
            Request::SnapshotFiles(files) => node
                .replica
                .require()?
                .snapshot_files(&files.id)
                .await
                .map(Reply::SnapshotFiles),
            Request::SnapshotRead(v1::SnapshotReadRequest {
                id,
                name,
                offset_bytes,
                len_bytes,
            }) => node
                .replica
                .require()?
                .snapshot_read(&id, &name, offset_bytes, len_bytes)
                .await
                .map(Reply::SnapshotRead),
            Request::ReadIndex => node
                .replica
                .require()?
                .read_index()
                .await
                .map(Reply::ReadIndex),
            Request::Join(join) => match &caller {
                Principal::Node(name) if *name != join.name => {
                    let text = format!(
                        "join request denied: the certificate is for node {name}, but the request \
                         is for node {}",
                        join.name
                    );
                    Err(RequestError::new(
                        Class::Reject,
                        ErrorCode::JoinRejected,
                        text,
                    ))
                }
                _ => Box::pin(node.membership.admit(caller, join))
                    .await
                    .map(Reply::Join),
            },
            Request::InitCluster(InitCluster {
                profiles,
                client_time,
                development_policy,
            }) => {
                node.membership.check_clock(client_time)?;
                let policy = if development_policy {
                    Policy::development()
                } else {
                    Policy::initial(&caller)
                };
                Box::pin(node.membership.init_cluster(caller, &profiles, policy))
                    .await
                    .map(|id| Reply::InitCluster(node.membership.join_response(id)))
            }
            Request::Status => Ok(Reply::Status(Box::new(node.status.status()))),
            Request::TransferLeader(TransferLeader { to }) => node
                .replica
                .require()?
                .transfer_leader(to)
                .await
                .map(|()| Reply::TransferLeader(Accepted)),
            Request::Heartbeat(heartbeat) => {
                self.check_heartbeat_sender(&caller, &heartbeat)?;
                node.repair
                    .require_healer()?
                    .failure_detector()
                    .record_heartbeat(*heartbeat)
                    .map(|()| Reply::Heartbeat(Accepted))
            }
            Request::Repair(task) => Box::pin(node.repair.require_healer()?.worker().run(*task))
                .await
                .map(Reply::Repair),
            Request::CheckHealth(_) => {
                let monitor = node.health();
                let report = Box::pin(monitor.report()).await?;
                Ok(Reply::CheckHealth(Box::new(report)))
            }
            Request::GetEvidence(_) => {
                let evidence = node.health().evidence(&node.status.status());
                Ok(Reply::GetEvidence(Box::new(evidence)))
            }
            Request::SendGatewayHeartbeat(request) => {
                let health = node.health();
                let response = Box::pin(health.gateways.receive(&caller, *request)).await?;
                Ok(Reply::SendGatewayHeartbeat(Box::new(response)))
            }
            Request::Ping(_) => Ok(Reply::Ping(node.health().respond_to_ping())),
            Request::ProbeLink(request) => respond_to_link_probe(&request).map(Reply::ProbeLink),
            Request::GetSweepStatus(request) => Box::pin(node.sweeper.status(*request))
                .await
                .map(|status| Reply::GetSweepStatus(Box::new(status))),
            Request::Health => {
                let healer = node.repair.require_healer()?;
                let mut health = if is_forwarded {
                    healer.health().report_local().await?
                } else {
                    healer.health().report().await?
                };
                health.blocked_reasons.extend(node.repair.rewrite_delays());
                Ok(Reply::Health(Box::new(health)))
            }
            Request::WhatIf(scenario) => {
                let healer = node.repair.require_healer()?;
                let response = if is_forwarded {
                    healer.forecaster().what_if_local(scenario).await?
                } else {
                    healer.forecaster().what_if(scenario).await?
                };
                Ok(Reply::WhatIf(Box::new(response)))
            }
            Request::DrainPlan(target) => {
                let healer = node.repair.require_healer()?;
                let plan = if is_forwarded {
                    healer.forecaster().drain_plan_local(target).await?
                } else {
                    healer.forecaster().drain_plan(target).await?
                };
                Ok(Reply::DrainPlan(Box::new(plan)))
            }
            Request::GetCapacity(_) => {
                let healer = node.repair.require_healer()?;
                let report = if is_forwarded {
                    healer.capacity().report_local().await?
                } else {
                    healer.capacity().report().await?
                };
                Ok(Reply::GetCapacity(Box::new(report)))
            }
            Request::GetPackingStatus(_) => {
                let rewriter = node.repair.require_rewriter()?;
                let status = Box::pin(rewriter.status(is_forwarded)).await?;
                Ok(Reply::GetPackingStatus(Box::new(status)))
            }
            Request::RequestPacking(request) => {
                let rewriter = node.repair.require_rewriter()?;
                let response = Box::pin(rewriter.request(*request, is_forwarded)).await?;
                Ok(Reply::RequestPacking(Box::new(response)))
            }
            Request::RunRewriteTask(request) => {
                let rewriter = node.repair.require_rewriter()?;
                let response = Box::pin(rewriter.run_task(&caller, *request)).await?;
                Ok(Reply::RunRewriteTask(Box::new(response)))
            }
            Request::OkToStop(stop) => {
                let healer = node.repair.require_healer()?;
                // A node that requests permission to stop itself authenticates with its node
                // certificate. It is the original caller, so its request does not count as
                // forwarded.
                let is_forwarded = is_forwarded && caller != Principal::Node(stop.node.clone());
                let monitor = node.health();
                let bad_links = Box::pin(monitor.bad_links());
                let response = if is_forwarded {
                    Box::pin(healer.leases().may_stop_local(stop, bad_links)).await?
                } else {
                    Box::pin(healer.leases().may_stop(stop, bad_links)).await?
                };
                Ok(Reply::OkToStop(response))
            }
            Request::StartScrub(volume) => node
                .repair
                .require_maintenance()?
                .scrub_now(volume)
                .map(|()| Reply::StartScrub(Accepted)),
            Request::AcknowledgeWarning(request) => {
                let volumes = node.volumes();
                let all = volumes
                    .all()
                    .into_values()
                    .map(|local| local.volume)
                    .collect();
                volumes.released().acknowledge(all, &request.code).await?;
                Ok(Reply::AcknowledgeWarning(v1::AcknowledgeWarningResponse {}))
            }
            Request::VerifyShards(VerifyShards { volume, shards }) => node
                .shards
                .verify_shards(volume, shards)
                .await
                .map(Reply::VerifyShards),
            Request::Forward {
                node: name,
                request,
            } => self.forward(&name, *request).await,
            pacsvault_ports::governance_request!() => Err(RequestError::new(
                Class::Reject,
                ErrorCode::Unsupported,
                "this node does not support the request; upgrade the node",
            )),
        }
    }

    /// Forwards a request to node `name` for a client that cannot reach it directly. The result is
    /// returned unchanged, including the error if that node is unreachable.
    async fn forward(&self, name: &NodeName, request: Request) -> Result<Reply, RequestError> {
        let timeout = match request {
            Request::Status => FORWARD_STATUS_TIMEOUT,
            Request::StartScrub(_) | Request::VerifyShards(_) => FORWARD_VERIFY_TIMEOUT,
            _ => {
                let text = "this type of request cannot be forwarded to another node";
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Unsupported,
                    text,
                ));
            }
        };
        let layout = self.0.replica.require()?.layout();
        let node = layout.as_ref().and_then(|layout| {
            layout
                .nodes
                .values()
                .find(|node| node.name == *name && node.state != NodeState::Removed)
        });
        let Some(node) = node else {
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                format!("node {name} is not a member of the cluster"),
            ));
        };
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        self.0.peer.call(&target, request, timeout).await
    }

    /// Rejects a heartbeat that one node sends in the name of another.
    fn check_heartbeat_sender(
        &self,
        caller: &Principal,
        heartbeat: &Heartbeat,
    ) -> Result<(), RequestError> {
        let Principal::Node(name) = caller else {
            return Ok(());
        };
        let layout = self.0.replica.get().and_then(|replica| replica.layout());
        match layout
            .as_ref()
            .and_then(|layout| layout.nodes.get(&heartbeat.node))
        {
            // The sender cannot be checked until this replica has applied the node's registration.
            None => Err(RequestError::new(
                Class::Retry,
                ErrorCode::NotMember,
                format!("node {name} is not a member of the cluster yet"),
            )),
            Some(node) if node.name != *name => {
                let text = format!(
                    "heartbeat denied: the certificate is for node {name}, but the heartbeat is \
                     from node {}",
                    node.name
                );
                Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::PermissionDenied,
                    text,
                ))
            }
            Some(_) => Ok(()),
        }
    }
}
