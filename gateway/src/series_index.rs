//! The series index, which stores the metadata of all instances of a series and the offsets of their frames, so
//! that viewers can get both without reading the instances.
//!
//! The index of a series is a document of its study called `series-UID.index`: a gzip file with one [`Entry`] per
//! line. Entries are built from the bytes of an instance while it is being stored. A missing entry is built from
//! the header of the instance when it is first requested, and then added.
//!
//! **Invariants.** An entry contains the write ID of the content that it was built from, and applies only to that
//! content. An index can therefore be incomplete or missing, but it never returns wrong data. The memory for
//! entries that have not been written yet is bounded.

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
    ids::{Leaf, LogIndex, ObjectKey, Tenant, Uid},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, value::RawValue};

use crate::convert::HALF_COLOURS;

/// Changes whenever the same image gets another entry: older ones are made anew.
const FORM: u32 = 3;
/// First piece of an image that is read for its header; a second one is longer.
const HEAD_BYTES: [u64; 3] = [64 << 10, 1 << 20, 64 << 20];
/// Headers read at once.
const HEADS_AT_ONCE: usize = 16;
/// Bytes of entries that wait to be written, of all series together: some 10 KB each.
const WAITING_BYTES_MAX: usize = 256 << 20;
/// Bytes of entries kept of what was read lately.
const KNOWN_BYTES_MAX: usize = 256 << 20;
/// A series is written when nothing more has come for so long.
pub const QUIET: Duration = Duration::from_secs(3);

/// What is known of an image.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    /// [`FORM`] of whoever made it.
    form: u32,
    /// SOP Instance UID.
    pub instance: String,
    /// The attempt that wrote it.
    pub attempt: String,
    /// Transfer syntax.
    pub syntax: String,
    /// Where its data set begins.
    pub data_at: u64,
    /// Where the element with its pixel data begins; its size, if there are none.
    pub pixels_at: u64,
    /// DICOM JSON without pixel data.
    pub metadata: Box<RawValue>,
    /// Frames, in order; absent as long as nobody has looked for them through the whole file.
    pub frames: Option<Vec<Frame>>,
}

impl Entry {
    /// Memory that it takes, about.
    fn bytes(&self) -> usize {
        let frames = self.frames.as_ref().map_or(0, |frames| frames.iter().map(|frame| 24 + 16 * frame.len()).sum());
        256 + self.metadata.get().len() + frames
    }
}

/// Longest header that is kept while an image passes.
const KEPT_BYTES_MAX: usize = 16 << 20;

/// Makes the entry of an image while its bytes pass, from the first one on.
pub struct Watcher {
    syntax: String,
    data_at: usize,
    head: Vec<u8>,
    /// Bytes at which the header is looked at next.
    next: usize,
    metadata: serde_json::Map<String, Json>,
    frames: Option<FragmentScanner>,
    /// Pixel data of known length: where, and how long.
    plain: Option<(u64, u64)>,
    /// Header and pixel data were told apart.
    is_known: bool,
    /// Where the element with the pixel data begins.
    pixels_at: u64,
}

impl Watcher {
    /// For a file whose data set begins at `data_at`, in this transfer syntax.
    pub fn new(syntax: &str, data_at: usize) -> Self {
        Self {
            syntax: syntax.to_owned(),
            data_at,
            head: Vec::new(),
            next: 0,
            metadata: serde_json::Map::new(),
            frames: None,
            plain: None,
            is_known: false,
            pixels_at: 0,
        }
    }

    /// These bytes come next.
    pub fn pass(&mut self, bytes: &[u8]) {
        if let Some(frames) = &mut self.frames {
            return frames.pass(bytes);
        }
        if self.is_known || self.head.len() > KEPT_BYTES_MAX {
            return;
        }
        self.head.extend_from_slice(bytes);
        if self.head.len() >= self.next && self.syntax != transfer_syntax::DEFLATED {
            self.look(false);
            self.next = self.head.len() * 4;
        }
    }

    /// Looks for the pixel data; at the `end` of the file there are none when they were not found.
    fn look(&mut self, end: bool) {
        let head = Bytes::from(std::mem::take(&mut self.head));
        let form = transfer_syntax::encoding(&self.syntax);
        let data = if self.syntax == transfer_syntax::DEFLATED {
            let mut plain = Vec::new();
            let deflated = head.get(self.data_at..).unwrap_or_default();
            let inflater = flate2::read::DeflateDecoder::new(deflated);
            // What is damaged ends where it can be read no further.
            let _ = inflater.take(KEPT_BYTES_MAX as u64).read_to_end(&mut plain);
            Bytes::from(plain)
        } else {
            head.slice(self.data_at.min(head.len())..)
        };
        let read = strict::parse_until_pixel_data(&data, form);
        if read.pixels.is_some() || end {
            self.metadata = json::data_set(&read.data_set, form);
            self.is_known = true;
        }
        if let Some(PixelDataHeader { tag, vr, length, value_offset: at }) = read.pixels {
            let (name, value) = json::pixels(tag, vr);
            self.metadata.insert(name, value);
            let file_at = self.data_at as u64 + at;
            self.pixels_at = file_at - if form.explicit { 12 } else { 8 };
            match length {
                // Their frames cannot be given out as they lie there.
                _ if [transfer_syntax::DEFLATED, transfer_syntax::EXPLICIT_BIG].contains(&self.syntax.as_str()) => {}
                Some(length) => self.plain = Some((file_at, u64::from(length))),
                None => {
                    let mut frames = FragmentScanner::new(file_at);
                    frames.pass(data.get(usize::try_from(at).unwrap_or(usize::MAX)..).unwrap_or_default());
                    self.frames = Some(frames);
                }
            }
        }
        if !self.is_known {
            self.head = head.into();
        }
    }

    /// Whether a file of `size_bytes`, which has passed, ends before its pixel data do.
    pub fn is_cut_off(&self, size_bytes: u64) -> bool {
        self.plain.is_some_and(|(at, length)| at + length > size_bytes)
            || self.frames.as_ref().is_some_and(|frames| !frames.has_ended())
    }

    /// The entry of a file of `size_bytes`; `None` when its header is too long.
    pub fn end(mut self, instance: &Uid, attempt: String, size_bytes: u64) -> Option<Entry> {
        if !self.is_known {
            if self.head.len() > KEPT_BYTES_MAX {
                return None;
            }
            self.look(true);
        }
        let value = |tag: u32| self.metadata.get(&json::name(tag))?["Value"][0].as_u64();
        let count = usize::try_from(value(tags::NUMBER_OF_FRAMES).unwrap_or(1)).unwrap_or(1).max(1);
        let frames = match (self.frames.take(), self.plain) {
            (Some(frames), _) => frames.finish(count),
            (None, Some((at, length))) => {
                // Two pixels share their colours there (`SPEC: PS3.3 §C.7.6.3.1.2`).
                let photometric = self.metadata.get(&json::name(tags::PHOTOMETRIC_INTERPRETATION));
                let is_halved = photometric.is_some_and(|it| it["Value"][0] == HALF_COLOURS);
                let samples = if is_halved { Some(2) } else { value(tags::SAMPLES_PER_PIXEL).or(Some(1)) };
                let factors = [value(tags::ROWS), value(tags::COLUMNS), samples, value(tags::BITS_ALLOCATED)];
                let bits = factors.into_iter().try_fold(1_u64, |bits, factor| bits.checked_mul(factor?));
                let bytes = bits.filter(|bits| *bits > 0 && bits % 8 == 0).map(|bits| bits / 8);
                let bytes = bytes.filter(|bytes| bytes.checked_mul(count as u64).is_some_and(|all| all <= length));
                // All of these numbers are somebody's word. The last frame may be cut off, and must have begun.
                let there = size_bytes.saturating_sub(at);
                let bytes = bytes.filter(|bytes| count <= ITEMS_MAX && (count as u64 - 1) * bytes < there);
                let frames =
                    bytes.map(|bytes| (0..count as u64).map(|frame| vec![(at + frame * bytes, bytes)]).collect());
                Some(frames.unwrap_or_default())
            }
            (None, None) => Some(Vec::new()),
        };
        Some(Entry {
            form: FORM,
            instance: instance.to_string(),
            attempt,
            syntax: self.syntax,
            data_at: self.data_at as u64,
            pixels_at: self.pixels_at,
            metadata: serde_json::value::to_raw_value(&self.metadata).ok()?,
            frames,
        })
    }
}

/// A series of a tenant.
pub type Series = (Tenant, Uid, Uid);

struct Waiting {
    entries: Entries,
    bytes: usize,
    since: tokio::time::Instant,
}

/// Entries by SOP Instance UID.
type Entries = BTreeMap<String, Entry>;

/// Indexes of all series, and what is still to be added to them.
pub struct Index {
    client: Client,
    waiting: Mutex<HashMap<Series, Waiting>>,
    /// Read lately.
    known: Mutex<HashMap<Series, (Arc<Entries>, usize)>>,
}

/// The series of an image.
pub fn series_of(sealed: &CommittedVersion) -> Option<Series> {
    let key = &sealed.commit.key;
    Some((key.tenant.clone(), key.study()?.clone(), key.series()?.clone()))
}

/// The attempt that wrote the content of a version: another encoding of it keeps that.
pub fn attempt_of(sealed: &CommittedVersion) -> String {
    sealed.commit.encryption.attempt.to_string()
}

fn key_of((tenant, study, series): &Series) -> Result<ObjectKey, RequestError> {
    let name = format!("series-{series}.index").parse();
    let name = name.map_err(|error| {
        RequestError::new(
            Class::Bug,
            ErrorCode::Internal,
            format!("cannot build the name of the series index: {error}"),
        )
    })?;
    Ok(ObjectKey::in_study(tenant.clone(), study.clone(), Leaf::Document(name)))
}

impl Index {
    /// Of the studies behind `client`.
    pub fn new(client: Client) -> Self {
        Self { client, waiting: Mutex::default(), known: Mutex::default() }
    }

    /// An image came in.
    pub fn add(&self, series: Series, entry: Entry) {
        let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        // Without room it is read from the image when somebody asks.
        if waiting.values().map(|one| one.bytes).sum::<usize>() < WAITING_BYTES_MAX {
            let now = tokio::time::Instant::now();
            let known =
                waiting.entry(series).or_insert_with(|| Waiting { entries: BTreeMap::new(), bytes: 0, since: now });
            known.since = now;
            known.bytes += entry.bytes();
            known.entries.insert(entry.instance.clone(), entry);
        }
    }

    /// Writes all series that have been quiet for so long; answers which.
    pub async fn flush(&self, quiet: Duration) -> Vec<Series> {
        let ripe: Vec<(Series, Waiting)> = {
            let mut waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
            waiting.extract_if(|_, one| one.since.elapsed() >= quiet).collect()
        };
        let mut written = Vec::with_capacity(ripe.len());
        for (series, waiting) in ripe {
            let mut known = Entries::clone(&*self.read(&series).await);
            known.extend(waiting.entries);
            if let Err(fault) = self.write(&series, known).await {
                tracing::info!(series = %series.2, error = %fault, "cannot write the series index; it will be rebuilt on demand");
            }
            written.push(series);
        }
        written
    }

    fn remember(&self, series: &Series, entries: Arc<Entries>) {
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let bytes: usize = entries.values().map(Entry::bytes).sum();
        if known.values().map(|(_, bytes)| bytes).sum::<usize>() + bytes > KNOWN_BYTES_MAX {
            known.clear();
        }
        known.insert(series.clone(), (entries, bytes));
    }

    /// The index as it is; empty when there is none, or none that can be read.
    async fn read(&self, series: &Series) -> Arc<Entries> {
        let entries = Arc::new(self.read_entries(series).await);
        self.remember(series, entries.clone());
        entries
    }

    async fn read_entries(&self, series: &Series) -> Entries {
        let Ok(key) = key_of(series) else { return Entries::new() };
        let Ok(reading) = self.client.get(GetQuery::whole(key)).await else { return Entries::new() };
        let Ok(bytes) = reading.bytes().await else { return Entries::new() };
        let decode = move || {
            let mut text = String::new();
            GzDecoder::new(&bytes[..]).read_to_string(&mut text).ok()?;
            let entries = text.lines().filter_map(|line| serde_json::from_str::<Entry>(line).ok());
            let entries = entries.filter(|entry| entry.form == FORM);
            Some(entries.map(|entry| (entry.instance.clone(), entry)).collect())
        };
        tokio::task::spawn_blocking(decode).await.ok().flatten().unwrap_or_default()
    }

    async fn write(&self, series: &Series, entries: Entries) -> Result<(), RequestError> {
        let entries = Arc::new(entries);
        self.remember(series, entries.clone());
        let encode = move || {
            let mut file = GzEncoder::new(Vec::new(), Compression::fast());
            for entry in entries.values() {
                serde_json::to_writer(&mut file, entry)?;
                file.write_all(b"\n")?;
            }
            file.finish()
        };
        let failed = |why: String| {
            RequestError::new(Class::Bug, ErrorCode::Internal, format!("cannot write the series index: {why}"))
        };
        let file = tokio::task::spawn_blocking(encode).await.map_err(|error| failed(error.to_string()))?;
        let file = file.map_err(|error| failed(error.to_string()))?;
        let header = PutHeader::new(key_of(series)?, SERIES_INDEX);
        let acked = self.client.put(header, &Source::from(Bytes::from(file)), &|_| {}).await?;
        // Nobody needs the last one any more.
        if acked.created && acked.receipt.version.0 > 1 {
            let last = pacsvault_model::ids::VersionNumber(acked.receipt.version.0 - 1);
            let _ = self.client.delete(key_of(series)?, Some(last)).await;
        }
        Ok(())
    }

    /// The entry of an image among what waits or what is `stored`, if it is of this very content.
    fn find(&self, series: &Series, sealed: &CommittedVersion, stored: &Entries) -> Option<Entry> {
        let (name, attempt) = (sealed.commit.key.instance()?.as_str(), attempt_of(sealed));
        let waiting = self.waiting.lock().unwrap_or_else(PoisonError::into_inner);
        let waiting = waiting.get(series).and_then(|waiting| waiting.entries.get(name));
        [waiting, stored.get(name)].into_iter().flatten().find(|entry| entry.attempt == attempt).cloned()
    }

    /// Instances of one series with their entries, in their order. What no index has is read from the images. Of several, those that are no
    /// images for anybody are left out.
    ///
    /// # Errors
    /// One of them cannot be read now.
    pub async fn entries(
        &self,
        instances: Vec<CommittedVersion>,
    ) -> Result<Vec<(CommittedVersion, Entry)>, RequestError> {
        let Some(series) = instances.first().and_then(series_of) else { return Ok(Vec::new()) };
        let lately = self.known.lock().unwrap_or_else(PoisonError::into_inner).get(&series).cloned();
        let mut stored = lately.map(|(entries, _)| entries).unwrap_or_default();
        if instances.iter().any(|sealed| self.find(&series, sealed, &stored).is_none()) {
            stored = self.read(&series).await;
        }
        let is_alone = instances.len() == 1;
        let entry_of = |sealed: CommittedVersion| {
            let known = self.find(&series, &sealed, &stored);
            let series = series.clone();
            async move {
                let entry = match known {
                    Some(entry) => entry,
                    None => match self.look(&sealed).await {
                        Ok(entry) => {
                            self.add(series, entry.clone());
                            entry
                        }
                        Err(fault) if fault.class == Class::Reject && !is_alone => {
                            tracing::warn!(error = %fault, "omitted an unreadable instance from the series metadata");
                            return Ok(None);
                        }
                        Err(fault) => return Err(fault),
                    },
                };
                Ok(Some((sealed, entry)))
            }
        };
        let entries = stream::iter(instances.into_iter().map(entry_of)).buffered(HEADS_AT_ONCE);
        entries.try_filter_map(async |found| Ok(found)).try_collect().await
    }

    /// The entry of one image.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn entry(&self, sealed: &CommittedVersion) -> Result<Entry, RequestError> {
        let found = self.entries(vec![sealed.clone()]).await?.pop();
        found.map(|(_, entry)| entry).ok_or_else(|| {
            RequestError::new(Class::Reject, ErrorCode::InvalidArgument, "the object is not a DICOM instance")
        })
    }

    /// The entry of one image, read from its header.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn look(&self, sealed: &CommittedVersion) -> Result<Entry, RequestError> {
        let key = sealed.key();
        let not_dicom = |why: &str| {
            RequestError::new(
                Class::Reject,
                ErrorCode::InvalidArgument,
                format!("cannot read the metadata of {key}: {why}"),
            )
        };
        let instance = key.instance().ok_or_else(|| not_dicom("the object is not a DICOM instance"))?;
        for head_bytes in HEAD_BYTES {
            let is_whole = head_bytes >= sealed.commit.size_bytes;
            let query = GetQuery {
                key: key.clone(),
                version: Some(sealed.version),
                offset_bytes: 0,
                len_bytes: Some(head_bytes.min(sealed.commit.size_bytes)),
                freshness: Freshness::AtLeast(LogIndex(0)),
            };
            let head = self.client.get(query).await?.bytes().await?;
            let (syntax, data_at) =
                locate_data_set(&head).ok_or_else(|| not_dicom("the File Meta Information is missing or invalid"))?;
            let mut watcher = Watcher::new(&syntax, data_at);
            watcher.pass(&head);
            if is_whole || watcher.is_known {
                let entry = watcher.end(instance, attempt_of(sealed), sealed.commit.size_bytes);
                return entry.ok_or_else(|| not_dicom("the header exceeds the 16 MiB indexing limit"));
            }
        }
        Err(not_dicom("no pixel data was found in the first 64 MiB"))
    }
}

impl Index {
    /// Where the frames of an image lie. Of compressed ones that no gateway has seen coming all bytes are read, once.
    ///
    /// # Errors
    /// It cannot be read.
    pub async fn frames(&self, sealed: &CommittedVersion, entry: Entry) -> Result<Vec<Frame>, RequestError> {
        if let Some(frames) = entry.frames {
            return Ok(frames);
        }
        let key = sealed.key();
        let (Some(series), Some(instance)) = (series_of(sealed), key.instance()) else { return Ok(Vec::new()) };
        let mut watcher = Watcher::new(&entry.syntax, usize::try_from(entry.data_at).unwrap_or(usize::MAX));
        let mut reading =
            self.client.get(GetQuery { version: Some(sealed.version), ..GetQuery::whole(key.clone()) }).await?;
        while let Some(piece) = reading.next().await {
            watcher.pass(&piece?);
        }
        let entry = watcher.end(instance, attempt_of(sealed), sealed.commit.size_bytes);
        let Some(mut entry) = entry else { return Ok(Vec::new()) };
        // What even the end did not tell is not looked for again.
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
    fn numbers_that_lie_cost_nothing() {
        for (rows, frames) in [(0, "4000000000"), (1, "4000000000"), (1, "1000000")] {
            let mut image = DataSet::default();
            image.push_text(0x0028_0008, frames, "");
            image.push_u16(0x0028_0010, rows);
            image.push_u16(0x0028_0011, 1);
            image.push_u16(0x0028_0100, 8);
            let pixels = [0xe0, 0x7f, 0x10, 0, b'O', b'B', 0, 0, 0xfe, 0xff, 0xff, 0xff, 1];
            let mut watcher = Watcher::new(transfer_syntax::EXPLICIT_LITTLE, 0);
            let file = [&image.write(Encoding::EXPLICIT_LITTLE)[..], &pixels].concat();
            watcher.pass(&file);
            let entry = watcher.end(&"1.2".parse().expect("a UID"), String::new(), file.len() as u64).expect("short");
            assert_eq!(entry.frames, Some(Vec::new()));
        }
    }
}
