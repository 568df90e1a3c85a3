//! Re-encrypts data keys, and the metadata that instances share, with the active key generation
//! after a rotation. Content is not re-encrypted.
//!
//! # Invariants
//!
//! - Each change is a compare-and-swap on the old ciphertext. No concurrent write is undone.
//! - Rewrapping can stop at any point. Everything remains decryptable, and the next scan handles
//!   the remaining items.
//! - Only the leader rewraps, so a rotation makes progress only while the leader has the keyring.

use std::time::Duration;

use pacsvault_keys::Keyring;
use pacsvault_model::{
    catalog::{Command, command::Rewrap, query::OutdatedItem},
    wire::v1,
};
use pacsvault_ports::peer::{FindOutdated, RequestError};

use crate::commit::Committer;

/// The interval between checks for a new key generation.
const POLL_INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a complete scan of the catalog, as a multiple of the time that the scan took.
const RESCAN_FACTOR: u32 = 10;
/// The longest pause after a complete scan.
const RESCAN_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// To give client requests priority, the scan pauses after each page for this multiple of the time
/// that the page took.
const THROTTLE_FACTOR: u32 = 2;

/// Rewraps keys after each rotation, whenever `is_leader` returns true.
pub(crate) async fn rewrap_after_rotations(committer: Committer, is_leader: impl Fn() -> bool) {
    let env = committer.cluster.env.clone();
    let mut completed_generation = None;
    let mut pause = POLL_INTERVAL;
    loop {
        env.sleep(pause).await;
        pause = POLL_INTERVAL;
        let Ok(keyring) = committer.cluster.options.keys.for_write() else {
            continue;
        };
        let active = keyring.active_generation();
        // Nothing can be outdated before the first rotation.
        if active <= 1 || !is_leader() {
            completed_generation = None;
            continue;
        }
        // Check again even after a complete scan, because a process without the new keyring keeps
        // writing with the old generation.
        let request = Box::<v1::GetKeyUsageRequest>::default();
        let Ok(usage) = committer.cluster.catalog.call(request).await else {
            continue;
        };
        if completed_generation == Some(active)
            && usage.versions.keys().all(|number| *number >= active)
        {
            continue;
        }
        let started_at = env.now().0;
        match rewrap(&committer).await {
            Ok(count) => {
                if count > 0 {
                    tracing::info!(
                        generation = active,
                        count,
                        "rewrapped data keys with the active key generation"
                    );
                }
                // A scan can rewrap the data key of a concurrent write and miss its shared
                // attributes, so only a scan that finds nothing completes the rotation.
                completed_generation = (count == 0).then_some(active);
                let scan_duration = env.now().0.saturating_sub(started_at);
                pause = (scan_duration * RESCAN_FACTOR).clamp(POLL_INTERVAL, RESCAN_INTERVAL_MAX);
            }
            Err(error) => {
                tracing::info!(fault = %error, "rewrapping is incomplete and will be retried")
            }
        }
    }
}

/// Rewraps all outdated keys, and returns the number of items proposed. This includes items that the
/// catalog rejected because they changed concurrently.
pub(crate) async fn rewrap(committer: &Committer) -> Result<u64, RequestError> {
    let keyring = committer.cluster.options.keys.for_write()?;
    keyring.check_complete()?;
    let env = &committer.cluster.env;
    let mut page_token = Vec::new();
    let mut count = 0;
    let active = keyring.active_generation();
    loop {
        let started_at = env.now().0;
        let page = committer
            .cluster
            .catalog
            .call(FindOutdated {
                current_generation: active,
                page_token: page_token.clone(),
            })
            .await?;
        let commands: Vec<Command> = page
            .items
            .iter()
            .filter_map(|old| rewrap_command(&keyring, old))
            .collect();
        count += commands.len() as u64;
        if !commands.is_empty() {
            committer.propose(commands).await?;
        }
        if page.next_page_token.is_empty() {
            return Ok(count);
        }
        page_token = page.next_page_token;
        let throttle_pause = env.now().0.saturating_sub(started_at) * THROTTLE_FACTOR;
        env.sleep(throttle_pause).await;
    }
}

/// Returns the command that re-encrypts `old` with the active key generation.
fn rewrap_command(keyring: &Keyring, old: &OutdatedItem) -> Option<Command> {
    let after = keyring.rewrap(old).unwrap_or_else(|error| {
        tracing::warn!(what = ?old.item, %error, "cannot rewrap a data key");
        None
    })?;
    Some(Command::Rewrap(Rewrap {
        item: old.item.clone(),
        before: old.encrypted.clone(),
        after,
    }))
}
