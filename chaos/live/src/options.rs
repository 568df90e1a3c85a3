//! What can be said on the command line.
//!
//! **Invariants.** What cannot be meant is refused here, before anything starts. The command that repeats a run names everything that
//! decides what is done.

use std::{path::PathBuf, time::Duration};

use clap::{
    Args, Parser, Subcommand, ValueEnum,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use pacsvault_chaos_live::{driver::local::Timings, gameday::Attach, scenario};

/// Longest run: a day.
const MINUTES_MAX: f64 = 1_440.0;
/// Longest way of a link.
const LATENCY_MAX: Duration = Duration::from_secs(10);

const ENDS: &str = "Exit codes:\n  0      All checks passed\n  1      A check failed\n  2      The command could not \
                    run\n  128+N  The command was interrupted by signal N";

const INTERRUPTS: &str =
    "The first Ctrl-C or SIGTERM reverts all faults and ends the command. A second signal exits immediately.";

const ENDS_HERE: &str = "In both cases, the node processes and mounts are removed.";

const ENDS_THERE: &str = "After an immediate exit, NetworkPolicies and paused nodes remain in the cluster. To revert \
                          them, run `pacsvault-chaos inject --clean --namespace NAMESPACE`.";

const RUN: &str = "Examples:\n  pacsvault-chaos run site-outage --seed 7 --minutes 5\n  pacsvault-chaos run \
                   full-cluster-crash --latency a:b=40ms --latency a:c=90ms";

const PLAY: &str =
    "Example:\n  pacsvault-chaos game-day site-outage --config client.toml --namespace pacsvault --minutes 10";

const INJECT: &str = "Without --partition, --kill or --pause, the command lists the nodes and the supported \
                      faults.\n\nExamples:\n  pacsvault-chaos inject --namespace pacsvault --partition a --dry-run\n  \
                      pacsvault-chaos inject --namespace pacsvault --kill site:b --seconds 120";

const EXAMPLES: &str = "Examples:\n  pacsvault-chaos list\n  pacsvault-chaos describe bit-rot\n  pacsvault-chaos run \
                        bit-rot --seed 7\n  pacsvault-chaos check chaos-runs/bit-rot-7/history.jsonl\n  \
                        pacsvault-chaos report chaos-runs";

/// Inject faults into a pacsvault cluster under load, and check that it stays consistent and available
#[derive(Parser)]
#[command(name = "pacsvault-chaos", version, after_help = format!("{EXAMPLES}\n\n{ENDS}"))]
pub struct Arguments {
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// What to do.
#[derive(Subcommand)]
pub enum Command {
    /// Run a scenario against a temporary cluster on this machine
    #[command(after_help = format!("{RUN}\n\n{INTERRUPTS} {ENDS_HERE}\n\n{ENDS}"))]
    Run(Box<Run>),
    /// Run a scenario against an existing cluster on Kubernetes
    #[command(name = "game-day", after_help = format!("{PLAY}\n\n{INTERRUPTS} {ENDS_THERE}\n\n{ENDS}"))]
    Play(Box<Play>),
    /// Inject faults into a cluster on Kubernetes for a fixed time, without a workload or checks
    #[command(name = "inject", after_help = format!("{INJECT}\n\n{INTERRUPTS} {ENDS_THERE}\n\n{ENDS}"))]
    Attach(Attach),
    /// Print the verdicts of previous runs, and regenerate their summaries and timelines
    Report {
        /// Output directories of runs, or directories that contain them
        #[arg(required = true)]
        dirs: Vec<PathBuf>,
    },
    /// Measure the throughput and round-trip time of the emulated network
    #[command(name = "bench-network")]
    Networks,
    /// Measure writes, reads and repair at round-trip times of 0, 20, 50 and 100 ms between sites
    #[command(name = "bench-latency")]
    Distance,
    /// List the scenarios.
    List {
        /// Print the result as JSON
        #[arg(long)]
        json: bool,
    },
    /// Show the faults that a scenario injects and the behavior that it expects
    Describe {
        /// Scenario to describe
        #[arg(value_parser = scenarios())]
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

/// What decides a run, wherever it is.
#[derive(Args)]
pub struct Course {
    /// Scenario to run
    #[arg(value_parser = scenarios())]
    pub scenario: String,
    /// Seed that determines the faults and the workload [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
    /// How long to inject faults, in minutes
    #[arg(long, default_value = "3", value_parser = minutes)]
    pub minutes: f64,
    /// Directory for the report, the results and the operation history [default: chaos-runs/SCENARIO-SEED]
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Print the results as JSON
    #[arg(long)]
    pub json: bool,
}

/// A run on this machine.
#[derive(Args)]
pub struct Run {
    /// Course of it.
    #[command(flatten)]
    pub course: Course,
    /// Network emulation between sites [default: proxy, or direct for rolling-upgrade and address-change]
    #[arg(long, value_enum)]
    pub network: Option<Network>,
    /// One-way latency between two sites, for example a:b=40ms (may be repeated) [default: 4 ms between adjacent
    /// sites, plus 3 ms for each site in between]
    #[arg(long, value_name = "SITE:SITE=TIME", value_parser = latency)]
    pub latency: Vec<(String, String, Duration)>,
    /// Failure detection and repair settings of the nodes
    #[arg(long, value_enum, default_value_t = Timings::Hasty)]
    pub timings: Timings,
    /// Number of nodes in each site [default: set by the scenario]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    pub nodes_per_site: Option<u8>,
    /// Directory that contains `pacsvault` and `pacsvault-node` [default: `PACSVAULT_BIN_DIR`, or the directory of
    /// this binary]
    #[arg(long, value_name = "DIR")]
    pub bin_dir: Option<PathBuf>,
    /// Keep the cluster's data and logs even if the run passes
    #[arg(long)]
    pub keep: bool,
}

/// A run on a cluster that is there.
#[derive(Args)]
pub struct Play {
    /// Course of it. What the driver cannot do is refused before anything is harmed.
    #[command(flatten)]
    pub course: Course,
    /// Method of injecting faults
    #[arg(long, value_enum, default_value_t = Way::Kubectl)]
    pub driver: Way,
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

/// How nodes of a cluster are harmed that runs already.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Way {
    /// Delete pods and create network policies with `kubectl`
    Kubectl,
}

/// How sites reach each other.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Network {
    /// A TCP proxy on every link emulates latency, loss and partitions
    Proxy,
    /// No emulation; network faults are unavailable
    Direct,
}

impl Course {
    fn command(&self, name: &str, seed: u64) -> String {
        format!("pacsvault-chaos {name} {} --seed {seed} --minutes {}", self.scenario, self.minutes)
    }
}

impl Run {
    /// The command that does the same again.
    pub fn command(&self, seed: u64) -> String {
        let mut command = self.course.command("run", seed);
        if let Some(network) = self.network.and_then(|network| network.to_possible_value()) {
            command.push_str(&format!(" --network {}", network.get_name()));
        }
        for (from, to, one_way) in &self.latency {
            command.push_str(&format!(" --latency {from}:{to}={}ms", one_way.as_millis()));
        }
        if self.timings != Timings::Hasty {
            command.push_str(" --timings default");
        }
        if let Some(nodes) = self.nodes_per_site {
            command.push_str(&format!(" --nodes-per-site {nodes}"));
        }
        command
    }
}

impl Play {
    /// The command that does the same again.
    pub fn command(&self, seed: u64) -> String {
        let (config, program) = (self.config.display().to_string(), self.kubectl.display().to_string());
        let options = [
            ("config", Some(&config)),
            ("namespace", Some(&self.namespace)),
            ("selector", Some(&self.selector)),
            ("container", self.container.as_ref()),
            ("context", self.context.as_ref()),
            ("kubectl", (program != "kubectl").then_some(&program)),
        ];
        let given = options.into_iter().filter_map(|(name, value)| Some(format!(" --{name} {}", quoted(value?))));
        given.fold(self.course.command("game-day", seed), |command, option| command + &option)
    }
}

/// A word as a shell takes it.
fn quoted(word: &str) -> String {
    let plain = |letter: char| letter.is_ascii_alphanumeric() || "-_./=,:".contains(letter);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', "'\\''"))
}

fn scenarios() -> impl TypedValueParser<Value = String> {
    PossibleValuesParser::new(scenario::all().iter().map(|one| PossibleValue::new(one.name).help(one.line)))
}

fn minutes(text: &str) -> Result<f64, String> {
    let minutes: f64 = text.parse().map_err(|_| "expected a number of minutes, such as 5 or 0.5".to_owned())?;
    if minutes > 0.0 && minutes <= MINUTES_MAX {
        Ok(minutes)
    } else {
        Err(format!("the duration must be greater than 0 and at most {MINUTES_MAX} minutes"))
    }
}

fn latency(text: &str) -> Result<(String, String, Duration), String> {
    let form = || "expected two different sites and a latency in milliseconds, such as a:b=40ms".to_owned();
    let (sites, time) = text.split_once('=').ok_or_else(form)?;
    let (from, to) = sites.split_once(':').ok_or_else(form)?;
    let millis: u64 = time.strip_suffix("ms").and_then(|number| number.parse().ok()).ok_or_else(form)?;
    let one_way = Duration::from_millis(millis);
    match (from, to) {
        _ if one_way > LATENCY_MAX => Err(format!("the latency must be at most {} ms", LATENCY_MAX.as_millis())),
        (from, to) if from == to || from.is_empty() || to.is_empty() => Err(form()),
        (from, to) => Ok((from.to_owned(), to.to_owned(), one_way)),
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn parsed(line: &str) -> Result<Arguments, clap::Error> {
        Arguments::try_parse_from(line.split(' '))
    }

    #[test]
    fn the_command_that_repeats_a_run_means_the_same() {
        let line = "pacsvault-chaos run witness-loss --seed 7 --minutes 0.5 --network proxy --latency a:b=40ms \
                    --timings default --nodes-per-site 3";
        let again = |line: &str| match parsed(line).expect("a command").command {
            Command::Run(run) => run.command(7),
            _ => String::new(),
        };
        assert_eq!(again(line), line);
        assert_eq!(again("pacsvault-chaos run bit-rot"), "pacsvault-chaos run bit-rot --seed 7 --minutes 3");
        let Ok(Arguments { command: Command::Play(play), .. }) =
            parsed("pacsvault-chaos game-day bit-rot --config it's.toml --context lab")
        else {
            panic!("a command");
        };
        let wanted = "pacsvault-chaos game-day bit-rot --seed 9 --minutes 3 --config 'it'\\''s.toml' --namespace \
                      default --selector app.kubernetes.io/name=pacsvault --context lab";
        assert_eq!(play.command(9), wanted);
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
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
            let told = parsed(&format!("pacsvault-chaos run bit-rot {options}")).err().map(|error| error.exit_code());
            assert_eq!(told, Some(2), "{options}");
        }
        let told = parsed("pacsvault-chaos run bitrot").err().expect("there is none").to_string();
        assert!(told.contains("bit-rot") && told.contains("site-outage"), "{told}");
    }
}
