//! Several Raft groups behind one door, by study: the seam for catalogs beyond one group (`docs/adr/0006-groups-by-study.md`).
//!
//! No program makes a router yet. The simulator runs two groups behind one: `chaos/tests/integration/groups.rs`.
//!
//! **Invariants.** All keys of a study, or of a bucket, have one slot, and a slot has one group. So no change needs two groups. The
//! slot follows from names alone, for ever. An index of the log means something in its own group only.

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
    /// Deals 256 slots to `groups` in turn; `None` without any. Every router of a vault must be given them in the same order.
    pub fn new(groups: Vec<Coordinator>) -> Option<Self> {
        (!groups.is_empty()).then_some(Self { groups })
    }

    /// Who stores, reads, lists and deletes in this study or bucket.
    pub fn group(&self, tenant: &Tenant, collection: &Collection) -> &Coordinator {
        let name = match collection {
            Collection::Study(study) => format!("{tenant}/{study}"),
            Collection::Bucket(bucket) => format!("{tenant}/@{bucket}"),
        };
        let slot = Digest::of(name.as_bytes()).0[0];
        &self.groups[usize::from(slot) % self.groups.len()]
    }

    /// [`Coordinator::locate`] in all groups: the question names no study.
    ///
    /// # Errors
    /// One group does not answer. A part is never given for the whole.
    pub async fn locate(&self, tenant: &Tenant, instances: &[Uid]) -> Result<Vec<CommittedVersion>, RequestError> {
        let found = try_join_all(self.groups.iter().map(|group| group.locate(tenant, instances))).await?;
        Ok(found.into_iter().flatten().collect())
    }
}
