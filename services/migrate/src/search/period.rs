//! The ranges of dates and times into which a search divides the source.

use std::fmt;

use chrono::{NaiveDate, TimeDelta};
use pacsvault_dicom::{date_time::format_date, tags};

use crate::{archives::Study, scope::DateRange};

const LAST_SECOND: u32 = 86_399;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Period {
    Days(DateRange),
    /// An inclusive range of seconds within one day.
    Seconds {
        date: NaiveDate,
        first: u32,
        last: u32,
    },
}

impl Period {
    /// Returns the earlier and the later half, or `None` for a single second.
    pub fn split(self) -> Option<[Self; 2]> {
        match self {
            Self::Days(DateRange { first, last }) if first < last => {
                let middle = first + TimeDelta::days((last - first).num_days() / 2);
                let earlier = DateRange {
                    first,
                    last: middle,
                };
                let later = DateRange {
                    first: middle.succ_opt()?,
                    last,
                };
                Some([earlier, later].map(Self::Days))
            }
            Self::Days(day) => {
                let seconds = Self::Seconds {
                    date: day.first,
                    first: 0,
                    last: LAST_SECOND,
                };
                seconds.split()
            }
            Self::Seconds { date, first, last } => {
                let middle = first.midpoint(last);
                let halves = [(first, middle), (middle + 1, last)];
                (first < last)
                    .then(|| halves.map(|(first, last)| Self::Seconds { date, first, last }))
            }
        }
    }

    pub fn is_within_one_day(self) -> bool {
        match self {
            Self::Days(dates) => dates.first == dates.last,
            Self::Seconds { .. } => true,
        }
    }

    pub fn contains(self, study: &Study) -> bool {
        match self {
            Self::Days(dates) => study.date.is_some_and(|date| dates.contains(date)),
            Self::Seconds { date, first, last } => {
                study.date == Some(date)
                    && study
                        .time_s
                        .is_some_and(|time| (first..=last).contains(&time))
            }
        }
    }

    pub fn filters(self) -> Vec<(u32, String)> {
        match self {
            Self::Days(dates) => vec![(tags::STUDY_DATE, dates.to_string())],
            Self::Seconds { date, first, last } => {
                // Without the fraction, 11:59:59.5 would be in neither half of the day.
                let times = format!("{}-{}.999999", format_time(first), format_time(last));
                vec![
                    (tags::STUDY_DATE, format_date(date)),
                    (tags::STUDY_TIME, times),
                ]
            }
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let values = self.filters().into_iter().map(|(_, value)| value);
        write!(f, "studies dated {}", Vec::from_iter(values).join(" at "))
    }
}

fn format_time(time_s: u32) -> String {
    format!(
        "{:02}{:02}{:02}",
        time_s / 3_600,
        time_s / 60 % 60,
        time_s % 60
    )
}
