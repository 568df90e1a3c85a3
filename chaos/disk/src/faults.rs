//! What may be made to go wrong with a disk.
//!
//! **Invariants.** Everything here is planned by the harness; a disk left alone fails nothing and lies about nothing.

use std::{collections::BTreeMap, io};

/// Kinds of calls, for faults, the log and the latency hook.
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
    /// `sync_names`.
    SyncNames,
    /// `read_at`; has no number, for it changes nothing.
    Read,
}

/// A write that is reported done, and is not.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteLie {
    /// It lands at another place of the same file, over what is there.
    Misdirected,
    /// It lands nowhere. What was at its place before stays.
    Lost,
    /// Readers see it until the machine's cache is gone, with the process or the power; the medium never gets it.
    OnlyCached,
}

/// How long a region that was synced reads as it was before that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stale {
    /// Until [`SimDisk::end_stale_reads`](crate::SimDisk::end_stale_reads), or a crash or restart.
    ForAWhile,
    /// For ever: the medium has fallen back.
    ForEver,
}

/// Of what the process that uses a disk is short. The disk is not to blame, and all disks of the process meet it together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lack {
    /// File descriptors: no file is opened or made.
    Descriptors,
    /// Memory: every other call is refused, whatever it is, but a sync of bytes. Bytes that were to be written may be there in part.
    Memory,
}

/// A planned fault that struck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strike {
    /// A call of this kind failed.
    Failed(OpKind),
    /// A write was lied about.
    Lied(WriteLie),
    /// A write was refused for want of room.
    Full,
    /// A call was refused for want of something that is not the disk's.
    Refused(Lack),
    /// The power failed during a call.
    PowerLost,
    /// A read got bytes of another place.
    Misread,
}

/// What will go wrong.
#[derive(Default)]
pub(crate) struct Faults {
    pub(crate) crash_at: Option<u64>,
    /// The write to be lied about: countdown, and how.
    pub(crate) lie: Option<(u64, WriteLie)>,
    /// Writes lied about so far.
    pub(crate) lies: u64,
    /// Kind to countdown: 1 fails the next one.
    pub(crate) fail: BTreeMap<OpKind, (u64, io::ErrorKind)>,
    /// What the process lacks.
    pub(crate) lack: Option<Lack>,
    /// Writes into files fail for want of room, as on a thin volume.
    pub(crate) thin_full: bool,
}

/// Whether a call takes a file descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opens {
    AFile,
    Nothing,
}

/// Where a write lands that is lied about.
pub(crate) enum Landing {
    At(u64),
    Nowhere,
    Cache,
}
