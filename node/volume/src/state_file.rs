//! State files: small durable values, such as a scrub cursor, that users of a volume store next to
//! its segments.
//!
//! # Invariants
//!
//! - After a crash, a state file has either its old or its new value.
//! - A file that is corrupt or was saved on another volume reads as absent.
//! - No guarantee depends on a state file: if one is lost, the task that saved it starts from
//!   scratch.
//! - State files are neither segments nor spares, and they never prevent a volume from opening.
//!
//! # Layout
//!
//! The file is named `<name>.note`. Offsets and sizes are in bytes:
//!
//! ```text
//! offset size field
//!      0    8 magic "PVSVNOTE"
//!      8    2 format version
//!     10    2 reserved
//!     12    4 size of the value (N)
//!     16   16 volume ID
//!     32    N value
//!   32+N    4 CRC32C of bytes 0..32+N
//! ```

use std::{io, sync::Arc};

use pacsvault_model::{checksum::crc32c, ids::VolumeId};
use pacsvault_ports::disk::Disk;
use parking_lot::Mutex;

use crate::{
    atomic_file::{TEMP_SUFFIX, replace_file},
    error::Error,
    format::to_usize,
    health::Health,
};

/// The maximum size of the value in a state file.
pub const STATE_FILE_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 32;
const SUFFIX: &str = ".note";
const MAGIC: &[u8; 8] = b"PVSVNOTE";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 32;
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
        Self {
            disk,
            volume,
            health,
            replace_lock,
        }
    }

    /// Returns the value of `name`, or `None` if the file is missing, unreadable or corrupt.
    pub(crate) fn load(&self, name: &str) -> Option<Vec<u8>> {
        assert!(
            is_valid_name(name),
            "a state file name must have 1 to 32 characters from a-z and '-'"
        );
        let file = match self.disk.open(&format!("{name}{SUFFIX}")) {
            Ok(file) => file,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(volume = %self.volume, name, %error, "cannot open a volume state file");
                }
                return None;
            }
        };
        let len = file
            .len()
            .ok()
            .filter(|len| *len <= (HEADER_BYTES + STATE_FILE_BYTES_MAX + CRC_BYTES) as u64)?;
        let mut bytes = vec![0; to_usize(len)];
        file.read_at(0, &mut bytes).ok()?;
        let value = self.decode(&bytes);
        if value.is_none() {
            tracing::warn!(volume = %self.volume, name, "ignoring a corrupt volume state file");
        }
        value
    }

    /// Durably replaces the value of `name`.
    pub(crate) fn save(&self, name: &str, bytes: &[u8]) -> Result<(), Error> {
        assert!(
            is_valid_name(name),
            "a state file name must have 1 to 32 characters from a-z and '-'"
        );
        assert!(
            bytes.len() <= STATE_FILE_BYTES_MAX,
            "a state file must not exceed 64 KiB"
        );
        let _replace_guard = self.replace_lock.lock();
        self.health.check_poison()?;
        replace_file(&*self.disk, &format!("{name}{SUFFIX}"), &self.encode(bytes))
            .map_err(|error| self.health.record_error("save a state file", error))?;
        self.health.clear_shortage();
        Ok(())
    }

    fn encode(&self, value: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + value.len() + CRC_BYTES);
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&[0; 2]);
        bytes.extend_from_slice(
            &u32::try_from(value.len())
                .expect("a state file must not exceed 64 KiB")
                .to_le_bytes(),
        );
        bytes.extend_from_slice(&self.volume.0);
        bytes.extend_from_slice(value);
        bytes.extend_from_slice(&crc32c(&bytes).to_le_bytes());
        bytes
    }

    fn decode(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        let (body, crc) = bytes.split_last_chunk::<CRC_BYTES>()?;
        let (header, value) = body.split_first_chunk::<HEADER_BYTES>()?;
        let is_valid = u32::from_le_bytes(*crc) == crc32c(body)
            && header.starts_with(MAGIC)
            && header[8..10] == VERSION.to_le_bytes()
            && header[12..16] == u32::try_from(value.len()).ok()?.to_le_bytes()
            && header[16..32] == self.volume.0;
        is_valid.then(|| value.to_vec())
    }
}

/// Returns true if `name` is the temporary file of an unfinished save.
pub(crate) fn is_temp_name(name: &str) -> bool {
    name.strip_suffix(TEMP_SUFFIX)
        .and_then(|final_name| final_name.strip_suffix(SUFFIX))
        .is_some_and(is_valid_name)
}

fn is_valid_name(name: &str) -> bool {
    let has_valid_characters = name
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    has_valid_characters && (1..=NAME_BYTES_MAX).contains(&name.len())
}
