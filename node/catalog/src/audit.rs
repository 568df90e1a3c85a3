//! The audit log, which records changes and accesses. Accesses with the same caller, address,
//! action and target within a short session share one record. The records are the leaves of a
//! Merkle tree. `audit_segments` stores them, and `audit_index` finds them.
//!
//! # Invariants
//!
//! - A change and its record are written in the same batch of the same entry, so they are as
//!   durable as the Raft log and a crash cannot separate them. The exception is a new
//!   instance that joins an [audit batch](crate::audit_batches), which is equally durable.
//! - No command changes or removes a record, except that a [disaster
//!   recovery](crate::backup::recovery) renumbers the records of an empty cluster.
//! - The state digest covers the records, so all replicas have the same Merkle tree.

use std::ops::Range;

use pacsvault_model::{
    audit::{Omitted, Record, Tree, leaf_hash, subtrees},
    catalog::{
        Command, Error, View,
        audit::{AccessEvent, SEARCH_TERMS_BYTES_MAX, SearchTerms},
        buckets::RESERVED_PREFIX,
    },
    ids::{Date, Digest, ObjectKey, ObjectScope, VersionNumber, WallMillis, WriteId},
    origin::{Endpoint, Origin, Principal},
    wire::{copy_bytes, encode_framed, parse, parse_fixed, required, v1},
};

use crate::{
    audit_index::BLOCK_RECORDS,
    audit_segments::{OpenSegment, missing, open_range, parse_line},
    context::CommandContext,
    objects::read_by_write_id,
    overlay::Overlay,
    search_terms,
    tables::{self, Table, read_message, scope_prefix},
};
pub use crate::{audit_index::Filter, audit_segments::Reader};

/// The length of an access session. An access starts a session, and identical accesses to the same
/// scope during that session share its audit record.
pub const SESSION_MILLIS: u64 = 15 * 60_000;
/// The capacity of each of the 65,536 slots into which sessions are hashed. A further session evicts
/// the oldest, which only causes an additional audit record.
const SLOT_SESSIONS_MAX: usize = 16;
/// The size, in records, of the smallest subtree whose root hash is stored. The root hashes of
/// smaller subtrees are computed from their records.
const STORED_SUBTREE_RECORDS_MIN: u64 = 32;
/// The maximum number of records in one page.
const PAGE_ROWS: usize = 2_000;
/// A page ends when its records reach this total size.
const PAGE_BYTES: usize = 2 << 20;
/// A page also ends when the records that were examined for it reach this total size.
const PAGE_EXAMINED_BYTES: usize = 16 << 20;
/// The maximum number of times that the index is consulted for one page.
const PAGE_LOOKUPS: usize = 1_000;

/// The content of an audit record, apart from the caller and the time.
pub(crate) struct AuditEvent<'a> {
    pub action: &'a str,
    pub scope: Option<ObjectScope>,
    pub detail: String,
    pub denied: bool,
    pub purpose: &'a str,
    /// The encrypted justification, or empty if there is none.
    pub reason: &'a [u8],
    /// The digest of the stored search terms.
    pub search_terms: Option<Digest>,
    /// The UIDs of the studies that a search returned.
    pub studies: Vec<String>,
    /// The number of failed attempts or of instances that the record summarizes.
    pub count: Option<u64>,
    /// The isolated node that recorded the access, and the time of the access.
    pub journaled: Option<(&'a Principal, WallMillis)>,
}

impl<'a> AuditEvent<'a> {
    pub fn new(action: &'a str, scope: Option<ObjectScope>, detail: impl ToString) -> Self {
        Self {
            action,
            scope,
            detail: detail.to_string(),
            denied: false,
            purpose: "",
            reason: &[],
            search_terms: None,
            studies: Vec::new(),
            count: None,
            journaled: None,
        }
    }

    pub fn for_access(access: &'a AccessEvent, scope: Option<ObjectScope>) -> Self {
        let detail = match (access.detail.as_str(), access.recipient.as_str()) {
            (only, "") | ("", only) => only.to_owned(),
            (target, recipient) => format!("{target} to {recipient}"),
        };
        Self {
            denied: access.denied,
            purpose: &access.purpose,
            count: (access.failure_count > 0).then_some(access.failure_count),
            ..Self::new(&access.action, scope, detail)
        }
    }

    pub fn for_version(action: &'a str, key: &ObjectKey, version: VersionNumber) -> Self {
        let full_key = key.to_string();
        let scope = Some(ObjectScope::containing(key));
        Self::new(
            action,
            scope,
            format!(
                "{} v{version}",
                full_key.splitn(3, '/').last().unwrap_or_default()
            ),
        )
    }

    /// Returns an event for the version that a write committed, or `None` if the write is unknown.
    pub fn for_write(
        view: &dyn View,
        action: &'a str,
        write_id: WriteId,
    ) -> Result<Option<Self>, Error> {
        let Some(record) = read_by_write_id(view, write_id)? else {
            return Ok(None);
        };
        let key = parse("key", required("commit", record.commit)?.key)?;
        Ok(Some(Self::for_version(
            action,
            &key,
            VersionNumber(record.version),
        )))
    }
}

/// The writer of the audit log. It keeps the Merkle tree of all records in memory.
#[derive(Default)]
pub(crate) struct AuditLog {
    tree: Tree,
    open: OpenSegment,
}

impl AuditLog {
    pub(crate) fn load(view: &dyn View) -> Result<Self, Error> {
        Ok(Self {
            tree: tree(view, size(view)?)?,
            open: OpenSegment::load(view)?,
        })
    }

    /// Returns the number of records.
    pub(crate) fn size(&self) -> u64 {
        self.tree.size()
    }

    /// Shortens the log to the records that `prefix` covers, and returns the removed records with
    /// their encrypted reasons.
    ///
    /// Only a disaster recovery may call this, and it must append the returned records again.
    pub(crate) fn truncate(
        &mut self,
        overlay: &mut Overlay<'_>,
        prefix: Tree,
    ) -> Result<Vec<(Record, Vec<u8>)>, Error> {
        let mut reader = Reader::new(overlay);
        let mut removed = Vec::new();
        for number in prefix.size()..self.size() {
            let record = reader.record(number)?;
            let reason = reason(overlay, &record)?.unwrap_or_default();
            removed.push((record, reason));
        }
        for key in removed.iter().filter_map(|(record, _)| reason_key(record)) {
            overlay.delete(key);
        }
        self.open.truncate(overlay, prefix.size())?;
        self.tree = prefix;
        Ok(removed)
    }

    /// For each scope of `access` that no unexpired session covers, appends a record and starts a
    /// session. A search has a single record, which lists the studies among those scopes.
    pub(crate) fn record_access(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        access: &AccessEvent,
    ) -> Result<(), Error> {
        let unrecorded = start_sessions(overlay, context, access)?;
        if let (Some(terms), Some(Some(first))) = (&access.search_terms, unrecorded.first()) {
            let digest = search_terms::store(
                overlay,
                &first.tenant,
                &access.scopes,
                &terms.encrypted,
                context.time,
            )?;
            let studies = unrecorded
                .iter()
                .flatten()
                .filter_map(|scope| scope.study());
            let event = AuditEvent {
                search_terms: Some(digest),
                studies: studies.map(ToString::to_string).collect(),
                ..AuditEvent::for_access(access, Some(ObjectScope::for_tenant(&first.tenant)))
            };
            self.append(overlay, context, event);
        } else {
            for scope in unrecorded {
                self.append(
                    overlay,
                    context,
                    AuditEvent::for_access(access, scope.cloned()),
                );
            }
        }
        Ok(())
    }

    pub(crate) fn append(
        &mut self,
        overlay: &mut Overlay<'_>,
        context: CommandContext<'_>,
        event: AuditEvent<'_>,
    ) {
        let number = self.tree.size();
        let source = &context.origin.source;
        let record = Record {
            number,
            time: Date(context.time).to_string(),
            accessed_at: text_or_empty(event.journaled.map(|(_, time)| Date(time))),
            journaled_by: text_or_empty(event.journaled.map(|(node, _)| node)),
            action: event.action.to_owned(),
            denied: event.denied,
            principal: context.origin.principal.to_string(),
            address: text_or_empty(source.connection.address),
            certificate: text_or_empty(source.connection.certificate),
            on_behalf_of: context.origin.on_behalf_of.clone(),
            application: source.application.to_string(),
            client_address: text_or_empty(source.client.address),
            client_certificate: text_or_empty(source.client.certificate),
            submitted_by: source
                .relays
                .iter()
                .map(|node| Principal::Node(node.clone()).to_string())
                .collect(),
            requested_by: context.requested_by.unwrap_or_default().to_owned(),
            resource: event
                .scope
                .as_ref()
                .map(ObjectScope::to_string)
                .unwrap_or_default(),
            detail: event.detail,
            purpose: event.purpose.to_owned(),
            reason_digest: if event.reason.is_empty() {
                String::new()
            } else {
                Digest::of(event.reason).to_string()
            },
            search_terms_digest: text_or_empty(event.search_terms),
            studies: event.studies,
            count: event.count,
            request_id: context.origin.request.to_string(),
        };
        let line = serde_json::to_string(&record).expect("strings and numbers always serialize");
        self.push(overlay, &record, &line, event.reason);
    }

    /// Appends `line`, the serialized form of `record`, to the log and to the Merkle tree.
    pub(crate) fn push(
        &mut self,
        overlay: &mut Overlay<'_>,
        record: &Record,
        line: &str,
        reason: &[u8],
    ) {
        let number = self.tree.size();
        self.tree
            .push(1, leaf_hash(line.as_bytes()), |count, root| {
                if count >= STORED_SUBTREE_RECORDS_MIN {
                    overlay.put(subtree_key(number + 1, count), root.0.to_vec());
                }
            });
        self.open.push(overlay, record, line);
        if let Some(key) = reason_key(record).filter(|_| !reason.is_empty()) {
            overlay.put(key, reason.to_vec());
        }
    }
}

fn text_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns the [`AccessEvent::detail`] of an access to `key`.
///
/// A bucket can hold the data of many patients, so its records name the object. The parts of a
/// multipart upload share the name of their directory. For a study, the study itself is the target.
pub fn object_target(key: &ObjectKey) -> String {
    let name = key.object_name().map_or("", |name| name.as_str());
    match name.rsplit_once('/') {
        Some((directory, _)) if name.starts_with(RESERVED_PREFIX) => format!("{directory}/"),
        _ => name.to_owned(),
    }
}

/// Returns the [`AccessEvent::detail`] of a denied attempt to store or delete an object. It is
/// empty for other commands.
pub fn command_target(command: &Command) -> String {
    if let Command::Delete { key, .. } = command {
        object_target(key)
    } else if let Command::Put(put) = command {
        object_target(&put.commit.key)
    } else {
        String::new()
    }
}

/// Returns the search terms that identify the session of `scope`. Only the session of the tenant has
/// them, so that a study is listed once even if different searches return it.
fn terms_of<'a>(access: &'a AccessEvent, scope: Option<&ObjectScope>) -> Option<&'a SearchTerms> {
    let is_tenant = scope.is_some_and(|scope| scope.collection.is_none());
    access.search_terms.as_ref().filter(|_| is_tenant)
}

/// Erases the reasons (encrypted justifications) of all records about a study. Reasons are stored
/// separately and a record contains only their digest, so the Merkle tree does not change.
pub(crate) fn erase_reasons(overlay: &mut Overlay<'_>, study: &ObjectScope) -> Result<(), Error> {
    tables::delete_prefix(overlay, Table::AuditReason.scope_key(study))
}

/// Returns the digest that identifies the session of `access` in `scope`.
pub fn session_digest(
    origin: &Origin,
    access: &AccessEvent,
    scope: Option<&ObjectScope>,
) -> Digest {
    // The leader fills in the connection of a node, so the node cannot know it in advance. The
    // name of the node already identifies its address.
    let connection = if matches!(origin.principal, Principal::Node(_)) {
        Endpoint::default()
    } else {
        origin.source.connection
    };
    // Each count of failures is new information, unless its proposal is repeated.
    let failure_report = (access.failure_count > 0).then_some(&origin.request);
    let identity = [
        origin.principal.to_string(),
        connection.to_string(),
        origin.on_behalf_of.clone(),
        format!("{}{}", origin.source.client, origin.source.application),
        access.action.clone(),
        access.denied.to_string(),
        access.purpose.clone(),
        access.recipient.clone(),
        text_or_empty(scope),
        access.detail.clone(),
        text_or_empty(terms_of(access, scope).map(|terms| terms.fingerprint)),
        text_or_empty(failure_report),
        access.failure_count.to_string(),
    ];
    Digest::of(identity.join("\0").as_bytes())
}

/// Returns a digest that is equal for two accesses if they belong to the same sessions.
pub fn access_digest(origin: &Origin, access: &AccessEvent) -> Digest {
    let scopes = access.scopes.iter().map(Some).chain([None]);
    let digests = scopes.flat_map(|scope| session_digest(origin, access, scope).0);
    Digest::of(&digests.collect::<Vec<u8>>())
}

/// Returns the scopes of `access` that need a new audit record, because no session covers them at
/// `now`. `None` stands for the whole cluster.
pub fn unrecorded_scopes<'a>(
    view: &dyn View,
    origin: &Origin,
    access: &'a AccessEvent,
    now: WallMillis,
) -> Result<Vec<Option<&'a ObjectScope>>, Error> {
    Ok(find_sessions(view, origin, access, now)?.unrecorded)
}

/// The state of the sessions of one access.
#[derive(Default)]
struct Sessions<'a> {
    /// The scopes that have no session.
    unrecorded: Vec<Option<&'a ObjectScope>>,
    /// The time at which the last session of any of the studies ends.
    studies_until_millis: Option<u64>,
}

fn find_sessions<'a>(
    view: &dyn View,
    origin: &Origin,
    access: &'a AccessEvent,
    now: WallMillis,
) -> Result<Sessions<'a>, Error> {
    let mut found = Sessions::default();
    let cluster = access.scopes.is_empty().then_some(None);
    for scope in access.scopes.iter().map(Some).chain(cluster) {
        let digest = session_digest(origin, access, scope);
        let until_millis = read_slot(view, digest, now)?
            .iter()
            .find(|session| session.digest == digest.0[..])
            .map(|session| session.until_millis);
        if until_millis.is_none() {
            found.unrecorded.push(scope);
        } else if scope.and_then(ObjectScope::study).is_some() {
            found.studies_until_millis = found.studies_until_millis.max(until_millis);
        }
    }
    Ok(found)
}

/// Starts a session for each scope of `access` that has none, and returns those scopes.
fn start_sessions<'a>(
    overlay: &mut Overlay<'_>,
    context: CommandContext<'_>,
    access: &'a AccessEvent,
) -> Result<Vec<Option<&'a ObjectScope>>, Error> {
    let found = find_sessions(overlay, context.origin, access, context.time)?;
    for &scope in &found.unrecorded {
        // The session of a new search result ends early, with those of the other results. Otherwise,
        // nearly every poll of a worklist would find an expired session and need a record.
        let is_result = access.search_terms.is_some() && terms_of(access, scope).is_none();
        let digest = session_digest(context.origin, access, scope);
        let session = v1::SessionRecord {
            digest: copy_bytes(&digest.0),
            until_millis: found
                .studies_until_millis
                .filter(|_| is_result)
                .unwrap_or(context.time.0.saturating_add(SESSION_MILLIS)),
        };
        let mut sessions = read_slot(overlay, digest, context.time)?;
        sessions.insert(0, session);
        sessions.truncate(SLOT_SESSIONS_MAX);
        overlay.put(
            slot_key(digest),
            encode_framed(&v1::SessionSlotRecord { sessions }),
        );
    }
    Ok(found.unrecorded)
}

/// Returns the unexpired sessions in the slot to which `session` belongs.
fn read_slot(
    view: &dyn View,
    session: Digest,
    now: WallMillis,
) -> Result<Vec<v1::SessionRecord>, Error> {
    let mut slot: v1::SessionSlotRecord =
        read_message(view, &slot_key(session))?.unwrap_or_default();
    slot.sessions.retain(|session| session.until_millis > now.0);
    Ok(slot.sessions)
}

fn slot_key(session: Digest) -> Vec<u8> {
    Table::AuditSession.key(&[&session.0[..2]])
}

fn subtree_key(end: u64, count: u64) -> Vec<u8> {
    Table::AuditSubtree.key(&[&end.to_be_bytes(), &count.to_be_bytes()])
}

/// Returns the key of the reason of `record`, or `None` if the record has no reason.
fn reason_key(record: &Record) -> Option<Vec<u8>> {
    if record.reason_digest.is_empty() {
        return None;
    }
    let scope = scope_prefix(&record.scope()?);
    Some(Table::AuditReason.key(&[&scope, &[0], &record.number.to_be_bytes()]))
}

/// Returns the number of records.
pub fn size(view: &dyn View) -> Result<u64, Error> {
    Ok(open_range(view)?.end)
}

fn subtree_root(reader: &mut Reader<'_>, subtree: Range<u64>) -> Result<Digest, Error> {
    let count = subtree.end - subtree.start;
    if count >= STORED_SUBTREE_RECORDS_MIN {
        let root = reader.view.get(&subtree_key(subtree.end, count))?;
        return Ok(Digest(parse_fixed("root", &root.ok_or_else(missing)?)?));
    }
    let mut tree = Tree::default();
    for number in subtree {
        tree.push(1, leaf_hash(reader.line(number)?.as_bytes()), |_, _| ());
    }
    Ok(tree.root())
}

/// Returns the Merkle tree of the first `size` records.
pub fn tree(view: &dyn View, size: u64) -> Result<Tree, Error> {
    let mut reader = Reader::new(view);
    let mut tree = Tree::default();
    for subtree in subtrees(0..size) {
        tree.push(
            subtree.end - subtree.start,
            subtree_root(&mut reader, subtree)?,
            |_, _| (),
        );
    }
    Ok(tree)
}

/// Returns the placeholder lines that replace the records of `range` in an export, one for each
/// complete subtree.
pub fn omission_lines(reader: &mut Reader<'_>, range: Range<u64>) -> Result<Vec<String>, Error> {
    let line = |subtree: Range<u64>| {
        let omitted = Omitted {
            omitted: subtree.end - subtree.start,
            hash: subtree_root(reader, subtree)?.to_string(),
        };
        Ok(serde_json::to_string(&omitted).expect("strings and numbers always serialize"))
    };
    subtrees(range).map(line).collect()
}

/// Returns the number of the first record in `range` that is not older than `time`, or `range.end`
/// if there is none. Times are compared with a precision of one second.
pub fn first_since(view: &dyn View, mut range: Range<u64>, time: WallMillis) -> Result<u64, Error> {
    let time = Date(time).to_string();
    let mut reader = Reader::new(view);
    // The start of the range is the result for every page but the first, so it is tried first.
    let mut probe = range.start;
    while range.start < range.end {
        range = if reader.record(probe)?.time < time {
            probe + 1..range.end
        } else {
            range.start..probe
        };
        probe = range.start.midpoint(range.end);
    }
    Ok(range.start)
}

/// Like [`filtered_page`], for the records that concern `scope` or anything within it.
pub fn page(
    view: &dyn View,
    scope: Option<&ObjectScope>,
    range: Range<u64>,
) -> Result<(Vec<(Record, String)>, u64), Error> {
    filtered_page(view, &Filter::for_scope(&text_or_empty(scope)), range)
}

/// Returns one page of the records in `range` that match `filter`, each with its JSON line. The
/// second result is the record number at which the next page starts, or `range.end` if there is none.
pub fn filtered_page(
    view: &dyn View,
    filter: &Filter<'_>,
    range: Range<u64>,
) -> Result<(Vec<(Record, String)>, u64), Error> {
    let end = range.end.min(size(view)?);
    let mut reader = Reader::new(view);
    let mut records = Vec::new();
    let mut bytes = 0;
    let mut examined_bytes = 0;
    let mut next = range.start;
    for _ in 0..PAGE_LOOKUPS {
        let candidate = filter.skip(view, next)?;
        if candidate >= end {
            return Ok((records, range.end));
        }
        if candidate > next {
            next = candidate;
            continue;
        }
        next = end.min((candidate + 1).next_multiple_of(BLOCK_RECORDS));
        for number in candidate..next {
            if records.len() == PAGE_ROWS
                || bytes >= PAGE_BYTES
                || examined_bytes >= PAGE_EXAMINED_BYTES
            {
                return Ok((records, number));
            }
            let line = reader.line(number)?;
            examined_bytes += line.len();
            if !filter.may_match(&line) {
                continue;
            }
            let record = parse_line(&line)?;
            if filter.matches(&record) {
                bytes += line.len();
                if !record.search_terms_digest.is_empty() {
                    bytes += SEARCH_TERMS_BYTES_MAX;
                }
                records.push((record, line));
            }
        }
    }
    Ok((records, next))
}

/// Returns whether any record about `study`, starting at number `first`, satisfies `predicate`. If
/// there are more than `PAGE_ROWS` records, it conservatively returns `true`.
///
/// It may decompress many segments, so it must not be called while an entry is applied.
pub(crate) fn may_contain(
    view: &dyn View,
    study: &ObjectScope,
    mut first: u64,
    predicate: impl Fn(&Record) -> bool,
) -> Result<bool, Error> {
    let mut count = 0;
    while first < u64::MAX {
        let (records, next) = page(view, Some(study), first..u64::MAX)?;
        count += records.len();
        if count > PAGE_ROWS || records.iter().any(|(record, _)| predicate(record)) {
            return Ok(true);
        }
        first = next;
    }
    Ok(false)
}

/// Returns the encrypted reason of a record, or `None` if it has none or the reason was erased.
pub fn reason(view: &dyn View, record: &Record) -> Result<Option<Vec<u8>>, Error> {
    let Some(key) = reason_key(record) else {
        return Ok(None);
    };
    let reason = view.get(&key)?;
    Ok(reason.filter(|reason| Digest::of(reason).to_string() == record.reason_digest))
}
