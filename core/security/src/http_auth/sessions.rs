//! Browser sessions, which are stored in encrypted cookies.
//!
//! # Invariants
//!
//! - Every process with the same key can resume a session.
//! - The key grants no access, because a session only carries a credential that is checked again for
//!   each request.
//! - The time of the user's last input has a cookie of its own. A slow response that renews it therefore
//!   cannot overwrite tokens that were refreshed in the meantime.
//! - A process remembers the last [`ENDED_SESSIONS_MAX`] sessions that it has ended. Other processes
//!   learn of a sign-out from the cluster.

use std::collections::VecDeque;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use pacsvault_model::{
    ids::{Digest, WallMillis},
    policy::token_digest,
    sign_in::SESSION_MINUTES,
};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::oidc::Tokens;

/// A session ends after this time without input from the user.
pub(super) const IDLE_TIMEOUT_MS: u64 = 30 * 60_000;
/// A session ends this long after the sign-in, regardless of activity.
pub(super) const ABSOLUTE_TIMEOUT_MS: u64 = 8 * 3_600_000;
const ENDED_SESSIONS_MAX: usize = 16_384;

/// The credential with which a session was started.
#[derive(Serialize, Deserialize)]
pub(super) enum SessionCredential {
    /// The digest of the shared token at the time of the sign-in.
    SharedToken([u8; 32]),
    User(Tokens),
    /// The token for which a sign-in link was exchanged.
    Link(String),
}

#[derive(Serialize, Deserialize)]
pub(super) struct Session {
    id: u64,
    /// The ID of the first of the sessions that have replaced each other in this browser.
    first_id: u64,
    started_ms: u64,
    pub credential: SessionCredential,
}

impl Session {
    pub(super) fn new(
        credential: SessionCredential,
        previous: Option<&Self>,
        now: WallMillis,
    ) -> Self {
        let id = u64::from_be_bytes(random());
        Self {
            id,
            first_id: previous.map_or(id, |previous| previous.first_id),
            started_ms: now.0,
            credential,
        }
    }

    /// Identifies this session and those that it has replaced to the cluster.
    pub(super) fn digest(&self) -> Digest {
        Digest::of(&self.first_id.to_be_bytes())
    }

    /// Returns everything that a sign-out must revoke.
    pub(super) fn digests(&self) -> Vec<Digest> {
        match &self.credential {
            SessionCredential::SharedToken(_) => vec![self.digest()],
            SessionCredential::User(Tokens {
                id_token: token, ..
            })
            | SessionCredential::Link(token) => {
                vec![self.digest(), token_digest(token)]
            }
        }
    }

    pub(super) fn same_site(&self) -> &'static str {
        match self.credential {
            SessionCredential::SharedToken(_) | SessionCredential::Link(_) => "Strict",
            // The browser arrives from the provider's site, and would withhold a strict cookie.
            SessionCredential::User(_) => "Lax",
        }
    }
}

pub(super) struct Sessions {
    key: RandomizedNonceKey,
    ended: Mutex<VecDeque<u64>>,
}

impl Sessions {
    pub(super) fn new(key: Option<&[u8; 32]>) -> Self {
        let key = RandomizedNonceKey::new(&AES_256_GCM, key.unwrap_or(&random()));
        Self {
            key: key.expect("the key has 256 bits"),
            ended: Mutex::default(),
        }
    }

    /// Returns the value of the session cookie.
    pub(super) fn encode(&self, session: &Session) -> String {
        self.encrypt(&[], session)
    }

    /// Returns the value of the activity cookie.
    pub(super) fn encode_activity(&self, session: &Session, now: WallMillis) -> String {
        self.encrypt(&session.id.to_be_bytes(), &now.0)
    }

    /// Returns an active session and the milliseconds until it ends without further input.
    pub(super) fn resume(
        &self,
        cookie: &str,
        activity: &str,
        now: WallMillis,
    ) -> Option<(Session, u64)> {
        let session: Session = self.decrypt(&[], cookie)?;
        // The difference is absolute, because the clocks of two processes differ.
        let idle_ms = now
            .0
            .abs_diff(self.decrypt(&session.id.to_be_bytes(), activity)?);
        let lifetime_ms = match session.credential {
            SessionCredential::Link(_) => SESSION_MINUTES * 60_000,
            SessionCredential::SharedToken(_) | SessionCredential::User(_) => ABSOLUTE_TIMEOUT_MS,
        };
        let remaining_ms = IDLE_TIMEOUT_MS
            .saturating_sub(idle_ms)
            .min(lifetime_ms.saturating_sub(now.0.abs_diff(session.started_ms)));
        let is_active = remaining_ms > 0 && !self.lock_ended().contains(&session.id);
        is_active.then_some((session, remaining_ms))
    }

    /// Ends a session in this process, and returns it unless that has already happened.
    pub(super) fn end(&self, cookie: &str) -> Option<Session> {
        let session = self.decrypt::<Session>(&[], cookie)?;
        let mut ended = self.lock_ended();
        if ended.contains(&session.id) {
            return None;
        }
        ended.push_front(session.id);
        ended.truncate(ENDED_SESSIONS_MAX);
        Some(session)
    }

    fn encrypt(&self, context: &[u8], value: &impl Serialize) -> String {
        let mut bytes = serde_json::to_vec(value).expect("the value is serializable");
        let nonce = self
            .key
            .seal_in_place_append_tag(Aad::from(context), &mut bytes)
            .expect("the value is short");
        URL_SAFE_NO_PAD.encode([&nonce.as_ref()[..], &bytes].concat())
    }

    fn decrypt<T: DeserializeOwned>(&self, context: &[u8], text: &str) -> Option<T> {
        let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, ciphertext) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let plaintext = self
            .key
            .open_in_place(nonce, Aad::from(context), ciphertext);
        serde_json::from_slice(plaintext.ok()?).ok()
    }

    fn lock_ended(&self) -> MutexGuard<'_, VecDeque<u64>> {
        self.ended.lock()
    }
}

pub(super) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system random number generator is available");
    bytes
}
