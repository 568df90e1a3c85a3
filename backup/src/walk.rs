//! One walk through the studies and buckets of a tenant: what has changed is read, and all else is taken from the snapshot before.
//!
//! **Invariants.**
//! - An unchanged study costs its row in the listing of its tenant. Neither it nor its folder in the repository is opened.
//! - The row that is noted is never newer than the facts that are saved with it, so a change during a backup is found by the next.
//! - What the vault does not tell stays as it was before, and is noted as a problem.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use pacsvault_model::ids::{Extent, Tenant};
use pacsvault_ports::peer::{RequestError, Scope};

use crate::{
    Error, Snapshot,
    contents::{Line, Listed},
    facts::{self, FACTS, Version},
    source::{Feed, Vault},
};

/// What a walk builds on.
pub struct Before {
    pub snapshot: Snapshot,
    /// Its studies and buckets, by their folders.
    lines: BTreeMap<String, Line>,
}

/// A study or bucket of the vault.
struct Row {
    folder: String,
    extent: Extent,
    /// Nothing, if the vault did not say.
    listed: Option<Listed>,
}

pub struct Walk<'a> {
    pub vault: &'a Arc<Vault>,
    pub before: Option<&'a Before>,
    /// What was fed so far.
    pub lines: Vec<Line>,
    /// Of these, how many were listed and not taken from before.
    pub changed: u64,
}

impl Before {
    pub fn new(snapshot: Snapshot, lines: Vec<Line>) -> Self {
        let lines = lines.into_iter().map(|line| (facts::folder(&line.extent), line)).collect();
        Self { snapshot, lines }
    }

    fn within(&self, folder: &str) -> impl Iterator<Item = (&String, &Line)> {
        // `0` is the character after the slash.
        self.lines.range(format!("{folder}/")..format!("{folder}0"))
    }

    fn has(&self, row: &Row) -> bool {
        let is_same = |line: &Line| row.listed.is_none_or(|now| line.whole && line.listed == now);
        self.lines.get(&row.folder).is_some_and(is_same)
    }
}

impl Walk<'_> {
    /// Feeds all of a tenant.
    pub fn tenant(&mut self, tenant: &Tenant, feed: &mut Feed) -> Result<(), Error> {
        let mut rows = self.rows(tenant);
        rows.sort_by(|one, other| one.folder.split('/').cmp(other.folder.split('/')));
        self.vault.watch.total.fetch_add(rows.len() as u64, Relaxed);
        for group in rows.chunk_by(|one, next| above(&one.folder) == above(&next.folder)) {
            let folder = above(&group[0].folder);
            let is_same = |it: &Before| group.iter().all(|row| it.has(row)) && it.within(folder).count() == group.len();
            if !(self.before.is_some_and(is_same) && self.keep(folder, group, feed)?) {
                group.iter().try_for_each(|row| self.collection(row, feed))?;
            }
        }
        Ok(())
    }

    fn rows(&self, tenant: &Tenant) -> Vec<Row> {
        if !self.vault.is_stopped() {
            match self.vault.runtime.block_on(self.list(tenant)) {
                Ok(rows) => return rows,
                Err(fault) => self.vault.failed(format_args!("tenant {tenant}"), &fault),
            }
        }
        let folder = facts::folder(&Extent::all(tenant));
        let known = self.before.into_iter().flat_map(|before| before.within(&folder));
        known.map(|(folder, line)| Row { folder: folder.clone(), extent: line.extent.clone(), listed: None }).collect()
    }

    async fn list(&self, tenant: &Tenant) -> Result<Vec<Row>, RequestError> {
        let mut rows = Vec::new();
        for scope in [Scope::Buckets, Scope::Studies] {
            let mut token = Vec::new();
            loop {
                let page = self.vault.client.list_in_tenant(tenant, scope.clone(), token).await?;
                rows.extend(page.collections.into_iter().map(|row| {
                    let listed = Listed { changed: row.changed.0, objects: row.objects, size_bytes: row.size_bytes };
                    let extent = Extent { tenant: tenant.clone(), collection: Some(row.collection) };
                    Row { folder: facts::folder(&extent), extent, listed: Some(listed) }
                }));
                token = page.next_page_token;
                if token.is_empty() {
                    break;
                }
            }
        }
        Ok(rows)
    }

    /// Feeds a folder as it was before, which holds these rows. False if it cannot be had from there.
    fn keep(&mut self, folder: &str, rows: &[Row], feed: &mut Feed) -> Result<bool, Error> {
        let Some(before) = self.before else { return Ok(false) };
        let Ok(Some(node)) = before.snapshot.node(folder) else { return Ok(false) };
        feed.again(folder, node)?;
        self.lines.extend(rows.iter().filter_map(|row| before.lines.get(&row.folder)).cloned());
        self.vault.watch.done.fetch_add(rows.len() as u64, Relaxed);
        Ok(true)
    }

    fn collection(&mut self, row: &Row, feed: &mut Feed) -> Result<(), Error> {
        let (vault, alone) = (self.vault, std::slice::from_ref(row));
        if self.before.is_some_and(|before| before.has(row)) && self.keep(&row.folder, alone, feed)? {
            return Ok(());
        }
        let ask = |listed| {
            let facts = vault.runtime.block_on(facts::collection(&vault.client, &row.extent));
            Some((listed, facts.inspect_err(|fault| vault.collection_failed(&row.extent, fault)).ok()?))
        };
        let Some((listed, mut facts)) = row.listed.filter(|_| !vault.is_stopped()).and_then(ask) else {
            return self.keep(&row.folder, alone, feed).map(drop);
        };
        self.changed += 1;
        vault.watch.done.fetch_add(1, Relaxed);
        let times = facts.versions.iter().chain(&facts.delete_markers).map(|version| version.time);
        let Some(first) = times.min() else { return Ok(()) };
        let (objects, size_bytes) = (facts.versions.len() as u64, facts.size_bytes());
        let first_millis = facts::millis(first).0;
        self.lines.push(Line { extent: row.extent.clone(), objects, size_bytes, first_millis, whole: true, listed });
        let (mut json, path) = (Some(facts.to_json()), |name: &str| format!("{}/{name}", row.folder));
        facts.versions.sort_by(Version::walk_order);
        for version in facts.versions {
            if let Some(json) = json.take_if(|_| version.path.split('/').next() > Some(FACTS)) {
                feed.bytes(&path(FACTS), json)?;
            }
            feed.version(&path(&version.path), version, vault)?;
        }
        json.map_or(Ok(()), |json| feed.bytes(&path(FACTS), json))
    }
}

fn above(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}
