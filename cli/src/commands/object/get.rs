//! The `study get` and `object get` commands, which write stored data to files or standard output.
//!
//! # Invariants
//!
//! Standard output receives only verified bytes. If the read ends early, the command fails.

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
use pacsvault_transfer::download::{
    Download, Range, Summary, Target, find_objects, to_file, version_query,
};
use pacsvault_view::buckets::is_delete_marker;
use serde_json::{Value, json};

use super::transfer::TransferBar;
use crate::{
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, path_text, size_text},
    resolve::object::{Selection, list_nonempty, parse_selection},
};

pub async fn run(context: &Context, args: Get) -> Result<(), Failure> {
    let client = context.connect_as_of(args.point_in_time).await?;
    let versions = match &args.object {
        Some(text) => match parse_selection(text, &client.config().tenant)? {
            Selection::Object(key) if args.all_versions => vec![client.lookup(&key, None).await?],
            Selection::Object(key) => return download_object(context, &client, &args, key).await,
            Selection::Collection(_) if args.version_number.is_some() || args.range.is_some() => {
                return Err(Failure::usage(
                    "--version and --range require the key of a single object",
                ));
            }
            Selection::Collection(scope) => list_nonempty(&client, text, &scope).await?,
        },
        None => find_objects(&client, args.study.clone(), args.series.clone()).await?,
    };
    download_objects(context, &client, &args, versions).await
}

async fn download_object(
    context: &Context,
    client: &Client,
    args: &Get,
    key: ObjectKey,
) -> Result<(), Failure> {
    let version = client
        .lookup(&key, args.version_number.map(VersionNumber))
        .await?;
    if is_delete_marker(&version) {
        let text = format!(
            "cannot retrieve version {} of {key}: it is a delete marker and has no content",
            version.version
        );
        let hint = "list the versions with `pacsvault object stat KEY --versions`, then select \
                    one with --version N";
        return Err(Failure::new(ErrorCode::NotFound, text).with_hint(hint));
    }
    if args.out.as_deref() == Some(Path::new("-")) {
        return write_to_stdout(client, &version, args.range).await;
    }
    let is_directory =
        |out: &Path| out.is_dir() || out.as_os_str().as_encoded_bytes().ends_with(b"/");
    // If the user specified the file name, any existing file may be overwritten. If the name is
    // generated, only a file that contains a version of the same object may be overwritten.
    let target = match &args.out {
        Some(out) if !is_directory(out) => Target::exact(out.clone()),
        _ if args.range.is_some() => {
            return Err(Failure::usage(
                "--range requires --out FILE or --out -, so that partial content is not saved \
                 under the object's name",
            ));
        }
        out => Target::in_directory(client, &version, &key, &out.clone().unwrap_or_default()).await,
    };
    let started_at = Instant::now();
    let bar = TransferBar(context.out.bytes_bar(version.commit.size_bytes));
    let (path, bytes) = to_file(client, &version, args.range, &target, &bar).await?;
    bar.0.finish_and_clear();
    context.out.print(&FileSaved {
        version: &version,
        path: &path,
        size_bytes: bytes,
    });
    if context.out.json {
        context.out.print(&Summary {
            files: 1,
            bytes,
            elapsed: started_at.elapsed(),
            ..Summary::default()
        });
    }
    Ok(())
}

async fn download_objects(
    context: &Context,
    client: &Client,
    args: &Get,
    versions: Vec<CommittedVersion>,
) -> Result<(), Failure> {
    let out = args.out.as_deref().unwrap_or(Path::new("."));
    if out == Path::new("-") {
        return Err(Failure::usage(
            "cannot write multiple files to standard output; specify a directory with --out",
        ));
    }
    let download = Download::plan(client, versions, args.all_versions).await?;
    let bar = TransferBar(context.out.bytes_bar(download.size_bytes()));
    let print_result = |version: &CommittedVersion, path: &Path, result| {
        bar.0.suspend(|| match result {
            Ok(size_bytes) => context.out.print(&FileSaved {
                version,
                path,
                size_bytes,
            }),
            Err(error) => context.out.print_notice(&DownloadFailure {
                version,
                path,
                failure: Failure::from(error),
            }),
        });
    };
    let summary = download
        .run(client, out, args.jobs, &bar, print_result)
        .await;
    bar.0.finish_and_clear();
    context.out.print(&summary);
    if summary.delete_markers > 0 && !context.out.json {
        eprint_line(format!(
            "note: skipped {} whose current version is a delete marker",
            count_text(summary.delete_markers, "object")
        ));
    }
    if summary.older_versions > 0 && !context.out.json {
        let older = count_text(summary.older_versions, "older version");
        eprint_line(format!(
            "note: skipped {older} with different content; add --all-versions to retrieve older \
             versions, or run `pacsvault ls` on the study or bucket to list them"
        ));
    }
    if summary.failed > 0 {
        let text = format!(
            "cannot retrieve {} of {} files; see the errors listed above",
            summary.failed,
            summary.failed + summary.files
        );
        return Err(Failure::new(ErrorCode::TransferIncomplete, text));
    }
    Ok(())
}

async fn write_to_stdout(
    client: &Client,
    version: &CommittedVersion,
    range: Option<Range>,
) -> Result<(), Failure> {
    let mut stream = client.get(version_query(version, range)).await?;
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        let write_task = tokio::task::spawn_blocking(move || {
            let mut stdout = io::stdout().lock();
            stdout.write_all(&chunk).and_then(|()| stdout.flush())
        });
        let write_result = write_task
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        write_result.map_err(|error| {
            Failure::new(
                ErrorCode::FileError,
                format!("cannot write to standard output: {error}"),
            )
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
        let Self {
            version,
            path,
            size_bytes,
        } = *self;
        format!(
            "Saved {} from {} v{} ({})",
            path_text(path),
            version.key(),
            version.version,
            size_text(size_bytes)
        )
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
        let Self {
            files,
            bytes,
            failed,
            older_versions,
            delete_markers,
            elapsed,
        } = self;
        json!({"summary": {
            "files": files, "bytes": bytes, "seconds": elapsed.as_secs_f64(), "failed": failed,
            "older_versions_skipped": older_versions, "delete_markers": delete_markers,
        }})
    }

    fn text(&self) -> String {
        let files = count_text(self.files, "file");
        format!(
            "Retrieved {files} ({}) in {:.1} s",
            size_text(self.bytes),
            self.elapsed.as_secs_f64()
        )
    }
}
