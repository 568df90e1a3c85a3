//! Arguments of `pacsvault gateway queue`.

use std::path::PathBuf;

use clap::Subcommand;
use pacsvault_model::ids::WriteId;

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum Queue {
    /// List the queued and quarantined instances of the tenant
    ///
    /// The command contacts every storage node directly, and needs no leader. It prints a warning
    /// for each node that it cannot reach.
    #[command(after_help = examples(&[
        ("List the entries", "pacsvault gateway queue list"),
        ("Print only their IDs", "pacsvault gateway queue list --json | jq -r .id"),
    ]))]
    List,
    /// Release entries from quarantine, so that a gateway forwards them again
    ///
    /// An instance that is rejected again returns to quarantine. If its sender is allowed to replace
    /// instances, it replaces any content that was stored while it was queued.
    #[command(after_help = examples(&[
        ("Retry after restoring the sender's role", "pacsvault gateway queue retry 019b6d4c1f2a7c3e5b8d9a0f4e6c2b17"),
    ]))]
    Retry {
        /// IDs of the entries, as shown by `pacsvault gateway queue list`
        #[arg(value_name = "ENTRY", required = true)]
        ids: Vec<WriteId>,
        /// Store the instances even though their study or patient has been erased
        #[arg(long)]
        override_erasure: bool,
    },
    /// Save the instance in an entry as an unencrypted DICOM file
    #[command(after_help = examples(&[
        ("Save an instance for review", "pacsvault gateway queue export 019b6d4c1f2a7c3e5b8d9a0f4e6c2b17 review.dcm"),
    ]))]
    Export {
        /// ID of the entry, as shown by `pacsvault gateway queue list`
        #[arg(value_name = "ENTRY")]
        id: WriteId,
        /// File to create. An existing file is not replaced
        file: PathBuf,
    },
    /// Permanently delete quarantined entries
    ///
    /// The sender has received a success status for these instances, so no other copy may exist.
    /// The command requires the same permission as deleting a study, and is audited.
    #[command(after_help = examples(&[
        ("Delete an instance of an erased patient", "pacsvault gateway queue discard 019b6d4c1f2a7c3e5b8d9a0f4e6c2b17 --yes"),
    ]))]
    Discard {
        /// IDs of the entries, as shown by `pacsvault gateway queue list`
        #[arg(value_name = "ENTRY", required = true)]
        ids: Vec<WriteId>,
        /// Delete the entries. Without this flag, the command only shows them
        #[arg(long)]
        yes: bool,
    },
}
