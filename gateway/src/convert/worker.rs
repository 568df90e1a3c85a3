//! The entry point of a decoder process, which performs one conversion and exits.
//!
//! | Channel | Content |
//! |---|---|
//! | Arguments | [`ARGUMENT`], and the [`Job`] as JSON. The job contains no PHI. |
//! | Standard input | The frame if it was read separately, and then the DICOM file |
//! | Standard output | The result, which is complete only if the exit status is 0 |
//! | Standard error | The reason for the failure, if the exit status is [`EXIT_REJECTED`] |

use std::{
    ffi::OsString,
    io::{self, BufReader, BufWriter, Write},
    os::fd::AsFd,
    process::ExitCode,
};

use super::{job::Job, pixels, sandbox};

/// The first argument of a decoder process.
pub const ARGUMENT: &str = "--decoder-process";
/// The exit status of a decoder process that reports why it cannot convert its input.
pub const EXIT_REJECTED: u8 = 3;
/// The exit status of a decoder process that cannot confine itself. It has not read any input.
pub const EXIT_UNCONFINED: u8 = 4;

/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 << 10;

/// Performs a conversion and returns the exit status if this process was started as a decoder
/// process. Otherwise, returns `None`.
///
/// Call this first in `main`, so that a decoder process never loads the configuration or the keys.
pub fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != ARGUMENT {
        return None;
    }
    // The message of a panic could contain attribute values.
    std::panic::set_hook(Box::new(|_| {}));
    let job = match prepare(arguments.next()) {
        Ok(job) => job,
        Err(error) => {
            eprint!("{error:#}");
            return Some(EXIT_UNCONFINED.into());
        }
    };
    Some(match convert(&job) {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprint!("{reason:#}");
            EXIT_REJECTED.into()
        }
    })
}

fn prepare(job: Option<OsString>) -> anyhow::Result<Job> {
    let job: Job = serde_json::from_slice(job.unwrap_or_default().as_encoded_bytes())?;
    // The name would otherwise be "exe", because the process is started through /proc/self/exe.
    let _ = std::fs::write("/proc/self/comm", "pacsvault-pixel");
    sandbox::confine(job.limits)?;
    Ok(job)
}

fn convert(job: &Job) -> anyhow::Result<()> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, io::stdin().lock());
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, RawOutput(io::stdout()));
    pixels::convert(&job.operation, &mut input, &mut output)?;
    Ok(output.flush()?)
}

/// Writes to standard output without its line buffering, which would split binary data.
struct RawOutput(io::Stdout);

impl Write for RawOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(self.0.as_fd(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
