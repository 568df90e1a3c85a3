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
use pacsvault_gateway_net::{http_server, tls::TlsSettings};
use pacsvault_ports::trace_context::{RequestId, TraceContext};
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

/// The maximum size of the file in a POST form. `s3s` buffers the file in memory before it
/// authenticates the request.
const FORM_FILE_BYTES_MAX: u64 = 64 << 20;
/// The number of POST forms that are read concurrently, which limits their buffers to 512 MiB.
const CONCURRENT_FORMS_MAX: usize = 8;
/// The maximum size of an XML body. A list of 10,000 parts with checksums takes about 2 MiB.
const XML_BYTES_MAX: usize = 4 << 20;

/// The configuration of the S3 endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Settings {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// If set, the endpoint serves HTTPS.
    pub tls: Option<TlsSettings>,
    /// The region that buckets report. Signatures may name any well-formed region.
    pub region: String,
    /// The domains for virtual-hosted-style requests, such as `BUCKET.s3.example.org`.
    pub domains: Vec<String>,
    /// The longest interval between two scans of the buckets that have lifecycle rules.
    pub lifecycle_interval: Duration,
}

/// The state that all S3 requests share.
struct S3Server {
    client: Client,
    service: S3Service,
    access_keys: AccessKeyCache,
    domains: Domains,
    form_permits: Semaphore,
    region: Arc<str>,
}

impl S3Server {
    async fn dispatch(&self, request: Request) -> S3Result<Response> {
        let media_type = request
            .headers()
            .get(header::CONTENT_TYPE)
            .map(|value| value.as_bytes().to_ascii_lowercase());
        let is_form = request.method() == Method::POST
            && media_type.is_some_and(|value| value.starts_with(b"multipart/"));
        let busy = |_| {
            s3_error!(
                SlowDown,
                "too many concurrent POST uploads; retry the request, or use a presigned PUT"
            )
        };
        let _permit = is_form
            .then(|| self.form_permits.try_acquire())
            .transpose()
            .map_err(busy)?;
        auth::check_date(request.headers(), self.client.env().wall().0)?;
        let request = if is_form {
            compat::with_file_name(request).await?
        } else {
            request
        };
        let request = chunked::with_validated_framing(auth::with_query_headers(request));
        let result = self
            .service
            .call(request.map(s3s::Body::http_body_unsync))
            .await;
        Ok(result
            .map_err(|_| s3_error!(InternalError))?
            .map(axum::body::Body::new))
    }
}

/// Serves S3 requests until `stopped` resolves.
///
/// # Errors
/// Fails if the TLS certificate cannot be used.
pub async fn serve(
    client: Client,
    stopped: impl Future<Output = ()>,
    listener: TcpListener,
    settings: S3Settings,
) -> anyhow::Result<()> {
    let access_keys = AccessKeyCache::new(client.clone());
    let domains = Domains(settings.domains.into());
    let region: Arc<str> = settings.region.into();
    let mut limits = S3Config::default();
    limits.post_object_max_file_size = FORM_FILE_BYTES_MAX;
    limits.xml_max_body_size = XML_BYTES_MAX;
    limits.form_max_fields_size = XML_BYTES_MAX;
    let mut builder = S3ServiceBuilder::new(Operations {
        client: client.clone(),
        region: region.clone(),
    });
    builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(limits))));
    builder.set_auth(access_keys.clone());
    builder.set_access(access_keys.clone());
    builder.set_host(domains.clone());
    let service = builder.build();
    let form_permits = Semaphore::new(CONCURRENT_FORMS_MAX);
    let server = Arc::new(S3Server {
        client,
        service,
        access_keys,
        domains,
        form_permits,
        region,
    });
    http_server::serve(
        stopped,
        listener,
        settings.tls,
        Router::new().fallback(handle).with_state(server),
    )
    .await
}

/// Handles one request under a new request ID, and records its metrics.
async fn handle(State(server): State<Arc<S3Server>>, mut request: Request) -> Response {
    let started_at = Instant::now();
    let authenticated = Arc::new(OnceLock::<AuthenticatedRequest>::new());
    let request_id = RequestId::new(server.client.env().random());
    request.extensions_mut().insert(authenticated.clone());
    let has_http1_body = request.version() < Version::HTTP_2 && !request.body().is_end_stream();
    let respond = TraceContext::new(request_id.clone(), "S3").attach(async {
        let cors_request = cors::CorsRequest::from_request(&request, &server.domains);
        if request.method() == Method::OPTIONS {
            return cors::preflight(&server.client, &server.access_keys, cors_request)
                .await
                .unwrap_or_else(error_response);
        }
        let mut response = server
            .dispatch(request)
            .await
            .unwrap_or_else(error_response);
        if let Some(cors_request) = cors_request {
            // If the lookup fails, the CORS headers are omitted. This is safe, because the browser
            // then withholds the response from the page.
            let cors_headers = cors_request
                .response_headers(
                    &server.client,
                    &server.access_keys,
                    authenticated
                        .get()
                        .map(|authenticated| &authenticated.tenant),
                )
                .await;
            response
                .headers_mut()
                .extend(cors_headers.ok().flatten().unwrap_or_default());
        }
        response
    });
    let mut response = respond.await;
    // An HTTP/1 connection is closed if the request body was not read. Without this header, the
    // client would reuse the connection and its next request would fail.
    if has_http1_body && !response.status().is_success() {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if response.status() == StatusCode::OK && response.headers().contains_key(header::CONTENT_RANGE)
    {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    response.headers_mut().extend(
        HeaderValue::from_str(request_id.as_str())
            .map(|request_id| (s3s::header::X_AMZ_REQUEST_ID, request_id)),
    );
    let operation = authenticated.get().map_or_else(
        || "none".to_owned(),
        |authenticated| authenticated.operation.clone(),
    );
    let response =
        compat::rewrite_response(response, &operation, request_id.as_str(), &server.region).await;
    let status = response.status().as_str().to_owned();
    metrics::histogram!("pacsvault_gateway_s3_request_duration_seconds", "operation" => operation.clone())
        .record(started_at.elapsed());
    metrics::counter!("pacsvault_gateway_s3_requests_total", "operation" => operation, "status" => status).increment(1);
    response
}

fn error_response(error: S3Error) -> Response {
    error
        .to_http_response()
        .map(|response| response.map(axum::body::Body::new))
        .unwrap_or_else(|_| {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
            response
        })
}
