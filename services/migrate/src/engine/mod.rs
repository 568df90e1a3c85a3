//! Runs passes until one of them finds nothing new.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::{
    fs::File,
    io::{BufRead, BufReader},
    num::NonZeroUsize,
    path::Path,
};

use futures::{TryStreamExt, stream::FuturesUnordered};
use pacsvault_client::Uid;
use pacsvault_view::text::path_text;

use crate::{
    archives::{Archives, Study},
    error::Error,
    outcome::SearchGap,
    pacing::Pacer,
    progress::Phase,
    reconcile::{History, reconcile},
    scope::Scope,
    state::State,
};

/// A source that is still in service can have new studies in every pass.
const PASSES_MAX: u32 = 5;

pub struct Engine<'a> {
    pub state: &'a State,
    pub pacer: &'a Pacer,
    pub scope: &'a Scope,
    pub jobs: NonZeroUsize,
}

impl Engine<'_> {
    /// Resumes the current run or, if that has finished, starts a new one. On success, no study is
    /// pending. It is safe to cancel the call at any point.
    pub async fn run(&self, archives: &impl Archives) -> Result<(), Error> {
        let previous = self.state.run()?;
        if previous.pass == 0 || previous.phase == Phase::Finished {
            self.state.begin_run()?;
        }
        loop {
            let run = self.state.run()?;
            // The search of a resumed pass can be weeks old, so another pass must follow.
            let is_resumed = run.phase == Phase::Copying;
            if !is_resumed {
                let gaps = self.search(archives).await?;
                self.state.finish_search(&gaps)?;
            }
            self.reconcile_pending(archives).await?;
            let may_stop = run.pass >= PASSES_MAX || !self.state.has_pass_changed_anything()?;
            if may_stop && !is_resumed {
                return Ok(());
            }
            self.state.begin_next_pass()?;
        }
    }

    async fn search(&self, archives: &impl Archives) -> Result<Vec<SearchGap>, Error> {
        let found = |studies: &[Study]| self.state.add_studies(studies);
        match self.scope {
            Scope::All => archives.search(None, &found).await,
            Scope::Dates(dates) => archives.search(Some(*dates), &found).await,
            Scope::List(path) => {
                self.add_listed_studies(archives, path).await?;
                Ok(Vec::new())
            }
        }
    }

    /// Adds every study in the file, including those that the source does not return.
    async fn add_listed_studies(&self, archives: &impl Archives, path: &Path) -> Result<(), Error> {
        let file = File::open(path).map_err(Error::file("read", path))?;
        for (index, line) in BufReader::new(file).lines().enumerate() {
            let line = line.map_err(Error::file("read", path))?;
            let uid = line.trim_start_matches('\u{feff}').trim();
            if uid.is_empty() {
                continue;
            }
            if uid.parse::<Uid>().is_err() {
                return Err(Error::InvalidOption(format!(
                    "cannot read the list {}: line {} is not a Study Instance UID",
                    path_text(path),
                    index + 1
                )));
            }
            let study = match self.pacer.run(|| archives.find_study(uid)).await {
                Ok(Some(study)) => study,
                Ok(None) | Err(Error::Request(_)) => Study::from_uid(uid),
                Err(error) => return Err(error),
            };
            self.state.add_studies(&[study])?;
        }
        Ok(())
    }

    async fn reconcile_pending(&self, archives: &impl Archives) -> Result<(), Error> {
        let mut running = FuturesUnordered::new();
        let mut previous = None;
        while let Some((study, history)) = self.state.next_pending(previous.as_ref())? {
            previous = Some(study.clone());
            running.push(self.reconcile_study(archives, study, history));
            if running.len() == self.jobs.get() {
                running.try_next().await?;
            }
        }
        running.try_collect().await
    }

    async fn reconcile_study(
        &self,
        archives: &impl Archives,
        study: Study,
        history: History,
    ) -> Result<(), Error> {
        let attempt = || Box::pin(reconcile(archives, &study, &history));
        let reconciled = self.pacer.run(attempt).await?;
        let outcome = &reconciled.outcome;
        tracing::info!(
            study = study.uid,
            status = outcome.status.name(),
            copied = reconciled.copied_count,
            missing = outcome.missing.len(),
            cause = outcome
                .missing
                .first()
                .map(|missing| missing.cause.detail.as_str()),
            "reconciled a study"
        );
        self.state.save_study(&reconciled)
    }
}
