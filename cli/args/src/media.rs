//! Arguments of `pacsvault exchange media`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use pacsvault_model::{
    ids::{StudyLabel, Uid},
    policy::check_label,
};

use crate::examples::examples;
use crate::values::parse_days;

#[derive(Debug, Subcommand)]
pub enum Media {
    /// Write studies to offline media that DICOM workstations can read
    ///
    /// A medium is a BagIt bag that contains a DICOM file-set, instructions, digests and receipts.
    /// It is not encrypted. Each medium is read back and added to the media inventory, which
    /// requires the operator or backup role.
    ///
    /// Corrections, merges and demographic updates are applied to the files, and rejected instances
    /// are omitted. For an archive copy that has the stored bytes, add `--as-received`.
    #[command(after_help = examples(&[
        ("Export one study to a USB drive", "pacsvault exchange media export --study 1.2.840.1 --out /mnt/usb"),
        (
            "Export a patient's studies to a disc that the patient keeps",
            "pacsvault exchange media export --patient 4711 --out ./disc --due-after 0 \\\n  --purpose patient-request",
        ),
        (
            "Archive one year on 25 GB discs",
            "pacsvault exchange media export --date 20240101-20241231 --out ./discs \\\n  --as-received --split 25GB --name year-2024",
        ),
    ]))]
    Export(Export),
    /// Verify a medium and store the objects that the cluster is missing
    ///
    /// Paths, links, sizes, digests and receipts are checked before any file is parsed or stored.
    /// If the cluster has different content under the same key, that content remains current unless
    /// you add `--replace`.
    ///
    /// To store a disc that was not written by `pacsvault exchange media export`, use `pacsvault study put`.
    #[command(after_help = examples(&[
        ("Show what would be imported", "pacsvault exchange media import /mnt/disc"),
        ("Import one study", "pacsvault exchange media import /mnt/disc --study 1.2.840.1 --yes"),
    ]))]
    Import(Import),
    /// List the media inventory with verification results and due dates
    #[command(after_help = examples(&[
        ("List all media", "pacsvault exchange media list"),
        ("List the media that contain a study", "pacsvault exchange media list --study 1.2.840.1"),
    ]))]
    List {
        /// List only the media that this study was exported to. Requires the auditor role
        #[arg(long, value_name = "UID")]
        study: Option<Uid>,
    },
    /// Verify every file on a medium and record the result
    ///
    /// The command also works without a cluster. It then reports which checks it had to skip.
    #[command(after_help = examples(&[
        ("Verify a medium", "pacsvault exchange media verify /mnt/disc"),
        ("Verify a medium without a cluster", "pacsvault exchange media verify /mnt/disc --offline --ca ca.pem"),
    ]))]
    Verify(Verify),
    /// Remove a destroyed or handed-over medium from the inventory
    ///
    /// Afterward, the cluster can no longer confirm that the medium is unchanged.
    #[command(after_help = examples(&[("Retire a medium", "pacsvault exchange media retire year-2024-001 --yes")]))]
    Retire {
        /// Name of the medium, as shown by `pacsvault exchange media list`
        name: String,
        /// Confirm the removal
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("selection").required(true).multiple(true).args(["study", "patient", "date", "label", "all"]))]
pub struct Export {
    /// Empty or new directory to write to. With `--split`, each medium becomes a self-contained
    /// subdirectory
    #[arg(long, short = 'o', value_name = "PATH")]
    pub out: PathBuf,
    /// Export this study. Can be repeated
    #[arg(long, value_name = "UID", conflicts_with_all = ["patient", "date", "label"])]
    pub study: Vec<Uid>,
    /// Export the studies with this patient ID
    #[arg(long, value_name = "ID")]
    pub patient: Option<String>,
    /// Export the studies with a StudyDate in this range, such as 20240301, 20240101-20241231 or
    /// -20131231
    #[arg(long, value_name = "RANGE", allow_hyphen_values = true, value_parser = parse_date_range)]
    pub date: Option<String>,
    /// Export the studies with this label
    #[arg(long, value_name = "LABEL")]
    pub label: Option<StudyLabel>,
    /// Export all studies and buckets of the tenant
    #[arg(long, conflicts_with_all = ["study", "patient", "date", "label"])]
    pub all: bool,
    /// Split the export into media of at most this size, such as 700MB, 4.7GB or 25GB
    #[arg(long, value_name = "SIZE", value_parser = parse_capacity)]
    pub split: Option<u64>,
    /// Name of the medium in the inventory, which must not identify a patient. `--split` appends a
    /// number [default: the date and six random digits]
    #[arg(long, value_name = "NAME", value_parser = parse_medium_name)]
    pub name: Option<String>,
    /// Write the stored bytes, for an archive copy. Only the DICOMDIR and a notice show
    /// corrections, merges and updates
    #[arg(long)]
    pub as_received: bool,
    #[command(flatten)]
    pub schedule: VerificationSchedule,
}

/// The date of a medium's next verification.
#[derive(Debug, Clone, Copy, Args)]
pub struct VerificationSchedule {
    /// Time until the next verification is due, or 0 for a medium that you hand over [default: the
    /// previous interval, initially 365d]
    #[arg(long = "due-after", value_name = "DURATION", value_parser = parse_days::<u16>)]
    pub due_days: Option<u16>,
}

/// A medium to read, and the certificate authorities that are trusted to have signed its receipts.
#[derive(Debug, Args)]
pub struct MediumSource {
    /// Root directory of the medium, which contains bagit.txt
    pub dir: PathBuf,
    /// Also trust this CA certificate, such as a former CA or another cluster's. Never use the copy
    /// on the medium. Can be repeated
    #[arg(long, value_name = "FILE")]
    pub trust_ca: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub struct Import {
    #[command(flatten)]
    pub medium: MediumSource,
    /// Import only this study. Can be repeated
    #[arg(long, value_name = "UID")]
    pub study: Vec<Uid>,
    /// If the cluster has different content, make the medium's content current and keep the other
    /// as an older version
    #[arg(long)]
    pub replace: bool,
    /// Accept a medium that is not in the inventory. Files that were removed from such a medium
    /// cannot be detected
    #[arg(long)]
    pub allow_unknown: bool,
    /// Import the data. Without this flag, the command only shows the plan
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct Verify {
    #[command(flatten)]
    pub medium: MediumSource,
    /// Do not contact the cluster
    #[arg(long)]
    pub offline: bool,
    /// If the medium is not in the inventory, add it with its current contents
    #[arg(long, conflicts_with = "offline")]
    pub add_to_inventory: bool,
    #[command(flatten)]
    pub schedule: VerificationSchedule,
}

/// Parses the capacity of a medium. Media are sold in decimal units, so `25GB` differs from
/// `25GiB`.
fn parse_capacity(text: &str) -> Result<u64, String> {
    let parse = || {
        let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
        let units = ["mb", "gb", "tb", "mib", "gib", "tib"].into_iter();
        let scales = [
            10_u64.pow(6),
            10_u64.pow(9),
            10_u64.pow(12),
            1 << 20,
            1 << 30,
            1 << 40,
        ];
        let (_, scale) = units
            .zip(scales)
            .find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
        let (integer, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
        let digits: u64 = format!("{integer}{fraction}").parse().ok()?;
        let divisor = 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
        Some(digits.checked_mul(scale)? / divisor)
    };
    let size = parse().filter(|size| *size >= 1_000_000);
    size.ok_or_else(|| {
        "expected a size of at least 1MB in MB, GB, TB, MiB, GiB or TiB, such as 4.7GB".to_owned()
    })
}

fn parse_date_range(text: &str) -> Result<String, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let is_date = |date: &str| {
        date.is_empty() || (date.len() == 8 && date.bytes().all(|byte| byte.is_ascii_digit()))
    };
    if text.len() >= 8 && is_date(first) && is_date(last) {
        return Ok(text.to_owned());
    }
    Err(
        "expected a date or a date range, such as 20240301, 20240101-20241231 or -20131231"
            .to_owned(),
    )
}

fn parse_medium_name(text: &str) -> Result<String, String> {
    if text.len() <= 56 && check_label("name", text).is_ok() {
        return Ok(text.to_owned());
    }
    Err("expected 1 to 56 lower-case letters, digits and hyphens".to_owned())
}
