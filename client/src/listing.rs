//! Listings that take more than one request.

use std::collections::BTreeSet;

use pacsvault_model::{catalog::CommittedVersion, ids::VersionNumber};
use pacsvault_ports::peer::{ListPage, ListScope, RequestError};
use pacsvault_view::buckets::is_delete_marker;

use crate::Client;

/// Reads every page of a listing and returns them as a single page.
///
/// # Errors
/// Returns the error of the first page that cannot be read.
pub async fn list_all(client: &Client, scope: &ListScope) -> Result<ListPage, RequestError> {
    let mut combined = ListPage::default();
    loop {
        let token = std::mem::take(&mut combined.next_page_token);
        let page = client.list(scope.clone(), token).await?;
        combined.collections.extend(page.collections);
        combined.versions.extend(page.versions);
        if page.next_page_token.is_empty() {
            return Ok(combined);
        }
        combined.next_page_token = page.next_page_token;
    }
}

/// Returns the older versions of an object whose content differs from that of every newer version,
/// newest first. Delete markers are omitted.
///
/// # Errors
/// Fails if the versions cannot be listed.
pub async fn distinct_older_versions(
    client: &Client,
    current: &CommittedVersion,
) -> Result<Vec<CommittedVersion>, RequestError> {
    if current.highest_version.unwrap_or(current.version) == VersionNumber(1) {
        return Ok(Vec::new());
    }
    let mut seen_content_ids = BTreeSet::new();
    let versions = client.versions_of(current).await?.into_iter().rev();
    let distinct = versions.filter(|version| {
        !is_delete_marker(version) && seen_content_ids.insert(version.commit.content_id)
    });
    Ok(distinct
        .filter(|version| version.version != current.version)
        .collect())
}
