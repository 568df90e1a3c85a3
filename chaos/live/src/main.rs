//! The `pacsvault-chaos` binary, which injects faults into a cluster and checks the results.
//!
//! The exit code is 0 only if every check passed. It is 1 if a check failed, 2 if the command could
//! not run, and 128 plus the signal number after an interruption.

mod options;

use std::{
    fs::{self, File},
    io::BufReader,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, bail};
use clap::Parser;
use options::{Arguments, Command, DriverKind, Network, ScenarioArgs};
use pacsvault_chaos_live::{
    attach,
    driver::{
        Capability, Driver,
        kubectl::{self, KubectlDriver},
        local::{LocalDriver, Options, Timings},
    },
    experiment::{Experiment, SESSION_MODES},
    interrupt::{Interrupt, Interrupted},
    latency_bench,
    net::{SiteLatency, bench},
    record::{Link, Run},
    report,
    scenario::{self, COMMON_CHECKS, Scenario},
    testbed,
    topology::Topology,
};
use pacsvault_client::{Config, Mode, Settings};
use pacsvault_testkit::{checks, cluster::bin_dir};
use serde_json::{Value, json};

/// The exit code when an error prevents a verdict.
const EXIT_ERROR: u8 = 2;

fn main() -> ExitCode {
    match execute(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            error
                .downcast_ref::<Interrupted>()
                .map_or(EXIT_ERROR, |signal| signal.exit_code())
                .into()
        }
    }
}

/// Executes a command, and returns whether all of its checks passed.
fn execute(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::List { json: true } => {
            let scenarios = scenario::all()
                .iter()
                .map(|scenario| json!({"name": scenario.name, "summary": scenario.summary}));
            println!("{}", Value::Array(scenarios.collect()));
            Ok(true)
        }
        Command::List { json: false } => {
            for scenario in scenario::all() {
                println!("{:<26} {}", scenario.name, scenario.summary);
            }
            Ok(true)
        }
        Command::Describe { scenario, json } => {
            let Scenario {
                name,
                summary,
                description,
                expectations,
                ..
            } = scenario::find(&scenario)?;
            if json {
                let value = json!({
                    "name": name,
                    "summary": summary,
                    "description": description,
                    "expectations": expectations,
                    "common_checks": COMMON_CHECKS,
                });
                println!("{value}");
            } else {
                println!(
                    "{name}: {summary}\n\nFaults:\n{description}\n\nExpected \
                     behavior:\n{expectations}\n\n{COMMON_CHECKS}"
                );
            }
            Ok(true)
        }
        Command::Check { history, json } => check_history(&history, json),
        Command::Run(args) => run_local(&args),
        Command::GameDay(args) => run_game_day(&args),
        Command::Inject(args) => args.run(),
        Command::Report { dirs } => report::regenerate(&dirs),
        Command::Testbed { bin_dir, dir } => testbed::serve(&bin_dir, &dir).map(|()| true),
        Command::BenchNetwork => bench::measure().map(|()| true),
        Command::BenchLatency => latency_bench::measure(&std::env::temp_dir()).map(|()| true),
    }
}

fn check_history(path: &Path, json: bool) -> anyhow::Result<bool> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let history = pacsvault_checker::History::read(BufReader::new(file))?;
    let result = checks::check_history(&history);
    let passed = result.is_ok();
    let (Ok(detail) | Err(detail)) = result;
    match json {
        true => println!("{}", json!({"passed": passed, "detail": detail})),
        false => println!("{}: {detail}", if passed { "PASSED" } else { "FAILED" }),
    }
    Ok(passed)
}

/// Returns the seed and the output directory of a run, with defaults applied.
fn seed_and_output_dir(args: &ScenarioArgs) -> (u64, PathBuf) {
    let seed = args.seed.unwrap_or_else(rand::random);
    let output_dir = args
        .out
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("chaos-runs/{}-{seed}", args.scenario)));
    (seed, output_dir)
}

fn run_local(args: &options::RunArgs) -> anyhow::Result<bool> {
    let scenario = scenario::find(&args.common.scenario)?;
    let (seed, output_dir) = seed_and_output_dir(&args.common);
    let minutes = args.common.minutes;
    // Two kinds of scenario cannot use the emulated network: upgrades, because the previous release
    // does not support it, and address changes, because its addresses are fixed.
    let needs_direct_network = scenario.starts_on_previous_release
        || scenario
            .required_capabilities
            .contains(&Capability::ChangeAddress);
    let network = args.network.unwrap_or(if needs_direct_network {
        Network::Direct
    } else {
        Network::Proxy
    });
    if needs_direct_network && network != Network::Direct {
        bail!(
            "cannot run {} on an emulated network; omit --network or use --network direct",
            scenario.name
        );
    }
    let nodes_per_site = args
        .nodes_per_site
        .map_or(scenario.nodes_per_site, usize::from);
    let topology = Topology::new(
        scenario.storage_site_count,
        nodes_per_site,
        scenario.has_witness,
    );
    let latency = resolve_latencies(&topology, &args.latency)?;
    if network == Network::Direct && !args.latency.is_empty() {
        bail!("cannot use --latency with the direct network, which does not emulate latency");
    }
    let binary_dir = fs::canonicalize(args.bin_dir.clone().map_or_else(bin_dir, Ok)?)?;
    fs::create_dir_all(&output_dir)
        .with_context(|| format!("cannot create {}", output_dir.display()))?;
    eprintln!(
        "Running {} for {minutes} min with seed {seed}, using the binaries in {}",
        scenario.name,
        binary_dir.display()
    );
    let previous_binary_dir = if scenario.starts_on_previous_release {
        Some(previous_bin_dir()?)
    } else {
        None
    };
    let sha256 = sha256(&binary_dir.join("pacsvault-node"))?;
    // No signal handler is installed yet, so a signal terminates this process, and
    // `pacsvault_harness::CleanupGuard` removes the node processes and mounts. Nothing needs to be
    // checked or reported yet, because the workload has not started.
    let mut driver = LocalDriver::start(&Options {
        topology: &topology,
        tmp_dir: binary_dir.parent().unwrap_or(&binary_dir).join("tmp"),
        bin_dir: binary_dir,
        previous_bin_dir: previous_binary_dir,
        small_disks: scenario.small_disks,
        timings: args.timings,
        latency: (network != Network::Direct).then_some(&latency),
    })?;
    let cluster_dir = driver.cluster.processes.dir.clone();
    // Keep the cluster's directory until the run is known to have passed.
    driver.cluster.keep_dir();
    let interrupt = Interrupt::listen()?;
    let site_latencies = if network == Network::Direct {
        Vec::new()
    } else {
        to_link_records(&latency)
    };
    let base = local_experiment(
        driver,
        topology,
        args.timings,
        output_dir.clone(),
        &interrupt,
    )?;
    let result = Experiment {
        sha256,
        site_latencies,
        command: args.command(seed),
        ..base
    }
    .run(scenario, seed, minutes);
    let passed = result.as_ref().is_ok_and(|run| run.passed);
    if passed && !args.keep {
        fs::remove_dir_all(&cluster_dir)
            .with_context(|| format!("cannot remove {}", cluster_dir.display()))?;
    } else {
        eprintln!(
            "The cluster's data and logs are kept in {}",
            cluster_dir.display()
        );
    }
    let run = result?;
    print_result(&run, &output_dir, args.common.json)?;
    run_result(&run, &interrupt)
}

/// Returns whether the run passed, or an error if it was interrupted.
fn run_result(run: &Run, interrupt: &Interrupt) -> anyhow::Result<bool> {
    if run.interrupted.is_some() {
        interrupt.check()?;
    }
    Ok(run.passed)
}

fn sha256(file: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    Ok(digest
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect())
}

fn run_game_day(args: &options::GameDayArgs) -> anyhow::Result<bool> {
    let scenario = scenario::find(&args.common.scenario)?;
    let (seed, output_dir) = seed_and_output_dir(&args.common);
    let config = Config::try_from(Settings::default().load(Some(&args.config))?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let DriverKind::Kubectl = args.driver;
    let mut kubectl_options = kubectl::Options::new(args.namespace.clone(), args.selector.clone());
    kubectl_options.context = args.context.clone();
    kubectl_options.container = args.container.clone();
    kubectl_options.binary = args.kubectl.clone();
    let driver = KubectlDriver::attach(&kubectl_options)?;
    if let Some(reason) = driver.partition_blocker() {
        bail!("cannot run a game day, because NetworkPolicies cannot isolate nodes: {reason}");
    }
    let driver = Box::new(driver);
    let interrupt = Interrupt::listen()?;
    let base = attach::prepare_experiment(
        driver,
        &config,
        output_dir.clone(),
        runtime.handle(),
        &interrupt,
    )?;
    let run = Experiment {
        command: args.command(seed),
        ..base
    }
    .run(scenario, seed, args.common.minutes)?;
    print_result(&run, &output_dir, args.common.json)?;
    run_result(&run, &interrupt)
}

fn local_experiment(
    driver: LocalDriver,
    topology: Topology,
    timings: Timings,
    output_dir: PathBuf,
    interrupt: &Interrupt,
) -> anyhow::Result<Experiment> {
    let mut clients = Vec::new();
    let mut readers = Vec::new();
    let sites = topology.storage_sites();
    for mode in SESSION_MODES {
        for site in &sites {
            clients.push(driver.client(&topology, site, mode)?);
        }
    }
    for (site, mode) in sites.iter().zip([Mode::Direct, Mode::ViaNode]) {
        readers.push(driver.client(&topology, site, mode)?);
    }
    Ok(Experiment {
        operator: driver.cluster.peer.clone(),
        addresses: driver.addresses(),
        ca_pem: driver.cluster.ca_pem()?,
        runtime: driver.cluster.runtime.handle().clone(),
        network: driver.network_name().to_owned(),
        driver: Box::new(driver) as Box<dyn Driver>,
        topology,
        clients,
        readers,
        site_latencies: Vec::new(),
        sha256: String::new(),
        command: String::new(),
        timings: timings.describe(),
        limits: timings.limits(),
        interrupt: interrupt.clone(),
        output_dir,
    })
}

fn to_link_records(latency: &SiteLatency) -> Vec<Link> {
    let link = |((from, to), one_way): (&(String, String), &Duration)| Link {
        from: from.clone(),
        to: to.clone(),
        latency_ms: one_way.as_secs_f64() * 1_000.0,
    };
    latency.iter().map(link).collect()
}

/// Returns the one-way latency between each pair of sites. Unless overridden, it is 4 ms between
/// sites that are adjacent in name order, plus 3 ms for each site in between.
fn resolve_latencies(
    topology: &Topology,
    overrides: &[(String, String, Duration)],
) -> anyhow::Result<SiteLatency> {
    let names: Vec<&String> = topology.sites.keys().collect();
    let mut latency = SiteLatency::new();
    for (from_index, from) in names.iter().enumerate() {
        for (to_index, to) in names
            .iter()
            .enumerate()
            .filter(|(to_index, _)| *to_index != from_index)
        {
            let millis = 1 + 3 * from_index.abs_diff(to_index) as u64;
            latency.insert(
                ((*from).clone(), (*to).clone()),
                Duration::from_millis(millis),
            );
        }
    }
    for (from, to, one_way) in overrides {
        for pair in [(from, to), (to, from)].map(|(from, to)| (from.clone(), to.clone())) {
            let entry = latency.get_mut(&pair);
            *entry.with_context(|| {
                format!(
                    "cannot set the latency between sites {from} and {to}: the sites of this \
                     scenario are {names:?}"
                )
            })? = *one_way;
        }
    }
    Ok(latency)
}

/// Returns the directory that contains the binaries of the release to upgrade from.
fn previous_bin_dir() -> anyhow::Result<PathBuf> {
    let dir = std::env::var_os("PACSVAULT_PREVIOUS_BIN_DIR")
        .map(PathBuf::from)
        .unwrap_or_default();
    if !dir.join("pacsvault-node").is_file() {
        bail!(
            "cannot find the release to upgrade from; set PACSVAULT_PREVIOUS_BIN_DIR to the \
             directory that contains its pacsvault-node"
        );
    }
    Ok(dir)
}

fn print_result(run: &Run, output_dir: &Path, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string(run)?);
    }
    let totals = &run.totals;
    eprintln!(
        "{}: {} faults injected\nWrites: {} acknowledged, {} with unknown outcome, {} \
         rejected\nReads: {} verified\nLongest gap: {} ms for writes, {} ms for reads\nSummary: \
         {}\nTimeline: {}",
        if run.passed { "PASSED" } else { "FAILED" },
        totals.faults,
        totals.counts.writes_acked,
        totals.counts.writes_unknown,
        totals.counts.writes_rejected,
        totals.counts.reads_ok,
        totals.max_write_gap_ms,
        totals.max_read_gap_ms,
        output_dir.join(report::SUMMARY_NAME).display(),
        output_dir.join(report::TIMELINE_NAME).display()
    );
    if !run.passed {
        eprintln!("Failed checks:");
        for check in run.checks.iter().filter(|check| !check.passed) {
            eprintln!("  {}: {}", check.name, check.detail);
        }
        eprintln!("To repeat the same faults, run: {}", run.command);
    }
    Ok(())
}
