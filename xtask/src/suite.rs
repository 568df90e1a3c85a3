//! Runs the test suite with cargo-nextest and evaluates its JUnit report.
//!
//! Every test runs once, in its own process, and a failure is never retried. Scheduling and
//! timeouts are configured in `.config/nextest.toml`. Tests whose prerequisites are unavailable are
//! deselected and reported as skipped.

use std::{collections::BTreeSet, fs, io::ErrorKind, process::Command, thread};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use crate::{
    build::{BIN_DIR_VARIABLE, Build},
    prerequisites::{self, Prerequisite},
    tools,
};

/// A test prints this prefix and the name of a crash point after it has crashed there.
const CRASH_MARKER: &str = "CRASH-CROSSED ";

/// Functions named `child` are not tests. They are the entry points of the processes that crash
/// tests start.
const CHILD_ENTRY_POINTS: &str = "test(/(^|::)child$/)";

/// The number of tests whose durations are listed after a run.
const SLOWEST_TESTS: usize = 10;

/// Which tests to run, and how.
pub struct Selection {
    /// A nextest filterset.
    pub filterset: String,
    /// Build and run only the unit tests of libraries, which need no external tools.
    pub unit_tests_only: bool,
    /// Include the tests marked `#[ignore]`, allow long run times, and treat skips as errors.
    pub full: bool,
    pub environment: Vec<(&'static str, String)>,
}

/// The outcome of a run.
#[derive(Debug, Default)]
pub struct Results {
    passed: usize,
    failed: Vec<String>,
    skipped: BTreeSet<String>,
    /// The crash points that passing tests exercised.
    pub crash_points: BTreeSet<String>,
    /// The duration in seconds and the name of each test, slowest first.
    durations: Vec<(f64, String)>,
}

/// Builds and runs the selected tests.
///
/// # Errors
/// Fails if the build or any test fails, if no test is selected, or if a skip is not allowed.
pub fn run(selection: &Selection) -> anyhow::Result<Results> {
    prerequisites::NEXTEST
        .provide()
        .context("cannot install cargo-nextest, which runs the tests")?;
    let mut unavailable = Vec::new();
    if !selection.unit_tests_only {
        // Installing the tools mostly waits for downloads, so it runs during the build.
        unavailable = thread::scope(|scope| {
            let installation = scope.spawn(|| provide_prerequisites(selection));
            Build::Development.build_product()?;
            tools::run(nextest("run", selection, "all()").arg("--no-run"))?;
            installation
                .join()
                .expect("the installation does not panic")
        })?;
    }

    let profile = if selection.full { "full" } else { "default" };
    // Nextest keeps its reports in the workspace even if `CARGO_TARGET_DIR` is set.
    let report = tools::root()
        .join("target/nextest")
        .join(profile)
        .join("junit.xml");
    match fs::remove_file(&report) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).context("cannot remove the old report");
        }
        Ok(()) | Err(_) => {}
    }
    let mut filterset = format!("({})", selection.filterset);
    for (prerequisite, _) in &unavailable {
        filterset.push_str(&format!(" - ({})", prerequisite.tests));
    }
    let mut command = nextest("run", selection, &filterset);
    // The flags take precedence over `NEXTEST_RETRIES` and similar variables in the caller's
    // environment.
    command.args([
        "--profile",
        profile,
        "--retries",
        "0",
        "--no-fail-fast",
        "--no-tests",
        "fail",
    ]);
    let status = command.status().context("cannot run cargo-nextest")?;

    let xml = fs::read_to_string(&report)
        .with_context(|| format!("no tests were run: cargo-nextest {status}"))?;
    let mut results =
        parse_report(&xml).with_context(|| format!("cannot parse {}", report.display()))?;
    for (prerequisite, reason) in &unavailable {
        let tests = list(
            selection,
            &format!("({}) & ({})", selection.filterset, prerequisite.tests),
        )?;
        if !tests.is_empty() {
            println!("SKIPPED because {reason}\n  {}", tests.join("\n  "));
        }
        results.skipped.extend(tests);
    }
    println!("Slowest tests:");
    for (seconds, name) in results.durations.iter().take(SLOWEST_TESTS) {
        println!("{seconds:8.1} s  {name}");
    }
    println!(
        "Nextest's summary counts tests that were not selected, such as those for --full, as \
         skipped. The result is:"
    );
    println!(
        "tests: {} passed, {} failed, {} skipped",
        results.passed,
        results.failed.len(),
        results.skipped.len()
    );
    if !results.failed.is_empty() {
        let commands: Vec<String> = results
            .failed
            .iter()
            .map(|test| format!("cargo xtask test {test}"))
            .collect();
        bail!(
            "some tests failed. To run them again:\n  {}",
            commands.join("\n  ")
        );
    }
    ensure!(
        status.success(),
        "the test run did not complete: cargo-nextest {status}"
    );
    Ok(results)
}

/// Provides the prerequisites of the tests, and returns the prerequisites that remain unavailable,
/// each with the reason.
fn provide_prerequisites(
    selection: &Selection,
) -> anyhow::Result<Vec<(&'static Prerequisite, String)>> {
    let mut unavailable = Vec::new();
    for prerequisite in prerequisites::FOR_TESTS {
        if let Err(error) = prerequisite.provide() {
            unavailable.push((
                prerequisite,
                format!(
                    "a prerequisite is missing ({}): {error:#}",
                    prerequisite.name
                ),
            ));
        }
    }
    if !unavailable.is_empty() && (selection.full || prerequisites::skips_are_errors()) {
        let reasons: Vec<&str> = unavailable
            .iter()
            .map(|(_, reason)| reason.as_str())
            .collect();
        bail!(
            "tests cannot be skipped with --full or when CI is set:\n  {}",
            reasons.join("\n  ")
        );
    }
    Ok(unavailable)
}

fn nextest(subcommand: &str, selection: &Selection, filterset: &str) -> Command {
    let mut command = tools::command("cargo-nextest");
    command
        .current_dir(tools::root())
        .args(["nextest", subcommand, "--workspace", "--filterset"]);
    command.arg(format!("({filterset}) - {CHILD_ENTRY_POINTS}"));
    command.arg(if selection.unit_tests_only {
        "--lib"
    } else {
        "--tests"
    });
    if selection.full {
        command.args(["--run-ignored", "all"]);
    }
    if selection.full || prerequisites::skips_are_errors() {
        command.env_remove("PROPTEST_CASES");
    }
    if !selection.full && std::env::var_os("RUSTC_WRAPPER").is_none() {
        command.env("RUSTC_WRAPPER", tools::root().join("xtask/rustc-wrapper"));
    }
    // Many container images set this variable, so that every test would compile its Python packages
    // again.
    command.env_remove("PYTHONDONTWRITEBYTECODE");
    command.args(Build::Development.feature_arguments());
    Build::Development.select_rocksdb(&mut command);
    command.env(BIN_DIR_VARIABLE, Build::Development.bin_dir());
    command
        .envs(prerequisites::environment())
        .envs(selection.environment.iter().cloned());
    command
}

/// Returns the names of the tests that match `filterset`.
fn list(selection: &Selection, filterset: &str) -> anyhow::Result<Vec<String>> {
    let json =
        tools::output(nextest("list", selection, filterset).args(["--message-format", "json"]))?;
    let listing: Value = serde_json::from_str(&json)?;
    let binaries = listing["rust-suites"]
        .as_object()
        .context("cargo-nextest listed no test binaries")?;
    let tests = binaries
        .values()
        .filter_map(|binary| binary["testcases"].as_object())
        .flatten();
    Ok(tests
        .filter(|(_, test)| test["filter-match"]["status"] == "matches")
        .map(|(name, _)| name.clone())
        .collect())
}

fn parse_report(xml: &str) -> anyhow::Result<Results> {
    let document = roxmltree::Document::parse(xml)?;
    let mut results = Results::default();
    for test in document
        .descendants()
        .filter(|node| node.has_tag_name("testcase"))
    {
        let name = test
            .attribute("name")
            .context("a test case has no name")?
            .to_owned();
        if let Some(seconds) = test.attribute("time") {
            results.durations.push((seconds.parse()?, name.clone()));
        }
        let is_output =
            |node: &roxmltree::Node| matches!(node.tag_name().name(), "system-out" | "system-err");
        // Any other element describes a failure, an error, or a failed attempt before a retry.
        if !test
            .children()
            .filter(roxmltree::Node::is_element)
            .all(|child| is_output(&child))
        {
            results.failed.push(name);
            continue;
        }
        results.passed += 1;
        let lines = test
            .children()
            .filter(is_output)
            .filter_map(|output| output.text())
            .flat_map(str::lines);
        let crash_points =
            lines.filter_map(|line| line.split_once(CRASH_MARKER)?.1.split_whitespace().next());
        results.crash_points.extend(crash_points.map(str::to_owned));
    }
    results.durations.sort_by(|a, b| b.0.total_cmp(&a.0));
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tests_that_pass_on_the_first_attempt_count() -> anyhow::Result<()> {
        let results = parse_report(
            r#"<testsuites><testsuite>
                <testcase name="a::passes"><system-out>test child ... CRASH-CROSSED log.1
                </system-out></testcase>
                <testcase name="fails"><failure/><system-out>CRASH-CROSSED log.2</system-out></testcase>
                <testcase name="passes_on_retry"><flakyFailure/></testcase>
            </testsuite></testsuites>"#,
        )?;
        assert_eq!(results.passed, 1);
        assert_eq!(results.failed, ["fails", "passes_on_retry"]);
        assert_eq!(Vec::from_iter(results.crash_points), ["log.1"]);
        Ok(())
    }
}
