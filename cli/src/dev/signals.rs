//! The signals that end a command.

use std::fs;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::dev::Error;

/// SIGINT, SIGTERM and SIGHUP.
pub struct TerminationSignals(Vec<Signal>);

impl TerminationSignals {
    /// Installs the signal handlers. SIGHUP stays ignored if the process was started with `nohup`.
    ///
    /// # Errors
    /// Fails if a handler cannot be installed.
    pub fn install() -> Result<Self, Error> {
        let mut kinds = vec![SignalKind::interrupt(), SignalKind::terminate()];
        if !ignores_hangup() {
            kinds.push(SignalKind::hangup());
        }
        let signals = kinds.into_iter().map(signal).collect::<Result<_, _>>();
        signals.map(Self).map_err(|error| {
            Error::unavailable(format!("cannot install the signal handlers: {error}"))
        })
    }

    /// Waits for one of the signals.
    pub async fn recv(&mut self) {
        futures::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Returns whether the process was started with SIGHUP ignored, as `nohup` does. SIGHUP is the
/// lowest bit of the `SigIgn` mask.
fn ignores_hangup() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}
