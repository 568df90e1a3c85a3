//! User authentication with OpenID Connect: the authorization code flow with PKCE (RFC 7636), and
//! the verification of ID tokens and JWT access tokens (RFC 9068).
//!
//! Functions in this module may block for up to [`REQUEST_TIMEOUT`] for each request to the
//! identity provider.
//!
//! # Invariants
//!
//! - A token is accepted only if one of the provider's public keys signed it, its issuer and
//!   audience match the configuration, and it has not expired.
//! - A token must be an ID token that was issued to the configured client, or an access token for
//!   pacsvault. A provider signs other tokens with the same keys and audience.
//! - An access token never proves multi-factor authentication, so the application that holds it
//!   cannot perform destructive operations.
//! - The provider is contacted only over TLS or on the local machine.

#[cfg(feature = "fuzzing")]
#[doc(hidden)]
pub mod fuzzing;
#[cfg(test)]
mod tests;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use form_urlencoded::{Serializer, byte_serialize};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation, errors::ErrorKind, jwk::Jwk};
use pacsvault_model::{
    origin::{ON_BEHALF_OF_BYTES_MAX, USER_PREFIX},
    policy::{Application, Person, SCOPE_PREFIX, check_subject, is_safe_url},
    wire::v1::Oidc,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use pacsvault_runtime::http::{Body, Request};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The timeout for a request to the identity provider.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// The age after which the provider's signing keys are fetched again.
const KEYS_REFRESH_AGE: Duration = Duration::from_secs(300);
/// The age up to which cached signing keys are used if they cannot be refreshed.
const KEYS_MAX_AGE: Duration = Duration::from_secs(86_400);
/// The minimum interval between key fetches, which prevents forged tokens from flooding the
/// provider with requests.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(5);
/// The number of requests that may wait for a key fetch. Each occupies a thread, and forged tokens
/// must not occupy all threads while the provider is slow.
const FETCH_WAITERS_MAX: usize = 128;
/// The values of the `typ` header that an ID token may have.
const ID_TOKEN_TYPES: [&str; 3] = ["jwt", "application/jwt", "id_token+jwt"];
/// The values of the `typ` header that identify an access token (`SPEC: RFC 9068 §2.1`).
const ACCESS_TOKEN_TYPES: [&str; 2] = ["at+jwt", "application/at+jwt"];
/// Precedes the client ID in the name of a service account. No user's name may start with it.
const SERVICE_ACCOUNT_PREFIX: &str = "client:";
/// The time for which the cluster remembers a revoked token, at least.
const REVOCATION_LIFETIME: Duration = Duration::from_secs(86_400);
/// The tolerated clock skew between the provider and this process, in seconds.
const LEEWAY_S: u64 = 10;

fn unauthenticated(reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        Class::Reject,
        ErrorCode::Unauthenticated,
        format!("{reason}; sign in again with `pacsvault access login`"),
    )
}

fn provider_unavailable(url: &str, reason: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::Unauthenticated,
        format!("cannot use the identity provider at {url}: {reason}"),
    )
}

/// Sends a GET request, or a POST request if `form` is not empty, and parses the JSON response.
fn request_json(oidc: &Oidc, url: &str, form: &[(&str, &str)]) -> Result<Value, RequestError> {
    if !is_safe_url(url) {
        return Err(provider_unavailable(url, "the URL does not use HTTPS"));
    }
    let pem = oidc
        .ca_pem
        .clone()
        .or_else(pacsvault_runtime::http::system_ca_pem);
    let pem = pem.unwrap_or_default();
    let mut request = Request {
        url,
        credential: None,
        body: None,
        ca_pem: &pem,
        timeout: REQUEST_TIMEOUT,
    };
    if !form.is_empty() {
        let mut fields = Serializer::new(String::new());
        fields.extend_pairs(form);
        if let Some(secret) = &oidc.client_secret {
            let client_credentials = [&oidc.client_id, secret]
                .map(|text| byte_serialize(text.as_bytes()).collect::<String>());
            request.credential = Some((
                "authorization",
                format!("Basic {}", STANDARD.encode(client_credentials.join(":"))),
            ));
        } else {
            fields.append_pair("client_id", &oidc.client_id);
        }
        request.body = Some(Body {
            content_type: "application/x-www-form-urlencoded",
            text: fields.finish(),
        });
    }
    let response =
        pacsvault_runtime::http::send(request).map_err(|error| provider_unavailable(url, error))?;
    serde_json::from_slice(&response.body)
        .map_err(|_| provider_unavailable(url, "the response is not valid JSON"))
}

/// Looks up the endpoint `name` in the provider's discovery document (`SPEC: OpenID Connect
/// Discovery §4`).
fn discover_endpoint(oidc: &Oidc, name: &str) -> Result<String, RequestError> {
    let url = format!(
        "{}/.well-known/openid-configuration",
        oidc.issuer.trim_end_matches('/')
    );
    let response = request_json(oidc, &url, &[])?;
    if response["issuer"] != oidc.issuer {
        return Err(provider_unavailable(
            &url,
            format!(
                "the discovery document has a different issuer, {}",
                response["issuer"]
            ),
        ));
    }
    response[name]
        .as_str()
        .map(str::to_owned)
        .ok_or_else(|| provider_unavailable(&url, format!("the discovery document has no {name}")))
}

fn with_query<'a>(url: &str, fields: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let query = Serializer::new(String::new()).extend_pairs(fields).finish();
    format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' })
}

/// The tokens that the identity provider issues for a sign-in.
#[derive(Serialize, Deserialize)]
pub struct Tokens {
    /// The token that the client presents to the cluster.
    pub id_token: String,
    /// The token with which the client obtains a new ID token.
    pub refresh_token: Option<String>,
}

impl Tokens {
    fn fetch(oidc: &Oidc, form: &[(&str, &str)]) -> Result<Self, RequestError> {
        let response = request_json(oidc, &discover_endpoint(oidc, "token_endpoint")?, form)?;
        Self::deserialize(&response).map_err(|_| {
            unauthenticated(format!(
                "the identity provider did not return an ID token: {}",
                response["error"]
            ))
        })
    }

    /// Returns the time until the ID token expires, according to its unverified `exp` claim.
    pub fn remaining_lifetime(&self) -> Duration {
        let claims: Value =
            jsonwebtoken::dangerous::insecure_decode_claims(&self.id_token).unwrap_or_default();
        Duration::from_secs(
            claims["exp"]
                .as_u64()
                .unwrap_or(0)
                .saturating_sub(jsonwebtoken::get_current_timestamp()),
        )
    }

    /// Obtains new tokens with the refresh token.
    ///
    /// # Errors
    ///
    /// Fails if the user must sign in again, or if the provider is unreachable.
    pub fn refresh(&self, oidc: &Oidc) -> Result<Self, RequestError> {
        let token = self
            .refresh_token
            .as_deref()
            .ok_or_else(|| unauthenticated("the token cannot be refreshed"))?;
        let refreshed = Self::fetch(
            oidc,
            &[("grant_type", "refresh_token"), ("refresh_token", token)],
        )?;
        Ok(Self {
            refresh_token: refreshed
                .refresh_token
                .or_else(|| self.refresh_token.clone()),
            ..refreshed
        })
    }

    /// Revokes the refresh token if the provider supports that (RFC 7009). Returns the URL at which a
    /// browser ends the session at the provider, if there is one (`SPEC: OpenID Connect RP-Initiated
    /// Logout §2`).
    ///
    /// The browser keeps that URL in its history, so it contains the ID token only if the cluster rejects
    /// the token for the rest of its life. Without it, the provider asks for a confirmation.
    pub fn sign_out(&self, oidc: &Oidc, is_revoked: bool) -> Option<String> {
        if let Some(token) = &self.refresh_token
            && let Ok(url) = discover_endpoint(oidc, "revocation_endpoint")
        {
            // A successful response has no body.
            let _ = request_json(oidc, &url, &[("token", token)]);
        }
        let url = discover_endpoint(oidc, "end_session_endpoint").ok()?;
        let mut fields = vec![("client_id", &*oidc.client_id)];
        if is_revoked && self.remaining_lifetime() < REVOCATION_LIFETIME {
            fields.push(("id_token_hint", &self.id_token));
        }
        is_safe_url(&url).then(|| with_query(&url, fields))
    }
}

/// The state of one authorization code flow, from the redirect to the provider until the browser
/// returns.
pub struct Login {
    /// The URI to which the provider redirects the browser.
    pub redirect_uri: String,
    /// The PKCE code verifier. The `state` and `nonce` parameters are also derived from it.
    pub secret: String,
    /// Whether the user must authenticate even if the browser has a session at the provider.
    pub requires_prompt: bool,
}

impl Login {
    /// Starts a sign-in with a random secret.
    pub fn new(redirect_uri: String) -> Self {
        let mut secret = [0; 32];
        aws_lc_rs::rand::fill(&mut secret)
            .expect("the system random number generator is available");
        Self {
            redirect_uri,
            secret: URL_SAFE_NO_PAD.encode(secret),
            requires_prompt: false,
        }
    }

    /// Returns the base64url-encoded SHA-256 digest of `label` followed by the secret. With an
    /// empty label, this is the PKCE code challenge.
    fn derive_parameter(&self, label: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(
            &SHA256,
            format!("{label}{}", self.secret).as_bytes(),
        ))
    }

    /// Returns the authorization URL to open in the browser. With `requires_mfa`, the user must
    /// authenticate again, with multiple factors.
    ///
    /// # Errors
    ///
    /// Fails if the provider's discovery document is unavailable or invalid.
    pub fn authorization_url(
        &self,
        oidc: &Oidc,
        requires_mfa: bool,
    ) -> Result<String, RequestError> {
        let url = discover_endpoint(oidc, "authorization_endpoint")?;
        let fields = [
            ("response_type", "code"),
            ("client_id", &oidc.client_id),
            ("redirect_uri", &self.redirect_uri),
            ("scope", oidc.scope.as_deref().unwrap_or("openid profile")),
            ("state", &self.derive_parameter("state")),
            ("nonce", &self.derive_parameter("nonce")),
            ("code_challenge", &self.derive_parameter("")),
            ("code_challenge_method", "S256"),
        ];
        let acr_values = oidc.mfa_acr_values.join(" ");
        let mut extra_params = vec![("max_age", "0"), ("acr_values", &acr_values)];
        extra_params.retain(|(_, value)| requires_mfa && !value.is_empty());
        extra_params.extend(self.requires_prompt.then_some(("prompt", "login")));
        Ok(with_query(&url, fields.into_iter().chain(extra_params)))
    }

    /// Exchanges the authorization code in the redirect's `query` for tokens.
    ///
    /// # Errors
    ///
    /// Fails if the response belongs to a different sign-in, or if the provider is unreachable or
    /// reports an error.
    pub fn finish(&self, oidc: &Oidc, query: &str) -> Result<Tokens, RequestError> {
        let field = |field_name: &str| {
            form_urlencoded::parse(query.as_bytes())
                .find(|(name, _)| name == field_name)
                .map(|(_, value)| value)
        };
        for field_name in ["code", "state"] {
            let fields = form_urlencoded::parse(query.as_bytes());
            if fields.filter(|(name, _)| name == field_name).count() > 1 {
                return Err(unauthenticated(format!(
                    "the response contains the {field_name} parameter more than once"
                )));
            }
        }
        let mismatch = || unauthenticated("the response does not belong to this sign-in attempt");
        let code = field("code").ok_or_else(|| {
            unauthenticated(format!(
                "the identity provider returned the error {:?}",
                field("error").unwrap_or_default()
            ))
        })?;
        if self.secret.is_empty()
            || field("state").is_none_or(|state| state != self.derive_parameter("state"))
        {
            return Err(mismatch());
        }
        let form = [
            ("grant_type", "authorization_code"),
            ("code", &code),
            ("redirect_uri", &self.redirect_uri),
            ("code_verifier", &self.secret),
        ];
        let tokens = Tokens::fetch(oidc, &form)?;
        let claims: Value =
            jsonwebtoken::dangerous::insecure_decode_claims(&tokens.id_token).unwrap_or_default();
        if claims["nonce"] == self.derive_parameter("nonce") {
            Ok(tokens)
        } else {
            Err(mismatch())
        }
    }
}

type SigningKeys = Arc<Vec<DecodingKey>>;
/// The provider configuration, the time and the result of the last key fetch.
type LastFetch = Option<(Oidc, Instant, Result<(), RequestError>)>;

/// Verifies tokens and caches the provider's signing keys.
#[derive(Default)]
pub struct Verifier {
    /// The cached keys, with the provider configuration and the time at which they were fetched.
    keys: Mutex<Option<(Oidc, Instant, SigningKeys)>>,
    /// The lock is held during a fetch.
    last_fetch: Mutex<LastFetch>,
    /// The number of requests that are waiting for the lock of `last_fetch`.
    waiter_count: AtomicUsize,
}

impl Verifier {
    /// Verifies a token and returns the user that it identifies.
    ///
    /// # Errors
    ///
    /// Returns `PV-UNAUTHENTICATED`. The error has the class `Retry` if the provider's keys are
    /// currently unavailable.
    pub fn verify(&self, oidc: &Oidc, token: &str) -> Result<Person, RequestError> {
        if let Some(person) =
            verify_with_keys(oidc, token, &self.cached_keys(oidc, KEYS_REFRESH_AGE))?
        {
            return Ok(person);
        }
        let last_fetch = match self.last_fetch.try_lock() {
            Some(last_fetch) => last_fetch,
            None => {
                // Another request is fetching the keys. Wait only if the old keys are insufficient.
                let old_keys = self.cached_keys(oidc, KEYS_MAX_AGE);
                if let Some(person) = verify_with_keys(oidc, token, &old_keys)? {
                    return Ok(person);
                }
                self.wait_for_fetch(oidc)?
            }
        };
        let fetch_result = self.fetch_keys(oidc, last_fetch);
        let keys = self.cached_keys(oidc, KEYS_MAX_AGE);
        match verify_with_keys(oidc, token, &keys)? {
            Some(person) => Ok(person),
            None if keys.is_empty() => fetch_result.and(Err(provider_unavailable(
                &oidc.issuer,
                "its signing keys have not been fetched yet",
            ))),
            None => fetch_result.and(Err(unauthenticated(
                "the token was not signed by the identity provider",
            ))),
        }
    }

    /// Returns the cached keys if they were fetched for `oidc` less than `age_max` ago, and no keys
    /// otherwise.
    fn cached_keys(&self, oidc: &Oidc, age_max: Duration) -> SigningKeys {
        let keys = self.keys.lock();
        keys.as_ref()
            .filter(|(config, fetched_at, _)| config == oidc && fetched_at.elapsed() < age_max)
            .map(|(_, _, signing_keys)| signing_keys.clone())
            .unwrap_or_default()
    }

    /// Waits until the fetch of another request has ended.
    fn wait_for_fetch(&self, oidc: &Oidc) -> Result<MutexGuard<'_, LastFetch>, RequestError> {
        let may_wait = self.waiter_count.fetch_add(1, Ordering::Relaxed) < FETCH_WAITERS_MAX;
        let last_fetch = may_wait.then(|| self.last_fetch.lock());
        self.waiter_count.fetch_sub(1, Ordering::Relaxed);
        last_fetch.ok_or_else(|| {
            provider_unavailable(&oidc.issuer, "its signing keys are still being fetched")
        })
    }

    /// Fetches the provider's public signing keys into the cache. If the last fetch from the same
    /// provider ended less than `MIN_FETCH_INTERVAL` ago, returns its result without fetching
    /// again.
    fn fetch_keys(
        &self,
        oidc: &Oidc,
        mut last_fetch: MutexGuard<'_, LastFetch>,
    ) -> Result<(), RequestError> {
        if let Some((config, attempted_at, result)) = last_fetch.as_ref()
            && config == oidc
            && attempted_at.elapsed() < MIN_FETCH_INTERVAL
        {
            return result.clone();
        }
        let result = discover_endpoint(oidc, "jwks_uri").and_then(|url| {
            let response = request_json(oidc, &url, &[])?;
            let keys = response["keys"]
                .as_array()
                .ok_or_else(|| provider_unavailable(&url, "the response contains no signing keys"))?
                .iter();
            let keys = keys
                .filter(|key| key["use"] != "enc")
                .filter_map(|key| DecodingKey::from_jwk(&Jwk::deserialize(key).ok()?).ok());
            let public_keys = keys
                .filter(|key| key.family() != AlgorithmFamily::Hmac)
                .collect();
            *self.keys.lock() = Some((oidc.clone(), Instant::now(), Arc::new(public_keys)));
            Ok(())
        });
        *last_fetch = Some((oidc.clone(), Instant::now(), result.clone()));
        result
    }
}

/// Verifies a token and returns its user, or `None` if none of `keys` signed it.
fn verify_with_keys(
    oidc: &Oidc,
    token: &str,
    keys: &[DecodingKey],
) -> Result<Option<Person>, RequestError> {
    let header = jsonwebtoken::decode_header(token)
        .map_err(|_| unauthenticated("the token is not a signed JWT"))?;
    let header_type = header.typ.map(|name| name.to_ascii_lowercase());
    // These claims only select the rules. They are used once the signature has been verified.
    let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(token).unwrap_or_default();
    let kind = TokenKind::of(header_type.as_deref(), &claims);
    let mut issuers = vec![oidc.issuer.clone()];
    let mut audiences = vec![oidc.client_id.clone()];
    if kind == Some(TokenKind::Access) {
        issuers.extend(entra_v1_issuer(&oidc.issuer));
        audiences.push(format!("api://{}", oidc.client_id));
        audiences.extend(oidc.audience.clone());
    }
    for key in keys {
        let mut validation = Validation::new_for_family(key.family());
        validation.leeway = LEEWAY_S;
        validation.validate_nbf = true;
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.set_issuer(&issuers);
        validation.set_audience(&audiences);
        match jsonwebtoken::decode::<Value>(token, key, &validation)
            .map_err(jsonwebtoken::errors::Error::into_kind)
        {
            Ok(verified) => {
                let kind = kind.ok_or_else(|| {
                    unauthenticated("the token is neither an ID token nor a bearer access token")
                })?;
                return person_from_claims(oidc, kind, &verified.claims).map(Some);
            }
            Err(ErrorKind::ExpiredSignature | ErrorKind::ImmatureSignature) => {
                return Err(unauthenticated("the token has expired or is not yet valid"));
            }
            Err(
                ErrorKind::InvalidIssuer
                | ErrorKind::InvalidAudience
                | ErrorKind::MissingRequiredClaim(_),
            ) => {
                return Err(unauthenticated(
                    "the token has the wrong issuer or audience, or is missing a required claim",
                ));
            }
            Err(_) => {}
        }
    }
    Ok(None)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TokenKind {
    Id,
    Access,
}

impl TokenKind {
    /// Returns `None` for any other kind of token (`SPEC: RFC 8725 §3.11`).
    fn of(header_type: Option<&str>, claims: &Value) -> Option<Self> {
        let has = |name| claims.get(name).is_some();
        // A logout token always has `events`. A token with `cnf` is valid only with a proof of
        // possession.
        if has("events") || has("cnf") {
            return None;
        }
        if header_type.is_some_and(|name| ACCESS_TOKEN_TYPES.contains(&name)) {
            return Some(Self::Access);
        }
        if header_type.is_some_and(|name| !ID_TOKEN_TYPES.contains(&name)) {
            return None;
        }
        // Keycloak states the kind in the `typ` claim, and Amazon Cognito in `token_use`.
        if let Some(name) = claims.get("typ").or(claims.get("token_use")) {
            return match name.as_str()? {
                "ID" | "id" => Some(Self::Id),
                "Bearer" | "access" => Some(Self::Access),
                _ => None,
            };
        }
        // Microsoft Entra ID names the client only in access tokens. It gives any application a
        // token for any audience, but then without scopes and roles.
        if has("tid") && (has("azp") || has("appid")) {
            return (has("scp") || has("roles")).then_some(Self::Access);
        }
        Some(Self::Id)
    }
}

/// Returns the issuer of the version 1 access tokens that Microsoft Entra ID issues by default.
fn entra_v1_issuer(issuer: &str) -> Option<String> {
    let path = issuer.strip_prefix("https://login.microsoftonline.com/")?;
    Some(format!(
        "https://sts.windows.net/{}/",
        path.strip_suffix("/v2.0")?
    ))
}

fn client_id(claims: &Value) -> Option<&str> {
    ["client_id", "azp", "appid"]
        .into_iter()
        .find_map(|name| claims[name].as_str())
}

/// Returns the client ID if an access token was issued to an application without a user. Keycloak
/// is not covered, because its service accounts are users.
fn service_account(claims: &Value) -> Option<&str> {
    let client = client_id(claims)?;
    (claims["sub"] == client || claims["sub"] == claims["oid"]).then_some(client)
}

/// Checks that an ID token was issued to the configured client (`SPEC: OpenID Connect Core
/// §3.1.3.7`).
fn check_authorized_party(oidc: &Oidc, claims: &Value) -> Result<(), RequestError> {
    let is_issued_to_client = match claims.get("azp") {
        Some(authorized_party) => *authorized_party == oidc.client_id,
        None => claims["aud"].as_array().is_none_or(|list| list.len() == 1),
    };
    if !is_issued_to_client {
        return Err(unauthenticated(format!(
            "the token was issued to another client; its azp claim must be {:?}",
            oidc.client_id
        )));
    }
    Ok(())
}

fn user_name<'a>(oidc: &Oidc, claims: &'a Value) -> Result<&'a str, RequestError> {
    let claim = oidc.name_claim.as_deref().unwrap_or("sub");
    // Some providers, such as Amazon Cognito, send this claim as a string.
    let is_email_unverified =
        claims["email_verified"] == false || claims["email_verified"] == "false";
    claims[claim]
        .as_str()
        .filter(|name| !name.is_empty() && !name.starts_with(SERVICE_ACCOUNT_PREFIX))
        .filter(|_| claim != "email" || !is_email_unverified)
        .ok_or_else(|| unauthenticated(format!("the token has no verified {claim} claim")))
}

/// Extracts the subject and the groups from verified claims, and determines whether the user
/// recently used multi-factor authentication.
fn person_from_claims(
    oidc: &Oidc,
    kind: TokenKind,
    claims: &Value,
) -> Result<Person, RequestError> {
    if kind == TokenKind::Id {
        check_authorized_party(oidc, claims)?;
    }
    let subject = match service_account(claims).filter(|_| kind == TokenKind::Access) {
        Some(client) => format!("{USER_PREFIX}{SERVICE_ACCOUNT_PREFIX}{client}"),
        None => format!("{USER_PREFIX}{}", user_name(oidc, claims)?),
    };
    check_subject("name", &subject, &["user"]).map_err(unauthenticated)?;
    let groups = claim_values(claims, oidc.groups_claim.as_deref().unwrap_or("groups"))
        .map(|name| format!("group/{name}"))
        .collect();
    let used_mfa = match &oidc.mfa_acr_values[..] {
        [] => claim_values(claims, "amr").any(|method| method == "mfa"),
        accepted_values => accepted_values.iter().any(|acr| claims["acr"] == *acr),
    };
    let age_s = claims["auth_time"]
        .as_u64()
        .map(|authenticated_at| authenticated_at.abs_diff(jsonwebtoken::get_current_timestamp()));
    let is_recent =
        age_s.is_some_and(|age_s| age_s <= pacsvault_model::policy::mfa_max_age_s(oidc));
    Ok(Person {
        subject,
        groups,
        has_recent_mfa: kind == TokenKind::Id && used_mfa && is_recent,
        application: (kind == TokenKind::Access).then(|| application(claims)),
    })
}

/// Describes the holder of an access token, which can read unless its scopes allow more.
fn application(claims: &Value) -> Application {
    // Microsoft Entra ID lists the scopes of a service account in `roles`. For a user, that claim does
    // not depend on the client.
    let names = ["scope", "scp"].into_iter();
    let values = names
        .chain(service_account(claims).map(|_| "roles"))
        .flat_map(|name| claim_values(claims, name));
    let scoped_roles = values
        .flat_map(str::split_whitespace)
        .filter_map(|scope| scope.strip_prefix(SCOPE_PREFIX));
    let client_id = client_id(claims).unwrap_or("unknown");
    Application {
        client_id: client_id[..client_id.floor_char_boundary(ON_BEHALF_OF_BYTES_MAX)].to_owned(),
        roles: ["reader", "emergency"]
            .into_iter()
            .chain(scoped_roles)
            .map(str::to_owned)
            .collect(),
    }
}

/// Returns the values of a claim that is a string or a list of strings.
fn claim_values<'a>(claims: &'a Value, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let claim = &claims[name];
    let items = claim.as_array().into_iter().flatten();
    items.chain([claim]).filter_map(Value::as_str)
}
