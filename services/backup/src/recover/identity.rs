//! Selects the identity records of a snapshot that a disaster recovery restores.

use std::sync::Arc;

use pacsvault_model::catalog::{identity::IdentityRecord, recovery::RecoveryStep};

use super::read::read_blocking;
use crate::{
    Error,
    metadata::{IdentityPage, SnapshotFiles, read_identity_page},
};

/// The numbers of identity records in a snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub struct IdentityTotals {
    /// Patients who have been merged or updated.
    pub patients: u64,
    /// Legal holds on patients.
    pub holds: u64,
    /// Instances that have been rejected, including those that were reinstated later.
    pub rejections: u64,
}

/// The identity records of a snapshot, all of which were readable when it was opened.
pub struct IdentityRecovery {
    pub totals: IdentityTotals,
    /// Whether the new cluster has the keyring of the original one. Otherwise, it cannot match the
    /// pseudonyms of patients or decrypt their records, and only rejections and labels are restored.
    has_original_keys: bool,
    snapshot: Arc<dyn SnapshotFiles>,
}

impl IdentityRecovery {
    /// Reads every identity file, so that a missing or corrupt file is detected before the cluster
    /// is modified.
    pub(super) async fn open(
        snapshot: Arc<dyn SnapshotFiles>,
        has_original_keys: bool,
    ) -> Result<Self, Error> {
        let mut totals = IdentityTotals::default();
        let mut number = 1;
        while let Some(page) = read_page(&snapshot, number).await? {
            for record in page.records {
                match record {
                    IdentityRecord::Patient(..) => totals.patients += 1,
                    IdentityRecord::Hold(_) => totals.holds += 1,
                    IdentityRecord::Rejection { .. } => totals.rejections += 1,
                    IdentityRecord::AcceptedConflict(_) | IdentityRecord::Labels(..) => {}
                }
            }
            number += 1;
        }
        Ok(Self {
            totals,
            has_original_keys,
            snapshot,
        })
    }

    /// Returns whether the snapshot has merges, updates or holds on patients that cannot be restored
    /// because the new cluster has another keyring.
    pub fn loses_patients(&self) -> bool {
        !self.has_original_keys && self.totals.patients + self.totals.holds > 0
    }

    /// Returns the step that restores the file with this number, or `None` after the last file.
    /// Numbers start at 1.
    pub(super) async fn step(&self, number: u32) -> Result<Option<RecoveryStep>, Error> {
        let page = read_page(&self.snapshot, number).await?;
        Ok(page.map(|mut page| {
            page.records.retain(|record| {
                self.has_original_keys
                    || matches!(
                        record,
                        IdentityRecord::Rejection { .. } | IdentityRecord::Labels(..)
                    )
            });
            RecoveryStep::Identity(page.tenant, page.records)
        }))
    }
}

async fn read_page(
    snapshot: &Arc<dyn SnapshotFiles>,
    number: u32,
) -> Result<Option<IdentityPage>, Error> {
    read_blocking(snapshot, move |snapshot| {
        read_identity_page(snapshot, number)
    })
    .await
}
