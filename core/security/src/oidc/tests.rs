use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    thread,
};

use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use serde_json::json;

use super::*;

/// An identity provider with one signing key.
struct Provider {
    listener: TcpListener,
    oidc: Oidc,
    key: EcdsaKeyPair,
}

impl Provider {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let oidc = Oidc {
            issuer: format!("http://{}", listener.local_addr().expect("an address")),
            client_id: "vault".to_owned(),
            ..Oidc::default()
        };
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key");
        Self {
            listener,
            oidc,
            key,
        }
    }

    /// Responds to the two requests of one key fetch.
    fn serve_keys(&self) {
        let (x, y) = self.key.public_key().as_ref()[1..].split_at(32);
        let key = json!({
            "kty": "EC", "crv": "P-256",
            "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y),
        });
        let issuer = &self.oidc.issuer;
        let discovery = json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")});
        for document in [discovery, json!({"keys": [key]})] {
            let (mut stream, _) = self.listener.accept().expect("a connection");
            let mut lines = BufReader::new(&stream).lines();
            while !lines.next().expect("a line").expect("text").is_empty() {}
            let body = document.to_string();
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(response.as_bytes()).expect("a response");
        }
    }

    /// Signs a token that is valid except for its type and the additional claims.
    fn token(&self, token_type: &str, extra_claims: &Value) -> String {
        let mut claims = json!({
            "iss": self.oidc.issuer, "aud": "vault", "sub": "alice",
            "exp": jsonwebtoken::get_current_timestamp() + 3_600,
        });
        for (name, value) in extra_claims.as_object().expect("an object") {
            claims[name] = value.clone();
        }
        let message = [json!({"alg": "ES256", "typ": token_type}), claims]
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = self.key.sign(&SystemRandom::new(), message.as_bytes());
        let signature = URL_SAFE_NO_PAD.encode(signature.expect("a signature"));
        format!("{message}.{signature}")
    }
}

/// Includes the tokens that another application of the same provider receives.
#[test]
fn only_tokens_for_pacsvault_are_accepted() {
    let mut provider = Provider::new();
    provider.oidc.audience = Some("https://pacs.example.org".to_owned());
    let verifier = Verifier::default();
    let verify = |token_type: &str, claims: &Value| {
        verifier.verify(&provider.oidc, &provider.token(token_type, claims))
    };
    let mfa = json!({"amr": ["mfa"], "auth_time": jsonwebtoken::get_current_timestamp()});
    thread::scope(|scope| {
        scope.spawn(|| provider.serve_keys());
        assert!(verify("JWT", &mfa).is_ok_and(|person| person.has_recent_mfa));
    });
    assert!(verify("at+jwt", &mfa).is_ok_and(|person| !person.has_recent_mfa));
    let alice = Ok("user/alice");
    let router = Ok("user/client:router");
    let rejected = Err(Class::Reject);
    let logout_event = json!({"http://schemas.openid.net/event/backchannel-logout": {}});
    for (token_type, claims, expected) in [
        (
            "jwt",
            json!({"azp": "vault", "typ": "ID", "token_use": "id"}),
            alice,
        ),
        ("JWT", json!({"aud": ["vault"]}), alice),
        (
            "JWT",
            json!({"aud": ["vault", "other"], "azp": "vault"}),
            alice,
        ),
        ("JWT", json!({"azp": "other"}), rejected),
        ("JWT", json!({"azp": ["vault"]}), rejected),
        ("JWT", json!({"aud": ["vault", "other"]}), rejected),
        ("JWT", json!({"aud": "https://pacs.example.org"}), rejected),
        ("JWT", json!({"sub": "client:router"}), rejected),
        ("JWT", json!({"events": logout_event}), rejected),
        ("logout+jwt", json!({}), rejected),
        // RFC 9068
        (
            "at+jwt",
            json!({"aud": "https://pacs.example.org", "client_id": "ohif"}),
            alice,
        ),
        (
            "at+jwt",
            json!({"sub": "router", "client_id": "router"}),
            router,
        ),
        ("at+jwt", json!({"aud": "other"}), rejected),
        ("at+jwt", json!({"cnf": {"jkt": "key"}}), rejected),
        // Keycloak
        (
            "JWT",
            json!({"typ": "Bearer", "aud": ["vault", "account"], "azp": "ohif"}),
            alice,
        ),
        (
            "JWT",
            json!({"typ": "Bearer", "aud": "account", "azp": "vault"}),
            rejected,
        ),
        (
            "JWT",
            json!({"typ": "ID", "aud": ["vault", "ohif"], "azp": "ohif"}),
            rejected,
        ),
        ("JWT", json!({"typ": "Logout"}), rejected),
        // Microsoft Entra ID
        (
            "JWT",
            json!({"tid": "t", "azp": "ohif", "scp": "read"}),
            alice,
        ),
        (
            "JWT",
            json!({"tid": "t", "aud": "api://vault", "appid": "router", "oid": "alice", "roles": ["read"]}),
            router,
        ),
        (
            "JWT",
            json!({"tid": "t", "azp": "router", "oid": "alice"}),
            rejected,
        ),
    ] {
        let result = verify(token_type, &claims);
        let subject = result.as_ref().map(|person| person.subject.as_str());
        assert_eq!(
            subject.map_err(|error| error.class),
            expected,
            "{token_type} {claims}"
        );
    }
    let v1_issuer = entra_v1_issuer("https://login.microsoftonline.com/t/v2.0");
    assert_eq!(v1_issuer.as_deref(), Some("https://sts.windows.net/t/"));
}

#[test]
fn scopes_of_each_provider_extend_an_access_token() {
    for (claims, expected) in [
        (
            json!({"scope": "openid curator pacsvault.writer"}),
            "writer",
        ),
        (
            json!({"scp": ["pacsvault.writer", "pacsvault.curator"]}),
            "writer curator",
        ),
        (
            json!({"sub": "app", "roles": ["pacsvault.writer"], "azp": "app"}),
            "writer",
        ),
        (
            json!({"sub": "alice", "roles": ["pacsvault.writer"], "azp": "app"}),
            "",
        ),
    ] {
        assert_eq!(
            application(&claims).roles[2..].join(" "),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn concurrent_requests_wait_for_the_first_key_fetch() {
    let provider = Provider::new();
    let verifier = Verifier::default();
    let token = provider.token("JWT", &json!({}));
    thread::scope(|scope| {
        let requests = [(); 4].map(|()| scope.spawn(|| verifier.verify(&provider.oidc, &token)));
        // The provider responds only when the other three requests are waiting for the fetch.
        while verifier.waiter_count.load(Ordering::Relaxed) < 3 {
            assert!(!requests.iter().any(|request| request.is_finished()));
            thread::yield_now();
        }
        provider.serve_keys();
        for request in requests {
            let person = request.join().expect("no panic").expect("a valid token");
            assert_eq!(person.subject, "user/alice");
        }
    });
}

#[test]
fn repeated_callback_parameter_is_rejected() {
    let login = Login::new(String::new());
    let state = login.derive_parameter("state");
    let result = login.finish(&Oidc::default(), &format!("code=a&code=b&state={state}"));
    assert!(result.is_err_and(|error| error.message.contains("more than once")));
}

/// A user registers the email address of someone else at the provider.
#[test]
fn unverified_email_does_not_identify_a_user() {
    let oidc = Oidc {
        name_claim: Some("email".to_owned()),
        ..Oidc::default()
    };
    let is_accepted = |email_verified: Value| {
        let claims = json!({"email": "alice@example.org", "email_verified": email_verified});
        user_name(&oidc, &claims).is_ok()
    };
    assert!(is_accepted(json!(true)));
    assert!(is_accepted(Value::Null));
    assert!(!is_accepted(json!(false)));
    assert!(!is_accepted(json!("false")));
}
