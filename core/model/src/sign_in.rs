//! One-time sign-in links, with which the holder of an operator key opens a browser session in their own
//! name. The catalog stores only the digests of the secrets.

use crate::ids::Digest;

/// How long a link can be used.
pub const LINK_MINUTES: u64 = 10;
/// How long the session of a link lasts.
pub const SESSION_MINUTES: u64 = 60;
/// Distinguishes the token of such a session from other tokens.
pub const SESSION_PREFIX: &str = "session-";
const LINK_PREFIX: &str = "sign-in-";

/// Returns the link to the web application at `origin`. A browser does not send the fragment, so the secret
/// appears in no log, and a link preview does not use it up.
pub fn link(origin: &str, secret: [u8; 32]) -> String {
    format!("{origin}/sign-in#{LINK_PREFIX}{}", Digest(secret))
}

/// Returns the secret in a link or in its fragment.
pub fn parse_secret(text: &str) -> Option<[u8; 32]> {
    let (_, digits) = text.trim().rsplit_once(LINK_PREFIX)?;
    Some(digits.parse::<Digest>().ok()?.0)
}
