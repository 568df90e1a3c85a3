//! The production implementation of [`Env`] on Tokio, access to [`files`], [`dns`] and [`http`],
//! and process-wide setup such as logging, the panic hook and the allocator.
//!
//! Code that also runs in the simulator accesses clocks, tasks, threads and randomness only through
//! [`Env`]. In production, [`TokioEnv`] provides them.
//!
//! # Invariants
//!
//! - A [`TokioEnv`] must be created inside a Tokio runtime.
//! - Blocking work runs on Tokio's blocking threads, never on the threads that serve sockets.

pub mod allocator;
pub mod dns;
pub mod environment;
pub mod files;
pub mod http;
pub mod log;
pub mod resources;
#[cfg(feature = "simulated-time")]
pub mod simulated;
mod supervision;

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use pacsvault_model::ids::WallMillis;
use pacsvault_ports::{
    BoxFuture,
    env::{Env, Job, MonoTime},
    task,
};

pub use supervision::{Supervision, supervise};

/// An [`Env`] that uses Tokio and the system clocks.
pub struct TokioEnv {
    started_at: Instant,
    runtime: tokio::runtime::Handle,
}

impl TokioEnv {
    /// Creates an environment for the current Tokio runtime.
    ///
    /// # Panics
    /// Panics if it is called outside a Tokio runtime.
    pub fn current() -> Arc<Self> {
        Arc::new(Self {
            started_at: Instant::now(),
            runtime: tokio::runtime::Handle::current(),
        })
    }
}

/// Returns the system's wall-clock time, or the Unix epoch if the clock is set to an earlier time.
pub fn wall_now() -> WallMillis {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    WallMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Handles `SIGXFSZ`, so that a write beyond the file size limit (`ulimit -f`) returns an error
/// instead of silently terminating the process.
///
/// This must be called inside a Tokio runtime. The handler remains installed until the process
/// exits.
pub fn ignore_file_size_signal() {
    use tokio::signal::unix::{SignalKind, signal};
    // Tokio keeps the handler installed after the listener is dropped.
    if let Err(error) = signal(SignalKind::from_raw(libc::SIGXFSZ)) {
        tracing::warn!(%error, "cannot install a SIGXFSZ handler; exceeding the file size limit will terminate this process");
    }
}

/// Tells systemd, if it has started this process, that the startup has succeeded.
pub fn notify_ready() {
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

impl Env for TokioEnv {
    fn now(&self) -> MonoTime {
        MonoTime(self.started_at.elapsed())
    }

    fn wall(&self) -> WallMillis {
        wall_now()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        match task::current() {
            Some(name) => self.runtime.spawn(task::background(name, task)),
            None => self.runtime.spawn(task),
        };
    }

    fn run_blocking(&self, job: Job) {
        match task::current() {
            Some(name) => self.runtime.spawn_blocking(move || task::enter(name, job)),
            None => self.runtime.spawn_blocking(job),
        };
    }

    fn random(&self) -> u64 {
        rand::random()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use pacsvault_volume::{IoErrorCause, ResourceShortage};
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;

    #[tokio::test]
    async fn exceeding_file_size_limit_returns_error() {
        const LIMIT: u64 = 1 << 30;
        ignore_file_size_signal();
        let original_limit = getrlimit(Resource::Fsize);
        setrlimit(
            Resource::Fsize,
            Rlimit {
                current: Some(LIMIT),
                ..original_limit
            },
        )
        .expect("a lower limit");
        let result = tempfile::tempfile()
            .expect("a temporary file can be created")
            .write_at(b"x", LIMIT);
        assert_eq!(
            IoErrorCause::classify(&result.expect_err("beyond the limit")),
            IoErrorCause::Shortage(ResourceShortage::FileSize)
        );
    }
}
