//! Commits a pack of new instances, and signs a receipt for each of them.
//!
//! # Invariants
//!
//! - The catalog stores all instances of the pack or none of them.
//! - Once the pack may have been committed, every error has the class `Unknown`.

use pacsvault_model::{
    catalog::{Command, CommittedVersion},
    pack::PackCommand,
};
use pacsvault_ports::peer::{ErrorCode, RequestError};

use crate::{
    catalog_client::unknown_outcome,
    commit::CompletedWrite,
    coordinator::Coordinator,
    pack::{WrittenPack, member_receipt},
};

/// Commits a pack whose members were added with [`crate::pack::PackWriter::add_new`]. Returns the
/// acknowledgment of each member, in the order of the manifest.
///
/// # Errors
///
/// The catalog rejects the pack if any of its keys has been stored before, if a SOP Instance UID
/// occurs in two series of the study, or if it would reject any member as a single write. If the
/// error's class is `Unknown`, all members may have been stored. Otherwise, none was. In both cases,
/// it is safe to store the instances with single writes.
pub async fn commit_import(
    coordinator: &Coordinator,
    pack: WrittenPack,
) -> Result<Vec<CompletedWrite>, RequestError> {
    let WrittenPack { commit, manifest } = pack;
    let layout = coordinator.layout().await?;
    let strict = commit.strict;
    let command = Command::Pack(Box::new(PackCommand::Import {
        commit,
        manifest: manifest.clone(),
        original_writer: None,
    }));
    let pack = match coordinator.committer.submit(command, strict, &layout).await {
        Ok(write) => write.committed,
        // An earlier attempt committed the pack, and its members may have moved to another one.
        Err(error) if error.code == ErrorCode::WriteDeleted => return Err(unknown_outcome(&error)),
        Err(error) => return Err(error),
    };
    let mut writes = Vec::with_capacity(manifest.members.len());
    for member in &manifest.members {
        let committed = CommittedVersion {
            time: pack.time,
            ..member.to_version(&pack)
        };
        // An import is never deduplicated, so this write has created the version even if the
        // response was to a repeated proposal.
        writes.push(member_receipt(coordinator, committed, true).await?);
    }
    Ok(writes)
}
