//! Finds the studies that have too few available shards, without reading any shard.

use futures::{Stream, TryStreamExt, future::ready};
use pacsvault_client::{Client, formats::studies, listing::list_all};
use pacsvault_model::{ids::Uid, layout::Layout};
use pacsvault_ports::peer::{ListScope, RequestError};

const CONCURRENT_LISTINGS: usize = 8;

/// A study in which the current versions of some objects lack shards.
#[derive(Debug)]
pub struct AffectedStudy {
    pub study: Uid,
    pub objects: usize,
    /// The objects whose write has an unreadable stripe. All members of a pack share one write.
    pub affected_objects: usize,
}

/// Lists the affected studies of the client's tenant, according to the catalog and to the volumes
/// that are available in `layout`. The stream fails if a listing fails.
pub fn affected_studies<'a>(
    client: &'a Client,
    layout: &'a Layout,
) -> impl Stream<Item = Result<AffectedStudy, RequestError>> + 'a {
    let assess = move |study: Uid| async move {
        let versions = list_all(client, &ListScope::Study(study.clone()))
            .await?
            .versions;
        let objects = versions.len();
        let current = versions
            .into_iter()
            .map(|version| version.with_current_durability(layout));
        let affected_objects = current
            .filter(|version| version.durability.is_empty())
            .count();
        Ok(AffectedStudy {
            study,
            objects,
            affected_objects,
        })
    };
    studies(client)
        .map_ok(assess)
        .try_buffered(CONCURRENT_LISTINGS)
        .try_filter(|study| ready(study.affected_objects > 0))
}
