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

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Command, Error, Outcome, Rejection, View,
        command::Govern,
        staged::{Staged, Verdict},
    },
    ids::{Digest, LogIndex, Term, WallMillis},
    layout::Layout,
    policy::Policy,
    wire::{Entry, fixed, frame, open, raw, v1},
};

use crate::{
    access::{self, Access},
    approval,
    audit::AuditLog,
    backup, buckets,
    cluster::Cluster,
    command_audit, commit,
    context::{At, Stop},
    deletion,
    digest::{self, compare_digest},
    erasure, key_rotation, keys, lease, object_lock,
    overlay::Overlay,
    reencode, repair, restore, retention, shares, state, tiering,
    txn::Txn,
    versions::Versions,
};

/// The state machine of the catalog. Each replica has one.
pub struct Machine {
    time: WallMillis,
    digest: Digest,
    applied: LogIndex,
    cluster: Cluster,
    versions: Versions,
    access: Access,
    audit: AuditLog,
}

impl Machine {
    /// Loads the machine of a stored state. For an empty state, the machine waits for `InitCluster`.
    ///
    /// # Errors
    /// A record is unreadable or has a newer format. The replica must not start.
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        let Some(bytes) = view.get(&keys::meta())? else { return Ok(Self::empty()) };
        let stored: v1::Meta = open("meta record", &bytes)?;
        Ok(Self {
            time: WallMillis(stored.time_millis),
            digest: Digest(fixed("digest", &stored.digest)?),
            applied: LogIndex(stored.applied),
            cluster: Cluster::load(view, &stored)?,
            versions: Versions::load(view, &stored)?,
            access: Access::load(view)?,
            audit: AuditLog::load(view)?,
        })
    }

    fn empty() -> Self {
        Self {
            time: WallMillis(0),
            digest: Digest([0; 32]),
            applied: LogIndex(0),
            cluster: Cluster::default(),
            versions: Versions::default(),
            access: Access::default(),
            audit: AuditLog::default(),
        }
    }

    /// Returns the layout, or `None` before `InitCluster`.
    pub fn layout(&self) -> Option<Arc<Layout>> {
        self.cluster.layout()
    }

    /// Returns the active access policy.
    pub fn policy(&self) -> Arc<Policy> {
        self.access.policy()
    }

    /// Returns the commits that are staged.
    pub fn staged(&self) -> Staged {
        self.versions.staging.all().clone()
    }

    /// Returns catalog time, which is the latest time of all applied entries.
    pub fn time(&self) -> WallMillis {
        self.time
    }

    /// Returns the rolling digest of all applied entries.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the index of the last catalog entry that was applied, or 0. Raft's own entries are not counted.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// True when a derived table of the loaded state must be made again, which [`Machine::apply`] would do with the next entry.
    /// Until then what queries tell of it is wrong.
    pub fn derived_stale(&self) -> bool {
        self.versions.derived.is_stale()
    }

    /// How often since loading a derived table contradicted the records and was made again. Anything but 0 is a bug, or rot below the
    /// store's checksums, that somebody should be told of; what is stored is not concerned.
    pub fn derived_remade(&self) -> u64 {
        self.versions.derived.rebuilds()
    }

    /// Does one piece of making the derived tables again: about a thousand rows. True while more is left.
    ///
    /// A large catalog does not fit into one overlay: write each, in order, and take a new one. Serve nothing meanwhile.
    /// # Errors
    /// The state is unreadable.
    pub fn rebuild_derived(&mut self, overlay: &mut Overlay<'_>) -> Result<bool, Error> {
        let goes_on = self.versions.derived.rebuild(overlay, self.applied)?;
        if !goes_on {
            self.versions.derived.mark(overlay, self.applied);
        }
        Ok(goes_on)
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
        if index <= self.applied {
            return Err(Error::Order { index, applied: self.applied });
        }
        while self.derived_stale() {
            self.rebuild_derived(overlay)?;
        }
        self.time = self.time.max(entry.time);
        let mut journal = blake3::Hasher::new();
        journal.update(&self.digest.0).update(&index.0.to_be_bytes()).update(&self.time.0.to_be_bytes());
        overlay.begin_entry(journal);
        let mut outcomes = Vec::with_capacity(entry.proposals.iter().map(|one| one.commands.len()).sum());
        for proposal in &entry.proposals {
            let at = At {
                index,
                term,
                time: self.time,
                origin: &proposal.origin,
                asked_by: None,
                bypasses_governance: false,
            };
            for command in proposal.iter() {
                outcomes.push(match self.execute(overlay, at, command) {
                    Ok(outcome) => outcome,
                    Err(Stop::Refuse(rejection)) => Outcome::Rejected(rejection),
                    Err(Stop::Fail(error)) => return Err(error),
                });
            }
        }
        self.applied = index;
        self.digest = Digest(*overlay.entry_digest().as_bytes());
        self.versions.derived.settle(overlay, index)?;
        self.versions.derived.mark(overlay, index);
        self.store_meta(overlay);
        Ok(outcomes)
    }

    /// Authorizes and applies one command, and records its outcome in the audit log.
    fn execute(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, command: &Command) -> Result<Outcome, Stop> {
        self.access.check_origin(at, command)?;
        let confirmed = match command {
            Command::Settle(settle) if settle.verdict != Verdict::Abort => {
                self.versions.staging.all().get(&settle.key).cloned()
            }
            _ => None,
        };
        let outcome = self.dispatch(overlay, at, command);
        let Some(layout) = self.cluster.layout() else { return outcome };
        let policy = self.access.policy();
        let txn = &mut Txn { overlay, at, layout: &layout, policy: &policy, audit: &mut self.audit };
        command_audit::record_outcome(txn, command, &outcome, confirmed.as_deref())?;
        outcome
    }

    /// Passes a command to its feature.
    ///
    /// INVARIANT: a rejected command has changed neither the overlay nor the machine. An approval counts as many commands.
    fn dispatch(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, command: &Command) -> Result<Outcome, Stop> {
        let needed = command.version();
        let present = self.cluster.version().unwrap_or(COMMANDS_VERSION);
        if present < needed {
            return Err(Rejection::UpgradePending { needed, present }.into());
        }
        let Self { cluster, versions, access, audit, .. } = self;
        let layout = cluster.initialized();
        let policy = access.policy();
        // Before the cluster is initialized, every arm that uses the transaction rejects its command.
        let txn = match &layout {
            Ok(layout) => Ok(Txn { overlay, at, layout, policy: &policy, audit }),
            Err(rejection) => Err(rejection.clone()),
        };
        match command {
            Command::InitCluster { cluster: id, profiles, default_profile } => {
                cluster.init(overlay, *id, profiles, default_profile)
            }
            Command::JoinNode(join) => cluster.join_node(overlay, join),
            Command::SetNodeState { node, state } => cluster.set_node_state(overlay, at, versions, *node, *state),
            Command::AddVolume { node, volume, capacity_bytes } => {
                cluster.add_volume(overlay, *node, *volume, *capacity_bytes)
            }
            Command::SetVolumeState { volume, state } => cluster.set_volume_state(overlay, *volume, *state),
            Command::UnfenceVolume { volume } => cluster.unfence_volume(overlay, *volume),
            Command::SetDrain { target, draining } => cluster.set_drain(overlay, *target, *draining),
            Command::SetProfile { profile, make_default } => cluster.set_profile(overlay, profile, *make_default),
            Command::Activate { version } => cluster.activate(overlay, *version),
            Command::GrantLease { node, began, lasts_ms } => lease::grant(&mut txn?, *node, *began, *lasts_ms),
            Command::EndLease(ended) => lease::end(&mut txn?, *ended),
            Command::CompareDigest { index, digest } => compare_digest(overlay, *index, *digest),
            Command::Commit(record) => commit::commit(&mut txn?, versions, cluster.durability(), record),
            Command::Stage(stage) => commit::stage(&mut txn?, versions, cluster.durability(), stage),
            Command::Settle(settle) => commit::settle(&mut txn?, versions, settle),
            Command::Delete { key, version } => deletion::delete(&mut txn?, versions, key, *version),
            Command::Replace(replace) => reencode::replace(&mut txn?, versions, cluster.durability(), replace),
            Command::Rewrap(rewrap) => key_rotation::rewrap(&mut txn?, versions, rewrap),
            Command::Relocate(relocate) => {
                repair::commands::relocate(&mut txn?, versions, cluster.durability(), relocate)
            }
            Command::ReportDamage { volume, shards } => repair::commands::report_damage(&mut txn?, *volume, shards),
            Command::Quarantine { instance, stripe, reason } => {
                repair::commands::quarantine(&mut txn?, *instance, *stripe, reason)
            }
            Command::RetryQuarantined => repair::commands::retry_quarantined(overlay),
            Command::SetStudyProfile { tenant, study, profile } => {
                tiering::set_study_profile(&mut txn?, tenant, study, profile.as_ref())
            }
            Command::Put(put) => buckets::put(&mut txn?, versions, cluster.durability(), put),
            Command::Bucket(change) => buckets::apply(&mut txn?, versions, change),
            Command::Govern(govern) => self.dispatch_governance(overlay, at, govern).map(|()| Outcome::Done),
        }
    }

    fn dispatch_governance(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, govern: &Govern) -> Result<(), Stop> {
        let layout = self.cluster.initialized()?;
        let Self { versions, access, audit, .. } = self;
        let policy = access.policy();
        let txn = &mut Txn { overlay, at, layout: &layout, policy: &policy, audit };
        match govern {
            Govern::SetPolicy(new) => {
                state::under_way(txn.overlay)?.map_or(Ok(()), |why| Err(Rejection::NotAllowed(why)))?;
                access.set_policy(txn, new)
            }
            Govern::Emergency(tenant, patient, reason) => access::grant_emergency(txn, tenant, patient, reason),
            Govern::Record(accessed) => {
                txn.audit.record_access(txn.overlay, at, accessed)?;
                Ok(tiering::note_read(txn, accessed)?)
            }
            Govern::Retain { extent, seen, policy_version, found } => {
                retention::apply_dates(txn, extent, *seen, *policy_version, found)
            }
            Govern::Hold(scope, name, reason) => retention::place_hold(txn, scope, name, reason),
            Govern::Release(scope, name) => retention::release_hold(txn, scope, name),
            Govern::Tick(clock, elapsed_ms) => {
                retention::tick(txn.overlay, at, *clock, *elapsed_ms)?;
                object_lock::forget_expired(txn.overlay)?;
                Ok(deletion::purge_expired(txn, versions)?)
            }
            Govern::Purge(scope) => deletion::purge(txn, versions, scope),
            Govern::Resume(tenant) => Ok(deletion::rate_limit::resume(txn, tenant)?),
            Govern::Erase(study) => erasure::erase(txn, versions, study),
            Govern::Restore(scope) => restore::restore(txn, versions, scope),
            Govern::Revert(key, to) => restore::revert(txn, versions, key, *to),
            Govern::Tier(study, step) => tiering::apply(txn, study, step),
            Govern::Share(share) => shares::create(txn, share),
            Govern::Unshare(study, id) => shares::revoke(txn, study, id),
            Govern::Report(report) => backup::reports::apply(txn, report),
            Govern::Recover(step) => backup::recovery::apply(txn, &versions.staging, access, step),
            Govern::Request(commands) => approval::submit(txn, commands),
            Govern::Decline(digest) => approval::decline(txn, *digest),
            Govern::Approve(digest) => {
                let approved = approval::approve(txn, *digest)?;
                for command in &approved.commands {
                    self.execute(overlay, At { asked_by: Some(&approved.requested_by), ..at }, command)?;
                }
                approval::complete(overlay, *digest);
                Ok(())
            }
        }
    }

    /// Writes the meta record. The digest does not cover it, because it contains the digest. All its other fields follow
    /// from journaled changes.
    fn store_meta(&self, overlay: &mut Overlay<'_>) {
        let meta = v1::Meta {
            time_millis: self.time.0,
            digest: raw(&self.digest.0),
            applied: self.applied.0,
            next_placement: self.versions.next_placement().0,
            ..self.cluster.meta()
        };
        overlay.put_outside_digest(keys::meta(), frame(&meta));
        digest::remember(overlay, self.applied, self.digest);
    }
}
