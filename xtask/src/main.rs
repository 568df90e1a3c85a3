//! The only entrance to building, checking and showing pacsvault: `cargo xtask --help`.
//!
//! **Invariants.** Depends on nothing heavy, so that it runs minutes before anything else is built. `check` never writes.
//! Everything is built in the one release profile, so that RocksDB is compiled once per target directory.

mod bench;
mod beside;
mod beside_s3;
mod bugs;
mod check;
mod console;
mod containers;
mod controls;
mod crash_points;
mod dashboards;
mod demo;
mod errors;
mod heal;
mod image;
mod layers;
mod manifests;
mod observability;
mod probes;
mod setup;
mod suite;
mod test;
mod tools;
mod units;
mod watch;

use clap::{Parser, Subcommand};

/// Build, check, test and show pacsvault.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install what building needs on this machine (Debian packages); without root, print what to run.
    Setup,
    /// Show the main job: three sites store a study, lose one site by kill -9, lose nothing, and heal.
    Demo(demo::Options),
    /// All static checks: format, clippy, layers, error codes, crash tags, recovery marks, planted bugs, Kubernetes manifests. Writes nothing.
    Check(check::CheckOptions),
    /// Use the nodes' console and the study browser as people do, in a headless Chromium, while a site is lost. Skipped where there is no Chromium.
    Console(console::Options),
    /// Format the code, and write what follows from it: dashboards, the page of metrics and those of error codes.
    Fix,
    /// What a change is likely to break, simulated clusters and real processes among it, in minutes; `--full`: everything.
    Test(test::TestOptions),
    /// Check that every crate imports only what its layer allows.
    Layers,
    /// Run the crash tests and list every CRASH tag with whether one crossed it.
    CrashPoints,
    /// Run simulated clusters: `cargo xtask sim --seeds 200`, or one with `--seed S --trace`; `sim --help` tells more.
    /// `cargo xtask sim --bugs [NAME...]` plants bugs and prints how many seeds it takes to find each.
    #[command(disable_help_flag = true)]
    Sim {
        /// Passed on to the simulator.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Run disasters on real processes: `cargo xtask chaos list`, or `cargo xtask chaos run site-outage --minutes 3`.
    Chaos {
        /// Passed on to `pacsvault-chaos`; `--help` tells.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Measure, and print figures with machine and commit.
    Bench(bench::Options),
    /// Make the container image from the programs just built, with podman or buildah; `--test` tries it as three sites.
    Image(image::Options),
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Command::Setup => setup::run(),
        Command::Demo(options) => demo::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Console(options) => console::run(&options),
        Command::Fix => {
            observability::write()?;
            errors::write()?;
            tools::cargo(&["fmt", "--all"])
        }
        Command::Test(options) => test::run(&options),
        Command::Layers => layers::run(),
        Command::CrashPoints => test::crash_points(),
        Command::Sim { arguments } => {
            // `--bug` or `--bugs`: planted bugs are only in a build of their own.
            if arguments.iter().any(|argument| argument.starts_with("--bug")) {
                return bugs::simulate(&arguments);
            }
            tools::run_program("pacsvault-sim", &arguments)
        }
        Command::Chaos { arguments } => {
            tools::build()?;
            tools::run_program("pacsvault-chaos", &arguments)
        }
        Command::Bench(options) => bench::run(&options),
        Command::Image(options) => image::run(&options),
    }
}
