//! Streams a ZIP archive while its files are being read (`SPEC: PKWARE APPNOTE 6.3.10 §4.3, §4.5.3`).
//!
//! ```text
//!   for each file:  local header · uncompressed content · data descriptor with checksum and size
//!   at the end:     one central header per file · ZIP64 end record and locator, if needed · end record
//! ```
//!
//! **Invariants.** Only the central header of each file, about 200 bytes, stays in memory. ZIP64 fields are written
//! only where a value requires them, so that every tool can open a small archive. Nothing is written after an
//! error, and without the end record no reader accepts the archive as complete.
//!
//! The `zip` crate is not used because it writes to a blocking `Write`. An adapter would copy every byte of the study
//! through a shared buffer, whereas this module passes the content through unchanged.

use std::io;

use bytes::Bytes;
use chrono::{DateTime, Datelike, Timelike, Utc};
use futures::{
    Stream, StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use pacsvault_model::ids::WallMillis;

/// A file that is expected to have so many bytes is announced with ZIP64: it may turn out a gigabyte larger.
const LARGE_BYTES: u64 = 3 << 30;
/// Checksum and size follow the content; names are UTF-8.
const FLAGS: u16 = 1 << 3 | 1 << 11;
/// Versions of the format that a reader needs.
const PLAIN: u16 = 20;
const ZIP64: u16 = 45;
/// Made on Unix, as a file that its owner reads and writes.
const UNIX: u16 = 3 << 8;
const MODE: u32 = 0o100_600 << 16;

/// One file.
pub struct File {
    /// Its path, with `/` between folders. Less than 64 KiB.
    pub name: String,
    /// When it was made.
    pub time: WallMillis,
    /// About how many bytes it has.
    pub expected_bytes: u64,
    /// Them.
    pub content: BoxStream<'static, io::Result<Bytes>>,
}

/// A file whose content passes.
struct Begun {
    file: File,
    offset_bytes: u64,
    size_bytes: u64,
    checksum: flate2::Crc,
}

struct Writer {
    /// `None` when the end was written.
    files: Option<BoxStream<'static, io::Result<File>>>,
    begun: Option<Begun>,
    written_bytes: u64,
    directory: Vec<u8>,
    count: u64,
}

/// The bytes of an archive of `files`.
pub fn archive(files: BoxStream<'static, io::Result<File>>) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let writer = Writer { files: Some(files), begun: None, written_bytes: 0, directory: Vec::new(), count: 0 };
    stream::try_unfold(writer, |mut writer| async move {
        let piece = writer.next().await?;
        writer.written_bytes += piece.as_ref().map_or(0, |piece| piece.len() as u64);
        Ok(piece.map(|piece| (piece, writer)))
    })
}

/// Numbers one after the other, each in little-endian order.
macro_rules! fields {
    ($($number:expr),* $(,)?) => { [$(&$number.to_le_bytes()[..]),*].concat() };
}

impl Writer {
    async fn next(&mut self) -> io::Result<Option<Bytes>> {
        if let Some(mut begun) = self.begun.take() {
            let Some(piece) = begun.file.content.try_next().await? else {
                self.directory.extend(begun.central_header());
                self.count += 1;
                return Ok(Some(begun.descriptor()?.into()));
            };
            begun.checksum.update(&piece);
            begun.size_bytes += piece.len() as u64;
            self.begun = Some(begun);
            return Ok(Some(piece));
        }
        let Some(files) = &mut self.files else { return Ok(None) };
        let Some(file) = files.next().await.transpose()? else {
            self.files = None;
            return Ok(Some(self.end().into()));
        };
        let begun = Begun { file, offset_bytes: self.written_bytes, size_bytes: 0, checksum: flate2::Crc::new() };
        Ok(Some(self.begun.insert(begun).local_header().into()))
    }

    fn end(&mut self) -> Vec<u8> {
        let mut bytes = std::mem::take(&mut self.directory);
        let (count, size, offset) = (self.count, bytes.len() as u64, self.written_bytes);
        let short_count = u16::try_from(count).unwrap_or(u16::MAX);
        if short_count == u16::MAX || short(size.max(offset)) == u32::MAX {
            bytes.extend(fields![0x0606_4b50_u32, 44_u64, UNIX | ZIP64, ZIP64, 0_u64, count, count, size, offset]);
            bytes.extend(fields![0x0706_4b50_u32, 0_u32, offset + size, 1_u32]);
        }
        bytes.extend(fields![0x0605_4b50_u32, 0_u32, short_count, short_count, short(size), short(offset), 0_u16]);
        bytes
    }
}

impl Begun {
    fn is_large(&self) -> bool {
        self.file.expected_bytes >= LARGE_BYTES
    }

    /// What both headers say, from the version that is needed to the length of the extra field.
    fn common(&self, checksum: u32, size: u32, extra: &[u8]) -> Vec<u8> {
        let length = |bytes: &[u8]| u16::try_from(bytes.len()).expect("names and extra fields are short");
        let version = if extra.is_empty() { PLAIN } else { ZIP64 };
        let (time, name) = (dos_time(self.file.time), length(self.file.name.as_bytes()));
        fields![version, FLAGS, 0_u16, time, checksum, size, size, name, length(extra)]
    }

    fn local_header(&self) -> Vec<u8> {
        let (size, extra) = if self.is_large() { (u32::MAX, fields![1_u16, 16_u16, 0_u128]) } else { (0, Vec::new()) };
        [fields![0x0403_4b50_u32], self.common(0, size, &extra), self.file.name.clone().into_bytes(), extra].concat()
    }

    fn descriptor(&self) -> io::Result<Vec<u8>> {
        let (mark, checksum, size) = (0x0807_4b50_u32, self.checksum.sum(), self.size_bytes);
        match short(size) {
            _ if self.is_large() => Ok(fields![mark, checksum, size, size]),
            u32::MAX => {
                Err(io::Error::other("cannot write the ZIP archive: a file is too large for its non-ZIP64 entry"))
            }
            size => Ok(fields![mark, checksum, size, size]),
        }
    }

    fn central_header(&self) -> Vec<u8> {
        let (size, offset) = (self.size_bytes, self.offset_bytes);
        let (size, offset, extra) = if self.is_large() || short(offset) == u32::MAX {
            (u32::MAX, u32::MAX, fields![1_u16, 24_u16, size, size, offset])
        } else {
            (short(size), short(offset), Vec::new())
        };
        let (begin, common) = (fields![0x0201_4b50_u32, UNIX | ZIP64], self.common(self.checksum.sum(), size, &extra));
        [begin, common, fields![0_u16, 0_u16, 0_u16, MODE, offset], self.file.name.clone().into_bytes(), extra].concat()
    }
}

/// A number in a field of 32 bits. The greatest says that it stands in a field of ZIP64.
fn short(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Encodes a UTC time in the MS-DOS format, which covers the years 1980 to 2107 in steps of two seconds.
fn dos_time(time: WallMillis) -> u32 {
    let time = time.0.try_into().ok().and_then(DateTime::from_timestamp_millis).unwrap_or(DateTime::<Utc>::MAX_UTC);
    let year = time.year().unsigned_abs().clamp(1980, 2107) - 1980;
    year << 25 | time.month() << 21 | time.day() << 16 | time.hour() << 11 | time.minute() << 5 | (time.second() / 2)
}
