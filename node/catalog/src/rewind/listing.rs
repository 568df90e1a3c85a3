//! Selects the commands of the later history that enter the review list.
//!
//! A write is listed with its original record, because later commands may have falsified its key or the
//! locations of its shards. The locations come from the volumes instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Error, Outcome, View,
        command::GovernanceCommand,
        expunge::ExpungeReason,
        identity::{IdentityChange, PatientChange, reason_name},
        removal::{Removal, RemovalMode},
        retention::Pseudonym,
    },
    documents::{CORRECTION, is_disposable},
    ids::{
        Digest, ObjectKey, ObjectScope, ShardIndex, StripeIndex, Tenant, VolumeId, WallMillis,
        WriteId,
    },
    layout::Layout,
    pack::{PackCommand, PackManifest},
    shard::ShardId,
    wire::{
        Entry, copy_bytes,
        v1::{self, ReviewKind, bucket_change::Kind},
    },
};

use crate::{
    keys, machine::Executed, objects, open_packs::MEMBER_VERSION, overlay::Overlay, patients,
    pending_packs::pending_pack, review,
};

/// The most commands in one item, all of which are replayed in one log entry.
const ITEM_COMMANDS_MAX: u32 = 512;

/// The locations of all shards, released or not, of the writes that started at or after `since`.
#[derive(Debug, Clone, Default)]
pub struct RecentShards {
    pub since: WallMillis,
    pub volumes: BTreeMap<ShardId, Vec<VolumeId>>,
}

pub(super) struct Listing {
    shards: RecentShards,
    /// The layout at the point.
    layout: Arc<Layout>,
    rewound_to: WallMillis,
    /// The last item of each scope, if further writes can join it.
    open: BTreeMap<String, v1::ReviewItem>,
    /// The keys and content IDs of the later writes that have too few shards. A later pack may contain them.
    unreadable: BTreeSet<(ObjectKey, Digest)>,
    /// The pending packs that the current entry tries to activate.
    activations: BTreeMap<WriteId, (CommitRecord, PackManifest)>,
    /// The IDs of the items that contain each listed change.
    listed: BTreeMap<ChangeKey, Vec<u64>>,
}

/// The time, scope and actor of a change. Unlike the ID of its item, they are the same in every rewind.
type ChangeKey = (u64, String, String);

fn change_key(item: &v1::ReviewItem) -> ChangeKey {
    (item.time_millis, item.scope.clone(), item.actor.clone())
}

impl Listing {
    pub fn new(shards: RecentShards, layout: Arc<Layout>, rewound_to: WallMillis) -> Self {
        Self {
            shards,
            layout,
            rewound_to,
            open: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            activations: BTreeMap::new(),
            listed: BTreeMap::new(),
        }
    }

    pub fn unreadable_count(&self) -> u64 {
        self.unreadable.len() as u64
    }

    /// Continues from another state of the later history.
    pub fn begin_segment(&mut self) {
        self.open.clear();
    }

    /// Saves the parts of the later state that `entry` is about to replace.
    pub fn begin_entry(&mut self, later: &dyn View, entry: &Entry) -> Result<(), Error> {
        self.activations.clear();
        for command in entry.proposals.iter().flat_map(|proposal| proposal.iter()) {
            if let Command::Pack(pack) = command
                && let PackCommand::Activate { write_id } = **pack
                && let Some((pending, manifest)) = pending_pack(later, write_id)?
            {
                self.activations
                    .insert(write_id, (pending.commit, manifest));
            }
        }
        Ok(())
    }

    pub fn add(
        &mut self,
        overlay: &mut Overlay<'_>,
        later: &dyn View,
        executed: &Executed,
    ) -> Result<(), Error> {
        if let Some(discarded) = &executed.discarded {
            return self.oppose(overlay, discarded, &executed.actor);
        }
        let command = &executed.command;
        match command {
            Command::Commit(_) => self.add_write(overlay, executed, command.clone()),
            Command::Replace(replace)
                if self
                    .unreadable
                    .contains(&(replace.commit.key.clone(), replace.commit.content_id)) =>
            {
                self.add_write(
                    overlay,
                    executed,
                    Command::Commit(replace.commit.clone().into()),
                )
            }
            Command::Put(put) => {
                let mut put = put.clone();
                put.options.upload = None;
                put.options.expected = None;
                self.add_write(overlay, executed, Command::Put(put))
            }
            Command::Pack(pack) => self.add_pack(overlay, executed, pack),
            // The original is already listed or in effect. A repeated write is recognized by its ID.
            _ if executed.is_replay => Ok(()),
            Command::Bucket(change) => {
                let kind = match change.kind {
                    Kind::Create(_) | Kind::Versioning(_) | Kind::Lock(_) => ReviewKind::Write,
                    Kind::UpdateVersion(v1::UpdateVersion {
                        kind: Some(v1::update_version::Kind::Tags(_)),
                        ..
                    }) => ReviewKind::Write,
                    Kind::UpdateVersion(v1::UpdateVersion {
                        bypass_governance: false,
                        ..
                    }) => ReviewKind::Hold,
                    _ => return Ok(()),
                };
                self.list(
                    overlay,
                    executed,
                    describe(kind, &change.scope, ""),
                    Some(command.clone()),
                )
            }
            Command::Governance(governance) => {
                self.add_governance(overlay, later, executed, governance)
            }
            _ => Ok(()),
        }
    }

    /// Marks a change that was discarded after an earlier rewind. It stays listed, because that decision
    /// may be what this rewind is meant to undo.
    fn oppose(
        &mut self,
        overlay: &mut Overlay<'_>,
        discarded: &v1::ReviewItem,
        actor: &str,
    ) -> Result<(), Error> {
        self.open.remove(&discarded.scope);
        let key = change_key(discarded);
        // An item that was undecided at the point has kept its ID.
        let mut items = Vec::from_iter(
            review::item(overlay, discarded.id)?.filter(|item| change_key(item) == key),
        );
        for id in self.listed.remove(&key).unwrap_or_default() {
            items.extend(review::item(overlay, id)?);
        }
        for mut item in items {
            actor.clone_into(&mut item.opposed_by);
            review::store(overlay, &item);
        }
        Ok(())
    }

    fn add_write(
        &mut self,
        overlay: &mut Overlay<'_>,
        executed: &Executed,
        mut command: Command,
    ) -> Result<(), Error> {
        let Some(commit) = review::write_of(&mut command) else {
            return Ok(());
        };
        let is_duplicate = matches!(
            &executed.outcome,
            Outcome::Committed { version, .. } if version.commit.write_id != commit.write_id
        );
        if is_duplicate || is_disposable(&commit.media_type) || is_known(overlay, commit.write_id)?
        {
            return Ok(());
        }
        let content = (commit.key.clone(), commit.content_id);
        if !self.locate(commit) {
            self.unreadable.insert(content);
            return Ok(());
        }
        self.unreadable.remove(&content);
        let scope = ObjectScope::containing(&commit.key);
        let current = objects::lookup(overlay, &commit.key, None)?;
        let item = if commit.media_type == CORRECTION {
            describe(ReviewKind::Correction, &scope, "")
        } else if scope.study().is_some()
            && current.is_some_and(|current| current.commit.content_id != commit.content_id)
        {
            describe(ReviewKind::Correction, &scope, "replaces content")
        } else {
            describe(ReviewKind::Write, &scope, "")
        };
        self.list(overlay, executed, item, Some(command))
    }

    /// Lists the members of a pack that were imported, or whose original writes have been reclaimed.
    fn add_pack(
        &mut self,
        overlay: &mut Overlay<'_>,
        executed: &Executed,
        command: &PackCommand,
    ) -> Result<(), Error> {
        let pack = match command {
            PackCommand::Import {
                commit, manifest, ..
            }
            | PackCommand::Recover { commit, manifest } => {
                if is_known(overlay, commit.write_id)? {
                    return Ok(());
                }
                self.unreadable.extend(
                    manifest
                        .members
                        .iter()
                        .map(|member| (member.key.clone(), member.content_id)),
                );
                Some((commit.clone(), manifest.clone()))
            }
            PackCommand::Activate { write_id } => self.activations.remove(write_id),
            PackCommand::Prepare { .. } | PackCommand::Discard { .. } => None,
        };
        let Some((mut commit, mut manifest)) = pack else {
            return Ok(());
        };
        if !self.locate(&mut commit) {
            return Ok(());
        }
        let scope = ObjectScope::containing(&commit.key);
        let mut item = describe(ReviewKind::Write, &scope, "pack");
        for mut member in std::mem::take(&mut manifest.members) {
            member.source = None;
            if let Some(mut original) = review::original_of(overlay, &member)?
                && !self.locate(&mut original)
            {
                member.source = Some(original.write_id);
                "pack with the only copy of earlier objects".clone_into(&mut item.detail);
            }
            let replaces_content = member.source.is_none()
                && objects::lookup(overlay, &member.key, None)?
                    .is_some_and(|current| current.commit.content_id != member.content_id);
            if self
                .unreadable
                .remove(&(member.key.clone(), member.content_id))
                || member.source.is_some()
            {
                if replaces_content && scope.study().is_some() {
                    item.set_kind(ReviewKind::Correction);
                }
                manifest.members.push(member);
            }
        }
        if manifest.members.is_empty() {
            return Ok(());
        }
        self.list(
            overlay,
            executed,
            item,
            Some(Command::Pack(
                PackCommand::Recover { commit, manifest }.into(),
            )),
        )
    }

    fn add_governance(
        &mut self,
        overlay: &mut Overlay<'_>,
        later: &dyn View,
        executed: &Executed,
        command: &GovernanceCommand,
    ) -> Result<(), Error> {
        let mut command = command.clone();
        let item = match &mut command {
            GovernanceCommand::Hold(scope, name, _) => {
                describe(ReviewKind::Hold, scope, format!("place {name}"))
            }
            GovernanceCommand::Release(scope, name) => {
                describe(ReviewKind::Hold, scope, format!("release {name}"))
            }
            GovernanceCommand::Remove(Removal {
                study,
                mode: mode @ (RemovalMode::Erase(_) | RemovalMode::Expunge(_)),
                contents,
            }) => {
                // The rewind also undoes the deletions that preceded the plan.
                *contents = None;
                describe(ReviewKind::Erasure, study, mode.action())
            }
            GovernanceCommand::Expunge(expunge) if expunge.reason != ExpungeReason::Lost => {
                describe(
                    ReviewKind::Erasure,
                    &ObjectScope::containing(&expunge.key),
                    "expunge one version",
                )
            }
            GovernanceCommand::Identity(identity) => {
                let tenant = ObjectScope::for_tenant(&identity.tenant);
                let names = PatientNames {
                    rewound: &*overlay,
                    later,
                    tenant: &identity.tenant,
                };
                let (item, patients) = match &identity.kind {
                    IdentityChange::Reject(rejection) => {
                        let study =
                            ObjectScope::for_study(&identity.tenant, rejection.study.clone());
                        (
                            describe(ReviewKind::Rejection, &study, reason_name(rejection.reason)),
                            Vec::new(),
                        )
                    }
                    IdentityChange::ChangePatients { changes, .. } => (
                        describe(ReviewKind::PatientChange, &tenant, names.describe(changes)?),
                        changes.iter().map(|change| change.patient).collect(),
                    ),
                    IdentityChange::HoldPatient { patient, name, .. } => (
                        describe(
                            ReviewKind::Hold,
                            &tenant,
                            format!("place {name} on {}", names.of(patient)?),
                        ),
                        vec![*patient],
                    ),
                    IdentityChange::ForgetPatient(patient) => (
                        describe(
                            ReviewKind::Erasure,
                            &tenant,
                            format!("erase {}", names.of(patient)?),
                        ),
                        vec![*patient],
                    ),
                    IdentityChange::AcceptConflict(_) => return Ok(()),
                };
                v1::ReviewItem {
                    patients: patients.iter().map(|patient| copy_bytes(patient)).collect(),
                    ..item
                }
            }
            _ => return Ok(()),
        };
        self.list(overlay, executed, item, Some(command.into()))
    }

    /// Adds `command` to a new item. Consecutive writes of one sender to one scope share an item.
    fn list(
        &mut self,
        overlay: &mut Overlay<'_>,
        executed: &Executed,
        mut item: v1::ReviewItem,
        command: Option<Command>,
    ) -> Result<(), Error> {
        item.origin = Some((&executed.origin.without_source()).into());
        item.actor.clone_from(&executed.actor);
        item.time_millis = executed.time.0;
        item.rewound_to_millis = self.rewound_to.0;
        let key = change_key(&item);
        let can_share =
            item.kind() == ReviewKind::Write && !matches!(command, Some(Command::Pack(_)));
        let sender = |item: &v1::ReviewItem| {
            item.origin
                .clone()
                .map(|origin| (origin.principal, origin.on_behalf_of))
        };
        match self
            .open
            .remove(&item.scope)
            .filter(|open| can_share && sender(open) == sender(&item))
        {
            Some(open) => item = open,
            None => review::insert(overlay, &mut item)?,
        }
        self.listed.entry(key).or_default().push(item.id);
        let version = if let Outcome::Committed { version, .. } = &executed.outcome {
            version.version.0
        } else if matches!(executed.command, Command::Commit(_)) {
            // An earlier rewind has listed this member of an open pack.
            MEMBER_VERSION
        } else {
            0
        };
        review::add_command(overlay, &mut item, command, version);
        if can_share && item.count < ITEM_COMMANDS_MAX {
            self.open.insert(item.scope.clone(), item);
        }
        Ok(())
    }

    /// Points `commit` to the shards that exist, and returns whether they suffice to read it.
    fn locate(&self, commit: &mut CommitRecord) -> bool {
        let write_id = commit.write_id;
        if write_id.time() < self.shards.since {
            return true;
        }
        for (stripe, record) in (0..).map(StripeIndex).zip(&mut commit.stripes) {
            record.persisted = 0;
            for (shard, volume) in (0..32).map(ShardIndex).zip(&mut record.placement) {
                let found = self
                    .shards
                    .volumes
                    .get(&ShardId {
                        write_id,
                        stripe,
                        shard,
                    })
                    .map_or(&[][..], Vec::as_slice);
                if let Some(holder) = found
                    .iter()
                    .find(|holder| **holder == *volume)
                    .or(found.first())
                {
                    *volume = *holder;
                    record.persisted |= 1 << shard.0;
                }
            }
            if (record.persisted.count_ones() as usize) < commit.code.data() {
                return false;
            }
            // A missing shard must not name a volume that may never become part of the layout.
            let substitute = record.placement[record.persisted.trailing_zeros() as usize];
            for (shard, volume) in record.placement.iter_mut().enumerate() {
                if record.persisted & (1 << shard) == 0 && !self.layout.volumes.contains_key(volume)
                {
                    *volume = substitute;
                }
            }
        }
        true
    }
}

/// Names each patient by one of their studies, because an item must not contain PHI.
struct PatientNames<'a> {
    rewound: &'a dyn View,
    /// The state after the entry that concerns the patients.
    later: &'a dyn View,
    tenant: &'a Tenant,
}

impl PatientNames<'_> {
    fn of(&self, patient: &Pseudonym) -> Result<String, Error> {
        for view in [self.rewound, self.later] {
            if let Some(study) = patients::own_studies(view, self.tenant, patient, 1)?.pop() {
                return Ok(format!("the patient of {study}"));
            }
        }
        Ok("a patient with no known study".to_owned())
    }

    fn describe(&self, changes: &[PatientChange]) -> Result<String, Error> {
        let mut parts = Vec::new();
        for change in changes {
            let record = patients::record(self.later, self.tenant, &change.patient)?;
            let newer_states = usize::try_from(record.revision.saturating_sub(change.revision))
                .unwrap_or(usize::MAX);
            let old_target = record
                .states
                .iter()
                .nth_back(newer_states)
                .and_then(patients::merge_target);
            let patient = self.of(&change.patient)?;
            parts.push(match change.merged_into {
                target if target == old_target => format!("update {patient}"),
                Some(target) => format!("merge {patient} into {}", self.of(&target)?),
                None => format!("unmerge {patient}"),
            });
        }
        Ok(parts.join("; "))
    }
}

fn is_known(view: &dyn View, write_id: WriteId) -> Result<bool, Error> {
    Ok(review::is_pinned(view, write_id)? || view.get(&keys::write(write_id))?.is_some())
}

fn describe(kind: ReviewKind, scope: &ObjectScope, detail: impl ToString) -> v1::ReviewItem {
    v1::ReviewItem {
        kind: kind.into(),
        scope: scope.to_string(),
        detail: detail.to_string(),
        ..v1::ReviewItem::default()
    }
}
