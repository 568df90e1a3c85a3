//! The content of a write: bytes in memory, a file, or a stream.
//!
//! A retry reads the source again from the start. Every read yields the same bytes or fails. In
//! particular, a write fails and stores nothing if its file is modified while it is being read.

use std::{
    fmt,
    fs::{File, Metadata},
    io::{self, Read},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures::{
    Stream, StreamExt,
    stream::{self, BoxStream},
};
use pacsvault_model::ids::Digest;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use tokio::sync::{Mutex, mpsc};

/// The number of chunks of a file that are read ahead of the upload.
const READ_AHEAD_CHUNKS: usize = 1;
/// The chunk size for computing a digest.
const DIGEST_CHUNK_BYTES: u64 = 1 << 20;
/// A file that was modified more recently than this is read twice, because its timestamps may not
/// reveal a concurrent write. Timestamps are coarse (2 seconds on FAT), and a long write updates
/// them only when it starts.
const RECENT_MODIFICATION_WINDOW: Duration = Duration::from_secs(3);
/// The number of bytes of one stream that are buffered for a retry.
const REPLAY_BYTES_MAX: usize = 32 << 20;
/// The number of bytes that all streams in the process can buffer together.
const TOTAL_REPLAY_BYTES_MAX: usize = 512 << 20;

/// The number of bytes that all streams in the process currently buffer.
static TOTAL_REPLAY_BYTES: AtomicUsize = AtomicUsize::new(0);

/// The content to pass to [`Archive::put`](super::Archive::put).
#[derive(Debug, Clone)]
pub enum Source {
    /// Content in memory.
    Bytes(Bytes),
    /// A local file. See [`Source::file`].
    File {
        path: PathBuf,
        /// The expected state of the file. The write fails with `PV-FILE-CHANGED` if the state
        /// differs.
        state: FileState,
    },
    /// A stream that can be consumed only once. See [`Source::stream`].
    Stream(Replay),
}

/// The chunks of some content, in order. The content is complete if the stream ends without an
/// error.
pub type ChunkStream = BoxStream<'static, Result<Bytes, RequestError>>;

/// The size, inode and timestamps of a file, which are used to detect modifications.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileState {
    size_bytes: u64,
    device_and_inode: (u64, u64),
    mtime: (i64, i64),
    ctime: (i64, i64),
}

impl FileState {
    /// Returns the current state of an open file.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    pub fn from_file(file: &File) -> io::Result<Self> {
        Ok(Self::from(&file.metadata()?))
    }

    /// Returns whether the last modification is old enough that another one would change the
    /// timestamps.
    fn has_reliable_timestamps(&self) -> bool {
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        let changed_secs = u64::try_from(self.ctime.0.max(self.mtime.0)).unwrap_or(0);
        now.as_secs().abs_diff(changed_secs) >= RECENT_MODIFICATION_WINDOW.as_secs()
    }
}

impl From<&Metadata> for FileState {
    fn from(metadata: &Metadata) -> Self {
        Self {
            size_bytes: metadata.len(),
            device_and_inode: (metadata.dev(), metadata.ino()),
            mtime: (metadata.mtime(), metadata.mtime_nsec()),
            ctime: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}

impl From<Bytes> for Source {
    fn from(bytes: Bytes) -> Self {
        Self::Bytes(bytes)
    }
}

impl Source {
    /// Creates a source for the current content of a file.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    pub fn file(path: &Path) -> io::Result<Self> {
        Ok(Self::File {
            path: path.to_owned(),
            state: FileState::from(&std::fs::metadata(path)?),
        })
    }

    /// Creates a source from a stream, such as an instance that a modality is sending. Nothing is
    /// stored unless the stream ends without an error.
    ///
    /// Up to 32 MiB are buffered so that the write can be retried. A write is not retried after its
    /// stream has exceeded that limit, or after all streams in the process together have exceeded
    /// 512 MiB.
    pub fn stream(content: impl Stream<Item = io::Result<Bytes>> + Send + 'static) -> Self {
        Self::stream_with_budget(content, |_| true)
    }

    /// Like [`Source::stream`], but passes the size of each chunk to `reserve` before buffering it.
    /// If `reserve` returns `false`, the buffer is released and the write is not retried. `reserve`
    /// is dropped together with the buffer, so it can own a memory reservation.
    pub fn stream_with_budget(
        content: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
        reserve: impl FnMut(usize) -> bool + Send + 'static,
    ) -> Self {
        let state = ReplayState {
            reserve: Some(Box::new(reserve)),
            input: content.fuse().boxed(),
            error: None,
            chunks_read: 0,
            buffer: Some(Vec::new()),
            buffered_bytes: 0,
        };
        Self::Stream(Replay(Arc::new(Mutex::new(state))))
    }

    /// Returns the size of the content, or `None` for a stream.
    pub fn size_bytes(&self) -> Option<u64> {
        match self {
            Self::Bytes(bytes) => Some(bytes.len() as u64),
            Self::File { state, .. } => Some(state.size_bytes),
            Self::Stream(_) => None,
        }
    }

    /// Returns whether the content can be read again from the start.
    pub async fn is_replayable(&self) -> bool {
        match self {
            Self::Bytes(_) | Self::File { .. } => true,
            Self::Stream(replay) => replay.0.lock().await.buffer.is_some(),
        }
    }

    /// Returns the path if the source is a file that was modified within
    /// `RECENT_MODIFICATION_WINDOW`.
    pub fn recently_modified_path(&self) -> Option<&Path> {
        match self {
            Self::File {
                path,
                state: expected_state,
            } if !expected_state.has_reliable_timestamps() => Some(path),
            _ => None,
        }
    }

    /// Reads the content and returns its BLAKE3 digest. If the source is a stream that is too large
    /// to buffer, it cannot be read again afterward.
    ///
    /// # Errors
    /// Returns `PV-FILE-ERROR` if the content cannot be read, and `PV-FILE-CHANGED` if the file has
    /// been modified.
    pub async fn digest(&self) -> Result<Digest, RequestError> {
        let mut chunks = self.chunks(DIGEST_CHUNK_BYTES);
        let mut hasher = blake3::Hasher::new();
        while let Some(chunk) = chunks.next().await {
            hasher.update(&chunk?);
        }
        Ok(Digest(*hasher.finalize().as_bytes()))
    }

    /// Reads the content from the start, in chunks of at most `chunk_bytes`.
    pub fn chunks(&self, chunk_bytes: u64) -> ChunkStream {
        let max_bytes = usize::try_from(chunk_bytes).unwrap_or(usize::MAX);
        match self {
            Self::Bytes(bytes) => stream::iter(split_chunks(bytes.clone(), max_bytes))
                .map(Ok)
                .boxed(),
            Self::File {
                path,
                state: expected_state,
            } => {
                let (sender, mut receiver) = mpsc::channel(READ_AHEAD_CHUNKS);
                let path = path.clone();
                let expected_state = *expected_state;
                tokio::task::spawn_blocking(move || {
                    if let Err(error) =
                        send_file_chunks(&path, &expected_state, chunk_bytes, &sender)
                    {
                        // If the receiver has been dropped, the write was canceled and the error is
                        // not needed.
                        let _ = sender.blocking_send(Err(error));
                    }
                });
                stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
            }
            Self::Stream(replay) => {
                let chunks = stream::unfold((replay.clone(), 0), async |(replay, index)| {
                    let next = replay.0.lock().await.chunk(index).await?;
                    Some((next, (replay, index + 1)))
                });
                let split = move |next: Result<Bytes, RequestError>| match next {
                    Ok(bytes) => stream::iter(split_chunks(bytes, max_bytes))
                        .map(Ok)
                        .left_stream(),
                    Err(error) => stream::iter([Err(error)]).right_stream(),
                };
                chunks.flat_map(split).boxed()
            }
        }
    }
}

/// Splits `rest` into non-empty slices of at most `max_bytes`.
fn split_chunks(mut rest: Bytes, max_bytes: usize) -> impl Iterator<Item = Bytes> + Send {
    std::iter::from_fn(move || (!rest.is_empty()).then(|| rest.split_to(rest.len().min(max_bytes))))
}

/// A stream and the buffer that allows it to be read again. Created by [`Source::stream`].
#[derive(Clone)]
pub struct Replay(Arc<Mutex<ReplayState>>);

struct ReplayState {
    input: BoxStream<'static, io::Result<Bytes>>,
    /// The error that ended the stream, if any.
    error: Option<String>,
    /// The number of chunks read from `input`.
    chunks_read: usize,
    /// All chunks read so far, or `None` if a buffer limit was exceeded.
    buffer: Option<Vec<Bytes>>,
    buffered_bytes: usize,
    /// Reserves memory for `buffer`, for as long as that exists.
    reserve: Option<Box<dyn FnMut(usize) -> bool + Send>>,
}

impl ReplayState {
    /// Returns chunk number `index`, which must be either an earlier chunk or the next one.
    async fn chunk(&mut self, index: usize) -> Option<Result<Bytes, RequestError>> {
        if index < self.chunks_read {
            let buffered_chunk = self
                .buffer
                .as_ref()
                .and_then(|buffer| buffer.get(index))
                .cloned();
            let not_replayable = || {
                RequestError::new(
                    Class::Reject,
                    ErrorCode::FileError,
                    "cannot retry the write: the input is a stream that cannot be read again from \
                     the start",
                )
            };
            return Some(buffered_chunk.ok_or_else(not_replayable));
        }
        if self.error.is_none() {
            match self.input.next().await? {
                Ok(chunk) => return Some(Ok(self.record_chunk(chunk))),
                Err(error) => self.error = Some(error.to_string()),
            }
        }
        // Every later call returns the same error. A stream that has failed may appear to end
        // normally when it is polled again, and a retry would then store truncated content.
        let reason = self.error.as_deref().unwrap_or_default();
        let message = format!("cannot read the input, so nothing was stored: {reason}");
        Some(Err(RequestError::new(
            Class::Reject,
            ErrorCode::FileError,
            message,
        )))
    }

    fn record_chunk(&mut self, chunk: Bytes) -> Bytes {
        self.chunks_read += 1;
        if let Some(buffer) = &mut self.buffer {
            buffer.push(chunk.clone());
            self.buffered_bytes += chunk.len();
            let total_bytes =
                TOTAL_REPLAY_BYTES.fetch_add(chunk.len(), Ordering::Relaxed) + chunk.len();
            let may_buffer = self.buffered_bytes <= REPLAY_BYTES_MAX
                && total_bytes <= TOTAL_REPLAY_BYTES_MAX
                && self
                    .reserve
                    .as_mut()
                    .is_some_and(|reserve| reserve(chunk.len()));
            if !may_buffer {
                self.release_buffer();
            }
        }
        chunk
    }

    fn release_buffer(&mut self) {
        self.buffer = None;
        self.reserve = None;
        TOTAL_REPLAY_BYTES.fetch_sub(std::mem::take(&mut self.buffered_bytes), Ordering::Relaxed);
    }
}

impl Drop for ReplayState {
    fn drop(&mut self) {
        self.release_buffer();
    }
}

impl fmt::Debug for Replay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Replay")
    }
}

/// Sends a file in chunks. The last chunk is sent only after checking that the file has not
/// changed, so the write fails if the size, inode or timestamps differ from `expected_state`.
fn send_file_chunks(
    path: &Path,
    expected_state: &FileState,
    chunk_bytes: u64,
    sender: &mpsc::Sender<Result<Bytes, RequestError>>,
) -> Result<(), RequestError> {
    let read_error = |error: io::Error| {
        RequestError::new(
            Class::Reject,
            ErrorCode::FileError,
            format!("cannot read {}: {error}", path.display()),
        )
    };
    let file = File::open(path).map_err(read_error)?;
    let mut remaining_bytes = expected_state.size_bytes;
    loop {
        let expected_bytes = remaining_bytes.min(chunk_bytes);
        let mut chunk = Vec::with_capacity(usize::try_from(expected_bytes).unwrap_or(0));
        (&file)
            .take(expected_bytes)
            .read_to_end(&mut chunk)
            .map_err(read_error)?;
        let is_complete = chunk.len() as u64 == expected_bytes;
        remaining_bytes -= chunk.len() as u64;
        if !is_complete
            || (remaining_bytes == 0
                && FileState::from_file(&file).map_err(read_error)? != *expected_state)
        {
            return Err(file_changed_error(path));
        }
        if chunk.is_empty()
            || sender.blocking_send(Ok(chunk.into())).is_err()
            || remaining_bytes == 0
        {
            return Ok(());
        }
    }
}

pub fn file_changed_error(path: &Path) -> RequestError {
    let message = format!(
        "{} was modified while it was being read, so it was not stored",
        path.display()
    );
    RequestError::new(Class::Reject, ErrorCode::FileChanged, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(
        source: &Source,
        mut after_chunk: impl FnMut(),
    ) -> Result<Vec<u8>, RequestError> {
        let mut chunks = source.chunks(65_536);
        let mut content = Vec::new();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            assert!(chunk.len() <= 65_536);
            content.extend_from_slice(&chunk);
            after_chunk();
        }
        Ok(content)
    }

    #[tokio::test]
    async fn file_can_be_read_repeatedly() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        for size in [0, 1, 65_536, 400_000] {
            let content: Vec<u8> = (0..100_000_u32)
                .flat_map(u32::to_le_bytes)
                .take(size)
                .collect();
            std::fs::write(&path, &content).expect("written");
            let source = Source::file(&path).expect("the file exists");
            for _ in 0..2 {
                assert_eq!(read_all(&source, || {}).await.expect("readable"), content);
            }
            assert_eq!(
                source.digest().await.expect("readable"),
                Digest::of(&content)
            );
        }
    }

    #[tokio::test]
    async fn file_modified_during_read_fails_the_read() {
        use std::os::unix::fs::FileExt;
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        let size = 1 << 20;
        std::fs::write(&path, vec![1; size]).expect("written");
        let file = File::options().write(true).open(&path).expect("opened");
        // File timestamps have a resolution of several milliseconds. Set an old modification time,
        // so that any later write changes it.
        file.set_modified(SystemTime::UNIX_EPOCH).expect("set");
        let source = Source::file(&path).expect("the file exists");
        let error = read_all(&source, || {
            file.write_all_at(&[2; 4096], 0).expect("written")
        })
        .await
        .expect_err("changed");
        assert_eq!(
            (error.class, error.code),
            (Class::Reject, ErrorCode::FileChanged)
        );
    }

    #[tokio::test]
    async fn file_replaced_with_same_size_fails_the_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        let size = 1 << 20;
        std::fs::write(&path, vec![1; size]).expect("written");
        // The open handle prevents the reuse of the inode number.
        let _original = File::open(&path).expect("the file exists");
        let source = Source::file(&path).expect("the file exists");
        std::fs::remove_file(&path).expect("removed");
        std::fs::write(&path, vec![3; size]).expect("written");
        assert_eq!(
            read_all(&source, || {})
                .await
                .expect_err("the file was replaced")
                .code,
            ErrorCode::FileChanged
        );
    }

    #[test]
    fn recently_written_file_has_unreliable_timestamps() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("x");
        std::fs::write(&path, "content").expect("written");
        assert!(
            !FileState::from(&std::fs::metadata(&path).expect("the file exists"))
                .has_reliable_timestamps()
        );
    }

    #[tokio::test]
    async fn stream_is_replayable_only_within_buffer_limit() {
        let chunks = |count: usize| {
            stream::iter(
                (0..count)
                    .map(|index| Ok(vec![u8::try_from(index % 251).unwrap_or(0); 1 << 20].into())),
            )
        };
        let short = Source::stream(chunks(3));
        let first = read_all(&short, || {}).await.expect("readable");
        assert_eq!((first.len(), short.is_replayable().await), (3 << 20, true));
        assert!(
            read_all(&short, || {})
                .await
                .expect("the content is buffered")
                == first
        );
        let long = Source::stream(chunks(40));
        assert_eq!(
            read_all(&long, || {}).await.expect("readable").len(),
            40 << 20
        );
        assert!(!long.is_replayable().await);
        assert_eq!(
            read_all(&long, || {})
                .await
                .expect_err("the buffer was released")
                .class,
            Class::Reject
        );
    }

    #[tokio::test]
    async fn failed_stream_fails_again_on_replay() {
        let failing_chunks = [
            Ok(Bytes::from_static(b"half")),
            Err(io::ErrorKind::ConnectionReset.into()),
        ];
        let source = Source::stream(stream::iter(failing_chunks));
        for _ in 0..2 {
            let mut chunks = source.chunks(100);
            assert!(matches!(chunks.next().await, Some(Ok(_))));
            assert!(
                matches!(chunks.next().await, Some(Err(_))),
                "truncated content must not appear complete"
            );
        }
    }
}
