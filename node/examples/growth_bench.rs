//! Measures the catalog of one replica at sizes that grow by a factor of ten. Run it with `cargo
//! xtask bench growth`.
//!
//! Each study has 200 instances. RocksDB is reopened before the measurements at each size, so its
//! own cache starts cold, but the page cache does not.
//!
//! - `growth_bench DIR 100000000 keep` keeps the catalog in `DIR` and resumes from an existing one,
//!   because filling it takes over an hour.
//! - `growth_bench DIR 1000000 bucket` instead measures S3 listings of one bucket with that many
//!   keys.

mod catalog;

use std::{
    env,
    error::Error,
    fs, iter,
    path::Path,
    time::{Duration, Instant},
};

use catalog::{Catalog, commit_record, key, mix};
use pacsvault_catalog::{Overlay, buckets::listing, objects};
use pacsvault_model::{
    catalog::{
        Command,
        buckets::{BucketChange, Put},
        command::Attribute,
    },
    ids::ObjectScope,
    limits::LIST_ROWS_MAX,
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::{kv::Durability, peer::ListScope};

const INSTANCES_PER_STUDY: u64 = 200;
/// The number of instances in the first measurement.
const INITIAL_INSTANCE_COUNT: u64 = 1_000_000;
/// The number of times that each operation is measured at each size.
const SAMPLES: u64 = 2_000;

type Timed<T> = Result<(T, Duration), Box<dyn Error>>;

fn timed<T, E: Into<Box<dyn Error>>>(work: impl FnOnce() -> Result<T, E>) -> Timed<T> {
    let started_at = Instant::now();
    Ok((work().map_err(Into::into)?, started_at.elapsed()))
}

fn p99(
    sample: impl FnMut(u64) -> Result<Duration, Box<dyn Error>>,
) -> Result<Duration, Box<dyn Error>> {
    let mut samples = (0..SAMPLES).map(sample).collect::<Result<Vec<_>, _>>()?;
    samples.sort_unstable();
    Ok(samples[samples.len() * 99 / 100])
}

/// Measures S3 listings of a bucket whose keys are spread over 1,000 prefixes and inserted in
/// random order.
fn bench_bucket(dir: &Path, key_count: u64) -> Result<(), Box<dyn Error>> {
    let scope: ObjectScope = "main/@bench".parse()?;
    let mut catalog = Catalog::open(dir, INSTANCES_PER_STUDY)?;
    let create = Command::Bucket(Box::new(BucketChange {
        scope: scope.clone(),
        kind: Kind::Create(false),
    }));
    catalog.apply(vec![create])?;
    let name = |number: u64| format!("{:03}/{:016x}-{number}", number % 1_000, mix(number));
    let etag = [Attribute {
        tag: 0x0009_1001,
        value: "0".repeat(32),
    }];
    let mut put_duration = Duration::ZERO;
    for first in (0..key_count).step_by(500) {
        let put = |number| {
            let commit = commit_record(
                &catalog.keyring,
                number,
                format!("{scope}/{}", name(number)).parse()?,
                &etag,
            );
            Ok(Command::Put(Box::new(Put {
                commit,
                options: v1::PutOptions::default(),
            })))
        };
        let puts = (first..key_count.min(first + 500))
            .map(put)
            .collect::<Result<_, Box<dyn Error>>>()?;
        put_duration += catalog.apply(puts)?;
    }
    catalog.view.0.flush()?;
    drop(catalog);
    let view = Catalog::open(dir, INSTANCES_PER_STUDY)?.view;
    let list_page =
        |request: &v1::ListObjectsRequest| timed(|| listing::objects(&view, &scope, request));
    let list_all = |mut request: v1::ListObjectsRequest| {
        let mut rows = 0;
        let started_at = Instant::now();
        loop {
            let (page, _) = list_page(&request)?;
            rows += page.versions.len() + page.prefixes.len();
            request.page_token = page.next_page_token;
            if request.page_token.is_empty() {
                return Ok::<_, Box<dyn Error>>(format!("{rows} in {:.1?}", started_at.elapsed()));
            }
        }
    };
    let folders = list_all(v1::ListObjectsRequest {
        delimiter: "/".into(),
        ..Default::default()
    })?;
    let random_page_p99 = p99(|round| {
        let after = Some(v1::VersionName {
            name: name(mix(round) % key_count.max(1)),
            version: 0,
        });
        Ok(list_page(&v1::ListObjectsRequest {
            after,
            ..Default::default()
        })?
        .1)
    })?;
    let objects = list_all(v1::ListObjectsRequest::default())?;
    let versions = list_all(v1::ListObjectsRequest {
        versions: true,
        ..Default::default()
    })?;
    println!(
        "| Keys | Apply all | List folders | List a random page, p99 | List all objects | List \
         all versions |"
    );
    println!(
        "| {key_count} | {put_duration:.1?} | {folders} | {random_page_p99:.1?} | {objects} | \
         {versions} |"
    );
    Ok(())
}

/// Returns the number of stored instances. They are numbered consecutively from 0, so a binary
/// search finds the count.
fn count_instances(catalog: &Catalog) -> Result<u64, Box<dyn Error>> {
    let mut range = 0..u64::from(u32::MAX);
    while range.start < range.end {
        let middle = range.start.midpoint(range.end);
        let found = objects::lookup(
            &catalog.view,
            &key(middle / INSTANCES_PER_STUDY, middle % INSTANCES_PER_STUDY),
            None,
        )?;
        range = if found.is_some() {
            middle + 1..range.end
        } else {
            range.start..middle
        };
    }
    Ok(range.start)
}

/// Rebuilds the derived tables, as a node does when it first starts with a release that changes
/// them.
fn rebuild_derived_tables(catalog: &mut Catalog) -> Result<(), Box<dyn Error>> {
    loop {
        let mut overlay = Overlay::new(&catalog.view);
        let has_more = catalog.machine.rebuild_derived(&mut overlay)?;
        catalog
            .view
            .0
            .write(overlay.into_batch(), Durability::Buffered)?;
        if !has_more {
            return Ok(catalog.view.0.flush()?);
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let base_dir = env::args()
        .nth(1)
        .ok_or("usage: growth_bench DIR [INSTANCES [keep|bucket]]")?;
    let mode = env::args().nth(3);
    let largest_size: u64 = env::args()
        .nth(2)
        .map_or(Ok(10 * INITIAL_INSTANCE_COUNT), |text| text.parse())?;
    let scratch = tempfile::tempdir_in(&base_dir)?;
    let dir = match mode.as_deref() {
        None => scratch.path(),
        Some("keep") => Path::new(&base_dir),
        Some("bucket") => return bench_bucket(scratch.path(), largest_size),
        Some(other) => return Err(format!("{other} is neither keep nor bucket").into()),
    };
    println!(
        "| Instances | Bytes each | Lookup, p99 | List a study, p99 | Apply a commit, p99 | \
         Snapshot: pause, remainder | Open | Rebuild indexes | Peak memory |"
    );
    let sizes = iter::successors(
        Some(
            INITIAL_INSTANCE_COUNT
                .min(largest_size)
                .max(INSTANCES_PER_STUDY),
        ),
        |size| size.checked_mul(10),
    );
    for size in sizes.take_while(|size| *size <= largest_size) {
        let mut catalog = Catalog::open(dir, INSTANCES_PER_STUDY)?;
        let stored_count = count_instances(&catalog)?;
        if stored_count > size + size / 100 + SAMPLES {
            continue;
        }
        if catalog.machine.needs_derived_rebuild() {
            rebuild_derived_tables(&mut catalog)?;
        }
        catalog.store(stored_count..size)?;
        catalog.view.0.flush()?;
        drop(catalog);
        let next = stored_count.max(size);
        let (mut catalog, open_duration) = timed(|| Catalog::open(dir, INSTANCES_PER_STUDY))?;
        let random_key = |round: u64| {
            key(
                mix(round) % (size / INSTANCES_PER_STUDY),
                round % INSTANCES_PER_STUDY,
            )
        };
        let lookup = p99(|round| {
            let (found, elapsed) =
                timed(|| objects::lookup(&catalog.view, &random_key(round), None))?;
            found
                .map(|_| elapsed)
                .ok_or("an instance is missing".into())
        })?;
        let listing = p99(|round| {
            let key = random_key(SAMPLES + round);
            let study = ListScope::Study(key.study().ok_or("an instance")?.clone());
            Ok(timed(|| objects::list(&catalog.view, &key.tenant, &study, &[], LIST_ROWS_MAX))?.1)
        })?;
        let commit_p99 = p99(|round| catalog.store(next + round..next + round + 1))?;
        let (create_checkpoint, pause) = timed(|| catalog.view.0.freeze())?;
        let (checkpoint, snapshot) = timed(create_checkpoint)?;
        let bytes = checkpoint
            .files()
            .iter()
            .map(|file| file.len_bytes)
            .sum::<u64>()
            / size;
        drop(checkpoint);
        let ((), rebuild_duration) = timed(|| rebuild_derived_tables(&mut catalog))?;
        let status = fs::read_to_string("/proc/self/status")?;
        let memory = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))
            .unwrap_or_default()
            .trim();
        println!(
            "| {size} | {bytes} | {lookup:.0?} | {listing:.1?} | {commit_p99:.0?} | {pause:.0?}, \
             {snapshot:.1?} | {open_duration:.1?} | {rebuild_duration:.1?} | {memory} |"
        );
    }
    Ok(())
}
