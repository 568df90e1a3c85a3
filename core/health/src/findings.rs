//! Accumulates the findings of one check, and bounds their size.

use std::cmp::Reverse;

use pacsvault_model::wire::v1::{self, HealthStatus};

use crate::{Check, ClusterEvidence};

/// The maximum number of findings that a check lists after its summary.
const DETAILS_MAX: usize = 10;
/// The maximum length of a finding, in characters.
const TEXT_CHARS_MAX: usize = 400;

/// The findings of one check. The most severe one becomes its summary.
#[derive(Debug, Default)]
pub(crate) struct Findings(Vec<Finding>);

#[derive(Debug)]
pub(crate) struct Finding {
    status: HealthStatus,
    text: String,
    next_step: Option<String>,
}

impl Finding {
    /// Replaces the default next step of the check.
    pub fn advise(&mut self, next_step: impl AsRef<str>) {
        self.next_step = Some(sentence(&bounded(next_step.as_ref())));
    }
}

impl Findings {
    /// Adds a finding. A finding with the status `Ok` qualifies the result without failing it.
    pub fn add(&mut self, status: HealthStatus, text: impl AsRef<str>) -> &mut Finding {
        let text = bounded(text.as_ref());
        self.0
            .retain(|other| other.status != status || other.text != text);
        self.0.push_mut(Finding {
            status,
            text,
            next_step: None,
        })
    }

    pub fn unknown(&mut self, text: impl AsRef<str>) {
        self.add(HealthStatus::Unknown, text);
    }

    pub fn warning(&mut self, text: impl AsRef<str>) -> &mut Finding {
        self.add(HealthStatus::Warning, text)
    }

    pub fn critical(&mut self, text: impl AsRef<str>) -> &mut Finding {
        self.add(HealthStatus::Critical, text)
    }

    /// Adds a finding that does not fail the check if `is_expected` during a maintenance window.
    pub fn add_unless_expected(
        &mut self,
        is_expected: bool,
        status: HealthStatus,
        text: impl AsRef<str>,
    ) -> &mut Finding {
        if is_expected {
            let text = format!("expected during maintenance: {}", text.as_ref());
            self.add(HealthStatus::Ok, text)
        } else {
            self.add(status, text)
        }
    }

    /// Marks the failed findings so far as expected, unless they are more severe than `limit`.
    pub fn expect_up_to(&mut self, limit: HealthStatus) {
        for Finding {
            status,
            text,
            next_step,
        } in std::mem::take(&mut self.0)
        {
            let is_expected = status != HealthStatus::Ok && status <= limit;
            self.add_unless_expected(is_expected, status, text)
                .next_step = next_step;
        }
    }

    /// Makes the result unknown unless every node that is in service has supplied evidence.
    pub fn require_nodes(&mut self, evidence: &ClusterEvidence) {
        let names: Vec<&str> = evidence
            .silent_nodes()
            .filter(|node| !evidence.is_in_maintenance(node))
            .map(|node| node.name.as_str())
            .collect();
        if !names.is_empty() {
            self.unknown(format!("there is no evidence from {}", names.join(", ")));
        }
    }

    /// Returns the leader's survey, or makes the result unknown if there is none.
    pub fn require_data<'a>(
        &mut self,
        evidence: &'a ClusterEvidence,
    ) -> Option<&'a v1::DataEvidence> {
        let data = evidence.data();
        if data.is_none() {
            self.unknown("there is no recent report from a leader");
        }
        data
    }

    pub fn into_result(mut self, check: Check) -> v1::HealthCheck {
        let spec = check.spec();
        self.0.sort_by_key(|finding| Reverse(finding.status));
        let first = self.0.first();
        let status = first.map_or(HealthStatus::Ok, |finding| finding.status);
        let summary = first.map_or_else(
            || spec.ok_summary.to_owned(),
            |finding| sentence(&finding.text),
        );
        let own_step = first.and_then(|finding| finding.next_step.as_deref());
        let mut sentences = self.0.iter().skip(1).map(|finding| {
            match finding
                .next_step
                .as_deref()
                .filter(|step| Some(*step) != own_step)
            {
                Some(step) if finding.status >= HealthStatus::Warning => {
                    format!("{} {step}", sentence(&finding.text))
                }
                Some(_) | None => sentence(&finding.text),
            }
        });
        let mut details: Vec<String> = sentences.by_ref().take(DETAILS_MAX).collect();
        let omitted_count = sentences.len();
        if omitted_count > 0 {
            details.push(format!(
                "Further findings that are not shown: {omitted_count}."
            ));
        }
        let (impact, next_step) = match status {
            HealthStatus::Ok => ("", ""),
            HealthStatus::Unspecified | HealthStatus::Unknown => (
                "A problem in this area would not be detected.",
                "Resolve the other failed checks first. If a process has just started, retry in a \
                 few seconds.",
            ),
            HealthStatus::Warning | HealthStatus::Critical => {
                (spec.impact, own_step.unwrap_or(spec.next_step))
            }
        };
        v1::HealthCheck {
            name: spec.name.to_owned(),
            status: status.into(),
            summary,
            details,
            impact: impact.to_owned(),
            next_step: next_step.to_owned(),
            runbook: spec.runbook.to_owned(),
            caused_by: String::new(),
        }
    }
}

/// Truncates `text` and replaces its control characters, because other processes supply parts of
/// it.
pub(crate) fn bounded(text: &str) -> String {
    let mut characters = text.chars().map(|character| {
        if character.is_control() {
            ' '
        } else {
            character
        }
    });
    let mut result: String = characters.by_ref().take(TEXT_CHARS_MAX).collect();
    if characters.next().is_some() {
        result.push_str("...");
    }
    result
}

/// Capitalizes `text` and ends it with a period. A finding must therefore not start with a name.
pub(crate) fn sentence(text: &str) -> String {
    let mut result = text.to_owned();
    if let Some(initial) = result.get_mut(..1) {
        initial.make_ascii_uppercase();
    }
    if !result.ends_with('.') {
        result.push('.');
    }
    result
}
