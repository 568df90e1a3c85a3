//! The settings of a coordinator.

use std::{sync::Arc, time::Duration};

use pacsvault_keys::Keys;
use pacsvault_model::{ids::SiteName, origin::Principal};
use pacsvault_ports::peer::Target;

/// The settings of a coordinator. The defaults suit three sites with up to 80 ms of latency between
/// them.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// The identity of this process, as stated in its certificate.
    pub principal: Principal,
    /// The initial endpoints. Other nodes are discovered from the layout.
    pub seeds: Vec<Target>,
    /// Whether the coordinator runs inside a node, which must then be its only seed. It sends all
    /// catalog requests there, because other nodes do not serve the catalog to a node certificate.
    pub is_in_node: bool,
    /// The local site. Its nodes are preferred for shard reads and catalog requests.
    pub site: Option<SiteName>,
    /// Whether reads and writes of studies use and fill the cache of the local site, if it has one.
    pub use_site_cache: bool,
    /// The budget for the stripe buffers of all transfers, half of which is for reads. One upload
    /// needs up to three stripes with parity, or up to six between distant sites.
    pub stripe_memory_bytes: u64,
    /// How long a new transfer waits for memory before it fails with `PV-OVERLOADED`. Use a short
    /// timeout if callers can switch to another process. An upload that has already started waits
    /// without a timeout. The timeout does not run while slow shard transfers make progress.
    pub memory_timeout: Duration,
    /// The maximum size of an encrypted stripe. This is `STRIPE_BYTES_MAX` except in tests.
    pub stripe_bytes: u64,
    /// How long the read or write of a shard may make no progress. After that, the transfer uses
    /// another volume.
    pub shard_deadline: Duration,
    /// The timeout for one attempt of a catalog request. After it, another node is tried.
    pub catalog_deadline: Duration,
    /// How long a lookup waits for one node before it also tries another. The second node
    /// needs to have applied only this coordinator's writes to the same key, not all of its writes.
    pub lookup_hedge_delay: Duration,
    /// How long a commit, a deletion or a listing waits for one node before it also tries another.
    pub proposal_hedge_delay: Duration,
    /// How long an operation keeps retrying before it reports a failure or an unknown outcome.
    /// It fails sooner if no leader is reachable (see [`crate::LeaderWatch`]).
    pub operation_deadline: Duration,
    /// How long a write waits for outstanding shards once the durability target is met.
    pub straggler_grace: Duration,
    /// How long a read waits for a shard before it also requests another one, unless the link is
    /// known to be faster or slower.
    pub shard_hedge_delay: Duration,
    /// A cached layout older than this is refreshed.
    pub layout_age_max: Duration,
    /// Whether this coordinator's transfers are background work. A node slows its own background
    /// work only for the transfers of clients.
    pub background: bool,
    /// The keys for encrypting and decrypting content.
    pub keys: Arc<Keys>,
}

impl Options {
    /// The default of [`Options::stripe_memory_bytes`].
    pub const DEFAULT_STRIPE_MEMORY_BYTES: u64 = 512 << 20;

    /// Returns the default options, without keys.
    pub fn new(principal: Principal, seeds: Vec<Target>) -> Self {
        Self {
            principal,
            seeds,
            is_in_node: false,
            site: None,
            use_site_cache: false,
            stripe_memory_bytes: Self::DEFAULT_STRIPE_MEMORY_BYTES,
            memory_timeout: Duration::from_secs(60),
            stripe_bytes: pacsvault_model::limits::STRIPE_BYTES_MAX,
            shard_deadline: Duration::from_secs(5),
            catalog_deadline: Duration::from_secs(5),
            lookup_hedge_delay: Duration::from_millis(300),
            proposal_hedge_delay: Duration::from_secs(1),
            operation_deadline: Duration::from_secs(30),
            straggler_grace: Duration::from_millis(25),
            shard_hedge_delay: Duration::from_millis(150),
            layout_age_max: Duration::from_secs(2),
            background: false,
            keys: Keys::none(),
        }
    }
}
