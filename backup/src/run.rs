//! Making a snapshot: the content, then the catalog, then the file that names both.
//!
//! **Invariants.**
//! - The snapshot is written last, when it is known what it lacks. A run that is killed before leaves packs that nothing names.
//! - It builds on a snapshot of the same cluster only, for only there do equal numbers of the log mean equal content.

use std::sync::{Arc, atomic::Ordering::Relaxed};

use jiff::{Timestamp, tz::TimeZone};
use pacsvault_client::Client;
use pacsvault_model::ids::{Extent, Tenant};
use rustic_core::repofile::SnapshotFile;
use tokio::runtime::Handle;

use crate::{
    Error, Repository, Snapshot, Watch,
    backend::Use,
    contents::{Line, table_of},
    entry::{About, Entry},
    facts::{self, CATALOG, millis},
    repository::{FORMAT, is_past},
    retention::{State, states},
    source::{Feed, Vault, archive},
    walk::{Before, Walk},
};

/// Walks through the vault. The second reads only what the first could not: mostly versions that were deleted under its hands.
const WALKS_MAX: usize = 2;

/// What is to be saved.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// One tenant instead of all.
    pub only: Option<Tenant>,
    /// Build on no snapshot: read everything.
    pub force: bool,
}

/// A snapshot that was written. What was read for it, and what it lacks, the [`Watch`] knows.
#[derive(Debug, Clone)]
pub struct Saved {
    /// Of the snapshot.
    pub id: String,
    /// Of the one that it builds on.
    pub parent: Option<String>,
    /// What it says of itself.
    pub about: About,
    /// Studies and buckets that were listed, for they are new or have changed.
    pub changed: u64,
    /// It has less than half of what a snapshot before it had, and the last complete one had not.
    pub has_shrunk: bool,
}

impl Repository {
    /// Makes a snapshot of the vault. `runtime` is that of `client`. One that is not [`About::complete`] is written, too: the next
    /// run builds on it.
    ///
    /// # Errors
    /// No snapshot was written.
    pub fn run(
        &self,
        client: &Client,
        runtime: &Handle,
        options: &Options,
        watch: &Arc<Watch>,
    ) -> Result<Saved, Error> {
        let (began, vault) = (Timestamp::now(), Vault::new(client.clone(), runtime.clone(), watch.clone()));
        let layout = runtime.block_on(client.coordinator().recent_layout())?;
        let mut tenants = runtime.block_on(client.governance().tenants())?;
        if let Some(only) = &options.only {
            tenants.retain(|tenant| tenant == only);
            if tenants.is_empty() {
                return Err(Error::Repository(format!(
                    "cannot back up tenant {only}: it has never stored data in this cluster"
                )));
            }
        }
        tenants.sort_by_key(|tenant| facts::folder(&Extent::all(tenant)));
        let mut about = About {
            format: FORMAT,
            cluster: layout.cluster.to_string(),
            only: options.only.as_ref().map(Tenant::to_string),
            tenants: tenants.iter().map(Tenant::to_string).collect(),
            ..About::default()
        };
        let mut entries = self.snapshots()?;
        let parent = parent_among(&entries, &about).filter(|_| !options.force).cloned();
        let (mut file, changed) = self.fill(&vault, &tenants, parent.as_ref(), &mut about)?;
        about.complete = watch.problems().0 == 0 && !vault.is_stopped();
        about.finished_millis = millis(Timestamp::now()).0;
        file.time = began.to_zoned(TimeZone::UTC);
        let id = self.save(file, &about)?;
        let (time, stored) = (millis(began), millis(Timestamp::now()));
        entries.push(Entry { id: id.clone(), time, stored, about: Some(about.clone()), tree: None });
        let is_alike = |it: &About| it.complete && (&it.cluster, &it.only) == (&about.cluster, &about.only);
        let alike =
            entries.iter().zip(states(&entries, stored)).filter(|(it, _)| it.about.as_ref().is_some_and(is_alike));
        let last_two = Vec::from_iter(alike.rev().map(|(_, state)| state).take(2));
        let has_shrunk = about.complete && last_two == [State::Shrunk, State::Good];
        Ok(Saved { id, parent: parent.map(|parent| parent.id), about, changed, has_shrunk })
    }

    /// Adds all that the snapshot is to name, and counts it in `about`.
    fn fill(
        &self,
        vault: &Arc<Vault>,
        tenants: &[Tenant],
        parent: Option<&Entry>,
        about: &mut About,
    ) -> Result<(SnapshotFile, u64), Error> {
        let (mut open, parent_id) = (self.indexed(Use::Archive)?, parent.map(|parent| parent.id.as_str()));
        // Without a table that can be read, everything is listed.
        let mut before = parent.and_then(|entry| {
            let snapshot = Snapshot::new(entry.clone(), entry.tree?, open.0.clone());
            let lines = snapshot.contents(None).ok()?;
            Some(Before::new(snapshot, lines))
        });
        let (mut walks, mut changed) = (0, 0);
        let (content, lines) = loop {
            let mut walk = Walk { vault, before: before.as_ref(), lines: Vec::new(), changed: 0 };
            let all = |feed: &mut Feed| tenants.iter().try_for_each(|tenant| walk.tenant(tenant, feed));
            let ((), file) = archive(&open, vault, parent_id, all)?;
            let (mut lines, lacking) = (walk.lines, vault.take_lacking());
            lines.iter_mut().for_each(|line| line.whole &= !lacking.contains(&line.extent));
            (walks, changed) = (walks + 1, walk.changed.max(changed));
            about.added_bytes += added_bytes(&file);
            // The index is read anew, with what was added. Only one is in memory at a time.
            drop((before, open));
            open = self.indexed(Use::Archive)?;
            let content = Snapshot::new(Entry::default(), file.tree, open.0.clone());
            if walks == WALKS_MAX || vault.is_stopped() || vault.watch.problems().0 == 0 {
                break (content, lines);
            }
            vault.watch.again();
            before = Some(Before::new(content, lines));
        };
        let earlier = parent.and_then(|entry| Some(Snapshot::new(entry.clone(), entry.tree?, open.0.clone())));
        let behind = tenants.partition_point(|tenant| facts::folder(&Extent::all(tenant)).as_str() < CATALOG);
        let ((), file) = archive(&open, vault, parent_id, |feed| {
            tenants[..behind].iter().try_for_each(|tenant| feed_tenant(tenant, &content, &lines, feed))?;
            feed_catalog(vault, tenants, earlier.as_ref(), feed)?;
            tenants[behind..].iter().try_for_each(|tenant| feed_tenant(tenant, &content, &lines, feed))
        })?;
        about.added_bytes += added_bytes(&file);
        about.studies = lines.iter().filter(|line| line.extent.study().is_some()).count() as u64;
        about.objects = lines.iter().map(|line| line.objects).sum();
        about.size_bytes = lines.iter().map(|line| line.size_bytes).sum();
        vault.watch.done.store(vault.watch.total.load(Relaxed), Relaxed);
        Ok((file, changed))
    }

    fn save(&self, mut file: SnapshotFile, about: &About) -> Result<String, Error> {
        file.hostname.clone_from(&about.cluster);
        file.program_version = concat!("pacsvault ", env!("CARGO_PKG_VERSION")).to_owned();
        file.tags.add("pacsvault".to_owned());
        file.tags.add(if about.complete { "complete" } else { "incomplete" }.to_owned());
        about.only.iter().for_each(|tenant| file.tags.add(format!("only-{tenant}")));
        file.description = Some(serde_json::to_string(about).expect("texts and numbers"));
        // The archiver's own tells of the last pass alone.
        file.summary = None;
        let (open, backend) = self.using(Use::Add)?;
        open.save_snapshots(vec![file]).map_err(Error::of("write the snapshot"))?;
        Ok(backend.snapshot.get().expect("it was written").to_hex().to_string())
    }
}

/// The newest of the same cluster that has the tenants asked for.
fn parent_among<'a>(entries: &'a [Entry], new: &About) -> Option<&'a Entry> {
    let own = entries.iter().filter(|entry| is_past(entry)).filter_map(|entry| Some((entry, entry.about.as_ref()?)));
    let fits = |old: &About| old.only.is_none() || old.only == new.only;
    let own = own.filter(|(_, old)| old.cluster == new.cluster);
    own.max_by_key(|(entry, old)| (fits(old), entry.time)).map(|(entry, _)| entry)
}

fn added_bytes(file: &SnapshotFile) -> u64 {
    file.summary.as_ref().map_or(0, |summary| summary.data_added_packed)
}

/// The folders that a walk has made of a tenant, and its table of contents.
fn feed_tenant(tenant: &Tenant, content: &Snapshot, lines: &[Line], feed: &mut Feed) -> Result<(), Error> {
    let folder = facts::folder(&Extent::all(tenant));
    for path in content.list(&folder)?.iter().map(|name| format!("{folder}/{name}")) {
        content.node(&path)?.map_or(Ok(()), |node| feed.again(&path, node))?;
    }
    let mut table = Vec::new();
    for line in lines.iter().filter(|line| line.extent.tenant == *tenant) {
        serde_json::to_writer(&mut table, line).expect("texts and numbers");
        table.push(b'\n');
    }
    feed.bytes(&table_of(tenant), table)
}

fn feed_catalog(vault: &Vault, tenants: &[Tenant], earlier: Option<&Snapshot>, feed: &mut Feed) -> Result<(), Error> {
    if vault.is_stopped() {
        return Ok(());
    }
    let saved = |path: &str| earlier?.node(path).ok()?;
    let each = |facts::Entry { path, content }| match content {
        Some(bytes) => feed.bytes(&path, bytes),
        None => feed.again(&path, saved(&path).ok_or_else(|| Error::Damaged(format!("cannot read {path}")))?),
    };
    match vault.runtime.block_on(facts::catalog(&vault.client, tenants, |path| saved(path).is_some(), each)) {
        Err(Error::Vault(fault)) => vault.failed("the catalog", &fault),
        other => other?,
    }
    Ok(())
}
