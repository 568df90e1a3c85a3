//! Compares etcd puts with catalog commits on a new three-node cluster. Both are measured with
//! closed-loop clients, each of which waits for a response before it sends its next request.
//! `tests/etcd_bench.sh` starts the etcd members.
//!
//! pacsvault is measured with two workloads:
//!
//! - Commits of new DICOM instances with attributes. Each record is about as large as an etcd value
//!   and updates several indexes. The records refer to shards that were never written, so only the
//!   catalog is measured and the cluster must be discarded afterward.
//! - `pacsvault bench metadata`, whose entries pass through the Raft log but change no state.
//!
//! # Usage
//!
//! ```text
//! etcd_bench ENDPOINTS|DIR CLIENTS SECONDS
//! etcd_bench http://127.0.0.1:2379 1,64,256 10
//! etcd_bench /tmp/cluster 1,64,256 10
//! ```
#![allow(
    clippy::cast_precision_loss,
    reason = "rates are shown without decimals"
)]

use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use bytes::Bytes;
use futures::future::try_join_all;
use http::uri::PathAndQuery;
use pacsvault_client::{Client, Config, Settings};
use pacsvault_harness::{Cluster, http_get, output};
use pacsvault_model::{
    catalog::{Command, CommitRecord, Outcome, StripeRecord, command::Attribute},
    encryption::stored_bytes,
    ids::{Digest, ObjectKey, StripeIndex, WriteId},
    layout::{Layout, Profile, placement::Placer},
};
use pacsvault_runtime::allocator::Allocator;
use tonic::{
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// The allocator of the pacsvault binaries. The clients of both stores use it.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Size of an etcd value. It is about the size of a commit record with one stripe.
const VALUE_BYTES: usize = 600;
/// Size of a CT slice.
const CONTENT_BYTES: u64 = 526_000;
/// Number of clients that share a connection, as etcd's own benchmark recommends for many clients.
const CLIENTS_PER_CONNECTION: usize = 16;

/// The fields of `etcdserverpb.PutRequest` that this benchmark uses.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// `etcdserverpb.PutResponse`. This benchmark uses none of its fields.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// One connection to the store under test.
trait Store: Clone + Send + 'static {
    /// Writes one record. `number` is unique within a measurement.
    fn write(&mut self, number: u64) -> impl Future<Output = anyhow::Result<()>> + Send;
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [target, clients, seconds] = &arguments[..] else {
        bail!("usage: etcd_bench ENDPOINTS|DIR CLIENTS SECONDS")
    };
    if target.starts_with("http") {
        let endpoints: Vec<&str> = target.split(',').collect();
        let connect = async |number: usize| {
            let endpoint = Endpoint::from_shared(endpoints[number % endpoints.len()].to_owned())?
                .tcp_nodelay(true);
            Ok(Etcd(
                endpoint.connect().await.context("cannot connect to etcd")?,
            ))
        };
        return run_benchmark(clients, seconds, "puts/s", connect).await;
    }
    let mut cluster = Cluster::prepare(
        &pacsvault_testkit::cluster::bin_dir()?,
        Path::new(target),
        3,
        1,
    )?;
    cluster.start(|_| true)?;
    cluster.initialize()?;
    // Wait for the first reconciliation pass, which compares each volume with the catalog. If that
    // pass ran later, it would detect the missing shards and start repairs during the measurement.
    cluster.wait_until(
        Duration::from_secs(60),
        "the first comparison of each volume with the catalog",
        || {
            let is_done = |line: &str| {
                line.starts_with("pacsvault_reconcile_passes_total") && !line.ends_with(" 0")
            };
            Ok(cluster.nodes.iter().all(|node| {
                http_get(&node.ops, "/metrics").is_ok_and(|(_, text)| text.lines().any(is_done))
            }))
        },
    )?;
    let config = Config::try_from(Settings::from_file(&cluster.dir.join("client.toml"))?)?;
    println!("Commits of new instances:");
    let connect = async |_| {
        let client = Client::connect(config.clone())?;
        // Connect before the measurement starts, as the etcd clients do.
        let layout = client.layout().await?;
        let profile = layout
            .profiles
            .get(&layout.default_profile)
            .context("no default profile")?
            .clone();
        let placer = Arc::new(Placer::new(
            &layout,
            &profile,
            &std::collections::BTreeSet::new(),
        )?);
        Ok(Catalog {
            client,
            layout,
            profile,
            placer,
        })
    };
    run_benchmark(clients, seconds, "commits/s", connect).await?;
    println!("No-op log entries:");
    let mut command = cluster.client();
    command.args([
        "bench",
        "metadata",
        "--clients",
        clients,
        "--duration",
        &format!("{seconds}s"),
    ]);
    print!("{}", output(&mut command)?);
    Ok(())
}

/// Runs one measurement for each comma-separated client count in `clients`, and prints the results
/// as a table.
async fn run_benchmark<S: Store>(
    clients: &str,
    seconds: &str,
    unit: &str,
    connect: impl AsyncFn(usize) -> anyhow::Result<S>,
) -> anyhow::Result<()> {
    let seconds: u64 = seconds.parse().context("SECONDS must be a number")?;
    println!(
        "{:>8} {unit:>10} {:>9} {:>9}",
        "clients", "p50 ms", "p99 ms"
    );
    for clients in clients.split(',') {
        let clients: usize = clients.parse().context("CLIENTS must be numbers")?;
        let mut stores = Vec::new();
        for number in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
            stores.push(connect(number).await?);
        }
        // Warm up for one second, and discard the results.
        measure(&stores, clients, Duration::from_secs(1)).await?;
        let (mut latencies, elapsed) =
            measure(&stores, clients, Duration::from_secs(seconds)).await?;
        latencies.sort_unstable();
        let percentile_ms =
            |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_secs_f64() * 1e3;
        let rate = latencies.len() as f64 / elapsed.as_secs_f64();
        println!(
            "{clients:>8} {rate:>10.0} {:>9.2} {:>9.2}",
            percentile_ms(50),
            percentile_ms(99)
        );
    }
    Ok(())
}

/// Runs `clients` closed-loop clients for `duration`. Returns the latency of each write and the
/// elapsed time.
async fn measure<S: Store>(
    stores: &[S],
    clients: usize,
    duration: Duration,
) -> anyhow::Result<(Vec<Duration>, Duration)> {
    let started_at = Instant::now();
    let next_number = Arc::new(AtomicU64::new(0));
    let spawn_client = |number: usize| {
        let mut store = stores[number % stores.len()].clone();
        let next_number = next_number.clone();
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            while started_at.elapsed() < duration {
                let request_started_at = Instant::now();
                store
                    .write(next_number.fetch_add(1, Ordering::Relaxed))
                    .await?;
                latencies.push(request_started_at.elapsed());
            }
            anyhow::Ok(latencies)
        })
    };
    let latencies = try_join_all((0..clients).map(spawn_client))
        .await?
        .into_iter()
        .collect::<anyhow::Result<Vec<_>>>()?;
    let latencies = latencies.concat();
    anyhow::ensure!(!latencies.is_empty(), "nothing was written");
    Ok((latencies, started_at.elapsed()))
}

#[derive(Clone)]
struct Etcd(Channel);

impl Store for Etcd {
    async fn write(&mut self, number: u64) -> anyhow::Result<()> {
        // The key is about as long as a pacsvault key, which consists of tenant, study, series and
        // instance.
        let key = format!(
            "main/1.2.826.0.1.3680043.2.1125.1/1.2.826.0.1.3680043.2.1125.2/1.2.826.0.1.{number}"
        );
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await.context("the connection is closed")?;
        let request = tonic::Request::new(PutRequest {
            key: key.into(),
            value: vec![0x5A; VALUE_BYTES].into(),
        });
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let _: tonic::Response<PutResponse> =
            grpc.unary(request, path, ProstCodec::default()).await?;
        Ok(())
    }
}

#[derive(Clone)]
struct Catalog {
    client: Client,
    layout: Arc<Layout>,
    profile: Profile,
    placer: Arc<Placer>,
}

impl Store for Catalog {
    async fn write(&mut self, number: u64) -> anyhow::Result<()> {
        let commit = self.commit_record(number)?;
        let outcomes = self
            .client
            .coordinator()
            .propose(vec![Command::Commit(Box::new(commit))])
            .await?;
        match &outcomes[..] {
            [Outcome::Committed { created: true, .. }] => Ok(()),
            other => bail!("unexpected commit outcome: {other:?}"),
        }
    }
}

impl Catalog {
    fn commit_record(&self, number: u64) -> anyhow::Result<CommitRecord> {
        let Self {
            client,
            layout,
            profile,
            placer,
        } = self;
        let random = u128::from(client.env().random()) << 64 | u128::from(client.env().random());
        let write_id = WriteId::new(client.env().wall(), random);
        let stripe = StripeRecord {
            stripe_bytes: stored_bytes(CONTENT_BYTES),
            salt: *write_id.0.first_chunk().expect("an id has 16 bytes"),
            shard_root: Digest::of(&random.to_be_bytes()),
            placement: placer.place(write_id, StripeIndex(0)),
            persisted: (1 << profile.code.total()) - 1,
        };
        // These placeholders represent the attributes of a CT slice, such as modality, date,
        // description, patient name and accession number.
        let attribute = |element: u32| Attribute {
            tag: 0x0008_0000 | element,
            value: "SOME ORDINARY VALUE".to_owned(),
        };
        let content_digest = Digest::of(&write_id.0);
        // Each study has 500 slices.
        let study = format!("2.25.{}.{}", layout.version, number / 500);
        let series = "1.2.826.0.1.3680043.2.1125.2";
        let key = format!("main/{study}/{series}/2.25.{}", random >> 32);
        let key: ObjectKey = key.parse()?;
        let attributes: Vec<Attribute> = (0x20..0x2C).map(attribute).collect();
        let encryptor = self.client.coordinator().keyring()?.begin_write(
            client.env().wall(),
            &key,
            write_id,
            &attributes,
            content_digest.0,
        )?;
        let (content_id, encryption) = encryptor.commit_metadata(content_digest);
        Ok(CommitRecord {
            write_id,
            key,
            size_bytes: CONTENT_BYTES,
            content_id,
            profile: profile.name.clone(),
            profile_version: profile.version,
            code: profile.code,
            layout: layout.version,
            stripes: vec![stripe],
            media_type: "application/dicom".to_owned(),
            encryption,
            strict: false,
            coordinator: client.credentials().identity().name.clone(),
        })
    }
}
