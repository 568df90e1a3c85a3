//! The `study` commands. Most of them call the handler of the corresponding `object` command.

mod correct;
mod generate;
mod history;
mod import;
mod instances;
mod send;

use pacsvault_cli_args::{ObjectDelete, Study, Verify};

use super::{
    object::{delete, get, put, restore, verify},
    profile,
};
use crate::{context::Context, failure::Failure};

pub async fn run(context: &Context, command: Study) -> Result<(), Failure> {
    match command {
        Study::Put(args) => put::run(context, args.into()).await,
        Study::Import(args) => import::run(context, args).await,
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
        Study::Send { study, to, through } => send::run(context, &study, &to, through).await,
        Study::Restore(args) => restore::run(context, args.into()).await,
        Study::Correct(args) => correct::correct(context, args).await,
        Study::Reject {
            selection,
            reason_code,
            yes,
        } => instances::reject(context, selection, reason_code, yes).await,
        Study::Reinstate { selection, yes } => instances::reinstate(context, selection, yes).await,
        Study::Move {
            selection,
            target,
            force,
            yes,
        } => instances::relocate(context, selection, Some(target), force, yes).await,
        Study::Split { selection, yes } => {
            instances::relocate(context, selection, None, false, yes).await
        }
        Study::History { study } => history::run(context, study).await,
        Study::SetProfile {
            study,
            profile,
            clear: _,
        } => profile::set_study_profile(context, study, profile).await,
        Study::Generate(args) => generate::run(context, args),
    }
}
