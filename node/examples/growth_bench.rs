//! Measures one replica's catalog while it grows tenfold, again and again: `cargo xtask bench growth`.
//!
//! Studies have 200 instances. Each size is measured on a store that was just opened, so its own cache is cold, though not the system's.
//! `growth_bench DIR 100000000 keep` leaves the catalog in `DIR`, and goes on with what is there: filling it takes over an hour.
//! `growth_bench DIR 1000000 bucket` measures the listings of S3 in one bucket with so many keys instead.

mod catalog;

use std::{
    env,
    error::Error,
    fs, iter,
    path::Path,
    time::{Duration, Instant},
};

use catalog::{Catalog, key, mixed, seal_of};
use pacsvault_catalog::{Overlay, buckets::listing, objects};
use pacsvault_model::{
    catalog::{
        Command,
        buckets::{Change, Put},
        command::Attribute,
    },
    ids::Extent,
    limits::LIST_ROWS_MAX,
    wire::v1::{self, bucket_change::Kind},
};
use pacsvault_ports::{kv::Durability, peer::Scope};

const PER_STUDY: u64 = 200;
/// The first size that is measured.
const SMALLEST: u64 = 1_000_000;
/// Operations of each kind at each size.
const SAMPLES: u64 = 2_000;

type Timed<T> = Result<(T, Duration), Box<dyn Error>>;

fn timed<T, E: Into<Box<dyn Error>>>(work: impl FnOnce() -> Result<T, E>) -> Timed<T> {
    let began = Instant::now();
    Ok((work().map_err(Into::into)?, began.elapsed()))
}

fn p99(once: impl FnMut(u64) -> Result<Duration, Box<dyn Error>>) -> Result<Duration, Box<dyn Error>> {
    let mut all = (0..SAMPLES).map(once).collect::<Result<Vec<_>, _>>()?;
    all.sort_unstable();
    Ok(all[all.len() * 99 / 100])
}

/// Keys lie in 1,000 folders, and come in no order.
fn bucket(dir: &Path, keys: u64) -> Result<(), Box<dyn Error>> {
    let (extent, mut catalog): (Extent, _) = ("main/@bench".parse()?, Catalog::open(dir, PER_STUDY)?);
    let create = Command::Bucket(Box::new(Change { extent: extent.clone(), kind: Kind::Create(false) }));
    catalog.apply(vec![create])?;
    let name = |number: u64| format!("{:03}/{:016x}-{number}", number % 1_000, mixed(number));
    let etag = [Attribute { tag: 0x0009_1001, value: "0".repeat(32) }];
    let mut putting = Duration::ZERO;
    for first in (0..keys).step_by(500) {
        let put = |number| {
            let seal = seal_of(&catalog.keyring, number, format!("{extent}/{}", name(number)).parse()?, &etag);
            Ok(Command::Put(Box::new(Put { seal, options: v1::PutOptions::default() })))
        };
        let puts = (first..keys.min(first + 500)).map(put).collect::<Result<_, Box<dyn Error>>>()?;
        putting += catalog.apply(puts)?;
    }
    catalog.view.0.flush()?;
    drop(catalog);
    let view = Catalog::open(dir, PER_STUDY)?.view;
    let page = |asked: &v1::ListObjectsRequest| timed(|| listing::objects(&view, &extent, asked));
    let all = |mut asked: v1::ListObjectsRequest| {
        let (mut rows, began) = (0, Instant::now());
        loop {
            let listed = page(&asked)?.0;
            (rows, asked.page_token) = (rows + listed.versions.len() + listed.prefixes.len(), listed.next_page_token);
            if asked.page_token.is_empty() {
                return Ok::<_, Box<dyn Error>>(format!("{rows} in {:.1?}", began.elapsed()));
            }
        }
    };
    let folders = all(v1::ListObjectsRequest { delimiter: "/".into(), ..Default::default() })?;
    let anywhere = p99(|round| {
        let after = Some(v1::VersionName { name: name(mixed(round) % keys.max(1)), version: 0 });
        Ok(page(&v1::ListObjectsRequest { after, ..Default::default() })?.1)
    })?;
    let objects = all(v1::ListObjectsRequest::default())?;
    let versions = all(v1::ListObjectsRequest { versions: true, ..Default::default() })?;
    println!("| Keys | Apply all | List folders | List a random page, p99 | List all objects | List all versions |");
    println!("| {keys} | {putting:.1?} | {folders} | {anywhere:.1?} | {objects} | {versions} |");
    Ok(())
}

/// How many instances are there: those with the lowest numbers.
fn stored(catalog: &Catalog) -> Result<u64, Box<dyn Error>> {
    let mut range = 0..u64::from(u32::MAX);
    while range.start < range.end {
        let middle = range.start.midpoint(range.end);
        let found = objects::lookup(&catalog.view, &key(middle / PER_STUDY, middle % PER_STUDY), None)?;
        range = if found.is_some() { middle + 1..range.end } else { range.start..middle };
    }
    Ok(range.start)
}

/// As a node does at its first start with a release whose derived tables differ.
fn make_tables_again(catalog: &mut Catalog) -> Result<(), Box<dyn Error>> {
    loop {
        let mut overlay = Overlay::new(&catalog.view);
        let goes_on = catalog.machine.rebuild_derived(&mut overlay)?;
        catalog.view.0.write(overlay.into_batch(), Durability::Buffered)?;
        if !goes_on {
            return Ok(catalog.view.0.flush()?);
        }
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let (place, mode) =
        (env::args().nth(1).ok_or("usage: growth_bench DIR [INSTANCES [keep|bucket]]")?, env::args().nth(3));
    let largest: u64 = env::args().nth(2).map_or(Ok(10 * SMALLEST), |text| text.parse())?;
    let scratch = tempfile::tempdir_in(&place)?;
    let dir = match mode.as_deref() {
        None => scratch.path(),
        Some("keep") => Path::new(&place),
        Some("bucket") => return bucket(scratch.path(), largest),
        Some(other) => return Err(format!("{other} is neither keep nor bucket").into()),
    };
    println!(
        "| Instances | Bytes each | Lookup, p99 | List a study, p99 | Apply a commit, p99 | Snapshot: pause, \
         remainder | Open | Rebuild indexes | Peak memory |"
    );
    let sizes = iter::successors(Some(SMALLEST.min(largest).max(PER_STUDY)), |size| size.checked_mul(10));
    for size in sizes.take_while(|size| *size <= largest) {
        let mut catalog = Catalog::open(dir, PER_STUDY)?;
        let stored = stored(&catalog)?;
        if stored > size + size / 100 + SAMPLES {
            continue;
        }
        if catalog.machine.derived_stale() {
            make_tables_again(&mut catalog)?;
        }
        catalog.store(stored..size)?;
        catalog.view.0.flush()?;
        drop(catalog);
        let next = stored.max(size);
        let (mut catalog, opening) = timed(|| Catalog::open(dir, PER_STUDY))?;
        let any = |round: u64| key(mixed(round) % (size / PER_STUDY), round % PER_STUDY);
        let lookup = p99(|round| {
            let (found, took) = timed(|| objects::lookup(&catalog.view, &any(round), None))?;
            found.map(|_| took).ok_or("an instance is missing".into())
        })?;
        let listing = p99(|round| {
            let key = any(SAMPLES + round);
            let study = Scope::Study(key.study().ok_or("an instance")?.clone());
            Ok(timed(|| objects::list(&catalog.view, &key.tenant, &study, &[], LIST_ROWS_MAX))?.1)
        })?;
        let seal = p99(|round| catalog.store(next + round..next + round + 1))?;
        let (frozen, pause) = timed(|| catalog.view.0.freeze())?;
        let (checkpoint, snapshot) = timed(frozen)?;
        let bytes = checkpoint.files().iter().map(|file| file.len_bytes).sum::<u64>() / size;
        drop(checkpoint);
        let ((), remaking) = timed(|| make_tables_again(&mut catalog))?;
        let status = fs::read_to_string("/proc/self/status")?;
        let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
        println!(
            "| {size} | {bytes} | {lookup:.0?} | {listing:.1?} | {seal:.0?} | {pause:.0?}, {snapshot:.1?} | \
             {opening:.1?} | {remaking:.1?} | {memory} |"
        );
    }
    Ok(())
}
