//! The review list, which holds the commands that a [rewind](crate::rewind) has undone until they are
//! replayed or discarded. It also holds the versions among which `recover-catalog` cannot choose.
//!
//! An item is indexed by its *subjects*: its patients, or else its tenant, study or bucket.
//!
//! # Invariants
//!
//! - IDs ascend in the original order of the commands.
//! - The shards of a listed write are *pinned*, so that garbage collection keeps them.
//! - A study is withheld while an item other than a write concerns it or its patient.
//! - Only a replay can delete from a study that an item concerns.

use pacsvault_model::{
    catalog::{
        Command, CommitRecord, Error, Rejection, View, command::GovernanceCommand,
        history::RestorePoint,
    },
    ids::{ObjectKey, ObjectScope, VersionNumber, WriteId},
    pack::{PackCommand, PackMember},
    wire::{
        decode_framed, encode_framed, parse_optional_text,
        v1::{self, ReviewKind},
    },
};

use crate::{
    context::CommandError,
    keys, objects,
    overlay::Overlay,
    patients,
    state::{state, update_state},
    tables::{Table, read_message, scan_prefix, scope_prefix},
    txn::Txn,
};

/// The part of an index key that follows the subject.
#[derive(Clone, Copy)]
enum Class {
    Write = 0,
    Withholding = 1,
}

/// Returns the number of undecided items.
pub fn count(view: &dyn View) -> Result<u64, Error> {
    Ok(state(view)?.review_items)
}

/// Returns up to `limit` items whose IDs follow `after`.
pub fn items(view: &dyn View, after: u64, limit: usize) -> Result<Vec<v1::ReviewItem>, Error> {
    let (_, end) = keys::prefix_range(Table::ReviewItem.key(&[]));
    let rows = view.scan(&keys::after(item_key(after)), &end, limit)?;
    rows.iter()
        .map(|(_, value)| decode_framed("review item", value))
        .collect()
}

/// Returns an item, unless it has been decided.
pub(crate) fn item(view: &dyn View, id: u64) -> Result<Option<v1::ReviewItem>, Error> {
    read_message(view, &item_key(id))
}

/// Returns the item that `command` would discard.
pub(crate) fn discarded_by(
    view: &dyn View,
    command: &Command,
) -> Result<Option<v1::ReviewItem>, Error> {
    match command.governance() {
        Some(GovernanceCommand::Decide {
            item: id,
            replay: false,
        }) => item(view, *id),
        _ => Ok(None),
    }
}

/// Returns whether a write is listed. A replay unpins and commits it atomically, so the caller must
/// call this before it looks for the record of the write.
pub fn is_pinned(view: &dyn View, write_id: WriteId) -> Result<bool, Error> {
    Ok(view.get(&pin_key(write_id))?.is_some())
}

/// Returns whether `study` must not be shown. A bucket is never withheld.
pub fn is_withheld(view: &dyn View, study: &ObjectScope) -> Result<bool, Error> {
    Ok(withholding_item(view, study)?.is_some())
}

/// Returns the first item because of which `study` must not be shown.
pub fn withholding_item(
    view: &dyn View,
    study: &ObjectScope,
) -> Result<Option<v1::ReviewItem>, Error> {
    if study.study().is_none() || count(view)? == 0 {
        return Ok(None);
    }
    let subjects = subjects_of_scope(view, study)?;
    first(view, &subjects, &[Class::Withholding])?.map_or(Ok(None), |id| item(view, id))
}

pub(crate) fn check_deletable(txn: &Txn<'_, '_>, scope: &ObjectScope) -> Result<(), CommandError> {
    if txn.context.is_replay || count(txn.overlay)? == 0 {
        return Ok(());
    }
    let mut subjects = subjects_of_scope(txn.overlay, scope)?;
    subjects.push(subject(&ObjectScope::for_tenant(&scope.tenant)));
    // Overwriting an object deletes a version, so listed writes must not block a bucket.
    let classes: &[Class] = if scope.study().is_some() {
        &[Class::Write, Class::Withholding]
    } else {
        &[Class::Withholding]
    };
    match first(txn.overlay, &subjects, classes)? {
        Some(id) => Err(Rejection::Retained(format!("{scope} is withheld from deletion until item {id} of `pacsvault cluster rewind list` is decided")).into()),
        None => Ok(()),
    }
}

/// Returns an earlier item that must be decided before `item` can be replayed.
pub(crate) fn predecessor(view: &dyn View, item: &v1::ReviewItem) -> Result<Option<u64>, Error> {
    let mut subjects = subjects_of_item(item)?;
    if let Some(scope) = scope_of(item)?.filter(|_| item.kind() == ReviewKind::Erasure) {
        subjects.extend(subjects_of_scope(view, &scope)?);
        subjects.push(subject(&ObjectScope::for_tenant(&scope.tenant)));
    }
    Ok(first(view, &subjects, &[Class::Write, Class::Withholding])?.filter(|id| *id < item.id))
}

/// Assigns an ID to a new item, and stores it.
pub(crate) fn insert(overlay: &mut Overlay<'_>, item: &mut v1::ReviewItem) -> Result<(), Error> {
    update_state(overlay, |state| {
        state.review_items += 1;
        state.last_review_item += 1;
        item.id = state.last_review_item;
    })?;
    for key in index_keys(item)? {
        overlay.put(key, Vec::new());
    }
    store(overlay, item);
    Ok(())
}

/// Lists the choice between the current content of an instance and that of `version`. The item is
/// opposed, so that it is replayed only if it is selected by its number.
pub(crate) fn add_version(
    txn: &mut Txn<'_, '_>,
    key: &ObjectKey,
    version: VersionNumber,
) -> Result<(), Error> {
    let actor = txn.context.origin.sender();
    let mut item = v1::ReviewItem {
        kind: ReviewKind::Correction.into(),
        scope: ObjectScope::containing(key).to_string(),
        origin: Some((&txn.context.origin.without_source()).into()),
        time_millis: txn.context.time.0,
        detail: format!("replace {key} with the different content of its version {version}"),
        opposed_by: actor.clone(),
        actor,
        ..v1::ReviewItem::default()
    };
    insert(txn.overlay, &mut item)?;
    let revert = GovernanceCommand::Revert(key.clone(), RestorePoint::Version(version));
    add_command(txn.overlay, &mut item, Some(revert.into()), 0);
    Ok(())
}

/// Adds a command to `item`. `version` is the number that a write originally received, or 0.
pub(crate) fn add_command(
    overlay: &mut Overlay<'_>,
    item: &mut v1::ReviewItem,
    mut command: Option<Command>,
    version: u32,
) {
    if let Some(commit) = command.as_mut().and_then(write_of) {
        overlay.put(pin_key(commit.write_id), Vec::new());
    }
    let record = v1::ReviewCommandRecord {
        command: command.as_ref().map(Into::into),
        version,
    };
    overlay.put(
        Table::ReviewCommand.key(&[&item.id.to_be_bytes(), &item.count.to_be_bytes()]),
        encode_framed(&record),
    );
    item.count += 1;
    store(overlay, item);
}

pub(crate) fn store(overlay: &mut Overlay<'_>, item: &v1::ReviewItem) {
    overlay.put(item_key(item.id), encode_framed(item));
}

/// Removes an item that has no commands left.
pub(crate) fn remove(overlay: &mut Overlay<'_>, item: &v1::ReviewItem) -> Result<(), Error> {
    overlay.delete(item_key(item.id));
    for key in index_keys(item)? {
        overlay.delete(key);
    }
    update_state(overlay, |state| state.review_items -= 1)
}

/// Returns the record that a listed command commits.
pub(crate) fn write_of(command: &mut Command) -> Option<&mut CommitRecord> {
    match command {
        Command::Commit(commit) => Some(commit),
        Command::Put(put) => Some(&mut put.commit),
        Command::Pack(pack) => match pack.as_mut() {
            PackCommand::Recover { commit, .. } => Some(commit),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the write of the version of which `member` is a copy, unless that has been purged.
pub(crate) fn original_of(
    view: &dyn View,
    member: &PackMember,
) -> Result<Option<CommitRecord>, Error> {
    let record = objects::read_version(view, &keys::object_name(&member.key), member.version)?;
    let Some(record) = record.filter(|record| record.deleted.is_none()) else {
        return Ok(None);
    };
    let commit = objects::resolve(view, record)?.commit;
    let is_copy = commit.content_id == member.content_id
        && commit.size_bytes == member.size_bytes
        && commit.media_type == member.media_type;
    Ok(is_copy.then_some(commit))
}

pub(crate) fn scope_of(item: &v1::ReviewItem) -> Result<Option<ObjectScope>, Error> {
    Ok(parse_optional_text("scope", &item.scope)?)
}

pub(crate) fn pin_key(write_id: WriteId) -> Vec<u8> {
    Table::PinnedWrite.key(&[&write_id.0])
}

fn item_key(id: u64) -> Vec<u8> {
    Table::ReviewItem.key(&[&id.to_be_bytes()])
}

fn subject(scope: &ObjectScope) -> Vec<u8> {
    Table::ReviewIndex.key(&[&scope_prefix(scope), &[0]])
}

fn patient_subject(scope: &ObjectScope, patient: &[u8]) -> Vec<u8> {
    Table::ReviewIndex.tenant_key(&scope.tenant, &[&[1], patient])
}

fn subjects_of_item(item: &v1::ReviewItem) -> Result<Vec<Vec<u8>>, Error> {
    Ok(
        match scope_of(item)?.filter(|_| item.kind() != ReviewKind::Block) {
            None => Vec::new(),
            Some(scope) if item.patients.is_empty() => vec![subject(&scope)],
            Some(scope) => item
                .patients
                .iter()
                .map(|patient| patient_subject(&scope, patient))
                .collect(),
        },
    )
}

fn subjects_of_scope(view: &dyn View, scope: &ObjectScope) -> Result<Vec<Vec<u8>>, Error> {
    let mut subjects = vec![subject(scope)];
    let assessment = read_message(view, &Table::Retention.scope_key(scope))?.unwrap_or_default();
    for patient in patients::all_in(&assessment) {
        let group = patients::group(view, &scope.tenant, &patient)?;
        subjects.extend(group.iter().map(|member| patient_subject(scope, member)));
    }
    Ok(subjects)
}

fn index_keys(item: &v1::ReviewItem) -> Result<Vec<Vec<u8>>, Error> {
    let class = if item.kind() == ReviewKind::Write {
        Class::Write
    } else {
        Class::Withholding
    };
    let key = |subject: &Vec<u8>| [&subject[..], &[class as u8], &item.id.to_be_bytes()].concat();
    Ok(subjects_of_item(item)?.iter().map(key).collect())
}

/// Returns the lowest ID among the items with one of these subjects and classes.
fn first(view: &dyn View, subjects: &[Vec<u8>], classes: &[Class]) -> Result<Option<u64>, Error> {
    let mut rows = Vec::new();
    for subject in subjects {
        for class in classes {
            rows.extend(scan_prefix(
                view,
                [&subject[..], &[*class as u8]].concat(),
                1,
            )?);
        }
    }
    Ok(rows
        .iter()
        .filter_map(|(key, _)| key.last_chunk().copied())
        .map(u64::from_be_bytes)
        .min())
}
