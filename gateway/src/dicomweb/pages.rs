//! The study browser: fixed files of this program, and what they ask for besides DICOMweb.

use std::collections::BTreeMap;

use axum::{
    extract::{Form, Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{Html, IntoResponse, Redirect, Response},
};
use pacsvault_model::{ids::Uid, layout::Failures};
use pacsvault_ports::peer::{RequestError, Scope};
use pacsvault_runtime::wall_now;
use pacsvault_security::gate::with_refusal;
use serde::Deserialize;
use serde_json::json;

use super::{response::Failure, state::Shared};

/// Scripts, styles and pictures come from this very gateway; nobody frames a page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' blob: data:; \
                      connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
const ASSETS: [(&str, &str, &str); 4] = [
    ("viewer.js", "text/javascript", include_str!("assets/viewer.js")),
    ("share.js", "text/javascript", include_str!("assets/share.js")),
    ("browser.js", "text/javascript", include_str!("assets/browser.js")),
    ("browser.css", "text/css", include_str!("assets/browser.css")),
];

/// The forms.
pub const SIGN_IN: &str = include_str!("assets/sign-in.html");
pub const EMERGENCY: &str = include_str!("assets/emergency.html");

/// A form again, with why it failed.
pub fn refused(form: &str, fault: RequestError) -> Response {
    let page = page(with_refusal(form, &fault.message));
    (Failure::from(fault).status, page).into_response()
}

/// A page that loads nothing from elsewhere.
pub fn page(text: impl IntoResponse) -> Response {
    ([(header::CONTENT_SECURITY_POLICY, POLICY)], Html(text)).into_response()
}

/// The browser.
pub async fn browser() -> Response {
    page(include_str!("assets/index.html"))
}

/// Asks for the token.
pub fn sign_in_page() -> Response {
    page(SIGN_IN)
}

/// Asks for a patient and a reason.
pub async fn emergency() -> Response {
    page(EMERGENCY)
}

/// A script or style.
pub async fn asset(Path(name): Path<String>) -> Response {
    match ASSETS.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, text)) => ([(header::CONTENT_TYPE, *kind)], *text).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

/// What the page to sign in sends.
#[derive(Deserialize)]
pub struct Given {
    token: String,
}

/// Lets a browser in that knows the token.
pub async fn sign_in(State(shared): State<Shared>, Form(given): Form<Given>) -> Response {
    match shared.gate.sign_in(&given.token, wall_now()) {
        Ok(cookie) => ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response(),
        Err(_) => sign_in_page(),
    }
}

fn words(failures: &Failures) -> String {
    let count = |count: u8, one: &str| match count {
        0 => None,
        1 => Some(format!("any {one}")),
        more => Some(format!("any {more} {one}s")),
    };
    let parts: Vec<String> =
        [count(failures.sites, "site"), count(failures.nodes, "node")].into_iter().flatten().collect();
    parts.join(" and ")
}

/// Where a study lies, and what it survives: as its receipts say, by the nodes of now.
pub async fn placement(
    State(shared): State<Shared>,
    Path(study): Path<String>,
    _: HeaderMap,
) -> Result<Response, Failure> {
    let study: Uid = study.parse().map_err(|error| Failure::new(StatusCode::BAD_REQUEST, format!("{error}")))?;
    let client = &shared.gateway.client;
    let (tenant, layout) = (shared.gateway.config().others.tenant.clone(), client.layout().await?);
    let mut sites: BTreeMap<String, u64> = BTreeMap::new();
    let mut survives: BTreeMap<String, u64> = BTreeMap::new();
    let (mut images, mut bytes, mut degraded, mut last, mut token) = (0_u64, 0_u64, 0_u64, None, Vec::new());
    loop {
        let page = client.list_in_tenant(&tenant, Scope::Study(study.clone()), token).await?;
        for sealed in page.instances.into_iter().filter(|sealed| sealed.commit.key.is_instance()) {
            let sealed = sealed.now(&layout);
            images += 1;
            bytes += sealed.commit.size_bytes;
            degraded += u64::from(sealed.degraded);
            let claims: Vec<String> = sealed.durability.iter().map(words).filter(|words| !words.is_empty()).collect();
            *survives.entry(claims.join("; ")).or_default() += 1;
            for volume in sealed.commit.stripes.iter().flat_map(|stripe| &stripe.placement) {
                let node = layout.volumes.get(volume).and_then(|volume| layout.nodes.get(&volume.node));
                if let Some(node) = node {
                    *sites.entry(node.site.to_string()).or_default() += 1;
                }
            }
            last = Some(sealed);
        }
        token = page.next_page_token;
        if token.is_empty() {
            break;
        }
    }
    let receipt = match &last {
        Some(sealed) => Some(client.verification().issue_receipt(sealed).await?.0),
        None => return Err(Failure::new(StatusCode::NOT_FOUND, "the study has no stored instances")),
    };
    let receipt = receipt.map(|receipt| {
        json!({
            "image": receipt.key.to_string(), "digest": receipt.digest.to_string(), "signed_by": receipt.coordinator,
            "profile": receipt.profile.to_string(), "time": receipt.time.0,
        })
    });
    let answer = json!({
        "images": images, "bytes": bytes, "degraded": degraded, "shards_by_site": sites, "survives": survives, "receipt": receipt,
    });
    Ok(([(header::CONTENT_TYPE, "application/json")], answer.to_string()).into_response())
}
