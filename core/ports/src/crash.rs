//! Crash points for testing crash safety.
//!
//! Each `CRASH(name)` comment explains why a crash at that place is safe. It is accompanied by a
//! call to [`point`], immediately before the step that it describes. Tests cause a crash at each
//! point and check the state that remains.
//!
//! This file is compiled only with the `crash-injection` feature, which releases do not enable.
//! Without the feature, the module contains only [`point`] and [`panic_point`], which do nothing.
//!
//! There are two ways to cause a crash:
//!
//! - With `PACSVAULT_CRASH_AT=name` in the environment, the process aborts when it first reaches
//!   the point `name`. With `name#3`, it aborts the third time.
//! - With a hook installed by [`install_hook`], the thread that reaches a point runs a closure.
//!   Tests use the closure to simulate a power loss on simulated disks.
//!
//! An abort is equivalent to killing the process, not to a power loss. Unsynced writes remain in
//! the page cache and survive in order, so an abort cannot reveal a missing sync. Finding a missing
//! sync requires the simulated disks, which discard unsynced writes, and a review of the point's
//! `CRASH` comment.
//!
//! # Invariants
//!
//! - If the variable is unset and no hook is installed, a point has no effect and costs one relaxed
//!   atomic load.
//! - The variable is read only once.
//! - A point never returns if the process is configured to abort there.

use std::{
    collections::BTreeSet,
    io::Write,
    process::Command,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU8, AtomicU64, Ordering},
    },
};

use parking_lot::{Mutex, MutexGuard};

/// The environment variable that selects where the process aborts: `name`, or `name#N` for the Nth
/// hit of that point.
pub const CRASH_AT: &str = "PACSVAULT_CRASH_AT";
/// The prefix that is printed before the name of a point when a crash occurs there. `cargo xtask
/// crash-points` parses it.
pub const CROSSED: &str = "CRASH-CROSSED ";
/// The text that precedes the name of a point in a comment. It is written in two parts so that a
/// search for crash points does not match this definition.
const COMMENT_PREFIX: &str = concat!("// ", "CRASH(");

const UNKNOWN: u8 = 0;
const OFF: u8 = 1;
const ARMED: u8 = 2;

/// Whether crash points are enabled: `ARMED` while a hook is installed, `OFF` after a point has
/// found neither a hook nor an abort plan, and `UNKNOWN` otherwise.
static MODE: AtomicU8 = AtomicU8::new(UNKNOWN);
static ABORT_PLAN: OnceLock<Option<AbortPlan>> = OnceLock::new();
static HOOK: Mutex<Option<Hook>> = Mutex::new(None);

type Hook = Arc<dyn Fn(&'static str) + Send + Sync>;

/// The point at which the process aborts, parsed from [`CRASH_AT`].
struct AbortPlan {
    name: String,
    abort_on_hit: u64,
    hits: AtomicU64,
}

impl AbortPlan {
    /// Counts a hit of the point `name`, and returns whether it is the planned one.
    fn is_due_at(&self, name: &str) -> bool {
        self.name == name && self.hits.fetch_add(1, Ordering::Relaxed) + 1 == self.abort_on_hit
    }
}

/// Marks a crash point. Call this immediately before a step that a crash can interrupt.
#[inline]
pub fn point(name: &'static str) {
    if MODE.load(Ordering::Relaxed) != OFF {
        on_point_reached(name);
    }
}

/// Marks a place at which a test can cause a panic, with `PACSVAULT_PANIC_AT=name` or `name#N`.
/// Each poll of a background task is such a place, and so is the path of each RPC that a node
/// receives.
pub fn panic_point(name: &str) {
    static PLAN: OnceLock<Option<AbortPlan>> = OnceLock::new();
    let plan = PLAN.get_or_init(|| parse_plan(&std::env::var("PACSVAULT_PANIC_AT").ok()?));
    if plan.as_ref().is_some_and(|plan| plan.is_due_at(name)) {
        panic!("injected by a test");
    }
}

#[cold]
fn on_point_reached(name: &'static str) {
    let plan = ABORT_PLAN.get_or_init(|| parse_plan(&std::env::var(CRASH_AT).ok()?));
    let hook = lock_hook().clone();
    if plan.is_none() && hook.is_none() {
        // The exchange fails if a hook was installed concurrently, in which case points must remain
        // armed.
        let _ = MODE.compare_exchange(UNKNOWN, OFF, Ordering::Relaxed, Ordering::Relaxed);
        return;
    }
    if plan.as_ref().is_some_and(|plan| plan.is_due_at(name)) {
        let mut stdout = std::io::stdout().lock();
        // If the write fails, the parent still sees the abort in the exit status.
        let _ = writeln!(stdout, "{CROSSED}{name}").and_then(|()| stdout.flush());
        std::process::abort();
    }
    if let Some(hook) = hook {
        hook(name);
    }
}

/// Parses `name` or `name#N`. Returns `None` if `N` is not a number, so that a malformed value
/// cannot abort the process at an unintended hit.
fn parse_plan(text: &str) -> Option<AbortPlan> {
    let (name, abort_on_hit) = text.split_once('#').unwrap_or((text, "1"));
    Some(AbortPlan {
        name: name.to_owned(),
        abort_on_hit: abort_on_hit.parse().ok()?,
        hits: AtomicU64::new(0),
    })
}

fn lock_hook() -> MutexGuard<'static, Option<Hook>> {
    HOOK.lock()
}

/// A guard that removes the hook when the guard is dropped.
#[must_use = "the hook is removed when the guard is dropped"]
#[derive(Debug)]
pub struct HookGuard(());

/// Runs `on_point` whenever any thread of this process reaches a crash point, until the guard is
/// dropped. This is intended for tests on simulated disks.
///
/// # Panics
/// Panics if a hook is already installed. Tests that need a hook must run sequentially or in
/// separate processes.
pub fn install_hook(on_point: impl Fn(&'static str) + Send + Sync + 'static) -> HookGuard {
    let previous = lock_hook().replace(Arc::new(on_point));
    assert!(previous.is_none(), "a crash hook is already installed");
    MODE.store(ARMED, Ordering::Relaxed);
    HookGuard(())
}

impl Drop for HookGuard {
    fn drop(&mut self) {
        *lock_hook() = None;
        MODE.store(UNKNOWN, Ordering::Relaxed);
    }
}

/// Returns the names of the `CRASH(name)` comments in a source file, for use in tests.
pub fn tags_in(source: &str) -> BTreeSet<&str> {
    let comments = source
        .lines()
        .filter_map(|line| line.split_once(COMMENT_PREFIX));
    comments
        .filter_map(|(_, rest)| rest.split_once(')'))
        .map(|(tag, _)| tag)
        .collect()
}

/// Runs `command` so that it aborts at `crash_at` (`name` or `name#N`), for use in tests.
///
/// Returns the standard output if the process aborted there, or `None` if it exited successfully
/// without reaching that hit.
///
/// # Panics
/// Panics if the process cannot be started or ends in any other way.
pub fn run_until_crash(command: &mut Command, crash_at: &str) -> Option<String> {
    let output = command
        .env(CRASH_AT, crash_at)
        .output()
        .unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let name = crash_at.split('#').next().unwrap_or(crash_at);
    let crossed = text.lines().any(|line| {
        line.split_once(CROSSED)
            .is_some_and(|(_, printed_name)| printed_name == name)
    });
    // An abort has no exit code.
    match (crossed, output.status.code()) {
        (true, None) => Some(text),
        (false, Some(0)) => None,
        _ => panic!(
            "{crash_at}: {}, crossed: {crossed}\n{text}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The workload of the child processes in the abort test.
    #[test]
    fn crash_workload() {
        for _ in 0..3 {
            point("ports.a");
            point("ports.b");
        }
    }

    #[test]
    fn process_aborts_only_at_configured_hit() {
        let mut command = Command::new(std::env::current_exe().expect("a test binary"));
        command.args(["crash::tests::crash_workload", "--exact", "--nocapture"]);
        for (crash_at, should_abort) in [
            ("ports.a", true),
            ("ports.b#3", true),
            ("ports.b#4", false),
            ("ports", false),
            ("ports.a#x", false),
        ] {
            assert_eq!(
                run_until_crash(&mut command, crash_at).is_some(),
                should_abort,
                "{crash_at}"
            );
        }
    }

    #[test]
    fn hook_runs_until_guard_is_dropped() {
        let reached = Arc::new(Mutex::new(Vec::new()));
        let recorder = reached.clone();
        let guard = install_hook(move |name| recorder.lock().push(name));
        point("ports.trap");
        drop(guard);
        point("ports.trap");
        let reached = reached.lock();
        assert_eq!(
            reached.iter().filter(|name| **name == "ports.trap").count(),
            1
        );
    }

    #[test]
    fn tags_are_read_only_from_comments() {
        let source = format!(
            "a {COMMENT_PREFIX}x.1): why\n  {COMMENT_PREFIX}x.2): why\nlet s = \"CRASH(x.3)\";\n"
        );
        assert_eq!(tags_in(&source), BTreeSet::from(["x.1", "x.2"]));
    }
}
