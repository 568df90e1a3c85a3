//! Selects the identity records of a snapshot that a disaster recovery restores.

use std::sync::Arc;

use futures::TryStreamExt;
use pacsvault_model::catalog::{identity::IdentityRecord, recovery::RecoveryStep};

use super::read::read_table;
use crate::{
    Error,
    metadata::{IdentityPage, SnapshotFiles},
    table::Table,
};

/// The number of records at which a step is complete.
const STEP_RECORDS: usize = 128;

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
    pub has_original_keys: bool,
}

impl IdentityRecovery {
    /// Reads every identity file, so that a missing or corrupt file is detected before the cluster
    /// is modified.
    pub(super) async fn open(
        snapshot: &Arc<dyn SnapshotFiles>,
        has_original_keys: bool,
    ) -> Result<Self, Error> {
        let mut totals = IdentityTotals::default();
        let mut files = read_table::<IdentityPage>(snapshot, Table::Identity).await?;
        while let Some(pages) = files.try_next().await? {
            for record in pages.into_iter().flat_map(|page| page.records) {
                match record {
                    IdentityRecord::Patient(..) => totals.patients += 1,
                    IdentityRecord::Hold(_) => totals.holds += 1,
                    IdentityRecord::Rejection { .. } => totals.rejections += 1,
                    IdentityRecord::AcceptedConflict(_) | IdentityRecord::Labels(..) => {}
                }
            }
        }
        Ok(Self {
            totals,
            has_original_keys,
        })
    }

    /// Returns whether the snapshot has merges, updates or holds on patients that cannot be restored
    /// because the new cluster has another keyring.
    pub fn loses_patients(&self) -> bool {
        !self.has_original_keys && self.totals.patients + self.totals.holds > 0
    }

    /// Returns the steps that restore the pages of one file.
    pub(super) fn steps(&self, pages: Vec<IdentityPage>) -> Vec<RecoveryStep> {
        let mut steps = Vec::new();
        for mut page in pages {
            page.records.retain(|record| {
                self.has_original_keys
                    || matches!(
                        record,
                        IdentityRecord::Rejection { .. } | IdentityRecord::Labels(..)
                    )
            });
            match steps.last_mut() {
                Some(RecoveryStep::Identity(tenant, records))
                    if *tenant == page.tenant && records.len() < STEP_RECORDS =>
                {
                    records.extend(page.records)
                }
                _ => steps.push(RecoveryStep::Identity(page.tenant, page.records)),
            }
        }
        steps
    }
}
