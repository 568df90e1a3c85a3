//! Checks that the cluster honored its responses: every acknowledged write is readable, every
//! receipt is valid, and the history is consistent.
//!
//! # Invariants
//!
//! - The reads in this module become part of the history, so they must run before the history is
//!   checked.
//! - A history for which the checker reaches no verdict does not pass.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{StreamExt, stream};
use pacsvault_checker::{CallResult, History, Verdict};
use pacsvault_client::{Client, receipt};
use pacsvault_coordinator::ShardFinding;
use pacsvault_model::{
    ids::{Digest, ObjectKey, VersionNumber, WriteId},
    receipt::Receipt,
};

use crate::{
    history::{AckedWrite, Recorder},
    session::Session,
};

const CONCURRENT_READS: usize = 6;
/// The first session number for verification reads. It is far above the numbers of the load
/// sessions.
const FIRST_SESSION_NUMBER: u64 = 1_000_000;
/// About one in this many versions has each of its shards verified.
const SHARD_CHECK_STRIDE: usize = 4;

/// The size in bytes and the digest that each receipt states, by write ID.
pub type ExpectedContents = BTreeMap<WriteId, (u64, Digest)>;

/// Formats the number of failures and the first five of them.
fn summarize_failures(failures: &[String]) -> String {
    let shown: Vec<&str> = failures.iter().take(5).map(String::as_str).collect();
    format!("{} found: {}", failures.len(), shown.join("; "))
}

/// Runs checks concurrently. Returns the number of checks and the sum of their results.
async fn run_concurrently(
    checks: impl Iterator<Item = impl Future<Output = Result<u64, String>>>,
) -> Result<(usize, u64), String> {
    let results: Vec<Result<u64, String>> = stream::iter(checks)
        .buffer_unordered(CONCURRENT_READS)
        .collect()
        .await;
    let count = results.len();
    let (successes, failures): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
    let failures: Vec<String> = failures.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() {
        Ok((count, successes.into_iter().flatten().sum()))
    } else {
        Err(summarize_failures(&failures))
    }
}

/// Reads every acknowledged version through each client. Then lists all studies and reads the
/// listed versions that were never acknowledged. Returns a summary.
///
/// # Errors
/// Describes the versions that are unreadable or differ from their acknowledged content.
pub async fn verify_reads(clients: &[Client], recorder: &Arc<Recorder>) -> Result<String, String> {
    let sessions: Vec<Session> = clients
        .iter()
        .zip(FIRST_SESSION_NUMBER..)
        .map(|(client, number)| Session {
            number,
            client: client.clone(),
            recorder: recorder.clone(),
        })
        .collect();
    let acked_writes = recorder.acked_writes();
    let pairs = acked_writes
        .iter()
        .flat_map(|write| sessions.iter().map(move |session| (session, write)));
    let pairs: Vec<_> = pairs.collect();
    let reads = pairs.into_iter().map(|(session, ((key, version), write))| {
        read_acked_version(session, key, *version, write)
    });
    let (count, bytes) = run_concurrently(reads).await?;

    let keys: Vec<ObjectKey> = recorder
        .keys_with_prefix("")
        .iter()
        .filter_map(|key| key.parse().ok())
        .collect();
    let studies: BTreeSet<_> = keys.iter().filter_map(ObjectKey::study).collect();
    let mut unacked_versions = Vec::new();
    for (study, session) in studies.iter().zip(sessions.iter().cycle()) {
        let listed = session
            .list(study)
            .await
            .ok_or_else(|| format!("cannot list study {study}"))?;
        let unacked = listed
            .into_iter()
            .filter(|version| !acked_writes.contains_key(version));
        unacked_versions.extend(unacked.map(|version| (session, version)));
    }
    let (unacked_count, _) = run_concurrently(
        unacked_versions
            .iter()
            .map(|(session, (key, version))| read_unacked_version(session, key, *version)),
    )
    .await?;
    Ok(format!(
        "{count} reads, {bytes} bytes compared; {unacked_count} unacknowledged writes were also \
         stored and are readable"
    ))
}

async fn read_acked_version(
    session: &Session,
    key: &str,
    version: u32,
    write: &AckedWrite,
) -> Result<u64, String> {
    let object_key: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    match session.get_with_retries(&object_key, version).await {
        (CallResult::Found { content, .. }, bytes)
            if content == write.content.digest.to_string() =>
        {
            Ok(bytes)
        }
        (CallResult::Missing, _) if session.recorder.may_be_deleted(key) => Ok(0),
        (other, _) => Err(format!(
            "reading {key} version {version} ({} bytes) returned {other:?}",
            write.content.size_bytes
        )),
    }
}

/// Checks that a version that was committed but never acknowledged is completely readable too.
async fn read_unacked_version(session: &Session, key: &str, version: u32) -> Result<u64, String> {
    let object_key: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    match session.get_with_retries(&object_key, version).await {
        (CallResult::Found { .. }, bytes) => Ok(bytes),
        (other, _) => Err(format!(
            "{key} version {version} is listed, but reading it returned {other:?}"
        )),
    }
}

/// Verifies each shard of a sample of the acknowledged versions. All nodes must be running.
///
/// # Errors
/// Describes the shards that are corrupt or whose node does not respond.
pub async fn verify_shards(client: &Client, recorder: &Recorder) -> Result<String, String> {
    let versions = recorder.fully_redundant_versions(recorder.acked_count() / SHARD_CHECK_STRIDE);
    let (_, verified) = run_concurrently(
        versions
            .iter()
            .map(|(key, version)| verify_version_shards(client, key, *version)),
    )
    .await?;
    Ok(format!(
        "{verified} shards of {} versions verified",
        versions.len()
    ))
}

/// Verifies the shards of one version and returns the number of intact shards. A corrupt or
/// unreachable shard is an error, but a missing shard is not.
async fn verify_version_shards(client: &Client, key: &str, version: u32) -> Result<u64, String> {
    let object_key: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    let describe_error = |error| format!("{key} version {version}: {error}");
    let committed = client
        .lookup(&object_key, Some(VersionNumber(version)))
        .await
        .map_err(describe_error)?;
    let mut verified = 0;
    for check in client
        .verification()
        .verify_by_transfer(&committed)
        .await
        .map_err(describe_error)?
    {
        match &check.finding {
            ShardFinding::Verified => verified += 1,
            ShardFinding::Missing => {}
            ShardFinding::Unreachable(reason) | ShardFinding::Corrupt(reason) => {
                let shard = check.shard;
                let stripe = check.stripe;
                let node = check.node;
                return Err(format!(
                    "{key} version {version}, shard {shard} of stripe {stripe} on {node:?}: \
                     {reason}"
                ));
            }
        }
    }
    Ok(verified)
}

/// Verifies all receipts offline. Returns the expected content of the keys that cannot have been
/// deleted, and a summary.
///
/// # Errors
/// Describes the receipts that are invalid or do not match their write.
pub fn verify_receipts(
    recorder: &Recorder,
    ca_pem: &str,
) -> Result<(ExpectedContents, String), String> {
    let mut expected = BTreeMap::new();
    let mut failures = Vec::new();
    let mut verified = 0;
    let mut degraded = 0;
    for ((key, version), write) in recorder.acked_writes() {
        match receipt::verify(&write.signed_receipt, ca_pem) {
            Ok((receipt, _)) if receipt_matches(&receipt, &key, version, &write) => {
                verified += 1;
                degraded += usize::from(receipt.degraded);
                if !recorder.may_be_deleted(&key) {
                    expected.insert(receipt.write_id, (receipt.size_bytes, receipt.digest));
                }
            }
            Ok((receipt, _)) => failures.push(format!(
                "{key} version {version} does not match its receipt: {receipt}"
            )),
            Err(error) => failures.push(format!("{key} version {version}: {error}")),
        }
    }
    let detail = format!("{verified} receipts verified, {degraded} of them for degraded writes");
    if failures.is_empty() {
        Ok((expected, detail))
    } else {
        Err(summarize_failures(&failures))
    }
}

fn receipt_matches(receipt: &Receipt, key: &str, version: u32, write: &AckedWrite) -> bool {
    receipt.key.to_string() == key
        && receipt.version.0 == version
        && receipt.digest == write.content.digest
        && receipt.size_bytes == write.content.size_bytes as u64
        && !receipt.durability.is_empty()
}

/// Runs the history checker and returns a summary.
///
/// # Errors
/// Describes the violations, and the keys for which the search reached no verdict.
pub fn check_history(history: &History) -> Result<String, String> {
    summarize_verdict(&pacsvault_checker::check(history))
}

fn summarize_verdict(verdict: &Verdict) -> Result<String, String> {
    let summary = format!(
        "{} operations on {} keys, {} states searched, {} undecided",
        verdict.operations,
        verdict.keys,
        verdict.states_searched,
        verdict.undecided.len()
    );
    if verdict.passed() {
        return Ok(summary);
    }
    let violations = verdict.violations.iter().map(ToString::to_string);
    let undecided = verdict
        .undecided
        .iter()
        .map(|reason| format!("undecided: {reason}"));
    Err(format!(
        "{summary}; {}",
        summarize_failures(&violations.chain(undecided).collect::<Vec<_>>())
    ))
}

/// Fails if a session recorded a violation while it ran.
pub fn check_no_violations(recorder: &Recorder) -> Result<String, String> {
    let violations = recorder.violations();
    if violations.is_empty() {
        Ok("none found".to_owned())
    } else {
        Err(summarize_failures(&violations))
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_checker::{Call, Operation};

    use super::*;

    /// Returns a history that needs a search with many states: six concurrent puts to one key, all
    /// with unknown outcomes, and one read.
    fn highly_concurrent_history() -> History {
        let operation = |number: u64, call: Call, call_result: CallResult| Operation {
            number,
            session: number,
            key: "main/1.2/1.2/1.2".to_owned(),
            call,
            started: 0,
            ended: Some(10),
            result: call_result,
        };
        let put = |number: u64| {
            let call = Call::Put {
                write_id: Some(format!("i{number}")),
                content: format!("c{number}"),
                size_bytes: 1,
            };
            operation(number, call, CallResult::Unknown)
        };
        let get = Call::Get {
            version: None,
            linearizable: true,
        };
        let found = CallResult::Found {
            version: 3,
            content: "c1".to_owned(),
        };
        let operations = (1..=6).map(put).chain([operation(7, get, found)]).collect();
        History { operations }
    }

    #[test]
    fn undecided_history_does_not_pass() {
        assert!(check_history(&highly_concurrent_history()).is_ok());
        let verdict = pacsvault_checker::check_with_limit(&highly_concurrent_history(), 1);
        assert!(
            verdict.violations.is_empty() && verdict.undecided.len() == 1,
            "{verdict:?}"
        );
        let error = summarize_verdict(&verdict).expect_err("an undecided history does not pass");
        assert!(
            error.contains("1 undecided") && error.contains("main/1.2/1.2/1.2"),
            "{error}"
        );
    }
}
