//! The content of the ledger, indexed for the checker and the actors.
//!
//! A request is appended before it is sent, and its response after it has arrived. The order of the
//! ledger is therefore consistent with real time, also across processes. Checks of the data use
//! that order and do not depend on a clock.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::Serialize;

use crate::record::{
    Entry, Finding, HealthSample, Mark, Operation, Outcome, Patient, Record, Study, Verification,
};

/// The number of records that precede a record in the ledger.
pub type Position = usize;
/// An index into [`History::requests`].
type RequestIndex = usize;

#[derive(Default)]
pub struct History {
    pub test_id: String,
    /// The position of the next record.
    pub position: Position,
    pub span: Span,
    pub omitted: BTreeSet<String>,
    pub studies: Vec<Study>,
    pub requests: Vec<Request>,
    pub findings: Vec<Timed<Finding>>,
    pub health: Vec<Timed<HealthSample>>,
    pub verifications: Vec<Verification>,
    pub marks: Vec<MarkedInterval>,
    pub acknowledged_instances: usize,
    pub acknowledged_bytes: usize,
    run_count: usize,
    unanswered: HashMap<String, RequestIndex>,
    /// The instances by Study Instance UID and SOP Instance UID.
    instances: HashMap<String, BTreeMap<String, SentInstance>>,
    /// The updates and merges that affect the studies that were stored with each patient ID.
    changes: HashMap<String, Vec<(RequestIndex, Patient)>>,
    /// The IDs that were merged into each patient ID. The workload creates no longer chains.
    merged: HashMap<String, Vec<String>>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Span {
    pub start_ms: u64,
    pub end_ms: u64,
}

#[derive(Debug, Clone, Serialize)]
pub struct Timed<T> {
    pub at_ms: u64,
    #[serde(flatten)]
    pub value: T,
}

pub struct MarkedInterval {
    pub mark: Mark,
    start_ms: u64,
    pub end_ms: Option<u64>,
}

pub struct Request {
    pub site: String,
    pub operation: Operation,
    pub run: usize,
    pub position: Position,
    pub response: Option<Response>,
}

pub struct Response {
    pub position: Position,
    pub span: Span,
    pub outcome: Outcome,
}

pub struct SentInstance {
    pub digest: String,
    pub store: RequestIndex,
    pub rejection: Option<RequestIndex>,
}

impl History {
    pub fn apply(&mut self, entry: Entry) {
        let at_ms = entry.at_ms;
        if self.position == 0 {
            self.span.start_ms = at_ms;
        }
        self.span.end_ms = self.span.end_ms.max(at_ms);
        match entry.record {
            Record::Test { test_id } => self.test_id = test_id,
            Record::Run { omitted, .. } => {
                self.run_count += 1;
                self.omitted.extend(omitted);
            }
            Record::Study(study) => self.studies.push(study),
            Record::Request {
                id,
                site,
                operation,
            } => {
                self.index_operation(&operation);
                self.unanswered.insert(id, self.requests.len());
                self.requests.push(Request {
                    site,
                    operation,
                    run: self.run_count,
                    position: self.position,
                    response: None,
                });
            }
            Record::Response {
                id,
                duration_ms,
                outcome,
                ..
            } => self.answer(&id, Span::ending_at(at_ms, duration_ms), outcome),
            Record::Finding(value) => self.findings.push(Timed { at_ms, value }),
            Record::Health(value) => self.health.push(Timed { at_ms, value }),
            Record::Mark(mark) => self.marks.push(MarkedInterval {
                mark,
                start_ms: at_ms,
                end_ms: None,
            }),
            Record::MarkEnd { text } => {
                if let Some(index) = self.open_mark(&text) {
                    self.marks[index].end_ms = Some(at_ms);
                }
            }
            Record::Verification(verification) => self.verifications.push(verification),
        }
        self.position += 1;
    }

    /// Returns the index of the oldest interval with this text that has not ended.
    pub fn open_mark(&self, text: &str) -> Option<usize> {
        self.marks
            .iter()
            .position(|interval| interval.end_ms.is_none() && interval.mark.text == text)
    }

    /// Returns the marks. One that has not ended lasts until the end of the ledger.
    pub fn marked_spans(&self) -> impl Iterator<Item = (&Mark, Span)> {
        self.marks.iter().map(|interval| {
            let end_ms = interval.end_ms.unwrap_or(self.span.end_ms);
            (&interval.mark, Span::new(interval.start_ms, end_ms))
        })
    }

    pub fn answered(&self) -> impl Iterator<Item = (&Request, &Response)> {
        self.requests
            .iter()
            .filter_map(|request| Some((request, request.response.as_ref()?)))
    }

    pub fn succeeded_before(&self, request: RequestIndex, position: Position) -> bool {
        let response = self.requests[request].response.as_ref();
        response
            .is_some_and(|response| response.outcome == Outcome::Ok && response.position < position)
    }

    /// Returns the time at which the first instance of a study was sent.
    pub fn first_store_ms(&self, study_uid: &str) -> Option<u64> {
        let instances = self.instances.get(study_uid)?.values();
        let responses = instances.filter_map(|sent| self.requests[sent.store].response.as_ref());
        responses.map(|response| response.span.start_ms).min()
    }

    pub fn instance(&self, study: &Study, uid: &str) -> Option<&SentInstance> {
        self.instances.get(&study.uid)?.get(uid)
    }

    /// Returns the instances that a read must return if it began at `position` and has just ended.
    pub fn required_instances(&self, study: &Study, position: Position) -> Vec<&String> {
        let instances = self.instances.get(&study.uid).into_iter().flatten();
        instances
            .filter(|(_, sent)| {
                sent.rejection.is_none() && self.succeeded_before(sent.store, position)
            })
            .map(|(uid, _)| uid)
            .collect()
    }

    /// Returns whether a gateway acknowledged an instance after `since_ms`, and no storage commitment had
    /// confirmed its study before `position`.
    pub fn was_arriving(
        &self,
        study: &Study,
        uid: &str,
        since_ms: u64,
        position: Position,
    ) -> bool {
        let Some(sent) = self.instance(study, uid) else {
            return false;
        };
        let store = &self.requests[sent.store];
        let is_commitment = |(index, request): (usize, &Request)| {
            matches!(&request.operation, Operation::Commit { study: uid } if *uid == study.uid)
                && self.succeeded_before(index, position)
        };
        matches!(store.operation, Operation::Store(_))
            && (store.response.as_ref()).is_some_and(|response| response.span.end_ms > since_ms)
            && !self
                .requests
                .iter()
                .enumerate()
                .skip(sent.store)
                .any(is_commitment)
    }

    /// Returns the studies that have an acknowledged instance, starting with the newest.
    pub fn stored_studies(&self) -> impl Iterator<Item = &Study> {
        self.studies.iter().rev().filter(|study| {
            let mut instances = self.instances.get(&study.uid).into_iter().flatten();
            instances.any(|(_, sent)| self.succeeded_before(sent.store, self.position))
        })
    }

    /// Returns each update and merge that affects a study, with the resulting patient.
    pub fn patient_changes(&self, study: &Study) -> &[(RequestIndex, Patient)] {
        self.changes
            .get(&study.patient.id)
            .map_or(&[], Vec::as_slice)
    }

    /// Returns the current patient of a study, unless the outcome of a change is unknown.
    ///
    /// Only such a patient is changed again, so the changes of a patient have a known order.
    pub fn settled_patient<'a>(&'a self, study: &'a Study) -> Option<&'a Patient> {
        match self.patient_changes(study).last() {
            Some((request, patient)) => self
                .succeeded_before(*request, self.position)
                .then_some(patient),
            None => Some(&study.patient),
        }
    }

    pub fn change_count(&self, patient: &Patient) -> usize {
        self.changes.get(&patient.id).map_or(0, Vec::len)
    }

    pub fn is_merge_target(&self, patient: &Patient) -> bool {
        self.merged.contains_key(&patient.id)
    }

    fn answer(&mut self, id: &str, span: Span, outcome: Outcome) {
        let Some(index) = self.unanswered.remove(id) else {
            return;
        };
        let request = &mut self.requests[index];
        if let Operation::Store(new) | Operation::GrpcStore(new) = &request.operation
            && outcome == Outcome::Ok
        {
            self.acknowledged_instances += 1;
            self.acknowledged_bytes += new.size_bytes;
        }
        request.response = Some(Response {
            position: self.position,
            span,
            outcome,
        });
    }

    fn index_operation(&mut self, operation: &Operation) {
        let index = self.requests.len();
        match operation {
            Operation::Store(new) | Operation::GrpcStore(new) => {
                let sent = SentInstance {
                    digest: new.digest.clone(),
                    store: index,
                    rejection: None,
                };
                let instances = self.instances.entry(new.study.clone()).or_default();
                instances.insert(new.instance.clone(), sent);
            }
            Operation::Reject { study, instance } => {
                let instances = self.instances.entry(study.clone()).or_default();
                if let Some(sent) = instances.get_mut(instance) {
                    sent.rejection = Some(index);
                }
            }
            Operation::Update { patient } => self.index_change(index, patient),
            Operation::Merge { source, patient } => {
                let sources = self.merged.entry(patient.id.clone()).or_default();
                sources.push(source.clone());
                self.index_change(index, patient);
            }
            Operation::Resend { .. }
            | Operation::ResendRejected { .. }
            | Operation::Commit { .. }
            | Operation::Find
            | Operation::Retrieve { .. }
            | Operation::GrpcRetrieve { .. }
            | Operation::S3Put { .. }
            | Operation::S3Get { .. } => {}
        }
    }

    fn index_change(&mut self, request: RequestIndex, patient: &Patient) {
        let sources = self.merged.get(&patient.id).into_iter().flatten();
        for id in sources.chain([&patient.id]) {
            let changes = self.changes.entry(id.clone()).or_default();
            changes.push((request, patient.clone()));
        }
    }
}

impl Span {
    pub fn new(start_ms: u64, end_ms: u64) -> Self {
        Self { start_ms, end_ms }
    }

    pub fn ending_at(end_ms: u64, duration_ms: u64) -> Self {
        Self::new(end_ms.saturating_sub(duration_ms), end_ms)
    }

    pub fn duration_ms(self) -> u64 {
        self.end_ms.saturating_sub(self.start_ms)
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.start_ms <= other.end_ms && other.start_ms <= self.end_ms
    }

    /// Returns the parts of this span that are outside all `holes`.
    pub fn without(self, holes: &[Self]) -> Vec<Self> {
        let mut parts = vec![self];
        for hole in holes.iter().filter(|hole| hole.overlaps(self)) {
            let split = |part: Self| {
                let before = Self::new(part.start_ms, part.end_ms.min(hole.start_ms));
                let after = Self::new(part.start_ms.max(hole.end_ms), part.end_ms);
                [before, after]
            };
            parts = parts.into_iter().flat_map(split).collect();
            parts.retain(|part| part.duration_ms() > 0);
        }
        parts
    }
}
