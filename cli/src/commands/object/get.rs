//! The `study get` and `object get` commands, which write stored data to files or standard output.
//!
//! **Invariants.** Standard output receives only verified bytes. If the read ends early, the command fails.

use std::{
    io::{self, Write},
    path::Path,
    time::Instant,
};

use futures::StreamExt;
use pacsvault_cli_args::Get;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, VersionNumber},
};
use pacsvault_ports::peer::ErrorCode;
use pacsvault_transfer::download::{Download, Range, Summary, Target, find, query, to_file};
use pacsvault_view::buckets::is_marker;
use serde_json::{Value, json};

use super::transfer::TransferBar;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, counted, path_text, remark, size_text},
    resolve::object::{all_of, named},
};

/// Reads all that was asked for.
pub async fn run(context: &Context, args: Get) -> Result<(), Failure> {
    let client = context.connect_as_of(args.when).await?;
    let found = match &args.object {
        Some(text) => match named(text, &client.config().tenant)? {
            Ok(key) if args.all_versions => vec![client.lookup(&key, None).await?],
            Ok(key) => return one(context, &client, &args, key).await,
            Err(_) if args.number.is_some() || args.range.is_some() => {
                return Err(Failure::usage("--version and --range require the key of a single object"));
            }
            Err(scope) => all_of(&client, (text, &scope)).await?,
        },
        None => find(&client, args.study.clone(), args.series.clone()).await?,
    };
    many(context, &client, &args, found).await
}

async fn one(context: &Context, client: &Client, args: &Get, key: ObjectKey) -> Result<(), Failure> {
    let sealed = client.lookup(&key, args.number.map(VersionNumber)).await?;
    if is_marker(&sealed) {
        let text =
            format!("cannot retrieve version {} of {key}: it is a delete marker and has no content", sealed.version);
        let hint = "list the versions with `pacsvault object stat KEY --versions`, then select one with --version N";
        return Err(Failure::failed(ErrorCode::NotFound, text).hint(hint));
    }
    if args.out.as_deref() == Some(Path::new("-")) {
        return to_stdout(client, &sealed, args.range).await;
    }
    let folder = |out: &Path| out.is_dir() || out.as_os_str().as_encoded_bytes().ends_with(b"/");
    // A file that was named may be replaced; one that we name must not take another's place.
    let target = match &args.out {
        Some(out) if !folder(out) => Target::exact(out.clone()),
        _ if args.range.is_some() => {
            return Err(Failure::usage(
                "--range requires --out FILE or --out -, so that partial content is not saved under the object's name",
            ));
        }
        out => Target::in_directory(client, &sealed, &key, &out.clone().unwrap_or_default()).await,
    };
    let began = Instant::now();
    let bar = TransferBar(context.out.bytes_bar(sealed.commit.size_bytes));
    let (path, bytes) = to_file(client, &sealed, args.range, &target, &bar).await?;
    bar.0.finish_and_clear();
    context.out.print(&FileSaved { version: &sealed, path: &path, size_bytes: bytes });
    if context.out.json {
        context.out.print(&Summary { files: 1, bytes, elapsed: began.elapsed(), ..Summary::default() });
    }
    Ok(())
}

async fn many(context: &Context, client: &Client, args: &Get, found: Vec<CommittedVersion>) -> Result<(), Failure> {
    let out = args.out.as_deref().unwrap_or(Path::new("."));
    if out == Path::new("-") {
        return Err(Failure::usage("cannot write multiple files to standard output; specify a directory with --out"));
    }
    let download = Download::plan(client, found, args.all_versions).await?;
    let bar = TransferBar(context.out.bytes_bar(download.size_bytes()));
    let report = |version: &CommittedVersion, path: &Path, result| {
        bar.0.suspend(|| match result {
            Ok(size_bytes) => context.out.print(&FileSaved { version, path, size_bytes }),
            Err(error) => context.out.print_notice(&DownloadFailure { version, path, failure: Failure::from(error) }),
        });
    };
    let summary = download.run(client, out, args.jobs, &bar, report).await;
    bar.0.finish_and_clear();
    context.out.print(&summary);
    if summary.markers > 0 && !context.out.json {
        remark(format!(
            "note: skipped {} whose current version is a delete marker",
            counted(summary.markers, "object")
        ));
    }
    if summary.older > 0 && !context.out.json {
        let older = counted(summary.older, "older version");
        remark(format!(
            "note: skipped {older} with different content; add --all-versions to retrieve older versions, or run \
             `pacsvault ls` on the study or bucket to list them"
        ));
    }
    if summary.failed > 0 {
        let text = format!(
            "cannot retrieve {} of {} files; see the errors listed above",
            summary.failed,
            summary.failed + summary.files
        );
        return Err(Failure::failed(ErrorCode::TransferIncomplete, text));
    }
    Ok(())
}

async fn to_stdout(client: &Client, sealed: &CommittedVersion, range: Option<Range>) -> Result<(), Failure> {
    let mut reading = client.get(query(sealed, range)).await?;
    while let Some(piece) = reading.next().await {
        let piece = piece?;
        let written = tokio::task::spawn_blocking(move || {
            let mut stdout = io::stdout().lock();
            stdout.write_all(&piece).and_then(|()| stdout.flush())
        });
        let written = written.await.unwrap_or_else(|error| Err(io::Error::other(error)));
        written.map_err(|error| {
            Failure::failed(ErrorCode::FileError, format!("cannot write to standard output: {error}"))
        })?;
    }
    Ok(())
}

struct FileSaved<'a> {
    version: &'a CommittedVersion,
    path: &'a Path,
    size_bytes: u64,
}

impl Report for FileSaved<'_> {
    fn json(&self) -> Value {
        json!({
            "key": self.version.key().to_string(), "path": path_text(self.path), "size_bytes": self.size_bytes,
            "digest": self.version.digest().map(|digest| digest.to_string()), "version": self.version.version.0,
        })
    }

    fn text(&self) -> String {
        let Self { version, path, size_bytes } = *self;
        format!("Saved {} from {} v{} ({})", path_text(path), version.key(), version.version, size_text(size_bytes))
    }
}

struct DownloadFailure<'a> {
    version: &'a CommittedVersion,
    path: &'a Path,
    failure: Failure,
}

impl Report for DownloadFailure<'_> {
    fn json(&self) -> Value {
        let error = json!({"code": self.failure.code, "message": self.failure.message, "hint": self.failure.hint});
        json!({"key": self.version.key().to_string(), "path": path_text(self.path), "error": error})
    }

    fn text(&self) -> String {
        format!("{}: {}", self.version.key(), self.failure)
    }
}

impl Report for Summary {
    fn json(&self) -> Value {
        let Self { files, bytes, failed, older, markers, elapsed } = self;
        json!({"summary": {
            "files": files, "bytes": bytes, "seconds": elapsed.as_secs_f64(), "failed": failed,
            "older_versions_skipped": older, "delete_markers": markers,
        }})
    }

    fn text(&self) -> String {
        let files = counted(self.files, "file");
        format!("Retrieved {files} ({}) in {:.1} s", size_text(self.bytes), self.elapsed.as_secs_f64())
    }
}
