//! Client writes, either as a single attempt or with the retry loop of the real client.
//!
//! Each attempt is recorded in the model before it is sent, and its receipt is checked as soon as
//! it arrives.

use std::sync::Arc;

use bytes::Bytes;
use pacsvault_coordinator::{
    CompletedWrite, PutHeader,
    retry::{ATTEMPTS_MAX, RETRY_WINDOW, is_outage, is_retryable, is_shortage, retry_write},
};
use pacsvault_model::{catalog::StripeRecord, ids::LogIndex, pack::is_member};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use parking_lot::Mutex;

use super::Client;
use crate::{
    checks::{
        disks::persisted_shards,
        model::{Model, RetryOutcome},
        receipts::check_receipt,
    },
    rng::SimRng,
    scenario::key_name,
};

/// Fraction of writes that are backdated to around their expiry time.
const BACKDATED_PER_MILLE: u64 = 25;
/// Fraction of writes that use the retry loop of the real client. The others make a single attempt.
const RETRIED_PER_MILLE: u64 = 400;

/// The number of leading bytes that are fully random, so that content does not repeat by chance.
const UNIQUE_PREFIX_BYTES: usize = 8;

/// Returns `len` random bytes. Half of the results are compressible, like noisy 16-bit pixels.
pub(super) fn random_content(rng: &mut SimRng, len: u64) -> Bytes {
    let mut content = rng.bytes(usize::try_from(len).expect("the length fits in usize"));
    if content.first().is_some_and(|byte| byte % 2 == 0) {
        for (position, byte) in content.iter_mut().enumerate().skip(UNIQUE_PREFIX_BYTES) {
            *byte = if position % 2 == 0 { *byte % 16 } else { 4 };
        }
    }
    content.into()
}

impl Client {
    /// Writes random content to `key`.
    pub(super) async fn write(&mut self, key: usize) {
        let strict_per_mille = self.workload.cluster.scenario.workload.strict_per_mille;
        let content = self.choose_content(key);
        let strict = self.rng.chance(strict_per_mille);
        if self.rng.chance(RETRIED_PER_MILLE) {
            self.put_with_retries(key, content, strict).await;
        } else {
            self.put(key, content, strict).await;
        }
    }

    /// Returns either new random content or content that was previously written to `key`.
    fn choose_content(&mut self, key: usize) -> Bytes {
        let mix = &self.workload.cluster.scenario.workload;
        if self.rng.chance(mix.repeat_per_mille) {
            let contents_of_key = |model: &mut Model| -> Vec<Bytes> {
                let attempts = model.attempts().iter().filter(|attempt| attempt.key == key);
                attempts.map(|attempt| attempt.content.clone()).collect()
            };
            let previous = self.workload.with_model(contents_of_key);
            if !previous.is_empty() {
                self.workload.cluster.sim.hit("duplicate content written");
                return self.rng.pick(&previous).clone();
            }
        }
        let len = match self.rng.weighted(&mix.size_weights) {
            // Only empty content is likely to repeat by chance, because all other content has at
            // least 8 random bytes.
            0 => 0,
            1 => self.rng.range(8, 400),
            _ => self.rng.range(400, 6_000),
        };
        random_content(&mut self.rng, len)
    }

    /// Writes `content` in a single attempt. Returns the result if the write was acknowledged.
    pub async fn put(
        &mut self,
        key: usize,
        content: Bytes,
        strict: bool,
    ) -> Option<CompletedWrite> {
        let mut rng = self.rng.fork();
        match self
            .attempt_put(key, content.clone(), strict, None, &mut rng)
            .await
            .1
        {
            Ok(write) => return Some(write),
            Err(error) if error.class == Class::Unknown => {
                self.pending_retry = Some((key, content))
            }
            Err(_) => {}
        }
        None
    }

    /// Writes `content` with the retry loop of the real client.
    async fn put_with_retries(&mut self, key: usize, content: Bytes, strict: bool) {
        let workload = Arc::clone(&self.workload);
        let env = self.env();
        let started_at = env.now().0;
        let mut rng = self.rng.fork();
        let client = &*self;
        let attempt_indexes = Mutex::new(Vec::new());
        let attempt = || {
            let mut attempt_rng = rng.fork();
            let content = content.clone();
            let attempt_indexes = &attempt_indexes;
            async move {
                let (attempt_index, result) = client
                    .attempt_put(key, content, strict, None, &mut attempt_rng)
                    .await;
                attempt_indexes.lock().push(attempt_index);
                result
            }
        };
        let result = retry_write(env.as_ref(), &key_name(key), async || true, attempt).await;
        let attempts = attempt_indexes.into_inner();
        if attempts.len() > 1 {
            workload.cluster.sim.hit("write with several attempts");
        }
        let outcome = match result {
            Ok(_) => RetryOutcome::Acked,
            Err(error) => {
                let has_attempts_left = attempts.len() < ATTEMPTS_MAX as usize
                    && env.now().0.saturating_sub(started_at) < RETRY_WINDOW;
                self.trace("result", key, || {
                    format!(
                        "put, final result: {:?} {} {}",
                        error.class, error.code, error.message
                    )
                });
                if error.class == Class::Unknown {
                    workload
                        .cluster
                        .sim
                        .hit("write outcome unknown after all attempts");
                    self.pending_retry = Some((key, content));
                    RetryOutcome::Unknown
                } else {
                    let must_fail_fast =
                        is_outage(error.code) || (is_shortage(error.code) && attempts.len() > 1);
                    if has_attempts_left && is_retryable(error.class) && !must_fail_fast {
                        workload.report_violation(format!(
                            "a write was abandoned after only {} attempts: {error}",
                            attempts.len()
                        ));
                    }
                    RetryOutcome::Rejected
                }
            }
        };
        workload.with_model(|model| model.check_retry_outcome(&attempts, outcome));
    }

    /// Makes one write attempt, uploading the content in two pieces. Returns the attempt's index in
    /// the model and its result.
    pub(super) async fn attempt_put(
        &self,
        key: usize,
        content: Bytes,
        strict: bool,
        unused_at: Option<LogIndex>,
        rng: &mut SimRng,
    ) -> (usize, Result<CompletedWrite, RequestError>) {
        let workload = Arc::clone(&self.workload);
        let name = key_name(key);
        let mut header = PutHeader::new(name.clone(), "application/dicom");
        header.strict = strict;
        header.unused_at = unused_at;
        if rng.chance(500) {
            header.declared_size_bytes = Some(content.len() as u64);
        }
        let backdated = rng.chance(BACKDATED_PER_MILLE);
        let normal_offset = workload.cluster.sim.wall_offset(self.process);
        let horizon_millis = backdated.then(|| self.backdate_clock(rng));
        let mut upload = self.coordinator().begin_put(header);
        workload
            .cluster
            .sim
            .set_wall_offset(self.process, normal_offset);
        let write_id = upload.write_id();
        let expired = horizon_millis.is_some_and(|horizon| write_id.time().0 < horizon);
        workload
            .cluster
            .corruption()
            .record_write_start(workload.cluster.sim.now(), write_id);
        let outside_window = !backdated && self.is_outside_write_window(write_id.time().0);
        let attempt_index = workload.with_model(|model| {
            model.begin_put(self.session, key, &name, content.clone(), write_id)
        });
        self.trace("call", key, || {
            format!("put {} bytes as {write_id}", content.len())
        });
        let split_at = rng.index(content.len() + 1);
        let pieces = [content.slice(..split_at), content.slice(split_at..)];
        let result = async {
            for piece in pieces {
                upload.write(piece).await?;
            }
            upload.finish().await
        };
        let result = result.await;
        match &result {
            Ok(write) => {
                if (expired || outside_window) && write.created {
                    let reason = if expired {
                        "had expired before it started"
                    } else {
                        "was timestamped more than a day off"
                    };
                    workload.report_violation(format!(
                        "write {} {reason}, but was committed",
                        write.committed.commit.write_id
                    ));
                }
                let origin = &write.committed.origin;
                if write.created && origin.principal != self.principal() {
                    workload.report_violation(format!(
                        "write {write_id} was committed with the wrong origin {origin}"
                    ));
                }
                if self.must_succeed && write.committed.degraded {
                    workload.report_violation(format!(
                        "write {write_id} was acknowledged as degraded although no fault was \
                         injected"
                    ));
                }
                if strict && write.committed.degraded {
                    workload.report_violation(format!(
                        "strict write {write_id} was acknowledged as degraded"
                    ));
                }
                self.trace_ack(write);
                workload.with_model(|model| {
                    model.put_acked(attempt_index, &write.committed, write.created)
                });
                workload.update_stats(|stats| stats.acked += 1);
                if !write.created {
                    workload
                        .cluster
                        .sim
                        .hit("write returned an earlier receipt");
                }
                if is_member(&write.committed.commit) {
                    workload
                        .cluster
                        .sim
                        .hit("packing: write returned the receipt of a member");
                }
                if write.committed.degraded {
                    workload
                        .cluster
                        .sim
                        .hit("write acknowledged below its durability target");
                }
                if write.committed.commit.stripes.len() > 1 {
                    workload.cluster.sim.hit("write of several stripes");
                }
                check_receipt(&workload, key, write);
            }
            Err(error) if error.class == Class::Unknown => {
                self.trace("result", key, || {
                    format!("put: outcome unknown, {}", error.message)
                });
                workload.with_model(|model| model.put_unknown(attempt_index));
                workload.update_stats(|stats| stats.unknown += 1);
                workload.cluster.sim.hit("write with unknown outcome");
                if !backdated && !outside_window {
                    self.check_error("put", error);
                }
            }
            Err(error) if backdated && error.code == ErrorCode::WriteExpired => {
                workload
                    .cluster
                    .sim
                    .hit("write rejected: client clock a day behind");
                workload.with_model(|model| model.put_rejected(attempt_index));
                workload.update_stats(|stats| stats.rejected += 1);
            }
            Err(error)
                if outside_window
                    && matches!(error.code, ErrorCode::WriteExpired | ErrorCode::ClockSkew) =>
            {
                workload
                    .cluster
                    .sim
                    .hit("write rejected: client clock off by more than a day");
                workload.with_model(|model| model.put_rejected(attempt_index));
                workload.update_stats(|stats| stats.rejected += 1);
            }
            // The write was committed, and then deleted before the response arrived.
            Err(error) if error.code == ErrorCode::WriteDeleted => {
                workload.with_model(|model| model.put_deleted(attempt_index));
                workload
                    .cluster
                    .sim
                    .hit("write deleted before its response");
            }
            Err(error) => {
                self.trace("result", key, || {
                    format!("put: {:?} {} {}", error.class, error.code, error.message)
                });
                self.check_error("put", error);
                workload.with_model(|model| model.put_rejected(attempt_index));
                workload.update_stats(|stats| stats.rejected += 1);
            }
        }
        (attempt_index, result)
    }

    fn trace_ack(&self, write: &CompletedWrite) {
        let cluster = &self.workload.cluster;
        let record = &write.committed;
        cluster.sim.event(
            "acked",
            &[u64::from(record.version.0), record.index.0],
            || {
                let volume_locations = cluster.volume_locations();
                let shard_machines = |stripe: &StripeRecord| {
                    persisted_shards(stripe)
                        .map(|(shard, volume)| (shard, volume_locations[&volume].0))
                        .collect::<Vec<_>>()
                };
                let shards: Vec<_> = record.commit.stripes.iter().map(shard_machines).collect();
                format!(
                    "client-{} {} {} (shard, machine) {shards:?} survives {:?}",
                    self.session, record.commit.key, record.commit.write_id, record.durability
                )
            },
        );
    }
}
