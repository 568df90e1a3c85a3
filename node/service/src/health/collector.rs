//! Collects the evidence of all nodes on demand.
//!
//! # Invariants
//!
//! One collection runs at a time, and concurrent requests share its report.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::future::join_all;
use pacsvault_consensus::Replica;
use pacsvault_health::{ClusterEvidence, NodeEvidence, evaluate, recent_gateway_evidence};
use pacsvault_model::{
    ids::{NodeId, NodeName},
    layout::{Layout, Node, NodeState},
    wire::v1,
};
use pacsvault_ports::{
    env::{SharedEnv, timeout},
    peer::{Class, ErrorCode, NodeStatus, Peer, PeerExt, RequestError, Target},
};
use tokio::sync::Mutex;

/// The time limit of a collection.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a collection without a leader's report is repeated. The repetition keeps an
/// ordinary election from being reported as an outage.
const ELECTION_PAUSE: Duration = Duration::from_millis(750);
/// The time for which a report is reused.
const REPORT_AGE_MAX: Duration = Duration::from_millis(250);
/// The age up to which earlier evidence replaces a late response of a node that is still up.
const EVIDENCE_AGE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Collector {
    name: NodeName,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    cache: Mutex<Cache>,
}

/// Recent results, each with the time at which it was obtained.
#[derive(Default)]
struct Cache {
    report: Option<(Duration, v1::HealthReport)>,
    nodes: BTreeMap<NodeId, (Duration, NodeEvidence)>,
}

impl Collector {
    pub fn new(name: NodeName, env: SharedEnv, peer: Arc<dyn Peer>) -> Self {
        Self {
            name,
            env,
            peer,
            cache: Mutex::default(),
        }
    }

    pub async fn report(&self, replica: &dyn Replica) -> Result<v1::HealthReport, RequestError> {
        let requested_at = self.env.now().0;
        let mut cache = self.cache.lock().await;
        if let Some((evaluated_at, report)) = &cache.report
            && requested_at <= *evaluated_at + REPORT_AGE_MAX
        {
            return Ok(report.clone());
        }
        let deadline = self.env.now().0 + COLLECTION_TIMEOUT;
        let mut evidence = self.collect(replica, deadline, &mut cache).await?;
        while evidence.data().is_none() && self.env.now().0 + ELECTION_PAUSE * 2 < deadline {
            self.env.sleep(ELECTION_PAUSE).await;
            evidence = self.collect(replica, deadline, &mut cache).await?;
        }
        let report = evaluate(&evidence);
        cache.report = Some((self.env.now().0, report.clone()));
        Ok(report)
    }

    async fn collect(
        &self,
        replica: &dyn Replica,
        deadline: Duration,
        cache: &mut Cache,
    ) -> Result<ClusterEvidence, RequestError> {
        let layout = require_layout(replica)?;
        let now = self.env.now().0;
        let members: Vec<&Node> = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
            .collect();
        let mut requests = Vec::new();
        for node in &members {
            requests.push(self.request_evidence(node, deadline.saturating_sub(now)));
        }
        let responses = join_all(requests).await;
        cache
            .nodes
            .retain(|_, (obtained_at, _)| now <= *obtained_at + EVIDENCE_AGE_MAX);
        let mut nodes = BTreeMap::new();
        for (node, response) in members.into_iter().zip(responses) {
            let response = match response {
                Ok(evidence) => {
                    cache.nodes.insert(node.id, (now, evidence.clone()));
                    Ok(evidence)
                }
                Err(error) if error.code == ErrorCode::Timeout && node.state == NodeState::Up => {
                    let earlier = cache.nodes.get(&node.id);
                    earlier.map(|(_, evidence)| evidence.clone()).ok_or(error)
                }
                Err(error) => Err(error),
            };
            nodes.insert(node.id, response);
        }
        let config = replica.config();
        let mut evidence = ClusterEvidence {
            maintenance: config
                .healing
                .open_windows(self.env.wall())
                .cloned()
                .collect(),
            evaluated_by: self.name.to_string(),
            layout,
            nodes,
            gateways: Vec::new(),
        };
        evidence.gateways = recent_gateway_evidence(&evidence);
        Ok(evidence)
    }

    async fn request_evidence(
        &self,
        node: &Node,
        time_limit: Duration,
    ) -> Result<NodeEvidence, RequestError> {
        let target = Target {
            address: node.address.clone(),
            name: Some(node.name.clone()),
        };
        let call = self
            .peer
            .invoke(&target, v1::GetEvidenceRequest {}, time_limit);
        let Some(response) = timeout(self.env.as_ref(), time_limit, call).await else {
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::Timeout,
                "the request timed out",
            ));
        };
        let message = *response?;
        let status = NodeStatus::try_from(message.status.unwrap_or_default()).map_err(|error| {
            RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("invalid evidence: {error}"),
            )
        })?;
        Ok(NodeEvidence {
            status,
            process: message.process.unwrap_or_default(),
            gateways: message.gateways,
            keyring: message.keyring,
            data: message.data,
            log_stalled_for: Duration::from_millis(message.log_stalled_millis),
        })
    }
}

pub(super) fn require_layout(replica: &dyn Replica) -> Result<Arc<Layout>, RequestError> {
    replica.layout().ok_or_else(|| {
        let message = "this node does not have the cluster layout; try another node";
        RequestError::new(Class::Retry, ErrorCode::NotMember, message)
    })
}
