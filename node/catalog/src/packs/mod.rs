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
    ids::{ObjectScope, VersionNumber, WallMillis},
    pack::{PackCommand, pack_key},
    wire::{decode_framed, required, v1},
};
pub use switch_over::source_of;

use crate::{
    context::CommandError,
    durability::DurabilityChecker,
    keys,
    objects::{
        self, Resolver,
        members::{pack_id, read_pack},
    },
    pack_usage, pending_packs,
    tables::scope_prefix,
    txn::Txn,
    versions::Versions,
};
pub use crate::{
    pack_usage::{tenant_totals, totals, usage},
    pending_packs::{PendingPack, pending, pending_pack},
    released::{next_expiry, released_after},
};

/// The number of queued rewrites among which [`sources`] chooses.
const EXAMINED_REWRITES_MAX: usize = 1_024;
/// The number of the newest packs among which [`sources`] chooses.
const EXAMINED_PACKS_MAX: usize = 64;

/// An active pack whose members can be copied into a new pack.
pub struct SourcePack {
    pub pack: CommittedVersion,
    pub needs_rewrite: bool,
}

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
        PackCommand::Import {
            commit,
            manifest,
            original_writer,
        } => import::import(
            txn,
            versions,
            durability,
            commit,
            manifest,
            original_writer.as_ref(),
        ),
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

/// Returns up to `limit` packs of a study or bucket: first those whose rewrite was requested by
/// `cutoff`, in the order of the requests, and then the smallest of the newest packs.
///
/// Later requests wait, because a series of purges would otherwise rewrite a pack again and again.
pub fn sources(
    view: &dyn View,
    scope: &ObjectScope,
    cutoff: WallMillis,
    limit: usize,
) -> Result<Vec<SourcePack>, Error> {
    let collection = required("collection", scope.collection.as_ref())?;
    let mut resolver = Resolver::new(view);
    let mut sources = Vec::new();
    let mut rewrites = queue::rewrites(view, Some(scope), EXAMINED_REWRITES_MAX)?;
    rewrites.retain(|rewrite| rewrite.requested_at <= cutoff);
    rewrites.sort_by_key(|rewrite| rewrite.requested_at);
    for rewrite in rewrites.iter().take(limit) {
        let key = pack_key(&scope.tenant, collection, rewrite.pack_id);
        if let Some(record) = read_pack(view, &keys::object_name(&key))? {
            sources.push(SourcePack {
                pack: resolver.resolve(record)?,
                needs_rewrite: true,
            });
        }
    }
    let rewrite_count = sources.len();
    let (from, mut to) = keys::packs(&scope_prefix(scope));
    while sources.len() < rewrite_count + EXAMINED_PACKS_MAX
        && let Some((row, value)) = view.last(&from, &to)?
    {
        let object: v1::ObjectRecord = decode_framed("object record", &value)?;
        let pack = resolver.resolve(required("pack", object.current)?)?;
        if sources
            .iter()
            .all(|source| source.pack.commit.key != pack.commit.key)
        {
            sources.push(SourcePack {
                pack,
                needs_rewrite: false,
            });
        }
        to = row;
    }
    sources[rewrite_count..].sort_by_key(|source| source.pack.commit.size_bytes);
    sources.truncate(limit);
    Ok(sources)
}

/// Returns the live members of `pack`, ordered by key and version. They include noncurrent versions
/// and versions in the trash. In a study, this function reads every version.
///
/// A version that is deleted or restored during the call can be missed. It then keeps the pack
/// active until a later rewrite.
pub fn members(view: &dyn View, pack: &CommittedVersion) -> Result<Vec<CommittedVersion>, Error> {
    let scope = ObjectScope::containing(&pack.commit.key);
    let mut records = Vec::new();
    if scope.study().is_some() {
        let rows = objects::version_records(view, &scope)?;
        records.extend(rows.into_iter().map(|(_, record)| record));
    } else {
        for member in pack_usage::indexed_members(view, pack)? {
            let version = VersionNumber(member.version);
            records.extend(objects::read_version(view, &member.object, version)?);
        }
    }
    let mut resolver = Resolver::new(view);
    let mut members = Vec::new();
    for record in records {
        if record.deleted.is_none() && pack_id(&record) == Some(pack.commit.encryption.write_id) {
            members.push(resolver.resolve(record)?);
        }
    }
    // Extents are in the order of keys and versions.
    members.sort_by_key(|member| member.commit.encryption.extent);
    members.dedup_by_key(|member| member.commit.encryption.extent);
    Ok(members)
}
