//! Whether what is said to be unreadable is only what promised less.
//!
//! **Invariants.** Every read is in the history that is judged, and no service to anybody.

use anyhow::ensure;
use futures::{StreamExt, stream};
use pacsvault_judge::Answer;
use pacsvault_testkit::session::Session;

use super::Runner;

/// Most versions that are read.
const READ_MAX: usize = 300;
/// Versions read at once.
const READS_AT_ONCE: usize = 6;
/// Session of these reads; far from those of the load.
const SESSION: u64 = 2_000_000;

impl Runner<'_> {
    /// When the cluster says that something cannot be read now: reads versions that were acknowledged at their full contract, through
    /// a site that is reached.
    ///
    /// # Errors
    /// One of them cannot be read.
    pub(super) fn readable(&mut self, what: &str) -> anyhow::Result<()> {
        let bytes = self.observer.last().unreadable.unwrap_or(0);
        let reached = self.reached();
        let client = self.readers.iter().find(|reader| {
            let site = reader.config().site.as_ref();
            site.is_some_and(|site| reached.contains(site.as_str()))
        });
        let Some(client) = client.filter(|_| bytes > 0) else { return Ok(()) };
        let session = &Session { number: SESSION, client: client.clone(), recorder: self.recorder.clone() };
        let versions = self.recorder.full(READ_MAX);
        let reads = stream::iter(&versions).map(|(key, version)| one(session, key, *version));
        let found: Vec<anyhow::Result<()>> = self.observer.wait(reads.buffer_unordered(READS_AT_ONCE).collect());
        let (count, wrong) = (found.len(), found.into_iter().find_map(Result::err));
        self.say(&format!(
            "the cluster reports {bytes} unreadable bytes; test-read {count} versions that were fully redundant"
        ));
        wrong.map_or(Ok(()), |why| {
            Err(why.context(format!("data was unreadable although the durability target covers fault \"{what}\"")))
        })
    }
}

async fn one(session: &Session, key: &str, version: u32) -> anyhow::Result<()> {
    let (answer, _) = session.get_surely(&key.parse()?, version).await;
    // Whether it is the right one is for the judge.
    ensure!(
        answer != Answer::Unknown,
        "cannot read {key} version {version}, which was fully redundant when it was acknowledged"
    );
    Ok(())
}
