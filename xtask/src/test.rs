//! What is tested when: what a change is likely to break, or everything.

use std::{
    env, fs,
    path::PathBuf,
    process::{Command, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::Context;
use clap::Args;

use crate::{
    bugs, crash_points, setup,
    suite::{self, Selection},
    tools,
};

/// After so long a test program counts as stuck: each takes minutes, and hours in full.
const LIMIT: Duration = Duration::from_secs(30 * 60);
const LIMIT_FULL: Duration = Duration::from_secs(12 * 60 * 60);

/// Names the commit from which every later one can be upgraded: the first with the present formats.
const UPGRADE_FROM: &str = "tests/upgrade-from";
/// Tells the upgrade test where that commit's programs are.
const PREVIOUS: &str = "PACSVAULT_PREVIOUS_BIN_DIR";

/// How much to test.
#[derive(Args)]
pub struct TestOptions {
    /// Everything, for hours: 1 000 simulated clusters, planted bugs, long disasters on real processes, an upgrade from an earlier commit.
    #[arg(long)]
    full: bool,
    /// Seed of what the property tests draw. Without it, it follows from the commit: each looks elsewhere, and each always at
    /// the same. With `--full` it is another one each time. It is printed.
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
}

/// All tests.
pub fn run(options: &TestOptions) -> anyhow::Result<()> {
    setup::run()?;
    setup::DCMTK.provide();
    setup::ORTHANC.provide();
    setup::RSYSLOG.provide();
    setup::RESTIC.provide();
    setup::OPENSSH.provide();
    setup::RCLONE.provide();
    setup::JQ.provide();
    setup::FAKETIME.provide();
    let seed = options.seed.unwrap_or_else(|| if options.full { seed_of_now() } else { seed_of_commit() });
    eprintln!("property tests draw from seed {seed}; to repeat: cargo xtask test --seed {seed}");
    let mut environment = environment();
    environment.push(("PROPTEST_RNG_SEED", seed.to_string()));
    if options.full {
        environment.push(("PACSVAULT_FULL", "1".to_owned()));
        if env::var_os(PREVIOUS).is_none() {
            environment.push((PREVIOUS, earlier_programs()?.display().to_string()));
        }
    }
    let limit = if options.full { LIMIT_FULL } else { LIMIT };
    let ran = suite::run(&Selection { filter: None, environment, limit, strict: options.full })?;
    crash_points::judge(&ran.crossed, false)?;
    if options.full { bugs::simulate(&["--bugs".to_owned()]) } else { Ok(()) }
}

/// The crash tests alone; lists all crash points.
pub fn crash_points() -> anyhow::Result<()> {
    let ran = suite::run(&Selection { filter: Some("crash"), environment: environment(), limit: LIMIT, strict: true })?;
    crash_points::judge(&ran.crossed, true)
}

/// Builds the programs of the commit that [`UPGRADE_FROM`] names, in a folder of their own.
fn earlier_programs() -> anyhow::Result<PathBuf> {
    let text =
        fs::read_to_string(tools::root().join(UPGRADE_FROM)).with_context(|| format!("cannot read {UPGRADE_FROM}"))?;
    let commit =
        text.lines().find(|line| !line.starts_with('#')).with_context(|| format!("{UPGRADE_FROM} names no commit"))?;
    let built = tools::target().join("upgrade-from");
    let (archive, tree) = (built.join("tree.tar"), built.join("tree"));
    fs::create_dir_all(&tree)?;
    let mut git = Command::new("git");
    tools::run(git.current_dir(tools::root()).args(["archive", "--output"]).arg(&archive).arg(commit))
        .with_context(|| format!("this clone may lack the commit {commit}: `git fetch --unshallow` brings it"))?;
    tools::run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&tree))?;
    let mut build = tools::cargo_command();
    build.args([
        "build",
        "--release",
        "--workspace",
        "--bin",
        "pacsvault-node",
        "--bin",
        "pacsvault",
        "--manifest-path",
    ]);
    tools::run(build.arg(tree.join("Cargo.toml")).env("CARGO_TARGET_DIR", &built))?;
    Ok(built.join("release"))
}

fn environment() -> Vec<(&'static str, String)> {
    vec![("PACSVAULT_BIN_DIR", tools::bin_dir().display().to_string())]
}

fn seed_of_now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// 0 outside of a repository.
fn seed_of_commit() -> u64 {
    let mut git = Command::new("git");
    git.current_dir(tools::root()).args(["rev-parse", "HEAD"]).stderr(Stdio::null());
    let commit = tools::output(&mut git).unwrap_or_default();
    commit.get(..8).and_then(|start| u64::from_str_radix(start, 16).ok()).unwrap_or(0)
}
