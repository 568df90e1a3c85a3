//! Searches and lists on behalf of a peer, and charges the results to its memory budget.
//!
//! The size of a page is known only after it has arrived. An estimate is therefore reserved for the
//! duration of the request to the cluster, and then replaced with the actual size.

use pacsvault_client::Client;
use pacsvault_dicom::view::StudyView;
use pacsvault_gateway_net::budget::{self, Reservation};
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{Tenant, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Find, FindPage, ListScope, RequestError};

/// The estimate for one row while it is received and decoded. A typical row needs about half.
const ROW_ESTIMATE_BYTES: u64 = 7 << 10;
/// The memory of a version without its attributes and stripes.
const VERSION_MEMORY_BYTES: u64 = 2 << 10;
/// The memory of the record of one stripe.
const STRIPE_MEMORY_BYTES: u64 = 256;
/// The memory of one hidden SOP Instance UID in the view of a study.
const HIDDEN_UID_MEMORY_BYTES: u64 = 128;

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

/// Returns the current versions of the instances in `scope`, in key order. Their memory stays
/// reserved until the current request ends.
///
/// # Errors
///
/// Fails if a request to the cluster fails or memory is exhausted.
pub async fn instances(
    client: &Client,
    tenant: &Tenant,
    scope: ListScope,
) -> Result<Vec<CommittedVersion>, RequestError> {
    let mut instances = Vec::new();
    let mut page_token = Vec::new();
    loop {
        let memory = reserve_page().await?;
        let mut page = client
            .list_in_tenant(tenant, scope.clone(), page_token)
            .await?;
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

/// Like [`instances`], but finds the instances by their SOP Instance UIDs.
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
    let view = client.patients().study_view(tenant, study).await?;
    let rule_bytes = view
        .rules
        .values()
        .map(|rule| attributes_bytes(&rule.attributes));
    let bytes = view.hidden.len() as u64 * HIDDEN_UID_MEMORY_BYTES + rule_bytes.sum::<u64>();
    if bytes > 0 {
        budget::reserve(bytes).await?.keep_for_request();
    }
    Ok(view)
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
    // A version contains its attributes in both encrypted and decrypted form.
    let version_bytes = |version: &CommittedVersion| {
        VERSION_MEMORY_BYTES
            + 2 * attributes_bytes(version.attributes())
            + version.commit.stripes.len() as u64 * STRIPE_MEMORY_BYTES
    };
    let bytes = versions.iter().map(version_bytes).sum();
    memory.grow_to(bytes).await?;
    memory.shrink_to(bytes);
    memory.keep_for_request();
    Ok(())
}

fn attributes_bytes(attributes: &[Attribute]) -> u64 {
    let attribute_bytes = |attribute: &Attribute| size_of::<Attribute>() + attribute.value.len();
    attributes.iter().map(attribute_bytes).sum::<usize>() as u64
}
