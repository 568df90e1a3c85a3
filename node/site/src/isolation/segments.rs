//! The files of the audit journal. All methods block.
//!
//! A segment is a preallocated file named `NUMBER-ID.journal`. It contains one frame for each sync,
//! and its entries form one hash chain.
//!
//! # Invariants
//!
//! - A process appends only to a segment that it has created, under a random ID. A crash or a
//!   restored disk therefore cannot cause the reuse of a position that has already been merged.
//! - After a failed write or sync, nothing more is appended until the process restarts.

use std::{collections::BTreeMap, io, sync::Arc};

use pacsvault_catalog::audit_journal::{CHAIN_START, entry_digest};
use pacsvault_model::{
    catalog::audit::{AccessEvent, JournalEntry},
    ids::{Digest, LogIndex, WallMillis},
    origin::Origin,
    wire::{decode_framed, encode_framed, v1},
};
use pacsvault_ports::{
    crash,
    disk::{Disk, DiskFile},
};

use crate::isolation::frame::{self, Recovered};

/// The size of a journal segment, unless its first batch is larger.
pub const SEGMENT_BYTES: u64 = 1 << 20;
const SUFFIX: &str = ".journal";

/// A [`JournalEntry`] that has no position yet.
#[derive(Clone)]
pub struct Access {
    pub time: WallMillis,
    pub applied: LogIndex,
    pub origin: Origin,
    pub event: AccessEvent,
}

/// The position of the next entry of a segment.
#[derive(Clone, Copy)]
struct Chain {
    segment: u64,
    sequence: u64,
    previous: Digest,
}

impl Chain {
    /// Advances the chain by `accesses`, and returns their frame.
    fn extend(&mut self, file_name: &str, accesses: &[Access]) -> Vec<u8> {
        let mut batch = v1::AuditJournalBatch::default();
        for access in accesses {
            let terms = access.event.search_terms.as_ref();
            let entry = JournalEntry {
                segment: self.segment,
                sequence: self.sequence,
                previous: self.previous,
                time: access.time,
                applied: access.applied,
                origin: access.origin.clone(),
                event: access.event.clone(),
                terms_digest: terms.map(|terms| Digest::of(&terms.encrypted)),
            };
            self.sequence += 1;
            self.previous = entry_digest(&entry);
            batch.entries.push(entry.into());
        }
        frame::encode(file_name, &encode_framed(&batch))
    }
}

struct ActiveSegment {
    name: String,
    file: Arc<dyn DiskFile>,
    offset: u64,
    chain: Chain,
}

#[derive(Clone, Copy)]
pub struct Usage {
    /// The total size of the segments.
    pub bytes: u64,
    /// Whether three quarters of the journal are used. The rest is not available to searches, whose
    /// entries are large, so that they cannot stop retrieval and storage.
    pub is_nearly_full: bool,
    /// The reason why nothing can be appended.
    pub obstacle: Option<&'static str>,
}

pub struct Segments {
    disk: Arc<dyn Disk>,
    bytes_max: u64,
    /// The size of each segment by its name, oldest first.
    sizes: BTreeMap<String, u64>,
    active: Option<ActiveSegment>,
    is_full: bool,
    has_failed: bool,
}

impl Segments {
    pub fn open(disk: Arc<dyn Disk>, bytes_max: u64) -> io::Result<Self> {
        let mut sizes = BTreeMap::new();
        for name in disk.list_files()? {
            if name.ends_with(SUFFIX) {
                // A crash can leave a new segment without its length.
                let size_bytes = disk.open(&name)?.len()?.max(SEGMENT_BYTES);
                sizes.insert(name, size_bytes);
            }
        }
        Ok(Self {
            disk,
            bytes_max,
            sizes,
            active: None,
            is_full: false,
            has_failed: false,
        })
    }

    pub fn usage(&self) -> Usage {
        let obstacle = if self.has_failed {
            Some("a write to it has failed; check the disk of data_dir and restart the node")
        } else if self.is_full {
            Some("it is full; reconnect the site or increase isolation.max_journal_size")
        } else {
            None
        };
        let bytes: u64 = self.sizes.values().sum();
        // The newest segment may be almost empty.
        let is_nearly_full = bytes.saturating_sub(SEGMENT_BYTES) >= self.bytes_max / 4 * 3;
        Usage {
            bytes,
            is_nearly_full,
            obstacle,
        }
    }

    /// Makes `accesses` durable. `random_id` identifies the new segment if one is needed.
    pub fn append(&mut self, accesses: &[Access], random_id: u64) -> io::Result<()> {
        self.check_writable()?;
        if let Some(mut active) = self.active.take() {
            let frame = active.chain.extend(&active.name, accesses);
            if active.offset + frame.len() as u64 <= SEGMENT_BYTES {
                return self.write(active, &frame);
            }
        }
        let name = format!("{:016x}-{random_id:016x}{SUFFIX}", self.next_number());
        let mut chain = Chain {
            segment: random_id,
            sequence: 0,
            previous: CHAIN_START,
        };
        let frame = chain.extend(&name, accesses);
        let size_bytes = SEGMENT_BYTES.max(frame.len() as u64);
        self.is_full = self.usage().bytes + size_bytes > self.bytes_max;
        self.check_writable()?;
        let file = self.disk.create(&name, size_bytes)?;
        self.sizes.insert(name.clone(), size_bytes);
        self.write(
            ActiveSegment {
                name,
                file,
                offset: 0,
                chain,
            },
            &frame,
        )
    }

    /// Closes the active segment, and returns the names of all segments, oldest first.
    pub fn close(&mut self) -> Vec<String> {
        self.active = None;
        self.sizes.keys().cloned().collect()
    }

    /// Returns the intact entries of a segment.
    pub fn read(&self, name: &str) -> io::Result<Recovered<JournalEntry>> {
        let mut entries = Vec::new();
        let frames = frame::read_all(self.disk.as_ref(), name)?;
        for payload in frames.items {
            let batch: v1::AuditJournalBatch =
                decode_framed("audit journal", &payload).map_err(io::Error::other)?;
            for message in batch.entries {
                entries.push(JournalEntry::try_from(message).map_err(io::Error::other)?);
            }
        }
        Ok(Recovered {
            items: entries,
            is_damaged: frames.is_damaged,
        })
    }

    /// Removes a closed segment whose entries are all in the audit log.
    pub fn remove(&mut self, name: &str) -> io::Result<()> {
        self.disk.remove(name)?;
        self.sizes.remove(name);
        self.is_full = false;
        // CRASH(isolation.remove): if the segment reappears, it is proposed again, and the catalog
        // ignores the entries that it has already merged.
        crash::point("isolation.remove");
        self.disk.sync_dir()
    }

    fn check_writable(&self) -> io::Result<()> {
        self.usage()
            .obstacle
            .map_or(Ok(()), |obstacle| Err(io::Error::other(obstacle)))
    }

    fn next_number(&self) -> u64 {
        let last = self.sizes.keys().next_back();
        last.and_then(|name| u64::from_str_radix(name.split_once('-')?.0, 16).ok())
            .map_or(0, |number| number.saturating_add(1))
    }

    fn write(&mut self, mut active: ActiveSegment, frame: &[u8]) -> io::Result<()> {
        self.has_failed = true;
        active.file.write_at(active.offset, &[frame])?;
        // CRASH(isolation.append): no response has been sent for these accesses. A torn frame fails
        // its checksum, and a complete one only records accesses that returned no data.
        crash::point("isolation.append");
        active.file.sync_data()?;
        if active.offset == 0 {
            self.disk.sync_dir()?;
        }
        self.has_failed = false;
        active.offset += frame.len() as u64;
        self.active = Some(active);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_model::origin::{Principal, RequestId};
    use pacsvault_simdisk::{OpKind, Options, SimDisk};

    use super::*;

    fn access(time: u64) -> Access {
        Access {
            time: WallMillis(time),
            applied: LogIndex(1),
            origin: Origin::new(Principal::Gateway("main".into()), RequestId::new(1)),
            event: AccessEvent {
                detail: "x".repeat(1_000),
                ..AccessEvent::default()
            },
        }
    }

    fn new_disk() -> Arc<SimDisk> {
        Arc::new(SimDisk::new(Options::default(), 0))
    }

    fn stored_times(disk: SimDisk) -> io::Result<Vec<u64>> {
        let mut segments = Segments::open(Arc::new(disk), u64::MAX)?;
        let mut times = Vec::new();
        for name in segments.close() {
            times.extend(segments.read(&name)?.items.iter().map(|entry| entry.time.0));
        }
        Ok(times)
    }

    #[test]
    fn crash_keeps_every_acknowledged_entry() -> io::Result<()> {
        for seed in 0..48 {
            let disk = new_disk();
            let mut segments = Segments::open(disk.clone(), u64::MAX)?;
            segments.append(&[access(0)], 0)?;
            let merged = segments.close().remove(0);
            disk.crash_at(disk.op_count() + seed % 12);
            let acknowledged: Vec<u64> = (1..=3)
                .filter(|time| segments.append(&[access(*time)], 1).is_ok())
                .collect();
            let is_removed = segments.remove(&merged).is_ok();
            let stored = stored_times(disk.crash(seed))?;
            assert!(
                acknowledged.iter().all(|time| stored.contains(time)),
                "{seed}"
            );
            assert!(!(is_removed && stored.contains(&0)), "{seed}");
        }
        println!("{}isolation.append", crash::CROSSED);
        println!("{}isolation.remove", crash::CROSSED);
        Ok(())
    }

    #[test]
    fn entries_after_a_corrupt_frame_are_recovered() -> io::Result<()> {
        let disk = new_disk();
        let mut segments = Segments::open(disk.clone(), u64::MAX)?;
        segments.append(&[access(1)], 0)?;
        segments.append(&[access(2), access(3)], 0)?;
        let name = segments.close().remove(0);
        assert!(!segments.read(&name)?.is_damaged);
        assert!(disk.flip_bit(&name, 7, 0));
        assert!(segments.read(&name)?.is_damaged);
        assert_eq!(stored_times(disk.restart())?, [2, 3]);
        Ok(())
    }

    #[test]
    fn full_journal_rejects_entries_until_a_segment_is_merged() -> io::Result<()> {
        let mut segments = Segments::open(new_disk(), 2 * SEGMENT_BYTES)?;
        let batch = vec![access(1); 600];
        segments.append(&batch, 1)?;
        segments.append(&batch, 2)?;
        assert!(segments.append(&batch, 3).is_err());
        let oldest = segments.close().remove(0);
        segments.remove(&oldest)?;
        segments.append(&batch, 4)
    }

    #[test]
    fn nearly_full_journal_still_has_space() -> io::Result<()> {
        let mut segments = Segments::open(new_disk(), 4 * SEGMENT_BYTES)?;
        for id in 0..4 {
            assert!(!segments.usage().is_nearly_full);
            segments.close();
            segments.append(&[access(1)], id)?;
        }
        assert!(segments.usage().is_nearly_full);
        segments.append(&[access(2)], 4)
    }

    #[test]
    fn failed_write_stops_the_journal() -> io::Result<()> {
        let disk = new_disk();
        let mut segments = Segments::open(disk.clone(), u64::MAX)?;
        disk.fail(OpKind::Write, 1, io::ErrorKind::Other);
        assert!(segments.append(&[access(1)], 1).is_err());
        assert!(segments.append(&[access(2)], 2).is_err());
        Ok(())
    }
}
