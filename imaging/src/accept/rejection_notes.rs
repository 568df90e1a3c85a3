//! Applies the rejection notes among incoming instances (`SPEC: IHE RAD TF-2 §4.66`).
//!
//! # Invariants
//!
//! - A note is applied only after all of it has been received and validated.
//! - A note is applied before it is stored. A note that the sender may not apply is therefore never
//!   stored, and cannot be forwarded to a system that would honor it.
//! - If the note is applied but cannot be stored, the sender receives a failure. Sending the note
//!   again has no further effect on the instances.

use std::io;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream, stream::BoxStream};
use pacsvault_dicom::{
    Header, attribute_value,
    rejection_note::{self, InvalidNote, KEY_OBJECT_SELECTION_CLASS, RejectionNote},
    tags,
    validation::Defect,
};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        command::GovernanceCommand,
        identity::{IdentityChange, IdentityCommand, reason_name},
    },
    wire::v1::RejectionReason,
};
use pacsvault_net::budget::{self, Reservation};
use pacsvault_ports::{
    peer::{RequestError, check_outcomes},
    trace_context::TraceContext,
};

use super::{error::AcceptError, sender::Sender};
use crate::storage::{Archive, without_client};

/// The maximum size of a rejection note. A note that lists the most instances has about 7 MiB.
pub(crate) const NOTE_BYTES_MAX: usize = 16 << 20;

type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Reads the Key Object Selection document in `file`. Returns its unchanged content, and what it
/// requests if it is a rejection note.
pub(super) async fn read(
    header: &Header,
    file: Chunks,
) -> Result<(Chunks, Option<RejectionNote>), AcceptError> {
    let mut file = file.fuse();
    let mut memory = Reservation::empty();
    let mut start = Vec::new();
    while start.len() <= NOTE_BYTES_MAX
        && let Some(chunk) = file.try_next().await?
    {
        // While the buffer grows, its old and its doubled allocation both exist.
        memory.grow_by(3 * chunk.len() as u64).await?;
        start.extend_from_slice(&chunk);
    }
    start.shrink_to_fit();
    let start = memory.attach(start.into());
    let _note_memory = budget::reserve(rejection_note::MEMORY_BYTES_MAX).await?;
    let parse = {
        let header = header.clone();
        let start = start.clone();
        move || rejection_note::read(&header, &start[..])
    };
    let invalid =
        |defect: InvalidNote| AcceptError::Invalid(Box::new(header.clone()), defect.into());
    let note = match budget::run_parser(parse).await {
        Ok(None) => None,
        _ if start.len() > NOTE_BYTES_MAX => return Err(invalid(InvalidNote::TooLarge)),
        Ok(note) => note,
        Err(defect) => return Err(invalid(defect)),
    };
    Ok((stream::once(async { Ok(start) }).chain(file).boxed(), note))
}

pub(super) async fn apply(
    archive: &Archive,
    header: &Header,
    sender: &Sender,
    note: RejectionNote,
) -> Result<(), AcceptError> {
    if note.reason == RejectionReason::Quality && sender.settings.expose_quality_rejections {
        return Ok(());
    }
    let boxed_header = || Box::new(header.clone());
    if !sender.settings.may_reject {
        return Err(AcceptError::RejectionNotAllowed(boxed_header()));
    }
    let cluster_error = |error: RequestError| AcceptError::Cluster(boxed_header(), error);
    // A note is hidden, and so would be an image with the same UID.
    let uids = [header.instance.clone()];
    let namesakes = TraceContext::current()
        .with_actor(without_client())
        .attach(archive.locate(&sender.tenant, &uids))
        .await
        .map_err(cluster_error)?;
    let has_other_class = |version: &CommittedVersion| {
        attribute_value(version.attributes(), tags::SOP_CLASS_UID) != KEY_OBJECT_SELECTION_CLASS
    };
    if namesakes.iter().any(has_other_class) {
        return Err(AcceptError::Invalid(boxed_header(), Defect::NoteUidInUse));
    }
    for rejection in note.rejections {
        let study = rejection.study.clone();
        let instance_count = rejection.instances.len();
        let command = GovernanceCommand::Identity(IdentityCommand {
            tenant: sender.tenant.clone(),
            kind: IdentityChange::Reject(rejection),
        });
        archive
            .coordinator()
            .propose(vec![command.into()])
            .await
            .and_then(|outcomes| check_outcomes(&outcomes))
            .map_err(cluster_error)?;
        tracing::info!(
            note = %header.instance,
            %study,
            reason = reason_name(note.reason),
            instance_count,
            "applied a rejection note"
        );
    }
    Ok(())
}
