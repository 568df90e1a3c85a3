//! Slows down the compaction of a rewrite, so that it does not delay requests.
//!
//! RocksDB's rate limiter would also apply to the automatic compactions, which must keep up with the
//! writes. A compaction filter can distinguish the two.

use std::{
    ffi::CStr,
    thread,
    time::{Duration, Instant},
};

use pacsvault_ports::worker::pause_after;
use rocksdb::{
    compaction_filter::{CompactionFilter, Decision},
    compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory},
};

const NAME: &CStr = c"throttle";
/// A throttled compaction works for this long at a time.
const WORK_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) struct ThrottleFactory;

impl CompactionFilterFactory for ThrottleFactory {
    type Filter = Throttle;

    fn create(&mut self, context: CompactionFilterContext) -> Throttle {
        Throttle {
            resumed_at: context.is_manual_compaction.then(Instant::now),
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// A filter that keeps every row.
pub(crate) struct Throttle {
    /// `None` in an automatic compaction.
    resumed_at: Option<Instant>,
}

impl CompactionFilter for Throttle {
    fn filter(&mut self, _level: u32, _key: &[u8], _value: &[u8]) -> Decision {
        if let Some(resumed_at) = &mut self.resumed_at
            && resumed_at.elapsed() >= WORK_INTERVAL
        {
            thread::sleep(pause_after(resumed_at.elapsed()));
            *resumed_at = Instant::now();
        }
        Decision::Keep
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
