//! A misbehaving source and destination in memory. The real search and listing code queries the
//! source. Every operation yields, so a test can interrupt the engine between any two of them.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
};

use pacsvault_dicom::tags;
use pacsvault_remote::{Matches, Part, Query, Row, Scope};

use crate::{
    archives::{Archives, CopyRequest, Delivery, Instance, Instances, Listing, Study, StudySink},
    error::Error,
    outcome::{Reason, SearchGap},
    pacing::Pacer,
    remote::{self, Finder},
    schedule::Schedule,
    scope::DateRange,
    search::search,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Behavior {
    Normal,
    /// The source omits the instance from its first retrieval, and reports success.
    DroppedOnce,
    /// The source always omits the instance, and reports success.
    Dropped,
    /// The source ends every retrieval that reaches the instance.
    Aborts,
    Corrupt,
    /// The destination acknowledges the instance without storing it.
    Discarded,
}

#[derive(Debug, Clone)]
pub struct ModelStudy {
    pub uid: String,
    pub date: &'static str,
    pub time: &'static str,
    pub patient_id: &'static str,
    /// Whether the files have a different name than the source's database.
    pub has_outdated_name: bool,
    pub series: Vec<Vec<Behavior>>,
}

pub struct ModelInstance {
    pub uid: String,
    pub series_uid: String,
    pub behavior: Behavior,
    /// The lowest result limit with which the source lists the instance.
    pub required_limit: usize,
}

impl ModelStudy {
    pub fn instances(&self) -> Vec<ModelInstance> {
        let mut instances = Vec::new();
        for (series, behaviors) in self.series.iter().enumerate() {
            for (index, behavior) in behaviors.iter().enumerate() {
                instances.push(ModelInstance {
                    uid: format!("{}.{series}.{index}", self.uid),
                    series_uid: format!("{}.{series}", self.uid),
                    behavior: *behavior,
                    required_limit: series.max(index) + 1,
                });
            }
        }
        instances
    }

    fn value(&self, tag: u32) -> &str {
        match tag {
            tags::STUDY_INSTANCE_UID => &self.uid,
            tags::STUDY_DATE => self.date,
            tags::STUDY_TIME => self.time,
            tags::PATIENT_ID => self.patient_id,
            tags::PATIENT_NAME => "CURRENT^NAME",
            _ => "",
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Faults {
    /// The most results of any query.
    pub limit: Option<usize>,
    pub reports_truncation: bool,
    /// Whether a search for studies fails if it exceeds the limit, instead of being truncated.
    pub rejects_large_searches: bool,
    pub omits_counts: bool,
    pub ignored_key: Option<u32>,
    /// A key that causes every query that matches on it to fail.
    pub failing_key: Option<u32>,
    /// An optional key that causes every query that requests it to fail.
    pub unreadable_key: Option<u32>,
    /// The numbers of the operations at which an archive is unavailable.
    pub outages: BTreeSet<u32>,
}

#[derive(Default)]
pub struct Model {
    pub studies: Vec<ModelStudy>,
    pub faults: Faults,
    /// The contents of the destination, by study.
    pub stored: RefCell<BTreeMap<String, Instances>>,
    /// The study of each call of [`Archives::copy`].
    pub copies: RefCell<Vec<String>>,
    /// The number of operations so far, not counting the queries of a search.
    pub step_count: Cell<u32>,
    pub search_count: Cell<u32>,
    pub requested: RefCell<BTreeSet<String>>,
}

pub fn pacer() -> Pacer {
    Pacer::new(Schedule::default(), std::time::Duration::ZERO)
}

impl Model {
    async fn step(&self, counter: &Cell<u32>) -> Result<(), Error> {
        let number = counter.replace(counter.get() + 1);
        tokio::task::yield_now().await;
        if self.faults.outages.contains(&number) {
            return Err(Error::Unavailable {
                archive: "the model",
                cause: "injected outage".to_owned(),
            });
        }
        Ok(())
    }

    fn study(&self, uid: &str) -> Option<&ModelStudy> {
        self.studies.iter().find(|study| study.uid == uid)
    }

    fn instances(&self, study_uid: &str) -> Vec<ModelInstance> {
        self.study(study_uid)
            .map(ModelStudy::instances)
            .unwrap_or_default()
    }

    fn study_row(&self, study: &ModelStudy, query: &Query) -> Row {
        let value = |tag| match tag {
            tags::NUMBER_OF_STUDY_RELATED_INSTANCES if !self.faults.omits_counts => {
                study.series.concat().len().to_string()
            }
            _ => study.value(tag).to_owned(),
        };
        let returned = query.returned.iter().chain(&[tags::STUDY_INSTANCE_UID]);
        returned.map(|tag| (*tag, value(*tag))).collect()
    }

    fn is_match<'a>(&self, query: &Query, value_of: impl Fn(u32) -> &'a str) -> bool {
        query.filters.iter().all(|(tag, key)| {
            let value = value_of(*tag);
            match (key.split_once('-'), key.strip_suffix('*')) {
                _ if self.faults.ignored_key == Some(*tag) => true,
                (Some((first, last)), _) => (first..=last).contains(&value),
                (None, Some(prefix)) => value.starts_with(prefix),
                (None, None) => value == key,
            }
        })
    }

    fn rows(&self, query: &Query) -> Vec<Row> {
        let mut rows: Vec<Row> = match &query.scope {
            Scope::Series { study_uid } => self
                .instances(study_uid)
                .into_iter()
                .map(|instance| Row::from_iter([(tags::SERIES_INSTANCE_UID, instance.series_uid)]))
                .collect(),
            Scope::Instances {
                study_uid,
                series_uid,
            } => self
                .instances(study_uid)
                .into_iter()
                .filter(|instance| instance.series_uid == *series_uid)
                .filter(|instance| self.is_match(query, |_| &instance.uid))
                .map(|instance| Row::from_iter([(tags::SOP_INSTANCE_UID, instance.uid)]))
                .collect(),
            _ => self
                .studies
                .iter()
                .filter(|study| self.is_match(query, |tag| study.value(tag)))
                .map(|study| self.study_row(study, query))
                .collect(),
        };
        rows.dedup();
        rows
    }

    fn deliver(&self, request: &CopyRequest<'_>, sent: ModelInstance, delivery: &mut Delivery) {
        let instance = Instance {
            series_uid: sent.series_uid,
            sop_class: String::new(),
        };
        delivery.sent.insert(sent.uid.clone(), instance.clone());
        if sent.behavior == Behavior::Corrupt {
            delivery
                .failures
                .insert(sent.uid, Reason::Invalid.with_detail("truncated"));
        } else if sent.behavior != Behavior::Discarded && !request.destination.contains(&sent.uid) {
            let mut stored = self.stored.borrow_mut();
            let study = stored.entry(request.study.uid.clone()).or_default();
            let previous = study.insert(sent.uid, instance);
            assert!(previous.is_none(), "an instance was stored twice");
        }
    }
}

impl Finder for Model {
    async fn query(&self, query: &Query) -> Result<Matches, Error> {
        let has_key = |key: u32| query.filters.iter().any(|(tag, _)| *tag == key);
        let is_search = query.scope == Scope::Studies && !has_key(tags::STUDY_INSTANCE_UID);
        if is_search {
            self.step(&self.search_count).await?;
        } else {
            self.step(&self.step_count).await?;
        }
        let is_returned = |key| query.returned.contains(&key);
        if self.faults.failing_key.is_some_and(has_key)
            || self.faults.unreadable_key.is_some_and(is_returned)
        {
            return Err(Error::Request("injected failure".to_owned()));
        }
        let mut rows = self.rows(query);
        let limit = self.faults.limit.unwrap_or(usize::MAX);
        if is_search && self.faults.rejects_large_searches && rows.len() > limit {
            return Err(Error::Request("too many matches".to_owned()));
        }
        let is_truncated = self.faults.reports_truncation && rows.len() > limit;
        rows.truncate(limit);
        let mut repeated_rows = Vec::new();
        if query.scope == Scope::Studies && !is_search && !rows.is_empty() {
            repeated_rows = rows.split_off(1);
        }
        Ok(Matches {
            rows,
            repeated_rows,
            is_truncated,
            ..Matches::default()
        })
    }
}

impl Archives for Model {
    async fn search(
        &self,
        dates: Option<DateRange>,
        found: StudySink<'_>,
    ) -> Result<Vec<SearchGap>, Error> {
        search(self, &pacer(), dates, found).await
    }

    async fn find_study(&self, study_uid: &str) -> Result<Option<Study>, Error> {
        remote::find_study(self, study_uid).await
    }

    async fn list_source(&self, study_uid: &str, known: &Instances) -> Result<Listing, Error> {
        Ok(remote::list(self, study_uid, known)
            .await?
            .unwrap_or_default())
    }

    async fn list_destination(
        &self,
        study_uid: &str,
        _expected: &Instances,
    ) -> Result<Listing, Error> {
        self.step(&self.step_count).await?;
        let mut listing = Listing {
            instances: self
                .stored
                .borrow()
                .get(study_uid)
                .cloned()
                .unwrap_or_default(),
            ..Listing::default()
        };
        if let Some(study) = self.study(study_uid) {
            listing.attributes.add(|tag| match tag {
                tags::PATIENT_NAME if study.has_outdated_name => "FORMER^NAME",
                _ => study.value(tag),
            });
        }
        Ok(listing)
    }

    async fn copy(&self, request: &CopyRequest<'_>) -> Result<Delivery, Error> {
        self.copies.borrow_mut().push(request.study.uid.clone());
        let mut delivery = Delivery::default();
        for part in &request.parts {
            let mut instances = self.instances(&request.study.uid);
            instances.retain(|instance| match part {
                Part::Study => true,
                Part::Series { series_uid } => instance.series_uid == *series_uid,
                Part::Instances { instance_uids, .. } => instance_uids.contains(&instance.uid),
            });
            for instance in instances {
                self.step(&self.step_count).await?;
                let is_first = self.requested.borrow_mut().insert(instance.uid.clone());
                match instance.behavior {
                    Behavior::Dropped => {}
                    Behavior::DroppedOnce if is_first => {}
                    Behavior::Aborts => {
                        delivery.failure = Some("aborted".to_owned());
                        break;
                    }
                    Behavior::Normal
                    | Behavior::DroppedOnce
                    | Behavior::Corrupt
                    | Behavior::Discarded => {
                        self.deliver(request, instance, &mut delivery);
                    }
                }
            }
        }
        Ok(delivery)
    }
}
