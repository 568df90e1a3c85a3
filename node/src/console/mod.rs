//! The read-only web console. It shows the health checks, the topology, what-if analyses, object
//! placement, receipts and buckets.
//!
//! The data comes from the node's service, and `pacsvault-view` renders it as the same JSON that
//! the CLI prints.
//!
//! # Invariants
//!
//! - A client that [`HttpAuthenticator`] does not admit receives only static content.
//! - The console never shows patient attributes. It also omits document names, because users choose
//!   them and they may contain PHI.
//! - A study can be looked up only by its complete UID.
//! - Pages load nothing from other origins. The Content Security Policy enforces this.

mod auth;
mod backend;
mod buckets;
mod response;
mod study;
#[cfg(test)]
mod testing;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::{Path, RawQuery, State},
    http::StatusCode,
    middleware::from_fn_with_state,
    response::Response,
    routing::{get, post},
};
use form_urlencoded::parse;
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    health::FailureScenario,
    ids::{ClusterId, VolumeId, WallMillis},
    layout::{Layout, NodeState},
    wire::v1,
};
use pacsvault_ports::peer::{Class, ErrorCode, GetStatus, Peer, PeerExt, RequestError, Target};
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::{HttpAuthenticator, OIDC_PATH};
use pacsvault_service::Node;
use pacsvault_view::{ClusterView, NODE_STATUS_TIMEOUT, StatusSnapshot, json as view_json};
use serde_json::{Value, json};
use tokio::sync::Mutex;

pub use self::auth::{RemoteAddress, authenticator};
use self::{
    auth::AuthState,
    backend::Backend,
    response::{build_response, json_response},
};

/// How long the cluster status is cached, so that the load does not grow with the number of
/// browsers.
const STATUS_CACHE_TTL: Duration = Duration::from_secs(1);

/// The static files, as (name, content type, content).
const ASSETS: &[(&str, &str, &str)] = &[
    (
        "console.css",
        "text/css; charset=utf-8",
        include_str!("assets/console.css"),
    ),
    (
        "main.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/main.js"),
    ),
    (
        "dom.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/dom.js"),
    ),
    (
        "words.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/words.js"),
    ),
    (
        "overview.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/overview.js"),
    ),
    (
        "backups.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/backups.js"),
    ),
    (
        "space.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/space.js"),
    ),
    (
        "what-if.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/what-if.js"),
    ),
    (
        "study.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/study.js"),
    ),
    (
        "buckets.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/buckets.js"),
    ),
    (
        "health.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/health.js"),
    ),
    (
        "topology.js",
        "text/javascript; charset=utf-8",
        include_str!("assets/topology.js"),
    ),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];
const INDEX_PAGE: &str = include_str!("assets/index.html");
/// The state shared by the console's handlers.
pub struct Console {
    auth: Arc<AuthState>,
    backend: Arc<Backend>,
    status_cache: Mutex<Option<(Instant, Value)>>,
    capacity_cache: Mutex<Option<(Instant, Value)>>,
}

impl Console {
    /// Creates the console of `node`. `local_target` is the address of that node.
    pub fn new(
        authenticator: HttpAuthenticator,
        node: Arc<Node>,
        local_target: Target,
        peer: Arc<dyn Peer>,
        coordinator: Coordinator,
        cluster: ClusterId,
    ) -> Arc<Self> {
        let backend = Arc::new(Backend {
            node,
            local_target,
            cluster,
            peer,
            coordinator,
        });
        Arc::new(Self {
            auth: Arc::new(AuthState {
                authenticator,
                backend: backend.clone(),
            }),
            backend,
            status_cache: Mutex::default(),
            capacity_cache: Mutex::default(),
        })
    }

    /// Returns the console's routes on the operations endpoint.
    pub fn routes(self: Arc<Self>) -> Router {
        let authenticated_routes = Router::new()
            .route(
                "/",
                get(|| async {
                    build_response(StatusCode::OK, "text/html; charset=utf-8", INDEX_PAGE)
                }),
            )
            .route("/api/status", get(status))
            .route("/api/capacity", get(capacity))
            .route("/api/what-if", get(what_if))
            .route(
                "/api/study",
                get(study::list).with_state(self.backend.clone()),
            )
            .route(
                "/api/buckets",
                get(buckets::list).with_state(self.backend.clone()),
            )
            .route(
                "/api/object",
                get(study::object).with_state(self.backend.clone()),
            )
            .route(
                "/api/receipt",
                get(study::receipt).with_state(self.backend.clone()),
            )
            .route_layer(from_fn_with_state(self.auth.clone(), auth::authorize));
        authenticated_routes
            .route("/console/{file}", get(asset))
            .route(
                "/sign-in",
                post(auth::sign_in_with_token).with_state(self.auth.clone()),
            )
            .route(
                OIDC_PATH,
                get(auth::sign_in_with_oidc).with_state(self.auth.clone()),
            )
            .route(
                "/sign-out",
                post(auth::sign_out).with_state(self.auth.clone()),
            )
            .route_layer(from_fn_with_state(self.auth.clone(), auth::parse_request))
            .with_state(self)
    }

    /// Returns the cluster status, from the cache if it is recent enough.
    async fn cluster_status(&self) -> Value {
        let mut cache = self.status_cache.lock().await;
        if let Some((_, value)) = cache
            .as_ref()
            .filter(|(cached_at, _)| cached_at.elapsed() < STATUS_CACHE_TTL)
        {
            return value.clone();
        }
        let query_status = |target: Target| async move {
            self.backend
                .peer
                .invoke(&target, GetStatus, NODE_STATUS_TIMEOUT)
                .await
                .map(|status| (status, None))
        };
        let cluster_view = ClusterView::collect(
            self.backend.cluster,
            self.backend.layout(),
            vec![self.backend.local_target.clone()],
            query_status,
        );
        let protection = self.backend.peer.invoke(
            &self.backend.local_target,
            Box::new(v1::GetProtectionStatusRequest {}),
            NODE_STATUS_TIMEOUT * 2,
        );
        let packing = self.backend.peer.invoke(
            &self.backend.local_target,
            Box::new(v1::GetPackingStatusRequest {}),
            NODE_STATUS_TIMEOUT * 2,
        );
        let (view, health_report, health, packing, protection) = tokio::join!(
            cluster_view,
            self.backend.health_report(),
            self.backend.health(),
            packing,
            protection
        );
        let mut value = view_json::status(&StatusSnapshot {
            view,
            health_report,
            health,
            protection: protection.ok().map(|response| *response),
            packing: packing.ok().map(|response| *response),
        });
        let node_name = self
            .backend
            .local_target
            .name
            .as_ref()
            .map(|name| name.as_str());
        value["served_by"] = json!({"node": node_name, "time": now_text(), "sign_in_required": !self.auth.authenticator.allows_anonymous()});
        *cache = Some((Instant::now(), value.clone()));
        value
    }
}

fn now_text() -> String {
    let WallMillis(now) = wall_now();
    pacsvault_view::text::time_text(now)
}

async fn asset(Path(file): Path<String>) -> Response {
    match ASSETS.iter().find(|(name, _, _)| *name == file) {
        Some((_, content_type, text)) => build_response(StatusCode::OK, content_type, *text),
        None => build_response(StatusCode::NOT_FOUND, "text/plain", "not found\n"),
    }
}

async fn status(State(console): State<Arc<Console>>) -> Response {
    json_response(Ok(console.cluster_status().await))
}

/// Returns the capacity report, or null if the leader does not respond. The overview is then still
/// shown.
async fn capacity(State(console): State<Arc<Console>>) -> Response {
    let mut cache = console.capacity_cache.lock().await;
    if let Some((cached_at, value)) = &*cache
        && cached_at.elapsed() < STATUS_CACHE_TTL
    {
        return json_response(Ok(value.clone()));
    }
    let backend = &console.backend;
    let request = Box::new(v1::GetCapacityRequest {});
    let report = backend
        .peer
        .invoke(&backend.local_target, request, NODE_STATUS_TIMEOUT * 2)
        .await;
    let value = json!({"capacity": report.ok().as_deref().map(pacsvault_view::capacity::json)});
    *cache = Some((Instant::now(), value.clone()));
    json_response(Ok(value))
}

async fn what_if(State(console): State<Arc<Console>>, RawQuery(query): RawQuery) -> Response {
    let result = async {
        let layout = console.backend.layout()?;
        let scenario = parse_failure_scenario(&layout, query.as_deref().unwrap_or_default())?;
        Ok(view_json::what_if(
            &*console.backend.request(scenario).await?,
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
    use super::{auth::SIGN_IN_PAGE, testing::layout, *};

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

    #[test]
    fn every_referenced_asset_is_embedded() {
        let pages = [INDEX_PAGE, SIGN_IN_PAGE]
            .into_iter()
            .chain(ASSETS.iter().map(|(_, _, text)| *text));
        for text in pages {
            let linked = text
                .split("\"/console/")
                .chain(text.split("from \"./"))
                .filter_map(|rest| rest.split('"').next());
            for name in linked.filter(|name| {
                name.ends_with(".js") || name.ends_with(".css") || name.ends_with(".svg")
            }) {
                assert!(
                    name.contains(' ')
                        || ASSETS.iter().any(|(asset_name, _, _)| *asset_name == name),
                    "{name}"
                );
            }
        }
    }
}
