//! The `bench-latency` command, which measures how latency between sites affects clients and
//! repair. It runs three sites of two nodes on the emulated network, at increasing round-trip
//! times.
//!
//! Only acknowledged writes and complete reads are measured. Any error ends the benchmark.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use anyhow::Context;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future::try_join_all, stream};
use pacsvault_client::{Client, Mode, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_harness::output;
use pacsvault_model::ids::ObjectKey;
use pacsvault_ports::peer::{Reply, Request};
use pacsvault_testkit::{
    cluster::bin_dir,
    operator::{Operator, outstanding_repairs},
};

use crate::{
    driver::local::{LocalDriver, Options, Timings},
    net::SiteLatency,
    topology::Topology,
};

/// The round-trip times between any two sites.
const ROUND_TRIPS_MS: [u64; 4] = [0, 20, 50, 100];
/// The size of a typical CT slice.
const SLICE_BYTES: usize = 512 << 10;
/// The size of an object with sixteen stripes.
const LARGE_BYTES: u32 = 256 << 20;
/// The number of sequential requests over which each median is calculated.
const REQUESTS_PER_MEDIAN: usize = 20;
/// The number of clients in the concurrent write measurement.
const WRITERS: u32 = 4;
/// The number of slices that are stored for the rebuild measurement.
const REBUILT_SLICES: usize = 2_048;
/// The number of concurrent writes that store those slices.
const FILL_CONCURRENCY: usize = 64;
/// The time limit for the rebuild, which corresponds to about 1 MB/s.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(300);

/// Prints two tables: client performance by round-trip time and client site, and rebuild throughput
/// by round-trip time. The clusters are created in `tmp_dir`.
///
/// # Errors
/// Fails if a cluster does not start or a request fails.
pub fn measure(tmp_dir: &Path) -> anyhow::Result<()> {
    println!(
        "| Round-trip time | Client site | Put 512 KiB | Put 512 KiB, {WRITERS} clients | Lookup \
         | Get 512 KiB | Put 256 MiB | Get 256 MiB |"
    );
    let topology = Topology::new(3, 2, false);
    for round_trip_ms in ROUND_TRIPS_MS {
        let driver = start_cluster(&topology, round_trip_ms, tmp_dir)?;
        let (leader_site, _) = driver.cluster.leader()?;
        let other_site = topology
            .clients
            .keys()
            .find(|site| **site != leader_site)
            .context("the benchmark requires three sites")?;
        for (label, site) in [("leader's site", &leader_site), ("other site", other_site)] {
            let client = driver.client(&topology, site, Mode::Direct)?;
            let results = driver.cluster.runtime.block_on(measure_client(
                &client,
                Duration::from_millis(round_trip_ms),
            ))?;
            println!("| {round_trip_ms} ms | {label} | {results} |");
        }
    }
    println!("\n| Round-trip time | Rebuild throughput ({REBUILT_SLICES} objects of 512 KiB) |");
    for round_trip_ms in ROUND_TRIPS_MS {
        println!(
            "| {round_trip_ms} ms | {:.0} MB/s |",
            measure_rebuild(start_cluster(&topology, round_trip_ms, tmp_dir)?, &topology)?
        );
    }
    Ok(())
}

/// Starts a cluster with the given round-trip time between its sites.
fn start_cluster(
    topology: &Topology,
    round_trip_ms: u64,
    tmp_dir: &Path,
) -> anyhow::Result<LocalDriver> {
    let link = |(from, to): (&str, &str)| {
        (
            (from.to_owned(), to.to_owned()),
            Duration::from_millis(round_trip_ms / 2),
        )
    };
    let latency = SiteLatency::from([("a", "b"), ("a", "c"), ("b", "c")].map(link));
    LocalDriver::start(&Options {
        topology,
        bin_dir: bin_dir()?,
        tmp_dir: tmp_dir.to_owned(),
        previous_bin_dir: None,
        small_disks: false,
        timings: Timings::Default,
        latency: Some(&latency),
    })
}

/// Stores slices, kills a node outside the leader's site, and fences that node's volumes. Returns
/// the rebuild throughput in MB/s of shard data, measured from fencing until full redundancy is
/// restored.
fn measure_rebuild(mut driver: LocalDriver, topology: &Topology) -> anyhow::Result<f64> {
    let (site, leader) = driver.cluster.leader()?;
    let client = driver.client(topology, &site, Mode::Direct)?;
    let slice = Bytes::from(vec![0; SLICE_BYTES]);
    let puts = stream::iter(0..REBUILT_SLICES)
        .map(|_| put(&client, &slice))
        .buffer_unordered(FILL_CONCURRENCY);
    driver
        .cluster
        .runtime
        .block_on(puts.map_ok(drop).try_collect::<()>())?;
    let cluster = &mut driver.cluster;
    let lost_node = cluster
        .processes
        .nodes
        .iter()
        .find(|node| node.site != site)
        .context("the benchmark requires three sites")?
        .name
        .clone();
    let volumes = cluster.node_status(&lost_node)?.volumes;
    cluster.processes.kill(|node| node.name == lost_node)?;
    let started_at = Instant::now();
    let mut rebuilt_bytes = 0;
    for volume in volumes {
        output(cluster.processes.admin().args([
            "volume",
            "fence",
            &volume.volume.to_string(),
            "--yes",
        ]))?;
    }
    cluster.wait_until(REBUILD_TIMEOUT, "the rebuild", || {
        let Reply::Health(health) =
            cluster.call_node(&leader, Request::Health, Duration::from_secs(3))?
        else {
            return Ok(false);
        };
        rebuilt_bytes = health.done_bytes;
        Ok(health.done_stripes >= u64::try_from(REBUILT_SLICES)?
            && outstanding_repairs(&health).is_none())
    })?;
    Ok(f64::from(u32::try_from(rebuilt_bytes)?) / 1e6 / started_at.elapsed().as_secs_f64())
}

/// Measures writes, lookups and reads, and returns the results as the cells of a table row.
async fn measure_client(client: &Client, round_trip: Duration) -> anyhow::Result<String> {
    // The content is encrypted before it is stored, so using zeros gives no advantage.
    let large = Bytes::from(vec![0; LARGE_BYTES as usize]);
    let slice = large.slice(..SLICE_BYTES);
    let key = put(client, &slice).await?;
    let single_put_ms = median_ms(async || put(client, &slice).await).await?;
    let writer = async |number| {
        // Stagger the writers, because real modalities do not send in lockstep.
        tokio::time::sleep(round_trip * number / WRITERS).await;
        median_ms(async || put(client, &slice).await).await
    };
    let medians_ms = try_join_all((0..WRITERS).map(writer)).await?;
    let concurrent_put_ms = medians_ms.into_iter().sum::<f64>() / f64::from(WRITERS);
    let lookup_ms = median_ms(async || Ok(client.lookup(&key, None).await?)).await?;
    let get_ms = median_ms(async || get(client, &key).await).await?;
    let megabytes_per_second =
        |started_at: Instant| f64::from(LARGE_BYTES) / 1e6 / started_at.elapsed().as_secs_f64();
    let started_at = Instant::now();
    let key = put(client, &large).await?;
    let put_rate = megabytes_per_second(started_at);
    let started_at = Instant::now();
    get(client, &key).await?;
    let get_rate = megabytes_per_second(started_at);
    Ok(format!(
        "{single_put_ms:.0} ms | {concurrent_put_ms:.0} ms | {lookup_ms:.1} ms | {get_ms:.0} ms | \
         {put_rate:.0} MB/s | {get_rate:.0} MB/s"
    ))
}

/// Runs `operation` repeatedly and returns its median duration in milliseconds.
async fn median_ms<T>(operation: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<f64> {
    let mut durations = Vec::new();
    for _ in 0..REQUESTS_PER_MEDIAN {
        let started_at = Instant::now();
        operation().await?;
        durations.push(started_at.elapsed());
    }
    durations.sort_unstable();
    Ok(durations[REQUESTS_PER_MEDIAN / 2].as_secs_f64() * 1e3)
}

async fn put(client: &Client, content: &Bytes) -> anyhow::Result<ObjectKey> {
    let key: ObjectKey = format!("main/2.25.1/2.25.2/2.25.{}", client.env().random()).parse()?;
    let header = PutHeader::new(key.clone(), "application/octet-stream");
    client
        .put(header, &Source::Bytes(content.clone()), &|_| {})
        .await?;
    Ok(key)
}

async fn get(client: &Client, key: &ObjectKey) -> anyhow::Result<()> {
    let download = client.get(GetQuery::whole(key.clone())).await?;
    Ok(download.map(|chunk| chunk.map(drop)).try_collect().await?)
}
