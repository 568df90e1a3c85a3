//! Commits a write, which makes it a visible version.
//!
//! # Invariants
//!
//! - Committing is idempotent by write ID, even if the version has since been deleted or
//!   re-encoded.
//! - A write with the same content as the current version of its key is deduplicated to that
//!   version. In the current layout, that version must meet the minimum durability of the requested
//!   profile. It must also meet the profile's durability target or be at least as durable as the
//!   new write. Otherwise, the write becomes a new version. An acknowledgment never claims more
//!   durability than the version currently has.
//! - A write has a single outcome. A retry of a deduplicated write returns the same version, even
//!   if the key has other content by then. Otherwise, a delayed proposal could create a version
//!   after the write was acknowledged as a duplicate. The catalog remembers the deduplication until
//!   the write window closes, `WRITE_WINDOW_MILLIS` after the write started. After that, the write
//!   can no longer be committed.
//!
//! [`crate::durability`], [`crate::validation`], [`crate::replacement`], [`crate::storage_quota`]
//! and [`crate::write_quota`] state the conditions for accepting a write.

use std::collections::BTreeMap;

use pacsvault_model::{
    catalog::{
        CommitRecord, CommittedVersion, Error, Outcome, Rejection, View, command::Relocation,
        structure::check_structure,
    },
    documents::{DELETE_MARKER, is_disposable},
    health::persisted_shards,
    ids::{ObjectScope, StripeIndex, VersionNumber, WallMillis, WriteId},
    limits::WRITE_WINDOW_MILLIS,
    wire::{decode_framed, encode_framed, v1},
};

use crate::{
    audit::AuditEvent,
    backup::recovery,
    buckets,
    context::{CommandContext, CommandError},
    deliveries,
    durability::DurabilityChecker,
    erasure, instance_uids, key_rotation, keys, nearline,
    objects::{by_write_id, read_version, resolve},
    overlay::Overlay,
    queue::Queue,
    rejections,
    replacement::{self, Decision},
    retention, storage_quota,
    txn::Txn,
    validation::{already_committed, current_encoding, next_version},
    versions::Versions,
    write_quota,
};

/// How many expired deduplication records are removed for each one that is added. It is more than
/// one so that they cannot accumulate.
const DEDUP_EVICTIONS_PER_INSERT: usize = 2;

/// Commits a write as a new version, or returns the existing version if the write is a retry or a
/// duplicate.
pub(crate) fn commit(
    txn: &mut Txn<'_, '_>,
    versions: &mut Versions,
    durability: &mut DurabilityChecker,
    commit: &CommitRecord,
) -> Result<Outcome, CommandError> {
    let layout = txn.layout;
    let (encoding_profile, latest_profile) = durability.profiles_for(layout, commit)?;
    check_structure(commit, encoding_profile, layout).map_err(Rejection::Malformed)?;
    if let Some(earlier) = by_write_id(txn.overlay, commit.write_id)? {
        pacsvault_model::sometimes!("recovery: retry of a committed write returned its record");
        return Ok(already_committed(
            layout,
            commit,
            current_encoding(txn.overlay, earlier)?,
        )?);
    }
    if let Some(earlier) = deduplicated_to(txn.overlay, commit.write_id)? {
        pacsvault_model::sometimes!(
            "recovery: retry of a deduplicated write returned the same record"
        );
        return Ok(already_committed(
            layout,
            commit,
            current_encoding(txn.overlay, earlier)?,
        )?);
    }
    rejections::check_storable(txn, &commit.key)?;
    key_rotation::check_not_retired(txn.overlay, commit)?;
    let name = keys::object_name(&commit.key);
    let object = nearline::object_for_write(txn.overlay, &commit.key)?;
    let assessment = durability.assess(layout, commit, latest_profile);
    let same_content = find_duplicate(txn.overlay, commit, object.current.as_ref())?;
    // No writer can request the profile with which the cluster has placed a version in object storage.
    let placement_profile = same_content
        .as_ref()
        .and_then(|stored| layout.profiles.get(&stored.commit.profile))
        .filter(|profile| !commit.strict && !profile.can_store(false));
    if let Some(duplicate) = same_content.clone()
        // A disposable version, such as an upload part, is not protected from deletion, so it
        // cannot substitute for a regular one.
        && (!is_disposable(&duplicate.commit.media_type) || is_disposable(&commit.media_type))
        // A delete marker has the same content as an empty object, but is not equivalent to one.
        && (duplicate.commit.media_type == DELETE_MARKER) == (commit.media_type == DELETE_MARKER)
        && let Some(duplicate) = durability.check_duplicate(
            layout,
            duplicate,
            commit.strict,
            placement_profile.unwrap_or(latest_profile),
            &assessment.tolerated,
        )
    {
        pacsvault_model::sometimes!("recovery: put deduplicated by its content");
        record_deduplication(txn.overlay, txn.context, commit.write_id, &duplicate)?;
        return Ok(Outcome::Committed {
            version: Box::new(duplicate),
            created: false,
        });
    }
    let current = object.current.as_ref();
    match replacement::check(txn, durability, commit, latest_profile, current)? {
        Decision::Store => {}
        Decision::RepairOriginal(original) => {
            erasure::check_not_canceled(txn, commit)?;
            let repaired = CommittedVersion {
                version: original.version,
                time: original.time,
                highest_version: original.highest_version,
                settings: original.settings,
                origin: original.origin,
                ..next_version(
                    layout,
                    txn.context,
                    commit,
                    &object,
                    latest_profile,
                    assessment,
                )?
            };
            versions.store_repaired(txn, &name, &object, &repaired)?;
            deliveries::record(txn.overlay, txn.context, &repaired)?;
            retention::on_version_added(
                txn.overlay,
                txn.context,
                &ObjectScope::containing(&commit.key),
            )?;
            txn.record(AuditEvent::for_version(
                "repair-lost",
                &commit.key,
                repaired.version,
            ));
            return Ok(Outcome::Committed {
                version: Box::new(repaired),
                created: false,
            });
        }
        Decision::KeepOriginal(original) => {
            record_deduplication(txn.overlay, txn.context, commit.write_id, &original)?;
            return Ok(Outcome::Committed {
                version: original,
                created: false,
            });
        }
    }
    let uid_claim = instance_uids::claim(txn.overlay, &commit.key)?;
    if object.current.is_none() {
        versions
            .open_packs
            .check_new_instance(txn.context, &commit.key)?;
        replacement::check_uid_reuse(txn, commit, &uid_claim)?;
    }
    erasure::check_not_canceled(txn, commit)?;
    storage_quota::check_commit(txn, &versions.open_packs, commit, current)?;
    let admission = write_quota::admit(txn, commit)?;
    let settings = buckets::default_settings(txn, commit)?;
    let committed = CommittedVersion {
        settings,
        relocations: unreachable_locations(txn.context, commit),
        ..next_version(
            layout,
            txn.context,
            commit,
            &object,
            latest_profile,
            assessment,
        )?
    };
    admission.count(txn);
    uid_claim.record(txn);
    if let Some(previous) = &same_content {
        deliveries::record(txn.overlay, txn.context, previous)?;
    }
    versions.store_version(txn, &name, object, &committed)?;
    Ok(Outcome::Committed {
        version: Box::new(committed),
        created: true,
    })
}

/// Returns the volumes that may have the shards of a recovered member that are not known to be durable.
fn unreachable_locations(
    context: CommandContext<'_>,
    commit: &CommitRecord,
) -> BTreeMap<StripeIndex, Relocation> {
    let unreachable = context.member_unreachable.filter(|mask| *mask != 0);
    BTreeMap::from_iter(unreachable.map(|mask| {
        let shards = persisted_shards(&commit.stripes[0].placement, mask).into_iter();
        let relocation = Relocation {
            index: context.index,
            former: shards.map(|placed| (placed.shard, placed.volume)).collect(),
        };
        (StripeIndex(0), relocation)
    }))
}

/// Returns whether this write was deduplicated. No command can then commit it, so its shards are
/// not needed.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn is_deduplicated(view: &dyn View, write_id: WriteId) -> Result<bool, Error> {
    Ok(view.get(&keys::deduplicated(write_id))?.is_some())
}

/// Returns the first `limit` deduplicated writes that started at or after `since`.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn deduplicated_since(
    view: &dyn View,
    since: WallMillis,
    limit: usize,
) -> Result<Vec<WriteId>, Error> {
    let before = since
        .0
        .checked_sub(1)
        .map(|millis| WriteId::new(WallMillis(millis), u128::MAX));
    let rows = deduplicated_writes().scan(view, before.map(keys::deduplicated), u64::MAX, limit)?;
    rows.iter()
        .map(|(key, _)| keys::parse_deduplicated(key))
        .collect()
}

fn deduplicated_writes() -> Queue {
    Queue::new(keys::all_deduplicated().0)
}

/// Returns the version to which this write was deduplicated, if any.
fn deduplicated_to(
    view: &dyn View,
    write_id: WriteId,
) -> Result<Option<CommittedVersion>, CommandError> {
    let Some(value) = view.get(&keys::deduplicated(write_id))? else {
        return Ok(None);
    };
    let target: v1::WriteRecord = decode_framed("deduplication record", &value)?;
    // The record is gone if the whole study has been purged.
    let purged = || Rejection::NotFound(format!("the version that write {write_id} repeats"));
    let record = read_version(view, &target.object, VersionNumber(target.version))?;
    Ok(Some(resolve(view, record.ok_or_else(purged)?)?))
}

/// Records that `write_id` was deduplicated to `target`, until the write window of `write_id`
/// closes. Also removes some records whose window has closed.
fn record_deduplication(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    write_id: WriteId,
    target: &CommittedVersion,
) -> Result<(), Error> {
    deliveries::record(overlay, context, target)?;
    let horizon = context.time.0.saturating_sub(WRITE_WINDOW_MILLIS);
    let queue = deduplicated_writes();
    for (key, _) in queue.front(overlay, u64::MAX, DEDUP_EVICTIONS_PER_INSERT)? {
        if keys::parse_deduplicated(&key)?.time().0 >= horizon {
            break;
        }
        queue.delete(overlay, key)?;
    }
    if write_id.time().0 >= horizon {
        let record = v1::WriteRecord {
            version: target.version.0,
            object: keys::object_name(&target.commit.key).into(),
        };
        queue.put(
            overlay,
            keys::deduplicated(write_id),
            encode_framed(&record),
        )?;
    }
    Ok(())
}

/// Returns the current version if it has the same content as `commit`. Older versions are not
/// considered: if the current version has different content, this write must replace it. Also
/// returns `None` if a disaster recovery still expects a later version of the object.
fn find_duplicate(
    view: &dyn View,
    commit: &CommitRecord,
    current: Option<&v1::StoredVersion>,
) -> Result<Option<CommittedVersion>, Error> {
    let Some(current) = current else {
        return Ok(None);
    };
    let is_same_content = current.commit.as_ref().is_some_and(|stored| {
        stored.content_id == commit.content_id.0.as_slice()
            && stored.size_bytes == commit.size_bytes
    });
    if !is_same_content
        || recovery::expects_later_version(view, &keys::object_name(&commit.key), current.version)?
    {
        return Ok(None);
    }
    resolve(view, current.clone()).map(Some)
}
