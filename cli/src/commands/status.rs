//! The `status` command, which shows the state of the cluster on one screen.

use std::io::IsTerminal;

use pacsvault_cli_args::Status;
use pacsvault_client::{
    Client,
    status::{ClusterView, NODE_STATUS_TIMEOUT, NodeView, StatusSnapshot},
};
use pacsvault_model::{
    layout::{Layout, NodeState, Profile, VolumeState},
    wire::v1::HealthReport,
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError, Warning};
use pacsvault_runtime::wall_now;
use pacsvault_view::{
    health::Problems,
    json, packing, protection,
    text::{labeled, node_state, volume_state},
};
use serde_json::Value;

use super::shared::{health, health_report};
use crate::{
    context::Context,
    failure::{ExitStatus, Failure},
    output::{Report, count_text, format_table, size_text},
};

/// Prints the status once, or repeatedly with `--watch`.
pub async fn run(context: &Context, args: Status) -> Result<(), Failure> {
    let client = context.connect_quietly()?;
    if !args.watch {
        let snapshot = fetch_snapshot(&client).await?;
        context.out.print(&ClusterStatus {
            snapshot: &snapshot,
            now_millis: wall_now().0,
        });
        return check_cluster(&snapshot);
    }
    let clears_screen = !context.out.json && std::io::stdout().is_terminal();
    // The signal listener is created once, outside the loop, because a signal that arrives while no
    // listener exists is discarded.
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let snapshot = fetch_snapshot(&client).await?;
        if clears_screen {
            context.out.clear_screen();
        }
        context.out.print(&ClusterStatus {
            snapshot: &snapshot,
            now_millis: wall_now().0,
        });
        if let (false, Err(failure)) = (context.out.json, check_cluster(&snapshot)) {
            context.out.print_line(failure.to_string());
        }
        tokio::select! {
            () = tokio::time::sleep(args.interval) => {}
            _ = &mut interrupted => return Ok(()),
        }
    }
}

/// Fails only if access is denied. Every other error is part of the snapshot.
async fn fetch_snapshot(client: &Client) -> Result<StatusSnapshot, RequestError> {
    // An unreachable node must not stall the display, so the cluster-wide requests time out after
    // twice the timeout of a node's status request.
    let health = async {
        let result = tokio::time::timeout(NODE_STATUS_TIMEOUT * 2, client.admin().health()).await;
        result.unwrap_or_else(|_| {
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                "timed out waiting for the leader's redundancy report",
            ))
        })
    };
    let protection_status = tokio::time::timeout(
        NODE_STATUS_TIMEOUT * 2,
        client.reports().protection_status(),
    );
    let packing_status =
        tokio::time::timeout(NODE_STATUS_TIMEOUT * 2, client.admin().packing_status());
    let (view, health_report, health, packing_status, protection_status) = tokio::join!(
        client.admin().status(),
        health_report::fetch(client),
        health,
        packing_status,
        protection_status
    );
    Ok(StatusSnapshot {
        view,
        health_report: health_report?,
        health,
        protection: protection_status.ok().and_then(Result::ok),
        packing: packing_status.ok().and_then(Result::ok),
    })
}

/// Succeeds only if the health is OK, and the output is complete and contains no warning.
///
/// The health checks run on a node, so they cannot detect that this client fails to reach another
/// node or that its own certificate expires.
fn check_cluster(snapshot: &StatusSnapshot) -> Result<(), Failure> {
    let view = &snapshot.view;
    let unreachable: Vec<&str> = view
        .nodes
        .iter()
        .filter(|node| node.status.is_err())
        .map(NodeView::name)
        .collect();
    if unreachable.len() == view.nodes.len() {
        let first_error = view
            .nodes
            .iter()
            .find_map(|node| node.status.as_ref().err());
        return Err(match first_error {
            Some(error) => Failure {
                exit: ExitStatus::Failed,
                ..error.clone().into()
            },
            None => Failure::new(
                ErrorCode::NoKnownNodes,
                "cannot get the cluster status: no node address is known",
            ),
        });
    }
    if let Err(error) = &view.layout {
        let hint =
            "see the node's log, or finish `pacsvault cluster create` if it is the first node";
        return Err(Failure::new(error.code, error.message.clone()).with_hint(hint));
    }
    if !unreachable.is_empty() {
        let text = format!(
            "{} of {} nodes unreachable: {}",
            unreachable.len(),
            view.nodes.len(),
            unreachable.join(", ")
        );
        return Err(Failure::new(ErrorCode::NodeUnreachable, text));
    }
    health_report::ensure_ok(&snapshot.health_report)?;
    match view
        .warnings()
        .filter(|(_, warning)| !warning.code.is_work_item())
        .count()
    {
        0 => Ok(()),
        count => Err(Failure::new(
            ErrorCode::Unhealthy,
            format!("the cluster has {}", count_text(count, "active warning")),
        )),
    }
}

fn warning_lines(view: &ClusterView) -> Vec<String> {
    let format_warning = |(source, warning): (&str, &Warning)| {
        let Warning {
            code,
            message,
            action,
        } = warning;
        format!("  {source}: {message} [{code}]\n    action: {action}")
    };
    let mut lines: Vec<String> = view.warnings().map(format_warning).collect();
    let fenced_count = view
        .warnings()
        .filter(|(_, warning)| warning.code == ErrorCode::VolumeFenced)
        .count();
    if fenced_count > 1 {
        // One problem, such as a failed disk controller, can fence many volumes. The operator could
        // mistake it for independent disk failures and discard healthy disks.
        let text = "volumes are fenced; look for a common cause before you replace any disk";
        lines.insert(0, format!("  {fenced_count} {text}"));
    }
    if !lines.is_empty() {
        lines.insert(0, "\nwarnings:".to_owned());
    }
    lines
}

struct ClusterStatus<'a> {
    snapshot: &'a StatusSnapshot,
    now_millis: u64,
}

impl Report for ClusterStatus<'_> {
    fn json(&self) -> Value {
        json::status(self.snapshot)
    }

    fn text(&self) -> String {
        let Self {
            snapshot,
            now_millis,
        } = *self;
        let view = &snapshot.view;
        let layout = view.layout.as_deref().ok();
        let reachable_count = view.nodes.iter().filter(|node| node.status.is_ok()).count();
        let leader = view
            .leader
            .as_ref()
            .map_or_else(|| "none".to_owned(), ToString::to_string);
        let mut lines = vec!["cluster:".to_owned()];
        lines.extend(labeled("id", [view.cluster.to_string()]));
        lines.extend(labeled("health", health_summary(&snapshot.health_report)));
        lines.extend(labeled(
            "nodes",
            [format!("{reachable_count} of {} up", view.nodes.len())],
        ));
        lines.extend(labeled("leader", [leader]));
        lines.extend(labeled("upgrade", layout.and_then(upgrade_text)));
        lines.extend(labeled(
            "maintenance",
            snapshot
                .health
                .iter()
                .filter_map(|report| health::lease_text(report, layout)),
        ));

        lines.push("\ndata:".to_owned());
        if let Some(layout) = layout {
            let describe = |profile: &Profile| {
                let default = if profile.name == layout.default_profile {
                    " (default)"
                } else {
                    ""
                };
                format!(
                    "{}{default}: erasure code {}, durability target: {}",
                    profile.name, profile.code, profile.durability_target
                )
            };
            lines.extend(labeled("profiles", layout.profiles.values().map(describe)));
        }
        match &snapshot.health {
            Ok(health) => {
                lines.extend(health::durability_lines(health));
                lines.extend(health::repair_lines(health));
            }
            Err(error) => lines.extend(labeled("durability", [format!("unknown: {error}")])),
        }
        lines.extend(snapshot.packing.iter().flat_map(packing::summary_lines));
        if let Some(backups) = &snapshot.protection {
            lines.push("\nbackups:".to_owned());
            lines.extend(protection::text_lines(backups));
        }
        lines.extend(warning_lines(view));

        let rows: Vec<Vec<String>> = view
            .nodes
            .iter()
            .map(|node| node_row(node, layout))
            .collect();
        lines.push(String::new());
        lines.push(format_table(
            &[
                "NODE", "SITE", "STATE", "ROLE", "APPLIED", "VOLUMES", "SHARDS", "USED", "FREE",
                "ADDRESS",
            ],
            &rows,
        ));
        lines.extend(view.nodes.iter().flat_map(node_problem_lines));
        if let (Ok(health), Some(layout)) = (&snapshot.health, layout)
            && !health.volumes.is_empty()
        {
            lines.push(String::new());
            let statuses = view.nodes.iter().flat_map(|node| &node.status);
            let reported = Vec::from_iter(statuses.flat_map(|status| &status.volumes));
            lines.push(health::volume_table(health, layout, &reported, now_millis));
        }
        lines.extend(health_report::topology_lines(&snapshot.health_report));
        lines.join("\n")
    }
}

/// Returns the overall health, followed by its effect and one line for each cause.
fn health_summary(report: &HealthReport) -> Vec<String> {
    let mut lines = vec![health_report::status_label(report.status())];
    let problems = Problems::from_report(report);
    lines.extend(
        report
            .headline
            .iter()
            .map(|headline| headline.effect.clone()),
    );
    for check in problems
        .primary
        .into_iter()
        .filter(|check| check.caused_by.is_empty())
    {
        lines.push(format!("{}: {}", check.name, check.summary));
    }
    if !problems.unevaluated.is_empty() {
        let count = count_text(problems.unevaluated.len(), "check");
        lines.push(format!("{count} could not be evaluated"));
    }
    lines
}

/// Describes the upgrade that is in progress, if there is one.
fn upgrade_text(layout: &Layout) -> Option<String> {
    let members = || {
        layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
    };
    let newest = members()
        .map(|node| node.version)
        .max()
        .unwrap_or(layout.cluster_version);
    let outdated: Vec<&str> = members()
        .filter(|node| node.version < newest)
        .map(|node| node.name.as_str())
        .collect();
    match (newest > layout.cluster_version, outdated.is_empty()) {
        (false, _) => None,
        (true, true) => Some(format!(
            "cluster version {} is active; version {newest} is being activated",
            layout.cluster_version
        )),
        (true, false) => {
            let outdated = outdated.join(", ");
            Some(format!(
                "cluster version {} is active; version {newest} requires upgrading {outdated}",
                layout.cluster_version
            ))
        }
    }
}

/// Returns one line for each problem of `node` or its volumes.
fn node_problem_lines(node: &NodeView) -> Vec<String> {
    let mut lines: Vec<String> = node
        .state()
        .1
        .map(|reason| format!("{}: {reason}", node.name()))
        .into_iter()
        .collect();
    for volume in node.status.iter().flat_map(|status| &status.volumes) {
        if volume.state != VolumeState::Up {
            let state = volume_state(volume.state);
            lines.push(format!(
                "{}: volume {} is {state}: {}",
                node.name(),
                volume.volume,
                volume.reason
            ));
        }
    }
    lines
}

/// Combines the observed state of `node` with the state that the layout records for it.
fn node_state_text(node: &NodeView, layout: Option<&Layout>) -> String {
    let mut text = node.state().0.to_owned();
    match node.state {
        Some(state @ (NodeState::Suspect | NodeState::Down | NodeState::Lost)) => {
            text.push_str(&format!(" ({})", node_state(state)));
        }
        Some(NodeState::Up | NodeState::Removed) | None => {}
    }
    if node
        .id
        .and_then(|id| layout?.nodes.get(&id))
        .is_some_and(|member| member.draining)
    {
        text.push_str(", draining");
    }
    text
}

fn node_row(node: &NodeView, layout: Option<&Layout>) -> Vec<String> {
    let dash = || "-".to_owned();
    let status = node.status.as_ref().ok();
    let volumes = status
        .map(|status| status.volumes.as_slice())
        .unwrap_or_default();
    let sum = |field: fn(&pacsvault_ports::peer::VolumeStatus) -> u64| {
        volumes.iter().map(field).sum::<u64>()
    };
    let or_dash = |text: String| if status.is_some() { text } else { dash() };
    vec![
        node.name().to_owned(),
        node.site.as_ref().map_or_else(dash, ToString::to_string),
        node_state_text(node, layout),
        node.role.as_str().to_owned(),
        status.map_or_else(dash, |status| status.applied.to_string()),
        or_dash(volumes.len().to_string()),
        or_dash(sum(|volume| volume.shards).to_string()),
        or_dash(size_text(sum(|volume| volume.used_bytes))),
        or_dash(size_text(sum(|volume| volume.free_bytes))),
        node.address.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use pacsvault_client::status::RaftRole;
    use pacsvault_model::{
        health::report::Health,
        ids::{ClusterId, Digest, LogIndex, NodeId, Term},
        layout::Node,
        wire::v1::HealthStatus,
    };
    use pacsvault_ports::peer::NodeStatus;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        commands::shared::{health::tests::sample_health, health_report::tests::sample_report},
        resolve::cluster::tests::sample_layout,
    };

    /// Returns a snapshot in which every node is unreachable.
    fn snapshot_with(health: Result<Health, RequestError>) -> StatusSnapshot {
        let layout = sample_layout();
        let connection_error = || {
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::NodeUnreachable,
                "connection refused",
            ))
        };
        let node_view = |node: &Node| NodeView {
            name: Some(node.name.clone()),
            site: Some(node.site.clone()),
            id: Some(node.id),
            address: node.address.clone(),
            state: Some(node.state),
            role: RaftRole::Voter,
            status: connection_error(),
            forwarded_by: None,
        };
        let nodes = layout
            .nodes
            .values()
            .filter(|node| node.state != NodeState::Removed)
            .map(node_view)
            .collect();
        let view = ClusterView {
            cluster: layout.cluster,
            layout: Ok(layout.into()),
            leader: None,
            nodes,
            client_warnings: vec![],
        };
        StatusSnapshot {
            view,
            health_report: HealthReport {
                status: HealthStatus::Ok.into(),
                ..HealthReport::default()
            },
            health,
            protection: None,
            packing: None,
        }
    }

    fn status_of(node: &NodeView, cluster: ClusterId) -> NodeStatus {
        NodeStatus {
            node: node.id,
            name: node.name.clone().expect("a name"),
            site: node.site.clone().expect("a site"),
            address: String::new(),
            binary_version: "0.1.0".to_owned(),
            cluster,
            leader: None,
            term: Term(1),
            last_log: LogIndex(5),
            last_term: Term(1),
            applied: LogIndex(5),
            state_digest: Digest([0; 32]),
            voters: Vec::new(),
            learners: Vec::new(),
            volumes: Vec::new(),
            warnings: Vec::new(),
        }
    }

    fn status_text(snapshot: &StatusSnapshot, now_millis: u64) -> String {
        ClusterStatus {
            snapshot,
            now_millis,
        }
        .text()
    }

    #[test]
    fn status_shows_durability_repair_nodes_and_volumes() {
        let text = status_text(&snapshot_with(Ok(sample_health())), 86_400_000);
        for expected in [
            "0 of 3 up",
            "DEGRADED",
            "in progress",
            "unreachable (suspect)",
            "OLDEST SCRUB",
            "1.0 d ago",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        let value = json::status(&snapshot_with(Ok(sample_health())));
        assert_eq!(
            (&value["cluster_version"], &value["health"]["in_progress"]),
            (&json!(1), &json!(4))
        );
        assert_eq!(value["nodes"][1]["layout_state"], "suspect");
    }

    #[test]
    fn status_shows_the_health_report() {
        let mut snapshot = snapshot_with(Ok(Health::default()));
        snapshot.health_report = sample_report();
        let text = status_text(&snapshot, 0);
        for expected in [
            "health:      WARNING",
            "links: A link is slow.",
            "east -> west",
            "radiology",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    fn active_warning_is_reported_as_a_failure() {
        let mut snapshot = snapshot_with(Ok(sample_health()));
        snapshot.view.leader = snapshot.view.nodes[0].name.clone();
        let cluster = snapshot.view.cluster;
        for node in &mut snapshot.view.nodes {
            node.status = Ok(Box::new(status_of(node, cluster)));
        }
        assert!(check_cluster(&snapshot).is_ok());
        let warning = Warning::new(
            ErrorCode::ClockSkew,
            "its clock is a year ahead",
            "correct the clock",
        );
        snapshot.view.nodes[1]
            .status
            .as_mut()
            .expect("the node is reachable")
            .warnings
            .push(warning);
        assert!(
            check_cluster(&snapshot)
                .is_err_and(|failure| failure.to_string().contains("active warning"))
        );
        assert!(
            status_text(&snapshot, 0).contains(
                "its clock is a year ahead [PV-CLOCK-SKEW]\n    action: correct the clock"
            )
        );
        assert_eq!(
            json::status(&snapshot)["warnings"][0]["code"],
            "PV-CLOCK-SKEW"
        );
    }

    #[test]
    fn several_fenced_volumes_suggest_a_common_cause() {
        let mut snapshot = snapshot_with(Ok(sample_health()));
        let cluster = snapshot.view.cluster;
        // Each node reports one fenced volume, so only the cluster-wide view can suggest a common
        // cause.
        for node in &mut snapshot.view.nodes {
            node.status = Ok(Box::new(status_of(node, cluster)));
            let warning = Warning::new(
                ErrorCode::VolumeFenced,
                "a volume is fenced",
                "replace the disk",
            );
            node.status
                .as_mut()
                .expect("the node is reachable")
                .warnings
                .push(warning);
        }
        assert!(status_text(&snapshot, 0).contains("volumes are fenced; look for a common cause"));
    }

    #[test]
    fn status_is_printed_without_a_redundancy_report() {
        let error = RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader");
        let snapshot = snapshot_with(Err(error));
        assert!(status_text(&snapshot, 0).contains("durability:  unknown: no leader"));
        let value = json::status(&snapshot);
        assert_eq!(
            (&value["health"], &value["health_error"]["code"]),
            (&Value::Null, &json!(ErrorCode::NoLeader))
        );
    }

    #[test]
    fn pending_upgrade_lists_outdated_nodes() {
        let mut layout = sample_layout();
        assert_eq!(upgrade_text(&layout), None);
        layout.nodes.values_mut().for_each(|node| node.version = 2);
        assert!(
            upgrade_text(&layout)
                .expect("pending")
                .contains("is being activated")
        );
        layout.nodes.get_mut(&NodeId(3)).expect("known").version = 1;
        assert_eq!(
            upgrade_text(&layout).as_deref(),
            Some("cluster version 1 is active; version 2 requires upgrading west-1")
        );
    }
}
