//! Routes requests to one of several Raft groups by study. This is the extension point for catalogs
//! that outgrow one group (see `docs/adr/0006-groups-by-study.md`).
//!
//! No binary uses the router yet. The simulator tests it with two groups in
//! `chaos/tests/integration/raft_groups.rs`.
//!
//! # Invariants
//!
//! - All keys of a study or bucket map to one slot, and each slot maps to one group. No change
//!   therefore spans two groups.
//! - The slot depends only on the tenant and the study or bucket name, and must never change.
//! - A log index is meaningful only within its own group.

use futures::future::try_join_all;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{Collection, Digest, Tenant, Uid},
};
use pacsvault_ports::peer::RequestError;

use crate::coordinator::Coordinator;

/// The coordinators of all groups.
pub struct Router {
    groups: Vec<Coordinator>,
}

impl Router {
    /// Assigns 256 slots to `groups` round-robin. Returns `None` if `groups` is empty. Every router
    /// of a cluster must receive the groups in the same order.
    pub fn new(groups: Vec<Coordinator>) -> Option<Self> {
        (!groups.is_empty()).then_some(Self { groups })
    }

    /// Returns the coordinator that is responsible for a study or bucket.
    pub fn group(&self, tenant: &Tenant, collection: &Collection) -> &Coordinator {
        let name = match collection {
            Collection::Study(study) => format!("{tenant}/{study}"),
            Collection::Bucket(bucket) => format!("{tenant}/@{bucket}"),
        };
        let slot = Digest::of(name.as_bytes()).0[0];
        &self.groups[usize::from(slot) % self.groups.len()]
    }

    /// Runs [`Coordinator::locate`] on all groups, because the request does not identify a study.
    ///
    /// # Errors
    ///
    /// Fails if any group is unavailable. Partial results are never returned.
    pub async fn locate(
        &self,
        tenant: &Tenant,
        instances: &[Uid],
    ) -> Result<Vec<CommittedVersion>, RequestError> {
        let found = try_join_all(
            self.groups
                .iter()
                .map(|group| group.locate(tenant, instances)),
        )
        .await?;
        Ok(found.into_iter().flatten().collect())
    }
}
