//! Suspends openraft's timer ticks on an idle follower. openraft ticks ten times per second,
//! and these ticks would otherwise be the main reason that an idle follower wakes up.
//!
//! # Invariants
//!
//! Ticks are disabled only on a follower or learner whose leader renewed its lease recently. They
//! are enabled again before the lease expires, when the leader gives it up ([`crate::server`]), and
//! when the role changes. No election or heartbeat is therefore delayed.

use std::{pin::pin, sync::Weak};

use futures::future::{Either, select};
use openraft::{AsyncRuntime, ServerState, async_runtime::watch::WatchReceiver};
use pacsvault_ports::env::tick;

use crate::local_replica::LocalReplica;

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(weak_replica: Weak<LocalReplica<R>>) {
    let Some(mut server_metrics) = weak_replica
        .upgrade()
        .map(|replica| replica.raft.server_metrics())
    else {
        return;
    };
    loop {
        let Some(replica) = weak_replica.upgrade() else {
            return;
        };
        let lease = replica.options.election_max;
        let is_follower = matches!(
            server_metrics.borrow_and_update().state,
            ServerState::Follower | ServerState::Learner
        );
        replica.net.with_lease_age(|age| {
            let needs_ticks = !is_follower || age.is_none_or(|age| age > lease / 3);
            replica.raft.runtime_config().tick(needs_ticks)
        });
        let pause = tick(replica.env.as_ref(), lease / 2);
        drop(replica);
        if let Either::Left((Err(_), _)) = select(pin!(server_metrics.changed()), pause).await {
            return;
        }
    }
}
