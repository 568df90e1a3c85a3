//! Requests that bypass authorization, and that are repeated until the cluster has a leader.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_catalog::{approval, review};
use pacsvault_chaos::{cluster::Cluster, exec::Sim};
use pacsvault_consensus::Replica;
use pacsvault_coordinator::{Coordinator, GetQuery};
use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, approval::digest, command::GovernanceCommand},
    ids::ObjectKey,
    origin::{Origin, Principal, RequestId},
    wire::{Proposal, v1},
};
use pacsvault_ports::peer::check_outcomes;

use super::leader;

const ATTEMPTS_MAX: usize = 60;

pub fn replica(cluster: &Cluster) -> Arc<dyn Replica> {
    cluster.newest_replica().expect("a replica is running")
}

pub fn content(key: &ObjectKey) -> Bytes {
    key.to_string().repeat(100).into()
}

pub async fn eventually<T>(
    sim: &Sim,
    goal: &str,
    attempt: impl AsyncFn() -> Result<T, String>,
) -> T {
    for _ in 0..ATTEMPTS_MAX {
        if let Ok(result) = attempt().await {
            return result;
        }
        sim.wait(Duration::from_millis(500)).await;
    }
    let result = attempt().await;
    result.unwrap_or_else(|error| panic!("cannot {goal}: {error}; {:?}", sim.panics()))
}

/// Makes the leader append `commands` in the name of `operator`.
async fn propose(
    cluster: &Cluster,
    operator: &str,
    commands: Vec<Command>,
) -> Result<Vec<Outcome>, String> {
    let machine = leader(cluster).ok_or("there is no leader")?;
    let replica = cluster.replica(machine).ok_or("the leader is down")?;
    let origin = Origin::new(Principal::Operator(operator.into()), RequestId::new(1));
    let outcomes = replica.propose_local(Proposal::new(origin, commands)).await;
    outcomes.map_err(|error| error.message)
}

/// Commits `commands`, and invents an approver if they need one.
pub async fn commit(cluster: &Cluster, commands: Vec<Command>) -> Result<(), String> {
    let mut outcomes = propose(cluster, "operator", commands.clone()).await?;
    if matches!(
        outcomes[0],
        Outcome::Rejected(Rejection::ApprovalRequired(_))
    ) {
        let request = GovernanceCommand::Request(commands).into();
        outcomes = propose(cluster, "operator", vec![request]).await?;
        let pending = approval::requests(replica(cluster).view().as_ref());
        let pending = pending.expect("the catalog is readable");
        let newest = pending.iter().max_by_key(|request| request.index);
        let newest = newest.ok_or_else(|| format!("{outcomes:?}"))?;
        let approve = GovernanceCommand::Approve(digest(newest)).into();
        outcomes = propose(cluster, "approver", vec![approve]).await?;
    }
    check_outcomes(&outcomes).map_err(|error| error.to_string())
}

pub async fn must_commit(cluster: &Cluster, command: impl Into<Command>) {
    let command = command.into();
    let attempt = async || commit(cluster, vec![command.clone()]).await;
    eventually(&cluster.sim, &format!("commit {command:?}"), attempt).await;
}

pub async fn assert_readable(sim: &Sim, client: &Coordinator, keys: &[ObjectKey]) {
    for key in keys {
        eventually(sim, &format!("read {key}"), async || {
            let read = async {
                client
                    .get(GetQuery::whole(key.clone()))
                    .await?
                    .bytes()
                    .await
            };
            assert_eq!(read.await.map_err(|error| error.to_string())?, content(key));
            Ok(())
        })
        .await;
    }
}

/// Discards the other items of the review list of a rewind, and then replays the writes.
pub async fn replay_writes(cluster: &Cluster) {
    let items = review::items(replica(cluster).view().as_ref(), 0, 1_000);
    let mut items = items.expect("the catalog is readable");
    let is_write = |item: &v1::ReviewItem| item.kind() == v1::ReviewKind::Write;
    items.sort_by_key(is_write);
    for item in &items {
        let decision = GovernanceCommand::Decide {
            item: item.id,
            replay: is_write(item),
        };
        must_commit(cluster, decision).await;
    }
}
