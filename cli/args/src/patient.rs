//! Arguments of `pacsvault patient`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::ids::Uid;

use crate::{examples::examples, values::parse_bounded_duration};

#[derive(Debug, Subcommand)]
pub enum Patient {
    /// Move all studies of one patient ID to another
    ///
    /// Each study receives a correction with the name, ID, issuer, birth date and sex of the target
    /// patient, which `pacsvault study correct UID` shows. If another study arrives under the old
    /// ID later, run the command again.
    #[command(after_help = examples(&[
        ("Merge a temporary ID into the permanent one", "pacsvault patient merge TEMP-17 4711"),
        ("Undo that merge", "pacsvault patient merge TEMP-17 4711 --undo"),
    ]))]
    Merge(Merge),
    /// Permanently erase a patient's studies (GDPR Article 17)
    ///
    /// The command deletes and purges the studies, removes their encryption keys from the catalog,
    /// and then verifies that they can no longer be read. This cannot be undone. Studies under a
    /// legal hold or within their retention period are not erased, and neither are studies that
    /// also contain another patient's data.
    ///
    /// The erasure is then in progress until every node has removed the data from its disks. By
    /// default, the nodes start to do so after 12 minutes. Backups and offline media are not
    /// changed. See docs/pacs/patient-erasure.md.
    #[command(after_help = examples(&[
        ("Show which studies would be erased", "pacsvault patient erase --patient 4711"),
        ("Erase them", "pacsvault patient erase --patient 4711 --yes"),
        ("Erase them, and wait until the data has left all disks", "pacsvault patient erase --patient 4711 --yes --wait"),
    ]))]
    Erase {
        /// Patient whose studies are erased. Write ID@ISSUER to specify the issuer
        #[arg(long, value_name = "ID", required_unless_present = "study")]
        patient: Option<String>,
        /// Erase this study, even if it contains data of several patients. Can be repeated
        #[arg(long, value_name = "UID", conflicts_with = "patient")]
        study: Vec<String>,
        /// Erase the studies. Without this flag, the command only lists them
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: ErasureWait,
    },
    /// Show whether erased studies have left all disks
    ///
    /// The command queries every node, and lists the locations in which data may remain. A pending
    /// location is one that the cluster has yet to sweep, such as an offline node. An external
    /// location is one that it cannot sweep, such as a removed node, a failed disk or a backup.
    ///
    /// The exit status is 0 only if the studies are unreadable and no location is pending.
    #[command(after_help = examples(&[
        ("Show the progress of an erasure", "pacsvault patient erasure-status 1.2.840.1"),
        ("Wait for it, and print the evidence", "pacsvault patient erasure-status 1.2.840.1 --wait --json"),
    ]))]
    ErasureStatus {
        /// Study Instance UIDs of the erased studies
        #[arg(value_name = "UID", required = true)]
        studies: Vec<Uid>,
        #[command(flatten)]
        wait: ErasureWait,
    },
    /// Report who accessed a patient's studies, when and why
    #[command(after_help = examples(&[("Report on one patient", "pacsvault patient access-report --patient 4711")]))]
    AccessReport {
        /// Patient ID. Write ID@ISSUER to specify the issuer
        #[arg(long, value_name = "ID")]
        patient: String,
    },
}

#[derive(Debug, Args)]
pub struct ErasureWait {
    /// Wait until every node has removed the data from its disks
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, from 100ms to 24h [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_bounded_duration, requires = "wait")]
    pub timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Merge {
    /// Patient ID that the studies have now
    #[arg(value_name = "SOURCE")]
    pub from: String,
    /// Patient ID to move the studies to
    #[arg(value_name = "TARGET")]
    pub into: String,
    /// Undo an earlier merge, returning the studies that came from SOURCE
    #[arg(long)]
    pub undo: bool,
}
