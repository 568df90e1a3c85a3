//! Writes failed authentications to the audit log, and limits the records that failures and denials
//! can produce.
//!
//! # Invariants
//!
//! - The number of these records per hour is bounded for each node and for each requester.
//! - A denial that exceeds the bound is counted like a failed authentication, and is not dropped.

use futures::future::join_all;
use pacsvault_model::{
    catalog::{audit::AccessEvent, command::GovernanceCommand},
    origin::{Origin, RequestId},
};
use pacsvault_ports::{
    auth_failures::{Failure, FailureCount, FailureCounter, Interface, POLL_INTERVAL, Reason},
    env::tick,
    peer::RequestError,
    trace_context::{Actor, current_connection},
};

use crate::local::LocalNode;

/// Counts a failure of the current request. `subject` identifies the authenticated caller.
pub fn count(node: &LocalNode, actor: Option<&Actor>, reason: Reason, subject: &str) {
    let address = actor
        .and_then(|actor| actor.client_endpoint.address)
        .or_else(|| current_connection()?.address);
    let failure = Failure::new(Interface::Grpc, reason, address, subject);
    node.failures.counter.add(failure, 1);
}

/// Records the counts of `counter` under this node's identity when they are due. Never returns.
pub async fn record_periodically(node: &LocalNode, counter: &FailureCounter) {
    let env = node.parts.env.as_ref();
    loop {
        tick(env, POLL_INTERVAL).await;
        let Some(replica) = node.replica().ok().filter(|_| node.is_initialized()) else {
            continue;
        };
        let replica = &replica;
        let record_or_keep = |count: FailureCount| async move {
            let origin = Origin {
                request: RequestId::new(env.random()),
                ..replica.origin()
            };
            if let Err(error) = record(node, origin, &count).await {
                tracing::debug!(%error, "recording of failed authentications postponed");
                counter.put_back(count);
            }
        };
        join_all(
            counter
                .take_due(env.now().0)
                .into_iter()
                .map(record_or_keep),
        )
        .await;
    }
}

/// Writes one count to the audit log.
pub async fn record(
    node: &LocalNode,
    mut origin: Origin,
    FailureCount { failure, count }: &FailureCount,
) -> Result<(), RequestError> {
    origin.source.client.address = failure.address;
    let action = if failure.reason == Reason::NotAllowed {
        "authorize"
    } else {
        "authenticate"
    };
    let event = AccessEvent {
        action: action.to_owned(),
        denied: true,
        detail: failure.detail(),
        failure_count: *count,
        ..AccessEvent::default()
    };
    if let Some(isolation) = node.active_isolation() {
        return isolation.record(origin, event).await;
    }
    node.propose(origin, vec![GovernanceCommand::Record(event).into()])
        .await
}
