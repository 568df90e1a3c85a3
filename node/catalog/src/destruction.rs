//! Distinguishes the release of redundant shards, such as the originals of a pack, from the
//! destruction of content. Nodes base their warnings on this. It never affects the recovery window
//! of old data, because a dishonest leader can forge the catalog.

use std::collections::{BTreeMap, BTreeSet};

use pacsvault_model::{
    audit::Record,
    catalog::{Error, View},
    ids::{ObjectScope, WallMillis, WriteId},
    origin::is_person,
    pack::is_pack_key,
    policy::subject_kind,
    wire::v1,
};

use crate::{audit, keys, object_lock, objects, retention};

/// The effect of deleting a released shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The content has another copy, or has been in the trash for longer than the window.
    Harmless,
    Destroys,
    /// The content is under legal hold or retention, or its hold was released recently.
    DestroysProtected,
}

pub struct Assessor<'a> {
    view: &'a dyn View,
    /// The time from which a write or the release of a hold is recent.
    since: WallMillis,
    /// The scopes whose holds were released recently, once they have been read.
    released_holds: Option<BTreeSet<String>>,
    /// The results of [`has_expired_in_trash`].
    expired: BTreeMap<ObjectScope, bool>,
}

impl<'a> Assessor<'a> {
    pub fn new(view: &'a dyn View, since: WallMillis) -> Self {
        Self {
            view,
            since,
            released_holds: None,
            expired: BTreeMap::new(),
        }
    }

    pub fn effect(&mut self, write_id: WriteId) -> Result<Effect, Error> {
        let view = self.view;
        let record = match objects::by_write_id(view, write_id)? {
            Some(record) if record.deleted.is_some() => record,
            // An abandoned write is found while it is recent. An older one has lost its record.
            None if write_id.time() <= self.since => return Ok(Effect::Destroys),
            Some(_) | None => return Ok(Effect::Harmless),
        };
        let key = &record.commit.key;
        let scope = ObjectScope::containing(key);
        let is_destroyed = if is_pack_key(key) {
            objects::object_count(view, &scope)? == 0
        } else {
            objects::read_version(view, &keys::object_name(key), record.version)?
                .is_none_or(|version| version.deleted.is_some() && objects::is_protected(&version))
        };
        if !is_destroyed {
            return Ok(Effect::Harmless);
        }
        let is_protected = object_lock::active_retention(view, &record.settings)?.is_some()
            || retention::active_protection(view, &scope)?.is_some()
            || self.was_held(&scope)?;
        Ok(if is_protected {
            Effect::DestroysProtected
        } else if self.has_expired(scope)? {
            Effect::Harmless
        } else {
            Effect::Destroys
        })
    }

    fn has_expired(&mut self, scope: ObjectScope) -> Result<bool, Error> {
        if let Some(has_expired) = self.expired.get(&scope) {
            return Ok(*has_expired);
        }
        let has_expired =
            scope.study().is_some() && has_expired_in_trash(self.view, &scope, self.since)?;
        self.expired.insert(scope, has_expired);
        Ok(has_expired)
    }

    fn was_held(&mut self, scope: &ObjectScope) -> Result<bool, Error> {
        let scopes = match &mut self.released_holds {
            Some(scopes) => scopes,
            unread @ None => unread.insert(released_holds(self.view, self.since)?),
        };
        Ok(scopes.contains(&scope.to_string()) || scopes.contains(scope.tenant.as_str()))
    }
}

/// Returns the subjects that have requested or approved destruction since `since`.
pub fn requesters(view: &dyn View, since: WallMillis) -> Result<BTreeSet<String>, Error> {
    let mut subjects = BTreeSet::new();
    for action in ["release", "purge", "erase", "expunge"] {
        visit_records(view, "", action, since, |record| {
            let actor = if is_person(&record.on_behalf_of) {
                record.on_behalf_of
            } else {
                record.principal
            };
            subjects.extend([actor, record.requested_by]);
        })?;
    }
    Ok(subjects)
}

fn released_holds(view: &dyn View, since: WallMillis) -> Result<BTreeSet<String>, Error> {
    let mut scopes = BTreeSet::new();
    visit_records(view, "", "release", since, |record| {
        scopes.insert(record.resource);
    })?;
    Ok(scopes)
}

/// Returns whether `study` has left the trash on schedule, after it had been there since before `since`.
fn has_expired_in_trash(
    view: &dyn View,
    study: &ObjectScope,
    since: WallMillis,
) -> Result<bool, Error> {
    let mut is_purged = false;
    let mut is_requested = false;
    visit_records(view, &study.to_string(), "", since, |record| {
        if record.action == "purge" && subject_kind(&record.principal) == "node" {
            is_purged = true;
        } else {
            is_requested |= ["delete", "purge", "erase", "expunge"].contains(&&*record.action);
        }
    })?;
    Ok(is_purged && !is_requested)
}

/// Calls `visit` with each audit record since `since` that is not a denial. An empty `scope` or `action`
/// matches every record.
fn visit_records(
    view: &dyn View,
    scope: &str,
    action: &str,
    since: WallMillis,
    mut visit: impl FnMut(Record),
) -> Result<(), Error> {
    let request = v1::ReadAuditLogRequest {
        scope: scope.to_owned(),
        action: action.to_owned(),
        ..Default::default()
    };
    let filter = audit::Filter::for_request(&request);
    let end = audit::size(view)?;
    let mut first = audit::first_since(view, 0..end, since)?;
    while first < end {
        let (records, next) = audit::filtered_page(view, &filter, first..end)?;
        let allowed = records.into_iter().filter(|(record, _)| !record.denied);
        allowed.for_each(|(record, _)| visit(record));
        first = next;
    }
    Ok(())
}
