//! Development tasks for building, checking, testing and demonstrating pacsvault. See `cargo xtask
//! --help`.
//!
//! This crate has few dependencies so that it starts quickly on a fresh clone. `check` never
//! modifies the source tree.

mod bench;
mod bugs;
mod build;
mod cache;
mod chaos;
mod check;
mod checkout;
mod cluster_health;
mod conda;
mod crash_points;
mod cycles;
mod debian;
mod demo;
mod dist;
mod docs;
mod grpc_reference;
mod health_reference;
mod kubernetes;
mod layers;
mod manifests;
mod observability;
mod prerequisites;
mod probes;
mod protobuf;
mod rocksdb;
mod setup;
mod suite;
mod systemd;
mod test;
mod tools;

use std::process::ExitCode;

use build::Build;
use clap::{Parser, Subcommand};

/// Build, check, test and demonstrate pacsvault.
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Store a study in a local cluster, kill a site, and verify failover and repair
    Demo(demo::Options),
    /// Build the product binaries with the development profile
    Build,
    /// Run the unit, simulation and end-to-end tests
    Test(test::TestOptions),
    /// Run the static checks: rustfmt, Clippy, cargo-deny, layering, generated files, deployment
    /// files and documentation
    Check(check::CheckOptions),
    /// Build the documentation site and check its links
    Docs(docs::Options),
    /// Format the code, and regenerate the plain Kubernetes manifests and the reference pages for
    /// metrics, alerts and the gRPC API
    Fix,
    /// Install the build dependencies, or print the command that does so when not run as root
    Setup,
    /// Print shell commands that give plain Cargo commands the prebuilt RocksDB and the cached test
    /// tools
    #[command(after_help = "Example:\n  eval \"$(cargo xtask env)\"")]
    Env,
    /// Check that each crate depends only on the crates that its layer allows, and that its
    /// modules form no import cycle
    Layers,
    /// Lint, render and validate the Helm chart, and check that the plain manifests are up to date
    Manifests,
    /// Run the crash tests and list the crash points that they exercised
    CrashPoints,
    /// Run the deterministic simulator, for example `sim --seeds 200`, `sim --seed 7 --trace` or
    /// `sim --bugs`
    #[command(disable_help_flag = true)]
    Sim {
        /// Arguments for the simulator
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Inject faults into a local cluster under a hospital workload, for example `chaos
    /// site-outage` or `chaos --minutes 30`
    #[command(disable_help_flag = true)]
    Chaos {
        /// Arguments for the fault injector
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Test installation, upgrades and failures on local Kubernetes clusters (requires root)
    Kubernetes(kubernetes::Options),
    /// Run benchmarks with the release profile
    Bench(bench::Options),
    /// Build the release artifacts: a tarball, a Debian package, container images and the Helm chart
    Dist(dist::Options),
    /// Build only the container images
    Image(dist::image::Options),
}

fn main() -> ExitCode {
    match run(Arguments::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    checkout::claim(&tools::target_dir(), &tools::root())?;
    match command {
        Command::Demo(options) => demo::run(&options),
        Command::Build => {
            setup::run()?;
            Build::Development.build_product()?;
            println!(
                "The binaries are in {}",
                Build::Development.bin_dir().display()
            );
            Ok(())
        }
        Command::Test(options) => test::run(&options),
        Command::Check(options) => check::run(&options),
        Command::Docs(options) => docs::run(&options),
        Command::Fix => {
            observability::write()?;
            grpc_reference::write()?;
            manifests::write()?;
            tools::run(tools::cargo_command().args(["fmt", "--all"]))
        }
        Command::Setup => setup::run(),
        Command::Env => {
            print_environment();
            Ok(())
        }
        Command::Manifests => manifests::check(),
        Command::Layers => layers::run().and_then(|()| cycles::run()),
        Command::CrashPoints => test::crash_points(),
        Command::Sim { arguments } => {
            // `--bug` and `--bugs` need a separate build of the simulator that contains the planted
            // bugs.
            if arguments
                .iter()
                .any(|argument| argument.starts_with("--bug"))
            {
                return bugs::simulate(&arguments);
            }
            Build::Development.run("pacsvault-sim", &arguments)
        }
        Command::Chaos { arguments } => chaos::run(&arguments),
        Command::Kubernetes(options) => kubernetes::run(&options),
        Command::Bench(options) => bench::run(&options),
        Command::Dist(options) => dist::run(&options),
        Command::Image(options) => dist::image::run(&options),
    }
}

fn print_environment() {
    let rocksdb =
        rocksdb::prebuilt_lib_dir().map(|directory| (rocksdb::LIB_DIR_VARIABLE, directory.clone()));
    for (name, value) in prerequisites::environment().into_iter().chain(rocksdb) {
        println!("export {name}={}", tools::shell_quote(value));
    }
    let binaries = tools::shell_quote(Build::Development.bin_dir());
    println!(
        "export PATH={binaries}:{}:\"$PATH\":/usr/sbin",
        tools::shell_quote(cache::bin_dir())
    );
}
