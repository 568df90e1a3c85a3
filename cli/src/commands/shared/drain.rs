//! Draining of nodes and volumes, and removal of nodes.
//!
//! **Invariants.** A drain starts only after its plan was shown and confirmed. An unsafe drain is rejected with the
//! reason, both here and by the catalog. A target is reported as empty only when the plan of the cluster says so.

use std::time::Duration;

use pacsvault_admin::drain::{Error, Monitor, POLL_INTERVAL, Progress, Rebuild, Removal, check_safe};
use pacsvault_cli_args::{Drain, Remove, Undrain};
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::command::DrainTarget,
    health::report::DrainPlan,
    layout::{Layout, Node, NodeState},
};
use pacsvault_ports::peer::{ErrorCode, RequestError};
use pacsvault_view::text::{labeled, volume_name};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::health::stripes;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, remark, size_text, span_text},
    resolve,
};

/// Without a terminal for the bar, a line of progress this often.
const TELL_EVERY: Duration = Duration::from_secs(10);
/// What stops a drain, for those who no longer watch it.
const STOPS: &str = "to cancel the drain, run `pacsvault node undrain` or `pacsvault volume undrain`";

/// Empties.
pub async fn drain(context: &Context, args: Drain) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let (target, name) = resolve::cluster::target(&layout, &args.target)?;
    let plan = pacsvault_admin::drain::plan(&client, target).await?;
    context.out.print(&DrainPreview { plan: &plan, name: &name, layout: &layout });
    check_safe(&plan, &name)?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        return Err(Failure::usage(format!("draining {name} requires confirmation")).hint("add --yes to confirm"));
    }
    client.admin().drain(target).await?;
    if !args.wait {
        context.out.print(&DrainStarted { name: &name });
        return Ok(());
    }
    let emptied = wait_until_empty(context, &client, target, &plan, STOPS).await?;
    context.out.print(&DrainCompleted { target, name: &name, elapsed: emptied, layout: &layout });
    Ok(())
}

async fn wait_until_empty(
    context: &Context,
    client: &Client,
    target: DrainTarget,
    first: &DrainPlan,
    next: &str,
) -> Result<Duration, Failure> {
    let mut monitor = Monitor::new(target, first.moves.shard_bytes);
    let mut printed_at = Instant::now();
    let bar = context.out.bytes_bar(first.moves.shard_bytes);
    // The listener outlives each iteration, because a signal that arrives while there is none is discarded.
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        match monitor.poll(client).await {
            Ok(Progress::Empty(elapsed)) => {
                bar.finish_and_clear();
                return Ok(elapsed);
            }
            Ok(Progress::Moving { plan, total_bytes }) => {
                bar.set_length(total_bytes);
                bar.set_position(total_bytes - plan.moves.shard_bytes);
                if bar.is_hidden() && printed_at.elapsed() >= TELL_EVERY {
                    printed_at = Instant::now();
                    tell_progress(client, &plan).await;
                }
            }
            Ok(Progress::Unavailable) => {}
            Err(fault) => {
                bar.abandon();
                return Err(still_draining(fault, next));
            }
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = &mut interrupted => {
                bar.abandon();
                let text = "stopped waiting; data continues to move in the background";
                return Err(Failure::failed(ErrorCode::Interrupted, text).hint(next));
            }
        }
    }
}

fn still_draining(fault: RequestError, next: &str) -> Failure {
    Failure::from(fault)
        .hint(format!("data continues to move in the background (see `pacsvault status --watch`); {next}"))
}

/// For logs: standard error, so that results stay results.
async fn tell_progress(client: &Client, plan: &DrainPlan) {
    let (left, count) = (size_text(plan.moves.shard_bytes), stripes(plan.moves.stripes));
    let why = client.admin().health().await.map(|health| health.held_back).unwrap_or_default();
    let why = if why.is_empty() { String::new() } else { format!("; waiting: {}", why.join("; ")) };
    remark(format!("note: {left} in {count} left to move{why}"));
}

/// Uses it again.
pub async fn undrain(context: &Context, args: Undrain) -> Result<(), Failure> {
    let client = context.connect()?;
    let (target, name) = resolve::cluster::target(&*client.layout().await?, &args.target)?;
    client.admin().undrain(target).await?;
    context.out.print(&DrainCanceled { name: &name });
    Ok(())
}

/// Retires.
pub async fn remove(context: &Context, args: Remove) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let node = resolve::cluster::node(&layout, &args.node)?;
    if args.gone && !give_up(context, &client, &layout, node, &args).await? {
        return Ok(());
    }
    let removal = Removal::plan(&client, node).await?;
    if !args.yes {
        let text = format!("permanently removing node {} requires confirmation", node.name);
        return Err(Failure::usage(text).hint("add --yes to confirm"));
    }
    removal.apply(&client).await?;
    context.out.print(&NodeRemoved { node });
    Ok(())
}

/// Fences the volumes of a node that never returns; says whether all of it is rebuilt, which only `--wait` waits for.
async fn give_up(
    context: &Context,
    client: &Client,
    layout: &Layout,
    node: &Node,
    args: &Remove,
) -> Result<bool, Failure> {
    let rebuild = Rebuild::plan(client, layout, node).await?;
    let plan = &rebuild.plan;
    let (bytes, count) = (size_text(plan.moves.shard_bytes), stripes(plan.moves.stripes));
    if !args.yes {
        let text = format!(
            "declaring node {} permanently lost requires confirmation ({bytes} in {count} to rebuild)",
            node.name
        );
        return Err(Failure::usage(text).hint("add --yes to confirm"));
    }
    rebuild.start(client).await?;
    let next = format!("when the rebuild has finished, run `pacsvault node remove {} --yes`", node.name);
    // With `--wait`, the operator needs `next` only if the wait is interrupted or fails.
    let then = if args.wait { "the node will be removed when the rebuild has finished" } else { next.as_str() };
    context.out.print(&NodeDeclaredLost { node, rebuild_bytes: plan.moves.shard_bytes, next_step: then });
    if args.wait {
        wait_until_empty(context, client, DrainTarget::Node(node.id), plan, &next).await?;
    }
    Ok(args.wait)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Request(error) => error.into(),
            Error::Unsafe { .. } => Self::failed(ErrorCode::TargetUnachievable, message)
                .hint("add a node or a volume first; `pacsvault cluster plan` shows what each topology can tolerate"),
            Error::NodeStillRunning { node, .. } => Self::failed(ErrorCode::NodeStillRunning, message)
                .hint(format!("drain it with `pacsvault node drain {node} --yes --wait`, or shut it down and retry")),
            Error::WouldBeUnreadable(_) => Self::failed(ErrorCode::WouldBeUnreadable, message).hint(
                "first bring back any other nodes or volumes that are down; `pacsvault cluster what-if --lose-node \
                 NODE` shows how much data is affected",
            ),
            Error::NodeNotEmpty { node, state, .. } => {
                let hint = match state {
                    NodeState::Down | NodeState::Lost => format!(
                        "wait until its shards are rebuilt on other nodes (see `pacsvault status --watch`); if the \
                         node is permanently lost, start the rebuild now with `pacsvault node remove {node} --lost \
                         --yes --wait`"
                    ),
                    NodeState::Up | NodeState::Suspect | NodeState::Removed => {
                        format!("drain it first with `pacsvault node drain {node} --yes --wait`")
                    }
                };
                Self::failed(ErrorCode::NodeNotEmpty, message).hint(hint)
            }
        }
    }
}

/// The plan that is shown before a drain starts.
struct DrainPreview<'a> {
    plan: &'a DrainPlan,
    name: &'a str,
    layout: &'a Layout,
}

impl Report for DrainPreview<'_> {
    fn json(&self) -> Value {
        let Self { plan, name, .. } = *self;
        json!({
            "target": name, "volumes": plan.volumes.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "safe": plan.safe, "reasons": plan.reasons, "stripes_to_move": plan.moves.stripes,
            "bytes_to_move": plan.moves.shard_bytes, "free_elsewhere_bytes": plan.free_elsewhere_bytes,
            "estimated_duration_s": plan.takes_s, "rate_bytes_per_s": plan.rate_bytes_per_s, "empty": plan.empty,
        })
    }

    fn text(&self) -> String {
        let Self { plan, name, layout } = *self;
        let volumes: Vec<String> = plan.volumes.iter().map(|volume| volume_name(layout, *volume)).collect();
        let mut lines = vec![format!("Drain plan for {name}:")];
        lines.extend(labeled("volumes", volumes));
        if plan.empty {
            lines.extend(labeled("to move", ["nothing".to_owned()]));
        } else {
            let amount = format!("{} in {}", size_text(plan.moves.shard_bytes), stripes(plan.moves.stripes));
            let rate = size_text(plan.rate_bytes_per_s);
            let duration = plan.takes_s.map(|seconds| format!("about {} at {rate}/s", span_text(seconds)));
            lines.extend(labeled("to move", [amount]));
            lines.extend(labeled("duration", [duration.unwrap_or_else(|| "unknown".to_owned())]));
            lines.extend(labeled("free space", [format!("{} on other volumes", size_text(plan.free_elsewhere_bytes))]));
        }
        lines.extend(labeled("safe", [if plan.safe { "yes" } else { "NO" }.to_owned()]));
        lines.extend(labeled("checks", plan.reasons.iter().cloned()));
        lines.join("\n")
    }
}

struct DrainStarted<'a> {
    name: &'a str,
}

impl Report for DrainStarted<'_> {
    fn json(&self) -> Value {
        json!({"draining": self.name})
    }

    fn text(&self) -> String {
        format!("Started draining {}. Follow the progress with `pacsvault status --watch`.", self.name)
    }
}

struct DrainCompleted<'a> {
    target: DrainTarget,
    name: &'a str,
    elapsed: Duration,
    layout: &'a Layout,
}

impl Report for DrainCompleted<'_> {
    fn json(&self) -> Value {
        json!({"drained": self.name, "seconds": self.elapsed.as_secs()})
    }

    fn text(&self) -> String {
        let Self { target, name, elapsed, layout } = *self;
        let took = span_text(elapsed.as_secs());
        let next = match target {
            DrainTarget::Node(node) => {
                format!("To remove it, run `pacsvault node remove {} --yes`.", layout.name_of(node))
            }
            DrainTarget::Volume(volume) => {
                format!("Run `pacsvault volume fence {volume} --yes`, then remove it from the node's configuration.")
            }
        };
        format!("Drained {name} in {took}. {next}")
    }
}

struct DrainCanceled<'a> {
    name: &'a str,
}

impl Report for DrainCanceled<'_> {
    fn json(&self) -> Value {
        json!({"undrained": self.name})
    }

    fn text(&self) -> String {
        format!("Canceled the drain of {}. It can receive new shards again.", self.name)
    }
}

struct NodeRemoved<'a> {
    node: &'a Node,
}

impl Report for NodeRemoved<'_> {
    fn json(&self) -> Value {
        json!({"removed": self.node.name.as_str(), "node": self.node.id.0})
    }

    fn text(&self) -> String {
        format!("Removed node {}. Stop its process; its machine and disks can then be reused.", self.node.name)
    }
}

struct NodeDeclaredLost<'a> {
    node: &'a Node,
    rebuild_bytes: u64,
    next_step: &'a str,
}

impl Report for NodeDeclaredLost<'_> {
    fn json(&self) -> Value {
        json!({
            "declared_lost": self.node.name.as_str(), "node": self.node.id.0, "bytes_to_rebuild": self.rebuild_bytes,
        })
    }

    fn text(&self) -> String {
        let size = size_text(self.rebuild_bytes);
        format!("Declared node {} lost. Rebuilding {size} on other nodes; {}.", self.node.name, self.next_step)
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_admin::drain::{check_empty, check_rebuildable, check_stopped};
    use pacsvault_model::{
        health::{Sums, report::WhatIf},
        ids::NodeId,
    };

    use super::*;
    use crate::resolve::cluster::tests::layout;

    fn plan(safe: bool, empty: bool) -> DrainPlan {
        let layout = layout();
        let moves = Sums { stripes: 8, content_bytes: 8 << 20, shard_bytes: 2 << 20 };
        DrainPlan {
            target: DrainTarget::Node(NodeId(2)),
            volumes: layout.volumes.values().filter(|it| it.node == NodeId(2)).map(|it| it.id).collect(),
            safe,
            reasons: vec!["standard v1: 2 nodes are left for 3 shards".to_owned()],
            moves: if empty { Sums::default() } else { moves },
            free_elsewhere_bytes: 1 << 30,
            takes_s: Some(5),
            rate_bytes_per_s: 1 << 20,
            empty,
        }
    }

    #[test]
    fn what_is_unsafe_is_refused_with_the_arithmetic() {
        assert!(check_safe(&plan(true, false), "node east-1").is_ok());
        let failure = check_safe(&plan(false, false), "node east-1").map_err(Failure::from).expect_err("unsafe");
        assert_eq!(failure.code, ErrorCode::TargetUnachievable);
        assert!(failure.message.contains("2 nodes are left for 3 shards"), "{}", failure.message);
    }

    #[test]
    fn a_node_that_holds_something_is_not_retired() {
        let layout = layout();
        let up = &layout.nodes[&NodeId(3)];
        assert!(check_empty(&plan(true, true), up).is_ok());
        let failure = check_empty(&plan(true, false), up).map_err(Failure::from).expect_err("holds something");
        assert_eq!(failure.code, ErrorCode::NodeNotEmpty);
        assert!(failure.hint.expect("a hint").contains("pacsvault node drain west-1 --yes --wait"));
        let dead = Node { state: NodeState::Lost, ..up.clone() };
        let failure = check_empty(&plan(true, false), &dead).map_err(Failure::from).expect_err("holds something");
        assert!(failure.hint.expect("a hint").contains("rebuilt on other nodes"));
    }

    #[test]
    fn only_what_nobody_hears_is_given_up() {
        let layout = layout();
        let up = &layout.nodes[&NodeId(3)];
        let silent = Node { state: NodeState::Suspect, ..up.clone() };
        assert!(check_stopped(&silent, false).is_ok());
        for (node, answers) in [(up, false), (up, true), (&silent, true)] {
            let failure = check_stopped(node, answers).map_err(Failure::from).expect_err("somebody hears it");
            assert_eq!(failure.code, ErrorCode::NodeStillRunning);
            assert!(failure.hint.expect("a hint").contains("drain west-1"));
        }
    }

    #[test]
    fn what_nothing_else_can_restore_is_not_fenced() {
        let layout = layout();
        let node = &layout.nodes[&NodeId(3)];
        assert!(check_rebuildable(&WhatIf { all_readable: true, ..WhatIf::default() }, node).is_ok());
        let failure = check_rebuildable(&WhatIf::default(), node).map_err(Failure::from).expect_err("unreadable");
        assert_eq!(failure.code, ErrorCode::WouldBeUnreadable);
    }

    #[test]
    fn a_plan_says_what_moves_how_long_and_whether_it_is_safe() {
        let text = DrainPreview { plan: &plan(true, false), name: "node east-1", layout: &layout() }.text();
        for word in [
            "Drain plan for node east-1:\n  volumes:     22abababab",
            "2.0 MiB in 8 stripes",
            "about 5 s at 1.0 MiB/s",
            "1.0 GiB on other volumes",
            "safe:        yes",
        ] {
            assert!(text.contains(word), "{word}: {text}");
        }
        assert!(
            DrainPreview { plan: &plan(false, true), name: "x", layout: &layout() }.text().contains("safe:        NO")
        );
        let value = DrainPreview { plan: &plan(true, false), name: "x", layout: &layout() }.json();
        assert_eq!(value["bytes_to_move"], 2 << 20);
    }
}
