//! The `study get` and `object get` commands, which write stored data to files or standard output.
//!
//! **Invariants.** A file appears under its name only after its whole content was verified and synced. Where the name was not
//! given, it replaces nothing but what the archive has under the same key. Standard output gets proven bytes only; if the
//! read ends early the exit code says so.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use pacsvault_client::Client;
use pacsvault_coordinator::{
    GetQuery,
    repeat::{backoff, worth_repeating},
};
use pacsvault_files::{Draft, Taken};
use pacsvault_model::{
    catalog::CommittedVersion,
    documents::SERIES_INDEX,
    ids::{Collection, Digest, Leaf, ObjectKey, Place, Uid, VersionNumber},
};
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError, Scope};
use pacsvault_view::buckets::{is_marker, is_part};
use serde_json::json;
use tokio::sync::mpsc;

use super::{
    Context,
    args::{Get, Range},
    failure::{Exit, Failure},
    inspect::{all_of, everything, named, other_contents},
    output::{counted, remark, shown, size_text},
    places::{MODE, Places},
};

/// Whole reads of one file before it is given up; what a single read survives is decided by the coordinator.
const ATTEMPTS_MAX: u32 = 4;
/// Pieces on their way to the disk.
const PIECES_QUEUED: usize = 8;
/// Objects whose versions are looked up at once.
const OBJECTS_AT_ONCE: usize = 8;

const TAKEN: &str = "use a separate directory for each study (--out DIR), or move the existing file";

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
        Some(out) if !folder(out) => Target { path: out.clone(), shared: None },
        _ if args.range.is_some() => {
            return Err(Failure::usage(
                "--range requires --out FILE or --out -, so that partial content is not saved under the object's name",
            ));
        }
        out => {
            let path = out.clone().unwrap_or_default().join(file_name(&key, None));
            let contents = contents_of(client, &sealed, &path).await;
            Target { path, shared: Some(Shared { places: Arc::default(), contents }) }
        }
    };
    let began = Instant::now();
    let bar = context.out.bytes_bar(sealed.commit.size_bytes);
    let (path, bytes) = to_file(client, &sealed, args.range, &target, &bar).await?;
    bar.finish_and_clear();
    tell(context, &sealed, &path, bytes);
    if context.out.json {
        context.out.value(&Summary { files: 1, bytes, ..Summary::default() }.value(began.elapsed()));
    }
    Ok(())
}

/// What a file at `path` may hold to be replaced by `sealed`: any version of it. Without a majority only this one may be known, and
/// others are looked for only if there is a file.
async fn contents_of(client: &Client, sealed: &CommittedVersion, path: &Path) -> Contents {
    let mut contents: Vec<Digest> = sealed.digest().into_iter().collect();
    if path.exists()
        && let Ok(newest) = client.lookup(&sealed.key(), None).await
        && let Ok(versions) = client.versions_of(&newest).await
    {
        contents.extend(versions.iter().filter_map(CommittedVersion::digest));
    }
    contents.into()
}

#[derive(Default)]
struct Summary {
    files: u64,
    bytes: u64,
    failed: u64,
    /// Older versions with other content that nobody asked for.
    older: u64,
    /// Objects whose current version is a delete marker.
    markers: u64,
}

impl Summary {
    fn value(&self, took: Duration) -> serde_json::Value {
        let Self { files, bytes, failed, older, markers } = self;
        json!({"summary": {
            "files": files, "bytes": bytes, "seconds": took.as_secs_f64(), "failed": failed, "older_versions_skipped": older,
            "delete_markers": markers,
        }})
    }
}

async fn many(context: &Context, client: &Client, args: &Get, found: Vec<CommittedVersion>) -> Result<(), Failure> {
    let out = args.out.as_deref().unwrap_or(Path::new("."));
    if out == Path::new("-") {
        return Err(Failure::usage("cannot write multiple files to standard output; specify a directory with --out"));
    }
    let mut summary = Summary::default();
    let turns = with_versions(client, found, args.all_versions, &mut summary).await?;
    let bar = &context.out.bytes_bar(turns.iter().flatten().map(|wanted| wanted.sealed.commit.size_bytes).sum());
    let began = Instant::now();
    let places = &Arc::<Places>::default();
    let mut results = stream::iter(&turns).flat_map(|turn| {
        let reads = stream::iter(turn).map(move |Wanted { sealed, older, contents }| async move {
            let path = out.join(relative_path(&sealed.key(), *older));
            let shared = Some(Shared { places: places.clone(), contents: contents.clone() });
            let target = Target { path, shared };
            let result = to_file(client, sealed, None, &target, bar).await;
            (sealed, target.path, result)
        });
        reads.buffer_unordered(usize::from(args.jobs))
    });
    while let Some((sealed, path, result)) = results.next().await {
        bar.suspend(|| match result {
            Ok((path, size)) => {
                summary.files += 1;
                summary.bytes += size;
                tell(context, sealed, &path, size);
            }
            Err(failure) => {
                summary.failed += 1;
                let key = sealed.key().to_string();
                if context.out.json {
                    let error = json!({"code": failure.code, "message": failure.message, "hint": failure.hint});
                    context.out.value(&json!({"key": key, "path": shown(&path), "error": error}));
                } else {
                    remark(format!("{key}: {failure}"));
                }
            }
        });
    }
    bar.finish_and_clear();
    let took = began.elapsed();
    context.out.either(&summary.value(took), || {
        let (files, bytes) = (counted(summary.files, "file"), size_text(summary.bytes));
        format!("Retrieved {files} ({bytes}) in {:.1} s", took.as_secs_f64())
    });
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

/// What becomes one file.
struct Wanted {
    sealed: CommittedVersion,
    /// Its number, unless it is the newest version.
    older: Option<VersionNumber>,
    contents: Contents,
}

/// All contents that an object has or had.
type Contents = Arc<[Digest]>;

/// What is to be read: the newest versions, and with `all` older ones that have other content. The older ones have their turn
/// afterwards: version 1 of `scan.pdf` must not get the name of a document `scan.v1.pdf`.
async fn with_versions(
    client: &Client,
    found: Vec<CommittedVersion>,
    all: bool,
    summary: &mut Summary,
) -> Result<[Vec<Wanted>; 2], RequestError> {
    let mut others = stream::iter(found.into_iter().filter(|sealed| !is_part(sealed)))
        .map(|newest| async move {
            let others = other_contents(client, &newest).await?;
            Ok::<_, RequestError>((newest, others))
        })
        .buffered(OBJECTS_AT_ONCE);
    let (mut first, mut then) = (Vec::new(), Vec::new());
    while let Some(found) = others.next().await {
        let (newest, others) = found?;
        let contents: Contents = iter::once(&newest).chain(&others).filter_map(CommittedVersion::digest).collect();
        if is_marker(&newest) {
            summary.markers += 1;
        } else {
            first.push(Wanted { sealed: newest, older: None, contents: contents.clone() });
        }
        if all {
            let older =
                |sealed: CommittedVersion| Wanted { older: Some(sealed.version), sealed, contents: contents.clone() };
            then.extend(others.into_iter().map(older));
        } else {
            summary.older += others.len() as u64;
        }
    }
    Ok([first, then])
}

/// Everything in the study, or in the series wherever it is, but for what follows from the images.
async fn find(client: &Client, study: Option<Uid>, series: Option<Uid>) -> Result<Vec<CommittedVersion>, Failure> {
    let requested = series.as_ref().or(study.as_ref()).map(ToString::to_string).unwrap_or_default();
    let studies = match study {
        Some(study) => vec![Collection::Study(study)],
        None => everything(client, &Scope::Studies).await?.collections.into_iter().map(|row| row.collection).collect(),
    };
    for collection in studies {
        let Collection::Study(study) = collection else { continue };
        let scope = match &series {
            Some(series) => Scope::Series(study, series.clone()),
            None => Scope::Study(study),
        };
        let mut found = everything(client, &scope).await?.instances;
        found.retain(|sealed| sealed.commit.media_type != SERIES_INDEX);
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Err(RequestError::new(Class::NotFound, ErrorCode::NotFound, format!("no objects found in {requested}")).into())
}

/// Where an object goes below the folder of its study or bucket. Names come from the archive: none leads upwards.
fn relative_path(key: &ObjectKey, older: Option<VersionNumber>) -> PathBuf {
    let folder = match &key.place {
        Place::Study { leaf: Leaf::Instance { series, .. }, .. } => PathBuf::from(series.as_str()),
        Place::Study { leaf: Leaf::Document(_), .. } => PathBuf::from("documents"),
        Place::Bucket { name, .. } => {
            let folders = name.as_str().rsplit_once('/').map_or("", |(folders, _)| folders);
            folders.split('/').filter(|part| !part.is_empty()).map(harmless).collect()
        }
    };
    folder.join(file_name(key, older))
}

/// A part of an object's name as that of a file or folder.
fn harmless(part: &str) -> &str {
    if matches!(part, "" | "." | "..") { "_" } else { part }
}

/// The newest version has the plain name, an older one its number before the extension.
fn file_name(key: &ObjectKey, older: Option<VersionNumber>) -> String {
    let name = match &key.place {
        Place::Study { leaf: Leaf::Instance { instance, .. }, .. } => format!("{instance}.dcm"),
        Place::Study { leaf: Leaf::Document(name), .. } => name.as_str().to_owned(),
        Place::Bucket { name, .. } => harmless(name.as_str().rsplit('/').next().unwrap_or_default()).to_owned(),
    };
    match (older, name.rsplit_once('.')) {
        (None, _) => name,
        (Some(version), Some((stem, extension))) => format!("{stem}.v{version}.{extension}"),
        (Some(version), None) => format!("{name}.v{version}"),
    }
}

fn query(sealed: &CommittedVersion, range: Option<Range>) -> GetQuery {
    let mut query = GetQuery::whole(sealed.key());
    query.version = Some(sealed.version);
    query.freshness = Freshness::AtLeast(sealed.index);
    if let Some(Range { first, last }) = range {
        query.offset_bytes = first;
        query.len_bytes = last.map(|last| (last - first).saturating_add(1));
    }
    query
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

/// Where a file goes.
struct Target {
    path: PathBuf,
    /// `None`: it has exactly this name, and replaces what has it.
    shared: Option<Shared>,
}

/// What keeps files apart whose names we give.
#[derive(Clone)]
struct Shared {
    places: Arc<Places>,
    /// A file of an earlier run is replaced if it holds one of them: nothing is lost by that.
    contents: Contents,
}

impl Shared {
    fn replaces(&self, path: &Path) -> io::Result<bool> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(File::open(path)?)?;
        if self.contents.contains(&Digest(*hasher.finalize().as_bytes())) {
            return Ok(true);
        }
        Err(io::Error::new(
            io::ErrorKind::AlreadyExists,
            "a file with this name and different content already exists; it may belong to another study or to a \
             deleted version",
        ))
    }
}

/// Refuses to put a file in the place of something else: renaming over `/dev/null` would take it from everybody.
pub fn check_replaceable(path: &Path) -> Result<(), Failure> {
    // The link itself is looked at, not what it leads to: the rename would replace the link.
    match fs::symlink_metadata(path) {
        Ok(metadata) if !metadata.is_file() => {
            let text = format!("cannot replace {}: it is not a regular file", shown(path));
            Err(Failure::failed(ErrorCode::FileError, text).hint(
                "specify the path of a regular file; `pacsvault object get` also accepts --out - for standard output",
            ))
        }
        // Absent, or a file. Any other obstacle shows when the file is written.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Reads into a file, from the start again when the cluster faltered in the middle. Returns where it is, and the bytes written.
async fn to_file(
    client: &Client,
    sealed: &CommittedVersion,
    range: Option<Range>,
    target: &Target,
    bar: &ProgressBar,
) -> Result<(PathBuf, u64), Failure> {
    check_replaceable(&target.path)?;
    if let Some(parent) = target.path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs::create_dir_all(parent).map_err(|error| Failure::file("create the directory", parent, &error))?;
    }
    let mut attempt = 1;
    loop {
        let mut seen = 0;
        let mut watch = |bytes| {
            seen += bytes;
            bar.inc(bytes);
        };
        let result = try_to_file(client, sealed, range, target, &mut watch).await;
        let fault = match result {
            Ok(path) => return Ok((path, seen)),
            Err(Broken::Local(error)) => {
                let failure = Failure::file("write", &target.path, &error);
                let is_taken = error.kind() == io::ErrorKind::AlreadyExists;
                return Err(if is_taken { failure.hint(TAKEN) } else { failure });
            }
            Err(Broken::Cluster(fault)) => fault,
        };
        bar.dec(seen);
        if !worth_repeating(fault.class) || attempt >= ATTEMPTS_MAX {
            // A read leaves nothing in doubt: it did not succeed.
            return Err(Failure { exit: Exit::Failed, ..fault.into() });
        }
        client.env().sleep(backoff(attempt, client.env().random())).await;
        attempt += 1;
    }
}

enum Broken {
    Local(io::Error),
    Cluster(RequestError),
}

impl From<RequestError> for Broken {
    fn from(fault: RequestError) -> Self {
        Self::Cluster(fault)
    }
}

impl From<io::Error> for Broken {
    fn from(error: io::Error) -> Self {
        Self::Local(error)
    }
}

async fn try_to_file(
    client: &Client,
    sealed: &CommittedVersion,
    range: Option<Range>,
    target: &Target,
    watch: &mut (dyn FnMut(u64) + Send),
) -> Result<PathBuf, Broken> {
    let mut reading = client.get(query(sealed, range)).await?;
    let (sender, receiver) = mpsc::channel(PIECES_QUEUED);
    let path = target.path.clone();
    let writer = tokio::task::spawn_blocking(move || write_pieces(&path, receiver));
    while let Some(piece) = reading.next().await {
        let piece = piece?;
        watch(piece.len() as u64);
        if sender.send(piece).await.is_err() {
            break; // the writer's own error follows
        }
    }
    drop(sender);
    let draft = writer.await.map_err(io::Error::other)??;
    // Only here is the content proven as a whole.
    let (path, shared) = (target.path.clone(), target.shared.clone());
    let (key, version) = (sealed.key(), sealed.version);
    let published = tokio::task::spawn_blocking(move || match shared {
        Some(shared) => shared.places.publish(draft, &path, (&key, version), |old| shared.replaces(old)),
        None => Ok(draft.publish(&path, Taken::Replace).map(|()| path)?),
    });
    Ok(published.await.map_err(io::Error::other)??)
}

/// Writes pieces as they come, until no more can.
fn write_pieces(path: &Path, mut pieces: mpsc::Receiver<Bytes>) -> io::Result<Draft> {
    let mut draft = Draft::beside(path, MODE)?;
    while let Some(piece) = pieces.blocking_recv() {
        draft.write_all(&piece)?;
    }
    Ok(draft)
}

fn tell(context: &Context, sealed: &CommittedVersion, path: &Path, bytes: u64) {
    let (key, digest) = (sealed.key().to_string(), sealed.digest().map(|digest| digest.to_string()));
    let value =
        json!({"key": key, "path": shown(path), "size_bytes": bytes, "digest": digest, "version": sealed.version.0});
    context
        .out
        .either(&value, || format!("Saved {} from {key} v{} ({})", shown(path), sealed.version, size_text(bytes)));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_go_to_a_folder_per_series_and_documents_to_theirs() {
        let path =
            |text: &str, older: Option<u32>| relative_path(&text.parse().expect("a key"), older.map(VersionNumber));
        assert_eq!(path("main/1.2/1.3/1.4", None), Path::new("1.3/1.4.dcm"));
        assert_eq!(path("main/1.2/1.3/1.4", Some(2)), Path::new("1.3/1.4.v2.dcm"));
        assert_eq!(path("main/1.2/@/a b.pdf", None), Path::new("documents/a b.pdf"));
        assert_eq!(path("main/1.2/@/notes", Some(1)), Path::new("documents/notes.v1"));
        assert_eq!(path("main/@backups/2026/a.txt", Some(1)), Path::new("2026/a.v1.txt"));
        assert_eq!(path("main/@backups//../../a/..", None), Path::new("_/_/a/_"));
    }

    #[test]
    fn only_absent_and_regular_files_are_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        fs::write(path("file"), "x").expect("written");
        std::os::unix::fs::symlink("file", path("link")).expect("linked");
        assert!(check_replaceable(&path("file")).is_ok() && check_replaceable(&path("absent")).is_ok());
        for refused in [path("link"), dir.path().to_owned(), PathBuf::from("/dev/null"), PathBuf::from("/dev/stdout")] {
            assert_eq!(
                check_replaceable(&refused).expect_err("refused").code,
                ErrorCode::FileError,
                "{}",
                refused.display()
            );
        }
    }
}
