//! Background work: keeps the replica confirmed by a leader, assesses studies that have changed, and advances the retention
//! clock.
//!
//! **Invariants.** All pending work is recorded in the catalog, so any node can continue where another stopped.

use std::time::Duration;

use pacsvault_catalog::{object_lock, retention, state, trash};
use pacsvault_model::{
    catalog::command::Govern,
    ids::{Extent, LogIndex, WallMillis},
};
use pacsvault_ports::{env::tick, peer::accepted};

use crate::{assessment, error::Error, local::LocalNode};

/// Pause between two looks. A study that is coming in costs one entry each time.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Looks after which a follower does what the leader has left: that may have no keys.
const STEP_IN_AFTER: u32 = 5;

/// How often the retention clock moves while nothing waits for it.
const TICK_EVERY: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Memory {
    /// What the retention clock shows, and since when by the monotonic one.
    clock: (u64, Duration),
    /// The first study that is due, and for how many looks it was.
    first_due: (Vec<(Extent, LogIndex)>, u32),
}

/// Runs for as long as the node does.
pub async fn run(node: &LocalNode) {
    let env = &node.parts.env;
    let in_touch = async {
        loop {
            tick(env.as_ref(), LOOK_EVERY).await;
            if !node.is_confirmed_within(Duration::from_secs((node.policy().max_staleness_s() / 8).min(30))) {
                // Requests tell of it.
                let _ = node.confirm().await;
            }
        }
    };
    let working = async {
        let mut memory = Memory::default();
        loop {
            tick(env.as_ref(), LOOK_EVERY).await;
            if let Err(Error(fault)) = maintain(node, &mut memory).await {
                tracing::debug!(%fault, "retention and trash maintenance postponed");
            }
        }
    };
    futures::future::join(in_touch, working).await;
}

async fn maintain(node: &LocalNode, memory: &mut Memory) -> Result<(), Error> {
    while node.is_initialized() {
        let (replica, now) = (node.replica()?, node.parts.env.now().0);
        let (status, state) = (replica.status(), state::state(replica.view().as_ref())?);
        let leads = status.present_leader() == Some(status.node);
        if memory.clock.0 != state.clock_millis {
            memory.clock = (state.clock_millis, now);
        }
        let first = node.scan(|view| Ok(retention::due(view, None, None, 1)?)).await?;
        let looks = if first == memory.first_due.0 { memory.first_due.1 + 1 } else { 0 };
        let is_mine = !first.is_empty() && (leads || looks >= STEP_IN_AFTER);
        memory.first_due = (first, looks % STEP_IN_AFTER);
        if is_mine && node.parts.keys.to_read().is_ok() {
            assessment::apply_rules(node, None).await?;
        }
        if !(leads && advance_clock(node, memory, state.walk.is_some()).await?) {
            break;
        }
    }
    Ok(())
}

/// Moves the retention clock, if it is time. True when more studies were queued with that.
async fn advance_clock(node: &LocalNode, memory: &mut Memory, walks: bool) -> Result<bool, Error> {
    let (showed, elapsed) = (memory.clock.0, node.parts.env.now().0.saturating_sub(memory.clock.1));
    let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    let reached = showed.saturating_add(elapsed_ms + elapsed_ms / 8).min(node.parts.env.wall().0);
    let awaited = node.scan(|view| Ok([trash::next_purge(view)?, object_lock::next_expiry(view)?])).await?;
    let is_ripe = awaited.iter().flatten().any(|next| next.0 <= reached);
    if walks || is_ripe || elapsed >= TICK_EVERY {
        let replica = node.replica()?;
        accepted(&replica.propose_own_local(vec![Govern::Tick(WallMillis(showed), elapsed_ms).into()]).await?)?;
        memory.clock = (state::state(replica.view().as_ref())?.clock_millis, node.parts.env.now().0);
    }
    Ok(walks)
}
