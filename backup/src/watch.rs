//! How far long work is, and what went wrong in it.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use pacsvault_model::ids::{Extent, ObjectKey};

/// Problems of which the words are kept. All are counted.
const PROBLEMS_TOLD: usize = 20;

/// A problem that did not stop the job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The complete description.
    pub message: String,
    /// The text to log instead of `message`. It is present if `message` can contain the name of a document, bucket or
    /// object, because such a name can identify a patient.
    pub redacted: Option<String>,
}

/// Shared between who works and who watches.
#[derive(Debug, Default)]
pub struct Watch {
    /// Studies and buckets to look at.
    pub total: AtomicU64,
    /// Those that were.
    pub done: AtomicU64,
    /// Versions that were read whole, with the right digest.
    pub objects: AtomicU64,
    /// Their bytes.
    pub size_bytes: AtomicU64,
    /// Asks a backup to save what it has, and to end.
    pub stop: AtomicBool,
    problems: Mutex<(u64, Vec<Problem>)>,
}

impl Watch {
    /// Returns the number of problems and the first few of them.
    pub fn problems(&self) -> (u64, Vec<Problem>) {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records a problem whose message contains no name of a document, bucket or object.
    pub fn problem(&self, message: impl ToString) {
        self.record(Problem { message: message.to_string(), redacted: None });
    }

    /// Records a problem whose message can contain such a name. `redacted` must not contain one.
    pub fn sensitive_problem(&self, message: impl ToString, redacted: impl ToString) {
        self.record(Problem { message: message.to_string(), redacted: Some(redacted.to_string()) });
    }

    /// Records a problem with one object. It is sensitive unless the object is a DICOM instance, whose key has only UIDs.
    pub fn object_problem(&self, key: &ObjectKey, message: impl ToString, summary: &str) {
        let redacted = || format!("{summary} an object in {}", redacted_name(&Extent::of(key)));
        self.record(Problem { message: message.to_string(), redacted: key.instance().is_none().then(redacted) });
    }

    fn record(&self, problem: Problem) {
        let (count, told) = &mut *self.problems.lock().unwrap_or_else(PoisonError::into_inner);
        *count += 1;
        if told.len() < PROBLEMS_TOLD {
            told.push(problem);
        }
    }

    /// Forgets the problems, before another try.
    pub(crate) fn again(&self) {
        *self.problems.lock().unwrap_or_else(PoisonError::into_inner) = Default::default();
    }

    /// Counts a version that was read whole.
    pub fn count(&self, size_bytes: u64) {
        self.objects.fetch_add(1, Relaxed);
        self.size_bytes.fetch_add(size_bytes, Relaxed);
    }
}

/// Describes a tenant, study or bucket for a log, without the name of the bucket.
pub fn redacted_name(scope: &Extent) -> String {
    match scope.bucket() {
        Some(_) => format!("a bucket of tenant {}", scope.tenant),
        None => scope.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_problems_with_named_objects_are_redacted() {
        let watch = Watch::default();
        for key in ["main/1.2/1.3/1.4", "main/1.2/@/doe.pdf", "main/@doe/report"] {
            watch.object_problem(&key.parse().expect("the key is valid"), key, "cannot read");
        }
        let problems = watch.problems().1;
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| problem.redacted.as_deref())),
            [None, Some("cannot read an object in main/1.2"), Some("cannot read an object in a bucket of tenant main")]
        );
    }
}
