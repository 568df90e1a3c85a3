//! The `media import` command, which stores the studies of an offline medium in the cluster.
//!
//! **Invariants.** Nothing is stored before all that is to be stored has passed every check. What is stored is checked again on its way, and
//! refused unless it has the digest of its receipt. Other content stays current unless `--replace` is given. Corrections are stored before
//! images, so that none is ever shown under the wrong name.

use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::Arc,
};

use bytes::Bytes;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use pacsvault_client::{Client, Source};
use pacsvault_coordinator::PutHeader;
use pacsvault_media::{Content, Entry, Medium, register};
use pacsvault_model::ids::Collection;
use pacsvault_ports::peer::{Class, ErrorCode, Freshness, RequestError};
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{check, failure, trusted, unregistered};
use crate::{
    Context,
    args::media::Import,
    failure::Failure,
    govern::{dry_run, show},
    output::{counted, remark, size_text},
};

const LOOKUPS_AT_ONCE: usize = 16;
const WRITES_AT_ONCE: usize = 4;
const PIECE_BYTES: u64 = 1 << 20;

/// What the vault has under the key of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Nothing,
    Same,
    Other,
}

impl Standing {
    async fn of(client: &Client, entry: &Entry) -> Result<Self, RequestError> {
        match client.lookup_with_freshness(&entry.key, None, Freshness::Linearizable).await {
            Ok(current) if current.digest() == Some(entry.digest) => Ok(Self::Same),
            Ok(_) => Ok(Self::Other),
            Err(fault) if fault.class == Class::NotFound => Ok(Self::Nothing),
            Err(fault) => Err(fault),
        }
    }

    fn is_wanted(self, args: &Import) -> bool {
        self == Self::Nothing || (self == Self::Other && args.replace)
    }
}

pub(super) async fn run(context: &Context, args: Import) -> Result<(), Failure> {
    let (client, refused) = (context.connect()?, |error| failure(&args.from.dir, &error));
    let medium = Arc::new(Medium::open(&args.from.dir).map_err(refused)?);
    admit(&client, &medium, &args).await?;
    let entries = chosen(&medium, &args)?;
    if args.study.is_empty() {
        medium.check_own().map_err(refused)?;
    }
    check(context, &medium, &entries, &trusted(context, &args.from)?).map_err(refused)?;

    let lookups = stream::iter(&entries).map(|entry| Standing::of(&client, entry)).buffered(LOOKUPS_AT_ONCE);
    let standings: Vec<Standing> = lookups.try_collect().await?;
    let mut plan = Vec::from_iter(entries.into_iter().zip(standings));
    tell_plan(context, &plan, &args);
    plan.retain(|(_, standing)| standing.is_wanted(&args));
    if !args.yes && !plan.is_empty() {
        remark(
            "note: the import also restores data that was deliberately deleted or erased after the export; pass \
             --study to import only some studies",
        );
        return dry_run(context.out);
    }

    let bar = context.out.bytes_bar(plan.iter().map(|(entry, _)| entry.size_bytes).sum());
    let (corrections, others): (Vec<_>, Vec<_>) = plan.iter().partition(|(entry, _)| entry.is_correction());
    let (mut files, mut bytes) = (0_u64, 0);
    for turn in [corrections, others] {
        let mut stored =
            stream::iter(turn).map(|(entry, _)| store(&client, &medium, entry, &args)).buffer_unordered(WRITES_AT_ONCE);
        while let Some(stored) = stored.next().await {
            let again = |failure: Failure| {
                failure.hint("files that were already imported are kept; run the same command again to import the rest")
            };
            let Some(size_bytes) = stored.map_err(again)? else { continue };
            (files, bytes) = (files + 1, bytes + size_bytes);
            bar.inc(size_bytes);
        }
    }
    bar.finish_and_clear();
    client.coordinator().flush().await;
    let value = json!({"done": true, "files": files, "bytes": bytes});
    context.out.either(&value, || format!("Imported {} ({})", counted(files, "file"), size_text(bytes)));
    Ok(())
}

/// Refuses another tenant's medium, and one that is not as the register knows it.
async fn admit(client: &Client, medium: &Medium, args: &Import) -> Result<(), Failure> {
    let (label, own) = (medium.label(), &client.config().tenant);
    if label.tenant != *own {
        let text = format!("cannot import into tenant {own}: the medium belongs to tenant {}", label.tenant);
        return Err(Failure::usage(text).hint(format!("pass --tenant {}", label.tenant)));
    }
    let is_known = label.cluster == client.credentials().cluster()
        && register::knows(&client.overview().await?.reports, medium)
            .map_err(|error| failure(&args.from.dir, &error))?;
    if is_known || args.unregistered {
        return Ok(());
    }
    Err(unregistered(medium).hint(
        "pass --allow-unknown to rely on the receipts alone; they cannot show whether files, including corrections, \
         were removed from the medium",
    ))
}

fn chosen<'a>(medium: &'a Medium, args: &Import) -> Result<Vec<&'a Entry>, Failure> {
    let is_chosen =
        |entry: &&Entry| args.study.is_empty() || entry.key.study().is_some_and(|it| args.study.contains(it));
    let entries = Vec::from_iter(medium.entries().iter().filter(is_chosen));
    match args.study.iter().find(|study| entries.iter().all(|entry| entry.key.study() != Some(study))) {
        Some(study) => Err(Failure::failed(ErrorCode::NotFound, format!("the medium does not contain study {study}"))
            .hint("run `pacsvault media list --study UID` to find the media that contain it")),
        None => Ok(entries),
    }
}

fn tell_plan(context: &Context, plan: &[(&Entry, Standing)], args: &Import) {
    let mut rows = BTreeMap::<Collection, [u64; 3]>::new();
    for (entry, standing) in plan {
        rows.entry(entry.key.collection()).or_default()[*standing as usize] += 1;
    }
    let others: u64 = rows.values().map(|[.., other]| other).sum();
    let row = |(study, [new, same, other]): (Collection, [u64; 3])| json!({"study": study.to_string(), "new": new, "identical": same, "conflicting": other});
    show(context.out, &["study", "new", "identical", "conflicting"], rows.into_iter().map(row));
    if others > 0 {
        let fate = if args.replace {
            "the cluster's content will be kept as an older version"
        } else {
            "the cluster's content stays current unless you pass --replace"
        };
        remark(format!(
            "warning: the cluster has different, possibly newer, content for {}; {fate}",
            counted(others, "file")
        ));
    }
}

/// Stores one file and answers its size, unless the vault has got something under its key since the plan.
async fn store(client: &Client, medium: &Arc<Medium>, entry: &Entry, args: &Import) -> Result<Option<u64>, Failure> {
    let (medium, own) = (medium.clone(), entry.clone());
    let opened = spawn_blocking(move || Ok((medium.describe(&own)?, medium.content(&own)?))).await;
    let opened = opened.map_err(|_| {
        Failure::failed(ErrorCode::Internal, "cannot read the medium: the worker thread stopped unexpectedly")
    })?;
    let ((media_type, attributes), content) = opened.map_err(|error| failure(&args.from.dir, &error))?;
    if !Standing::of(client, entry).await?.is_wanted(args) {
        return Ok(None);
    }
    let mut header = PutHeader::new(entry.key.clone(), media_type);
    header.attributes = attributes;
    (header.declared_size_bytes, header.declared_digest) = (Some(entry.size_bytes), Some(entry.digest));
    client.put(header, &Source::stream(pieces(content)), &|_| {}).await?;
    Ok(Some(entry.size_bytes))
}

fn pieces(content: Content) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let next = |mut content: Content| {
        let mut piece = Vec::new();
        let count = (&mut content).take(PIECE_BYTES).read_to_end(&mut piece)?;
        Ok((count > 0).then(|| (piece.into(), content)))
    };
    stream::try_unfold(content, move |content| async move { spawn_blocking(move || next(content)).await? })
}
