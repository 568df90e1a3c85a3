//! The audit records and bookkeeping that follow a command: for rejected attempts to remove protected data, and for
//! accepted commands that do not write their own records.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, Outcome, Rejection, View,
        audit::Accessed,
        command::{DrainTarget, Govern, Wrapped},
        staged::StagedCommit,
    },
    documents::{CORRECTION, is_disposable},
    ids::Extent,
    layout::{NodeState, VolumeState},
};

use crate::{
    approval,
    audit::Event,
    context::{At, Stop},
    objects, retention, tiering,
    txn::Txn,
};

/// Records the outcome of `command`. `confirmed` is the staged commit that the command was to confirm, if any.
pub(crate) fn record_outcome(
    txn: &mut Txn<'_, '_>,
    command: &Command,
    outcome: &Result<Outcome, Stop>,
    confirmed: Option<&StagedCommit>,
) -> Result<(), Error> {
    match (command, outcome, confirmed) {
        (Command::Commit(_) | Command::Put(_), Ok(Outcome::Sealed { sealed, first: true }), _) => {
            record_commit(txn, sealed)?
        }
        (_, Ok(_), Some(staged)) => record_commit(txn, &staged.record)?,
        (Command::Replace(replace), Ok(Outcome::Sealed { first: true, .. }), _) => {
            objects::note_replaced(txn.overlay, &Extent::of(&replace.seal.key), replace.replaces);
            txn.record(Event::of_version("re-encode", &replace.seal.key, replace.version));
        }
        (_, Ok(_), None) => done(txn.overlay, command)?.into_iter().for_each(|event| txn.record(event)),
        (
            _,
            Err(Stop::Refuse(
                Rejection::Held(_) | Rejection::Retained(_) | Rejection::Stopped(_) | Rejection::TrashFull(_),
            )),
            _,
        ) => {
            refusal(command).iter().try_for_each(|refused| txn.audit.record_access(txn.overlay, txn.at, refused))?;
        }
        (Command::Govern(govern), Err(Stop::Refuse(Rejection::Unapproved(_) | Rejection::Revoked(_))), _) => {
            if let Govern::Approve(digest) = **govern
                && let Some(request) = approval::request(txn.overlay, digest)?
            {
                txn.record(Event { refused: true, ..approval::event("approve", &request) });
            }
        }
        (_, Err(_), _) => {}
    }
    Ok(())
}

fn record_commit(txn: &mut Txn<'_, '_>, sealed: &CommittedVersion) -> Result<(), Error> {
    let seal = &sealed.commit;
    let writer = At { origin: &sealed.origin, ..txn.at };
    if !is_disposable(&seal.media_type) {
        retention::note_grown(txn.overlay, txn.at, &Extent::of(&seal.key));
        tiering::note_used(&mut txn.with(writer), &Extent::of(&seal.key))?;
    }
    let action = if seal.media_type == CORRECTION { "correct" } else { "store" };
    txn.with(writer).record(Event::of_version(action, &seal.key, sealed.version));
    Ok(())
}

/// Records of an accepted command that does not write its own.
fn done(view: &dyn View, command: &Command) -> Result<Vec<Event<'static>>, Error> {
    let of_cluster = |action, detail: String| Ok(vec![Event::new(action, None, detail)]);
    let of_instance = |action, instance| Event::of_instance(view, action, instance).map(Vec::from_iter);
    match command {
        Command::JoinNode(join) => of_cluster("join", format!("{} at {}", join.name, join.address)),
        Command::SetNodeState { node, state } => {
            of_cluster("set-node-state", format!("{node} {}", node_state_name(*state)))
        }
        Command::AddVolume { node, volume, .. } => of_cluster("add-volume", format!("{volume} on node {node}")),
        Command::SetVolumeState { volume, state } => {
            of_cluster("set-volume-state", format!("{volume} {}", volume_state_name(*state)))
        }
        Command::UnfenceVolume { volume } => of_cluster("unfence", volume.to_string()),
        Command::SetProfile { profile, .. } => of_cluster("set-profile", format!("{} {}", profile.name, profile.code)),
        Command::Activate { version } => of_cluster("upgrade", version.to_string()),
        Command::RetryQuarantined => of_cluster("retry-repair", String::new()),
        Command::GrantLease { node, .. } => of_cluster("ok-to-stop", node.to_string()),
        Command::SetDrain { target, draining } => {
            let what = match target {
                DrainTarget::Node(node) => node.to_string(),
                DrainTarget::Volume(volume) => volume.to_string(),
            };
            of_cluster(if *draining { "drain" } else { "undrain" }, what)
        }
        Command::SetStudyProfile { tenant, study, profile } => {
            let profile = profile.as_ref().map_or("", |name| name.as_str());
            Ok(vec![Event::new("set-profile", Some(Extent::of_study(tenant, study.clone())), profile)])
        }
        Command::Relocate(relocate) => of_instance("repair", relocate.instance),
        Command::Quarantine { instance, .. } => of_instance("quarantine", *instance),
        Command::ReportDamage { shards, .. } => {
            let instances = BTreeSet::from_iter(shards.iter().map(|shard| shard.instance));
            instances
                .into_iter()
                .filter_map(|id| Event::of_instance(view, "report-corruption", id).transpose())
                .collect()
        }
        Command::Rewrap(rewrap) => match &rewrap.what {
            Wrapped::Key(instance) => of_instance("rewrap", *instance),
            Wrapped::Shared(it) => {
                Ok(vec![Event::new("rewrap", Some(Extent::of_study(&it.tenant, it.study.clone())), "")])
            }
        },
        Command::InitCluster { .. }
        | Command::CompareDigest { .. }
        | Command::EndLease(_)
        | Command::Commit(_)
        | Command::Stage(_)
        | Command::Settle(_)
        | Command::Replace(_)
        | Command::Delete { .. }
        | Command::Put(_)
        | Command::Bucket(_)
        | Command::Govern(_) => Ok(Vec::new()),
    }
}

/// The name of a node state in audit records. Records are hashed, so all replicas must use the same names.
fn node_state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Up => "up",
        NodeState::Suspect => "suspect",
        NodeState::Down => "down",
        NodeState::Lost => "lost",
        NodeState::Removed => "removed",
    }
}

/// The name of a volume state in audit records. Records are hashed, so all replicas must use the same names.
fn volume_state_name(state: VolumeState) -> &'static str {
    match state {
        VolumeState::Up => "up",
        VolumeState::ReadOnly => "read-only",
        VolumeState::Fenced => "fenced",
        VolumeState::Away => "down",
    }
}

/// The record of an attempt to remove what must stay.
fn refusal(command: &Command) -> Option<Accessed> {
    let (action, extent) = match command {
        Command::Delete { key, .. } => ("delete", Extent::of(key)),
        Command::Put(put) => ("delete", Extent::of(&put.seal.key)),
        Command::Bucket(change) => ("bypass-governance", change.extent.clone()),
        Command::Govern(govern) => match &**govern {
            Govern::Purge(extent) => ("purge", extent.clone()),
            Govern::Erase(extent) => ("erase", extent.clone()),
            _ => return None,
        },
        _ => return None,
    };
    Some(Accessed { action: action.to_owned(), extents: vec![extent], refused: true, ..Accessed::default() })
}
