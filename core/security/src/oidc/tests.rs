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

/// Another application of the same provider presents a token that it received: one that was issued
/// to that application, an access token, or a back-channel logout token.
#[test]
fn only_id_tokens_issued_to_this_client_are_accepted() {
    let provider = Provider::new();
    let verifier = Verifier::default();
    let verify = |token_type: &str, claims: &Value| {
        verifier.verify(&provider.oidc, &provider.token(token_type, claims))
    };
    thread::scope(|scope| {
        scope.spawn(|| provider.serve_keys());
        verify("JWT", &json!({})).expect("the token is valid");
    });
    for claims in [
        json!({"azp": "vault", "typ": "ID", "token_use": "id"}),
        json!({"aud": ["vault"]}),
        json!({"aud": ["vault", "other"], "azp": "vault"}),
    ] {
        assert!(verify("jwt", &claims).is_ok(), "{claims}");
    }
    let logout_event = json!({"http://schemas.openid.net/event/backchannel-logout": {}});
    for (token_type, claims) in [
        ("JWT", json!({"azp": "other"})),
        ("JWT", json!({"azp": ["vault"]})),
        ("JWT", json!({"aud": ["vault", "other"]})),
        ("JWT", json!({"events": logout_event})),
        ("JWT", json!({"typ": "Bearer"})),
        ("JWT", json!({"token_use": "access"})),
        ("logout+jwt", json!({})),
        ("at+jwt", json!({})),
    ] {
        let error = verify(token_type, &claims).expect_err("the token is not an ID token");
        assert_eq!(error.class, Class::Reject, "{token_type} {claims}");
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
        person_from_claims(&oidc, &claims).is_ok()
    };
    assert!(is_accepted(json!(true)));
    assert!(is_accepted(Value::Null));
    assert!(!is_accepted(json!(false)));
    assert!(!is_accepted(json!("false")));
}
