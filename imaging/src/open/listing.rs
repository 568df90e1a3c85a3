//! Searches and lists on behalf of a peer, and charges the results to its memory budget.
//!
//! The size of a page is known only after it has arrived. An estimate is therefore reserved for the
//! duration of the request to the cluster, and then replaced with the actual size.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use futures::{FutureExt, future::try_join};
use pacsvault_model::wire::v1;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{LogIndex, ObjectKey, ObjectScope, Tenant, Uid},
    limits::LIST_ROWS_MAX,
    study_view::StudyView,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::peer::{Find, FindPage, Freshness, List, ListScope, RequestError};

use super::outgoing::OutgoingView;
use crate::storage::Archive;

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

/// The current versions of the instances of a [`Selection`], in key order.
pub struct Study {
    /// The instances that other systems can see.
    pub instances: Vec<CommittedVersion>,
    /// The rejected instances and the rejection notes.
    pub hidden: Vec<CommittedVersion>,
    /// The objects of the study that are not instances. They include the pending versions, which the view
    /// hides.
    pub documents: Vec<CommittedVersion>,
    pub view: OutgoingView,
}

/// The purpose of a listing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// It may not read them.
    Inspect,
    /// It reads them, so the read can be audited together with the listing.
    Read,
    /// It changes or exports the study as a whole, so it also waits for the acknowledged instances that
    /// are not committed yet.
    Process,
}

/// Returns one page of search results, and the reservation for its rows.
///
/// # Errors
///
/// Fails if the search fails or memory is exhausted.
pub async fn search(
    archive: &Archive,
    query: Find,
) -> Result<(FindPage, Reservation), RequestError> {
    reserve_results(query.page_size, Box::pin(archive.search(query))).await
}

/// Like [`search`], but does not fall back to a possibly outdated index if no leader responds.
///
/// # Errors
///
/// Fails if the search fails or memory is exhausted.
pub async fn search_without_fallback(
    archive: &Archive,
    query: Find,
) -> Result<(FindPage, Reservation), RequestError> {
    reserve_results(
        query.page_size,
        Box::pin(archive.coordinator().search(query)),
    )
    .await
}

async fn reserve_results(
    page_size: usize,
    search: impl Future<Output = Result<FindPage, RequestError>>,
) -> Result<(FindPage, Reservation), RequestError> {
    let mut memory = budget::reserve(page_size as u64 * ROW_ESTIMATE_BYTES).await?;
    let page = search.await?;
    let bytes = rows_bytes(&page.rows);
    memory.grow_to(bytes).await?;
    memory.shrink_to(bytes);
    Ok((page, memory))
}

/// Returns the selected instances and the view of their study.
/// Both reflect every commit. Their memory stays reserved until the current request ends.
///
/// Only the view waits for the leader. Any replica that has reached its log index can then serve
/// the pages of the listing.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn open_study(
    archive: &Archive,
    selection: Selection<'_>,
    intent: Intent,
) -> Result<Study, RequestError> {
    let Selection {
        tenant,
        study,
        series,
    } = selection;
    let scope = match series {
        Some(series) => ListScope::Series(study.clone(), series.clone()),
        None => ListScope::Study(study.clone()),
    };
    let mut view = request_view(archive, tenant, study, intent).await?;
    let freshness = match view.covered_index {
        // The study has versions in the trash.
        LogIndex(0) => Freshness::Linearizable,
        _ if intent == Intent::Process => Freshness::Linearizable,
        index => Freshness::AtLeast(index),
    };
    let (versions, documents): (Vec<_>, _) = objects(archive, tenant, scope, freshness)
        .await?
        .into_iter()
        .partition(|version| version.commit.key.is_instance());
    if versions.iter().any(|version| !is_covered(version, &view)) {
        view = study_view(archive, tenant, study).await?;
    }
    let (hidden, instances) = versions
        .into_iter()
        .partition(|version| view.hides(version));
    Ok(Study {
        instances,
        hidden,
        documents,
        view,
    })
}

/// Returns the current version of an instance of `study`, and a view that covers it. The view may
/// hide the instance.
///
/// # Errors
///
/// Fails if the instance does not exist, a request to the cluster fails or memory is exhausted.
pub async fn instance_with_view(
    archive: &Archive,
    key: &ObjectKey,
    study: &Uid,
) -> Result<(CommittedVersion, OutgoingView), RequestError> {
    let view = request_view(archive, &key.tenant, study, Intent::Inspect);
    // The error of the lookup takes precedence.
    let (version, view) = try_join(archive.lookup(key, None), view.map(Ok)).await?;
    let mut view = view?;
    if !is_covered(&version, &view) {
        view = study_view(archive, &key.tenant, study).await?;
    }
    Ok((version, view))
}

/// Returns whether `view` covers `version`. A version that has become current
/// again keeps its original index, so it may have done so after the view was computed.
fn is_covered(version: &CommittedVersion, view: &OutgoingView) -> bool {
    version.index <= view.covered_index && version.highest_version.is_none()
}

/// Lists the stored instances in `scope`, including the hidden ones. Any replica that has applied
/// `index` can respond.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn recent_instances(
    archive: &Archive,
    tenant: &Tenant,
    scope: ListScope,
    index: LogIndex,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut versions = objects(archive, tenant, scope, Freshness::AtLeast(index)).await?;
    versions.retain(|version| version.commit.key.is_instance());
    Ok(versions)
}

async fn objects(
    archive: &Archive,
    tenant: &Tenant,
    scope: ListScope,
    freshness: Freshness,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut versions = Vec::new();
    let mut page_token = Vec::new();
    loop {
        let memory = reserve_page().await?;
        let list = List {
            tenant: tenant.clone(),
            scope: scope.clone(),
            page_token,
            rows_max: LIST_ROWS_MAX,
            freshness,
        };
        let mut page = archive.reader().list(list).await?;

        keep_versions(memory, &page.versions).await?;
        versions.append(&mut page.versions);
        page_token = page.next_page_token;
        if page_token.is_empty() {
            return Ok(versions);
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
    archive: &Archive,
    tenant: &Tenant,
    uids: &[Uid],
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut instances = Vec::new();
    for batch in uids.chunks(LIST_ROWS_MAX) {
        let memory = budget::reserve(batch.len() as u64 * ROW_ESTIMATE_BYTES).await?;
        let mut versions = archive.locate(tenant, batch).await?;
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
    archive: &Archive,
    tenant: &Tenant,
    study: &Uid,
    instances: &mut Vec<CommittedVersion>,
) -> Result<OutgoingView, RequestError> {
    let view = study_view(archive, tenant, study).await?;
    instances.retain(|version| !view.hides(version));
    Ok(view)
}

/// Returns the outgoing view of a study. Its memory stays reserved until the current request ends.
///
/// # Errors
///
/// Fails if the request to the cluster fails or memory is exhausted.
pub async fn study_view(
    archive: &Archive,
    tenant: &Tenant,
    study: &Uid,
) -> Result<OutgoingView, RequestError> {
    request_view(archive, tenant, study, Intent::Inspect).await
}

async fn request_view(
    archive: &Archive,
    tenant: &Tenant,
    study: &Uid,
    intent: Intent,
) -> Result<OutgoingView, RequestError> {
    let requested_at = Instant::now();
    let study = ObjectScope::for_study(tenant, study.clone());
    let request = v1::GetStudyViewRequest {
        scope: study.to_string(),
        as_of_millis: archive.reader().as_of().map(|time| time.0),
        precedes_read: intent == Intent::Read,
        ..Default::default()
    };
    let response: v1::StudyView = archive.call(request).await?;
    let covered_index = LogIndex(response.covered_index);
    let changed_index = LogIndex(response.changed_index);
    let view = StudyView::from(response);
    let bytes = view_memory_bytes(&view);
    if bytes > 0 {
        budget::reserve(bytes).await?.keep_for_request();
    }
    Ok(OutgoingView {
        study,
        view: Arc::new(view),
        requested_at,
        covered_index,
        changed_index,
    })
}

/// Returns the instances of `study` that a retrieval by patient must omit, because they may show another
/// person.
///
/// # Errors
///
/// Fails if the request to the cluster fails.
pub async fn disputed_instances(
    archive: &Archive,
    tenant: &Tenant,
    study: &Uid,
) -> Result<BTreeSet<Uid>, RequestError> {
    let request = v1::GetStudyViewRequest {
        scope: ObjectScope::for_study(tenant, study.clone()).to_string(),
        find_disputes: true,
        ..Default::default()
    };
    Ok(StudyView::from(archive.call(request).await?).disputed)
}

/// Estimates the memory of `view`.
pub fn view_memory_bytes(view: &StudyView) -> u64 {
    let rule_bytes = view
        .rules
        .values()
        .map(|rule| attributes_bytes(&rule.attributes));
    view.hidden.len() as u64 * HIDDEN_UID_MEMORY_BYTES
        + rule_bytes.sum::<u64>()
        + attributes_bytes(&view.correction)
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

/// Estimates the memory of search results.
pub fn rows_bytes(rows: &[Vec<Attribute>]) -> u64 {
    rows.iter().map(|row| attributes_bytes(row)).sum()
}

fn attributes_bytes(attributes: &[Attribute]) -> u64 {
    let attribute_bytes = |attribute: &Attribute| size_of::<Attribute>() + attribute.value.len();
    attributes.iter().map(attribute_bytes).sum::<usize>() as u64
}
