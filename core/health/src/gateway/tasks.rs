//! The tasks that nodes have assigned to this gateway in their responses to heartbeats.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_model::wire::v1;
use tokio::sync::watch;

/// How long a task is kept after a node has last listed it. Its client can move to another node
/// within this time.
const LIFETIME: Duration = Duration::from_secs(15);
const TASKS_MAX: usize = 256;

/// A task to perform.
pub struct Task {
    pub request: v1::GatewayTask,
    /// Receives the progress. The channel closes when the task is canceled.
    pub result: watch::Sender<v1::GatewayTaskResult>,
}

#[derive(Default)]
pub(super) struct Tasks(BTreeMap<u64, Entry>);

struct Entry {
    /// The task, until the gateway starts it.
    waiting: Option<Task>,
    result: watch::Receiver<v1::GatewayTaskResult>,
    /// The addresses of the nodes that await the result.
    nodes: Vec<String>,
    listed_at: Duration,
}

impl Tasks {
    /// Records the tasks that the node at `address` has listed.
    pub fn update(&mut self, address: &str, listed: Vec<v1::GatewayTask>, now: Duration) {
        self.0.retain(|id, entry| {
            entry.nodes.retain(|node| node != address);
            // A task is canceled as soon as every node that has listed it has withdrawn it.
            let is_wanted = !entry.nodes.is_empty() || listed.iter().any(|task| task.id == *id);
            (is_wanted || entry.result.borrow().finished) && now < entry.listed_at + LIFETIME
        });
        for request in listed {
            if self.0.len() >= TASKS_MAX && !self.0.contains_key(&request.id) {
                continue;
            }
            let entry = self.0.entry(request.id).or_insert_with(|| {
                let (sender, result) = watch::channel(v1::GatewayTaskResult {
                    id: request.id,
                    ..Default::default()
                });
                Entry {
                    waiting: Some(Task {
                        request,
                        result: sender,
                    }),
                    result,
                    nodes: Vec::new(),
                    listed_at: now,
                }
            });
            entry.nodes.push(address.to_owned());
            entry.listed_at = now;
        }
    }

    pub fn start_next(&mut self) -> Option<Task> {
        self.0.values_mut().find_map(|entry| entry.waiting.take())
    }

    /// Returns the progress of the started tasks that the node at `address` awaits.
    pub fn results_for(&self, address: &str) -> Vec<v1::GatewayTaskResult> {
        self.0
            .values()
            .filter(|entry| {
                entry.waiting.is_none() && entry.nodes.iter().any(|node| node == address)
            })
            .map(|entry| entry.result.borrow().clone())
            .collect()
    }
}
