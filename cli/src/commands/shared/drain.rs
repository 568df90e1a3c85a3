//! Draining of nodes and volumes, and removal of nodes.
//!
//! # Invariants
//!
//! - A drain starts only after its plan has been shown and confirmed.
//! - An unsafe drain is rejected with the reason, both here and by the catalog.
//! - A target is reported as empty only when the cluster's drain plan shows that it is empty.

use std::time::Duration;

use pacsvault_admin::drain::{
    Error, Monitor, POLL_INTERVAL, Progress, Rebuild, check_empty, check_safe,
};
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

use super::health::stripe_count_text;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, seconds_text, size_text},
    resolve,
};

/// The interval between progress lines when the progress bar is hidden.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The hint that is printed when the command stops waiting while the drain continues.
const CANCEL_HINT: &str =
    "to cancel the drain, run `pacsvault node undrain` or `pacsvault node volume undrain`";

/// Prints the drain plan of a node or volume and, if it is safe and confirmed, starts the drain.
pub async fn drain(context: &Context, args: Drain) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let (target, name) = resolve::cluster::drain_target(&layout, &args.target)?;
    let plan = pacsvault_admin::drain::plan(&client, target).await?;
    context.out.print(&DrainPreview {
        plan: &plan,
        name: &name,
        layout: &layout,
    });
    check_safe(&plan, &name)?;
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        return Err(
            Failure::usage(format!("draining {name} requires confirmation"))
                .with_hint("add --yes to confirm"),
        );
    }
    client.admin().drain(target).await?;
    if !args.wait {
        context.out.print(&DrainStarted { name: &name });
        return Ok(());
    }
    let elapsed = wait_until_empty(context, &client, target, &plan, CANCEL_HINT).await?;
    context.out.print(&DrainCompleted {
        target,
        name: &name,
        elapsed,
        layout: &layout,
    });
    Ok(())
}

/// Shows the progress until `target` stores no shards, and returns the elapsed time. If the wait
/// fails or is interrupted, data continues to move, and the hint of the returned failure includes
/// `next_step`.
async fn wait_until_empty(
    context: &Context,
    client: &Client,
    target: DrainTarget,
    initial_plan: &DrainPlan,
    next_step: &str,
) -> Result<Duration, Failure> {
    let mut monitor = Monitor::new(target, initial_plan.moves.shard_bytes);
    let mut printed_at = Instant::now();
    let bar = context.out.bytes_bar(initial_plan.moves.shard_bytes);
    // The signal listener is created once, outside the loop, because a signal that arrives while no
    // listener exists is discarded.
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
                if bar.is_hidden() && printed_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                    printed_at = Instant::now();
                    print_progress(client, &plan).await;
                }
            }
            Ok(Progress::Unavailable) => {}
            Err(error) => {
                bar.abandon();
                return Err(wait_failure(error, next_step));
            }
        }
        tokio::select! {
            () = sleep(POLL_INTERVAL) => {}
            _ = &mut interrupted => {
                bar.abandon();
                let text = "stopped waiting; data continues to move in the background";
                return Err(Failure::new(ErrorCode::JobIncomplete, text).with_hint(next_step));
            }
        }
    }
}

fn wait_failure(error: RequestError, next_step: &str) -> Failure {
    Failure::from(error).with_hint(format!(
        "data continues to move in the background (see `pacsvault status --watch`); {next_step}"
    ))
}

/// Prints the progress to standard error, so that standard output contains only results.
async fn print_progress(client: &Client, plan: &DrainPlan) {
    let remaining = size_text(plan.moves.shard_bytes);
    let count = stripe_count_text(plan.moves.stripes);
    let wait_reasons = client
        .admin()
        .health()
        .await
        .map(|health| health.blocked_reasons)
        .unwrap_or_default();
    let wait_reasons = if wait_reasons.is_empty() {
        String::new()
    } else {
        format!("; waiting: {}", wait_reasons.join("; "))
    };
    eprint_line(format!(
        "note: {remaining} in {count} left to move{wait_reasons}"
    ));
}

/// Cancels a drain, so that the node or volume receives new shards again.
pub async fn undrain(context: &Context, args: Undrain) -> Result<(), Failure> {
    let client = context.connect()?;
    let (target, name) = resolve::cluster::drain_target(&*client.layout().await?, &args.target)?;
    client.admin().undrain(target).await?;
    context.out.print(&DrainCanceled { name: &name });
    Ok(())
}

/// Permanently removes an empty node. With `--lost`, first starts rebuilding its shards on other
/// nodes, and then removes the node only if `--wait` is also given.
pub async fn remove(context: &Context, args: Remove) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let node = resolve::cluster::node(&layout, &args.node)?;
    if args.lost && !declare_lost(context, &client, &layout, node, &args).await? {
        return Ok(());
    }
    let plan = pacsvault_admin::drain::plan(&client, DrainTarget::Node(node.id)).await?;
    check_empty(&plan, node)?;
    if !args.yes {
        let text = format!(
            "permanently removing node {} requires confirmation",
            node.name
        );
        return Err(Failure::usage(text).with_hint("add --yes to confirm"));
    }
    if args.force {
        client.admin().force_remove_node(node.id).await?;
    } else {
        client.admin().remove_node(node.id).await?;
    }
    context.out.print(&NodeRemoved { node });
    Ok(())
}

/// Fences the volumes of a permanently lost node, which starts the rebuild of its shards.
///
/// Returns whether the rebuild is known to have finished, which is the case only with `--wait`.
async fn declare_lost(
    context: &Context,
    client: &Client,
    layout: &Layout,
    node: &Node,
    args: &Remove,
) -> Result<bool, Failure> {
    let rebuild = Rebuild::plan(client, layout, node, args.force).await?;
    let plan = &rebuild.plan;
    let bytes = size_text(plan.moves.shard_bytes);
    let count = stripe_count_text(plan.moves.stripes);
    if !args.yes {
        let text = format!(
            "declaring node {} permanently lost requires confirmation ({bytes} in {count} to \
             rebuild)",
            node.name
        );
        return Err(Failure::usage(text).with_hint("add --yes to confirm"));
    }
    rebuild.start(client).await?;
    let next_step = format!(
        "when the rebuild has finished, run `pacsvault node remove {} {}`",
        node.name,
        if args.force { "--yes --force" } else { "--yes" }
    );
    // With `--wait`, the operator needs `next_step` only if the wait is interrupted or fails.
    let printed_step = if args.wait {
        "the node will be removed when the rebuild has finished"
    } else {
        next_step.as_str()
    };
    context.out.print(&NodeDeclaredLost {
        node,
        rebuild_bytes: plan.moves.shard_bytes,
        next_step: printed_step,
    });
    if args.wait {
        wait_until_empty(
            context,
            client,
            DrainTarget::Node(node.id),
            plan,
            &next_step,
        )
        .await?;
    }
    Ok(args.wait)
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let message = error.to_string();
        match error {
            Error::Request(error) => error.into(),
            Error::Unsafe { .. } => Self::new(ErrorCode::TargetUnachievable, message).with_hint(
                "add a node or a volume first; `pacsvault cluster plan` shows what each topology \
                 can tolerate",
            ),
            Error::StillRequired { .. } => Self::new(ErrorCode::TargetUnachievable, message)
                .with_hint(
                    "add a replacement to the same site first, or add --force to accept these \
                 consequences; see docs/runbooks/site-redundancy.md",
                ),
            Error::NodeStillRunning { node, .. } => Self::new(ErrorCode::Rejected, message)
                .with_hint(format!(
                    "drain it with `pacsvault node drain {node} --yes --wait`, or shut it down \
                     and retry"
                )),
            Error::WouldBeUnreadable(_) => Self::new(ErrorCode::WouldBeUnreadable, message)
                .with_hint(
                    "first bring back any other nodes or volumes that are down; `pacsvault \
                     cluster what-if --lose-node NODE` shows how much data is affected; if the disks \
                     are destroyed, see docs/runbooks/data-unreadable.md",
                ),
            Error::NodeNotEmpty { node, state, .. } => {
                let hint = match state {
                    NodeState::Down | NodeState::Lost => format!(
                        "wait until its shards are rebuilt on other nodes (see `pacsvault status \
                         --watch`); if the node is permanently lost, start the rebuild now with \
                         `pacsvault node remove {node} --lost --yes --wait`"
                    ),
                    NodeState::Up | NodeState::Suspect | NodeState::Removed => {
                        format!("drain it first with `pacsvault node drain {node} --yes --wait`")
                    }
                };
                Self::new(ErrorCode::Rejected, message).with_hint(hint)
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
            "estimated_duration_s": plan.duration_s, "rate_bytes_per_s": plan.rate_bytes_per_s, "empty": plan.empty,
        })
    }

    fn text(&self) -> String {
        let Self { plan, name, layout } = *self;
        let volumes: Vec<String> = plan
            .volumes
            .iter()
            .map(|volume| volume_name(layout, *volume))
            .collect();
        let mut lines = vec![format!("Drain plan for {name}:")];
        lines.extend(labeled("volumes", volumes));
        if plan.empty {
            lines.extend(labeled("to move", ["nothing".to_owned()]));
        } else {
            let amount = format!(
                "{} in {}",
                size_text(plan.moves.shard_bytes),
                stripe_count_text(plan.moves.stripes)
            );
            let rate = size_text(plan.rate_bytes_per_s);
            let duration = plan
                .duration_s
                .map(|seconds| format!("about {} at {rate}/s", seconds_text(seconds)));
            lines.extend(labeled("to move", [amount]));
            lines.extend(labeled(
                "duration",
                [duration.unwrap_or_else(|| "unknown".to_owned())],
            ));
            lines.extend(labeled(
                "free space",
                [format!(
                    "{} on other volumes",
                    size_text(plan.free_elsewhere_bytes)
                )],
            ));
        }
        lines.extend(labeled(
            "safe",
            [if plan.safe { "yes" } else { "NO" }.to_owned()],
        ));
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
        format!(
            "Started draining {}. Follow the progress with `pacsvault status --watch`.",
            self.name
        )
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
        let Self {
            target,
            name,
            elapsed,
            layout,
        } = *self;
        let duration = seconds_text(elapsed.as_secs());
        let next_step = match target {
            DrainTarget::Node(node) => {
                format!(
                    "To remove it, run `pacsvault node remove {} --yes`.",
                    layout.name_of(node)
                )
            }
            DrainTarget::Volume(volume) => {
                format!(
                    "Run `pacsvault node volume fence {volume} --yes`, then remove it from the node's \
                     configuration."
                )
            }
        };
        format!("Drained {name} in {duration}. {next_step}")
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
        format!(
            "Canceled the drain of {}. It can receive new shards again.",
            self.name
        )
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
        let mut text = format!(
            "Removed node {}. Stop its process. A rewind may need its disks until the recovery window \
             has passed; then sanitize them. Run `pacsvault health` to check the redundancy of the remaining nodes.",
            self.node.name
        );
        if self.node.roles.object_store {
            text.push_str(
                " Its bucket can still contain copies of shards. Delete them unless another node \
                 has taken over the volume.",
            );
        }
        text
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
        format!(
            "Declared node {} lost. Rebuilding {size} on other nodes; {}.",
            self.node.name, self.next_step
        )
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_admin::drain::{check_rebuildable, check_stopped};
    use pacsvault_model::{
        health::{StripeTotals, report::WhatIf},
        ids::NodeId,
    };

    use super::*;
    use crate::resolve::cluster::tests::sample_layout;

    fn sample_plan(safe: bool, empty: bool) -> DrainPlan {
        let layout = sample_layout();
        let moves = StripeTotals {
            stripes: 8,
            content_bytes: 8 << 20,
            shard_bytes: 2 << 20,
        };
        DrainPlan {
            target: DrainTarget::Node(NodeId(2)),
            volumes: layout
                .volumes
                .values()
                .filter(|volume| volume.node == NodeId(2))
                .map(|volume| volume.id)
                .collect(),
            safe,
            reasons: vec!["standard v1: 2 nodes are left for 3 shards".to_owned()],
            moves: if empty {
                StripeTotals::default()
            } else {
                moves
            },
            free_elsewhere_bytes: 1 << 30,
            duration_s: Some(5),
            rate_bytes_per_s: 1 << 20,
            empty,
            removal_risks: Vec::new(),
        }
    }

    #[test]
    fn unsafe_drain_is_rejected_with_the_reason() {
        assert!(check_safe(&sample_plan(true, false), "node east-1").is_ok());
        let failure = check_safe(&sample_plan(false, false), "node east-1")
            .map_err(Failure::from)
            .expect_err("unsafe");
        assert_eq!(failure.code, ErrorCode::TargetUnachievable);
        assert!(
            failure.message.contains("2 nodes are left for 3 shards"),
            "{}",
            failure.message
        );
    }

    #[test]
    fn node_with_shards_cannot_be_removed() {
        let layout = sample_layout();
        let up_node = &layout.nodes[&NodeId(3)];
        assert!(check_empty(&sample_plan(true, true), up_node).is_ok());
        let failure = check_empty(&sample_plan(true, false), up_node)
            .map_err(Failure::from)
            .expect_err("the node stores shards");
        assert_eq!(failure.code, ErrorCode::Rejected);
        assert!(
            failure
                .hint
                .expect("a hint")
                .contains("pacsvault node drain west-1 --yes --wait")
        );
        let lost_node = Node {
            state: NodeState::Lost,
            ..up_node.clone()
        };
        let failure = check_empty(&sample_plan(true, false), &lost_node)
            .map_err(Failure::from)
            .expect_err("the node stores shards");
        assert!(
            failure
                .hint
                .expect("a hint")
                .contains("rebuilt on other nodes")
        );
    }

    #[test]
    fn running_node_cannot_be_declared_lost() {
        let layout = sample_layout();
        let up_node = &layout.nodes[&NodeId(3)];
        let suspect_node = Node {
            state: NodeState::Suspect,
            ..up_node.clone()
        };
        assert!(check_stopped(&suspect_node, false).is_ok());
        for (node, is_reachable) in [(up_node, false), (up_node, true), (&suspect_node, true)] {
            let failure = check_stopped(node, is_reachable)
                .map_err(Failure::from)
                .expect_err("the node is still running");
            assert_eq!(failure.code, ErrorCode::Rejected);
            assert!(failure.hint.expect("a hint").contains("drain west-1"));
        }
    }

    #[test]
    fn node_cannot_be_declared_lost_if_data_would_be_unreadable() {
        let layout = sample_layout();
        let node = &layout.nodes[&NodeId(3)];
        assert!(
            check_rebuildable(
                &WhatIf {
                    all_readable: true,
                    ..WhatIf::default()
                },
                node
            )
            .is_ok()
        );
        let failure = check_rebuildable(&WhatIf::default(), node)
            .map_err(Failure::from)
            .expect_err("unreadable");
        assert_eq!(failure.code, ErrorCode::WouldBeUnreadable);
    }

    #[test]
    fn drain_plan_shows_size_duration_and_safety() {
        let text = DrainPreview {
            plan: &sample_plan(true, false),
            name: "node east-1",
            layout: &sample_layout(),
        }
        .text();
        for expected in [
            "Drain plan for node east-1:\n  volumes:     22abababab",
            "2.0 MiB in 8 stripes",
            "about 5 s at 1.0 MiB/s",
            "1.0 GiB on other volumes",
            "safe:        yes",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
        assert!(
            DrainPreview {
                plan: &sample_plan(false, true),
                name: "x",
                layout: &sample_layout()
            }
            .text()
            .contains("safe:        NO")
        );
        let value = DrainPreview {
            plan: &sample_plan(true, false),
            name: "x",
            layout: &sample_layout(),
        }
        .json();
        assert_eq!(value["bytes_to_move"], 2 << 20);
    }
}
