//! The parser for the HTTP headers that identify a client. DICOMweb, the console, S3 and gRPC all
//! use it.
//!
//! If two components read different values from one request, a check by the first does not apply
//! to what the second does. A request that can be read in more than one way is therefore rejected.
//!
//! # Invariants
//!
//! - A repeated or malformed header is an error. It is never treated as absent, because a request
//!   can have more permissions without it.
//! - `X-Forwarded-*` headers have an effect only if the connection comes from a trusted proxy.
//! - An error names the header, but never contains its value.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderMap, header, uri::Authority};
use pacsvault_model::networks::Networks;

const FORWARDED_FOR: &str = "x-forwarded-for";
const FORWARDED_HOST: &str = "x-forwarded-host";
const FORWARDED_PROTO: &str = "x-forwarded-proto";

/// The reason why the headers of a request cannot be interpreted unambiguously.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("the request has more than one {0} header; send it only once")]
    Repeated(String),
    #[error("the {name} header is malformed; expected {expected}")]
    Malformed {
        name: String,
        expected: &'static str,
    },
    #[error("the {name} is longer than {bytes_max} bytes; send a shorter value")]
    TooLong {
        name: &'static str,
        bytes_max: usize,
    },
    #[error("the request has more than one {0} cookie; delete the cookies of this site")]
    RepeatedCookie(String),
}

impl HeaderError {
    pub fn malformed(name: &str, expected: &'static str) -> Self {
        Self::Malformed {
            name: name.to_owned(),
            expected,
        }
    }
}

/// Returns the value of a header that may occur at most once.
///
/// # Errors
///
/// Fails if the header is repeated or is not valid UTF-8.
pub fn single_header<'a>(
    headers: &'a HeaderMap,
    name: &str,
) -> Result<Option<&'a str>, HeaderError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(HeaderError::Repeated(name.to_owned()));
    }
    std::str::from_utf8(value.as_bytes())
        .map(Some)
        .map_err(|_| HeaderError::malformed(name, "UTF-8 text"))
}

/// Returns the token in the `Authorization` header (`SPEC: RFC 6750 §2.1`).
///
/// # Errors
///
/// Fails if the header is repeated, or if it contains anything other than one bearer token.
pub fn bearer_token(headers: &HeaderMap) -> Result<Option<&str>, HeaderError> {
    let Some(value) = single_header(headers, "authorization")? else {
        return Ok(None);
    };
    let is_token = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
    match value.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") && is_token(token) => {
            Ok(Some(token))
        }
        _ => Err(HeaderError::malformed("authorization", "`Bearer TOKEN`")),
    }
}

/// Returns the value of a cookie. Other cookies are not validated, because they may belong to other
/// applications on the same host.
///
/// # Errors
///
/// Fails if the cookie is not valid UTF-8 or is repeated. Another site in the same domain can add a
/// second cookie with the same name, to make the browser use the attacker's session.
pub fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, HeaderError> {
    let mut values = headers
        .get_all(header::COOKIE)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
        .filter_map(|pair| pair.trim_ascii().strip_prefix(name.as_bytes()))
        .filter_map(|rest| rest.strip_prefix(b"="));
    let Some(value) = values.next() else {
        return Ok(None);
    };
    if values.next().is_some() {
        return Err(HeaderError::RepeatedCookie(name.to_owned()));
    }
    std::str::from_utf8(value)
        .map(Some)
        .map_err(|_| HeaderError::malformed("cookie", "UTF-8 text"))
}

/// The end client of a request, and the URL under which it reached the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestSource {
    /// The client's address. Behind a trusted proxy, this is the address that the proxy reported.
    pub address: IpAddr,
    /// Whether the client's own connection uses TLS.
    pub is_https: bool,
    /// The host that the client requested, with its port if it specified one.
    pub host: Option<Authority>,
    /// Whether a trusted proxy forwarded the request.
    pub is_forwarded: bool,
}

impl RequestSource {
    /// Determines the source of a request that arrived on a connection from `remote`.
    ///
    /// # Errors
    ///
    /// Fails if `Host` is repeated or malformed, or if a trusted proxy sent an invalid
    /// `X-Forwarded-*` header.
    pub fn resolve(
        remote: SocketAddr,
        is_tls: bool,
        headers: &HeaderMap,
        trusted_proxies: &Networks,
    ) -> Result<Self, HeaderError> {
        let direct = Self {
            address: remote.ip().to_canonical(),
            is_https: is_tls,
            host: host_header(headers, "host")?,
            is_forwarded: false,
        };
        if !trusted_proxies.contains(direct.address) {
            return Ok(direct);
        }
        let is_https = match single_header(headers, FORWARDED_PROTO)? {
            None => is_tls,
            Some(scheme) if scheme.eq_ignore_ascii_case("https") => true,
            Some(scheme) if scheme.eq_ignore_ascii_case("http") => false,
            Some(_) => return Err(HeaderError::malformed(FORWARDED_PROTO, "`http` or `https`")),
        };
        Ok(Self {
            address: forwarded_address(headers, trusted_proxies)?.unwrap_or(direct.address),
            is_https,
            host: host_header(headers, FORWARDED_HOST)?.or(direct.host),
            is_forwarded: true,
        })
    }

    /// Returns the scheme and the host, such as `https://images.example.org`.
    pub fn origin(&self) -> String {
        let scheme = if self.is_https { "https" } else { "http" };
        let host = self.host.as_ref().map_or("localhost", Authority::as_str);
        format!("{scheme}://{host}")
    }
}

/// Returns the address to which a request is attributed, even if the request will be rejected: the
/// client's address if it can be determined, and otherwise the address of the connection.
pub fn client_address(
    remote: SocketAddr,
    headers: &HeaderMap,
    trusted_proxies: &Networks,
) -> IpAddr {
    let remote = remote.ip().to_canonical();
    if !trusted_proxies.contains(remote) {
        return remote;
    }
    let forwarded = forwarded_address(headers, trusted_proxies);
    forwarded.ok().flatten().unwrap_or(remote)
}

fn host_header(headers: &HeaderMap, name: &str) -> Result<Option<Authority>, HeaderError> {
    let Some(text) = single_header(headers, name)? else {
        return Ok(None);
    };
    match text.parse::<Authority>() {
        Ok(host) if !text.contains(['@', ',']) => Ok(Some(host)),
        Ok(_) | Err(_) => Err(HeaderError::malformed(name, "`HOST` or `HOST:PORT`")),
    }
}

/// Returns the last address in `X-Forwarded-For` that is not a trusted proxy.
///
/// Each proxy appends the address of its own client, either to the list or as another header line.
/// The entries before that address come from the client and are not read.
fn forwarded_address(
    headers: &HeaderMap,
    trusted_proxies: &Networks,
) -> Result<Option<IpAddr>, HeaderError> {
    let entries = headers
        .get_all(FORWARDED_FOR)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let mut client = None;
    for entry in entries.rev() {
        let text = String::from_utf8_lossy(entry.trim_ascii());
        let address = text
            .parse::<IpAddr>()
            .or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()))
            .map_err(|_| HeaderError::malformed(FORWARDED_FOR, "a list of IP addresses"))?;
        client = Some(address.to_canonical());
        if !trusted_proxies.contains(address) {
            break;
        }
    }
    Ok(client)
}

#[cfg(test)]
pub(crate) mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    pub(crate) fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            let value = value.parse().expect("a header value");
            headers.append(HeaderName::from_static(name), value);
        }
        headers
    }

    fn source(remote: &str, pairs: &[(&'static str, &str)]) -> Result<RequestSource, HeaderError> {
        let proxies = Networks::parse(&["10.0.0.0/24"]).expect("a network");
        let remote = SocketAddr::new(remote.parse().expect("an address"), 5000);
        RequestSource::resolve(remote, false, &headers(pairs), &proxies)
    }

    #[test]
    fn ambiguous_authorization_is_rejected() {
        let valid = headers(&[("authorization", "bearer a")]);
        assert_eq!(bearer_token(&valid), Ok(Some("a")));
        for value in ["Bearer", "Bearer ", "Bearer a b", "Basic a", "a"] {
            let malformed = headers(&[("authorization", value)]);
            assert!(bearer_token(&malformed).is_err(), "{value}");
        }
        let repeated = headers(&[("authorization", "Bearer a"), ("authorization", "Bearer a")]);
        assert!(bearer_token(&repeated).is_err());
        let mut binary = HeaderMap::new();
        let value = HeaderValue::from_bytes(b"Bearer \xff").expect("a header value");
        binary.insert("authorization", value);
        assert!(bearer_token(&binary).is_err());
    }

    #[test]
    fn repeated_cookie_is_rejected() {
        let single = headers(&[("cookie", "id2=x;id=1; other=2")]);
        assert_eq!(cookie(&single, "id"), Ok(Some("1")));
        assert!(cookie(&headers(&[("cookie", "id=1; id=2")]), "id").is_err());
        assert!(cookie(&headers(&[("cookie", "id=1"), ("cookie", "id=2")]), "id").is_err());
    }

    /// A client sends `X-Forwarded-*` headers to hide its address from the audit log, or to make
    /// the server generate links to another host.
    #[test]
    fn forwarded_headers_are_honored_only_from_trusted_proxies() {
        let forwarded = [
            ("host", "gateway:8042"),
            (FORWARDED_FOR, "192.0.2.1"),
            (FORWARDED_PROTO, "https"),
            (FORWARDED_HOST, "images.example.org"),
        ];
        let direct = source("10.0.1.9", &forwarded).expect("valid headers");
        assert_eq!(direct.address.to_string(), "10.0.1.9");
        assert_eq!(direct.origin(), "http://gateway:8042");
        let proxied = source("10.0.0.9", &forwarded).expect("valid headers");
        assert_eq!(proxied.address.to_string(), "192.0.2.1");
        assert_eq!(proxied.origin(), "https://images.example.org");
    }

    /// A client behind a trusted proxy sends its own `X-Forwarded-For`, to which the proxy appends.
    #[test]
    fn client_cannot_choose_its_address_through_a_proxy() {
        let chain = [
            (FORWARDED_FOR, "junk, 127.0.0.1"),
            (FORWARDED_FOR, "192.0.2.1:4711, 10.0.0.8"),
        ];
        let source = source("10.0.0.9", &chain).expect("valid headers");
        assert_eq!(source.address.to_string(), "192.0.2.1");
    }

    #[test]
    fn ambiguous_source_is_rejected() {
        for pairs in [
            &[("host", "localhost"), ("host", "attacker.example")][..],
            &[("host", "attacker.example@localhost")],
            &[(FORWARDED_FOR, "unknown")],
            &[(FORWARDED_PROTO, "https, http")],
            &[(FORWARDED_HOST, "a.example,b.example")],
        ] {
            assert!(source("10.0.0.9", pairs).is_err(), "{pairs:?}");
        }
    }
}
