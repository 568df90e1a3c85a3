//! The description of an access that is submitted to the audit log.

use bytes::Bytes;

use crate::{
    ids::{Digest, LogIndex, ObjectScope, WallMillis},
    origin::Origin,
    policy::ReadLimit,
};

/// The maximum length of [`AccessEvent::detail`] in bytes, which is that of an object name.
pub const DETAIL_BYTES_MAX: usize = 1_024;
/// The maximum length of the terms of one search in bytes, before encryption. Longer terms are
/// truncated.
pub const SEARCH_TERMS_BYTES_MAX: usize = 2_048;
/// The maximum length of [`SearchTerms::encrypted`] in bytes.
pub const ENCRYPTED_TERMS_BYTES_MAX: usize = SEARCH_TERMS_BYTES_MAX + 128;

/// An access to record in the audit log. The fields correspond to those of
/// [`crate::audit::Record`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessEvent {
    /// The operation, such as `read`. If it is empty, the access only counts toward the read limit,
    /// because another command writes its record.
    pub action: String,
    /// The accessed scopes, each of which gets its own record. An empty list produces one record
    /// for the entire cluster.
    pub scopes: Vec<ObjectScope>,
    /// Whether the access was denied.
    pub denied: bool,
    /// The purpose that the caller declared.
    pub purpose: String,
    /// The recipient of the data, if it is not the caller.
    pub recipient: String,
    /// The target within the scope, such as the name of a bucket object, or the description of a
    /// failed authentication.
    pub detail: String,
    /// The number of failed attempts that the record summarizes, or 0 for any other record.
    pub failure_count: u64,
    /// The terms of a search. A search has only one record, which belongs to the tenant and lists
    /// the other scopes as the studies that were returned.
    pub search_terms: Option<SearchTerms>,
    /// The limit that applies to the caller. It is the default value unless studies are read.
    pub read_limit: ReadLimit,
}

/// The terms of a search, which are PHI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SearchTerms {
    /// The terms, encrypted with a key of the tenant. Each encryption has a different result.
    pub encrypted: Bytes,
    /// Identifies repetitions of the search, so that they can share one record.
    pub fingerprint: Digest,
}

/// An access that a node recorded in its audit journal while it was isolated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    /// The ID of the journal segment. Each segment is one hash chain.
    pub segment: u64,
    /// The position in the segment, starting at 0.
    pub sequence: u64,
    /// The digest of the preceding entry, or zeros for the first entry.
    pub previous: Digest,
    /// The time of the access on the node's clock.
    pub time: WallMillis,
    /// The last log entry that the node had applied.
    pub applied: LogIndex,
    pub origin: Origin,
    pub event: AccessEvent,
    /// The digest of the encrypted search terms. It remains when the terms are erased.
    pub terms_digest: Option<Digest>,
}
