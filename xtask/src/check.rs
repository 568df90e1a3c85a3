//! `cargo xtask check`: runs the static checks on the source code, generated files, deployment
//! files and documentation.

use clap::Args;

use crate::{
    bugs, build::Build, crash_points, cycles, docs, grpc_reference, layers, manifests,
    observability, prerequisites, probes, protobuf, setup, systemd, tools,
};

#[derive(Args)]
pub struct CheckOptions {
    /// Run only the checks that take seconds, and omit rustfmt, the documentation site, cargo-deny
    /// and the checks that compile code, such as Clippy
    #[arg(long)]
    pure: bool,
    /// Also build the API documentation, the planted bugs and the other feature sets, and check the
    /// dependencies for security advisories, which needs internet access
    #[arg(long, conflicts_with = "pure")]
    full: bool,
}

/// Runs the static checks and stops at the first failure. Does not modify the source tree.
pub fn run(options: &CheckOptions) -> anyhow::Result<()> {
    if !options.pure {
        setup::run()?;
        tools::run(tools::cargo_command().args(["fmt", "--all", "--check"]))?;
    }
    layers::run()?;
    cycles::run()?;
    crash_points::check_unique()?;
    observability::check()?;
    grpc_reference::check()?;
    protobuf::check()?;
    probes::run()?;
    bugs::check()?;
    manifests::check()?;
    systemd::run()?;
    check_workflows()?;
    if options.pure {
        return Ok(());
    }
    docs::check()?;
    if prerequisites::CARGO_DENY
        .provide_or_skip("the check of licenses, banned crates and sources")?
    {
        let mut deny = tools::command("cargo-deny");
        deny.args(["--locked", "check", "licenses", "bans", "sources"]);
        deny.args(options.full.then_some("advisories"));
        tools::run(deny.current_dir(tools::root()))?;
    }
    tools::run(Build::Development.cargo("clippy").args([
        "--all-targets",
        "--",
        "--deny",
        "warnings",
    ]))?;
    if !options.full {
        return Ok(());
    }
    check_release_features()?;
    bugs::check_compiles()?;
    check_api_documentation()
}

/// Lints the product without the features that only tests use, as in a release, and builds it with
/// the optional `otlp` feature.
fn check_release_features() -> anyhow::Result<()> {
    let mut clippy = Build::Development.cargo_with_default_features("clippy");
    tools::run(clippy.args(["--", "--deny", "warnings"]))?;
    tools::run(Build::Development.cargo("build").args([
        "--bin",
        "pacsvault-node",
        "--features",
        "pacsvault-node/otlp",
    ]))
}

fn check_workflows() -> anyhow::Result<()> {
    if !prerequisites::ACTIONLINT.provide_or_skip("the check of the GitHub workflows")? {
        return Ok(());
    }
    let workflows = tools::find_files(&tools::root().join(".github/workflows"), "yml")?;
    tools::run(tools::command("actionlint").args(workflows))
}

/// Builds the documentation of every crate, including private items, and fails on any warning, such
/// as a broken link.
fn check_api_documentation() -> anyhow::Result<()> {
    tools::run(
        Build::Development
            .cargo("doc")
            .args(["--no-deps", "--document-private-items", "--keep-going"])
            .env("RUSTDOCFLAGS", "--deny warnings"),
    )
}
