//! The audit records and bookkeeping that follow a command: for rejected attempts to remove protected data, and for
//! accepted commands that do not write their own records.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{
        Command, CommittedVersion, Error, View,
        audit::Accessed,
        command::{DrainTarget, Govern, Wrapped},
    },
    documents::{CORRECTION, is_disposable},
    ids::Extent,
    layout::{NodeState, VolumeState},
};

use crate::{audit::Event, context::At, machine::Machine, overlay::Overlay, retention};

impl Machine {
    pub(crate) fn stored(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        sealed: &CommittedVersion,
    ) -> Result<(), Error> {
        let seal = &sealed.commit;
        if !is_disposable(&seal.media_type) {
            retention::note_grown(overlay, at, &Extent::of(&seal.key));
            self.note_used(overlay, At { origin: &sealed.origin, ..at }, &Extent::of(&seal.key))?;
        }
        let action = if seal.media_type == CORRECTION { "correct" } else { "store" };
        self.append(overlay, At { origin: &sealed.origin, ..at }, Event::of_version(action, &seal.key, sealed.version));
        Ok(())
    }
}

/// Records of an accepted command that does not write its own.
pub(crate) fn done(view: &dyn View, command: &Command) -> Result<Vec<Event<'static>>, Error> {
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
pub(crate) fn refusal(command: &Command) -> Option<Accessed> {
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
