//! Remembers the stripes that were readable a moment ago. Otherwise, each request for a frame would
//! probe all stripes of its instance again.

use std::{collections::BTreeSet, time::Duration};

use pacsvault_model::ids::{StripeIndex, WriteId};
use pacsvault_ports::env::MonoTime;

const LIFETIME: Duration = Duration::from_secs(3);
const STRIPES_MAX: usize = 16_384;

/// The stripes whose probes have succeeded within [`LIFETIME`].
#[derive(Default)]
pub struct ProbedStripes {
    stripes: BTreeSet<(WriteId, StripeIndex)>,
    expires_at: MonoTime,
}

impl ProbedStripes {
    pub fn contains(&self, stripe: (WriteId, StripeIndex), now: MonoTime) -> bool {
        now < self.expires_at && self.stripes.contains(&stripe)
    }

    pub fn insert(&mut self, stripe: (WriteId, StripeIndex), now: MonoTime) {
        if now >= self.expires_at || self.stripes.len() == STRIPES_MAX {
            self.stripes.clear();
            self.expires_at = MonoTime(now.0 + LIFETIME);
        }
        self.stripes.insert(stripe);
    }
}
