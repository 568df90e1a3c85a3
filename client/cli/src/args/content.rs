//! Arguments about content: in, out, looked at, proven, deleted.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use pacsvault_model::ids::{BucketName, ProfileName, Uid, WallMillis};

use super::values::{Range, parse_past, parse_range};

/// Content in.
#[derive(Debug, Args)]
pub struct Put {
    /// Files and folders
    #[arg(required = true, value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// Store files that are not DICOM as documents of this study
    #[arg(long, value_name = "UID", group = "place")]
    pub study: Option<Uid>,
    /// Store all files as they are, in this bucket; it is there as soon as something is in it
    #[arg(long, value_name = "NAME", group = "place")]
    pub bucket: Option<BucketName>,
    /// Name of the document or object [default: the file's name, in a bucket with the folders above it]
    #[arg(long, requires = "place")]
    pub name: Option<String>,
    /// Media type of documents and objects
    #[arg(long, default_value = "application/octet-stream")]
    pub media_type: String,
    /// Profile [default: the cluster's]
    #[arg(long)]
    pub profile: Option<ProfileName>,
    /// Refuse instead of storing below the profile's contract
    #[arg(long)]
    pub strict: bool,
    /// Keep the signed receipts here
    #[arg(long, value_name = "DIR")]
    pub receipts: Option<PathBuf>,
    /// Files at once
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
}

/// What a row of an answer is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Rows {
    /// One per patient
    Patients,
    /// One per study
    Studies,
    /// One per series
    Series,
    /// One per image, report or other instance
    Images,
}

/// The present, or the past.
#[derive(Debug, Clone, Copy, Args)]
pub struct AsOf {
    /// As it was at this time, with what was deleted or replaced since: '2026-05-03 14:00' (UTC), 2026-05-03T16:00:05+02:00, or 2h for
    /// two hours ago
    #[arg(long, value_name = "TIME", value_parser = parse_past)]
    pub as_of: Option<WallMillis>,
}

/// Search.
#[derive(Debug, Args)]
pub struct Find {
    /// Beginnings of words of a patient's name, in any order; or attributes, as PatientID=4711
    #[arg(value_name = "WORD|ATTRIBUTE=VALUE")]
    pub terms: Vec<String>,
    /// What to list
    #[arg(long, value_enum, default_value_t = Rows::Studies)]
    pub rows: Rows,
    /// Sort by StudyDate, PatientName, PatientID or AccessionNumber; with - in front the greatest first [default: -StudyDate]
    #[arg(long, value_name = "ATTRIBUTE", allow_hyphen_values = true)]
    pub sort: Option<String>,
    /// Most rows; 0 for all
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub limit: u64,
    /// Only say how many there are
    #[arg(long)]
    pub count: bool,
    /// When.
    #[command(flatten)]
    pub when: AsOf,
}

/// What counts of a study.
#[derive(Debug, Args)]
pub struct Correct {
    /// Which study
    #[arg(value_name = "STUDY")]
    pub study: Uid,
    /// What is right; without a value: nothing
    #[arg(value_name = "ATTRIBUTE=VALUE")]
    pub terms: Vec<String>,
    /// Why; kept with the correction
    #[arg(long, value_name = "TEXT")]
    pub why: Option<String>,
    /// Only for images that came as this patient's, where the study has those of several: ID, ID@ISSUER, or the name of who has no ID
    #[arg(long, value_name = "PATIENT", requires = "terms", conflicts_with = "back_to")]
    pub of: Vec<String>,
    /// What counted after this correction counts again; 0: what the images say
    #[arg(long, value_name = "N", conflicts_with = "terms")]
    pub back_to: Option<u32>,
}

/// One patient with two IDs.
#[derive(Debug, Args)]
pub struct Merge {
    /// The ID that is given up
    #[arg(value_name = "ID")]
    pub from: String,
    /// The ID that stays
    #[arg(value_name = "INTO")]
    pub into: String,
    /// Take it back: the studies that came from ID return to it
    #[arg(long)]
    pub undo: bool,
}

/// Content out.
#[derive(Debug, Args)]
pub struct Get {
    /// tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name; the tenant may be left out. Or all of a
    /// STUDY, an @BUCKET or an @BUCKET/FOLDER/
    #[arg(value_name = "KEY", required_unless_present_any = ["study", "series"], conflicts_with_all = ["study", "series"])]
    pub object: Option<String>,
    /// Everything in this study
    #[arg(long, value_name = "UID")]
    pub study: Option<Uid>,
    /// Everything in this series; with --study it is found faster
    #[arg(long, value_name = "UID")]
    pub series: Option<Uid>,
    /// File, folder, or - for standard output [default: the working directory]
    #[arg(long, short, value_name = "PATH")]
    pub out: Option<PathBuf>,
    /// An older version
    #[arg(long = "version", value_name = "N", requires = "object")]
    pub number: Option<u32>,
    /// Also older versions with other content, as NAME.vN.EXTENSION
    #[arg(long, conflicts_with_all = ["number", "range"])]
    pub all_versions: bool,
    /// Only these bytes, first and last, as 0-131; the last may be left out
    #[arg(long, value_name = "A-B", value_parser = parse_range, requires = "object")]
    pub range: Option<Range>,
    /// Files at once
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// When.
    #[command(flatten)]
    pub when: AsOf,
}

/// Listing.
#[derive(Debug, Args)]
pub struct Ls {
    /// Study Instance UID, or @BUCKET, or @BUCKET/BEGINNING of names; without it, studies and buckets are listed
    #[arg(value_name = "STUDY|@BUCKET")]
    pub place: Option<String>,
    /// Only this series
    #[arg(long, value_name = "UID", requires = "place")]
    pub series: Option<Uid>,
    /// Every version that is still stored, oldest first, not only the newest
    #[arg(long, requires = "place")]
    pub versions: bool,
    /// When.
    #[command(flatten)]
    pub when: AsOf,
}

/// One object.
#[derive(Debug, Args)]
pub struct Head {
    /// tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name; the tenant may be left out
    #[arg(value_name = "KEY")]
    pub object: String,
    /// An older version
    #[arg(long = "version", value_name = "N")]
    pub number: Option<u32>,
    /// List every version that is still stored, oldest first
    #[arg(long, conflicts_with = "number")]
    pub versions: bool,
    /// When.
    #[command(flatten)]
    pub when: AsOf,
}

/// One object, or a study.
#[derive(Debug, Args)]
pub struct Verify {
    /// A study's UID, an @BUCKET, or tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name; the tenant
    /// may be left out
    #[arg(value_name = "STUDY|@BUCKET|KEY", required_unless_present = "study", conflicts_with = "study")]
    pub object: Option<String>,
    /// Everything in this study
    #[arg(long, value_name = "UID")]
    pub study: Option<Uid>,
}

/// Deletion.
#[derive(Debug, Args)]
pub struct Rm {
    /// A study's UID, an @BUCKET, or tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name; the tenant
    /// may be left out
    #[arg(value_name = "STUDY|@BUCKET|KEY", required_unless_present = "study", conflicts_with = "study")]
    pub object: Option<String>,
    /// Everything in this study
    #[arg(long, value_name = "UID")]
    pub study: Option<Uid>,
    /// Only this version; all when absent
    #[arg(long = "version", value_name = "N", conflicts_with = "study")]
    pub number: Option<u32>,
    /// Yes, delete
    #[arg(long)]
    pub yes: bool,
}

/// Receipts.
#[derive(Debug, Subcommand)]
pub enum Receipt {
    /// Show what a receipt file says, without proof
    #[command(after_help = "Example:\n  pacsvault receipt show slice.receipt")]
    Show {
        /// Receipt file
        file: PathBuf,
    },
    /// Prove receipt files with the cluster's CA certificate; needs no cluster
    #[command(
        after_help = "Examples:\n  pacsvault receipt verify slice.receipt --ca ca.pem\n  pacsvault receipt verify receipts/* --ca ca.pem\n\nExit code 0 only when every receipt was signed by a node or gateway of this cluster."
    )]
    Verify {
        /// Receipt files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Fetch a freshly signed receipt of a stored object
    #[command(after_help = "Example:\n  pacsvault receipt fetch main/1.2/1.2.1/1.2.1.1 --out slice.receipt")]
    Fetch {
        /// tenant/study/series/instance, tenant/study/@/document or tenant/@bucket/name; the tenant may be left out
        #[arg(value_name = "KEY")]
        object: String,
        /// An older version
        #[arg(long = "version", value_name = "N")]
        number: Option<u32>,
        /// Where to
        #[arg(long, short, value_name = "FILE")]
        out: PathBuf,
    },
}
