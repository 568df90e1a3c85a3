//! Authentication for the web interfaces: a node's console and a gateway's study browser.
//!
//! These ports do not use client certificates, so access is restricted by default.
//!
//! # Invariants
//!
//! - If no access token is configured, a request is accepted only if it comes from a loopback
//!   address, has a loopback name in its `Host` header, and has no proxy header. The `Host` check
//!   defeats DNS rebinding. A local proxy that sends a loopback `Host` and adds no proxy header
//!   cannot be detected and exposes the console to all of its clients, so that setup requires a
//!   token.
//! - If an access token is configured, local requests must also present it. The token is compared
//!   in constant time and never leaves this module. A browser stores only a message authentication
//!   code (MAC) that is derived from the token and expires after `SESSION_LIFETIME`.
//! - This module forwards a user's OpenID Connect token without verifying it. The cluster verifies
//!   it, and the policy determines what each subject may access.
//! - The token file is read for every authentication attempt, so a new token takes effect
//!   immediately and invalidates all sessions of the old one.

use std::{
    fs,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use http::{HeaderMap, header};
use pacsvault_model::{ids::WallMillis, wire::v1::Oidc};
use pacsvault_ports::{
    peer::{Class, ErrorCode, RequestError},
    trace_context::Actor,
};

use crate::oidc::Login;

/// The lifetime of a browser session, chosen to cover a working day.
const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3_600);
/// The minimum token length. 24 hexadecimal digits provide 96 bits, which are infeasible to guess
/// over a network.
const TOKEN_CHARS_MIN: usize = 24;
/// The name of the session cookie. Browsers share cookies between the ports of a host, so one
/// sign-in covers all nodes on a machine.
const SESSION_COOKIE: &str = "pacsvault_console";
/// The name of the cookie that contains a user's ID token.
const ID_TOKEN_COOKIE: &str = "pacsvault_person";
/// The name of the cookie that contains the PKCE secret of a sign-in that is in progress.
const LOGIN_COOKIE: &str = "pacsvault_login";
/// The path that starts an OpenID Connect sign-in and receives the provider's redirect.
pub const OIDC_PATH: &str = "/sign-in/oidc";
/// The key derivation context that separates session MACs from other uses of the token.
const SESSION_MAC_CONTEXT: &str = "pacsvault 2026-12-19 console session";
/// Headers that indicate that a proxy forwarded the request.
const PROXY_HEADERS: [&str; 7] = [
    "forwarded",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
    "x-request-id",
    "via",
];

/// The reason why access to a web interface was denied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HttpAuthError {
    /// No token is configured, and the request is not a direct request from the local machine.
    #[error(
        "the console has no access token configured, so it accepts connections only from the \
         local machine"
    )]
    NotLocal,
    /// The request did not present a valid token or session cookie.
    #[error("the console requires an access token")]
    TokenRequired,
    /// The token file is unreadable or invalid. The reason is intended for the log and for
    /// `--check`.
    #[error("cannot load the console access token: {0}")]
    InvalidTokenFile(String),
}

/// Authenticates requests to a web interface. See the module documentation for the rules.
#[derive(Debug, Clone)]
pub struct HttpAuthenticator {
    token_file: Option<PathBuf>,
}

impl HttpAuthenticator {
    /// Creates an authenticator that requires the token in `token_file`, or that accepts only local
    /// requests if there is no file.
    ///
    /// # Errors
    ///
    /// Returns [`HttpAuthError::InvalidTokenFile`] if the file is unreadable or does not contain a
    /// valid token.
    pub fn new(token_file: Option<PathBuf>) -> Result<Self, HttpAuthError> {
        let authenticator = Self { token_file };
        authenticator.read_token().map(|_| authenticator)
    }

    /// Returns whether an access token is configured.
    pub fn requires_token(&self) -> bool {
        self.token_file.is_some()
    }

    /// Authenticates a request from `remote_addr` by access token or session cookie, or as a local
    /// request if no token is configured.
    ///
    /// # Errors
    ///
    /// Returns an [`HttpAuthError`] if access is denied.
    pub fn authenticate(
        &self,
        remote_addr: Option<SocketAddr>,
        headers: &HeaderMap,
        now: WallMillis,
    ) -> Result<(), HttpAuthError> {
        let Some(token) = self.read_token()? else {
            let is_local = remote_addr
                .is_some_and(|remote_addr| remote_addr.ip().to_canonical().is_loopback())
                && has_loopback_host(headers);
            return if is_local && !is_proxied(headers) {
                Ok(())
            } else {
                Err(HttpAuthError::NotLocal)
            };
        };
        let bearer = header_text(headers, header::AUTHORIZATION)
            .and_then(|value| value.strip_prefix("Bearer "));
        let mut sessions = cookies(headers, SESSION_COOKIE);
        let is_authenticated = bearer.is_some_and(|presented| tokens_match(presented, &token))
            || sessions.any(|session| is_valid_session(session, &token, now));
        if is_authenticated {
            Ok(())
        } else {
            Err(HttpAuthError::TokenRequired)
        }
    }

    /// Returns the actor on whose behalf a request to `interface` is made.
    ///
    /// If the request contains a JWT, the actor carries that token, which has **not been verified**
    /// yet. Otherwise, the request must pass [`HttpAuthenticator::authenticate`].
    ///
    /// # Errors
    ///
    /// Returns an [`HttpAuthError`] if the request has no JWT and fails authentication.
    pub fn actor(
        &self,
        interface: &str,
        remote_addr: Option<SocketAddr>,
        headers: &HeaderMap,
        now: WallMillis,
    ) -> Result<Actor, HttpAuthError> {
        let purpose = header_text(
            headers,
            header::HeaderName::from_static("pacsvault-purpose"),
        )
        .unwrap_or_default()
        .to_owned();
        let bearer = header_text(headers, header::AUTHORIZATION)
            .and_then(|value| value.strip_prefix("Bearer "));
        let mut tokens = bearer.into_iter().chain(cookies(headers, ID_TOKEN_COOKIE));
        if let Some(token) =
            tokens.find(|token| token.starts_with("ey") && token.split('.').count() == 3)
        {
            return Ok(Actor {
                token: token.to_owned(),
                purpose,
                ..Actor::default()
            });
        }
        self.authenticate(remote_addr, headers, now)?;
        let method = if self.requires_token() {
            "token"
        } else {
            "local"
        };
        Ok(Actor {
            client: format!("{interface}/{method}"),
            purpose,
            ..Actor::default()
        })
    }

    /// Exchanges the access token for a session, and returns the `Set-Cookie` value.
    ///
    /// # Errors
    ///
    /// Returns an [`HttpAuthError`] if the token is wrong, no token is configured, or the token
    /// file is invalid.
    pub fn sign_in(&self, presented: &str, now: WallMillis) -> Result<String, HttpAuthError> {
        let token = self
            .read_token()?
            .filter(|token| tokens_match(presented.trim(), token))
            .ok_or(HttpAuthError::TokenRequired)?;
        let expires_at_s = now.0 / 1_000 + SESSION_LIFETIME.as_secs();
        Ok(session_cookie(
            &format!("{expires_at_s}.{}", session_mac(&token, expires_at_s)),
            SESSION_LIFETIME,
        ))
    }

    /// Returns the `Set-Cookie` value that deletes the session cookie.
    pub fn sign_out() -> String {
        session_cookie("", Duration::ZERO)
    }

    fn read_token(&self) -> Result<Option<String>, HttpAuthError> {
        let Some(path) = &self.token_file else {
            return Ok(None);
        };
        let invalid_file = |reason: String| {
            HttpAuthError::InvalidTokenFile(format!(
                "console.token_file {}: {reason}",
                path.display()
            ))
        };
        let text = fs::read_to_string(path).map_err(|error| invalid_file(error.to_string()))?;
        let token = text.trim();
        if token.chars().count() < TOKEN_CHARS_MIN || token.chars().any(char::is_whitespace) {
            let advice = "generate one with `openssl rand -hex 32`";
            return Err(invalid_file(format!(
                "must contain a single token of at least {TOKEN_CHARS_MIN} characters without \
                 whitespace; {advice}"
            )));
        }
        Ok(Some(token.to_owned()))
    }
}

/// Handles a request for [`OIDC_PATH`] and returns the redirect location and the `Set-Cookie`
/// value.
///
/// An empty `query` starts a sign-in. Otherwise, `query` is the provider's response and completes
/// it. This function blocks on requests to the provider.
///
/// # Errors
///
/// Fails if no identity provider is configured, the provider is unreachable, or the sign-in is
/// rejected.
pub fn oidc_sign_in(
    oidc: Option<&Oidc>,
    scheme: &str,
    headers: &HeaderMap,
    query: &str,
) -> Result<(String, String), RequestError> {
    let oidc = oidc.ok_or_else(|| {
        RequestError::new(
            Class::Reject,
            ErrorCode::Unauthenticated,
            "cannot sign in: the access policy has no OpenID Connect provider; see \
             docs/operations/access-control.md",
        )
    })?;
    let get_header = |name| header_text(headers, header::HeaderName::from_static(name));
    let scheme = get_header("x-forwarded-proto").unwrap_or(scheme);
    let host = get_header("x-forwarded-host").or(get_header("host"));
    let login = Login::new(format!(
        "{scheme}://{}{OIDC_PATH}",
        host.unwrap_or_default()
    ));
    // `SameSite=Lax` is required because the browser returns from the provider's site.
    let cookie_attributes = format!(
        "Path=/; HttpOnly; SameSite=Lax{}",
        if scheme == "https" { "; Secure" } else { "" }
    );
    if query.is_empty() {
        let location = login.authorization_url(oidc, &[])?;
        let cookie = format!(
            "{LOGIN_COOKIE}={}; {cookie_attributes}; Max-Age=600",
            login.secret
        );
        return Ok((location, cookie));
    }
    let secret = cookies(headers, LOGIN_COOKIE)
        .next()
        .unwrap_or_default()
        .to_owned();
    let tokens = Login { secret, ..login }.finish(oidc, query)?;
    Ok((
        "/".to_owned(),
        format!(
            "{ID_TOKEN_COOKIE}={}; {cookie_attributes}; Max-Age={}",
            tokens.id_token,
            tokens.remaining_lifetime().as_secs()
        ),
    ))
}

/// Returns the `Set-Cookie` value that deletes the ID token cookie.
pub fn oidc_sign_out() -> http::HeaderValue {
    format!("{ID_TOKEN_COOKIE}=; Path=/; Max-Age=0")
        .parse()
        .expect("the cookie is a valid header value")
}

/// Inserts `reason`, escaped for HTML, as an alert below the page's heading.
pub fn with_error_message(page: &str, reason: &str) -> String {
    let reason = reason.replace('&', "&amp;").replace('<', "&lt;");
    page.replacen(
        "</h1>",
        &format!("</h1><p class=\"trouble\" role=\"alert\">{reason}</p>"),
        1,
    )
}

/// Returns the values of all cookies with the given name.
fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let values = headers
        .get_all(header::COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split("; "))
        .filter_map(move |pair| pair.strip_prefix(name)?.strip_prefix('='))
}

/// Formats the session cookie. `SameSite=Strict` prevents cross-site requests from including it.
/// `Secure` is omitted because the port does not use TLS.
fn session_cookie(value: &str, max_age: Duration) -> String {
    format!(
        "{SESSION_COOKIE}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={}",
        max_age.as_secs()
    )
}

/// Compares two tokens by their digests. The digests are compared in constant time, so the duration
/// does not reveal how much of a guess was correct.
fn tokens_match(presented: &str, token: &str) -> bool {
    blake3::hash(presented.as_bytes()) == blake3::hash(token.as_bytes())
}

fn session_mac(token: &str, expires_at_s: u64) -> blake3::Hash {
    blake3::keyed_hash(
        &blake3::derive_key(SESSION_MAC_CONTEXT, token.as_bytes()),
        &expires_at_s.to_be_bytes(),
    )
}

/// Checks a session cookie of the form `EXPIRY.MAC`, where the expiry is in seconds since the Unix
/// epoch.
fn is_valid_session(presented: &str, token: &str, now: WallMillis) -> bool {
    let Some((expiry, mac_hex)) = presented.split_once('.') else {
        return false;
    };
    let Ok(expires_at_s) = expiry.parse::<u64>() else {
        return false;
    };
    let Ok(mac) = blake3::Hash::from_hex(mac_hex) else {
        return false;
    };
    mac == session_mac(token, expires_at_s) && now.0 / 1_000 < expires_at_s
}

fn header_text(headers: &HeaderMap, name: header::HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Returns whether the `Host` header is `localhost` or a loopback address.
fn has_loopback_host(headers: &HeaderMap) -> bool {
    let Some(host) = header_text(headers, header::HOST) else {
        return false;
    };
    let name = match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, _)) => address,
        None => host.split(':').next().unwrap_or(host),
    };
    name.eq_ignore_ascii_case("localhost")
        || name
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

fn is_proxied(headers: &HeaderMap) -> bool {
    PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMillis = WallMillis(1_800_000_000_000);
    const TOKEN: &str = "a0b1c2d3e4f5a0b1c2d3e4f5";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                (
                    header::HeaderName::from_static(name),
                    value.parse().expect("a value"),
                )
            })
            .collect()
    }

    fn remote(address: &str) -> Option<SocketAddr> {
        Some(address.parse().expect("an address"))
    }

    #[test]
    fn without_token_only_direct_local_requests_are_accepted() {
        let authenticator = HttpAuthenticator::new(None).expect("no file to read");
        let check = |address: &str, pairs: &[(&'static str, &str)]| {
            authenticator.authenticate(remote(address), &headers(pairs), NOW)
        };
        for host in [
            "127.0.0.1:9401",
            "localhost:9401",
            "LOCALHOST",
            "[::1]:9401",
            "127.9.9.9",
        ] {
            assert_eq!(check("127.0.0.1:5000", &[("host", host)]), Ok(()), "{host}");
        }
        assert_eq!(
            check("[::ffff:127.0.0.1]:5000", &[("host", "localhost")]),
            Ok(())
        );
        for (address, host) in [
            ("10.0.0.7:5000", "127.0.0.1:9401"),
            ("127.0.0.1:5000", "attacker.example:9401"),
            ("127.0.0.1:5000", "127.0.0.1.attacker.example"),
            ("127.0.0.1:5000", "localhost.attacker.example:9401"),
            ("127.0.0.1:5000", "10.0.0.1:9401"),
            ("127.0.0.1:5000", ""),
        ] {
            assert_eq!(
                check(address, &[("host", host)]),
                Err(HttpAuthError::NotLocal),
                "{address} {host}"
            );
        }
        assert_eq!(check("127.0.0.1:5000", &[]), Err(HttpAuthError::NotLocal));
        let proxied = [("host", "127.0.0.1:9401"), ("x-forwarded-for", "10.0.0.7")];
        assert_eq!(
            check("127.0.0.1:5000", &proxied),
            Err(HttpAuthError::NotLocal)
        );
        assert_eq!(
            authenticator.authenticate(None, &headers(&[("host", "localhost")]), NOW),
            Err(HttpAuthError::NotLocal)
        );
        assert_eq!(
            authenticator.sign_in("", NOW),
            Err(HttpAuthError::TokenRequired)
        );
    }

    #[test]
    fn with_token_every_request_needs_the_token_or_a_valid_session() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        fs::write(&path, format!("{TOKEN}\n")).expect("write the token file");
        let authenticator = HttpAuthenticator::new(Some(path.clone())).expect("the token is valid");
        let check = |pairs: &[(&'static str, &str)], now| {
            authenticator.authenticate(remote("10.0.0.7:5000"), &headers(pairs), now)
        };
        assert_eq!(
            authenticator.authenticate(
                remote("127.0.0.1:5000"),
                &headers(&[("host", "localhost")]),
                NOW
            ),
            Err(HttpAuthError::TokenRequired)
        );
        assert_eq!(
            check(&[("authorization", &format!("Bearer {TOKEN}"))], NOW),
            Ok(())
        );
        assert_eq!(
            check(&[("authorization", &format!("Bearer {TOKEN}0"))], NOW),
            Err(HttpAuthError::TokenRequired)
        );
        assert_eq!(
            authenticator.sign_in("guessed", NOW),
            Err(HttpAuthError::TokenRequired)
        );

        let cookie = authenticator
            .sign_in(TOKEN, NOW)
            .expect("the token is correct");
        assert!(
            cookie.contains("; HttpOnly; SameSite=Strict;") && !cookie.contains(TOKEN),
            "{cookie}"
        );
        let session = cookie.split(';').next().expect("a value");
        assert_eq!(
            check(&[("cookie", &format!("other=1; {session}"))], NOW),
            Ok(())
        );
        let expired_at = WallMillis(NOW.0 + 12 * 3_600_000);
        assert_eq!(
            check(&[("cookie", session)], expired_at),
            Err(HttpAuthError::TokenRequired)
        );
        let extended_expiry_s = expired_at.0 / 1_000 + 1;
        let forged = format!(
            "{SESSION_COOKIE}={extended_expiry_s}.{}",
            session.split_once('.').expect("two parts").1
        );
        assert_eq!(
            check(&[("cookie", &forged)], NOW),
            Err(HttpAuthError::TokenRequired)
        );

        fs::write(&path, TOKEN.replace('a', "f")).expect("write the token file");
        assert_eq!(
            check(&[("cookie", session)], NOW),
            Err(HttpAuthError::TokenRequired),
            "a new token must invalidate existing sessions"
        );
    }

    #[test]
    fn invalid_token_file_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("token");
        fs::write(&path, TOKEN).expect("write the token file");
        let authenticator = HttpAuthenticator::new(Some(path.clone())).expect("the token is valid");
        let cookie = authenticator
            .sign_in(TOKEN, NOW)
            .expect("the token is correct");
        let session = cookie.split(';').next().expect("a value");

        fs::write(&path, "short").expect("write the token file");
        let result = authenticator.authenticate(
            remote("10.0.0.7:5000"),
            &headers(&[("cookie", session)]),
            NOW,
        );
        assert!(
            matches!(result, Err(HttpAuthError::InvalidTokenFile(reason)) if reason.contains("openssl"))
        );
        assert!(matches!(
            HttpAuthenticator::new(Some(dir.path().join("none"))),
            Err(HttpAuthError::InvalidTokenFile(_))
        ));
    }
}
