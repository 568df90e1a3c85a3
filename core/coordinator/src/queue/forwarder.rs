//! Forwards queued instances through the normal write path.
//!
//! An attempt claims an entry, stores its content, and reports the result to every copy. It can stop
//! at any point and can run in several gateways concurrently, because the catalog deduplicates a
//! repeated write and each node verifies the commit before it deletes its copy.
//!
//! # Invariants
//!
//! The write counts as having started before the claim. An erasure is therefore either seen by the
//! node that grants the claim, or cancels the write like any other write that is in progress.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_keys::queue::EntryKey;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Digest, ObjectKey, Tenant, VersionNumber, WallMillis},
    wire::{
        Parsed, parse_fixed, parse_optional_text, required, v1,
        v1::forward_queue_entry_request::Step,
    },
};
use pacsvault_ports::{
    BoxFuture,
    peer::{Class, ErrorCode, Freshness, RequestError},
    trace_context::{Actor, TraceContext},
};

use super::{
    client::{Entry, QueueClient},
    nodes::{Caller, REQUEST_TIMEOUT, Reach, invalid_entry},
    reader::Content,
};
use crate::{coordinator::Coordinator, request::PutHeader};

/// The number of instances that one pass forwards concurrently.
const CONCURRENT_WRITES: usize = 8;

/// A queued instance that is to be stored.
pub struct Delivery {
    /// The header of the write, with the size and digest of the content and with `started_at`.
    pub header: PutHeader,
    pub sender: v1::QueueSender,
    pub content: Content,
}

/// The version with which a [`Delivery`] was acknowledged.
#[derive(Debug, Clone)]
pub struct Stored {
    /// The catalog key of the pending version, if the instance became one.
    pub pending_key: Option<String>,
    pub version: VersionNumber,
    /// Whether the version has the same content with other bytes, or under another key.
    pub is_equivalent: bool,
}

/// The normal write path.
pub trait Destination: Send + Sync {
    /// Stores an instance as the current actor, which is its original sender. An error of class
    /// `Reject` that concerns the instance quarantines it.
    fn store(&self, delivery: Delivery) -> BoxFuture<'_, Result<Stored, RequestError>>;
}

impl Destination for Coordinator {
    fn store(&self, mut delivery: Delivery) -> BoxFuture<'_, Result<Stored, RequestError>> {
        Box::pin(async move {
            let mut upload = self.begin_put(delivery.header);
            while let Some(bytes) = delivery.content.try_next().await? {
                upload.write(bytes).await?;
            }
            Ok(Stored {
                pending_key: None,
                version: upload.finish().await?.committed.version,
                is_equivalent: false,
            })
        })
    }
}

/// Tries once to forward each queued instance of `tenant`, and returns how many were stored.
///
/// # Errors
///
/// Returns a temporary error after all other entries have been tried. The affected entries stay
/// queued for the next pass. A rejection by the storage quota ends the pass early and takes
/// precedence over other errors, because each rejected write leaves its shards on the volumes.
pub async fn forward(
    client: &QueueClient,
    tenant: &Tenant,
    reach: Reach,
    destination: &dyn Destination,
) -> Result<usize, RequestError> {
    let mut entries_by_key: BTreeMap<Option<ObjectKey>, Vec<Entry>> = BTreeMap::new();
    for entry in client.entries(tenant, reach).await?.entries {
        if entry.quarantine_code().is_none() {
            entries_by_key
                .entry(entry.key.clone())
                .or_default()
                .push(entry);
        }
    }
    if entries_by_key.is_empty() {
        return Ok(0);
    }
    client
        .cluster()
        .options
        .keys
        .for_write()?
        .check_tenant(tenant)?;
    client
        .cluster()
        .catalog
        .call(Freshness::Linearizable)
        .await?;
    let quota_error = OnceLock::new();
    let forwarder = Forwarder {
        client,
        destination,
        quota_error: &quota_error,
    };
    let results: Vec<Result<usize, RequestError>> = stream::iter(entries_by_key.into_values())
        .map(move |entries| forwarder.forward_in_order(entries))
        .buffer_unordered(CONCURRENT_WRITES)
        .boxed()
        .collect()
        .await;
    if let Some(error) = quota_error.get() {
        return Err(error.clone());
    }
    results.into_iter().sum()
}

enum Claim {
    Granted(v1::QueueManifest),
    /// Another gateway is forwarding the entry.
    Busy,
    /// Every copy has been deleted or quarantined.
    Resolved,
}

#[derive(Clone, Copy)]
struct Forwarder<'a> {
    client: &'a QueueClient,
    destination: &'a dyn Destination,
    /// The first rejection of this pass by the tenant's storage quota.
    quota_error: &'a OnceLock<RequestError>,
}

impl Forwarder<'_> {
    /// Forwards the entries of one key in their order of arrival.
    async fn forward_in_order(self, entries: Vec<Entry>) -> Result<usize, RequestError> {
        let mut stored_count = 0;
        for entry in &entries {
            if self.quota_error.get().is_some() {
                break;
            }
            let started_at = self.client.cluster().env.wall();
            let manifest = match self.claim(entry).await? {
                Claim::Granted(manifest) => manifest,
                Claim::Busy => break,
                Claim::Resolved => continue,
            };
            let step = match self.store(entry, &manifest, started_at).await {
                Ok(stored) => {
                    stored_count += 1;
                    Step::Commit(v1::QueueCommit {
                        key: stored.pending_key.unwrap_or(manifest.key),
                        version: stored.version.0,
                        is_equivalent: stored.is_equivalent,
                    })
                }
                Err(error) if is_permanent(&error) => {
                    tracing::warn!(entry = %entry.id, %error, "a queued instance was rejected");
                    Step::RejectionCode(error.code.to_string())
                }
                Err(error) if error.code == ErrorCode::StorageQuotaExceeded => {
                    return Err(self.quota_error.get_or_init(|| error).clone());
                }
                Err(error) => return Err(error),
            };
            entry
                .send_to_copies(self.client, request(entry, step))
                .await?;
        }
        Ok(stored_count)
    }

    /// Claims the copies, in the same order as every other gateway. One grant is sufficient, unless
    /// another node reports an erasure.
    async fn claim(self, entry: &Entry) -> Result<Claim, RequestError> {
        let caller = Caller::current(self.client.cluster());
        let mut result = Ok(Claim::Resolved);
        let mut granted = None;
        for copy in &entry.copies {
            let claim = request(entry, Step::Claim(v1::QueueClaim {}));
            match caller.call(&copy.target, claim, REQUEST_TIMEOUT).await {
                Ok(response) if response.is_busy && granted.is_none() => return Ok(Claim::Busy),
                Ok(response) => granted = granted.or(response.manifest),
                Err(error) if error.code == ErrorCode::ErasedWhileQueued => {
                    let rejection = request(entry, Step::RejectionCode(error.code.to_string()));
                    entry.send_to_copies(self.client, rejection).await?;
                    return Ok(Claim::Resolved);
                }
                Err(error) if error.class == Class::NotFound => {}
                Err(error) => result = Err(error),
            }
        }
        granted.map_or(result, |manifest| Ok(Claim::Granted(manifest)))
    }

    async fn store(
        self,
        entry: &Entry,
        manifest: &v1::QueueManifest,
        started_at: WallMillis,
    ) -> Result<Stored, RequestError> {
        let key = required("key", entry.key.as_ref()).map_err(invalid_entry)?;
        let keyring = self.client.cluster().options.keys.for_read()?;
        let details = EntryKey::new(&keyring, key, entry.id)?.decrypt_details(manifest)?;
        let mut header = put_header(key, &details).map_err(invalid_entry)?;
        header.declared_size_bytes = Some(manifest.size_bytes);
        header.started_at = Some(started_at);
        let read_error = Arc::new(OnceLock::new());
        let shared_error = read_error.clone();
        let content = entry
            .read(self.client)
            .map_err(move |error: RequestError| shared_error.get_or_init(|| error).clone());
        let delivery = Delivery {
            header,
            sender: details.sender.unwrap_or_default(),
            content: content.boxed(),
        };
        let sender = Actor {
            client: details.client,
            client_endpoint: details.client_endpoint.parse().unwrap_or_default(),
            ..Actor::default()
        };
        let context = TraceContext::current().with_actor(Some(sender));
        let result = context.attach(self.destination.store(delivery)).await;
        // A failure to read the queue must not be mistaken for a rejection of the instance.
        match read_error.get().cloned() {
            Some(error) if error.class == Class::Corrupt => Err(error),
            Some(error) => Err(RequestError {
                class: Class::Retry,
                ..error
            }),
            None => result,
        }
    }
}

fn put_header(key: &ObjectKey, details: &v1::QueueDetails) -> Parsed<PutHeader> {
    let mut header = PutHeader::new(key.clone(), details.media_type.clone());
    header.attributes = details
        .attributes
        .iter()
        .cloned()
        .map(Attribute::from)
        .collect();
    header.profile = parse_optional_text("profile", &details.profile)?;
    header.declared_digest = Some(Digest(parse_fixed("digest", &details.digest)?));
    Ok(header)
}

fn request(entry: &Entry, step: Step) -> Box<v1::ForwardQueueEntryRequest> {
    Box::new(v1::ForwardQueueEntryRequest {
        name: Some((&entry.name()).into()),
        step: Some(step),
    })
}

/// Returns whether another attempt would fail in the same way until an operator acts.
fn is_permanent(error: &RequestError) -> bool {
    match error.class {
        Class::Reject => !error.is_temporary_rejection(),
        Class::NotFound | Class::Corrupt => true,
        Class::Retry | Class::Unknown | Class::Exhausted | Class::Bug => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_stays_queued_while_its_tenant_is_out_of_storage_quota() {
        let error = RequestError::new(Class::Reject, ErrorCode::StorageQuotaExceeded, "");
        assert!(!is_permanent(&error));
    }
}
