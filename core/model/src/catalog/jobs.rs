//! The names of the kinds and states of jobs, as they appear in the audit log and in reports.

use crate::encoding::v1::{JobKind, JobState};

/// Precedes the ID of the job on whose behalf a node writes.
pub const JOB_PREFIX: &str = "job/";

/// Returns the name of `kind`, such as `key-rotation`.
pub fn kind_name(kind: JobKind) -> String {
    short_name(kind.as_str_name(), "JOB_KIND_")
}

/// Returns the name of `state`, such as `running`.
pub fn state_name(state: JobState) -> String {
    short_name(state.as_str_name(), "JOB_STATE_")
}

fn short_name(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix)
        .replace('_', "-")
        .to_lowercase()
}
