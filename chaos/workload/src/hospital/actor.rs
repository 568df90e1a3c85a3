//! What every actor needs: its site, its pace, and random patients and studies.

use std::{ops::Range, time::Duration};

use anyhow::Result;
use rand::{RngExt, rngs::StdRng, seq::IteratorRandom};
use tokio::{sync::watch, time::timeout};

use crate::{
    config::Config,
    exam::Exam,
    record::{Patient, Record, Study},
    site::Site,
};

pub const PATIENT_ID_PREFIX: &str = "WORKLOAD-";
/// The number of studies that count as recent.
const RECENT_STUDIES: usize = 20;
/// The share of choices that are limited to recent studies, so that the actors meet.
const RECENT_SHARE: f64 = 0.7;
const NAME_LETTERS: usize = 10;
/// Patients differ only in the ID and the family name, so that any two can be merged without a review.
const BIRTH_DATE: &str = "19700615";
/// The factors by which a rest differs from its mean.
const REST_FACTORS: Range<f64> = 0.2..1.8;

pub struct Actor<'a> {
    pub config: &'a Config,
    pub site: &'a Site<'a>,
    pub scale: f64,
    /// The mean time between two new instances in this site.
    pub instance_interval: Duration,
    pub rng: StdRng,
    pub stop: watch::Receiver<bool>,
}

impl Actor<'_> {
    pub fn is_running(&self) -> bool {
        !*self.stop.borrow()
    }

    /// Sleeps, but returns false as soon as the run ends.
    pub async fn wait(&mut self, duration: Duration) -> bool {
        timeout(duration, self.stop.wait_for(|stop| *stop))
            .await
            .is_err()
    }

    /// Like [`Self::wait`], for a random duration.
    pub async fn rest(&mut self, mean: Duration) -> bool {
        let duration = mean.mul_f64(self.rng.random_range(REST_FACTORS));
        self.wait(duration).await
    }

    /// Chooses a stored study of any site. It may still be receiving instances.
    pub fn choose_study(&mut self, is_eligible: impl Fn(&Study) -> bool) -> Result<Option<Study>> {
        let history = self.site.ledger.history()?;
        let limit = if self.rng.random_bool(RECENT_SHARE) {
            RECENT_STUDIES
        } else {
            usize::MAX
        };
        let studies = history.stored_studies().filter(|study| is_eligible(study));
        Ok(studies.take(limit).choose(&mut self.rng).cloned())
    }

    /// Chooses a patient who has a study, and whose current identity is known.
    pub fn choose_patient(&mut self) -> Result<Option<Patient>> {
        let study = self.choose_study(|_| true)?;
        let history = self.site.ledger.history()?;
        Ok(study.and_then(|study| history.settled_patient(&study).cloned()))
    }

    pub fn new_name(&mut self) -> String {
        let letters = (0..NAME_LETTERS).map(|_| self.rng.random_range('A'..='Z'));
        format!("{}^TEST", String::from_iter(letters))
    }

    /// Records a new study, for a new patient unless one is given.
    pub fn new_study(&mut self, exam: Exam, scale: f64, patient: Option<Patient>) -> Result<Study> {
        let history = self.site.ledger.history()?;
        let test_id = &history.test_id;
        let number = history.studies.len() + 1;
        let patient = patient.unwrap_or_else(|| Patient {
            id: format!("{PATIENT_ID_PREFIX}{test_id}-{number}"),
            name: self.new_name(),
            birth_date: BIRTH_DATE.to_owned(),
            sex: "O".to_owned(),
        });
        let profile = exam.profile();
        let study = Study {
            uid: format!("2.25.{test_id}.{number}"),
            site: self.site.name.to_owned(),
            exam,
            patient,
            date: jiff::Timestamp::now().strftime("%Y%m%d").to_string(),
            instance_count: profile.instance_count(scale),
            image_bytes: profile.image_bytes(scale),
            compressed: self.rng.random_bool(profile.compressed_share),
        };
        self.site.ledger.append(Record::Study(study.clone()))?;
        Ok(study)
    }
}
