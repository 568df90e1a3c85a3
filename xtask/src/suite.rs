//! The test programs: built at once, run, and told about. What failed, how to repeat it, what was left out, what took long.
//!
//! **Invariants.** Programs of clusters run two at a time, and beside them all others one after the other: the former mostly wait. What a program
//! prints is kept in a file, and shown when it fails. None runs for ever. Nothing needs to be installed for it. A test that
//! fails beside others is run again alone: whoever waits for the verdict on a change needs to know whether it repeats. Both are told.

use std::{
    collections::{BTreeSet, VecDeque},
    fs::{self, File},
    iter,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use serde_json::Value;

use crate::{controls, tools};

/// Packages whose tests start real clusters. These take turns by two locks, so that more at once would only wait.
const OF_CLUSTERS: [&str; 2] = ["pacsvault-tests", "pacsvault-chaos-live"];
/// So many programs are named as the longest.
const LONGEST: usize = 5;
/// Lines shown of a program that ended without saying which test failed.
const LINES_SHOWN: usize = 200;

/// A test program.
#[derive(Clone)]
struct Program {
    package: String,
    /// What selects it: `--lib`, `--bin NAME` or `--test NAME`.
    target: String,
    path: PathBuf,
    /// Folder of its package, where cargo runs it.
    dir: PathBuf,
}

/// What to run, and how.
pub struct Selection<'a> {
    /// Only tests with this in their names.
    pub filter: Option<&'a str>,
    /// Variables for all programs.
    pub environment: Vec<(&'a str, String)>,
    /// After so long a program counts as stuck.
    pub limit: Duration,
    /// Every failure counts, also one that does not repeat: for runs that look for rare faults.
    pub strict: bool,
}

/// What was learned from all programs.
#[derive(Default)]
pub struct Ran {
    passed: u64,
    /// Names of the tests that passed and left nothing out.
    proven: BTreeSet<String>,
    /// Commands that repeat what failed.
    failed: Vec<String>,
    /// Tests that failed beside others, to be run again alone.
    doubtful: Vec<(Program, String)>,
    /// Of them, those that passed then.
    unstable: Vec<String>,
    /// What was left out, with the reason.
    skipped: BTreeSet<String>,
    times: Vec<(Duration, String)>,
    /// Crash points at which a crash was made to happen.
    pub crossed: BTreeSet<String>,
}

/// Builds all programs and test programs, and runs the tests.
pub fn run(selection: &Selection<'_>) -> anyhow::Result<Ran> {
    let programs = build()?;
    let logs = tools::target().join("test-logs");
    fs::create_dir_all(&logs)?;
    let (clusters, others): (VecDeque<Program>, VecDeque<Program>) =
        programs.into_iter().partition(|program| OF_CLUSTERS.contains(&program.package.as_str()));
    let (began, ran) = (Instant::now(), Mutex::new(Ran::default()));
    let (clusters, others) = (Mutex::new(clusters), Mutex::new(others));
    let next = |queue: &Mutex<VecDeque<Program>>| queue.lock().expect("no lane panicked").pop_front();
    thread::scope(|scope| {
        let lanes = [&clusters, &clusters, &others].map(|queue| {
            scope.spawn(|| iter::from_fn(|| next(queue)).try_for_each(|program| program.run(selection, &logs, &ran)))
        });
        lanes.into_iter().try_for_each(|lane| lane.join().expect("a lane returns its errors"))
    })?;
    let doubtful = std::mem::take(&mut ran.lock().expect("no lane panicked").doubtful);
    for (program, test) in doubtful {
        program.repeat(&test, selection, &logs, &ran)?;
    }
    let ran = ran.into_inner().expect("no lane panicked");
    ran.tell(began.elapsed());
    if selection.filter.is_none() {
        controls::write(&ran.proven)?;
    }
    if ran.failed.is_empty() {
        return Ok(ran);
    }
    bail!("{} failed. To repeat:\n  {}", ran.failed.len(), ran.failed.join("\n  "))
}

/// One command for everything, so that dependencies get one set of features and nothing is compiled twice.
fn build() -> anyhow::Result<Vec<Program>> {
    let mut command = tools::cargo_command();
    command.args(["build", "--release", "--workspace", "--bins", "--tests"]);
    command.args(["--message-format", "json-render-diagnostics"]).stderr(Stdio::inherit());
    let messages = tools::output(&mut command)?;
    let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let programs: Vec<Program> = messages.filter_map(|message| Program::parse(&message)).collect();
    if programs.is_empty() { bail!("cargo built no test program") } else { Ok(programs) }
}

impl Program {
    /// A test program that cargo tells of; `None` for all its other messages.
    fn parse(message: &Value) -> Option<Self> {
        if message["profile"]["test"] != true {
            return None;
        }
        let path = PathBuf::from(message["executable"].as_str()?);
        let dir = Path::new(message["manifest_path"].as_str()?).parent()?.to_path_buf();
        let manifest = fs::read_to_string(dir.join("Cargo.toml")).ok()?;
        let package =
            manifest.lines().find_map(|line| line.strip_prefix("name = \""))?.trim_end_matches('"').to_owned();
        let (kind, name) = (message["target"]["kind"][0].as_str()?, message["target"]["name"].as_str()?);
        let target = if matches!(kind, "bin" | "test") { format!("--{kind} {name}") } else { "--lib".to_owned() };
        Some(Self { package, target, path, dir })
    }

    fn run(&self, selection: &Selection<'_>, logs: &Path, all: &Mutex<Ran>) -> anyhow::Result<()> {
        let name = self.name();
        let log = logs.join(format!("{}.log", name.replace(' ', "-")));
        let began = Instant::now();
        let (status, said) = self.start(selection.filter.as_slice(), selection, &log)?;

        let mut all = all.lock().expect("no lane panicked");
        all.passed += said.passed;
        all.proven.extend(said.proven);
        all.crossed.extend(said.crossed);
        all.skipped.extend(said.skipped);
        if said.passed > 0 || !status.is_some_and(|status| status.success()) {
            let seconds = began.elapsed().as_secs_f64();
            let word = match status {
                Some(status) if status.success() => format!("{} passed", said.passed),
                Some(status) => format!("FAILED, {status}"),
                None => format!("STUCK, ended after {} min", selection.limit.as_secs() / 60),
            };
            eprintln!("{seconds:>7.1} s  {name:<48} {word}");
        }
        if !status.is_some_and(|status| status.success()) {
            eprintln!("{}\nall of it is in {}", said.story, log.display());
            if said.failed.is_empty() {
                all.failed.push(self.again(""));
            } else if selection.strict {
                all.failed.extend(said.failed.iter().map(|test| self.again(test)));
            } else {
                all.doubtful.extend(said.failed.into_iter().map(|test| (self.clone(), test)));
            }
        }
        all.times.push((began.elapsed(), name));
        Ok(())
    }

    /// Runs one test alone that failed beside others.
    fn repeat(&self, test: &str, selection: &Selection<'_>, logs: &Path, all: &Mutex<Ran>) -> anyhow::Result<()> {
        let log = logs.join(format!("{}-alone.log", self.name().replace(' ', "-")));
        let (status, said) = self.start(&[test, "--exact"], selection, &log)?;
        let passed = status.is_some_and(|status| status.success()) && said.passed == 1;
        let mut all = all.lock().expect("no lane panicked");
        all.passed += said.passed;
        all.proven.extend(said.proven);
        all.crossed.extend(said.crossed);
        if passed {
            all.unstable.push(self.again(test));
        } else {
            eprintln!("FAILED alone, too: {test}\n{}\nall of it is in {}", said.story, log.display());
            all.failed.push(self.again(test));
        }
        Ok(())
    }

    fn name(&self) -> String {
        format!("{} {}", self.package, self.target.trim_start_matches("--"))
    }

    /// What a person types to run `test` again.
    fn again(&self, test: &str) -> String {
        format!("cargo test --release -p {} {} {test}", self.package, self.target).trim_end().to_owned()
    }

    fn start(
        &self,
        tests: &[&str],
        selection: &Selection<'_>,
        log: &Path,
    ) -> anyhow::Result<(Option<ExitStatus>, Said)> {
        let mut command = Command::new(&self.path);
        command.args(tests).arg("--show-output").current_dir(&self.dir);
        command
            .env("CARGO_MANIFEST_DIR", &self.dir)
            .envs(selection.environment.iter().map(|(name, value)| (name, value)));
        let out = File::create(log)?;
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        let status =
            wait(&mut command, selection.limit).with_context(|| format!("cannot run {}", self.path.display()))?;
        Ok((status, Said::parse(&String::from_utf8_lossy(&fs::read(log)?))))
    }
}

/// How a program ended; `None` when it had to be ended.
fn wait(command: &mut Command, limit: Duration) -> anyhow::Result<Option<ExitStatus>> {
    let (mut child, began) = (command.spawn()?, Instant::now());
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        if began.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            return Ok(None);
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// What a program printed, as far as it matters.
#[derive(Debug, PartialEq, Eq)]
struct Said {
    passed: u64,
    proven: Vec<String>,
    failed: Vec<String>,
    skipped: Vec<String>,
    crossed: Vec<String>,
    /// What to show when it failed.
    story: String,
}

impl Said {
    fn parse(text: &str) -> Self {
        let after = |mark: &'static str| text.lines().filter_map(move |line| Some(line.split_once(mark)?.1));
        let first = |rest: &str| rest.split_whitespace().next().map(str::to_owned);
        let count = |rest: &str| rest.split_once(". ")?.1.split_once(" passed")?.0.parse::<u64>().ok();
        let failed = after("test ").filter_map(|rest| rest.strip_suffix(" ... FAILED"));
        let lines: Vec<&str> = text.lines().collect();
        // What successful tests printed comes before this line; without it a test ended the whole program.
        let from =
            lines.iter().position(|line| *line == "failures:").unwrap_or(lines.len().saturating_sub(LINES_SHOWN));
        let skips = |test: &str| {
            text.split("\n---- ").any(|part| part.starts_with(&format!("{test} ")) && part.contains("SKIPPED "))
        };
        let proven = after("test ").filter_map(|rest| rest.strip_suffix(" ... ok")).filter(|test| !skips(test));
        Self {
            proven: proven.filter_map(|test| test.rsplit("::").next()).map(str::to_owned).collect(),
            passed: after("test result: ").filter_map(count).sum(),
            failed: failed.map(str::to_owned).collect(),
            skipped: after("SKIPPED ").map(str::to_owned).collect(),
            crossed: after("CRASH-CROSSED ").filter_map(first).collect(),
            story: lines[from..].join("\n"),
        }
    }
}

impl Ran {
    fn tell(&self, took: Duration) {
        let mut times: Vec<_> = self.times.iter().collect();
        times.sort_by_key(|(took, _)| std::cmp::Reverse(*took));
        let longest = times.iter().take(LONGEST).map(|(took, name)| format!("{name} {:.0} s", took.as_secs_f64()));
        let longest: Vec<String> = longest.collect();
        eprintln!("took {:.0} s; longest: {}", took.as_secs_f64(), longest.join(", "));
        for what in &self.skipped {
            eprintln!("left out: {what}");
        }
        for test in &self.unstable {
            eprintln!("UNSTABLE, failed beside others and passed alone; find out why: {test}");
        }
        println!("tests: {} passed, {} failed", self.passed, self.failed.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_programs_output_tells_what_passed_failed_crossed_and_was_left_out() {
        let text = "running 3 tests\ntest a::b ... ok\ntest c ... FAILED\nsuccesses:\n\n---- a::b stdout ----\n\
                    test child ... CRASH-CROSSED log.1\nSKIPPED small disks: not root\nfailures:\n\n---- c stdout ----\n\
                    wrong\n\ntest result: FAILED. 2 passed; 1 failed; 0 ignored\n";
        let said = Said::parse(text);
        assert_eq!((said.passed, said.failed, said.crossed), (2, vec!["c".to_owned()], vec!["log.1".to_owned()]));
        assert_eq!((said.proven, Said::parse("test a::b ... ok").proven), (vec![], vec!["b".to_owned()]));
        assert_eq!(said.skipped, ["small disks: not root"]);
        assert!(said.story.starts_with("failures:") && said.story.contains("wrong"));
    }

    #[test]
    fn a_program_that_was_aborted_shows_its_end() {
        let said = Said::parse("running 1 test\nstack overflow");
        assert_eq!((said.passed, said.failed.len(), said.story.as_str()), (0, 0, "running 1 test\nstack overflow"));
    }

    #[test]
    fn a_test_that_failed_beside_others_is_judged_by_a_run_alone() {
        let dir = tools::target().join("suite-test");
        fs::create_dir_all(&dir).expect("made");
        let script = dir.join("program.sh");
        // Both fail beside others; alone, only `b` passes.
        let text = "case \"$*\" in 'b --exact '*) echo 'test result: ok. 1 passed; 0 failed'; exit;; esac\n\
                    printf 'test a ... FAILED\\ntest b ... FAILED\\nfailures:\\n'\nexit 101\n";
        // By another process: a file that this one has open for writing could not be run.
        let write = "printf '#!/bin/sh\\n%s' \"$1\" > \"$2\" && chmod +x \"$2\"";
        let written = Command::new("sh").args(["-c", write, "sh", text]).arg(&script).status().expect("runs");
        assert!(written.success());
        let program =
            Program { package: "p".to_owned(), target: "--test t".to_owned(), path: script, dir: dir.clone() };
        let selection =
            Selection { filter: None, environment: Vec::new(), limit: Duration::from_secs(60), strict: false };
        let ran = Mutex::new(Ran::default());
        program.run(&selection, &dir, &ran).expect("runs");
        assert!(ran.lock().expect("unharmed").failed.is_empty());
        let doubtful = std::mem::take(&mut ran.lock().expect("unharmed").doubtful);
        for (program, test) in doubtful {
            program.repeat(&test, &selection, &dir, &ran).expect("runs");
        }
        let ran = ran.into_inner().expect("unharmed");
        assert_eq!(ran.failed, ["cargo test --release -p p --test t a"]);
        assert_eq!(ran.unstable, ["cargo test --release -p p --test t b"]);
    }

    #[test]
    fn only_test_programs_are_taken_from_what_cargo_says() {
        let message = |test: bool| {
            serde_json::json!({ "profile": { "test": test }, "executable": "/x", "target": { "kind": ["bin"], "name": "xtask" },
                "manifest_path": concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml") })
        };
        assert!(Program::parse(&message(false)).is_none() && Program::parse(&Value::Null).is_none());
        let program = Program::parse(&message(true)).expect("a test program");
        assert_eq!((program.package.as_str(), program.target.as_str()), ("xtask", "--bin xtask"));
    }
}
