//! The progress of the controller's tasks, and the HTTP endpoints that report it.

use std::{collections::BTreeMap, fmt};

use axum::{Router, extract::State, http::StatusCode, routing::get};
use tokio::sync::watch;

/// One of the controller's independent responsibilities.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    Secrets,
    Cluster,
    Rollout,
}

impl Task {
    const ALL: [Self; 3] = [Self::Secrets, Self::Cluster, Self::Rollout];

    fn name(self) -> &'static str {
        match self {
            Self::Secrets => "secrets",
            Self::Cluster => "cluster",
            Self::Rollout => "rollout",
        }
    }
}

/// The result of the latest pass of a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    pub is_complete: bool,
    pub description: String,
}

impl Progress {
    pub fn complete(description: impl ToString) -> Self {
        Self {
            is_complete: true,
            description: description.to_string(),
        }
    }

    pub fn incomplete(description: impl ToString) -> Self {
        Self {
            is_complete: false,
            description: description.to_string(),
        }
    }
}

/// The status of one controller.
#[derive(Debug, Clone, Default)]
pub struct Status {
    tasks: BTreeMap<Task, Progress>,
    pub has_rollout_failed: bool,
    /// Whether the StatefulSets belong to a controller with another revision.
    pub is_superseded: bool,
}

impl Status {
    /// Records the progress of a task, and logs it if it has changed.
    pub fn record(&mut self, task: Task, progress: Progress) {
        if self.tasks.get(&task) != Some(&progress) {
            tracing::info!("{}: {}", task.name(), progress.description);
            self.tasks.insert(task, progress);
        }
    }

    fn is_ready(&self) -> bool {
        Task::ALL.iter().all(|task| {
            self.tasks
                .get(task)
                .is_some_and(|progress| progress.is_complete)
        })
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let summary = if self.is_ready() {
            "ready"
        } else {
            "not ready"
        };
        writeln!(f, "{summary}")?;
        for task in Task::ALL {
            let progress = self.tasks.get(&task);
            let description = progress.map_or("starting", |progress| &progress.description);
            writeln!(f, "{}: {description}", task.name())?;
        }
        Ok(())
    }
}

/// Returns the routes for probes and metrics.
pub fn router(status: watch::Receiver<Status>) -> Router {
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .route("/readyz", get(readiness))
        .route("/metrics", get(metrics))
        .with_state(status)
}

async fn readiness(State(status): State<watch::Receiver<Status>>) -> (StatusCode, String) {
    let status = status.borrow();
    let code = if status.is_ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (code, status.to_string())
}

async fn metrics(State(status): State<watch::Receiver<Status>>) -> String {
    let status = status.borrow();
    let gauge = |name: &str, help: &str, value: bool| {
        let value = u8::from(value);
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n")
    };
    [
        gauge(
            "pacsvault_controller_ready",
            "1 if the controller has completed all of its tasks.",
            status.is_ready(),
        ),
        gauge(
            "pacsvault_controller_rollout_failed",
            "1 if the rollout of the requested revision has failed.",
            status.has_rollout_failed,
        ),
    ]
    .concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controller_is_ready_only_while_all_tasks_are_complete() {
        let mut status = Status::default();
        for task in Task::ALL {
            assert!(!status.is_ready());
            status.record(task, Progress::complete("done"));
        }
        assert!(status.is_ready());
        status.record(Task::Secrets, Progress::incomplete("missing"));
        assert!(!status.is_ready());
    }
}
