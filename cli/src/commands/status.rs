//! The `status` command, which shows the state of the cluster on one screen.

use std::io::IsTerminal;

use pacsvault_cli_args::Status;
use pacsvault_client::{
    Client,
    status::{ANSWER_WITHIN, ClusterView, Look, NodeView},
};
use pacsvault_model::{
    health::Tier,
    layout::{Layout, NodeState, Profile, VolumeState},
};
use pacsvault_ports::peer::{Class, ErrorCode, FAULTS_SUFFIX, RequestError, Warning};
use pacsvault_runtime::wall_now;
use pacsvault_view::{
    json,
    text::{labeled, node_state, volume_state},
    way_back,
};
use serde_json::Value;

use super::shared::health;
use crate::{
    context::Context,
    failure::{Exit, Failure},
    output::{Report, counted, size_text, table},
};

/// Shows it once, or again and again.
pub async fn run(context: &Context, args: Status) -> Result<(), Failure> {
    let client = context.connect_quietly()?;
    if !args.watch {
        let look = look(&client).await;
        if let Some(denial) = look.health.as_ref().err().filter(|fault| fault.is_denial()) {
            return Err(denial.clone().into());
        }
        context.out.print(&ClusterStatus { look: &look, now_millis: wall_now().0 });
        return judge(&look.view);
    }
    let clear = !context.out.json && std::io::stdout().is_terminal();
    // The listener outlives each iteration, because a signal that arrives while there is none is discarded.
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let look = look(&client).await;
        if clear {
            context.out.clear();
        }
        context.out.print(&ClusterStatus { look: &look, now_millis: wall_now().0 });
        if let (false, Err(failure)) = (context.out.json, judge(&look.view)) {
            context.out.say(failure.to_string());
        }
        tokio::select! {
            () = tokio::time::sleep(args.every) => {}
            _ = &mut interrupted => return Ok(()),
        }
    }
}

async fn look(client: &Client) -> Look {
    // As long as for the nodes' own words: a screen that is redrawn must not wait for one who is away.
    let health = async {
        let asked = tokio::time::timeout(ANSWER_WITHIN * 2, client.admin().health()).await;
        asked.unwrap_or_else(|_| {
            Err(RequestError::new(Class::Retry, ErrorCode::Unavailable, "timed out waiting for the health report"))
        })
    };
    let way_back = tokio::time::timeout(ANSWER_WITHIN * 2, client.reports().protection_status());
    let (view, health, way_back) = tokio::join!(client.admin().status(), health, way_back);
    Look { view, health, way_back: way_back.ok().and_then(Result::ok) }
}

/// Everybody up, and somebody leads.
fn judge(view: &ClusterView) -> Result<(), Failure> {
    let away: Vec<&str> = view.nodes.iter().filter(|node| node.answer.is_err()).map(NodeView::name).collect();
    if away.len() == view.nodes.len() {
        let why = view.nodes.iter().find_map(|node| node.answer.as_ref().err());
        return Err(match why {
            Some(fault) => Failure { exit: Exit::Failed, ..fault.clone().into() },
            None => Failure::failed(ErrorCode::NoKnownNodes, "cannot get the cluster status: no node address is known"),
        });
    }
    if let Err(fault) = &view.layout {
        let hint =
            "create a cluster with `pacsvault cluster init`, or add this node to one with `pacsvault cluster join`";
        return Err(Failure::failed(fault.code, fault.message.clone()).hint(hint));
    }
    if !away.is_empty() {
        let text = format!("{} of {} nodes unreachable: {}", away.len(), view.nodes.len(), away.join(", "));
        return Err(Failure::failed(ErrorCode::NodesDown, text));
    }
    if view.leader.is_none() {
        let text = "the cluster has no leader; writes are blocked until a majority of the voters elects one";
        return Err(Failure::failed(ErrorCode::NoLeader, text));
    }
    match view.warnings().count() {
        0 => Ok(()),
        count => Err(Failure::failed(
            ErrorCode::ActiveWarnings,
            format!("the cluster has {}", counted(count, "active warning")),
        )),
    }
}

fn warning_words(view: &ClusterView) -> Vec<String> {
    let words = |(who, warning): (&str, &Warning)| {
        let Warning { code, message, action } = warning;
        format!("  {who}: {message} [{code}]\n    action: {action}")
    };
    let mut lines: Vec<String> = view.warnings().map(words).collect();
    let fenced = view.warnings().filter(|(_, warning)| warning.code == ErrorCode::VolumeFenced).count();
    if fenced > 1 {
        // One cause that strikes many looks like many deaths, and sound disks would be thrown away for it.
        let text = "volumes are fenced; look for a common cause before you replace any disk";
        lines.insert(0, format!("  {fenced} {text}"));
    }
    if !lines.is_empty() {
        lines.insert(0, "\nwarnings:".to_owned());
    }
    lines
}

struct ClusterStatus<'a> {
    look: &'a Look,
    now_millis: u64,
}

impl Report for ClusterStatus<'_> {
    fn json(&self) -> Value {
        json::status(self.look)
    }

    fn text(&self) -> String {
        let Self { look, now_millis } = *self;
        let view = &look.view;
        let layout = view.layout.as_deref().ok();
        let up = view.nodes.iter().filter(|node| node.answer.is_ok()).count();
        let leader = view.leader.as_ref().map_or_else(|| "none".to_owned(), ToString::to_string);
        let mut lines = vec!["cluster:".to_owned()];
        lines.extend(labeled("id", [view.cluster.to_string()]));
        lines.extend(labeled("health", health_summary(look)));
        lines.extend(labeled("nodes", [format!("{up} of {} up", view.nodes.len())]));
        lines.extend(labeled("leader", [leader]));
        lines.extend(labeled("upgrade", layout.and_then(version_words)));
        lines.extend(labeled("maintenance", look.health.iter().filter_map(|it| health::lease_words(it, layout))));

        lines.push("\ndata:".to_owned());
        if let Some(layout) = layout {
            let describe = |it: &Profile| {
                let default = if it.name == layout.default_profile { " (default)" } else { "" };
                format!("{}{default}: erasure code {}, durability target: {}", it.name, it.code, it.durability_target)
            };
            lines.extend(labeled("profiles", layout.profiles.values().map(describe)));
        }
        match &look.health {
            Ok(health) => {
                lines.extend(health::protection_words(health));
                lines.extend(health::work_words(health));
            }
            Err(fault) => lines.extend(labeled("durability", [format!("unknown: {fault}")])),
        }
        if let Some(backups) = &look.way_back {
            lines.push("\nbackups:".to_owned());
            lines.extend(way_back::words(backups));
        }
        lines.extend(warning_words(view));

        let rows: Vec<Vec<String>> = view.nodes.iter().map(|node| row(node, layout)).collect();
        lines.push(String::new());
        lines.push(table(
            &["NODE", "SITE", "STATE", "ROLE", "APPLIED", "VOLUMES", "SHARDS", "USED", "FREE", "ADDRESS"],
            &rows,
        ));
        lines.extend(view.nodes.iter().flat_map(troubles));
        if let (Ok(health), Some(layout)) = (&look.health, layout)
            && !health.volumes.is_empty()
        {
            lines.push(String::new());
            lines.push(health::volumes_words(health, layout, now_millis));
        }
        lines.join("\n")
    }
}

/// Returns the overall state, followed by one line for each problem. `ERROR` means that the cluster is unreachable,
/// has no leader or has unreadable data. `WARNING` covers every other problem.
fn health_summary(look: &Look) -> Vec<String> {
    let view = &look.view;
    let mut errors = Vec::new();
    let mut warnings = node_problems(view);
    if view.layout.is_err() {
        errors.push("the cluster is unreachable or has not been initialized".to_owned());
    } else if view.leader.is_none() {
        errors.push("there is no leader, so writes are blocked".to_owned());
    }
    match &look.health {
        Ok(health) => {
            let size_at = |tier| health.by_tier.0.get(&tier).map(|sums| size_text(sums.content_bytes));
            errors.extend(size_at(Tier::Unreadable).map(|size| format!("{size} of data is unreadable")));
            warnings.extend(health.sites_away.iter().map(|site| format!("site {site} is down")));
            if health.below_contract.stripes > 0 {
                warnings.push(format!("{} of data is degraded", size_text(health.below_contract.content_bytes)));
            }
            if let Some(size) = size_at(Tier::Distance(0)) {
                warnings.push(format!("{size} of data cannot tolerate another node failure"));
            }
            if health.quarantined_total > 0 {
                warnings.push(format!("{} cannot be repaired", health::stripes(health.quarantined_total)));
            }
        }
        Err(_) => warnings.push("the redundancy of stored data is unknown".to_owned()),
    }
    let warning_count = view.warnings().count();
    if warning_count > 0 {
        warnings.push(format!("{} (see below)", counted(warning_count, "active warning")));
    }
    let state = match (errors.is_empty(), warnings.is_empty()) {
        (false, _) => "ERROR",
        (true, false) => "WARNING",
        (true, true) => "OK",
    };
    std::iter::once(state.to_owned()).chain(errors).chain(warnings).collect()
}

/// Summarizes the nodes and volumes that are not in service.
fn node_problems(view: &ClusterView) -> Vec<String> {
    let mut problems = Vec::new();
    let unreachable: Vec<&str> = view.nodes.iter().filter(|node| node.answer.is_err()).map(NodeView::name).collect();
    if !unreachable.is_empty() {
        problems.push(format!("{} unreachable: {}", counted(unreachable.len(), "node"), unreachable.join(", ")));
    }
    for node in &view.nodes {
        let Ok(status) = &node.answer else { continue };
        if let Some(state) = node.state.filter(|state| *state != NodeState::Up) {
            problems.push(format!("node {} is marked as {}", node.name(), node_state(state)));
        }
        let not_up = status.volumes.iter().filter(|volume| volume.state != VolumeState::Up).count();
        if not_up > 0 {
            problems.push(format!("node {} has {} not accepting writes", node.name(), counted(not_up, "volume")));
        }
    }
    problems
}

/// Only when an upgrade is under way.
fn version_words(layout: &Layout) -> Option<String> {
    let members = || layout.nodes.values().filter(|node| node.state != NodeState::Removed);
    let newest = members().map(|node| node.version).max().unwrap_or(layout.format);
    let behind: Vec<&str> = members().filter(|node| node.version < newest).map(|node| node.name.as_str()).collect();
    match (newest > layout.format, behind.is_empty()) {
        (false, _) => None,
        (true, true) => {
            Some(format!("cluster version {} is active; version {newest} is being activated", layout.format))
        }
        (true, false) => {
            let behind = behind.join(", ");
            Some(format!("cluster version {} is active; version {newest} requires upgrading {behind}", layout.format))
        }
    }
}

/// What is not as it should be on one node.
fn troubles(node: &NodeView) -> Vec<String> {
    let mut lines: Vec<String> =
        node.state().1.map(|reason| format!("{}: {reason}", node.name())).into_iter().collect();
    if node.answer.as_ref().is_ok_and(|status| status.binary_version.ends_with(FAULTS_SUFFIX)) {
        lines.push(format!("{}: fault injection is enabled (PACSVAULT_INJECT)", node.name()));
    }
    for volume in node.answer.iter().flat_map(|status| &status.volumes) {
        if volume.state != VolumeState::Up {
            let state = volume_state(volume.state);
            lines.push(format!("{}: volume {} is {state}: {}", node.name(), volume.volume, volume.reason));
        }
    }
    lines
}

/// What the node is for itself and for the cluster.
fn state_words(node: &NodeView, layout: Option<&Layout>) -> String {
    let mut words = node.state().0.to_owned();
    match node.state {
        Some(state @ (NodeState::Suspect | NodeState::Down | NodeState::Lost)) => {
            words.push_str(&format!(" ({})", node_state(state)));
        }
        Some(NodeState::Up | NodeState::Removed) | None => {}
    }
    if node.id.and_then(|id| layout?.nodes.get(&id)).is_some_and(|member| member.draining) {
        words.push_str(", draining");
    }
    words
}

fn row(node: &NodeView, layout: Option<&Layout>) -> Vec<String> {
    let dash = || "-".to_owned();
    let status = node.answer.as_ref().ok();
    let volumes = status.map(|status| status.volumes.as_slice()).unwrap_or_default();
    let sum = |part: fn(&pacsvault_ports::peer::VolumeStatus) -> u64| volumes.iter().map(part).sum::<u64>();
    let shown = |text: String| if status.is_some() { text } else { dash() };
    vec![
        node.name().to_owned(),
        node.site.as_ref().map_or_else(dash, ToString::to_string),
        state_words(node, layout),
        node.role.as_str().to_owned(),
        status.map_or_else(dash, |status| status.applied.to_string()),
        shown(volumes.len().to_string()),
        shown(sum(|volume| volume.shards).to_string()),
        shown(size_text(sum(|volume| volume.used_bytes))),
        shown(size_text(sum(|volume| volume.free_bytes))),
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
    };
    use pacsvault_ports::peer::NodeStatus;
    use serde_json::{Value, json};

    use super::*;
    use crate::{commands::shared::health::tests::health, resolve::cluster::tests::layout};

    fn look_at(health: Result<Health, RequestError>) -> Look {
        let layout = layout();
        let away = || Err(RequestError::new(Class::Retry, ErrorCode::NodeUnreachable, "connection refused"));
        let view = |node: &Node| NodeView {
            name: Some(node.name.clone()),
            site: Some(node.site.clone()),
            id: Some(node.id),
            address: node.address.clone(),
            state: Some(node.state),
            role: RaftRole::Voter,
            answer: away(),
            through: None,
        };
        let nodes = layout.nodes.values().filter(|node| node.state != NodeState::Removed).map(view).collect();
        let view = ClusterView {
            cluster: layout.cluster,
            layout: Ok(layout.into()),
            leader: None,
            nodes,
            own_warnings: vec![],
        };
        Look { view, health, way_back: None }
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

    fn status_text(look: &Look, now_millis: u64) -> String {
        ClusterStatus { look, now_millis }.text()
    }

    #[test]
    fn one_screen_has_protection_work_nodes_and_volumes() {
        let text = status_text(&look_at(Ok(health())), 86_400_000);
        for word in ["0 of 3 up", "DEGRADED", "in progress", "unreachable (suspect)", "OLDEST SCRUB", "1.0 d ago"] {
            assert!(text.contains(word), "{word}: {text}");
        }
        let value = json::status(&look_at(Ok(health())));
        assert_eq!((&value["cluster_version"], &value["health"]["in_progress"]), (&json!(1), &json!(4)));
        assert_eq!(value["nodes"][1]["layout_state"], "suspect");
    }

    #[test]
    fn health_summary_reports_the_most_severe_state() {
        let mut look = look_at(Ok(Health::default()));
        assert_eq!(health_summary(&look)[..2], ["ERROR", "there is no leader, so writes are blocked"]);
        look.view.leader = look.view.nodes[0].name.clone();
        assert_eq!(health_summary(&look), ["WARNING", "3 nodes unreachable: 7, east-1, west-1"]);
        let cluster = look.view.cluster;
        for node in &mut look.view.nodes {
            node.answer = Ok(Box::new(status_of(node, cluster)));
        }
        assert_eq!(health_summary(&look), ["WARNING", "node east-1 is marked as suspect"]);
        look.view.nodes[1].state = Some(NodeState::Up);
        assert_eq!(health_summary(&look), ["OK"]);
        look.health = Ok(health());
        assert_eq!(health_summary(&look)[..2], ["ERROR", "1.0 MiB of data is unreadable"]);
    }

    #[test]
    fn a_node_with_an_open_fault_port_is_named() {
        let mut look = look_at(Ok(health()));
        let cluster = look.view.cluster;
        let node = &mut look.view.nodes[0];
        let mut status = status_of(node, cluster);
        node.answer = Ok(Box::new(status.clone()));
        assert!(!status_text(&look, 0).contains("PACSVAULT_INJECT"));
        status.binary_version.push_str(FAULTS_SUFFIX);
        look.view.nodes[0].answer = Ok(Box::new(status));
        let text = status_text(&look, 0);
        assert!(!text.contains("warnings:"));
        assert!(text.contains("fault injection is enabled (PACSVAULT_INJECT)"), "{text}");
    }

    #[test]
    fn what_somebody_must_act_on_is_told_and_fails() {
        let mut look = look_at(Ok(health()));
        look.view.leader = look.view.nodes[0].name.clone();
        let cluster = look.view.cluster;
        for node in &mut look.view.nodes {
            node.answer = Ok(Box::new(status_of(node, cluster)));
        }
        assert!(judge(&look.view).is_ok());
        let warning = Warning::new(ErrorCode::ClockSkew, "its clock is a year ahead", "set it");
        look.view.nodes[1].answer.as_mut().expect("it answers").warnings.push(warning);
        assert!(judge(&look.view).is_err_and(|failure| failure.to_string().contains("PV-ACTIVE-WARNINGS")));
        assert!(status_text(&look, 0).contains("its clock is a year ahead [PV-CLOCK-SKEW]\n    action: set it"));
        assert_eq!(json::status(&look)["warnings"][0]["code"], "PV-CLOCK-SKEW");
        // Of one volume on each node: only who sees all of them sees that they have something in common.
        for node in &mut look.view.nodes {
            let warning = Warning::new(ErrorCode::VolumeFenced, "a volume is fenced", "see to it");
            node.answer.as_mut().expect("it answers").warnings.push(warning);
        }
        assert!(status_text(&look, 0).contains("volumes are fenced; look for a common cause"));
    }

    #[test]
    fn a_leader_that_does_not_tell_hides_nothing_else() {
        let fault = RequestError::new(Class::Retry, ErrorCode::NoLeader, "no leader");
        let look = look_at(Err(fault));
        assert!(status_text(&look, 0).contains("durability:  unknown: no leader"));
        let value = json::status(&look);
        assert_eq!((&value["health"], &value["health_error"]["code"]), (&Value::Null, &json!(ErrorCode::NoLeader)));
    }

    #[test]
    fn an_upgrade_under_way_names_who_is_behind() {
        let mut layout = layout();
        assert_eq!(version_words(&layout), None);
        layout.nodes.values_mut().for_each(|node| node.version = 2);
        assert!(version_words(&layout).expect("pending").contains("is being activated"));
        layout.nodes.get_mut(&NodeId(3)).expect("known").version = 1;
        assert_eq!(
            version_words(&layout).as_deref(),
            Some("cluster version 1 is active; version 2 requires upgrading west-1")
        );
    }
}
