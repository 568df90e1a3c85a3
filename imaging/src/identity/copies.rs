//! The UIDs of the copies that a move or a split stores.
//!
//! The UID of a copy is derived from the study and the UID of its original, so the copies of an
//! instance can be found without any record of the operation. The derivation also includes a
//! *generation*. A copy is rejected when its move is undone, and its UID is never used again, so the
//! next move of the same instance uses the next generation.
//!
//! # Invariants
//!
//! - The derivation must never change, because earlier moves could then no longer be undone.
//! - A UID is derived only from other UIDs. UIDs remain in the audit log after an erasure, so they
//!   must not depend on patient data.

use std::collections::{BTreeMap, btree_map::Entry};

use pacsvault_model::{
    ids::{Digest, Uid},
    limits::LIST_ROWS_MAX,
};
use pacsvault_ports::peer::{Freshness, Locate, RequestError};

use super::{TenantArchive, selection::StudyContents};

/// The number of times that one instance can be moved out of its study.
pub(super) const GENERATIONS_MAX: u8 = 8;

/// The stored copies of some instances of one study.
pub(super) struct Copies {
    /// The copies by their own SOP Instance UID.
    pub by_uid: BTreeMap<Uid, StoredCopy>,
    /// The studies that contain the copies.
    pub studies: BTreeMap<Uid, StudyContents>,
}

pub(super) struct StoredCopy {
    pub study: Uid,
    pub is_visible: bool,
}

impl Copies {
    /// Finds the copies of `originals`, which are instances of `study`. The read is linearizable.
    pub async fn find(
        archive: TenantArchive<'_>,
        study: &Uid,
        originals: &[Uid],
    ) -> Result<Self, RequestError> {
        let candidates: Vec<Uid> = originals
            .iter()
            .flat_map(|original| instance_uids(study, original))
            .collect();
        let mut by_uid = BTreeMap::new();
        let mut studies = BTreeMap::new();
        let mut remaining = &candidates[..];
        while !remaining.is_empty() {
            let request = Locate {
                tenant: archive.tenant.clone(),
                instances: remaining[..remaining.len().min(LIST_ROWS_MAX)].to_vec(),
                freshness: Freshness::Linearizable,
            };
            let located = archive.coordinator().call(request).await?;
            for version in &located.versions {
                let key = &version.commit.key;
                let (Some(study), Some(uid)) = (key.study(), key.instance()) else {
                    continue;
                };
                let contents = match studies.entry(study.clone()) {
                    Entry::Occupied(entry) => entry.into_mut(),
                    Entry::Vacant(entry) => {
                        entry.insert(StudyContents::load(archive, study).await?)
                    }
                };
                let copy = StoredCopy {
                    study: study.clone(),
                    is_visible: !contents.view.hides(version),
                };
                by_uid.insert(uid.clone(), copy);
            }
            remaining = &remaining[located.processed_count.clamp(1, remaining.len())..];
        }
        Ok(Self { by_uid, studies })
    }
}

/// Returns the possible SOP Instance UIDs of a copy of `original`, in the order of their use.
pub(super) fn instance_uids(study: &Uid, original: &Uid) -> impl Iterator<Item = Uid> {
    (0..GENERATIONS_MAX)
        .map(move |generation| derive(&format!("instance {study} {original} {generation}")))
}

/// Returns the UID that `series` of the study `source` has in the study `target`.
pub(super) fn series_uid(source: &Uid, series: &Uid, target: &Uid) -> Uid {
    derive(&format!("series {source} {series} {target}"))
}

/// Returns the UID of the study that a split creates, given the UID of its first copy.
pub(super) fn study_uid(first_copy: &Uid) -> Uid {
    derive(&format!("study {first_copy}"))
}

/// Returns a UID that is based on a version 8 UUID (`SPEC: PS3.5 §B.2`, RFC 9562).
fn derive(name: &str) -> Uid {
    let digest = Digest::of(format!("pacsvault copy of {name}").as_bytes());
    let mut uuid: [u8; 16] = std::array::from_fn(|index| digest.0[index]);
    uuid[6] = (uuid[6] & 0x0f) | 0x80;
    uuid[8] = (uuid[8] & 0x3f) | 0x80;
    format!("2.25.{}", u128::from_be_bytes(uuid))
        .parse()
        .expect("a decimal number is a valid component of a UID")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn copies_of_different_instances_have_different_uids() {
        let uid = |text: &str| text.parse::<Uid>().expect("a valid UID");
        let mut derived = BTreeSet::new();
        for (study, original) in [("1.2", "3.4"), ("1.2", "3.5"), ("1.2.3", "4")] {
            derived.extend(instance_uids(&uid(study), &uid(original)));
        }
        assert_eq!(derived.len(), 3 * usize::from(GENERATIONS_MAX));
        assert!(derived.iter().all(|uid| uid.as_str().len() <= 44));
    }
}
