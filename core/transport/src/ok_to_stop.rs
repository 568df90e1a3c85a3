//! Polls the cluster until it is safe to stop a node. Kubernetes `preStop` hooks, operators and the
//! eviction webhook all use this check.
//!
//! # Invariants
//!
//! - The wait ends soon after its time limit regardless of the state of the cluster, so it never
//!   blocks maintenance indefinitely.
//! - The wait can be canceled and repeated at any time.

use std::time::Duration;

use pacsvault_model::health::report::{StopDecision, StopRequest};
use pacsvault_ports::peer::{Class, ErrorCode, Peer, PeerExt, RequestError, Target};
use tokio::time::{Instant, sleep};

/// The delay between two polls. A restarted node needs a few seconds to become stable.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time to wait for a cluster that does not respond.
const NO_RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// The timeout for a request to one member. The member forwards it to the leader, which may have to
/// transfer leadership first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Waits for up to `wait` until it is safe to stop a node. Each poll queries `members` in order
/// until one responds. `on_wait` is called whenever the reason for waiting changes.
///
/// # Errors
///
/// If `wait` has elapsed or no member has responded for five minutes, returns the result of the
/// last poll: either `PV-UNSAFE-TO-STOP` with the reason, or the error of the request. An error of
/// class `Reject` is returned immediately.
pub async fn wait_until_safe_to_stop(
    peer: &dyn Peer,
    members: &[Target],
    request: &StopRequest,
    wait: Duration,
    mut on_wait: impl FnMut(&str),
) -> Result<(), RequestError> {
    let node = &request.node;
    let deadline = Instant::now() + wait;
    let mut last_response_at = Instant::now();
    let mut last_message = String::new();
    loop {
        let error = match query_members(peer, members, request).await {
            Ok(StopDecision::Granted) => return Ok(()),
            Ok(StopDecision::Deferred(reason)) => {
                last_response_at = Instant::now();
                RequestError::new(
                    Class::Retry,
                    ErrorCode::UnsafeToStop,
                    format!("it is not yet safe to stop node {node}: {reason}"),
                )
            }
            Err(error) => error,
        };
        if error.class == Class::Reject
            || Instant::now() + POLL_INTERVAL > deadline.min(last_response_at + NO_RESPONSE_TIMEOUT)
        {
            return Err(error);
        }
        if error.message != last_message {
            on_wait(&error.message);
            last_message = error.message;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn query_members(
    peer: &dyn Peer,
    members: &[Target],
    request: &StopRequest,
) -> Result<StopDecision, RequestError> {
    let mut last_error = RequestError::new(
        Class::Retry,
        ErrorCode::NoKnownNodes,
        "cannot check whether it is safe to stop: no other cluster member is known",
    );
    for member in members {
        last_error = match peer.invoke(member, request.clone(), REQUEST_TIMEOUT).await {
            Ok(response) => return Ok(response),
            Err(error) if error.class == Class::Reject => return Err(error),
            Err(error) => error,
        };
        if last_error.code == ErrorCode::NotMember && member.name.as_ref() == Some(&request.node) {
            // The node itself reports that it is not a member, so the cluster does not depend on it
            // yet.
            return Ok(StopDecision::Granted);
        }
    }
    Err(last_error)
}
