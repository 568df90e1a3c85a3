//! Compares the S3 gateway with another S3 server under the same load from curl.
//!
//! Every request must succeed, and every write uses a new key. URLs are presigned, and the signature does
//! not cover the payload. The pacsvault cluster is recreated for each round and is stopped while
//! the other server is measured.

use std::{
    env,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, ensure};
use clap::Args;
use pacsvault_harness::{Gateway, free_ports};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::{
    ceph::Ceph,
    comparison::{self, System},
    workload::{self, Row},
};
use crate::{build::Build, tools};

/// The put and get workloads: name, object size in bytes, number of objects, and number of
/// concurrent clients.
const WORKLOADS: [(&str, u64, u64, u64); 3] = [
    ("4 KiB", 4 << 10, 2000, 16),
    ("512 KiB", 512 << 10, 600, 16),
    ("32 MiB", 32 << 20, 12, 4),
];
/// The part size of the multipart upload.
const PART_BYTES: u64 = 16 << 20;
const PART_COUNT: u64 = 16;
/// The number of list requests, each for a page of up to 1,000 keys.
const LIST_REQUEST_COUNT: u64 = 40;

#[derive(Args)]
pub struct Options {
    /// URL of a running S3 server to compare with. Set `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`
    /// and, unless the region is us-east-1, `AWS_REGION`. Each round leaves a 1 GB bucket named
    /// `bench-…` on that server [default: start a Ceph radosgw with a 4+2 pool]
    #[arg(long, value_name = "URL")]
    endpoint: Option<String>,
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Also compare with the binaries in this directory
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Check that the benchmark runs, using 5% of the load; the results are not meaningful
    #[arg(long)]
    smoke: bool,
}

/// The address and credentials of an S3 server.
struct S3Endpoint {
    url: String,
    access_key_id: String,
    secret_access_key: String,
    region: String,
}

/// The target of a request within a bucket. Neither field may contain characters that need URL
/// encoding.
#[derive(Default)]
struct Target {
    /// The object key with a leading slash, or an empty string for the bucket itself.
    path: String,
    /// The query parameters, sorted by name and each preceded by `&`.
    query: String,
}

/// One round of measurements against one server, in a new bucket.
struct Round<'a> {
    endpoint: &'a S3Endpoint,
    bucket: String,
    /// The start of the round, in the format of `X-Amz-Date`.
    timestamp: String,
    /// The directory for the payload and for curl's request list.
    dir: PathBuf,
}

/// Computes HMAC-SHA256, as specified in RFC 2104.
fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let key = if key.len() > 64 {
        Sha256::digest(key).to_vec()
    } else {
        key.to_vec()
    };
    let padded = |pad: u8| {
        (0..64)
            .map(|index| key.get(index).unwrap_or(&0) ^ pad)
            .collect::<Vec<u8>>()
    };
    let inner = Sha256::new_with_prefix(padded(0x36))
        .chain_update(text)
        .finalize();
    Sha256::new_with_prefix(padded(0x5c))
        .chain_update(inner)
        .finalize()
        .to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

impl<'a> Round<'a> {
    fn begin(endpoint: &'a S3Endpoint) -> anyhow::Result<Self> {
        let timestamp = tools::output(Command::new("date").args(["-u", "+%Y%m%dT%H%M%SZ"]))?
            .trim()
            .to_owned();
        let bucket = format!("bench-{}", timestamp.to_lowercase());
        let round = Self {
            endpoint,
            bucket,
            timestamp,
            dir: tools::target_dir().join("bench-s3"),
        };
        fs::create_dir_all(&round.dir)?;
        round.write_payload(0)?;
        round.send_requests("PUT", &[Target::default()], 1)?;
        Ok(round)
    }

    /// Returns a URL that is presigned with AWS Signature Version 4, because many curl releases
    /// cannot sign S3 requests.
    fn presigned_url(&self, method: &str, target: &Target) -> String {
        let Target { path, query } = target;
        let Self {
            endpoint:
                S3Endpoint {
                    url,
                    access_key_id,
                    secret_access_key,
                    region,
                },
            bucket,
            timestamp,
            ..
        } = self;
        let url = url.trim_end_matches('/');
        let scope = format!("{}/{region}/s3/aws4_request", &timestamp[..8]);
        let host = url.rsplit('/').next().unwrap_or(url);
        let credential = scope.replace('/', "%2F");
        let query = format!(
            "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential={access_key_id}%2F{credential}&\
             X-Amz-Date={timestamp}&X-Amz-Expires=3600&X-Amz-SignedHeaders=host{query}"
        );
        let request =
            format!("{method}\n/{bucket}{path}\n{query}\nhost:{host}\n\nhost\nUNSIGNED-PAYLOAD");
        let key = scope.split('/').fold(
            format!("AWS4{secret_access_key}").into_bytes(),
            |key, part| hmac(&key, part),
        );
        let signature = hmac(
            &key,
            &format!(
                "AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{}",
                hex(&Sha256::digest(request))
            ),
        );
        format!(
            "{url}/{bucket}{path}?{query}&X-Amz-Signature={}",
            hex(&signature)
        )
    }

    fn curl(&self) -> Command {
        let mut curl = Command::new("curl");
        curl.current_dir(&self.dir).args([
            "--disable",
            "--no-progress-meter",
            "--fail",
            "--header",
            "expect:",
        ]);
        curl
    }

    /// Sends one request for each target, at most `clients` at a time. A PUT uploads the current
    /// payload. Returns one line with the status, URL and ETag of each request.
    fn send_requests(
        &self,
        method: &str,
        targets: &[Target],
        clients: u64,
    ) -> anyhow::Result<String> {
        let upload = if method == "PUT" {
            "upload-file = content\n"
        } else {
            ""
        };
        let request = |target| {
            format!(
                "url = \"{}\"\noutput = /dev/null\n{upload}",
                self.presigned_url(method, target)
            )
        };
        fs::write(
            self.dir.join("requests"),
            targets.iter().map(request).collect::<String>(),
        )?;
        let mut curl = self.curl();
        curl.args([
            "--parallel",
            "--parallel-immediate",
            "--parallel-max",
            &clients.to_string(),
            "--fail-early",
        ]);
        curl.args([
            "--write-out",
            "%{http_code} %{url} %header{etag}\n",
            "--config",
            "requests",
        ]);
        let text = tools::output(&mut curl)?;
        let success_count = text.lines().filter(|line| line.starts_with("200 ")).count();
        ensure!(
            success_count == targets.len(),
            "only {success_count} of {} requests to {} succeeded",
            targets.len(),
            self.endpoint.url
        );
        Ok(text)
    }

    /// Replaces the payload with `bytes` random bytes.
    fn write_payload(&self, bytes: u64) -> anyhow::Result<()> {
        io::copy(
            &mut File::open("/dev/urandom")?.take(bytes),
            &mut File::create(self.dir.join("content"))?,
        )?;
        Ok(())
    }

    /// Performs a multipart upload in which each part is the current payload.
    fn upload_in_parts(&self, parts: u64) -> anyhow::Result<()> {
        let post = |query: &str, body: &str| {
            let url = self.presigned_url(
                "POST",
                &Target {
                    path: "/parts".to_owned(),
                    query: query.to_owned(),
                },
            );
            tools::output(self.curl().args([
                "--header",
                "content-type: text/xml",
                "--data-binary",
                body,
                &url,
            ]))
        };
        let response = post("&uploads=", "")?;
        let upload_id = response
            .split("UploadId>")
            .nth(1)
            .context("the CreateMultipartUpload response has no upload ID")?
            .trim_end_matches("</");
        let part = |number| Target {
            path: "/parts".to_owned(),
            query: format!("&partNumber={number}&uploadId={upload_id}"),
        };
        let part_responses =
            self.send_requests("PUT", &(1..=parts).map(part).collect::<Vec<_>>(), 4)?;
        let mut parts_xml = String::new();
        for number in 1..=parts {
            let line = part_responses
                .lines()
                .find(|line| line.contains(&format!("partNumber={number}&")));
            let etag = line
                .and_then(|line| line.rsplit(' ').next())
                .context("a part has no ETag")?;
            parts_xml.push_str(&format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"
            ));
        }
        let response = post(
            &format!("&uploadId={upload_id}"),
            &format!("<CompleteMultipartUpload>{parts_xml}</CompleteMultipartUpload>"),
        )?;
        ensure!(
            response.contains("<CompleteMultipartUploadResult"),
            "the upload was not completed: {response}"
        );
        Ok(())
    }

    /// Runs every workload with its request count divided by `load_divisor`.
    fn measure(&self, load_divisor: u64) -> anyhow::Result<Vec<Row>> {
        let mut rows = Vec::new();
        for (name, bytes, count, clients) in WORKLOADS {
            self.write_payload(bytes)?;
            let count = count.div_ceil(load_divisor);
            let keys: Vec<Target> = (0..count)
                .map(|index| Target {
                    path: format!("/{bytes}-{index}"),
                    query: String::new(),
                })
                .collect();
            let (unit, units) = if bytes < 64 << 10 {
                ("request", workload::to_f64(count))
            } else {
                ("MB", workload::to_f64(count * bytes) / 1e6)
            };
            for method in ["PUT", "GET"] {
                let send = || self.send_requests(method, &keys, clients).map(drop);
                rows.push(Row::measure(
                    format!("{method} {name} x {clients}, {unit}"),
                    units,
                    send,
                )?);
            }
        }
        self.write_payload(PART_BYTES)?;
        let parts = PART_COUNT.div_ceil(load_divisor);
        let megabytes = workload::to_f64(parts * PART_BYTES) / 1e6;
        let upload = || self.upload_in_parts(parts);
        rows.push(Row::measure(
            "Multipart 16 MiB x 4, MB".to_owned(),
            megabytes,
            upload,
        )?);
        let count = LIST_REQUEST_COUNT.div_ceil(load_divisor);
        let pages = Vec::from_iter((0..count).map(|_| Target {
            path: String::new(),
            query: "&list-type=2".to_owned(),
        }));
        let list = || self.send_requests("GET", &pages, 4).map(drop);
        rows.push(Row::measure(
            "List x 4, page".to_owned(),
            workload::to_f64(count),
            list,
        )?);
        Ok(rows)
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        // A failure is harmless: the files are in the target directory, and the next round
        // overwrites them.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// Runs one round against a new pacsvault cluster with one gateway.
pub fn measure_pacsvault(binaries: &Path, load_divisor: u64) -> anyhow::Result<Vec<Row>> {
    let cluster = workload::start_cluster(binaries, 2)?;
    let port = free_ports(1)?[0];
    let access_key = tools::output(
        cluster
            .admin()
            .args(["access", "key", "create", "bench", "--json"]),
    )?;
    let access_key: Value = serde_json::from_str(&access_key)?;
    let [access_key_id, secret_access_key] = ["access_key_id", "secret_access_key"]
        .map(|name| access_key[name].as_str().unwrap_or_default().to_owned());
    let _gateway = Gateway::start(
        &cluster,
        "gateway",
        &format!("[s3]\nlisten = '127.0.0.1:{port}'"),
        "",
    )?;
    let endpoint = S3Endpoint {
        url: format!("http://127.0.0.1:{port}"),
        access_key_id,
        secret_access_key,
        region: "us-east-1".to_owned(),
    };
    Round::begin(&endpoint)?.measure(load_divisor)
}

/// Measures the other server and pacsvault alternately, and prints the comparison.
pub fn run(options: &Options) -> anyhow::Result<()> {
    ensure!(
        tools::on_path("curl"),
        "this benchmark requires curl 7.84 or later; run `apt-get install curl`"
    );
    let mut ceph = None;
    let (url, access_key_id, secret_access_key) = if let Some(url) = &options.endpoint {
        let required_variable = |name: &str| {
            env::var(name).with_context(|| format!("set {name} for the store at {url}"))
        };
        (
            url.clone(),
            required_variable("AWS_ACCESS_KEY_ID")?,
            required_variable("AWS_SECRET_ACCESS_KEY")?,
        )
    } else {
        ensure!(
            tools::on_path("radosgw"),
            "radosgw is not installed; run `apt-get install radosgw`, or select another S3 server \
             with --endpoint"
        );
        (
            ceph.insert(Ceph::start()?).serve_s3()?,
            "bench".to_owned(),
            "bench".to_owned(),
        )
    };
    let region = env::var("AWS_REGION")
        .ok()
        .filter(|_| ceph.is_none())
        .unwrap_or_else(|| "us-east-1".to_owned());
    let other = S3Endpoint {
        url,
        access_key_id,
        secret_access_key,
        region,
    };
    let load_divisor = if options.smoke { 20 } else { 1 };
    let name = options.endpoint.as_deref().unwrap_or("Ceph radosgw");
    let binaries = Build::Benchmark.bin_dir();
    let mut systems: Vec<System<'_>> = vec![
        ("", Box::new(|| measure_pacsvault(&binaries, load_divisor))),
        (
            name,
            Box::new(|| Round::begin(&other)?.measure(load_divisor)),
        ),
    ];
    if let Some(baseline) = &options.baseline {
        systems.push((
            "the baseline",
            Box::new(|| measure_pacsvault(baseline, load_divisor)),
        ));
    }
    comparison::compare("S3", options.rounds, systems).map(drop)
}
