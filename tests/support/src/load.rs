//! A random workload of concurrent sessions that write, overwrite, read, list and delete while
//! faults are injected.
//!
//! # Invariants
//!
//! - Content is derived from a seed. A session's random choices are derived from the seed and the
//!   session number, so timing is the only source of nondeterminism.
//! - Each session has object keys that no other session writes (its *private keys*). All sessions
//!   also contend for a few shared object keys (the *hot keys*).

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::ensure;
use pacsvault_checker::CallResult;
use pacsvault_client::{Client, PutOutput};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_model::{
    catalog::command::Attribute,
    ids::{LogIndex, ObjectKey, VersionNumber},
    layout::Layout,
    receipt::Receipt,
};
use pacsvault_ports::peer::Freshness;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{runtime::Handle, task::JoinHandle};

use crate::{
    history::{Content, Recorder},
    session::Session,
    settings::is_full_run,
};

/// The percentage of operations that are reads or listings.
const READS_PERCENT: u32 = 25;
/// Number of hot keys in use at any time.
const HOT_KEYS: u64 = 6;
/// Interval after which sessions move to new hot keys, so that the history of a key stays short
/// enough to check.
const HOT_KEY_ROTATION_MS: u64 = 15_000;
/// Number of distinct contents for each hot key. It is small so that sessions sometimes write
/// identical content.
const HOT_CONTENTS: u64 = 5;
/// Number of private keys in each study.
const KEYS_PER_STUDY: u64 = 25;
/// Size of the occasional large object, which spans two stripes.
const LARGE_BYTES: usize = 17 << 20;
/// Size of a large object in a full run, which spans three stripes.
const FULL_RUN_LARGE_BYTES: usize = 40 << 20;

/// The parameters of a workload.
#[derive(Debug, Clone, Copy)]
pub struct LoadConfig {
    /// The seed of all random choices.
    pub seed: u64,
    /// A number that is part of every study UID, so that different runs write different keys.
    pub run: u64,
    /// The maximum pause of a session between two operations.
    pub pause_ms: u64,
    /// The number of new objects per thousand that span several stripes.
    pub large_per_mille: u32,
    /// After all sessions together have written this many bytes, they write only small objects.
    pub bytes_max: u64,
    /// The size of the DICOM attributes of each write, which determines how quickly the Raft log
    /// and the catalog grow.
    pub attributes_bytes: usize,
}

impl LoadConfig {
    /// Returns a workload whose sessions never pause. It saturates the machine, so use it only in
    /// tests that depend on the amount of data or on operations being in flight.
    pub fn unpaced() -> Self {
        let bytes_max = if is_full_run() { 16 << 30 } else { 768 << 20 };
        Self {
            seed: 0,
            run: 0,
            pause_ms: 0,
            large_per_mille: 8,
            bytes_max,
            attributes_bytes: 40,
        }
    }
}

impl Default for LoadConfig {
    /// Returns a light workload, in which each session averages at most 2.5 operations per second.
    /// In a full run, returns [`Self::unpaced`].
    fn default() -> Self {
        if is_full_run() {
            return Self::unpaced();
        }
        Self {
            pause_ms: 800,
            bytes_max: 32 << 20,
            ..Self::unpaced()
        }
    }
}

/// A running workload.
pub struct Load {
    recorder: Arc<Recorder>,
    stop_requested: Arc<AtomicBool>,
    workers: Vec<JoinHandle<()>>,
}

struct Worker {
    session: Session,
    stop_requested: Arc<AtomicBool>,
    total_bytes: Arc<AtomicU64>,
    rng: StdRng,
    config: LoadConfig,
    /// The number of private keys that this session has used.
    private_key_count: u64,
    /// The most recent acknowledged write to a private key, unless that key has since been deleted.
    last_write: Option<(Content, Receipt)>,
}

impl Load {
    /// Starts one session for each client.
    pub fn start(
        runtime: &Handle,
        clients: Vec<Client>,
        recorder: &Arc<Recorder>,
        config: LoadConfig,
    ) -> Self {
        let stop_requested = Arc::new(AtomicBool::new(false));
        let total_bytes = Arc::new(AtomicU64::new(0));
        let mut workers = Vec::new();
        for (client, number) in clients.into_iter().zip(1..) {
            let worker = Worker {
                session: Session {
                    number,
                    client,
                    recorder: recorder.clone(),
                },
                stop_requested: stop_requested.clone(),
                total_bytes: total_bytes.clone(),
                rng: StdRng::seed_from_u64(
                    config.seed ^ u64::wrapping_mul(number, 0x9E37_79B9_7F4A_7C15),
                ),
                config,
                private_key_count: 0,
                last_write: None,
            };
            workers.push(runtime.spawn(worker.run()));
        }
        Self {
            recorder: recorder.clone(),
            stop_requested,
            workers,
        }
    }

    /// Blocks the calling thread while the workload continues.
    pub fn run_for(&self, duration: Duration) {
        thread::sleep(duration);
    }

    /// Waits until `count` more versions have been acknowledged. `phase` identifies the step of the
    /// test in messages.
    ///
    /// # Errors
    /// Fails if `timeout` expires first.
    pub fn wait_for_acks(
        &self,
        count: usize,
        timeout: Duration,
        phase: &str,
    ) -> anyhow::Result<()> {
        let started_at = Instant::now();
        let initial_count = self.recorder.acked_count();
        while self.recorder.acked_count() < initial_count + count {
            let acked_count = self.recorder.acked_count() - initial_count;
            ensure!(
                started_at.elapsed() < timeout,
                "only {acked_count} writes were acknowledged in {} s {phase}",
                timeout.as_secs()
            );
            thread::sleep(Duration::from_millis(10));
        }
        eprintln!(
            "{phase}: {count} writes acknowledged after {} ms",
            started_at.elapsed().as_millis()
        );
        Ok(())
    }

    /// Stops the workload and returns a summary. Operations in flight may finish within `timeout`.
    /// After that they are aborted, and their outcome remains unknown.
    ///
    /// # Errors
    /// Lists the sessions that panicked or timed out. The history may lack some of their responses.
    pub async fn stop(self, timeout: Duration) -> Result<String, String> {
        self.stop_requested.store(true, Ordering::Relaxed);
        let count = self.workers.len();
        let deadline = tokio::time::Instant::now() + timeout;
        let mut failures = Vec::new();
        for (mut worker, session) in self.workers.into_iter().zip(1..) {
            match tokio::time::timeout_at(deadline, &mut worker).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => failures.push(format!("session {session} failed: {error}")),
                Err(_) => {
                    worker.abort();
                    failures.push(format!(
                        "session {session} did not end within {} s",
                        timeout.as_secs()
                    ));
                }
            }
        }
        if failures.is_empty() {
            Ok(format!("{count} sessions"))
        } else {
            Err(failures.join("; "))
        }
    }
}

/// Returns the name, without the tenant, of one of a session's private keys.
fn private_key_name(run: u64, session: u64, number: u64) -> String {
    let study = format!(
        "1.2.826.0.1.{run}.{session}.{}",
        number / KEYS_PER_STUDY + 1
    );
    if number % 10 == 9 {
        return format!("{study}/@/report {number}.txt");
    }
    format!("{study}/1.2.826.0.2.{session}/1.2.826.0.3.{number}")
}

/// Returns the name, without the tenant, of a hot key.
fn hot_key_name(run: u64, generation: u64, number: u64) -> String {
    format!(
        "1.2.826.0.9.{run}.{}/1.2.826.0.9.1/1.2.826.0.9.2.{number}",
        generation + 1
    )
}

impl Worker {
    async fn run(mut self) {
        while !self.stop_requested.load(Ordering::Relaxed) {
            let is_read = self.rng.random_range(0..100) < READS_PERCENT;
            match (is_read, self.rng.random_range(0..24)) {
                (false, 0..13) => self.put_new().await,
                (false, 13..15) => self.put_duplicate().await,
                (false, 15..22) => self.put_hot().await,
                (false, _) => self.delete().await,
                (true, 0..2) => self.list().await,
                (true, 2..6) => self.get_acked_write().await,
                (true, _) => self.get().await,
            }
            let pause_ms = self.rng.random_range(0..=self.config.pause_ms);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    fn key(&self, name: &str) -> ObjectKey {
        format!("{}/{name}", self.session.client.config().tenant)
            .parse()
            .expect("the key is valid")
    }

    fn private_key(&self, number: u64) -> ObjectKey {
        self.key(&private_key_name(
            self.config.run,
            self.session.number,
            number,
        ))
    }

    /// Picks one of the current hot keys. Returns the key and a number that identifies it across
    /// rotations.
    fn hot_key(&mut self) -> (ObjectKey, u64) {
        let generation = self.session.recorder.now_us() / 1_000 / HOT_KEY_ROTATION_MS;
        let number = self.rng.random_range(0..HOT_KEYS);
        (
            self.key(&hot_key_name(self.config.run, generation, number)),
            generation * HOT_KEYS + number,
        )
    }

    /// Picks a hot key, one of this session's private keys, or a key of any session.
    fn random_key(&mut self) -> Option<ObjectKey> {
        match self.rng.random_range(0..3) {
            0 => Some(self.hot_key().0),
            1 if self.private_key_count > 0 => {
                let number = self.rng.random_range(0..self.private_key_count);
                Some(self.private_key(number))
            }
            _ => self
                .session
                .recorder
                .pick_key(self.rng.random())?
                .parse()
                .ok(),
        }
    }

    fn random_size(&mut self) -> usize {
        let small_only = self.total_bytes.load(Ordering::Relaxed) > self.config.bytes_max;
        if !small_only && self.rng.random_range(0..1_000) < self.config.large_per_mille {
            let size_bytes = if is_full_run() {
                FULL_RUN_LARGE_BYTES
            } else {
                LARGE_BYTES
            };
            return size_bytes + self.rng.random_range(0..=100);
        }
        match self.rng.random_range(0..20) {
            0 => 0,
            _ if small_only => self.rng.random_range(1..=2_048),
            1..=9 => self.rng.random_range(1..=4_096),
            10..=18 => self.rng.random_range(4_096..=200 << 10),
            _ => self.rng.random_range(200 << 10..=2 << 20),
        }
    }

    async fn put_new(&mut self) {
        let key = self.private_key(self.private_key_count);
        let seed = self.rng.random();
        let size_bytes = self.random_size();
        self.private_key_count += 1;
        let content = Content::generate(seed, size_bytes).0;
        if let Some(output) = self.put(key, content).await {
            self.last_write = Some((content, output.receipt));
        }
    }

    async fn put_hot(&mut self) {
        let (key, number) = self.hot_key();
        let choice = self.rng.random_range(0..HOT_CONTENTS);
        let size_bytes = usize::try_from(200 + choice * 9_000).unwrap_or(200);
        self.put(
            key,
            Content::generate(self.config.seed ^ (number * 1_000 + choice), size_bytes).0,
        )
        .await;
    }

    /// Writes the content of the last write again. This must return the same version, unless the
    /// stored version is now less durable than the new write. A different version therefore counts
    /// as a violation only if both receipts state the same durability, the layout did not change,
    /// all volumes are available, and the stored version still has the shards of its receipt.
    async fn put_duplicate(&mut self) {
        let Some((content, last_receipt)) = self.last_write.take() else {
            return;
        };
        let before = self.layout().await;
        let Some(output) = self.put(last_receipt.key.clone(), content).await else {
            return;
        };
        let layout_is_stable = match (before, self.layout().await) {
            (Some(before), Some(after)) => {
                before.version == after.version
                    && after
                        .volumes
                        .keys()
                        .all(|volume| after.is_available(*volume))
            }
            _ => false,
        };
        if output.receipt.version != last_receipt.version
            && output.receipt.durability == last_receipt.durability
            && layout_is_stable
            && self.has_original_shards(&last_receipt).await
        {
            let key = &last_receipt.key;
            let old = last_receipt.version;
            let new = output.receipt.version;
            self.session.recorder.record_violation(format!(
                "rewriting {key} version {old} with the same content created version {new}"
            ));
        }
        self.last_write = Some((content, output.receipt));
    }

    /// Returns whether the catalog lists the shards that `receipt` acknowledged, and no others.
    ///
    /// The two can differ although the layout shows no failure. If a node stops between the
    /// acknowledgment of a member of an open pack and its commit, the leader may commit the write
    /// without that node's shard. It then records a relocation and lowers the durability.
    async fn has_original_shards(&self, receipt: &Receipt) -> bool {
        self.session
            .client
            .lookup_with_freshness(&receipt.key, Some(receipt.version), Freshness::Linearizable)
            .await
            .is_ok_and(|stored| stored.relocations.is_empty())
    }

    /// Reads the layout linearizably. The client's cached copy may be older than the layout that
    /// the catalog uses to validate writes.
    async fn layout(&self) -> Option<Arc<Layout>> {
        self.session
            .client
            .coordinator()
            .call(Freshness::Linearizable)
            .await
            .ok()
    }

    /// Writes `content`, normally with the retries of the client library. One write in three makes
    /// only a single attempt, so that an unknown outcome is not resolved by a retry.
    async fn put(&mut self, key: ObjectKey, content: Content) -> Option<PutOutput> {
        let mut header = PutHeader::new(key, "application/octet-stream");
        // Study Description (0008,1030).
        header.attributes = vec![Attribute {
            tag: 0x0008_1030,
            value: "x".repeat(self.config.attributes_bytes),
        }];
        let output = match self.rng.random_range(0..3) {
            0 => self.session.put_once(&header, content).await.ok()?,
            _ => self.session.put(&header, content).await.ok()?,
        };
        self.total_bytes
            .fetch_add(content.size_bytes as u64, Ordering::Relaxed);
        Some(output)
    }

    async fn delete(&mut self) {
        let key = match self.rng.random_range(0..2) {
            0 => self.hot_key().0,
            _ if self.private_key_count > 0 => {
                let number = self.rng.random_range(0..self.private_key_count);
                self.private_key(number)
            }
            _ => return,
        };
        self.last_write.take_if(|(_, stored)| stored.key == key);
        self.session.delete(key).await;
    }

    async fn list(&mut self) {
        if let Some(study) = self.random_key().as_ref().and_then(ObjectKey::study) {
            self.session.list(study).await;
        }
    }

    async fn get(&mut self) {
        let Some(key) = self.random_key() else { return };
        let linearizable = self.rng.random_range(0..2) == 0;
        let freshness = if linearizable {
            Freshness::Linearizable
        } else {
            Freshness::AtLeast(LogIndex(0))
        };
        let version =
            (self.rng.random_range(0..8) == 0).then(|| VersionNumber(self.rng.random_range(1..4)));
        let query = GetQuery {
            version,
            freshness,
            ..GetQuery::whole(key)
        };
        let range_seed = (self.rng.random_range(0..3) == 0).then(|| self.rng.random());
        self.session.get(query, range_seed).await;
    }

    /// Reads a key at the log index of an acknowledged write, which may belong to another session.
    /// The read must not return an older version, unless the key may have been deleted.
    async fn get_acked_write(&mut self) {
        let recorder = self.session.recorder.clone();
        let Some((name, version, index)) = recorder.pick_acked_write(self.rng.random()) else {
            return;
        };
        let Ok(key) = name.parse() else { return };
        let query = GetQuery {
            freshness: Freshness::AtLeast(index),
            ..GetQuery::whole(key)
        };
        if let (
            CallResult::Found {
                version: read_version,
                ..
            },
            _,
        ) = self.session.get(query, None).await
            && read_version < version
            && !recorder.may_be_deleted(&name)
        {
            recorder.record_violation(format!(
                "{name} version {version} was committed at index {index}, but a later read \
                 returned version {read_version}"
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_runs_use_different_studies() {
        let study = |name: String| name.split('/').next().map(str::to_owned);
        for names in [
            [private_key_name(7, 1, 9), private_key_name(8, 1, 9)],
            [hot_key_name(7, 0, 3), hot_key_name(8, 0, 3)],
        ] {
            let [first, second] = names.map(study);
            assert_ne!(first, second);
        }
    }

    #[test]
    fn generated_names_are_valid_keys() {
        for name in [
            private_key_name(u64::MAX, 12, 123_456),
            private_key_name(0, 1, 9),
            hot_key_name(u64::MAX, 9_999, 5),
        ] {
            format!("main/{name}")
                .parse::<ObjectKey>()
                .expect("the key is valid");
        }
    }

    #[tokio::test]
    async fn stop_reports_panicked_and_hung_sessions() {
        let load = |workers| Load {
            recorder: Arc::default(),
            stop_requested: Arc::default(),
            workers,
        };
        assert_eq!(
            load(vec![tokio::spawn(async {})])
                .stop(Duration::from_secs(1))
                .await
                .as_deref(),
            Ok("1 sessions")
        );
        let panicked = tokio::spawn(async { panic!("simulated session failure") });
        let hung = tokio::spawn(std::future::pending());
        let error = load(vec![tokio::spawn(async {}), panicked, hung])
            .stop(Duration::from_millis(50))
            .await
            .expect_err("two sessions failed");
        assert!(
            error.contains("session 2 failed") && error.contains("session 3 did not end"),
            "{error}"
        );
    }
}
