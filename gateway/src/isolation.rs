//! The parts of isolated mode that DIMSE and DICOMweb share. See [`pacsvault_coordinator::isolation`].

use std::{sync::Arc, time::Duration};

use pacsvault_client::Client;
use pacsvault_coordinator::isolation::IsolationState;
use pacsvault_model::limits::VIEW_LEASE_MILLIS;
use pacsvault_ports::env::MonoTime;

/// The notice in a response that may be stale. It fits in an Error Comment.
pub const STALE_NOTICE: &str = "this site is isolated; the data may be out of date";

/// Determines whether the response to one request needs the [`STALE_NOTICE`].
pub struct Staleness {
    state: Arc<IsolationState>,
    oldest_data_at: MonoTime,
}

impl Staleness {
    /// Call this before the request reads anything.
    pub fn begin(client: &Client) -> Self {
        // The request can use a view that an earlier request has leased.
        let lease = Duration::from_millis(VIEW_LEASE_MILLIS);
        Self {
            state: client.coordinator().isolation().clone(),
            oldest_data_at: MonoTime(client.env().now().0.saturating_sub(lease)),
        }
    }

    /// Returns whether anything that the request has read so far may be out of date.
    pub fn is_stale(&self) -> bool {
        self.state.stale_since(self.oldest_data_at).is_some()
    }
}
