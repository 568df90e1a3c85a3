//! Determines whether a cluster already exists, so that initialization can be repeated safely.
//!
//! # Invariants
//!
//! No new cluster is created while a required endpoint is unreachable or still starting, because
//! that node may belong to an existing cluster.

use std::time::{Duration, Instant};

use futures::future::join_all;
use pacsvault_client::{Client, status::NODE_STATUS_TIMEOUT};
use pacsvault_ports::peer::{
    Class, ErrorCode, NodeStatus, Peer, Reply, Request, RequestError, Target,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Whether a cluster exists, as determined from the status of all endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Discovery {
    /// A cluster exists.
    ClusterExists,
    /// The first node may be initialized. Either no cluster exists, or the first node has already
    /// been initialized and will report that in response to the initialization request.
    MayInitialize,
}

/// Some endpoints did not report a usable status in time. The text describes them.
#[derive(Debug, thiserror::Error)]
#[error("cannot initialize the cluster because one may already exist: {0}")]
pub struct Inconclusive(pub String);

/// Polls all endpoints and the node at the address `first_node` until their status is conclusive.
///
/// The endpoints in `optional` count only if they respond.
///
/// # Errors
///
/// Returns [`Inconclusive`] if some endpoints are still not ready after `timeout`.
pub async fn wait(
    client: &Client,
    first_node: &str,
    optional: &[String],
    timeout: Duration,
) -> Result<Discovery, Inconclusive> {
    let started_at = Instant::now();
    let mut targets = client.seeds();
    if targets.iter().all(|target| target.address != first_node) {
        targets.push(Target {
            address: first_node.to_owned(),
            name: None,
        });
    }
    loop {
        let responses = join_all(targets.iter().map(|target| async move {
            let reply = client
                .peer()
                .call(target, Request::Status, NODE_STATUS_TIMEOUT)
                .await;
            let status = reply.and_then(|reply| match reply {
                Reply::Status(status) => Ok(*status),
                _ => Err(RequestError::new(
                    Class::Bug,
                    ErrorCode::Internal,
                    "unexpected response to a status request",
                )),
            });
            (target.address.as_str(), status)
        }));
        let mut responses = responses.await;
        responses.retain(|(address, status)| {
            status.is_ok() || !optional.iter().any(|other| other == address)
        });
        let not_ready = match evaluate_statuses(first_node, &responses) {
            Ok(discovery) => return Ok(discovery),
            Err(not_ready) => not_ready,
        };
        if started_at.elapsed() > timeout {
            return Err(Inconclusive(not_ready));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the conclusion, or a description of the endpoints that prevent one.
fn evaluate_statuses(
    first_node: &str,
    responses: &[(&str, Result<NodeStatus, RequestError>)],
) -> Result<Discovery, String> {
    let other_nodes = || {
        responses
            .iter()
            .filter(|(address, _)| *address != first_node)
    };
    let status_matches = |response: &Result<NodeStatus, RequestError>,
                          predicate: fn(&NodeStatus) -> bool| {
        response.as_ref().is_ok_and(predicate)
    };
    if other_nodes()
        .any(|(_, response)| status_matches(response, |status| !status.voters.is_empty()))
    {
        return Ok(Discovery::ClusterExists);
    }
    let is_initialized_first_node = |(address, response): &(&str, _)| {
        *address == first_node && status_matches(response, |status| status.node.is_some())
    };
    if responses.iter().any(is_initialized_first_node) {
        return Ok(Discovery::MayInitialize);
    }
    let not_ready = responses
        .iter()
        .filter_map(|(address, response)| match response {
            Err(error) => Some(format!("{address} is unreachable ({error})")),
            Ok(status) if status.node.is_some() => Some(format!(
                "{address} is a member of a cluster and is still starting"
            )),
            Ok(_) => None,
        });
    let not_ready: Vec<String> = not_ready.collect();
    if not_ready.is_empty() {
        Ok(Discovery::MayInitialize)
    } else {
        Err(not_ready.join("; "))
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{ClusterId, Digest, LogIndex, NodeId, Term};

    use super::*;

    fn node_status(node: Option<u64>, voters: &[u64]) -> Result<NodeStatus, RequestError> {
        Ok(NodeStatus {
            node: node.map(NodeId),
            name: "a1".parse().expect("a name"),
            site: "a".parse().expect("a name"),
            address: String::new(),
            binary_version: String::new(),
            cluster: ClusterId([7; 16]),
            leader: None,
            term: Term(0),
            last_log: LogIndex(0),
            last_term: Term(1),
            applied: LogIndex(0),
            state_digest: Digest([0; 32]),
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: Vec::new(),
            volumes: Vec::new(),
            warnings: Vec::new(),
        })
    }

    fn unreachable_node() -> Result<NodeStatus, RequestError> {
        Err(RequestError::new(
            Class::Retry,
            ErrorCode::NodeUnreachable,
            "connection refused",
        ))
    }

    fn uninitialized_node() -> Result<NodeStatus, RequestError> {
        node_status(None, &[])
    }

    /// Evaluates the responses of the nodes `a`, `b` and `c`, of which `a` is the first node.
    fn evaluate(responses: [Result<NodeStatus, RequestError>; 3]) -> Result<Discovery, String> {
        let responses: Vec<_> = ["a", "b", "c"].into_iter().zip(responses).collect();
        evaluate_statuses("a", &responses)
    }

    #[test]
    fn initialization_is_allowed_when_no_node_is_a_member() {
        let result = evaluate([
            uninitialized_node(),
            uninitialized_node(),
            uninitialized_node(),
        ]);
        assert_eq!(result, Ok(Discovery::MayInitialize));
    }

    #[test]
    fn cluster_is_detected_after_first_node_loses_its_disk() {
        let result = evaluate([
            uninitialized_node(),
            node_status(Some(2), &[1, 2, 3]),
            unreachable_node(),
        ]);
        assert_eq!(result, Ok(Discovery::ClusterExists));
    }

    #[test]
    fn starting_member_delays_initialization() {
        let result = evaluate([
            uninitialized_node(),
            node_status(Some(2), &[]),
            uninitialized_node(),
        ]);
        assert!(
            result
                .expect_err("the result is inconclusive")
                .contains("b is a member")
        );
    }

    #[test]
    fn unreachable_node_delays_initialization() {
        let result = evaluate([
            uninitialized_node(),
            uninitialized_node(),
            unreachable_node(),
        ]);
        assert!(
            result
                .expect_err("the result is inconclusive")
                .contains("c is unreachable")
        );
    }

    #[test]
    fn initialized_first_node_does_not_wait_for_other_nodes() {
        // Initialization was interrupted, or it finished and the other nodes are now unreachable.
        let result = evaluate([
            node_status(Some(1), &[]),
            unreachable_node(),
            unreachable_node(),
        ]);
        assert_eq!(result, Ok(Discovery::MayInitialize));
    }
}
