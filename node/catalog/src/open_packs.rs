//! Opens and closes packs, and admits their members. [`pacsvault_model::catalog::open_pack`] describes
//! the protocol and its invariants.
//!
//! A member cannot be refused after it has been acknowledged. Each check of `crate::commit` is
//! therefore either made when the pack is opened, or depends on state that cannot change while it is
//! open. A command that would change such state is rejected with [`Rejection::CommitPending`].

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Error, Outcome, Rejection, View,
        open_pack::{OpenPack, OpenPackId, Opening, RESERVED_BYTES},
        structure::check_structure,
    },
    ids::{ObjectKey, ObjectScope, WallMillis, WriteId},
    layout::VolumeState,
    origin::Principal,
    wire::v1::{self, ReviewKind},
};

use crate::{
    commit::is_deduplicated,
    context::{CommandContext, CommandError, not_allowed},
    durability::DurabilityChecker,
    erasure,
    instance_uids::{self, Claim},
    key_rotation, keys,
    objects::read_object,
    rejections, review,
    state::state,
    storage_quota,
    txn::Txn,
    validation::check_write_window,
    versions::open_pack_table::{OpenPackTable, is_writer},
    write_quota,
};

/// The most packs that can be open at a time. Further studies are written without a pack.
const OPEN_PACKS_MAX: usize = 512;

/// The version number of every member, whose key must be unused.
pub(crate) const MEMBER_VERSION: u32 = 1;

/// Returns whether the instance `key` can be a member of a pack that is open now: neither its key nor
/// its SOP Instance UID has been used in the study.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn is_unused(view: &dyn View, key: &ObjectKey) -> Result<bool, Error> {
    Ok(read_object(view, &keys::object_name(key))?.is_none()
        && !matches!(instance_uids::claim(view, key)?, Claim::Conflict(_))
        && rejections::reason(view, key)?.is_none())
}

/// Returns whether the catalog has no record of a write, so that recovery must look for its shards.
///
/// # Errors
///
/// Fails if the stored state is unreadable.
pub fn is_uncommitted(view: &dyn View, write_id: WriteId) -> Result<bool, Error> {
    Ok(!review::is_pinned(view, write_id)?
        && view.get(&keys::write(write_id))?.is_none()
        && !is_deduplicated(view, write_id)?)
}

pub(crate) fn open(
    txn: &mut Txn<'_, '_>,
    packs: &mut OpenPackTable,
    durability: &mut DurabilityChecker,
    opening: &Opening,
) -> Result<Outcome, CommandError> {
    let existing = packs.get(opening.id);
    if let Some(pack) = &existing
        && pack.opening == *opening
        && is_writer(txn.context, pack)
    {
        return Ok(Outcome::Opened(pack.opened_at));
    }
    let layout = txn.layout;
    let member = CommitRecord {
        write_id: opening.id.member(0),
        ..opening.template.clone()
    };
    let (encoding_profile, latest_profile) = durability.profiles_for(layout, &member)?;
    check_structure(&member, encoding_profile, layout).map_err(Rejection::Malformed)?;
    if !opening.admits(&member) || opening.epochs.len() != member.code.total() {
        let reason = "a pack needs an instance with one stripe, and an epoch for each shard";
        return Err(Rejection::Malformed(reason.to_owned()).into());
    }
    check_write_window(member.write_id.time(), txn.context.time)?;
    durability.check(layout, &member, latest_profile, member.strict)?;
    key_rotation::check_not_retired(txn.overlay, &member)?;
    erasure::check_not_canceled(txn, &member)?;
    let mut volumes = opening.volumes().iter();
    let can_open = existing.is_none()
        && !packs.all().contains_key(&opening.study())
        && packs.all().len() < OPEN_PACKS_MAX
        && volumes.all(|volume| layout.is_writable(*volume))
        && storage_quota::can_reserve(txn, packs, &member.key.tenant)?
        && write_quota::can_reserve(txn, packs, &member.key.tenant)?;
    if !can_open {
        return Err(not_allowed("cannot open a pack now; commit each instance instead").into());
    }
    let pack = OpenPack {
        opening: opening.clone(),
        origin: txn.context.origin.clone(),
        opened_at: txn.context.index,
        member_count: 0,
        reserved_bytes: RESERVED_BYTES,
        is_sealed: false,
        rewound_to: None,
    };
    packs.put(txn.overlay, pack);
    Ok(Outcome::Opened(txn.context.index))
}

pub(crate) fn close(
    txn: &mut Txn<'_, '_>,
    packs: &mut OpenPackTable,
    study: &ObjectScope,
    id: OpenPackId,
) -> Result<Outcome, CommandError> {
    let pack = require(txn.context, packs, study, id)?;
    if pack.is_sealed && is_writer(txn.context, &pack) {
        return Err(Rejection::Changed(format!("pack {id}")).into());
    }
    packs.remove(txn.overlay, &pack);
    Ok(Outcome::Done)
}

/// Lists a member of a pack that was open when the cluster was rewound. The members that are recovered
/// together share an item.
pub(crate) fn list_member(
    txn: &mut Txn<'_, '_>,
    commit: &CommitRecord,
    rewound_to: WallMillis,
) -> Result<Outcome, Error> {
    if !is_uncommitted(txn.overlay, commit.write_id)? {
        return Ok(Outcome::Done);
    }
    let mut new = v1::ReviewItem {
        kind: ReviewKind::Write.into(),
        scope: ObjectScope::containing(&commit.key).to_string(),
        origin: Some((&txn.context.origin.without_source()).into()),
        actor: txn.context.origin.sender(),
        time_millis: txn.context.time.0,
        rewound_to_millis: rewound_to.0,
        ..v1::ReviewItem::default()
    };
    let last = review::item(txn.overlay, state(txn.overlay)?.last_review_item)?;
    match last.filter(|last| {
        (&last.scope, &last.origin, last.time_millis) == (&new.scope, &new.origin, new.time_millis)
    }) {
        Some(last) => new = last,
        None => review::insert(txn.overlay, &mut new)?,
    }
    let command = Command::Commit(commit.clone().into());
    review::add_command(txn.overlay, &mut new, Some(command), MEMBER_VERSION);
    Ok(Outcome::Done)
}

/// A member that is about to be committed.
pub(crate) struct Member {
    pub pack: Arc<OpenPack>,
    pub commit: CommitRecord,
    /// The shards that may exist but do not count.
    pub unreachable: u32,
}

impl Member {
    pub(crate) fn admit(
        txn: &Txn<'_, '_>,
        packs: &OpenPackTable,
        commit: &CommitRecord,
        mut unreachable: u32,
    ) -> Result<Self, Rejection> {
        let id = OpenPackId::containing(commit.write_id);
        let study = ObjectScope::containing(&commit.key);
        let pack = require(txn.context, packs, &study, id)?;
        if !pack.opening.admits(commit) {
            return Err(Rejection::Malformed(format!(
                "write {} does not match pack {id}",
                commit.write_id
            )));
        }
        for (volume, shard) in pack.opening.volumes().iter().zip(0_u32..) {
            let volume = txn.layout.volumes.get(volume);
            if volume.is_none_or(|volume| volume.state == VolumeState::Fenced) {
                unreachable |= 1 << shard;
            }
        }
        let mut commit = commit.clone();
        commit.stripes[0].persisted &= !unreachable;
        // A rewind may have removed the version of the profile that the pack uses.
        if let Some(profile) = txn.layout.profiles.get(&commit.profile) {
            commit.profile_version = commit.profile_version.min(profile.version);
        }
        Ok(Self {
            pack,
            commit,
            unreachable,
        })
    }

    /// Returns the context in which the member is committed on behalf of its writer.
    pub(crate) fn context<'a>(&'a self, context: CommandContext<'a>) -> CommandContext<'a> {
        CommandContext {
            origin: &self.pack.origin,
            open_pack: Some(self.pack.opening.id),
            member_unreachable: Some(self.unreachable),
            member_rewound_to: self.pack.rewound_to,
            forbids_replacement: true,
            ..context
        }
    }

    /// Returns the pack after the member has been committed.
    pub(crate) fn updated_pack(&self) -> OpenPack {
        let pack = OpenPack::clone(&self.pack);
        OpenPack {
            member_count: pack.member_count.saturating_add(1),
            reserved_bytes: pack.reserved_bytes.saturating_sub(self.commit.size_bytes),
            ..pack
        }
    }
}

/// Returns a pack that the caller may change, because the caller is its writer or the leader.
fn require(
    context: CommandContext<'_>,
    packs: &OpenPackTable,
    study: &ObjectScope,
    id: OpenPackId,
) -> Result<Arc<OpenPack>, Rejection> {
    let is_leader = matches!(context.origin.principal, Principal::Node(_));
    let pack = packs.all().get(study).cloned();
    pack.filter(|pack| pack.opening.id == id && (is_leader || is_writer(context, pack)))
        .ok_or_else(|| Rejection::NotFound(format!("open pack {id}")))
}
