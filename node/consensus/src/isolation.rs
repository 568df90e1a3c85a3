//! Withdraws a leader whose links deliver heartbeats but drop larger messages.
//!
//! Such a leader cannot commit, and its heartbeats prevent an election. It cannot transfer
//! leadership either, because no follower can catch up with its log. It therefore stops sending
//! appends and vote requests, and the other voters elect a leader as if it had failed.
//!
//! # Invariants
//!
//! - A replica withdraws only if large probes fail to reach a majority of the voters. Slow disks and
//!   slow links do not cause an election.
//! - A withdrawn replica still votes and accepts entries, and it resumes when the probes succeed.
//! - Withdrawal only drops outgoing messages, so it cannot affect the safety of Raft.

use std::{
    collections::BTreeSet,
    sync::{Weak, atomic::Ordering},
    time::Duration,
};

use futures::future::join_all;
use openraft::{AsyncRuntime, Instant, ServerState, async_runtime::watch::WatchReceiver};
use pacsvault_model::text::list_text;
use pacsvault_ports::{env::tick, peer::probe_link};

use crate::local_replica::LocalReplica;

/// The maximum number of voters that a log message names.
const NAMES_MAX: usize = 7;
/// The idle timeout of a probe. It allows for a new connection over a congested link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until the replica is stopped or dropped.
pub(crate) async fn run<R: AsyncRuntime>(weak_replica: Weak<LocalReplica<R>>) {
    let mut previous_entry = None;
    let mut is_withdrawn = false;
    while is_withdrawn || wait_for_leadership(&weak_replica).await.is_some() {
        let Some(replica) = weak_replica.upgrade() else {
            return;
        };
        if replica.stopped.load(Ordering::SeqCst) {
            return;
        }
        let entry = oldest_uncommitted_entry(&replica);
        if is_withdrawn {
            is_withdrawn = blocking_voters(&replica).await.is_some();
            if !is_withdrawn {
                tracing::info!("large messages reach a majority of the voters again");
            }
        } else if entry.is_some()
            && entry == previous_entry
            && let Some(voters) = blocking_voters(&replica).await
            && oldest_uncommitted_entry(&replica) == entry
        {
            let voters = list_text(voters.iter().map(|id| replica.net.name_of(*id)), NAMES_MAX);
            tracing::warn!(
                voters,
                "giving up leadership: heartbeats reach a majority of the voters, but large \
                 messages do not; check the MTU of the links"
            );
            is_withdrawn = true;
        }
        replica
            .net
            .is_withdrawn
            .store(is_withdrawn, Ordering::SeqCst);
        previous_entry = entry;
        let pause = tick(replica.env.as_ref(), replica.options.election_max);
        drop(replica);
        pause.await;
    }
}

/// Waits until the replica is the leader. Returns `None` if it is stopped or dropped first.
async fn wait_for_leadership<R: AsyncRuntime>(weak_replica: &Weak<LocalReplica<R>>) -> Option<()> {
    let mut server_metrics = weak_replica.upgrade()?.raft.server_metrics();
    while server_metrics.borrow_and_update().state != ServerState::Leader {
        server_metrics.changed().await.ok()?;
    }
    Some(())
}

/// Returns the index of the oldest uncommitted entry, if this replica is a leader with a lease.
fn oldest_uncommitted_entry<R: AsyncRuntime>(replica: &LocalReplica<R>) -> Option<u64> {
    let metrics = replica.metrics();
    let has_lease = metrics.last_quorum_acked.as_ref()?.elapsed() < replica.options.election_max;
    let next_index = metrics.local_committed.map_or(0, |id| id.index + 1);
    (has_lease && metrics.last_log_index >= Some(next_index)).then_some(next_index)
}

/// Returns the voters that large messages do not reach, if there is no quorum without them.
async fn blocking_voters<R: AsyncRuntime>(replica: &LocalReplica<R>) -> Option<BTreeSet<u64>> {
    let metrics = replica.metrics();
    let members = &metrics.membership_config;
    let mut probes = Vec::new();
    for id in members.voter_ids().filter(|id| *id != metrics.id) {
        let target = replica.net.target(id, members.get_node(&id)?);
        probes.push(async move {
            let result = probe_link(replica.net.peer.as_ref(), &target, PROBE_TIMEOUT).await;
            result.is_err().then_some(id)
        });
    }
    let failed: BTreeSet<u64> = join_all(probes).await.into_iter().flatten().collect();
    let lacks_majority =
        |voters: &BTreeSet<u64>| voters.difference(&failed).count() * 2 <= voters.len();
    let lacks_quorum = members.get_joint_config().iter().any(lacks_majority);
    lacks_quorum.then_some(failed)
}
