//! The API of the cluster pages. `pacsvault-view` renders the same JSON that the CLI prints.
//!
//! # Invariants
//!
//! - No response contains patient attributes, or the names of documents, which may contain PHI.
//! - A study can be looked up only by its complete UID.

mod buckets;
mod study;
#[cfg(test)]
mod testing;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::{RawQuery, Request, State},
    middleware::{Next, from_fn_with_state},
    response::Response,
    routing::get,
};
use form_urlencoded::parse;
use pacsvault_health::unreachable_report;
use pacsvault_model::{
    health::FailureScenario,
    ids::VolumeId,
    layout::{Layout, NodeState},
    wire::v1,
};
use pacsvault_ports::peer::{
    Class, ErrorCode, GetHealth, GetStatus, PeerExt, RequestError, Target,
};
use pacsvault_runtime::wall_now;
use pacsvault_view::{
    ClusterView, NODE_STATUS_TIMEOUT, StatusSnapshot, json as view_json, text::time_text,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::{backend::Backend, response::json_response};

/// How long the cluster status is cached, so that the load does not grow with the number of
/// browsers.
const STATUS_CACHE_TTL: Duration = Duration::from_secs(1);

/// How long a page waits for a report of the leader, which may be unreachable.
const LEADER_TIMEOUT: Duration = NODE_STATUS_TIMEOUT.saturating_mul(2);

#[derive(Default)]
struct Cache(Mutex<Option<(Instant, Value)>>);

impl Cache {
    async fn respond(&self, load: impl Future<Output = Value>) -> Response {
        let mut entry = self.0.lock().await;
        let recent = entry
            .take()
            .filter(|(loaded_at, _)| loaded_at.elapsed() < STATUS_CACHE_TTL);
        let (_, value) = entry.insert(match recent {
            Some(recent) => recent,
            None => {
                let value = load.await;
                (Instant::now(), value)
            }
        });
        json_response(Ok(value.clone()))
    }
}

pub(crate) fn routes<S>(backend: Arc<Backend>) -> Router<S> {
    let cached = || (backend.clone(), Arc::<Cache>::default());
    Router::new()
        .route("/api/status", get(status).with_state(cached()))
        .route("/api/capacity", get(capacity).with_state(cached()))
        .route("/api/what-if", get(what_if))
        .route("/api/buckets", get(buckets::list))
        .route("/api/study", get(study::list))
        .route("/api/object", get(study::object))
        .route("/api/receipt", get(study::receipt))
        .route_layer(from_fn_with_state(backend.clone(), require_role))
        .with_state(backend)
}

/// All users share the caches, so a cached response would otherwise bypass the access policy.
async fn require_role(
    State(backend): State<Arc<Backend>>,
    request: Request,
    next: Next,
) -> Response {
    match backend.check_access(true, None).await {
        Ok(_) => next.run(request).await,
        Err(error) => json_response(Err(error)),
    }
}

async fn status(State((backend, cache)): State<(Arc<Backend>, Arc<Cache>)>) -> Response {
    cache.respond(Box::pin(cluster_status(&backend))).await
}

async fn cluster_status(backend: &Backend) -> Value {
    let query_status = |target: Target| async move {
        let status = backend
            .peer
            .invoke(&target, GetStatus, NODE_STATUS_TIMEOUT)
            .await;
        status.map(|status| (status, None))
    };
    let (view, health_report, mut health, packing, protection) = tokio::join!(
        async {
            ClusterView::collect(
                backend.cluster,
                backend.layout().await,
                backend.seeds(),
                query_status,
            )
            .await
        },
        backend.request(Box::new(v1::CheckHealthRequest {})),
        backend.request_within(GetHealth, LEADER_TIMEOUT),
        backend.request_within(Box::new(v1::GetPackingStatusRequest {}), LEADER_TIMEOUT),
        backend.request_within(Box::new(v1::GetProtectionStatusRequest {}), LEADER_TIMEOUT),
    );
    // The users of all tenants see the same status.
    for stripe in health.iter_mut().flat_map(|health| &mut health.quarantined) {
        stripe.scope = None;
    }
    let mut value = view_json::status(&StatusSnapshot {
        view,
        health_report: health_report
            .map_or_else(|error| unreachable_report(&error), |report| *report),
        health: health.map(|health| *health),
        protection: protection.ok().map(|response| *response),
        packing: packing.ok().map(|response| *response),
    });
    value["served_by"] = json!({"host": backend.name, "time": time_text(wall_now().0)});
    value
}

/// Returns the capacity report, or null if the leader does not respond. The overview is then still
/// shown.
async fn capacity(State((backend, cache)): State<(Arc<Backend>, Arc<Cache>)>) -> Response {
    let load = async {
        let request = Box::new(v1::GetCapacityRequest {});
        let report = backend.request_within(request, LEADER_TIMEOUT).await;
        json!({"capacity": report.ok().as_deref().map(pacsvault_view::capacity::json)})
    };
    cache.respond(load).await
}

async fn what_if(State(backend): State<Arc<Backend>>, RawQuery(query): RawQuery) -> Response {
    let result = async {
        let layout = backend.layout().await?;
        let scenario = parse_failure_scenario(&layout, query.as_deref().unwrap_or_default())?;
        Ok(view_json::what_if(
            &*backend.request(scenario).await?,
            &layout,
        ))
    };
    json_response(result.await)
}

/// Parses a query such as `site=a&node=b1&volume=ID`. Each parameter can be repeated.
fn parse_failure_scenario(layout: &Layout, query: &str) -> Result<FailureScenario, RequestError> {
    let mut scenario = FailureScenario::default();
    for (kind, name) in parse(query.as_bytes()) {
        let not_found = || {
            RequestError::new(
                Class::Reject,
                ErrorCode::Usage,
                format!("{kind} {name} does not exist in this cluster"),
            )
        };
        let mut members = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed);
        match &*kind {
            "site" => {
                let node = members
                    .find(|node| node.site.as_str() == name)
                    .ok_or_else(not_found)?;
                scenario.sites.push(node.site.clone());
            }
            "node" => scenario.nodes.push(
                members
                    .find(|node| node.name.as_str() == name)
                    .ok_or_else(not_found)?
                    .id,
            ),
            "volume" => {
                let exists = |id: &VolumeId| layout.volumes.contains_key(id);
                scenario
                    .volumes
                    .push(name.parse().ok().filter(exists).ok_or_else(not_found)?);
            }
            _ => {
                return Err(RequestError::new(
                    Class::Reject,
                    ErrorCode::Usage,
                    "unknown query parameter; expected site, node or volume",
                ));
            }
        }
    }
    Ok(scenario)
}

#[cfg(test)]
mod tests {
    use super::{testing::layout, *};

    #[test]
    fn what_if_query_accepts_only_existing_names() {
        let layout = layout([NodeState::Up, NodeState::Up, NodeState::Removed]);
        let volume = "ab".repeat(16);
        let scenario = parse_failure_scenario(&layout, &format!("site=b&node=a1&volume={volume}"))
            .expect("all names exist");
        assert_eq!(
            (
                scenario.sites[0].as_str(),
                scenario.nodes.len(),
                scenario.volumes.len()
            ),
            ("b", 1, 1)
        );
        for query in ["site=c", "node=b2", "volume=ab", "rack=1"] {
            assert_eq!(
                super::parse_failure_scenario(&layout, query)
                    .expect_err(query)
                    .code,
                ErrorCode::Usage
            );
        }
    }
}
