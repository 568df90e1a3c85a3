//! Determines whether a delayed request is worth waiting for.
//!
//! A request that waits for a busy leader should keep waiting, and a request in a site that is cut
//! off should fail. Elapsed time cannot distinguish the two. While a request is delayed, this module
//! therefore *surveys* the cluster: it requests the status of every known node.
//!
//! # Invariants
//!
//! - An outage is reported only if consecutive surveys have found no leader for [`OUTAGE_MIN`].
//! - A coordinator runs one survey at a time, regardless of how many requests are waiting.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use pacsvault_model::{
    layout::{Layout, NodeState},
    text::list_text,
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, GetStatus, Peer, PeerExt, RequestError, Target},
    trace_context::TraceContext,
};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    causes::{NAMES_MAX, describe_unreachable},
    cluster_state::{ClusterState, rpc_target},
    options::Options,
};

/// How long a request waits before its first survey. This is twice the duration of an election.
const FIRST_SURVEY_DELAY: Duration = Duration::from_secs(5);
/// Replaces [`FIRST_SURVEY_DELAY`] if the last survey found no leader.
const FIRST_SURVEY_DELAY_IN_OUTAGE: Duration = Duration::from_millis(500);
/// The timeout of a status request. It exceeds the timeout for connecting.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_250);
/// The pause after a survey that found no leader.
const OUTAGE_PAUSE: Duration = Duration::from_millis(250);
/// The pause after a survey that found a leader.
const HEALTHY_PAUSE: Duration = Duration::from_secs(2);
/// How long surveys must find no leader. This is longer than an election.
const OUTAGE_MIN: Duration = Duration::from_millis(2_500);
/// The time after which the result of a survey is disregarded.
const SURVEY_AGE_MAX: Duration = Duration::from_secs(3);

/// Detects that no leader is reachable from this process.
pub struct LeaderWatch {
    seeds: Vec<Target>,
    env: SharedEnv,
    peer: Arc<dyn Peer>,
    state: Arc<Mutex<ClusterState>>,
    /// Locked for the duration of a survey.
    turn: tokio::sync::Mutex<()>,
    latest: Mutex<Option<Survey>>,
}

#[derive(Clone)]
struct Survey {
    finished_at: Duration,
    outage: Option<Outage>,
}

#[derive(Clone)]
struct Outage {
    /// The start of the first of the consecutive surveys that found no leader.
    since: Duration,
    cause: RequestError,
}

impl Survey {
    fn pause(&self) -> Duration {
        if self.outage.is_some() {
            OUTAGE_PAUSE
        } else {
            HEALTHY_PAUSE
        }
    }

    fn confirmed_cause(self) -> Option<RequestError> {
        let outage = self.outage?;
        (self.finished_at >= outage.since + OUTAGE_MIN).then_some(outage.cause)
    }
}

impl LeaderWatch {
    pub(crate) fn new(
        options: &Options,
        env: SharedEnv,
        peer: Arc<dyn Peer>,
        state: Arc<Mutex<ClusterState>>,
    ) -> Self {
        Self {
            seeds: options.seeds.clone(),
            env,
            peer,
            state,
            turn: tokio::sync::Mutex::new(()),
            latest: Mutex::default(),
        }
    }

    /// Resolves with the cause once no leader is reachable. Await it concurrently with a request.
    /// It sends nothing unless the request is delayed.
    pub async fn outage(&self) -> RequestError {
        let mut pause = match self.recent_survey().and_then(|survey| survey.outage) {
            Some(_) => FIRST_SURVEY_DELAY_IN_OUTAGE,
            None => FIRST_SURVEY_DELAY,
        };
        loop {
            self.env.sleep(pause).await;
            // The box keeps the futures of requests that are not delayed small.
            if let Some(cause) = Box::pin(self.investigate()).await {
                return cause;
            }
            pause = HEALTHY_PAUSE;
        }
    }

    /// Returns the cause of an outage that was confirmed within the last few seconds.
    pub fn recent_outage(&self) -> Option<RequestError> {
        self.recent_survey()?.confirmed_cause()
    }

    /// Surveys the cluster until a leader is found or an outage is confirmed.
    pub async fn investigate(&self) -> Option<RequestError> {
        loop {
            let survey = self.current_survey().await;
            survey.outage.as_ref()?;
            if let Some(cause) = survey.confirmed_cause() {
                return Some(cause);
            }
            self.env.sleep(OUTAGE_PAUSE).await;
        }
    }

    fn latest(&self) -> MutexGuard<'_, Option<Survey>> {
        self.latest.lock()
    }

    fn recent_survey(&self) -> Option<Survey> {
        let latest = self.latest().clone();
        latest.filter(|survey| self.env.now().0 < survey.finished_at + SURVEY_AGE_MAX)
    }

    /// Runs a survey, unless another request has just done so.
    async fn current_survey(&self) -> Survey {
        let _turn = self.turn.lock().await;
        let started_at = self.env.now().0;
        let previous = match self.recent_survey() {
            Some(survey) if started_at < survey.finished_at + survey.pause() => return survey,
            previous => previous.and_then(|survey| survey.outage),
        };
        let since = previous.map_or(started_at, |outage| outage.since);
        // The user of the delayed request may not be allowed to read the status.
        let result = TraceContext::default().attach(self.find_leader()).await;
        let survey = Survey {
            finished_at: self.env.now().0,
            outage: result.err().map(|cause| Outage { since, cause }),
        };
        *self.latest() = Some(survey.clone());
        survey
    }

    /// Fails if every node either is unreachable or has no leader.
    async fn find_leader(&self) -> Result<(), RequestError> {
        let layout = self.layout();
        let mut responses = FuturesUnordered::new();
        for target in self.targets(layout.as_deref()) {
            let response = self.peer.invoke(&target, GetStatus, STATUS_TIMEOUT);
            responses.push(async move { (target, response.await) });
        }
        let mut unreachable = BTreeMap::new();
        let mut responder_names = BTreeSet::new();
        let mut responder_ids = BTreeSet::new();
        let mut reported_leaders = BTreeSet::new();
        while let Some((target, response)) = responses.next().await {
            match response {
                Ok(status) if status.leader.is_some() && status.leader == status.node => {
                    return Ok(());
                }
                Ok(status) => {
                    responder_ids.extend(status.node);
                    reported_leaders.extend(status.leader);
                    responder_names.insert(status.name);
                }
                Err(error) if error.is_connection_failure() => {
                    unreachable.insert(target, error);
                }
                // The node is reachable and may have a leader.
                Err(_) => return Ok(()),
            }
        }
        // A follower can forward requests to a leader that this process cannot reach.
        if !reported_leaders.is_subset(&responder_ids) {
            return Ok(());
        }
        let unreachable = describe_unreachable(layout.as_deref(), &unreachable);
        if responder_names.is_empty() {
            let message = format!(
                "no node of the cluster responds{unreachable}; check the network, and that the \
                 nodes are running"
            );
            return Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                message,
            ));
        }
        let message = format!(
            "there is no leader: the reachable nodes ({}) have no quorum{unreachable}; run \
             `pacsvault health`",
            list_text(responder_names, NAMES_MAX)
        );
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::NoLeader,
            message,
        ))
    }

    fn layout(&self) -> Option<Arc<Layout>> {
        let state = self.state.lock();
        state.layout.as_ref().map(|(layout, _)| layout.clone())
    }

    fn targets(&self, layout: Option<&Layout>) -> Vec<Target> {
        let nodes = layout.into_iter().flat_map(|layout| layout.nodes.values());
        let mut addresses = BTreeSet::new();
        nodes
            .filter(|node| node.state != NodeState::Removed)
            .map(rpc_target)
            .chain(self.seeds.iter().cloned())
            .filter(|target| addresses.insert(target.address.clone()))
            .collect()
    }
}
