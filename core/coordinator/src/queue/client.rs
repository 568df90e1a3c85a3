//! Presents the queues of several nodes as one.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, future::join_all, stream};
use pacsvault_keys::{Keyring, queue::EntryKey};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{Digest, NodeId, NodeName, ObjectKey, ObjectScope, Tenant, Uid, WriteId},
    layout::Node,
    queue::EntryName,
    wire::{parse_fixed, required, v1},
};
use pacsvault_ports::{
    env::blocking,
    peer::{Call, Class, RequestError, Target},
};

use super::{
    nodes::{Caller, REQUEST_TIMEOUT, Reach, invalid_entry, members},
    reader::{self, Content, Source},
    upload::{COPIES, QueueUpload},
};
use crate::{
    cluster::{Cluster, shutdown_error},
    cluster_state::rpc_target,
    coordinator::Coordinator,
    request::PutHeader,
};

/// The timeout for a page of a listing. A node that exceeds it becomes a suspect.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// A bound on the pages of one node, which exceeds the number that a full queue has.
const PAGES_MAX: usize = 2_048;
/// The memory of a listed copy, without its details.
const ROW_OVERHEAD_BYTES: usize = 768;

/// Reserves the given number of additional bytes.
type Charge = Arc<dyn Fn(u64) -> Result<(), RequestError> + Send + Sync>;

/// Uses the queues on behalf of the current actor. It has no state of its own.
#[derive(Clone)]
pub struct QueueClient {
    coordinator: Coordinator,
    charge: Charge,
}

/// An instance that is waiting to be forwarded, with its decrypted description.
#[derive(Debug, Clone)]
pub struct QueuedInstance {
    pub id: WriteId,
    pub key: ObjectKey,
    pub size_bytes: u64,
    /// The BLAKE3 digest of the content.
    pub digest: Digest,
    pub media_type: String,
    pub attributes: Vec<Attribute>,
    /// The content ID that the stored version will have.
    pub content_id: Digest,
}

/// The entries of the nodes that responded, oldest first.
#[derive(Debug, Default)]
pub struct Inventory {
    pub entries: Vec<Entry>,
    /// The nodes whose entries are unknown.
    pub failures: Vec<(NodeId, RequestError)>,
    responding_nodes: usize,
}

/// A queued or quarantined instance, with all of its known copies.
#[derive(Debug, Clone)]
pub struct Entry {
    pub id: WriteId,
    /// The key of the instance, or `None` if the record of every copy is corrupt.
    pub key: Option<ObjectKey>,
    pub size_bytes: u64,
    pub copies: Vec<EntryCopy>,
    tenant: Tenant,
    manifest: v1::QueueManifest,
}

/// One node's copy of an entry.
#[derive(Debug, Clone)]
pub struct EntryCopy {
    pub node: NodeName,
    pub quarantine_code: Option<String>,
    pub(super) target: Target,
}

impl QueueClient {
    pub fn new(coordinator: &Coordinator) -> Self {
        Self {
            coordinator: coordinator.clone(),
            charge: Arc::new(|_| Ok(())),
        }
    }

    /// Calls `charge` with the bytes that each page of a listing needs. An error counts as a
    /// failure of the node that returned the page.
    #[must_use]
    pub fn with_memory_limit(
        self,
        charge: impl Fn(u64) -> Result<(), RequestError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            charge: Arc::new(charge),
            ..self
        }
    }

    /// Starts to queue an instance with the key, media type, attributes and profile of `header`.
    ///
    /// # Errors
    ///
    /// Fails if this process has no site or lacks the keys of the tenant.
    pub async fn begin(
        &self,
        header: PutHeader,
        sender: v1::QueueSender,
    ) -> Result<QueueUpload, RequestError> {
        QueueUpload::begin(Caller::current(self.cluster()), header, sender).await
    }

    /// Returns the oldest queued instance of each key in this site, sorted by key. Quarantined
    /// entries are omitted. A node that fails is skipped, because its entries have a second copy.
    ///
    /// # Errors
    ///
    /// Fails if no node of the site responds, if a study may be incomplete, or if keys are missing.
    pub async fn list(
        &self,
        tenant: &Tenant,
        study: Option<&Uid>,
    ) -> Result<Vec<QueuedInstance>, RequestError> {
        let scope = match study {
            Some(study) => ObjectScope::for_study(tenant, study.clone()),
            None => ObjectScope::for_tenant(tenant),
        };
        self.list_matching(scope, String::new()).await
    }

    /// Returns the oldest queued instance with `key` in this site.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::list`].
    pub async fn find(&self, key: &ObjectKey) -> Result<Option<QueuedInstance>, RequestError> {
        let scope = ObjectScope::containing(key);
        Ok(self.list_matching(scope, key.to_string()).await?.pop())
    }

    async fn list_matching(
        &self,
        scope: ObjectScope,
        key: String,
    ) -> Result<Vec<QueuedInstance>, RequestError> {
        let tenant = &scope.tenant;
        let is_study = scope.study().is_some() && key.is_empty();
        let scope_name = scope.to_string();
        let request = move |page_token: Bytes| {
            Box::new(v1::ListQueueRequest {
                scope: scope_name.clone(),
                key: key.clone(),
                page_token,
            })
        };
        let mut nodes = members(self.cluster(), Reach::Site).await?;
        let skipped = self.skip_one_suspect(&mut nodes);
        let mut inventory = self.collect(tenant, &nodes, request).await?;
        for (id, error) in &inventory.failures {
            if let Some(node) = nodes.iter().find(|node| node.id == *id)
                && error.is_connection_failure()
            {
                self.cluster().suspect(node, error);
            }
        }
        inventory.failures.extend(skipped);
        // Both copies of some instances may be missing, and a partial study must not look complete.
        let is_partial_study =
            is_study && !inventory.entries.is_empty() && inventory.failures.len() >= COPIES;
        for (_, error) in inventory.failures {
            if error.is_denial() || is_partial_study || inventory.responding_nodes == 0 {
                return Err(error);
            }
        }
        let entries = inventory.entries;
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let keyring = self.coordinator.keyring()?;
        keyring.check_tenant(tenant)?;
        let decrypt = move || {
            let mut oldest = BTreeMap::new();
            for entry in entries {
                match entry.decrypt(&keyring) {
                    Ok(instance) => {
                        // Only the cluster can allow later content to replace an instance.
                        oldest.entry(instance.key.clone()).or_insert(instance);
                    }
                    Err(error) => {
                        tracing::warn!(entry = %entry.id, %error, "skipped a queue entry")
                    }
                }
            }
            oldest.into_values().collect()
        };
        blocking(self.cluster().env.as_ref(), decrypt)
            .await
            .ok_or_else(shutdown_error)
    }

    /// Reads a range of an instance, or up to its end if `len_bytes` is `None`. If the entry is
    /// forwarded in the meantime, the read continues from the stored version.
    pub fn read(
        &self,
        instance: &QueuedInstance,
        offset_bytes: u64,
        len_bytes: Option<u64>,
    ) -> Content {
        let source = Source {
            name: EntryName {
                tenant: instance.key.tenant.clone(),
                id: instance.id,
            },
            key: instance.key.clone(),
            size_bytes: instance.size_bytes,
            holders: Vec::new(),
            digest: Some(instance.digest),
        };
        reader::read(&self.coordinator, source, offset_bytes, len_bytes)
    }

    /// Returns all entries of `tenant`, including those in quarantine.
    ///
    /// # Errors
    ///
    /// Fails if the layout is unavailable. The failure of a node is part of the result.
    pub async fn entries(&self, tenant: &Tenant, reach: Reach) -> Result<Inventory, RequestError> {
        let tenant_name = tenant.to_string();
        let request = move |page_token: Bytes| {
            Box::new(v1::InspectQueueRequest {
                tenant: tenant_name.clone(),
                page_token,
            })
        };
        let nodes = members(self.cluster(), reach).await?;
        self.collect(tenant, &nodes, request).await
    }

    pub(super) fn cluster(&self) -> &Arc<Cluster> {
        &self.coordinator.committer.cluster
    }

    /// Removes one unresponsive node, so that not every request waits for it. Its entries have a
    /// second copy.
    fn skip_one_suspect(&self, nodes: &mut Vec<Node>) -> Option<(NodeId, RequestError)> {
        if nodes.len() < COPIES {
            return None;
        }
        let mut failures = self.cluster().links.failures();
        let position = nodes
            .iter()
            .position(|node| failures.contains_key(&node.id))?;
        failures.remove_entry(&nodes.remove(position).id)
    }

    async fn collect<C: Call<Reply = Box<v1::QueuePage>>>(
        &self,
        tenant: &Tenant,
        nodes: &[Node],
        request: impl Fn(Bytes) -> C + Clone,
    ) -> Result<Inventory, RequestError> {
        let caller = Caller::current(self.cluster());
        let mut listings = Vec::new();
        for node in nodes {
            listings.push(read_pages(
                caller.clone(),
                rpc_target(node),
                request.clone(),
                self.charge.clone(),
            ));
        }
        let listings = join_all(listings).await;
        let mut inventory = Inventory::default();
        let mut entries = BTreeMap::new();
        for (node, listing) in nodes.iter().zip(listings) {
            match &listing {
                Ok(_) => inventory.responding_nodes += 1,
                Err(error) => inventory.failures.push((node.id, error.clone())),
            }
            for row in listing.unwrap_or_default() {
                let id = WriteId(parse_fixed("id", &row.id).map_err(invalid_entry)?);
                let entry = entries.entry(id).or_insert_with(|| Entry::new(tenant, id));
                entry.copies.push(EntryCopy {
                    node: node.name.clone(),
                    quarantine_code: Some(row.quarantine_code).filter(|code| !code.is_empty()),
                    target: rpc_target(node),
                });
                if let Some(manifest) = row.manifest {
                    entry.key = manifest.key.parse().ok();
                    entry.size_bytes = manifest.size_bytes;
                    entry.manifest = manifest;
                }
            }
        }
        inventory.entries = entries.into_values().collect();
        Ok(inventory)
    }
}

impl Entry {
    fn new(tenant: &Tenant, id: WriteId) -> Self {
        Self {
            id,
            key: None,
            size_bytes: 0,
            copies: Vec::new(),
            tenant: tenant.clone(),
            manifest: v1::QueueManifest::default(),
        }
    }

    /// Returns the error code for which the entry is quarantined, or `None` while any of its copies
    /// is waiting to be forwarded.
    pub fn quarantine_code(&self) -> Option<&str> {
        // `None` is less than any code.
        self.copies
            .iter()
            .map(|copy| copy.quarantine_code.as_deref())
            .min()?
    }

    /// Reads the content. If this process has no keys, the nodes decrypt it.
    pub fn read(&self, client: &QueueClient) -> Content {
        match self.source() {
            Ok(source) => reader::read(&client.coordinator, source, 0, None),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    /// Releases the entry from quarantine. Unless `override_erasure` is set, an entry of an erased
    /// study or patient is quarantined again.
    ///
    /// # Errors
    ///
    /// Fails if any copy cannot be released. The call can be repeated.
    pub async fn retry(
        &self,
        client: &QueueClient,
        override_erasure: bool,
    ) -> Result<(), RequestError> {
        let request = Box::new(v1::RetryQueueEntryRequest {
            name: Some((&self.name()).into()),
            override_erasure,
        });
        self.send_to_copies(client, request).await
    }

    /// Permanently deletes a quarantined entry.
    ///
    /// # Errors
    ///
    /// Fails if any copy cannot be deleted. The call can be repeated.
    pub async fn discard(&self, client: &QueueClient) -> Result<(), RequestError> {
        let request = Box::new(v1::DiscardQueueEntryRequest {
            name: Some((&self.name()).into()),
        });
        self.send_to_copies(client, request).await
    }

    pub(super) fn name(&self) -> EntryName {
        EntryName {
            tenant: self.tenant.clone(),
            id: self.id,
        }
    }

    /// Sends `request` to every copy, and ignores those that no longer exist.
    pub(super) async fn send_to_copies<C: Call>(
        &self,
        client: &QueueClient,
        request: C,
    ) -> Result<(), RequestError> {
        let caller = Caller::current(client.cluster());
        let mut calls = Vec::new();
        for copy in &self.copies {
            calls.push(caller.call(&copy.target, request.clone(), REQUEST_TIMEOUT));
        }
        let mut errors = join_all(calls).await.into_iter().filter_map(Result::err);
        errors
            .find(|error| error.class != Class::NotFound)
            .map_or(Ok(()), Err)
    }

    fn source(&self) -> Result<Source, RequestError> {
        // Reading a quarantined copy needs a permission that a gateway may not have.
        let is_quarantined = self.quarantine_code().is_some();
        let holders = self
            .copies
            .iter()
            .filter(|copy| is_quarantined || copy.quarantine_code.is_none())
            .map(|copy| copy.target.clone());
        Ok(Source {
            name: self.name(),
            key: required("key", self.key.clone()).map_err(invalid_entry)?,
            size_bytes: self.size_bytes,
            holders: holders.collect(),
            digest: None,
        })
    }

    fn decrypt(&self, keyring: &Keyring) -> Result<QueuedInstance, RequestError> {
        let key = self.source()?.key;
        let details = EntryKey::new(keyring, &key, self.id)?.decrypt_details(&self.manifest)?;
        let digest = Digest(parse_fixed("digest", &details.digest).map_err(invalid_entry)?);
        let content_id = parse_fixed("content_id", &self.manifest.content_id);
        Ok(QueuedInstance {
            id: self.id,
            key,
            size_bytes: self.size_bytes,
            digest,
            media_type: details.media_type,
            attributes: details
                .attributes
                .into_iter()
                .map(Attribute::from)
                .collect(),
            content_id: Digest(content_id.map_err(invalid_entry)?),
        })
    }
}

async fn read_pages<C: Call<Reply = Box<v1::QueuePage>>>(
    caller: Caller,
    target: Target,
    request: impl Fn(Bytes) -> C,
    charge: Charge,
) -> Result<Vec<v1::QueueEntry>, RequestError> {
    let mut rows = Vec::new();
    let mut page_token = Bytes::new();
    for _ in 0..PAGES_MAX {
        let response = caller.call(&target, request(page_token), PAGE_TIMEOUT);
        let page = *response.await?;
        // The details are in memory in both encrypted and decrypted form.
        let manifests = page
            .entries
            .iter()
            .filter_map(|entry| entry.manifest.as_ref());
        let bytes: usize = manifests
            .map(|manifest| ROW_OVERHEAD_BYTES + 3 * manifest.details.len())
            .sum();
        charge(bytes as u64)?;
        rows.extend(page.entries);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(rows)
}
