//! Limits the ID tokens and share secrets that one address can submit without success. Each costs a
//! request to a node, and an ID token also costs a signature check.
//!
//! # Invariants
//!
//! - A token that the cluster has recently accepted is exempt from the limit, so an attacker does
//!   not interrupt the other users at the same address.
//! - An attempt counts from its admission until the cluster has responded with anything but a
//!   rejection. A client therefore cannot avoid the limit by disconnecting before the response.
//! - This module never grants access. The cluster still verifies the token of every request.

use std::{collections::HashSet, net::IpAddr};

use pacsvault_model::ids::WallMillis;
use parking_lot::{Mutex, MutexGuard};

use super::throttle::{Attempt, Throttle, Throttled};

/// The number of tokens from one address that the cluster may reject per minute. Tokens whose
/// verification is in progress or was abandoned count as rejected.
pub(super) const REJECTED_TOKENS_MAX: u32 = 600;
/// The number of accepted tokens in each of the two generations of [`AcceptedTokens`].
const GENERATION_TOKENS_MAX: usize = 4_096;

pub(super) struct VerificationThrottle {
    rejections: Throttle,
    accepted: Mutex<AcceptedTokens>,
}

/// The digests of accepted tokens. When the current generation is full, it replaces the previous
/// one, which discards the tokens that have not been used since.
#[derive(Default)]
struct AcceptedTokens {
    current: HashSet<blake3::Hash>,
    previous: HashSet<blake3::Hash>,
}

impl VerificationThrottle {
    pub(super) fn new() -> Self {
        Self {
            rejections: Throttle::new(REJECTED_TOKENS_MAX),
            accepted: Mutex::default(),
        }
    }

    /// Checks whether `token` may be sent to the cluster.
    pub(super) fn admit(
        &self,
        address: IpAddr,
        token: &str,
        now: WallMillis,
    ) -> Result<(), Throttled> {
        if self.is_exempt(&blake3::hash(token.as_bytes())) {
            return Ok(());
        }
        self.rejections.admit(address, Attempt::Counted, now)
    }

    pub(super) fn record_accepted(&self, address: IpAddr, token: &str) {
        let digest = blake3::hash(token.as_bytes());
        self.refund(address, &digest);
        let mut accepted = self.lock_accepted();
        accepted.current.insert(digest);
        if accepted.current.len() >= GENERATION_TOKENS_MAX {
            accepted.previous = std::mem::take(&mut accepted.current);
        }
    }

    /// Records that an outage prevented the verification, which does not count against the client.
    pub(super) fn record_unavailable(&self, address: IpAddr, token: &str) {
        self.refund(address, &blake3::hash(token.as_bytes()));
    }

    pub(super) fn record_rejected(&self, token: &str) {
        let digest = blake3::hash(token.as_bytes());
        let mut accepted = self.lock_accepted();
        accepted.current.remove(&digest);
        accepted.previous.remove(&digest);
    }

    fn refund(&self, address: IpAddr, digest: &blake3::Hash) {
        if !self.is_exempt(digest) {
            self.rejections.refund(address);
        }
    }

    fn is_exempt(&self, digest: &blake3::Hash) -> bool {
        let accepted = self.lock_accepted();
        accepted.current.contains(digest) || accepted.previous.contains(digest)
    }

    fn lock_accepted(&self) -> MutexGuard<'_, AcceptedTokens> {
        self.accepted.lock()
    }
}
