//! The command line of `pacsvault-workload`.

use std::{
    io::{self, Write},
    ops::RangeInclusive,
    path::PathBuf,
    process::{self, ExitCode},
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::{Args, Parser, Subcommand};
use indicatif::{ProgressBar, ProgressFinish};
use pacsvault_proto::units::parse_duration;
use pacsvault_workload::{
    config::Config,
    hospital::{self, RunOptions},
    ledger::Ledger,
    record::{Mark, Record},
    report::{self, Verdict},
    verify::{VerifyOptions, verify},
};
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

const COULD_NOT_RUN: u8 = Verdict::NoEvidence as u8;
const RATES: RangeInclusive<f64> = 0.1..=10_000.0;
const SCALES: RangeInclusive<f64> = 0.0..=1.0;
const HELP: &str = "\
Examples:
  pacsvault-workload run drill --duration 10m
  pacsvault-workload mark drill 'Site b disconnected' --down b --expect-warning
  pacsvault-workload verify drill --site a --site c --label 'Without site b'
  pacsvault-workload mark drill 'Site b disconnected' --end
  pacsvault-workload report drill --max-pause 3s --json

Exit status:
  0  The test passed
  1  Data was lost, wrong or unreadable, or an S3 history is not linearizable
  2  The command could not run, or no acknowledged instance was verified
  3  The data is intact, but a C-STORE failed or paused too long, or health was untruthful

See docs/operations/chaos-testing.md for the test tenant and workload.toml.";

/// Use a cluster as a hospital does, and check that it loses nothing.
#[derive(Parser)]
#[command(version, after_help = HELP)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Run the workload, then verify and report
    #[command(after_help = HELP)]
    Run {
        #[command(flatten)]
        common: VerifyArguments,
        /// How long to run [default: until SIGINT or SIGTERM]
        #[arg(long, value_parser = parse_duration)]
        duration: Option<Duration>,
        /// New instances per second, in all sites together
        #[arg(long, default_value_t = 10.0)]
        rate: f64,
        /// Factor of at most 1 for the instance counts and the image sizes
        #[arg(long, default_value_t = 1.0)]
        scale: f64,
        /// Seed for the choices of the clients [default: random]
        #[arg(long)]
        seed: Option<u64>,
        /// Skip the verification and the report
        #[arg(long)]
        no_verify: bool,
    },
    /// Read everything that was acknowledged, and report
    #[command(after_help = HELP)]
    Verify {
        #[command(flatten)]
        common: VerifyArguments,
        /// Read through this site. Can be repeated [default: all sites]
        #[arg(long = "site", value_name = "SITE")]
        sites: Vec<String>,
        /// Name of this verification in the report
        #[arg(long, default_value = "Verification")]
        label: String,
    },
    /// Start or end a labeled interval, such as a fault
    #[command(after_help = HELP)]
    Mark {
        /// Test directory, which contains workload.toml
        dir: PathBuf,
        /// Label of the interval
        text: String,
        /// This site is not expected to serve. Can be repeated
        #[arg(long, value_name = "SITE")]
        down: Vec<String>,
        /// No site is required to be available
        #[arg(long)]
        degraded: bool,
        /// Health must not stay OK
        #[arg(long)]
        expect_warning: bool,
        /// End the interval with this label
        #[arg(long, conflicts_with_all = ["down", "degraded", "expect_warning"])]
        end: bool,
    },
    /// Evaluate the ledger without contacting the cluster
    #[command(after_help = HELP)]
    Report(ReportArguments),
}

#[derive(Args)]
struct ReportArguments {
    /// Test directory, which contains workload.toml
    dir: PathBuf,
    /// Longest acceptable wait for a C-STORE acknowledgement
    #[arg(long, default_value = "20s", value_parser = parse_duration)]
    max_pause: Duration,
}

#[derive(Args)]
struct VerifyArguments {
    #[command(flatten)]
    report: ReportArguments,
    /// How long the verification repeats a failed or outdated read
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    retry_for: Duration,
}

#[tokio::main]
async fn main() -> ExitCode {
    let status = execute(Arguments::parse()).await.unwrap_or_else(|error| {
        eprintln!("error: {error:#}");
        COULD_NOT_RUN
    });
    ExitCode::from(status)
}

async fn execute(arguments: Arguments) -> Result<u8> {
    let json = arguments.json;
    match arguments.command {
        Command::Run {
            common,
            duration,
            rate,
            scale,
            seed,
            no_verify,
        } => {
            ensure!(RATES.contains(&rate), "--rate must be in {RATES:?}");
            ensure!(SCALES.contains(&scale), "--scale must be in {SCALES:?}");
            let config = Config::load(&common.report.dir)?;
            let ledger = Ledger::open(&config.dir)?;
            let seed = seed.unwrap_or_else(|| rand::random::<u32>().into());
            let options = RunOptions {
                duration,
                rate,
                scale,
                seed,
            };
            hospital::run(&config, &ledger, options, &stop_on_signal()?, &spinner()).await?;
            if no_verify {
                return confirm("The workload ran, and has not been verified.", json);
            }
            let options = VerifyOptions {
                sites: Vec::new(),
                label: "After the run".to_owned(),
                retry_for: common.retry_for,
            };
            verify(&config, &ledger, options, &spinner()).await?;
            print_report(&common.report, &ledger, json)
        }
        Command::Verify {
            common,
            sites,
            label,
        } => {
            let config = Config::load(&common.report.dir)?;
            let ledger = Ledger::open(&config.dir)?;
            let options = VerifyOptions {
                sites,
                label,
                retry_for: common.retry_for,
            };
            verify(&config, &ledger, options, &spinner()).await?;
            print_report(&common.report, &ledger, json)
        }
        Command::Mark {
            dir,
            text,
            down,
            degraded,
            expect_warning,
            end,
        } => {
            Config::load(&dir)?.check_sites(&down)?;
            let ledger = Ledger::open(&dir)?;
            if end {
                ledger.end_mark(text)?;
            } else {
                ledger.append(Record::Mark(Mark {
                    text,
                    down,
                    degraded,
                    expect_warning,
                }))?;
            }
            ledger.sync().await?;
            confirm("The mark is recorded.", json)
        }
        Command::Report(report) => print_report(&report, &Ledger::open(&report.dir)?, json),
    }
}

fn print_report(arguments: &ReportArguments, ledger: &Ledger, json: bool) -> Result<u8> {
    let report = report::write(&arguments.dir, ledger, arguments.max_pause)?;
    let output = if json {
        serde_json::to_string_pretty(&report)?
    } else {
        let dir = arguments.dir.display();
        format!("{report}\nWrote report.json and timeline.svg to {dir}.")
    };
    writeln!(io::stdout(), "{output}")?;
    Ok(report.exit_status)
}

fn confirm(message: &str, json: bool) -> Result<u8> {
    if json {
        writeln!(io::stdout(), "{}", serde_json::json!({"message": message}))?;
    } else {
        writeln!(io::stdout(), "{message}")?;
    }
    Ok(0)
}

/// Returns a progress line, which is visible only on a terminal.
fn spinner() -> ProgressBar {
    ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear)
}

/// Returns a flag that the first SIGINT or SIGTERM sets. A second signal ends the process.
fn stop_on_signal() -> Result<watch::Sender<bool>> {
    let stop = watch::Sender::new(false);
    let flag = stop.clone();
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        for _ in 0..2 {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            flag.send_replace(true);
        }
        process::exit(COULD_NOT_RUN.into());
    });
    Ok(stop)
}
