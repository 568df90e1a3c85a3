//! The S3 HTTP server. It wraps the `s3s` service with request IDs, CORS, limits and metrics.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use axum::{
    Router,
    body::HttpBody,
    extract::{Request, State},
    response::Response,
};
use http::{HeaderValue, Method, StatusCode, Version, header};
use pacsvault_client::Client;
use pacsvault_gateway_net::{http_server, tls::Tls};
use pacsvault_ports::trail::{RequestId, Trail};
use s3s::{
    S3Error, S3Result,
    config::{S3Config, StaticConfigProvider},
    s3_error,
    service::{S3Service, S3ServiceBuilder},
};
use tokio::{net::TcpListener, sync::Semaphore};

use crate::{
    auth::{self, AccessKeyCache, AuthenticatedRequest},
    chunked, compat, cors,
    host::Domains,
    operations::Operations,
};

/// Longest file in a form of a browser. `s3s` holds it in memory before it asks who sends it.
const FORM_FILE_BYTES_MAX: u64 = 64 << 20;
/// Forms that are read at once: 512 MiB at worst.
const FORMS_MAX: usize = 8;
/// Longest XML: the list of 10,000 parts with their checksums has 2 MiB.
const XML_BYTES_MAX: usize = 4 << 20;

/// The configuration of the S3 endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Settings {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// If set, the endpoint serves HTTPS.
    pub tls: Option<Tls>,
    /// The region that buckets report. Signatures may name any region.
    pub region: String,
    /// The domains for virtual-hosted-style requests, such as `BUCKET.s3.example.org`.
    pub domains: Vec<String>,
    /// The longest interval between two scans of the buckets that have lifecycle rules.
    pub lifecycle_every: Duration,
}

/// The state that all S3 requests share.
struct S3Server {
    client: Client,
    service: S3Service,
    access_keys: AccessKeyCache,
    domains: Domains,
    forms: Semaphore,
    region: Arc<str>,
}

impl S3Server {
    async fn dispatch(&self, request: Request) -> S3Result<Response> {
        let media_type = request.headers().get(header::CONTENT_TYPE).map(|it| it.as_bytes().to_ascii_lowercase());
        let is_form = request.method() == Method::POST && media_type.is_some_and(|it| it.starts_with(b"multipart/"));
        let busy =
            |_| s3_error!(SlowDown, "too many concurrent POST uploads; retry the request, or use a presigned PUT");
        let _turn = is_form.then(|| self.forms.try_acquire()).transpose().map_err(busy)?;
        auth::check_date(request.headers(), self.client.env().wall().0)?;
        let request = if is_form { compat::with_file_name(request).await? } else { request };
        let answered =
            self.service.call(chunked::checked(auth::with_hoisted(request)).map(s3s::Body::http_body_unsync)).await;
        Ok(answered.map_err(|_| s3_error!(InternalError))?.map(axum::body::Body::new))
    }
}

/// Serves S3 requests until `stopped` resolves.
///
/// # Errors
/// The certificate cannot be used.
pub async fn serve(
    client: Client,
    stopped: impl Future<Output = ()>,
    listener: TcpListener,
    settings: S3Settings,
) -> anyhow::Result<()> {
    let (access_keys, domains) = (AccessKeyCache::new(client.clone()), Domains(settings.domains.into()));
    let region: Arc<str> = settings.region.into();
    let mut limits = S3Config::default();
    (limits.post_object_max_file_size, limits.xml_max_body_size) = (FORM_FILE_BYTES_MAX, XML_BYTES_MAX);
    limits.form_max_fields_size = XML_BYTES_MAX;
    let mut builder = S3ServiceBuilder::new(Operations { client: client.clone(), region: region.clone() });
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(limits))));
    builder.set_auth(access_keys.clone());
    builder.set_access(access_keys.clone());
    builder.set_host(domains.clone());
    let (service, forms) = (builder.build(), Semaphore::new(FORMS_MAX));
    let server = Arc::new(S3Server { client, service, access_keys, domains, forms, region });
    http_server::serve(stopped, listener, settings.tls, Router::new().fallback(handle).with_state(server)).await
}

/// Handles one request under a new request ID, and records its metrics.
async fn handle(State(server): State<Arc<S3Server>>, mut request: Request) -> Response {
    let (began, seen) = (Instant::now(), Arc::new(OnceLock::<AuthenticatedRequest>::new()));
    let id = RequestId::new(server.client.env().random());
    request.extensions_mut().insert(seen.clone());
    let brings_body = request.version() < Version::HTTP_2 && !request.body().is_end_stream();
    let answered = Trail::of(id.clone(), "S3").follow(async {
        let asked = cors::CorsRequest::of(&request, &server.domains);
        if request.method() == Method::OPTIONS {
            return cors::preflight(&server.client, &server.access_keys, asked).await.unwrap_or_else(error_response);
        }
        let mut response = server.dispatch(request).await.unwrap_or_else(error_response);
        if let Some(asked) = asked {
            // Without the headers a browser shows nothing, which is safe.
            let allowed = asked.allowed(&server.client, &server.access_keys, seen.get().map(|seen| &seen.tenant)).await;
            response.headers_mut().extend(allowed.ok().flatten().unwrap_or_default());
        }
        response
    });
    let mut response = answered.await;
    // A body that was not read ends its connection. A client that is not told so loses its next request.
    if brings_body && !response.status().is_success() {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE) {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    response.headers_mut().extend(HeaderValue::from_str(id.as_str()).map(|id| (s3s::header::X_AMZ_REQUEST_ID, id)));
    let operation = seen.get().map_or_else(|| "none".to_owned(), |seen| seen.operation.clone());
    let response = compat::reworded(response, &operation, id.as_str(), &server.region).await;
    let status = response.status().as_str().to_owned();
    metrics::histogram!("pacsvault_gateway_s3_request_duration_seconds", "operation" => operation.clone())
        .record(began.elapsed());
    metrics::counter!("pacsvault_gateway_s3_requests_total", "operation" => operation, "status" => status).increment(1);
    response
}

fn error_response(error: S3Error) -> Response {
    error.to_http_response().map(|response| response.map(axum::body::Body::new)).unwrap_or_else(|_| {
        let mut response = Response::default();
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}
