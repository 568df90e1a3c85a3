//! Sweeps one volume: deletes the shards of erased studies, and then removes their bytes.
//!
//! # Invariants
//!
//! A shard is deleted only if its study has been erased, and then only in two cases:
//!
//! - The catalog has purged its version. This is the authority that [`crate::gc`] uses.
//! - Its write was never committed and started before the erasure, for example because it was a
//!   duplicate. The catalog rejects such a write from the erasure on, and it rejects an erasure
//!   while the study has an open pack. The write can therefore never be acknowledged.
//!
//! Both conditions are permanent, so one linearizable read at the start is enough. The catalog
//! may be forged, so the shard must also have spent the recovery window in [`crate::released`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pacsvault_catalog::{erasure, objects, review};
use pacsvault_consensus::Replica;
use pacsvault_model::{
    catalog::{Error, View, erasure::ErasurePoint},
    ids::{LogIndex, ObjectScope},
    limits::WRITE_WINDOW_MILLIS,
    shard::{Label, ShardHeader, ShardId},
};
use pacsvault_ports::{
    env::{SharedEnv, blocking},
    peer::Freshness,
    worker::pause_after,
};
use pacsvault_repair::maintenance::Maintenance;
use pacsvault_volume::{ShardVolume, Sweep, SweepStep, Volume};

use crate::released::ReleasedShards;

/// The state file that contains the latest erasure that has been swept from the volume.
const MARKER_FILE: &str = "swept";
/// The number of shards that are checked at a time.
const PAGE_SHARDS: usize = 1_000;
/// The shortest pause after a step that wrote 4 MiB, which limits a sweep to about 80 MiB/s.
const WRITE_PAUSE: Duration = Duration::from_millis(50);
/// The shortest pause after a step that only read, so that writers can take the volume's lock.
const READ_PAUSE: Duration = Duration::from_millis(2);

/// Returns the latest erasure that has been swept from `volume`.
pub(super) async fn swept(volume: &dyn ShardVolume) -> ErasurePoint {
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

/// The shards that prevent a sweep from finishing.
#[derive(Default)]
struct Remainder {
    undecided: u64,
    /// The time until the last released shard leaves the recovery window.
    retained_for: Option<Duration>,
}

/// The sweep of one volume.
pub(super) struct VolumeSweep<'a> {
    pub(super) env: &'a SharedEnv,
    pub(super) replica: &'a Arc<dyn Replica>,
    pub(super) volume: &'a dyn ShardVolume,
    pub(super) released: &'a ReleasedShards,
    pub(super) maintenance: Option<Arc<Maintenance>>,
}

impl VolumeSweep<'_> {
    /// Removes the data of `erasure` and of all earlier erasures, and records this on the volume.
    /// Also releases the shards of later erasures, which starts their recovery window. Returns the
    /// time to wait if the window still keeps data.
    pub(super) async fn run(&self, erasure: ErasurePoint) -> Result<Option<Duration>, String> {
        // An upload that timed out can have created an object that the index lacks.
        let altered = self.volume.refresh_index(true).await;
        self.mark_suspects(altered.map_err(|error| error.to_string())?);
        let Remainder {
            undecided,
            retained_for,
        } = self.delete_erased_shards(erasure).await?;
        if retained_for.is_some() || swept(self.volume).await.covers(erasure) {
            return Ok(Some(retained_for.unwrap_or_default()));
        }
        if let Some(disk) = self.volume.as_disk() {
            self.remove_bytes(disk).await?;
        }
        if undecided > 0 {
            return Err(format!(
                "{undecided} shards of uncommitted writes may belong to an erased study; garbage \
                 collection releases them after 24 hours, unless `pacsvault cluster rewind list` shows them"
            ));
        }
        let saved = self.volume.save_state_file(MARKER_FILE, erasure.to_bytes());
        saved.await.map_err(|error| error.to_string())?;
        Ok(None)
    }

    /// Releases the shards of erased studies, and deletes those that have left the recovery window.
    async fn delete_erased_shards(&self, erasure: ErasurePoint) -> Result<Remainder, String> {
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
            read_index,
            previous: swept(self.volume).await,
            target: erasure,
        });
        let mut remainder = Remainder::default();
        let mut after = None;
        loop {
            let page = self.volume.list(after, PAGE_SHARDS).await;
            let page = page.map_err(|error| error.to_string())?;
            after = page.last().copied();
            if after.is_none() {
                return Ok(remainder);
            }
            let started_at = self.env.now();
            let classified = self.classify_page(&classifier, page).await?;
            if classified.len() == PAGE_SHARDS {
                let elapsed = self.env.now().0.saturating_sub(started_at.0);
                self.env.sleep(pause_after(elapsed)).await;
            }
            let mut by_authority: BTreeMap<LogIndex, BTreeMap<_, _>> = BTreeMap::new();
            for (shard, disposition) in classified {
                match disposition {
                    Disposition::Keep => {}
                    Disposition::Delete(authority) => {
                        by_authority
                            .entry(authority)
                            .or_default()
                            .insert(shard, None);
                    }
                    Disposition::Undecided => remainder.undecided += 1,
                }
            }
            for (authority, shards) in by_authority {
                let shard_count = shards.len();
                let released = self.released.release(self.volume, shards).await;
                let released = released.map_err(|error| error.message)?;
                if released.deletable.len() < shard_count && authority <= erasure.index {
                    remainder.retained_for = remainder.retained_for.max(Some(released.remaining));
                }
                if !released.deletable.is_empty() {
                    let deleted = self.volume.delete(released.deletable, authority).await;
                    deleted.map_err(|error| error.to_string())?;
                }
            }
        }
    }

    async fn classify_page(
        &self,
        classifier: &Arc<Classifier>,
        page: Vec<ShardId>,
    ) -> Result<Vec<(ShardId, Disposition)>, String> {
        let page_classifier = classifier.clone();
        let by_record = self.query(move || {
            let classify = |shard| Ok((shard, page_classifier.classify_by_record(shard)?));
            page.into_iter()
                .map(classify)
                .collect::<Result<Vec<_>, Error>>()
        });
        let mut classified = Vec::new();
        for (shard, disposition) in by_record.await? {
            let disposition = match disposition {
                Some(disposition) => disposition,
                None => match self.volume.header(shard).await {
                    Ok(header) => {
                        let classifier = classifier.clone();
                        self.query(move || classifier.classify_by_label(&header))
                            .await?
                    }
                    Err(pacsvault_volume::Error::NotFound { .. }) => Disposition::Keep,
                    Err(_) => Disposition::Undecided,
                },
            };
            classified.push((shard, disposition));
        }
        Ok(classified)
    }

    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, String> {
        blocking(self.env.as_ref(), query)
            .await
            .ok_or("the node is shutting down")?
            .map_err(|error| error.to_string())
    }

    fn mark_suspects(&self, shards: Vec<ShardId>) {
        if let Some(maintenance) = &self.maintenance {
            for shard in shards {
                maintenance.mark_suspect(self.volume.id(), shard);
            }
        }
    }

    async fn remove_bytes(&self, disk: &Volume) -> Result<(), String> {
        let view = self.replica.view();
        let mut sweep = Sweep::new(Box::new(move |header| {
            study_of(header)
                .is_none_or(|study| !matches!(erasure::of_study(view.as_ref(), &study), Ok(None)))
        }));
        loop {
            let started_at = self.env.now();
            let stepped = disk.sweep_step(sweep).await;
            let (next, step) = stepped.map_err(|error| error.to_string())?;
            sweep = next;
            let pause = match step {
                SweepStep::Read => READ_PAUSE,
                SweepStep::Wrote { corrupt_shards } => {
                    self.mark_suspects(corrupt_shards);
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
            let elapsed = self.env.now().0.saturating_sub(started_at.0);
            self.env.sleep(pause.max(pause_after(elapsed))).await;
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
    /// The view includes all entries up to this index.
    read_index: LogIndex,
    /// The latest erasure that an earlier sweep has completed.
    previous: ErasurePoint,
    /// The latest erasure that this sweep must complete.
    target: ErasurePoint,
}

impl Classifier {
    /// Returns `None` if the catalog has no record of the shard's write.
    fn classify_by_record(&self, shard: ShardId) -> Result<Option<Disposition>, Error> {
        let view = self.view.as_ref();
        let Some(record) = objects::by_write_id(view, shard.write_id)? else {
            return Ok(None);
        };
        let Some(deletion) = record.deleted else {
            return Ok(Some(Disposition::Keep));
        };
        let study = ObjectScope::containing(&record.commit.key);
        Ok(Some(match erasure::of_study(view, &study)? {
            Some(_) => Disposition::Delete(deletion.index),
            None => Disposition::Keep,
        }))
    }

    /// Classifies a shard whose write has no record.
    fn classify_by_label(&self, header: &ShardHeader) -> Result<Disposition, Error> {
        let view = self.view.as_ref();
        // A shard without a valid label names no study and contains no wrapped key.
        let Some(study) = study_of(header) else {
            return Ok(Disposition::Keep);
        };
        let Some(erased) = erasure::of_study(view, &study)? else {
            return Ok(Disposition::Keep);
        };
        let write_id = header.id.write_id;
        // The missing record shows that the write is uncommitted only if the lookup followed the
        // erasure.
        if erased.index <= self.read_index
            && erasure::cancels_write(erased, write_id)
            && !review::is_pinned(view, write_id)?
        {
            // A replay may have unpinned and committed the write since the first lookup.
            return Ok(self
                .classify_by_record(header.id)?
                .unwrap_or(Disposition::Delete(erased.index)));
        }
        // The write seems to have started after the erasure, but the writer's clock may be ahead.
        let may_be_earlier = write_id.time().0.saturating_sub(WRITE_WINDOW_MILLIS) <= erased.time.0;
        let is_part_of_sweep = self.target.covers(erased) && !self.previous.covers(erased);
        Ok(if may_be_earlier && is_part_of_sweep {
            Disposition::Undecided
        } else {
            Disposition::Keep
        })
    }
}
