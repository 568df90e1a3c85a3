//! The operations that the engine needs from a source and a destination.

use std::collections::{BTreeMap, BTreeSet};

use chrono::NaiveDate;
use pacsvault_dicom::{
    Patient,
    date_time::{normalize_date_time, parse_date},
    tags,
};
use pacsvault_remote::Part;
use serde::{Deserialize, Serialize};

use crate::{
    attributes::StudyAttributes,
    error::Error,
    outcome::{Cause, SearchGap},
    scope::DateRange,
};

/// The most instances that are listed or received for one study of another archive.
pub const STUDY_INSTANCES_MAX: usize = 200_000;

/// A source and a destination.
pub trait Archives {
    /// Passes the studies of the source to `found`, in any order and possibly repeatedly.
    async fn search(
        &self,
        dates: Option<DateRange>,
        found: StudySink<'_>,
    ) -> Result<Vec<SearchGap>, Error>;

    /// Looks up one study in the source.
    async fn find_study(&self, study_uid: &str) -> Result<Option<Study>, Error>;

    /// Lists a study in the source. The series of `known` are listed even if the source omits them.
    async fn list_source(&self, study_uid: &str, known: &Instances) -> Result<Listing, Error>;

    /// Lists a study in the destination. The result has every instance of `expected` that exists.
    async fn list_destination(
        &self,
        study_uid: &str,
        expected: &Instances,
    ) -> Result<Listing, Error>;

    /// Attempts to copy the instances in the requested parts, except for those that are present.
    async fn copy(&self, request: &CopyRequest<'_>) -> Result<Delivery, Error>;
}

pub type StudySink<'a> = &'a dyn Fn(&[Study]) -> Result<(), Error>;

/// A study that a search has found.
#[derive(Debug, Clone, Default)]
pub struct Study {
    pub uid: String,
    pub date: Option<NaiveDate>,
    /// The Study Time in seconds since midnight.
    pub time_s: Option<u32>,
    /// The number of instances according to the source, which is an optional key.
    pub instance_count: Option<u32>,
}

impl Study {
    /// The attributes that [`Study::from_attributes`] reads in addition to the UID.
    pub const TAGS: [u32; 3] = [
        tags::STUDY_DATE,
        tags::STUDY_TIME,
        tags::NUMBER_OF_STUDY_RELATED_INSTANCES,
    ];

    pub fn from_uid(uid: &str) -> Self {
        Self {
            uid: uid.to_owned(),
            ..Self::default()
        }
    }

    pub fn from_attributes<'a>(value_of: impl Fn(u32) -> &'a str) -> Self {
        Self {
            uid: value_of(tags::STUDY_INSTANCE_UID).to_owned(),
            date: parse_date(value_of(tags::STUDY_DATE)),
            time_s: parse_time(value_of(tags::STUDY_TIME)),
            instance_count: value_of(tags::NUMBER_OF_STUDY_RELATED_INSTANCES)
                .parse()
                .ok(),
        }
    }
}

/// Instances by SOP Instance UID.
pub type Instances = BTreeMap<String, Instance>;

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Instance {
    pub series_uid: String,
    /// The SOP Class UID, or empty if it is not known.
    pub sop_class: String,
}

/// The contents of a study according to one archive. An unknown study has the default listing.
#[derive(Default)]
pub struct Listing {
    pub instances: Instances,
    /// The UIDs of the stored instances that the cluster hides. They are not in `instances`.
    pub hidden: BTreeSet<String>,
    pub attributes: StudyAttributes,
    /// The patient in the database of a remote archive, if it names exactly one.
    pub patient: Option<Patient>,
    /// The number of instances that the archive states for the study.
    pub study_count: Option<u64>,
    /// The sum of the numbers of instances that the archive states or lists for each series.
    pub series_total: u64,
    /// Whether a query for series or instances failed, or was reported as truncated.
    pub is_partial: bool,
}

impl Listing {
    pub fn contains(&self, instance_uid: &str) -> bool {
        self.instances.contains_key(instance_uid) || self.hidden.contains(instance_uid)
    }

    pub fn stored_count(&self) -> usize {
        self.instances.len() + self.hidden.len()
    }
}

pub struct CopyRequest<'a> {
    pub study: &'a Study,
    /// See [`Listing::patient`].
    pub patient: Option<&'a Patient>,
    pub parts: Vec<Part>,
    /// The instances that the source is known to have.
    pub expected: &'a Instances,
    /// Whether there is evidence of instances that are not in `expected`.
    pub is_listing_partial: bool,
    pub destination: &'a Listing,
}

/// The observations of one attempt to copy. They explain why an instance is missing, but do not
/// show that any instance is stored.
#[derive(Default)]
pub struct Delivery {
    /// The instances of the study that the source has sent.
    pub sent: Instances,
    /// The instances that were not stored, by SOP Instance UID.
    pub failures: BTreeMap<String, Cause>,
    /// The last failure that cannot be attributed to an instance.
    pub failure: Option<String>,
    /// The warning statuses of the destination, in hexadecimal.
    pub warnings: BTreeSet<String>,
}

/// Parses `HH`, `HHMM` or `HHMMSS`, and ignores any fraction.
fn parse_time(text: &str) -> Option<u32> {
    let text = normalize_date_time(text);
    let digits = text.split('.').next()?;
    if ![2, 4, 6].contains(&digits.len()) {
        return None;
    }
    let value: u32 = format!("{digits:0<6}").parse().ok()?;
    let hour = value / 10_000;
    let minute = value / 100 % 100;
    let second = value % 100;
    (hour < 24 && minute < 60 && second < 60).then_some(hour * 3_600 + minute * 60 + second)
}
