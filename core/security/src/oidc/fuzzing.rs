//! The entry point through which `tests/fuzz` reaches the private parsers of ID tokens.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use pacsvault_model::wire::v1::Oidc;

use super::verify_with_keys;

const SECRET: &[u8] = b"a key that signs only fuzz inputs";

/// Signs `input`, whose first line is the header and whose rest is the claims, so that validation
/// proceeds beyond the signature. Returns whether the token is accepted.
///
/// # Panics
/// Panics if `input` itself is accepted as a token.
pub fn token(input: &[u8]) -> bool {
    let oidc = Oidc {
        issuer: "https://login.example".to_owned(),
        client_id: "vault".to_owned(),
        ..Oidc::default()
    };
    let keys = [DecodingKey::from_secret(SECRET).expect("a valid secret")];
    let verify = |token: &str| verify_with_keys(&oidc, token, &keys).ok().flatten();
    assert!(verify(&String::from_utf8_lossy(input)).is_none());

    let parts: Vec<String> = input
        .splitn(2, |byte| *byte == b'\n')
        .map(|part| URL_SAFE_NO_PAD.encode(part))
        .collect();
    let message = parts.join(".");
    let key = EncodingKey::from_secret(SECRET).expect("a valid secret");
    jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::HS256)
        .ok()
        .and_then(|signature| verify(&format!("{message}.{signature}")))
        .is_some()
}
