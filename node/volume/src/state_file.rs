//! State files (notes): small durable values that users of a volume store next to its segments, such as a scrub cursor.
//!
//! **Invariants.** After a crash a state file has either its old or its new value. A file that is corrupt or was saved
//! on another volume reads as absent. No guarantee depends on a state file: a user that loses one starts from scratch.
//! State files are neither segments nor spares, and they never prevent a volume from opening.
//!
//! `<name>.note`, the whole file:
//! ```text
//!   0  8 magic "PVSVNOTE"    8 2 version   10 2 reserved   12 4 bytes of the note (N)   16 16 volume id
//!  32  N the note            32+N 4 CRC32C of bytes 0..32+N
//! ```

use std::{
    io,
    sync::{Arc, Mutex, PoisonError},
};

use pacsvault_model::{checksum::crc32c, ids::VolumeId};
use pacsvault_ports::disk::Disk;

use crate::{
    atomic_file::{PART_SUFFIX, replace_file},
    error::Error,
    format::to_usize,
    health::Health,
};

/// The maximum size of the value in a state file.
pub const NOTE_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 32;
const SUFFIX: &str = ".note";
const MAGIC: &[u8; 8] = b"PVSVNOTE";
const VERSION: u16 = 1;
const HEAD_BYTES: usize = 32;
const CRC_BYTES: usize = 4;

/// The state files of a volume.
pub(crate) struct StateFiles {
    disk: Arc<dyn Disk>,
    volume: VolumeId,
    health: Arc<Health>,
    /// Serializes the replacement of checkpoints and state files.
    replace_lock: Arc<Mutex<()>>,
}

impl StateFiles {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        volume: VolumeId,
        health: Arc<Health>,
        replace_lock: Arc<Mutex<()>>,
    ) -> Self {
        Self { disk, volume, health, replace_lock }
    }

    /// Returns the value of `name`, or `None` if the file is missing, unreadable or corrupt.
    pub(crate) fn load(&self, name: &str) -> Option<Vec<u8>> {
        assert!(is_name(name), "notes are named by 1 to 32 of a-z and '-'");
        let file = match self.disk.open(&format!("{name}{SUFFIX}")) {
            Ok(file) => file,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(volume = %self.volume, name, %error, "cannot open a volume state file");
                }
                return None;
            }
        };
        let len = file.len().ok().filter(|len| *len <= (HEAD_BYTES + NOTE_BYTES_MAX + CRC_BYTES) as u64)?;
        let mut bytes = vec![0; to_usize(len)];
        file.read_at(0, &mut bytes).ok()?;
        let note = self.decode(&bytes);
        if note.is_none() {
            tracing::warn!(volume = %self.volume, name, "ignoring a corrupt volume state file");
        }
        note
    }

    /// Durably replaces the value of `name`.
    pub(crate) fn save(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        assert!(is_name(name), "notes are named by 1 to 32 of a-z and '-'");
        assert!(bytes.len() <= NOTE_BYTES_MAX, "notes have at most 64 KiB");
        let _one_at_a_time = self.replace_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.health.check_poison()?;
        replace_file(&*self.disk, &format!("{name}{SUFFIX}"), &self.encode(bytes))
            .map_err(|error| self.health.record_error("save a state file", error))?;
        self.health.clear_shortage();
        Ok(())
    }

    fn encode(&self, note: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + note.len() + CRC_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(&u32::try_from(note.len()).expect("notes have at most 64 KiB").to_le_bytes());
        bytes.extend_from_slice(&self.volume.0);
        bytes.extend_from_slice(note);
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn decode(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (body, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
        let (head, note) = body.split_first_chunk::<HEAD_BYTES>()?;
        let sound = u32::from_le_bytes(*crc) == crc32c(body)
            && head.starts_with(MAGIC)
            && head[8..10] == VERSION.to_le_bytes()
            && head[12..16] == u32::try_from(note.len()).ok()?.to_le_bytes()
            && head[16..32] == self.volume.0;
        sound.then(|| note.to_vec())
    }
}

/// Returns true if `name` is the temporary file of an unfinished save.
pub(crate) fn is_part(name: &str) -> bool {
    name.strip_suffix(PART_SUFFIX).and_then(|whole| whole.strip_suffix(SUFFIX)).is_some_and(is_name)
}

fn is_name(name: &str) -> bool {
    let letters = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    letters && (1..=NAME_BYTES_MAX).contains(&name.len())
}
