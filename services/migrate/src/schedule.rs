//! The weekly hours during which a migration may use the archives.

use std::{str::FromStr, time::Duration};

use jiff::ZonedDateTime;

use crate::error::Error;

const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
const DAY_MINUTES: u64 = 24 * 60;
const WEEK_MINUTES: u64 = 7 * DAY_MINUTES;

/// A recurring period in local time, such as `mon-fri 19:00-06:00`, `sat,sun` or `22:00-05:00`. A
/// period that passes midnight belongs to the day on which it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Window {
    /// The starts, in minutes since the start of Monday. There is at least one.
    starts: Vec<u64>,
    /// Never zero.
    length_minutes: u64,
}

impl FromStr for Window {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        parse_window(&text.trim().to_ascii_lowercase()).ok_or_else(|| {
            Error::InvalidOption(format!(
                "invalid schedule {text:?}: use days, hours or both, such as \"sat,sun\" or \
                 \"mon-fri 19:00-06:00\""
            ))
        })
    }
}

/// The union of some windows. A schedule without windows is always open.
#[derive(Debug, Clone, Default)]
pub struct Schedule(pub Vec<Window>);

impl Schedule {
    pub(crate) fn is_open(&self) -> bool {
        self.0.is_empty() || self.is_open_at(current_minute())
    }

    /// Returns the time from now until the schedule has been open for `work`.
    pub(crate) fn time_needed(&self, work: Duration) -> Duration {
        if self.0.is_empty() || work.is_zero() {
            return work;
        }
        let minutes = self.minutes_needed(current_minute(), work.as_secs() / 60 + 1);
        Duration::from_secs(minutes.saturating_mul(60))
    }

    fn is_open_at(&self, minute: u64) -> bool {
        self.0.iter().any(|window| {
            let mut starts = window.starts.iter();
            starts
                .any(|start| (minute + WEEK_MINUTES - start) % WEEK_MINUTES < window.length_minutes)
        })
    }

    /// Requires at least one window and one minute of work.
    fn minutes_needed(&self, start_minute: u64, work_minutes: u64) -> u64 {
        let open_offsets =
            || (0..WEEK_MINUTES).filter(|offset| self.is_open_at(start_minute + offset));
        let weekly_minutes = open_offsets().count() as u64;
        let full_weeks = (work_minutes - 1) / weekly_minutes;
        let remaining_minutes = work_minutes - full_weeks * weekly_minutes;
        let last_minute = open_offsets().zip(0..remaining_minutes).last();
        let last_week_minutes = last_minute.map_or(0, |(offset, _)| offset + 1);
        full_weeks
            .saturating_mul(WEEK_MINUTES)
            .saturating_add(last_week_minutes)
    }
}

/// Returns the local time in minutes since the start of Monday.
fn current_minute() -> u64 {
    let now = ZonedDateTime::now();
    let fields = [
        now.weekday().to_monday_zero_offset(),
        now.hour(),
        now.minute(),
    ];
    let [day, hour, minute] = fields.map(|field| u64::from(field.unsigned_abs()));
    day * DAY_MINUTES + hour * 60 + minute
}

fn parse_window(text: &str) -> Option<Window> {
    let (days, hours) = match text.split_once(' ') {
        Some(parts) => parts,
        None if text.contains(':') => ("mon-sun", text),
        None => (text, "00:00-24:00"),
    };
    let (start, end) = hours.trim().split_once('-')?;
    let start = parse_minute(start).filter(|start| *start < DAY_MINUTES)?;
    let end = parse_minute(end).filter(|end| *end != start)?;
    let mut starts = Vec::new();
    for range in days.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let first = parse_day(first)?;
        let following_days = (parse_day(last)? + 7 - first) % 7;
        starts.extend((first..=first + following_days).map(|day| day % 7 * DAY_MINUTES + start));
    }
    let length_minutes = if end > start {
        end - start
    } else {
        end + DAY_MINUTES - start
    };
    Some(Window {
        starts,
        length_minutes,
    })
}

fn parse_day(name: &str) -> Option<u64> {
    let position = DAY_NAMES.iter().position(|day| *day == name)?;
    Some(position as u64)
}

fn parse_minute(text: &str) -> Option<u64> {
    let (hour, minute) = text.split_once(':')?;
    let hour: u8 = hour.parse().ok()?;
    let minute: u8 = minute.parse().ok()?;
    let total = u64::from(hour) * 60 + u64::from(minute);
    (minute < 60 && total <= DAY_MINUTES).then_some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(text: &str) -> Schedule {
        Schedule(vec![text.parse().expect("the window is valid")])
    }

    #[test]
    fn overnight_window_belongs_to_its_first_day() {
        let nights = schedule("Sat-Sun 19:00-06:00");
        let saturday = 5 * DAY_MINUTES;
        assert!(!nights.is_open_at(saturday + 60));
        assert!(nights.is_open_at(saturday + 19 * 60));
        assert!(nights.is_open_at(6 * 60 - 1));
        assert!(!nights.is_open_at(6 * 60));
    }

    #[test]
    fn estimate_skips_closed_hours() {
        assert_eq!(
            schedule("01:00-02:00").minutes_needed(0, 90),
            DAY_MINUTES + 90
        );
        assert_eq!(
            schedule("mon").minutes_needed(0, 2 * DAY_MINUTES),
            8 * DAY_MINUTES
        );
    }

    #[test]
    fn malformed_windows_are_rejected() {
        for text in [
            "",
            "monday",
            "mon 19:00",
            "10:00-10:00",
            "24:00-01:00",
            "1:60-3:00",
        ] {
            assert!(text.parse::<Window>().is_err(), "{text}");
        }
    }
}
