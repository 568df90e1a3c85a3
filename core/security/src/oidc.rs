//! People, by OpenID Connect: signing in with an authorization code and PKCE (RFC 7636), and verifying tokens.
//!
//! **Invariants.** A token counts only with a signature of one of the provider's public keys, its issuer, our audience, and before it expires.
//! The provider is asked over TLS, or on this machine. Everything here may block for [`ANSWER_WITHIN`] a request.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use aws_lc_rs::digest::{SHA256, digest};
use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use form_urlencoded::{Serializer, byte_serialize};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Validation, errors::ErrorKind, jwk::Jwk};
use pacsvault_http::{Body, Request};
use pacsvault_model::{
    origin::PERSON,
    policy::{Person, check_subject, is_safe_url},
    wire::v1::Oidc,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// How long the provider may take.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(4);
/// Its keys are fetched again after so long, and used for so long while it is away.
const KEYS_FRESH: Duration = Duration::from_secs(300);
const KEYS_KEPT: Duration = Duration::from_secs(86_400);
/// Forged tokens make us ask it no more often.
const ASK_EVERY: Duration = Duration::from_secs(5);
/// By so many seconds its clock may differ from ours.
const LEEWAY_S: u64 = 10;
/// Where Debian and Red Hat keep the system's authorities.
const SYSTEM_ROOTS: [&str; 2] = ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

fn refused(why: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        Class::Reject,
        ErrorCode::Unauthenticated,
        format!("{why}; sign in again with `pacsvault auth login`"),
    )
}

fn away(url: &str, why: impl std::fmt::Display) -> RequestError {
    RequestError::new(
        Class::Retry,
        ErrorCode::Unauthenticated,
        format!("cannot use the identity provider at {url}: {why}"),
    )
}

/// What the provider answers to a GET, or to a POST of `form`.
fn ask(oidc: &Oidc, url: &str, form: &[(&str, &str)]) -> Result<Value, RequestError> {
    if !is_safe_url(url) {
        return Err(away(url, "the URL does not use HTTPS"));
    }
    let pem = oidc.ca_pem.clone().or_else(|| SYSTEM_ROOTS.iter().find_map(|path| std::fs::read_to_string(path).ok()));
    let pem = pem.unwrap_or_default();
    let mut request = Request { url, credential: None, body: None, ca_pem: &pem, timeout: ANSWER_WITHIN };
    if !form.is_empty() {
        let mut fields = Serializer::new(String::new());
        fields.extend_pairs(form);
        if let Some(secret) = &oidc.client_secret {
            let both = [&oidc.client_id, secret].map(|text| byte_serialize(text.as_bytes()).collect::<String>());
            request.credential = Some(("authorization", format!("Basic {}", STANDARD.encode(both.join(":")))));
        } else {
            fields.append_pair("client_id", &oidc.client_id);
        }
        request.body = Some(Body { content_type: "application/x-www-form-urlencoded", text: fields.finish() });
    }
    let response = pacsvault_http::send(request).map_err(|error| away(url, error))?;
    serde_json::from_slice(&response.body).map_err(|_| away(url, "the response is not valid JSON"))
}

/// One address of the provider. `SPEC: OpenID Connect Discovery §4`.
fn endpoint(oidc: &Oidc, name: &str) -> Result<String, RequestError> {
    let url = format!("{}/.well-known/openid-configuration", oidc.issuer.trim_end_matches('/'));
    let said = ask(oidc, &url, &[])?;
    if said["issuer"] != oidc.issuer {
        return Err(away(&url, format!("the discovery document has a different issuer, {}", said["issuer"])));
    }
    said[name].as_str().map(str::to_owned).ok_or_else(|| away(&url, format!("the discovery document has no {name}")))
}

/// What a person gets for signing in.
#[derive(Serialize, Deserialize)]
pub struct Tokens {
    /// Shown to the vault.
    pub id_token: String,
    /// Gets the next one.
    pub refresh_token: Option<String>,
}

impl Tokens {
    fn fetch(oidc: &Oidc, form: &[(&str, &str)]) -> Result<Self, RequestError> {
        let said = ask(oidc, &endpoint(oidc, "token_endpoint")?, form)?;
        Self::deserialize(&said)
            .map_err(|_| refused(format!("the identity provider did not return an ID token: {}", said["error"])))
    }

    /// For how long the token says that it counts.
    pub fn left(&self) -> Duration {
        let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(&self.id_token).unwrap_or_default();
        Duration::from_secs(claims["exp"].as_u64().unwrap_or(0).saturating_sub(jsonwebtoken::get_current_timestamp()))
    }

    /// The next ones.
    ///
    /// # Errors
    /// The person must sign in again, or the provider is away.
    pub fn refresh(&self, oidc: &Oidc) -> Result<Self, RequestError> {
        let token = self.refresh_token.as_deref().ok_or_else(|| refused("the token cannot be refreshed"))?;
        let next = Self::fetch(oidc, &[("grant_type", "refresh_token"), ("refresh_token", token)])?;
        Ok(Self { refresh_token: next.refresh_token.or_else(|| self.refresh_token.clone()), ..next })
    }
}

/// One sign-in, from sending a browser to the provider until it comes back.
pub struct Login {
    /// Where the browser comes back to.
    pub redirect: String,
    /// The secret of PKCE. `state` follows from it.
    pub secret: String,
}

impl Login {
    /// One with a new secret.
    pub fn new(redirect: String) -> Self {
        let mut secret = [0; 32];
        aws_lc_rs::rand::fill(&mut secret).expect("the system has randomness");
        Self { redirect, secret: URL_SAFE_NO_PAD.encode(secret) }
    }

    fn derived(&self, label: &str) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, format!("{label}{}", self.secret).as_bytes()))
    }

    /// Where the browser goes. `more` are further parameters, such as those of a step-up.
    ///
    /// # Errors
    /// The provider is away.
    pub fn url(&self, oidc: &Oidc, more: &[(&str, String)]) -> Result<String, RequestError> {
        let url = endpoint(oidc, "authorization_endpoint")?;
        let fields = [
            ("response_type", "code"),
            ("client_id", &oidc.client_id),
            ("redirect_uri", &self.redirect),
            ("scope", oidc.scope.as_deref().unwrap_or("openid profile")),
            ("state", &self.derived("state")),
            ("nonce", &self.derived("nonce")),
            ("code_challenge", &self.derived("")),
            ("code_challenge_method", "S256"),
        ];
        let query = Serializer::new(String::new()).extend_pairs(fields).extend_pairs(more).finish();
        Ok(format!("{url}{}{query}", if url.contains('?') { '&' } else { '?' }))
    }

    /// The tokens, for the query that the browser came back with.
    ///
    /// # Errors
    /// It is the answer to another sign-in, or a refusal.
    pub fn finish(&self, oidc: &Oidc, query: &str) -> Result<Tokens, RequestError> {
        let field =
            |wanted: &str| form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == wanted).map(|it| it.1);
        let foreign = || refused("the response does not belong to this sign-in attempt");
        let code = field("code").ok_or_else(|| {
            refused(format!("the identity provider returned the error {:?}", field("error").unwrap_or_default()))
        })?;
        if self.secret.is_empty() || field("state").is_none_or(|state| state != self.derived("state")) {
            return Err(foreign());
        }
        let form = [
            ("grant_type", "authorization_code"),
            ("code", &code),
            ("redirect_uri", &self.redirect),
            ("code_verifier", &self.secret),
        ];
        let tokens = Tokens::fetch(oidc, &form)?;
        let claims: Value = jsonwebtoken::dangerous::insecure_decode_claims(&tokens.id_token).unwrap_or_default();
        if claims["nonce"] == self.derived("nonce") { Ok(tokens) } else { Err(foreign()) }
    }
}

type Keys = Arc<Vec<DecodingKey>>;

/// Verifies tokens, and keeps the provider's keys for that.
#[derive(Default)]
pub struct Verifier {
    keys: Mutex<Option<(Oidc, Instant, Keys)>>,
    /// When they were last asked for, and how that went. Locked while they are.
    asked: Mutex<Option<(Instant, Result<(), RequestError>)>>,
}

impl Verifier {
    /// Whose token it is.
    ///
    /// # Errors
    /// `PV-UNAUTHENTICATED`: of class `Retry` when the provider's keys cannot be had now.
    pub fn verify(&self, oidc: &Oidc, token: &str) -> Result<Person, RequestError> {
        if let Some(claims) = claims(oidc, token, &self.known(oidc, KEYS_FRESH))? {
            return person(oidc, &claims);
        }
        let fetched = self.fetch(oidc);
        let keys = self.known(oidc, KEYS_KEPT);
        match claims(oidc, token, &keys)? {
            Some(claims) => person(oidc, &claims),
            None if keys.is_empty() => {
                fetched.and(Err(away(&oidc.issuer, "its signing keys have not been fetched yet")))
            }
            None => fetched.and(Err(refused("the token was not signed by the identity provider"))),
        }
    }

    fn known(&self, oidc: &Oidc, age_max: Duration) -> Keys {
        let keys = self.keys.lock().unwrap_or_else(PoisonError::into_inner);
        keys.as_ref()
            .filter(|(of, since, _)| of == oidc && since.elapsed() < age_max)
            .map(|it| it.2.clone())
            .unwrap_or_default()
    }

    fn fetch(&self, oidc: &Oidc) -> Result<(), RequestError> {
        let mut asked =
            self.asked.try_lock().map_err(|_| away(&oidc.issuer, "its signing keys are still being fetched"))?;
        if let Some((_, result)) = asked.as_ref().filter(|(then, _)| then.elapsed() < ASK_EVERY) {
            return result.clone();
        }
        let result = endpoint(oidc, "jwks_uri").and_then(|url| {
            let said = ask(oidc, &url, &[])?;
            let keys =
                said["keys"].as_array().ok_or_else(|| away(&url, "the response contains no signing keys"))?.iter();
            let keys = keys
                .filter(|key| key["use"] != "enc")
                .filter_map(|key| DecodingKey::from_jwk(&Jwk::deserialize(key).ok()?).ok());
            let public = keys.filter(|key| key.family() != AlgorithmFamily::Hmac).collect();
            *self.keys.lock().unwrap_or_else(PoisonError::into_inner) =
                Some((oidc.clone(), Instant::now(), Arc::new(public)));
            Ok(())
        });
        *asked = Some((Instant::now(), result.clone()));
        result
    }
}

/// What a token says; `None` when none of the keys has signed it.
fn claims(oidc: &Oidc, token: &str, keys: &[DecodingKey]) -> Result<Option<Value>, RequestError> {
    jsonwebtoken::decode_header(token).map_err(|_| refused("the token is not a signed JWT"))?;
    for key in keys {
        let mut rules = Validation::new_for_family(key.family());
        (rules.leeway, rules.validate_nbf) = (LEEWAY_S, true);
        rules.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        rules.set_issuer(&[&oidc.issuer]);
        rules.set_audience(&[&oidc.client_id]);
        match jsonwebtoken::decode(token, key, &rules).map_err(jsonwebtoken::errors::Error::into_kind) {
            Ok(verified) => return Ok(Some(verified.claims)),
            Err(ErrorKind::ExpiredSignature | ErrorKind::ImmatureSignature) => {
                return Err(refused("the token has expired or is not yet valid"));
            }
            Err(ErrorKind::InvalidIssuer | ErrorKind::InvalidAudience | ErrorKind::MissingRequiredClaim(_)) => {
                return Err(refused("the token has the wrong issuer or audience, or is missing a required claim"));
            }
            Err(_) => {}
        }
    }
    Ok(None)
}

fn person(oidc: &Oidc, claims: &Value) -> Result<Person, RequestError> {
    let claim = oidc.name_claim.as_deref().unwrap_or("sub");
    let name = claims[claim]
        .as_str()
        .filter(|name| !name.is_empty() && (claim != "email" || claims["email_verified"] != false));
    let subject =
        format!("{PERSON}{}", name.ok_or_else(|| refused(format!("the token has no verified {claim} claim")))?);
    check_subject(claim, &subject, &["user"]).map_err(refused)?;
    let listed =
        |claim: &str| claims[claim].as_array().into_iter().flatten().chain([&claims[claim]]).filter_map(Value::as_str);
    let groups = listed(oidc.groups_claim.as_deref().unwrap_or("groups")).map(|name| format!("group/{name}")).collect();
    let is_strong = match &oidc.mfa_acr_values[..] {
        [] => listed("amr").any(|method| method == "mfa"),
        strong => strong.iter().any(|acr| claims["acr"] == *acr),
    };
    let age_s = claims["auth_time"].as_u64().map(|then| then.abs_diff(jsonwebtoken::get_current_timestamp()));
    let is_fresh = age_s.is_some_and(|age_s| age_s <= pacsvault_model::policy::mfa_max_age_s(oidc));
    Ok(Person { subject, groups, stepped_up: is_strong && is_fresh })
}
