//! A client that takes one new study after another through its life cycle: a series is stored or
//! imported, an instance arrives late, another one is deleted, and the study may be erased.
//!
//! The pauses are about as long as packing takes, so each step can find the study loose, in the
//! middle of a switch-over or packed. All results are recorded in the same model as those of the
//! other clients.

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::channel::oneshot;
use pacsvault_catalog::packs;
use pacsvault_coordinator::{
    Coordinator,
    import::commit_import,
    pack::{NewMember, PackOptions, PackWriter, WrittenPack},
    unthrottled,
};
use pacsvault_model::{
    catalog::command::GovernanceCommand,
    ids::{ObjectScope, WriteId},
};
use pacsvault_ports::peer::{Class, RequestError};

use super::{Client, put::random_content};
use crate::{
    checks::{model::AttemptOutcome, receipts::check_receipt, workload::Workload},
    scenario::{FIRST_BUCKET_STUDY, key_name, modality_keys},
};

/// The most studies in one run, which bounds its cost.
const STUDIES_MAX: usize = 3;
/// The share of the studies, per 1,000, that are stored in a bucket.
const BUCKET_PER_MILLE: u64 = 250;
const SMALL_INSTANCE_BYTES_MAX: u64 = 6_144;
/// Reading a range of an instance of this size needs its block table.
const LARGE_INSTANCE_BYTES: u64 = 400_000;
const PAUSE_MAX_MICROS: u64 = 1_800_000;
const RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A client, and the simulated time after which it starts no more operations.
pub(super) struct Modality {
    pub client: Client,
    pub until: Duration,
}

impl Modality {
    pub(super) async fn run(mut self) {
        for mut study in 0..STUDIES_MAX {
            let packing = &self.client.workload.cluster.scenario.packing;
            if !packing.has_large_instance && self.client.rng.chance(BUCKET_PER_MILLE) {
                study += FIRST_BUCKET_STUDY;
            }
            self.run_study(modality_keys(study).start).await;
        }
    }

    /// Returns `None` if the time is up.
    fn proceed(&self) -> Option<()> {
        (self.client.workload.cluster.sim.now() < self.until).then_some(())
    }

    async fn pause(&mut self) -> Option<()> {
        let sim = &self.client.workload.cluster.sim;
        let pause = self.client.rng.micros(0, PAUSE_MAX_MICROS);
        sim.wait(pause.min(self.until.saturating_sub(sim.now())))
            .await;
        self.proceed()
    }

    fn draw_content(&mut self) -> Bytes {
        let stripe_bytes = self.client.workload.cluster.scenario.stripe_bytes;
        let len = self
            .client
            .rng
            .range(8, SMALL_INSTANCE_BYTES_MAX.min(stripe_bytes * 3 / 2));
        random_content(&mut self.client.rng, len)
    }

    async fn run_study(&mut self, first_key: usize) -> Option<()> {
        self.proceed()?;
        let workload = Arc::clone(&self.client.workload);
        let packing = &workload.cluster.scenario.packing;
        let late_key = first_key + 2 + self.client.rng.index(3);
        let mut series: Vec<(usize, Bytes)> = (first_key..late_key)
            .map(|key| (key, self.draw_content()))
            .collect();
        let has_large_instance = packing.has_large_instance && first_key == modality_keys(0).start;
        if has_large_instance {
            series[1].1 = random_content(&mut self.client.rng, LARGE_INSTANCE_BYTES);
        }
        let is_study = key_name(first_key).is_instance();
        let is_imported = is_study
            && self.client.rng.chance(packing.import_per_mille)
            && self.import(&series).await;
        if !is_imported {
            for (key, content) in series {
                self.proceed()?;
                self.client.put(key, content, false).await;
            }
        }
        self.pause().await?;
        let content = self.draw_content();
        self.client.put(late_key, content, false).await;
        if has_large_instance {
            self.read_large_instance(first_key + 1).await?;
        }
        self.pause().await?;
        if is_study && self.client.rng.chance(packing.erase_per_mille) {
            return self.erase(first_key..late_key + 1).await;
        }
        self.client.delete(first_key).await;
        self.pause().await?;
        self.client.get_range(first_key + 1).await;
        Some(())
    }

    /// Reads ranges of an instance before and after a slow download, during which it can be packed
    /// again.
    async fn read_large_instance(&mut self, key: usize) -> Option<()> {
        for is_range in [true, false, true, true] {
            self.proceed()?;
            let rng = &mut self.client.rng;
            let range = is_range.then(|| (rng.below(LARGE_INSTANCE_BYTES), rng.range(1, 70_000)));
            self.client.read(key, range).await;
        }
        Some(())
    }

    /// Makes one attempt to store `series` as a pack, and returns whether it was acknowledged.
    async fn import(&mut self, series: &[(usize, Bytes)]) -> bool {
        let client = &mut self.client;
        let workload = Arc::clone(&client.workload);
        let sim = &workload.cluster.sim;
        let coordinator = client.coordinator();
        let started_at = sim.now();
        let pack = match write_pack(&coordinator, series).await {
            Ok(pack) => pack,
            Err(error) => {
                client.check_error("writing a pack", &error);
                return false;
            }
        };
        let pack_id = pack.commit.write_id;
        workload
            .cluster
            .corruption()
            .record_write_start(started_at, pack_id);
        let mut attempts = Vec::new();
        for (key, content) in series {
            client.trace("call", *key, || format!("import in pack {pack_id}"));
            // A member has no write ID of its own, but the model needs one for each attempt.
            let write_id = WriteId::new(pack_id.time(), client.rng.bits().into());
            attempts.push(workload.with_model(|model| {
                model.begin_put(
                    client.session,
                    *key,
                    &key_name(*key),
                    content.clone(),
                    write_id,
                )
            }));
        }
        match commit_import(&coordinator, pack).await {
            Ok(writes) => {
                sim.hit("packing: series imported");
                assert_eq!(writes.len(), series.len(), "every instance has a receipt");
                for ((attempt, write), (key, _)) in attempts.into_iter().zip(&writes).zip(series) {
                    workload.with_model(|model| model.put_acked(attempt, &write.committed, false));
                    workload.update_stats(|stats| stats.acked += 1);
                    check_receipt(&workload, *key, write);
                }
                true
            }
            Err(error) => {
                client.check_error("import", &error);
                for attempt in attempts {
                    if error.class == Class::Unknown {
                        workload.with_model(|model| model.put_unknown(attempt));
                    } else {
                        workload.with_model(|model| model.put_rejected(attempt));
                    }
                }
                false
            }
        }
    }

    /// Deletes all `keys` of a study, and then erases the study.
    async fn erase(&mut self, keys: Range<usize>) -> Option<()> {
        let workload = Arc::clone(&self.client.workload);
        let cluster = &workload.cluster;
        let study = ObjectScope::containing(&key_name(keys.start));
        loop {
            for key in keys.clone() {
                self.proceed()?;
                self.client.delete_version(key, None).await;
            }
            let is_packed = cluster.newest_replica().is_some_and(|replica| {
                packs::of_study(replica.view().as_ref(), &study)
                    .is_ok_and(|packs| !packs.is_empty())
            });
            if cluster
                .propose_to_leader(GovernanceCommand::erase_deleted(study.clone()).into())
                .await
            {
                if is_packed {
                    cluster.sim.hit("packing: packed study erased");
                }
                break;
            }
            cluster.sim.wait(RETRY_INTERVAL).await;
        }
        workload.with_model(|model| {
            // An unresolved write from a clock that is ahead counts as a write after the erasure.
            let may_be_stored_again = model.attempts().iter().any(|attempt| {
                keys.contains(&attempt.key) && matches!(attempt.outcome, AttemptOutcome::Unresolved)
            });
            if !may_be_stored_again {
                model.erased_studies.push(study);
            }
        });
        Some(())
    }
}

async fn write_pack(
    coordinator: &Coordinator,
    series: &[(usize, Bytes)],
) -> Result<WrittenPack, RequestError> {
    let first_key = key_name(series[0].0);
    let options = PackOptions {
        tenant: first_key.tenant.clone(),
        collection: first_key.collection(),
        profile: None,
        strict: false,
    };
    let mut writer = PackWriter::begin(coordinator, options, &unthrottled).await?;
    for (key, content) in series {
        let member = NewMember {
            key: key_name(*key),
            media_type: "application/dicom".to_owned(),
            attributes: Vec::new(),
            declared_digest: None,
        };
        writer
            .add_new(member, futures::stream::iter([Ok(content.clone())]))
            .await?;
    }
    writer.finish().await
}

/// Like [`super::start_clients`], for the client that stores, imports and erases entire studies.
pub fn start_modality(workload: &Arc<Workload>, until: Duration) -> oneshot::Receiver<()> {
    let client = Client::new(workload, 0);
    let process = client.process;
    let (sender, receiver) = oneshot::channel();
    let task = async move {
        Modality { client, until }.run().await;
        drop(sender);
    };
    workload.cluster.sim.spawn(process, Box::pin(task));
    receiver
}
