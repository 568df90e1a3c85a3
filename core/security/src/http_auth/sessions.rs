//! Browser sessions, as described in the OWASP Session Management Cheat Sheet.
//!
//! # Invariants
//!
//! - The browser holds only a random ID that the server generated. The credential stays in the
//!   memory of this process, so a session ends when it is removed here or the process exits.
//! - The table is indexed by the digest of the ID, so the duration of a lookup reveals nothing
//!   about valid IDs.
//! - At most [`SESSIONS_MAX`] sessions exist. A user who signs in repeatedly displaces their own
//!   sessions, not those of users who have fewer.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use pacsvault_model::ids::WallMillis;

/// A session ends after this time without a request.
pub(super) const IDLE_TIMEOUT_MS: u64 = 30 * 60_000;
/// A session ends this long after the sign-in, regardless of activity.
pub(super) const ABSOLUTE_TIMEOUT_MS: u64 = 8 * 3_600_000;
const SESSIONS_MAX: usize = 4_096;

/// The credential with which a session was started.
#[derive(Clone)]
pub(super) enum SessionCredential {
    /// The digest of the shared token at the time of the sign-in.
    SharedToken(blake3::Hash),
    /// A user's ID token, which the cluster verifies for each request.
    IdToken { subject: String, token: String },
}

impl SessionCredential {
    /// Returns the user, or `None` for the holders of the shared token.
    fn owner(&self) -> Option<&str> {
        match self {
            Self::SharedToken(_) => None,
            Self::IdToken { subject, .. } => Some(subject),
        }
    }
}

struct Session {
    credential: SessionCredential,
    started_at: WallMillis,
    last_used_at: WallMillis,
}

impl Session {
    /// Uses the absolute difference, so that setting the clock back does not revive a session.
    fn is_active(&self, now: WallMillis) -> bool {
        now.0.abs_diff(self.last_used_at.0) < IDLE_TIMEOUT_MS
            && now.0.abs_diff(self.started_at.0) < ABSOLUTE_TIMEOUT_MS
    }
}

type SessionTable = HashMap<blake3::Hash, Session>;

#[derive(Default)]
pub(super) struct Sessions(Mutex<SessionTable>);

impl Sessions {
    /// Starts a session and returns its ID.
    pub(super) fn start(&self, credential: SessionCredential, now: WallMillis) -> String {
        let mut random = [0; 32];
        aws_lc_rs::rand::fill(&mut random)
            .expect("the system random number generator is available");
        let id = URL_SAFE_NO_PAD.encode(random);
        let mut sessions = self.lock();
        if sessions.len() >= SESSIONS_MAX {
            sessions.retain(|_, session| session.is_active(now));
        }
        if sessions.len() >= SESSIONS_MAX {
            evict_one(&mut sessions);
        }
        let session = Session {
            credential,
            started_at: now,
            last_used_at: now,
        };
        sessions.insert(blake3::hash(id.as_bytes()), session);
        id
    }

    /// Returns the credential of an active session, and restarts its idle timeout.
    pub(super) fn resume(&self, id: &str, now: WallMillis) -> Option<SessionCredential> {
        let key = blake3::hash(id.as_bytes());
        let mut sessions = self.lock();
        let session = sessions.get_mut(&key)?;
        if !session.is_active(now) {
            sessions.remove(&key);
            return None;
        }
        session.last_used_at = now;
        Some(session.credential.clone())
    }

    pub(super) fn end(&self, id: &str) {
        self.lock().remove(&blake3::hash(id.as_bytes()));
    }

    fn lock(&self) -> MutexGuard<'_, SessionTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Removes the least recently used session of the owner who has the most sessions.
fn evict_one(sessions: &mut SessionTable) {
    let mut counts: HashMap<Option<&str>, usize> = HashMap::new();
    for session in sessions.values() {
        *counts.entry(session.credential.owner()).or_default() += 1;
    }
    let evicted = sessions
        .iter()
        .max_by_key(|(_, session)| {
            let count = counts.get(&session.credential.owner());
            (count, std::cmp::Reverse(session.last_used_at.0))
        })
        .map(|(key, _)| *key);
    if let Some(key) = evicted {
        sessions.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(subject: &str) -> SessionCredential {
        SessionCredential::IdToken {
            subject: subject.to_owned(),
            token: String::new(),
        }
    }

    /// A user signs in thousands of times, to exhaust memory or to end the sessions of others.
    #[test]
    fn repeated_sign_ins_displace_only_the_same_user() {
        let sessions = Sessions::default();
        let alice = sessions.start(user("alice"), WallMillis(0));
        for _ in 0..SESSIONS_MAX + 3 {
            sessions.start(user("mallory"), WallMillis(1));
        }
        assert_eq!(sessions.lock().len(), SESSIONS_MAX);
        assert!(sessions.resume(&alice, WallMillis(2)).is_some());
    }
}
