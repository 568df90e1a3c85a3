//! Caches the object listing and the patient of each study that an upload adds to. The upload uses
//! the cache to skip files that are already stored, and to detect a study that has instances of two
//! patients.
//!
//! # Invariants
//!
//! - The cache is only a hint. Before a file is reported as already stored, its version is looked
//!   up in the cluster again.
//! - A study is listed once for as long as it stays in the cache.
//! - Patient attributes are compared but never reported.

use std::{collections::HashMap, mem, sync::Arc};

use pacsvault_client::Client;
use pacsvault_coordinator::unless_nearline;
use pacsvault_dicom::Patient;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{ObjectKey, ObjectLocation, Uid, VersionNumber},
};
use pacsvault_ports::peer::ListScope;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;

/// The approximate capacity of the cache in objects, across all studies. It corresponds to about
/// 100 MiB. An evicted study is listed again when it is needed.
const OBJECTS_MAX: usize = 1 << 19;
/// The memory of an empty study, as a number of objects.
const STUDY_WEIGHT: usize = 16;

/// The studies that one upload has accessed.
#[derive(Default)]
pub struct StudyCache(Mutex<Generations>);

type Entry = Arc<OnceCell<Arc<CachedStudy>>>;

/// Two generations of cached studies, which approximate LRU eviction. When the recent generation is
/// full, it replaces the previous one. A study is therefore evicted only if it was not accessed
/// during a whole generation. This matters because the files of thousands of studies can be
/// interleaved.
#[derive(Default)]
struct Generations {
    recent: HashMap<Uid, Entry>,
    previous: HashMap<Uid, Entry>,
    /// An upper bound on the number of objects in `recent`.
    recent_objects: usize,
}

/// The cached state of one study.
#[derive(Default)]
pub struct CachedStudy(Mutex<StudyState>);

/// The current version of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CurrentVersion {
    pub version: VersionNumber,
    pub size_bytes: u64,
}

#[derive(Default)]
struct StudyState {
    current_versions: HashMap<ObjectLocation, CurrentVersion>,
    /// The patient of the first instance that identifies one.
    patient: Option<Patient>,
    /// Whether an instance of a second patient has already been reported.
    mismatch_reported: bool,
}

impl StudyCache {
    /// Returns the cached state of `study`, and lists the study on first access. If the listing
    /// fails, the state is empty or incomplete.
    pub async fn get_or_load(&self, client: &Client, study: &Uid) -> Arc<CachedStudy> {
        let entry = self.generations().entry(study);
        let load = entry.get_or_init(|| async {
            let cached = load_study(client, study).await;
            self.generations().recent_objects += cached.state().current_versions.len();
            cached
        });
        Arc::clone(load.await)
    }

    fn generations(&self) -> MutexGuard<'_, Generations> {
        self.0.lock()
    }
}

impl Generations {
    fn entry(&mut self, study: &Uid) -> Entry {
        if self.recent_objects >= OBJECTS_MAX / 2 {
            self.previous = mem::take(&mut self.recent);
            self.recent_objects = 0;
        }
        // Each access is for a file that may add an object to the study.
        self.recent_objects += 1;
        if let Some(entry) = self.recent.get(study) {
            return Arc::clone(entry);
        }
        let entry = self.previous.remove(study).unwrap_or_default();
        self.recent_objects += STUDY_WEIGHT
            + entry
                .get()
                .map_or(0, |study| study.state().current_versions.len());
        self.recent.insert(study.clone(), Arc::clone(&entry));
        entry
    }
}

async fn load_study(client: &Client, study: &Uid) -> Arc<CachedStudy> {
    let cached = Arc::<CachedStudy>::default();
    let mut token = Vec::new();
    loop {
        let listing = client.list(ListScope::Study(study.clone()), token);
        let Ok(page) = unless_nearline(listing).await else {
            return cached;
        };
        page.versions
            .iter()
            .for_each(|committed| cached.record_listed(committed));
        token = page.next_page_token;
        if token.is_empty() {
            return cached;
        }
    }
}

impl CachedStudy {
    fn state(&self) -> MutexGuard<'_, StudyState> {
        self.0.lock()
    }

    fn record_listed(&self, committed: &CommittedVersion) {
        let commit = &committed.commit;
        let version = committed.version;
        self.set_current_version(
            &committed.key(),
            CurrentVersion {
                version,
                size_bytes: commit.size_bytes,
            },
        );
        let mut state = self.state();
        // An import stores its correction, which names the new patient, before the instances.
        if state.patient.is_none() && committed.key().is_instance() {
            state.patient = Patient::from_attributes(committed.attributes());
        }
    }

    /// Records the current version of an object.
    pub fn set_current_version(&self, key: &ObjectKey, current: CurrentVersion) {
        self.state()
            .current_versions
            .insert(key.location.clone(), current);
    }

    pub fn is_empty(&self) -> bool {
        self.state().current_versions.is_empty()
    }

    pub fn current_version(&self, key: &ObjectKey) -> Option<CurrentVersion> {
        self.state().current_versions.get(&key.location).copied()
    }

    /// Returns `true` for the first instance whose patient differs from the patient of the study,
    /// and `false` for all other instances.
    pub fn detect_patient_mismatch(&self, attributes: &[Attribute]) -> bool {
        let Some(mut patient) = Patient::from_attributes(attributes) else {
            return false;
        };
        let mut state = self.state();
        let known = state.patient.get_or_insert_with(|| patient.clone());
        // A file without an issuer is assigned one when it is accepted.
        if let (Some(id), Some(known_id)) = (&mut patient.id, &known.id)
            && id.issuer.is_empty()
        {
            id.issuer.clone_from(&known_id.issuer);
        }
        let is_mismatch = known.differs_from(&patient);
        is_mismatch && !mem::replace(&mut state.mismatch_reported, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENT_NAME: u32 = 0x0010_0010;
    const PATIENT_ID: u32 = 0x0010_0020;

    #[test]
    fn only_unused_studies_are_evicted() {
        let mut generations = Generations::default();
        let uids: Vec<Uid> = (0..5000)
            .map(|number| format!("1.2.{number}").parse().expect("the UID is valid"))
            .collect();
        for uid in &uids {
            assert!(
                generations.entry(uid).set(Arc::default()).is_ok(),
                "the entry must be empty on first access"
            );
        }
        assert!(uids.iter().all(|uid| generations.entry(uid).initialized()));
        for _ in 0..OBJECTS_MAX {
            generations.entry(&uids[0]);
        }
        assert!(
            generations.entry(&uids[0]).initialized() && !generations.entry(&uids[1]).initialized()
        );
    }

    #[test]
    fn patient_mismatch_is_reported_once() {
        let attributes = |id: &str, name: &str| {
            [(PATIENT_ID, id), (PATIENT_NAME, name)].map(|(tag, value)| Attribute {
                tag,
                value: value.to_owned(),
            })
        };
        let study = CachedStudy::default();
        let is_reported = |id, name| study.detect_patient_mismatch(&attributes(id, name));
        assert!(
            !is_reported("", "")
                && !is_reported("17", "Doe^Jane")
                && !is_reported("17 ", "DOE^JANE")
                && !is_reported("17", "Doe-Roe^Jane")
        );
        assert!(!is_reported("", "doe jane"));
        assert!(is_reported("18", "Doe^Jane"));
        assert!(
            !is_reported("19", "Roe^Richard"),
            "only the first mismatch is reported"
        );
    }
}
