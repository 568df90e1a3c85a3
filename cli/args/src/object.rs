//! Arguments of `pacsvault object`, `pacsvault object bucket` and `pacsvault object receipt`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use pacsvault_model::ids::{BucketName, ProfileName, Uid, WallMillis};
use pacsvault_transfer::{download::Range, upload};

use crate::{
    browse::AsOf,
    examples::examples,
    requests::{Get, Restore},
    values::{parse_object, parse_past_time, parse_range},
};

pub(crate) const DEFAULT_MEDIA_TYPE: &str = "application/octet-stream";

#[derive(Debug, Subcommand)]
pub enum Object {
    /// Store files in a bucket, or attach them to a study
    ///
    /// With `--bucket`, every file is stored as an object in that bucket, which is created if
    /// necessary. With `--study`, files are attached to the study as documents. DICOM files among
    /// them are stored as instances under their own UIDs, unless you set `--name`.
    ///
    /// Storing different content under an existing name creates a new version. If a file cannot be
    /// stored, the command reports the reason, continues with the other files and exits with
    /// code 1.
    #[command(after_help = examples(&[
        ("Store a directory in a bucket", "pacsvault object put ./exports --bucket backups"),
        (
            "Attach a report to a study",
            "pacsvault object put report.pdf --study 1.2.840.1 \\\n  --media-type application/pdf",
        ),
    ]))]
    Put(ObjectPut),
    /// Download an object, or the objects in a bucket
    ///
    /// Each file appears only after its BLAKE3 digest has been verified. Unless `--out` names the
    /// file itself, an existing file is replaced only if it contains a version of the same object.
    #[command(after_help = examples(&[
        ("Download one DICOM instance", "pacsvault object get 1.2.840.1/1.2.840.1.3/1.2.840.1.3.1 --out slice.dcm"),
        ("Write a document to standard output", "pacsvault object get 1.2.840.1/@/report.pdf --out - | pdftotext - -"),
        ("Download the objects in a bucket that have a prefix", "pacsvault object get @backups/2025/ --out ./restored"),
        ("Read the first 132 bytes of an object", "pacsvault object get @backups/plan.txt --range 0-131 --out -"),
    ]))]
    Get(ObjectGet),
    /// Show an object's metadata, redundancy and shard placement
    #[command(after_help = examples(&[
        ("Show the current version of an instance", "pacsvault object stat 1.2.840.1/1.2.840.1.3/1.2.840.1.3.1"),
        ("List all versions of a document", "pacsvault object stat 1.2.840.1/@/report.pdf --versions"),
    ]))]
    Stat(ObjectStat),
    /// Read and verify every shard of an object or a bucket
    ///
    /// The exit code is 0 only if every shard was verified and every object meets its durability
    /// target. The checks and error codes are the same as for `pacsvault study verify`.
    #[command(after_help = examples(&[
        ("Verify one document", "pacsvault object verify 1.2.840.1/@/report.pdf"),
        ("Verify a bucket", "pacsvault object verify @backups"),
    ]))]
    Verify(Verify),
    /// Move an object, or the objects in a bucket, to the trash
    ///
    /// Until the trash is purged, `pacsvault retention trash restore` can bring the objects back. Objects
    /// under a legal hold or within their retention period cannot be deleted.
    #[command(after_help = examples(&[
        ("Delete all versions of an object", "pacsvault object delete @backups/plan.txt --yes"),
        ("Delete one version of a document", "pacsvault object delete 1.2.840.1/@/report.pdf --version 1 --yes"),
    ]))]
    Delete(ObjectDelete),
    /// Restore an earlier version of an object, or an earlier state of a bucket
    ///
    /// Use `--version` with an object key, or `--as-of` with one or more buckets. No data is
    /// copied, and the versions that are current now remain stored.
    #[command(after_help = examples(&[
        (
            "Make version 1 of an object the current version",
            "pacsvault object restore @backups/plan.txt --version 1 --yes",
        ),
        ("Show how a bucket differs from its state two hours ago", "pacsvault object restore @backups --as-of 2h"),
    ]))]
    Restore(ObjectRestore),
}

/// The concurrency of uploads and downloads.
#[derive(Debug, Args)]
pub(crate) struct Jobs {
    /// Number of files to transfer concurrently
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
}

/// The options that `study put` and `object put` have in common.
#[derive(Debug, Args)]
pub(crate) struct WriteOptions {
    /// Profile to store the data with [default: the cluster's default profile]
    #[arg(long, value_name = "PROFILE")]
    pub profile: Option<ProfileName>,
    /// Fail instead of storing data below the profile's durability target, for example during an
    /// outage
    #[arg(long)]
    pub strict: bool,
    /// Save the signed receipts in this directory
    #[arg(long, value_name = "DIR")]
    pub receipts: Option<PathBuf>,
    #[command(flatten)]
    pub concurrency: Jobs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").required(true).args(["bucket", "study"]))]
pub struct ObjectPut {
    /// Files or directories
    #[arg(required = true, value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// Store the files in this bucket
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<BucketName>,
    /// Attach the files to this study
    #[arg(long, value_name = "UID")]
    study: Option<Uid>,
    /// Name to store a single file under [default: the file name, which in a bucket includes its
    /// directories]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// Media type of the files
    #[arg(long, value_name = "TYPE", default_value = DEFAULT_MEDIA_TYPE)]
    media_type: String,
    #[command(flatten)]
    write: WriteOptions,
}

impl From<ObjectPut> for upload::Options {
    fn from(
        ObjectPut {
            paths,
            bucket,
            study,
            name,
            media_type,
            write,
        }: ObjectPut,
    ) -> Self {
        let WriteOptions {
            profile,
            strict,
            receipts,
            concurrency,
        } = write;
        Self {
            default_issuer: None,
            paths,
            study,
            bucket,
            name,
            media_type,
            profile,
            strict,
            receipts,
            jobs: concurrency.jobs,
            pack: false,
        }
    }
}

#[derive(Debug, Args)]
pub struct ObjectGet {
    /// Object key as printed by `pacsvault ls`, @BUCKET, or @BUCKET/PREFIX/ with a trailing slash
    #[arg(value_name = "KEY|@BUCKET", value_parser = parse_object)]
    object: String,
    /// File or directory to write to, or `-` for standard output [default: the current directory]
    #[arg(long, short, value_name = "PATH")]
    out: Option<PathBuf>,
    /// Download this version instead of the current one
    #[arg(long = "version", value_name = "N")]
    version_number: Option<u32>,
    /// Also download older versions that have different content, as `NAME.vN.EXTENSION`
    #[arg(long, conflicts_with_all = ["version_number", "range"])]
    all_versions: bool,
    /// Download instances exactly as they were received, including rejected ones. The files match
    /// their receipts, but can name the wrong patient
    #[arg(long)]
    original: bool,
    /// Download only this inclusive byte range. Omit LAST to read to the end
    #[arg(long, value_name = "FIRST-LAST", value_parser = parse_range)]
    range: Option<Range>,
    #[command(flatten)]
    concurrency: Jobs,
    #[command(flatten)]
    point_in_time: AsOf,
}

impl From<ObjectGet> for Get {
    fn from(
        ObjectGet {
            object,
            out,
            version_number,
            all_versions,
            original,
            range,
            concurrency,
            point_in_time,
        }: ObjectGet,
    ) -> Self {
        let jobs = concurrency.jobs;
        Self {
            object: Some(object),
            study: None,
            series: None,
            out,
            version_number,
            all_versions,
            original,
            range,
            jobs,
            point_in_time,
        }
    }
}

#[derive(Debug, Args)]
pub struct ObjectStat {
    /// Object key, as printed by `pacsvault ls`
    #[arg(value_name = "KEY", value_parser = parse_object)]
    pub object: String,
    /// Show this version instead of the current one
    #[arg(long = "version", value_name = "N")]
    pub version_number: Option<u32>,
    /// List every stored version, oldest first
    #[arg(long, conflicts_with = "version_number")]
    pub versions: bool,
    #[command(flatten)]
    pub point_in_time: AsOf,
}

#[derive(Debug, Args)]
pub struct Verify {
    /// Object key as printed by `pacsvault ls`, @BUCKET, or @BUCKET/PREFIX/ with a trailing slash
    #[arg(value_name = "KEY|@BUCKET", value_parser = parse_object)]
    pub object: String,
}

#[derive(Debug, Args)]
pub struct ObjectDelete {
    /// Object key as printed by `pacsvault ls`, @BUCKET, or @BUCKET/PREFIX/ with a trailing slash
    #[arg(value_name = "KEY|@BUCKET", value_parser = parse_object)]
    pub object: String,
    /// Delete only this version [default: all versions]
    #[arg(long = "version", value_name = "N")]
    pub version_number: Option<u32>,
    /// Confirm the deletion
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct ObjectRestore {
    /// One object key, or one or more buckets
    #[arg(required = true, value_name = "KEY|@BUCKET", value_parser = parse_object)]
    names: Vec<String>,
    /// Make this version of the object the current one
    #[arg(long = "version", value_name = "N", conflicts_with_all = ["as_of", "delete_newer"])]
    version_number: Option<u32>,
    /// Time to return the buckets to, such as '2025-05-03 14:00' (UTC) or 2h (two hours ago)
    #[arg(long, value_name = "TIME", value_parser = parse_past_time, required_unless_present = "version_number")]
    as_of: Option<WallMillis>,
    /// Also move objects that were created after that time to the trash
    #[arg(long)]
    delete_newer: bool,
    /// Restore the data. Without this flag, the command only shows the plan
    #[arg(long)]
    yes: bool,
}

impl From<ObjectRestore> for Restore {
    fn from(
        ObjectRestore {
            names,
            version_number,
            as_of,
            delete_newer,
            yes,
        }: ObjectRestore,
    ) -> Self {
        Self {
            names,
            patient: None,
            as_of,
            version_number,
            delete_newer,
            undo_identity: false,
            yes,
        }
    }
}

#[derive(Debug, Subcommand)]
pub enum Bucket {
    /// List the tenant's buckets with their size and settings
    ///
    /// The totals cover current versions, delete markers and the parts of incomplete multipart
    /// uploads. To create or configure a bucket, use an S3 client, for example `aws s3 mb
    /// s3://backups`.
    #[command(after_help = examples(&[
        ("List the buckets", "pacsvault object bucket list"),
        ("List the objects in one bucket", "pacsvault ls @backups"),
    ]))]
    List,
}

#[derive(Debug, Subcommand)]
pub enum Receipt {
    /// Show the contents of a receipt without verifying it
    #[command(after_help = examples(&[("Show a receipt", "pacsvault object receipt show slice.receipt")]))]
    Show {
        /// Receipt file
        file: PathBuf,
    },
    /// Verify the signatures of receipts
    ///
    /// The command needs only the cluster's CA certificate (`--ca`), not a running cluster. The
    /// exit code is 0 only if every receipt was signed by a node or gateway of that cluster.
    #[command(after_help = examples(&[
        ("Verify all receipts in a directory", "pacsvault object receipt verify receipts/* --ca ca.pem"),
    ]))]
    Verify {
        /// Receipt files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Download a newly signed receipt for a stored object
    #[command(after_help = examples(&[
        ("Get a receipt for a document", "pacsvault object receipt get 1.2.840.1/@/report.pdf --out report.receipt"),
    ]))]
    Get {
        /// Object key, as printed by `pacsvault ls`
        #[arg(value_name = "KEY")]
        object: String,
        /// Get a receipt for this version instead of the current one
        #[arg(long = "version", value_name = "N")]
        version_number: Option<u32>,
        /// File to write the receipt to
        #[arg(long, short, value_name = "PATH")]
        out: PathBuf,
    },
}
