//! Faults of the disks that store volumes.
//!
//! # Invariants
//!
//! - A fault that may lose data is recorded in the damage ledger before it is injected.
//! - Corruption of existing bytes marks only the volume's existing shards as suspect, unless it
//!   destroys metadata that recovery needs (see `cluster::corruption`). A lost write or a
//!   misdirected read or write marks the volume as suspect permanently.

use std::sync::Arc;

use pacsvault_simdisk::{OpKind, SilentWriteFault, SimDisk, StaleDuration};
use pacsvault_volume::format::RECORDS_START;

use super::{
    Nemesis,
    corrupt::{WRITTEN_BYTES, corrupt_random_sectors, corrupt_segments, metadata_at},
    operator::Operator,
};
use crate::{rng::SimRng, scenario::Fault};

/// A lost or misdirected write is chosen among this many upcoming writes.
const WRITES_AHEAD: u64 = 12;
/// The kinds of directory operation. These operations are rare, so a failure is scheduled for every
/// kind, and the first failure that is reached takes effect.
const DIRECTORY_OPS: [OpKind; 4] = [
    OpKind::SyncDir,
    OpKind::Create,
    OpKind::Rename,
    OpKind::Remove,
];

impl Nemesis {
    /// Chooses the machine to damage: either `index`, or one that the ledger allows in addition to
    /// the machines that are already damaged.
    pub(super) fn choose_damage_target(&self, index: usize, rng: &mut SimRng) -> usize {
        let candidates = self.cluster.damage().further_damage_candidates();
        if candidates.is_empty() || rng.chance(500) {
            index
        } else {
            *rng.pick(&candidates)
        }
    }

    pub(super) fn inject_volume_fault(
        self: &Arc<Self>,
        index: usize,
        kind: Fault,
        rng: &mut SimRng,
    ) {
        let index = self.choose_damage_target(index, rng);
        let (id, disk) = {
            let machines = self.cluster.machines();
            if machines[index].volumes.is_empty() {
                return;
            }
            let volume = rng.pick(&machines[index].volumes);
            (volume.id, volume.disk.clone())
        };
        if !self.cluster.try_reserve_volume_damage(index, id) {
            return;
        }
        let mut metadata = Vec::new();
        let mut record_metadata =
            |name: &str, offset: u64| metadata.extend(metadata_at(&disk, name, offset, kind));
        let injected = match kind {
            Fault::BitRot => corrupt_random_sectors(&disk, rng, 12, |rng, name, offset| {
                record_metadata(name, offset);
                disk.flip_bit(name, offset, u8::try_from(rng.below(8)).unwrap_or(0))
            }),
            Fault::LatentErrors => corrupt_random_sectors(&disk, rng, 6, |_, name, offset| {
                record_metadata(name, offset);
                disk.fail_reads_at(name, offset)
            }),
            Fault::StaleReads => {
                let persistence = *rng.pick(&[StaleDuration::Temporary, StaleDuration::Permanent]);
                let ends_after = rng.micros(100_000, 4_000_000);
                self.schedule(ends_after, move |nemesis| {
                    nemesis.for_each_disk(SimDisk::end_stale_reads)
                });
                corrupt_random_sectors(&disk, rng, 40, |_, name, offset| {
                    record_metadata(name, offset);
                    disk.read_stale_at(name, offset, persistence)
                })
            }
            Fault::MisdirectedRead => {
                let ends_after = rng.micros(1_000_000, 15_000_000);
                self.schedule(ends_after, move |nemesis| {
                    nemesis.for_each_disk(SimDisk::end_stale_reads)
                });
                if rng.chance(500) {
                    // Clients may not read the affected sectors before the fault ends, so start a
                    // scrub.
                    self.operator.spawn_job(Operator::scrub);
                }
                corrupt_random_sectors(&disk, rng, 20, |rng, name, offset| {
                    disk.misdirect_reads_at(name, offset, rng.below(WRITTEN_BYTES))
                })
            }
            Fault::MisdirectedWrite => {
                disk.inject_write_fault(rng.range(1, WRITES_AHEAD), SilentWriteFault::Misdirected);
                true
            }
            Fault::LostWrite => {
                let write_fault =
                    *rng.pick(&[SilentWriteFault::Lost, SilentWriteFault::OnlyCached]);
                disk.inject_write_fault(rng.range(1, WRITES_AHEAD), write_fault);
                true
            }
            Fault::FullVolume => {
                disk.set_thin_full(true);
                let duration = rng.micros(100_000, 3_000_000);
                self.schedule(duration, move |nemesis| {
                    nemesis.for_each_disk(|disk| disk.set_thin_full(false))
                });
                true
            }
            _ => {
                if rng.chance(400) {
                    // After the first failure the volume stops modifying the disk, so the other
                    // failures do not occur in this process.
                    DIRECTORY_OPS.into_iter().for_each(|kind| {
                        disk.fail(kind, rng.range(1, 2), std::io::ErrorKind::Other)
                    });
                } else {
                    let failing = *rng.pick(&[OpKind::Sync, OpKind::Sync, OpKind::Write]);
                    disk.fail(failing, rng.range(1, 4), std::io::ErrorKind::Other);
                }
                true
            }
        };
        if !injected {
            return;
        }
        match kind {
            Fault::BitRot | Fault::LatentErrors | Fault::StaleReads => self
                .cluster
                .corruption()
                .record_corruption(self.cluster.sim.now(), id, metadata),
            // A full disk or a failed call loses no synced data, so durable shards must remain
            // intact.
            Fault::FullVolume | Fault::FailingVolumeSync => {}
            _ => self.cluster.corruption().distrust(id),
        }
        self.cluster.corruption().count_fault();
        // Record coverage for the following faults now. The disk records it for the other faults
        // when they take effect.
        if matches!(
            kind,
            Fault::BitRot | Fault::LatentErrors | Fault::StaleReads
        ) {
            self.cluster.sim.hit(kind.coverage_tag());
        }
    }

    /// Flips bits in every segment of a machine's volumes, except in segment headers, if the ledger
    /// allows the damage. Returns whether any bit was flipped.
    pub(crate) fn corrupt_machine_volumes(&self, index: usize) -> bool {
        let volumes: Vec<_> = {
            let machines = self.cluster.machines();
            machines[index]
                .volumes
                .iter()
                .map(|volume| (volume.id, volume.disk.clone()))
                .collect()
        };
        let mut injected = false;
        for (id, disk) in volumes {
            if !self.cluster.try_reserve_volume_damage(index, id) {
                continue;
            }
            let mut metadata = Vec::new();
            injected |= corrupt_segments(&disk, RECORDS_START, |name, offset| {
                metadata.extend(metadata_at(&disk, name, offset, Fault::BitRot));
            });
            self.cluster
                .corruption()
                .record_corruption(self.cluster.sim.now(), id, metadata);
            self.cluster.corruption().count_fault();
        }
        injected
    }

    pub(super) fn for_each_disk(&self, work: impl Fn(&SimDisk)) {
        self.cluster
            .machines()
            .iter()
            .flat_map(|machine| &machine.volumes)
            .for_each(|volume| work(&volume.disk));
    }
}
