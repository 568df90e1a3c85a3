//! Tests a cluster of three sites in which the kernel shapes the link of the leader's site.
//!
//! Each test runs itself again in a new network namespace. Site number N uses the addresses
//! `127.0.N.0/24`. All traffic that leaves the shaped site shares one queue, and so does all traffic
//! that enters it.

use std::{
    env,
    net::{IpAddr, Ipv4Addr},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use pacsvault_client::{Client, Config, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_harness::{NodeAddresses, NodeSpec, output};
use pacsvault_model::ids::{LayoutVersion, ObjectKey, Term};
use pacsvault_testkit::{Operator, TestCluster, cluster::bin_dir};

/// Set in the process that runs inside the namespace.
const IN_NAMESPACE: &str = "PACSVAULT_TEST_IN_NAMESPACE";
const SITES: [&str; 3] = ["a", "b", "c"];
const MIB: usize = 1 << 20;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);
/// The queue of a link that drops every packet of more than 1,000 bytes.
const DROP_LARGE_PACKETS: &str = "tbf rate 100mbit burst 1000 latency 50ms";
const UNLIMITED: &str = "tbf rate 10gbit burst 1mb latency 50ms";

/// A cluster, and the site whose link is shaped.
struct ShapedSite<'a> {
    cluster: &'a TestCluster,
    name: String,
    number: u8,
}

impl<'a> ShapedSite<'a> {
    fn of_leader(cluster: &'a TestCluster) -> anyhow::Result<Self> {
        let (name, _) = cluster.leader()?;
        let (number, _) = (1..)
            .zip(SITES)
            .find(|(_, site)| *site == name)
            .context("unknown site")?;
        run("tc qdisc add dev lo root handle 1: htb")?;
        // The test's own status requests come from 127.0.0.1 and are not shaped.
        let subnet = format!("127.0.{number}.0/24");
        for class in [1, 2] {
            run(&format!(
                "tc class add dev lo parent 1: classid 1:{class} htb rate 10gbit burst 1mb cburst 1mb"
            ))?;
        }
        for other in (1..=3).filter(|other| *other != number) {
            let other = format!("127.0.{other}.0/24");
            for (class, from, to) in [(1, &subnet, &other), (2, &other, &subnet)] {
                run(&format!(
                    "tc filter add dev lo parent 1: protocol ip u32 match ip src {from} match ip \
                     dst {to} flowid 1:{class}"
                ))?;
            }
        }
        Ok(Self {
            cluster,
            name,
            number,
        })
    }

    fn set_queue(&self, queue: &str) -> anyhow::Result<()> {
        run(&format!(
            "tc qdisc replace dev lo parent 1:1 handle 11: {queue}"
        ))?;
        run(&format!(
            "tc qdisc replace dev lo parent 1:2 handle 12: {queue}"
        ))
    }

    /// Limits the bandwidth. A full queue delays packets by more than the heartbeat interval.
    fn limit(&self, mbit_per_s: u32) -> anyhow::Result<()> {
        self.set_queue(&format!(
            "tbf rate {mbit_per_s}mbit burst 32kb latency 250ms"
        ))
    }

    /// Returns a client in the shaped site.
    fn client(&self, via_node: bool) -> anyhow::Result<Client> {
        let _runtime_guard = self.cluster.runtime.enter();
        Ok(Client::connect(Config {
            via_node,
            site: Some(self.name.parse()?),
            source_address: Some(address(self.number, 100)),
            ..self.cluster.gateway_client_config()?
        })?)
    }

    /// Concurrently stores `count` objects and reads them back.
    fn transfer(&self, client: &Client, count: usize, size_bytes: usize) -> anyhow::Result<()> {
        let transfers = (0..count).map(|_| store_and_read(client, size_bytes));
        self.cluster.runtime.block_on(try_join_all(transfers))?;
        Ok(())
    }

    /// Returns values that change with every election, and whenever a node becomes suspect.
    fn term_and_layout(&self) -> anyhow::Result<(Option<Term>, LayoutVersion)> {
        let term = self
            .cluster
            .statuses()
            .values()
            .map(|status| status.term)
            .max();
        Ok((term, self.cluster.layout()?.version))
    }
}

fn address(site: u8, host: u8) -> IpAddr {
    Ipv4Addr::new(127, 0, site, host).into()
}

fn run(command_line: &str) -> anyhow::Result<()> {
    output(Command::new("sh").args(["-c", command_line])).map(drop)
}

async fn store_and_read(client: &Client, size_bytes: usize) -> anyhow::Result<()> {
    let key: ObjectKey = format!("main/1.2.3/1.2.4/1.2.5.{}", rand::random::<u32>()).parse()?;
    // The odd length of the pattern makes every shard different.
    let pattern: Vec<u8> = (0..65_537).map(|_| rand::random()).collect();
    let content =
        Bytes::from(pattern.repeat(size_bytes.div_ceil(pattern.len()))).slice(..size_bytes);
    let header = PutHeader::new(key.clone(), "application/octet-stream");
    let started_at = Instant::now();
    let stored = client
        .put(header, &Source::Bytes(content.clone()), &|_| {})
        .await?;
    let store_time = started_at.elapsed();
    ensure!(
        !stored.receipt.degraded,
        "the write missed its durability target"
    );
    ensure!(stored.attempts == 1, "the content was sent more than once");
    let read = client.get(GetQuery::whole(key)).await?.bytes().await?;
    ensure!(read == content, "the content has changed");
    let read_time = started_at.elapsed() - store_time;
    println!("{size_bytes} bytes: stored in {store_time:.1?}, read in {read_time:.1?}");
    Ok(())
}

/// Runs `test` on a new cluster in a new network namespace.
fn with_shaped_site(
    test: impl FnOnce(&ShapedSite<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if env::var_os(IN_NAMESPACE).is_none() {
        let thread = std::thread::current();
        let test_name = thread
            .name()
            .filter(|name| name.starts_with("slow_links::"));
        let status = Command::new("unshare")
            .arg("--net")
            .arg(env::current_exe()?)
            .args(["--exact", "--include-ignored", "--nocapture"])
            .arg(test_name.context("the thread is not named after the test")?)
            .env(IN_NAMESPACE, "1")
            .status()?;
        ensure!(status.success(), "the test failed in its network namespace");
        return Ok(());
    }
    run("ip link set lo mtu 1500 up")?;
    // CUBIC is the usual default. Unlike BBR, it keeps the queue of a slow link full.
    run("ip route replace local 127.0.0.0/8 dev lo table local src 127.0.0.1 congctl cubic")?;
    let mut specs = Vec::new();
    for (number, site) in (1..).zip(SITES) {
        for host in 1..=2 {
            let address = address(number, host);
            specs.push(NodeSpec {
                name: format!("{site}{host}"),
                site: site.to_owned(),
                addresses: Some(NodeAddresses {
                    bind: format!("{address}:7400"),
                    ops: format!("{address}:7401"),
                    source: Some(address),
                }),
            });
        }
    }
    TestCluster::prepare_with_nodes(&bin_dir()?, env!("CARGO_TARGET_TMPDIR"), &specs)?.run(
        |cluster| {
            cluster.processes.start(|_| true)?;
            cluster.initialize()?;
            test(&ShapedSite::of_leader(cluster)?)
        },
    )
}

/// Each shard takes about 10 seconds. The link then drops large packets, and finally recovers.
#[test]
fn write_fails_only_while_the_link_makes_no_progress() -> anyhow::Result<()> {
    with_shaped_site(|site| {
        let client = site.client(false)?;
        site.limit(10)?;
        site.transfer(&client, 1, 12 * MIB)?;

        site.set_queue(DROP_LARGE_PACKETS)?;
        let started_at = Instant::now();
        let error = site
            .transfer(&client, 1, MIB)
            .err()
            .context("the write must fail")?;
        // The coordinator's tests check the duration, in virtual time.
        println!("failed after {:.1?}: {error}", started_at.elapsed());
        for other in SITES.into_iter().filter(|other| *other != site.name) {
            ensure!(
                error
                    .to_string()
                    .contains(&format!("site {other} ({other}")),
                "{error}"
            );
        }

        site.set_queue(UNLIMITED)?;
        site.cluster
            .wait_until(RECOVERY_TIMEOUT, "writes to recover", || {
                site.transfer(&client, 1, MIB).map(|()| true)
            })
    })
}

/// Large transfers saturate the link at 10 Mbit/s and at 100 Mbit/s.
#[test]
#[ignore = "takes four minutes, and an overloaded machine can cause elections"]
fn concurrent_transfers_do_not_starve_heartbeats() -> anyhow::Result<()> {
    with_shaped_site(|site| {
        let before = site.term_and_layout()?;
        for via_node in [false, true] {
            site.limit(10)?;
            site.transfer(&site.client(via_node)?, 1, 30 * MIB)?;
            site.limit(100)?;
            site.transfer(&site.client(via_node)?, 3, 60 * MIB)?;
        }
        let after = site.term_and_layout()?;
        ensure!(after == before, "{before:?} changed to {after:?}");
        Ok(())
    })
}

#[test]
#[ignore = "takes seven minutes"]
fn instance_of_500_mib_is_stored_at_20_mbit_per_second() -> anyhow::Result<()> {
    with_shaped_site(|site| {
        let before = site.term_and_layout()?;
        site.limit(20)?;
        site.transfer(&site.client(false)?, 1, 500 * MIB)?;
        let after = site.term_and_layout()?;
        ensure!(after == before, "{before:?} changed to {after:?}");
        Ok(())
    })
}
