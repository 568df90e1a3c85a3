//! Verifies a pending pack that another node has written, and activates or discards it.
//!
//! The record of the pack, its manifest and the records of the originals all come from this node's
//! replica, so the packer cannot influence what the pack is compared with.

use pacsvault_catalog::packs;
use pacsvault_coordinator::{
    Coordinator, Throttle,
    pack::{VerifyError, verify_pack},
};
use pacsvault_model::{
    catalog::{CommittedVersion, Error, Outcome, View},
    ids::{NodeName, WriteId},
    pack::{PackCommand, PackManifest},
    wire::{parse_fixed, v1},
};
use pacsvault_ports::peer::rejection_to_error;

use crate::context::{RewriterParts, TaskError};

pub(crate) enum Verdict {
    /// The pack has already been activated or discarded, or was outdated.
    NotPending,
    Activated,
    /// The pack does not match its originals. The string describes the defect.
    Invalid(String),
}

/// The catalog's records about a pending pack.
struct PendingRecords {
    packer: NodeName,
    pack: CommittedVersion,
    manifest: PackManifest,
    /// The version that each member replaces, or `None` if the activation will skip the member.
    originals: Vec<Option<CommittedVersion>>,
}

pub(crate) async fn run(
    parts: &RewriterParts,
    coordinator: &Coordinator,
    task: v1::VerifyPackTask,
    throttle: Throttle<'_>,
) -> Result<Verdict, TaskError> {
    let write_id = parse_fixed("write_id", &task.write_id)
        .map(WriteId)
        .map_err(|_| TaskError("the task does not name a pack".to_owned()))?;
    parts.host.catch_up().await?;
    let Some(records) = parts.read(move |view| read_records(view, write_id)).await? else {
        return Ok(Verdict::NotPending);
    };
    let PendingRecords {
        packer,
        pack,
        manifest,
        originals,
    } = records;
    if has_backdated_original(&manifest, &originals) {
        discard(parts, write_id).await;
        return Ok(Verdict::NotPending);
    }
    match verify_pack(coordinator, &pack, &manifest, &originals, throttle).await {
        Ok(()) => {}
        Err(VerifyError::Unavailable(error)) => return Err(error.into()),
        Err(VerifyError::Invalid(defect)) => {
            // The shards and the attributes of a pack that was dropped in the meantime may be gone,
            // which is not the packer's fault.
            parts.host.catch_up().await?;
            if parts
                .read(move |view| packs::pending_pack(view, write_id))
                .await?
                .is_none()
            {
                return Ok(Verdict::NotPending);
            }
            discard(parts, write_id).await;
            return Ok(Verdict::Invalid(format!(
                "pack {write_id}, which node {packer} wrote, failed verification: {defect}"
            )));
        }
    }
    if let Outcome::Rejected(rejection) = parts.propose(PackCommand::Activate { write_id }).await? {
        discard(parts, write_id).await;
        return Err(rejection_to_error(&rejection).into());
    }
    tracing::debug!(%write_id, %packer, members = manifest.members.len(), "activated a pack");
    Ok(Verdict::Activated)
}

/// Drops a pending pack. If that fails, the pack stays pending and the leader finds it again.
pub(crate) async fn discard(parts: &RewriterParts, write_id: WriteId) {
    if let Err(error) = parts.propose(PackCommand::Discard { write_id }).await {
        tracing::info!(%write_id, code = %error.code, %error, "cannot discard a pending pack");
    }
}

/// Returns whether a disaster recovery has changed the time of an original. The catalog compared the
/// times when the pack was prepared, so a difference is not the packer's fault.
fn has_backdated_original(manifest: &PackManifest, originals: &[Option<CommittedVersion>]) -> bool {
    let mut pairs = manifest.members.iter().zip(originals);
    pairs.any(|(member, original)| {
        original
            .as_ref()
            .is_some_and(|original| original.time != member.time)
    })
}

fn read_records(view: &dyn View, write_id: WriteId) -> Result<Option<PendingRecords>, Error> {
    let pending = packs::pending(view)?
        .into_iter()
        .find(|pending| pending.write_id == write_id);
    let Some((pending, (pack, manifest))) = pending.zip(packs::pending_pack(view, write_id)?)
    else {
        return Ok(None);
    };
    let originals = manifest
        .members
        .iter()
        .map(|member| packs::source_of(view, member))
        .collect::<Result<_, _>>()?;
    Ok(Some(PendingRecords {
        packer: pending.packer,
        pack,
        manifest,
        originals,
    }))
}
