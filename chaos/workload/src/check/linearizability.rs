//! Checks that the history of each S3 key is linearizable (Herlihy and Wing, 1990).
//!
//! Every write has a unique value and names its predecessor, so no search is needed. The writes that
//! took effect must form one chain, and each needs a moment at which it can have happened: after it
//! was sent and every read of an earlier value began, and before any response showed its effect.

use std::collections::{BTreeMap, HashMap};

use crate::{
    history::{History, Position, Request, Response, Timed},
    record::{Finding, FindingKind, Operation, Outcome},
};

/// The requests that concern each value of one key. `None` is the state before the first write.
type Register<'a> = HashMap<Option<&'a str>, Version<'a>>;

#[derive(Default)]
struct Version<'a> {
    /// The writes that tried to replace this value and were not refused, in the order of sending.
    successors: Vec<(&'a str, &'a Request)>,
    /// The position at which the last read that returned this value began.
    last_read: Position,
    /// The first response that showed that this value had been written.
    written: Option<Evidence<'a>>,
    /// The first refusal that showed that this value had been replaced.
    replaced: Option<Evidence<'a>>,
}

#[derive(Clone, Copy)]
struct Evidence<'a> {
    request: &'a Request,
    response: &'a Response,
}

/// Returns the first anomaly of each key.
pub fn check(history: &History) -> Vec<Timed<Finding>> {
    let describe = |(key, register): (&str, Register<'_>)| {
        let (evidence, anomaly) = find_anomaly(register)?;
        let value = Finding {
            site: evidence.request.site.clone(),
            kind: FindingKind::NotLinearizable,
            subject: key.to_owned(),
            detail: anomaly,
        };
        Some(Timed {
            at_ms: evidence.response.span.end_ms,
            value,
        })
    };
    registers(history)
        .into_iter()
        .filter_map(describe)
        .collect()
}

fn registers(history: &History) -> BTreeMap<&str, Register<'_>> {
    let mut registers = BTreeMap::<&str, Register<'_>>::new();
    for request in &history.requests {
        let response = request.response.as_ref();
        let evidence = response.map(|response| Evidence { request, response });
        let outcome = response.map(|response| &response.outcome);
        if let Operation::S3Put {
            key,
            expected,
            value,
        } = &request.operation
        {
            let register = registers.entry(key).or_default();
            let predecessor = register.entry(expected.as_deref()).or_default();
            if outcome == Some(&Outcome::Refused) {
                predecessor.replaced = earliest([predecessor.replaced, evidence]);
            } else {
                predecessor.successors.push((value, request));
            }
            if outcome == Some(&Outcome::Ok) {
                let version = register.entry(Some(value)).or_default();
                version.written = earliest([version.written, evidence]);
            }
        } else if let Operation::S3Get { key } = &request.operation
            && let Some(Outcome::Value(value)) = outcome
        {
            let register = registers.entry(key).or_default();
            let version = register.entry(value.as_deref()).or_default();
            version.last_read = request.position;
            version.written = earliest([version.written, evidence]);
        }
    }
    registers
}

fn find_anomaly(mut register: Register<'_>) -> Option<(Evidence<'_>, String)> {
    let mut current = None;
    let mut not_before = 0;
    while let Some(version) = register.remove(&current) {
        let written = |value| register.get(&Some(value))?.written;
        // If no successor is known to have taken effect, the earliest one best explains a refusal.
        let known = version
            .successors
            .iter()
            .find(|(value, _)| written(*value).is_some());
        let Some(&(next, write)) = known.or(version.successors.first()) else {
            if let Some(refusal) = version.replaced {
                return Some((
                    refusal,
                    "a write was refused although its condition was true".to_owned(),
                ));
            }
            break;
        };
        not_before = not_before.max(version.last_read).max(write.position);
        if let Some(effect) = earliest([written(next), version.replaced])
            && effect.response.position < not_before
        {
            let anomaly = if effect.response.position < write.position {
                format!("the write of {next} had an effect before it was sent")
            } else {
                format!("an older value was read after {next} had been written")
            };
            return Some((effect, anomaly));
        }
        current = Some(next);
    }
    let outside_chain = earliest(register.values().map(|version| version.written))?;
    let anomaly = "two writes replaced the same value, or a refused or unknown value was read";
    Some((outside_chain, anomaly.to_owned()))
}

fn earliest<'a>(
    candidates: impl IntoIterator<Item = Option<Evidence<'a>>>,
) -> Option<Evidence<'a>> {
    candidates
        .into_iter()
        .flatten()
        .min_by_key(|evidence| evidence.response.position)
}
