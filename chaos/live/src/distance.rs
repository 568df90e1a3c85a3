//! What distance between sites costs a client, and repair: three sites of two nodes on the emulated network, ever farther apart.
//!
//! **Invariants.** Only what was acknowledged, or read whole, is counted. A fault ends the measurement.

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
    operator::{Operator, unhealed},
};

use crate::{
    driver::local::{Local, Options, Timings},
    net::SiteLatency,
    topology::Topology,
};

/// Round trips between any two sites, in milliseconds.
const ROUND_TRIPS: [u64; 4] = [0, 20, 50, 100];
/// A CT slice.
const SLICE_BYTES: usize = 512 << 10;
/// Sixteen stripes.
const LARGE_BYTES: u32 = 256 << 20;
/// Slices that each writer stores, one after the other.
const SLICES: usize = 20;
/// Writers at once, besides one alone.
const WRITERS: u32 = 4;
/// Slices of which a shard is rebuilt, and how many of them are stored at once.
const REBUILT_SLICES: usize = 2_048;
const FILLERS: usize = 64;
/// How long the rebuild may take: 1 MB/s.
const REBUILT_WITHIN: Duration = Duration::from_secs(300);

/// Prints a row for each distance and each place of the client, then one for a rebuild at each distance. Clusters are made in `tmp`.
///
/// # Errors
/// A cluster does not start, or refuses something.
pub fn measure(tmp: &Path) -> anyhow::Result<()> {
    println!(
        "| Round-trip time | Client site | Put 512 KiB | Put 512 KiB, {WRITERS} clients | Lookup | Get 512 KiB | Put \
         256 MiB | Get 256 MiB |"
    );
    let topology = Topology::new(3, 2, false);
    for millis in ROUND_TRIPS {
        let local = start(&topology, millis, tmp)?;
        let (leading, _) = local.bed.leader()?;
        let other =
            topology.clients.keys().find(|site| **site != leading).context("the benchmark requires three sites")?;
        for (place, site) in [("leader's site", &leading), ("other site", other)] {
            let client = local.client(&topology, site, Mode::Direct)?;
            let figures = local.bed.runtime.block_on(figures(&client, Duration::from_millis(millis)))?;
            println!("| {millis} ms | {place} | {figures} |");
        }
    }
    println!("\n| Round-trip time | Rebuild throughput ({REBUILT_SLICES} objects of 512 KiB) |");
    for millis in ROUND_TRIPS {
        println!("| {millis} ms | {:.0} MB/s |", rebuild(start(&topology, millis, tmp)?, &topology)?);
    }
    Ok(())
}

/// A cluster with a round trip of `millis` between its sites.
fn start(topology: &Topology, millis: u64, tmp: &Path) -> anyhow::Result<Local> {
    let link = |(from, to): (&str, &str)| ((from.to_owned(), to.to_owned()), Duration::from_millis(millis / 2));
    let latency = SiteLatency::from([("a", "b"), ("a", "c"), ("b", "c")].map(link));
    Local::start(&Options {
        topology,
        bin: bin_dir()?,
        tmp: tmp.to_owned(),
        previous: None,
        small_disks: false,
        timings: Timings::Default,
        latency: Some(&latency),
    })
}

/// Stores slices, and kills a node that is not at the leader's site. MB/s of shards, from giving it up until all is whole.
fn rebuild(mut local: Local, topology: &Topology) -> anyhow::Result<f64> {
    let (site, leader) = local.bed.leader()?;
    let (client, slice) = (local.client(topology, &site, Mode::Direct)?, Bytes::from(vec![0; SLICE_BYTES]));
    let puts = stream::iter(0..REBUILT_SLICES).map(|_| put(&client, &slice)).buffer_unordered(FILLERS);
    local.bed.runtime.block_on(puts.map_ok(drop).try_collect::<()>())?;
    let bed = &mut local.bed;
    let lost = bed
        .cluster
        .nodes
        .iter()
        .find(|node| node.site != site)
        .context("the benchmark requires three sites")?
        .name
        .clone();
    let volumes = bed.status_of(&lost)?.volumes;
    bed.cluster.kill(|node| node.name == lost)?;
    let (began, mut done_bytes) = (Instant::now(), 0);
    for volume in volumes {
        output(bed.cluster.admin().args(["volume", "fence", &volume.volume.to_string(), "--yes"]))?;
    }
    bed.until(REBUILT_WITHIN, "the rebuild", || {
        let Reply::Health(health) = bed.ask(&leader, Request::Health, Duration::from_secs(3))? else {
            return Ok(false);
        };
        done_bytes = health.done_bytes;
        Ok(health.done_stripes >= u64::try_from(REBUILT_SLICES)? && unhealed(&health).is_none())
    })?;
    Ok(f64::from(u32::try_from(done_bytes)?) / 1e6 / began.elapsed().as_secs_f64())
}

async fn figures(client: &Client, round_trip: Duration) -> anyhow::Result<String> {
    // It is encrypted before anything could gain by its being zeros.
    let large = Bytes::from(vec![0; LARGE_BYTES as usize]);
    let slice = large.slice(..SLICE_BYTES);
    let key = put(client, &slice).await?;
    let alone = median(async || put(client, &slice).await).await?;
    let writer = async |number| {
        // Scanners do not keep in step.
        tokio::time::sleep(round_trip * number / WRITERS).await;
        median(async || put(client, &slice).await).await
    };
    let together = try_join_all((0..WRITERS).map(writer)).await?.into_iter().sum::<f64>() / f64::from(WRITERS);
    let lookup = median(async || Ok(client.lookup(&key, None).await?)).await?;
    let read = median(async || get(client, &key).await).await?;
    let rate = |began: Instant| f64::from(LARGE_BYTES) / 1e6 / began.elapsed().as_secs_f64();
    let began = Instant::now();
    let key = put(client, &large).await?;
    let (up, began) = (rate(began), Instant::now());
    get(client, &key).await?;
    let down = rate(began);
    Ok(format!("{alone:.0} ms | {together:.0} ms | {lookup:.1} ms | {read:.0} ms | {up:.0} MB/s | {down:.0} MB/s"))
}

/// Milliseconds.
async fn median<T>(once: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<f64> {
    let mut took = Vec::new();
    for _ in 0..SLICES {
        let began = Instant::now();
        once().await?;
        took.push(began.elapsed());
    }
    took.sort_unstable();
    Ok(took[SLICES / 2].as_secs_f64() * 1e3)
}

async fn put(client: &Client, content: &Bytes) -> anyhow::Result<ObjectKey> {
    let key: ObjectKey = format!("main/2.25.1/2.25.2/2.25.{}", client.env().random()).parse()?;
    let header = PutHeader::new(key.clone(), "application/octet-stream");
    client.put(header, &Source::Bytes(content.clone()), &|_| {}).await?;
    Ok(key)
}

async fn get(client: &Client, key: &ObjectKey) -> anyhow::Result<()> {
    let reading = client.get(GetQuery::whole(key.clone())).await?;
    Ok(reading.map(|piece| piece.map(drop)).try_collect().await?)
}
