//! A repository on S3 or SFTP.
//!
//! **Invariants.** Adding a file needs no right to delete: one `PUT` with its MD5, as Object Lock asks for, or a file under a name
//! that nobody looks for and a rename. Credentials are found as restic finds them: in `AWS_*` variables, or by `ssh`.

use std::{env, io, ops::Range, sync::mpsc, thread, time::Duration};

use bytes::Bytes;
use futures::TryStreamExt;
use opendal::{
    ErrorKind, Operator,
    layers::{RetryLayer, TimeoutLayer},
    services::{S3, Sftp},
};
use rustic_core::Id;
use tokio::runtime::{Builder, Runtime};

use crate::store::{Store, Stored};

/// For one step without content.
const STEP_WITHIN: Duration = Duration::from_secs(60);
/// For a pack of 100 MiB at 1 Mbit/s.
const CONTENT_WITHIN: Duration = Duration::from_secs(900);
/// Tries after the first, with pauses that double from a second on: half a minute in all.
const RETRIES: usize = 5;

/// A connection, with threads of its own: it can be asked from any thread.
pub struct Remote {
    operator: Operator,
    /// It is a file system: it has folders, and shows a file while that is written.
    has_folders: bool,
    runtime: Option<Runtime>,
}

impl Remote {
    pub fn s3(endpoint: &str, bucket: &str, path: &str) -> io::Result<Self> {
        opendal::install_default();
        let region = ["AWS_REGION", "AWS_DEFAULT_REGION"].iter().find_map(|name| env::var(name).ok());
        let in_name = endpoint.strip_prefix("https://s3.").and_then(|rest| rest.strip_suffix(".amazonaws.com"));
        let region = region.as_deref().or(in_name).unwrap_or("us-east-1");
        let service = S3::default().endpoint(endpoint).bucket(bucket).root(path).region(region);
        Self::new(Operator::new(service.checksum_algorithm("md5")).map_err(failed)?, false)
    }

    pub fn sftp(destination: &str, path: &str) -> io::Result<Self> {
        Self::new(Operator::new(Sftp::default().endpoint(destination).root(path)).map_err(failed)?, true)
    }

    fn new(operator: Operator, has_folders: bool) -> io::Result<Self> {
        let operator = operator
            .layer(TimeoutLayer::new().with_timeout(STEP_WITHIN).with_io_timeout(CONTENT_WITHIN))
            .layer(RetryLayer::new().with_max_times(RETRIES));
        let runtime = Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
        Ok(Self { operator, has_folders, runtime: Some(runtime) })
    }

    fn wait<T: Send + 'static, F: Future<Output = opendal::Result<T>> + Send + 'static>(
        &self,
        path: &str,
        work: impl FnOnce(Operator, String) -> F,
    ) -> io::Result<T> {
        let (work, (done, result)) = (work(self.operator.clone(), path.to_owned()), mpsc::channel());
        let runtime = self.runtime.as_ref().expect("only `drop` takes it");
        runtime.spawn(async move { done.send(work.await).is_ok() });
        result.recv().map_err(io::Error::other)?.map_err(failed)
    }
}

impl Drop for Remote {
    /// Ends the tasks, and with them the `ssh` processes. A runtime may not be dropped within another.
    fn drop(&mut self) {
        let runtime = self.runtime.take();
        let _ = thread::spawn(move || drop(runtime)).join();
    }
}

impl Store for Remote {
    fn make(&self, folder: &str) -> io::Result<()> {
        if !self.has_folders {
            return Ok(());
        }
        self.wait(&format!("{folder}/"), async |operator, folder| operator.create_dir(&folder).await)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<Stored>> {
        self.wait(&format!("{folder}/"), async |operator, folder| {
            let (mut entries, mut found) = (operator.lister_with(&folder).recursive(true).await?, Vec::new());
            while let Some(entry) = entries.try_next().await? {
                let about = entry.metadata();
                if about.is_file() {
                    let time = about.last_modified().map(|time| time.into_inner().into());
                    found.push(Stored { name: entry.name().to_owned(), size_bytes: about.content_length(), time });
                }
            }
            Ok(found)
        })
    }

    fn size(&self, path: &str) -> io::Result<Option<u64>> {
        self.wait(path, async |operator, path| match operator.stat(&path).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            other => Ok(Some(other?.content_length())),
        })
    }

    fn read(&self, path: &str, part: Option<Range<u64>>) -> io::Result<Bytes> {
        let read = self.wait(path, async |operator, path| match part {
            Some(part) => operator.read_with(&path).range(part).await,
            None => operator.read(&path).await,
        });
        Ok(read?.to_bytes())
    }

    fn add(&self, path: &str, pieces: Vec<Bytes>) -> io::Result<()> {
        let draft = self.has_folders.then(|| format!("{path}-draft-{}", Id::random()));
        self.wait(path, async |operator, path| {
            operator.write(draft.as_ref().unwrap_or(&path), pieces).await?;
            match draft {
                Some(draft) => operator.rename(&draft, &path).await,
                None => Ok(()),
            }
        })
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        self.wait(path, async |operator, path| operator.delete(&path).await)
    }
}

/// The error with its causes, without the request's headers.
fn failed(error: opendal::Error) -> io::Error {
    let mut text = format!("{}: {}", error.kind(), error.message());
    let mut cause = std::error::Error::source(&error);
    while let Some(one) = cause {
        text = format!("{text}: {one}");
        cause = one.source();
    }
    io::Error::other(text.replace('\n', " "))
}
