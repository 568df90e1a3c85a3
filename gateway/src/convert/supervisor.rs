//! Runs one decoder process from the gateway, and treats everything that it returns as untrusted.

use std::{
    io,
    process::Stdio,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures::{TryStreamExt, stream::BoxStream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::mpsc::{self, error::SendTimeoutError},
    time::{Instant, sleep},
};

use super::{
    error::ConvertError,
    job::{CHUNK_BYTES, Job, MIB, Operation},
    worker::{ARGUMENT, EXIT_REJECTED, EXIT_UNCONFINED},
};

/// How long a process may wait for its peer to take a chunk of the result.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The length of the longest failure message that is taken from a decoder process.
const MESSAGE_BYTES_MAX: u64 = 512;
/// The environment of a decoder process. Both allocators would otherwise reserve large address
/// ranges in advance, which would defeat the limit on the address space.
const ENVIRONMENT: [(&str, &str); 2] = [
    ("MIMALLOC_DISALLOW_ARENA_ALLOC", "1"),
    ("MALLOC_ARENA_MAX", "1"),
];

pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Receives every chunk of a result except the last one.
pub struct Output {
    sender: mpsc::Sender<Vec<u8>>,
    stall_timeout: Duration,
    total_bytes: u64,
    has_started: bool,
}

impl Output {
    pub fn new(sender: mpsc::Sender<Vec<u8>>) -> Self {
        Self {
            sender,
            stall_timeout: STALL_TIMEOUT,
            total_bytes: 0,
            has_started: false,
        }
    }

    /// Returns the size of all chunks that the process has produced, including the last one.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Returns whether a chunk has been delivered.
    pub fn has_started(&self) -> bool {
        self.has_started
    }

    async fn deliver(&mut self, chunk: Vec<u8>) -> Result<(), ConvertError> {
        self.has_started = true;
        let result = self.sender.send_timeout(chunk, self.stall_timeout).await;
        result.map_err(|error| match error {
            SendTimeoutError::Timeout(_) => ConvertError::Stalled {
                limit_s: self.stall_timeout.as_secs(),
            },
            SendTimeoutError::Closed(_) => unavailable("the request was canceled"),
        })
    }
}

/// The time limit of a process. It grows with the progress, so that a long instance has enough time
/// but a decoder that hangs on it is detected as early as on a short one.
struct TimeLimit {
    started_at: Instant,
    initial_time_s: u64,
    /// The input and the output so far.
    moved_bytes: AtomicU64,
    /// The time spent waiting for the peer, which does not count. It is `u64::MAX` during a wait.
    waited_ms: AtomicU64,
}

impl TimeLimit {
    /// Completes when the process has used up its time.
    async fn exceeded(&self) -> ConvertError {
        loop {
            sleep(Duration::from_secs(1)).await;
            let limit_s = self.initial_time_s + self.moved_bytes.load(Ordering::Relaxed) / MIB;
            let waited = Duration::from_millis(self.waited_ms.load(Ordering::Relaxed));
            if self.started_at.elapsed() >= Duration::from_secs(limit_s) + waited {
                return ConvertError::TimedOut { limit_s };
            }
        }
    }

    fn record_progress(&self, bytes: usize) {
        self.moved_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Awaits `wait` without counting its duration.
    async fn pause<T>(&self, wait: impl Future<Output = T>) -> T {
        let paused_at = Instant::now();
        let earlier_ms = self.waited_ms.swap(u64::MAX, Ordering::Relaxed);
        let result = wait.await;
        let paused_ms = u64::try_from(paused_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let waited_ms = earlier_ms.saturating_add(paused_ms);
        self.waited_ms.store(waited_ms, Ordering::Relaxed);
        result
    }
}

/// Performs `job` in a new decoder process, and returns the last chunk of the result once the
/// process has succeeded. The process is killed if the future is dropped.
pub async fn run(job: &Job, input: Chunks, output: &mut Output) -> Result<Vec<u8>, ConvertError> {
    // This path refers to the running program even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("pacsvault-gateway")
        .arg(ARGUMENT)
        .arg(serde_json::to_string(job).map_err(unavailable)?)
        .env_clear()
        .envs(ENVIRONMENT)
        // Ctrl-C in a terminal must not end the conversions of a gateway that is shutting down.
        .process_group(0);
    if let Some(path) = std::env::var_os("LD_LIBRARY_PATH") {
        command.env("LD_LIBRARY_PATH", path);
    }
    supervise(command, job, input, output).await
}

fn unavailable(error: impl ToString) -> ConvertError {
    ConvertError::Unavailable(error.to_string())
}

async fn supervise(
    mut command: Command,
    job: &Job,
    input: Chunks,
    output: &mut Output,
) -> Result<Vec<u8>, ConvertError> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(unavailable)?;
    let time_limit = TimeLimit {
        started_at: Instant::now(),
        initial_time_s: job.initial_time_s,
        moved_bytes: AtomicU64::new(0),
        waited_ms: AtomicU64::new(0),
    };
    let result = tokio::select! {
        result = exchange(&mut child, job, input, output, &time_limit) => result,
        error = time_limit.exceeded() => Err(error),
    };
    // Wait until the memory of the process is free. This does nothing if it has already exited.
    let _ = child.kill().await;
    result
}

async fn exchange(
    child: &mut Child,
    job: &Job,
    input: Chunks,
    output: &mut Output,
    time_limit: &TimeLimit,
) -> Result<Vec<u8>, ConvertError> {
    let (Some(stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(unavailable("the process has no pipes"));
    };
    // If the input fails, its error is returned, so a truncated file never produces a result.
    let ((), last_chunk, message) = tokio::try_join!(
        feed(stdin, input, time_limit),
        read_result(stdout, job, output, time_limit),
        read_at_most(stderr, MESSAGE_BYTES_MAX, time_limit),
    )?;
    let status = child.wait().await.map_err(unavailable)?;
    match status.code().and_then(|code| u8::try_from(code).ok()) {
        Some(0) if has_expected_format(&job.operation, &last_chunk) => Ok(last_chunk),
        Some(0) => Err(ConvertError::InvalidResult),
        Some(EXIT_REJECTED) => Err(ConvertError::Rejected(printable(&message))),
        Some(EXIT_UNCONFINED) => Err(ConvertError::Unavailable(printable(&message))),
        _ => Err(ConvertError::Crashed {
            limit_mib: job.limits.memory_bytes >> 20,
            status: status.to_string(),
        }),
    }
}

async fn feed(
    mut stdin: ChildStdin,
    mut input: Chunks,
    time_limit: &TimeLimit,
) -> Result<(), ConvertError> {
    while let Some(chunk) = input.try_next().await.map_err(ConvertError::Read)? {
        if stdin.write_all(&chunk).await.is_err() {
            // The process has ended. It needs no more input, or its exit status explains why.
            break;
        }
        time_limit.record_progress(chunk.len());
    }
    Ok(())
}

/// Delivers each full chunk of the result, and returns the rest.
async fn read_result(
    mut stdout: ChildStdout,
    job: &Job,
    output: &mut Output,
    time_limit: &TimeLimit,
) -> Result<Vec<u8>, ConvertError> {
    let mut chunk_bytes = job.first_chunk_bytes;
    loop {
        let chunk = read_at_most(&mut stdout, chunk_bytes, time_limit).await?;
        output.total_bytes += chunk.len() as u64;
        if output.total_bytes > job.output_bytes_max {
            return Err(ConvertError::InvalidResult);
        }
        if (chunk.len() as u64) < chunk_bytes {
            return Ok(chunk);
        }
        time_limit.pause(output.deliver(chunk)).await?;
        chunk_bytes = CHUNK_BYTES;
    }
}

async fn read_at_most(
    pipe: impl AsyncRead + Unpin,
    bytes_max: u64,
    time_limit: &TimeLimit,
) -> Result<Vec<u8>, ConvertError> {
    // A growing buffer would temporarily need more memory than was reserved for it.
    let mut bytes = Vec::with_capacity(usize::try_from(bytes_max).map_err(unavailable)?);
    let mut pipe = pipe.take(bytes_max);
    while pipe.limit() > 0 {
        match pipe.read_buf(&mut bytes).await.map_err(unavailable)? {
            0 => break,
            read_bytes => time_limit.record_progress(read_bytes),
        }
    }
    bytes.shrink_to_fit();
    Ok(bytes)
}

/// Prevents an exploited decoder from serving another kind of content, such as HTML, as an image.
fn has_expected_format(operation: &Operation, result: &[u8]) -> bool {
    match operation {
        Operation::Render { options, .. } if options.png => result.starts_with(b"\x89PNG\r\n"),
        Operation::Render { .. } | Operation::Compress { .. } => {
            result.starts_with(b"\xff\xd8\xff")
        }
        Operation::Transcode { .. } | Operation::Decode { .. } => true,
    }
}

/// Replaces control characters and other bytes that could forge a log line.
fn printable(message: &[u8]) -> String {
    let to_char = |byte: &u8| match byte {
        b' '..=b'~' => char::from(*byte),
        _ => '?',
    };
    message.iter().map(to_char).collect()
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};

    use super::*;
    use crate::convert::{
        job::{FrameSelector, RenderOptions},
        sandbox::Limits,
    };

    const JPEG: &[u8] = b"\xff\xd8\xff";

    fn job(operation: Operation, time_s: u64) -> Job {
        Job {
            operation,
            output_bytes_max: 1_000,
            first_chunk_bytes: 1_001,
            initial_time_s: time_s,
            limits: Limits {
                memory_bytes: 0,
                time_s,
                allow_threads: false,
            },
        }
    }

    fn shell(script: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        command
    }

    /// Supervises a shell script that plays the part of an exploited decoder.
    async fn run_script(
        script: &str,
        time_s: u64,
        input: Vec<io::Result<Bytes>>,
    ) -> Result<Vec<u8>, ConvertError> {
        let operation = Operation::Render {
            frame: FrameSelector::InFile { frame: 0 },
            options: RenderOptions::default(),
        };
        let mut output = Output::new(mpsc::channel(1).0);
        let input = stream::iter(input).boxed();
        supervise(shell(script), &job(operation, time_s), input, &mut output).await
    }

    /// Like [`run_script`], but for a result that is delivered in several chunks.
    async fn stream_script(script: &str, mut output: Output) -> Result<Vec<u8>, ConvertError> {
        let target_syntax = String::new();
        let job = Job {
            output_bytes_max: 1 << 30,
            first_chunk_bytes: 4,
            ..job(Operation::Transcode { target_syntax }, 600)
        };
        supervise(shell(script), &job, stream::empty().boxed(), &mut output).await
    }

    #[tokio::test]
    async fn failure_after_the_first_chunk_is_reported() {
        let (sender, mut receiver) = mpsc::channel(1);
        let result = stream_script("printf headtail; exit 3", Output::new(sender)).await;
        assert!(matches!(result, Err(ConvertError::Rejected(_))));
        assert_eq!(receiver.recv().await.as_deref(), Some(&b"head"[..]));
        assert_eq!(receiver.recv().await, None);
    }

    /// An attacker requests a long loop and stops reading, so that the process keeps its memory.
    #[tokio::test]
    async fn stalled_peer_cannot_keep_a_decoder() {
        let (sender, _receiver) = mpsc::channel(1);
        let output = Output {
            stall_timeout: Duration::from_millis(1),
            ..Output::new(sender)
        };
        let result = stream_script("exec yes", output).await;
        assert!(matches!(result, Err(ConvertError::Stalled { .. })));
    }

    async fn error_of(script: &str) -> ConvertError {
        let input = vec![Ok(Bytes::from_static(JPEG))];
        let result = run_script(script, 600, input).await;
        result.expect_err("the conversion fails")
    }

    /// An attacker stores an image on which the decoder never finishes.
    #[tokio::test]
    async fn hanging_decoder_is_killed() {
        let result = run_script("exec sleep 100000", 1, Vec::new()).await;
        assert!(matches!(result, Err(ConvertError::TimedOut { .. })));
    }

    #[tokio::test]
    async fn partial_result_of_crashed_decoder_is_discarded() {
        let error = error_of("cat; kill -KILL $$").await;
        assert!(matches!(error, ConvertError::Crashed { .. }), "{error}");
    }

    #[tokio::test]
    async fn endless_result_is_rejected() {
        let error = error_of("cat; exec yes").await;
        assert!(matches!(error, ConvertError::InvalidResult), "{error}");
    }

    #[tokio::test]
    async fn rendered_result_must_be_an_image() {
        let error = error_of("echo '<script>'").await;
        assert!(matches!(error, ConvertError::InvalidResult), "{error}");
    }

    #[tokio::test]
    async fn message_cannot_forge_log_lines() {
        let error = error_of("printf 'a\\nb\\033' >&2; exit 3").await;
        assert_eq!(error.to_string(), "a?b?");
    }

    #[tokio::test]
    async fn truncated_input_produces_no_result() {
        let input = vec![Ok(Bytes::from_static(JPEG)), Err(io::Error::other("lost"))];
        let result = run_script("exec cat", 600, input).await;
        assert!(matches!(result, Err(ConvertError::Read(_))));
    }
}
