//! The settings of a coordinator.

use std::{sync::Arc, time::Duration};

use pacsvault_keys::Keys;
use pacsvault_model::{ids::SiteName, origin::Principal};
use pacsvault_ports::peer::Target;

/// Settings of a coordinator. All have defaults that suit three sites up to 80 ms apart.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// Who this process is, as its certificate says.
    pub principal: Principal,
    /// Where to find the cluster at first; the layout tells the rest.
    pub seeds: Vec<Target>,
    /// Own site: its shards are read first, its nodes asked first.
    pub site: Option<SiteName>,
    /// Bytes of stripe buffers that all transfers of this coordinator may hold, half of them for reads. One upload needs
    /// up to three stripes with parity, between far sites up to six.
    pub stripe_memory_bytes: u64,
    /// A transfer that has no memory after this long is refused with `PV-OVERLOADED`. Short where callers can turn to another
    /// process. An upload that has begun waits for its turn.
    pub memory_patience: Duration,
    /// Bytes per stripe, as encrypted; `STRIPE_BYTES_MAX` except in tests.
    pub stripe_bytes: u64,
    /// After this long without an answer a volume is given up for this write.
    pub shard_deadline: Duration,
    /// After this long for one request of the catalog another node is asked.
    pub catalog_deadline: Duration,
    /// After this long without an answer a lookup is put to another node too, and content with this coordinator's own
    /// writes to its key.
    pub lookup_patience: Duration,
    /// After this long without an answer a seal, a deletion or a listing is put to another node too.
    pub change_patience: Duration,
    /// How long an operation keeps trying before it reports that it could not, or that its outcome is unknown.
    pub operation_deadline: Duration,
    /// Once the contract is met, how long to wait for the shards still on their way.
    pub straggler_grace: Duration,
    /// With a holder so much farther away than the nearest one, seal and shards travel together. That saves a round trip, and costs
    /// a second entry in the log. Zero: always.
    pub stage_beyond: Duration,
    /// A read that has waited this long for a shard asks for another one too.
    pub hedge_after: Duration,
    /// A cached layout older than this is refreshed.
    pub layout_age_max: Duration,
    /// No client waits for what this coordinator reads: nodes do not slow their own background work for it.
    pub background: bool,
    /// What content is encrypted and opened with.
    pub keys: Arc<Keys>,
}

impl Options {
    /// Defaults.
    pub fn new(principal: Principal, seeds: Vec<Target>) -> Self {
        Self {
            principal,
            seeds,
            site: None,
            stripe_memory_bytes: 512 << 20,
            memory_patience: Duration::from_secs(60),
            stripe_bytes: pacsvault_model::limits::STRIPE_BYTES_MAX,
            shard_deadline: Duration::from_secs(5),
            catalog_deadline: Duration::from_secs(5),
            lookup_patience: Duration::from_millis(300),
            change_patience: Duration::from_secs(1),
            operation_deadline: Duration::from_secs(30),
            straggler_grace: Duration::from_millis(25),
            stage_beyond: Duration::from_millis(10),
            hedge_after: Duration::from_millis(150),
            layout_age_max: Duration::from_secs(2),
            background: false,
            keys: Keys::none(),
        }
    }
}
