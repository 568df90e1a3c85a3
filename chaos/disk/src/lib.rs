//! An in-memory disk that simulates crashes and hardware faults.
//!
//! For each file, [`SimDisk`] tracks which data is durable and which has only been written. After a
//! crash, a seed determines how much of the unsynced data survives.
//!
//! # Invariants
//!
//! - Data covered by a successful `sync_data`, and directory entries covered by a successful
//!   `sync_dir`, survive every crash, unless an injected fault such as a failed sync or a lost
//!   write has affected them. Nothing else is guaranteed: each unsynced write is independently
//!   kept, lost or torn, in any order, and each unsynced directory change is independently kept or
//!   lost.
//! - A sector is [`SECTOR_BYTES`] long. If [`Options::torn_unit_bytes`] is smaller, a write can
//!   also tear within a sector.
//! - The same calls, options and seeds produce the same bytes. The disk uses no clock, global
//!   randomness or hash maps.
//! - Silent faults occur only when a test injects them, for example with
//!   [`SimDisk::inject_write_fault`], [`SimDisk::read_stale_at`] or
//!   [`SimDisk::misdirect_reads_at`].
//! - Files are sparse. Creating a large file or writing zeros allocates no sectors.
//!
//! # Enumerating crash points
//!
//! Mutating calls are numbered from 1, and [`SimDisk::crash_at`] cuts the power *during* the call
//! with a given number. To test every crash point, run the workload once and read
//! [`SimDisk::op_count`]. Then repeat the workload for each number, and call [`SimDisk::crash`]
//! after each run.

mod faults;
mod file;
pub mod kv;
mod random;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, io, sync::Arc};

use pacsvault_ports::disk::{Disk, DiskFile, DiskSpace};
use parking_lot::{Mutex, MutexGuard};

use crate::{
    faults::{DescriptorUse, Faults, WriteDestination},
    file::Inode,
    random::Random,
};
pub use crate::{
    faults::{DiskFaultEvent, OpKind, ResourceShortage, SilentWriteFault, StaleDuration},
    file::SECTOR_BYTES,
};

/// Maximum length of the operation log. When the log is full, its older half is discarded.
const LOG_ENTRIES_MAX: usize = 4096;
/// The Linux error number for "Input/output error".
const EIO: i32 = 5;
/// The Linux error number for "Too many open files".
const EMFILE: i32 = 24;
/// The Linux error number for "Cannot allocate memory".
const ENOMEM: i32 = 12;

/// A log entry for one mutating call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// The sequence number of the call, starting at 1.
    pub number: u64,
    pub kind: OpKind,
    /// The name with which the file was opened or created. Empty for `sync_dir`.
    pub name: String,
    /// Bytes written or allocated.
    pub bytes: u64,
}

/// Receives the kind and the size in bytes of each call. It may block or advance a simulated clock.
pub type LatencyHook = Arc<dyn Fn(OpKind, u64) + Send + Sync>;

/// Receives each injected fault when it takes effect. The disk may be locked, so the hook must not
/// call it.
pub type FaultHook = Arc<dyn Fn(DiskFaultEvent) + Send + Sync>;

/// The properties of a simulated disk.
#[derive(Clone)]
pub struct Options {
    /// The maximum total size of all files. It is enforced only when a file is created.
    pub capacity_bytes: u64,
    /// The smallest unit at which an unsynced write can tear. Must divide [`SECTOR_BYTES`].
    pub torn_unit_bytes: usize,
    /// Called before each read or mutating call.
    pub latency: Option<LatencyHook>,
    /// Called when an injected fault takes effect.
    pub on_fault: Option<FaultHook>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            capacity_bytes: 1 << 40,
            torn_unit_bytes: SECTOR_BYTES,
            latency: None,
            on_fault: None,
        }
    }
}

/// A change to the directory, which becomes durable at the next `sync_dir`.
enum DirectoryOp {
    Link(String, Arc<Inode>),
    Rename(String, String, Arc<Inode>),
    Unlink(String, Arc<Inode>),
}

struct State {
    /// The directory as the running process sees it.
    names: BTreeMap<String, Arc<Inode>>,
    /// The directory entries that survive any crash.
    durable: BTreeMap<String, Arc<Inode>>,
    /// Unsynced directory changes, oldest first.
    pending: Vec<DirectoryOp>,
    op_count: u64,
    log: Vec<Op>,
    faults: Faults,
    random: Random,
    /// Whether the disk has lost power or was replaced by a restart. All I/O then fails.
    dead: bool,
}

struct Shared {
    options: Options,
    state: Mutex<State>,
}

/// Text that occurs in the messages of simulated I/O errors.
pub const SIMULATED: &str = "simulated";
/// Text that occurs in errors caused by a [`ResourceShortage`]. These are raw OS errors, so they do
/// not contain [`SIMULATED`].
pub const OS_ERROR: &str = "os error";
/// The prefix of the error message of a failure injected with [`SimDisk::fail`].
pub const FAILURE: &str = "simulated failure";

/// A simulated disk. Clones share the same state.
#[derive(Clone)]
pub struct SimDisk {
    shared: Arc<Shared>,
}

fn power_lost() -> io::Error {
    io::Error::other("simulated power loss")
}

fn disk_full() -> io::Error {
    io::Error::new(io::ErrorKind::StorageFull, "simulated disk is full")
}

impl SimDisk {
    /// Creates an empty disk. `seed` drives the random effects of injected faults, such as which
    /// data a failed sync persists.
    pub fn new(options: Options, seed: u64) -> Self {
        assert!(
            options.torn_unit_bytes > 0 && SECTOR_BYTES.is_multiple_of(options.torn_unit_bytes),
            "torn_unit_bytes must divide the sector size"
        );
        Self::with_files(options, BTreeMap::new(), Random::new(seed))
    }

    fn with_files(options: Options, files: BTreeMap<String, Arc<Inode>>, random: Random) -> Self {
        let state = State {
            names: files.clone(),
            durable: files,
            pending: Vec::new(),
            op_count: 0,
            log: Vec::new(),
            faults: Faults::default(),
            random,
            dead: false,
        };
        Self {
            shared: Arc::new(Shared {
                options,
                state: Mutex::new(state),
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    /// Simulates a power failure and returns the disk as it is found afterward.
    ///
    /// `seed` determines whether each unsynced change is kept, lost or torn. All further I/O on the
    /// old disk fails.
    pub fn crash(&self, seed: u64) -> Self {
        let crashed_disk = self.after_power_loss(seed, self.shared.options.clone());
        let mut state = self.state();
        state.dead = true;
        state.names.clear();
        state.durable.clear();
        state.pending.clear();
        crashed_disk
    }

    /// Returns a copy of the disk as a power failure would leave it now, without affecting this
    /// disk.
    ///
    /// Durability checks use the copy. It does not call the latency or fault hooks.
    pub fn crash_image(&self, seed: u64) -> Self {
        self.after_power_loss(
            seed,
            Options {
                latency: None,
                on_fault: None,
                ..self.shared.options.clone()
            },
        )
    }

    fn after_power_loss(&self, seed: u64, options: Options) -> Self {
        let mut random = Random::new(seed);
        let state = self.state();
        let mut names = state.durable.clone();
        for op in &state.pending {
            if random.chance(1, 2) {
                apply(&mut names, op.duplicate());
            }
        }
        let torn_unit_bytes = self.shared.options.torn_unit_bytes;
        // An inode can have two names if only some directory changes survived. Both names must
        // refer to the same crashed inode.
        let mut crashed: Vec<(Arc<Inode>, Arc<Inode>)> = Vec::new();
        let mut files = BTreeMap::new();
        for (name, inode) in names {
            let survivor = match crashed.iter().find(|(old, _)| Arc::ptr_eq(old, &inode)) {
                Some((_, survivor)) => survivor.clone(),
                None => {
                    let survivor = Arc::new(inode.crash(&mut random, torn_unit_bytes));
                    crashed.push((inode, survivor.clone()));
                    survivor
                }
            };
            files.insert(name, survivor);
        }
        drop(state);
        Self::with_files(options, files, random)
    }

    /// Simulates a process crash without a power failure, and returns the disk as the next process
    /// finds it.
    ///
    /// Unsynced data remains readable, but a later [`SimDisk::crash`] can still lose it. Call
    /// numbers and scheduled faults carry over, except for a resource shortage. All further I/O on
    /// the old disk fails.
    pub fn restart(&self) -> Self {
        let mut state = self.state();
        state.dead = true;
        let random = state.random.clone();
        let next = Self::with_files(self.shared.options.clone(), BTreeMap::new(), random);
        {
            let mut next_state = next.state();
            next_state.names = std::mem::take(&mut state.names);
            next_state.durable = std::mem::take(&mut state.durable);
            next_state.pending = std::mem::take(&mut state.pending);
            next_state.faults = Faults {
                shortage: None,
                ..std::mem::take(&mut state.faults)
            };
            next_state.op_count = state.op_count;
            next_state.log = std::mem::take(&mut state.log);
            // Copy the inodes so that file handles of the old process can no longer reach them.
            let mut copies: Vec<(Arc<Inode>, Arc<Inode>)> = Vec::new();
            let mut copy =
                |inode: &Arc<Inode>| match copies.iter().find(|(old, _)| Arc::ptr_eq(old, inode)) {
                    Some((_, new)) => new.clone(),
                    None => {
                        let new = Arc::new(inode.duplicate());
                        copies.push((inode.clone(), new.clone()));
                        new
                    }
                };
            next_state
                .names
                .values_mut()
                .for_each(|inode| *inode = copy(inode));
            next_state
                .durable
                .values_mut()
                .for_each(|inode| *inode = copy(inode));
            for op in &mut next_state.pending {
                let (DirectoryOp::Link(_, inode)
                | DirectoryOp::Rename(_, _, inode)
                | DirectoryOp::Unlink(_, inode)) = op;
                *inode = copy(inode);
            }
        }
        next
    }

    /// Returns the number of mutating calls so far, including those that failed.
    pub fn op_count(&self) -> u64 {
        self.state().op_count
    }

    /// Returns the most recent mutating calls, oldest first.
    pub fn log(&self) -> Vec<Op> {
        self.state().log.clone()
    }

    /// Returns whether this disk has lost power or was replaced by [`SimDisk::restart`].
    pub fn is_dead(&self) -> bool {
        self.state().dead
    }

    /// Returns the approximate memory used by file contents: the visible nonzero sectors plus the
    /// sectors of unsynced writes.
    pub fn resident_bytes(&self) -> u64 {
        self.state()
            .names
            .values()
            .map(|inode| inode.resident_bytes())
            .sum()
    }

    /// Numbers and logs a call. Returns `Ok(false)` if the power fails during this call, and an
    /// error if it has already failed.
    fn begin_op(
        &self,
        state: &mut State,
        kind: OpKind,
        name: &str,
        bytes: u64,
    ) -> io::Result<bool> {
        if state.dead {
            return Err(power_lost());
        }
        if kind != OpKind::Read {
            state.op_count += 1;
            if state.log.len() >= LOG_ENTRIES_MAX {
                state.log.drain(..LOG_ENTRIES_MAX / 2);
            }
            state.log.push(Op {
                number: state.op_count,
                kind,
                name: name.to_owned(),
                bytes,
            });
            if state
                .faults
                .crash_at
                .is_some_and(|crash_number| state.op_count >= crash_number)
            {
                state.dead = true;
                self.report_fault(DiskFaultEvent::PowerLost);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Performs a rename or a removal. `build_op` validates the request and returns the change to
    /// apply.
    fn change_directory(
        &self,
        kind: OpKind,
        name: &str,
        build_op: impl FnOnce(&State) -> io::Result<DirectoryOp>,
    ) -> io::Result<()> {
        self.simulate_latency(kind, 0);
        let mut state = self.state();
        let has_power = self.begin_op(&mut state, kind, name, 0)?;
        self.check_shortage(&mut state, DescriptorUse::NotRequired)?;
        if let Some(error) = self.take_injected_error(&mut state, kind) {
            return Err(error);
        }
        let op = build_op(&state)?;
        apply(&mut state.names, op.duplicate());
        state.pending.push(op);
        if has_power { Ok(()) } else { Err(power_lost()) }
    }

    fn simulate_latency(&self, kind: OpKind, bytes: u64) {
        if let Some(latency) = &self.shared.options.latency {
            latency(kind, bytes);
        }
    }

    fn report_fault(&self, event: DiskFaultEvent) {
        if let Some(on_fault) = &self.shared.options.on_fault {
            on_fault(event);
        }
    }

    fn new_handle(&self, name: &str, inode: Arc<Inode>) -> Arc<dyn DiskFile> {
        Arc::new(FileHandle {
            disk: self.clone(),
            name: name.to_owned(),
            inode,
        })
    }
}

/// Fault injection.
impl SimDisk {
    /// Cuts the power during mutating call `number`. That call and all later calls fail, and
    /// [`SimDisk::crash`] determines whether its effect survives.
    pub fn crash_at(&self, number: u64) {
        self.state().faults.crash_at = Some(number);
    }

    /// Makes the `nth` call of `kind` from now fail once with `error`. The next call is number 1.
    ///
    /// After a failed write or sync, an arbitrary part of the written data survives a crash. A
    /// later successful sync does not persist the data that a failed sync dropped.
    pub fn fail(&self, kind: OpKind, nth: u64, error: io::ErrorKind) {
        assert!(nth >= 1, "nth starts at 1");
        self.state().faults.failures.insert(kind, (nth, error));
    }

    /// Cancels all scheduled failures. The effects of past failures remain.
    pub fn cancel_failures(&self) {
        self.state().faults.failures.clear();
    }

    /// Starts or ends a resource shortage. A restart or crash also ends it.
    pub fn set_shortage(&self, shortage: Option<ResourceShortage>) {
        self.state().faults.shortage = shortage;
    }

    /// Returns an OS error if the current resource shortage affects this call.
    fn check_shortage(&self, state: &mut State, descriptor_use: DescriptorUse) -> io::Result<()> {
        let (shortage, errno) = match state.faults.shortage {
            Some(shortage @ ResourceShortage::Descriptors)
                if descriptor_use == DescriptorUse::Required =>
            {
                (shortage, EMFILE)
            }
            Some(shortage @ ResourceShortage::Memory) if state.random.chance(1, 2) => {
                (shortage, ENOMEM)
            }
            Some(_) | None => return Ok(()),
        };
        self.report_fault(DiskFaultEvent::Shortage(shortage));
        Err(io::Error::from_raw_os_error(errno))
    }

    /// Sets whether every read fails with `EIO`, as it does while a controller resets.
    pub fn set_unreadable(&self, unreadable: bool) {
        self.state().faults.unreadable = unreadable;
    }

    /// Sets whether every modification fails without an effect, as on a read-only file system.
    pub fn set_read_only(&self, read_only: bool) {
        self.state().faults.read_only = read_only;
    }

    /// Sets whether writes to existing files fail with `StorageFull`, as they do when a
    /// thin-provisioned volume runs out of space.
    pub fn set_thin_full(&self, thin_full: bool) {
        self.state().faults.thin_full = thin_full;
    }

    /// Makes the `nth` write from now report success although it is lost, misdirected or only
    /// cached.
    ///
    /// If the fault cannot apply to that write, for example because the file is too short for a
    /// misdirected write, the write succeeds and the fault applies to the next one.
    pub fn inject_write_fault(&self, nth: u64, fault: SilentWriteFault) {
        assert!(nth >= 1, "nth starts at 1");
        self.state().faults.write_fault = Some((nth, fault));
    }

    /// Cancels a scheduled silent write fault. The effects of past faults remain.
    pub fn cancel_write_fault(&self) {
        self.state().faults.write_fault = None;
    }

    /// Returns the number of silent write faults that have taken effect.
    pub fn write_fault_count(&self) -> u64 {
        self.state().faults.write_fault_count
    }

    /// Returns whether readers still see data from a [`SilentWriteFault::OnlyCached`] fault. No
    /// read can detect that fault until the cache is dropped.
    pub fn has_cache_only_data(&self) -> bool {
        self.state()
            .names
            .values()
            .any(|inode| inode.has_cache_only_data())
    }

    /// Makes the sector at `offset` of `name` return the contents it had before its last sync.
    ///
    /// Returns `false` if the file does not exist, the sector has unsynced writes, or its contents
    /// would not change.
    pub fn read_stale_at(&self, name: &str, offset: u64, duration: StaleDuration) -> bool {
        let sector = offset / SECTOR_BYTES as u64;
        self.state()
            .names
            .get(name)
            .is_some_and(|inode| inode.make_stale(sector, duration == StaleDuration::Permanent))
    }

    /// Redirects reads of the sector at `offset` of `name` to the sector at `source_offset`, like a
    /// mispositioned disk head.
    ///
    /// Rewriting the sector does not end the fault. It lasts until [`SimDisk::end_stale_reads`], a
    /// crash or a restart. Returns `false` if the file or either sector does not exist, or if both
    /// sectors have the same contents.
    pub fn misdirect_reads_at(&self, name: &str, offset: u64, source_offset: u64) -> bool {
        let sector = |offset: u64| offset / SECTOR_BYTES as u64;
        self.state()
            .names
            .get(name)
            .is_some_and(|inode| inode.misdirect_reads(sector(offset), sector(source_offset)))
    }

    /// Ends all temporary stale reads and all misdirected reads.
    pub fn end_stale_reads(&self) {
        self.state()
            .names
            .values()
            .for_each(|inode| inode.clear_read_faults());
    }

    /// Injects a latent sector error: reads of the sector at `offset` of `name` fail until it is
    /// rewritten.
    ///
    /// The error persists across crashes and restarts. Returns `false` if the file does not exist.
    pub fn fail_reads_at(&self, name: &str, offset: u64) -> bool {
        self.state()
            .names
            .get(name)
            .map(|inode| inode.make_unreadable(offset / SECTOR_BYTES as u64))
            .is_some()
    }

    /// Returns whether the sector at `offset` of `name` contains nonzero data, which makes it a
    /// useful target for corruption.
    pub fn is_written_at(&self, name: &str, offset: u64) -> bool {
        self.state()
            .names
            .get(name)
            .is_some_and(|inode| inode.is_written(offset / SECTOR_BYTES as u64))
    }

    /// Simulates bit rot by durably flipping `bit` (0 to 7) of the byte at `offset` of `name`.
    /// Returns `false` if that byte does not exist.
    pub fn flip_bit(&self, name: &str, offset: u64, bit: u8) -> bool {
        self.state()
            .names
            .get(name)
            .is_some_and(|inode| inode.flip_bit(offset, bit))
    }

    /// Applies the scheduled silent fault to this write if the fault is due, and returns where the
    /// data ends up.
    fn take_write_fault(
        &self,
        state: &mut State,
        offset: u64,
        len: u64,
        file_len: u64,
    ) -> Option<WriteDestination> {
        let (remaining, fault) = state.faults.write_fault.as_mut()?;
        *remaining = remaining.saturating_sub(1);
        if *remaining > 0 || len == 0 {
            return None;
        }
        let destination = match fault {
            SilentWriteFault::Lost => WriteDestination::Dropped,
            SilentWriteFault::OnlyCached => WriteDestination::Cache,
            SilentWriteFault::Misdirected => {
                // A misdirected write is displaced by a whole number of sectors.
                let sector_bytes = SECTOR_BYTES as u64;
                let sector_offset = offset % sector_bytes;
                let position_count = file_len.checked_sub(sector_offset + len)? / sector_bytes + 1;
                let position = state.random.next() % position_count;
                let wrong_position = if position == offset / sector_bytes {
                    (position + 1) % position_count
                } else {
                    position
                };
                (wrong_position != offset / sector_bytes).then_some(WriteDestination::Offset(
                    wrong_position * sector_bytes + sector_offset,
                ))?
            }
        };
        let fault = *fault;
        state.faults.write_fault = None;
        state.faults.write_fault_count += 1;
        self.report_fault(DiskFaultEvent::SilentWrite(fault));
        Some(destination)
    }

    /// Returns the injected error for this call if one is due.
    fn take_injected_error(&self, state: &mut State, kind: OpKind) -> Option<io::Error> {
        if state.faults.read_only && kind != OpKind::Read {
            let message = format!("{FAILURE} of {kind:?}");
            return Some(io::Error::new(io::ErrorKind::ReadOnlyFilesystem, message));
        }
        let (remaining, error) = state.faults.failures.get_mut(&kind)?;
        *remaining -= 1;
        if *remaining > 0 {
            return None;
        }
        let error = *error;
        state.faults.failures.remove(&kind);
        self.report_fault(DiskFaultEvent::Failed(kind));
        Some(io::Error::new(error, format!("{FAILURE} of {kind:?}")))
    }
}

impl DirectoryOp {
    fn duplicate(&self) -> Self {
        match self {
            Self::Link(name, inode) => Self::Link(name.clone(), inode.clone()),
            Self::Rename(from, to, inode) => Self::Rename(from.clone(), to.clone(), inode.clone()),
            Self::Unlink(name, inode) => Self::Unlink(name.clone(), inode.clone()),
        }
    }
}

/// Applies `op` even if an earlier change that it depends on was lost, because directory changes
/// persist independently.
fn apply(names: &mut BTreeMap<String, Arc<Inode>>, op: DirectoryOp) {
    match op {
        DirectoryOp::Link(name, inode) => {
            names.insert(name, inode);
        }
        DirectoryOp::Rename(from, to, inode) => {
            if names
                .get(&from)
                .is_some_and(|current| Arc::ptr_eq(current, &inode))
            {
                names.remove(&from);
            }
            names.insert(to, inode);
        }
        DirectoryOp::Unlink(name, inode) => {
            if names
                .get(&name)
                .is_some_and(|current| Arc::ptr_eq(current, &inode))
            {
                names.remove(&name);
            }
        }
    }
}

impl Disk for SimDisk {
    fn create(&self, name: &str, len_bytes: u64) -> io::Result<Arc<dyn DiskFile>> {
        self.simulate_latency(OpKind::Create, len_bytes);
        let mut state = self.state();
        let has_power = self.begin_op(&mut state, OpKind::Create, name, len_bytes)?;
        self.check_shortage(&mut state, DescriptorUse::Required)?;
        if let Some(error) = self.take_injected_error(&mut state, OpKind::Create) {
            return Err(error);
        }
        if state.names.contains_key(name) {
            return Err(io::Error::new(
                io::ErrorKind::AlreadyExists,
                format!("{name} exists"),
            ));
        }
        let used_bytes: u64 = state.names.values().map(|inode| inode.len()).sum();
        if used_bytes.saturating_add(len_bytes) > self.shared.options.capacity_bytes {
            return Err(disk_full());
        }
        let inode = Arc::new(Inode::new(len_bytes));
        state.names.insert(name.to_owned(), inode.clone());
        state
            .pending
            .push(DirectoryOp::Link(name.to_owned(), inode.clone()));
        if has_power {
            Ok(self.new_handle(name, inode))
        } else {
            Err(power_lost())
        }
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state();
        if state.dead {
            return Err(power_lost());
        }
        self.check_shortage(&mut state, DescriptorUse::Required)?;
        let inode = state
            .names
            .get(name)
            .cloned()
            .ok_or_else(|| not_found(name))?;
        inode.evict_dropped_writes();
        Ok(self.new_handle(name, inode))
    }

    fn list_files(&self) -> io::Result<Vec<String>> {
        let mut state = self.state();
        if state.dead {
            return Err(power_lost());
        }
        self.check_shortage(&mut state, DescriptorUse::Required)?;
        Ok(state.names.keys().cloned().collect())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change_directory(OpKind::Rename, from, |state| {
            let inode = state
                .names
                .get(from)
                .cloned()
                .ok_or_else(|| not_found(from))?;
            Ok(DirectoryOp::Rename(from.to_owned(), to.to_owned(), inode))
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change_directory(OpKind::Remove, name, |state| {
            let inode = state
                .names
                .get(name)
                .cloned()
                .ok_or_else(|| not_found(name))?;
            Ok(DirectoryOp::Unlink(name.to_owned(), inode))
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.simulate_latency(OpKind::SyncDir, 0);
        let mut state = self.state();
        if !self.begin_op(&mut state, OpKind::SyncDir, "", 0)? {
            return Err(power_lost());
        }
        self.check_shortage(&mut state, DescriptorUse::NotRequired)?;
        if let Some(error) = self.take_injected_error(&mut state, OpKind::SyncDir) {
            // The changes stay pending. A file system commits its journal in order, so no later
            // sync succeeds without them.
            return Err(error);
        }
        for op in std::mem::take(&mut state.pending) {
            apply(&mut state.durable, op);
        }
        Ok(())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let mut state = self.state();
        if state.dead {
            return Err(power_lost());
        }
        self.check_shortage(&mut state, DescriptorUse::NotRequired)?;
        let used_bytes: u64 = state.names.values().map(|inode| inode.len()).sum();
        let total_bytes = self.shared.options.capacity_bytes;
        let free_bytes = if state.faults.thin_full {
            0
        } else {
            total_bytes.saturating_sub(used_bytes)
        };
        Ok(DiskSpace {
            file_system: None,
            total_bytes,
            free_bytes,
        })
    }
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"))
}

struct FileHandle {
    disk: SimDisk,
    name: String,
    inode: Arc<Inode>,
}

impl DiskFile for FileHandle {
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.disk
            .simulate_latency(OpKind::Read, buffer.len() as u64);
        {
            let mut state = self.disk.state();
            self.disk
                .begin_op(&mut state, OpKind::Read, &self.name, 0)?;
            self.disk
                .check_shortage(&mut state, DescriptorUse::NotRequired)?;
            if state.faults.unreadable {
                return Err(io::Error::from_raw_os_error(EIO));
            }
            if let Some(error) = self.disk.take_injected_error(&mut state, OpKind::Read) {
                return Err(error);
            }
        }
        if self.inode.read(offset, buffer)? {
            self.disk.report_fault(DiskFaultEvent::MisdirectedRead);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, parts: &[&[u8]]) -> io::Result<()> {
        let len = parts.iter().map(|part| part.len() as u64).sum();
        self.disk.simulate_latency(OpKind::Write, len);
        let mut state = self.disk.state();
        let has_power = self
            .disk
            .begin_op(&mut state, OpKind::Write, &self.name, len)?;
        if state.faults.thin_full {
            self.disk.report_fault(DiskFaultEvent::Full);
            return Err(disk_full());
        }
        let shortage_error = self
            .disk
            .check_shortage(&mut state, DescriptorUse::NotRequired)
            .err();
        let error =
            shortage_error.or_else(|| self.disk.take_injected_error(&mut state, OpKind::Write));
        let destination = if has_power && error.is_none() {
            self.disk
                .take_write_fault(&mut state, offset, len, self.inode.len())
        } else {
            None
        };
        match destination {
            None if state.faults.read_only => {}
            // A write that fails or is interrupted by a power failure may still reach the disk, in
            // whole or in part.
            None => self.inode.write(offset, parts),
            Some(WriteDestination::Offset(wrong_offset)) => self.inode.write(wrong_offset, parts),
            Some(WriteDestination::Dropped) => {}
            Some(WriteDestination::Cache) => self.inode.write_cache(offset, parts),
        }
        match error {
            Some(error) => Err(error),
            None if has_power => Ok(()),
            None => Err(power_lost()),
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.disk.simulate_latency(OpKind::Sync, 0);
        let mut state = self.disk.state();
        if !self
            .disk
            .begin_op(&mut state, OpKind::Sync, &self.name, 0)?
        {
            return Err(power_lost());
        }
        if let Some(error) = self.disk.take_injected_error(&mut state, OpKind::Sync) {
            let torn_unit_bytes = self.disk.shared.options.torn_unit_bytes;
            self.inode.fail_sync(&mut state.random, torn_unit_bytes);
            return Err(error);
        }
        self.inode.sync();
        Ok(())
    }

    /// Models the effect of a hole on the contents, which is that of an unsynced write of zeros.
    fn punch_hole(&self, offset: u64, len_bytes: u64) -> io::Result<()> {
        let zeros = vec![0; usize::try_from(len_bytes).map_err(io::Error::other)?];
        self.write_at(offset, &[&zeros])
    }

    fn is_destroyed(&self) -> bool {
        let state = self.disk.state();
        !state.dead
            && !state
                .names
                .values()
                .any(|inode| Arc::ptr_eq(inode, &self.inode))
    }

    fn len(&self) -> io::Result<u64> {
        if self.disk.is_dead() {
            Err(power_lost())
        } else {
            Ok(self.inode.len())
        }
    }
}
