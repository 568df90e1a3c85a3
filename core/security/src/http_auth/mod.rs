//! Authentication for the web application, which nodes and gateways serve, and for DICOMweb.
//!
//! # Invariants
//!
//! - [`HttpAuthenticator::parse`] reads the credentials of a request once, and all decisions use
//!   its result. A bearer token takes precedence over a session. If the credential is invalid, no
//!   other credential of the request is tried.
//! - The source address of a request never grants access. A request without credentials is accepted
//!   only with `allow_anonymous`, and only if it is addressed to a loopback name, which defeats DNS
//!   rebinding.
//! - The shared token is compared in constant time and never leaves this module. Its file is read
//!   for every attempt, so a new token takes effect immediately and ends the sessions of the old
//!   one.
//! - This module forwards a user's OpenID Connect token without verifying it. The cluster verifies
//!   it, and the policy determines what each subject may access.
//! - Every value that a client can place in an [`Actor`] has a size limit. The actor is sent in the
//!   headers of requests on node connections that all clients share.
//! - Every credential that this module rejects is reported to the audit log.

mod sessions;
#[cfg(test)]
mod tests;
mod throttle;
mod verification;

use std::{
    fmt, fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use http::{HeaderMap, StatusCode, Version};
use pacsvault_model::networks::Networks;
use pacsvault_model::{
    ids::{Digest, WallMillis},
    origin::Endpoint,
    policy::token_digest,
    sign_in::SESSION_PREFIX,
    wire::v1::Oidc,
};
use pacsvault_ports::{
    auth_failures::{self, Reason},
    peer::{Class, ErrorCode, RequestError},
    trace_context::Actor,
};

use self::{
    sessions::{Session, SessionCredential, Sessions, random},
    throttle::{Attempt, Throttle, Throttled},
    verification::VerificationThrottle,
};
use crate::{
    http_request::{
        HeaderError, RequestSource, bearer_token, client_address, cookie, single_header,
    },
    oidc::{Login, Tokens},
};

/// The path that starts an OpenID Connect sign-in and receives the provider's redirect.
pub const OIDC_PATH: &str = "/sign-in/oidc";
/// The query with which [`OIDC_PATH`] starts a multi-factor authentication. It also precedes the
/// secret of that sign-in.
const STEP_UP: &str = "mfa";
/// Browsers limit a cookie to 4,096 bytes, so a session can occupy several.
const COOKIE_VALUE_BYTES_MAX: usize = 3_900;
const SESSION_COOKIES_MAX: usize = 6;
/// The cookie that outlasts a user's session. The next sign-in in that browser may be by another person, so
/// it must not rely on the session at the provider.
const PREVIOUS_SIGN_IN_COOKIE: &str = "used";
/// The minimum token length. 24 hexadecimal digits provide 96 bits, which are infeasible to guess
/// over a network.
const TOKEN_CHARS_MIN: usize = 24;
/// The size limit of a user's token. A node accepts 16 KiB of request headers in total.
const ID_TOKEN_BYTES_MAX: usize = 12 << 10;
/// The size limit of the purpose of use. The cluster checks the value itself.
const PURPOSE_BYTES_MAX: usize = 64;
/// The number of wrong shared tokens that one address may present per minute.
const WRONG_TOKENS_MAX: u32 = 10;
/// The number of requests for [`OIDC_PATH`] that one address may send per minute. Each causes
/// requests to the identity provider, and a sign-in needs two.
const OIDC_REQUESTS_MAX: u32 = 120;
/// The time that a user has to sign in at the identity provider.
const LOGIN_TIMEOUT_S: u64 = 600;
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

/// A web interface. Its name is both its table in the configuration file and its kind of subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interface {
    Web,
    Console,
}

impl fmt::Display for Interface {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Web => "web",
            Self::Console => "console",
        })
    }
}

/// The settings that control access to a web interface. With the default value, only users with an
/// OpenID Connect token are admitted.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessSettings {
    /// The file that contains the shared token.
    pub token_file: Option<PathBuf>,
    /// Whether requests without credentials are accepted.
    pub allow_anonymous: bool,
    /// The reverse proxies whose `X-Forwarded-*` headers are honored.
    pub trusted_proxies: Networks,
}

impl AccessSettings {
    /// Checks that `allow_anonymous` is not combined with a sign of remote access.
    ///
    /// # Errors
    ///
    /// Returns the conflict and how to resolve it.
    pub fn check_anonymous_access(&self, listen: Option<SocketAddr>) -> Result<(), String> {
        if !self.allow_anonymous {
            return Ok(());
        }
        if let Some(listen) = listen.filter(|listen| !listen.ip().is_loopback()) {
            return Err(format!(
                "anonymous access requires a loopback listener, but the address is {listen}; \
                 listen on 127.0.0.1, or set token_file instead"
            ));
        }
        if !self.trusted_proxies.is_empty() {
            let reason = "anonymous access would admit every client of the proxies in \
                          trusted_proxies; set token_file instead";
            return Err(reason.to_owned());
        }
        if self.token_file.is_some() {
            let reason = "anonymous access would make token_file ineffective; remove one of them";
            return Err(reason.to_owned());
        }
        Ok(())
    }
}

/// The token file is unreadable or invalid. The message is for the log and for `--check`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot use {interface}.token_file {}: {reason}", path.display())]
pub struct TokenFileError {
    interface: Interface,
    path: PathBuf,
    reason: String,
}

/// The reason why a request was not authenticated. The message is safe to send to the client.
#[derive(Debug, Clone, thiserror::Error)]
pub enum HttpAuthError {
    #[error(transparent)]
    Malformed(HeaderError),
    /// The request has no credentials, or its session has ended.
    #[error(
        "authentication required: sign in, or send an OpenID Connect token or the shared token \
         (`{0}.token_file`) as a bearer token"
    )]
    CredentialsRequired(Interface),
    #[error(
        "authentication required: anonymous access is limited to direct requests for localhost; \
         set `{0}.token_file` to allow other clients"
    )]
    NotLocal(Interface),
    #[error("the token is not valid; use the token in the file that `{0}.token_file` specifies")]
    WrongToken(Interface),
    #[error("too many sign-in attempts from this address; try again in one minute")]
    Throttled,
    #[error("cannot check the token; see the server's log for the cause")]
    TokenFile(#[source] TokenFileError),
    /// A sign-in with the identity provider failed.
    #[error("{}", .0.message)]
    SignIn(RequestError),
}

impl HttpAuthError {
    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Malformed(_) => StatusCode::BAD_REQUEST,
            Self::CredentialsRequired(_) | Self::NotLocal(_) | Self::WrongToken(_) => {
                StatusCode::UNAUTHORIZED
            }
            Self::SignIn(error) if error.class == Class::Reject => StatusCode::UNAUTHORIZED,
            Self::Throttled => StatusCode::TOO_MANY_REQUESTS,
            Self::TokenFile(_) | Self::SignIn(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

/// The parts of a request that identify its client. Only [`HttpAuthenticator::parse`] creates this
/// value. The credentials have not been checked yet.
#[derive(Clone)]
pub struct WebRequest {
    pub source: RequestSource,
    /// The `Origin` header.
    pub origin: Option<String>,
    /// Whether a browser sent the request on behalf of a page of another origin.
    pub is_cross_origin: bool,
    bearer_token: Option<String>,
    session_parts: Vec<String>,
    activity: String,
    login_secret: Option<String>,
    has_previous_sign_in: bool,
    purpose: String,
    /// Whether the request is addressed to a loopback name and shows no sign of a proxy.
    is_local: bool,
}

impl WebRequest {
    pub fn bearer_token(&self) -> Option<&str> {
        self.bearer_token.as_deref()
    }

    /// Returns an actor that has the client's address, but no identity.
    pub fn unidentified_actor(&self) -> Actor {
        Actor {
            client_endpoint: Endpoint::from_address(self.source.address),
            ..Actor::default()
        }
    }
}

/// The response to a step of a sign-in.
#[derive(Debug)]
pub struct SignInRedirect {
    pub location: String,
    /// The values of the `Set-Cookie` headers.
    pub cookies: Vec<String>,
}

/// A session that this process has ended, and that the cluster and the provider must still end.
pub struct SignOut {
    /// The values of the `Set-Cookie` headers that delete its cookies.
    pub cookies: Vec<String>,
    /// The digests of the session and of its token. Empty if there was no session.
    pub digests: Vec<Digest>,
    pub tokens: Option<Tokens>,
}

/// Authenticates requests to a web interface. See the module documentation for the rules.
pub struct HttpAuthenticator {
    interface: Interface,
    settings: AccessSettings,
    sessions: Sessions,
    token_throttle: Throttle,
    oidc_throttle: Throttle,
    verification_throttle: VerificationThrottle,
}

impl HttpAuthenticator {
    /// Creates an authenticator. Without a `session_key`, no other process can resume its sessions.
    ///
    /// # Errors
    ///
    /// Fails if the token file is unreadable or does not contain a valid token.
    pub fn new(
        interface: Interface,
        settings: AccessSettings,
        session_key: Option<&[u8; 32]>,
    ) -> Result<Self, TokenFileError> {
        let authenticator = Self {
            interface,
            settings,
            sessions: Sessions::new(session_key),
            token_throttle: Throttle::new(WRONG_TOKENS_MAX),
            oidc_throttle: Throttle::new(OIDC_REQUESTS_MAX),
            verification_throttle: VerificationThrottle::new(),
        };
        authenticator.token_digest()?;
        Ok(authenticator)
    }

    /// Reads the source and the credentials of a request that arrived on a connection from
    /// `remote`.
    ///
    /// # Errors
    ///
    /// Returns [`HttpAuthError::Malformed`] if one of these headers is repeated, malformed or too
    /// long.
    pub fn parse(
        &self,
        remote: SocketAddr,
        is_tls: bool,
        version: Version,
        headers: &HeaderMap,
    ) -> Result<WebRequest, HttpAuthError> {
        self.parse_headers(remote, is_tls, version, headers)
            .map_err(|error| {
                let address = client_address(remote, headers, &self.settings.trusted_proxies);
                self.report(address, Reason::Malformed);
                HttpAuthError::Malformed(error)
            })
    }

    fn parse_headers(
        &self,
        remote: SocketAddr,
        is_tls: bool,
        version: Version,
        headers: &HeaderMap,
    ) -> Result<WebRequest, HeaderError> {
        let source =
            RequestSource::resolve(remote, is_tls, headers, &self.settings.trusted_proxies)?;
        let origin = single_header(headers, "origin")?;
        let is_cross_origin = match single_header(headers, "sec-fetch-site")? {
            Some(site) => !matches!(site, "same-origin" | "none"),
            // Browsers send `Sec-Fetch-Site` only over HTTPS and to localhost.
            None => origin.is_some_and(|origin| !origin.eq_ignore_ascii_case(&source.origin())),
        };
        // Browsers do not use HTTP/1.0, but some proxies do, without adding a header.
        let is_proxied = version < Version::HTTP_11
            || PROXY_HEADERS.iter().any(|name| headers.contains_key(*name));
        let mut session_parts = Vec::new();
        while session_parts.len() < SESSION_COOKIES_MAX
            && let Some(part) = cookie(
                headers,
                &self.cookie_name(&session_cookie(session_parts.len()), &source),
            )?
        {
            session_parts.push(part.to_owned());
        }
        let activity = cookie(headers, &self.cookie_name("activity", &source))?;
        let login_secret = cookie(headers, &self.cookie_name("login", &source))?;
        let purpose = single_header(headers, "pacsvault-purpose")?;
        check_length("pacsvault-purpose header", purpose, PURPOSE_BYTES_MAX)?;
        let token = bearer_token(headers)?;
        check_length("bearer token", token, ID_TOKEN_BYTES_MAX)?;
        Ok(WebRequest {
            origin: origin.map(str::to_owned),
            is_cross_origin,
            bearer_token: token.map(str::to_owned),
            session_parts,
            activity: activity.unwrap_or_default().to_owned(),
            login_secret: login_secret.map(str::to_owned),
            has_previous_sign_in: cookie(
                headers,
                &self.cookie_name(PREVIOUS_SIGN_IN_COOKIE, &source),
            )?
            .is_some(),
            purpose: purpose.unwrap_or_default().to_owned(),
            is_local: !is_proxied && source.address.is_loopback() && has_loopback_host(&source),
            source,
        })
    }

    /// Returns the actor on whose behalf a request is made. If the actor carries a user's token,
    /// that token has **not been verified** yet. The caller passes the cluster's response to
    /// [`Self::record_verification`].
    ///
    /// # Errors
    ///
    /// Returns an [`HttpAuthError`] if access is denied.
    pub fn authenticate(
        &self,
        request: &WebRequest,
        now: WallMillis,
    ) -> Result<Actor, HttpAuthError> {
        let mut actor = request.unidentified_actor();
        actor.purpose = request.purpose.clone();
        if let Some(token) = request.bearer_token() {
            if is_jwt(token) {
                self.admit_verification(request, token, now)?;
                actor.token = token.to_owned();
            } else {
                self.check_token(request, token, now)?;
                actor.client = format!("{}/token", self.interface);
            }
            return Ok(actor);
        }
        match self.session_credential(request, now)? {
            Some(SessionCredential::User(tokens)) => actor.token = tokens.id_token,
            Some(SessionCredential::Link(token)) => actor.token = token,
            Some(SessionCredential::SharedToken(_)) => {
                actor.client = format!("{}/token", self.interface);
            }
            None if !self.settings.allow_anonymous => {
                return Err(HttpAuthError::CredentialsRequired(self.interface));
            }
            None if !request.is_local => {
                self.report(request.source.address, Reason::AddressNotAllowed);
                return Err(HttpAuthError::NotLocal(self.interface));
            }
            None => actor.client = format!("{}/anonymous", self.interface),
        }
        Ok(actor)
    }

    /// Checks whether the client of `request` may have the cluster verify `token`, which is a user's
    /// token or the secret of a share link.
    ///
    /// # Errors
    ///
    /// Returns [`HttpAuthError::Throttled`] if too many tokens from its address were rejected.
    pub fn admit_verification(
        &self,
        request: &WebRequest,
        token: &str,
        now: WallMillis,
    ) -> Result<(), HttpAuthError> {
        let address = request.source.address;
        self.verification_throttle
            .admit(address, token, now)
            .map_err(|Throttled| self.report_throttled(address))
    }

    /// Records the `result` of the request with which the cluster verified `token`.
    pub fn record_verification<T>(
        &self,
        request: &WebRequest,
        token: &str,
        result: &Result<T, RequestError>,
    ) {
        let address = request.source.address;
        let throttle = &self.verification_throttle;
        match result {
            Ok(_) => throttle.record_accepted(address, token),
            Err(error) if error.class == Class::Reject => throttle.record_rejected(token),
            Err(_) => throttle.record_unavailable(address, token),
        }
    }

    /// Exchanges the shared token for a new session.
    ///
    /// # Errors
    ///
    /// Fails if the token is wrong, the client is throttled, or the token file is invalid.
    pub fn sign_in(
        &self,
        request: &WebRequest,
        token: &str,
        now: WallMillis,
    ) -> Result<SignInRedirect, HttpAuthError> {
        let digest = self.check_token(request, token.trim(), now)?;
        let credential = SessionCredential::SharedToken(digest.into());
        Ok(SignInRedirect {
            location: "/".to_owned(),
            cookies: self.start_session(request, credential, now)?,
        })
    }

    /// Starts the session of a sign-in link. `redeem` registers the digest of its token with the cluster.
    ///
    /// # Errors
    ///
    /// Fails if `redeem` does, or if the client is throttled.
    pub async fn sign_in_with_link<F: Future<Output = Result<(), RequestError>>>(
        &self,
        request: &WebRequest,
        redeem: impl FnOnce(Digest) -> F,
        now: WallMillis,
    ) -> Result<SignInRedirect, HttpAuthError> {
        self.throttle(&self.oidc_throttle, request, Attempt::Counted, now)?;
        let token = format!("{SESSION_PREFIX}{}", generate_token());
        redeem(token_digest(&token)).await.map_err(|error| {
            if error.class == Class::Reject {
                self.report(request.source.address, Reason::InvalidToken);
            }
            HttpAuthError::SignIn(error)
        })?;
        Ok(SignInRedirect {
            location: "/".to_owned(),
            cookies: self.start_session(request, SessionCredential::Link(token), now)?,
        })
    }

    /// Handles a request for [`OIDC_PATH`]. An empty `query` starts a sign-in, and `mfa` one with
    /// multi-factor authentication. Any other query is the provider's response. This function blocks
    /// on requests to the provider.
    ///
    /// # Errors
    ///
    /// Fails if no identity provider is configured, the provider is unreachable, the sign-in is
    /// rejected, or the client is throttled.
    pub fn oidc_sign_in(
        &self,
        request: &WebRequest,
        oidc: Option<&Oidc>,
        query: &str,
        now: WallMillis,
    ) -> Result<SignInRedirect, HttpAuthError> {
        let source = &request.source;
        self.throttle(&self.oidc_throttle, request, Attempt::Counted, now)?;
        let oidc = oidc.ok_or_else(no_provider)?;
        let mut login = Login::new(format!("{}{OIDC_PATH}", source.origin()));
        if query.is_empty() || query == STEP_UP {
            login.secret = format!("{query}.{}", login.secret);
            login.requires_prompt = request.has_previous_sign_in;
            let location = login
                .authorization_url(oidc, query == STEP_UP)
                .map_err(HttpAuthError::SignIn)?;
            let cookie = self.cookie("login", source, &login.secret, "Lax");
            return Ok(SignInRedirect {
                location,
                cookies: vec![format!("{cookie}; Max-Age={LOGIN_TIMEOUT_S}")],
            });
        }
        login.secret = request.login_secret.clone().unwrap_or_default();
        let tokens = login.finish(oidc, query).map_err(|error| {
            if error.class == Class::Reject {
                self.report(source.address, Reason::InvalidToken);
            }
            HttpAuthError::SignIn(error)
        })?;
        let mut cookies = self.start_session(request, user_credential(tokens)?, now)?;
        cookies.push(self.expired_cookie("login", source));
        cookies.push(self.cookie(PREVIOUS_SIGN_IN_COOKIE, source, "1", "Lax"));
        let location = if login.secret.starts_with(STEP_UP) {
            "/#/verified"
        } else {
            "/"
        };
        Ok(SignInRedirect {
            location: location.to_owned(),
            cookies,
        })
    }

    /// Returns the time until the ID token of the request's session expires, if it can be refreshed.
    pub fn refreshable_for(&self, request: &WebRequest, now: WallMillis) -> Option<Duration> {
        match self.resume(request, now)?.0.credential {
            SessionCredential::User(tokens) if tokens.refresh_token.is_some() => {
                Some(tokens.remaining_lifetime())
            }
            SessionCredential::User(_)
            | SessionCredential::SharedToken(_)
            | SessionCredential::Link(_) => None,
        }
    }

    /// Obtains new tokens for the session of a request, and returns the `Set-Cookie` values. This
    /// extends none of its timeouts. The function blocks on requests to the provider.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::oidc_sign_in`], or if the request has no session of a user.
    pub fn refresh(
        &self,
        request: &WebRequest,
        oidc: Option<&Oidc>,
        now: WallMillis,
    ) -> Result<Vec<String>, HttpAuthError> {
        let no_session = HttpAuthError::CredentialsRequired(self.interface);
        let (mut session, _) = self.resume(request, now).ok_or(no_session.clone())?;
        let SessionCredential::User(tokens) = &session.credential else {
            return Err(no_session);
        };
        self.throttle(&self.oidc_throttle, request, Attempt::Counted, now)?;
        let tokens = tokens.refresh(oidc.ok_or_else(no_provider)?);
        session.credential = user_credential(tokens.map_err(HttpAuthError::SignIn)?)?;
        self.session_cookies(request, &session)
    }

    /// Returns the digest under which the cluster knows the session that authenticates `request`, if any.
    pub fn session_digest(&self, request: &WebRequest, now: WallMillis) -> Option<Digest> {
        let (session, _) = self.resume(request, now)?;
        request.bearer_token.is_none().then(|| session.digest())
    }

    /// Returns the time until the request's session ends without further input.
    pub fn remaining_time(&self, request: &WebRequest, now: WallMillis) -> Option<Duration> {
        Some(Duration::from_millis(self.resume(request, now)?.1))
    }

    /// Returns the `Set-Cookie` value that restarts the idle timeout of the request's session. Only input
    /// from the user may cause this.
    pub fn record_activity(&self, request: &WebRequest, now: WallMillis) -> Option<String> {
        let (session, _) = self.resume(request, now)?;
        Some(self.activity_cookie(request, &session, now))
    }

    /// Ends the session of a request in this process.
    pub fn sign_out(&self, request: &WebRequest) -> SignOut {
        let session = self.sessions.end(&request.session_parts.concat());
        let kinds = (0..request.session_parts.len().max(1)).map(session_cookie);
        let cookies = kinds
            .chain(["activity".to_owned()])
            .map(|kind| self.expired_cookie(&kind, &request.source))
            .collect();
        SignOut {
            cookies,
            digests: session.iter().flat_map(Session::digests).collect(),
            tokens: session.and_then(|session| match session.credential {
                SessionCredential::User(tokens) => Some(tokens),
                SessionCredential::SharedToken(_) | SessionCredential::Link(_) => None,
            }),
        }
    }

    /// Replaces the session of a request with a new one, and returns the `Set-Cookie` values. The
    /// cookies have no expiry, so that the browser does not keep them after it is closed.
    fn start_session(
        &self,
        request: &WebRequest,
        credential: SessionCredential,
        now: WallMillis,
    ) -> Result<Vec<String>, HttpAuthError> {
        let previous = self.resume(request, now).map(|(session, _)| session);
        self.sessions.end(&request.session_parts.concat());
        let session = Session::new(credential, previous.as_ref(), now);
        let mut cookies = self.session_cookies(request, &session)?;
        cookies.push(self.activity_cookie(request, &session, now));
        Ok(cookies)
    }

    fn session_cookies(
        &self,
        request: &WebRequest,
        session: &Session,
    ) -> Result<Vec<String>, HttpAuthError> {
        let source = &request.source;
        let value = self.sessions.encode(session);
        let mut cookies = Vec::new();
        for (index, part) in value.as_bytes().chunks(COOKIE_VALUE_BYTES_MAX).enumerate() {
            let part = String::from_utf8_lossy(part);
            cookies.push(self.cookie(&session_cookie(index), source, &part, session.same_site()));
        }
        if cookies.len() > SESSION_COOKIES_MAX {
            return Err(rejected("the provider's tokens are too large"));
        }
        for index in cookies.len()..request.session_parts.len() {
            cookies.push(self.expired_cookie(&session_cookie(index), source));
        }
        Ok(cookies)
    }

    fn activity_cookie(&self, request: &WebRequest, session: &Session, now: WallMillis) -> String {
        let value = self.sessions.encode_activity(session, now);
        self.cookie("activity", &request.source, &value, session.same_site())
    }

    fn resume(&self, request: &WebRequest, now: WallMillis) -> Option<(Session, u64)> {
        let cookie = request.session_parts.concat();
        self.sessions.resume(&cookie, &request.activity, now)
    }

    /// Returns the credential of the request's session, unless the session has ended.
    fn session_credential(
        &self,
        request: &WebRequest,
        now: WallMillis,
    ) -> Result<Option<SessionCredential>, HttpAuthError> {
        if request.session_parts.is_empty() {
            return Ok(None);
        }
        let mut credential = self
            .resume(request, now)
            .map(|(session, _)| session.credential);
        if let Some(SessionCredential::SharedToken(digest)) = credential
            && self.token_digest().map_err(HttpAuthError::TokenFile)? != Some(digest.into())
        {
            credential = None;
        }
        if credential.is_none() {
            self.report(request.source.address, Reason::InvalidSession);
        }
        Ok(credential)
    }

    /// Checks that `presented` is the shared token, and returns its digest. Digests are compared in
    /// constant time, so the duration does not reveal how much of a guess was correct.
    fn check_token(
        &self,
        request: &WebRequest,
        presented: &str,
        now: WallMillis,
    ) -> Result<blake3::Hash, HttpAuthError> {
        let digest = blake3::hash(presented.as_bytes());
        match self.token_digest().map_err(HttpAuthError::TokenFile)? {
            Some(expected) if digest == expected => {
                self.throttle(&self.token_throttle, request, Attempt::Succeeded, now)?;
                return Ok(digest);
            }
            Some(_) => {
                let attempt = Attempt::WrongSecret(digest);
                self.throttle(&self.token_throttle, request, attempt, now)?;
            }
            // There is no token to guess.
            None => {}
        }
        self.report(request.source.address, Reason::InvalidToken);
        Err(HttpAuthError::WrongToken(self.interface))
    }

    fn throttle(
        &self,
        throttle: &Throttle,
        request: &WebRequest,
        attempt: Attempt,
        now: WallMillis,
    ) -> Result<(), HttpAuthError> {
        let address = request.source.address;
        throttle
            .admit(address, attempt, now)
            .map_err(|Throttled| self.report_throttled(address))
    }

    fn report_throttled(&self, address: IpAddr) -> HttpAuthError {
        self.report(address, Reason::Throttled);
        HttpAuthError::Throttled
    }

    fn report(&self, address: IpAddr, reason: Reason) {
        let interface = match self.interface {
            Interface::Web => auth_failures::Interface::Web,
            Interface::Console => auth_failures::Interface::Console,
        };
        auth_failures::report(interface, reason, Some(address), "");
    }

    fn token_digest(&self) -> Result<Option<blake3::Hash>, TokenFileError> {
        let Some(path) = &self.settings.token_file else {
            return Ok(None);
        };
        read_token_digest(path)
            .map(Some)
            .map_err(|reason| TokenFileError {
                interface: self.interface,
                path: path.clone(),
                reason,
            })
    }

    /// Returns the name of a cookie. Browsers share cookies between the ports of a host, so the
    /// name contains the requested port. The prefix `__Host-` prevents other hosts in the domain, and
    /// unencrypted responses, from setting the cookie.
    fn cookie_name(&self, kind: &str, source: &RequestSource) -> String {
        let prefix = if source.is_https { "__Host-" } else { "" };
        let port = source.host.as_ref().and_then(|host| host.port_u16());
        format!(
            "{prefix}pacsvault_{}_{}_{kind}",
            self.interface,
            port.unwrap_or(0)
        )
    }

    fn cookie(&self, kind: &str, source: &RequestSource, value: &str, same_site: &str) -> String {
        let name = self.cookie_name(kind, source);
        let secure = if source.is_https { "; Secure" } else { "" };
        format!("{name}={value}; Path=/; HttpOnly; SameSite={same_site}{secure}")
    }

    fn expired_cookie(&self, kind: &str, source: &RequestSource) -> String {
        format!("{}; Max-Age=0", self.cookie(kind, source, "", "Lax"))
    }
}

fn session_cookie(index: usize) -> String {
    format!("session{index}")
}

fn rejected(reason: &str) -> HttpAuthError {
    let message = format!("cannot sign in: {reason}");
    HttpAuthError::SignIn(RequestError::new(
        Class::Reject,
        ErrorCode::Unauthenticated,
        message,
    ))
}

fn no_provider() -> HttpAuthError {
    rejected(
        "the access policy has no OpenID Connect provider; see docs/operations/access-control.md",
    )
}

fn user_credential(tokens: Tokens) -> Result<SessionCredential, HttpAuthError> {
    if tokens.id_token.len() > ID_TOKEN_BYTES_MAX {
        return Err(rejected(&format!(
            "the ID token is larger than {ID_TOKEN_BYTES_MAX} bytes; configure the provider to \
             include fewer groups"
        )));
    }
    if !is_jwt(&tokens.id_token) {
        return Err(rejected("the provider's ID token is not a signed JWT"));
    }
    Ok(SessionCredential::User(tokens))
}

/// Reads a file that contains a shared token, and returns the token's digest. Comparisons of
/// digests take constant time.
///
/// # Errors
///
/// Returns the reason if the file is unreadable or the token is too weak.
pub fn read_token_digest(path: &Path) -> Result<blake3::Hash, String> {
    let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let token = text.trim();
    if token.chars().count() < TOKEN_CHARS_MIN
        || token.contains(char::is_whitespace)
        || is_jwt(token)
    {
        return Err(format!(
            "it must contain a single token of at least {TOKEN_CHARS_MIN} characters that has no \
             whitespace and is not a JWT; generate one with `openssl rand -hex 32`"
        ));
    }
    Ok(blake3::hash(token.as_bytes()))
}

/// Returns a new shared token of 48 hexadecimal digits.
pub fn generate_token() -> String {
    random::<24>().map(|byte| format!("{byte:02x}")).concat()
}

fn check_length(
    name: &'static str,
    value: Option<&str>,
    bytes_max: usize,
) -> Result<(), HeaderError> {
    if value.is_some_and(|value| value.len() > bytes_max) {
        return Err(HeaderError::TooLong { name, bytes_max });
    }
    Ok(())
}

/// Returns whether `token` consists of three base64url segments. Any other character would triple
/// in size when the token is percent-encoded for a node.
fn is_jwt(token: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    token.starts_with("ey") && token.split('.').count() == 3 && token.bytes().all(is_allowed)
}

/// Returns whether the requested host is `localhost` or a loopback address.
fn has_loopback_host(source: &RequestSource) -> bool {
    let Some(host) = &source.host else {
        return false;
    };
    let name = host.host().trim_matches(['[', ']']);
    name.eq_ignore_ascii_case("localhost")
        || name
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}
