//! Blocking HTTP requests to key providers and identity providers.
//!
//! These requests are rare and carry secrets, so each one uses its own connection.
//!
//! # Invariants
//!
//! - Only the CA certificates in [`Request::ca_pem`] are trusted. Built-in and platform roots are
//!   never added.
//! - An unencrypted request is sent only to the local host.
//! - Redirects are not followed, because they could send credentials to another server.
//! - Only HTTPS requests use a proxy, because a proxy could read an unencrypted request.
//! - Errors contain no header values and no bodies.

mod proxy;
mod resolver;

use std::{io, iter, net::IpAddr, panic, sync::Arc, thread, time::Duration};

use reqwest::{
    Client, StatusCode, Url,
    header::{CONTENT_TYPE, HeaderValue},
    redirect,
};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::{CertificateDer, pem::PemObject};

/// The maximum size of a response body.
const RESPONSE_BYTES_MAX: usize = 10 * 1024 * 1024;
/// Some web application firewalls reject requests that have no user agent.
pub const USER_AGENT: &str = concat!("pacsvault/", env!("CARGO_PKG_VERSION"));
/// The paths of the system CA bundle on Debian and Red Hat.
const SYSTEM_ROOTS: [&str; 2] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
];

/// An HTTP request. It does not implement `Debug`, because it contains secrets.
pub struct Request<'a> {
    /// The URL. It must use HTTPS, unless its host is `localhost` or a loopback address.
    pub url: &'a str,
    /// The name and value of the header that authenticates the request.
    pub credential: Option<(&'static str, String)>,
    /// The body of a POST request, or `None` for a GET request.
    pub body: Option<Body>,
    /// The trusted CA certificates in PEM format. Entries that are not valid certificates are
    /// ignored.
    pub ca_pem: &'a str,
    /// The time limit for the whole request, from name resolution to the end of the response body.
    pub timeout: Duration,
}

/// The body of a POST request.
pub struct Body {
    /// The value of the `Content-Type` header.
    pub content_type: &'static str,
    /// The encoded content.
    pub text: String,
}

/// A complete HTTP response. It does not implement `Debug`, because it may contain secrets.
pub struct Response {
    /// The status, which may indicate a redirect or an error.
    pub status: StatusCode,
    /// The body, which has at most 10 MiB.
    pub body: Vec<u8>,
}

/// The reason why no complete response was received. Messages omit the URL, which the caller should
/// add.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system could not provide a thread or an event loop.
    #[error("cannot start the HTTP client: {0}")]
    Start(io::Error),
    /// The TLS configuration could not be built.
    #[error("cannot configure TLS: {0}")]
    Tls(rustls::Error),
    /// The URL could not be parsed.
    #[error("invalid URL: {0}")]
    InvalidUrl(String),
    /// The request would leave this host unencrypted.
    #[error("unencrypted requests are allowed only to the local host; use an https:// address")]
    Unencrypted,
    /// The credential cannot be sent in the named header.
    #[error("the value of the {0} header contains an invalid character")]
    InvalidCredential(&'static str),
    /// The connection, the TLS handshake or the HTTP exchange failed.
    #[error("{}", cause_chain(.0))]
    Transport(reqwest::Error),
    /// The request exceeded [`Request::timeout`].
    #[error("the request timed out after {0:?}")]
    Timeout(Duration),
    /// The response body exceeded the size limit.
    #[error("the response body is larger than {RESPONSE_BYTES_MAX} bytes")]
    ResponseTooLarge,
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        Self::Transport(error.without_url())
    }
}

/// Sends a request and blocks until the response is complete or the timeout expires.
///
/// This function may be called on a Tokio thread. The request runs on a separate thread with its
/// own runtime, so it does not depend on the runtime of the caller.
///
/// # Errors
/// Fails if no complete response is received. An HTTP error status is returned as a [`Response`].
pub fn send(request: Request<'_>) -> Result<Response, Error> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().name("http-request".to_owned());
        let worker = worker
            .spawn_scoped(scope, || send_on_new_runtime(request))
            .map_err(Error::Start)?;
        worker
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}

fn send_on_new_runtime(request: Request<'_>) -> Result<Response, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Error::Start)?;
    let timeout = request.timeout;
    let result = runtime.block_on(async { tokio::time::timeout(timeout, exchange(request)).await });
    result.map_err(|_| Error::Timeout(timeout))?
}

async fn exchange(request: Request<'_>) -> Result<Response, Error> {
    let url = parse_url(request.url)?;
    let client = build_client(&url, request.ca_pem)?;
    let mut builder = match request.body {
        Some(body) => client
            .post(url)
            .header(CONTENT_TYPE, body.content_type)
            .body(body.text),
        None => client.get(url),
    };
    if let Some((name, value)) = request.credential {
        let mut value = HeaderValue::try_from(value).map_err(|_| Error::InvalidCredential(name))?;
        value.set_sensitive(true);
        builder = builder.header(name, value);
    }
    let mut response = builder.send().await?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if body.len() + chunk.len() > RESPONSE_BYTES_MAX {
            return Err(Error::ResponseTooLarge);
        }
        body.extend_from_slice(&chunk);
    }
    Ok(Response {
        status: response.status(),
        body,
    })
}

/// Parses the URL of a request.
///
/// # Errors
/// Fails if the URL is invalid, or if the request would leave this host unencrypted.
fn parse_url(text: &str) -> Result<Url, Error> {
    let url = Url::parse(text).map_err(|error| Error::InvalidUrl(error.to_string()))?;
    // The check uses the parsed URL, because the parser accepts spellings that a comparison of
    // prefixes would miss.
    if url.scheme() != "https" && !is_local(&url) {
        return Err(Error::Unencrypted);
    }
    Ok(url)
}

/// Returns the CA certificates that the operating system trusts, in PEM format.
pub fn system_ca_pem() -> Option<String> {
    SYSTEM_ROOTS
        .iter()
        .find_map(|path| std::fs::read_to_string(path).ok())
}

/// Returns whether the host of `url` is `localhost` or a loopback address.
pub fn is_local(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Builds the client for a request to `url`, which must come from [`parse_url`].
///
/// # Errors
/// Fails if TLS or the proxy cannot be configured.
fn build_client(url: &Url, ca_pem: &str) -> Result<Client, Error> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        CertificateDer::pem_slice_iter(ca_pem.as_bytes()).filter_map(Result::ok),
    );
    let tls = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .map_err(Error::Tls)?
    .with_root_certificates(roots)
    .with_no_client_auth();
    let builder = Client::builder()
        .tls_backend_preconfigured(tls)
        .dns_resolver(Arc::new(resolver::CachingResolver))
        .redirect(redirect::Policy::none())
        .user_agent(USER_AGENT);
    let builder = match proxy::select(url, |name| std::env::var(name).ok()) {
        Some(proxy) => builder.proxy(reqwest::Proxy::all(proxy)?),
        None => builder.no_proxy(),
    };
    Ok(builder.build()?)
}

/// Formats an error with all of its causes. The message of a `reqwest::Error` alone does not say
/// what went wrong.
pub fn cause_chain(error: &reqwest::Error) -> String {
    let first: &dyn std::error::Error = error;
    let messages: Vec<String> = iter::successors(Some(first), |cause| (*cause).source())
        .map(ToString::to_string)
        .collect();
    messages.join(": ")
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use super::*;

    /// Sends a GET request to a loopback server that replies once with the given bytes.
    fn get(reply: Vec<u8>) -> Result<Response, Error> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let url = format!(
            "http://{}/",
            listener.local_addr().expect("the listener is bound")
        );
        thread::spawn(move || -> io::Result<()> {
            let (mut stream, _) = listener.accept()?;
            for line in BufReader::new(&stream).lines() {
                if line?.is_empty() {
                    break;
                }
            }
            stream.write_all(&reply)
        });
        send(Request {
            url: &url,
            credential: None,
            body: None,
            ca_pem: "",
            timeout: Duration::from_secs(60),
        })
    }

    #[test]
    fn unencrypted_request_to_a_remote_host_is_rejected() {
        for url in [
            "http://vault.invalid",
            "http:/vault.invalid:8200",
            "http:vault.invalid:8200",
            " http://vault.invalid:8200",
            "HTTP://vault.invalid",
            "http://localhost:password@vault.invalid",
        ] {
            let request = Request {
                url,
                credential: None,
                body: None,
                ca_pem: "",
                timeout: Duration::from_secs(60),
            };
            assert!(matches!(send(request), Err(Error::Unencrypted)), "{url}");
        }
    }

    #[tokio::test]
    async fn redirect_is_not_followed() {
        let redirect = b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\nContent-Length: 0\r\n\r\n";
        let response = get(redirect.to_vec()).expect("the redirect is returned to the caller");
        assert_eq!(response.status, StatusCode::FOUND);
    }

    #[tokio::test]
    async fn oversized_response_is_rejected() {
        // This response declares no length, so the limit must be enforced while the body is read.
        let mut oversized = b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n".to_vec();
        oversized.resize(oversized.len() + RESPONSE_BYTES_MAX + 1, b'x');
        assert!(matches!(get(oversized), Err(Error::ResponseTooLarge)));
    }

    #[tokio::test]
    async fn transport_error_includes_its_cause() {
        let error = get(Vec::new())
            .err()
            .expect("the server closed the connection without a response");
        assert!(
            error.to_string().starts_with("error sending request: "),
            "the cause is missing: {error}"
        );
    }
}
