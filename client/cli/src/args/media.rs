//! Arguments about offline media.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};
use pacsvault_model::{ids::Uid, policy::check_label};

/// Commands of the top level.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Write studies onto offline media, which any DICOM workstation opens; they are not encrypted
    #[command(
        after_help = "Examples:\n  pacsvault export --study 1.2.840.1 --to /mnt/stick\n  pacsvault export --patient 4711 --to ./disc --purpose patient-request --due-days 0\n  pacsvault export --date 20240101-20241231 --to ./discs --split 25GB --name year-2024\n  pacsvault export --all --to /mnt/disk --split 2TB\n\nA medium is a BagIt bag with a DICOM file-set, a guide, digests and receipts. Without --split, DIR\nis the medium, and must be empty. With it, each medium is a folder in DIR that stands alone.\nEach is read back and entered in the register (`pacsvault media list`), which needs the role\noperator or backup.\n\nFiles go out as they were received. So a study that was corrected is left out, and the exit code is 1,\nunless you add --as-received."
    )]
    Export(Export),
    /// Check a medium that comes back, and store what the vault lacks of it; only the plan without --yes
    #[command(
        after_help = "Examples:\n  pacsvault import /mnt/disc\n  pacsvault import /mnt/disc --yes\n  pacsvault import /mnt/disc --study 1.2.840.1 --yes\n\nPaths, links, sizes, digests and receipts are checked before anything is stored or read as DICOM.\nWhere the vault has other content under a key, that stays current unless you add --replace.\nFor a disc that `pacsvault export` did not write, use `pacsvault put`."
    )]
    Import(Import),
    /// List, verify or retire offline media
    #[command(subcommand)]
    Media(Media),
}

/// Studies out.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).multiple(true).args(["study", "patient", "date", "all"]))]
pub struct Export {
    /// The folder to write to; its parent must exist
    #[arg(long, value_name = "DIR")]
    pub to: PathBuf,
    /// This study; may be given several times
    #[arg(long, value_name = "UID", conflicts_with_all = ["patient", "date"])]
    pub study: Vec<Uid>,
    /// The studies of the patient with this ID
    #[arg(long, value_name = "ID")]
    pub patient: Option<String>,
    /// The studies of these days, by StudyDate: 20240301, 20240101-20241231, -20131231
    #[arg(long, value_name = "RANGE", allow_hyphen_values = true, value_parser = parse_days)]
    pub date: Option<String>,
    /// All studies and buckets of the tenant
    #[arg(long, conflicts_with_all = ["study", "patient", "date"])]
    pub all: bool,
    /// Make media of at most this size, such as 700MB, 4.7GB or 25GB
    #[arg(long, value_name = "SIZE", value_parser = parse_capacity)]
    pub split: Option<u64>,
    /// Name in the register, with no patient in it; with --split a number follows [default: the date and six random digits]
    #[arg(long, value_parser = parse_name)]
    pub name: Option<String>,
    /// Also write corrected studies: their files say what was wrong, the DICOMDIR and a notice what is right
    #[arg(long)]
    pub as_received: bool,
    /// When the next verification is due.
    #[command(flatten)]
    pub due: Due,
}

/// When the next verification is due.
#[derive(Debug, Clone, Copy, Args)]
pub struct Due {
    /// Days until it is to be verified again; 0 for a medium that is given away [default: as last time, at first 365]
    #[arg(long, value_name = "N")]
    pub due_days: Option<u16>,
}

/// A medium, and who may have signed its receipts.
#[derive(Debug, Args)]
pub struct Returned {
    /// The folder that has bagit.txt
    pub dir: PathBuf,
    /// Believe this CA certificate, too: an earlier one, or another cluster's. Never take it from the medium
    #[arg(long, value_name = "FILE")]
    pub trust: Vec<PathBuf>,
}

/// Studies in.
#[derive(Debug, Args)]
pub struct Import {
    /// From where.
    #[command(flatten)]
    pub from: Returned,
    /// Only this study; may be given several times
    #[arg(long, value_name = "UID")]
    pub study: Vec<Uid>,
    /// Where the vault has other content, make the medium's current; the other stays as an older version
    #[arg(long)]
    pub replace: bool,
    /// Take a medium that the register does not know, although files may have been taken off it
    #[arg(long)]
    pub unregistered: bool,
    /// Store; without it only the plan is shown
    #[arg(long)]
    pub yes: bool,
}

/// The register.
#[derive(Debug, Subcommand)]
pub enum Media {
    /// List the register: each medium with its last verification and due date
    #[command(after_help = "Examples:\n  pacsvault media list\n  pacsvault media list --study 1.2.840.1")]
    List {
        /// Only the media that this study was written to; needs the role auditor
        #[arg(long, value_name = "UID")]
        study: Option<Uid>,
    },
    /// Read a medium whole, check it, and note the result in the register
    #[command(
        after_help = "Examples:\n  pacsvault media verify /mnt/disc\n  pacsvault media verify /mnt/disc --offline --ca ca.pem\n\nIt works without a cluster, and says what it could not check then."
    )]
    Verify(Verify),
    /// Take a medium that was destroyed or given away out of the register
    #[command(after_help = "Example:\n  pacsvault media retire year-2024-001 --yes")]
    Retire {
        /// As `pacsvault media list` shows it
        name: String,
        /// Do it; the register then forgets what proves that the medium is unchanged
        #[arg(long)]
        yes: bool,
    },
}

/// A medium to be read whole.
#[derive(Debug, Args)]
pub struct Verify {
    /// Which.
    #[command(flatten)]
    pub from: Returned,
    /// Ask no cluster
    #[arg(long)]
    pub offline: bool,
    /// Enter it in the register as it is now, if that does not know it
    #[arg(long, conflicts_with = "offline")]
    pub register: bool,
    /// When the next verification is due.
    #[command(flatten)]
    pub due: Due,
}

/// Media are sold in powers of ten, so `25GB` is not 25 GiB.
fn parse_capacity(text: &str) -> Result<u64, String> {
    let parse = || {
        let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
        let units = ["mb", "gb", "tb", "mib", "gib", "tib"].into_iter();
        let scales = [10_u64.pow(6), 10_u64.pow(9), 10_u64.pow(12), 1 << 20, 1 << 30, 1 << 40];
        let (_, scale) = units.zip(scales).find(|(known, _)| known.eq_ignore_ascii_case(unit))?;
        let (whole, fraction) = number.trim().split_once('.').unwrap_or((number.trim(), ""));
        let digits: u64 = format!("{whole}{fraction}").parse().ok()?;
        Some(digits.checked_mul(scale)? / 10_u64.checked_pow(u32::try_from(fraction.len()).ok()?)?)
    };
    let size = parse().filter(|size| *size >= 1_000_000);
    size.ok_or_else(|| format!("{text:?} must be at least 1MB, in MB, GB, TB, MiB, GiB or TiB, such as 4.7GB"))
}

fn parse_days(text: &str) -> Result<String, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let is_day = |day: &str| day.is_empty() || (day.len() == 8 && day.bytes().all(|byte| byte.is_ascii_digit()));
    let is_range = text.len() >= 8 && is_day(first) && is_day(last);
    is_range
        .then(|| text.to_owned())
        .ok_or_else(|| format!("{text:?} must read 20240301, 20240101-20241231 or -20131231"))
}

fn parse_name(text: &str) -> Result<String, String> {
    let is_name = text.len() <= 56 && check_label("name", text).is_ok();
    is_name.then(|| text.to_owned()).ok_or_else(|| format!("{text:?} must be 1 to 56 small letters, digits and '-'"))
}
