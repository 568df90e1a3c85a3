//! When openraft looks at its clocks. It does so five times in each heartbeat, which is most of what an idle follower would wake for.
//!
//! **Invariants.** Ticks are off only for a follower whose leader has a young lease. They are on again before that lease ends, when the
//! leader gives it up ([`crate::server`]), and when the role changes. So no election and no heartbeat comes later for it.

use std::{pin::pin, sync::Weak};

use futures::future::{Either, select};
use openraft::{AsyncRuntime, ServerState, async_runtime::watch::WatchReceiver};
use pacsvault_ports::env::tick;

use crate::local_replica::Inner;

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(replica: Weak<Inner<R>>) {
    let Some(mut roles) = replica.upgrade().map(|inner| inner.raft.server_metrics()) else { return };
    loop {
        let Some(inner) = replica.upgrade() else { return };
        let lease = inner.options.election_max;
        let follows = matches!(roles.borrow_and_update().state, ServerState::Follower | ServerState::Learner);
        inner
            .net
            .with_lease_age(|age| inner.raft.runtime_config().tick(!follows || age.is_none_or(|age| age > lease / 3)));
        let pause = tick(inner.env.as_ref(), lease / 2);
        drop(inner);
        if let Either::Left((Err(_), _)) = select(pin!(roles.changed()), pause).await {
            return;
        }
    }
}
