//! Assembles the rewrite engine of one node, and serves its RPCs.

use std::{sync::Arc, time::Duration};

use pacsvault_model::{
    ids::{ObjectScope, WallMillis},
    origin::Principal,
    wire::v1,
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, PeerExt, RequestError, Target, Warning},
    task,
};

use crate::{context::RewriterParts, pacing::transfer_time, scheduler::Scheduler, worker::Worker};

/// The time limit for a request that is forwarded to the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// The rewrite engine of one node.
pub struct Rewriter {
    parts: Arc<RewriterParts>,
    scheduler: Arc<Scheduler>,
    worker: Arc<Worker>,
}

impl Rewriter {
    /// Starts the service, which runs until the node stops.
    pub fn start(parts: RewriterParts) -> Arc<Self> {
        let parts = Arc::new(parts);
        let worker = Arc::new(Worker::new(parts.clone()));
        let scheduler = Arc::new(Scheduler::new(parts.clone(), worker.reencoder()));
        parts.env.spawn(task::service(
            "packing and tiering",
            scheduler.clone().run(),
        ));
        Arc::new(Self {
            worker,
            scheduler,
            parts,
        })
    }

    /// Records a client's request for `bytes` of a shard, which this node has served in `latency`.
    pub fn record_client_request(&self, latency: Duration, bytes: u64) {
        let transfer = transfer_time(bytes, self.parts.peer.links().lowest_capacity());
        self.worker
            .load
            .record_request(self.parts.now(), latency, transfer);
    }

    /// Returns the reasons for which re-encoding and tiering are delayed. Only the leader has any.
    pub fn delay_reasons(&self) -> Vec<String> {
        self.scheduler.delay_reasons()
    }

    /// Returns the conditions that currently require an operator's attention.
    pub fn warnings(&self) -> Vec<Warning> {
        self.worker
            .warning()
            .into_iter()
            .chain(self.scheduler.warning())
            .collect()
    }

    /// Serves `Admin.GetPackingStatus`. `is_forwarded` is true if another node sent the request.
    ///
    /// # Errors
    ///
    /// Fails if the leader cannot be reached or cannot read its catalog.
    pub async fn status(&self, is_forwarded: bool) -> Result<v1::PackingStatus, RequestError> {
        let Some(leader) = self.remote_leader(is_forwarded)? else {
            return self.scheduler.status().await;
        };
        let request = Box::new(v1::GetPackingStatusRequest {});
        Ok(*self
            .parts
            .peer
            .invoke(&leader, request, FORWARD_TIMEOUT)
            .await?)
    }

    /// Serves `Admin.RequestPacking`.
    ///
    /// # Errors
    ///
    /// Fails like [`Rewriter::status`], if the scope is not a collection, or if too many requests are
    /// active.
    pub async fn request(
        &self,
        request: v1::RequestPackingRequest,
        is_forwarded: bool,
    ) -> Result<v1::RequestPackingResponse, RequestError> {
        if let Some(leader) = self.remote_leader(is_forwarded)? {
            return Ok(*self
                .parts
                .peer
                .invoke(&leader, Box::new(request), FORWARD_TIMEOUT)
                .await?);
        }
        let scope = request.scope.parse::<ObjectScope>().ok();
        let study = scope.filter(|scope| scope.collection.is_some());
        if study.is_none() && !request.scope.is_empty() {
            let text = "cannot pack: the scope must be empty, TENANT/UID or TENANT/@BUCKET";
            return Err(RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                text,
            ));
        }
        let cutoff = (request.cutoff_millis > 0).then_some(WallMillis(request.cutoff_millis));
        self.scheduler.request(study, cutoff).await
    }

    /// Serves `Healing.RunRewriteTask`.
    ///
    /// # Errors
    ///
    /// Fails if `caller` is not the leader. A failed task is not an error.
    pub async fn run_task(
        &self,
        caller: &Principal,
        request: v1::RunRewriteTaskRequest,
    ) -> Result<v1::RunRewriteTaskResponse, RequestError> {
        if self.leader()?.name.map(Principal::Node).as_ref() != Some(caller) {
            let text = format!("cannot accept a rewrite task from {caller}: it is not the leader");
            return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text));
        }
        Ok(self.worker.serve(request).await)
    }

    /// Returns the leader to which a request must be forwarded, or `None` if this node leads.
    fn remote_leader(&self, is_forwarded: bool) -> Result<Option<Target>, RequestError> {
        if self.parts.leading_term().is_some() {
            return Ok(None);
        }
        if is_forwarded {
            let text = "this node is not the leader; send the request to the leader";
            return Err(RequestError::new(Class::Retry, ErrorCode::NotLeader, text));
        }
        self.leader().map(Some)
    }

    fn leader(&self) -> Result<Target, RequestError> {
        let no_leader =
            || RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader is known");
        let (leader, _) = self.parts.host.leader().ok_or_else(no_leader)?;
        self.parts.target_of(leader)
    }
}
