//! Formats quantities for the reasons that the planner reports.

use std::time::Duration;

/// Formats a count of stripes, such as `1 stripe` or `2 stripes`.
pub(crate) fn stripes_text(count: u64) -> String {
    if count == 1 {
        "1 stripe".to_owned()
    } else {
        format!("{count} stripes")
    }
}

/// Formats a duration with its two largest units, such as `1 min 5 s`.
pub(crate) fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        3600.. => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
        60.. => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{seconds} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_two_largest_units() {
        for (seconds, text) in [(0, "0 s"), (61, "1 min 1 s"), (86_340, "23 h 59 min")] {
            assert_eq!(duration_text(Duration::from_secs(seconds)), text);
        }
    }
}
