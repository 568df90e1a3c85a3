//! The checksummed unit in which this module writes files.
//!
//! A frame consists of the payload length (8 bytes, big-endian), a digest of the file name and the
//! payload (32 bytes), the payload, and zeros up to a multiple of [`ALIGNMENT_BYTES`]. The alignment
//! lets a reader find the frames that follow a damaged one, and keeps a torn write from damaging
//! the sector of an earlier frame.

use std::io;

use pacsvault_model::ids::Digest;
use pacsvault_ports::disk::Disk;

pub const ALIGNMENT_BYTES: usize = 4_096;
const HEADER_BYTES: usize = 8 + 32;

/// The intact contents of a file.
pub struct Recovered<T> {
    pub items: Vec<T>,
    /// Whether the file also contains an interrupted write or corrupt data.
    pub is_damaged: bool,
}

pub fn encode(file_name: &str, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u64).to_be_bytes().to_vec();
    frame.extend(checksum(file_name, payload).0);
    frame.extend(payload);
    frame.resize(frame_bytes(payload), 0);
    frame
}

/// Returns the payloads of the intact frames in a file.
pub fn read_all(disk: &dyn Disk, file_name: &str) -> io::Result<Recovered<Vec<u8>>> {
    let file = disk.open(file_name)?;
    let mut bytes = vec![0; usize::try_from(file.len()?).map_err(io::Error::other)?];
    file.read_at(0, &mut bytes)?;
    let mut payloads = Vec::new();
    let mut is_damaged = false;
    let mut offset = 0;
    while let Some(rest) = bytes.get(offset..) {
        if let Some(payload) = decode(file_name, rest) {
            offset += frame_bytes(payload);
            payloads.push(payload.to_vec());
        } else {
            is_damaged |= rest.iter().take(HEADER_BYTES).any(|byte| *byte != 0);
            offset += ALIGNMENT_BYTES;
        }
    }
    Ok(Recovered {
        items: payloads,
        is_damaged,
    })
}

fn decode<'a>(file_name: &str, bytes: &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk::<8>()?;
    let (digest, rest) = rest.split_first_chunk::<32>()?;
    let payload = rest.get(..usize::try_from(u64::from_be_bytes(*length)).ok()?)?;
    (!payload.is_empty() && checksum(file_name, payload).0 == *digest).then_some(payload)
}

fn frame_bytes(payload: &[u8]) -> usize {
    (HEADER_BYTES + payload.len()).next_multiple_of(ALIGNMENT_BYTES)
}

fn checksum(file_name: &str, payload: &[u8]) -> Digest {
    Digest::of(&[file_name.as_bytes(), payload].concat())
}
