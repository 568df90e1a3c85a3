//! Serves the requests that involve the caches of other nodes. A node needs no cache for this.

use std::time::Duration;

use futures::future::join_all;
use pacsvault_model::{
    ids::SiteName,
    layout::{Node, NodeState},
    site_cache::{members, responsible_node},
    wire::{InvalidField, parse_text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, PeerExt, ProbeCache, RequestError, parse_study};

use crate::cache::{Host, target_of, unavailable};

const STATUS_DEADLINE: Duration = Duration::from_secs(2);
const WARM_DEADLINE: Duration = Duration::from_secs(4);

/// Collects the cache status of all members.
///
/// # Errors
///
/// Fails if this node is not a member. The error of another node is part of the response.
pub async fn cluster_status(host: &Host) -> Result<Vec<v1::NodeCacheStatus>, RequestError> {
    let layout = host.catalog.layout()?;
    let mut requests = Vec::new();
    for node in layout.nodes.values() {
        if node.state != NodeState::Removed {
            requests.push(node_status(host, node));
        }
    }
    Ok(join_all(requests).await)
}

/// Passes `request` to the node that is responsible for its study in its site.
///
/// # Errors
///
/// Fails if the site has no cache, or if one of its nodes should respond but does not.
pub async fn forward_warm(
    host: &Host,
    mut request: v1::WarmCacheRequest,
) -> Result<Box<v1::WarmCacheResponse>, RequestError> {
    let study = parse_study(&request.study).map_err(invalid)?;
    let site: SiteName = parse_text("site", &request.site).map_err(invalid)?;
    let layout = host.catalog.layout()?;
    let mut probes = Vec::new();
    for node in members(&layout, &site) {
        probes.push(probe(host, node));
    }
    let mut candidates = Vec::new();
    for result in join_all(probes).await {
        candidates.extend(result?);
    }
    let Some(target) = responsible_node(candidates, &study).map(target_of) else {
        let message = format!(
            "cannot cache the study: no running node of site {site} has a cache; check the name \
             of the site, and set site_cache.size on its nodes"
        );
        return Err(RequestError::new(
            Class::Reject,
            ErrorCode::InvalidArgument,
            message,
        ));
    };
    request.forwarded = true;
    host.peer
        .invoke(&target, Box::new(request), WARM_DEADLINE)
        .await
}

pub(crate) fn invalid(field: InvalidField) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, field.to_string())
}

/// Returns `node` if it has a cache.
async fn probe<'a>(host: &Host, node: &'a Node) -> Result<Option<&'a Node>, RequestError> {
    match host
        .peer
        .invoke(&target_of(node), ProbeCache, STATUS_DEADLINE)
        .await
    {
        Ok(response) => Ok(response.enabled.then_some(node)),
        Err(_) if node.state != NodeState::Up => Ok(None),
        Err(error) => Err(unavailable(format!(
            "node {} did not respond ({})",
            node.name, error.code
        ))),
    }
}

async fn node_status(host: &Host, node: &Node) -> v1::NodeCacheStatus {
    let request = Box::new(v1::GetCacheStatusRequest { all_nodes: false });
    let status = match host
        .peer
        .invoke(&target_of(node), request, STATUS_DEADLINE)
        .await
    {
        Ok(mut response) => response.nodes.pop().unwrap_or_default(),
        Err(error) => v1::NodeCacheStatus {
            error: error.code.to_string(),
            ..Default::default()
        },
    };
    v1::NodeCacheStatus {
        node: node.name.to_string(),
        site: node.site.to_string(),
        ..status
    }
}
