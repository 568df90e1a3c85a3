//! The state machine, which dispatches each command to the module of its feature and maintains the
//! state digest. The digest is a rolling hash of all changes, which replicas compare to detect
//! divergence.
//!
//! The consensus layer decides which entries are committed, and the key-value store makes a batch
//! durable.
//!
//! # Invariants
//!
//! - Entries are applied in log order, each exactly once.
//! - The same state and entry produce the same changes, outcomes and digest on every replica,
//!   however many entries share an overlay. Caches only avoid reads and never change a result.
//! - Catalog time never decreases.
//! - After an [`Error`], or when an overlay is not written, the machine is ahead of the stored
//!   state. The caller must drop it and load it again.

use std::sync::Arc;

use pacsvault_model::{
    catalog::{
        COMMANDS_VERSION, Command, Error, Outcome, Rejection, View,
        command::GovernanceCommand,
        identity::IdentityChange,
        open_pack::{OpenPackCommand, OpenPacks},
    },
    config::ClusterConfig,
    ids::{Digest, LogIndex, ObjectScope, Term, WallMillis},
    layout::{Layout, NodeState, VolumeState},
    origin::Origin,
    policy::Policy,
    wire::{Entry, copy_bytes, decode_framed, encode_framed, parse, parse_fixed, v1},
};

use crate::{
    access::{self, Access},
    alarms, approval,
    audit::AuditLog,
    audit_batches, audit_journal, backup, buckets,
    cluster::{Cluster, removal::RemovalRisks},
    command_audit, commit,
    context::{CommandContext, CommandError, not_allowed},
    deletion,
    digest::{self, compare_digest},
    enrollment, erasure, feed, gateways, identity, jobs, key_rotation, keys, labels, lease,
    object_changes::Position,
    object_lock,
    open_packs::{self, Member},
    overlay::Overlay,
    packs, provenance, purged_studies, queue, read_limit, reencode, released, removal, repair,
    replay::{self, Decision},
    restore, retention, review, root_key, search_terms, sessions, shares, state, tiering,
    txn::Txn,
    usage_history,
    versions::Versions,
};

/// The state machine of the catalog. Each replica has one.
pub struct Machine {
    time: WallMillis,
    digest: Digest,
    applied: LogIndex,
    pub(crate) cluster: Cluster,
    pub(crate) versions: Versions,
    pub(crate) access: Access,
    pub(crate) audit: AuditLog,
    /// If set, collects the commands that succeed, including those of jobs and approvals.
    pub(crate) trace: Option<Vec<Executed>>,
}

pub(crate) struct Executed {
    pub command: Command,
    pub outcome: Outcome,
    pub origin: Origin,
    /// The sender, or the requester of an approved command.
    pub actor: String,
    pub time: WallMillis,
    pub is_replay: bool,
    /// The item of the review list that the command has discarded.
    pub discarded: Option<v1::ReviewItem>,
}

impl Machine {
    /// Loads the state machine from a stored state. If the state is empty, the machine rejects
    /// commands that need a layout until it has applied `InitCluster`.
    ///
    /// # Errors
    ///
    /// Fails if a record is unreadable or has a newer format. The replica must then not start.
    pub fn load(view: &dyn View) -> Result<Self, Error> {
        let Some(bytes) = view.get(&keys::meta())? else {
            return Ok(Self::empty());
        };
        let meta: v1::Meta = decode_framed("meta record", &bytes)?;
        Ok(Self {
            time: WallMillis(meta.time_millis),
            digest: Digest(parse_fixed("digest", &meta.digest)?),
            applied: LogIndex(meta.applied),
            cluster: Cluster::load(view, &meta)?,
            versions: Versions::load(view, &meta)?,
            access: Access::load(view)?,
            audit: AuditLog::load(view)?,
            trace: None,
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
            trace: None,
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

    /// Returns the cluster configuration.
    pub fn config(&self) -> Arc<ClusterConfig> {
        self.access.config()
    }

    /// Returns the packs that are open.
    pub fn open_packs(&self) -> OpenPacks {
        self.versions.open_packs.all().clone()
    }

    /// Returns catalog time, which is the latest time of all applied entries.
    pub fn time(&self) -> WallMillis {
        self.time
    }

    /// Returns the rolling digest of all applied entries.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Returns the index of the last catalog entry that was applied, or 0. Raft's own entries are
    /// not counted.
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// Returns whether the derived tables must be rebuilt. Queries that read them return wrong
    /// results until then. [`Machine::apply`] rebuilds them before it applies the next entry.
    pub fn needs_derived_rebuild(&self) -> bool {
        self.versions.derived.is_stale()
    }

    /// Returns how often, since loading, a derived table contradicted the version records and was
    /// rebuilt.
    ///
    /// A nonzero count indicates a bug, or corruption that the store's checksums did not detect,
    /// and should be reported to an operator. Stored objects are not affected.
    pub fn derived_rebuild_count(&self) -> u64 {
        self.versions.derived.rebuild_count()
    }

    /// Performs one step, of about a thousand rows, of rebuilding the derived tables. Returns
    /// `true` if more steps remain.
    ///
    /// The rebuild of a large catalog does not fit into one overlay. The caller should write each
    /// overlay in order and continue with a new one, and must not serve queries until the rebuild
    /// is complete.
    ///
    /// # Errors
    ///
    /// Fails if the stored state is unreadable.
    pub fn rebuild_derived(&mut self, overlay: &mut Overlay<'_>) -> Result<bool, Error> {
        let has_more = self.versions.derived.rebuild_step(overlay, self.applied)?;
        if !has_more {
            self.versions.derived.write_markers(overlay, self.applied);
        }
        Ok(has_more)
    }

    /// Applies one log entry to `overlay` and returns one outcome per command, in order. Several
    /// entries may share an overlay, which becomes one atomic batch.
    ///
    /// # Errors
    ///
    /// Fails if the state is unreadable, inconsistent or has diverged from another replica, or if
    /// entries are out of order. The replica must then stop.
    pub fn apply(
        &mut self,
        overlay: &mut Overlay<'_>,
        index: LogIndex,
        term: Term,
        entry: &Entry,
    ) -> Result<Vec<Outcome>, Error> {
        if index <= self.applied {
            return Err(Error::Order {
                index,
                applied: self.applied,
            });
        }
        while self.needs_derived_rebuild() {
            self.rebuild_derived(overlay)?;
        }
        self.time = self.time.max(entry.time);
        let mut journal = blake3::Hasher::new();
        journal
            .update(&self.digest.0)
            .update(&index.0.to_be_bytes())
            .update(&self.time.0.to_be_bytes());
        overlay.begin_entry(journal);
        let mut outcomes = Vec::with_capacity(
            entry
                .proposals
                .iter()
                .map(|proposal| proposal.commands.len())
                .sum(),
        );
        for proposal in &entry.proposals {
            let context = CommandContext {
                forbids_replacement: proposal.forbids_replacement,
                open_pack: proposal.open_pack,
                ..CommandContext::new(index, term, self.time, &proposal.origin)
            };
            for command in proposal.iter() {
                outcomes.push(match self.execute(overlay, context, command) {
                    Ok(outcome) => outcome,
                    Err(CommandError::Rejected(rejection)) => Outcome::Rejected(rejection),
                    Err(CommandError::Fatal(error)) => return Err(error),
                });
            }
        }
        let time = self.time;
        backup::changes::record_entry(overlay, Position { time, index, term })?;
        self.applied = index;
        self.digest = Digest(*overlay.entry_digest().as_bytes());
        queue::trim(overlay)?;
        self.versions.derived.flush(overlay, index)?;
        self.versions.derived.write_markers(overlay, index);
        self.store_meta(overlay);
        Ok(outcomes)
    }

    /// Authorizes and applies one command, and records its outcome in the audit log.
    fn execute(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        command: &Command,
    ) -> Result<Outcome, CommandError> {
        if !context.is_acknowledged() {
            self.access.check_origin(context, command)?;
        }
        let discarded = review::discarded_by(overlay, command)?;
        let outcome = self.dispatch(overlay, context, command);
        if let Err(CommandError::Rejected(Rejection::CommitPending(packs))) = &outcome {
            for id in packs {
                self.versions.open_packs.seal(overlay, *id);
            }
        }
        if let (Some(trace), Ok(outcome)) = (&mut self.trace, &outcome) {
            trace.push(Executed {
                command: command.clone(),
                outcome: outcome.clone(),
                origin: context.origin.clone(),
                actor: context
                    .requested_by
                    .map_or_else(|| context.origin.sender(), str::to_owned),
                time: context.time,
                is_replay: context.is_replay,
                discarded,
            });
        }
        let Some(layout) = self.cluster.layout() else {
            return outcome;
        };
        let policy = self.access.policy();
        let txn = &mut Txn {
            overlay,
            context,
            layout: &layout,
            policy: &policy,
            audit: &mut self.audit,
        };
        command_audit::record_outcome(txn, command, &outcome)?;
        outcome
    }

    /// Passes a command to the module that implements it.
    ///
    /// INVARIANT: a rejected command has changed neither the overlay nor the machine. For an
    /// approval or a replay, this applies to each of its commands separately.
    fn dispatch(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        command: &Command,
    ) -> Result<Outcome, CommandError> {
        let required = command.version();
        let active = self.cluster.version().unwrap_or(COMMANDS_VERSION);
        if active < required {
            return Err(Rejection::UpgradePending {
                needed: required,
                present: active,
            }
            .into());
        }
        let Self {
            cluster,
            versions,
            access,
            audit,
            ..
        } = self;
        let layout = cluster.require_layout();
        let policy = access.policy();
        // Before the cluster is initialized, every arm that uses the transaction rejects its
        // command.
        let txn = match &layout {
            Ok(layout) => Ok(Txn {
                overlay,
                context,
                layout,
                policy: &policy,
                audit,
            }),
            Err(rejection) => Err(rejection.clone()),
        };
        match command {
            Command::InitCluster {
                cluster: id,
                profiles,
                default_profile,
            } => cluster.init(overlay, *id, profiles, default_profile),
            Command::JoinNode(join) => cluster.join_node(overlay, join),
            Command::SetNodeState { node, state } => cluster.set_node_state(
                overlay,
                context,
                versions,
                *node,
                *state,
                RemovalRisks::Reject,
            ),
            Command::ForceRemoveNode { node } => cluster.set_node_state(
                overlay,
                context,
                versions,
                *node,
                NodeState::Removed,
                RemovalRisks::Accept,
            ),
            Command::RecordUsage { stored_bytes } => {
                usage_history::record(&mut txn?, *stored_bytes)
            }
            Command::AddVolume {
                node,
                volume,
                capacity_bytes,
            } => cluster.add_volume(overlay, *node, *volume, *capacity_bytes),
            Command::SetVolumeState {
                volume,
                state: VolumeState::Fenced,
            } => cluster.fence_volume(overlay, context, versions, *volume),
            Command::ForceFenceVolume { volume } => {
                cluster.set_volume_state(overlay, context, *volume, VolumeState::Fenced)
            }
            Command::SetVolumeState { volume, state } => {
                cluster.set_volume_state(overlay, context, *volume, *state)
            }
            Command::UnfenceVolume { volume } => cluster.unfence_volume(overlay, *volume),
            Command::SetDrain { target, draining } => {
                cluster.set_drain(overlay, context, versions, *target, *draining)
            }
            Command::SetProfile {
                profile,
                make_default,
            } => {
                let approval = approval::check_cluster_change(&txn?, "changing a profile");
                cluster.set_profile(overlay, profile, *make_default, approval)
            }
            Command::Activate { version } => cluster.activate(overlay, *version),
            Command::GrantLease {
                node,
                process_started_at,
                duration_ms,
            } => lease::grant(&mut txn?, *node, *process_started_at, *duration_ms),
            Command::EndLease(expected) => lease::end(&mut txn?, *expected),
            Command::CompareDigest { index, digest } => compare_digest(overlay, *index, *digest),
            Command::Commit(record) => match context.member_rewound_to {
                Some(rewound_to) => Ok(open_packs::list_member(&mut txn?, record, rewound_to)?),
                None => commit::commit(&mut txn?, versions, cluster.durability(), record),
            },
            Command::OpenPack(command) => match command.as_ref() {
                OpenPackCommand::Open(opening) => {
                    let packs = &mut versions.open_packs;
                    open_packs::open(&mut txn?, packs, cluster.durability(), opening)
                }
                OpenPackCommand::Commit {
                    commit,
                    unreachable,
                } => {
                    let member = Member::admit(&txn?, &versions.open_packs, commit, *unreachable)?;
                    let commit = Command::Commit(Box::new(member.commit.clone()));
                    let outcome = self.execute(overlay, member.context(context), &commit)?;
                    if matches!(outcome, Outcome::Committed { created: true, .. }) {
                        self.versions.open_packs.put(overlay, member.updated_pack());
                    }
                    Ok(outcome)
                }
                OpenPackCommand::Seal(id) => {
                    versions.open_packs.seal(txn?.overlay, *id);
                    Ok(Outcome::Done)
                }
                OpenPackCommand::Close(study, id) => {
                    open_packs::close(&mut txn?, &mut versions.open_packs, study, *id)
                }
            },
            Command::Delete { key, version } => {
                deletion::delete(&mut txn?, versions, key, *version)
            }
            Command::Pack(command) => {
                packs::apply(&mut txn?, versions, cluster.durability(), command)
            }
            Command::Replace(replace) => {
                reencode::replace(&mut txn?, versions, cluster.durability(), replace)
            }
            Command::SetOldestKeyGeneration(number) => {
                versions.open_packs.check_none(|pack| {
                    let encryption = &pack.opening.template.encryption;
                    encryption.generations().any(|used| used < *number)
                })?;
                key_rotation::set_oldest_generation(&mut txn?, *number)
            }
            Command::ActivateKeyGeneration(number) => {
                cluster.activate_key_generation(overlay, *number)
            }
            Command::SetPackingPaused(paused) => {
                Ok(packs::queue::set_paused(txn?.overlay, *paused))
            }
            Command::RegisterGateway { name, site } => {
                gateways::register(&mut txn?, name, site.as_ref())
            }
            Command::ForgetGateway(name) => gateways::forget(&mut txn?, name),
            Command::Rewrap(rewrap) => key_rotation::rewrap(&mut txn?, versions, rewrap),
            Command::Relocate(relocate) => {
                repair::commands::relocate(&mut txn?, versions, cluster.durability(), relocate)
            }
            Command::ReportCorruption { volume, shards } => {
                repair::commands::report_corruption(&mut txn?, *volume, shards)
            }
            Command::Quarantine {
                write_id,
                stripe,
                reason,
            } => repair::commands::quarantine(&mut txn?, *write_id, *stripe, reason),
            Command::RetryQuarantined => repair::commands::retry_quarantined(overlay),
            Command::SetRepairPaused(paused) => repair::commands::set_paused(txn?.overlay, *paused),
            Command::ConfirmTime(_) => Ok(Outcome::Done),
            Command::SetStudyProfile {
                tenant,
                study,
                profile,
            } => tiering::set_study_profile(&mut txn?, tenant, study, profile.as_ref()),
            Command::SetLabel {
                study,
                label,
                is_present,
            } => labels::set(&mut txn?, study, label, *is_present),
            Command::Put(put) => buckets::put(&mut txn?, versions, cluster.durability(), put),
            Command::Bucket(change) => buckets::apply(&mut txn?, versions, change),
            Command::Governance(governance) => self
                .dispatch_governance(overlay, context, governance)
                .map(|()| Outcome::Done),
        }
    }

    fn dispatch_governance(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        governance: &GovernanceCommand,
    ) -> Result<(), CommandError> {
        let layout = self.cluster.require_layout()?;
        let Self {
            versions,
            access,
            audit,
            ..
        } = self;
        let policy = access.policy();
        let txn = &mut Txn {
            overlay,
            context,
            layout: &layout,
            policy: &policy,
            audit,
        };
        match governance {
            GovernanceCommand::SetPolicy(new_policy) => {
                state::recovery_blocker(txn.overlay)?
                    .map_or(Ok(()), |reason| Err(Rejection::NotAllowed(reason)))?;
                access.set_policy(txn, new_policy)
            }
            GovernanceCommand::PinRootKey(key) => root_key::pin(txn, key),
            GovernanceCommand::ResetPolicy(reset) => root_key::reset_policy(txn, access, reset),
            GovernanceCommand::Host(command) => enrollment::apply(txn, access, command),
            GovernanceCommand::ChangeConfig(change) => access.change_config(txn, change),
            GovernanceCommand::Emergency(tenant, patient, reason) => {
                access::grant_emergency(txn, tenant, patient, reason)
            }
            GovernanceCommand::Record(event) => {
                read_limit::check(txn.overlay, context.origin, event, context.time)?
                    .map_or(Ok(()), Err)?;
                if !event.action.is_empty() {
                    txn.audit.record_access(txn.overlay, context, event)?;
                }
                read_limit::count(txn, event)?;
                Ok(tiering::on_access(txn, event)?)
            }
            GovernanceCommand::EndSession(digest) => {
                sessions::end(txn.overlay, *digest, context.time);
                Ok(())
            }
            GovernanceCommand::CreateSignIn(digest) => Ok(sessions::create_link(txn, *digest)?),
            GovernanceCommand::RedeemSignIn { secret, session } => {
                sessions::redeem_link(txn, secret, *session)
            }
            GovernanceCommand::Acknowledge(alarm) => alarms::acknowledge(txn, alarm),
            GovernanceCommand::MergeJournal(entry) => audit_journal::merge(txn, entry),
            GovernanceCommand::Retain {
                scope,
                evaluated_at: evaluated_index,
                policy_version,
                retention: evaluated,
            } => retention::apply_dates(txn, scope, *evaluated_index, *policy_version, evaluated),
            GovernanceCommand::Hold(scope, name, reason) => {
                retention::place_hold(txn, scope, name, reason)
            }
            GovernanceCommand::Release(scope, name) => retention::release_hold(txn, scope, name),
            GovernanceCommand::Tick(clock, elapsed_ms) => {
                retention::tick(txn.overlay, context, *clock, *elapsed_ms)?;
                audit_batches::close_expired(txn)?;
                feed::tick(txn)?;
                released::remove_expired(txn.overlay, context.time)?;
                purged_studies::tick(txn, &versions.open_packs)?;
                object_lock::remove_expired(txn.overlay)?;
                search_terms::remove_expired(txn.overlay, context.time)?;
                sessions::remove_expired(txn.overlay, context.time)?;
                read_limit::remove_expired(txn.overlay, context.time)?;
                Ok(deletion::purge_expired(txn, versions)?)
            }
            GovernanceCommand::Purge(scope) => deletion::purge(txn, versions, scope),
            GovernanceCommand::ResumeDeletions(tenant) => deletion::rate_limit::resume(txn, tenant),
            GovernanceCommand::Remove(removal) => removal::apply(txn, versions, removal),
            GovernanceCommand::Expunge(expunge) => {
                deletion::expunge::expunge(txn, versions, expunge)
            }
            GovernanceCommand::Restore(scope) => restore::restore(txn, versions, scope),
            GovernanceCommand::Revert(key, to) => {
                let restored = restore::revert(txn, versions, key, *to)?;
                txn.record_versions("restore", &restored, "");
                Ok(())
            }
            GovernanceCommand::ReviewVersion(key, version) => {
                Ok(review::add_version(txn, key, *version)?)
            }
            GovernanceCommand::RevertStudy(study, time) => {
                restore::revert_study(txn, versions, study, *time)
            }
            GovernanceCommand::StartJob { id, kind, steps } => {
                jobs::start(txn, &access.config(), id, *kind, steps)
            }
            GovernanceCommand::SetJobState(tenant, id, state) => {
                jobs::set_state(txn, tenant, id, *state)
            }
            GovernanceCommand::Task(..) => {
                Err(not_allowed("a task must be a step of a job").into())
            }
            GovernanceCommand::AdvanceJob(advance) => {
                let Some((job, step)) = jobs::next_step(overlay, advance)? else {
                    return Ok(());
                };
                if advance.report.is_none() {
                    let origin = &parse("origin", job.origin.clone())?;
                    let requested_by = job.approved_by.as_ref().map(|_| job.requested_by.as_str());
                    self.execute(
                        overlay,
                        CommandContext {
                            origin,
                            requested_by,
                            ..context
                        },
                        &step,
                    )?;
                }
                Ok(jobs::record_progress(overlay, context.time, job, advance)?)
            }
            GovernanceCommand::Tier(study, step) => tiering::apply(txn, study, step),
            GovernanceCommand::BeginMigration { study, acquired_at } => {
                erasure::check_migratable(txn.overlay, study)?;
                provenance::begin_migration(txn, study)?;
                Ok(tiering::backdate(txn, study, *acquired_at)?)
            }
            GovernanceCommand::Identity(command) => {
                if let IdentityChange::Reject(rejection) = &command.kind {
                    let study = ObjectScope::for_study(&command.tenant, rejection.study.clone());
                    versions.open_packs.check_none_in(&study)?;
                }
                identity::apply(txn, command)
            }
            GovernanceCommand::Share(share) => shares::create(txn, share),
            GovernanceCommand::RevokeShare(study, id) => shares::revoke(txn, study, id),
            GovernanceCommand::Report(report) => backup::reports::apply(txn, report),
            GovernanceCommand::Recover(step) => {
                backup::recovery::apply(txn, versions, access, step)
            }
            GovernanceCommand::Request(commands) => approval::submit(txn, commands),
            GovernanceCommand::Decide { item, replay } => {
                let Some(item) = review::item(txn.overlay, *item)? else {
                    return Ok(());
                };
                let (mut decision, steps) = Decision::begin(txn, item, *replay)?;
                let mut result = Ok(());
                for step in steps {
                    let txn = &mut Txn {
                        overlay,
                        context,
                        layout: &layout,
                        policy: &policy,
                        audit: &mut self.audit,
                    };
                    let prepared = decision.prepare(txn, &self.versions.open_packs, &step);
                    let executed = prepared.and_then(|command| match command {
                        Some(command) => {
                            self.execute(overlay, decision.context(context, &step), &command)
                        }
                        None => Ok(Outcome::Done),
                    });
                    match executed {
                        Ok(_) => decision.complete(overlay, step),
                        Err(CommandError::Rejected(rejection)) => {
                            result = result.and(Err(rejection))
                        }
                        Err(fatal) => return Err(fatal),
                    }
                }
                decision.finish(&mut Txn {
                    overlay,
                    context,
                    layout: &layout,
                    policy: &policy,
                    audit: &mut self.audit,
                })?;
                Ok(result.map_err(replay::explain)?)
            }
            GovernanceCommand::Decline(digest) => approval::decline(txn, *digest),
            GovernanceCommand::Approve(digest) => {
                let approved = approval::approve(txn, *digest)?;
                for command in &approved.commands {
                    self.execute(
                        overlay,
                        CommandContext {
                            requested_by: Some(&approved.requested_by),
                            ..context
                        },
                        command,
                    )?;
                }
                approval::complete(overlay, *digest);
                Ok(())
            }
        }
    }

    /// Writes the meta record. The digest does not cover it, because it contains the digest. All
    /// its other fields follow from data that the digest does cover.
    fn store_meta(&self, overlay: &mut Overlay<'_>) {
        let meta = v1::Meta {
            time_millis: self.time.0,
            digest: copy_bytes(&self.digest.0),
            applied: self.applied.0,
            next_placement: self.versions.next_placement().0,
            ..self.cluster.meta()
        };
        overlay.put_outside_digest(keys::meta(), encode_framed(&meta));
        digest::store(overlay, self.applied, self.digest);
    }
}
