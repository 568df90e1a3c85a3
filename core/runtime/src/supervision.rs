//! Logs panics, and stops the process if a background task fails ([`pacsvault_ports::task`]).
//!
//! The process stops before the task unwinds, so no other thread sees what the task left incomplete
//! under a lock. Stopping is equivalent to a crash, which every stored format tolerates.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic::{self, PanicHookInfo},
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use pacsvault_ports::task;

/// The exit status after the failure of a background task: `EX_SOFTWARE` of `sysexits.h`.
const EXIT_STATUS: i32 = 70;
/// How long the process waits for its last message. The failed task may hold a lock of the log, and
/// standard error may be blocked.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);

/// Drop this before the Tokio runtime, whose shutdown can make background tasks end.
#[must_use = "supervision ends when the guard is dropped"]
pub struct Supervision(());

impl Drop for Supervision {
    fn drop(&mut self) {
        IS_SHUTTING_DOWN.store(true, Ordering::SeqCst);
    }
}

/// Installs the panic hook of the process. Call this once, after logging has been set up.
pub fn supervise() -> Supervision {
    panic::set_hook(Box::new(on_panic));
    task::on_unwind(|name| stop(name, "one of its subtasks panicked"));
    Supervision(())
}

fn on_panic(panic: &PanicHookInfo<'_>) {
    let mut reason = "panicked".to_owned();
    if let Some(location) = panic.location() {
        reason += &format!(" at {location}");
    }
    // A formatted message can contain PHI, such as a string that was sliced at an invalid offset.
    if let Some(message) = panic.payload().downcast_ref::<&'static str>() {
        reason += &format!(": {message}");
    }
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        reason += &format!("\n{backtrace}");
    }
    match task::current() {
        Some(name) => stop(name, &reason),
        None => tracing::error!(
            reason,
            "a request failed because of a bug; please report it"
        ),
    }
}

fn stop(task: &'static str, reason: &str) {
    if IS_SHUTTING_DOWN.load(Ordering::SeqCst) {
        return;
    }
    // If no thread can be started, the message is logged without a timeout.
    let _ = thread::Builder::new().spawn(|| {
        thread::sleep(LOG_TIMEOUT);
        exit();
    });
    tracing::error!(
        task,
        reason,
        "a background task failed; stopping the process so that it can be restarted"
    );
    exit();
}

/// Unlike `std::process::exit`, this does not destroy the static objects of RocksDB while other
/// threads are using them.
#[allow(unsafe_code, reason = "the standard library has no equivalent")]
fn exit() -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(EXIT_STATUS) }
}

#[cfg(test)]
mod tests {
    use std::{future::ready, process::Command};

    use pacsvault_ports::env::{Env, blocking};

    use super::*;
    use crate::TokioEnv;

    const CASE_VARIABLE: &str = "SUPERVISION_TEST_CASE";

    fn fail() {
        panic!("patient {}", std::hint::black_box("DOE^JANE"));
    }

    /// Fails in the way that `action` names.
    async fn act(action: String) {
        let env = TokioEnv::current();
        let (sender, receiver) = tokio::sync::oneshot::channel::<()>();
        let failing = async move {
            let _sender = sender;
            fail();
        };
        match action.as_str() {
            "panics" => failing.await,
            "spawns" => env.spawn(Box::pin(failing)),
            "spawns-background" => env.spawn(task::background("queue", failing)),
            "serves-request" => drop(tokio::spawn(failing)),
            "blocks" => return blocking(env.as_ref(), fail).await.unwrap_or(()),
            "resumes" => {
                let error = tokio::spawn(failing).await.expect_err("the task panics");
                panic::resume_unwind(error.into_panic());
            }
            "ends" => return task::service("repair", ready(())).await,
            "ends-when-stopped" => return task::service_until("repair", || true, ready(())).await,
            _ => unreachable!(),
        }
        let _ = receiver.await;
    }

    /// The child process of the next test.
    #[tokio::test]
    async fn supervised_process() {
        let Ok(case) = std::env::var(CASE_VARIABLE) else {
            return;
        };
        crate::log::install_subscriber("info", false, None);
        let _supervision = supervise();
        let (owner, action) = case.split_once(' ').expect("two words");
        let work = act(action.to_owned());
        let _ = match owner {
            "request" => tokio::spawn(work).await,
            _ => tokio::spawn(task::background("repair", work)).await,
        };
    }

    #[test]
    fn only_a_failed_background_task_stops_the_process() {
        for (case, exit_status, message) in [
            ("repair panics", EXIT_STATUS, "task=\"repair\""),
            ("repair spawns", EXIT_STATUS, "task=\"repair\""),
            ("repair blocks", EXIT_STATUS, "task=\"repair\""),
            ("repair resumes", EXIT_STATUS, "subtasks panicked"),
            ("repair ends", EXIT_STATUS, "ended unexpectedly"),
            ("repair ends-when-stopped", 0, ""),
            ("repair serves-request", 0, "a request failed"),
            ("request panics", 0, "a request failed"),
            ("request spawns", 0, "a request failed"),
            ("request blocks", 0, "a request failed"),
            ("request spawns-background", EXIT_STATUS, "task=\"queue\""),
        ] {
            let output = Command::new(std::env::current_exe().expect("a test binary"))
                .args(["supervised_process", "--nocapture"])
                .env(CASE_VARIABLE, case)
                .output()
                .expect("the process starts");
            let log = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(exit_status), "{case}: {log}");
            assert!(log.contains(message), "{case}: {log}");
            assert!(!log.contains("DOE"), "{case}: {log}");
        }
    }
}
