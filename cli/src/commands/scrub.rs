//! The `scrub` commands, which verify stored shards on their disks and show when they were last
//! verified.
//!
//! # Invariants
//!
//! With `--wait`, the command succeeds only if every selected volume completed a full pass during
//! this run, was reachable at the end, and had no corrupt shard.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_admin::scrub::{ManualScrub, ScrubTarget, VolumeResult, WaitError};
use pacsvault_cli_args::{Scrub, ScrubCommand};
use pacsvault_model::{
    ids::{NodeId, VolumeId},
    layout::{Layout, NodeState},
};
use pacsvault_ports::peer::{ErrorCode, VolumeStatus};
use pacsvault_runtime::wall_now;
use pacsvault_view::{
    json,
    text::{ago, volume_name},
};
use serde_json::{Value, json};

use super::shared::health::SCRUB_AGE_HEADERS;
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, count_text},
    resolve,
};

pub async fn run(context: &Context, command: ScrubCommand) -> Result<(), Failure> {
    match command {
        ScrubCommand::Start(args) => start(context, &args).await,
        ScrubCommand::Status => print_status(context).await,
    }
}

async fn start(context: &Context, args: &Scrub) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let targets = select_targets(&layout, args)?;
    let scrub = ManualScrub::start(&client, targets).await?;
    let volumes = scrub.initial_statuses();
    let shards: u64 = volumes.values().map(|volume| volume.shards).sum();
    if !args.wait {
        context.out.print(&ScrubStarted { volumes, shards });
        return Ok(());
    }
    let bar = context.out.count_bar(shards);
    let wait_result = scrub
        .wait(tokio::signal::ctrl_c(), |verified| {
            bar.set_position(verified)
        })
        .await;
    let results = wait_result.inspect_err(|_| bar.abandon())?;
    bar.finish_and_clear();
    let mut corrupt_count = 0;
    for result in results {
        corrupt_count += result.corrupt;
        context.out.print(&VolumeScrubbed {
            result,
            layout: &layout,
        });
    }
    if corrupt_count == 0 {
        return Ok(());
    }
    let text = format!(
        "the scrub found {}",
        count_text(corrupt_count, "corrupt shard")
    );
    let hint = "corrupt shards are repaired automatically (see `pacsvault storage repair status`); if one \
                volume has many, replace its disk";
    Err(Failure::new(ErrorCode::ShardCorrupt, text).with_hint(hint))
}

/// Returns the nodes and volumes to scrub. An empty set of volumes selects every volume of that
/// node. Without `--node` or `--volume`, all storage nodes that are up or suspect are selected.
fn select_targets<'a>(layout: &'a Layout, args: &Scrub) -> Result<Vec<ScrubTarget<'a>>, Failure> {
    let mut by_node: BTreeMap<NodeId, ScrubTarget> = BTreeMap::new();
    for text in &args.nodes {
        let node = resolve::cluster::node(layout, text)?;
        by_node.insert(
            node.id,
            ScrubTarget {
                node,
                volumes: BTreeSet::new(),
            },
        );
    }
    for text in &args.volumes {
        let volume = resolve::cluster::volume(layout, text)?;
        let node = layout
            .node_of(volume.id)
            .ok_or_else(|| Failure::usage(format!("volume {text} does not belong to any node")))?;
        let covers_entire_node = by_node
            .get(&node.id)
            .is_some_and(|target| target.volumes.is_empty());
        if !covers_entire_node {
            by_node
                .entry(node.id)
                .or_insert(ScrubTarget {
                    node,
                    volumes: BTreeSet::new(),
                })
                .volumes
                .insert(volume.id);
        }
    }
    if args.nodes.is_empty() && args.volumes.is_empty() {
        let storage_nodes = layout.nodes.values().filter(|node| {
            matches!(node.state, NodeState::Up | NodeState::Suspect) && node.roles.stores_shards()
        });
        by_node.extend(storage_nodes.map(|node| {
            (
                node.id,
                ScrubTarget {
                    node,
                    volumes: BTreeSet::new(),
                },
            )
        }));
    }
    Ok(by_node.into_values().collect())
}

impl From<WaitError> for Failure {
    fn from(error: WaitError) -> Self {
        let message = error.to_string();
        match error {
            WaitError::NodeUnresponsive { .. } => Self::new(ErrorCode::NodeUnreachable, message)
                .with_hint("scrub its volumes again when the node is back"),
            WaitError::Interrupted => Self::new(ErrorCode::JobIncomplete, message),
        }
    }
}

/// Prints, for each volume, how long ago its shards were verified. Fails if a node is unreachable.
async fn print_status(context: &Context) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let view = client.admin().status().await;
    let now_millis = wall_now().0;
    let mut listing = Listing::new(context.out);
    for node in &view.nodes {
        let node_name = node.id.map(|id| layout.name_of(id)).unwrap_or_default();
        for volume in node.status.iter().flat_map(|status| &status.volumes) {
            listing.push(&ScrubAgeRow {
                node: &node_name,
                volume,
                now_millis,
            });
        }
    }
    let headers = ["NODE", "VOLUME", "SHARDS"]
        .into_iter()
        .chain(SCRUB_AGE_HEADERS)
        .chain(["OLDEST SCRUB", "CORRUPT", "MODE"]);
    listing.finish(&headers.collect::<Vec<_>>());
    let unreachable: Vec<&str> = view
        .nodes
        .iter()
        .filter(|node| node.status.is_err())
        .filter_map(|node| Some(node.name.as_ref()?.as_str()))
        .collect();
    if unreachable.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        ErrorCode::NodeUnreachable,
        format!(
            "cannot get the scrub status of unreachable nodes: {}",
            unreachable.join(", ")
        ),
    ))
}

struct ScrubStarted<'a> {
    volumes: &'a BTreeMap<VolumeId, VolumeStatus>,
    shards: u64,
}

impl Report for ScrubStarted<'_> {
    fn json(&self) -> Value {
        json!({"scrubbing": self.volumes.keys().map(ToString::to_string).collect::<Vec<_>>(), "shards": self.shards})
    }

    fn text(&self) -> String {
        format!(
            "Started scrubbing {} on {}. Follow the progress with `pacsvault storage scrub status`.",
            count_text(self.shards, "shard"),
            count_text(self.volumes.len(), "volume")
        )
    }
}

struct VolumeScrubbed<'a> {
    result: VolumeResult,
    layout: &'a Layout,
}

impl Report for VolumeScrubbed<'_> {
    fn json(&self) -> Value {
        let VolumeResult {
            volume,
            verified,
            corrupt,
        } = self.result;
        json!({"volume": volume.to_string(), "verified": verified, "corrupt": corrupt})
    }

    fn text(&self) -> String {
        let VolumeResult {
            volume,
            verified,
            corrupt,
        } = self.result;
        let name = volume_name(self.layout, volume);
        format!(
            "Scrubbed volume {name}: {} verified, {corrupt} corrupt",
            count_text(verified, "shard")
        )
    }
}

/// How long ago the shards of one volume were verified.
struct ScrubAgeRow<'a> {
    node: &'a str,
    volume: &'a VolumeStatus,
    now_millis: u64,
}

impl Row for ScrubAgeRow<'_> {
    fn json(&self) -> Value {
        let Self { node, volume, .. } = *self;
        json!({
            "node": node, "volume": volume.volume.to_string(), "shards": volume.shards, "age_buckets": SCRUB_AGE_HEADERS,
            "scrub": json::scrub(&volume.scrub),
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self {
            node,
            volume,
            now_millis,
        } = *self;
        let scrub = &volume.scrub;
        let mut row = vec![
            node.to_owned(),
            volume.volume.to_string()[..12].to_owned(),
            volume.shards.to_string(),
        ];
        row.extend(scrub.histogram.iter().map(ToString::to_string));
        row.push(
            scrub
                .oldest
                .map_or_else(|| "-".to_owned(), |oldest| ago(oldest.0, now_millis)),
        );
        row.push(scrub.corrupt.to_string());
        row.push(if scrub.manual {
            "manual".to_owned()
        } else {
            "background".to_owned()
        });
        row
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{health::report::ScrubStatus, ids::WallMillis, layout::VolumeState};

    use super::*;
    use crate::resolve::cluster::tests::sample_layout;

    fn args(nodes: &[&str], volumes: &[&str]) -> Scrub {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Scrub {
            nodes: owned(nodes),
            volumes: owned(volumes),
            wait: false,
        }
    }

    #[test]
    fn default_targets_exclude_removed_nodes() {
        let layout = sample_layout();
        let default_targets = select_targets(&layout, &args(&[], &[])).expect("valid");
        assert_eq!(
            default_targets
                .iter()
                .map(|target| target.node.id.0)
                .collect::<Vec<_>>(),
            [1, 2, 3]
        );
    }

    #[test]
    fn selected_node_includes_all_of_its_volumes() {
        let layout = sample_layout();
        let mixed = select_targets(&layout, &args(&["east-1"], &["22ab", "11ab"])).expect("valid");
        let mixed: Vec<(u64, usize)> = mixed
            .iter()
            .map(|target| (target.node.id.0, target.volumes.len()))
            .collect();
        assert_eq!(mixed, [(1, 1), (2, 0)]);
    }

    #[test]
    fn removed_node_cannot_be_selected() {
        let layout = sample_layout();
        assert!(select_targets(&layout, &args(&["gone"], &[])).is_err());
    }

    #[test]
    fn row_has_one_column_per_age_bucket() {
        let scrub = ScrubStatus {
            histogram: [1, 0, 0, 0, 0, 0, 9],
            oldest: Some(WallMillis(0)),
            ..ScrubStatus::default()
        };
        let volume = VolumeStatus {
            path: String::new(),
            volume: VolumeId([0xab; 16]),
            state: VolumeState::Up,
            reason: String::new(),
            shards: 10,
            used_bytes: 0,
            free_bytes: 0,
            limits: Default::default(),
            capacity_bytes: 0,
            scrub,
        };
        let age_row = ScrubAgeRow {
            node: "east-1",
            volume: &volume,
            now_millis: 60 * 86_400_000,
        };
        let row = age_row.cells();
        assert_eq!(
            (row.len(), row[9].as_str(), row[10].as_str()),
            (13, "9", "60.0 d ago")
        );
        assert_eq!(age_row.json()["scrub"]["age_histogram"][6], 9);
    }
}
