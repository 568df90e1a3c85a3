//! The `backup` commands, which create, verify and restore snapshots in a restic repository.

mod job;
mod recover;
mod repository;
mod restore_test;
mod run;
mod snapshots;
mod status;

use pacsvault_backup::{Location, Repository};
use pacsvault_cli_args::backup::{Backup, Repo};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Output, Report},
};

pub async fn run(context: &Context, command: Backup) -> Result<(), Failure> {
    match command {
        Backup::Init(repo) => init(context.out, &repo),
        Backup::Run(args) => run::run(context, args).await,
        Backup::List(repo) => snapshots::list(context.out, &repo),
        Backup::Verify(args) => snapshots::verify(context, args).await,
        Backup::Test(args) => restore_test::run(context, args).await,
        Backup::Restore(args) => snapshots::restore(context, args).await,
        Backup::Recover(args) => recover::run(context, args).await,
        Backup::Forget(args) => snapshots::forget(context.out, &args),
        Backup::Reports(command) => status::run(context, command).await,
    }
}

fn init(out: Output, repo: &Repo) -> Result<(), Failure> {
    let location = repository::location(repo)?;
    Repository::init(&location, &repository::password(repo)?)?;
    out.print(&RepositoryCreated { location });
    Ok(())
}

/// A new backup repository.
struct RepositoryCreated {
    location: Location,
}

impl Report for RepositoryCreated {
    fn json(&self) -> Value {
        json!({"repository": self.location.to_string()})
    }

    fn text(&self) -> String {
        format!(
            "Created a backup repository at {}.\nKeep a copy of the password off site. The backup \
             cannot be read without it.\nTo create the first snapshot, run `pacsvault backup run`.",
            self.location
        )
    }
}
