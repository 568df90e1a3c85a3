//! Rejects and reinstates the stored instances of a study.
//!
//! # Invariants
//!
//! Reinstating an instance that was moved first rejects its copies, and the copies of those copies.
//! An image is therefore not visible under two patients, even if the procedure is interrupted.

use std::collections::BTreeSet;

use futures::TryStreamExt;
use pacsvault_dicom::{
    attribute_value,
    rejection_note::{self, KEY_OBJECT_SELECTION_CLASS},
    tags,
};
use pacsvault_model::{
    catalog::{
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, InstanceRejection, REJECTED_INSTANCES_MAX},
    },
    ids::Uid,
    wire::v1::RejectionReason,
};
use pacsvault_ports::peer::{ErrorCode, RequestError, check_outcomes};

use super::{
    TenantArchive,
    copies::{Copies, instance_uids},
    rejected,
    selection::{Instance, Selection, SeriesSummary, StudyContents, uids_of},
};
use crate::{
    accept::rejection_notes::NOTE_BYTES_MAX,
    open::{listing::study_view, retrieval},
};

/// The reason for which a move rejects its originals, and its reversal rejects the copies. It
/// prevents a modality from storing the instances again.
pub(super) const MOVED: RejectionReason = RejectionReason::IncorrectWorklistEntry;

/// The instances of one study whose visibility an operation changes.
struct Change {
    study: Uid,
    instances: Vec<Uid>,
    series: Vec<SeriesSummary>,
}

impl Change {
    fn new(contents: &StudyContents, instances: &[Instance]) -> Self {
        Self {
            study: contents.uid.clone(),
            instances: uids_of(instances),
            series: contents.summarize(instances),
        }
    }
}

/// A planned rejection.
pub struct Rejection(Change);

impl Rejection {
    /// Plans the rejection of the selected instances. Instances that are already rejected are
    /// included, because the new reason can be stronger.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if a part of the selection matches no instance.
    pub async fn plan(
        archive: TenantArchive<'_>,
        selection: &Selection,
    ) -> Result<Self, RequestError> {
        let contents = StudyContents::load(archive, &selection.study).await?;
        Ok(Self(Change::new(&contents, &contents.select(selection)?)))
    }

    /// Returns the instances that are rejected.
    pub fn series(&self) -> &[SeriesSummary] {
        &self.0.series
    }

    /// Rejects the instances, and returns their number.
    ///
    /// # Errors
    /// Requires the `reconciler` or `curator` role.
    pub async fn execute(
        &self,
        archive: TenantArchive<'_>,
        reason: RejectionReason,
    ) -> Result<usize, RequestError> {
        set_reason(archive, &self.0.study, &self.0.instances, reason).await?;
        Ok(self.0.instances.len())
    }
}

/// A planned withdrawal of rejections.
pub struct Reinstatement {
    originals: Change,
    /// The selected rejection notes, which are withdrawn but stay hidden.
    notes: Vec<Uid>,
    /// Rejected instances that are not stored. Their rejection prevents a recovery from a backup.
    absent: Vec<Uid>,
    copies: Vec<Change>,
}

impl Reinstatement {
    /// Plans the reinstatement of the selected instances. It also discards the copies that an
    /// interrupted move has made of instances that are still visible. A selection of the whole
    /// study includes its rejected instances that are not stored, unless they were moved.
    ///
    /// # Errors
    /// Returns `PV-NOT-FOUND` if a part of the selection matches no instance.
    pub async fn plan(
        archive: TenantArchive<'_>,
        selection: &Selection,
    ) -> Result<Self, RequestError> {
        let contents = StudyContents::load(archive, &selection.study).await?;
        let absent = if selection.is_whole_study() {
            absent_instances(archive, &contents).await?
        } else {
            Vec::new()
        };
        let mut selected = if contents.instances.is_empty() && !absent.is_empty() {
            Vec::new()
        } else {
            contents.select(selection)?
        };
        let mut copies = Vec::new();
        let mut pending = vec![(contents.uid.clone(), uids_of(&selected))];
        while let Some((study, originals)) = pending.pop() {
            let found = Copies::find(archive, &study, &originals).await?;
            for target in found.studies.values() {
                let mut instances = target.instances.clone();
                instances.retain(|instance| found.by_uid.contains_key(&instance.uid));
                pending.push((target.uid.clone(), uids_of(&instances)));
                instances.retain(|instance| target.is_visible(instance));
                copies.push(Change::new(target, &instances));
            }
        }
        selected.retain(|instance| !contents.is_visible(instance));
        let mut originals = Change {
            instances: Vec::new(),
            ..Change::new(&contents, &selected)
        };
        let mut notes = Vec::new();
        for instance in selected {
            if Box::pin(is_note(archive, &instance)).await? {
                notes.push(instance.uid);
            } else {
                originals.instances.push(instance.uid);
            }
        }
        Ok(Self {
            originals,
            notes,
            absent,
            copies,
        })
    }

    /// Returns the selected instances that are hidden. They can include rejection notes, which stay
    /// hidden.
    pub fn hidden_series(&self) -> &[SeriesSummary] {
        &self.originals.series
    }

    /// Returns the number of instances that are not stored, and whose rejection is withdrawn.
    pub fn absent_count(&self) -> usize {
        self.absent.len()
    }

    /// Returns the visible copies, which are rejected.
    pub fn copied_series(&self) -> impl Iterator<Item = &SeriesSummary> {
        self.copies.iter().flat_map(|change| &change.series)
    }

    /// Rejects the copies and reinstates the originals. Returns the number of instances that are no
    /// longer rejected.
    ///
    /// # Errors
    /// Requires the `reconciler` or `curator` role. After an error, plan and execute the
    /// reinstatement again.
    pub async fn execute(&self, archive: TenantArchive<'_>) -> Result<usize, RequestError> {
        for change in &self.copies {
            set_reason(archive, &change.study, &change.instances, MOVED).await?;
        }
        let Change {
            study, instances, ..
        } = &self.originals;
        let before = study_view(&archive, archive.tenant, study).await?;
        // Unlike a reinstatement, a withdrawal never makes a rejection note visible.
        for withdrawn in [&self.notes, &self.absent] {
            set_reason(archive, study, withdrawn, RejectionReason::Withdrawn).await?;
        }
        set_reason(archive, study, instances, RejectionReason::Reinstated).await?;
        let after = study_view(&archive, archive.tenant, study).await?;
        if let Some(instance) = instances.iter().find(|uid| after.hidden.contains(*uid)) {
            let text = format!(
                "cannot reinstate instance {instance}: it has been rejected again; find the sender \
                 with `pacsvault study history {study}`"
            );
            return Err(rejected(ErrorCode::InstanceRejected, text));
        }
        Ok(before.hidden.difference(&after.hidden).count())
    }
}

/// Returns the rejected instances that are stored neither in the study nor as a copy.
async fn absent_instances(
    archive: TenantArchive<'_>,
    contents: &StudyContents,
) -> Result<Vec<Uid>, RequestError> {
    let study = &contents.uid;
    let view = study_view(&archive, archive.tenant, study).await?;
    let stored = BTreeSet::from_iter(uids_of(&contents.instances));
    let mut absent = Vec::from_iter(view.hidden.difference(&stored).cloned());
    let copies = Copies::find(archive, study, &absent).await?;
    absent.retain(|uid| !instance_uids(study, uid).any(|copy| copies.by_uid.contains_key(&copy)));
    Ok(absent)
}

/// Returns whether the stored file is a rejection note. The catalog has only a gateway's claim.
async fn is_note(archive: TenantArchive<'_>, instance: &Instance) -> Result<bool, RequestError> {
    let version = &instance.version;
    let size_bytes = version.commit.size_bytes;
    if attribute_value(version.attributes(), tags::SOP_CLASS_UID) != KEY_OBJECT_SELECTION_CLASS
        || size_bytes > NOTE_BYTES_MAX as u64
    {
        return Ok(false);
    }
    let stored = retrieval::open(&archive, version, 0, None).await?;
    let chunks: Vec<_> = stored.into_original().try_collect().await?;
    let file = chunks.concat();
    Ok(pacsvault_dicom::read(&file[..], size_bytes)
        .is_ok_and(|header| matches!(rejection_note::read(&header, &file[..]), Ok(Some(_)))))
}

/// Rejects or reinstates `instances`. The change is atomic for up to [`REJECTED_INSTANCES_MAX`].
pub(super) async fn set_reason(
    archive: TenantArchive<'_>,
    study: &Uid,
    instances: &[Uid],
    reason: RejectionReason,
) -> Result<(), RequestError> {
    let distinct = Vec::from_iter(BTreeSet::from_iter(instances.iter().cloned()));
    for batch in distinct.chunks(REJECTED_INSTANCES_MAX) {
        let rejection = InstanceRejection {
            study: study.clone(),
            reason,
            note: None,
            instances: batch.to_vec(),
        };
        let command = GovernanceCommand::Identity(IdentityCommand {
            tenant: archive.tenant.clone(),
            kind: IdentityChange::Reject(rejection),
        });
        check_outcomes(&archive.coordinator().propose(vec![command.into()]).await?)?;
    }
    Ok(())
}
