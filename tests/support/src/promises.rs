//! Whether what clients were told holds: everything acknowledged is read again, receipts are proven, and the history is judged.
//!
//! **Invariants.** What is read here is part of the history, so read first and judge then. A history that the judge could not decide
//! has not passed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures::{StreamExt, stream};
use pacsvault_client::{Client, receipt};
use pacsvault_coordinator::ShardFinding;
use pacsvault_judge::{Answer, History, Verdict};
use pacsvault_model::{
    ids::{Digest, ObjectKey, VersionNumber, WriteId},
    receipt::Receipt,
};

use crate::{
    history::{Promise, Recorder},
    session::Session,
};

/// Versions read at once.
const READS_AT_ONCE: usize = 6;
/// Sessions of these reads; far from those of a load.
const SESSIONS: u64 = 1_000_000;
/// Of every so many versions, one has all its shards proven one by one.
const SHARDS_OF_EVERY: usize = 4;

/// Size and digest of what receipts promise, by instance.
pub type Promised = BTreeMap<WriteId, (u64, Digest)>;

/// The first few of what was found.
fn some(what: &[String]) -> String {
    let shown: Vec<&str> = what.iter().take(5).map(String::as_str).collect();
    format!("{} found: {}", what.len(), shown.join("; "))
}

/// Carries out checks, some at once: how many there were, and the sum of what they tell.
async fn all(checks: impl Iterator<Item = impl Future<Output = Result<u64, String>>>) -> Result<(usize, u64), String> {
    let found: Vec<Result<u64, String>> = stream::iter(checks).buffer_unordered(READS_AT_ONCE).collect().await;
    let count = found.len();
    let (told, wrong): (Vec<_>, Vec<_>) = found.into_iter().partition(Result::is_ok);
    let wrong: Vec<String> = wrong.into_iter().filter_map(Result::err).collect();
    if wrong.is_empty() { Ok((count, told.into_iter().flatten().sum())) } else { Err(some(&wrong)) }
}

/// Reads every acknowledged version again, through one client after the other; lists all studies, and reads what else is there.
///
/// # Errors
/// What is not as it was acknowledged, or cannot be read.
pub async fn reread(clients: &[Client], recorder: &Arc<Recorder>) -> Result<String, String> {
    let session =
        |(client, number): (&Client, u64)| Session { number, client: client.clone(), recorder: recorder.clone() };
    let sessions: Vec<Session> = clients.iter().zip(SESSIONS..).map(session).collect();
    let promises = recorder.promises();
    let pairs = promises.iter().flat_map(|promise| sessions.iter().map(move |session| (session, promise)));
    let pairs: Vec<_> = pairs.collect();
    let reads =
        pairs.into_iter().map(|(session, ((key, version), promise))| reread_one(session, key, *version, promise));
    let (count, bytes) = all(reads).await?;

    let keys: Vec<ObjectKey> = recorder.keys_of("").iter().filter_map(|key| key.parse().ok()).collect();
    let studies: BTreeSet<_> = keys.iter().filter_map(ObjectKey::study).collect();
    let mut more = Vec::new();
    for (study, session) in studies.iter().zip(sessions.iter().cycle()) {
        let listed = session.list(study).await.ok_or_else(|| format!("cannot list study {study}"))?;
        let doubtful = listed.into_iter().filter(|version| !promises.contains_key(version));
        more.extend(doubtful.map(|version| (session, version)));
    }
    let (doubtful, _) = all(more.iter().map(|(session, (key, version))| read_doubtful(session, key, *version))).await?;
    Ok(format!(
        "{count} reads, {bytes} bytes compared; {doubtful} unacknowledged writes were also stored and are readable"
    ))
}

async fn reread_one(session: &Session, key: &str, version: u32, promise: &Promise) -> Result<u64, String> {
    let name: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    match session.get_surely(&name, version).await {
        (Answer::Found { content, .. }, bytes) if content == promise.content.digest.to_string() => Ok(bytes),
        (Answer::Missing, _) if session.recorder.may_be_gone(key) => Ok(0),
        (other, _) => {
            Err(format!("reading {key} version {version} ({} bytes) returned {other:?}", promise.content.size_bytes))
        }
    }
}

/// A version that nobody was told of is whole, too.
async fn read_doubtful(session: &Session, key: &str, version: u32) -> Result<u64, String> {
    let name: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    match session.get_surely(&name, version).await {
        (Answer::Found { .. }, bytes) => Ok(bytes),
        (other, _) => Err(format!("{key} version {version} is listed, but reading it returned {other:?}")),
    }
}

/// Proves single shards of what was acknowledged: of a cluster whose nodes are all there.
///
/// # Errors
/// Shards that are damaged, or whose node does not answer.
pub async fn shards(client: &Client, recorder: &Recorder) -> Result<String, String> {
    let versions = recorder.full(recorder.acked() / SHARDS_OF_EVERY);
    let (_, proven) = all(versions.iter().map(|(key, version)| shards_of(client, key, *version))).await?;
    Ok(format!("{proven} shards of {} versions proven", versions.len()))
}

/// What was persisted when the write was sealed must be there, now that all nodes are.
async fn shards_of(client: &Client, key: &str, version: u32) -> Result<u64, String> {
    let name: ObjectKey = key.parse().map_err(|error| format!("{key}: {error}"))?;
    let told = |fault| format!("{key} version {version}: {fault}");
    let found = client.lookup(&name, Some(VersionNumber(version))).await.map_err(told)?;
    let mut proven = 0;
    for check in client.verification().verify_by_transfer(&found).await.map_err(told)? {
        match &check.finding {
            ShardFinding::Proven => proven += 1,
            ShardFinding::Missing => {}
            ShardFinding::Away(why) | ShardFinding::Damaged(why) => {
                let (shard, stripe, node) = (check.shard, check.stripe, check.node);
                return Err(format!("{key} version {version}, shard {shard} of stripe {stripe} on {node:?}: {why}"));
            }
        }
    }
    Ok(proven)
}

/// Proves all receipts offline; returns what they promise of keys that nobody deleted.
///
/// # Errors
/// Those that prove nothing or say something else.
pub fn receipts(recorder: &Recorder, ca_pem: &str) -> Result<(Promised, String), String> {
    let (mut promised, mut wrong) = (BTreeMap::new(), Vec::new());
    let (mut proven, mut degraded) = (0, 0);
    for ((key, version), promise) in recorder.promises() {
        match receipt::verify(&promise.signed, ca_pem) {
            Ok((receipt, _)) if fits(&receipt, &key, version, &promise) => {
                proven += 1;
                degraded += usize::from(receipt.degraded);
                if !recorder.may_be_gone(&key) {
                    promised.insert(receipt.write_id, (receipt.size_bytes, receipt.digest));
                }
            }
            Ok((receipt, _)) => wrong.push(format!("{key} version {version} does not match its receipt: {receipt}")),
            Err(error) => wrong.push(format!("{key} version {version}: {error}")),
        }
    }
    let detail = format!("{proven} receipts verified, {degraded} of them for degraded writes");
    if wrong.is_empty() { Ok((promised, detail)) } else { Err(some(&wrong)) }
}

fn fits(receipt: &Receipt, key: &str, version: u32, promise: &Promise) -> bool {
    receipt.key.to_string() == key
        && receipt.version.0 == version
        && receipt.digest == promise.content.digest
        && receipt.size_bytes == promise.content.size_bytes as u64
        && !receipt.durability.is_empty()
}

/// Judges the history. What the judge could not decide is not passed.
///
/// # Errors
/// Broken promises, and objects whose search came to no end.
pub fn judged(history: &History) -> Result<String, String> {
    told(&pacsvault_judge::check(history))
}

fn told(verdict: &Verdict) -> Result<String, String> {
    let figures = format!(
        "{} operations on {} keys, {} states searched, {} undecided",
        verdict.operations,
        verdict.keys,
        verdict.states_searched,
        verdict.undecided.len()
    );
    if verdict.passed() {
        return Ok(figures);
    }
    let broken = verdict.violations.iter().map(ToString::to_string);
    let undecided = verdict.undecided.iter().map(|why| format!("undecided: {why}"));
    Err(format!("{figures}; {}", some(&broken.chain(undecided).collect::<Vec<_>>())))
}

/// Nothing was seen that breaks a promise by itself.
pub fn unbroken(recorder: &Recorder) -> Result<String, String> {
    let broken = recorder.all_broken();
    if broken.is_empty() { Ok("none found".to_owned()) } else { Err(some(&broken)) }
}

#[cfg(test)]
mod tests {
    use pacsvault_judge::{Call, Operation};

    use super::*;

    /// Puts of one key that all overlap, and a read of a version that none of them tells: a search with many states.
    fn crowded() -> History {
        let operation = |number: u64, call: Call, answer: Answer| Operation {
            number,
            session: number,
            key: "main/1.2/1.2/1.2".to_owned(),
            call,
            started: 0,
            ended: Some(10),
            answer,
        };
        let put = |number: u64| {
            let call = Call::Put { attempt: Some(format!("i{number}")), content: format!("c{number}"), size_bytes: 1 };
            operation(number, call, Answer::Unknown)
        };
        let get = Call::Get { version: None, linearizable: true };
        let found = Answer::Found { version: 3, content: "c1".to_owned() };
        let operations = (1..=6).map(put).chain([operation(7, get, found)]).collect();
        History { operations }
    }

    #[test]
    fn what_the_judge_could_not_decide_is_not_passed() {
        assert!(judged(&crowded()).is_ok());
        let verdict = pacsvault_judge::check_within(&crowded(), 1);
        assert!(verdict.violations.is_empty() && verdict.undecided.len() == 1, "{verdict:?}");
        let why = told(&verdict).expect_err("undecided");
        assert!(why.contains("1 undecided") && why.contains("main/1.2/1.2/1.2"), "{why}");
    }
}
