//! Determines whether a cluster already exists, so that initialization can be repeated safely.
//!
//! **Invariants.** No cluster is created while an endpoint is unreachable or still starting, because that node may
//! belong to an existing cluster.

use std::time::{Duration, Instant};

use futures::future::join_all;
use pacsvault_client::{Client, status::ANSWER_WITHIN};
use pacsvault_ports::peer::{Class, ErrorCode, NodeStatus, Peer, Reply, Request, RequestError, Target};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The conclusion from the status of all endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// A cluster exists.
    Cluster,
    /// The first node may be initialized. Either no cluster exists, or that node started one and will report it.
    Nothing,
}

/// Some endpoints did not report a usable status in time. The text describes them.
#[derive(Debug, thiserror::Error)]
#[error("cannot initialize the cluster because one may already exist: {0}")]
pub struct Inconclusive(String);

/// Polls all endpoints and the node at `founder` until their status is conclusive, for at most `within`.
///
/// `on_waiting` receives a description of the endpoints that are not ready, whenever that description changes.
pub async fn wait(
    client: &Client,
    founder: &str,
    within: Duration,
    on_waiting: impl Fn(&str),
) -> Result<Found, Inconclusive> {
    let began = Instant::now();
    let mut reported = String::new();
    let mut targets = client.seeds();
    if targets.iter().all(|target| target.address != founder) {
        targets.push(Target { address: founder.to_owned(), name: None });
    }
    loop {
        let answers = join_all(targets.iter().map(|target| async move {
            let reply = client.peer().call(target, Request::Status, ANSWER_WITHIN).await;
            let status = reply.and_then(|reply| match reply {
                Reply::Status(status) => Ok(*status),
                _ => Err(RequestError::new(Class::Bug, ErrorCode::Internal, "unexpected response to a status request")),
            });
            (target.address.as_str(), status)
        }));
        let missing = match judge(founder, &answers.await) {
            Ok(found) => return Ok(found),
            Err(missing) => missing,
        };
        if began.elapsed() > within {
            return Err(Inconclusive(missing));
        }
        if reported != missing {
            on_waiting(&missing);
            reported = missing;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the conclusion, or a description of the endpoints that prevent one.
fn judge(founder: &str, answers: &[(&str, Result<NodeStatus, RequestError>)]) -> Result<Found, String> {
    let others = || answers.iter().filter(|(address, _)| *address != founder);
    let says = |answer: &Result<NodeStatus, RequestError>, is: fn(&NodeStatus) -> bool| answer.as_ref().is_ok_and(is);
    if others().any(|(_, answer)| says(answer, |status| !status.voters.is_empty())) {
        return Ok(Found::Cluster);
    }
    let founds = |(address, answer): &(&str, _)| *address == founder && says(answer, |status| status.node.is_some());
    if answers.iter().any(founds) {
        return Ok(Found::Nothing);
    }
    let missing = answers.iter().filter_map(|(address, answer)| match answer {
        Err(fault) => Some(format!("{address} is unreachable ({fault})")),
        Ok(status) if status.node.is_some() => {
            Some(format!("{address} is a member of a cluster and is still starting"))
        }
        Ok(_) => None,
    });
    let missing: Vec<String> = missing.collect();
    if missing.is_empty() { Ok(Found::Nothing) } else { Err(missing.join("; ")) }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::ids::{ClusterId, Digest, LogIndex, NodeId, Term};

    use super::*;

    fn says(node: Option<u64>, voters: &[u64]) -> Result<NodeStatus, RequestError> {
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

    #[test]
    fn a_cluster_is_made_only_when_everybody_says_that_there_is_none() {
        let silent = || Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "refused"));
        let judge = |a, b, c| judge("a", &[("a", a), ("b", b), ("c", c)]);
        let outside = || says(None, &[]);
        assert_eq!(judge(outside(), outside(), outside()), Ok(Found::Nothing));
        // The founder lost its disk: the others know better, whether they have started or not.
        assert_eq!(judge(outside(), says(Some(2), &[1, 2, 3]), silent()), Ok(Found::Cluster));
        assert!(judge(outside(), says(Some(2), &[]), outside()).expect_err("wait").contains("b is a member"));
        assert!(judge(outside(), outside(), silent()).expect_err("wait").contains("c is unreachable"));
        // Founding was cut short, or is done and the others are away: the founder knows.
        assert_eq!(judge(says(Some(1), &[]), silent(), silent()), Ok(Found::Nothing));
    }
}
