//! Formats the status of automatic packing.

use pacsvault_model::{
    text::size_text,
    wire::v1::{PackingState, PackingStatus},
};
use serde_json::{Value, json};

use crate::text::{count_text, labeled, seconds_text};

pub fn json(status: &PackingStatus) -> Value {
    json!({
        "state": state_name(status.state()),
        "backlog_instances": status.backlog_instances,
        "backlog_bytes": status.backlog_bytes,
        "packs_to_rewrite": status.packs_to_rewrite,
        "packs_to_verify": status.packs_to_verify,
        "packs": status.packs,
        "packed_instances": status.packed_instances,
        "running_tasks": status.running_tasks,
        "duty_percent": status.duty_percent,
        "overdue_s": status.overdue_s,
        "blocked_reasons": status.blocked_reasons,
    })
}

/// Returns the entry for the status of the cluster: the state, the backlog and any obstacles.
pub fn summary_lines(status: &PackingStatus) -> Vec<String> {
    let state = state_name(status.state());
    let mut values = vec![format!("{state}; backlog: {}", backlog_text(status))];
    values.extend_from_slice(&status.blocked_reasons);
    labeled("packing", values)
}

/// Returns the complete status.
pub fn text_lines(status: &PackingStatus) -> Vec<String> {
    let mut lines = labeled("state", [state_name(status.state()).to_owned()]);
    lines.extend(labeled("reason", status.blocked_reasons.clone()));
    lines.extend(labeled("backlog", [backlog_text(status)]));
    if status.overdue_s > 0 {
        lines.extend(labeled("due for", [seconds_text(status.overdue_s)]));
    }
    if status.running_tasks > 0 {
        let tasks = match status.duty_percent {
            0 => status.running_tasks.to_string(),
            duty => format!("{}, at a duty cycle of {duty}%", status.running_tasks),
        };
        lines.extend(labeled("tasks", [tasks]));
    }
    let instances = count_text(status.packed_instances, "instance");
    let packs = count_text(status.packs, "pack");
    lines.extend(labeled("packed", [format!("{instances} in {packs}")]));
    lines
}

fn backlog_text(status: &PackingStatus) -> String {
    let mut parts = Vec::new();
    if status.backlog_instances > 0 {
        let instances = count_text(status.backlog_instances, "instance");
        parts.push(format!("{instances} ({})", size_text(status.backlog_bytes)));
    }
    if status.packs_to_verify > 0 {
        parts.push(format!(
            "{} to verify",
            count_text(status.packs_to_verify, "pack")
        ));
    }
    if status.packs_to_rewrite > 0 {
        parts.push(format!(
            "{} to rewrite",
            count_text(status.packs_to_rewrite, "pack")
        ));
    }
    if parts.is_empty() {
        "none".to_owned()
    } else {
        parts.join(", ")
    }
}

fn state_name(state: PackingState) -> &'static str {
    match state {
        PackingState::Unspecified => "unknown",
        PackingState::Idle => "idle",
        PackingState::Waiting => "waiting",
        PackingState::Running => "running",
        PackingState::Paused => "paused",
        PackingState::Blocked => "blocked",
        PackingState::Disabled => "disabled",
    }
}
