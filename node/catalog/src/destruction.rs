//! Distinguishes the release of redundant shards, such as the originals of a pack, from the
//! destruction of content. Nodes base their warnings on this. It never affects the recovery window
//! of old data, because a dishonest leader can forge the catalog.

use std::collections::BTreeSet;

use pacsvault_model::{
    catalog::{Error, View},
    ids::{ObjectScope, WallMillis, WriteId},
    pack::is_pack_key,
    wire::v1,
};

use crate::{audit, keys, object_lock, objects, retention};

/// The effect of deleting a released shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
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
}

impl<'a> Assessor<'a> {
    pub fn new(view: &'a dyn View, since: WallMillis) -> Self {
        Self {
            view,
            since,
            released_holds: None,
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
        } else {
            Effect::Destroys
        })
    }

    fn was_held(&mut self, scope: &ObjectScope) -> Result<bool, Error> {
        let scopes = match &mut self.released_holds {
            Some(scopes) => scopes,
            unread @ None => unread.insert(released_holds(self.view, self.since)?),
        };
        Ok(scopes.contains(&scope.to_string()) || scopes.contains(scope.tenant.as_str()))
    }
}

fn released_holds(view: &dyn View, since: WallMillis) -> Result<BTreeSet<String>, Error> {
    let request = v1::ReadAuditLogRequest {
        action: "release".to_owned(),
        ..Default::default()
    };
    let filter = audit::Filter::for_request(&request);
    let end = audit::size(view)?;
    let mut first = audit::first_since(view, 0..end, since)?;
    let mut scopes = BTreeSet::new();
    while first < end {
        let (records, next) = audit::filtered_page(view, &filter, first..end)?;
        let allowed = records.into_iter().filter(|(record, _)| !record.denied);
        scopes.extend(allowed.map(|(record, _)| record.resource));
        first = next;
    }
    Ok(scopes)
}
