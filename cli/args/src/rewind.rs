//! Arguments of `pacsvault cluster rewind`.

use clap::{Args, Subcommand};
use pacsvault_model::{catalog::review::kind_name, wire::v1::ReviewKind};

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Rewind {
    /// List the changes that await a decision, in all tenants
    #[command(after_help = examples(&[("List the erasures", "pacsvault cluster rewind list --kind erasure")]))]
    List(Filter),
    /// Make changes again, in their original order
    ///
    /// The earlier changes to the same study or patient must be decided first. Legal holds,
    /// retention rules and two-person approval apply.
    #[command(after_help = examples(&[("Replay all remaining changes", "pacsvault cluster rewind replay --all --yes")]))]
    Replay(Decision),
    /// Remove changes from the list without making them
    ///
    /// The content of a discarded write is deleted, although its sender has received an
    /// acknowledgement.
    #[command(after_help = examples(&[("Discard the changes of one certificate", "pacsvault cluster rewind discard --actor operator/mallory --yes")]))]
    Discard(Decision),
}

#[derive(Debug, Args)]
pub struct Filter {
    /// IDs of items, as shown by `pacsvault cluster rewind list`
    #[arg(value_name = "ITEM")]
    pub items: Vec<u64>,
    /// Select the changes that this subject made, or that this certificate submitted
    #[arg(long, value_name = "SUBJECT")]
    pub actor: Option<String>,
    /// Select one kind: write, correction, patient-change, rejection, erasure, hold or block
    #[arg(long, value_parser = parse_kind)]
    pub kind: Option<ReviewKind>,
    /// Select the changes to this study. They do not include the changes to its patient
    #[arg(long, value_name = "UID")]
    pub study: Option<String>,
}

#[derive(Debug, Args)]
pub struct Decision {
    #[command(flatten)]
    pub filter: Filter,
    /// Select all items
    #[arg(long, required_unless_present_any = ["items", "actor", "kind", "study"])]
    pub all: bool,
    /// Decide the items. Without this flag, the command only lists them
    #[arg(long)]
    pub yes: bool,
}

fn parse_kind(name: &str) -> Result<ReviewKind, &'static str> {
    (1..)
        .map_while(|number: i32| ReviewKind::try_from(number).ok())
        .find(|kind| kind_name(*kind) == name)
        .ok_or("unknown kind")
}
