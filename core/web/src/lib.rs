//! The web application: its files, its sign-in, and the API of its cluster pages.
//!
//! Nodes and gateways serve the same application. A gateway adds the API of the pages that show
//! patients, so a node offers only the cluster pages.
//!
//! # Invariants
//!
//! - A client that is not authenticated receives only static content.
//! - The application decides nothing. Every request reaches the cluster on behalf of the user, and is
//!   authorized and audited there.
//! - Pages load nothing from other origins. The Content Security Policy enforces this.

pub mod assets;
mod backend;
mod cluster;
pub mod response;
mod sign_in;

use std::sync::Arc;

use axum::{Router, routing::get};
pub use backend::{Backend, Host};
pub use sign_in::{Application, is_public, respond_in_context};

/// Returns the routes that all hosts have.
///
/// The caller must add the [`WebRequest`](pacsvault_security::http_auth::WebRequest) to the extensions
/// of each request, deny cross-origin changes, and call [`Application::authenticate`] unless the path
/// [`is_public`].
pub fn routes<S: Clone + Send + Sync + 'static>(application: &Arc<Application>) -> Router<S> {
    Router::new()
        .route("/", get(async || assets::page("index.html")))
        .route("/assets/{*path}", get(assets::serve))
        .merge(sign_in::routes().with_state(application.clone()))
        .merge(cluster::routes(application.backend.clone()))
}
