//! The documents that hold other content for the instances of a study.
//!
//! A document needs no special treatment in backups, quotas, holds or erasure. Accepting one stores its
//! content as a new version of the instance, and either decision keeps the document.

use pacsvault_model::{
    catalog::{CommittedVersion, Error, View, identity::ConflictId},
    documents::{PENDING_VERSION, pending_version_id},
    ids::ObjectScope,
};

use crate::{
    keys,
    objects::{resolve, visit_objects},
    tables::{Table, scope_prefix},
};

/// Returns the latest pending version of each instance and sender, whether or not it has been decided.
pub fn all(view: &dyn View, study: &ObjectScope) -> Result<Vec<CommittedVersion>, Error> {
    let mut versions = Vec::new();
    let documents = keys::object(&[&scope_prefix(study)[..], b"@"].concat());
    visit_objects(view, keys::prefix_range(documents), |_, object| {
        if let Some(record) = object.current
            && record
                .commit
                .as_ref()
                .is_some_and(|commit| commit.media_type == PENDING_VERSION)
        {
            versions.push(resolve(view, record)?);
        }
        Ok(true)
    })?;
    Ok(versions)
}

/// Returns the IDs of those that await a decision.
pub fn undecided(view: &dyn View, study: &ObjectScope) -> Result<Vec<ConflictId>, Error> {
    let mut ids = Vec::new();
    for id in all(view, study)?.iter().map(pending_version_id) {
        if view
            .get(&Table::AcceptedConflict.tenant_key(&study.tenant, &[&id.0]))?
            .is_none()
        {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Returns the ID of the conflict that covers exactly `undecided`.
pub fn conflict_id(undecided: &[ConflictId]) -> ConflictId {
    ConflictId::of(&Vec::from_iter(undecided.iter().flat_map(|id| id.0)))
}
