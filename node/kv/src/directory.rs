//! Manages the store's directory: the lock, the `CURRENT` pointer to the active generation (the
//! RocksDB database that contains the data), and the removal of leftover files.
//!
//! # Invariants
//!
//! - Only the process that holds the lock modifies the directory's contents.
//! - [`Directory::write_pointer`] is the only operation that changes which generation is active.
//! - Cleanup removes only unreferenced files.

use std::{
    fs::{self, File, TryLockError},
    io::{self, ErrorKind, Write},
    path::{Path, PathBuf},
};

use pacsvault_ports::{crash, kv::KvError};
use pacsvault_runtime::files::FileLock;

use crate::error::{kv_error, step_failed};

const CURRENT: &str = "CURRENT";
const CURRENT_TEMP: &str = "CURRENT.part";
const LOCK: &str = "LOCK";
const PROBE: &str = "PROBE";
const CHECKPOINTS: &str = "checkpoints";
const INCOMING: &str = "incoming";
const CREATING_PREFIX: &str = "creating ";
const STEP: &str = "opening the store directory";

/// The parsed content of the `CURRENT` file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pointer {
    /// There is no `CURRENT` file, because the directory is new.
    Absent,
    /// Creation of the first generation has started but not finished. No write to it was ever
    /// acknowledged.
    Creating(u64),
    /// This generation contains the store's data.
    Active(u64),
}

/// The directory of one store, locked by this process.
pub(crate) struct Directory {
    path: PathBuf,
    _lock: FileLock,
}

impl Directory {
    /// Creates the directory if necessary, and locks it until the returned value is dropped.
    pub(crate) fn open(path: &Path) -> Result<Self, KvError> {
        fs::create_dir_all(path.join(CHECKPOINTS)).map_err(step_failed(STEP))?;
        fs::create_dir_all(path.join(INCOMING)).map_err(step_failed(STEP))?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(LOCK));
        let lock = lock.map_err(step_failed(STEP))?;
        let lock = FileLock::try_acquire(lock).map_err(|error| match error {
            TryLockError::WouldBlock => kv_error(
                STEP,
                format!("{} is in use by another process", path.display()),
            ),
            TryLockError::Error(error) => step_failed(STEP)(error),
        })?;
        sync_dir(path).map_err(step_failed(STEP))?;
        if let Some(parent) = path
            .parent()
            .filter(|parent| !parent.as_os_str().is_empty())
        {
            sync_dir(parent).map_err(step_failed(STEP))?;
        }
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
        })
    }

    /// Like [`Directory::open`], but requires an existing store. An empty or missing directory is
    /// an error and is not modified.
    pub(crate) fn reopen(path: &Path) -> Result<Self, KvError> {
        match path.join(CURRENT).try_exists() {
            Ok(true) => Self::open(path),
            Ok(false) => Err(missing_store_error(path)),
            Err(error) => Err(step_failed(STEP)(error)),
        }
    }

    pub(crate) fn generation_path(&self, number: u64) -> PathBuf {
        self.path.join(format!("gen-{number:08}"))
    }

    pub(crate) fn checkpoint_path(&self, number: u64) -> PathBuf {
        self.path.join(CHECKPOINTS).join(number.to_string())
    }

    /// Returns the directory that receives the files of installation `id`. An ID is arbitrary text,
    /// so the directory is named after its digest.
    pub(crate) fn incoming_path(&self, id: &str) -> PathBuf {
        self.path
            .join(INCOMING)
            .join(blake3::hash(id.as_bytes()).to_hex().as_str())
    }

    pub(crate) fn read_pointer(&self) -> Result<Pointer, KvError> {
        let text = match fs::read(self.path.join(CURRENT)) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.check_no_generations();
            }
            Err(error) => return Err(step_failed(STEP)(error)),
        };
        let parse_number = |text: &str| text.strip_suffix('\n')?.strip_prefix("gen-")?.parse().ok();
        let pointer = match text.strip_prefix(CREATING_PREFIX) {
            Some(text) => parse_number(text).map(Pointer::Creating),
            None => parse_number(&text).map(Pointer::Active),
        };
        pointer.ok_or_else(|| KvError {
            step: STEP,
            message: format!("the {CURRENT} file is corrupt (content: {text:?})"),
            is_corruption: true,
        })
    }

    /// Writes and syncs the probe file. The file is never read, so a crash can leave it in any
    /// state. It is overwritten in place, which needs no free space.
    pub(crate) fn probe(&self) -> Result<(), KvError> {
        let write = || {
            let mut file = File::options()
                .create(true)
                .truncate(false)
                .write(true)
                .open(self.path.join(PROBE))?;
            file.write_all(PROBE.as_bytes())?;
            file.sync_data()
        };
        write().map_err(step_failed("probing the disk"))
    }

    /// Handles a missing `CURRENT` file. This is an error if any generation exists, because
    /// starting with an empty store would lose acknowledged writes.
    fn check_no_generations(&self) -> Result<Pointer, KvError> {
        match self.generations()?.first() {
            None => Ok(Pointer::Absent),
            Some(_) => Err(kv_error(
                STEP,
                format!("the directory contains data but no {CURRENT} file"),
            )),
        }
    }

    /// Atomically replaces `CURRENT` with `pointer`. The change is durable when this function
    /// returns successfully.
    pub(crate) fn write_pointer(&self, pointer: Pointer) -> Result<(), KvError> {
        let text = match pointer {
            Pointer::Absent => return Err(kv_error(STEP, "no store generation was selected")),
            Pointer::Creating(number) => format!("{CREATING_PREFIX}gen-{number:08}\n"),
            Pointer::Active(number) => format!("gen-{number:08}\n"),
        };
        let temp_path = self.path.join(CURRENT_TEMP);
        let publish = || -> io::Result<()> {
            // CRASH(kv.1): the temporary file may be torn. `CURRENT` is unchanged, and the next
            // open removes the temporary file.
            crash::point("kv.1");
            let mut file = File::create(&temp_path)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            // CRASH(kv.2): until the rename is durable, recovery may find the old pointer. The old
            // generation still exists, because it is removed only after this function returns.
            crash::point("kv.2");
            fs::rename(&temp_path, self.path.join(CURRENT))?;
            // CRASH(kv.3): the rename survives a process crash. It survives a power loss once the
            // directory is synced below; until then, the argument of kv.2 applies.
            crash::point("kv.3");
            sync_dir(&self.path)
        };
        publish().map_err(step_failed("switching to a new store generation"))
    }

    /// Removes inactive generations, the checkpoints of earlier processes, and the temporary
    /// pointer file. Keeps interrupted installations, so that they can be resumed.
    pub(crate) fn remove_leftovers(&self, active_generation: u64) -> Result<(), KvError> {
        // CRASH(kv.4): removal may be interrupted at any point. The next open removes the rest.
        for number in self.generations()? {
            crash::point("kv.4");
            if number != active_generation {
                remove_dir(&self.generation_path(number)).map_err(step_failed(STEP))?;
            }
        }
        crash::point("kv.4");
        remove_dir(&self.path.join(CHECKPOINTS)).map_err(step_failed(STEP))?;
        crash::point("kv.4");
        fs::create_dir(self.path.join(CHECKPOINTS)).map_err(step_failed(STEP))?;
        match fs::remove_file(self.path.join(CURRENT_TEMP)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(step_failed(STEP)(error)),
            _ => Ok(()),
        }
    }

    /// Creates the directory `incoming` if it does not exist, and discards all other partial
    /// installations.
    pub(crate) fn begin_incoming(&self, incoming: &Path) -> io::Result<()> {
        let parent = self.path.join(INCOMING);
        for entry in fs::read_dir(&parent)? {
            let path = entry?.path();
            if path != incoming {
                remove_dir(&path)?;
            }
        }
        fs::create_dir_all(incoming)?;
        sync_dir(&parent)
    }

    /// Renames a verified and synced installation to generation `number`. The generation is not
    /// active until the pointer is written.
    pub(crate) fn move_to_generation(&self, incoming: &Path, number: u64) -> io::Result<PathBuf> {
        let target = self.generation_path(number);
        remove_dir(&target)?;
        // CRASH(kv.5): the pointer does not reference the renamed directory, so the next open
        // removes it. The sender then transfers the checkpoint again.
        crash::point("kv.5");
        fs::rename(incoming, &target)?;
        sync_dir(&self.path.join(INCOMING))?;
        sync_dir(&self.path)?;
        Ok(target)
    }

    /// Lists the directories that contain older copies of the data: the checkpoints, and the
    /// generations before `active_generation` that a read still uses.
    pub(crate) fn list_copies(&self, active_generation: u64) -> Result<Vec<PathBuf>, KvError> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(self.path.join(CHECKPOINTS)).map_err(step_failed(STEP))? {
            paths.push(entry.map_err(step_failed(STEP))?.path());
        }
        let retired = self
            .generations()?
            .into_iter()
            .filter(|number| *number < active_generation);
        paths.extend(retired.map(|number| self.generation_path(number)));
        Ok(paths)
    }

    fn generations(&self) -> Result<Vec<u64>, KvError> {
        let mut numbers = Vec::new();
        for entry in fs::read_dir(&self.path).map_err(step_failed(STEP))? {
            let name = entry.map_err(step_failed(STEP))?.file_name();
            if let Some(number) = name
                .to_str()
                .and_then(|name| name.strip_prefix("gen-")?.parse().ok())
            {
                numbers.push(number);
            }
        }
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// Returns the error for a store that should exist but does not.
pub(crate) fn missing_store_error(path: &Path) -> KvError {
    kv_error(STEP, format!("the store in {} is missing", path.display()))
}

/// Makes the directory entries of `path` durable.
pub(crate) fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Removes a directory recursively. Succeeds if the directory does not exist.
pub(crate) fn remove_dir(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
