//! Arguments of `pacsvault patient`.

use clap::{Args, Subcommand};
use pacsvault_model::ids::Uid;

use crate::examples::examples;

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
    /// Disks are not overwritten, and backups and offline media are not changed. See
    /// docs/pacs/patient-erasure.md.
    #[command(after_help = examples(&[
        ("Show which studies would be erased", "pacsvault patient erase --patient 4711"),
        ("Erase them", "pacsvault patient erase --patient 4711 --yes"),
        ("Verify an earlier erasure", "pacsvault patient erase --verify 1.2.840.1"),
    ]))]
    Erase {
        /// Patient whose studies are erased. Write ID@ISSUER to specify the issuer
        #[arg(long, value_name = "ID", required_unless_present_any = ["verify", "study"])]
        patient: Option<String>,
        /// Erase this study, even if it contains data of several patients. Can be repeated
        #[arg(long, value_name = "UID", conflicts_with_all = ["patient", "verify"])]
        study: Vec<String>,
        /// Erase the studies. Without this flag, the command only lists them
        #[arg(long)]
        yes: bool,
        /// Erase nothing, but verify that this previously erased study cannot be read. Can be
        /// repeated
        #[arg(long, value_name = "UID", conflicts_with = "patient")]
        verify: Vec<Uid>,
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
