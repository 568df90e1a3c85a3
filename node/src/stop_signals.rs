//! The signals that stop a node: SIGTERM and SIGINT.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listens for the stop signals.
///
/// A node must keep one listener for its whole run. Tokio replaces the default action of a signal
/// permanently, and it discards a signal that arrives while no listener exists.
pub(crate) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Completes when a stop signal has arrived, even if it arrived before this call. This method
    /// is cancellation safe.
    pub(crate) async fn received(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        tracing::info!("received a stop signal");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn signal_between_two_waits_is_not_lost() -> anyhow::Result<()> {
        let mut signals = StopSignals::listen()?;
        assert!(signals.received().now_or_never().is_none());

        // A second listener shows when the runtime has dispatched the signal.
        let mut observer = signal(SignalKind::terminate())?;
        rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::TERM)?;
        observer.recv().await;
        Ok(tokio::time::timeout(Duration::from_secs(60), signals.received()).await?)
    }
}
