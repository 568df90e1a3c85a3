//! Packs: the commands that create them, and the queries about them.
//!
//! [`pacsvault_model::pack`] defines packs and members. The record of a pack is an object row under
//! a reserved key, which lookups and listings hide. [`crate::objects`] returns members as ordinary
//! versions, so the other features of the catalog do not distinguish them.

mod import;
mod install;
pub mod queue;
pub mod redundancy;
mod switch_over;
mod validation;

use pacsvault_model::{
    catalog::{CommittedVersion, Error, Outcome, View},
    ids::ObjectScope,
    pack::PackCommand,
};
pub use switch_over::source_of;

use crate::{
    context::CommandError,
    durability::DurabilityChecker,
    objects::{self, Resolver, members::pack_id},
    pending_packs,
    txn::Txn,
    versions::Versions,
};
pub use crate::{
    pack_usage::{tenant_totals, totals, usage},
    pending_packs::{PendingPack, pending, pending_pack},
    released::{next_expiry, released_after},
};

pub(crate) fn apply(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    command: &PackCommand,
) -> Result<Outcome, CommandError> {
    match command {
        PackCommand::Prepare { commit, manifest } => {
            switch_over::prepare(txn, durability, commit, manifest)
        }
        PackCommand::Activate { write_id } => {
            switch_over::activate(txn, versions, durability, *write_id)
        }
        PackCommand::Discard { write_id } => {
            pending_packs::discard(txn, *write_id)?;
            Ok(Outcome::Done)
        }
        PackCommand::Import { commit, manifest } => {
            import::import(txn, versions, durability, commit, manifest)
        }
        PackCommand::Recover { commit, manifest } => {
            import::recover(txn, versions, durability, commit, manifest)
        }
    }
}

/// Returns the records of the active packs of `study`, ordered by pack ID.
pub fn of_study(view: &dyn View, study: &ObjectScope) -> Result<Vec<CommittedVersion>, Error> {
    let mut resolver = Resolver::new(view);
    objects::pack_records(view, study)?
        .into_iter()
        .map(|(_, record)| resolver.resolve(record))
        .collect()
}

/// Returns the live members of `pack`, ordered by key and version. They include noncurrent versions
/// and versions in the trash. This function reads every version of the study.
///
/// A version that is deleted or restored during the call can be missed. It then keeps the pack
/// active until a later rewrite.
pub fn members(view: &dyn View, pack: &CommittedVersion) -> Result<Vec<CommittedVersion>, Error> {
    let study = ObjectScope::containing(&pack.commit.key);
    let mut resolver = Resolver::new(view);
    let mut members = Vec::new();
    for (_, record) in objects::version_records(view, &study)? {
        if record.deleted.is_none() && pack_id(&record) == Some(pack.commit.encryption.write_id) {
            members.push(resolver.resolve(record)?);
        }
    }
    // Extents are in the order of keys and versions.
    members.sort_by_key(|member| member.commit.encryption.extent);
    members.dedup_by_key(|member| member.commit.encryption.extent);
    Ok(members)
}
