//! Sweeps one volume: deletes the shards of erased studies, and then removes their bytes.
//!
//! # Invariants
//!
//! A shard is deleted only if its study has been erased, and then only in two cases:
//!
//! - The catalog has purged its version. This is the authority that [`crate::gc`] uses.
//! - Its write was never committed and started before the erasure, for example because it was a
//!   duplicate. The catalog rejects such a write from the erasure on, and it rejects an erasure
//!   while a commit to the study is staged. The write can therefore never be acknowledged.
//!
//! Both conditions are permanent, so one linearizable read at the start is enough.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::{erasure, objects};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Error, View, erasure::ErasurePoint},
    ids::{LogIndex, ObjectScope},
    shard::{Label, ShardHeader, ShardId},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::Freshness,
};
use pacsvault_repair::maintenance::Maintenance;
use pacsvault_volume::{Store, Sweep, SweepStep, Volume};

/// The state file that contains the latest erasure that has been swept from the volume.
const MARKER_FILE: &str = "swept";
/// The number of shards that are checked at a time.
const PAGE_SHARDS: usize = 1_000;
/// The pause after a step that wrote 4 MiB, which limits a sweep to about 80 MiB/s.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
/// The pause after a step that only read, so that waiting writers can take the volume's lock.
const READ_PAUSE: Duration = Duration::from_millis(2);

/// Returns the latest erasure that has been swept from `volume`.
pub(super) async fn swept(volume: &Volume) -> ErasurePoint {
    let marker = volume.load_state_file(MARKER_FILE).await;
    ErasurePoint::from_bytes(&marker.ok().flatten().unwrap_or_default())
}

/// The decision for one shard on the volume.
#[derive(Debug, PartialEq, Eq)]
enum Disposition {
    Keep,
    /// The shard can be deleted on the authority of this log index.
    Delete(LogIndex),
    /// The shard may belong to an erased study, but its write can still be committed.
    Undecided,
}

/// The sweep of one volume.
pub(super) struct VolumeSweep<'a> {
    pub(super) env: &'a SharedEnv,
    pub(super) replica: &'a Arc<dyn Replica>,
    pub(super) volume: &'a Volume,
    pub(super) maintenance: Option<Arc<Maintenance>>,
}

impl VolumeSweep<'_> {
    /// Removes the data of `erasure` and of all earlier erasures, and records this on the volume.
    pub(super) async fn run(&self, erasure: ErasurePoint) -> Result<(), String> {
        let undecided = self.delete_erased_shards(erasure).await?;
        self.remove_bytes().await?;
        if undecided > 0 {
            return Err(format!(
                "{undecided} shards of uncommitted writes may belong to an erased study; garbage \
                 collection deletes them 24 hours after they were written"
            ));
        }
        let saved = self.volume.save_state_file(MARKER_FILE, erasure.to_bytes());
        saved.await.map_err(|error| error.to_string())
    }

    /// Deletes the shards of erased studies. Returns the number of undecided shards.
    async fn delete_erased_shards(&self, erasure: ErasurePoint) -> Result<u64, String> {
        let read = self.replica.wait(Freshness::Linearizable).await;
        let read_index = read.map_err(|error| error.message)?;
        // A node that runs with the wrong ID, or with another cluster's catalog, must not use that
        // catalog to delete shards from this volume.
        let node = self.replica.status().node;
        let is_assigned = self.replica.layout().is_some_and(|layout| {
            let volume = layout.volumes.get(&self.volume.id());
            volume.is_some_and(|volume| volume.node == node)
        });
        if !is_assigned {
            return Err("the catalog does not assign the volume to this node".to_owned());
        }
        let classifier = Arc::new(Classifier {
            view: self.replica.view(),
            store: self.volume.store().clone(),
            read_index,
            previous: swept(self.volume).await,
            target: erasure,
        });
        let mut undecided = 0;
        let mut after = None;
        loop {
            let page = self.volume.list(after, PAGE_SHARDS).await;
            let page = page.map_err(|error| error.to_string())?;
            after = page.last().copied();
            if after.is_none() {
                return Ok(undecided);
            }
            let classifier = classifier.clone();
            let classified = blocking(self.env.as_ref(), move || classifier.classify_page(page))
                .await
                .ok_or("the node is shutting down")?
                .map_err(|error| error.to_string())?;
            let mut by_authority: BTreeMap<LogIndex, Vec<ShardId>> = BTreeMap::new();
            for (shard, disposition) in classified {
                match disposition {
                    Disposition::Keep => {}
                    Disposition::Delete(authority) => {
                        by_authority.entry(authority).or_default().push(shard);
                    }
                    Disposition::Undecided => undecided += 1,
                }
            }
            for (authority, shards) in by_authority {
                let deleted = self.volume.delete(shards, authority).await;
                deleted.map_err(|error| error.to_string())?;
            }
        }
    }

    async fn remove_bytes(&self) -> Result<(), String> {
        let view = self.replica.view();
        let mut sweep = Sweep::new(Box::new(move |header| {
            study_of(header)
                .is_none_or(|study| !matches!(erasure::of_study(view.as_ref(), &study), Ok(None)))
        }));
        loop {
            let stepped = self.volume.sweep_step(sweep).await;
            let (next, step) = stepped.map_err(|error| error.to_string())?;
            sweep = next;
            let pause = match step {
                SweepStep::Read => READ_PAUSE,
                SweepStep::Wrote { corrupt_shards } => {
                    if let Some(maintenance) = &self.maintenance {
                        for shard in corrupt_shards {
                            maintenance.mark_suspect(self.volume.id(), shard);
                        }
                    }
                    WRITE_PAUSE
                }
                SweepStep::Finished => return Ok(()),
                SweepStep::Blocked { segments } => {
                    return Err(format!(
                        "{segments} segment files are damaged or contain corrupt shards; if repair \
                         does not resolve this, drain the volume and replace its disk"
                    ));
                }
            };
            self.env.sleep(pause).await;
        }
    }
}

/// Returns the study or bucket that the label of a shard names, unless the label is invalid.
fn study_of(header: &ShardHeader) -> Option<ObjectScope> {
    let label = Label::decode(&header.label).ok()?;
    Some(ObjectScope::containing(&label.key))
}

/// Decides which shards a sweep deletes. Its methods block.
struct Classifier {
    view: Arc<dyn View>,
    store: Arc<Store>,
    /// The view includes all entries up to this index.
    read_index: LogIndex,
    /// The latest erasure that an earlier sweep has completed.
    previous: ErasurePoint,
    /// The latest erasure that this sweep must complete.
    target: ErasurePoint,
}

impl Classifier {
    fn classify_page(&self, page: Vec<ShardId>) -> Result<Vec<(ShardId, Disposition)>, Error> {
        page.into_iter()
            .map(|shard| Ok((shard, self.classify(shard)?)))
            .collect()
    }

    fn classify(&self, shard: ShardId) -> Result<Disposition, Error> {
        let view = self.view.as_ref();
        if let Some(record) = objects::by_write_id(view, shard.write_id)? {
            let Some(deletion) = record.deleted else {
                return Ok(Disposition::Keep);
            };
            let study = ObjectScope::containing(&record.commit.key);
            return Ok(match erasure::of_study(view, &study)? {
                Some(_) => Disposition::Delete(deletion.index),
                None => Disposition::Keep,
            });
        }
        let header = match self.store.header(shard) {
            Ok(header) => header,
            Err(pacsvault_volume::Error::NotFound { .. }) => return Ok(Disposition::Keep),
            Err(_) => return Ok(Disposition::Undecided),
        };
        // A shard without a valid label names no study and contains no wrapped key.
        let Some(study) = study_of(&header) else {
            return Ok(Disposition::Keep);
        };
        let Some(erased) = erasure::of_study(view, &study)? else {
            return Ok(Disposition::Keep);
        };
        // The lookup above shows that the write is uncommitted only if it followed the erasure.
        if erased.index <= self.read_index && erasure::cancels_write(erased, shard.write_id) {
            return Ok(Disposition::Delete(erased.index));
        }
        // The write seems to have started after the erasure, but the writer's clock may be ahead.
        let is_part_of_sweep = self.target.covers(erased) && !self.previous.covers(erased);
        Ok(if is_part_of_sweep {
            Disposition::Undecided
        } else {
            Disposition::Keep
        })
    }
}
