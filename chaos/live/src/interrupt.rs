//! Handles SIGINT, SIGTERM and SIGHUP. The first signal ends a run gracefully, and the second exits
//! immediately.
//!
//! # Invariants
//!
//! - The first signal never interrupts a change to the cluster. It only sets a flag. Code that
//!   waits checks the flag, and then reverts the active faults.
//! - After an immediate exit, `pacsvault_harness::CleanupGuard` cleans up the processes and mounts
//!   on this machine.

use std::{fmt, thread};

use anyhow::Context;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
};

/// The error that reports which signal interrupted a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interrupted {
    name: &'static str,
    number: u8,
}

impl Interrupted {
    /// `SIGINT`, which Ctrl-C sends.
    pub const INTERRUPT: Self = Self {
        name: "SIGINT",
        number: 2,
    };
    /// `SIGTERM`, which `kill` sends by default.
    pub const TERMINATE: Self = Self {
        name: "SIGTERM",
        number: 15,
    };
    /// `SIGHUP`, which is sent when the terminal is closed.
    pub const HANGUP: Self = Self {
        name: "SIGHUP",
        number: 1,
    };

    /// Returns the conventional shell exit code, which is 128 plus the signal number.
    pub fn exit_code(self) -> u8 {
        128 + self.number
    }
}

impl fmt::Display for Interrupted {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "interrupted by {}", self.name)
    }
}

impl std::error::Error for Interrupted {}

/// A handle for checking whether a signal has been received.
#[derive(Debug, Clone)]
pub struct Interrupt(watch::Receiver<Option<Interrupted>>);

impl Interrupt {
    /// Installs the signal handlers. The first signal is recorded in the returned handle, and the
    /// second terminates the process.
    ///
    /// # Errors
    /// Fails if the handlers or their thread cannot be created.
    pub fn listen() -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let runtime_guard = runtime.enter();
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = signal(SignalKind::hangup())?;
        drop(runtime_guard);
        let (sender, receiver) = watch::channel(None);
        let listen = async move {
            loop {
                let signal = tokio::select! {
                    _ = interrupt.recv() => Interrupted::INTERRUPT,
                    _ = terminate.recv() => Interrupted::TERMINATE,
                    _ = hangup.recv() => Interrupted::HANGUP,
                };
                if sender.send_replace(Some(signal)).is_some() {
                    eprintln!("\nRun {signal} again; exiting immediately.");
                    std::process::exit(signal.exit_code().into());
                }
                eprintln!(
                    "\nRun {signal}; reverting all faults. Send the signal again to exit \
                     immediately."
                );
            }
        };
        thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || runtime.block_on(listen))
            .context("cannot start the signal handler thread")?;
        Ok(Self(receiver))
    }

    /// Returns a handle with a constant state, for tests.
    #[cfg(test)]
    pub fn fixed(signal: Option<Interrupted>) -> Self {
        Self(watch::channel(signal).1)
    }

    /// Returns the signal that has been received, if any.
    pub fn received(&self) -> Option<Interrupted> {
        *self.0.borrow()
    }

    /// Checks that no signal has been received.
    ///
    /// # Errors
    /// Returns [`Interrupted`] after the first signal.
    pub fn check(&self) -> Result<(), Interrupted> {
        self.received().map_or(Ok(()), Err)
    }

    /// Awaits `future`, and cancels it if a signal is received first.
    ///
    /// # Errors
    /// Returns [`Interrupted`] if a signal is received before `future` completes.
    pub async fn run_until_interrupted<T>(
        &self,
        future: impl Future<Output = T>,
    ) -> Result<T, Interrupted> {
        let mut receiver = self.0.clone();
        let interrupted = async {
            match receiver.wait_for(Option::is_some).await {
                Ok(signal) => signal.unwrap_or(Interrupted::TERMINATE),
                // The sender was dropped, so no signal can arrive.
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            signal = interrupted => Err(signal),
            output = future => Ok(output),
        }
    }
}
