//! Arguments of `pacsvault study label`.

use clap::{Args, Subcommand};
use pacsvault_model::ids::{StudyLabel, Uid};

use crate::{examples::examples, values::parse_study};

#[derive(Debug, Subcommand)]
pub enum Label {
    /// Add a label to studies
    ///
    /// Labels are not encrypted and remain in the audit log, so they must not identify a patient or
    /// name a diagnosis. This command requires the curator role.
    #[command(after_help = examples(&[
        ("Label two studies", "pacsvault study label add teaching 1.2.840.1 1.2.840.2"),
        ("Find the labeled studies", "pacsvault find Label=teaching"),
    ]))]
    Add(LabelChange),
    /// Remove a label from studies
    #[command(after_help = examples(&[("Remove a label", "pacsvault study label remove teaching 1.2.840.1")]))]
    Remove(LabelChange),
    /// List the labels that are in use, or those of one study
    #[command(after_help = examples(&[
        ("List all labels with their numbers of studies", "pacsvault study label list"),
        ("List the labels of a study", "pacsvault study label list 1.2.840.1"),
    ]))]
    List {
        /// Study Instance UID
        #[arg(value_name = "UID", value_parser = parse_study)]
        study: Option<Uid>,
    },
}

#[derive(Debug, Args)]
pub struct LabelChange {
    /// Name of up to 63 lowercase letters, digits and hyphens
    #[arg(value_name = "LABEL")]
    pub label: StudyLabel,
    /// Study Instance UIDs
    #[arg(required = true, value_name = "UID", value_parser = parse_study)]
    pub studies: Vec<Uid>,
}
