//! The audit log, which has a record for each change and each access.
//!
//! **Invariants.** A change and its record are written in the same batch of the same entry, so they are as durable as
//! the Raft log and a crash cannot separate them. No command changes or removes a record, except that a [disaster
//! recovery](crate::backup::recovery) renumbers the records of an empty cluster. The state digest covers the records,
//! so all replicas have the same Merkle tree.

use std::ops::Range;

use pacsvault_model::{
    audit::{Omitted, Record, Tree, leaf_hash, subtrees},
    catalog::{Error, View, audit::Accessed},
    ids::{Date, Digest, Extent, ObjectKey, VersionNumber, WallMillis, WriteId},
    origin::Origin,
    wire::{fixed, frame, parse, raw, required, v1},
};

use crate::{
    context::At,
    objects::read_instance,
    overlay::Overlay,
    tables::{self, Table, name, read},
};

/// For so long the same access to the same study needs no other record.
const SESSION_MILLIS: u64 = 15 * 60_000;
/// Roots of smaller subtrees are computed from their records.
const SUBTREE_MIN: u64 = 32;
/// Records that one page looks at, and bytes after which it ends.
const PAGE_ROWS: usize = 2_000;
const PAGE_BYTES: usize = 2 << 20;

/// What a record says besides who and when.
pub(crate) struct Event<'a> {
    pub action: &'a str,
    pub about: Option<Extent>,
    pub detail: String,
    pub refused: bool,
    pub purpose: &'a str,
    /// Encrypted.
    pub reason: &'a [u8],
}

impl<'a> Event<'a> {
    pub fn new(action: &'a str, about: Option<Extent>, detail: impl ToString) -> Self {
        Self { action, about, detail: detail.to_string(), refused: false, purpose: "", reason: &[] }
    }

    pub fn of_version(action: &'a str, key: &ObjectKey, version: VersionNumber) -> Self {
        let (whole, about) = (key.to_string(), Some(Extent::of(key)));
        Self::new(action, about, format!("{} v{version}", whole.splitn(3, '/').last().unwrap_or_default()))
    }

    pub fn of_instance(view: &dyn View, action: &'a str, instance: WriteId) -> Result<Option<Self>, Error> {
        let Some(record) = read_instance(view, instance)? else { return Ok(None) };
        let key = parse("key", required("commit", record.commit)?.key)?;
        Ok(Some(Self::of_version(action, &key, VersionNumber(record.version))))
    }
}

/// The writer of the audit log. It keeps the Merkle tree of all records in memory.
#[derive(Default)]
pub(crate) struct AuditLog {
    tree: Tree,
}

impl AuditLog {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        Ok(Self { tree: tree(view, size(view)?)? })
    }

    /// Returns the number of records.
    pub(crate) fn size(&self) -> u64 {
        self.tree.size()
    }

    /// Shortens the log to the records that `prefix` covers, and returns the removed records with their encrypted reasons.
    /// Only a disaster recovery may call this, and it must append the returned records again.
    pub(crate) fn truncate(
        &mut self,
        overlay: &mut Overlay<'_>,
        prefix: Tree,
    ) -> Result<Vec<(Record, Vec<u8>)>, Error> {
        let one = |number| {
            let record = record(overlay, number)?.0;
            let reason = reason(overlay, &record)?.unwrap_or_default();
            record.extent().iter().for_each(|about| overlay.delete(trail_key(about, number)));
            Ok((record, reason))
        };
        let removed = (prefix.size()..self.size()).map(one).collect::<Result<_, Error>>()?;
        self.tree = prefix;
        Ok(removed)
    }

    pub(crate) fn record_access(
        &mut self,
        overlay: &mut Overlay<'_>,
        at: At<'_>,
        accessed: &Accessed,
    ) -> Result<(), Error> {
        for about in unrecorded(overlay, at.origin, accessed, at.time)? {
            let (slot, digest) = session(at.origin, accessed, about);
            let until_millis = at.time.0.saturating_add(SESSION_MILLIS);
            overlay.put(slot, frame(&v1::SessionRecord { digest: raw(&digest.0), until_millis }));
            let event = Event::new(&accessed.action, about.cloned(), &accessed.recipient);
            self.append(overlay, at, Event { refused: accessed.refused, purpose: &accessed.purpose, ..event });
        }
        Ok(())
    }

    pub(crate) fn append(&mut self, overlay: &mut Overlay<'_>, at: At<'_>, event: Event<'_>) {
        let number = self.tree.size();
        let record = Record {
            number,
            time: Date(at.time).to_string(),
            action: event.action.to_owned(),
            refused: event.refused,
            by: at.origin.principal.to_string(),
            behind: at.origin.on_behalf_of.clone(),
            asked_by: at.asked_by.unwrap_or_default().to_owned(),
            about: event.about.as_ref().map(Extent::to_string).unwrap_or_default(),
            detail: event.detail,
            purpose: event.purpose.to_owned(),
            reason_digest: if event.reason.is_empty() { String::new() } else { Digest::of(event.reason).to_string() },
            request: at.origin.request.to_string(),
        };
        let line = serde_json::to_vec(&record).expect("strings and numbers always serialize");
        self.push(overlay, event.about.as_ref(), line, event.reason);
    }

    /// Adds the line of the next record.
    pub(crate) fn push(&mut self, overlay: &mut Overlay<'_>, about: Option<&Extent>, line: Vec<u8>, reason: &[u8]) {
        let number = self.tree.size();
        self.tree.push(1, leaf_hash(&line), |count, root| {
            if count >= SUBTREE_MIN {
                overlay.put(subtree_key(number + 1, count), root.0.to_vec());
            }
        });
        overlay.put(record_key(number), line);
        if let Some(about) = about {
            overlay.put(trail_key(about, number), reason.to_vec());
        }
    }
}

/// Erases the reasons of all records about a study.
pub(crate) fn forget_reasons(overlay: &mut Overlay<'_>, study: &Extent) -> Result<(), Error> {
    for (row, reason) in tables::within(overlay, Table::Trail.of(study), usize::MAX)? {
        if !reason.is_empty() {
            overlay.put(row, Vec::new());
        }
    }
    Ok(())
}

/// The row of a session, and its name. Sessions share a million rows: one that is pushed out is recorded again.
fn session(origin: &Origin, accessed: &Accessed, about: Option<&Extent>) -> (Vec<u8>, Digest) {
    let Accessed { action, refused, purpose, recipient, .. } = accessed;
    let (by, behind, about) =
        (&origin.principal, &origin.on_behalf_of, about.map(Extent::to_string).unwrap_or_default());
    let digest = Digest::of(format!("{by}\0{behind}\0{action}\0{refused}\0{purpose}\0{recipient}\0{about}").as_bytes());
    (Table::Session.key(&[&[digest.0[0] >> 4], &digest.0[1..3]]), digest)
}

/// What of an access no record covers `now`; `None` is the cluster.
pub fn unrecorded<'a>(
    view: &dyn View,
    origin: &Origin,
    accessed: &'a Accessed,
    now: WallMillis,
) -> Result<Vec<Option<&'a Extent>>, Error> {
    let mut missing = Vec::new();
    for about in accessed.extents.iter().map(Some).chain(accessed.extents.is_empty().then_some(None)) {
        let (slot, digest) = session(origin, accessed, about);
        let known: v1::SessionRecord = read(view, &slot)?.unwrap_or_default();
        if known.digest != digest.0[..] || known.until_millis <= now.0 {
            missing.push(about);
        }
    }
    Ok(missing)
}

fn record_key(number: u64) -> Vec<u8> {
    Table::Record.key(&[&number.to_be_bytes()])
}

fn subtree_key(end: u64, count: u64) -> Vec<u8> {
    Table::Subtree.key(&[&end.to_be_bytes(), &count.to_be_bytes()])
}

fn trail_key(extent: &Extent, number: u64) -> Vec<u8> {
    Table::Trail.key(&[&name(extent), &[0], &number.to_be_bytes()])
}

fn number_in(key: &[u8]) -> u64 {
    key.last_chunk().copied().map_or(0, u64::from_be_bytes)
}

fn stored(view: &dyn View, key: &[u8]) -> Result<Vec<u8>, Error> {
    view.get(key)?.ok_or_else(|| Error::Inconsistent("part of the audit log is missing".to_owned()))
}

/// A record, and its line.
fn record(view: &dyn View, number: u64) -> Result<(Record, String), Error> {
    let line = String::from_utf8_lossy(&stored(view, &record_key(number))?).into_owned();
    let unreadable = |error: serde_json::Error| Error::Unreadable { what: "audit record", why: error.to_string() };
    Ok((serde_json::from_str(&line).map_err(unreadable)?, line))
}

/// How many records there are.
pub fn size(view: &dyn View) -> Result<u64, Error> {
    Ok(view.last(&record_key(0), &record_key(u64::MAX))?.map_or(0, |(key, _)| number_in(&key) + 1))
}

fn subtree_root(view: &dyn View, whole: Range<u64>) -> Result<Digest, Error> {
    let count = whole.end - whole.start;
    if count >= SUBTREE_MIN {
        return Ok(Digest(fixed("root", &stored(view, &subtree_key(whole.end, count))?)?));
    }
    let mut tree = Tree::default();
    for number in whole {
        tree.push(1, leaf_hash(&stored(view, &record_key(number))?), |_, _| ());
    }
    Ok(tree.root())
}

/// The tree of the first `size` records.
pub fn tree(view: &dyn View, size: u64) -> Result<Tree, Error> {
    let mut tree = Tree::default();
    for whole in subtrees(0..size) {
        tree.push(whole.end - whole.start, subtree_root(view, whole)?, |_, _| ());
    }
    Ok(tree)
}

/// The lines that stand in an export for the records of `range`.
pub fn omitted(view: &dyn View, range: Range<u64>) -> Result<Vec<String>, Error> {
    let line = |whole: Range<u64>| {
        let omitted = Omitted { omitted: whole.end - whole.start, hash: subtree_root(view, whole)?.to_string() };
        Ok(serde_json::to_string(&omitted).expect("strings and numbers always serialize"))
    };
    subtrees(range).map(line).collect()
}

/// The first record in `range` that is not older than `time`, to the second; else its end.
pub fn first_since(view: &dyn View, mut range: Range<u64>, time: WallMillis) -> Result<u64, Error> {
    let time = Date(time).to_string();
    while range.start < range.end {
        let middle = range.start.midpoint(range.end);
        range = if record(view, middle)?.0.time < time { middle + 1..range.end } else { range.start..middle };
    }
    Ok(range.start)
}

/// The first records in `range` that are about `extent` or something within it, with their lines; and where to go on.
pub fn page(
    view: &dyn View,
    extent: Option<&Extent>,
    range: Range<u64>,
) -> Result<(Vec<(Record, String)>, u64), Error> {
    let numbers: Vec<u64> = match extent.filter(|extent| extent.collection.is_some()) {
        Some(one) => {
            let rows = view.scan(&trail_key(one, range.start), &trail_key(one, range.end), PAGE_ROWS + 1)?;
            rows.iter().map(|(key, _)| number_in(key)).collect()
        }
        None => range.clone().take(PAGE_ROWS + 1).collect(),
    };
    let (mut found, mut bytes) = (Vec::new(), 0);
    for (seen, number) in numbers.into_iter().enumerate() {
        if seen == PAGE_ROWS || bytes >= PAGE_BYTES {
            return Ok((found, number));
        }
        let (record, line) = record(view, number)?;
        if extent.is_none_or(|extent| record.about.split('/').next() == Some(extent.tenant.as_str())) {
            bytes += line.len();
            found.push((record, line));
        }
    }
    Ok((found, range.end))
}

/// Whether a record about a study, from number `first` on, is such a one. Where they are more than a page, it is taken that one is.
pub(crate) fn may_have(
    view: &dyn View,
    study: &Extent,
    first: u64,
    such: impl Fn(&Record) -> bool,
) -> Result<bool, Error> {
    let rows = view.scan(&trail_key(study, first), &trail_key(study, u64::MAX), PAGE_ROWS + 1)?;
    if rows.len() > PAGE_ROWS {
        return Ok(true);
    }
    for (key, _) in &rows {
        if such(&record(view, number_in(key))?.0) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The encrypted reason of a record; `None` when it has none, or that was erased.
pub fn reason(view: &dyn View, record: &Record) -> Result<Option<Vec<u8>>, Error> {
    let Some(about) = record.extent().filter(|_| !record.reason_digest.is_empty()) else { return Ok(None) };
    let reason = view.get(&trail_key(&about, record.number))?;
    Ok(reason.filter(|reason| Digest::of(reason).to_string() == record.reason_digest))
}
