//! Searches and lists on behalf of a peer, and charges the results to its memory budget.
//!
//! The size of a page is known only after it has arrived. An estimate is therefore reserved for the
//! duration of the request to the cluster, and then replaced with the actual size.

use futures::{FutureExt, future::try_join};
use pacsvault_client::{Client, Mode, v1};
use pacsvault_dicom::view::StudyView;
use pacsvault_gateway_net::budget::{self, Reservation};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{LogIndex, ObjectKey, ObjectScope, Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Find, FindPage, Freshness, List, ListScope, RequestError};

/// The estimate for one row while it is received and decoded. A typical row needs about half.
const ROW_ESTIMATE_BYTES: u64 = 7 << 10;
/// The memory of a version without its attributes and stripes.
const VERSION_MEMORY_BYTES: u64 = 2 << 10;
/// The memory of the record of one stripe.
const STRIPE_MEMORY_BYTES: u64 = 256;
/// The memory of one hidden SOP Instance UID in the view of a study.
const HIDDEN_UID_MEMORY_BYTES: u64 = 128;

/// A study, or one of its series.
#[derive(Clone, Copy)]
pub struct Selection<'a> {
    pub tenant: &'a Tenant,
    pub study: &'a Uid,
    pub series: Option<&'a Uid>,
}

/// What the caller does with the listed instances.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It may not read them.
    Inspect,
    /// It reads them, so the read can be audited together with the listing.
    Read,
}

/// Returns one page of search results, and the reservation for its rows.
///
/// # Errors
///
/// Fails if the search fails or memory is exhausted.
pub async fn search(client: &Client, query: Find) -> Result<(FindPage, Reservation), RequestError> {
    let mut memory = budget::reserve(query.page_size as u64 * ROW_ESTIMATE_BYTES).await?;
    let page = client.search(query).await?;
    let bytes = page.rows.iter().map(|row| attributes_bytes(row)).sum();
    memory.grow_to(bytes).await?;
    memory.shrink_to(bytes);
    Ok((page, memory))
}

/// Returns the current versions of the visible instances in key order, and the view of their study.
/// Both are linearizable. Their memory stays reserved until the current request ends.
///
/// Only the view waits for the leader. Any replica that has reached its log index can then serve
/// the pages of the listing.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn visible_instances(
    client: &Client,
    selection: Selection<'_>,
    intent: Intent,
) -> Result<(Vec<CommittedVersion>, StudyView), RequestError> {
    let Selection {
        tenant,
        study,
        series,
    } = selection;
    let scope = match series {
        Some(series) => ListScope::Series(study.clone(), series.clone()),
        None => ListScope::Study(study.clone()),
    };
    let (mut view, covered_index) = request_view(client, tenant, study, intent).await?;
    let freshness = match covered_index {
        // A node of an earlier release does not report the index.
        LogIndex(0) => Freshness::Linearizable,
        index => Freshness::AtLeast(index),
    };
    let mut versions = instances(client, tenant, scope, freshness).await?;
    if versions.iter().any(|version| version.index > covered_index) {
        view = study_view(client, tenant, study).await?;
    }
    versions.retain(|version| !view.hides(version));
    Ok((versions, view))
}

/// Returns the current version of an instance of `study`, and a view that covers it. The view may
/// hide the instance.
///
/// # Errors
///
/// Fails if the instance does not exist, a request to the cluster fails or memory is exhausted.
pub async fn instance_with_view(
    client: &Client,
    key: &ObjectKey,
    study: &Uid,
) -> Result<(CommittedVersion, StudyView), RequestError> {
    let view = request_view(client, &key.tenant, study, Intent::Inspect);
    // The error of the lookup takes precedence.
    let (version, view) = try_join(client.lookup(key, None), view.map(Ok)).await?;
    let (mut view, covered_index) = view?;
    if version.index > covered_index {
        view = study_view(client, &key.tenant, study).await?;
    }
    Ok((version, view))
}

/// Lists the instances in `scope` from any replica, including the hidden ones. Use the result only
/// as a hint.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn recent_instances(
    client: &Client,
    tenant: &Tenant,
    scope: ListScope,
) -> Result<Vec<CommittedVersion>, RequestError> {
    instances(client, tenant, scope, Freshness::AtLeast(LogIndex(0))).await
}

async fn instances(
    client: &Client,
    tenant: &Tenant,
    scope: ListScope,
    freshness: Freshness,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut instances = Vec::new();
    let mut page_token = Vec::new();
    loop {
        let memory = reserve_page().await?;
        let mut page = match client.mode() {
            Mode::Direct => {
                let list = List {
                    tenant: tenant.clone(),
                    scope: scope.clone(),
                    page_token,
                    rows_max: LIST_ROWS_MAX,
                    freshness,
                };
                client.coordinator().list(list).await?
            }
            Mode::ViaNode => {
                client
                    .list_in_tenant(tenant, scope.clone(), page_token)
                    .await?
            }
        };
        page.versions
            .retain(|version| version.commit.key.is_instance());
        keep_versions(memory, &page.versions).await?;
        instances.append(&mut page.versions);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(instances);
        }
    }
}

/// Finds instances by their SOP Instance UIDs. Their memory stays reserved until the current
/// request ends.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn locate(
    client: &Client,
    tenant: &Tenant,
    uids: &[Uid],
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut instances = Vec::new();
    for batch in uids.chunks(LIST_ROWS_MAX) {
        let memory = budget::reserve(batch.len() as u64 * ROW_ESTIMATE_BYTES).await?;
        let mut versions = client.locate(tenant, batch).await?;
        keep_versions(memory, &versions).await?;
        instances.append(&mut versions);
    }
    Ok(instances)
}

/// Returns the outgoing view of `study`, and removes the instances that it hides from `instances`.
/// The view is requested after the instances, so that it covers all of them.
///
/// # Errors
///
/// Fails if the request to the cluster fails or memory is exhausted.
pub async fn apply_view(
    client: &Client,
    tenant: &Tenant,
    study: &Uid,
    instances: &mut Vec<CommittedVersion>,
) -> Result<StudyView, RequestError> {
    if instances.is_empty() {
        return Ok(StudyView::default());
    }
    let view = study_view(client, tenant, study).await?;
    instances.retain(|version| !view.hides(version));
    Ok(view)
}

/// Returns the outgoing view of a study. Its memory stays reserved until the current request ends.
///
/// # Errors
///
/// Fails if the request to the cluster fails or memory is exhausted.
pub async fn study_view(
    client: &Client,
    tenant: &Tenant,
    study: &Uid,
) -> Result<StudyView, RequestError> {
    let (view, _) = request_view(client, tenant, study, Intent::Inspect).await?;
    Ok(view)
}

/// Returns the view, and the log index up to which it covers the versions of the study.
///
/// # Errors
///
/// See [`study_view`].
pub async fn request_view(
    client: &Client,
    tenant: &Tenant,
    study: &Uid,
    intent: Intent,
) -> Result<(StudyView, LogIndex), RequestError> {
    let request = v1::GetStudyViewRequest {
        scope: ObjectScope::for_study(tenant, study.clone()).to_string(),
        as_of_millis: None,
        precedes_read: intent == Intent::Read,
        queued_patients: Vec::new(),
    };
    let response: v1::StudyView = client.call(request).await?;
    let covered_index = LogIndex(response.covered_index);
    let view = StudyView::from(response);
    let bytes = view_memory_bytes(&view);
    if bytes > 0 {
        budget::reserve(bytes).await?.keep_for_request();
    }
    Ok((view, covered_index))
}

/// Estimates the memory of `view`.
pub fn view_memory_bytes(view: &StudyView) -> u64 {
    let rule_bytes = view
        .rules
        .values()
        .map(|rule| attributes_bytes(&rule.attributes));
    view.hidden.len() as u64 * HIDDEN_UID_MEMORY_BYTES + rule_bytes.sum::<u64>()
}

/// Reserves the estimate for one page of a listing.
///
/// # Errors
///
/// Fails if memory is exhausted.
pub async fn reserve_page() -> Result<Reservation, RequestError> {
    Ok(budget::reserve(LIST_ROWS_MAX as u64 * ROW_ESTIMATE_BYTES).await?)
}

async fn keep_versions(
    mut memory: Reservation,
    versions: &[CommittedVersion],
) -> Result<(), RequestError> {
    let bytes = memory_bytes(versions);
    memory.grow_to(bytes).await?;
    memory.shrink_to(bytes);
    memory.keep_for_request();
    Ok(())
}

/// Estimates the memory of `versions`.
pub fn memory_bytes(versions: &[CommittedVersion]) -> u64 {
    // A version contains its attributes in both encrypted and decrypted form.
    let version_bytes = |version: &CommittedVersion| {
        VERSION_MEMORY_BYTES
            + 2 * attributes_bytes(version.attributes())
            + version.commit.stripes.len() as u64 * STRIPE_MEMORY_BYTES
    };
    versions.iter().map(version_bytes).sum()
}

fn attributes_bytes(attributes: &[Attribute]) -> u64 {
    let attribute_bytes = |attribute: &Attribute| size_of::<Attribute>() + attribute.value.len();
    attributes.iter().map(attribute_bytes).sum::<usize>() as u64
}
