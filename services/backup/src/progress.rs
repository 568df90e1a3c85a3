//! Tracks the progress and the problems of a long-running job.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use pacsvault_model::ids::{ObjectKey, ObjectScope};
use parking_lot::Mutex;

/// The number of problems whose messages are retained. Further problems are only counted.
const RETAINED_PROBLEMS_MAX: usize = 20;

/// A problem that did not stop the job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The complete description.
    pub message: String,
    /// The text to log instead of `message`. It is present if `message` can contain the name of a
    /// document, bucket or object, because such a name can identify a patient.
    pub redacted: Option<String>,
}

/// The state that a job's worker threads share with the code that monitors it.
#[derive(Debug, Default)]
pub struct JobProgress {
    /// The number of studies and buckets to process. A backup counts objects instead.
    pub total: AtomicU64,
    /// The part of `total` that has been processed.
    pub done: AtomicU64,
    /// The number of versions that were read completely and had the correct digest.
    pub objects: AtomicU64,
    /// The total size of these versions.
    pub size_bytes: AtomicU64,
    /// The number of versions whose metadata a backup has fetched from the cluster.
    pub listed: AtomicU64,
    /// The number of current objects that a restore could not name after their keys.
    pub renamed: AtomicU64,
    /// Requests that a backup save the data that it has and stop.
    pub stop: AtomicBool,
    /// Whether a backup has found that it cannot delete from the repository.
    pub is_append_only: AtomicBool,
    /// The total number of problems, and the first `RETAINED_PROBLEMS_MAX` of them.
    problems: Mutex<(u64, Vec<Problem>)>,
}

impl JobProgress {
    /// Returns the number of problems and the first few of them.
    pub fn problems(&self) -> (u64, Vec<Problem>) {
        self.problems.lock().clone()
    }

    /// Records a problem whose message contains no name of a document, bucket or object.
    pub fn record_problem(&self, message: impl ToString) {
        self.record(Problem {
            message: message.to_string(),
            redacted: None,
        });
    }

    /// Records a problem whose message can contain the name of a document, bucket or object.
    /// `redacted` is logged instead, and must not contain any of these names.
    pub fn record_sensitive_problem(&self, message: impl ToString, redacted: impl ToString) {
        self.record(Problem {
            message: message.to_string(),
            redacted: Some(redacted.to_string()),
        });
    }

    /// Records a problem with one object. A redacted text that starts with `summary` is logged
    /// instead of `message`, unless the object is a DICOM instance, which is identified only by
    /// UIDs.
    pub fn record_object_problem(&self, key: &ObjectKey, message: impl ToString, summary: &str) {
        let redacted = || {
            format!(
                "{summary} an object in {}",
                redacted_name(&ObjectScope::containing(key))
            )
        };
        self.record(Problem {
            message: message.to_string(),
            redacted: key.instance().is_none().then(redacted),
        });
    }

    fn record(&self, problem: Problem) {
        let (count, retained) = &mut *self.problems.lock();
        *count += 1;
        if retained.len() < RETAINED_PROBLEMS_MAX {
            retained.push(problem);
        }
    }

    /// Clears the problems before a retry.
    pub(crate) fn clear_problems(&self) {
        *self.problems.lock() = Default::default();
    }

    /// Counts a version that was read completely.
    pub fn record_version(&self, size_bytes: u64) {
        self.objects.fetch_add(1, Relaxed);
        self.size_bytes.fetch_add(size_bytes, Relaxed);
    }
}

/// Describes a tenant, study or bucket for a log, without the name of the bucket.
pub fn redacted_name(scope: &ObjectScope) -> String {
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
        let progress = JobProgress::default();
        for key in ["main/1.2/1.3/1.4", "main/1.2/@/doe.pdf", "main/@doe/report"] {
            progress.record_object_problem(
                &key.parse().expect("the key is valid"),
                key,
                "cannot read",
            );
        }
        let problems = progress.problems().1;
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| problem.redacted.as_deref())),
            [
                None,
                Some("cannot read an object in main/1.2"),
                Some("cannot read an object in a bucket of tenant main")
            ]
        );
    }
}
