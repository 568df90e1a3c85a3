//! The records of the audit log and the Merkle tree over them, which follows RFC 9162 §2.1.
//! `docs/reference/audit-format.md` specifies the format.
//!
//! # Invariants
//!
//! - Each leaf is one line of JSON, hashed exactly as it is stored.
//! - A leaf contains no patient name and no free text, so it never has to be erased.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::ids::{Digest, ObjectScope, WallMillis};

/// An audit record of one change or access.
///
/// Empty fields are omitted from the JSON form. All replicas must serialize a record to identical
/// bytes, so adding a field requires a new cluster version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The position of the record in the log, starting at 0.
    pub number: u64,
    /// The catalog time in RFC 3339 format.
    pub time: String,
    /// The time of an access during isolation, on the clock of the node in `journaled_by`. `time`
    /// is then the time at which the record was merged.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub accessed_at: String,
    /// The isolated node that recorded the access in its journal. The leader authenticated it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub journaled_by: String,
    /// The operation, such as `store` or `read`.
    pub action: String,
    /// Whether the request was denied.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub denied: bool,
    /// The principal identified by the client certificate.
    pub principal: String,
    /// The IP address from which the principal connected, as observed by a node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    /// The SHA-256 fingerprint of the principal's certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub certificate: String,
    /// The user or system on whose behalf the principal acted.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub on_behalf_of: String,
    /// The OAuth client that presented the user's access token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub application: String,
    /// The IP address of the client of a protocol front end, as reported by the principal.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_address: String,
    /// The SHA-256 fingerprint of that client's certificate, as reported by the principal.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_certificate: String,
    /// The nodes that passed the request on for the principal, in order. The leader authenticated
    /// the last one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub submitted_by: Vec<String>,
    /// For two-person approval, the original requester. The preceding fields then identify the
    /// approver.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub requested_by: String,
    /// The affected [`ObjectScope`] in text form, or an empty string if the record concerns the
    /// entire cluster.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource: String,
    /// Details of the operation, such as the affected version, legal hold, recipient or node.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// One of [`crate::policy::PURPOSES`], or `emergency`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub purpose: String,
    /// The digest of the encrypted reason. The reason itself is stored outside the Merkle tree.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason_digest: String,
    /// The digest of the encrypted search terms, which are also stored outside the Merkle tree.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub search_terms_digest: String,
    /// The UIDs of the studies that a search returned, except those that a recent search record of
    /// the same caller already lists.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub studies: Vec<String>,
    /// The number of failed attempts or of instances that the record summarizes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    /// The request ID, which also appears in process logs.
    pub request_id: String,
}

impl Record {
    /// Returns the last millisecond at which the event can have happened, or `None` if `time` is invalid.
    pub fn latest_time(&self) -> Option<WallMillis> {
        let second = chrono::DateTime::parse_from_rfc3339(&self.time).ok()?;
        u64::try_from(second.timestamp_millis() + 999)
            .ok()
            .map(WallMillis)
    }

    /// Returns the time at which the recorded event happened, in RFC 3339 format.
    pub fn event_time(&self) -> &str {
        if self.accessed_at.is_empty() {
            &self.time
        } else {
            &self.accessed_at
        }
    }

    /// Returns the address closest to the person or system that made the request, or an empty
    /// string if a node acted automatically.
    pub fn source_address(&self) -> &str {
        if self.client_address.is_empty() {
            &self.address
        } else {
            &self.client_address
        }
    }

    /// Returns the tenant, study or bucket that the record concerns, or `None` if it concerns the
    /// entire cluster.
    pub fn scope(&self) -> Option<ObjectScope> {
        self.resource.parse().ok()
    }

    /// Returns the scopes in whose history the record appears: its own scope, followed by the
    /// studies that it lists.
    pub fn scopes(&self) -> impl Iterator<Item = ObjectScope> {
        let studies = self
            .studies
            .iter()
            .filter_map(|study| format!("{}/{study}", self.resource).parse().ok());
        self.scope().into_iter().chain(studies)
    }
}

/// A placeholder in an exported log for omitted records that form a complete subtree: a
/// power-of-two number of leaves that starts at a multiple of that number.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Omitted {
    /// The number of omitted records, which is a power of two.
    pub omitted: u64,
    /// The root hash of the subtree in hexadecimal.
    pub hash: String,
}

/// Returns the leaf hash of a serialized record.
pub fn leaf_hash(line: &[u8]) -> Digest {
    Digest(
        Sha256::new()
            .chain_update([0])
            .chain_update(line)
            .finalize()
            .into(),
    )
}

fn parent_hash(left: Digest, right: Digest) -> Digest {
    Digest(
        Sha256::new()
            .chain_update([1])
            .chain_update(left.0)
            .chain_update(right.0)
            .finalize()
            .into(),
    )
}

/// Splits `range` into the smallest possible number of complete subtrees, in ascending order.
pub fn subtrees(mut range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    std::iter::from_fn(move || {
        let height = range
            .end
            .checked_sub(range.start)?
            .checked_ilog2()?
            .min(range.start.trailing_zeros());
        let first = range.start;
        range.start += 1 << height;
        Some(first..range.start)
    })
}

/// An append-only Merkle tree, represented by the leaf count and root hash of each complete
/// subtree, largest first.
#[derive(Debug, Clone, Default)]
pub struct Tree(Vec<(u64, Digest)>);

impl Tree {
    /// Returns the number of leaves.
    pub fn size(&self) -> u64 {
        self.0.iter().map(|(count, _)| count).sum()
    }

    /// Returns whether a complete subtree of `count` leaves can be appended at the current size.
    pub fn can_append(&self, count: u64) -> bool {
        count.is_power_of_two()
            && self.size().is_multiple_of(count)
            && self.size().checked_add(count).is_some()
    }

    /// Appends a complete subtree of `count` leaves with the root `hash`. The caller must first
    /// check [`Self::can_append`].
    ///
    /// Calls `on_complete` with the leaf count and root hash of each larger subtree that the append
    /// completes.
    pub fn push(
        &mut self,
        mut count: u64,
        mut hash: Digest,
        mut on_complete: impl FnMut(u64, Digest),
    ) {
        while let Some((_, left)) = self.0.pop_if(|(last, _)| *last == count) {
            count *= 2;
            hash = parent_hash(left, hash);
            on_complete(count, hash);
        }
        self.0.push((count, hash));
    }

    /// Returns the Merkle Tree Hash as defined in RFC 9162.
    pub fn root(&self) -> Digest {
        let root = self
            .0
            .iter()
            .rev()
            .map(|(_, hash)| *hash)
            .reduce(|right, left| parent_hash(left, right));
        root.unwrap_or_else(|| Digest(Sha256::digest([]).into()))
    }
}
