//! Measures one replica's catalog while it grows tenfold, again and again: `cargo xtask bench growth`.
//!
//! Studies have 200 instances. Each size is measured on a store that was just opened, so its own cache is cold, though not the system's.

mod catalog;

use std::{
    env,
    error::Error,
    fs,
    time::{Duration, Instant},
};

use catalog::{Catalog, key, mixed};
use pacsvault_model::{catalog::query, limits::LIST_ROWS_MAX};
use pacsvault_ports::peer::Scope;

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

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir_in(env::args().nth(1).ok_or("usage: growth_bench DIR [INSTANCES]")?)?;
    let largest: u64 = env::args().nth(2).map_or(Ok(10 * SMALLEST), |text| text.parse())?;
    println!(
        "| instances | bytes each | lookup, p99 | listing a study, p99 | applying a seal, p99 | snapshot: pause, rest | opening | memory at most |"
    );
    let (mut stored, mut size) = (0, SMALLEST.min(largest).max(PER_STUDY));
    while size <= largest {
        let mut catalog = Catalog::open(dir.path(), PER_STUDY)?;
        catalog.store(stored..size)?;
        catalog.view.0.flush()?;
        drop(catalog);
        let (mut catalog, opening) = timed(|| Catalog::open(dir.path(), PER_STUDY))?;
        let any = |round: u64| key(mixed(round) % (size / PER_STUDY), round % PER_STUDY);
        let lookup = p99(|round| {
            let (found, took) = timed(|| query::lookup(&catalog.view, &any(round), None))?;
            found.map(|_| took).ok_or("an instance is missing".into())
        })?;
        let listing = p99(|round| {
            let key = any(SAMPLES + round);
            let study = Scope::Study(key.study().ok_or("an instance")?.clone());
            Ok(timed(|| query::list(&catalog.view, &key.tenant, &study, &[], LIST_ROWS_MAX))?.1)
        })?;
        let seal = p99(|round| catalog.store(size + round..size + round + 1))?;
        let (frozen, pause) = timed(|| catalog.view.0.freeze())?;
        let (checkpoint, snapshot) = timed(frozen)?;
        let bytes = checkpoint.files().iter().map(|file| file.len_bytes).sum::<u64>() / size;
        let status = fs::read_to_string("/proc/self/status")?;
        let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
        println!(
            "| {size} | {bytes} | {lookup:.0?} | {listing:.1?} | {seal:.0?} | {pause:.0?}, {snapshot:.1?} | {opening:.1?} | {memory} |"
        );
        (stored, size) = (size + SAMPLES, size * 10);
    }
    Ok(())
}
