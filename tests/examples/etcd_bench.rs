//! Puts into etcd beside catalog commits of three fresh nodes, both measured by N clients, each of which waits for its answer before
//! it sends the next. See `tests/etcd_bench.sh`, which starts the members of etcd.
//!
//! Of pacsvault two kinds: seals of new instances with attributes, about as many bytes as the values that etcd gets and indexed several
//! times over, and `pacsvault bench metadata`, whose commits go through the log and change nothing. The seals claim shards that were
//! never sent: only the catalog is measured. For a cluster that is thrown away.
//!
//! usage: etcd_bench ENDPOINTS|DIR CLIENTS SECONDS, as in `http://127.0.0.1:2379 1,64,256 10` or `/tmp/cluster 1,64,256 10`
#![allow(clippy::cast_precision_loss, reason = "rates are shown without decimals")]

use std::{
    path::Path,
    sync::{
        Arc, LazyLock,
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
use pacsvault_keys::{Keyring, RootKey};
use pacsvault_model::{
    catalog::{Command, CommitRecord, Outcome, StripeRecord, command::Attribute},
    encryption::stored_bytes,
    ids::{ClusterId, Digest, ObjectKey, StripeIndex, WriteId},
    layout::{Layout, Profile, placement::Placer},
};
use pacsvault_runtime::allocator::Allocator;
use tonic::{
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// As in our programs. It serves the clients of both stores.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// Bytes of a value in etcd: those of a sealed record of one stripe.
const VALUE_BYTES: usize = 600;
/// Keys of nobody: the catalog cannot tell.
static KEYS: LazyLock<Keyring> = LazyLock::new(|| Keyring::first(ClusterId([0; 16]), &RootKey::new([1; 32])));
/// Bytes of a CT slice.
const CONTENT_BYTES: u64 = 526_000;
/// Clients that share a connection, as etcd's own benchmark advises for many clients.
const CLIENTS_PER_CONNECTION: usize = 16;

/// `etcdserverpb.PutRequest`, the fields used here.
#[derive(Clone, PartialEq, prost::Message)]
struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// `etcdserverpb.PutResponse`, of which nothing is needed.
#[derive(Clone, PartialEq, prost::Message)]
struct PutResponse {}

/// Something that clients write to, over one connection.
trait Store: Clone + Send + 'static {
    /// Writes one thing under a number that nobody else has.
    fn write(&mut self, number: u64) -> impl Future<Output = anyhow::Result<()>> + Send;
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [place, clients, seconds] = &arguments[..] else { bail!("usage: etcd_bench ENDPOINTS|DIR CLIENTS SECONDS") };
    if place.starts_with("http") {
        let endpoints: Vec<&str> = place.split(',').collect();
        let connect = async |number: usize| {
            let endpoint = Endpoint::from_shared(endpoints[number % endpoints.len()].to_owned())?.tcp_nodelay(true);
            Ok(Etcd(endpoint.connect().await.context("cannot connect to etcd")?))
        };
        return table(clients, seconds, "puts/s", connect).await;
    }
    let mut cluster = Cluster::prepare(&pacsvault_testkit::cluster::bin_dir()?, Path::new(place), 3, 1)?;
    cluster.start(|_| true)?;
    cluster.form()?;
    // It would miss the shards of the seals, and repair would be measured with them.
    cluster.until(Duration::from_secs(60), "the first comparison of each volume with the catalog", || {
        let is_done = |line: &str| line.starts_with("pacsvault_reconcile_passes_total") && !line.ends_with(" 0");
        Ok(cluster
            .nodes
            .iter()
            .all(|node| http_get(&node.ops, "/metrics").is_ok_and(|(_, text)| text.lines().any(is_done))))
    })?;
    let config = Config::try_from(Settings::from_file(&cluster.dir.join("client.toml"))?)?;
    println!("Commits of new instances:");
    let connect = async |_| {
        let client = Client::connect(config.clone())?;
        // Connects now, as etcd's clients do before they are measured.
        let layout = client.layout().await?;
        let profile = layout.profiles.get(&layout.default_profile).context("no default profile")?.clone();
        let placer = Arc::new(Placer::new(&layout, &profile, &std::collections::BTreeSet::new())?);
        Ok(Catalog { client, layout, profile, placer })
    };
    table(clients, seconds, "commits/s", connect).await?;
    println!("No-op log entries:");
    let mut command = cluster.client();
    command.args(["bench", "metadata", "--clients", clients, "--duration", &format!("{seconds}s")]);
    print!("{}", output(&mut command)?);
    Ok(())
}

/// Measures with so many clients at a time, and prints a line for each number.
async fn table<S: Store>(
    clients: &str,
    seconds: &str,
    unit: &str,
    connect: impl AsyncFn(usize) -> anyhow::Result<S>,
) -> anyhow::Result<()> {
    let seconds: u64 = seconds.parse().context("SECONDS must be a number")?;
    println!("{:>8} {unit:>10} {:>9} {:>9}", "clients", "p50 ms", "p99 ms");
    for clients in clients.split(',') {
        let clients: usize = clients.parse().context("CLIENTS must be numbers")?;
        let mut stores = Vec::new();
        for number in 0..clients.div_ceil(CLIENTS_PER_CONNECTION) {
            stores.push(connect(number).await?);
        }
        // The first second warms up and is not counted.
        measure(&stores, clients, Duration::from_secs(1)).await?;
        let (mut latencies, took) = measure(&stores, clients, Duration::from_secs(seconds)).await?;
        latencies.sort_unstable();
        let at = |percent: usize| latencies[(latencies.len() - 1) * percent / 100].as_secs_f64() * 1e3;
        let rate = latencies.len() as f64 / took.as_secs_f64();
        println!("{clients:>8} {rate:>10.0} {:>9.2} {:>9.2}", at(50), at(99));
    }
    Ok(())
}

async fn measure<S: Store>(
    stores: &[S],
    clients: usize,
    length: Duration,
) -> anyhow::Result<(Vec<Duration>, Duration)> {
    let (began, next) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let client = |number: usize| {
        let (mut store, next) = (stores[number % stores.len()].clone(), next.clone());
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            while began.elapsed() < length {
                let began = Instant::now();
                store.write(next.fetch_add(1, Ordering::Relaxed)).await?;
                latencies.push(began.elapsed());
            }
            anyhow::Ok(latencies)
        })
    };
    let latencies = try_join_all((0..clients).map(client)).await?.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let latencies = latencies.concat();
    anyhow::ensure!(!latencies.is_empty(), "nothing was written");
    Ok((latencies, began.elapsed()))
}

#[derive(Clone)]
struct Etcd(Channel);

impl Store for Etcd {
    async fn write(&mut self, number: u64) -> anyhow::Result<()> {
        // Keys as long as ours: tenant, study, series and instance.
        let key = format!("main/1.2.826.0.1.3680043.2.1125.1/1.2.826.0.1.3680043.2.1125.2/1.2.826.0.1.{number}");
        let mut grpc = Grpc::new(self.0.clone());
        grpc.ready().await.context("the connection is closed")?;
        let request = tonic::Request::new(PutRequest { key: key.into(), value: vec![0x5A; VALUE_BYTES].into() });
        let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
        let _: tonic::Response<PutResponse> = grpc.unary(request, path, ProstCodec::default()).await?;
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
        let seal = self.seal(number)?;
        let outcomes = self.client.coordinator().propose(vec![Command::Commit(Box::new(seal))]).await?;
        match &outcomes[..] {
            [Outcome::Sealed { first: true, .. }] => Ok(()),
            other => bail!("a seal answered {other:?}"),
        }
    }
}

impl Catalog {
    fn seal(&self, number: u64) -> anyhow::Result<CommitRecord> {
        let Self { client, layout, profile, placer } = self;
        let random = u128::from(client.env().random()) << 64 | u128::from(client.env().random());
        let instance = WriteId::new(client.env().wall(), random);
        let stripe = StripeRecord {
            stripe_bytes: stored_bytes(CONTENT_BYTES),
            salt: *instance.0.first_chunk().expect("an id has 16 bytes"),
            shard_root: Digest::of(&random.to_be_bytes()),
            placement: placer.place(instance, StripeIndex(0)),
            persisted: (1 << profile.code.total()) - 1,
        };
        // What a CT slice brings: modality, date, description, patient's name and id, accession number and the like.
        let attribute =
            |element: u32| Attribute { tag: 0x0008_0000 | element, value: "SOME ORDINARY VALUE".to_owned() };
        let content = Digest::of(&instance.0);
        // Every run its own studies, of 500 slices each.
        let (study, series) = (format!("2.25.{}.{}", layout.version, number / 500), "1.2.826.0.1.3680043.2.1125.2");
        let key = format!("main/{study}/{series}/2.25.{}", random >> 32);
        let (key, attributes): (ObjectKey, Vec<Attribute>) = (key.parse()?, (0x20..0x2C).map(attribute).collect());
        let writing = KEYS.begin(client.env().wall(), (&key, instance), &attributes, content.0)?;
        let (content_id, encryption) = writing.describe(content);
        Ok(CommitRecord {
            write_id: instance,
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
