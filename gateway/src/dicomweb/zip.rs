//! Streams a ZIP archive while its files are being read (`SPEC: PKWARE APPNOTE 6.3.10 §4.3,
//! §4.5.3`).
//!
//! ```text
//!   for each file:  local header · uncompressed content · data descriptor with checksum and size
//!   at the end:     one central header per file · ZIP64 end record and locator, if needed · end record
//! ```
//!
//! The `zip` crate is not used because it writes to a blocking `Write`. An adapter would copy every
//! byte of the study through a shared buffer, whereas this module passes the content through
//! unchanged.
//!
//! # Invariants
//!
//! - Only the central header of each file, about 200 bytes, stays in memory.
//! - ZIP64 fields are written only where a value requires them, so that every tool can open a small
//!   archive.
//! - Nothing is written after an error, and without the end record no reader accepts the archive as
//!   complete.

use std::io;

use bytes::Bytes;
use chrono::{DateTime, Datelike, Timelike, Utc};
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_model::ids::WallMillis;

/// A file with at least this expected size gets a ZIP64 entry. The threshold is 1 GiB below the
/// 32-bit limit, because the actual size may be larger than expected.
const ZIP64_THRESHOLD_BYTES: u64 = 3 << 30;
/// The general purpose flags: a data descriptor follows the content (bit 3), and names are UTF-8
/// (bit 11).
const FLAGS: u16 = 1 << 3 | 1 << 11;
/// The "version needed to extract" of an entry without ZIP64 fields.
const VERSION_DEFAULT: u16 = 20;
const VERSION_ZIP64: u16 = 45;
/// The host system in the "version made by" field.
const HOST_UNIX: u16 = 3 << 8;
/// The external attributes of a regular file that only its owner can read and write.
const FILE_ATTRIBUTES: u32 = 0o100_600 << 16;

/// A file to add to an archive.
pub struct File {
    /// The path within the archive, with `/` as the separator. It must be shorter than 64 KiB.
    pub name: String,
    /// The modification time.
    pub time: WallMillis,
    /// The approximate size, which determines whether the entry uses ZIP64.
    pub expected_bytes: u64,
    pub content: BoxStream<'static, io::Result<Bytes>>,
}

/// A file whose local header has been written and whose content is being streamed.
struct OpenEntry {
    file: File,
    offset_bytes: u64,
    size_bytes: u64,
    checksum: flate2::Crc,
}

struct Writer {
    /// The remaining files, or `None` after the end record has been written.
    files: Option<BoxStream<'static, io::Result<File>>>,
    current: Option<OpenEntry>,
    written_bytes: u64,
    central_directory: Vec<u8>,
    entry_count: u64,
}

/// Returns the bytes of a ZIP archive that contains `files`.
pub fn archive(
    files: BoxStream<'static, io::Result<File>>,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let writer = Writer {
        files: Some(files),
        current: None,
        written_bytes: 0,
        central_directory: Vec::new(),
        entry_count: 0,
    };
    stream::try_unfold(writer, |mut writer| async move {
        let chunk = writer.next_chunk().await?;
        writer.written_bytes += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        Ok(chunk.map(|chunk| (chunk, writer)))
    })
}

/// Concatenates the little-endian encodings of integers.
macro_rules! fields {
    ($($number:expr),* $(,)?) => { [$(&$number.to_le_bytes()[..]),*].concat() };
}

impl Writer {
    async fn next_chunk(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(mut entry) = self.current.take() {
            let Some(chunk) = entry.file.content.try_next().await? else {
                self.central_directory.extend(entry.central_header());
                self.entry_count += 1;
                return Ok(Some(entry.data_descriptor()?.into()));
            };
            entry.checksum.update(&chunk);
            entry.size_bytes += chunk.len() as u64;
            self.current = Some(entry);
            return Ok(Some(chunk));
        }
        let Some(files) = &mut self.files else {
            return Ok(None);
        };
        let Some(file) = files.next().await.transpose()? else {
            self.files = None;
            return Ok(Some(self.trailer().into()));
        };
        let entry = OpenEntry {
            file,
            offset_bytes: self.written_bytes,
            size_bytes: 0,
            checksum: flate2::Crc::new(),
        };
        Ok(Some(self.current.insert(entry).local_header().into()))
    }

    /// Returns the central directory, followed by the end records.
    fn trailer(&mut self) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.central_directory);
        let count = self.entry_count;
        let size = bytes.len() as u64;
        let offset = self.written_bytes;
        let count_u16 = u16::try_from(count).unwrap_or(u16::MAX);
        if count_u16 == u16::MAX || saturating_u32(size.max(offset)) == u32::MAX {
            bytes.extend(fields![
                0x0606_4b50_u32,
                44_u64,
                HOST_UNIX | VERSION_ZIP64,
                VERSION_ZIP64,
                0_u64,
                count,
                count,
                size,
                offset
            ]);
            bytes.extend(fields![0x0706_4b50_u32, 0_u32, offset + size, 1_u32]);
        }
        bytes.extend(fields![
            0x0605_4b50_u32,
            0_u32,
            count_u16,
            count_u16,
            saturating_u32(size),
            saturating_u32(offset),
            0_u16
        ]);
        bytes
    }
}

impl OpenEntry {
    fn needs_zip64(&self) -> bool {
        self.file.expected_bytes >= ZIP64_THRESHOLD_BYTES
    }

    /// Encodes the fields that the local and central headers share, from "version needed to
    /// extract" to "extra field length".
    fn common_fields(&self, checksum: u32, size: u32, extra: &[u8]) -> Vec<u8> {
        let length =
            |bytes: &[u8]| u16::try_from(bytes.len()).expect("names and extra fields are short");
        let version = if extra.is_empty() {
            VERSION_DEFAULT
        } else {
            VERSION_ZIP64
        };
        let time = dos_time(self.file.time);
        let name_length = length(self.file.name.as_bytes());
        fields![
            version,
            FLAGS,
            0_u16,
            time,
            checksum,
            size,
            size,
            name_length,
            length(extra)
        ]
    }

    fn local_header(&self) -> Vec<u8> {
        let (size, extra) = if self.needs_zip64() {
            (u32::MAX, fields![1_u16, 16_u16, 0_u128])
        } else {
            (0, Vec::new())
        };
        [
            fields![0x0403_4b50_u32],
            self.common_fields(0, size, &extra),
            self.file.name.clone().into_bytes(),
            extra,
        ]
        .concat()
    }

    fn data_descriptor(&self) -> io::Result<Vec<u8>> {
        let signature = 0x0807_4b50_u32;
        let checksum = self.checksum.sum();
        let size = self.size_bytes;
        match saturating_u32(size) {
            _ if self.needs_zip64() => Ok(fields![signature, checksum, size, size]),
            u32::MAX => Err(io::Error::other(
                "cannot write the ZIP archive: a file is too large for its non-ZIP64 entry",
            )),
            size => Ok(fields![signature, checksum, size, size]),
        }
    }

    fn central_header(&self) -> Vec<u8> {
        let size = self.size_bytes;
        let offset = self.offset_bytes;
        let (size, offset, extra) = if self.needs_zip64() || saturating_u32(offset) == u32::MAX {
            (
                u32::MAX,
                u32::MAX,
                fields![1_u16, 24_u16, size, size, offset],
            )
        } else {
            (saturating_u32(size), saturating_u32(offset), Vec::new())
        };
        let prefix = fields![0x0201_4b50_u32, HOST_UNIX | VERSION_ZIP64];
        let common = self.common_fields(self.checksum.sum(), size, &extra);
        [
            prefix,
            common,
            fields![0_u16, 0_u16, 0_u16, FILE_ATTRIBUTES, offset],
            self.file.name.clone().into_bytes(),
            extra,
        ]
        .concat()
    }
}

/// Converts a number for a 32-bit field. `u32::MAX` indicates that the actual value is in a ZIP64
/// field.
fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Encodes a UTC time in the MS-DOS format, which covers the years 1980 to 2107 in steps of two
/// seconds.
fn dos_time(time: WallMillis) -> u32 {
    let time = time
        .0
        .try_into()
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or(DateTime::<Utc>::MAX_UTC);
    let year = time.year().unsigned_abs().clamp(1980, 2107) - 1980;
    year << 25
        | time.month() << 21
        | time.day() << 16
        | time.hour() << 11
        | time.minute() << 5
        | (time.second() / 2)
}
