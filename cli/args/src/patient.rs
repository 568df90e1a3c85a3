//! Arguments of `pacsvault patient`.

use std::time::Duration;

use clap::{Args, Subcommand};
use pacsvault_model::ids::Uid;

use crate::{examples::examples, values::parse_bounded_duration};

#[derive(Debug, Subcommand)]
pub enum Patient {
    /// Show a patient's identifiers, demographics, studies and legal holds
    ///
    /// A patient is identified by a Patient ID and its issuer. Write ID@ISSUER, or ID@ for a patient
    /// without an issuer. The ID alone is sufficient if only one issuer uses it.
    #[command(after_help = examples(&[
        ("Show a patient", "pacsvault patient show 4711"),
        ("List the studies of the patient of one issuer", "pacsvault patient show 4711@NORTH --json | jq -r '.studies[].study'"),
    ]))]
    Show {
        /// Patient ID, or ID@ISSUER
        #[arg(value_name = "PATIENT")]
        patient: String,
    },
    /// Merge two IDs of the same person
    ///
    /// A merge is a standing rule. All present and future studies of the source patient are
    /// presented with the ID, issuer, name, birth date and sex of the target patient. Legal holds,
    /// erasures and access reports then cover the studies of both. Stored files are not modified.
    ///
    /// Neither patient needs to have studies. Instances that are in a conflict stay where they are.
    #[command(after_help = examples(&[
        ("Compare the two patients", "pacsvault patient merge TEMP-17 4711"),
        ("Merge a temporary ID into the permanent one", "pacsvault patient merge TEMP-17 4711 --yes"),
        (
            "Merge into a patient who has no studies yet",
            "pacsvault patient merge TEMP-17 4711 'PatientName=Doe^Jane' PatientBirthDate=19700131 --yes",
        ),
        ("Undo a merge", "pacsvault patient merge TEMP-17 4711 --undo --yes"),
    ]))]
    Merge(Merge),
    /// Update a patient's name, birth date or sex
    ///
    /// An update is a standing rule that applies to all present and future studies of the patient.
    /// Stored files are not modified. If a study belongs to another person, use `pacsvault study
    /// correct` instead.
    #[command(after_help = examples(&[
        ("Change a name", "pacsvault patient update 4711 'PatientName=Roe^Jane' --reason marriage --yes"),
        ("Undo all updates", "pacsvault patient update 4711 --undo --yes"),
    ]))]
    Update(PatientUpdate),
    /// Permanently erase a patient's studies (GDPR Article 17)
    ///
    /// The command deletes and purges the studies, removes their encryption keys from the catalog,
    /// and then verifies that they can no longer be read. Studies under a
    /// legal hold or within their retention period are not erased, and neither are studies that
    /// also contain another patient's data.
    ///
    /// `--patient` includes all patients that have been merged with that patient, and also erases
    /// their merges and updates. A patient ID that several issuers or several people use is
    /// rejected. If an erased study is stored again, it appears in `pacsvault patient conflict list`.
    ///
    /// The erasure is then in progress until every node has removed the data from its disks,
    /// which takes up to eight days with the default recovery window. The command prints the date.
    /// Until then, only a rewind of the whole cluster can undo it. Backups and offline media are not
    /// changed. See docs/pacs/patient-erasure.md.
    #[command(after_help = examples(&[
        ("Show which studies would be erased", "pacsvault patient erase --patient 4711"),
        ("Erase them", "pacsvault patient erase --patient 4711 --yes"),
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
    ///
    /// The report includes the studies of all patients that have been merged with this patient.
    #[command(after_help = examples(&[("Report on one patient", "pacsvault patient access-report --patient 4711")]))]
    AccessReport {
        /// Patient ID. Write ID@ISSUER to specify the issuer
        #[arg(long, value_name = "ID")]
        patient: String,
    },
}

#[derive(Debug, Args)]
pub struct ErasureWait {
    /// Wait until the recovery window has passed and every node has removed the data from its disks
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this long, from 100ms to 24h [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_bounded_duration, requires = "wait")]
    pub timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct Merge {
    /// Patient whose ID is no longer used, as ID or ID@ISSUER
    #[arg(value_name = "SOURCE")]
    pub from: String,
    /// Surviving patient, as ID or ID@ISSUER
    #[arg(value_name = "TARGET")]
    pub into: String,
    /// PatientName, PatientBirthDate or PatientSex for the studies of SOURCE [default: those of
    /// TARGET]
    #[arg(value_name = "ATTRIBUTE=VALUE", conflicts_with = "undo")]
    pub values: Vec<String>,
    /// Undo an earlier merge of SOURCE into TARGET
    #[arg(long)]
    pub undo: bool,
    #[command(flatten)]
    pub confirmation: PatientChange,
}

#[derive(Debug, Args)]
pub struct PatientUpdate {
    /// Patient ID, or ID@ISSUER
    #[arg(value_name = "PATIENT")]
    pub patient: String,
    /// New PatientName, PatientBirthDate or PatientSex. An empty value clears the attribute
    #[arg(
        value_name = "ATTRIBUTE=VALUE",
        required_unless_present = "undo",
        conflicts_with = "undo"
    )]
    pub values: Vec<String>,
    /// Undo all updates of the patient
    #[arg(long)]
    pub undo: bool,
    #[command(flatten)]
    pub confirmation: PatientChange,
}

/// The options of the commands that change a patient.
#[derive(Debug, Args)]
pub struct PatientChange {
    /// Reason, which is stored encrypted
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
    /// Continue although the images have another name, birth date or sex than the patient
    #[arg(long)]
    pub force: bool,
    /// Make the change. Without this flag, the command only shows the patients
    #[arg(long)]
    pub yes: bool,
}
