//! The `object` commands. The `study` commands with the same names also use these handlers.

pub mod delete;
pub mod get;
pub mod put;
pub mod restore;
mod stat;
mod transfer;
pub mod verify;

use pacsvault_cli_args::Object;

use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Object) -> Result<(), Failure> {
    match command {
        Object::Put(args) => put::run(context, args.into()).await,
        Object::Get(args) => get::run(context, args.into()).await,
        Object::Stat(args) => stat::run(context, args).await,
        Object::Verify(args) => verify::run(context, args).await,
        Object::Delete(args) => delete::run(context, args).await,
        Object::Restore(args) => restore::run(context, args.into()).await,
    }
}
