//! `cargo xtask test`: selects tests, and verifies that the run covered every crash point.

use std::{
    env, fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::Context;
use clap::Args;

use crate::{
    bugs,
    build::Build,
    crash_points, setup,
    suite::{self, Selection},
    tools,
};

/// The file that names the commit from which the rolling upgrade test starts.
const UPGRADE_FROM: &str = "tests/upgrade-from";
/// The environment variable that gives the rolling upgrade test the directory of that commit's
/// binaries.
const PREVIOUS_BIN_DIR_VARIABLE: &str = "PACSVAULT_PREVIOUS_BIN_DIR";

const EXAMPLES: &str = "\
Examples:
  cargo xtask test                           Run the standard suite
  cargo xtask test healing:: legal_hold      Run the tests whose names contain either text
  cargo xtask test -p pacsvault-gateway --lib    Run the gateway's unit tests";

#[derive(Args)]
#[command(after_help = EXAMPLES)]
pub struct TestOptions {
    /// Run only the tests whose names contain one of these texts
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Run only the tests of this package
    #[arg(short, long, value_name = "PACKAGE")]
    package: Option<String>,
    /// Build and run only the unit tests of libraries
    #[arg(long)]
    lib: bool,
    /// Add the soak tests, which take hours: 1,000 fixed and 100 new simulator seeds, planted
    /// bugs, longer loads and a rolling upgrade
    #[arg(long)]
    full: bool,
    /// Seed for the property tests, and the first new simulator seed of --full [default: derived
    /// from the commit, or from the time with --full]
    #[arg(long)]
    seed: Option<u64>,
}

impl TestOptions {
    fn selects_everything(&self) -> bool {
        self.names.is_empty() && self.package.is_none() && !self.lib
    }

    fn filterset(&self) -> String {
        let names: Vec<String> = self
            .names
            .iter()
            .map(|name| format!("test(~{name})"))
            .collect();
        let names = if names.is_empty() {
            "all()".to_owned()
        } else {
            names.join(" | ")
        };
        match &self.package {
            Some(package) => format!("package(={package}) & ({names})"),
            None => names,
        }
    }
}

/// Runs the selected tests.
pub fn run(options: &TestOptions) -> anyhow::Result<()> {
    setup::run()?;
    let seed = options.seed.unwrap_or_else(|| {
        if options.full {
            seed_from_time()
        } else {
            seed_from_commit()
        }
    });
    eprintln!("Property tests use seed {seed}. To repeat them, pass --seed {seed}.");
    let mut environment = vec![("PROPTEST_RNG_SEED", seed.to_string())];
    if options.full {
        environment.push(("PACSVAULT_FULL", "1".to_owned()));
        environment.push(("PACSVAULT_SIM_FROM", seed.to_string()));
        if env::var_os(PREVIOUS_BIN_DIR_VARIABLE).is_none() {
            environment.push((
                PREVIOUS_BIN_DIR_VARIABLE,
                build_previous_binaries()?.display().to_string(),
            ));
        }
    }
    let selection = Selection {
        filterset: options.filterset(),
        unit_tests_only: options.lib,
        full: options.full,
        environment,
    };
    let results = suite::run(&selection)?;
    if !options.selects_everything() {
        return Ok(());
    }
    crash_points::check_coverage(&results.crash_points, false)?;
    if options.full {
        bugs::simulate(&["--bugs".to_owned()])
    } else {
        Ok(())
    }
}

/// Runs only the crash tests, and lists every crash point.
pub fn crash_points() -> anyhow::Result<()> {
    setup::run()?;
    let filterset = "test(crash)".to_owned();
    let results = suite::run(&Selection {
        filterset,
        unit_tests_only: false,
        full: false,
        environment: Vec::new(),
    })?;
    crash_points::check_coverage(&results.crash_points, true)
}

/// Builds the binaries of the commit that [`UPGRADE_FROM`] names, and returns the directory that
/// contains them. The build uses the development profile, like the binaries under test, and a
/// separate target directory.
fn build_previous_binaries() -> anyhow::Result<PathBuf> {
    let text = fs::read_to_string(tools::root().join(UPGRADE_FROM))
        .with_context(|| format!("cannot read {UPGRADE_FROM}"))?;
    let commit = text
        .lines()
        .find(|line| !line.starts_with('#'))
        .with_context(|| format!("{UPGRADE_FROM} names no commit"))?;
    let target_dir = tools::target_dir().join("upgrade-from");
    let archive = target_dir.join("tree.tar");
    let tree = target_dir.join("tree");
    fs::create_dir_all(&tree)?;
    let mut git = Command::new("git");
    tools::run(
        git.current_dir(tools::root())
            .args(["archive", "--output"])
            .arg(&archive)
            .arg(commit),
    )
    .with_context(|| {
        format!(
            "cannot export commit {commit}; if this is a shallow clone, run `git fetch \
             --unshallow`"
        )
    })?;
    tools::run(
        Command::new("tar")
            .arg("-xf")
            .arg(&archive)
            .arg("-C")
            .arg(&tree),
    )?;
    let mut build = Build::Development.cargo_with_default_features("build");
    build.args([
        "--bin",
        "pacsvault-node",
        "--bin",
        "pacsvault",
        "--manifest-path",
    ]);
    tools::run(
        build
            .arg(tree.join("Cargo.toml"))
            .env("CARGO_TARGET_DIR", &target_dir),
    )?;
    Ok(target_dir.join(Build::Development.directory_name()))
}

fn seed_from_time() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// Derives a seed from the hash of the current commit. Returns 0 outside a Git repository.
fn seed_from_commit() -> u64 {
    let mut git = Command::new("git");
    git.current_dir(tools::root())
        .args(["rev-parse", "HEAD"])
        .stderr(Stdio::null());
    let commit = tools::output(&mut git).unwrap_or_default();
    commit
        .get(..8)
        .and_then(|prefix| u64::from_str_radix(prefix, 16).ok())
        .unwrap_or(0)
}
