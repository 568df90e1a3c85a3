//! Builds the entry of a stored instance. Each byte that the builder needs is taken from the
//! excerpts of the instance if they contain it, and is otherwise read from the cluster.

use std::sync::Arc;

use bytes::Bytes;
use futures::{
    FutureExt, StreamExt, TryFutureExt, TryStreamExt, future::BoxFuture, stream::BoxStream,
};
use pacsvault_client::Client;
use pacsvault_coordinator::pack::Piece;
use pacsvault_dicom::part10::locate_data_set;
use pacsvault_model::{catalog::CommittedVersion, documents::is_alternative, ids::ObjectKey};
use pacsvault_net::budget::{self, Exhausted, Reservation};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use super::entry::{BuildError, Entry, EntryBuilder};
use crate::retrieval;

/// The length of the first read of an instance, which usually contains its complete header.
const FIRST_READ_BYTES: u64 = 64 << 10;
/// The length of the second read. Each further read is twice as long, up to [`READ_BYTES_MAX`].
const SECOND_READ_BYTES: u64 = 1 << 20;
const READ_BYTES_MAX: u64 = 64 << 20;
/// The length of the start of a file in which the File Meta Information must end.
const FILE_META_BYTES_MAX: u64 = 4 << 20;
/// The number of times that building an entry is attempted. Each attempt first waits for twice the
/// memory that the previous one needed.
const BUILD_ATTEMPTS_MAX: usize = 5;
/// If an instance has at most this many excerpts, its frames are located together with its header,
/// because a viewer requests them next.
const EAGER_PIECES_MAX: usize = 256;

/// How much of an instance its entry must describe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ScanScope {
    Header,
    /// The compressed frames are located too.
    Frames,
}

type Chunks = BoxStream<'static, Result<Bytes, RequestError>>;
/// Starts to read the range of an instance that has the given offset and length.
type ReadRange =
    Box<dyn Fn(u64, u64) -> BoxFuture<'static, Result<Chunks, RequestError>> + Send + Sync>;

struct Scan {
    key: ObjectKey,
    size_bytes: u64,
    scope: ScanScope,
    pieces: Arc<[Piece]>,
    read_range: ReadRange,
}

/// Builds the entry of `version`. `pieces` are any ranges of its content, in order.
#[expect(
    clippy::disallowed_methods,
    reason = "the view is applied when an entry is served"
)]
pub async fn build_entry(
    client: &Client,
    version: &CommittedVersion,
    scope: ScanScope,
    pieces: Arc<[Piece]>,
) -> Result<Entry, RequestError> {
    let client = client.clone();
    let record = Arc::new(version.clone());
    let read_range: ReadRange = Box::new(move |offset_bytes, len_bytes| {
        metrics::counter!("pacsvault_gateway_header_reads_total").increment(1);
        let client = client.clone();
        let record = record.clone();
        let content = async move {
            retrieval::open(&client, &record, offset_bytes, Some(len_bytes))
                .await
                .map(|file| file.into_original())
        };
        content.map_ok(StreamExt::boxed).boxed()
    });
    let scan = Scan {
        key: version.key(),
        size_bytes: version.commit.size_bytes,
        scope,
        pieces,
        read_range,
    };
    if !scan.key.is_instance() && !is_alternative(version) {
        return Err(scan.not_dicom("the object is not a DICOM instance"));
    }
    scan.run().await
}

impl ScanScope {
    fn needs_input(self, builder: &EntryBuilder) -> bool {
        match self {
            Self::Header => builder.is_within_header(),
            Self::Frames => builder.needs_input(),
        }
    }
}

impl Scan {
    async fn run(&self) -> Result<Entry, RequestError> {
        let mut reserved_bytes = 0;
        for _ in 0..BUILD_ATTEMPTS_MAX {
            let builder = self.start(budget::reserve(reserved_bytes).await?).await?;
            let builder = self.feed_rest(builder).await?;
            match builder.finish_async(self.size_bytes).await {
                Ok(entry) if self.scope == ScanScope::Frames => {
                    return Ok(entry.with_frames_known());
                }
                Ok(entry) => return Ok(entry),
                Err(BuildError::Memory { needed_bytes }) => {
                    let generous_bytes =
                        (2 * needed_bytes).min(budget::reservation_bytes_max() / 2);
                    reserved_bytes = generous_bytes.max(needed_bytes);
                }
                Err(error @ (BuildError::TooLong(_) | BuildError::Malformed(_))) => {
                    return Err(self.not_dicom(&error.to_string()));
                }
            }
        }
        Err(Exhausted::Busy.into())
    }

    /// Creates the builder, which requires the File Meta Information.
    async fn start(&self, memory: Reservation) -> Result<EntryBuilder, RequestError> {
        if let Some((syntax, data_offset)) = self.locate_data_set(bytes_at(&self.pieces, 0)) {
            return Ok(EntryBuilder::with_memory(&syntax, data_offset, memory));
        }
        for read_bytes in [FIRST_READ_BYTES, FILE_META_BYTES_MAX] {
            let read_bytes = read_bytes.min(self.size_bytes);
            // The fixed buffers of a request cover the first read.
            let _start_memory =
                budget::reserve(read_bytes.saturating_sub(FIRST_READ_BYTES)).await?;
            let mut start = Vec::with_capacity(usize::try_from(read_bytes).unwrap_or(0));
            let mut chunks = (self.read_range)(0, read_bytes).await?;
            while let Some(chunk) = chunks.try_next().await? {
                start.extend_from_slice(&chunk);
            }
            drop(chunks);
            if let Some((syntax, data_offset)) = self.locate_data_set(&start) {
                let builder = EntryBuilder::with_memory(&syntax, data_offset, memory);
                return Ok(builder.feed_async(start.into()).await);
            }
            if read_bytes == self.size_bytes {
                break;
            }
        }
        Err(self.not_dicom("the File Meta Information is missing or invalid"))
    }

    /// Returns the transfer syntax and the offset of the data set. If `start` ends exactly at that
    /// offset, more File Meta Information could follow, so the result is `None`.
    fn locate_data_set(&self, start: &[u8]) -> Option<(String, usize)> {
        let (syntax, data_offset) = locate_data_set(start)?;
        let is_certain = data_offset < start.len() || start.len() as u64 == self.size_bytes;
        (is_certain && (data_offset as u64) < FILE_META_BYTES_MAX).then_some((syntax, data_offset))
    }

    async fn feed_rest(&self, mut builder: EntryBuilder) -> Result<EntryBuilder, RequestError> {
        let mut read_bytes = SECOND_READ_BYTES;
        loop {
            let offset = builder.skip_to_needed_offset();
            if offset >= self.size_bytes || !self.scope.needs_input(&builder) {
                return Ok(builder);
            }
            if !bytes_at(&self.pieces, offset).is_empty() {
                builder = self.feed_pieces(builder).await;
                continue;
            }
            let length = read_bytes.min(self.size_bytes - offset);
            let mut chunks = (self.read_range)(offset, length).await?;
            while self.scope.needs_input(&builder)
                && let Some(chunk) = chunks.try_next().await?
            {
                builder = builder.feed_async(chunk).await;
            }
            read_bytes = (2 * read_bytes).min(READ_BYTES_MAX);
        }
    }

    /// Feeds the builder until it needs a byte that is not in the excerpts.
    async fn feed_pieces(&self, mut builder: EntryBuilder) -> EntryBuilder {
        let pieces = self.pieces.clone();
        let scope = if pieces.len() <= EAGER_PIECES_MAX {
            ScanScope::Frames
        } else {
            self.scope
        };
        let feed = move || {
            while scope.needs_input(&builder) {
                let bytes = bytes_at(&pieces, builder.skip_to_needed_offset());
                if bytes.is_empty() {
                    break;
                }
                builder.feed(bytes);
            }
            builder
        };
        budget::run_parser(feed).await
    }

    fn not_dicom(&self, reason: &str) -> RequestError {
        let message = format!("cannot read the metadata of {}: {reason}", self.key);
        RequestError::new(Class::Reject, ErrorCode::InvalidArgument, message)
    }
}

/// Returns the rest of the piece that contains `offset`, or no bytes if there is no such piece.
fn bytes_at(pieces: &[Piece], offset: u64) -> &[u8] {
    let started = &pieces[..pieces.partition_point(|piece| piece.offset <= offset)];
    started
        .last()
        .and_then(|piece| {
            piece
                .bytes
                .get(usize::try_from(offset - piece.offset).ok()?..)
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::{future, stream};
    use pacsvault_dicom::{
        dataset::DataSet,
        excerpt::ExcerptSelector,
        part10::FileMeta,
        tags,
        transfer_syntax::{self, EXPLICIT_BIG, IMPLICIT_LITTLE},
    };

    use super::*;

    const JPEG_BASELINE: &str = "1.2.840.10008.1.2.4.50";

    /// Returns an image that has two frames, and `item_count` items with bulk data. Each compressed
    /// frame has two fragments, which only their markers assign to it.
    fn image(syntax: &str, item_count: usize, fragment_bytes: u32) -> Bytes {
        let mut item = DataSet::default();
        item.push_bytes(0x0028_1201, vec![1; 2_000]);
        item.push_text(tags::TEXT_VALUE, &"a".repeat(20 * item_count), "");
        let mut data_set = DataSet::default();
        data_set.push_text(tags::NUMBER_OF_FRAMES, "2", "");
        for tag in [tags::ROWS, tags::COLUMNS, tags::BITS_ALLOCATED] {
            data_set.push_u16(tag, 8);
        }
        data_set.push_items(tags::CONTENT_SEQUENCE, vec![item; item_count]);
        if syntax != JPEG_BASELINE {
            data_set.push_bytes(tags::PIXEL_DATA, vec![2; 128]);
        }
        let mut file = FileMeta::new("1.2", "1.3", syntax).encode();
        file.extend(data_set.write(transfer_syntax::encoding(syntax)));
        if syntax == JPEG_BASELINE {
            file.extend(b"\xe0\x7f\x10\0OB\0\0\xff\xff\xff\xff\xfe\xff\0\xe0\0\0\0\0");
            for marker in [0xd8, 0, 0xd8, 0] {
                file.extend(b"\xfe\xff\0\xe0");
                file.extend(fragment_bytes.to_le_bytes());
                file.extend_from_slice(&[0xff_u8, marker].repeat(fragment_bytes as usize / 2));
            }
            file.extend(b"\xfe\xff\xdd\xe0\0\0\0\0");
        }
        file.into()
    }

    fn select_pieces(file: &[u8]) -> Vec<Piece> {
        let mut selector = ExcerptSelector::new();
        selector.push(file);
        let pieces = selector.finish().into_iter().map(|excerpt| Piece {
            offset: excerpt.offset,
            bytes: excerpt.bytes.into(),
        });
        pieces.collect()
    }

    /// Checks that a scan builds the same entry as an upload. Returns the number of reads.
    async fn check_scan(file: &Bytes, pieces: Vec<Piece>) -> u64 {
        let read_count = Arc::new(AtomicU64::new(0));
        let counter = read_count.clone();
        let content = file.clone();
        let scan = Scan {
            key: "main/1.1/1.2/1.3".parse().expect("a key"),
            size_bytes: file.len() as u64,
            scope: ScanScope::Frames,
            pieces: pieces.into(),
            read_range: Box::new(move |offset, length| {
                counter.fetch_add(1, Ordering::Relaxed);
                let index = |number: u64| usize::try_from(number).expect("a small number");
                let chunk = content.slice(index(offset)..index(offset + length));
                future::ready(Ok(stream::iter([Ok(chunk)]).boxed())).boxed()
            }),
        };
        let scanned = scan.run().await.expect("the scan succeeds");
        let (syntax, data_offset) = locate_data_set(file).expect("a DICOM file");
        let mut builder = EntryBuilder::new(&syntax, data_offset);
        builder.feed(file);
        let uploaded = builder.finish(scan.size_bytes).expect("a valid image");
        assert_eq!(uploaded.frames.frame_count(), Some(2));
        assert_eq!(
            format!("{:?}", scanned.data()),
            format!("{:?}", uploaded.data()),
            "{:?}",
            scan.pieces
        );
        read_count.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn complete_excerpts_need_no_reads() {
        for syntax in [IMPLICIT_LITTLE, EXPLICIT_BIG, JPEG_BASELINE] {
            let file = image(syntax, 2, 100);
            assert_eq!(check_scan(&file, select_pieces(&file)).await, 0, "{syntax}");
        }
    }

    #[tokio::test]
    async fn incomplete_excerpts_do_not_change_the_entry() {
        let file = image(JPEG_BASELINE, 2, 40_000);
        let complete = select_pieces(&file);
        check_scan(&file, Vec::new()).await;
        for (index, piece) in complete.iter().enumerate() {
            for length in 0..piece.bytes.len() {
                let mut pieces = complete.clone();
                pieces[index].bytes.truncate(length);
                check_scan(&file, pieces).await;
            }
        }
    }

    #[tokio::test]
    async fn frames_after_a_long_header_are_located_from_excerpts() {
        let file = image(JPEG_BASELINE, 240, 2 << 20);
        assert_eq!(check_scan(&file, select_pieces(&file)).await, 1);
    }
}
