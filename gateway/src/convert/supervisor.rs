//! Runs one decoder process from the gateway, and treats everything that it returns as untrusted.

use std::{io, process::Stdio, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt, stream::BoxStream};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    process::{Child, ChildStdin, Command},
};

use super::{
    error::ConvertError,
    job::{Job, Operation},
    worker::{ARGUMENT, EXIT_REJECTED, EXIT_UNCONFINED},
};

/// The length of the longest failure message that is taken from a decoder process.
const MESSAGE_BYTES_MAX: u64 = 512;
/// The environment of a decoder process. Both allocators would otherwise reserve large address
/// ranges in advance, which would defeat the limit on the address space.
const ENVIRONMENT: [(&str, &str); 2] = [
    ("MIMALLOC_DISALLOW_ARENA_ALLOC", "1"),
    ("MALLOC_ARENA_MAX", "1"),
];

pub type Chunks = BoxStream<'static, io::Result<Bytes>>;

/// Performs `job` in a new decoder process. The process is killed if the future is dropped.
pub async fn run(job: &Job, input: Chunks) -> Result<Bytes, ConvertError> {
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
    supervise(command, job, input).await
}

fn unavailable(error: impl ToString) -> ConvertError {
    ConvertError::Unavailable(error.to_string())
}

async fn supervise(mut command: Command, job: &Job, input: Chunks) -> Result<Bytes, ConvertError> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(unavailable)?;
    let limit_s = job.limits.time_s;
    let exchange = exchange(&mut child, job, input);
    let result = tokio::time::timeout(Duration::from_secs(limit_s), exchange).await;
    // Wait until the memory of the process is free. This does nothing if it has already exited.
    let _ = child.kill().await;
    result.unwrap_or(Err(ConvertError::TimedOut { limit_s }))
}

async fn exchange(child: &mut Child, job: &Job, input: Chunks) -> Result<Bytes, ConvertError> {
    let (Some(stdin), Some(stdout), Some(stderr)) =
        (child.stdin.take(), child.stdout.take(), child.stderr.take())
    else {
        return Err(unavailable("the process has no pipes"));
    };
    let read_result = async {
        let result = read_at_most(stdout, job.output_bytes_max + 1).await?;
        if result.len() as u64 > job.output_bytes_max {
            return Err(ConvertError::InvalidResult);
        }
        Ok(result)
    };
    let read_message = read_at_most(stderr, MESSAGE_BYTES_MAX);
    // If the input fails, its error is returned, so a truncated file never produces a result.
    let ((), result, message) = tokio::try_join!(feed(stdin, input), read_result, read_message)?;
    let status = child.wait().await.map_err(unavailable)?;
    match status.code().and_then(|code| u8::try_from(code).ok()) {
        Some(0) if has_expected_format(&job.operation, &result) => Ok(result.into()),
        Some(0) => Err(ConvertError::InvalidResult),
        Some(EXIT_REJECTED) => Err(ConvertError::Rejected(printable(&message))),
        Some(EXIT_UNCONFINED) => Err(ConvertError::Unavailable(printable(&message))),
        _ => Err(ConvertError::Crashed {
            limit_mib: job.limits.memory_bytes >> 20,
            status: status.to_string(),
        }),
    }
}

async fn feed(mut stdin: ChildStdin, mut input: Chunks) -> Result<(), ConvertError> {
    while let Some(chunk) = input.try_next().await.map_err(ConvertError::Read)? {
        if stdin.write_all(&chunk).await.is_err() {
            // The process has ended, and its exit status explains why.
            break;
        }
    }
    Ok(())
}

async fn read_at_most(
    pipe: impl AsyncRead + Unpin,
    bytes_max: u64,
) -> Result<Vec<u8>, ConvertError> {
    // A growing buffer would temporarily need more memory than was reserved for it.
    let mut bytes = Vec::with_capacity(usize::try_from(bytes_max).map_err(unavailable)?);
    let mut pipe = pipe.take(bytes_max);
    pipe.read_to_end(&mut bytes).await.map_err(unavailable)?;
    bytes.shrink_to_fit();
    Ok(bytes)
}

/// Prevents an exploited decoder from serving another kind of content, such as HTML, as an image.
fn has_expected_format(operation: &Operation, result: &[u8]) -> bool {
    match operation {
        Operation::Render { options, .. } if options.png => result.starts_with(b"\x89PNG\r\n"),
        Operation::Render { .. } => result.starts_with(b"\xff\xd8\xff"),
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

    /// Supervises a shell script that plays the part of an exploited decoder.
    async fn run_script(
        script: &str,
        time_s: u64,
        input: Vec<io::Result<Bytes>>,
    ) -> Result<Bytes, ConvertError> {
        let job = Job {
            operation: Operation::Render {
                frame: FrameSelector::InFile { frame: 0 },
                options: RenderOptions::default(),
            },
            input_bytes: 0,
            output_bytes_max: 1_000,
            limits: Limits {
                memory_bytes: 0,
                time_s,
                allow_threads: false,
            },
        };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        supervise(command, &job, stream::iter(input).boxed()).await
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
