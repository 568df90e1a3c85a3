//! The `media export` command, which writes studies to offline media.
//!
//! **Invariants.** Memory holds one study's records and one medium's lists. Every read names its medium in the audit log. A study begins
//! on a new medium unless it is sure to fit on the present one, and each medium that has a part of it has its correction, too. Whatever
//! is left out is named, and fails the command.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use indicatif::ProgressBar;
use pacsvault_client::{Client, correction::corrected_attributes};
use pacsvault_coordinator::{
    GetQuery,
    repeat::{backoff, worth_repeating},
};
use pacsvault_media::{Error, FILES_MAX, Flaw, Item, Label, Medium, Writer, register};
use pacsvault_model::{
    catalog::{
        CommittedVersion,
        command::Attribute,
        govern::{HISTORY_VERSION, report::Kind},
    },
    documents::{CORRECTION, correction_of, is_disposable},
    ids::{Collection, LogIndex, Uid},
    policy::{ALL, Need},
    wire::v1,
};
use pacsvault_ports::{
    peer::{ErrorCode, Freshness, RequestError, Scope},
    trail::{Actor, Trail, current_actor},
};
use pacsvault_runtime::wall_now;
use pacsvault_security::Role;
use pacsvault_view::buckets::is_marker;
use serde_json::json;

use super::{
    check_whole, failure,
    register::{enter, tell},
};
use crate::{
    Context,
    args::media::Export,
    failure::{Exit, Failure},
    inspect::everything,
    output::{remark, shown, size_text, time_text},
};

const PATIENT_ID: u32 = 0x0010_0020;
const STUDY_DATE: u32 = 0x0008_0020;
/// Objects up to this size are read ahead, so many at once: 32 MiB.
const AHEAD_BYTES_MAX: u64 = 4 << 20;
const AT_ONCE: usize = 8;
/// Reads of one object before the export is given up.
const ATTEMPTS_MAX: u32 = 4;

struct Run<'a> {
    context: &'a Context,
    client: &'a Client,
    args: &'a Export,
    /// Of the only medium, or before the number of each.
    name: String,
    bar: ProgressBar,
    /// The medium that is being written, its folder, and since when.
    present: Option<(Writer, PathBuf, Instant)>,
    /// Reads must know of this entry of the log.
    listed_at: LogIndex,
    finished: u64,
    left_out: u64,
}

pub(super) async fn run(context: &Context, args: Export) -> Result<(), Failure> {
    let client = context.connect()?;
    check_may_register(&client, &args).await?;
    let name = name(&client, &args).await?;
    let (bar, listed_at) = (context.out.bytes_bar(0), LogIndex(0));
    let mut run =
        Run { context, client: &client, args: &args, name, bar, present: None, listed_at, finished: 0, left_out: 0 };
    let done = run.all().await;
    run.bar.finish_and_clear();
    // A read leaves nothing in doubt.
    done.map_err(|failure| Failure { exit: Exit::Failed, ..failure })?;
    if run.finished > 0 && !context.out.json {
        remark("note: media are not encrypted; anyone who has a medium can read the patient data on it");
    }
    match (run.left_out, run.finished) {
        (0, 0) => Err(Failure::failed(ErrorCode::NotFound, "no studies or objects match; no medium was written")),
        (0, _) => Ok(()),
        (count, _) => Err(Failure::failed(
            ErrorCode::TransferIncomplete,
            format!("the export is incomplete; skipped studies: {count}"),
        )),
    }
}

/// Refuses, before anything is written, an export that could not be registered as it was asked for.
async fn check_may_register(client: &Client, args: &Export) -> Result<(), Failure> {
    if client.layout().await?.format < HISTORY_VERSION {
        return Err(Failure::failed(
            ErrorCode::UpgradePending,
            "cannot export: the media inventory is not available until all nodes are upgraded",
        ));
    }
    if args.due.due_days == Some(0) && client.credentials().identity().role == Role::Backup {
        return Err(Failure::usage("a backup certificate cannot disable verification with --due-days 0")
            .hint("use an operator certificate"));
    }
    let may_report = |grant: &v1::Grant| {
        grant.tenant == ALL && grant.roles.iter().any(|role| Need::REPORT.roles.contains(&role.as_str()))
    };
    if !client.call(v1::CheckAccessRequest::default()).await?.grants.iter().any(may_report) {
        let text =
            "cannot export: adding a medium to the inventory requires the operator or backup role for all tenants";
        return Err(Failure::failed(ErrorCode::PermissionDenied, text)
            .hint("pass an operator or backup certificate with --cert and --key"));
    }
    Ok(())
}

/// A name that the register does not know.
async fn name(client: &Client, args: &Export) -> Result<String, Failure> {
    let today = time_text(wall_now().0)[..10].to_owned();
    let name = args.name.clone().unwrap_or_else(|| format!("{today}-{:06}", client.env().random() % 1_000_000));
    let is_taken = |other: &str| {
        let numbered = other.rsplit_once('-').filter(|(_, number)| number.len() >= 3 && number.parse::<u64>().is_ok());
        other == name || (args.split.is_some() && numbered.is_some_and(|(first, _)| first == name))
    };
    if register::media(&client.overview().await?.reports).any(|(_, last)| is_taken(&last.name)) {
        return Err(Failure::usage(format!("a medium named {name} is already in the inventory"))
            .hint("choose another name with --name"));
    }
    Ok(name)
}

impl Run<'_> {
    async fn all(&mut self) -> Result<(), Failure> {
        if self.args.all {
            self.tenant(Scope::Studies).await?;
            self.tenant(Scope::Buckets).await?;
        }
        for study in self.chosen().await? {
            self.study(study).await?;
        }
        self.close().await
    }

    async fn chosen(&self) -> Result<BTreeSet<Uid>, Failure> {
        let keys = [(PATIENT_ID, &self.args.patient), (STUDY_DATE, &self.args.date)].into_iter();
        let keys = Vec::from_iter(keys.filter_map(|(tag, value)| Some(Attribute { tag, value: value.clone()? })));
        if keys.is_empty() {
            return Ok(self.args.study.iter().cloned().collect());
        }
        Ok(self.client.find_studies(keys).await?)
    }

    /// All studies, or all buckets, a page at a time.
    async fn tenant(&mut self, scope: Scope) -> Result<(), Failure> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            self.bar.inc_length(page.collections.iter().map(|row| row.size_bytes).sum());
            for row in page.collections {
                match row.collection {
                    Collection::Study(study) => self.study(study).await?,
                    Collection::Bucket(bucket) => self.bucket(Scope::Bucket { bucket, prefix: String::new() }).await?,
                }
            }
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn bucket(&mut self, scope: Scope) -> Result<(), Failure> {
        let mut token = Vec::new();
        loop {
            let page = self.client.list(scope.clone(), token).await?;
            let items = self.items(page.instances, &[]).await?;
            self.place(None, &items).await?;
            token = page.next_page_token;
            if token.is_empty() {
                return Ok(());
            }
        }
    }

    async fn study(&mut self, study: Uid) -> Result<(), Failure> {
        let found = everything(self.client, &Scope::Study(study.clone())).await?.instances;
        let key = correction_of(&self.client.config().tenant, &study);
        let correction = found.iter().find(|sealed| sealed.key() == key && sealed.commit.media_type == CORRECTION);
        let correction = correction.map(corrected_attributes).unwrap_or_default();
        let mut items = self.items(found, &correction).await?;
        if let Some(why) = self.objection(&items) {
            self.left_out += 1;
            self.bar.suspend(|| match self.context.out.json {
                true => self.context.out.value(&json!({"study": study.as_str(), "skip_reason": why})),
                false => remark(format!("Skipped study {study}: {why}")),
            });
            return Ok(());
        }
        if !self.args.all {
            self.bar.inc_length(items.iter().map(|item| item.size_bytes).sum());
        }
        if self.present.as_ref().is_some_and(|(writer, ..)| writer.fitting(&items) < items.len()) {
            self.close().await?;
        }
        let at = items.iter().position(|item| item.key == key).filter(|_| items.len() > 1);
        let lead = at.map(|at| items.remove(at));
        self.place(lead.as_ref(), &items).await
    }

    /// Why a study must not go out.
    fn objection(&self, items: &[Item]) -> Option<&'static str> {
        let is_anothers = |item: &Item| {
            let right = item.corrected().into_iter().find(|right| right.tag == PATIENT_ID);
            let id = right.map_or_else(|| item.said(PATIENT_ID).to_owned(), |right| right.value);
            item.key.is_instance() && self.args.patient.as_ref().is_some_and(|patient| patient.trim() != id)
        };
        if items.is_empty() && !self.args.all {
            Some("the study is empty or does not exist")
        } else if items.iter().any(is_anothers) {
            Some("the study also contains instances of another patient; select it with --study to export it anyway")
        } else if !self.args.as_received && items.iter().any(|item| !item.corrected().is_empty()) {
            Some(
                "the study was corrected, but its files contain the original values; pass --as-received to export it \
                 with a correction notice",
            )
        } else {
            None
        }
    }

    /// What goes onto media of these records, each with its receipt. An object behind a delete marker is deleted, and does not.
    async fn items(
        &mut self,
        mut found: Vec<CommittedVersion>,
        correction: &[Attribute],
    ) -> Result<Vec<Item>, RequestError> {
        found.retain(|sealed| !is_disposable(&sealed.commit.media_type) && !is_marker(sealed));
        self.listed_at = found.iter().map(|sealed| sealed.index).fold(self.listed_at, LogIndex::max);
        let item = async |sealed: CommittedVersion| {
            let (said, receipt) = self.client.receipt(&sealed).await?;
            Ok(Item {
                key: said.key,
                version: said.version,
                time: sealed.time,
                size_bytes: said.size_bytes,
                digest: said.digest,
                receipt,
                attributes: sealed.attributes().to_vec(),
                correction: correction.to_vec(),
                media_type: sealed.commit.media_type,
            })
        };
        stream::iter(found).map(&item).buffered(AT_ONCE).try_collect().await
    }

    /// Writes `items` onto as many media as it takes, and `lead` before them on each.
    async fn place(&mut self, lead: Option<&Item>, mut items: &[Item]) -> Result<(), Failure> {
        while let Some(first) = items.first() {
            let (mut writer, dir, began) = match self.present.take() {
                Some(present) => present,
                None => self.open().await?,
            };
            if writer.fitting(lead.into_iter().chain([first])) > lead.iter().len() {
                self.copy(&mut writer, &dir, lead.map(std::slice::from_ref).unwrap_or_default()).await?;
                while let count @ 1.. = writer.fitting(items) {
                    self.copy(&mut writer, &dir, &items[..count]).await?;
                    items = &items[count..];
                }
            } else if writer.is_empty() {
                let text = format!(
                    "cannot export a file of {} in {}: it does not fit on one medium",
                    size_text(first.size_bytes),
                    first.key.collection()
                );
                return Err(Failure::failed(ErrorCode::TransferIncomplete, text).hint("pass a larger size to --split"));
            }
            self.present = Some((writer, dir, began));
            if !items.is_empty() {
                self.close().await?;
            }
        }
        Ok(())
    }

    async fn open(&self) -> Result<(Writer, PathBuf, Instant), Failure> {
        if register::media(&self.client.overview().await?.reports).count() >= Kind::Medium.names_max() {
            let failure = Failure::failed(
                ErrorCode::TransferIncomplete,
                "cannot start a new medium: the media inventory is full",
            );
            return Err(
                failure.hint("remove media that were destroyed or given away with `pacsvault media retire NAME --yes`")
            );
        }
        let (mut name, mut dir) = (self.name.clone(), self.args.to.clone());
        if self.args.split.is_some() {
            if !dir.is_dir() {
                let made = fs::create_dir(&dir).and_then(|()| pacsvault_files::sync_folder_of(&dir));
                made.map_err(|error| Failure::file("create", &dir, &error))?;
            }
            name = format!("{name}-{:03}", self.finished + 1);
            dir.push(&name);
        } else if self.finished > 0 {
            let text = format!(
                "{} contains only the first part of the export: a medium is limited to {FILES_MAX} files",
                shown(&dir)
            );
            return Err(
                Failure::failed(ErrorCode::TransferIncomplete, text).hint("pass --split to write several media")
            );
        }
        let (credentials, tenant) = (self.client.credentials(), self.client.config().tenant.clone());
        self.bar.set_message(format!("writing {name}"));
        let label = Label { name, cluster: credentials.cluster(), tenant, time: wall_now() };
        let writer = Writer::begin(&dir, label, credentials.ca_pem(), self.args.split.unwrap_or(u64::MAX));
        Ok((writer.map_err(|error| failure(&dir, &error))?, dir, Instant::now()))
    }

    async fn copy(&self, writer: &mut Writer, dir: &Path, items: &[Item]) -> Result<(), Failure> {
        let (name, failed) = (writer.label().name.clone(), |error: Error| failure(dir, &error));
        let ahead = async |item: &Item| {
            let mut pieces = Vec::new();
            if item.size_bytes <= AHEAD_BYTES_MAX {
                let keep = |piece| {
                    pieces.push(piece);
                    Ok(())
                };
                self.read(item, &name, keep).await?;
            }
            Ok::<_, Failure>(pieces)
        };
        let mut read = stream::iter(items).map(&ahead).buffered(AT_ONCE).zip(stream::iter(items));
        while let Some((pieces, item)) = read.next().await {
            let mut adding = writer.add(item).map_err(failed)?;
            let mut write = |piece: Bytes| {
                self.bar.inc(piece.len() as u64);
                adding.write(&piece).map_err(failed)
            };
            pieces?.into_iter().try_for_each(&mut write)?;
            if item.size_bytes > AHEAD_BYTES_MAX {
                self.read(item, &name, write).await?;
            }
            adding.finish().map_err(failed)?;
        }
        Ok(())
    }

    /// Passes the content of `item` to `each`, as an export to the medium `name`. Goes on at the same byte when the cluster has faltered.
    async fn read(
        &self,
        item: &Item,
        name: &str,
        mut each: impl FnMut(Bytes) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let (version, freshness) = (Some(item.version), Freshness::AtLeast(self.listed_at));
        let (mut query, mut attempt) = (GetQuery { version, freshness, ..GetQuery::whole(item.key.clone()) }, 1);
        loop {
            let actor = Actor {
                recipient: format!("medium/{name}"),
                ..current_actor().as_deref().cloned().unwrap_or_default()
            };
            let reading = Trail::current().acting(Some(actor)).follow(async {
                let mut reading = self.client.get(query.clone()).await?;
                while let Some(piece) = reading.try_next().await? {
                    query.offset_bytes += piece.len() as u64;
                    if let Err(failure) = each(piece) {
                        return Ok(Err(failure));
                    }
                }
                Ok::<_, RequestError>(Ok(()))
            });
            match reading.await {
                Ok(written) => return written,
                Err(fault) if worth_repeating(fault.class) && attempt < ATTEMPTS_MAX => {}
                Err(fault) => return Err(fault.into()),
            }
            self.client.env().sleep(backoff(attempt, self.client.env().random())).await;
            attempt += 1;
        }
    }

    /// Finishes the present medium, reads it back and registers it.
    async fn close(&mut self) -> Result<(), Failure> {
        let Some((writer, dir, began)) = self.present.take() else { return Ok(()) };
        let fingerprint = writer.finish().map_err(|error| failure(&dir, &error))?;
        let read_back = || {
            let medium = Medium::open(&dir)?;
            if medium.fingerprint() != fingerprint {
                return Err(Flaw::Digest.at("tagmanifest-sha256.txt"));
            }
            check_whole(self.context, &medium, &[self.client.credentials().ca_pem().to_owned()]).map(|()| medium)
        };
        let medium = self.bar.suspend(read_back).map_err(|error| {
            let hint = match Writer::withdraw(&dir) {
                Ok(()) => {
                    "the medium failed read-back verification and was invalidated by removing bagit.txt; try another \
                     drive"
                }
                Err(_) => "the medium failed read-back verification; do not use it, and try another drive",
            };
            failure(&dir, &error).hint(hint)
        })?;
        let due = enter(self.client, &medium, (self.args.due, None), began).await.map_err(|failure| {
            failure.hint(format!(
                "the medium is complete but is not in the inventory; run `pacsvault media verify {} \
                 --add-to-inventory`",
                shown(&dir)
            ))
        })?;
        self.finished += 1;
        self.bar.suspend(|| tell(self.context, &medium, due, &[]));
        Ok(())
    }
}
