//! Keeps commands out of the log unless every member can decode them.
//!
//! # Invariants
//!
//! - A command of an inactive cluster version never reaches the log, and neither does the
//!   activation of a version that a member does not support. A replica of an older release would
//!   stop at such an entry.
//! - A rejection is based on the state that was committed when the request was made, and it has no
//!   effect.
//! - The active version never decreases, so a command that passes this check remains valid.
//!
//! One race is left to `apply`, which repeats the check. A node of an older release that joins
//! while an activation is in flight stops at that entry, and learns the reason when it tries to
//! join again.

use pacsvault_model::{
    catalog::{Command, Outcome, Rejection, command::COMMANDS_VERSION},
    layout::{Layout, NodeState},
    wire::{EncodedCommand, Proposal},
};

/// Returns the rejection, if any, for each of `commands`. Returns `None` in the common case that
/// all are admitted.
pub(crate) fn check_commands(
    commands: &[EncodedCommand],
    layout: Option<&Layout>,
) -> Option<Vec<Option<Rejection>>> {
    let rejections = || {
        commands
            .iter()
            .map(|command| check_command(command.command(), layout))
    };
    rejections()
        .any(|rejection| rejection.is_some())
        .then(|| rejections().collect())
}

fn check_command(command: &Command, layout: Option<&Layout>) -> Option<Rejection> {
    let active_version = layout.map_or(COMMANDS_VERSION, |layout| layout.cluster_version);
    let upgrade_pending = |needed| {
        Some(Rejection::UpgradePending {
            needed,
            present: active_version,
        })
    };
    match command {
        Command::Activate { version } => {
            let is_supported = *version <= COMMANDS_VERSION
                && (*version <= active_version || all_members_support(layout, *version));
            if is_supported {
                None
            } else {
                upgrade_pending(*version)
            }
        }
        other if other.version() > active_version => upgrade_pending(other.version()),
        _ => None,
    }
}

/// Returns whether every member that has not been removed supports `version`.
pub(crate) fn all_members_support(layout: Option<&Layout>, version: u32) -> bool {
    let Some(layout) = layout else { return false };
    let mut members = layout
        .nodes
        .values()
        .filter(|node| node.state != NodeState::Removed)
        .peekable();
    members.peek().is_some() && members.all(|node| node.version >= version)
}

/// Removes the rejected commands from a proposal.
pub(crate) fn remove_rejected(proposal: Proposal, rejections: &[Option<Rejection>]) -> Proposal {
    let commands = proposal
        .commands
        .into_iter()
        .zip(rejections)
        .filter(|(_, rejection)| rejection.is_none());
    Proposal {
        commands: commands.map(|(command, _)| command).collect(),
        ..proposal
    }
}

/// Interleaves the rejections with the outcomes of the admitted commands, to give one outcome per
/// original command.
pub(crate) fn merge_outcomes(
    rejections: Vec<Option<Rejection>>,
    outcomes: Vec<Outcome>,
) -> Vec<Outcome> {
    let mut outcomes = outcomes.into_iter();
    rejections
        .into_iter()
        .filter_map(|rejection| rejection.map(Outcome::Rejected).or_else(|| outcomes.next()))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use pacsvault_model::{
        ids::{ClusterId, Incarnation, LayoutVersion, NodeId},
        layout::{Node, Roles},
        origin::{Origin, Principal, RequestId},
    };

    use super::*;

    fn layout(active_version: u32, versions: &[u32]) -> Layout {
        let node = |(index, version): (usize, &u32)| {
            let id = NodeId(index as u64 + 1);
            let node = Node {
                id,
                name: format!("n{id}").parse().expect("a name"),
                site: "a".parse().expect("a name"),
                address: "x:1".to_owned(),
                roles: Roles {
                    storage: true,
                    voter: true,
                    object_store: false,
                },
                state: NodeState::Up,
                incarnation: Incarnation([0; 16]),
                version: *version,
                draining: false,
            };
            (id, node)
        };
        Layout {
            cluster: ClusterId([0; 16]),
            version: LayoutVersion(1),
            cluster_version: active_version,
            key_generation: 0,
            nodes: versions.iter().enumerate().map(node).collect(),
            volumes: BTreeMap::new(),
            profiles: BTreeMap::new(),
            default_profile: "standard".parse().expect("a name"),
        }
    }

    fn pending(needed: u32, active: u32) -> Option<Rejection> {
        Some(Rejection::UpgradePending {
            needed,
            present: active,
        })
    }

    fn proposal(commands: impl IntoIterator<Item = Command>) -> Proposal {
        let origin = Origin::new(Principal::Operator("alice".to_owned()), RequestId::new(1));
        Proposal::new(origin, commands)
    }

    #[test]
    fn rejections_keep_their_position_among_outcomes() {
        let commands = [
            Command::RetryQuarantined,
            Command::Activate { version: 9 },
            Command::RetryQuarantined,
        ];
        let mixed = proposal(commands);
        let rejections = check_commands(&mixed.commands, Some(&layout(1, &[1, 1])))
            .expect("one command is rejected");
        assert_eq!(rejections, vec![None, pending(9, 1), None]);
        assert_eq!(remove_rejected(mixed, &rejections).commands.len(), 2);
        let merged = merge_outcomes(rejections, vec![Outcome::Done, Outcome::Done]);
        assert!(matches!(
            merged.as_slice(),
            [Outcome::Done, Outcome::Rejected(_), Outcome::Done]
        ));
    }

    #[test]
    fn command_of_inactive_version_is_rejected() {
        // Version 0 simulates a cluster of an earlier release.
        let rejections = check_commands(
            &proposal([Command::RetryQuarantined]).commands,
            Some(&layout(0, &[0])),
        );
        assert_eq!(rejections, Some(vec![pending(1, 0)]));
    }

    #[test]
    fn activation_requires_support_from_every_member() {
        let check = |version, layout: Option<&Layout>| {
            check_commands(&proposal([Command::Activate { version }]).commands, layout)
                .and_then(|mut rejections| rejections.remove(0))
        };
        let current = COMMANDS_VERSION;
        let next = COMMANDS_VERSION + 1;
        assert_eq!(
            check(
                current,
                Some(&layout(current - 1, &[current, current, current - 1]))
            ),
            pending(current, current - 1)
        );
        assert_eq!(
            check(
                current,
                Some(&layout(current - 1, &[current, current, current]))
            ),
            None
        );
        assert_eq!(
            check(next, Some(&layout(current, &[9, 9]))),
            pending(next, current)
        );
        // Activating the version that is already active is left to `apply`.
        assert_eq!(check(current, Some(&layout(current, &[current]))), None);
        let mut removed = layout(current - 1, &[current, current - 1]);
        removed
            .nodes
            .get_mut(&NodeId(2))
            .expect("node 2 exists")
            .state = NodeState::Removed;
        assert_eq!(check(current, Some(&removed)), None);
    }
}
