//! Arguments of `pacsvault patient conflict`.

use clap::{Subcommand, ValueEnum};
use pacsvault_model::catalog::identity::ConflictId;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Conflict {
    /// List the conflicts that await review
    #[command(after_help = examples(&[
        ("List the conflicts", "pacsvault patient conflict list"),
        ("Print only their IDs", "pacsvault patient conflict list --json | jq -r .conflict"),
    ]))]
    List,
    /// Show the studies of a conflict, and how to resolve it
    #[command(after_help = examples(&[("Review a conflict", "pacsvault patient conflict show 3fa85f6457174562")]))]
    Show {
        /// ID of the conflict, as shown by `pacsvault patient conflict list`
        #[arg(value_name = "CONFLICT")]
        id: ConflictId,
    },
    /// Close a conflict because the data is correct
    ///
    /// Accept a conflict only if its studies show that patient: disputed instances then receive the
    /// patient's updates, follow merges and can be erased with the patient. New evidence opens a new
    /// conflict.
    ///
    /// For pending versions, --use selects the content that readers receive. The other content stays
    /// stored.
    #[command(after_help = examples(&[
        ("Accept a conflict", "pacsvault patient conflict accept 3fa85f6457174562 --yes"),
        ("Accept the instances that were sent again", "pacsvault patient conflict accept 3fa85f6457174562 --use pending --yes"),
    ]))]
    Accept {
        /// ID of the conflict, as shown by `pacsvault patient conflict list`
        #[arg(value_name = "CONFLICT")]
        id: ConflictId,
        /// The versions that are correct. Required for a conflict of the kind `pending-version`
        #[arg(long = "use", value_name = "VERSIONS")]
        keep: Option<Keep>,
        /// Close the conflict. Without this flag, the command only shows it
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Keep {
    /// Those that readers receive now
    Current,
    /// Those that were sent later
    Pending,
}
