//! The `scrub` commands, which verify stored shards on their disks and show when they were last verified.
//!
//! **Invariants.** With `--wait`, the command succeeds only if every selected volume completed a full pass during this
//! run, stayed reachable until the end, and had no corrupt shard.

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

use super::shared::health::AGES;
use crate::{
    context::Context,
    failure::Failure,
    output::{Listing, Report, Row, counted},
    resolve,
};

/// Verifies, or tells.
pub async fn run(context: &Context, command: ScrubCommand) -> Result<(), Failure> {
    match command {
        ScrubCommand::Start(args) => scrub(context, &args).await,
        ScrubCommand::Status => status(context).await,
    }
}

async fn scrub(context: &Context, args: &Scrub) -> Result<(), Failure> {
    let client = context.connect()?;
    let layout = client.layout().await?;
    let asked = asked(&layout, args)?;
    let scrub = ManualScrub::start(&client, asked).await?;
    let before = scrub.volumes();
    let shards: u64 = before.values().map(|volume| volume.shards).sum();
    if !args.wait {
        context.out.print(&ScrubStarted { volumes: before, shards });
        return Ok(());
    }
    let bar = context.out.count_bar(shards);
    let waited = scrub.wait(tokio::signal::ctrl_c(), |verified| bar.set_position(verified)).await;
    let results = waited.inspect_err(|_| bar.abandon())?;
    bar.finish_and_clear();
    let mut damaged = 0;
    for result in results {
        damaged += result.corrupt;
        context.out.print(&VolumeScrubbed { result, layout: &layout });
    }
    if damaged == 0 {
        return Ok(());
    }
    let text = format!("the scrub found {}", counted(damaged, "corrupt shard"));
    let hint = "corrupt shards are repaired automatically (see `pacsvault repair status`); if one volume has many, \
                replace its disk";
    Err(Failure::failed(ErrorCode::CorruptionDetected, text).hint(hint))
}

/// Who is to verify what.
fn asked<'a>(layout: &'a Layout, args: &Scrub) -> Result<Vec<ScrubTarget<'a>>, Failure> {
    let mut by_node: BTreeMap<NodeId, ScrubTarget> = BTreeMap::new();
    for text in &args.nodes {
        let node = resolve::cluster::node(layout, text)?;
        by_node.insert(node.id, ScrubTarget { node, volumes: BTreeSet::new() });
    }
    for text in &args.volumes {
        let volume = resolve::cluster::volume(layout, text)?;
        let node = layout
            .node_of(volume.id)
            .ok_or_else(|| Failure::usage(format!("volume {text} does not belong to any node")))?;
        let whole = by_node.get(&node.id).is_some_and(|asked| asked.volumes.is_empty());
        if !whole {
            by_node.entry(node.id).or_insert(ScrubTarget { node, volumes: BTreeSet::new() }).volumes.insert(volume.id);
        }
    }
    if args.nodes.is_empty() && args.volumes.is_empty() {
        let holding = layout
            .nodes
            .values()
            .filter(|node| matches!(node.state, NodeState::Up | NodeState::Suspect) && node.roles.storage);
        by_node.extend(holding.map(|node| (node.id, ScrubTarget { node, volumes: BTreeSet::new() })));
    }
    Ok(by_node.into_values().collect())
}

impl From<WaitError> for Failure {
    fn from(error: WaitError) -> Self {
        let message = error.to_string();
        match error {
            WaitError::NodeUnresponsive { .. } => {
                Self::failed(ErrorCode::NodesDown, message).hint("scrub its volumes again when the node is back")
            }
            WaitError::Interrupted => Self::failed(ErrorCode::Interrupted, message),
        }
    }
}

/// Ages of verification, as the nodes tell them.
async fn status(context: &Context) -> Result<(), Failure> {
    let client = context.connect()?;
    let (layout, view) = (client.layout().await?, client.admin().status().await);
    let now = wall_now().0;
    let mut listing = Listing::new(context.out);
    for (node, volume) in view.nodes.iter().flat_map(|node| {
        let name = node.id.map(|id| layout.name_of(id)).unwrap_or_default();
        node.answer.iter().flat_map(|status| &status.volumes).map(move |volume| (name.clone(), volume))
    }) {
        listing.push(&ScrubAgeRow { node: &node, volume, now_millis: now });
    }
    let head = ["NODE", "VOLUME", "SHARDS"].into_iter().chain(AGES).chain(["OLDEST SCRUB", "CORRUPT", "MODE"]);
    listing.finish(&head.collect::<Vec<_>>());
    let away: Vec<&str> = view
        .nodes
        .iter()
        .filter(|node| node.answer.is_err())
        .filter_map(|node| Some(node.name.as_ref()?.as_str()))
        .collect();
    if away.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(
        ErrorCode::NodesDown,
        format!("cannot get the scrub status of unreachable nodes: {}", away.join(", ")),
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
            "Started scrubbing {} on {}. Follow the progress with `pacsvault scrub status`.",
            counted(self.shards, "shard"),
            counted(self.volumes.len(), "volume")
        )
    }
}

struct VolumeScrubbed<'a> {
    result: VolumeResult,
    layout: &'a Layout,
}

impl Report for VolumeScrubbed<'_> {
    fn json(&self) -> Value {
        let VolumeResult { volume, verified, corrupt } = self.result;
        json!({"volume": volume.to_string(), "verified": verified, "corrupt": corrupt})
    }

    fn text(&self) -> String {
        let VolumeResult { volume, verified, corrupt } = self.result;
        let name = volume_name(self.layout, volume);
        format!("Scrubbed volume {name}: {} verified, {corrupt} corrupt", counted(verified, "shard"))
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
            "node": node, "volume": volume.volume.to_string(), "shards": volume.shards, "age_buckets": AGES,
            "scrub": json::scrub(&volume.scrub),
        })
    }

    fn cells(&self) -> Vec<String> {
        let Self { node, volume, now_millis } = *self;
        let scrub = &volume.scrub;
        let mut row = vec![node.to_owned(), volume.volume.to_string()[..12].to_owned(), volume.shards.to_string()];
        row.extend(scrub.histogram.iter().map(ToString::to_string));
        row.push(scrub.oldest.map_or_else(|| "-".to_owned(), |oldest| ago(oldest.0, now_millis)));
        row.push(scrub.damaged.to_string());
        row.push(if scrub.hurried { "manual".to_owned() } else { "background".to_owned() });
        row
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::{health::report::ScrubAge, ids::WallMillis, layout::VolumeState};

    use super::*;
    use crate::resolve::cluster::tests::layout;

    fn args(nodes: &[&str], volumes: &[&str]) -> Scrub {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        Scrub { nodes: owned(nodes), volumes: owned(volumes), wait: false }
    }

    #[test]
    fn a_node_named_whole_is_asked_once_and_removed_ones_never() {
        let layout = layout();
        let all = asked(&layout, &args(&[], &[])).expect("valid");
        assert_eq!(all.iter().map(|asked| asked.node.id.0).collect::<Vec<_>>(), [1, 2, 3]);
        let mixed = asked(&layout, &args(&["east-1"], &["22ab", "11ab"])).expect("valid");
        let mixed: Vec<(u64, usize)> = mixed.iter().map(|asked| (asked.node.id.0, asked.volumes.len())).collect();
        assert_eq!(mixed, [(1, 1), (2, 0)]);
        assert!(asked(&layout, &args(&["gone"], &[])).is_err());
    }

    #[test]
    fn ages_are_shown_in_as_many_columns_as_there_are() {
        let scrub = ScrubAge { histogram: [1, 0, 0, 0, 0, 0, 9], oldest: Some(WallMillis(0)), ..ScrubAge::default() };
        let volume = VolumeStatus {
            volume: VolumeId([0xab; 16]),
            state: VolumeState::Up,
            reason: String::new(),
            shards: 10,
            used_bytes: 0,
            free_bytes: 0,
            capacity_bytes: 0,
            scrub,
        };
        let ages = ScrubAgeRow { node: "east-1", volume: &volume, now_millis: 60 * 86_400_000 };
        let row = ages.cells();
        assert_eq!((row.len(), row[9].as_str(), row[10].as_str()), (13, "9", "60.0 d ago"));
        assert_eq!(ages.json()["scrub"]["age_histogram"][6], 9);
    }
}
