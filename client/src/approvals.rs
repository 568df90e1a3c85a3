//! Describes the operations that await two-person approval.

use std::collections::BTreeSet;

use pacsvault_authz::command::{Requirement, rule};
use pacsvault_model::{
    catalog::{
        Command,
        access::differences,
        command::GovernanceCommand,
        expunge::ExpungeReason,
        hosts,
        identity::{IdentityChange, IdentityCommand},
        removal::{Removal, RemovalMode},
    },
    ids::ObjectScope,
    wire::v1,
};

/// Returns the studies to which `steps` apply.
pub fn affected_studies<'a>(steps: impl IntoIterator<Item = &'a Command>) -> BTreeSet<ObjectScope> {
    let study_of = |step| match rule(step).requirement {
        Requirement::One(_, resource) => resource.scope().filter(|scope| scope.study().is_some()),
        _ => None,
    };
    steps.into_iter().filter_map(study_of).collect()
}

/// Describes `command` for the approver. A policy change produces one line for each difference from
/// `policy`.
pub fn describe_command(command: &Command, policy: &v1::Policy) -> Vec<String> {
    vec![match command {
        Command::Delete { key, version } => {
            format!("delete {key} v{}", version.unwrap_or_default())
        }
        Command::SetProfile {
            profile,
            make_default,
        } => format!(
            "set profile {}: {} on {}, target {}, minimum {}, pack profile {}, default {make_default}",
            profile.name,
            profile.code,
            profile.media.name(),
            profile.durability_target,
            profile.minimum_durability,
            profile.pack_profile.as_ref().unwrap_or(&profile.name)
        ),
        Command::Governance(governance_command) => match &**governance_command {
            GovernanceCommand::SetPolicy(new) => {
                return differences(policy, new.message())
                    .iter()
                    .map(|line| format!("policy {line}"))
                    .collect();
            }
            GovernanceCommand::ChangeConfig(change) => {
                let set = change
                    .0
                    .set
                    .iter()
                    .map(|new| format!("set {} = {}", new.key, new.value));
                let unset = change.0.unset.iter().map(|key| format!("unset {key}"));
                // The requester chose this text, which must not control the approver's terminal.
                return set
                    .chain(unset)
                    .map(|line| line.replace(char::is_control, " "))
                    .collect();
            }
            GovernanceCommand::Release(scope, name) => {
                format!("release legal hold {name} on {scope}")
            }
            GovernanceCommand::Host(command) => hosts::describe(command),
            GovernanceCommand::Decide { item, replay } => {
                let verb = if *replay { "replay" } else { "discard" };
                format!("{verb} the change that `pacsvault cluster rewind list {item}` shows")
            }
            GovernanceCommand::Purge(scope) => format!("empty the trash of {scope}"),
            GovernanceCommand::Remove(Removal {
                study,
                mode: RemovalMode::Expunge(reason),
                ..
            }) => format!("permanently remove {study}, overriding retention ({reason})"),
            GovernanceCommand::Remove(removal) => {
                format!("{} {}", removal.mode.action(), removal.study)
            }
            GovernanceCommand::RevertStudy(study, _) => format!("restore {study}"),
            GovernanceCommand::Revert(key, _) => format!("restore {key}"),
            GovernanceCommand::Identity(IdentityCommand {
                kind: IdentityChange::ForgetPatient(_),
                ..
            }) => "erase the merges and updates of a patient whose studies have been erased"
                .to_owned(),
            GovernanceCommand::Expunge(expunge) if expunge.reason == ExpungeReason::Lost => {
                format!(
                    "permanently remove {} v{} if it is still lost, overriding holds and retention",
                    expunge.key, expunge.version
                )
            }
            GovernanceCommand::Expunge(expunge) => format!(
                "permanently remove {} v{}, overriding retention ({})",
                expunge.key, expunge.version, expunge.reason
            ),
            other => format!("{other:?}"),
        },
        other => format!("{other:?}"),
    }]
}
