//! When openraft looks at its clocks. It does so five times in each heartbeat, which is most of what an idle follower would wake for.
//!
//! **Invariants.** Ticks are off only for a follower that has heard a leader lately. They are on again before that leader's lease ends,
//! and as soon as the role changes. So no election and no heartbeat comes later for it.

use std::{pin::pin, sync::Arc, time::Duration};

use futures::future::{Either, select};
use openraft::{AsyncRuntime, Raft, ServerState, async_runtime::watch::WatchReceiver};
use pacsvault_ports::env::tick;

use crate::{network::Net, state::StateMachine, types::Types};

/// Runs until openraft stops. `lease` is the time after a leader was heard in which nobody stands for election.
pub(crate) async fn run<R: AsyncRuntime>(raft: Raft<Types<R>, StateMachine>, net: Arc<Net>, lease: Duration) {
    let mut roles = raft.server_metrics();
    loop {
        let follows = matches!(roles.borrow_and_update().state, ServerState::Follower | ServerState::Learner);
        let is_led = follows && net.leader_silence().is_some_and(|silence| silence < lease / 3);
        raft.runtime_config().tick(!is_led);
        if let Either::Left((Err(_), _)) = select(pin!(roles.changed()), tick(net.env.as_ref(), lease / 2)).await {
            return;
        }
    }
}
