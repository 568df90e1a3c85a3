//! Caches the contents of the studies that an upload adds to. This avoids sending the same content again, and detects a
//! study that has instances of two patients.
//!
//! **Invariants.** The cache is only a hint and is read once per study. Anything that is acknowledged to the caller is
//! checked with the cluster again. Patient attributes are compared but never reported.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pacsvault_client::Client;
use pacsvault_dicom::Patient;
use pacsvault_model::{
    catalog::{CommittedVersion, command::Attribute},
    ids::{ObjectKey, Place, Uid, VersionNumber},
};
use pacsvault_ports::peer::Scope;
use tokio::sync::OnceCell;

/// Objects remembered at once, of all studies together: some 100 MiB. What is forgotten is listed again.
const OBJECTS_MAX: usize = 1 << 19;

/// StudyCache of this run.
#[derive(Default)]
pub struct StudyCache(Mutex<Remembered>);

type Entry = Arc<OnceCell<Arc<Study>>>;

/// StudyCache in two halves. When the recent half is full, the other one is forgotten: files of thousands of studies may lie
/// mixed, and only those that nobody asks for any more may go.
#[derive(Default)]
struct Remembered {
    recent: HashMap<Uid, Entry>,
    before: HashMap<Uid, Entry>,
    /// Objects in `recent`, at most.
    objects: usize,
}

/// One study.
#[derive(Default)]
pub struct Study(Mutex<Known>);

/// The newest version of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Newest {
    /// Its number.
    pub version: VersionNumber,
    /// Its size.
    pub size_bytes: u64,
}

#[derive(Default)]
struct Known {
    /// Newest versions.
    newest: HashMap<Place, Newest>,
    /// Of the first image that names one.
    patient: Option<Patient>,
    /// A second patient was found and told of.
    told: bool,
}

impl StudyCache {
    /// What is known of `study`. When it cannot be listed, nothing is.
    pub async fn of(&self, client: &Client, study: &Uid) -> Arc<Study> {
        let entry = self.remembered().entry(study);
        let listed = entry.get_or_init(|| async {
            let found = list(client, study).await;
            self.remembered().objects += found.known().newest.len();
            found
        });
        Arc::clone(listed.await)
    }

    fn remembered(&self) -> MutexGuard<'_, Remembered> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Remembered {
    fn entry(&mut self, study: &Uid) -> Entry {
        if self.objects >= OBJECTS_MAX / 2 {
            self.before = mem::take(&mut self.recent);
            self.objects = 0;
        }
        // Who asks has a file that will be another object.
        self.objects += 1;
        if let Some(entry) = self.recent.get(study) {
            return Arc::clone(entry);
        }
        let entry = self.before.remove(study).unwrap_or_default();
        self.objects += entry.get().map_or(0, |study| study.known().newest.len());
        self.recent.insert(study.clone(), Arc::clone(&entry));
        entry
    }
}

async fn list(client: &Client, study: &Uid) -> Arc<Study> {
    let (found, mut token) = (Arc::<Study>::default(), Vec::new());
    loop {
        let Ok(page) = client.list(Scope::Study(study.clone()), token).await else { return found };
        page.instances.iter().for_each(|sealed| found.note(sealed));
        token = page.next_page_token;
        if token.is_empty() {
            return found;
        }
    }
}

impl Study {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note(&self, sealed: &CommittedVersion) {
        let (seal, version) = (&sealed.commit, sealed.version);
        self.add(&sealed.key(), Newest { version, size_bytes: seal.size_bytes });
        let mut known = self.known();
        known.patient = known.patient.take().or_else(|| Patient::of(sealed.attributes()));
    }

    /// Notes the newest version of an object.
    pub fn add(&self, key: &ObjectKey, newest: Newest) {
        self.known().newest.insert(key.place.clone(), newest);
    }

    /// The newest version of an object, if there is one.
    pub fn newest(&self, key: &ObjectKey) -> Option<Newest> {
        self.known().newest.get(&key.place).copied()
    }

    /// True for the first image of another patient than the others of this study are of.
    pub fn meets_another_patient(&self, attributes: &[Attribute]) -> bool {
        let Some(patient) = Patient::of(attributes) else { return false };
        let mut known = self.known();
        let other = known.patient.get_or_insert_with(|| patient.clone()).is_not(&patient);
        other && !mem::replace(&mut known.told, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENT_NAME: u32 = 0x0010_0010;
    const PATIENT_ID: u32 = 0x0010_0020;

    #[test]
    fn mixed_studies_are_remembered_and_those_that_nobody_asks_for_forgotten() {
        let mut remembered = Remembered::default();
        let uids: Vec<Uid> = (0..5000).map(|number| format!("1.2.{number}").parse().expect("a UID")).collect();
        for uid in &uids {
            assert!(remembered.entry(uid).set(Arc::default()).is_ok(), "asked for the first time");
        }
        assert!(uids.iter().all(|uid| remembered.entry(uid).initialized()));
        for _ in 0..OBJECTS_MAX {
            remembered.entry(&uids[0]);
        }
        assert!(remembered.entry(&uids[0]).initialized() && !remembered.entry(&uids[1]).initialized());
    }

    #[test]
    fn a_second_patient_is_told_of_once() {
        let image = |id: &str, name: &str| {
            [(PATIENT_ID, id), (PATIENT_NAME, name)].map(|(tag, value)| Attribute { tag, value: value.to_owned() })
        };
        let study = Study::default();
        let told = |id, name| study.meets_another_patient(&image(id, name));
        assert!(!told("", "") && !told("17", "Doe^Jane") && !told("17 ", "DOE^JANE") && !told("17", "Doe-Roe^Jane"));
        assert!(!told("", "doe jane"));
        assert!(told("18", "Doe^Jane"));
        assert!(!told("19", "Roe^Richard"), "once is enough");
    }
}
