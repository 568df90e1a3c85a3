//! Replaces a replica whose log store or state store is corrupt.
//!
//! The node moves both stores into a [`Quarantine`] and restarts with empty stores under a new
//! replica ID. It keeps its node ID and its volumes. The leader handles the new ID as it does after
//! a rollback ([`crate::identity`]): it removes the old replica, adds the new one as a learner, and
//! sends it the log or a snapshot.
//!
//! # Safety argument
//!
//! - **Raft is not violated.** The empty log has a new replica ID, so no replica forgets a vote or
//!   an entry. The old replica is a crashed voter, and only a majority of the voters can remove it.
//!   The new replica is not a member until then, and it cannot initialize a cluster.
//! - **The last copy is not destroyed.** The old files are removed only after the new replica has
//!   applied every committed entry, made its state durable, and verified all of its checksums
//!   ([`crate::scrub`]). If that never happens, the files remain for an operator.
//! - **A replacement does not cost the quorum.** A replica that has started first withdraws
//!   ([`crate::storage`]), and then needs confirmations from a majority of the voters, of which one
//!   must be intact ([`crate::persistence`]). A withdrawn replica does not confirm, so two corrupt
//!   replicas cannot each rely on the other. Without the confirmations, the replica returns to
//!   service: checksums ensure that a read of a corrupt block fails. A replica that cannot start is
//!   replaced without confirmations, because it cannot contribute to any quorum.
//! - **Corruption does not spread unnoticed.** A snapshot copies files without decoding them. A
//!   replica that is known to be corrupt therefore transfers its leadership and sends no snapshot,
//!   and both ends of every transfer scrub their stores.
//! - **Erased data is not kept silently.** No erasure is reported as complete on this node while
//!   the old files exist ([`crate::sweep`]), and the node reports a warning for as long.
//! - **Restarts are bounded.** The quarantine limits the number of replacements.

use std::{
    io,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use openraft::{AsyncRuntime, ServerState};
use pacsvault_ports::{env::blocking, peer::ErrorCode};

use crate::{
    local_replica::{LocalReplica, ReplacementProgress},
    persistence,
    quarantine::Quarantine,
    storage::Observations,
};

/// The minimum pause between two attempts. A random pause of up to the same length is added, so
/// that two corrupt replicas do not keep withdrawing at the same time.
const RETRY_INTERVAL_MS: u64 = 5_000;

/// Waits for corruption, and then tries to replace the replica until it has stopped.
pub(crate) async fn run<R: AsyncRuntime>(
    weak_replica: Weak<LocalReplica<R>>,
    observations: Arc<Observations>,
    quarantine: Arc<dyn Quarantine>,
) {
    observations.corruption_found.notified().await;
    while let Some(replica) = weak_replica.upgrade() {
        if replica.stopped.load(Ordering::SeqCst) {
            return;
        }
        let obstacle = try_replace(&replica, &quarantine).await.err();
        match &obstacle {
            None => replica
                .state
                .fail("it is corrupt and will be replaced when the node restarts"),
            Some(reason) => {
                tracing::warn!(code = %ErrorCode::CatalogCorrupt, reason = %reason, "cannot replace the corrupt catalog replica yet")
            }
        }
        let is_finished = replica.ensure_running().is_err();
        *replica.replacement.lock() = ReplacementProgress {
            obstacle,
            is_finished,
        };
        if is_finished {
            return;
        }
        let pause_ms = RETRY_INTERVAL_MS + replica.env.random() % RETRY_INTERVAL_MS;
        let pause = replica.env.sleep(Duration::from_millis(pause_ms));
        drop(replica);
        pause.await;
    }
}

/// Requests the replacement, or returns the reason why it must wait.
async fn try_replace<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    quarantine: &Arc<dyn Quarantine>,
) -> Result<(), String> {
    // This first round keeps a voter that the cluster needs from interrupting writes by withdrawing.
    let confirmations = persistence::collect(replica, replica.options.node).await;
    let is_leader = replica.metrics().state == ServerState::Leader;
    if let Some(successor) = confirmations.intact_voter.filter(|_| is_leader)
        && let Err(error) = replica.transfer_leader(successor).await
    {
        tracing::warn!(%error, "cannot transfer leadership away from the corrupt replica");
    }
    check_dispensable(&confirmations)?;
    call(replica, quarantine, |quarantine| {
        quarantine.check_admission()
    })
    .await?;

    let storage = &replica.net.storage;
    storage.set_withdrawn_for_replacement(true);
    let request = async {
        let confirmations = persistence::collect(replica, replica.options.node).await;
        check_dispensable(&confirmations)?;
        call(replica, quarantine, |quarantine| {
            quarantine.request_replacement()
        })
        .await
    };
    let result = request.await;
    storage.set_withdrawn_for_replacement(result.is_ok());
    result
}

fn check_dispensable(confirmations: &persistence::Confirmations) -> Result<(), String> {
    if !confirmations.has_quorum {
        return Err("the other voters that are available do not form a quorum".to_owned());
    }
    if confirmations.intact_voter.is_none() {
        return Err("the replicas of all other available voters are also corrupt".to_owned());
    }
    Ok(())
}

/// Runs an operation of the quarantine on a blocking thread.
async fn call<R: AsyncRuntime>(
    replica: &LocalReplica<R>,
    quarantine: &Arc<dyn Quarantine>,
    operation: fn(&dyn Quarantine) -> io::Result<()>,
) -> Result<(), String> {
    let quarantine = quarantine.clone();
    blocking(replica.env.as_ref(), move || operation(quarantine.as_ref()))
        .await
        .ok_or("the node is shutting down")?
        .map_err(|error| error.to_string())
}
