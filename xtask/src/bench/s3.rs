//! Compares the S3 gateway with another S3 server under the same load from curl.
//!
//! **Invariants.** The two servers are measured in alternating rounds, and their medians are compared. Every request must
//! succeed, and every write uses a new key. URLs are presigned, without the payload. The pacsvault cluster is recreated for
//! each round and is stopped while the other server is measured.

use std::{
    env,
    fs::{self, File},
    io::{self, Read},
    path::PathBuf,
    process::Command,
    time::Instant,
};

use anyhow::{Context, ensure};
use clap::Args;
use pacsvault_harness::{Gateway, free_ports};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{ceph::Ceph, workload};
use crate::tools;

/// Name, bytes of each object, how many, and clients at once.
const OBJECTS: [(&str, u64, u64, u64); 3] =
    [("4 KiB", 4 << 10, 2000, 16), ("512 KiB", 512 << 10, 600, 16), ("32 MiB", 32 << 20, 12, 4)];
/// Of the upload in parts.
const PART_BYTES: u64 = 16 << 20;
const PARTS: u64 = 16;
/// Pages of up to 1,000 keys that are asked for.
const LISTINGS: u64 = 40;

/// Whom to measure, and how long.
#[derive(Args)]
pub struct Options {
    /// URL of a running S3 server to compare with. Set `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and, unless the
    /// region is us-east-1, `AWS_REGION`. Each round leaves a 1 GB bucket named `bench-…` on that server [default:
    /// start a Ceph radosgw with a 4+2 pool]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Check that the benchmark runs, using 5% of the load; the results are not meaningful
    #[arg(long)]
    smoke: bool,
}

/// One side.
struct Store {
    url: String,
    id: String,
    secret: String,
    region: String,
}

/// What is asked for, below a bucket: a path, and a query in the order of its names. Neither has a letter that must be escaped.
type Target = (String, String);

/// A new bucket in a store, and files to send.
struct Round<'a> {
    store: &'a Store,
    bucket: String,
    /// When it began, as signatures have it.
    time: String,
    dir: PathBuf,
}

/// SPEC: RFC 2104.
fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = if key.len() > 64 { Sha256::digest(key).to_vec() } else { key.to_vec() };
    let padded = |pad: u8| (0..64).map(|at| key.get(at).unwrap_or(&0) ^ pad).collect::<Vec<u8>>();
    let inner = Sha256::new_with_prefix(padded(0x36)).chain_update(text).finalize();
    Sha256::new_with_prefix(padded(0x5c)).chain_update(inner).finalize().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl<'a> Round<'a> {
    fn begin(store: &'a Store) -> anyhow::Result<Self> {
        let time = tools::output(Command::new("date").args(["-u", "+%Y%m%dT%H%M%SZ"]))?.trim().to_owned();
        let bucket = format!("bench-{}", time.to_lowercase());
        let round = Self { store, bucket, time, dir: tools::target().join("bench-s3") };
        fs::create_dir_all(&round.dir)?;
        round.fill(0)?;
        round.load("PUT", &[Target::default()], 1)?;
        Ok(round)
    }

    /// A presigned URL. Many releases of curl cannot sign for S3 themselves.
    fn signed(&self, method: &str, (path, query): &Target) -> String {
        let Self { store: Store { url, id, secret, region }, bucket, time, .. } = self;
        let (url, scope) = (url.trim_end_matches('/'), format!("{}/{region}/s3/aws4_request", &time[..8]));
        let (host, credential) = (url.rsplit('/').next().unwrap_or(url), scope.replace('/', "%2F"));
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={id}%2F{credential}&X-Amz-Date={time}&\
             X-Amz-Expires=3600&X-Amz-SignedHeaders=host{query}"
        );
        let request = format!("{method}\n/{bucket}{path}\n{query}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD");
        let key = scope.split('/').fold(format!("AWS4{secret}").into_bytes(), |key, part| hmac(&key, part));
        let signature = hmac(&key, &format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hex(&Sha256::digest(request))));
        format!("{url}/{bucket}{path}?{query}&X-Amz-Signature={}", hex(&signature))
    }

    fn curl(&self) -> Command {
        let mut curl = Command::new("curl");
        curl.current_dir(&self.dir).args(["--disable", "--no-progress-meter", "--fail", "--header", "expect:"]);
        curl
    }

    /// Returns a line with URL and ETag for each request, and the requests per second. A put sends what was filled in last.
    fn load(&self, method: &str, targets: &[Target], clients: u64) -> anyhow::Result<(String, f64)> {
        let upload = if method == "PUT" { "upload-file = content\n" } else { "" };
        let request = |target| format!("url = \"{}\"\noutput = /dev/null\n{upload}", self.signed(method, target));
        fs::write(self.dir.join("requests"), targets.iter().map(request).collect::<String>())?;
        let mut curl = self.curl();
        curl.args(["--parallel", "--parallel-immediate", "--parallel-max", &clients.to_string(), "--fail-early"]);
        curl.args(["--write-out", "%{http_code} %{url} %header{etag}\n", "--config", "requests"]);
        let began = Instant::now();
        let text = tools::output(&mut curl)?;
        let rate = workload::float(targets.len() as u64) / began.elapsed().as_secs_f64();
        let good = text.lines().filter(|line| line.starts_with("200 ")).count();
        ensure!(good == targets.len(), "only {good} of {} requests to {} succeeded", targets.len(), self.store.url);
        Ok((text, rate))
    }

    fn fill(&self, bytes: u64) -> anyhow::Result<()> {
        io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut File::create(self.dir.join("content"))?)?;
        Ok(())
    }

    /// MB/s from the first request to the answer to the last.
    fn multipart(&self, parts: u64) -> anyhow::Result<f64> {
        self.fill(PART_BYTES)?;
        let began = Instant::now();
        let post = |query: &str, body: &str| {
            let url = self.signed("POST", &("/parts".to_owned(), query.to_owned()));
            tools::output(self.curl().args(["--header", "content-type: text/xml", "--data-binary", body, &url]))
        };
        let answer = post("&uploads=", "")?;
        let id = answer
            .split("UploadId>")
            .nth(1)
            .context("the CreateMultipartUpload response has no upload ID")?
            .trim_end_matches("</");
        let part = |number| ("/parts".to_owned(), format!("&partNumber={number}&uploadId={id}"));
        let (told, _) = self.load("PUT", &(1..=parts).map(part).collect::<Vec<_>>(), 4)?;
        let mut list = String::new();
        for number in 1..=parts {
            let line = told.lines().find(|line| line.contains(&format!("partNumber={number}&")));
            let etag = line.and_then(|line| line.rsplit(' ').next()).context("a part has no ETag")?;
            list.push_str(&format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"));
        }
        let answer =
            post(&format!("&uploadId={id}"), &format!("<CompleteMultipartUpload>{list}</CompleteMultipartUpload>"))?;
        ensure!(answer.contains("<CompleteMultipartUploadResult"), "the upload was not completed: {answer}");
        Ok(workload::float(parts * PART_BYTES) / 1e6 / began.elapsed().as_secs_f64())
    }

    /// The name of each case, and its figure.
    fn measure(&self, share: u64) -> anyhow::Result<Vec<(String, f64)>> {
        let mut rows = Vec::new();
        for (name, bytes, count, clients) in OBJECTS {
            self.fill(bytes)?;
            let keys: Vec<Target> =
                (0..count.div_ceil(share)).map(|at| (format!("/{bytes}-{at}"), String::new())).collect();
            let (unit, each) =
                if bytes < 64 << 10 { ("requests/s", 1.0) } else { ("MB/s", workload::float(bytes) / 1e6) };
            for method in ["PUT", "GET"] {
                let (_, rate) = self.load(method, &keys, clients)?;
                rows.push((format!("{method} {name} x {clients}, {unit}"), rate * each));
            }
        }
        rows.push(("Multipart 16 MiB x 4, MB/s".to_owned(), self.multipart(PARTS.div_ceil(share))?));
        let pages = (0..LISTINGS.div_ceil(share)).map(|_| (String::new(), "&list-type=2".to_owned()));
        let (_, rate) = self.load("GET", &pages.collect::<Vec<_>>(), 4)?;
        rows.push(("List 1,000 keys x 4, pages/s".to_owned(), rate));
        Ok(rows)
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        // What stays is in the target folder, and the next round writes over it.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn ours(share: u64) -> anyhow::Result<Vec<(String, f64)>> {
    let (cluster, port) = (workload::cluster(2)?, free_ports(1)?[0]);
    let made = tools::output(cluster.admin().args(["access-key", "create", "bench", "--json"]))?;
    let made: Value = serde_json::from_str(&made)?;
    let [id, secret] =
        ["access_key_id", "secret_access_key"].map(|name| made[name].as_str().unwrap_or_default().to_owned());
    let _gateway = Gateway::start(&cluster, "gateway", "", &format!("[s3]\nlisten = \"127.0.0.1:{port}\"\n"))?;
    let store = Store { url: format!("http://127.0.0.1:{port}"), id, secret, region: "us-east-1".to_owned() };
    Round::begin(&store)?.measure(share)
}

/// Both in turn.
pub fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(tools::on_path("curl"), "this benchmark requires curl 7.84 or later; run `apt-get install curl`");
    let mut ceph = None;
    let (url, id, secret) = if let Some(url) = &options.endpoint {
        let set = |name: &str| env::var(name).with_context(|| format!("set {name} for the store at {url}"));
        (url.clone(), set("AWS_ACCESS_KEY_ID")?, set("AWS_SECRET_ACCESS_KEY")?)
    } else {
        ensure!(
            tools::on_path("radosgw"),
            "radosgw is not installed; run `apt-get install radosgw`, or select another S3 server with --endpoint"
        );
        (ceph.insert(Ceph::start()?).serve_s3()?, "bench".to_owned(), "bench".to_owned())
    };
    let region = env::var("AWS_REGION").ok().filter(|_| ceph.is_none()).unwrap_or_else(|| "us-east-1".to_owned());
    let (other, share) = (Store { url, id, secret, region }, if options.smoke { 20 } else { 1 });
    let (mut us, mut them) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        them.push(Round::begin(&other)?.measure(share)?);
        us.push(ours(share)?);
    }
    let name = options.endpoint.as_deref().unwrap_or("Ceph radosgw (4+2)");
    println!(
        "\n## S3 comparison with {name}: 3 sites x 2 nodes, 4+2, one gateway; median of {} alternating rounds",
        options.rounds
    );
    println!("{:32} {:>9} {:>9} {:>7}", "Workload (size x clients)", "pacsvault", "Other", "Ratio");
    for (at, (case, _)) in us.first().into_iter().flatten().enumerate() {
        let [our, their] = [&us, &them].map(|rounds| workload::median(rounds.iter().map(|rows| rows[at].1).collect()));
        println!("{case:32} {our:9.1} {their:9.1} {:7.2}", our / their);
    }
    Ok(())
}
