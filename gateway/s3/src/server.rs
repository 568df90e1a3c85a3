//! The S3 HTTP server. It wraps the `s3s` service with request IDs, CORS, limits and metrics.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use axum::{
    Router,
    extract::{ConnectInfo, Request, State},
    middleware,
    response::Response,
};
use http::{HeaderValue, Method, StatusCode, header};
use pacsvault_client::Client;
use pacsvault_model::config::ClusterConfig;
use pacsvault_model::networks::Networks;
use pacsvault_model::origin::Endpoint;
use pacsvault_net::{
    browser_policy,
    http_server::{self, Https},
    request_limits,
    tls::TlsSettings,
};
use pacsvault_ports::{
    auth_failures::{self, Interface, Reason},
    trace_context::{RequestId, TraceContext},
};
use pacsvault_security::http_request::client_address;
use s3s::{
    S3Error, S3Result,
    config::{S3Config, StaticConfigProvider},
    s3_error,
    service::{S3Service, S3ServiceBuilder},
};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::{
    auth::{self, AccessKeyCache, AuthenticatedRequest},
    chunked, compat, cors,
    host::Domains,
    keep_alive, memory, normalize,
    operations::Operations,
    signature::Signature,
    version_order,
};

/// The maximum size of the file in a POST form. `s3s` buffers the file in memory.
const FORM_FILE_BYTES_MAX: u64 = 64 << 20;
/// The maximum size of an XML body. A list of 10,000 parts with checksums takes about 2 MiB.
const XML_BYTES_MAX: usize = 4 << 20;

/// The configuration of the S3 endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Settings {
    /// The address to listen on.
    pub listen: SocketAddr,
    /// If set, the endpoint serves HTTPS.
    pub tls: Option<TlsSettings>,
    /// How long a copy or a multipart completion runs before its response is started.
    pub keep_alive_delay: Duration,
    /// The reverse proxies whose `X-Forwarded-For` header is honored.
    pub trusted_proxies: Networks,
}

/// The state that all S3 requests share.
struct S3Server {
    client: Client,
    access_keys: AccessKeyCache,
    domains: Domains,
    config: watch::Receiver<Arc<ClusterConfig>>,
    keep_alive_delay: Duration,
    trusted_proxies: Networks,
}

impl S3Server {
    /// Authenticates and serves a request, and reports a failed authentication to the audit log.
    async fn serve_request(
        &self,
        mut request: Request,
        authenticated: &OnceLock<AuthenticatedRequest>,
    ) -> S3Result<Response> {
        let ConnectInfo(remote) = *request
            .extensions()
            .get::<ConnectInfo<SocketAddr>>()
            .ok_or_else(|| s3_error!(InternalError))?;
        let address = client_address(remote, request.headers(), &self.trusted_proxies);
        let report = |reason, subject: &str| {
            auth_failures::report(Interface::S3, reason, Some(address), subject);
        };
        let signature = Signature::parse(request.method(), request.uri(), request.headers())
            .inspect_err(|_| report(Reason::Malformed, ""))?;
        if signature.is_version_2() && !self.config.borrow().s3.allow_signature_v2 {
            report(Reason::NotAllowed, "");
            return Err(auth::signature_v2_disabled());
        }
        signature
            .check_time(self.client.env().wall().0)
            .inspect_err(|_| report(Reason::Expired, ""))?;
        signature.apply_query_headers(request.headers_mut());
        let signature = Arc::new(signature);
        request.extensions_mut().insert(signature.clone());
        request
            .extensions_mut()
            .insert(Endpoint::from_address(address));
        let (mut head, body) = request.into_parts();
        let response = match normalize::apply(&mut head, &signature, &self.access_keys).await {
            Ok(()) => {
                self.dispatch(Request::from_parts(head, body), &signature)
                    .await?
            }
            Err(error) => error_response(error),
        };
        if response.status() == StatusCode::FORBIDDEN && authenticated.get().is_none() {
            // An unknown ID is not recorded, because it may be a secret in the wrong field.
            match signature.access_key_id() {
                Some(id) => match self.access_keys.cached_subject(id) {
                    Some(subject) => report(Reason::InvalidSignature, &subject),
                    None => report(Reason::UnknownIdentity, ""),
                },
                None if signature.is_form() => report(Reason::InvalidSignature, ""),
                None => {}
            }
        }
        Ok(response)
    }

    async fn dispatch(&self, request: Request, signature: &Signature) -> S3Result<Response> {
        let is_form = signature.is_form();
        let request = if is_form {
            compat::with_file_name(request).await?
        } else {
            request
        };
        let request = chunked::with_validated_framing(request);
        let (mut request, body) = memory::with_charged_body(request, is_form);
        let (keep_alive, responder) = keep_alive::channel();
        request.extensions_mut().insert(keep_alive);
        let service = self.service(signature);
        let response = TraceContext::current().attach(async move {
            match service.call(request.map(s3s::Body::http_body_unsync)).await {
                Ok(response) => response.map(axum::body::Body::new),
                Err(_) => error_response(s3_error!(InternalError)),
            }
        });
        let response = responder
            .respond(&self.client, self.keep_alive_delay, Box::pin(response))
            .await;
        body.check()?;
        version_order::apply(response).await
    }

    /// Returns the `s3s` service for one request, because the headers that it must accept depend on
    /// the signature.
    fn service(&self, signature: &Signature) -> S3Service {
        let mut limits = S3Config::default();
        limits.post_object_max_file_size = FORM_FILE_BYTES_MAX;
        limits.xml_max_body_size = XML_BYTES_MAX;
        limits.form_max_fields_size = compat::FORM_BUFFER_BYTES_MAX;
        // The gateway checks these itself, with its own settings and errors.
        limits.put_object_max_size = None;
        limits.enable_sig_v2 = true;
        limits.unsigned_amz_header_allowlist = signature.unlisted_headers();
        // Signature Version 2 does not cover the `x-id` parameter, so it must not select the operation.
        limits.operation_id_routing = false;
        let mut builder = S3ServiceBuilder::new(Operations {
            client: self.client.clone(),
            config: self.config.clone(),
        });
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(limits))));
        builder.set_auth(self.access_keys.clone());
        builder.set_access(self.access_keys.clone());
        builder.set_host(self.domains.clone());
        builder.build()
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
    config: watch::Receiver<Arc<ClusterConfig>>,
) -> anyhow::Result<()> {
    let access_keys = AccessKeyCache::new(client.clone());
    let domains = Domains(config.clone());
    let server = Arc::new(S3Server {
        client,
        access_keys,
        domains,
        config,
        keep_alive_delay: settings.keep_alive_delay,
        trusted_proxies: settings.trusted_proxies.clone(),
    });
    let routes = request_limits::apply(
        Router::new().fallback(handle).with_state(server),
        settings.trusted_proxies,
        |error| error_response(memory::to_s3_error(error)),
    );
    let routes = routes.layer(middleware::map_response(browser_policy::apply));
    let https = settings.tls.map(|settings| Https {
        settings,
        interface: Interface::S3,
    });
    http_server::serve(stopped, listener, https, routes).await
}

/// Handles one request under a new request ID, and records its metrics.
async fn handle(State(server): State<Arc<S3Server>>, mut request: Request) -> Response {
    let started_at = Instant::now();
    let authenticated = Arc::new(OnceLock::<AuthenticatedRequest>::new());
    let request_id = RequestId::new(server.client.env().random());
    request.extensions_mut().insert(authenticated.clone());
    let respond = TraceContext::new(request_id.clone(), "S3").attach(async {
        let cors_request = cors::CorsRequest::from_request(&request, &server.domains);
        if request.method() == Method::OPTIONS {
            return cors::preflight(&server.client, &server.access_keys, cors_request)
                .await
                .unwrap_or_else(error_response);
        }
        let mut response = server
            .serve_request(request, &authenticated)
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
    let region = server.config.borrow().s3.region.clone();
    let response =
        compat::rewrite_response(response, &operation, request_id.as_str(), &region).await;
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
