//! The series index, which stores the metadata of all instances of a series and the offsets of
//! their frames, so that viewers can get both without reading the instances.
//!
//! The index of a series is a document of its study called `series-UID.index`: a gzip file with one
//! [`Entry`] per line. Entries are built from the bytes of an instance while it is being stored. A
//! missing entry is built from the header of the instance when it is first requested, and then
//! added.
//!
//! # Invariants
//!
//! - An entry contains the write ID of the content that it was built from, and applies only to that
//!   content. An index can therefore be incomplete or missing, but it never returns wrong data.
//! - The memory for entries that have not been written yet is bounded.

use std::{
    collections::{BTreeMap, HashMap},
    io::{Read, Write},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use futures::{StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::{
    json,
    parser::{
        fragments::{FragmentScanner, Frame, ITEMS_MAX},
        strict::{self, PixelDataHeader},
    },
    part10::locate_data_set,
    tags, transfer_syntax,
};
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::SERIES_INDEX,
    ids::{LogIndex, ObjectKey, StudyItem, Tenant, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, value::RawValue};

use crate::convert::YBR_FULL_422;

/// The version of the entry format. Increment it whenever the same instance would produce a
/// different entry. Entries of other versions are ignored and rebuilt.
const ENTRY_FORMAT_VERSION: u32 = 3;
/// The lengths of the file prefixes that are read, in order, until one prefix contains the complete
/// header of the instance.
const HEADER_READ_BYTES: [u64; 3] = [64 << 10, 1 << 20, 64 << 20];
/// The maximum number of headers that one request reads concurrently.
const HEADER_READ_CONCURRENCY: usize = 16;
/// The memory limit for the unwritten entries of all series. A typical entry has about 10 KB.
const PENDING_BYTES_MAX: usize = 256 << 20;
/// The memory limit for the cache of recently used indexes.
const CACHE_BYTES_MAX: usize = 256 << 20;
/// The index of a series is written once no entry has been added for this long.
pub const FLUSH_DELAY: Duration = Duration::from_secs(3);

/// The indexed data of one instance. The serialized field names are part of the stored format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    /// The [`ENTRY_FORMAT_VERSION`] of the gateway that built the entry.
    #[serde(rename = "form")]
    format_version: u32,
    /// The SOP Instance UID.
    pub instance: String,
    /// The write ID of the content that the entry describes.
    #[serde(rename = "attempt")]
    pub write_id: String,
    /// The Transfer Syntax UID.
    pub syntax: String,
    /// The byte offset of the data set in the file.
    #[serde(rename = "data_at")]
    pub data_offset: u64,
    /// The byte offset of the pixel data element in the file, or 0 if the instance has none.
    #[serde(rename = "pixels_at")]
    pub pixel_element_offset: u64,
    /// The attributes as DICOM JSON, without the pixel data.
    pub metadata: Box<RawValue>,
    /// The byte ranges of each frame, in order. `None` means that finding them requires a scan of
    /// the entire file. An empty list means that the frames cannot be read as byte ranges.
    pub frames: Option<Vec<Frame>>,
}

impl Entry {
    /// Estimates the memory that the entry uses.
    fn memory_bytes(&self) -> usize {
        let frames = self.frames.as_ref().map_or(0, |frames| {
            frames.iter().map(|frame| 24 + 16 * frame.len()).sum()
        });
        256 + self.metadata.get().len() + frames
    }
}

/// The maximum size of a header that [`EntryBuilder`] buffers.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// Builds the [`Entry`] of an instance from its bytes, which must be fed in order from the start of
/// the file.
pub struct EntryBuilder {
    syntax: String,
    data_offset: usize,
    head: Vec<u8>,
    /// The length of `head` at which the next attempt to parse the header is made.
    next_parse_len: usize,
    metadata: serde_json::Map<String, Json>,
    fragment_scanner: Option<FragmentScanner>,
    /// The file offset and length of native (not encapsulated) pixel data.
    native_pixels: Option<(u64, u64)>,
    /// Whether the end of the header has been found.
    header_parsed: bool,
    /// The file offset of the pixel data element.
    pixel_element_offset: u64,
}

impl EntryBuilder {
    /// Creates a builder for a file whose data set starts at `data_offset` and uses the transfer
    /// syntax `syntax`.
    pub fn new(syntax: &str, data_offset: usize) -> Self {
        Self {
            syntax: syntax.to_owned(),
            data_offset,
            head: Vec::new(),
            next_parse_len: 0,
            metadata: serde_json::Map::new(),
            fragment_scanner: None,
            native_pixels: None,
            header_parsed: false,
            pixel_element_offset: 0,
        }
    }

    /// Consumes the next bytes of the file.
    pub fn feed(&mut self, bytes: &[u8]) {
        if let Some(scanner) = &mut self.fragment_scanner {
            return scanner.feed(bytes);
        }
        if self.header_parsed || self.head.len() > HEADER_BYTES_MAX {
            return;
        }
        self.head.extend_from_slice(bytes);
        if self.head.len() >= self.next_parse_len && self.syntax != transfer_syntax::DEFLATED {
            self.parse_header(false);
            self.next_parse_len = self.head.len() * 4;
        }
    }

    /// Parses the buffered bytes up to the pixel data. `at_end` means that no more bytes will
    /// follow, so the header counts as complete even if no pixel data is found.
    fn parse_header(&mut self, at_end: bool) {
        let head = Bytes::from(std::mem::take(&mut self.head));
        let encoding = transfer_syntax::encoding(&self.syntax);
        let data = if self.syntax == transfer_syntax::DEFLATED {
            let mut inflated = Vec::new();
            let deflated = head.get(self.data_offset..).unwrap_or_default();
            let inflater = flate2::read::DeflateDecoder::new(deflated);
            // If the stream is corrupt, use the bytes that were inflated before the error.
            let _ = inflater
                .take(HEADER_BYTES_MAX as u64)
                .read_to_end(&mut inflated);
            Bytes::from(inflated)
        } else {
            head.slice(self.data_offset.min(head.len())..)
        };
        let parsed = strict::parse_until_pixel_data(&data, encoding);
        if parsed.pixels.is_some() || at_end {
            self.metadata = json::data_set(&parsed.data_set, encoding);
            self.header_parsed = true;
        }
        if let Some(PixelDataHeader {
            tag,
            vr,
            length,
            value_offset,
        }) = parsed.pixels
        {
            let (name, value) = json::pixels(tag, vr);
            self.metadata.insert(name, value);
            let file_offset = self.data_offset as u64 + value_offset;
            self.pixel_element_offset = file_offset - if encoding.explicit { 12 } else { 8 };
            match length {
                // The frames of these transfer syntaxes cannot be served as stored.
                _ if [transfer_syntax::DEFLATED, transfer_syntax::EXPLICIT_BIG]
                    .contains(&self.syntax.as_str()) => {}
                Some(length) => self.native_pixels = Some((file_offset, u64::from(length))),
                None => {
                    let mut scanner = FragmentScanner::new(file_offset);
                    scanner.feed(
                        data.get(usize::try_from(value_offset).unwrap_or(usize::MAX)..)
                            .unwrap_or_default(),
                    );
                    self.fragment_scanner = Some(scanner);
                }
            }
        }
        if !self.header_parsed {
            self.head = head.into();
        }
    }

    /// Returns whether the file, which has `size_bytes` bytes, ends before the end of its pixel
    /// data. The entire file must have been fed to the builder.
    pub fn is_truncated(&self, size_bytes: u64) -> bool {
        self.native_pixels
            .is_some_and(|(offset, length)| offset + length > size_bytes)
            || self
                .fragment_scanner
                .as_ref()
                .is_some_and(|scanner| !scanner.has_ended())
    }

    /// Returns the entry for a file of `size_bytes`, or `None` if its header is too long.
    pub fn finish(mut self, instance: &Uid, write_id: String, size_bytes: u64) -> Option<Entry> {
        if !self.header_parsed {
            if self.head.len() > HEADER_BYTES_MAX {
                return None;
            }
            self.parse_header(true);
        }
        let number = |tag: u32| self.metadata.get(&json::tag_key(tag))?["Value"][0].as_u64();
        let frame_count = usize::try_from(number(tags::NUMBER_OF_FRAMES).unwrap_or(1))
            .unwrap_or(1)
            .max(1);
        let frames = match (self.fragment_scanner.take(), self.native_pixels) {
            (Some(scanner), _) => scanner.finish(frame_count),
            (None, Some((offset, length))) => {
                // With 4:2:2 subsampling, each pixel takes two samples on average (`SPEC: PS3.3
                // §C.7.6.3.1.2`).
                let photometric = self
                    .metadata
                    .get(&json::tag_key(tags::PHOTOMETRIC_INTERPRETATION));
                let is_subsampled =
                    photometric.is_some_and(|attribute| attribute["Value"][0] == YBR_FULL_422);
                let samples = if is_subsampled {
                    Some(2)
                } else {
                    number(tags::SAMPLES_PER_PIXEL).or(Some(1))
                };
                let factors = [
                    number(tags::ROWS),
                    number(tags::COLUMNS),
                    samples,
                    number(tags::BITS_ALLOCATED),
                ];
                let frame_bits = factors
                    .into_iter()
                    .try_fold(1_u64, |frame_bits, factor| frame_bits.checked_mul(factor?));
                let frame_bytes = frame_bits
                    .filter(|frame_bits| *frame_bits > 0 && frame_bits % 8 == 0)
                    .map(|frame_bits| frame_bits / 8);
                let frame_bytes = frame_bytes.filter(|frame_bytes| {
                    frame_bytes
                        .checked_mul(frame_count as u64)
                        .is_some_and(|total| total <= length)
                });
                // The dimensions and the length are untrusted, so bound the frame count by the
                // actual file size. The last frame may be truncated, but must start within the
                // file.
                let available_bytes = size_bytes.saturating_sub(offset);
                let frame_bytes = frame_bytes.filter(|frame_bytes| {
                    frame_count <= ITEMS_MAX
                        && (frame_count as u64 - 1) * frame_bytes < available_bytes
                });
                let frames = frame_bytes.map(|frame_bytes| {
                    (0..frame_count as u64)
                        .map(|frame| vec![(offset + frame * frame_bytes, frame_bytes)])
                        .collect()
                });
                Some(frames.unwrap_or_default())
            }
            (None, None) => Some(Vec::new()),
        };
        Some(Entry {
            format_version: ENTRY_FORMAT_VERSION,
            instance: instance.to_string(),
            write_id,
            syntax: self.syntax,
            data_offset: self.data_offset as u64,
            pixel_element_offset: self.pixel_element_offset,
            metadata: serde_json::value::to_raw_value(&self.metadata).ok()?,
            frames,
        })
    }
}

/// Identifies a series by its tenant, Study Instance UID and Series Instance UID.
pub type SeriesKey = (Tenant, Uid, Uid);

/// The entries of one series that have not been written yet.
struct PendingEntries {
    entries: Entries,
    memory_bytes: usize,
    last_added_at: tokio::time::Instant,
}

/// Entries by SOP Instance UID.
type Entries = BTreeMap<String, Entry>;

/// Reads, caches and updates the indexes of all series.
pub struct SeriesIndex {
    client: Client,
    pending: Mutex<HashMap<SeriesKey, PendingEntries>>,
    /// The recently used indexes, each with its size in bytes.
    cache: Mutex<HashMap<SeriesKey, (Arc<Entries>, usize)>>,
}

/// Returns the series of an instance, or `None` for any other object.
pub fn series_key(committed: &CommittedVersion) -> Option<SeriesKey> {
    let key = &committed.commit.key;
    Some((
        key.tenant.clone(),
        key.study()?.clone(),
        key.series()?.clone(),
    ))
}

/// Returns the ID of the write that first stored the content of a version. Re-encoding the version
/// does not change it.
pub fn content_write_id(committed: &CommittedVersion) -> String {
    committed.commit.encryption.write_id.to_string()
}

fn index_key(key: &SeriesKey) -> Result<ObjectKey, RequestError> {
    let (tenant, study, series) = key;
    let name = format!("series-{series}.index").parse();
    let name = name.map_err(|error| {
        RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            format!("cannot build the name of the series index: {error}"),
        )
    })?;
    Ok(ObjectKey::in_study(
        tenant.clone(),
        study.clone(),
        StudyItem::Document(name),
    ))
}

impl SeriesIndex {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            pending: Mutex::default(),
            cache: Mutex::default(),
        }
    }

    /// Queues an entry for the next flush.
    pub fn add(&self, series: SeriesKey, entry: Entry) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        // If the memory limit is reached, drop the entry. It is rebuilt from the instance on
        // demand.
        if pending
            .values()
            .map(|batch| batch.memory_bytes)
            .sum::<usize>()
            < PENDING_BYTES_MAX
        {
            let now = tokio::time::Instant::now();
            let batch = pending.entry(series).or_insert_with(|| PendingEntries {
                entries: BTreeMap::new(),
                memory_bytes: 0,
                last_added_at: now,
            });
            batch.last_added_at = now;
            batch.memory_bytes += entry.memory_bytes();
            batch.entries.insert(entry.instance.clone(), entry);
        }
    }

    /// Writes the index of each series that has had no new entry for `delay`. Returns these series,
    /// including those whose write failed.
    pub async fn flush(&self, delay: Duration) -> Vec<SeriesKey> {
        let due: Vec<(SeriesKey, PendingEntries)> = {
            let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
            pending
                .extract_if(|_, batch| batch.last_added_at.elapsed() >= delay)
                .collect()
        };
        let mut flushed = Vec::with_capacity(due.len());
        for (series, batch) in due {
            let mut entries = Entries::clone(&*self.read(&series).await);
            entries.extend(batch.entries);
            if let Err(error) = self.write(&series, entries).await {
                tracing::info!(series = %series.2, error = %error, "cannot write the series index; it will be rebuilt on demand");
            }
            flushed.push(series);
        }
        flushed
    }

    fn insert_into_cache(&self, series: &SeriesKey, entries: Arc<Entries>) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes: usize = entries.values().map(Entry::memory_bytes).sum();
        if cache.values().map(|(_, bytes)| bytes).sum::<usize>() + bytes > CACHE_BYTES_MAX {
            cache.clear();
        }
        cache.insert(series.clone(), (entries, bytes));
    }

    /// Reads and caches the stored index of a series. The result is empty if the index is missing
    /// or unreadable.
    async fn read(&self, series: &SeriesKey) -> Arc<Entries> {
        let entries = Arc::new(self.read_entries(series).await);
        self.insert_into_cache(series, entries.clone());
        entries
    }

    async fn read_entries(&self, series: &SeriesKey) -> Entries {
        let Ok(key) = index_key(series) else {
            return Entries::new();
        };
        let Ok(reader) = self.client.get(GetQuery::whole(key)).await else {
            return Entries::new();
        };
        let Ok(bytes) = reader.bytes().await else {
            return Entries::new();
        };
        let decode = move || {
            let mut text = String::new();
            GzDecoder::new(&bytes[..]).read_to_string(&mut text).ok()?;
            let entries = text
                .lines()
                .filter_map(|line| serde_json::from_str::<Entry>(line).ok());
            let entries = entries.filter(|entry| entry.format_version == ENTRY_FORMAT_VERSION);
            Some(
                entries
                    .map(|entry| (entry.instance.clone(), entry))
                    .collect(),
            )
        };
        tokio::task::spawn_blocking(decode)
            .await
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    async fn write(&self, series: &SeriesKey, entries: Entries) -> Result<(), RequestError> {
        let entries = Arc::new(entries);
        self.insert_into_cache(series, entries.clone());
        let encode = move || {
            let mut file = GzEncoder::new(Vec::new(), Compression::fast());
            for entry in entries.values() {
                serde_json::to_writer(&mut file, entry)?;
                file.write_all(b"\n")?;
            }
            file.finish()
        };
        let internal_error = |reason: String| {
            RequestError::new(
                Class::Bug,
                ErrorCode::Internal,
                format!("cannot write the series index: {reason}"),
            )
        };
        let file = tokio::task::spawn_blocking(encode)
            .await
            .map_err(|error| internal_error(error.to_string()))?;
        let file = file.map_err(|error| internal_error(error.to_string()))?;
        let header = PutHeader::new(index_key(series)?, SERIES_INDEX);
        let output = self
            .client
            .put(header, &Source::from(Bytes::from(file)), &|_| {})
            .await?;
        // Delete the superseded version of the index. A failure only wastes space.
        if output.created && output.receipt.version.0 > 1 {
            let previous = pacsvault_model::ids::VersionNumber(output.receipt.version.0 - 1);
            let _ = self.client.delete(index_key(series)?, Some(previous)).await;
        }
        Ok(())
    }

    /// Returns the pending or `stored` entry of an instance, if that entry was built from the
    /// content of this version.
    fn find_entry(
        &self,
        series: &SeriesKey,
        committed: &CommittedVersion,
        stored: &Entries,
    ) -> Option<Entry> {
        let name = committed.commit.key.instance()?.as_str();
        let write_id = content_write_id(committed);
        let pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let pending = pending
            .get(series)
            .and_then(|pending| pending.entries.get(name));
        [pending, stored.get(name)]
            .into_iter()
            .flatten()
            .find(|entry| entry.write_id == write_id)
            .cloned()
    }

    /// Returns `instances`, which must belong to one series, with their entries and in the same
    /// order. Missing entries are built from the headers. If there is more than one instance, those
    /// that are not valid DICOM are omitted.
    ///
    /// # Errors
    ///
    /// Fails if an instance cannot be read from the cluster, or if the only instance is not valid
    /// DICOM.
    pub async fn entries(
        &self,
        instances: Vec<CommittedVersion>,
    ) -> Result<Vec<(CommittedVersion, Entry)>, RequestError> {
        let Some(series) = instances.first().and_then(series_key) else {
            return Ok(Vec::new());
        };
        let cached = self
            .cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(&series)
            .cloned();
        let mut stored = cached.map(|(entries, _)| entries).unwrap_or_default();
        if instances
            .iter()
            .any(|committed| self.find_entry(&series, committed, &stored).is_none())
        {
            stored = self.read(&series).await;
        }
        let is_single = instances.len() == 1;
        let with_entry = |committed: CommittedVersion| {
            let indexed = self.find_entry(&series, &committed, &stored);
            let series = series.clone();
            async move {
                let entry = match indexed {
                    Some(entry) => entry,
                    None => match self.build_entry(&committed).await {
                        Ok(entry) => {
                            self.add(series, entry.clone());
                            entry
                        }
                        Err(error) if error.class == Class::Reject && !is_single => {
                            tracing::warn!(error = %error, "omitted an unreadable instance from the series metadata");
                            return Ok(None);
                        }
                        Err(error) => return Err(error),
                    },
                };
                Ok(Some((committed, entry)))
            }
        };
        let entries =
            stream::iter(instances.into_iter().map(with_entry)).buffered(HEADER_READ_CONCURRENCY);
        entries
            .try_filter_map(async |found| Ok(found))
            .try_collect()
            .await
    }

    /// Returns the entry of one instance.
    ///
    /// # Errors
    ///
    /// Fails if the instance cannot be read or is not valid DICOM.
    pub async fn entry(&self, committed: &CommittedVersion) -> Result<Entry, RequestError> {
        let found = self.entries(vec![committed.clone()]).await?.pop();
        found.map(|(_, entry)| entry).ok_or_else(|| {
            RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                "the object is not a DICOM instance",
            )
        })
    }

    /// Builds the entry of an instance by reading its header from the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the instance cannot be read, is not valid DICOM, or has a header that is too long.
    pub async fn build_entry(&self, committed: &CommittedVersion) -> Result<Entry, RequestError> {
        let key = committed.key();
        let not_dicom = |reason: &str| {
            RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                format!("cannot read the metadata of {key}: {reason}"),
            )
        };
        let instance = key
            .instance()
            .ok_or_else(|| not_dicom("the object is not a DICOM instance"))?;
        for head_bytes in HEADER_READ_BYTES {
            let is_complete = head_bytes >= committed.commit.size_bytes;
            let query = GetQuery {
                key: key.clone(),
                version: Some(committed.version),
                offset_bytes: 0,
                len_bytes: Some(head_bytes.min(committed.commit.size_bytes)),
                freshness: Freshness::AtLeast(LogIndex(0)),
            };
            let head = self.client.get(query).await?.bytes().await?;
            let (syntax, data_offset) = locate_data_set(&head)
                .ok_or_else(|| not_dicom("the File Meta Information is missing or invalid"))?;
            let mut builder = EntryBuilder::new(&syntax, data_offset);
            builder.feed(&head);
            if is_complete || builder.header_parsed {
                let entry = builder.finish(
                    instance,
                    content_write_id(committed),
                    committed.commit.size_bytes,
                );
                return entry
                    .ok_or_else(|| not_dicom("the header exceeds the 16 MiB indexing limit"));
            }
        }
        Err(not_dicom("no pixel data was found in the first 64 MiB"))
    }

    /// Returns the byte ranges of the frames of an instance.
    ///
    /// If `entry` does not have the ranges, because the frames are compressed and the entry was
    /// built from the header alone, this method scans the entire instance and adds the result to
    /// the index.
    ///
    /// # Errors
    ///
    /// Fails if the instance cannot be read.
    pub async fn frames(
        &self,
        committed: &CommittedVersion,
        entry: Entry,
    ) -> Result<Vec<Frame>, RequestError> {
        if let Some(frames) = entry.frames {
            return Ok(frames);
        }
        let key = committed.key();
        let (Some(series), Some(instance)) = (series_key(committed), key.instance()) else {
            return Ok(Vec::new());
        };
        let mut builder = EntryBuilder::new(
            &entry.syntax,
            usize::try_from(entry.data_offset).unwrap_or(usize::MAX),
        );
        let mut reader = self
            .client
            .get(GetQuery {
                version: Some(committed.version),
                ..GetQuery::whole(key.clone())
            })
            .await?;
        while let Some(chunk) = reader.next().await {
            builder.feed(&chunk?);
        }
        let entry = builder.finish(
            instance,
            content_write_id(committed),
            committed.commit.size_bytes,
        );
        let Some(mut entry) = entry else {
            return Ok(Vec::new());
        };
        // If the scan found no frames, record an empty list so that it is not repeated.
        let frames = entry.frames.get_or_insert_default().clone();
        self.add(series, entry);
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use pacsvault_dicom::{Encoding, dataset::DataSet};

    use super::*;

    #[test]
    fn implausible_frame_count_yields_no_frames() {
        for (rows, frames) in [(0, "4000000000"), (1, "4000000000"), (1, "1000000")] {
            let mut image = DataSet::default();
            image.push_text(0x0028_0008, frames, "");
            image.push_u16(0x0028_0010, rows);
            image.push_u16(0x0028_0011, 1);
            image.push_u16(0x0028_0100, 8);
            let pixels = [
                0xe0, 0x7f, 0x10, 0, b'O', b'B', 0, 0, 0xfe, 0xff, 0xff, 0xff, 1,
            ];
            let mut builder = EntryBuilder::new(transfer_syntax::EXPLICIT_LITTLE, 0);
            let file = [&image.write(Encoding::EXPLICIT_LITTLE)[..], &pixels].concat();
            builder.feed(&file);
            let entry = builder
                .finish(
                    &"1.2".parse().expect("a UID"),
                    String::new(),
                    file.len() as u64,
                )
                .expect("the header is within the limit");
            assert_eq!(entry.frames, Some(Vec::new()));
        }
    }
}
