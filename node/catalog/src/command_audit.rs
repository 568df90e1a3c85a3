//! Writes audit records after a command has been applied, and does the related bookkeeping. The
//! records cover rejected attempts to remove protected data, and accepted commands that do not
//! write their own records.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, Outcome, Rejection, View,
        audit::AccessEvent,
        command::{DrainTarget, GovernanceCommand, WrappedItem},
    },
    documents::{CORRECTION, is_disposable},
    ids::{Date, ObjectScope},
    layout::{NodeState, VolumeState},
    pack::PackCommand,
    wire::v1::FeedEventType,
};

use crate::{
    approval,
    audit::{self, AuditEvent},
    audit_batches,
    context::CommandError,
    feed, objects, rejections, retention, tiering,
    txn::Txn,
};

/// Records the outcome of `command` in the audit log.
pub(crate) fn record_outcome(
    txn: &mut Txn<'_, '_>,
    command: &Command,
    outcome: &Result<Outcome, CommandError>,
) -> Result<(), Error> {
    if let (Command::Commit(_), Ok(Outcome::Committed { version, .. })) = (command, outcome) {
        rejections::on_stored(txn, &version.commit.key)?;
    }
    match (command, outcome) {
        (
            Command::Commit(_) | Command::Put(_),
            Ok(Outcome::Committed {
                version: committed,
                created: true,
            }),
        ) => record_commit(txn, committed)?,
        (Command::Replace(replace), Ok(Outcome::Committed { created: true, .. })) => {
            objects::index_replaced(
                txn.overlay,
                &ObjectScope::containing(&replace.commit.key),
                replace.replaces,
            );
            txn.record(AuditEvent::for_version(
                "re-encode",
                &replace.commit.key,
                replace.version,
            ));
        }
        (_, Ok(_)) => success_events(txn.overlay, command)?
            .into_iter()
            .for_each(|event| txn.record(event)),
        (
            _,
            Err(CommandError::Rejected(
                Rejection::LegalHold(_)
                | Rejection::Retained(_)
                | Rejection::DeletionsSuspended(_)
                | Rejection::TrashFull(_),
            )),
        ) => {
            denied_access(command)
                .iter()
                .try_for_each(|denial| txn.audit.record_access(txn.overlay, txn.context, denial))?;
        }
        (_, Err(CommandError::Rejected(Rejection::ReplacementDenied(_)))) => {
            record_denied_write(txn, command, "replace")?;
        }
        (_, Err(CommandError::Rejected(Rejection::InstanceRejected(_)))) => {
            record_denied_write(txn, command, "store-rejected")?;
        }
        (_, Err(CommandError::Rejected(Rejection::QuotaExceeded(_)))) => {
            record_denied_write(txn, command, "exceed-quota")?;
        }
        (_, Err(CommandError::Rejected(Rejection::StorageQuotaExceeded(_)))) => {
            record_denied_write(txn, command, "exceed-storage-quota")?;
        }
        (
            Command::Governance(governance),
            Err(CommandError::Rejected(Rejection::ApprovalRequired(_) | Rejection::Blocked(_))),
        ) => {
            if let GovernanceCommand::Approve(digest) = **governance
                && let Some(request) = approval::request(txn.overlay, digest)?
            {
                txn.record(AuditEvent {
                    denied: true,
                    ..approval::audit_event("approve", &request)
                });
            }
        }
        (_, Err(_)) => {}
    }
    Ok(())
}

/// Records a new version. Unless the version is disposable, this
/// also queues its study for retention evaluation, marks the study as recently used (see
/// `crate::tiering`), and reports an instance or a correction to the change feed.
fn record_commit(txn: &mut Txn<'_, '_>, committed: &CommittedVersion) -> Result<(), Error> {
    let commit = &committed.commit;
    if !is_disposable(&commit.media_type) {
        retention::on_version_added(
            txn.overlay,
            txn.context,
            &ObjectScope::containing(&commit.key),
        )?;
        tiering::on_write(txn, &ObjectScope::containing(&commit.key))?;
    }
    if commit.media_type == CORRECTION {
        txn.record(AuditEvent::for_version(
            "correct",
            &commit.key,
            committed.version,
        ));
        let study = ObjectScope::containing(&commit.key);
        return feed::record_study(txn, &study, FeedEventType::Corrected);
    }
    if commit.key.is_instance()
        && !is_disposable(&commit.media_type)
        && rejections::reason(txn.overlay, &commit.key)?.is_none()
    {
        feed::record_stored(txn, &[&commit.key])?;
    }
    audit_batches::record_store(txn, committed)
}

/// Returns the audit events for an accepted command that does not write its own.
fn success_events(view: &dyn View, command: &Command) -> Result<Vec<AuditEvent<'static>>, Error> {
    let cluster_event = |action, detail: String| Ok(vec![AuditEvent::new(action, None, detail)]);
    let write_event =
        |action, write_id| AuditEvent::for_write(view, action, write_id).map(Vec::from_iter);
    match command {
        Command::JoinNode(join) => {
            cluster_event("join", format!("{} at {}", join.name, join.address))
        }
        Command::SetNodeState { node, state } => cluster_event(
            "set-node-state",
            format!("{node} {}", node_state_name(*state)),
        ),
        Command::ForceRemoveNode { node } => {
            cluster_event("set-node-state", format!("{node} removed (forced)"))
        }
        Command::AddVolume { node, volume, .. } => {
            cluster_event("add-volume", format!("{volume} on node {node}"))
        }
        Command::SetVolumeState { volume, state } => cluster_event(
            "set-volume-state",
            format!("{volume} {}", volume_state_name(*state)),
        ),
        Command::ForceFenceVolume { volume } => {
            cluster_event("set-volume-state", format!("{volume} fenced (forced)"))
        }
        Command::UnfenceVolume { volume } => cluster_event("unfence", volume.to_string()),
        Command::SetProfile { profile, .. } => {
            cluster_event("set-profile", format!("{} {}", profile.name, profile.code))
        }
        Command::Activate { version } => cluster_event("upgrade", version.to_string()),
        Command::SetOldestKeyGeneration(number) => cluster_event("retire-keys", number.to_string()),
        Command::ActivateKeyGeneration(number) => {
            cluster_event("activate-keys", number.to_string())
        }
        Command::RetryQuarantined => cluster_event("retry-repair", String::new()),
        Command::SetPackingPaused(true) => cluster_event("pause-packing", String::new()),
        Command::SetPackingPaused(false) => cluster_event("resume-packing", String::new()),
        Command::SetRepairPaused(true) => cluster_event("pause-repair", String::new()),
        Command::SetRepairPaused(false) => cluster_event("resume-repair", String::new()),
        Command::ConfirmTime(time) => cluster_event("confirm-time", Date(*time).to_string()),
        Command::GrantLease { node, .. } => cluster_event("ok-to-stop", node.to_string()),
        Command::SetDrain { target, draining } => {
            let target_name = match target {
                DrainTarget::Node(node) => node.to_string(),
                DrainTarget::Volume(volume) => volume.to_string(),
            };
            cluster_event(if *draining { "drain" } else { "undrain" }, target_name)
        }
        Command::SetStudyProfile {
            tenant,
            study,
            profile,
        } => {
            let profile = profile.as_ref().map_or("", |name| name.as_str());
            Ok(vec![AuditEvent::new(
                "set-profile",
                Some(ObjectScope::for_study(tenant, study.clone())),
                profile,
            )])
        }
        Command::Relocate(relocate) => write_event("repair", relocate.write_id),
        Command::Quarantine { write_id, .. } => write_event("quarantine", *write_id),
        Command::ReportCorruption { shards, .. } => {
            let write_ids = BTreeSet::from_iter(shards.iter().map(|shard| shard.write_id));
            write_ids
                .into_iter()
                .filter_map(|id| AuditEvent::for_write(view, "report-corruption", id).transpose())
                .collect()
        }
        Command::Rewrap(rewrap) => match &rewrap.item {
            WrappedItem::Key(write_id) => write_event("rewrap", *write_id),
            WrappedItem::Shared(shared) => Ok(vec![AuditEvent::new(
                "rewrap",
                Some(ObjectScope::for_study(&shared.tenant, shared.study.clone())),
                "",
            )]),
        },
        Command::InitCluster { .. }
        | Command::CompareDigest { .. }
        | Command::RecordUsage { .. }
        | Command::EndLease(_)
        | Command::RegisterGateway { .. }
        | Command::ForgetGateway(_)
        | Command::Commit(_)
        | Command::OpenPack(_)
        | Command::Replace(_)
        | Command::Pack(_)
        | Command::Delete { .. }
        | Command::SetLabel { .. }
        | Command::Put(_)
        | Command::Bucket(_)
        | Command::Governance(_) => Ok(Vec::new()),
    }
}

/// The name of a node state in audit records. Records are hashed, so all replicas must use the same
/// names.
fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Lost => "lost",
        NodeState::Removed => "removed",
    }
}

/// The name of a volume state in audit records. Records are hashed, so all replicas must use the
/// same names.
fn volume_state_name(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Up => "up",
        VolumeState::ReadOnly => "read-only",
        VolumeState::Fenced => "fenced",
        VolumeState::Down => "down",
    }
}

/// Records that the write in `command` was rejected.
fn record_denied_write(
    txn: &mut Txn<'_, '_>,
    command: &Command,
    action: &str,
) -> Result<(), Error> {
    let key = match command {
        Command::Commit(commit) => &commit.key,
        Command::Put(put) => &put.commit.key,
        Command::Pack(pack) => {
            let PackCommand::Import { commit, .. } = pack.as_ref() else {
                return Ok(());
            };
            &commit.key
        }
        _ => return Ok(()),
    };
    let denial = AccessEvent {
        action: action.to_owned(),
        scopes: vec![ObjectScope::containing(key)],
        denied: true,
        ..AccessEvent::default()
    };
    txn.audit.record_access(txn.overlay, txn.context, &denial)
}

/// Returns the denied access to record when `command` is rejected because it would remove protected
/// data.
fn denied_access(command: &Command) -> Option<AccessEvent> {
    let (action, scope) = match command {
        Command::Delete { key, .. } => ("delete", ObjectScope::containing(key)),
        Command::Put(put) => ("delete", ObjectScope::containing(&put.commit.key)),
        Command::Bucket(change) => ("bypass-governance", change.scope.clone()),
        Command::Governance(governance) => match &**governance {
            GovernanceCommand::Purge(scope) => ("purge", scope.clone()),
            GovernanceCommand::Remove(removal) => (removal.mode.action(), removal.study.clone()),
            GovernanceCommand::Expunge(expunge) => {
                ("expunge", ObjectScope::containing(&expunge.key))
            }
            _ => return None,
        },
        _ => return None,
    };
    Some(AccessEvent {
        action: action.to_owned(),
        scopes: vec![scope],
        denied: true,
        detail: audit::command_target(command),
        ..AccessEvent::default()
    })
}
