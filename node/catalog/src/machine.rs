//! The state machine, which loads the features, dispatches commands to them and maintains the state digest.
//!
//! **Invariants.**
//! - Entries are applied in log order, each exactly once.
//! - The same state and entry produce the same changes, outcomes and digest on every replica, however many entries
//!   share an overlay. Caches only avoid reads and never change a result.
//! - Catalog time never decreases.
//! - After an [`Error`], or when an overlay is not written, the machine is ahead of the stored state. The caller must
//!   drop it and load it again.
//!
//! The consensus layer decides which entries are committed, and the key-value store makes a batch durable.

use std::{collections::BTreeMap, sync::Arc};

use pacsvault_model::{
    audit::Tree,
    catalog::{
        COMMANDS_VERSION, Command, Error, Outcome, Rejection, View,
        command::Govern,
        staged::{Staged, Verdict},
    },
    cluster_version::{BUCKETS_VERSION, GOVERNANCE_VERSION, HISTORY_VERSION},
    ids::{ClusterId, Digest, Extent, LogIndex, NodeId, PlacementId, ProfileName, Term, VolumeId, WallMillis},
    layout::{Layout, Node, Profile, Volume},
    policy::{Policy, Settings},
    wire::{Entry, fixed, frame, open, raw, text, v1, volume_bytes},
};

use crate::{
    access, approval,
    audit::{self, Event},
    cluster::empty_layout,
    command_audit::{done, refusal},
    context::{At, Stop},
    derived::Tables,
    digest::{DIGESTS_REMEMBERED, compare_digest},
    durability::Judgements,
    history, keys, object_lock, objects,
    overlay::Overlay,
    retention, state,
    tables::load_rows,
    versions::{
        placements::{PLACEMENTS_CACHED, find_placement},
        staging,
    },
};

#[derive(Debug, Clone, PartialEq, Eq)]
struct Meta {
    time: WallMillis,
    digest: Digest,
    applied: LogIndex,
    next_node: NodeId,
    next_placement: PlacementId,
}

/// The catalog's state machine. One per replica.
pub struct Machine {
    meta: Meta,
    pub(crate) layout: Option<Arc<Layout>>,
    /// Every version of every profile.
    pub(crate) profiles: BTreeMap<(ProfileName, u32), Profile>,
    placements: BTreeMap<Vec<VolumeId>, PlacementId>,
    pub(crate) judgements: Judgements,
    pub(crate) derived: Tables,
    pub(crate) staged: Staged,
    pub(crate) governed: Governed,
}

impl Machine {
    /// The machine of a stored state; of an empty one, a machine that waits for `InitCluster`.
    /// # Errors
    /// A record is unreadable or of a newer format: the replica must not start.
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        let Some(bytes) = view.get(&keys::meta())? else { return Ok(Self::empty()) };
        let stored: v1::Meta = open("meta record", &bytes)?;
        let mut machine = Self::empty();
        machine.meta = Meta {
            time: WallMillis(stored.time_millis),
            digest: Digest(fixed("digest", &stored.digest)?),
            applied: LogIndex(stored.applied),
            next_node: NodeId(stored.next_node),
            next_placement: PlacementId(stored.next_placement),
        };
        machine.derived = Tables::load(view, machine.meta.applied)?;
        if stored.cluster.is_empty() {
            return Ok(machine);
        }
        if stored.format > COMMANDS_VERSION {
            return Err(Error::Version { version: stored.format });
        }
        let mut layout = empty_layout(
            ClusterId(fixed("cluster", &stored.cluster)?),
            text("default profile", &stored.default_profile)?,
            stored.layout_version,
        );
        layout.format = stored.format;
        load_rows(view, keys::nodes(), |bytes| {
            let node = Node::try_from(open::<v1::Node>("node record", bytes)?)?;
            layout.nodes.insert(node.id, node);
            Ok(())
        })?;
        load_rows(view, keys::volumes(), |bytes| {
            let volume = Volume::try_from(open::<v1::Volume>("volume record", bytes)?)?;
            layout.volumes.insert(volume.id, volume);
            Ok(())
        })?;
        load_rows(view, keys::profiles(), |bytes| {
            let profile = Profile::try_from(open::<v1::Profile>("profile record", bytes)?)?;
            machine.profiles.insert((profile.name.clone(), profile.version), profile.clone());
            // Versions come in order, so the newest stays.
            layout.profiles.insert(profile.name.clone(), profile);
            Ok(())
        })?;
        if !layout.profiles.contains_key(&layout.default_profile) {
            return Err(Error::Inconsistent(format!("default profile {} is missing", layout.default_profile)));
        }
        if let Some(volume) = layout.volumes.values().find(|volume| !layout.nodes.contains_key(&volume.node)) {
            return Err(Error::Inconsistent(format!("volume {} does not belong to any node", volume.id)));
        }
        machine.staged = staging::load(view)?;
        machine.governed = Governed::load(view)?;
        machine.layout = Some(Arc::new(layout));
        Ok(machine)
    }

    fn empty() -> Self {
        Self {
            meta: Meta {
                time: WallMillis(0),
                digest: Digest([0; 32]),
                applied: LogIndex(0),
                next_node: NodeId(1),
                next_placement: PlacementId(1),
            },
            layout: None,
            profiles: BTreeMap::new(),
            placements: BTreeMap::new(),
            judgements: Judgements::default(),
            derived: Tables::default(),
            staged: Staged::default(),
            governed: Governed::default(),
        }
    }

    /// The layout; `None` before `InitCluster`.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.layout.clone()
    }

    /// The policy that counts.
    pub fn policy(&self) -> Arc<Policy> {
        self.governed.policy.clone()
    }

    /// Seals that are staged.
    pub fn staged(&self) -> Staged {
        self.staged.clone()
    }

    /// Catalog time: the largest time of all applied entries.
    pub fn time(&self) -> WallMillis {
        self.meta.time
    }

    /// Rolling digest of everything applied.
    pub fn digest(&self) -> Digest {
        self.meta.digest
    }

    /// Index of the last entry applied here; 0 before the first. Entries that are not the catalog's do not count.
    pub fn applied(&self) -> LogIndex {
        self.meta.applied
    }

    /// Applies one entry on top of `overlay`; several entries may share an overlay, which is one atomic batch.
    /// Returns one outcome per command, in order.
    /// # Errors
    /// The replica must stop: the state is unreadable, inconsistent or has diverged, or entries are out of order.
    pub fn apply(
        &mut self,
        overlay: &mut Overlay<'_>,
        index: LogIndex,
        term: Term,
        entry: &Entry,
    ) -> Result<Vec<Outcome>, Error> {
        if index <= self.meta.applied {
            return Err(Error::Order { index, applied: self.meta.applied });
        }
        while self.derived_stale() {
            self.rebuild_derived(overlay)?;
        }
        self.meta.time = self.meta.time.max(entry.time);
        let mut journal = blake3::Hasher::new();
        journal.update(&self.meta.digest.0).update(&index.0.to_be_bytes()).update(&self.meta.time.0.to_be_bytes());
        overlay.begin_entry(journal);
        let mut outcomes = Vec::with_capacity(entry.proposals.iter().map(|one| one.commands.len()).sum());
        for proposal in &entry.proposals {
            let at = At {
                index,
                term,
                time: self.meta.time,
                origin: &proposal.origin,
                asked_by: None,
                bypasses_governance: false,
            };
            for command in proposal.iter() {
                outcomes.push(match self.audited(overlay, at, command) {
                    Ok(outcome) => outcome,
                    Err(Stop::Refuse(rejection)) => Outcome::Rejected(rejection),
                    Err(Stop::Fail(error)) => return Err(error),
                });
            }
        }
        self.meta.applied = index;
        self.meta.digest = Digest(*overlay.entry_digest().as_bytes());
        self.derived.settle(overlay, index)?;
        self.derived.mark(overlay, index);
        self.store_meta(overlay);
        Ok(outcomes)
    }

    /// INVARIANT: a command that is refused has changed nothing, neither overlay nor machine. An approval is many commands.
    pub(crate) fn command(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        command: &Command,
    ) -> Result<Outcome, Stop> {
        let (needed, present) =
            (command.version(), self.layout.as_ref().map_or(COMMANDS_VERSION, |layout| layout.format));
        if present < needed {
            return Err(Rejection::UpgradePending { needed, present }.into());
        }
        match command {
            Command::InitCluster { cluster, profiles, default_profile } => {
                self.init_cluster(overlay, *cluster, profiles, default_profile)
            }
            Command::JoinNode(join) => self.join_node(overlay, join),
            Command::SetNodeState { node, state } => self.set_node_state(overlay, at, *node, *state),
            Command::AddVolume { node, volume, capacity_bytes } => {
                self.add_volume(overlay, *node, *volume, *capacity_bytes)
            }
            Command::SetVolumeState { volume, state } => self.set_volume_state(overlay, *volume, *state),
            Command::SetProfile { profile, make_default } => self.set_profile(overlay, profile, *make_default),
            Command::Commit(seal) => self.seal(overlay, at, seal),
            Command::Delete { key, version } => self.delete(overlay, at, key, *version),
            Command::CompareDigest { index, digest } => compare_digest(overlay, *index, *digest),
            Command::Activate { version } => self.activate(overlay, *version),
            Command::Relocate(relocate) => self.relocate(overlay, at, relocate),
            Command::ReportDamage { volume, shards } => self.report_damage(overlay, *volume, shards),
            Command::Quarantine { instance, stripe, reason } => {
                self.quarantine(overlay, at, *instance, *stripe, reason)
            }
            Command::RetryQuarantined => self.retry_quarantined(overlay),
            Command::Replace(replace) => self.replace(overlay, at, replace),
            Command::SetStudyProfile { tenant, study, profile } => {
                self.set_study_profile(overlay, tenant, study, profile.as_ref())
            }
            Command::UnfenceVolume { volume } => self.unfence_volume(overlay, *volume),
            Command::SetDrain { target, draining } => self.set_drain(overlay, *target, *draining),
            Command::GrantLease { node, began, lasts_ms } => self.grant_lease(overlay, at, (*node, *began), *lasts_ms),
            Command::EndLease(lease) => self.end_lease(overlay, *lease),
            Command::Rewrap(rewrap) => self.rewrap(overlay, rewrap),
            Command::Stage(stage) => self.stage(overlay, at, stage),
            Command::Settle(settle) => self.settle(overlay, at, settle),
            Command::Govern(govern) => self.govern(overlay, at, govern),
            Command::Put(put) => self.put(overlay, at, put),
            Command::Bucket(change) => self.change_bucket(overlay, at, change),
        }
    }

    pub(crate) fn initialised(&self) -> Result<Arc<Layout>, Rejection> {
        self.layout.clone().ok_or_else(|| Rejection::ClusterState("not initialized".to_owned()))
    }

    /// Makes `layout` the present one, under the next version.
    pub(crate) fn publish(&mut self, mut layout: Layout) {
        layout.version.0 += 1;
        self.layout = Some(Arc::new(layout));
        self.judgements.clear();
    }

    pub(crate) fn next_node(&mut self) -> NodeId {
        let id = self.meta.next_node;
        self.meta.next_node.0 += 1;
        id
    }

    /// The id of an ordered list of volumes, given now if it is new.
    pub(crate) fn intern(&mut self, overlay: &mut Overlay<'_>, volumes: &[VolumeId]) -> Result<PlacementId, Error> {
        if let Some(id) = self.placements.get(volumes) {
            return Ok(*id);
        }
        let id = match find_placement(overlay, volumes)? {
            Some(id) => id,
            None => self.create_placement(overlay, volumes),
        };
        if self.placements.len() >= PLACEMENTS_CACHED {
            self.placements.clear();
        }
        self.placements.insert(volumes.to_vec(), id);
        Ok(id)
    }

    fn create_placement(&mut self, overlay: &mut Overlay<'_>, volumes: &[VolumeId]) -> PlacementId {
        let id = self.meta.next_placement;
        self.meta.next_placement.0 += 1;
        let record = frame(&v1::PlacementRecord { id: id.0, volumes: volume_bytes(volumes) });
        overlay.put(keys::placement(id), record.clone());
        overlay.put(keys::placement_of(volumes), record);
        for volume in volumes {
            overlay.put(keys::volume_placement(*volume, id), Vec::new());
        }
        id
    }

    /// Outside the digest, because it holds the digest; every other field of it follows from journalled changes.
    fn store_meta(&self, overlay: &mut Overlay<'_>) {
        let layout = self.layout.as_deref();
        let meta = v1::Meta {
            cluster: layout.map(|layout| raw(&layout.cluster.0)).unwrap_or_default(),
            default_profile: layout.map(|layout| layout.default_profile.to_string()).unwrap_or_default(),
            layout_version: layout.map_or(0, |layout| layout.version.0),
            time_millis: self.meta.time.0,
            digest: raw(&self.meta.digest.0),
            next_node: self.meta.next_node.0,
            next_placement: self.meta.next_placement.0,
            applied: self.meta.applied.0,
            format: layout.map_or(0, |layout| layout.format),
        };
        overlay.put_outside_digest(keys::meta(), frame(&meta));
        let remembered = v1::DigestAt { index: self.meta.applied.0, digest: raw(&self.meta.digest.0) };
        overlay.put_outside_digest(keys::digest(self.meta.applied.0 % DIGESTS_REMEMBERED), frame(&remembered));
    }
}

/// What the machine keeps in memory of it.
pub(crate) struct Governed {
    pub policy: Arc<Policy>,
    pub tree: Tree,
}

impl Default for Governed {
    fn default() -> Self {
        Self { policy: Policy::of_upgraded().into(), tree: Tree::default() }
    }
}

impl Governed {
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        Ok(Self { policy: access::policy(view)?.into(), tree: audit::tree(view, audit::size(view)?)? })
    }
}

impl Machine {
    /// Whether [`GOVERNANCE_VERSION`] is in force.
    pub(crate) fn is_governed(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= GOVERNANCE_VERSION)
    }

    /// Whether [`HISTORY_VERSION`] is in force.
    pub(crate) fn has_history(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= HISTORY_VERSION)
    }

    /// Whether [`BUCKETS_VERSION`] is in force.
    pub(crate) fn has_buckets(&self) -> bool {
        self.layout.as_ref().is_some_and(|layout| layout.format >= BUCKETS_VERSION)
    }

    /// What `tenant` wants, with the defaults of the version in force.
    pub(crate) fn settings(&self, tenant: &str) -> Settings<'_> {
        self.governed.policy.settings_in(self.layout.as_ref().map_or(0, |layout| layout.format), tenant)
    }

    pub(crate) fn govern(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, govern: &Govern) -> Result<Outcome, Stop> {
        self.initialised()?;
        match govern {
            Govern::SetPolicy(policy) => {
                state::under_way(overlay)?.map_or(Ok(()), |why| Err(Rejection::NotAllowed(why)))?;
                self.set_policy(overlay, at, policy)?;
            }
            Govern::Recover(step) => self.recover(overlay, at, step)?,
            Govern::Record(accessed) => {
                self.record_access(overlay, at, accessed)?;
                self.note_read(overlay, at, accessed)?;
            }
            Govern::Retain { extent, seen, policy_version, found } => {
                self.retain(overlay, at, extent, (*seen, *policy_version), found)?;
            }
            Govern::Hold(extent, name, reason) => self.hold(overlay, at, extent, name, reason)?,
            Govern::Release(extent, name) => self.release_hold(overlay, at, extent, name)?,
            Govern::Restore(extent) => self.restore(overlay, at, extent)?,
            Govern::Purge(extent) => self.purge(overlay, at, extent)?,
            Govern::Revert(key, to) => self.revert(overlay, at, key, *to)?,
            Govern::Erase(extent) => self.erase(overlay, at, extent)?,
            Govern::Tier(study, step) => self.tier(overlay, at, study, step)?,
            Govern::Resume(tenant) => self.resume(overlay, at, tenant)?,
            Govern::Emergency(tenant, patient, reason) => self.emergency(overlay, at, tenant, patient, reason)?,
            Govern::Share(share) => self.share(overlay, at, share)?,
            Govern::Unshare(study, id) => self.unshare(overlay, at, study, id)?,
            Govern::Report(report) => self.report(overlay, at, report)?,
            Govern::Request(commands) => self.request(overlay, at, commands)?,
            Govern::Approve(digest) => self.approve(overlay, at, *digest)?,
            Govern::Decline(digest) => self.decline(overlay, at, *digest)?,
            Govern::Tick(showed, elapsed_ms) => {
                retention::tick(overlay, at, *showed, *elapsed_ms)?;
                object_lock::forget_expired(overlay)?;
                self.purge_ripe(overlay, at)?;
            }
        }
        Ok(Outcome::Done)
    }

    /// True when a derived table of the loaded state must be made again, which [`Machine::apply`] would do with the next entry.
    /// Until then what queries tell of it is wrong.
    pub fn derived_stale(&self) -> bool {
        self.derived.stale
    }

    /// How often since loading a derived table contradicted the records and was made again. Anything but 0 is a bug, or rot below the
    /// store's checksums, that somebody should be told of; what is stored is not concerned.
    pub fn derived_remade(&self) -> u64 {
        self.derived.remade
    }

    /// Does one piece of making the derived tables again: about a thousand rows. True while more is left.
    ///
    /// A large catalog does not fit into one overlay: write each, in order, and take a new one. Serve nothing meanwhile.
    /// # Errors
    /// The state is unreadable.
    pub fn rebuild_derived(&mut self, overlay: &mut Overlay<'_>) -> Result<bool, Error> {
        let goes_on = self.derived.rebuild(overlay, self.applied())?;
        if !goes_on {
            self.derived.mark(overlay, self.applied());
        }
        Ok(goes_on)
    }

    /// Applies a command, and records what became of it.
    pub(crate) fn audited(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        command: &Command,
    ) -> Result<Outcome, Stop> {
        self.check_origin(at, command)?;
        let (was_governed, had_history) = (self.is_governed(), self.has_history());
        let confirmed = match command {
            Command::Settle(settle) if settle.verdict != Verdict::Abort => self.staged.get(&settle.key).cloned(),
            _ => None,
        };
        let outcome = self.command(overlay, at, command);
        if !self.is_governed() {
            return outcome;
        }
        if !was_governed {
            state::change_state(overlay, |state| state.upgrading = true)?;
            retention::begin_walk(overlay, at)?;
        }
        if self.has_history() && !had_history {
            history::begin(overlay, at)?;
        }
        match (command, &outcome, confirmed) {
            (Command::Commit(_) | Command::Put(_), Ok(Outcome::Sealed { sealed, first: true }), _) => {
                self.stored(overlay, at, sealed)?
            }
            (_, Ok(_), Some(staged)) => self.stored(overlay, at, &staged.record)?,
            (Command::Replace(replace), Ok(Outcome::Sealed { first: true, .. }), _) => {
                objects::note_replaced(overlay, &Extent::of(&replace.seal.key), replace.replaces);
                self.append(overlay, at, Event::of_version("re-encode", &replace.seal.key, replace.version));
            }
            (_, Ok(_), None) => done(overlay, command)?.into_iter().for_each(|event| self.append(overlay, at, event)),
            (
                _,
                Err(Stop::Refuse(
                    Rejection::Held(_) | Rejection::Retained(_) | Rejection::Stopped(_) | Rejection::TrashFull(_),
                )),
                _,
            ) => {
                refusal(command).iter().try_for_each(|refused| self.record_access(overlay, at, refused))?;
            }
            (Command::Govern(govern), Err(Stop::Refuse(Rejection::Unapproved(_) | Rejection::Revoked(_))), _) => {
                if let Govern::Approve(digest) = **govern
                    && let Some(request) = approval::request(overlay, digest)?
                {
                    self.append(overlay, at, Event { refused: true, ..approval::event("approve", &request) });
                }
            }
            (_, Err(_), _) => {}
        }
        outcome
    }
}
