//! Property tests that compare the checker with an exhaustive search of all orders on short
//! histories.

use std::collections::BTreeSet;

use pacsvault_checker::{Call, CallResult, History, Operation, check, check_with_limit};
use proptest::prelude::*;

/// A naive model of an object: the content of each version and whether it is live.
type Object = Vec<(String, bool)>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Progress {
    Pending,
    /// A delete-all (a delete that specifies no version) has looked up the index of the newest live
    /// version, but has not deleted anything yet.
    LookedUp(usize),
    Complete,
}

fn newest(object: &Object) -> Option<usize> {
    object.iter().rposition(|(_, live)| *live)
}

/// Returns every possible next step of `operation`, as the resulting object and the operation's
/// progress.
fn possible_steps(
    operation: &Operation,
    object: &Object,
    progress: Progress,
) -> Vec<(Object, Progress)> {
    let version_at = |index: usize| u32::try_from(index + 1).expect("the version fits in u32");
    let live = |version: u32| {
        object
            .get(version as usize - 1)
            .is_some_and(|(_, live)| *live)
    };
    let with_deleted = |through: usize, single_index: Option<usize>| {
        let mut after = object.clone();
        let is_deleted = |index: usize| {
            single_index.map_or(index <= through, |single_index| single_index == index)
        };
        after
            .iter_mut()
            .enumerate()
            .filter(|(index, _)| is_deleted(*index))
            .for_each(|(_, item)| item.1 = false);
        after
    };
    let unchanged = || vec![(object.clone(), Progress::Complete)];
    match (&operation.call, &operation.result) {
        (_, CallResult::Rejected) => unchanged(),
        (
            Call::Put {
                write_id, content, ..
            },
            result,
        ) => {
            let mut after = object.clone();
            after.push((content.clone(), true));
            match result {
                CallResult::Stored {
                    version,
                    write_id: record_write_id,
                    ..
                } if Some(record_write_id) == write_id.as_ref() => {
                    if *version == version_at(object.len()) {
                        vec![(after, Progress::Complete)]
                    } else {
                        Vec::new()
                    }
                }
                CallResult::Stored { version, .. } => {
                    let is_valid = newest(object).is_some_and(|index| {
                        version_at(index) == *version && object[index].0 == *content
                    });
                    if is_valid { unchanged() } else { Vec::new() }
                }
                _ => vec![(after, Progress::Complete)],
            }
        }
        (Call::Get { version: None, .. } | Call::Delete { version: None }, CallResult::Missing) => {
            if newest(object).is_none() {
                unchanged()
            } else {
                Vec::new()
            }
        }
        (
            Call::Get {
                version: Some(version),
                ..
            },
            CallResult::Missing,
        ) => {
            if live(*version) {
                Vec::new()
            } else {
                unchanged()
            }
        }
        (
            Call::Get {
                version: requested, ..
            },
            CallResult::Found { version, content },
        ) => {
            let index = *version as usize - 1;
            let exists = live(*version) && object[index].0 == *content;
            let is_valid = exists && (requested.is_some() || newest(object) == Some(index));
            if is_valid { unchanged() } else { Vec::new() }
        }
        (
            Call::Delete {
                version: Some(version),
            },
            result,
        ) => {
            let index = *version as usize - 1;
            let exists = object.len() >= *version as usize;
            let is_valid = match result {
                CallResult::Deleted { versions } => {
                    exists && (versions.is_empty() || live(*version))
                }
                CallResult::Missing => !exists,
                _ => exists,
            };
            if is_valid {
                vec![(with_deleted(0, Some(index)), Progress::Complete)]
            } else {
                Vec::new()
            }
        }
        (Call::Delete { version: None }, result) => match progress {
            Progress::LookedUp(through) => {
                let deleted: Vec<u32> = (0..=through)
                    .filter(|index| object[*index].1)
                    .map(version_at)
                    .collect();
                let is_valid = match result {
                    CallResult::Deleted { versions } => versions.is_empty() || *versions == deleted,
                    _ => true,
                };
                if is_valid {
                    vec![(with_deleted(through, None), Progress::Complete)]
                } else {
                    Vec::new()
                }
            }
            _ => match newest(object) {
                Some(index) => vec![(object.clone(), Progress::LookedUp(index))],
                None if *result
                    == (CallResult::Deleted {
                        versions: Vec::new(),
                    }) =>
                {
                    unchanged()
                }
                None => Vec::new(),
            },
        },
        _ => Vec::new(),
    }
}

type VisitedStates = BTreeSet<(Object, Vec<Progress>)>;

/// Returns whether the remaining operations have a valid order, by trying every possible next step.
fn has_order(
    operations: &[Operation],
    object: &Object,
    progress: &[Progress],
    visited: &mut VisitedStates,
) -> bool {
    if !visited.insert((object.clone(), progress.to_vec())) {
        return false;
    }
    let is_outstanding = |index: usize| {
        operations[index].has_definite_result() && progress[index] != Progress::Complete
    };
    if !(0..operations.len()).any(is_outstanding) {
        return true;
    }
    for index in (0..operations.len()).filter(|index| progress[*index] != Progress::Complete) {
        let operation = &operations[index];
        // Every operation that returned before this one started must already have taken effect.
        let must_precede = |other: usize| {
            is_outstanding(other)
                && operations[other]
                    .ended
                    .is_some_and(|ended| ended < operation.started)
        };
        // A delete-all cannot perform its lookup after it has ended.
        let performs_lookup = operation.call == Call::Delete { version: None }
            && progress[index] == Progress::Pending;
        let started_after_end = |other: usize| {
            progress[other] != Progress::Pending
                && operation
                    .ended
                    .is_some_and(|ended| ended < operations[other].started)
        };
        if (0..operations.len())
            .any(|other| must_precede(other) || (performs_lookup && started_after_end(other)))
        {
            continue;
        }
        for (after, advanced) in possible_steps(operation, object, progress[index]) {
            let mut next_progress = progress.to_vec();
            next_progress[index] = advanced;
            if has_order(operations, &after, &next_progress, visited) {
                return true;
            }
        }
    }
    false
}

/// The random inputs from which `build_operation` builds an operation.
#[derive(Debug, Clone, Copy)]
struct OperationInputs {
    started: u64,
    duration: Option<u64>,
    /// A number in `0..100` that selects the request.
    call_roll: u8,
    version: u8,
    /// A number in `0..100` that selects the result.
    result_roll: u8,
}

fn operation_inputs() -> impl Strategy<Value = OperationInputs> {
    (
        0_u64..12,
        prop::option::weighted(0.97, 0_u64..8),
        0_u8..100,
        1_u8..5,
        0_u8..100,
    )
        .prop_map(
            |(started, duration, call_roll, version, result_roll)| OperationInputs {
                started,
                duration,
                call_roll,
                version,
                result_roll,
            },
        )
}

/// Builds an operation from random inputs. Its result may or may not be consistent with the rest of
/// the history.
fn build_operation(number: u64, inputs: OperationInputs) -> Operation {
    let OperationInputs {
        started,
        duration,
        call_roll,
        version,
        result_roll,
    } = inputs;
    let version = u32::from(version);
    let ended = duration.map(|duration| started + duration);
    let content = |version: u32| format!("c{}", version % 3);
    let (call, result) = match call_roll {
        0..45 => {
            let write_id = format!("a{number}");
            let result = match result_roll {
                0..55 => CallResult::Stored {
                    version,
                    write_id: write_id.clone(),
                    created: true,
                },
                55..65 => CallResult::Stored {
                    version,
                    write_id: format!("a{}", number % 3),
                    created: false,
                },
                65..70 => CallResult::Rejected,
                _ => CallResult::Unknown,
            };
            (
                Call::Put {
                    write_id: Some(write_id),
                    content: content(version),
                    size_bytes: 1,
                },
                result,
            )
        }
        45..75 => {
            let result = match result_roll {
                0..70 => CallResult::Found {
                    version,
                    content: content(version),
                },
                _ => CallResult::Missing,
            };
            let requested = (result_roll % 4 == 0).then_some(version);
            (
                Call::Get {
                    version: requested,
                    linearizable: true,
                },
                result,
            )
        }
        _ => {
            let requested = (result_roll % 2 == 0).then_some(version);
            let result = match result_roll {
                0..35 => CallResult::Deleted {
                    versions: vec![version],
                },
                35..45 => CallResult::Deleted {
                    versions: if requested.is_none() {
                        (1..=version).collect()
                    } else {
                        Vec::new()
                    },
                },
                45..55 => CallResult::Deleted {
                    versions: Vec::new(),
                },
                55..60 => CallResult::Missing,
                60..65 => CallResult::Rejected,
                _ => CallResult::Unknown,
            };
            (Call::Delete { version: requested }, result)
        }
    };
    let ended = if result == CallResult::Unknown {
        ended
    } else {
        ended.or(Some(started + 3))
    };
    Operation {
        number,
        session: 1,
        key: "k".to_owned(),
        call,
        started,
        ended,
        result,
    }
}

/// Returns whether every returned write ID belongs to a put. Any other ID represents a re-encoding,
/// which the naive model does not support.
fn all_write_ids_known(operations: &[Operation]) -> bool {
    let puts: BTreeSet<String> = operations.iter().filter_map(supplied_write_id).collect();
    operations.iter().all(|operation| match &operation.result {
        CallResult::Stored { write_id, .. } => puts.contains(write_id),
        _ => true,
    })
}

fn supplied_write_id(operation: &Operation) -> Option<String> {
    match &operation.call {
        Call::Put { write_id, .. } => write_id.clone(),
        _ => None,
    }
}

/// Returns whether the receipts (the results of successful puts) map versions to write IDs
/// one-to-one. The naive model does not check this.
fn receipts_agree(operations: &[Operation]) -> bool {
    let mut write_id_by_version = std::collections::BTreeMap::new();
    let mut version_by_write_id = std::collections::BTreeMap::new();
    operations.iter().all(|operation| match &operation.result {
        CallResult::Stored {
            version, write_id, ..
        } => {
            *write_id_by_version.entry(version).or_insert(write_id) == write_id
                && *version_by_write_id.entry(write_id).or_insert(version) == version
        }
        _ => true,
    })
}

/// Returns whether each receipt refers to a put that itself returned the same version and write ID.
fn receipts_match_their_puts(operations: &[Operation]) -> bool {
    let find = |write_id: &str| {
        operations
            .iter()
            .find(|operation| supplied_write_id(operation).as_deref() == Some(write_id))
    };
    operations.iter().all(|operation| match &operation.result {
        CallResult::Stored {
            version,
            write_id: record_write_id,
            ..
        } => find(record_write_id).is_some_and(|put| match &put.result {
            CallResult::Stored {
                version: own_version,
                write_id: own_write_id,
                ..
            } => own_version == version && own_write_id == record_write_id,
            _ => false,
        }),
        _ => true,
    })
}

fn compare_with_exhaustive_search(operations: Vec<Operation>) -> Result<(), TestCaseError> {
    let history = History { operations };
    prop_assume!(
        history.validation_errors().is_empty() && all_write_ids_known(&history.operations)
    );
    prop_assume!(
        receipts_agree(&history.operations) && receipts_match_their_puts(&history.operations)
    );
    let progress = vec![Progress::Pending; history.operations.len()];
    let is_linearizable = has_order(
        &history.operations,
        &Vec::new(),
        &progress,
        &mut VisitedStates::new(),
    );
    let verdict = check(&history);
    prop_assert!(verdict.undecided.is_empty());
    let messages: Vec<String> = verdict.violations.iter().map(ToString::to_string).collect();
    let lines: Vec<String> = history.operations.iter().map(ToString::to_string).collect();
    prop_assert_eq!(
        is_linearizable,
        messages.is_empty(),
        "{:#?}\n{:#?}",
        lines,
        messages
    );
    Ok(())
}

/// A linear congruential generator for building histories.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// An operation of a generated history: its request, the times of its steps, and the results that
/// executing the steps produces.
struct PlannedOperation {
    call: Call,
    span: (u64, u64),
    steps: Vec<u64>,
    lookup_result: Option<usize>,
    result: CallResult,
}

fn plan_operation(number: u64, rng: &mut Lcg) -> PlannedOperation {
    let requested = rng
        .chance(40)
        .then(|| u32::try_from(rng.below(3)).expect("the version fits in u32") + 1);
    let content = format!("c{}", rng.below(3));
    let call = match rng.below(100) {
        0..50 => Call::Put {
            write_id: Some(format!("a{number}")),
            content,
            size_bytes: 1,
        },
        50..70 => Call::Get {
            version: requested,
            linearizable: true,
        },
        _ => Call::Delete { version: requested },
    };
    let started = rng.below(60);
    let duration = rng.below(30);
    let mut steps: Vec<u64> = (0..2).map(|_| started + rng.below(duration + 1)).collect();
    steps.sort_unstable();
    if call != (Call::Delete { version: None }) {
        steps.truncate(1);
    }
    PlannedOperation {
        call,
        span: (started, started + duration),
        steps,
        lookup_result: None,
        result: CallResult::Unknown,
    }
}

/// Executes the next step of `planned`. If `deduplicates` is set, a put with the same content as
/// the newest live version returns that version instead of creating one.
fn execute_step(
    planned: &mut PlannedOperation,
    object: &mut Vec<(String, bool, String)>,
    deduplicates: bool,
) {
    let version_at = |index: usize| u32::try_from(index + 1).expect("the version fits in u32");
    let newest = object.iter().rposition(|(_, live, _)| *live);
    planned.result = match &planned.call {
        Call::Put {
            write_id, content, ..
        } => match newest.filter(|index| deduplicates && object[*index].0 == *content) {
            Some(index) => CallResult::Stored {
                version: version_at(index),
                write_id: object[index].2.clone(),
                created: false,
            },
            None => {
                let write_id = write_id.clone().expect("every planned put has a write ID");
                object.push((content.clone(), true, write_id.clone()));
                CallResult::Stored {
                    version: version_at(object.len() - 1),
                    write_id,
                    created: true,
                }
            }
        },
        Call::Get { version, .. } => {
            let index = version.map_or(newest, |version| Some(version as usize - 1));
            match index.filter(|index| object.get(*index).is_some_and(|item| item.1)) {
                Some(index) => CallResult::Found {
                    version: version_at(index),
                    content: object[index].0.clone(),
                },
                None => CallResult::Missing,
            }
        }
        Call::Delete {
            version: Some(version),
        } => match object.get_mut(*version as usize - 1) {
            Some((_, live, _)) => {
                let versions = if std::mem::take(live) {
                    vec![*version]
                } else {
                    Vec::new()
                };
                CallResult::Deleted { versions }
            }
            None => CallResult::Missing,
        },
        Call::Delete { version: None } => match planned.lookup_result {
            Some(through) => {
                let live = (0..=through)
                    .filter(|index| object[*index].1)
                    .collect::<Vec<_>>();
                live.iter().for_each(|index| object[*index].1 = false);
                CallResult::Deleted {
                    versions: live.into_iter().map(version_at).collect(),
                }
            }
            None if newest.is_none() => {
                planned.steps.clear();
                CallResult::Missing
            }
            None => {
                planned.lookup_result = newest;
                return;
            }
        },
    };
}

/// Generates a valid history by executing random operations on the model. If `corrupted` is set,
/// one result may then be altered.
fn generate_history(seed: u64, count: u64, corrupted: bool) -> Vec<Operation> {
    let mut rng = Lcg(seed);
    let mut plans: Vec<PlannedOperation> = (0..count)
        .map(|number| plan_operation(number, &mut rng))
        .collect();
    // The caller of an abandoned operation stops waiting for its result. The operation may take
    // effect later, or never.
    let abandoned: Vec<bool> = plans.iter().map(|_| rng.chance(30)).collect();
    for (planned, _) in plans
        .iter_mut()
        .zip(&abandoned)
        .filter(|(_, abandoned)| **abandoned)
    {
        let delay = rng.below(60);
        let takes_effect = !rng.chance(40);
        planned
            .steps
            .last_mut()
            .into_iter()
            .for_each(|step| *step += delay);
        if !takes_effect {
            planned.steps.pop();
        }
    }
    let mut order: Vec<(u64, usize)> = Vec::new();
    for (index, planned) in plans.iter().enumerate() {
        order.extend(planned.steps.iter().map(|step| (*step, index)));
    }
    order.sort_unstable();
    let mut object = Vec::new();
    let deduplicates = rng.chance(60);
    for (_, index) in order {
        if !plans[index].steps.is_empty() {
            execute_step(&mut plans[index], &mut object, deduplicates);
        }
    }
    let mut operations = Vec::new();
    for ((planned, abandoned), number) in plans.into_iter().zip(abandoned).zip(0..) {
        let PlannedOperation {
            call,
            span: (started, ended),
            result,
            ..
        } = planned;
        let result = if abandoned {
            CallResult::Unknown
        } else {
            result
        };
        let ended = (result != CallResult::Unknown || rng.chance(70)).then_some(ended);
        operations.push(Operation {
            number,
            session: 1,
            key: "k".to_owned(),
            call,
            started,
            ended,
            result,
        });
    }
    if corrupted {
        corrupt_one_result(&mut operations, &mut rng);
    }
    operations
}

/// Picks one random operation and tries to alter its result slightly. Some results stay unchanged,
/// and the history may remain valid.
fn corrupt_one_result(operations: &mut [Operation], rng: &mut Lcg) {
    let index =
        usize::try_from(rng.below(operations.len() as u64)).expect("the index fits in usize");
    let step = u32::try_from(rng.below(3)).expect("the step fits in u32");
    let operation = &mut operations[index];
    operation.result = match (&operation.call, operation.result.clone()) {
        (_, CallResult::Unknown) => CallResult::Rejected,
        (Call::Get { .. }, CallResult::Found { .. }) if step == 0 => CallResult::Missing,
        (Call::Get { version: None, .. }, CallResult::Found { version, content }) => {
            CallResult::Found {
                version: (version + step).saturating_sub(1).max(1),
                content,
            }
        }
        (Call::Delete { .. }, CallResult::Deleted { mut versions }) => {
            versions.pop();
            CallResult::Deleted { versions }
        }
        (
            Call::Put {
                write_id: Some(write_id),
                ..
            },
            CallResult::Stored { .. },
        ) if step == 0 => CallResult::Stored {
            version: 1,
            write_id: write_id.clone(),
            created: true,
        },
        (_, result) => result,
    };
    operation.ended = operation.ended.or(Some(operation.started + 5));
}

/// Removes the write ID from each put with a probability of `percent` percent, as if a node had
/// performed the put for the caller.
fn hide_write_ids(operations: &mut [Operation], rng: &mut Lcg, percent: u64) {
    for operation in operations {
        if let Call::Put { write_id, .. } = &mut operation.call
            && rng.chance(percent)
        {
            *write_id = None;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3_000, max_global_rejects: 2_000_000, ..ProptestConfig::default() })]

    #[test]
    fn checker_matches_exhaustive_search_on_random_histories(
        all_inputs in prop::collection::vec(operation_inputs(), 1..8),
    ) {
        let operations = all_inputs
            .into_iter()
            .zip(0..)
            .map(|(inputs, number)| build_operation(number, inputs))
            .collect();
        compare_with_exhaustive_search(operations)?;
    }

    #[test]
    fn checker_matches_exhaustive_search_on_executed_histories(
        seed: u64,
        count in 1_u64..9,
        corrupted: bool,
    ) {
        compare_with_exhaustive_search(generate_history(seed, count, corrupted))?;
    }

    /// The tests above cover puts with known write IDs. Hiding the IDs must not make a valid
    /// history fail.
    #[test]
    fn hiding_write_ids_adds_no_violations(
        seed: u64,
        count in 1_u64..9,
        corrupted: bool,
        hidden_percent in 20_u64..100,
    ) {
        let original = generate_history(seed, count, corrupted);
        let mut hidden = original.clone();
        hide_write_ids(&mut hidden, &mut Lcg(!seed), hidden_percent);
        let has_violations = |operations| !check(&History { operations }).violations.is_empty();
        prop_assert!(!has_violations(hidden.clone()) || has_violations(original), "{:#?}", hidden);
    }

    #[test]
    fn valid_history_has_no_violations(seed: u64, count in 1_u64..40, hidden_percent in 0_u64..80) {
        let mut operations = generate_history(seed, count, false);
        hide_write_ids(&mut operations, &mut Lcg(!seed), hidden_percent);
        let verdict = check_with_limit(&History { operations }, 20_000);
        let messages: Vec<String> = verdict.violations.iter().map(ToString::to_string).collect();
        prop_assert!(messages.is_empty(), "{:#?}", messages);
    }
}
