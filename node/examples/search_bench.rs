//! Measures searches over one million synthetic studies, and the time to rebuild the search
//! database. Run it with `cargo xtask bench search`. It needs about 4 GB of disk space.
//!
//! The studies are encrypted as a gateway would encrypt them and applied to a RocksDB catalog. The
//! search database is then built from the catalog, as it would be after its loss.

mod catalog;

use std::{env, error::Error, time::Instant};

use catalog::{Catalog, FAMILY_NAMES, GIVEN_NAMES, START_TIME_MILLIS, mix, pick};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{LogIndex, WallMillis},
};
use pacsvault_ports::peer::{Find, FindLevel, Freshness};
use pacsvault_search::{
    database::Database,
    indexer::catch_up,
    query::{self, ParsedQuery},
};

fn find_request(filters: &[(u32, String)]) -> Find {
    let filters = filters
        .iter()
        .map(|(tag, value)| Attribute {
            tag: *tag,
            value: value.clone(),
        })
        .collect();
    Find {
        tenant: "main".parse().expect("the tenant name is valid"),
        level: FindLevel::Study,
        filters,
        fuzzy: false,
        order: None,
        skip_rows: 0,
        page_token: Vec::new(),
        page_size: 100,
        count: false,
        freshness: Freshness::AtLeast(LogIndex(0)),
    }
}

/// Prints the median and 99th percentile latency of 300 searches. Stops early, after at least 100
/// searches, if they take more than 10 seconds in total.
fn measure(
    database: &Database,
    name: &str,
    filters: impl Fn(u64) -> Vec<(u32, String)>,
) -> Result<(), Box<dyn Error>> {
    let mut times_ms = Vec::new();
    let mut rows = 0;
    for round in 0..300 {
        let find = find_request(&filters(mix(round + 1_000)));
        let started_at = Instant::now();
        let parsed_query = ParsedQuery::parse(&find)?;
        rows += database
            .read(|connection| query::fetch_rows(connection, &find, &parsed_query, &[], 0, 100))?
            .len();
        times_ms.push(started_at.elapsed().as_secs_f64() * 1_000.0);
        if times_ms.len() >= 100 && times_ms.iter().sum::<f64>() > 10_000.0 {
            break;
        }
    }
    times_ms.sort_by(f64::total_cmp);
    let count = times_ms.len();
    let percentile = |percent: usize| times_ms[times_ms.len() * percent / 100];
    println!(
        "{name:<34} p50 {:>8.2} ms   p99 {:>8.2} ms   {:>5} rows each",
        percentile(50),
        percentile(99),
        rows / count
    );
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir_in(
        env::args()
            .nth(1)
            .ok_or("usage: search_bench DIR [STUDIES]")?,
    )?;
    let studies: u64 = env::args()
        .nth(2)
        .map_or(Ok(1_000_000), |text| text.parse())?;
    let started_at = Instant::now();
    let mut catalog = Catalog::open(dir.path(), 1)?;
    catalog.store(0..studies)?;
    let Catalog {
        view,
        keyring,
        machine,
        ..
    } = catalog;
    view.0.flush()?;
    println!(
        "{studies} studies stored in {:.0} s",
        started_at.elapsed().as_secs_f64()
    );

    let started_at = Instant::now();
    let search = dir.path().join("search");
    std::fs::create_dir_all(&search)?;
    let database = Database::open(
        &search,
        &keyring.search_key(WallMillis(START_TIME_MILLIS), b"1")?.1,
        "node 1",
    )?;
    catch_up(&database, &view, machine.applied(), &keyring, LogIndex(0))?;
    let bytes: u64 = std::fs::read_dir(&search)?
        .flatten()
        .filter_map(|entry| Some(entry.metadata().ok()?.len()))
        .sum();
    println!(
        "search index built in {:.1} s, {} bytes per study",
        started_at.elapsed().as_secs_f64(),
        bytes / studies
    );

    measure(&database, "patient ID", |random| {
        vec![(0x0010_0020, format!("P{:07}", random % 400_000))]
    })?;
    measure(&database, "accession number", |random| {
        vec![(0x0008_0050, format!("A{:08}", random % studies))]
    })?;
    measure(&database, "one day and a modality", |random| {
        let day = format!(
            "{}{:02}{:02}",
            2014 + random % 11,
            1 + random / 11 % 12,
            1 + random / 77 % 28
        );
        vec![(0x0008_0020, day), (0x0008_0060, "CT".to_owned())]
    })?;
    measure(&database, "name prefix", |random| {
        let start: String = pick(&FAMILY_NAMES, random).chars().take(3).collect();
        vec![(0x0010_0010, format!("{start}*"))]
    })?;
    measure(&database, "family name and a digit", |random| {
        vec![(
            0x0010_0010,
            format!("{}-{}*", pick(&FAMILY_NAMES, random), random / 100 % 10),
        )]
    })?;
    measure(&database, "name substring, with matches", |random| {
        vec![(
            0x0010_0010,
            format!("*{:04}^{}", random % 7_000, pick(&GIVEN_NAMES, random)),
        )]
    })?;
    measure(&database, "name substring, no match", |_| {
        vec![(0x0010_0010, "*xyz*q*".to_owned())]
    })?;
    measure(&database, "description substring, no match", |_| {
        vec![(0x0008_1030, "*xyz*q*".to_owned())]
    })?;
    Ok(())
}
