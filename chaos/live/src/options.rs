//! Defines the command-line arguments.
//!
//! # Invariants
//!
//! - Malformed and out-of-range values are rejected here, before anything starts. Checks that
//!   depend on the scenario happen later.
//! - The command that is printed to repeat a run includes every argument that determines its
//!   faults.

use std::{path::PathBuf, time::Duration};

use clap::{
    Args, Parser, Subcommand, ValueEnum,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use pacsvault_chaos_live::{driver::local::Timings, inject::InjectArgs, scenario};

/// The longest allowed run, which is one day.
const MINUTES_MAX: f64 = 1_440.0;
/// The highest allowed one-way latency.
const LATENCY_MAX: Duration = Duration::from_secs(10);

const EXIT_CODES_HELP: &str = "Exit codes:\n  0      All checks passed\n  1      A check failed\n  2      The command could \
     not run\n  128+N  The command was interrupted by signal N";

const SIGNALS_HELP: &str = "The first Ctrl-C or SIGTERM reverts all faults and ends the command. \
                            A second signal exits immediately.";

const LOCAL_CLEANUP_HELP: &str = "In both cases, the node processes and mounts are removed.";

const KUBERNETES_CLEANUP_HELP: &str = "After an immediate exit, NetworkPolicies and paused nodes \
                                       remain in the cluster. To revert them, run \
                                       `pacsvault-chaos inject --clean --namespace NAMESPACE`.";

const RUN_HELP: &str = "Examples:\n  pacsvault-chaos run site-outage --seed 7 --minutes 5\n  \
                        pacsvault-chaos run full-cluster-crash --latency a:b=40ms --latency \
                        a:c=90ms";

const GAME_DAY_HELP: &str = "Example:\n  pacsvault-chaos game-day site-outage --config \
                             client.toml --namespace pacsvault --minutes 10";

const INJECT_HELP: &str = "Without --partition, --kill or --pause, the command lists the nodes \
                           and the supported faults.\n\nExamples:\n  pacsvault-chaos inject \
                           --namespace pacsvault --partition a --dry-run\n  pacsvault-chaos \
                           inject --namespace pacsvault --kill site:b --seconds 120";

const EXAMPLES: &str = "Examples:\n  pacsvault-chaos list\n  pacsvault-chaos describe bit-rot\n  \
                        pacsvault-chaos run bit-rot --seed 7\n  pacsvault-chaos check \
                        chaos-runs/bit-rot-7/history.jsonl\n  pacsvault-chaos report chaos-runs";

/// Inject faults into a pacsvault cluster under load, and check that it stays consistent and
/// available
#[derive(Parser)]
#[command(name = "pacsvault-chaos", version, after_help = format!("{EXAMPLES}\n\n{EXIT_CODES_HELP}"))]
pub struct Arguments {
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run a scenario against a temporary cluster on this machine
    #[command(after_help = format!("{RUN_HELP}\n\n{SIGNALS_HELP} {LOCAL_CLEANUP_HELP}\n\n{EXIT_CODES_HELP}"))]
    Run(Box<RunArgs>),
    /// Run a scenario against an existing cluster on Kubernetes
    #[command(after_help = format!("{GAME_DAY_HELP}\n\n{SIGNALS_HELP} {KUBERNETES_CLEANUP_HELP}\n\n{EXIT_CODES_HELP}"))]
    GameDay(Box<GameDayArgs>),
    /// Inject faults into a cluster on Kubernetes for a fixed time, without a workload or checks
    #[command(after_help = format!("{INJECT_HELP}\n\n{SIGNALS_HELP} {KUBERNETES_CLEANUP_HELP}\n\n{EXIT_CODES_HELP}"))]
    Inject(InjectArgs),
    /// Print the verdicts of previous runs, and regenerate their summaries and timelines
    Report {
        /// Output directories of runs, or directories that contain them
        #[arg(required = true)]
        dirs: Vec<PathBuf>,
    },
    /// Measure the throughput and round-trip time of the emulated network
    BenchNetwork,
    /// Measure writes, reads and repair at round-trip times of 0, 20, 50 and 100 ms between sites
    BenchLatency,
    /// Run a cluster on the emulated network, controlled by a script through standard input
    #[command(hide = true)]
    Testbed {
        /// Directory that contains the binaries to run
        bin_dir: PathBuf,
        /// Directory to create for the cluster
        dir: PathBuf,
    },
    /// List the scenarios.
    List {
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the faults that a scenario injects and the behavior that it expects
    Describe {
        /// Scenario to describe
        #[arg(value_parser = scenario_parser())]
        scenario: String,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Check the operation history of a previous run for consistency violations
    Check {
        /// Path to the `history.jsonl` file of the run
        history: PathBuf,
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
}

/// Arguments that `run` and `game-day` share.
#[derive(Args)]
pub struct ScenarioArgs {
    /// Scenario to run
    #[arg(value_parser = scenario_parser())]
    pub scenario: String,
    /// Seed that determines the faults and the workload [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long to inject faults, in minutes
    #[arg(long, default_value = "3", value_parser = parse_minutes)]
    pub minutes: f64,
    /// Directory for the report, the results and the operation history [default:
    /// chaos-runs/SCENARIO-SEED]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Print the results as JSON
    #[arg(long)]
    pub json: bool,
}

/// Arguments of the `run` command.
#[derive(Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub common: ScenarioArgs,
    /// Network emulation between sites [default: proxy, or direct for rolling-upgrade and
    /// address-change]
    #[arg(long, value_enum)]
    pub network: Option<Network>,
    /// One-way latency between two sites, for example a:b=40ms (may be repeated) [default: 4 ms
    /// between adjacent sites, plus 3 ms for each site in between]
    #[arg(long, value_name = "SITE:SITE=TIME", value_parser = parse_latency)]
    pub latency: Vec<(String, String, Duration)>,
    /// Failure detection and repair settings of the nodes
    #[arg(long, value_enum, default_value_t = Timings::Fast)]
    pub timings: Timings,
    /// Number of nodes in each site [default: set by the scenario]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub nodes_per_site: Option<u8>,
    /// Directory that contains `pacsvault` and `pacsvault-node` [default: `PACSVAULT_BIN_DIR`, or
    /// the directory of this binary]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Keep the cluster's data and logs even if the run passes
    #[arg(long)]
    pub keep: bool,
}

/// Arguments of the `game-day` command.
#[derive(Args)]
pub struct GameDayArgs {
    #[command(flatten)]
    pub common: ScenarioArgs,
    /// Method of injecting faults
    #[arg(long, value_enum, default_value_t = DriverKind::Kubectl)]
    pub driver: DriverKind,
    /// Client configuration file; it must use a gateway certificate and must not set `via_node`
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Kubernetes namespace of the cluster
    #[arg(long, default_value = "default")]
    pub namespace: String,
    /// Label selector that matches the pods of all storage nodes and witnesses
    #[arg(long, default_value = "app.kubernetes.io/name=pacsvault")]
    pub selector: String,
    /// Container that runs the node [default: the pod's default container]
    #[arg(long)]
    pub container: Option<String>,
    /// Name of the kubeconfig context [default: the current context]
    #[arg(long)]
    pub context: Option<String>,
    /// Path to the `kubectl` binary
    #[arg(long, default_value = "kubectl")]
    pub kubectl: PathBuf,
}

/// The method of injecting faults into an existing cluster.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum DriverKind {
    /// Delete pods and create network policies with `kubectl`
    Kubectl,
}

/// The network between the sites of a local cluster.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// A TCP proxy on every link emulates latency, loss and partitions
    Proxy,
    /// No emulation; network faults are unavailable
    Direct,
}

impl ScenarioArgs {
    fn command(&self, name: &str, seed: u64) -> String {
        format!(
            "pacsvault-chaos {name} {} --seed {seed} --minutes {}",
            self.scenario, self.minutes
        )
    }
}

impl RunArgs {
    /// Returns the command line that repeats this run.
    pub fn command(&self, seed: u64) -> String {
        let mut command = self.common.command("run", seed);
        if let Some(network) = self.network.and_then(|network| network.to_possible_value()) {
            command.push_str(&format!(" --network {}", network.get_name()));
        }
        for (from, to, one_way) in &self.latency {
            command.push_str(&format!(" --latency {from}:{to}={}ms", one_way.as_millis()));
        }
        if self.timings != Timings::Fast {
            command.push_str(" --timings default");
        }
        if let Some(nodes) = self.nodes_per_site {
            command.push_str(&format!(" --nodes-per-site {nodes}"));
        }
        command
    }
}

impl GameDayArgs {
    /// Returns the command line that repeats this run.
    pub fn command(&self, seed: u64) -> String {
        let config = self.config.display().to_string();
        let kubectl_path = self.kubectl.display().to_string();
        let options = [
            ("config", Some(&config)),
            ("namespace", Some(&self.namespace)),
            ("selector", Some(&self.selector)),
            ("container", self.container.as_ref()),
            ("context", self.context.as_ref()),
            (
                "kubectl",
                (kubectl_path != "kubectl").then_some(&kubectl_path),
            ),
        ];
        let arguments = options
            .into_iter()
            .filter_map(|(name, value)| Some(format!(" --{name} {}", shell_quote(value?))));
        arguments.fold(self.common.command("game-day", seed), |command, option| {
            command + &option
        })
    }
}

/// Quotes `word` for a POSIX shell, if necessary.
fn shell_quote(word: &str) -> String {
    let is_safe =
        |character: char| character.is_ascii_alphanumeric() || "-_./=,:".contains(character);
    if !word.is_empty() && word.chars().all(is_safe) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

fn scenario_parser() -> impl TypedValueParser<Value = String> {
    PossibleValuesParser::new(
        scenario::all()
            .iter()
            .map(|scenario| PossibleValue::new(scenario.name).help(scenario.summary)),
    )
}

fn parse_minutes(text: &str) -> Result<f64, String> {
    let minutes: f64 = text
        .parse()
        .map_err(|_| "expected a number of minutes, such as 5 or 0.5".to_owned())?;
    if minutes > 0.0 && minutes <= MINUTES_MAX {
        Ok(minutes)
    } else {
        Err(format!(
            "the duration must be greater than 0 and at most {MINUTES_MAX} minutes"
        ))
    }
}

fn parse_latency(text: &str) -> Result<(String, String, Duration), String> {
    let syntax_error = || {
        "expected two different sites and a latency in milliseconds, such as a:b=40ms".to_owned()
    };
    let (sites, time) = text.split_once('=').ok_or_else(syntax_error)?;
    let (from, to) = sites.split_once(':').ok_or_else(syntax_error)?;
    let millis: u64 = time
        .strip_suffix("ms")
        .and_then(|number| number.parse().ok())
        .ok_or_else(syntax_error)?;
    let one_way = Duration::from_millis(millis);
    match (from, to) {
        _ if one_way > LATENCY_MAX => Err(format!(
            "the latency must be at most {} ms",
            LATENCY_MAX.as_millis()
        )),
        (from, to) if from == to || from.is_empty() || to.is_empty() => Err(syntax_error()),
        (from, to) => Ok((from.to_owned(), to.to_owned(), one_way)),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parse(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split(' '))
    }

    #[test]
    fn repeat_command_preserves_arguments() {
        let line = "pacsvault-chaos run witness-loss --seed 7 --minutes 0.5 --network proxy \
                    --latency a:b=40ms --timings default --nodes-per-site 3";
        let repeat_command =
            |line: &str| match parse(line).expect("the arguments are valid").command {
                Command::Run(run) => run.command(7),
                _ => String::new(),
            };
        assert_eq!(repeat_command(line), line);
        assert_eq!(
            repeat_command("pacsvault-chaos run bit-rot"),
            "pacsvault-chaos run bit-rot --seed 7 --minutes 3"
        );
        let Ok(Arguments {
            command: Command::GameDay(game_day),
            ..
        }) = parse("pacsvault-chaos game-day bit-rot --config it's.toml --context lab")
        else {
            panic!("expected a game-day command");
        };
        let expected = "pacsvault-chaos game-day bit-rot --seed 9 --minutes 3 --config \
                        'it'\\''s.toml' --namespace default --selector \
                        app.kubernetes.io/name=pacsvault --context lab";
        assert_eq!(game_day.command(9), expected);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        Arguments::command().debug_assert();
        for options in [
            "--minutes 0",
            "--minutes -1",
            "--minutes NaN",
            "--minutes 1e9",
            "--nodes-per-site 0",
            "--latency a:a=4ms",
            "--latency a:b=4",
            "--latency ab=4ms",
            "--latency a:b=60000ms",
        ] {
            let exit_code = parse(&format!("pacsvault-chaos run bit-rot {options}"))
                .err()
                .map(|error| error.exit_code());
            assert_eq!(exit_code, Some(2), "{options}");
        }
        let message = parse("pacsvault-chaos run bitrot")
            .err()
            .expect("the scenario does not exist")
            .to_string();
        assert!(
            message.contains("bit-rot") && message.contains("site-outage"),
            "{message}"
        );
    }
}
