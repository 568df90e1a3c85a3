//! The faults that can be injected into a simulated disk.
//!
//! The test harness schedules every fault. A disk never injects one on its own.

use std::{collections::BTreeMap, io};

/// The kind of a disk call, as used by fault injection, the operation log and the latency hook.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpKind {
    /// `create`.
    Create,
    /// `write_at`.
    Write,
    /// `sync_data`.
    Sync,
    /// `rename`.
    Rename,
    /// `remove`.
    Remove,
    /// `sync_dir`.
    SyncDir,
    /// `read_at`. Reads are not numbered, because they do not change the disk.
    Read,
}

/// A fault in which a write reports success but does not reach its destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SilentWriteFault {
    /// The data overwrites a different position in the same file.
    Misdirected,
    /// The data is dropped, and the previous contents remain.
    Lost,
    /// The data never reaches the medium. Readers see it until a restart or a power failure drops
    /// the cache.
    OnlyCached,
}

/// How long a sector keeps returning the contents it had before its last sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleDuration {
    /// Until [`SimDisk::end_stale_reads`](crate::SimDisk::end_stale_reads), or a crash or restart.
    Temporary,
    /// The medium itself has reverted to the old contents.
    Permanent,
}

/// A resource that the process has exhausted. A shortage is not a disk failure, and it affects all
/// disks of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResourceShortage {
    /// File descriptors: creating, opening and listing files fail.
    Descriptors,
    /// Memory: calls fail with a probability of one half, except for `sync_data` and `len`. A
    /// failed write may still be partly persisted.
    Memory,
}

/// An injected fault that has taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFaultEvent {
    /// A call of this kind failed.
    Failed(OpKind),
    /// A write was silently lost, misdirected or only cached.
    SilentWrite(SilentWriteFault),
    /// A write failed because the thin-provisioned volume is full.
    Full,
    /// A call failed because of a resource shortage in the process.
    Shortage(ResourceShortage),
    /// The power failed during a call.
    PowerLost,
    /// A read returned data from the wrong sector.
    MisdirectedRead,
}

/// The faults that are scheduled or active on one disk.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) crash_at: Option<u64>,
    /// The number of writes until the next silent fault, and the fault to apply.
    pub(crate) write_fault: Option<(u64, SilentWriteFault)>,
    /// The number of silent write faults so far.
    pub(crate) write_fault_count: u64,
    /// For each kind of call, a countdown and the error to return. A countdown of 1 fails the next
    /// call.
    pub(crate) failures: BTreeMap<OpKind, (u64, io::ErrorKind)>,
    pub(crate) shortage: Option<ResourceShortage>,
    /// Whether writes fail as they do on a full thin-provisioned volume.
    pub(crate) thin_full: bool,
    /// Whether every read fails.
    pub(crate) unreadable: bool,
    pub(crate) read_only: bool,
}

/// Whether a call needs a new file descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DescriptorUse {
    Required,
    NotRequired,
}

/// Where the data of a write ends up after a silent fault.
pub(crate) enum WriteDestination {
    Offset(u64),
    Dropped,
    Cache,
}
