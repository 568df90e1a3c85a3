//! Relays the requests of the topology page to the supervisor of `pacsvault dev`, which stops and starts the
//! nodes. A gateway that another process has started does not have these routes.
//!
//! The gateway checks the session without asking the cluster, so that a site can be started without a quorum.

use std::{env, io, path::PathBuf, time::Duration};

use axum::{
    Extension, Router,
    extract::{Path, State},
    http::StatusCode,
    routing::{get, post},
};
use pacsvault_client::config::ENV_DEV_SOCKET;
use pacsvault_runtime::wall_now;
use pacsvault_security::http_auth::WebRequest;
use pacsvault_web::response::Json;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

use crate::dicomweb::{
    response::{HttpError, bad_request},
    state::WebState,
};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

pub fn routes() -> Router<WebState> {
    let Some(socket) = env::var_os(ENV_DEV_SOCKET) else {
        return Router::new();
    };
    Router::new()
        .route("/dev/nodes", get(relay))
        .route("/dev/nodes/{action}/{target}", post(relay))
        .layer(Extension(PathBuf::from(socket)))
}

/// Sends a request of `cli/src/dev/control.rs`, and returns only the nodes from its response.
async fn relay(
    State(state): State<WebState>,
    Extension(socket): Extension<PathBuf>,
    Extension(web_request): Extension<WebRequest>,
    command: Option<Path<(String, String)>>,
) -> Result<Json, HttpError> {
    if state
        .application
        .authenticator
        .remaining_time(&web_request, wall_now())
        .is_none()
    {
        let message = "to stop and start nodes, sign in with the link that the development cluster has printed";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    }
    let request = match command
        .as_deref()
        .map(|(action, target)| (action.as_str(), target))
    {
        None => json!("Info"),
        Some(("start", target)) => json!({"Start": {"target": target}}),
        Some(("stop", target)) if target != "gateway" => {
            json!({"Stop": {"target": target, "wipe": false}})
        }
        Some(_) => {
            return Err(bad_request(
                "only a site or a node can be stopped and started",
            ));
        }
    };
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(format!("{request}\n").as_bytes()).await?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response).await?;
        io::Result::Ok(serde_json::from_slice::<Result<Value, String>>(&response)?)
    };
    let response = timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|error| Err(error.into()));
    let info = response
        .map_err(|error| {
            HttpError::new(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the supervisor did not respond: {error}"),
            )
        })?
        .map_err(bad_request)?;
    let processes = info["processes"].as_array().into_iter().flatten();
    let nodes = processes
        .filter(|process| !process["site"].is_null())
        .map(|node| json!({"name": node["name"], "site": node["site"], "running": !node["pid"].is_null()}));
    Ok(Json(nodes.collect()))
}
