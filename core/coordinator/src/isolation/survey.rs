//! Detects the start and the end of an isolation.
//!
//! In normal operation, one nearby node is pinged. If it is isolated or silent, all nodes are
//! *surveyed*. An isolation begins if a node reports one and no node completes a linearizable read.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use pacsvault_model::layout::{Layout, Node, NodeState};
use pacsvault_ports::{
    env::{tick, timeout},
    peer::{Call, Class, Freshness, GetIsolation, NodeIsolation, PeerExt, Target},
};

use super::{gate::unreachable_error, state::Isolation};
use crate::{cluster::Cluster, cluster_state::rpc_target, coordinator::Coordinator};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two surveys during an isolation.
const SURVEY_PAUSE: Duration = Duration::from_millis(250);
/// The timeout of each request. It exceeds the timeout for connecting.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_250);
/// How long an isolation continues while no node confirms it. This covers a restart of the nodes.
const UNCONFIRMED_MAX: Duration = Duration::from_secs(10);

/// The state of a node that has responded to a survey.
enum Response {
    HasQuorum,
    Isolated(NodeIsolation),
    /// The node is starting, is waiting for an election, or has isolated mode disabled.
    Undecided,
}

/// The responses to one survey, by address.
type Responses = BTreeMap<String, Response>;

/// Keeps [`Coordinator::isolation`] up to date. Run this as a task. It never returns.
pub async fn watch(coordinator: Coordinator) {
    let cluster = &coordinator.committer.cluster;
    let env = cluster.env.as_ref();
    let state = coordinator.isolation();
    state.set_watched();
    let mut confirmed_at = env.now().0;
    loop {
        let Some(layout) = known_layout(cluster).await else {
            env.sleep(SURVEY_PAUSE).await;
            continue;
        };
        let targets = targets(cluster, &layout);
        let responses = survey(cluster, &targets).await;
        let connected = targets
            .iter()
            .find(|target| matches!(responses.get(&target.address), Some(Response::HasQuorum)));
        if let Some(connected) = connected {
            end_isolation(cluster, &layout, &responses);
            wait_for_trouble(cluster, connected).await;
        } else if let Some(isolation) = assess(&layout, &targets, &responses)
            && (state.current().is_some() || !may_elect_leader(&layout, &responses))
        {
            confirmed_at = env.now().0;
            confirm_isolation(cluster, &layout, isolation);
            env.sleep(SURVEY_PAUSE).await;
        } else {
            if env.now().0 >= confirmed_at + UNCONFIRMED_MAX {
                end_isolation(cluster, &layout, &responses);
            }
            env.sleep(SURVEY_PAUSE).await;
        }
    }
}

/// Returns the cached layout, or makes one short attempt to fetch the first one.
///
/// An ordinary request would wait for the unreachable seeds before it retries a local node that was
/// still starting, as happens when the power of an isolated site returns.
async fn known_layout(cluster: &Arc<Cluster>) -> Option<Arc<Layout>> {
    if cluster.state().layout.is_none() {
        let mut requests = Vec::new();
        for seed in &cluster.options.seeds {
            requests.push(send(cluster, seed, Freshness::Local));
        }
        let layouts = join_all(requests).await.into_iter().flatten();
        let newest = layouts.max_by_key(|layout| layout.version)?;
        let now = cluster.env.now();
        cluster.state().layout.get_or_insert((newest, now));
    }
    cluster.layout().await.ok()
}

/// Returns once `target` is isolated or does not respond.
async fn wait_for_trouble(cluster: &Cluster, target: &Target) {
    loop {
        tick(cluster.env.as_ref(), PING_INTERVAL).await;
        let response = send(cluster, target, GetIsolation).await;
        if response.is_none_or(|isolation| isolation.is_some()) {
            return;
        }
    }
}

fn members(layout: &Layout) -> impl Iterator<Item = &Node> {
    let nodes = layout.nodes.values();
    nodes.filter(|node| node.state != NodeState::Removed)
}

/// Returns the nodes of the local site, the other nodes and the seeds, in that order.
fn targets(cluster: &Cluster, layout: &Layout) -> Vec<Target> {
    let mut nodes: Vec<&Node> = members(layout).collect();
    nodes.sort_by_key(|node| Some(&node.site) != cluster.options.site.as_ref());
    let mut addresses = BTreeSet::new();
    nodes
        .into_iter()
        .map(rpc_target)
        .chain(cluster.options.seeds.iter().cloned())
        .filter(|target| addresses.insert(target.address.clone()))
        .collect()
}

async fn survey(cluster: &Cluster, targets: &[Target]) -> Responses {
    let mut requests = Vec::new();
    for target in targets {
        requests.push(examine(cluster, target));
    }
    join_all(requests).await.into_iter().flatten().collect()
}

async fn examine(cluster: &Cluster, target: &Target) -> Option<(String, Response)> {
    let isolation = send(cluster, target, GetIsolation).await?;
    let response = match isolation {
        Some(status) => Response::Isolated(status),
        None => match send(cluster, target, Freshness::Linearizable).await {
            Some(_layout) => Response::HasQuorum,
            None => Response::Undecided,
        },
    };
    Some((target.address.clone(), response))
}

async fn send<C: Call>(cluster: &Cluster, target: &Target, call: C) -> Option<C::Reply> {
    let reply = cluster.ungated_peer.invoke(target, call, REQUEST_TIMEOUT);
    // The transport limits only the time without progress.
    let reply = timeout(cluster.env.as_ref(), REQUEST_TIMEOUT, reply).await;
    reply?.ok()
}

/// Returns whether most of the nodes that can vote respond, and one of them is not isolated. It may be
/// in an election, which the isolated ones can join.
fn may_elect_leader(layout: &Layout, responses: &Responses) -> bool {
    let voters = || members(layout).filter(|node| node.roles.voter);
    let responses = || voters().filter_map(|node| responses.get(&node.address));
    2 * responses().count() > voters().count()
        && responses().any(|response| matches!(response, Response::Undecided))
}

/// Returns the isolation that the nodes report, given that none of them has a quorum.
///
/// A silent node in a reachable site may only be busy, so requests are still sent to it.
fn assess(layout: &Layout, targets: &[Target], responses: &Responses) -> Option<Isolation> {
    let statuses = responses.values().filter_map(|response| match response {
        Response::Isolated(status) => Some(status),
        Response::HasQuorum | Response::Undecided => None,
    });
    let since = statuses.clone().map(|status| status.since).min()?;
    let is_serving = statuses.clone().any(|status| status.is_serving);
    let reachable_sites: BTreeSet<_> = members(layout)
        .filter(|node| responses.contains_key(&node.address))
        .map(|node| &node.site)
        .collect();
    let mut unreachable: BTreeSet<String> = targets
        .iter()
        .map(|target| target.address.clone())
        .filter(|address| !responses.contains_key(address))
        .collect();
    for node in members(layout).filter(|node| reachable_sites.contains(&node.site)) {
        unreachable.remove(&node.address);
    }
    Some(Isolation {
        since,
        is_serving,
        unreachable,
    })
}

fn confirm_isolation(cluster: &Cluster, layout: &Layout, isolation: Isolation) {
    let state = &cluster.catalog.isolation;
    if state.current().is_none() {
        tracing::warn!("this site is isolated: no reachable node has a quorum");
    }
    // Reads try the shards of suspects last.
    for node in members(layout).filter(|node| isolation.unreachable.contains(&node.address)) {
        cluster.suspect(node, &unreachable_error(Class::Retry, &node.address));
    }
    state.publish(Some(isolation), cluster.env.now());
}

fn end_isolation(cluster: &Cluster, layout: &Layout, responses: &Responses) {
    let state = &cluster.catalog.isolation;
    if state.current().is_none() {
        return;
    }
    tracing::info!("leaving isolated mode");
    // The first write needs these nodes, and must not have to wait for their probes.
    for node in members(layout).filter(|node| responses.contains_key(&node.address)) {
        cluster.links.mark_up(node.id);
        cluster.state().record_success(&node.address);
    }
    state.publish(None, cluster.env.now());
}
