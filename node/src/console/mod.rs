//! The console: what `pacsvault status`, `what-if`, `head`, `receipt` and `bucket list` tell, in a browser, read-only.
//!
//! **Invariants.** Nothing but the fixed texts of this program is given to whom [`Gate`] does not admit. No attribute of a
//! patient is shown, and no name of a document, for people choose those. A study is found by its whole UID only. Pages load nothing from
//! elsewhere: [`response::POLICY`] forbids it.
//!
//! Left to others: what is true (`service`, `repair`), how it is told as JSON (`pacsvault-view`).

mod backend;
mod buckets;
pub mod events;
mod response;
mod study;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::to_bytes,
    extract::{Path, RawQuery, Request, State},
    http::{HeaderMap, StatusCode, Version, header},
    middleware::{Next, from_fn_with_state},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use form_urlencoded::parse;
use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    health::Loss,
    ids::{ClusterId, VolumeId, WallMillis},
    layout::{Layout, NodeState},
    wire::v1,
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, GetStatus, Peer, PeerExt, RequestError, Target},
    trail::Trail,
};
use pacsvault_runtime::wall_now;
use pacsvault_security::gate::{Gate, OIDC_PATH, Refusal, sign_in_person, sign_out_person, with_refusal};
use pacsvault_service::Node;
use pacsvault_view::{ANSWER_WITHIN, ClusterView, Look, json as told};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use self::{
    backend::Backend,
    events::{Events, Seen},
    response::{answer, found},
};

/// However many browsers ask, the cluster is looked at once in so long.
const LOOK_LASTS: Duration = Duration::from_secs(1);
/// How often the layout and the leader are compared with what they were; both are at hand.
const WATCH_EVERY: Duration = Duration::from_secs(1);
/// How often the leader is asked for the health, at least …
const HEALTH_EVERY: Duration = Duration::from_secs(5);
/// … and how much longer for each node, since each asks: the leader of any cluster is asked four times a second at most.
const HEALTH_EVERY_PER_NODE: Duration = Duration::from_millis(250);
/// A form holds a token, and nothing else.
const FORM_BYTES_MAX: usize = 4 << 10;

/// The fixed texts, by name.
const ASSETS: &[(&str, &str, &str)] = &[
    ("console.css", "text/css; charset=utf-8", include_str!("assets/console.css")),
    ("main.js", "text/javascript; charset=utf-8", include_str!("assets/main.js")),
    ("dom.js", "text/javascript; charset=utf-8", include_str!("assets/dom.js")),
    ("words.js", "text/javascript; charset=utf-8", include_str!("assets/words.js")),
    ("overview.js", "text/javascript; charset=utf-8", include_str!("assets/overview.js")),
    ("backups.js", "text/javascript; charset=utf-8", include_str!("assets/backups.js")),
    ("what-if.js", "text/javascript; charset=utf-8", include_str!("assets/what-if.js")),
    ("study.js", "text/javascript; charset=utf-8", include_str!("assets/study.js")),
    ("buckets.js", "text/javascript; charset=utf-8", include_str!("assets/buckets.js")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
];
const PAGE: &str = include_str!("assets/index.html");
const SIGN_IN: &str = include_str!("assets/sign-in.html");
const CLOSED: &str = include_str!("assets/closed.html");

/// Where a connection to the operations port comes from.
#[derive(Debug, Clone, Copy)]
pub struct CameFrom(pub SocketAddr);

/// What the pages are made of.
pub struct Console {
    gate: Gate,
    backend: Arc<Backend>,
    events: Events,
    look: Mutex<Option<(Instant, Value)>>,
}

impl Console {
    /// The console of `node`, which answers as `own`.
    pub fn new(
        gate: Gate,
        node: Arc<Node>,
        own: Target,
        peer: Arc<dyn Peer>,
        coordinator: Coordinator,
        cluster: ClusterId,
    ) -> Arc<Self> {
        let events = Events::new(wall_now());
        let backend = Arc::new(Backend { node, own, cluster, peer, coordinator });
        Arc::new(Self { gate, backend, events, look: Mutex::default() })
    }

    /// Its part of the operations port.
    pub fn routes(self: Arc<Self>) -> Router {
        let guarded = Router::new()
            .route("/", get(|| async { answer(StatusCode::OK, "text/html; charset=utf-8", PAGE) }))
            .route("/api/status", get(status))
            .route(
                "/api/events",
                get(|State(console): State<Arc<Console>>| async move { found(Ok(console.events.value())) }),
            )
            .route("/api/what-if", get(what_if))
            .route("/api/study", get(study::list).with_state(self.backend.clone()))
            .route("/api/buckets", get(buckets::list).with_state(self.backend.clone()))
            .route("/api/object", get(study::object).with_state(self.backend.clone()))
            .route("/api/receipt", get(study::receipt).with_state(self.backend.clone()))
            .route_layer(from_fn_with_state(self.clone(), guard));
        guarded
            .route("/console/{file}", get(asset))
            .route("/sign-in", post(sign_in))
            .route(OIDC_PATH, get(sign_in_by_provider))
            .route("/sign-out", post(sign_out))
            .with_state(self)
    }

    /// Notes what changes, until the process ends.
    pub async fn watch(self: Arc<Self>) {
        let mut asked: Option<Instant> = None;
        loop {
            let mut seen = Seen::default();
            if let Some(replica) = self.backend.node.replica() {
                let status = replica.status();
                seen.layout = replica.layout();
                seen.leader = Some(status.present_leader());
                seen.voters = Some(status.voters);
            }
            let nodes = u32::try_from(seen.layout.as_ref().map_or(0, |layout| layout.nodes.len())).unwrap_or(u32::MAX);
            let pause = HEALTH_EVERY.max(HEALTH_EVERY_PER_NODE.saturating_mul(nodes));
            if asked.is_none_or(|asked| asked.elapsed() >= pause) {
                seen.warnings = Some(self.backend.node.warnings());
                seen.health = self.backend.health().await.ok();
                asked = Some(Instant::now());
            }
            self.events.note(wall_now(), seen);
            tokio::time::sleep(WATCH_EVERY).await;
        }
    }

    async fn look(&self) -> Value {
        let mut held = self.look.lock().await;
        if let Some((_, value)) = held.as_ref().filter(|(at, _)| at.elapsed() < LOOK_LASTS) {
            return value.clone();
        }
        let ask = |target: Target| async move {
            self.backend.peer.ask(&target, GetStatus, ANSWER_WITHIN).await.map(|status| (status, None))
        };
        let nodes =
            ClusterView::gather(self.backend.cluster, self.backend.layout(), vec![self.backend.own.clone()], ask);
        let way_back =
            self.backend.peer.ask(&self.backend.own, Box::new(v1::GetProtectionStatusRequest {}), ANSWER_WITHIN * 2);
        let (view, health, way_back) = tokio::join!(nodes, self.backend.health(), way_back);
        let mut value = told::status(&Look { view, health, way_back: way_back.ok().map(|all| *all) });
        let own = self.backend.own.name.as_ref().map(|name| name.as_str());
        value["served_by"] = json!({"node": own, "time": now_text(), "token_required": self.gate.asks()});
        *held = Some((Instant::now(), value.clone()));
        value
    }
}

fn now_text() -> String {
    let WallMillis(now) = wall_now();
    pacsvault_view::text::time_text(now)
}

async fn asset(Path(file): Path<String>) -> Response {
    match ASSETS.iter().find(|(name, _, _)| *name == file) {
        Some((_, kind, text)) => answer(StatusCode::OK, kind, *text),
        None => answer(StatusCode::NOT_FOUND, "text/plain", "not found\n"),
    }
}

async fn guard(State(console): State<Arc<Console>>, request: Request, next: Next) -> Response {
    let from = request.extensions().get::<CameFrom>().map(|from| from.0);
    // No browser speaks HTTP/1.0, and proxies do that add nothing to a request.
    let passed_on = request.version() < Version::HTTP_11 && !console.gate.asks();
    let is_page = request.uri().path() == "/";
    let actor = match console.gate.actor("console", from.filter(|_| !passed_on), request.headers(), wall_now()) {
        Ok(actor) => actor,
        Err(refusal) => return refuse(&refusal, is_page),
    };
    let served = async {
        match console
            .backend
            .ask(Box::new(v1::CheckAccessRequest { require_role: true, ..v1::CheckAccessRequest::default() }))
            .await
        {
            Ok(_) => next.run(request).await,
            Err(fault) if fault.is_denial() => {
                let mut response = if fault.code == ErrorCode::Unauthenticated {
                    refuse(&Refusal::NoToken, is_page)
                } else if is_page {
                    denied(&fault)
                } else {
                    found(Err(fault))
                };
                response.headers_mut().append(header::SET_COOKIE, sign_out_person());
                response
            }
            Err(fault) => found(Err(fault)),
        }
    };
    Trail::current().acting(Some(actor)).follow(served).await
}

fn denied(fault: &RequestError) -> Response {
    answer(StatusCode::FORBIDDEN, "text/html; charset=utf-8", with_refusal(SIGN_IN, &fault.message))
}

async fn sign_in_by_provider(
    State(console): State<Arc<Console>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> Response {
    let access = console.backend.ask(Box::<v1::CheckAccessRequest>::default()).await;
    let next = move || sign_in_person(access?.oidc.as_ref(), "http", &headers, &query.unwrap_or_default());
    match tokio::task::spawn_blocking(next).await {
        Ok(Ok((location, cookie))) => lead_to(&location, &cookie),
        Ok(Err(fault)) => denied(&fault),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

/// Says what to do, and nothing of the cluster.
fn refuse(refusal: &Refusal, page: bool) -> Response {
    let (status, text) = match refusal {
        Refusal::NoToken => (StatusCode::UNAUTHORIZED, SIGN_IN),
        Refusal::NotFromHere => (StatusCode::FORBIDDEN, CLOSED),
        Refusal::Unusable(why) => {
            tracing::error!(error = %why, "cannot use the console token file; denying access");
            (StatusCode::FORBIDDEN, CLOSED)
        }
    };
    if page {
        return answer(status, "text/html; charset=utf-8", text);
    }
    let message = match refusal {
        Refusal::Unusable(_) => "cannot use the console token file; see the node's log for the cause".to_owned(),
        Refusal::NoToken | Refusal::NotFromHere => refusal.to_string(),
    };
    let hint =
        "send `Authorization: Bearer TOKEN` with the token from `[console] token_file`; see docs/operations/console.md";
    let value = json!({"error": {"code": ErrorCode::ConsoleAccessDenied, "message": message, "hint": hint}});
    answer(status, "application/json", value.to_string())
}

async fn sign_in(State(console): State<Arc<Console>>, request: Request) -> Response {
    let from = request.extensions().get::<CameFrom>().map(|from| from.0.to_string());
    let Ok(form) = to_bytes(request.into_body(), FORM_BYTES_MAX).await else {
        return answer(StatusCode::PAYLOAD_TOO_LARGE, "text/plain", "the sign-in request is too large\n");
    };
    let given = parse(&form).find(|(name, _)| name == "token").map(|(_, value)| value);
    match console.gate.sign_in(given.as_deref().unwrap_or_default(), wall_now()) {
        Ok(cookie) => lead_to("/", &cookie),
        Err(refusal) => {
            tracing::warn!(remote_address = from, "console sign-in denied");
            refuse(&refusal, true)
        }
    }
}

async fn sign_out() -> Response {
    let mut response = lead_to("/", &Gate::sign_out());
    response.headers_mut().append(header::SET_COOKIE, sign_out_person());
    response
}

fn lead_to(location: &str, cookie: &str) -> Response {
    let mut response = answer(StatusCode::SEE_OTHER, "text/plain", "");
    let fields = [(header::LOCATION, location), (header::SET_COOKIE, cookie)];
    response
        .headers_mut()
        .extend(HeaderMap::from_iter(fields.into_iter().filter_map(|(name, value)| Some((name, value.parse().ok()?)))));
    response
}

async fn status(State(console): State<Arc<Console>>) -> Response {
    found(Ok(console.look().await))
}

async fn what_if(State(console): State<Arc<Console>>, RawQuery(query): RawQuery) -> Response {
    let ask = async {
        let layout = console.backend.layout()?;
        let loss = loss(&layout, query.as_deref().unwrap_or_default())?;
        Ok(told::what_if(&*console.backend.ask(loss).await?, &layout))
    };
    found(ask.await)
}

/// `site=a&node=b1&volume=ID`, each as often as wanted.
fn loss(layout: &Layout, query: &str) -> Result<Loss, RequestError> {
    let mut loss = Loss::default();
    for (kind, name) in parse(query.as_bytes()) {
        let unknown = || {
            RequestError::new(Class::Reject, ErrorCode::Usage, format!("{kind} {name} does not exist in this cluster"))
        };
        let mut members = layout.nodes.values().filter(|node| node.state != NodeState::Removed);
        match &*kind {
            "site" => {
                let node = members.find(|node| node.site.as_str() == name).ok_or_else(unknown)?;
                loss.sites.push(node.site.clone());
            }
            "node" => loss.nodes.push(members.find(|node| node.name.as_str() == name).ok_or_else(unknown)?.id),
            "volume" => {
                let known = |id: &VolumeId| layout.volumes.contains_key(id);
                loss.volumes.push(name.parse().ok().filter(known).ok_or_else(unknown)?);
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
    Ok(loss)
}

#[cfg(test)]
mod tests {
    use events::tests::layout;

    use super::{response::POLICY, *};

    #[test]
    fn what_is_lost_is_named_as_the_page_shows_it() {
        let layout = layout([NodeState::Up, NodeState::Up, NodeState::Removed]);
        let volume = "ab".repeat(16);
        let loss = loss(&layout, &format!("site=b&node=a1&volume={volume}")).expect("all known");
        assert_eq!((loss.sites[0].as_str(), loss.nodes.len(), loss.volumes.len()), ("b", 1, 1));
        for query in ["site=c", "node=b2", "volume=ab", "rack=1"] {
            assert_eq!(super::loss(&layout, query).expect_err(query).code, ErrorCode::Usage);
        }
    }

    #[test]
    fn every_file_that_a_page_names_is_in_the_program() {
        let pages = [PAGE, SIGN_IN, CLOSED].into_iter().chain(ASSETS.iter().map(|(_, _, text)| *text));
        for text in pages {
            let linked =
                text.split("\"/console/").chain(text.split("from \"./")).filter_map(|rest| rest.split('"').next());
            for name in linked.filter(|name| name.ends_with(".js") || name.ends_with(".css") || name.ends_with(".svg"))
            {
                assert!(name.contains(' ') || ASSETS.iter().any(|(known, _, _)| *known == name), "{name}");
            }
        }
    }

    #[tokio::test]
    async fn who_may_not_look_learns_what_to_do() {
        let closed = refuse(&Refusal::NotFromHere, true);
        assert_eq!(closed.status(), StatusCode::FORBIDDEN);
        assert_eq!(closed.headers()[header::CONTENT_SECURITY_POLICY], POLICY);
        let body = to_bytes(closed.into_body(), 1 << 16).await.expect("a page");
        assert!(String::from_utf8_lossy(&body).contains("token_file"));
        let secret = Refusal::Unusable("/etc/pacsvault/console.token: permission denied".to_owned());
        let body = to_bytes(refuse(&secret, false).into_body(), 1 << 16).await.expect("JSON");
        let told: Value = serde_json::from_slice(&body).expect("JSON");
        assert_eq!(told["error"]["code"], "PV-CONSOLE-ACCESS-DENIED");
        assert!(!told.to_string().contains("/etc"), "where the token lies is told in the log alone");
    }
}
