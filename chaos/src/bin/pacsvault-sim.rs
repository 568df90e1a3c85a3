//! Runs seeds of the whole-cluster simulation and prints what failed and what was covered.

use std::{
    io::{self, Write as _},
    time::{Duration, Instant},
};

use clap::Parser;
use pacsvault_chaos::{
    bugs,
    coverage::{FULL_COVERAGE_SEEDS, gaps},
    exec::Sim,
    minimize,
    progress::Progress,
    run::{Report, coverage, git_commit, replay_command, run, run_many, trace_last_second},
    scenario::{PlantedBug, Scenario, key_name, overrides::Overrides},
    trace::{Filter, LEGEND, render, tail},
};
use pacsvault_model::units::parse_duration;

/// The simulator uses mimalloc for speed, because a run makes millions of small allocations and
/// frees them in arbitrary order.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const DEFAULT_SEEDS: u64 = 200;

/// Simulate a cluster under faults for each seed, and check its invariants
#[derive(Debug, Parser)]
#[command(name = "cargo xtask sim", version, after_long_help = LEGEND)]
struct Args {
    /// Number of seeds to run [default: 200, or each bug's own limit with --bugs]
    #[arg(long)]
    seeds: Option<u64>,
    /// First seed to run
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Run a single seed and print its scenario
    #[arg(long)]
    seed: Option<u64>,
    /// Print a trace of the run; `--help` explains the format
    #[arg(long, requires = "seed")]
    trace: bool,
    /// Most detailed level of the nodes' log messages in the trace; see --all and --kind log
    #[arg(long, default_value = "info")]
    log_level: tracing_subscriber::filter::LevelFilter,
    /// Enable each named planted bug in turn (all bugs if none is named), and print how many seeds
    /// it takes to detect it
    #[arg(long, value_name = "NAME", num_args = 0.., conflicts_with_all = ["seed", "bug"])]
    bugs: Option<Vec<PlantedBug>>,
    /// Reduce a failing run to fewer faults, clients, keys and nodes, and a shorter time
    #[arg(long = "minimize", id = "minimize", requires = "seed")]
    minimize: bool,
    /// Maximum number of runs for --minimize
    #[arg(long, default_value_t = 300)]
    budget: u32,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
    /// Number of simulations to run in parallel
    #[arg(long, default_value_t = std::thread::available_parallelism().map_or(2, usize::from))]
    threads: usize,
    /// Stop after this many failing seeds.
    #[arg(long, default_value_t = 5)]
    failures: usize,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    trace_filter: TraceFilterArgs,
}

/// Options that filter the trace.
#[derive(Debug, Clone, clap::Args)]
struct TraceFilterArgs {
    /// Show only the trace events of these nodes or clients, for example a-0,client-2
    #[arg(long, value_delimiter = ',')]
    node: Vec<String>,
    /// Show only trace events of these kinds, for example deliver,put-shard,fault
    #[arg(long, value_delimiter = ',')]
    kind: Vec<String>,
    /// Show only this period before the first violation or the end of the run, for example 2s
    #[arg(long, value_parser = parse_duration)]
    last: Option<Duration>,
    /// Show only the trace events of the key with this number
    #[arg(long)]
    key: Option<usize>,
    /// Include background events, such as Raft messages and heartbeats, in the trace
    #[arg(long)]
    all: bool,
}

impl TraceFilterArgs {
    fn filter(&self) -> Filter {
        Filter {
            nodes: self.node.clone(),
            kinds: self.kind.clone(),
            last: self.last,
            key: self.key.map(|key| key_name(key).to_string()),
            all: self.all,
        }
    }
}

fn main() -> std::process::ExitCode {
    let args = Args::parse();
    let failed = match (args.seed, &args.bugs) {
        (_, Some(bugs)) => !search_bugs(&args, bugs),
        (Some(seed), None) if args.minimize => minimize_seed(&args, seed),
        (Some(seed), None) => run_seed(&args, seed),
        (None, None) => run_batch(&args),
    };
    if failed {
        std::process::ExitCode::FAILURE
    } else {
        std::process::ExitCode::SUCCESS
    }
}

/// Runs one seed, and returns whether it failed.
fn run_seed(args: &Args, seed: u64) -> bool {
    if args.trace {
        // Interleave the nodes' log messages with the trace events.
        let level = args.log_level;
        tracing_subscriber::fmt()
            .with_writer(|| TraceLogWriter)
            .without_time()
            .with_ansi(false)
            .with_max_level(level)
            .init();
    }
    let scenario = args.overrides.draw(seed);
    if !args.json {
        println!("{scenario:#?}");
    }
    let started_at = Instant::now();
    let report = run(&scenario, args.trace);
    let elapsed = started_at.elapsed();
    if args.trace {
        print_trace(&report, &args.trace_filter.filter());
    }
    print_results(args, std::slice::from_ref(&report), elapsed)
}

fn print_trace(report: &Report, filter: &Filter) {
    let mut out = io::stdout().lock();
    render(&report.events, filter, |line| {
        // Exit quietly if the reader, for example `head`, has closed the pipe.
        if writeln!(out, "{line}").is_err() {
            std::process::exit(0);
        }
    });
}

/// Searches for planted bugs, and returns whether all were detected.
fn search_bugs(args: &Args, bugs: &[PlantedBug]) -> bool {
    // Many bugs cause a panic, which is reported as a violation. Suppress the default panic output.
    std::panic::set_hook(Box::new(|_| {}));
    println!("| Bug | Seeds to detect | Violation |\n|---|---:|---|");
    bugs::search(bugs, args.seeds, args.threads, &|result| {
        println!("{result}")
    })
}

/// Runs a batch of seeds, and returns whether the batch failed.
fn run_batch(args: &Args) -> bool {
    let seeds = args.seeds.unwrap_or(DEFAULT_SEEDS);
    let scenarios: Vec<Scenario> = (args.from..args.from + seeds)
        .map(|seed| args.overrides.draw(seed))
        .collect();
    let progress = Progress::new(seeds);
    let started_at = Instant::now();
    let reports = run_many(&scenarios, args.threads, args.failures, &|report| {
        progress.record_run(
            !report.passed(),
            format_failure(report, &args.overrides, "").as_deref(),
        );
    });
    progress.finish();
    print_results(args, &reports, started_at.elapsed())
}

/// Minimizes the run of `seed`, and returns whether that run fails.
fn minimize_seed(args: &Args, seed: u64) -> bool {
    let minimized = minimize::minimize(
        seed,
        &args.overrides,
        args.budget,
        &mut |runs, budget, description, best| {
            eprintln!("[{runs}/{budget}] {description:<22} smallest so far: --seed {seed}{best}");
        },
    );
    let Some(minimized) = minimized else {
        println!("Seed {seed} passes, so there is nothing to minimize.");
        return false;
    };
    println!("{:#?}", minimized.overrides.draw(seed));
    println!(
        "Reduced the run from {} faults to {} in {} attempts.",
        minimized.fault_counts.0, minimized.fault_counts.1, minimized.runs
    );
    let trace_tail = if args.trace {
        String::new()
    } else {
        tail(&minimized.report.events)
    };
    if args.trace {
        print_trace(&minimized.report, &args.trace_filter.filter());
    }
    if let Some(message) = format_failure(&minimized.report, &minimized.overrides, &trace_tail) {
        println!("{message}");
    }
    true
}

/// Formats the violations of a run, `trace_tail` and the replay command. Returns `None` if the run
/// passed.
fn format_failure(report: &Report, overrides: &Overrides, trace_tail: &str) -> Option<String> {
    if report.passed() {
        return None;
    }
    let violations: String = report
        .violations
        .iter()
        .map(|violation| format!("  - {violation}\n"))
        .collect();
    let replay = replay_command(report.seed, overrides);
    let seed = report.seed;
    let hash = report.hash;
    Some(format!(
        "Seed {seed} FAILED (trace hash {hash:016x}):\n{violations}{trace_tail}  Replay: {replay}"
    ))
}

/// Prints the results, and returns whether a run failed or a coverage requirement was not met.
fn print_results(args: &Args, reports: &[Report], elapsed: Duration) -> bool {
    let failed: Vec<&Report> = reports.iter().filter(|report| !report.passed()).collect();
    // The coverage requirements apply only to large batches of unmodified scenarios.
    let check_coverage =
        args.overrides == Overrides::default() && reports.len() >= FULL_COVERAGE_SEEDS;
    let gaps = if check_coverage {
        gaps(&coverage(reports), reports.len())
    } else {
        Vec::new()
    };
    if args.json {
        println!(
            "{:#}",
            json_report(reports, &gaps, &args.overrides, elapsed, args.threads)
        );
        return !failed.is_empty() || !gaps.is_empty();
    }
    print_coverage(reports);
    print_summary(reports, elapsed.as_secs_f64(), args.threads);
    for (index, report) in failed.iter().enumerate() {
        // Show the end of the trace only for the first failure, and only if `--trace` has not
        // already printed the trace.
        let omit_tail = args.trace || index > 0;
        let trace_tail = if omit_tail {
            String::new()
        } else {
            trace_last_second(&args.overrides.draw(report.seed))
        };
        println!(
            "\n{}",
            format_failure(report, &args.overrides, &trace_tail).unwrap_or_default()
        );
    }
    gaps.iter().for_each(|gap| println!("Coverage gap: {gap}"));
    !failed.is_empty() || !gaps.is_empty()
}

fn print_coverage(reports: &[Report]) {
    println!("{:<52} {:>9} {:>7}", "EVENT", "COUNT", "SEEDS");
    for (name, (count, seeds)) in coverage(reports) {
        println!("{name:<52} {count:>9} {seeds:>7}");
    }
}

/// Returns named totals over all runs.
fn totals(reports: &[Report]) -> Vec<(&'static str, u64)> {
    let sum = |field: fn(&Report) -> u64| reports.iter().map(field).sum::<u64>();
    vec![
        ("virtual seconds", sum(|report| report.elapsed.as_secs())),
        ("polls", sum(|report| report.polls)),
        ("writes acknowledged", sum(|report| report.stats.acked)),
        ("writes rejected", sum(|report| report.stats.rejected)),
        ("writes unknown", sum(|report| report.stats.unknown)),
        ("reads", sum(|report| report.stats.reads)),
        ("misses", sum(|report| report.stats.misses)),
        ("listings", sum(|report| report.stats.lists)),
        ("deletes", sum(|report| report.stats.deletes)),
    ]
}

/// Returns the median, 90th percentile and maximum time to full redundancy, in milliseconds.
fn recovery_percentiles(reports: &[Report]) -> [u64; 3] {
    let mut times_ms: Vec<u64> = reports
        .iter()
        .map(|report| report.stats.healing_millis)
        .collect();
    times_ms.sort_unstable();
    let last = times_ms.len().saturating_sub(1);
    [50, 90, 100].map(|percentile| {
        times_ms
            .get((times_ms.len() * percentile / 100).min(last))
            .copied()
            .unwrap_or(0)
    })
}

/// Returns the number of runs per core-hour, assuming that each thread had a core to itself.
fn runs_per_core_hour(runs: usize, seconds: f64, threads: usize) -> f64 {
    let to_f64 = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    to_f64(runs) * 3_600.0 / seconds.max(0.001) / to_f64(threads.clamp(1, runs.max(1)))
}

fn print_summary(reports: &[Report], seconds: f64, threads: usize) {
    let totals: Vec<String> = totals(reports)
        .into_iter()
        .map(|(name, count)| format!("{count} {name}"))
        .collect();
    let failed = reports.iter().filter(|report| !report.passed()).count();
    println!(
        "\nRan {} seeds in {seconds:.1} s on {threads} threads; {failed} failed.\nTotals: {}",
        reports.len(),
        totals.join(", ")
    );
    let [median, p90, longest] = recovery_percentiles(reports);
    println!(
        "Time to full redundancy after the last fault: p50 {median} ms, p90 {p90} ms, max \
         {longest} ms"
    );
    println!(
        "Speed: {:.0} runs per core-hour\nCommit: {}",
        runs_per_core_hour(reports.len(), seconds, threads),
        git_commit()
    );
    if let [report] = reports {
        println!("Trace hash: {:016x}", report.hash);
    }
}

fn json_report(
    reports: &[Report],
    gaps: &[String],
    overrides: &Overrides,
    elapsed: Duration,
    threads: usize,
) -> serde_json::Value {
    let failed = reports
        .iter()
        .filter(|report| !report.passed())
        .map(|report| {
            serde_json::json!({
                "seed": report.seed,
                "trace": format!("{:016x}", report.hash),
                "violations": report.violations,
                "replay": replay_command(report.seed, overrides),
            })
        });
    let covered: serde_json::Map<String, serde_json::Value> = coverage(reports)
        .into_iter()
        .map(|(name, (count, seeds))| {
            (
                name.to_owned(),
                serde_json::json!({ "count": count, "seeds": seeds }),
            )
        })
        .collect();
    let totals: serde_json::Map<String, serde_json::Value> = totals(reports)
        .into_iter()
        .map(|(name, count)| (name.to_owned(), count.into()))
        .collect();
    let [median, p90, longest] = recovery_percentiles(reports);
    serde_json::json!({
        "commit": git_commit(),
        "seeds": reports.len(),
        "first_seed": reports.first().map(|report| report.seed),
        "threads": threads,
        "duration_s": elapsed.as_secs_f64(),
        "runs_per_core_hour": runs_per_core_hour(reports.len(), elapsed.as_secs_f64(), threads),
        "failed": failed.collect::<Vec<_>>(),
        "totals": totals,
        "time_to_full_redundancy_ms": { "p50": median, "p90": p90, "max": longest },
        "coverage": covered,
        "coverage_gaps": gaps,
    })
}

/// Records the nodes' log messages as trace events.
struct TraceLogWriter;

impl io::Write for TraceLogWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(bytes).trim().to_owned();
        match Sim::try_current() {
            Some(sim) => sim.record_event("log", &[], text),
            None => eprintln!("{text}"),
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
