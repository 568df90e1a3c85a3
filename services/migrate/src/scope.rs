//! The selection of the studies to migrate.

use std::{fmt, path::PathBuf, str::FromStr};

use chrono::NaiveDate;
use pacsvault_dicom::date_time::{format_date, parse_date};

use crate::error::Error;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    All,
    Dates(DateRange),
    /// A file with one Study Instance UID on each line.
    List(PathBuf),
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("all studies"),
            Self::Dates(dates) => write!(f, "studies dated {dates}"),
            Self::List(_) => f.write_str("listed studies"),
        }
    }
}

/// An inclusive range of study dates. Its text form is that of a DICOM query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DateRange {
    pub(crate) first: NaiveDate,
    pub(crate) last: NaiveDate,
}

impl DateRange {
    /// Every plausible date, including the placeholder 1899-12-30 that some systems write.
    pub(crate) const ALL: Self = Self {
        first: NaiveDate::from_ymd_opt(1899, 1, 1).expect("the date is valid"),
        last: NaiveDate::from_ymd_opt(2199, 12, 31).expect("the date is valid"),
    };

    pub(crate) fn contains(self, date: NaiveDate) -> bool {
        (self.first..=self.last).contains(&date)
    }
}

impl FromStr for DateRange {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parse = |bound: &str, default| match bound {
            "" => Some(default),
            _ => parse_date(bound),
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        match (parse(first, Self::ALL.first), parse(last, Self::ALL.last)) {
            (Some(first), Some(last)) if first <= last && !text.is_empty() => {
                Ok(Self { first, last })
            }
            _ => Err(Error::InvalidOption(format!(
                "invalid date range {text:?}: use a value such as 20240131, 20240101-20241231 or \
                 20240101-"
            ))),
        }
    }
}

impl fmt::Display for DateRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", format_date(self.first), format_date(self.last))
    }
}
