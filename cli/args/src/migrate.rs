//! Arguments of `pacsvault exchange migrate`.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use clap::{Args, Subcommand};
use pacsvault_model::ids::ProfileName;

use crate::{
    examples::examples,
    values::{parse_bounded_duration, parse_size},
};

#[derive(Debug, Subcommand)]
pub enum Migrate {
    /// Copy studies from another archive into the cluster
    ///
    /// The command copies the newest studies first, compares both archives, and writes a signed
    /// report to the state directory. Run it again to resume after an interruption, or to copy
    /// studies that have arrived since. The exit code is 0 only if every study is complete and the
    /// search is verified. A search for all studies needs --expected-studies for that.
    ///
    /// It requires the reader and writer roles, and the reconciler role for rejection notes.
    #[command(after_help = examples(&[
        ("Try one day, with C-GET", "pacsvault exchange migrate in OLDPACS@pacs.example.org:104 --state-dir trial --date 20240115"),
        ("Copy everything at night, with C-MOVE", "pacsvault exchange migrate in OLDPACS@pacs.example.org:104 --state-dir old-pacs --listen 0.0.0.0:11200 --schedule 19:00-06:00"),
        ("Use DICOMweb", "pacsvault exchange migrate in https://pacs.example.org/dicom-web --state-dir old-pacs --authorization-file token"),
    ]))]
    In {
        #[command(flatten)]
        transfer: Box<Transfer>,
        #[command(flatten)]
        receiver: Receiver,
        /// Issuer of Patient ID for instances that have none [default: the tenant's home issuer]
        #[arg(long, value_name = "ISSUER", value_parser = parse_issuer)]
        issuer: Option<String>,
        /// Storage profile, if it is not the default profile
        #[arg(long, value_name = "PROFILE")]
        profile: Option<ProfileName>,
    },
    /// Copy studies from the cluster to another archive
    ///
    /// The command works like `pacsvault exchange migrate in`, and requires the reader role. Corrections are
    /// applied, and rejected instances are not sent. The other archive must also allow queries.
    #[command(after_help = examples(&[
        ("Copy everything at up to 50 MiB/s", "pacsvault exchange migrate out NEWPACS@new.example.org:104 --state-dir new-pacs --rate 50MiB"),
    ]))]
    Out {
        #[command(flatten)]
        transfer: Box<Transfer>,
    },
    /// Show the progress and the estimated finish of a migration
    #[command(after_help = examples(&[
        ("Show the progress", "pacsvault exchange migrate status --state-dir old-pacs"),
    ]))]
    Status {
        /// State directory of the migration
        #[arg(long, value_name = "DIR")]
        state_dir: PathBuf,
    },
    /// Verify the signature of a migration report offline
    ///
    /// The command needs only the cluster's CA certificate. The exit code is 0 if the report is
    /// authentic, even if it describes an incomplete migration.
    #[command(after_help = examples(&[
        ("Verify a report", "pacsvault exchange migrate verify old-pacs/report --ca ca.pem"),
    ]))]
    Verify {
        /// Directory that contains report.json, report.html and signature.json
        dir: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct Transfer {
    /// The other archive: `AE_TITLE@HOST:PORT`, or the base URL of its DICOMweb service
    pub archive: String,
    /// Directory for the progress, temporary files and the report. It is created if necessary
    #[arg(long, value_name = "DIR")]
    pub state_dir: PathBuf,
    /// Migrate only studies with these dates, such as 20240101-20241231
    #[arg(long, value_name = "RANGE", allow_hyphen_values = true)]
    pub date: Option<String>,
    /// Number of studies to migrate according to the source's own database. It confirms a search
    /// that the source may have cut off
    #[arg(long, value_name = "N")]
    pub expected_studies: Option<u64>,
    /// Migrate the studies in this file, which has one Study Instance UID on each line
    #[arg(long, value_name = "FILE", conflicts_with = "date")]
    pub study_list: Option<PathBuf>,
    /// Start studies only at these local times, such as "mon-fri 19:00-06:00". Can be repeated
    #[arg(long, value_name = "WINDOW")]
    pub schedule: Vec<String>,
    /// Maximum amount of data per second, such as 50MiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub rate: Option<u64>,
    /// Number of studies to copy concurrently
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=32))]
    pub jobs: u16,
    /// Calling AE title, which is also the destination of C-MOVE requests
    #[arg(long, value_name = "TITLE", default_value = "PACSVAULT_MIG")]
    pub ae_title: String,
    /// CA certificate of the other archive. With DIMSE, this option enables TLS
    #[arg(long, value_name = "FILE")]
    pub server_ca: Option<PathBuf>,
    /// Certificate to present to the other archive
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// File with the Authorization header for DICOMweb, such as "Bearer TOKEN"
    #[arg(long, value_name = "FILE")]
    pub authorization_file: Option<PathBuf>,
    /// Time without progress after which a request to the other archive fails
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_bounded_duration)]
    pub timeout: Duration,
}

#[derive(Debug, Default, Args)]
pub struct Receiver {
    /// Retrieve with C-MOVE instead of C-GET, and receive the instances on this address
    #[arg(long, value_name = "IP:PORT")]
    pub listen: Option<SocketAddr>,
    /// Another address from which the archive sends instances. Can be repeated
    #[arg(long, value_name = "IP", requires = "listen")]
    pub accept_from: Vec<IpAddr>,
}

fn parse_issuer(text: &str) -> Result<String, String> {
    let is_allowed = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b'\\';
    let issuer = text.trim();
    if (1..=64).contains(&issuer.len()) && issuer.bytes().all(is_allowed) {
        Ok(issuer.to_owned())
    } else {
        Err("expected 1 to 64 printable ASCII characters other than a backslash".to_owned())
    }
}
