//! The files of the queue directory.
//!
//! ```text
//! ID.entry.TENANT   a frame with the QueueRecord, then a frame with the last chunk
//! ID.N.TENANT       a frame with chunk N, for each chunk before the last
//! ID.state.TENANT   a frame with the QueueState, if it has ever changed
//! temporary         a file that is being written
//!
//! frame             payload length (u32), CRC32C of the payload (u32), payload; big-endian
//! ```
//!
//! An entry exists exactly if its `entry` file does. Most instances need no other file. A file gets
//! its name only after it has been synced, so a bad checksum always indicates corruption.

use std::{io, sync::Arc};

use pacsvault_model::{
    checksum::crc32c,
    queue::{CHUNK_BYTES_MAX, EntryName},
};
use pacsvault_ports::{
    crash,
    disk::{Disk, DiskFile},
};

const TEMPORARY: &str = "temporary";
const FRAME_HEADER_BYTES: u64 = 8;

/// One of the files of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Entry,
    Chunk(u64),
    State,
}

impl Part {
    pub(crate) fn file_name(self, name: &EntryName) -> String {
        let EntryName { tenant, id } = name;
        match self {
            Self::Entry => format!("{id}.entry.{tenant}"),
            Self::Chunk(index) => format!("{id}.{index}.{tenant}"),
            Self::State => format!("{id}.state.{tenant}"),
        }
    }
}

/// The queue directory. The caller must not run two changes concurrently.
pub(crate) struct Files(pub(crate) Arc<dyn Disk>);

impl Files {
    /// Removes an incomplete file, and returns all files that belong to entries or uploads.
    pub(crate) fn recover(&self) -> io::Result<Vec<(EntryName, Part)>> {
        self.remove_if_present(TEMPORARY)?;
        // CRASH(queue.open): a killed process may have renamed or removed an entry file without a
        // sync. Nothing depends on that change until this sync has completed.
        crash::point("queue.open");
        self.0.sync_dir()?;
        let files = self.0.list_files()?;
        Ok(files.iter().filter_map(|file| parse_name(file)).collect())
    }

    /// Atomically and durably creates or replaces a file that has one frame for each payload.
    pub(crate) fn write(&self, name: &EntryName, part: Part, payloads: &[&[u8]]) -> io::Result<()> {
        let mut bytes = Vec::new();
        for payload in payloads {
            let len_bytes = u32::try_from(payload.len()).map_err(io::Error::other)?;
            bytes.extend_from_slice(&len_bytes.to_be_bytes());
            bytes.extend_from_slice(&crc32c(payload).to_be_bytes());
            bytes.extend_from_slice(payload);
        }
        self.remove_if_present(TEMPORARY)?;
        let file = self.0.create(TEMPORARY, bytes.len() as u64)?;
        file.write_at(0, &[&bytes])?;
        // CRASH(queue.write.1): only the temporary file is affected, and recovery removes it.
        crash::point("queue.write.1");
        file.sync_data()?;
        // CRASH(queue.write.2): the name refers to its previous file, if any, or to the complete
        // new one. The earlier chunks of an entry are durable before its entry file is written.
        crash::point("queue.write.2");
        self.0.rename(TEMPORARY, &part.file_name(name))?;
        // CRASH(queue.write.3): the rename may be lost, but it has not been acknowledged.
        crash::point("queue.write.3");
        self.0.sync_dir()
    }

    /// Returns the verified payload of the frame that follows `skipped_frames` others.
    pub(crate) fn read(
        &self,
        name: &EntryName,
        part: Part,
        skipped_frames: usize,
    ) -> io::Result<Vec<u8>> {
        let file = self.0.open(&part.file_name(name))?;
        let mut offset = 0;
        for _ in 0..skipped_frames {
            offset += FRAME_HEADER_BYTES + u64::from(read_u32(file.as_ref(), offset)?);
        }
        let len_bytes = read_u32(file.as_ref(), offset)? as usize;
        if len_bytes == 0 || len_bytes > CHUNK_BYTES_MAX {
            return Err(corrupt("invalid frame length"));
        }
        let mut payload = vec![0; len_bytes];
        file.read_at(offset + FRAME_HEADER_BYTES, &mut payload)?;
        if read_u32(file.as_ref(), offset + 4)? != crc32c(&payload) {
            return Err(corrupt("checksum mismatch"));
        }
        Ok(payload)
    }

    /// Durably removes those of `parts` that exist.
    pub(crate) fn remove(
        &self,
        name: &EntryName,
        parts: impl IntoIterator<Item = Part>,
    ) -> io::Result<()> {
        for part in parts {
            self.remove_if_present(&part.file_name(name))?;
        }
        // CRASH(queue.remove): any of the files may reappear. The entry file is removed first and
        // separately, so either the entry is complete or recovery removes the rest of it.
        crash::point("queue.remove");
        self.0.sync_dir()
    }

    fn remove_if_present(&self, file: &str) -> io::Result<()> {
        match self.0.remove(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}

/// Returns whether a read has failed because the file is damaged or missing.
pub(crate) fn is_corruption(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, UnexpectedEof};
    matches!(error.kind(), InvalidData | NotFound | UnexpectedEof)
}

fn corrupt(cause: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause)
}

fn read_u32(file: &dyn DiskFile, offset: u64) -> io::Result<u32> {
    let mut bytes = [0; 4];
    file.read_at(offset, &mut bytes)?;
    Ok(u32::from_be_bytes(bytes))
}

fn parse_name(file: &str) -> Option<(EntryName, Part)> {
    let (id, rest) = file.split_once('.')?;
    let (part, tenant) = rest.split_once('.')?;
    let part = match part {
        "entry" => Part::Entry,
        "state" => Part::State,
        index => Part::Chunk(index.parse().ok()?),
    };
    let name = EntryName {
        tenant: tenant.parse().ok()?,
        id: id.parse().ok()?,
    };
    Some((name, part))
}
