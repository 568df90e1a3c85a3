//! The handlers of the store-and-forward queue.
//!
//! # Invariants
//!
//! - Attributes and content are returned only after the access has been recorded.
//! - An entry is deleted only if this node's replica contains the instance, or after the audit log
//!   has a record that a curator discarded it.
//! - Only a curator can read a quarantined entry, because it may belong to an erased patient.

mod catalog_checks;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pacsvault_authz::{GrantScope, Permission};
use pacsvault_catalog::{erasure, retention};
use pacsvault_keys::queue::EntryKey;
use pacsvault_model::{
    catalog::erasure::ErasurePoint,
    checksum::crc32c,
    ids::{ObjectKey, ObjectScope, Tenant, WriteId},
    limits::ATTRIBUTES_BYTES_MAX,
    queue::{CHUNK_BYTES_MAX, CHUNK_CONTENT_BYTES, EntryName, last_chunk_index},
    wire::{
        InvalidField, copy_bytes, parse, parse_fixed, parse_optional_text, parse_text, required,
        v1::{self, forward_queue_entry_request::Step},
    },
};
use pacsvault_ports::{
    env::blocking,
    peer::{Class, ErrorCode, Method, RequestError, rejection_to_error},
    worker::{self, Worker, WorkerState},
};
use pacsvault_site::queue::{Entry, QueueStore};

use crate::{
    context::{Authorized, Permit, RequestContext},
    error::Error,
    local::LocalNode,
};

/// The maximum size of the encrypted details of an entry.
const DETAILS_BYTES_MAX: usize = 2 * ATTRIBUTES_BYTES_MAX;
/// The number of entries in a page. With the largest details, they have 8 MiB.
const PAGE_ENTRIES: usize = 256;
const RECLAIM_INTERVAL: Duration = Duration::from_secs(60);

pub async fn write(
    context: &RequestContext<'_>,
    mut request: v1::WriteQueueEntryRequest,
) -> Result<Authorized<v1::WriteQueueEntryResponse>, Error> {
    let name: EntryName = parse("name", request.name.take())?;
    let permit = require_in_tenant(context, Method::WriteQueueEntry, &name.tenant).await?;
    check_chunk(&request)?;
    let node = context.node;
    let mut record = None;
    if let Some(manifest) = request.manifest.take() {
        let key: ObjectKey = parse_text("manifest.key", &manifest.key)?;
        if key.tenant != name.tenant || key.instance().is_none() {
            let rule = "must identify a DICOM instance in the tenant of the entry";
            return Err(InvalidField::new("manifest.key", rule).into());
        }
        let event = context.describe_access("queue", [ObjectScope::containing(&key)]);
        context.record(event).await?;
        let keyring = node.parts.keys.for_read().ok();
        let id = name.id;
        let described = node.scan(move |view| {
            catalog_checks::describe_arrival(view, keyring.as_deref(), &key, id, &manifest)
        });
        record = Some(v1::QueueRecord {
            gateway: context.caller.to_string(),
            ..described.await?
        });
    }
    run_blocking(node, move |store| {
        store.write(&name, request.chunk_index, &request.data, record)
    })
    .await?;
    Ok(Authorized::new(permit, v1::WriteQueueEntryResponse {}))
}

pub async fn list(
    context: &RequestContext<'_>,
    request: v1::ListQueueRequest,
) -> Result<Authorized<v1::QueuePage>, Error> {
    let scope: ObjectScope = parse_text("scope", &request.scope)?;
    let permission = Method::ListQueue.permission();
    let key: Option<ObjectKey> = parse_optional_text("key", &request.key)?;
    let mut page = v1::QueuePage::default();
    // A caller without access receives an empty page, whether or not the scope has entries.
    if context.is_allowed(permission, GrantScope::from_object_scope(&scope)) {
        let view = context.node.view()?;
        let is_visible = |entry: &Entry| {
            Ok(entry.quarantine_code().is_none()
                && !catalog_checks::is_erased(view.as_ref(), entry)?)
        };
        page = read_page(
            context.node,
            &scope,
            key.as_ref(),
            &request.page_token,
            is_visible,
        )?;
    }
    if page == v1::QueuePage::default() {
        return Ok(Authorized::new(
            context.require_not_blocked(permission).await?,
            page,
        ));
    }
    let permit = context.require(permission, Some(&scope)).await?;
    let mut studies = BTreeSet::new();
    for manifest in page
        .entries
        .iter()
        .filter_map(|entry| entry.manifest.as_ref())
    {
        studies.insert(ObjectScope::containing(&parse_text("key", &manifest.key)?));
    }
    if !studies.is_empty() {
        context
            .record(context.describe_access("list", studies))
            .await?;
    }
    Ok(Authorized::new(permit, page))
}

/// Lists entries without their attributes. This needs neither a leader nor an audit record, so that
/// an operator can inspect the queue of an isolated site.
pub async fn inspect(
    context: &RequestContext<'_>,
    request: v1::InspectQueueRequest,
) -> Result<Authorized<v1::QueuePage>, Error> {
    let scope = ObjectScope::for_tenant(&parse_text("tenant", &request.tenant)?);
    let permission = Method::InspectQueue.permission();
    let mut page = read_page(context.node, &scope, None, &request.page_token, |_| {
        Ok(true)
    })?;
    // Every gateway polls the queue. One that cannot store must not cause a denial each time.
    let permit = if page.entries.is_empty() {
        context.require_not_blocked(permission).await?
    } else {
        context.require(permission, Some(&scope)).await?
    };
    for manifest in page
        .entries
        .iter_mut()
        .filter_map(|entry| entry.manifest.as_mut())
    {
        manifest.details.clear();
    }
    Ok(Authorized::new(permit, page))
}

pub async fn read(
    context: &RequestContext<'_>,
    request: v1::ReadQueueEntryRequest,
) -> Result<Authorized<v1::ReadQueueEntryResponse>, Error> {
    let node = context.node;
    let entry = store(node)?.entry(&parse("name", request.name)?)?;
    let permit = authorize_read(context, &entry).await?;
    let index = request.chunk_index;
    let name = entry.name.clone();
    let mut data = run_blocking(node, move |store| store.read(&name, index)).await?;
    if request.decrypt {
        let key = required("key", entry.key.as_ref())?;
        let manifest = required("manifest", entry.record.manifest.as_ref())?;
        let keyring = node.parts.keys.for_read()?;
        let is_last = index == last_chunk_index(manifest.size_bytes);
        data = EntryKey::new(&keyring, key, entry.name.id)?.decrypt_chunk(index, is_last, &data)?;
    }
    Ok(Authorized::new(permit, v1::ReadQueueEntryResponse { data }))
}

pub async fn forward(
    context: &RequestContext<'_>,
    request: v1::ForwardQueueEntryRequest,
) -> Result<Authorized<v1::ForwardQueueEntryResponse>, Error> {
    let name: EntryName = parse("name", request.name)?;
    let permit = require_in_tenant(context, Method::ForwardQueueEntry, &name.tenant).await?;
    let node = context.node;
    node.wait_for_acknowledged_writes().await?;
    let entry = store(node)?.entry(&name)?;
    let is_erased = catalog_checks::is_erased(node.view()?.as_ref(), &entry)?;
    let mut response = v1::ForwardQueueEntryResponse::default();
    match required("step", request.step)? {
        // The other copy may not know the patient's prior studies, so the gateway must quarantine both.
        Step::Claim(_) if is_erased => {
            let text = format!(
                "cannot forward queue entry {}: its study or patient has been erased; review it \
                 with `pacsvault gateway queue list`",
                name.id
            );
            return Err(
                RequestError::new(Class::Reject, ErrorCode::ErasedWhileQueued, text).into(),
            );
        }
        Step::Claim(_) | Step::RejectionCode(_) if entry.quarantine_code().is_some() => {}
        Step::Claim(_) => {
            let obstacle = catalog_checks::obstacle(node.view()?.as_ref(), &entry)?;
            if let Some(code) = obstacle {
                quarantine(context, &entry, code).await?;
            } else {
                authorize_read(context, &entry).await?;
                response.is_busy = !store(node)?.claim(&name);
                if !response.is_busy {
                    response.manifest.clone_from(&entry.record.manifest);
                }
            }
        }
        Step::RejectionCode(code) => {
            let code = ErrorCode::from_name(&code).unwrap_or(ErrorCode::Unrecognized);
            quarantine(context, &entry, code).await?;
        }
        Step::Commit(commit) => {
            catalog_checks::verify_commit(node.view()?.as_ref(), &entry, &commit)?;
            if commit.is_equivalent || entry.key.is_none() {
                // This node cannot verify the gateway's comparison, so it records who made it.
                record_change(context, &entry, "queue-duplicate", "").await?;
            }
            run_blocking(node, move |store| store.remove(&name)).await?;
        }
    }
    Ok(Authorized::new(permit, response))
}

pub async fn retry(
    context: &RequestContext<'_>,
    request: v1::RetryQueueEntryRequest,
) -> Result<Authorized<v1::RetryQueueEntryResponse>, Error> {
    let name: EntryName = parse("name", request.name)?;
    let permit = require_in_tenant(context, Method::RetryQueueEntry, &name.tenant).await?;
    let node = context.node;
    let entry = store(node)?.entry(&name)?;
    let mut overridden_erasure = entry.state.overridden_erasure;
    let mut note = "";
    if request.override_erasure {
        overridden_erasure = Some(erasure::latest(node.view()?.as_ref())?.into());
        note = "override-erasure";
    }
    record_change(context, &entry, "queue-retry", note).await?;
    let released = v1::QueueState {
        quarantine_code: String::new(),
        is_reviewed: entry.state.is_reviewed
            || entry.quarantine_code() == Some(ErrorCode::ChangedWhileQueued.as_str()),
        overridden_erasure,
    };
    run_blocking(node, move |store| {
        store.update_state(&name, |state| *state = released)
    })
    .await?;
    Ok(Authorized::new(permit, v1::RetryQueueEntryResponse {}))
}

pub async fn discard(
    context: &RequestContext<'_>,
    request: v1::DiscardQueueEntryRequest,
) -> Result<Authorized<v1::DiscardQueueEntryResponse>, Error> {
    let name: EntryName = parse("name", request.name)?;
    let permit = require_in_tenant(context, Method::DiscardQueueEntry, &name.tenant).await?;
    let entry = store(context.node)?.entry(&name)?;
    let Some(code) = entry.quarantine_code() else {
        let text = format!(
            "cannot discard queue entry {}: it is not quarantined; wait until it has been \
             forwarded, and then delete the instance",
            name.id
        );
        return Err(RequestError::new(Class::Reject, ErrorCode::QueuePending, text).into());
    };
    let hold = retention::hold_blocker(context.node.view()?.as_ref(), &scope_of(&entry))?;
    if let Some(hold) = hold {
        return Err(rejection_to_error(&hold).into());
    }
    record_change(context, &entry, "queue-discard", code).await?;
    run_blocking(context.node, move |store| store.remove(&name)).await?;
    Ok(Authorized::new(permit, v1::DiscardQueueEntryResponse {}))
}

/// Returns a pending location if the queue has instances of the study or patient of `erased`.
pub async fn erasure_location(
    node: &LocalNode,
    erased: ErasurePoint,
) -> Result<Option<v1::ErasureLocation>, Error> {
    let entries = node.parts.queue.as_ref().map(|store| store.entries());
    let Some(entries) = entries.filter(|entries| !entries.is_empty()) else {
        return Ok(None);
    };
    let count = node
        .scan(move |view| catalog_checks::count_affected(view, &entries, erased))
        .await?;
    Ok((count > 0).then(|| v1::ErasureLocation {
        kind: v1::ErasureLocationKind::Queue.into(),
        node: node.parts.name.to_string(),
        name: String::new(),
        state: v1::ErasureLocationState::Pending.into(),
        detail: format!(
            "queued instances that may belong to the study or its patient: {count}; review them \
             with `pacsvault gateway queue list`, and repeat a patient erasure when they are resolved"
        ),
        expected_gone_millis: None,
    }))
}

/// Periodically reclaims abandoned uploads. Returns only if the node has no queue.
pub async fn reclaim_periodically(node: &LocalNode) {
    if node.parts.queue.is_some() {
        worker::run(node.parts.env.as_ref(), ReclaimWorker(node)).await;
    }
}

struct ReclaimWorker<'a>(&'a LocalNode);

impl Worker for ReclaimWorker<'_> {
    const NAME: &'static str = "queue-reclamation";

    fn interval(&self) -> Duration {
        RECLAIM_INTERVAL
    }

    async fn work(&mut self) -> Result<WorkerState, RequestError> {
        // The queue reports a failed disk as a warning.
        let _ = run_blocking(self.0, QueueStore::reclaim_abandoned_uploads).await;
        Ok(WorkerState::Idle)
    }
}

fn check_chunk(request: &v1::WriteQueueEntryRequest) -> Result<(), InvalidField> {
    let mut expected_bytes = CHUNK_BYTES_MAX as u64;
    if let Some(manifest) = &request.manifest {
        parse_fixed::<32>("manifest.content_id", &manifest.content_id)?;
        if manifest.details.len() > DETAILS_BYTES_MAX {
            let rule = format!("must be at most {DETAILS_BYTES_MAX} bytes long");
            return Err(InvalidField::new("manifest.details", rule));
        }
        if request.chunk_index != last_chunk_index(manifest.size_bytes) {
            return Err(InvalidField::new(
                "manifest",
                "must accompany the last chunk",
            ));
        }
        let content_bytes = manifest.size_bytes - request.chunk_index * CHUNK_CONTENT_BYTES as u64;
        expected_bytes -= CHUNK_CONTENT_BYTES as u64 - content_bytes;
    }
    if request.data.len() as u64 != expected_bytes || crc32c(&request.data) != request.crc32c {
        let rule = format!("must be {expected_bytes} bytes long and match its checksum");
        return Err(InvalidField::new("data", rule));
    }
    Ok(())
}

fn read_page(
    node: &LocalNode,
    scope: &ObjectScope,
    key: Option<&ObjectKey>,
    token: &[u8],
    is_visible: impl Fn(&Entry) -> Result<bool, Error>,
) -> Result<v1::QueuePage, Error> {
    let mut page = v1::QueuePage::default();
    let Some(store) = &node.parts.queue else {
        return Ok(page);
    };
    let after = match token {
        [] => None,
        token => Some(WriteId(parse_fixed("page_token", token)?)),
    };
    let entries = store.page(scope, key, after, PAGE_ENTRIES);
    for entry in &entries {
        if !is_visible(entry)? {
            continue;
        }
        page.entries.push(v1::QueueEntry {
            id: copy_bytes(&entry.name.id.0),
            manifest: entry.record.manifest.clone(),
            quarantine_code: entry.quarantine_code().unwrap_or_default().to_owned(),
        });
    }
    if let Some(last) = entries.get(PAGE_ENTRIES - 1) {
        page.next_page_token = copy_bytes(&last.name.id.0);
    }
    Ok(page)
}

/// Authorizes and records a read. A gateway that can only store can still read the entries that it
/// has queued itself, because it must forward them.
async fn authorize_read(context: &RequestContext<'_>, entry: &Entry) -> Result<Permit, Error> {
    let is_own = context.requester.on_behalf_of().is_none()
        && context.caller.to_string() == entry.record.gateway
        && context.is_allowed(Permission::STORE, GrantScope::Tenant(&entry.name.tenant));
    let is_erased = catalog_checks::is_erased(context.node.view()?.as_ref(), entry)?;
    let permission = if is_erased || entry.quarantine_code().is_some() {
        Permission::READ_HISTORY
    } else if is_own {
        Permission::STORE
    } else {
        Method::ReadQueueEntry.permission()
    };
    let scope = scope_of(entry);
    let permit = context.require(permission, Some(&scope)).await?;
    let mut event = context.describe_access("read", [scope]);
    if !event.recipient.is_empty() {
        event.action = "export".to_owned();
    }
    context.record(event).await?;
    Ok(permit)
}

async fn quarantine(
    context: &RequestContext<'_>,
    entry: &Entry,
    code: ErrorCode,
) -> Result<(), Error> {
    record_change(context, entry, "queue-quarantine", code.as_str()).await?;
    let name = entry.name.clone();
    run_blocking(context.node, move |store| {
        store.update_state(&name, |state| state.quarantine_code = code.to_string())
    })
    .await?;
    tracing::warn!(entry = %entry.name.id, %code, "quarantined a queued instance");
    Ok(())
}

async fn record_change(
    context: &RequestContext<'_>,
    entry: &Entry,
    action: &str,
    note: &str,
) -> Result<(), Error> {
    let mut event = context.describe_access(action, [scope_of(entry)]);
    let mut words = vec![entry.name.id.to_string()];
    let instance = entry.key.as_ref().and_then(ObjectKey::instance);
    words.extend(instance.map(ToString::to_string));
    words.extend((!note.is_empty()).then(|| note.to_owned()));
    event.detail = words.join(" ");
    context.record(event).await
}

async fn require_in_tenant(
    context: &RequestContext<'_>,
    method: Method,
    tenant: &Tenant,
) -> Result<Permit, Error> {
    let scope = ObjectScope::for_tenant(tenant);
    context.require(method.permission(), Some(&scope)).await
}

fn scope_of(entry: &Entry) -> ObjectScope {
    match &entry.key {
        Some(key) => ObjectScope::containing(key),
        None => ObjectScope::for_tenant(&entry.name.tenant),
    }
}

fn store(node: &LocalNode) -> Result<&Arc<QueueStore>, RequestError> {
    node.parts.queue.as_ref().ok_or_else(|| {
        let text = "this node has no store-and-forward queue; use another node";
        RequestError::new(Class::Retry, ErrorCode::QueueUnavailable, text)
    })
}

async fn run_blocking<T: Send + 'static>(
    node: &LocalNode,
    operation: impl FnOnce(&QueueStore) -> Result<T, RequestError> + Send + 'static,
) -> Result<T, RequestError> {
    let store = store(node)?.clone();
    let result = blocking(node.parts.env.as_ref(), move || operation(&store)).await;
    result.ok_or_else(|| {
        RequestError::new(
            Class::Unknown,
            ErrorCode::ShuttingDown,
            "the node is shutting down",
        )
    })?
}
