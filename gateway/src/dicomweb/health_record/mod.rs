//! Access from a health record system: IHE Invoke Image Display links and FHIR R4 `ImagingStudy`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `selection` | Finds the studies of exactly one patient, for both interfaces |
//! | `link` | Parses and resolves links |
//! | `fhir`, `fhir_query`, `fhir_resources` | The FHIR handlers, search parameters and resources |
//!
//! Both interfaces use ordinary searches, which the cluster authorizes and audits.

mod fhir;
mod fhir_query;
mod fhir_resources;
mod link;
mod selection;

use axum::{
    Router, extract::Request, http::header, middleware::Next, response::Response, routing::get,
};

use pacsvault_web::{assets, response::ErrorMessage};

use super::state::WebState;

const LINK_PATH: &str = "/IHEInvokeImageDisplay";

pub fn routes() -> Router<WebState> {
    Router::new()
        .route(LINK_PATH, get(link::page))
        .route("/api/linked-studies", get(link::studies))
        .merge(fhir::routes())
}

/// Gives each error, including a failed authentication, the body that its client expects.
///
/// A link always opens the web application, which contains no patient data. Its script resolves the
/// link again, and explains the error or starts the sign-in. That request also carries the
/// `SameSite=Strict` cookie, which a browser withholds when it follows a link from another site.
pub async fn present_errors(request: Request, next: Next) -> Response {
    let is_link = request.uri().path() == LINK_PATH;
    let is_fhir = request.uri().path().split('/').nth(1) == Some("fhir");
    let response = next.run(request).await;
    let status = response.status();
    if status.is_success() || !(is_link || is_fhir) {
        return response;
    }
    let (mut parts, _) = response.into_parts();
    let replacement = if is_link {
        assets::page("index.html")
    } else {
        let message = parts.extensions.get::<ErrorMessage>();
        fhir::error_response(status, message.map(|message| message.0.as_str()))
    };
    let (replacement_parts, body) = replacement.into_parts();
    parts.headers.remove(header::CONTENT_ENCODING);
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.extend(replacement_parts.headers);
    Response::from_parts(parts, body)
}

/// Parses `query` as a link and as a FHIR search, and returns the search keys of each valid result.
#[cfg(feature = "fuzzing")]
pub fn search_keys(query: &[(String, String)]) -> Vec<Vec<pacsvault_client::Attribute>> {
    let systems = fhir_query::IdentifierSystems::default();
    let selectors = [
        link::Link::parse(query).map(|link| link.selector),
        fhir_query::Query::parse(query, &systems).map(|query| query.selector),
    ];
    let valid = selectors.into_iter().flatten();
    valid.map(|selector| selector.filters()).collect()
}
