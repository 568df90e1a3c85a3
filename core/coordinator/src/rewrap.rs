//! After a rotation: keys of contents, and what instances share, are encrypted with the present generation of keys. Content is not.
//!
//! **Invariants.** Each change is proposed with what it takes the place of: of several that are at it, one succeeds, and nothing that was
//! written meanwhile is undone. Stopped anywhere, all can be opened as before, and the next walk goes on.

use std::time::Duration;

use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{Command, Outcome, command::Rewrap, query::Outdated},
    ids::WallMillis,
};
use pacsvault_ports::peer::{FindOutdated, RequestError};

use crate::commit::Committer;

/// Pause between two looks whether there is a new generation.
const LOOK_EVERY: Duration = Duration::from_secs(20);
/// Pause after a walk over the whole catalog.
const AGAIN_AFTER: Duration = Duration::from_secs(600);
/// Pause when somebody else is at it.
const STEP_ASIDE: Duration = Duration::from_secs(60);
/// Clients go first: after each page so many times as long as it took.
const REST: u32 = 2;

/// Rewraps keys after each rotation, for as long as the process runs.
pub(crate) async fn rewrap_after_rotations(committer: Committer) {
    let env = committer.cluster.env.clone();
    let (mut done, mut pause) = (None, LOOK_EVERY);
    loop {
        env.sleep(pause).await;
        pause = LOOK_EVERY;
        let Ok(keyring) = committer.cluster.options.keys.to_write() else { continue };
        let newest = keyring.present(env.wall());
        // There is nothing older than the first.
        if newest <= 1 {
            continue;
        }
        // Whoever has not got the new keyring goes on writing with the old one.
        let Ok(page) = committer.cluster.catalog.ask(FindOutdated { newest: 0, after: Vec::new() }).await else {
            continue;
        };
        if done == Some(newest) && page.in_use.keys().all(|number| *number >= newest) {
            continue;
        }
        match rewrap(&committer, &|_| ()).await {
            Ok(count) => {
                tracing::info!(generation = newest, count, "rewrapped data keys with the active key generation");
                (done, pause) = (Some(newest), AGAIN_AFTER);
            }
            Err(fault) => tracing::info!(%fault, "key rewrap is incomplete and will be retried"),
        }
    }
}

/// Rewraps all outdated keys, calls `found` for each page, and returns the number of keys.
pub(crate) async fn rewrap(committer: &Committer, found: &(dyn Fn(u64) + Sync)) -> Result<u64, RequestError> {
    let keyring = committer.cluster.options.keys.to_write()?;
    let (env, mut after, mut count) = (&committer.cluster.env, Vec::new(), 0);
    let newest = keyring.present(env.wall());
    loop {
        let began = env.now().0;
        let page = committer.cluster.catalog.ask(FindOutdated { newest, after: after.clone() }).await?;
        let commands: Vec<Command> = page.found.iter().filter_map(|old| anew(&keyring, env.wall(), old)).collect();
        let proposed = commands.len();
        let outcomes = if commands.is_empty() { Vec::new() } else { committer.propose(commands).await? };
        // What was deleted, changed or encrypted by somebody else meanwhile is refused.
        let changed = outcomes.iter().filter(|outcome| matches!(outcome, Outcome::Done)).count();
        count += proposed as u64;
        found(proposed as u64);
        if page.next.is_empty() {
            return Ok(count);
        }
        after = page.next;
        let rest = env.now().0.saturating_sub(began) * REST;
        env.sleep(if changed * 2 < proposed { STEP_ASIDE } else { rest }).await;
    }
}

/// The command that gives it the present generation.
fn anew(keyring: &Keyring, now: WallMillis, old: &Outdated) -> Option<Command> {
    let after = keyring.rewrap(now, old).unwrap_or_else(|error| {
        tracing::warn!(what = ?old.what, %error, "cannot rewrap a data key");
        None
    })?;
    Some(Command::Rewrap(Rewrap { what: old.what.clone(), before: old.encrypted.clone(), after }))
}
