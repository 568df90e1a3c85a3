//! Replays or discards an item of the review list (see `crate::review`).
//!
//! # Invariants
//!
//! - A replayed command is subject to holds, retention and approval, like a new one.
//! - A listed write has already been acknowledged, so neither its age, nor a loss of redundancy, nor a
//!   block or the write quota of its sender prevents its replay.
//! - A rejected command stays in its item, and does not stop the others.

use pacsvault_model::{
    catalog::{Command, Error, Rejection, command::GovernanceCommand, review::kind_name},
    ids::{ObjectScope, VersionNumber, WriteId},
    origin::{Origin, RequestId},
    pack::{PackCommand, PackManifest, PackMember},
    policy::Policy,
    wire::{
        decode_framed, parse,
        v1::{self, ReviewKind},
    },
};

use crate::{
    approval,
    audit::AuditEvent,
    backup::recovery::skip_versions,
    context::{CommandContext, CommandError, not_allowed},
    keys, objects,
    overlay::Overlay,
    retention, review,
    tables::{Table, scan_prefix},
    txn::Txn,
    versions::open_pack_table::OpenPackTable,
};

/// The start of the request ID of a replayed write.
const REQUEST_PREFIX: &str = "rewind-";

/// One command of an item.
pub(crate) struct Step {
    row: Vec<u8>,
    /// `None` blocks the subject that the item names.
    command: Option<Command>,
    version: u32,
    write_id: Option<WriteId>,
}

/// An item that is being decided. The caller executes and completes its steps, and then finishes it.
pub(crate) struct Decision {
    item: v1::ReviewItem,
    replay: bool,
    writer: Origin,
    completed: u32,
}

impl Decision {
    pub fn begin(
        txn: &Txn<'_, '_>,
        item: v1::ReviewItem,
        replay: bool,
    ) -> Result<(Self, Vec<Step>), CommandError> {
        if replay {
            if let Some(earlier) = review::predecessor(txn.overlay, &item)? {
                return Err(not_allowed(format!("cannot replay item {}: first replay or discard item {earlier}, which precedes it", item.id)).into());
            }
        } else if matches!(
            item.kind(),
            ReviewKind::Write | ReviewKind::Correction | ReviewKind::Hold
        ) && let Some(scope) = review::scope_of(&item)?
        {
            approval::check_approved(txn, scope.tenant.as_str())?;
        }
        let mut steps = Vec::new();
        for (row, value) in scan_prefix(
            txn.overlay,
            Table::ReviewCommand.key(&[&item.id.to_be_bytes()]),
            usize::MAX,
        )? {
            let record: v1::ReviewCommandRecord = decode_framed("listed command", &value)?;
            let mut command = record.command.map(Command::try_from).transpose()?;
            if !replay
                && let Some(Command::Pack(pack)) = &command
                && let PackCommand::Recover { manifest, .. } = pack.as_ref()
            {
                for member in &manifest.members {
                    if is_only_copy(txn, member)? {
                        approval::require(
                            txn,
                            &format!("discarding the only copy of {}", member.key),
                        )?;
                    }
                }
            }
            let write_id = command
                .as_mut()
                .and_then(review::write_of)
                .map(|commit| commit.write_id);
            steps.push(Step {
                row,
                command,
                version: record.version,
                write_id,
            });
        }
        let mut writer: Origin = parse("origin", item.origin.clone())?;
        writer.request =
            RequestId::parse(&format!("{REQUEST_PREFIX}{}", item.id)).expect("the ID is valid");
        Ok((
            Self {
                item,
                replay,
                writer,
                completed: 0,
            },
            steps,
        ))
    }

    /// Returns the context of a step. A write keeps its sender, and other commands run as the caller.
    pub fn context<'a>(&'a self, caller: CommandContext<'a>, step: &Step) -> CommandContext<'a> {
        let is_write = self.item.kind() == ReviewKind::Write;
        CommandContext {
            origin: if is_write || step.write_id.is_some() {
                &self.writer
            } else {
                caller.origin
            },
            forbids_replacement: is_write && step.version == 1,
            is_replay: true,
            ..caller
        }
    }

    /// Returns the command to execute for `step`, if any, adapted to the present catalog.
    pub fn prepare(
        &self,
        txn: &mut Txn<'_, '_>,
        open_packs: &OpenPackTable,
        step: &Step,
    ) -> Result<Option<Command>, CommandError> {
        if !self.replay {
            return Ok(None);
        }
        let Some(mut command) = step.command.clone() else {
            if txn.policy.is_blocked(&self.item.detail) {
                return Ok(None);
            }
            let mut policy = txn.policy.message().clone();
            policy.blocked.push(self.item.detail.clone());
            return Ok(Some(
                GovernanceCommand::SetPolicy(Policy::try_from(policy).map_err(not_allowed)?).into(),
            ));
        };
        if let Some(commit) = review::write_of(&mut command) {
            // The rewind may have removed the version of the profile that the write used.
            if let Some(profile) = txn
                .layout
                .profiles
                .get(&commit.profile)
                .filter(|profile| profile.code == commit.code)
            {
                commit.profile_version = profile.version;
            }
            if commit.key.study().is_none()
                && let Some(current) = objects::lookup(txn.overlay, &commit.key, None)?
                && current.time.0 > self.item.rewound_to_millis
                && !current.origin.request.as_str().starts_with(REQUEST_PREFIX)
            {
                return Err(not_allowed(format!("cannot replay {}: it has been written again since the rewind; discard the item", commit.key)).into());
            }
            // Later items can refer to the version by its number.
            if step.version > 1 {
                skip_versions(txn, open_packs, &commit.key, step.version - 1)?;
            }
        }
        if let Command::Pack(pack) = &mut command
            && let PackCommand::Recover { manifest, .. } = pack.as_mut()
        {
            select_members(txn, manifest)?;
            if manifest.members.is_empty() {
                return Ok(None);
            }
        }
        Ok(Some(command))
    }

    pub fn complete(&mut self, overlay: &mut Overlay<'_>, step: Step) {
        overlay.delete(step.row);
        if let Some(write_id) = step.write_id {
            overlay.delete(review::pin_key(write_id));
        }
        self.completed += 1;
    }

    pub fn finish(mut self, txn: &mut Txn<'_, '_>) -> Result<(), Error> {
        if self.completed == 0 {
            return Ok(());
        }
        let item = &mut self.item;
        let action = if self.replay {
            "rewind-replay"
        } else {
            "rewind-discard"
        };
        let detail = format!(
            "item {}: {} by {}",
            item.id,
            kind_name(item.kind()),
            item.actor
        );
        txn.record(AuditEvent {
            count: Some(self.completed.into()),
            ..AuditEvent::new(action, review::scope_of(item)?, detail)
        });
        item.count = item.count.saturating_sub(self.completed);
        if item.count == 0 {
            return review::remove(txn.overlay, item);
        }
        review::store(txn.overlay, item);
        Ok(())
    }
}

/// Explains a conflict, which a client would otherwise retry although the listed command cannot change.
pub(crate) fn explain(rejection: Rejection) -> Rejection {
    if let Rejection::Changed(subject) = rejection {
        return not_allowed(format!(
            "cannot replay the item: {subject} has changed; if a retry fails too, discard the item and repeat the operation"
        ));
    }
    rejection
}

/// Returns whether a version still uses the `source` of a listed member, which is an unreadable write.
fn is_only_copy(txn: &Txn<'_, '_>, member: &PackMember) -> Result<bool, Error> {
    Ok(review::original_of(txn.overlay, member)?
        .is_some_and(|original| member.source == Some(original.write_id)))
}

/// Drops the members that are already stored or superseded, and gives the new ones unused version numbers.
fn select_members(txn: &Txn<'_, '_>, manifest: &mut PackManifest) -> Result<(), CommandError> {
    for mut member in std::mem::take(&mut manifest.members) {
        if member.source.is_some() {
            if is_only_copy(txn, &member)? {
                manifest.members.push(member);
            }
            continue;
        }
        if let Some(current) = objects::lookup(txn.overlay, &member.key, None)? {
            if current.commit.content_id == member.content_id || current.version >= member.version {
                continue;
            }
            if let Some(hold) =
                retention::hold_blocker(txn.overlay, &ObjectScope::containing(&member.key))?
            {
                return Err(hold.into());
            }
        }
        let highest = match manifest
            .members
            .last()
            .filter(|previous| previous.key == member.key && previous.source.is_none())
        {
            Some(previous) => previous.version.0,
            None => objects::read_object(txn.overlay, &keys::object_name(&member.key))?
                .map_or(0, |object| object.highest_version),
        };
        member.version = member.version.max(VersionNumber(highest.saturating_add(1)));
        member.time = txn.context.time;
        manifest.members.push(member);
    }
    Ok(())
}
