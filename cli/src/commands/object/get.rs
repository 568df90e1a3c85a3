//! The `study get` and `object get` commands, which write stored data to files or standard output.
//!
//! # Invariants
//!
//! - Standard output receives only verified bytes. If the read ends early, the command fails.
//! - Instances pass through the outgoing view of their study, unless `--original` is given.

use std::{
    io::{self, Write},
    path::Path,
    time::Instant,
};

use futures::StreamExt;
use pacsvault_cli_args::Get;
use pacsvault_client::{Client, OutgoingView, listing::list_all, outgoing::to_request_error};
use pacsvault_imaging::open::listing;
use pacsvault_model::{
    catalog::CommittedVersion,
    ids::{ObjectKey, Uid, VersionNumber},
};
use pacsvault_ports::peer::{ErrorCode, ListScope};
use pacsvault_transfer::download::{Content, Download, Summary, Target, find_scope, to_file};
use pacsvault_view::buckets::is_delete_marker;
use serde_json::{Value, json};

use super::transfer::{Studies, TransferBar};
use crate::{
    commands::shared::view::outgoing_view,
    context::Context,
    failure::Failure,
    output::{Report, count_text, eprint_line, path_text, size_text},
    resolve::object::{Selection, no_objects_failure, parse_selection},
};

pub async fn run(context: &Context, args: Get) -> Result<(), Failure> {
    let client = context.connect_as_of(args.point_in_time).await?;
    let (name, scope) = match &args.object {
        Some(text) => match parse_selection(text, &client.config().tenant)? {
            Selection::Object(key) if args.all_versions => {
                let versions = vec![client.lookup(&key, None).await?];
                let view = requested_view(&client, &args, &versions).await?;
                return download_objects(context, &client, &args, versions, view).await;
            }
            Selection::Object(key) => return download_object(context, &client, &args, key).await,
            Selection::Collection(_) if args.version_number.is_some() || args.range.is_some() => {
                return Err(Failure::usage(
                    "--version and --range require the key of a single object",
                ));
            }
            Selection::Collection(scope) => (text.as_str(), Some(scope)),
        },
        None => (
            args.series
                .as_ref()
                .or(args.study.as_ref())
                .map_or("", Uid::as_str),
            find_scope(&client, args.study.clone(), args.series.clone()).await?,
        ),
    };
    let scope = scope.ok_or_else(|| no_objects_failure(name))?;
    let (versions, view) = open_scope(&client, &args, &scope).await?;
    if versions.is_empty() {
        return Err(no_objects_failure(name));
    }
    download_objects(context, &client, &args, versions, view).await
}

/// Returns all objects in `scope`, and the view to apply to them.
async fn open_scope(
    client: &Client,
    args: &Get,
    scope: &ListScope,
) -> Result<(Vec<CommittedVersion>, Option<OutgoingView>), Failure> {
    let (study, series) = match scope {
        ListScope::Study(study) if !args.original => (study, None),
        ListScope::Series(study, series) if !args.original => (study, Some(series)),
        _ => return Ok((list_all(client, scope).await?.versions, None)),
    };
    let selection = listing::Selection {
        tenant: &client.config().tenant,
        study,
        series,
    };
    let mut study = listing::open_study(client, selection, listing::Intent::Process).await?;
    study
        .documents
        .retain(|document| !study.view.hides(document));
    if let Some(warning) = study.view.warning() {
        eprint_line(format!("warning: {warning}"));
    }
    Ok((
        [study.instances, study.hidden, study.documents].concat(),
        Some(study.view),
    ))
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
    let content = select_content(client, args, &version).await?;
    if args.out.as_deref() == Some(Path::new("-")) {
        return write_to_stdout(client, &version, &content).await;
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
    let (path, bytes) = to_file(client, &version, &content, &target, &bar).await?;
    bar.0.finish_and_clear();
    context.out.print(&FileSaved {
        version: &version,
        path: &path,
        size_bytes: bytes,
        is_edited: content.is_edited(),
    });
    if context.out.json {
        context.out.print(&Summary {
            files: 1,
            edited: content.is_edited().into(),
            bytes,
            elapsed: started_at.elapsed(),
            ..Summary::default()
        });
    }
    Ok(())
}

/// Returns the view to apply to `versions`, or `None` to retrieve them as they are stored.
async fn requested_view(
    client: &Client,
    args: &Get,
    versions: &[CommittedVersion],
) -> Result<Option<OutgoingView>, Failure> {
    if args.original {
        return Ok(None);
    }
    outgoing_view(client, versions).await
}

/// Returns the content of a single object that `args` selects.
async fn select_content(
    client: &Client,
    args: &Get,
    version: &CommittedVersion,
) -> Result<Content, Failure> {
    let view = requested_view(client, args, std::slice::from_ref(version)).await?;
    if view.as_ref().is_some_and(|view| view.hides(version)) {
        let text = format!("cannot retrieve {}: it has been rejected", version.key());
        return Err(Failure::new(ErrorCode::NotFound, text)
            .with_hint("add --original to retrieve a rejected instance"));
    }
    match Content::of(version, view.as_ref()) {
        Content::Stored(_) => Ok(Content::Stored(args.range)),
        Content::Edited(_) if args.range.is_some() => Err(Failure::usage(
            "--range requires --original for this instance, because its patient or study \
             attributes have been changed",
        )),
        edited @ Content::Edited(_) => Ok(edited),
    }
}

async fn download_objects(
    context: &Context,
    client: &Client,
    args: &Get,
    versions: Vec<CommittedVersion>,
    view: Option<OutgoingView>,
) -> Result<(), Failure> {
    let out = args.out.as_deref().unwrap_or(Path::new("."));
    if out == Path::new("-") {
        return Err(Failure::usage(
            "cannot write multiple files to standard output; specify a directory with --out",
        ));
    }

    let mut studies = Studies::default();
    for version in &versions {
        studies.add(&version.key());
    }
    let download = Download::plan(client, versions, args.all_versions, view.as_ref()).await?;
    let bar = TransferBar(context.out.bytes_bar(download.size_bytes()));
    let print_result = |version: &CommittedVersion, path: &Path, result| {
        bar.0.suspend(|| match result {
            Ok(_) if !context.out.json && version.key().is_instance() => {}
            Ok(size_bytes) => context.out.print(&FileSaved {
                version,
                path,
                size_bytes,
                is_edited: Content::of(version, view.as_ref()).is_edited(),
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
    studies.print(context.out, client).await;
    if !context.out.json {
        context
            .out
            .print_line(format!("The files are in {}", path_text(out)));
    }
    if summary.rejected > 0 && !context.out.json {
        eprint_line(format!(
            "note: skipped {}; add --original to retrieve them",
            count_text(summary.rejected, "rejected instance")
        ));
    }
    if summary.edited > 0 && !context.out.json {
        eprint_line(format!(
            "note: applied patient or study changes to {}; add --original to retrieve the stored \
             bytes, which match the receipts",
            count_text(summary.edited, "file")
        ));
    }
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
    content: &Content,
) -> Result<(), Failure> {
    let mut stream = content.open(client, version).await?;
    while let Some(chunk) = stream.next().await {
        let chunk = chunk.map_err(to_request_error)?;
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
    /// Whether the file differs from the stored content, so that the digest does not apply to it.
    is_edited: bool,
}

impl Report for FileSaved<'_> {
    fn json(&self) -> Value {
        let digest = self.version.digest().filter(|_| !self.is_edited);
        json!({
            "key": self.version.key().to_string(), "path": path_text(self.path), "size_bytes": self.size_bytes,
            "digest": digest.map(|digest| digest.to_string()), "version": self.version.version.0,
            "edited": self.is_edited,
        })
    }

    fn text(&self) -> String {
        let Self {
            version,
            path,
            size_bytes,
            ..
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
            rejected,
            edited,
            elapsed,
        } = self;
        json!({"summary": {
            "files": files, "bytes": bytes, "seconds": elapsed.as_secs_f64(), "failed": failed,
            "older_versions_skipped": older_versions, "delete_markers": delete_markers,
            "rejected_skipped": rejected, "edited": edited,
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
