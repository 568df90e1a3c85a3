//! Checks the session guarantees of non-linearizable reads. These reads may be stale, but must
//! reflect the puts and deletes that were acknowledged to their own session before they started.
//!
//! # Checked properties
//!
//! - A read of the newest live version returns a version at least as new as each version that an
//!   earlier put of its session returned. A read of a specific version finds it if an earlier put
//!   of its session returned it. Neither rule applies to a version that a delete from any session
//!   may have removed.
//! - A read never returns a version whose deletion was acknowledged to its session before the read
//!   started.
//!
//! Reads need not be monotonic for the writes of other sessions, because each read can go to a
//! different replica.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    facts::Facts,
    history::{Call, CallResult, Operation},
    violation::{Violation, ViolationKind},
};

/// The puts and deletes that were acknowledged to one session for one object, by version.
#[derive(Default)]
struct SessionWrites<'a> {
    stored: BTreeMap<u32, Vec<&'a Operation>>,
    deleted: BTreeMap<u32, Vec<&'a Operation>>,
}

/// Checks the non-linearizable reads of one object.
pub(crate) fn check(facts: &Facts<'_>) -> Vec<Violation> {
    let mut sessions: BTreeMap<u64, SessionWrites<'_>> = BTreeMap::new();
    for operation in &facts.operations {
        let writes = sessions.entry(operation.session).or_default();
        match (&operation.call, &operation.result) {
            (_, CallResult::Stored { version, .. }) => {
                writes.stored.entry(*version).or_default().push(operation)
            }
            (Call::Delete { version }, CallResult::Deleted { versions }) => {
                let affected: BTreeSet<u32> = versions.iter().copied().chain(*version).collect();
                affected
                    .into_iter()
                    .for_each(|version| writes.deleted.entry(version).or_default().push(operation));
            }
            _ => {}
        }
    }
    let deletes: Vec<&Operation> = facts
        .operations
        .iter()
        .copied()
        .filter(|op| may_delete(op))
        .collect();
    let reads = facts.operations.iter().filter(|op| {
        matches!(
            op.call,
            Call::Get {
                linearizable: false,
                ..
            }
        )
    });
    reads
        .filter_map(|read| check_read(facts, read, sessions.get(&read.session)?, &deletes))
        .collect()
}

fn may_delete(operation: &Operation) -> bool {
    matches!(operation.call, Call::Delete { .. })
        && matches!(
            operation.result,
            CallResult::Deleted { .. } | CallResult::Unknown
        )
}

/// Returns whether `delete` may have deleted `version` before `read` ended.
fn may_hide(facts: &Facts<'_>, delete: &Operation, version: u32, read: &Operation) -> bool {
    let Call::Delete { version: target } = delete.call else {
        return false;
    };
    let matches_result = match &delete.result {
        // An empty list can mean that an earlier attempt of this delete removed the version.
        CallResult::Deleted { versions } => versions.is_empty() || versions.contains(&version),
        _ => true,
    };
    let may_cover_version = target.is_none_or(|target| target == version) && matches_result;
    // A delete of all versions that ended before the version's put started cannot include that
    // version. A delete of a specific version can still take effect after its caller stopped
    // waiting, but not after it returned a definite result.
    let ended_too_early = delete
        .ended
        .is_some_and(|ended| ended < facts.earliest_creation(version))
        && (target.is_none() || delete.has_definite_result());
    may_cover_version && !ended_too_early && read.ended.is_some_and(|ended| delete.started < ended)
}

/// Checks one non-linearizable read against `writes`, the acknowledged writes of its session.
/// `deletes` contains the deletes of all sessions that may have taken effect.
fn check_read(
    facts: &Facts<'_>,
    read: &Operation,
    writes: &SessionWrites<'_>,
    deletes: &[&Operation],
) -> Option<Violation> {
    let Call::Get {
        version: requested, ..
    } = read.call
    else {
        return None;
    };
    let returned = match &read.result {
        CallResult::Found { version, .. } => Some(*version),
        CallResult::Missing => None,
        _ => return None,
    };
    let ended_before_read = |op: &&&Operation| op.ended.is_some_and(|ended| ended < read.started);
    if let Some(delete) = returned.and_then(|returned| {
        writes
            .deleted
            .get(&returned)?
            .iter()
            .find(ended_before_read)
    }) {
        let message = "a session read a version that it already knew was deleted".to_owned();
        return Some(Violation::new(
            ViolationKind::ResurrectedDelete,
            facts.key,
            message,
            [read, *delete],
        ));
    }
    let is_missed = |version: u32| match requested {
        Some(requested) => requested == version && returned.is_none(),
        None => returned.is_none_or(|returned| returned < version),
    };
    let own_versions = writes
        .stored
        .range(returned.map_or(0, |returned| returned + 1)..)
        .filter(|(version, _)| is_missed(**version));
    for (version, puts) in own_versions {
        let Some(put) = puts.iter().find(ended_before_read) else {
            continue;
        };
        if !deletes
            .iter()
            .any(|delete| may_hide(facts, delete, *version, read))
        {
            let message =
                format!("a session did not find version {version}, which it had observed earlier");
            return Some(Violation::new(
                ViolationKind::ReadYourWrites,
                facts.key,
                message,
                [read, *put],
            ));
        }
    }
    None
}
