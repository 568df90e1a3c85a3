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
//! - Only an index that a gateway stored in its own name is used. Legal holds do not protect an
//!   index, so any writer could otherwise change the metadata and frames that viewers receive.
//! - The cache and the entries that have not been written yet have fixed parts of the memory limit.
//!   All other memory is charged to the peer that caused it, before it is allocated.
//! - The cache is emptied every `CACHE_LIFETIME`, so that the attributes of an erased
//!   study do not stay in the gateway's memory. The gateway writes no patient data to disk.

#[doc(hidden)]
pub mod fuzzing;

use std::{
    collections::{BTreeMap, HashMap},
    io::{Read, Write},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use futures::{StreamExt, TryStreamExt, stream::FuturesOrdered};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::{GetQuery, PutHeader};
use pacsvault_dicom::part10::locate_data_set;
use pacsvault_gateway_net::budget::{self, Exhausted, Reservation};
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::SERIES_INDEX,
    ids::{LogIndex, ObjectKey, StudyItem, Tenant, Uid},
    origin::{Origin, Principal},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};

pub use crate::index_entry::{BuildError, Entry, EntryBuilder};
use crate::{
    frame_layout::FrameLayout,
    index_entry::{ENTRY_FORMAT_VERSION, EntryData},
};

/// The length of the first read of an instance, which usually contains its complete header.
const FIRST_READ_BYTES: u64 = 64 << 10;
/// The length of the second read. Each further read is twice as long, up to [`READ_BYTES_MAX`].
const SECOND_READ_BYTES: u64 = 1 << 20;
const READ_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of headers that one request reads concurrently.
const HEADER_READ_CONCURRENCY: usize = 16;
/// The number of times that building an entry is attempted. Each attempt first waits for twice the
/// memory that the previous one needed.
const BUILD_ATTEMPTS_MAX: usize = 5;
/// The memory that decoding a stored entry can need for each list in its text.
const LIST_MEMORY_BYTES: u64 = 128;
/// The longest time for which an index stays in the cache without being read from the cluster
/// again.
const CACHE_LIFETIME: Duration = Duration::from_secs(600);
/// The index of a series is written once no entry has been added for this long.
pub const FLUSH_DELAY: Duration = Duration::from_secs(3);

/// How much of an instance is read to build its entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanScope {
    Header,
    /// The compressed frames are located too.
    Frames,
}

/// Identifies a series by its tenant, Study Instance UID and Series Instance UID.
pub type SeriesKey = (Tenant, Uid, Uid);

/// The entries of one series that have not been written yet.
struct PendingEntries {
    entries: Entries,
    memory_bytes: u64,
    last_added_at: tokio::time::Instant,
}

/// Entries by SOP Instance UID.
type Entries = BTreeMap<String, Arc<EntryData>>;

/// Reads, caches and updates the indexes of all series.
pub struct SeriesIndex {
    client: Client,
    pending: Mutex<HashMap<SeriesKey, PendingEntries>>,
    /// The recently used indexes, each with its size in bytes.
    cache: Mutex<HashMap<SeriesKey, (Arc<Entries>, u64)>>,
    cache_emptied_at: Mutex<tokio::time::Instant>,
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

/// Returns the most that a stored index can contain before compression. The entries of a larger
/// series are built from the headers when they are needed.
fn index_bytes_max() -> u64 {
    budget::reservation_bytes_max() / 4
}

fn memory_bytes<'a>(entries: impl IntoIterator<Item = &'a Arc<EntryData>>) -> u64 {
    entries.into_iter().map(|entry| entry.memory_bytes()).sum()
}

/// Returns whether a gateway stored a document for itself, and not for one of its clients.
fn is_written_by_gateway(writer: &Origin) -> bool {
    matches!(writer.principal, Principal::Gateway(_)) && writer.on_behalf_of.is_empty()
}

/// Decodes the first `text_bytes` of a stored index, as far as `memory` can grow to cover the
/// result. Another gateway may have stored the document, so its size is not trusted.
fn decode_index(file: &[u8], text_bytes: u64, memory: &mut Reservation) -> Entries {
    let mut text = Vec::with_capacity(usize::try_from(text_bytes).unwrap_or(0));
    let mut entries = Entries::new();
    // The checksum is verified at the end of the stream, which is one read after the last byte.
    let mut decoder = GzDecoder::new(file);
    let result = (&mut decoder).take(text_bytes).read_to_end(&mut text);
    if result.and_then(|_| decoder.read(&mut [0])).is_err() {
        return entries;
    }
    let mut used_bytes = file.len() as u64 + text_bytes;
    for line in text.split(|byte| *byte == b'\n') {
        let list_count = line.iter().filter(|byte| **byte == b'[').count() as u64;
        let decoding_bytes = line.len() as u64 + list_count * LIST_MEMORY_BYTES;
        if memory.try_grow_to(used_bytes + decoding_bytes).is_err() {
            break;
        }
        if let Ok(entry) = serde_json::from_slice::<EntryData>(line)
            && entry.format_version == ENTRY_FORMAT_VERSION
        {
            used_bytes += entry.memory_bytes();
            entries.insert(entry.instance.clone(), Arc::new(entry));
        }
    }
    entries
}

impl SeriesIndex {
    pub fn new(client: Client) -> Self {
        Self {
            client,
            pending: Mutex::default(),
            cache: Mutex::default(),
            cache_emptied_at: Mutex::new(tokio::time::Instant::now()),
        }
    }

    /// Queues an entry for the next flush.
    pub fn add(&self, series: SeriesKey, entry: &Entry) {
        let mut pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        // A flush takes the entries out of `pending`, so twice this amount can be in memory.
        let pending_bytes_max = budget::allotments().index_bytes / 4;
        let pending_bytes: u64 = pending.values().map(|batch| batch.memory_bytes).sum();
        // If the memory limit is reached, drop the entry. It is rebuilt from the instance on
        // demand.
        if pending_bytes + entry.memory_bytes() <= pending_bytes_max {
            let now = tokio::time::Instant::now();
            let batch = pending.entry(series).or_insert_with(|| PendingEntries {
                entries: BTreeMap::new(),
                memory_bytes: 0,
                last_added_at: now,
            });
            batch.last_added_at = now;
            batch.memory_bytes += entry.memory_bytes();
            batch.entries.insert(entry.instance.clone(), entry.data());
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
            if let Err(error) = self.extend(&series, batch.entries).await {
                tracing::info!(series = %series.2, error = %error, "cannot write the series index; it will be rebuilt on demand");
            }
            flushed.push(series);
        }
        flushed
    }

    /// Empties the cache if that was last done `CACHE_LIFETIME` ago. Call this regularly.
    pub fn expire_cache(&self) {
        let mut emptied_at = self
            .cache_emptied_at
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if emptied_at.elapsed() >= CACHE_LIFETIME {
            *emptied_at = tokio::time::Instant::now();
            self.cache
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clear();
        }
    }

    fn insert_into_cache(&self, series: &SeriesKey, entries: Arc<Entries>) {
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let cache_bytes_max = budget::allotments().index_bytes / 2;
        let bytes = memory_bytes(entries.values());
        cache.remove(series);
        if bytes > cache_bytes_max {
            return;
        }
        if cache.values().map(|(_, bytes)| bytes).sum::<u64>() + bytes > cache_bytes_max {
            cache.clear();
        }
        cache.insert(series.clone(), (entries, bytes));
    }

    /// Reads the stored index of a series, and returns it with its reservation. The result is empty
    /// if the index is missing, unreadable or not from a gateway.
    async fn read(&self, series: &SeriesKey) -> Result<(Entries, Reservation), Exhausted> {
        let mut memory = Reservation::empty();
        let Some(file) = self.read_file(series, &mut memory).await? else {
            return Ok((Entries::new(), Reservation::empty()));
        };
        // A gzip file ends with the length of its content.
        let declared_bytes = file.last_chunk().copied().map_or(0, u32::from_le_bytes);
        let text_bytes = u64::from(declared_bytes).min(index_bytes_max());
        memory.shrink_to(file.len() as u64);
        memory.grow_by(text_bytes / 4 * 9).await?;
        let decode = move || {
            let entries = decode_index(&file, text_bytes, &mut memory);
            drop(file);
            memory.shrink_to(memory_bytes(entries.values()));
            (entries, memory)
        };
        Ok(budget::run_parser(decode).await)
    }

    async fn read_file(
        &self,
        series: &SeriesKey,
        memory: &mut Reservation,
    ) -> Result<Option<Vec<u8>>, Exhausted> {
        let Ok(key) = index_key(series) else {
            return Ok(None);
        };
        let Ok(mut reader) = self.client.get(GetQuery::whole(key)).await else {
            return Ok(None);
        };
        if !is_written_by_gateway(&reader.committed_version().origin) {
            return Ok(None);
        }
        let mut file = Vec::new();
        while let Some(chunk) = reader.next().await {
            let is_within_limit = (file.len() as u64) < index_bytes_max() / 2;
            let Some(chunk) = chunk.ok().filter(|_| is_within_limit) else {
                return Ok(None);
            };
            // The buffer doubles when it grows.
            memory.grow_by(2 * chunk.len() as u64).await?;
            file.extend_from_slice(&chunk);
        }
        file.shrink_to_fit();
        Ok(Some(file))
    }

    /// Adds `added` to the stored index of a series.
    async fn extend(&self, series: &SeriesKey, added: Entries) -> Result<(), RequestError> {
        let (mut entries, mut memory) = self.read(series).await?;
        entries.extend(added);
        let mut total_bytes = 0;
        entries.retain(|_, entry| {
            total_bytes += entry.memory_bytes();
            total_bytes <= index_bytes_max()
        });
        // The file is smaller than the entries.
        memory.grow_by(total_bytes.min(index_bytes_max())).await?;
        let entries = Arc::new(entries);
        self.insert_into_cache(series, entries.clone());
        let encode = move || {
            let mut file = GzEncoder::new(Vec::new(), Compression::fast());
            for entry in entries.values() {
                serde_json::to_writer(&mut file, entry.as_ref())?;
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

    /// Returns for each instance its pending or `stored` entry, if that entry was built from the
    /// content of this version.
    fn find(
        &self,
        series: &SeriesKey,
        instances: &[CommittedVersion],
        stored: &Entries,
    ) -> Vec<Option<Arc<EntryData>>> {
        let pending = self.pending.lock().unwrap_or_else(PoisonError::into_inner);
        let pending = pending.get(series);
        let find_one = |committed: &CommittedVersion| {
            let name = committed.commit.key.instance()?.as_str();
            let write_id = content_write_id(committed);
            let pending = pending.and_then(|pending| pending.entries.get(name));
            [pending, stored.get(name)]
                .into_iter()
                .flatten()
                .find(|entry| entry.write_id == write_id)
                .cloned()
        };
        instances.iter().map(find_one).collect()
    }

    /// Returns the entries of all `instances` if they are all in memory.
    fn find_in_memory(
        &self,
        series: &SeriesKey,
        instances: &[CommittedVersion],
    ) -> Option<Vec<Option<Arc<EntryData>>>> {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = cache.get(series).map(|(entries, _)| entries.clone());
        drop(cache);
        let found = self.find(series, instances, &cached.unwrap_or_default());
        found.iter().all(Option::is_some).then_some(found)
    }

    /// Returns the existing entries of `instances`, and a reservation that covers them. A request
    /// can keep an entry after the cache has dropped it, so it is charged even for a cached one.
    async fn load(
        &self,
        series: &SeriesKey,
        instances: &[CommittedVersion],
    ) -> Result<(Vec<Option<Arc<EntryData>>>, Reservation), Exhausted> {
        let size_of_found = |found: &[Option<Arc<EntryData>>]| memory_bytes(found.iter().flatten());
        if let Some(found) = self.find_in_memory(series, instances) {
            let bytes = size_of_found(&found);
            let mut memory = Reservation::empty();
            if memory.try_grow_to(bytes).is_ok() {
                return Ok((found, memory));
            }
            // Entries that are not covered must not be kept alive during the wait.
            drop(found);
            memory.grow_to(bytes).await?;
            if let Some(found) = self.find_in_memory(series, instances) {
                memory.try_grow_to(size_of_found(&found))?;
                return Ok((found, memory));
            }
        }
        let (stored, mut memory) = self.read(series).await?;
        let found = self.find(series, instances, &stored);
        self.insert_into_cache(series, Arc::new(stored));
        let bytes = size_of_found(&found);
        memory.shrink_to(bytes);
        memory.grow_to(bytes).await?;
        Ok((found, memory))
    }

    /// Returns `instances`, which must belong to one series, with their entries and in the same
    /// order. Missing entries are built from the headers. An instance that is not valid DICOM or is
    /// permanently unreadable has an error instead of an entry.
    ///
    /// # Errors
    ///
    /// Fails if memory is exhausted, or if an instance is temporarily unavailable.
    pub async fn entries(
        &self,
        instances: Vec<CommittedVersion>,
    ) -> Result<Vec<(CommittedVersion, Result<Entry, RequestError>)>, RequestError> {
        let Some(series) = instances.first().and_then(series_key) else {
            return Ok(Vec::new());
        };
        let (found, memory) = self.load(&series, &instances).await?;
        let memory = Arc::new(memory);
        let with_entry = |(committed, data): (CommittedVersion, Option<Arc<EntryData>>)| {
            let indexed = data.map(|data| Entry::new(data, memory.clone()));
            let series = series.clone();
            async move {
                if let Some(entry) = indexed {
                    return Ok((committed, Ok(entry)));
                }
                let entry = self.scan(&committed, ScanScope::Header).await;
                match &entry {
                    Ok(entry) => self.add(series, entry),
                    Err(error) if error.code == ErrorCode::InvalidArgument => {}
                    Err(error) if error.code.is_unreadable() => {}
                    Err(error) => return Err(error.clone()),
                }
                Ok((committed, entry))
            }
        };
        let mut entries = FuturesOrdered::new();
        let mut results = Vec::new();
        for instance in instances.into_iter().zip(found) {
            if entries.len() == HEADER_READ_CONCURRENCY {
                results.extend(entries.try_next().await?);
            }
            entries.push_back(with_entry(instance));
        }
        while let Some(result) = entries.try_next().await? {
            results.push(result);
        }
        Ok(results)
    }

    /// Returns the entry of one instance.
    ///
    /// # Errors
    ///
    /// Fails if the instance cannot be read or is not valid DICOM, or if memory is exhausted.
    pub async fn entry(&self, committed: &CommittedVersion) -> Result<Entry, RequestError> {
        match self.entries(vec![committed.clone()]).await?.pop() {
            Some((_, entry)) => entry,
            None => Err(not_dicom(committed, "the object is not a DICOM instance")),
        }
    }

    /// Like [`SeriesIndex::entry`], but the frames are never [`FrameLayout::Unscanned`]. If
    /// necessary, this method reads the entire instance and adds the result to the index.
    ///
    /// # Errors
    ///
    /// See [`SeriesIndex::entry`].
    pub async fn entry_with_frames(
        &self,
        committed: &CommittedVersion,
    ) -> Result<Entry, RequestError> {
        let entry = self.entry(committed).await?;
        let is_unscanned = entry.frames == FrameLayout::Unscanned;
        let Some(series) = series_key(committed).filter(|_| is_unscanned) else {
            return Ok(entry);
        };
        let scanned = self.scan(committed, ScanScope::Frames).await?;
        let scanned = scanned.with_frames_known();
        self.add(series, &scanned);
        Ok(scanned)
    }

    /// Builds the entry of an instance by reading it from the cluster.
    async fn scan(
        &self,
        committed: &CommittedVersion,
        scope: ScanScope,
    ) -> Result<Entry, RequestError> {
        let mut reserved_bytes = 0;
        for _ in 0..BUILD_ATTEMPTS_MAX {
            let memory = budget::reserve(reserved_bytes).await?;
            match self.scan_once(committed, scope, memory).await? {
                Ok(entry) => return Ok(entry),
                Err(BuildError::Memory { needed_bytes }) => {
                    let generous_bytes =
                        (2 * needed_bytes).min(budget::reservation_bytes_max() / 2);
                    reserved_bytes = generous_bytes.max(needed_bytes);
                }
                Err(error @ (BuildError::TooLong(_) | BuildError::Malformed(_))) => {
                    return Err(not_dicom(committed, &error.to_string()));
                }
            }
        }
        Err(Exhausted::Busy.into())
    }

    async fn scan_once(
        &self,
        committed: &CommittedVersion,
        scope: ScanScope,
        memory: Reservation,
    ) -> Result<Result<Entry, BuildError>, RequestError> {
        let key = committed.key();
        let size_bytes = committed.commit.size_bytes;
        let instance = key
            .instance()
            .ok_or_else(|| not_dicom(committed, "the object is not a DICOM instance"))?;
        let read = |offset_bytes: u64, len_bytes: u64| {
            self.client.get(GetQuery {
                key: key.clone(),
                version: Some(committed.version),
                offset_bytes,
                len_bytes: Some(len_bytes.min(size_bytes - offset_bytes)),
                freshness: Freshness::AtLeast(LogIndex(0)),
            })
        };
        let mut reader = read(0, FIRST_READ_BYTES).await?;
        let mut start = Vec::new();
        while let Some(chunk) = reader.try_next().await? {
            start.extend_from_slice(&chunk);
        }
        drop(reader);
        let (syntax, data_offset) = locate_data_set(&start).ok_or_else(|| {
            not_dicom(committed, "the File Meta Information is missing or invalid")
        })?;
        let builder = EntryBuilder::with_memory(&syntax, data_offset, memory);
        let mut builder = builder.feed_async(start.into()).await;
        let is_incomplete = |builder: &EntryBuilder| match scope {
            ScanScope::Header => builder.is_within_header(),
            ScanScope::Frames => builder.needs_input(),
        };
        let mut offset = FIRST_READ_BYTES + builder.skip_ahead();
        let mut read_bytes = SECOND_READ_BYTES;
        while offset < size_bytes && is_incomplete(&builder) {
            let mut reader = read(offset, read_bytes).await?;
            while is_incomplete(&builder)
                && let Some(chunk) = reader.try_next().await?
            {
                builder = builder.feed_async(chunk).await;
            }
            offset += read_bytes + builder.skip_ahead();
            read_bytes = (2 * read_bytes).min(READ_BYTES_MAX);
        }
        let write_id = content_write_id(committed);
        Ok(builder.finish_async(instance, write_id, size_bytes).await)
    }
}

fn not_dicom(committed: &CommittedVersion, reason: &str) -> RequestError {
    let message = format!("cannot read the metadata of {}: {reason}", committed.key());
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A writer stores a small document under the name of an index. It inflates to far more than
    /// the length in its trailer.
    #[test]
    fn index_is_not_inflated_beyond_the_reserved_size() {
        let line = |instance: usize| {
            let entry = serde_json::json!({
                "form": ENTRY_FORMAT_VERSION, "instance": format!("1.{instance:06}"), "attempt": "",
                "syntax": "", "data_at": 0, "pixels_at": 0, "metadata": {}, "frames": "Unscanned",
            });
            format!("{entry}\n")
        };
        let mut file = GzEncoder::new(Vec::new(), Compression::fast());
        for instance in 0..1_000 {
            file.write_all(line(instance).as_bytes()).expect("written");
        }
        let file = file.finish().expect("written");
        let text_bytes = 10 * line(0).len() as u64;
        let entries = decode_index(&file, text_bytes, &mut Reservation::empty());
        assert_eq!(entries.len(), 10);
    }
}
