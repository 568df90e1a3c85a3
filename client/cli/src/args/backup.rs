//! Arguments of backups and drills.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use pacsvault_backup::verify::Share;
use pacsvault_model::{ids::Uid, policy::check_label};

use super::values::parse_period;

/// What a repository is called unless it is given a name.
pub const MAIN: &str = "main";

/// Where the repository is, and what opens it.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Repository")]
pub struct Repo {
    /// A folder, s3:https://HOST/BUCKET/PATH or sftp:USER@HOST:/PATH [RESTIC_REPOSITORY, RESTIC_REPOSITORY_FILE]
    #[arg(long, short = 'r', value_name = "WHERE")]
    pub repo: Option<String>,
    /// File with its password [RESTIC_PASSWORD_FILE, RESTIC_PASSWORD_COMMAND, RESTIC_PASSWORD]
    #[arg(long, short = 'p', value_name = "FILE")]
    pub password_file: Option<PathBuf>,
}

/// What the cluster is told of the outcome.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Report")]
pub struct Reporting {
    /// What `pacsvault status` and the metrics call this repository
    #[arg(long, value_name = "LABEL", default_value = MAIN, value_parser = parse_label)]
    pub name: String,
    /// How often this is run, such as 24h or 7d; the cluster warns when it is a quarter of that late
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    pub every: Option<Duration>,
}

/// Backups.
#[derive(Debug, Subcommand)]
pub enum Backup {
    /// Make a repository
    #[command(
        after_help = "Examples:\n  (umask 077; openssl rand -base64 32 > password)\n  pacsvault backup init --repo /mnt/backup --password-file password\n  pacsvault backup init --repo s3:https://s3.example.org/bucket/vault --password-file password\n\nS3 takes AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_DEFAULT_REGION; the bucket must exist.\nSFTP runs `ssh`, which must log in without asking and know the host's key."
    )]
    Init(Repo),
    /// Save what has changed: all tenants, or the one of --tenant
    #[command(
        after_help = "Examples:\n  pacsvault backup run --every 24h\n  pacsvault backup run --tenant research --name research\n\nIt needs a certificate of the role backup. It only adds to the repository.\nExit code 1 (PV-BACKUP-INCOMPLETE) if anything could not be read. The rest is saved, and the next run\ngoes on from there. So it is after Ctrl-C or SIGTERM."
    )]
    Run(Run),
    /// List the snapshots, and what each is worth
    #[command(after_help = "Example:\n  pacsvault backup list --repo /mnt/backup --password-file password")]
    List(Repo),
    /// Check that the repository has all that its snapshots name
    #[command(
        after_help = "Examples:\n  pacsvault backup verify                          structure only\n  pacsvault backup verify --read-data-subset 5%    and a random twentieth of the content\n  pacsvault backup verify --read-data --offline    all of it, without a cluster\n\nContent is compared with the digests that the vault had. Exit code 1 (PV-BACKUP-DAMAGED) on any damage."
    )]
    Verify(Verify),
    /// Bring files back into a folder; no cluster is needed
    #[command(
        after_help = "Examples:\n  pacsvault backup restore --study 1.2.840.1 --to ./back\n  pacsvault backup restore --snapshot 4f1c2a9e --to /mnt/all\n  pacsvault put ./back                             into the vault again\n\nA file appears only with the digest that the vault had. No file is replaced; run it again to go on."
    )]
    Restore(Restore),
    /// Bring a snapshot back into a cluster: all of it into an empty one, or some studies; shows the plan first
    #[command(
        after_help = "Examples:\n  pacsvault backup recover                             the plan for an empty cluster\n  pacsvault backup recover --yes\n  pacsvault backup recover --from ./restored --yes     what `restic restore` has written\n  pacsvault backup recover --study 1.2.840.1 --yes     into a cluster that is in use\n\nAn empty cluster gets all versions under their numbers, holds, dates, the audit log and the policy, and is closed\nuntil it has them: docs/runbooks/bare-restore.md. It needs an operator's certificate and the keyring.\nIf it is interrupted, repeat it."
    )]
    Recover(Recover),
    /// Thin out old snapshots and give their space back; shows the plan first
    #[command(
        after_help = "Examples:\n  pacsvault backup forget\n  pacsvault backup forget --keep-within 60d --yes\n  pacsvault backup forget --snapshot 4f1c2a9e --yes\n\nThe only command that deletes from a repository: run it elsewhere, with credentials that may.\nTimes count back from now. Each week, month and year keeps the good snapshot that was stored first,\nso nothing that is added later pushes it out. The last three good ones always stay."
    )]
    Forget(Forget),
}

/// A backup.
#[derive(Debug, Args)]
pub struct Run {
    /// Read everything from the vault, also what has not changed
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

/// A verification.
#[derive(Debug, Args)]
pub struct Verify {
    /// Read all content
    #[arg(long)]
    pub read_data: bool,
    /// Read a part of it: a random 5%, or 3/7 for the third of seven
    #[arg(long, value_name = "PART", value_parser = parse_share, conflicts_with = "read_data")]
    pub read_data_subset: Option<Share>,
    /// Whose facts to compare with [default: the newest complete one]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Ask no cluster, and report to none
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

/// A restore of files.
#[derive(Debug, Args)]
pub struct Restore {
    /// Folder for the files
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// Only this study, into DIR/UID; may be given several times
    #[arg(long, value_name = "UID")]
    pub study: Vec<Uid>,
    /// Which snapshot [default: the newest complete one]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    #[command(flatten)]
    pub repo: Repo,
}

/// The way back into a cluster.
#[derive(Debug, Args)]
pub struct Recover {
    /// Only this study or bucket, as new versions; may be given several times
    #[arg(long, value_name = "UID|@BUCKET")]
    pub study: Vec<String>,
    /// Which snapshot [default: the newest complete one]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// A folder with a restored snapshot, in the place of a repository
    #[arg(long, value_name = "DIR", conflicts_with_all = ["snapshot", "repo"])]
    pub from: Option<PathBuf>,
    /// CA certificate of the cluster that was backed up, if that is not the one of --ca
    #[arg(long, value_name = "FILE")]
    pub trust: Option<PathBuf>,
    /// Accept a snapshot that is incomplete, or lacks tenants
    #[arg(long)]
    pub partial: bool,
    /// Give up what cannot be read, and end without it
    #[arg(long)]
    pub skip_damaged: bool,
    /// Writes at once
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// Do it
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub repo: Repo,
}

/// Thinning out.
#[derive(Debug, Args)]
pub struct Forget {
    /// Keep every snapshot for so long
    #[arg(long, value_name = "TIME", default_value = "35d", value_parser = parse_period)]
    pub keep_within: Duration,
    /// One of each week for so long
    #[arg(long, value_name = "TIME", default_value = "120d", value_parser = parse_period)]
    pub keep_within_weekly: Duration,
    /// One of each month for so long
    #[arg(long, value_name = "TIME", default_value = "730d", value_parser = parse_period)]
    pub keep_within_monthly: Duration,
    /// One of each year for so long
    #[arg(long, value_name = "TIME", default_value = "3660d", value_parser = parse_period)]
    pub keep_within_yearly: Duration,
    /// Remove this snapshot and no other; may be given several times
    #[arg(long, value_name = "ID")]
    pub snapshot: Vec<String>,
    /// How long unneeded content waits before a later call deletes it: longer than any backup takes
    #[arg(long, value_name = "TIME", default_value = "3d", value_parser = parse_period)]
    pub grace: Duration,
    /// Do it
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub repo: Repo,
}

/// A drill.
#[derive(Debug, Args)]
pub struct Drill {
    /// An offline medium to try, too; may be given several times
    #[arg(long, value_name = "DIR")]
    pub medium: Vec<PathBuf>,
    /// Where the private scratch folder is made; it needs room for the largest study [default: $TMPDIR or /tmp]
    #[arg(long, value_name = "DIR")]
    pub scratch: Option<PathBuf>,
    /// Which snapshot [default: the newest complete one]
    #[arg(long, value_name = "ID")]
    pub snapshot: Option<String>,
    /// Ask no cluster, and report to none
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub repo: Repo,
    #[command(flatten)]
    pub reporting: Reporting,
}

fn parse_label(text: &str) -> Result<String, String> {
    check_label("the name", text).map(|()| text.to_owned()).map_err(|invalid| invalid.to_string())
}

fn parse_share(text: &str) -> Result<Share, String> {
    let share = match (text.strip_suffix('%'), text.split_once('/')) {
        (Some(percent), _) => percent.parse().ok().filter(|percent| (1..=100).contains(percent)).map(|percent: u32| {
            let parts = 100 / percent;
            Share { part: rand::random_range(1..=parts), parts }
        }),
        (None, Some((part, parts))) => {
            part.parse().ok().zip(parts.parse().ok()).map(|(part, parts)| Share { part, parts })
        }
        (None, None) => None,
    };
    share
        .filter(|share| (1..=share.parts).contains(&share.part))
        .ok_or_else(|| format!("{text:?} must be 1% to 100%, or N/M for the N-th of M parts"))
}
