//! The tasks that clients are waiting for gateways to perform.
//!
//! The cluster cannot connect to gateways, so tasks and their results travel with the heartbeats.
//! They exist only in memory, and only while their client polls. A gateway recognizes a task by its
//! ID, so the client can continue on another node.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::wire::v1;
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};
use parking_lot::{Mutex, MutexGuard};
use prost::Message;

/// How long a task outlives the last poll, and an unfinished result the last heartbeat.
const LIFETIME: Duration = Duration::from_secs(10);
const TASKS_MAX: usize = 64;
/// The limit on the results of one task, which must fit into one response.
const RESULT_BYTES_MAX: usize = 3 << 20;

#[derive(Default)]
pub struct TaskBoard(Mutex<BTreeMap<u64, Entry>>);

struct Entry {
    task: v1::GatewayTask,
    polled_at: Duration,
    /// The latest result of each gateway, and the time of its arrival.
    results: BTreeMap<String, (v1::GatewayTaskResult, Duration)>,
}

impl TaskBoard {
    /// Adds `task` if it is new, and returns its results.
    pub fn poll(
        &self,
        task: &v1::GatewayTask,
        now: Duration,
    ) -> Result<Vec<v1::GatewayTaskResult>, RequestError> {
        let mut entries = self.entries(now);
        let is_acceptable = match entries.get(&task.id) {
            Some(entry) => entry.task == *task,
            None => entries.len() < TASKS_MAX,
        };
        if !is_acceptable {
            let text = "too many gateway tasks are running; retry later";
            return Err(RequestError::new(
                Class::Exhausted,
                ErrorCode::Overloaded,
                text,
            ));
        }
        let entry = entries.entry(task.id).or_insert_with(|| Entry {
            task: task.clone(),
            polled_at: now,
            results: BTreeMap::new(),
        });
        entry.polled_at = now;
        entry
            .results
            .retain(|_, (result, received_at)| result.finished || now < *received_at + LIFETIME);
        Ok(entry
            .results
            .values()
            .map(|(result, _)| result.clone())
            .collect())
    }

    /// Cancels a task, which its gateway learns with the next heartbeat.
    pub fn withdraw(&self, id: u64, now: Duration) {
        self.entries(now).remove(&id);
    }

    /// Records the results of `gateway`, and returns the tasks that it has not finished.
    pub fn exchange(
        &self,
        gateway: &str,
        results: &[v1::GatewayTaskResult],
        now: Duration,
    ) -> Vec<v1::GatewayTask> {
        let is_open = |entry: &Entry| {
            (entry.task.gateway.is_empty() || entry.task.gateway == gateway)
                && entry
                    .results
                    .get(gateway)
                    .is_none_or(|(result, _)| !result.finished)
        };
        let mut entries = self.entries(now);
        for result in results {
            let Some(entry) = entries.get_mut(&result.id).filter(|entry| is_open(entry)) else {
                continue;
            };
            let stored_bytes: usize = entry
                .results
                .values()
                .map(|(other, _)| other.encoded_len())
                .sum();
            if stored_bytes + result.encoded_len() <= RESULT_BYTES_MAX {
                let result = v1::GatewayTaskResult {
                    gateway: gateway.to_owned(),
                    ..result.clone()
                };
                entry.results.insert(gateway.to_owned(), (result, now));
            }
        }
        entries
            .values()
            .filter(|entry| is_open(entry))
            .map(|entry| entry.task.clone())
            .collect()
    }

    fn entries(&self, now: Duration) -> MutexGuard<'_, BTreeMap<u64, Entry>> {
        let mut entries = self.0.lock();
        entries.retain(|_, entry| now < entry.polled_at + LIFETIME);
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_reaches_only_its_gateway_while_its_client_polls() -> Result<(), RequestError> {
        let board = TaskBoard::default();
        let task = v1::GatewayTask {
            gateway: "a".to_owned(),
            ..Default::default()
        };
        let finished = [v1::GatewayTaskResult {
            finished: true,
            ..Default::default()
        }];
        board.poll(&task, Duration::ZERO)?;
        assert!(board.exchange("b", &finished, Duration::ZERO).is_empty());
        assert!(board.poll(&task, Duration::ZERO)?.is_empty());
        assert_eq!(board.exchange("a", &[], Duration::ZERO).len(), 1);
        assert!(board.exchange("a", &[], LIFETIME).is_empty());

        board.poll(&task, LIFETIME)?;
        assert!(board.exchange("a", &finished, LIFETIME).is_empty());
        assert_eq!(board.poll(&task, LIFETIME)?[0].gateway, "a");
        let other_with_same_id = v1::GatewayTask::default();
        assert!(board.poll(&other_with_same_id, LIFETIME).is_err());
        Ok(())
    }
}
