//! The site cache, which keeps recent studies readable within one site.
//!
//! A site normally stores fewer than the `k` shards that are needed to read a stripe. For each
//! stripe of a cached study, the cache holds copies of enough shards of other sites that the site
//! has `k`. Shards are encrypted, so the cache needs no keys. One node of the site is responsible
//! for each study (see [`pacsvault_model::site_cache`]).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `segment`, `store` | The files, their index and eviction |
//! | `contents` | The agreement between the store and the catalog |
//! | `schedule`, `fill` | The background copies of missing shards |
//! | `priors` | The prefetch of a patient's earlier studies |
//! | `router` | The requests that involve other nodes |
//! | `site_cache` | The request handlers and the background tasks |
//!
//! # Invariants
//!
//! - The catalog never refers to a cached shard, so the cache never counts as redundancy.
//! - A shard enters the cache only if it matches the Merkle root of a live write in the catalog.
//! - The cache contains no metadata that a read uses. Lookups, authorization and the outgoing view
//!   are the same for hits and misses.

mod contents;
mod fill;
mod priors;
mod router;
mod schedule;
mod segment;
mod site_cache;
mod store;

use std::sync::Arc;

use pacsvault_model::{
    catalog::View,
    ids::{LogIndex, NodeName, SiteName},
    layout::{Layout, Node},
};
use pacsvault_ports::{
    BoxFuture,
    env::SharedEnv,
    peer::{Class, ErrorCode, Peer, RequestError, Target},
};
pub use router::{cluster_status, forward_warm};
pub use site_cache::{CacheConfig, SiteCache};
pub use store::remove_files;

/// The catalog replica of this node. Every method fails until the node is a member.
pub trait Catalog: Send + Sync + 'static {
    fn layout(&self) -> Result<Arc<Layout>, RequestError>;
    fn view(&self) -> Result<Arc<dyn View>, RequestError>;
    /// Returns the index of the last entry that the view includes.
    fn applied(&self) -> Result<LogIndex, RequestError>;
    /// Waits until the view includes every acknowledged write. This requires a leader.
    fn catch_up(&self) -> BoxFuture<'_, Result<(), RequestError>>;
}

/// The node on which the cache runs.
#[derive(Clone)]
pub struct Host {
    pub name: NodeName,
    pub site: SiteName,
    pub env: SharedEnv,
    pub peer: Arc<dyn Peer>,
    pub catalog: Arc<dyn Catalog>,
}

fn target_of(node: &Node) -> Target {
    Target {
        address: node.address.clone(),
        name: Some(node.name.clone()),
    }
}

fn unavailable(cause: impl std::fmt::Display) -> RequestError {
    let message = format!(
        "cannot use the site cache: {cause}; check `pacsvault storage cache status` and retry"
    );
    RequestError::new(Class::Retry, ErrorCode::Unavailable, message)
}
