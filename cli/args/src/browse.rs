//! Arguments of `health`, `status`, `ls` and `find`.

use std::time::Duration;

use clap::{Args, ValueEnum};
use pacsvault_model::ids::{Uid, WallMillis};

use crate::values::{parse_bounded_duration, parse_past_time};

#[derive(Debug, Args)]
pub struct Health {
    /// Also list the checks that pass, the gateways and the links between sites. The JSON output
    /// always includes them
    #[arg(long)]
    pub all: bool,
    /// Repeat the checks until the health is OK, and print only the last report
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, from 100ms to 24h
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5m",
        value_parser = parse_bounded_duration,
        requires = "wait"
    )]
    pub timeout: Duration,
}

#[derive(Debug, Args)]
pub struct Status {
    /// Refresh the report until you press Ctrl-C. With `--json`, each refresh prints one line
    #[arg(long)]
    pub watch: bool,
    /// Time between refreshes, from 100ms to 24h
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1s",
        value_parser = parse_bounded_duration,
        requires = "watch"
    )]
    pub interval: Duration,
}

/// The point in time that a read refers to.
#[derive(Debug, Clone, Copy, Args)]
pub struct AsOf {
    /// Read the data as it was at this time, such as '2025-05-03 14:00' (UTC) or 2h (two hours ago)
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub as_of: Option<WallMillis>,
}

#[derive(Debug, Args)]
pub struct Ls {
    /// Study Instance UID, @BUCKET or @BUCKET/PREFIX. If omitted, all studies and buckets are
    /// listed
    #[arg(value_name = "UID|@BUCKET")]
    pub scope: Option<String>,
    /// List only this series of the study
    #[arg(long, value_name = "UID", requires = "scope")]
    pub series: Option<Uid>,
    /// List every stored version, oldest first
    #[arg(long, requires = "scope")]
    pub versions: bool,
    /// Also list rejected instances and rejection notes
    #[arg(long, requires = "scope")]
    pub original: bool,
    #[command(flatten)]
    pub point_in_time: AsOf,
}

/// The query level, which determines what each result row represents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ResultLevel {
    #[value(name = "patient")]
    Patients,
    #[value(name = "study")]
    Studies,
    Series,
    #[value(name = "instance")]
    Instances,
}

#[derive(Debug, Args)]
pub struct Find {
    /// Prefixes of the words in a patient's name, in any order, or conditions such as
    /// PatientID=4711
    #[arg(value_name = "WORD|ATTRIBUTE=VALUE")]
    pub conditions: Vec<String>,
    /// Kind of result to list
    #[arg(long, value_name = "LEVEL", value_enum, default_value_t = ResultLevel::Studies)]
    pub level: ResultLevel,
    /// Sort by StudyDate, Arrival, PatientName, PatientID, AccessionNumber or StudyInstanceUID. A leading
    /// minus sign sorts in descending order [default: -StudyDate]
    #[arg(long, value_name = "ATTRIBUTE", allow_hyphen_values = true)]
    pub sort: Option<String>,
    /// Maximum number of results, or 0 for no limit
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: u64,
    /// Print only the number of results
    #[arg(long)]
    pub count: bool,
}
