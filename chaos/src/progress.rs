//! Shows the progress of a batch of runs: seeds per second, remaining time and failures.
//!
//! All output goes to standard error. On a terminal one line is updated in place. Otherwise a line
//! is printed every ten seconds.

use std::{
    io::{IsTerminal as _, Write as _},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const BAR_WIDTH: u64 = 24;

/// The progress of `total` runs.
pub struct Progress {
    total: u64,
    is_terminal: bool,
    started_at: Instant,
    state: Mutex<State>,
}

struct State {
    done: u64,
    failed: u64,
    last_shown_at: Instant,
}

impl Progress {
    pub fn new(total: u64) -> Self {
        let started_at = Instant::now();
        let state = Mutex::new(State {
            done: 0,
            failed: 0,
            last_shown_at: started_at,
        });
        Self {
            total,
            is_terminal: std::io::stderr().is_terminal(),
            started_at,
            state,
        }
    }

    /// Records a finished run. If `message` is given, it is printed immediately above the progress
    /// line.
    pub fn record_run(&self, failed: bool, message: Option<&str>) {
        let mut state = self.state.lock();
        state.done += 1;
        state.failed += u64::from(failed);
        let mut out = std::io::stderr().lock();
        if let Some(message) = message {
            let clear = if self.is_terminal { "\r\x1b[K" } else { "" };
            // A failure to print progress must not stop the batch.
            let _ = writeln!(out, "{clear}{message}");
        }
        let interval = if self.is_terminal {
            Duration::from_millis(100)
        } else {
            Duration::from_secs(10)
        };
        if state.done < self.total && state.last_shown_at.elapsed() < interval {
            return;
        }
        state.last_shown_at = Instant::now();
        let line = format_line(
            state.done,
            self.total,
            state.failed,
            self.started_at.elapsed(),
        );
        let _ = if self.is_terminal {
            write!(out, "\r\x1b[K{line}")
        } else {
            writeln!(out, "{line}")
        };
        if self.is_terminal && state.done >= self.total {
            let _ = writeln!(out);
        }
    }

    /// Terminates the progress line if the batch ended early.
    pub fn finish(&self) {
        let done = self.state.lock().done;
        if self.is_terminal && done < self.total {
            eprintln!();
        }
    }
}

fn format_line(done: u64, total: u64, failed: u64, elapsed: Duration) -> String {
    let filled = (done * BAR_WIDTH)
        .checked_div(total)
        .unwrap_or(BAR_WIDTH)
        .min(BAR_WIDTH);
    let bar: String = (0..BAR_WIDTH)
        .map(|column| if column < filled { '#' } else { '.' })
        .collect();
    let per_second =
        f64::from(u32::try_from(done).unwrap_or(u32::MAX)) / elapsed.as_secs_f64().max(0.001);
    let remaining = f64::from(u32::try_from(total.saturating_sub(done)).unwrap_or(u32::MAX))
        / per_second.max(0.001);
    let remaining = Duration::from_secs_f64(remaining.min(1e9)).as_secs();
    format!(
        "[{bar}] {done}/{total} seeds, {per_second:.1}/s, {}:{:02} to go, {failed} failed",
        remaining / 60,
        remaining % 60
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_shows_rate_and_remaining_time() {
        let line = format_line(50, 200, 1, Duration::from_secs(10));
        assert_eq!(
            line,
            "[######..................] 50/200 seeds, 5.0/s, 0:30 to go, 1 failed"
        );
        assert!(format_line(0, 0, 0, Duration::ZERO).starts_with("[####"));
    }
}
