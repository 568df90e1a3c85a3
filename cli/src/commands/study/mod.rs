//! The `study` commands. Most of them call the handler of the corresponding `object` command.

pub mod correct;
mod generate;
mod history;

use pacsvault_cli_args::{ObjectDelete, Study, Verify};

use super::{
    object::{delete, get, put, restore, verify},
    profile,
};
use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Study) -> Result<(), Failure> {
    match command {
        Study::Put(args) => put::run(context, args.into()).await,
        Study::Get(args) => get::run(context, args.into()).await,
        Study::Verify { study } => {
            verify::run(
                context,
                Verify {
                    object: study.to_string(),
                },
            )
            .await
        }
        Study::Delete { study, yes } => {
            delete::run(
                context,
                ObjectDelete {
                    object: study.to_string(),
                    version_number: None,
                    yes,
                },
            )
            .await
        }
        Study::Restore(args) => restore::run(context, args.into()).await,
        Study::Correct(args) => correct::correct(context, args).await,
        Study::History { study } => history::run(context, study).await,
        Study::SetProfile {
            study,
            profile,
            clear: _,
        } => profile::set_study_profile(context, study, profile).await,
        Study::Generate(args) => generate::run(context, args),
    }
}
