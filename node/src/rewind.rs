//! Implements `pacsvault-node recover-catalog --to`, which returns the cluster to a time within the
//! recovery window. It has the same two steps as [`crate::recover_catalog`], but takes the catalog
//! from the history of the nodes ([`pacsvault_consensus::rewind`]).
//!
//! # Invariants
//!
//! - A node that has written a complete inventory starts with an empty replica, so it cannot
//!   continue the abandoned Raft log. It keeps its node ID and its volumes.
//! - Neither step removes shards or history.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, ensure};
use pacsvault_catalog::{Survivors, rewind::RecentShards};
use pacsvault_consensus::{
    history::DEFAULT_WINDOW,
    rewind::{self, Request, RewindPoint},
};
use pacsvault_kv::{Options, RocksKv};
use pacsvault_model::{
    ids::{Date, Digest, NodeId, WallMillis},
    limits::WRITE_WINDOW_MILLIS,
    wire::{copy_bytes, parse_fixed, v1},
};
use pacsvault_ports::{env::SharedEnv, kv::Kv};
use pacsvault_runtime::{TokioEnv, wall_now};
use pacsvault_service::restore_joined_sources;
use pacsvault_volume::Store;

use crate::{
    config::Config,
    daemon::{open_history, open_stores_offline},
    quarantine::{QuarantineDirectory, request_reset},
    recover_catalog::{Inventory, write_inventory},
    stopped_member::StoppedMember,
};

/// Finds `to` in this node's history, sets the replica aside, restores the originals of later packs,
/// and writes an inventory.
///
/// # Errors
///
/// Fails if the node is running or is not a member, or if `confirmed` is false.
pub async fn take_inventory(
    config: &Config,
    to: WallMillis,
    output_path: &Path,
    confirmed: bool,
) -> anyhow::Result<()> {
    ensure!(to < wall_now(), "{} is in the future", Date(to));
    let member = StoppedMember::open(config)?;
    ensure!(
        confirmed,
        "a rewind replaces this node's Raft log and catalog; read docs/runbooks/rewind.md, and \
         run this command again with --yes"
    );
    let env: SharedEnv = TokioEnv::current();
    let mut point = None;
    let history = open_history(config, &config.data_dir, &env)?;
    if let Some(history) = &history {
        if u128::from(wall_now().0.saturating_sub(to.0)) > history.window().as_millis() {
            eprintln!(
                "warning: {} is further back than recovery_window; data that was deleted, packed \
                 or moved soon after that time may be unreadable",
                Date(to)
            );
        }
        let log = RocksKv::reopen(&config.data_dir.join("log"), Options::log())
            .inspect_err(|error| eprintln!("warning: cannot open the Raft log: {error}"));
        history.begin_timeline(log.as_ref().ok().map(|log| log as &dyn Kv))?;
        point = rewind::find(history, to)?;
    }
    request_reset(&config.data_dir)?;
    // The site cache can stay, because reads verify its shards against the catalog.
    if let Some(dir) = &config.search_dir {
        pacsvault_search::remove_databases(dir).context("cannot remove the search database")?;
    }
    let header = v1::InventoryRewind {
        node: member.options.node.0,
        since_millis: recent_since(to).0,
        point: point.map(|point| v1::RewindPoint {
            time_millis: point.time.0,
            digest: copy_bytes(&point.digest.0),
            later_entries: point.later_entries,
        }),
    };
    let restore = |stores: &[Arc<Store>]| match history.map_or(Ok(0), |history| {
        restore_joined_sources(&history, stores, to)
    }) {
        Ok(0) => {}
        Ok(count) => eprintln!(
            "warning: cannot restore {count} shards from their packs; check that the volumes \
                 have free space"
        ),
        Err(error) => eprintln!("warning: cannot restore shards from their packs: {error}"),
    };
    write_inventory(config, &member.identity, output_path, Some(header), restore).await?;
    match point {
        Some(point) => println!(
            "Node {} has {} log entries after {}",
            config.name,
            point.later_entries,
            Date(point.time)
        ),
        None => println!("Node {} has no history of {}", config.name, Date(to)),
    }
    Ok(())
}

/// Builds the catalog as of `to`, with this node as the only voter. The nodes of `inventories` are
/// added to `survivors`.
///
/// # Errors
///
/// Fails if a node is running, if a member has no inventory and is not lost, or if two sites do not
/// agree on the catalog. The step can then be repeated.
pub async fn rebuild(
    config: &Config,
    to: WallMillis,
    inventories: &[PathBuf],
    mut survivors: Survivors,
) -> anyhow::Result<()> {
    let member = StoppedMember::open(config)?;
    let mut inventory = Inventory::load(config, inventories).await?;
    let since = recent_since(to);
    let mut points = Vec::new();
    for node in inventory.nodes {
        let header = inventory.rewinds.remove(&node.name);
        let header = header
            .filter(|header| header.since_millis == since.0)
            .with_context(|| {
                format!(
                    "the inventory of node {} was not created with --to {}",
                    node.name,
                    Date(to)
                )
            })?;
        if let Some(point) = header.point {
            let point = RewindPoint {
                time: WallMillis(point.time_millis),
                digest: Digest(parse_fixed("digest", &point.digest)?),
                later_entries: point.later_entries,
            };
            points.push((node.name.clone(), node.site.clone(), point));
        }
        let previous = survivors.nodes.insert(NodeId(header.node), node);
        ensure!(
            previous.is_none(),
            "two inventories have node ID {}",
            header.node
        );
    }
    let env: SharedEnv = TokioEnv::current();
    let history = open_history(config, &config.data_dir, &env)?
        .context("this node has no recovery window; run this step on a storage node")?;
    QuarantineDirectory::open(config.data_dir.clone()).context("cannot set the catalog aside")?;
    let stores = open_stores_offline(&config.data_dir, &member.identity)?;
    for store in [&stores.log, &stores.state] {
        ensure!(
            store.last(&[], &[0xff])?.is_none(),
            "this node already has a catalog; first run `recover-catalog --inventory` on every node"
        );
    }
    let request = Request {
        to,
        points,
        survivors,
        shards: RecentShards {
            since,
            volumes: inventory.recent_shards,
        },
    };
    let report = rewind::rewind(&history, member.options, request, stores.log, stores.state)?;
    for gap in &report.gaps {
        eprintln!("warning: {gap}");
    }
    if report.unreadable_writes > 0 {
        eprintln!(
            "warning: {} later writes have too few shards in the inventories; check for a missing \
             node or an unmounted disk",
            report.unreadable_writes
        );
    }
    println!(
        "Rewound the catalog to {}. Start the nodes, and review `pacsvault cluster rewind list`.",
        Date(to)
    );
    Ok(())
}

/// Returns the time from which inventories list shards. It includes the writes that were in progress
/// at `to`, and those that a full disk may have reclaimed early.
fn recent_since(to: WallMillis) -> WallMillis {
    let margin_ms = WRITE_WINDOW_MILLIS + DEFAULT_WINDOW.as_secs() * 1_000;
    WallMillis(to.0.saturating_sub(margin_ms))
}
