//! Listings that take more than one request.

use std::collections::BTreeSet;

use pacsvault_model::{catalog::CommittedVersion, ids::VersionNumber};
use pacsvault_ports::peer::{ListPage, RequestError, Scope};
use pacsvault_view::buckets::is_marker;

use crate::Client;

/// Reads every page of a listing and returns them as a single page.
///
/// # Errors
/// Returns the error of the first page that cannot be read.
pub async fn list_all(client: &Client, scope: &Scope) -> Result<ListPage, RequestError> {
    let mut all = ListPage::default();
    loop {
        let token = std::mem::take(&mut all.next_page_token);
        let page = client.list(scope.clone(), token).await?;
        all.collections.extend(page.collections);
        all.instances.extend(page.instances);
        if page.next_page_token.is_empty() {
            return Ok(all);
        }
        all.next_page_token = page.next_page_token;
    }
}

/// Returns the older versions of an object whose content differs from that of every newer version, newest first. Delete
/// markers are omitted.
///
/// # Errors
/// Fails if the versions cannot be listed.
pub async fn older_contents(client: &Client, newest: &CommittedVersion) -> Result<Vec<CommittedVersion>, RequestError> {
    if newest.highest.unwrap_or(newest.version) == VersionNumber(1) {
        return Ok(Vec::new());
    }
    let mut contents = BTreeSet::new();
    let versions = client.versions_of(newest).await?.into_iter().rev();
    let distinct = versions.filter(|version| !is_marker(version) && contents.insert(version.commit.content_id));
    Ok(distinct.filter(|version| version.version != newest.version).collect())
}
