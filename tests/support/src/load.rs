//! Sessions that write, overwrite, read, list and delete while a cluster is harmed.
//!
//! **Invariants.** Content follows from a seed, and so do the choices of a session, with its number; only timing is left to chance.
//! Each session has keys that it alone writes. For a few others all fight.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use pacsvault_client::{Client, PutOutput};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_judge::Answer;
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{LogIndex, ObjectKey, VersionNumber},
    layout::Layout,
    receipt::Receipt,
};
use pacsvault_ports::peer::Freshness;
use rand::{Rng, SeedableRng, rngs::StdRng};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::{
    history::{Content, Recorder},
    session::Session,
};

/// Keys that all sessions fight for at a time.
const HOT_KEYS: u64 = 6;
/// So often they fight for others, so that no key's history gets too long to judge.
const HOT_FOR_MS: u64 = 15_000;
/// Contents of a hot key that sessions choose from: some choose the same.
const HOT_CONTENTS: u64 = 5;
/// Keys of a session in one study.
const STUDY_KEYS: u64 = 25;
/// The occasional large content: three stripes.
const LARGE_BYTES: usize = 40 << 20;

/// What sessions do.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    /// Decides all choices.
    pub seed: u64,
    /// Is in the names of all studies. A load with another number writes other keys.
    pub run: u64,
    /// Longest pause of a session between two operations.
    pub pause_ms: u64,
    /// Of a hundred operations, how many read.
    pub reads_percent: u32,
    /// Of a thousand new contents, how many are of 40 MiB.
    pub large_per_mille: u32,
    /// Content bytes of all sessions after which they write small ones only.
    pub bytes_max: u64,
    /// Bytes of DICOM attributes of each write: what fills logs and catalogs.
    pub attributes_bytes: usize,
}

impl Default for Shape {
    fn default() -> Self {
        let bytes_max = if crate::settings::full() { 16 << 30 } else { 768 << 20 };
        Self { seed: 0, run: 0, pause_ms: 0, reads_percent: 25, large_per_mille: 8, bytes_max, attributes_bytes: 40 }
    }
}

/// A running load.
pub struct Load {
    recorder: Arc<Recorder>,
    over: Arc<AtomicBool>,
    workers: Vec<JoinHandle<()>>,
}

struct Worker {
    session: Session,
    over: Arc<AtomicBool>,
    bytes: Arc<AtomicU64>,
    random: StdRng,
    shape: Shape,
    /// Keys of its own so far.
    written: u64,
    /// The last of these writes that was acknowledged, unless its key was deleted since.
    last: Option<(Content, Receipt)>,
}

impl Load {
    /// Starts one session per client, which stores and reads as its client does: itself, or through a node.
    pub fn start(runtime: &Handle, clients: Vec<Client>, recorder: &Arc<Recorder>, shape: Shape) -> Self {
        let (over, bytes) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let mut workers = Vec::new();
        for (client, number) in clients.into_iter().zip(1..) {
            recorder.seat(number, client.config().site.as_ref().map_or("", |site| site.as_str()));
            let worker = Worker {
                session: Session { number, client, recorder: recorder.clone() },
                over: over.clone(),
                bytes: bytes.clone(),
                random: StdRng::seed_from_u64(shape.seed ^ u64::wrapping_mul(number, 0x9E37_79B9_7F4A_7C15)),
                shape,
                written: 0,
                last: None,
            };
            workers.push(runtime.spawn(worker.run()));
        }
        Self { recorder: recorder.clone(), over, workers }
    }

    /// Lets it run.
    pub fn run_for(&self, duration: Duration) {
        thread::sleep(duration);
    }

    /// Waits until `more` further versions are acknowledged.
    ///
    /// # Errors
    /// Not within the limit.
    pub fn until_acked(&self, more: usize, limit: Duration, when: &str) -> anyhow::Result<()> {
        let (began, before) = (Instant::now(), self.recorder.acked());
        while self.recorder.acked() < before + more {
            let acked = self.recorder.acked() - before;
            ensure!(began.elapsed() < limit, "only {acked} writes were acknowledged in {} s {when}", limit.as_secs());
            thread::sleep(Duration::from_millis(10));
        }
        eprintln!("{when}: {more} writes acknowledged after {} ms", began.elapsed().as_millis());
        Ok(())
    }

    /// Ends it: what is under way is finished, or given up after the limit and never answered.
    ///
    /// # Errors
    /// Sessions that did not end in order: of what they saw, a part is not in the history.
    pub async fn stop(self, limit: Duration) -> Result<String, String> {
        self.over.store(true, Ordering::Relaxed);
        let (count, deadline) = (self.workers.len(), tokio::time::Instant::now() + limit);
        let mut lost = Vec::new();
        for (mut worker, session) in self.workers.into_iter().zip(1..) {
            match tokio::time::timeout_at(deadline, &mut worker).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => lost.push(format!("session {session} failed: {error}")),
                Err(_) => {
                    worker.abort();
                    lost.push(format!("session {session} did not end within {} s", limit.as_secs()));
                }
            }
        }
        if lost.is_empty() { Ok(format!("{count} sessions")) } else { Err(lost.join("; ")) }
    }
}

/// What a session calls its own.
fn own_name(run: u64, session: u64, number: u64) -> String {
    let study = format!("1.2.826.0.1.{run}.{session}.{}", number / STUDY_KEYS + 1);
    if number % 10 == 9 {
        return format!("{study}/@/report {number}.txt");
    }
    format!("{study}/1.2.826.0.2.{session}/1.2.826.0.3.{number}")
}

/// What all sessions fight for.
fn hot_name(run: u64, age: u64, number: u64) -> String {
    format!("1.2.826.0.9.{run}.{}/1.2.826.0.9.1/1.2.826.0.9.2.{number}", age + 1)
}

impl Worker {
    async fn run(mut self) {
        while !self.over.load(Ordering::Relaxed) {
            let reads = self.random.random_range(0..100) < self.shape.reads_percent;
            match (reads, self.random.random_range(0..24)) {
                (false, 0..13) => self.put_new().await,
                (false, 13..15) => self.put_again().await,
                (false, 15..22) => self.put_hot().await,
                (false, _) => self.delete().await,
                (true, 0..2) => self.list().await,
                (true, 2..6) => self.get_promised().await,
                (true, _) => self.get().await,
            }
            let pause = self.random.random_range(0..=self.shape.pause_ms);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    fn key(&self, name: &str) -> ObjectKey {
        format!("{}/{name}", self.session.client.config().tenant).parse().expect("a valid key")
    }

    fn own_key(&self, number: u64) -> ObjectKey {
        self.key(&own_name(self.shape.run, self.session.number, number))
    }

    fn hot_key(&mut self) -> (ObjectKey, u64) {
        let age = self.session.recorder.now_us() / 1_000 / HOT_FOR_MS;
        let number = self.random.random_range(0..HOT_KEYS);
        (self.key(&hot_name(self.shape.run, age, number)), age * HOT_KEYS + number)
    }

    /// Some key: a hot one, an own one, or anybody's.
    fn some_key(&mut self) -> Option<ObjectKey> {
        match self.random.random_range(0..3) {
            0 => Some(self.hot_key().0),
            1 if self.written > 0 => {
                let number = self.random.random_range(0..self.written);
                Some(self.own_key(number))
            }
            _ => self.session.recorder.some_key(self.random.random())?.parse().ok(),
        }
    }

    fn size(&mut self) -> usize {
        let small = self.bytes.load(Ordering::Relaxed) > self.shape.bytes_max;
        if !small && self.random.random_range(0..1_000) < self.shape.large_per_mille {
            return LARGE_BYTES + self.random.random_range(0..=100);
        }
        match self.random.random_range(0..20) {
            0 => 0,
            _ if small => self.random.random_range(1..=2_048),
            1..=9 => self.random.random_range(1..=4_096),
            10..=18 => self.random.random_range(4_096..=200 << 10),
            _ => self.random.random_range(200 << 10..=2 << 20),
        }
    }

    async fn put_new(&mut self) {
        let (key, seed, size) = (self.own_key(self.written), self.random.random(), self.size());
        self.written += 1;
        let content = Content::draw(seed, size).0;
        if let Some(acked) = self.put(key, content).await {
            self.last = Some((content, acked.receipt));
        }
    }

    async fn put_hot(&mut self) {
        let (key, number) = self.hot_key();
        let choice = self.random.random_range(0..HOT_CONTENTS);
        let size = usize::try_from(200 + choice * 9_000).unwrap_or(200);
        self.put(key, Content::draw(self.shape.seed ^ (number * 1_000 + choice), size).0).await;
    }

    /// The same content again: the same version, unless its shards are worth less by now than those of the new attempt.
    async fn put_again(&mut self) {
        let Some((content, stored)) = self.last.take() else { return };
        let before = self.layout().await;
        let Some(acked) = self.put(stored.key.clone(), content).await else { return };
        let steady = match (before, self.layout().await) {
            (Some(before), Some(after)) => {
                before.version == after.version && after.volumes.keys().all(|volume| after.counts(*volume))
            }
            _ => false,
        };
        if acked.receipt.version != stored.version && acked.receipt.durability == stored.durability && steady {
            let (key, old, new) = (&stored.key, stored.version, acked.receipt.version);
            self.session
                .recorder
                .broken(format!("rewriting {key} version {old} with the same content created version {new}"));
        }
        self.last = Some((content, acked.receipt));
    }

    /// As of now: the client's own copy may be older than what the log judges by.
    async fn layout(&self) -> Option<Arc<Layout>> {
        self.session.client.coordinator().ask(Freshness::Linearizable).await.ok()
    }

    /// As the client library does; now and then by one attempt, and nobody asks what became of it.
    async fn put(&mut self, key: ObjectKey, content: Content) -> Option<PutOutput> {
        let mut header = PutHeader::new(key, "application/octet-stream");
        // Study Description (0008,1030).
        header.attributes = vec![Attribute { tag: 0x0008_1030, value: "x".repeat(self.shape.attributes_bytes) }];
        let acked = match self.random.random_range(0..3) {
            0 => self.session.put_once(&header, content).await.ok()?,
            _ => self.session.put(&header, content).await.ok()?,
        };
        self.bytes.fetch_add(content.size_bytes as u64, Ordering::Relaxed);
        Some(acked)
    }

    async fn delete(&mut self) {
        let key = match self.random.random_range(0..2) {
            0 => self.hot_key().0,
            _ if self.written > 0 => {
                let number = self.random.random_range(0..self.written);
                self.own_key(number)
            }
            _ => return,
        };
        self.last.take_if(|(_, stored)| stored.key == key);
        self.session.delete(key).await;
    }

    async fn list(&mut self) {
        if let Some(study) = self.some_key().as_ref().and_then(ObjectKey::study) {
            self.session.list(study).await;
        }
    }

    async fn get(&mut self) {
        let Some(key) = self.some_key() else { return };
        let linearizable = self.random.random_range(0..2) == 0;
        let freshness = if linearizable { Freshness::Linearizable } else { Freshness::AtLeast(LogIndex(0)) };
        let version = (self.random.random_range(0..8) == 0).then(|| VersionNumber(self.random.random_range(1..4)));
        let query = GetQuery { version, freshness, ..GetQuery::whole(key) };
        let part = (self.random.random_range(0..3) == 0).then(|| self.random.random());
        self.session.get(query, part).await;
    }

    /// Another session's write is promised to those who name its place in the log, as its receipt does.
    async fn get_promised(&mut self) {
        let recorder = self.session.recorder.clone();
        let Some((name, version, index)) = recorder.some_promise(self.random.random()) else { return };
        let Ok(key) = name.parse() else { return };
        let query = GetQuery { freshness: Freshness::AtLeast(index), ..GetQuery::whole(key) };
        if let (Answer::Found { version: found, .. }, _) = self.session.get(query, None).await
            && found < version
            && !recorder.may_be_gone(&name)
        {
            recorder.broken(format!(
                "{name} version {version} was committed at index {index}, but a later read returned version {found}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_runs_of_one_seed_share_no_study() {
        let study = |name: String| name.split('/').next().map(str::to_owned);
        for names in [[own_name(7, 1, 9), own_name(8, 1, 9)], [hot_name(7, 0, 3), hot_name(8, 0, 3)]] {
            let [one, other] = names.map(study);
            assert_ne!(one, other);
        }
        for name in [own_name(u64::MAX, 12, 123_456), own_name(0, 1, 9), hot_name(u64::MAX, 9_999, 5)] {
            format!("main/{name}").parse::<ObjectKey>().expect("a key");
        }
    }

    #[tokio::test]
    async fn a_session_that_broke_off_or_hangs_is_told() {
        let dir = tempfile::tempdir().expect("a directory");
        let recorder = Arc::new(Recorder::new(Instant::now(), &dir.path().join("history.jsonl")).expect("a file"));
        let load = |workers| Load { recorder: recorder.clone(), over: Arc::default(), workers };
        assert_eq!(load(vec![tokio::spawn(async {})]).stop(Duration::from_secs(1)).await.as_deref(), Ok("1 sessions"));
        let broken = tokio::spawn(async { panic!("as a session may") });
        let hung = tokio::spawn(std::future::pending());
        let why =
            load(vec![tokio::spawn(async {}), broken, hung]).stop(Duration::from_millis(50)).await.expect_err("lost");
        assert!(why.contains("session 2 failed") && why.contains("session 3 did not end"), "{why}");
    }
}
