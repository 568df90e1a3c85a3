//! Logging to standard error, with a rate limit that prevents a loop from flooding the log.
//!
//! # Invariants
//!
//! - Each call site, including those in libraries, logs a bounded number of lines per minute, with
//!   the exceptions listed below.
//! - Lines beyond the limit are suppressed and counted. One summary is logged per minute while the
//!   call site keeps logging, and a final one when it stops.
//! - Suppressed lines are not queued. At most one message is stored per call site.
//! - Operator warnings (lines with the target `WARNINGS_TARGET`) are never suppressed. Unrelated
//!   warnings share a call site, and a node logs them only when the number of warnings with a code
//!   grows or drops to zero. Debug and trace lines are never suppressed, because they are enabled
//!   only on request.

use std::{
    collections::HashMap,
    fmt::{Debug, Write},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tracing::{
    Event, Level, Metadata, Subscriber,
    callsite::Identifier,
    field::{Field, Visit},
};
use tracing_subscriber::{
    Layer, Registry,
    filter::{LevelFilter, Targets},
    layer::{Context, SubscriberExt},
    util::SubscriberInitExt,
};

/// The interval between summaries, which is also the period of the rate limit.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The log target of the summaries.
const SUMMARY_TARGET: &str = "pacsvault_node::repeated";
/// The log target of operator warnings.
pub const WARNINGS_TARGET: &str = "pacsvault_node::warnings";
/// The log target of the failures of DICOM peers, which the gateway limits for each peer.
pub const PEERS_TARGET: &str = "pacsvault_gateway::peers";
/// The targets that are exempt from the rate limit.
const EXEMPT_TARGETS: [&str; 3] = [PEERS_TARGET, SUMMARY_TARGET, WARNINGS_TARGET];
/// The maximum length of the message that a summary quotes.
const TEXT_BYTES_MAX: usize = 300;

/// Returns the number of lines that one call site can log per minute.
///
/// Repeated warnings usually have the same content, so their limit is low. Repeated errors can each
/// name a different disk, and operators use informational lines to follow progress.
fn lines_per_minute(level: Level) -> u64 {
    match level {
        Level::ERROR => 50,
        Level::WARN => 5,
        _ => 200,
    }
}

/// The rate limit state of one call site.
#[derive(Debug, Default)]
struct CallSiteState {
    /// The number of lines in the current minute, including suppressed lines.
    lines: u64,
    /// The number of lines suppressed since the last summary.
    suppressed: u64,
    /// The number of lines suppressed since suppression began.
    suppressed_total: u64,
    /// True from the first suppressed line until the end of the first minute without any lines.
    is_suppressing: bool,
    /// The text of the last suppressed line.
    last_message: String,
}

/// A tracing layer that limits the rate of log lines from each call site.
#[derive(Debug, Clone, Default)]
pub struct LogRateLimiter {
    call_sites: Arc<Mutex<HashMap<Identifier, CallSiteState>>>,
}

struct MessageVisitor(String);

impl Visit for MessageVisitor {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if self.0.len() < TEXT_BYTES_MAX {
            let name = if field.name() == "message" {
                String::new()
            } else {
                format!("{}=", field.name())
            };
            let space = if self.0.is_empty() { "" } else { " " };
            // Writing to a string cannot fail.
            let _ = write!(self.0, "{space}{name}{value:?}");
        }
    }
}

fn format_event(event: &Event<'_>) -> String {
    let mut text = MessageVisitor(String::new());
    event.record(&mut text);
    let end = text.0.floor_char_boundary(TEXT_BYTES_MAX);
    text.0.truncate(end);
    text.0
}

impl LogRateLimiter {
    /// Returns whether a line should be logged. `text` is called only if the line is suppressed.
    fn admit(&self, metadata: &Metadata<'_>, text: impl FnOnce() -> String) -> bool {
        // In `tracing`, more verbose levels compare as greater.
        if EXEMPT_TARGETS.contains(&metadata.target()) || *metadata.level() > Level::INFO {
            return true;
        }
        let mut call_sites = self.call_sites.lock();
        let call_site = call_sites.entry(metadata.callsite()).or_default();
        call_site.lines += 1;
        if !call_site.is_suppressing && call_site.lines <= lines_per_minute(*metadata.level()) {
            return true;
        }
        call_site.is_suppressing = true;
        call_site.suppressed += 1;
        call_site.suppressed_total += 1;
        call_site.last_message = text();
        false
    }

    /// Starts a new minute, and logs a summary for each call site that is being suppressed.
    fn summarize(&self) {
        let mut summaries = Vec::new();
        {
            let mut call_sites = self.call_sites.lock();
            for call_site in call_sites.values_mut() {
                call_site.lines = 0;
                if call_site.is_suppressing {
                    summaries.push((
                        std::mem::take(&mut call_site.suppressed),
                        call_site.suppressed_total,
                        call_site.last_message.clone(),
                    ));
                }
                if call_site.is_suppressing
                    && summaries
                        .last()
                        .is_some_and(|(suppressed, ..)| *suppressed == 0)
                {
                    *call_site = CallSiteState::default();
                }
            }
        }
        for (suppressed, total, text) in summaries {
            match suppressed {
                0 => {
                    tracing::info!(target: SUMMARY_TARGET, total, "message is no longer repeating: {text}")
                }
                count => {
                    tracing::warn!(target: SUMMARY_TARGET, "message repeated {count} more times in the last minute: {text}")
                }
            }
        }
    }

    /// Logs the summaries once per minute. The future never completes.
    pub async fn run_summaries(self) {
        loop {
            tokio::time::sleep(SUMMARY_INTERVAL).await;
            self.summarize();
        }
    }
}

impl<S: Subscriber> Layer<S> for LogRateLimiter {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        self.admit(event.metadata(), || format_event(event))
    }
}

/// A tracing layer that exports traces.
pub type TraceExportLayer = Box<dyn Layer<Registry> + Send + Sync>;

/// Installs the global subscriber, which logs the events that match `filter` as text or JSON. An
/// invalid filter is reported and replaced by `info`.
///
/// The caller must run [`LogRateLimiter::run_summaries`] on the result. Otherwise the limits are
/// never reset, and a suppressed call site stays suppressed.
pub fn install_subscriber(
    filter: &str,
    json: bool,
    traces: Option<TraceExportLayer>,
) -> LogRateLimiter {
    let limiter = LogRateLimiter::default();
    let filter: Targets = filter.parse().unwrap_or_else(|error| {
        eprintln!(
            "invalid log filter {filter:?}: {error}; use a filter such as \
             info,pacsvault_volume=debug"
        );
        Targets::new().with_default(LevelFilter::INFO)
    });
    let format_layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let format_layer = if json {
        format_layer.json().boxed()
    } else {
        format_layer.with_ansi(false).boxed()
    };
    tracing_subscriber::registry()
        .with(traces)
        .with(format_layer)
        .with(limiter.clone())
        .with(filter)
        .init();
    limiter
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);

    impl io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn repeated_lines_are_suppressed_and_summarized() {
        let lines = LogBuffer::default();
        let limiter = LogRateLimiter::default();
        let writer = lines.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_ansi(false)
            .with_writer(move || writer.clone());
        let subscriber = tracing_subscriber::registry()
            .with(layer)
            .with(limiter.clone());
        let take_lines = || {
            let text = std::mem::take(&mut *lines.0.lock());
            String::from_utf8(text)
                .expect("the output is text")
                .lines()
                .map(str::to_owned)
                .collect::<Vec<_>>()
        };
        tracing::subscriber::with_default(subscriber, || {
            let flood =
                |count| (0..count).for_each(|stripe| tracing::warn!(stripe, "cannot reach n2"));
            flood(840);
            tracing::warn!("something else");
            let logged = take_lines();
            assert_eq!(logged.len(), 6, "{logged:?}");
            // Operator warnings and debug lines are exempt from the limit.
            (0..9).for_each(
                |index| tracing::warn!(target: WARNINGS_TARGET, index, "operator warning"),
            );
            assert_eq!(take_lines().len(), 9);
            (0..300).for_each(|step| tracing::debug!(step, "debug line"));
            assert_eq!(take_lines().len(), 300);
            limiter.summarize();
            let logged = take_lines();
            assert_eq!(logged.len(), 1, "{logged:?}");
            assert!(
                logged[0].contains(
                    "repeated 835 more times in the last minute: cannot reach n2 stripe=839"
                ),
                "{logged:?}"
            );
            // While the call site keeps logging, only one summary per minute appears.
            flood(3);
            assert_eq!(take_lines().len(), 0);
            limiter.summarize();
            assert!(take_lines().concat().contains("repeated 3 more times"));
            limiter.summarize();
            assert!(take_lines().concat().contains("no longer repeating"));
            limiter.summarize();
            assert_eq!(take_lines().len(), 0);
            flood(1);
            assert_eq!(
                take_lines().len(),
                1,
                "the call site is no longer suppressed"
            );
        });
    }
}
