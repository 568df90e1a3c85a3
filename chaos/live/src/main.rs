//! Real site outages on this machine, with a judge: the command line.
//!
//! **Invariants.** The exit code is 0 only when every check passed, 1 when one failed, 2 when it could not be done, and 128 and the
//! signal's number when a signal ended it.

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
use options::{Arguments, Command, Course, Network, Way};
use pacsvault_chaos_live::{
    attach, distance,
    driver::{
        Ability, Driver,
        kubectl::{self, Kubectl},
        local::{Local, Options, Timings},
    },
    interrupt::{Interrupt, Interrupted},
    net::{SiteLatency, speed},
    record::{Link, Run},
    report,
    scenario::{self, ALWAYS, Scenario},
    stage::{SESSIONS, Stage},
    topology::Topology,
};
use pacsvault_client::{Config, Mode, Settings};
use pacsvault_testkit::{cluster::bin_dir, promises};
use serde_json::{Value, json};

/// Exit code when there is no verdict.
const NOT_DONE: u8 = 2;

fn main() -> ExitCode {
    match start(Arguments::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            error.downcast_ref::<Interrupted>().map_or(NOT_DONE, |signal| signal.exit_code()).into()
        }
    }
}

fn start(command: Command) -> anyhow::Result<bool> {
    match command {
        Command::List { json: true } => {
            let all = scenario::all().iter().map(|scenario| json!({"name": scenario.name, "summary": scenario.line}));
            println!("{}", Value::Array(all.collect()));
            Ok(true)
        }
        Command::List { json: false } => {
            for scenario in scenario::all() {
                println!("{:<26} {}", scenario.name, scenario.line);
            }
            Ok(true)
        }
        Command::Describe { scenario, json } => {
            let Scenario { name, line, does, holds, .. } = scenario::find(&scenario)?;
            if json {
                let value = json!({
                    "name": name,
                    "summary": line,
                    "description": does,
                    "expectations": holds,
                    "common_checks": ALWAYS,
                });
                println!("{value}");
            } else {
                println!("{name}: {line}\n\nFaults:\n{does}\n\nExpected behavior:\n{holds}\n\n{ALWAYS}");
            }
            Ok(true)
        }
        Command::Check { history, json } => check(&history, json),
        Command::Run(options) => run(&options),
        Command::Play(options) => play(&options),
        Command::Attach(attach) => attach.run(),
        Command::Report { dirs } => report::regenerate(&dirs),
        Command::Networks => speed::measure().map(|()| true),
        Command::Distance => distance::measure(&std::env::temp_dir()).map(|()| true),
    }
}

fn check(path: &Path, json: bool) -> anyhow::Result<bool> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let history = pacsvault_judge::History::read(BufReader::new(file))?;
    let judged = promises::judged(&history);
    let passed = judged.is_ok();
    let (Ok(told) | Err(told)) = judged;
    match json {
        true => println!("{}", json!({"passed": passed, "detail": told})),
        false => println!("{}: {told}", if passed { "PASSED" } else { "FAILED" }),
    }
    Ok(passed)
}

/// Seed of a run, and where its record goes.
fn drawn(course: &Course) -> (u64, PathBuf) {
    let seed = course.seed.unwrap_or_else(rand::random);
    let out = course.out.clone().unwrap_or_else(|| PathBuf::from(format!("chaos-runs/{}-{seed}", course.scenario)));
    (seed, out)
}

fn run(options: &options::Run) -> anyhow::Result<bool> {
    let scenario = scenario::find(&options.course.scenario)?;
    let ((seed, out), minutes) = (drawn(&options.course), options.course.minutes);
    // Another release knows nothing of emulated networks, and in these every node has one seat.
    let direct = scenario.previous || scenario.essential.contains(&Ability::Move);
    let network = options.network.unwrap_or(if direct { Network::Direct } else { Network::Proxy });
    if direct && network != Network::Direct {
        bail!("cannot run {} on an emulated network; omit --network or use --network direct", scenario.name);
    }
    let nodes = options.nodes_per_site.map_or(scenario.nodes_per_site, usize::from);
    let topology = Topology::new(scenario.sites, nodes, scenario.witness);
    let latency = latencies(&topology, &options.latency)?;
    if network == Network::Direct && !options.latency.is_empty() {
        bail!("cannot use --latency with the direct network, which does not emulate latency");
    }
    let bin = fs::canonicalize(options.bin_dir.clone().map_or_else(bin_dir, Ok)?)?;
    fs::create_dir_all(&out).with_context(|| format!("cannot create {}", out.display()))?;
    eprintln!("Running {} for {minutes} min with seed {seed}, using the binaries in {}", scenario.name, bin.display());
    let previous = if scenario.previous { Some(previous_dir()?) } else { None };
    let sha256 = sha256(&bin.join("pacsvault-node"))?;
    // Until the load begins a signal ends this process by itself, and guardians clean up: nobody was promised anything.
    let mut local = Local::start(&Options {
        topology: &topology,
        tmp: bin.parent().unwrap_or(&bin).join("tmp"),
        bin,
        previous,
        small_disks: scenario.small_disks,
        timings: options.timings,
        latency: (network != Network::Direct).then_some(&latency),
    })?;
    let dir = local.bed.cluster.dir.clone();
    // Kept until it is known that nobody needs it.
    local.bed.keep();
    let interrupt = Interrupt::listen()?;
    let wan_ms = if network == Network::Direct { Vec::new() } else { links(&latency) };
    let base = stage(local, topology, options.timings, out.clone(), &interrupt)?;
    let played = Stage { sha256, wan_ms, command: options.command(seed), ..base }.play(scenario, seed, minutes);
    let passed = played.as_ref().is_ok_and(|run| run.passed);
    if passed && !options.keep {
        fs::remove_dir_all(&dir).with_context(|| format!("cannot remove {}", dir.display()))?;
    } else {
        eprintln!("The cluster's data and logs are kept in {}", dir.display());
    }
    let run = played?;
    tell(&run, &out, options.course.json)?;
    ended(&run, &interrupt)
}

/// Whether a run passed; an error when it was interrupted.
fn ended(run: &Run, interrupt: &Interrupt) -> anyhow::Result<bool> {
    if run.interrupted.is_some() {
        interrupt.check()?;
    }
    Ok(run.passed)
}

fn sha256(file: &Path) -> anyhow::Result<String> {
    let bytes = fs::read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &bytes);
    Ok(digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}

fn play(options: &options::Play) -> anyhow::Result<bool> {
    let scenario = scenario::find(&options.course.scenario)?;
    let (seed, out) = drawn(&options.course);
    let config = Config::try_from(Settings::default().load(Some(&options.config))?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let Way::Kubectl = options.driver;
    let mut reached = kubectl::Options::new(options.namespace.clone(), options.selector.clone());
    (reached.context, reached.container) = (options.context.clone(), options.container.clone());
    reached.program = options.kubectl.clone();
    let driver = Kubectl::attach(&reached)?;
    if let Some(why) = driver.no_cuts() {
        bail!("cannot run a game day, because NetworkPolicies cannot isolate nodes: {why}");
    }
    let driver = Box::new(driver);
    let interrupt = Interrupt::listen()?;
    let base = attach::stage(driver, &config, out.clone(), runtime.handle(), &interrupt)?;
    let run = Stage { command: options.command(seed), ..base }.play(scenario, seed, options.course.minutes)?;
    tell(&run, &out, options.course.json)?;
    ended(&run, &interrupt)
}

fn stage(
    local: Local,
    topology: Topology,
    timings: Timings,
    out: PathBuf,
    interrupt: &Interrupt,
) -> anyhow::Result<Stage> {
    let (mut clients, mut readers) = (Vec::new(), Vec::new());
    let sites = topology.storing();
    for mode in SESSIONS {
        for site in &sites {
            clients.push(local.client(&topology, site, mode)?);
        }
    }
    for (site, mode) in sites.iter().zip([Mode::Direct, Mode::ViaNode]) {
        readers.push(local.client(&topology, site, mode)?);
    }
    Ok(Stage {
        operator: local.bed.peer.clone(),
        addresses: local.addresses(),
        ca_pem: local.bed.ca_pem()?,
        runtime: local.bed.runtime.handle().clone(),
        network: local.network().to_owned(),
        driver: Box::new(local) as Box<dyn Driver>,
        topology,
        clients,
        readers,
        wan_ms: Vec::new(),
        sha256: String::new(),
        command: String::new(),
        timings: timings.words(),
        limits: timings.limits(),
        interrupt: interrupt.clone(),
        out,
    })
}

fn links(latency: &SiteLatency) -> Vec<Link> {
    let link = |((from, to), one_way): (&(String, String), &Duration)| Link {
        from: from.clone(),
        to: to.clone(),
        latency_ms: one_way.as_secs_f64() * 1_000.0,
    };
    latency.iter().map(link).collect()
}

/// One way: what is asked for; else 4 ms between neighbouring sites, and 3 ms more for each site between.
fn latencies(topology: &Topology, asked: &[(String, String, Duration)]) -> anyhow::Result<SiteLatency> {
    let names: Vec<&String> = topology.sites.keys().collect();
    let mut latency = SiteLatency::new();
    for (here, from) in names.iter().enumerate() {
        for (there, to) in names.iter().enumerate().filter(|(there, _)| *there != here) {
            let millis = 1 + 3 * here.abs_diff(there) as u64;
            latency.insert(((*from).clone(), (*to).clone()), Duration::from_millis(millis));
        }
    }
    for (from, to, one_way) in asked {
        for pair in [(from, to), (to, from)].map(|(from, to)| (from.clone(), to.clone())) {
            let known = latency.get_mut(&pair);
            *known.with_context(|| {
                format!(
                    "cannot set the latency between sites {from} and {to}: the sites of this scenario are {names:?}"
                )
            })? = *one_way;
        }
    }
    Ok(latency)
}

/// Where the programs are that a cluster begins with when it is upgraded.
fn previous_dir() -> anyhow::Result<PathBuf> {
    let dir = std::env::var_os("PACSVAULT_PREVIOUS_BIN_DIR").map(PathBuf::from).unwrap_or_default();
    if !dir.join("pacsvault-node").is_file() {
        bail!(
            "cannot find the release to upgrade from; set PACSVAULT_PREVIOUS_BIN_DIR to the directory that contains \
             its pacsvault-node"
        );
    }
    Ok(dir)
}

fn tell(run: &Run, out: &Path, json: bool) -> anyhow::Result<()> {
    if json {
        println!("{}", serde_json::to_string(run)?);
    }
    let totals = &run.totals;
    eprintln!(
        "{}: {} faults injected\nWrites: {} acknowledged, {} with unknown outcome, {} rejected\nReads: {} \
         verified\nLongest gap: {} ms for writes, {} ms for reads\nSummary: {}\nTimeline: {}",
        if run.passed { "PASSED" } else { "FAILED" },
        totals.faults,
        totals.counts.writes_acked,
        totals.counts.writes_unknown,
        totals.counts.writes_refused,
        totals.counts.reads_ok,
        totals.longest_without_writes_ms,
        totals.longest_without_reads_ms,
        out.join(report::SUMMARY_NAME).display(),
        out.join(report::TIMELINE_NAME).display()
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
