//! Measures the time since a leader last confirmed the replica, across restarts.
//!
//! # Invariants
//!
//! - While the process runs, the age grows at least as fast as the monotonic clock.
//! - A restart never reduces the age below its last saved value. Only the downtime is taken from
//!   the wall clock. If that clock has moved backward, the downtime is unknown and counts as
//!   unlimited.

use std::{io, time::Duration};

use pacsvault_model::{
    ids::{LogIndex, WallMillis},
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::{crash, disk::Disk, env::Env};

use crate::isolation::frame;

const FILE_NAME: &str = "contact";
const TEMPORARY_NAME: &str = "contact.tmp";
/// How far the wall clock may move backward during a restart.
const CLOCK_TOLERANCE_MS: u64 = 60_000;

/// A reading of both clocks.
#[derive(Clone, Copy)]
pub struct Clocks {
    monotonic: Duration,
    wall: WallMillis,
}

impl Clocks {
    pub fn read(env: &dyn Env) -> Self {
        Self {
            monotonic: env.now().0,
            wall: env.wall(),
        }
    }
}

/// The last time at which a leader confirmed that the replica was up to date.
#[derive(Clone, Copy)]
pub struct Contact {
    pub time: WallMillis,
    /// The catalog position that has been made durable for stale reads since the contact.
    pub flushed: LogIndex,
    /// The age of the contact at `measured_at`.
    measured_age: Duration,
    measured_at: Clocks,
}

impl Contact {
    pub fn new(now: Clocks) -> Self {
        Self {
            time: now.wall,
            flushed: LogIndex(0),
            measured_age: Duration::ZERO,
            measured_at: now,
        }
    }

    pub fn age(&self, now: Clocks) -> Duration {
        let monotonic = now.monotonic.saturating_sub(self.measured_at.monotonic);
        // The monotonic clock stops while a machine is suspended.
        let wall = Duration::from_millis(now.wall.0.saturating_sub(self.measured_at.wall.0));
        self.measured_age.saturating_add(monotonic.max(wall))
    }

    pub fn load(disk: &dyn Disk, now: Clocks) -> io::Result<Self> {
        let payload = frame::read_all(disk, FILE_NAME)?
            .items
            .pop()
            .unwrap_or_default();
        let record: v1::LeaderContactRecord =
            decode_framed("leader contact", &payload).map_err(io::Error::other)?;
        let downtime_ms = if record.written_millis.saturating_sub(now.wall.0) > CLOCK_TOLERANCE_MS {
            u64::MAX
        } else {
            now.wall.0.saturating_sub(record.written_millis)
        };
        Ok(Self {
            time: WallMillis(record.contact_millis),
            flushed: LogIndex(record.applied_index),
            measured_age: Duration::from_millis(record.elapsed_ms.saturating_add(downtime_ms)),
            measured_at: now,
        })
    }

    pub fn save(&self, disk: &dyn Disk, now: Clocks) -> io::Result<()> {
        let record = v1::LeaderContactRecord {
            contact_millis: self.time.0,
            elapsed_ms: u64::try_from(self.age(now).as_millis()).unwrap_or(u64::MAX),
            applied_index: self.flushed.0,
            written_millis: now.wall.0,
        };
        let bytes = frame::encode(FILE_NAME, &encode_framed(&record));
        if disk.list_files()?.iter().any(|name| name == TEMPORARY_NAME) {
            disk.remove(TEMPORARY_NAME)?;
        }
        let file = disk.create(TEMPORARY_NAME, bytes.len() as u64)?;
        file.write_at(0, &[&bytes])?;
        // CRASH(isolation.contact): the file is synced before it is renamed, so either record
        // survives intact. With the old one, the time since it was written counts as downtime.
        crash::point("isolation.contact");
        file.sync_data()?;
        disk.rename(TEMPORARY_NAME, FILE_NAME)?;
        disk.sync_dir()
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_simdisk::{Options, SimDisk};

    use super::*;

    fn clocks(monotonic_s: u64, wall_s: u64) -> Clocks {
        Clocks {
            monotonic: Duration::from_secs(monotonic_s),
            wall: WallMillis(wall_s * 1_000),
        }
    }

    fn age_s_after_restart(disk: &SimDisk, wall_s: u64) -> io::Result<u64> {
        let now = clocks(0, wall_s);
        Ok(Contact::load(disk, now)?.age(now).as_secs())
    }

    #[test]
    fn earlier_wall_clock_does_not_extend_the_period() -> io::Result<()> {
        let disk = SimDisk::new(Options::default(), 0);
        Contact::new(clocks(0, 9_000)).save(&disk, clocks(100, 5_000))?;
        assert_eq!(age_s_after_restart(&disk, 5_020)?, 120);
        assert_eq!(age_s_after_restart(&disk, 4_990)?, 100);
        assert_eq!(age_s_after_restart(&disk, 4_000)?, u64::MAX / 1_000);
        Ok(())
    }

    #[test]
    fn crash_during_save_preserves_the_age() -> io::Result<()> {
        for seed in 0..60 {
            let disk = SimDisk::new(Options::default(), seed);
            let contact = Contact::new(clocks(0, 1_000));
            contact.save(&disk, clocks(10, 1_010))?;
            disk.crash_at(disk.op_count() + seed % 6);
            let _ = contact.save(&disk, clocks(20, 1_020));
            let disk = disk.crash(seed);
            assert_eq!(age_s_after_restart(&disk, 1_030)?, 30);
            contact.save(&disk, clocks(30, 1_030))?;
        }
        println!("{}isolation.contact", crash::CROSSED);
        Ok(())
    }
}
