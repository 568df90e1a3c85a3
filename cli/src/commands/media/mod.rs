//! The `media` commands, which manage offline media.
//!
//! # Invariants
//!
//! - Receipts are verified with the CA certificates that the operator provides, never with
//!   certificates from the medium.
//! - A successful verification is recorded only after the entire medium has been read.

mod export;
mod import;
mod inventory;
mod report;

use pacsvault_cli_args::media::Media;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Media) -> Result<(), Failure> {
    match command {
        Media::Export(args) => export::run(context, args).await,
        Media::Import(args) => import::run(context, args).await,
        Media::List { study } => inventory::list(context, study).await,
        Media::Verify(args) => inventory::verify(context, args).await,
        Media::Retire { name, yes } => inventory::retire(context, &name, yes).await,
    }
}
