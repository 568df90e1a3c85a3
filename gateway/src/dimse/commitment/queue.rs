//! Stores accepted requests in the cluster until their reports have been delivered.
//!
//! Each request is one immutable object, named `PEER/RANDOM`. The peer, the size and the age of a
//! request are therefore known from a listing, without reading the object.
//!
//! # Invariants
//!
//! - A request is not added if its peer already has [`PENDING_MAX`] requests, or if they would
//!   exceed [`PENDING_BYTES_MAX`]. Gateways do not coordinate this check, so each further gateway
//!   can exceed the limits by one request.
//! - An object that is larger than a valid request is never read.

use std::fmt::Write as _;

use bytes::Bytes;
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_imaging::accept::Hold;
use pacsvault_model::config::Peer;
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::SCRATCH,
    ids::{
        BucketName, COMMITMENTS_BUCKET, ObjectKey, ObjectLocation, Tenant, VersionNumber,
        WallMillis,
    },
};
use pacsvault_ports::{
    peer::{Class, ErrorCode, ListScope, RequestError},
    trace_context::TraceContext,
};
use pacsvault_runtime::wall_now;

use super::request::{CommitmentRequest, REQUEST_BYTES_MAX};

/// The maximum number of stored requests of one peer.
pub(super) const PENDING_MAX: usize = 1_000;
/// The maximum total size of the stored requests of one peer.
const PENDING_BYTES_MAX: u64 = 32 << 20;
/// A request is discarded if its report has not been delivered for this long.
const EXPIRY_MS: u64 = 48 * 3_600_000;

/// A report waits at most this long for its instances to become fully redundant.
const DEFERRAL_MS: u64 = 24 * 3_600_000;

/// The reason why a request was not added.
#[derive(Debug, thiserror::Error)]
pub(super) enum PushError {
    #[error("too many requests are waiting for the delivery of their reports")]
    Full,
    #[error(transparent)]
    Cluster(#[from] RequestError),
}

/// A stored request whose content has not been read.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub key: ObjectKey,
    pub version: VersionNumber,
    pub size_bytes: u64,
    pub accepted_at: WallMillis,
}

impl Entry {
    /// Returns `None` for an object that cannot be a request. Such an object is left alone.
    fn from_version(version: &CommittedVersion) -> Option<Self> {
        (version.commit.media_type == SCRATCH).then(|| Self {
            key: version.key(),
            version: version.version,
            size_bytes: version.commit.size_bytes,
            accepted_at: version.time,
        })
    }

    /// Returns the part of the name that equals the [`name_prefix`] of the request's peer.
    pub(super) fn name_prefix(&self) -> Option<&str> {
        let ObjectLocation::Bucket { name, .. } = &self.key.location else {
            return None;
        };
        name.as_str().split_inclusive('/').next()
    }

    /// Returns whether the report may still wait for its instances to become fully redundant.
    pub(super) fn may_defer(&self, now: WallMillis) -> bool {
        now.0.saturating_sub(self.accepted_at.0) < DEFERRAL_MS
    }

    /// Returns whether the request should be deleted without a further attempt to deliver it.
    /// The time before `recovered_at` does not count, because no attempt may have been possible.
    pub(super) fn is_discardable(&self, recovered_at: WallMillis, now: WallMillis) -> bool {
        now.0.saturating_sub(self.accepted_at.max(recovered_at).0) > EXPIRY_MS
            || self.size_bytes > REQUEST_BYTES_MAX as u64
    }
}

/// Stores `request` for `peer`, on behalf of the current actor. Calls for the same peer must not
/// overlap.
#[expect(
    clippy::disallowed_methods,
    reason = "a saved request is not a DICOM instance"
)]
pub(super) async fn push(
    client: &Client,
    peer: &Peer,
    request: &CommitmentRequest,
) -> Result<Entry, PushError> {
    let content = Bytes::from(request.encode());
    let size_bytes = content.len() as u64;
    let prefix = name_prefix(&peer.ae_title);
    // The peer may not be allowed to list objects, so the gateway does that in its own name.
    let without_actor = TraceContext::current().with_actor(None);
    let hold = Hold::begin();
    let check = || has_capacity(client, &peer.tenant, &prefix, size_bytes);
    if !without_actor.attach(hold.run(check)).await? {
        return Err(PushError::Full);
    }
    let random = [client.env().random(), client.env().random()];
    let name = format!("{prefix}{:016x}{:016x}", random[0], random[1]);
    let key = ObjectKey {
        tenant: peer.tenant.clone(),
        location: ObjectLocation::Bucket {
            bucket: bucket()?,
            name: name.parse().map_err(internal_error)?,
        },
    };
    let header = PutHeader::new(key.clone(), SCRATCH);
    let source = Source::from(content);
    let output = hold
        .run(|| client.put(header.clone(), &source, &|_| {}))
        .await?;
    Ok(Entry {
        key,
        version: output.receipt.version,
        size_bytes,
        accepted_at: wall_now(),
    })
}

/// One page of the stored requests of a tenant.
pub(super) struct Page {
    pub entries: Vec<Entry>,
    /// The token for the next page, or empty if this is the last page.
    pub next_page_token: Vec<u8>,
}

/// Lists the requests whose names start with `prefix`.
pub(super) async fn list(
    client: &Client,
    tenant: &Tenant,
    prefix: &str,
    page_token: Vec<u8>,
) -> Result<Page, RequestError> {
    let scope = ListScope::Bucket {
        bucket: bucket()?,
        prefix: prefix.to_owned(),
    };
    let page = client.list_in_tenant(tenant, scope, page_token).await?;
    let entries = page.versions.iter().filter_map(Entry::from_version);
    Ok(Page {
        entries: entries.collect(),
        next_page_token: page.next_page_token,
    })
}

/// Reads the stored form of a request.
#[expect(
    clippy::disallowed_methods,
    reason = "a saved request is not a DICOM instance"
)]
pub(super) async fn read(client: &Client, entry: &Entry) -> Result<Bytes, RequestError> {
    // A later version could be larger than the one whose size was checked.
    let query = GetQuery {
        version: Some(entry.version),
        ..GetQuery::whole(entry.key.clone())
    };
    client.get(query).await?.bytes().await
}

/// Deletes a request. Naming the version makes the `writer` role sufficient.
pub(super) async fn remove(client: &Client, entry: &Entry) {
    match client.delete(entry.key.clone(), Some(entry.version)).await {
        Err(error) if error.class != Class::NotFound => {
            // The report may be sent again, which is harmless.
            tracing::warn!(key = %entry.key, %error, "cannot delete a storage commitment request; will retry");
        }
        _ => {}
    }
}

/// Returns the prefix of the names of a peer's requests. Different AE titles have different
/// prefixes, so that a peer cannot use the capacity or receive the reports of another peer.
pub(super) fn name_prefix(ae_title: &str) -> String {
    let mut prefix = String::new();
    for byte in ae_title.bytes() {
        if byte.is_ascii_alphanumeric() {
            prefix.push(char::from(byte));
        } else {
            // Writing to a string cannot fail.
            let _ = write!(prefix, "_{byte:02x}");
        }
    }
    prefix.push('/');
    prefix
}

async fn has_capacity(
    client: &Client,
    tenant: &Tenant,
    prefix: &str,
    size_bytes: u64,
) -> Result<bool, RequestError> {
    let mut count = 1;
    let mut total_bytes = size_bytes;
    let mut page_token = Vec::new();
    loop {
        let page = list(client, tenant, prefix, page_token).await?;
        count += page.entries.len();
        for entry in &page.entries {
            total_bytes = total_bytes.saturating_add(entry.size_bytes);
        }
        if count > PENDING_MAX || total_bytes > PENDING_BYTES_MAX {
            return Ok(false);
        }
        if page.next_page_token.is_empty() {
            return Ok(true);
        }
        page_token = page.next_page_token;
    }
}

fn bucket() -> Result<BucketName, RequestError> {
    COMMITMENTS_BUCKET.parse().map_err(internal_error)
}

fn internal_error(error: impl std::fmt::Display) -> RequestError {
    let message = format!("cannot name a storage commitment request: {error}");
    RequestError::new(Class::Bug, ErrorCode::Internal, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(ae_title: &str, size_bytes: u64) -> Entry {
        let key = format!("main/@{COMMITMENTS_BUCKET}/{}0123", name_prefix(ae_title));
        Entry {
            key: key.parse().expect("a key"),
            version: VersionNumber(1),
            size_bytes,
            accepted_at: WallMillis(0),
        }
    }

    #[test]
    fn similar_ae_titles_have_different_prefixes() {
        assert_eq!(entry("CT 1", 1).name_prefix(), Some("CT_201/"));
        assert_eq!(entry("CT_201", 1).name_prefix(), Some("CT_5f201/"));
        assert_eq!(entry("CT/1", 1).name_prefix(), Some("CT_2f1/"));
    }

    #[test]
    fn old_or_oversized_request_is_discardable() {
        let size_bytes_max = REQUEST_BYTES_MAX as u64;
        for (size_bytes, recovered_ms, now_ms, expected) in [
            (size_bytes_max, 0, EXPIRY_MS, false),
            (1, 0, EXPIRY_MS + 1, true),
            (1, 2 * EXPIRY_MS, 3 * EXPIRY_MS, false),
            (size_bytes_max + 1, 0, 0, true),
        ] {
            let recovered_at = WallMillis(recovered_ms);
            let now = WallMillis(now_ms);
            let entry = entry("CT1", size_bytes);
            assert_eq!(entry.is_discardable(recovered_at, now), expected);
        }
    }
}
