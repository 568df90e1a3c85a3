//! Arguments of `pacsvault backup`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_backup::verify::DataSubset;
use pacsvault_model::{
    ids::{BucketName, Collection},
    policy::check_label,
};

use crate::{
    examples::examples,
    values::{parse_bounded_duration, parse_duration},
};

/// The default name of a repository in job reports.
const DEFAULT_REPO_NAME: &str = "main";

#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Create a backup repository
    ///
    /// For S3, the bucket must exist, and the credentials come from AWS_ACCESS_KEY_ID,
    /// AWS_SECRET_ACCESS_KEY and AWS_DEFAULT_REGION. For SFTP, `ssh` must know the host key and be
    /// able to log in without a prompt.
    ///
    /// Keep a copy of the password outside the cluster. The backup cannot be read without it.
    #[command(after_help = examples(&[
        (
            "Generate a password and create a repository in a directory",
            "(umask 077; openssl rand -base64 32 > password)\n\
             pacsvault backup init --repo /mnt/backup --password-file password",
        ),
        (
            "Create a repository in an S3 bucket",
            "pacsvault backup init --repo s3:https://s3.example.org/bucket/pacs \\\n  --password-file password",
        ),
    ]))]
    Init(Repo),
    /// Create an incremental backup
    ///
    /// The backup covers all tenants. It requires a certificate with the backup role, and never
    /// deletes anything from the repository.
    ///
    /// If some data cannot be read, or the command is interrupted, the rest is saved and the exit
    /// code is 1 (PV-TRANSFER-INCOMPLETE). The next run continues from there.
    #[command(after_help = examples(&[
        (
            "Run a scheduled backup, and have the cluster warn if the next one is late",
            "pacsvault backup run --expect-every 15m",
        ),
    ]))]
    Run(Run),
    /// List the snapshots in a repository
    #[command(after_help = examples(&[
        ("List the snapshots", "pacsvault backup list --repo /mnt/backup --password-file password"),
    ]))]
    List(Repo),
    /// Check the integrity of a repository
    ///
    /// By default, the command checks that all data referenced by the snapshots is present. Data
    /// that you ask it to read is also compared with the digests that the cluster had at backup
    /// time. Any corruption results in exit code 1 (PV-BACKUP-CORRUPT).
    #[command(after_help = examples(&[
        ("Check the structure only", "pacsvault backup verify"),
        ("Also read a random 5% of the data", "pacsvault backup verify --read-data-subset 5%"),
        ("Read all data, without a cluster", "pacsvault backup verify --read-data --offline"),
    ]))]
    Verify(Verify),
    /// Test recovery by restoring sample studies
    ///
    /// The oldest study, the largest study and a random study are restored to a private temporary
    /// directory, which is deleted afterward. Their digests are compared with the cluster's, and
    /// every instance is opened with DCMTK's `dcmdump` or with pydicom. If the certificate may write,
    /// one object of each profile is also recovered into the cluster as a temporary object.
    ///
    /// The result is reported to the cluster; results for offline media use the name `media`. The
    /// exit code is 1 if any check fails.
    #[command(after_help = examples(&[
        ("Run a weekly restore test", "pacsvault backup test --expect-every 7d"),
        ("Also test an offline medium", "pacsvault backup test --medium /mnt/disk --scratch /var/tmp"),
    ]))]
    Test(RestoreTest),
    /// Restore files from a snapshot to a directory
    ///
    /// The command does not need a cluster. Each file appears only after its digest has been
    /// verified. Existing files are never replaced, so you can run the command again to resume.
    #[command(after_help = examples(&[
        (
            "Restore one study and store it in the cluster again",
            "pacsvault backup restore --study 1.2.840.1 --out ./restored\npacsvault study put ./restored",
        ),
        (
            "Restore the objects of a bucket under their keys",
            "pacsvault backup restore --bucket reports --out ./restored",
        ),
        (
            "Restore everything in a particular snapshot",
            "pacsvault backup restore --snapshot 4f1c2a9e --out /mnt/restored",
        ),
    ]))]
    Restore(Restore),
    /// Recover a whole cluster, or selected studies, from a snapshot
    ///
    /// A full recovery needs an empty cluster. It restores the list of studies, the legal holds, the
    /// audit log and the policy, and opens the cluster to clients. It then copies the content:
    /// requested studies first, and the others from the newest to the oldest. With `--study` or
    /// `--bucket`, the data is instead added to a cluster that is in use, as new versions.
    ///
    /// The command requires an operator certificate and the keyring. If it is interrupted, run it
    /// again. See docs/runbooks/disaster-recovery.md.
    #[command(after_help = examples(&[
        ("Show the plan for a full recovery", "pacsvault backup recover"),
        ("Rehearse a full recovery on separate machines", "pacsvault backup recover --rehearsal --yes"),
        ("Recover from the output of `restic restore`", "pacsvault backup recover --from-dir ./restored --yes"),
        ("Recover one study into a cluster that is in use", "pacsvault backup recover --study 1.2.840.1 --yes"),
    ]))]
    Recover(Recover),
    /// Remove old snapshots and reclaim their space
    ///
    /// This is the only command that deletes from a repository. Run it on a separate machine, with
    /// credentials that are allowed to delete.
    ///
    /// The `--keep-within` options are measured back from the current time. All snapshots within
    /// `--keep-within` are kept. Of the older snapshots, the first good snapshot of each calendar
    /// week, month and year (UTC) is kept for the time that the corresponding option specifies. A
    /// snapshot that is added later therefore cannot displace an earlier one.
    ///
    /// A snapshot is good if it is complete, correctly dated and not less than half the size of an
    /// earlier good snapshot. The last three good snapshots are kept unless you select them with
    /// `--snapshot`.
    #[command(after_help = examples(&[
        ("Show which snapshots would be removed", "pacsvault backup forget"),
        ("Keep all snapshots for 60 days, and thin out older ones", "pacsvault backup forget --keep-within 60d --yes"),
        ("Remove one snapshot", "pacsvault backup forget --snapshot 4f1c2a9e --yes"),
    ]))]
    Forget(Forget),
    #[command(flatten)]
    Reports(Reports),
}

/// The commands that use the job reports in the cluster and do not open a repository.
#[derive(Debug, Subcommand)]
pub enum Reports {
    /// Show the state of each backup job, and the oldest change not yet backed up
    #[command(after_help = examples(&[
        ("Show the latest reports", "pacsvault backup status"),
        ("Show earlier reports", "pacsvault security audit show --action report --since 90d"),
    ]))]
    Status,
    /// Stop expecting reports for a repository that is no longer used
    ///
    /// The repository itself is not changed. For an offline medium, use `pacsvault exchange media retire`.
    #[command(after_help = examples(&[("Retire a repository", "pacsvault backup retire old-nas")]))]
    Retire {
        /// Name of the repository, as shown by `pacsvault backup status`
        name: String,
    },
}

/// The location and password of a repository.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Repository options")]
pub struct Repo {
    /// Directory, `s3:https://HOST/BUCKET/PATH` or `sftp:USER@HOST:/PATH` [env: RESTIC_REPOSITORY,
    /// RESTIC_REPOSITORY_FILE]
    #[arg(long, short = 'r', value_name = "REPOSITORY")]
    pub repo: Option<String>,
    /// File that contains the repository password [env: RESTIC_PASSWORD_FILE,
    /// RESTIC_PASSWORD_COMMAND, RESTIC_PASSWORD]
    #[arg(long, short = 'p', value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

/// How a job's result is reported to the cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Monitoring options")]
pub struct Reporting {
    /// Name of the repository in `pacsvault backup status` and in metrics
    #[arg(long, value_name = "NAME", default_value = DEFAULT_REPO_NAME, value_parser = parse_repo_name)]
    pub repo_name: String,
    /// Interval at which you run this job, such as 15m or 7d. The cluster warns when a run is late
    /// by a quarter of the interval, and by at least 45 minutes
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub expect_every: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Run {
    /// Read all data from the cluster, including data that has not changed
    #[arg(long)]
    pub force: bool,
    /// Time until the progress is first saved. It doubles after each checkpoint, up to one hour
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_bounded_duration)]
    pub checkpoint_interval: Duration,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

#[derive(Debug, Args)]
pub struct Verify {
    /// Read and verify all data
    #[arg(long)]
    pub read_data: bool,
    /// Read and verify part of the data: a random percentage such as 5%, or N/M for the Nth of M
    /// parts
    #[arg(long, value_name = "SUBSET", value_parser = parse_subset, conflicts_with = "read_data")]
    pub read_data_subset: Option<DataSubset>,
    /// Snapshot whose digests are used for the comparison [default: the latest complete snapshot]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Do not contact the cluster or report the result
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

#[derive(Debug, Args)]
pub struct RestoreTest {
    /// Also test the offline medium in this directory. Can be repeated
    #[arg(long, value_name = "DIR")]
    pub medium: Vec<PathBuf>,
    /// Location of the temporary directory, which needs space for the largest study [default:
    /// $TMPDIR or /tmp]
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
    /// Snapshot to test [default: the latest complete snapshot]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Do not contact the cluster or report the result
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

#[derive(Debug, Args)]
pub struct Restore {
    /// Directory for the restored files
    #[arg(long, short = 'o', value_name = "PATH")]
    pub out: PathBuf,
    /// Restore only this study or @BUCKET, into a subdirectory with its name. Can be repeated
    #[arg(long, value_name = "UID", value_parser = parse_collection)]
    pub study: Vec<Collection>,
    /// Restore only this bucket, into the subdirectory @BUCKET. Can be repeated
    #[arg(long, value_name = "BUCKET")]
    pub bucket: Vec<BucketName>,
    /// Snapshot to restore from [default: the latest complete snapshot]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    #[command(flatten)]
    pub repo: Repo,
}

#[derive(Debug, Args)]
pub struct Recover {
    /// Recover only this study. Can be repeated
    #[arg(long, value_name = "UID")]
    study: Vec<String>,
    /// Recover only this bucket. Can be repeated
    #[arg(long, value_name = "BUCKET")]
    bucket: Vec<BucketName>,
    /// Snapshot to recover from [default: the latest complete snapshot]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Read a snapshot that was restored to this directory, instead of a repository
    #[arg(long, value_name = "DIR", conflicts_with_all = ["snapshot", "repo"])]
    pub from_dir: Option<PathBuf>,
    /// CA certificate of the cluster that was backed up, if it differs from `--ca`
    #[arg(long, value_name = "FILE")]
    pub trust_ca: Option<PathBuf>,
    /// Accept a snapshot that is incomplete or may not fit, or whose patient merges cannot be restored
    #[arg(long)]
    pub partial: bool,
    /// Practice while the original cluster is in use. The new cluster can never write to its backups
    #[arg(long, conflicts_with_all = ["study", "bucket"])]
    pub rehearsal: bool,
    /// Finish without unreadable files. A full recovery skips only those that an earlier run has listed
    #[arg(long)]
    pub skip_corrupt: bool,
    /// Number of files or packs to write concurrently. Fewer are written if they are large
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// Start the recovery. Without this flag, the command only shows the plan
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub repo: Repo,
}

impl Recover {
    /// Returns the selected studies and buckets, as `UID` and `@BUCKET`. The list is empty for a
    /// full recovery.
    pub fn selection(&self) -> Vec<String> {
        let buckets = self.bucket.iter().map(|bucket| format!("@{bucket}"));
        self.study.iter().cloned().chain(buckets).collect()
    }
}

#[derive(Debug, Args)]
pub struct Forget {
    /// Keep every snapshot for this long
    #[arg(long, value_name = "DURATION", default_value = "35d", value_parser = parse_duration)]
    pub keep_within: Duration,
    /// Keep one snapshot per week for this long
    #[arg(long, value_name = "DURATION", default_value = "120d", value_parser = parse_duration)]
    pub keep_within_weekly: Duration,
    /// Keep one snapshot per month for this long
    #[arg(long, value_name = "DURATION", default_value = "730d", value_parser = parse_duration)]
    pub keep_within_monthly: Duration,
    /// Keep one snapshot per year for this long
    #[arg(long, value_name = "DURATION", default_value = "3660d", value_parser = parse_duration)]
    pub keep_within_yearly: Duration,
    /// Remove only this snapshot. Can be repeated
    #[arg(long, value_name = "ID")]
    pub snapshot: Vec<String>,
    /// Time before a later run deletes unreferenced data. It must be longer than the slowest backup
    #[arg(long, value_name = "DURATION", default_value = "3d", value_parser = parse_duration)]
    pub grace: Duration,
    /// Remove the snapshots. Without this flag, the command only shows the plan
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub repo: Repo,
}

fn parse_repo_name(text: &str) -> Result<String, String> {
    check_label("repository name", text)
        .map(|()| text.to_owned())
        .map_err(|error| error.to_string())
}

/// Parses `N/M` or a percentage. A percentage `P` selects one of `100 / P` parts at random. The
/// division rounds down, so the subset can be larger than requested.
fn parse_subset(text: &str) -> Result<DataSubset, String> {
    let subset = match (text.strip_suffix('%'), text.split_once('/')) {
        (Some(percent), _) => percent
            .parse()
            .ok()
            .filter(|percent| (1..=100).contains(percent))
            .map(|percent: u32| {
                let parts = 100 / percent;
                DataSubset {
                    part: rand::random_range(1..=parts),
                    parts,
                }
            }),
        (None, Some((part, parts))) => part
            .parse()
            .ok()
            .zip(parts.parse().ok())
            .map(|(part, parts)| DataSubset { part, parts }),
        (None, None) => None,
    };
    subset
        .filter(|subset| (1..=subset.parts).contains(&subset.part))
        .ok_or_else(|| {
            "expected a percentage from 1% to 100%, or N/M for the Nth of M parts".to_owned()
        })
}

fn parse_collection(text: &str) -> Result<Collection, pacsvault_model::ids::Error> {
    match text.strip_prefix('@') {
        Some(bucket) => bucket.parse().map(Collection::Bucket),
        None => Ok(Collection::Study(text.parse()?)),
    }
}
