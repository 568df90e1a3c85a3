//! Reports the progress of erasures.
//!
//! # Invariants
//!
//! An erasure is reported as complete only if no record of the study can be decrypted, and every
//! member has confirmed that the data is gone from all of its disks that are in service.

use std::time::{Duration, Instant};

use pacsvault_cli_args::ErasureWait;
use pacsvault_client::Client;
use pacsvault_model::{
    catalog::{Command, command::GovernanceCommand, removal::RemovalMode},
    ids::ObjectScope,
    wire::v1::{self, ErasureLocationKind, ErasureLocationState},
};
use pacsvault_ports::peer::{Class, ErrorCode};
use serde_json::{Value, json};

use crate::{
    context::Context,
    failure::Failure,
    output::{Report, eprint_line, format_table, time_text},
};

/// The interval grows with the time spent waiting, because each poll is audited.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(600);

/// Returns the studies that `commands` or their jobs erase.
pub fn erased_studies(commands: &[Command]) -> Vec<ObjectScope> {
    let erased = |step: &Command| {
        let GovernanceCommand::Remove(removal) = step.governance()? else {
            return None;
        };
        matches!(removal.mode, RemovalMode::Erase(_)).then(|| removal.study.clone())
    };
    commands
        .iter()
        .flat_map(Command::steps)
        .filter_map(erased)
        .collect()
}

/// Prints the status of studies that have just been erased. Fails if one of them is still readable,
/// but not if the nodes have yet to remove its bytes.
pub async fn report_started(
    context: &Context,
    client: &Client,
    studies: &[ObjectScope],
) -> Result<(), Failure> {
    let statuses = fetch_statuses(client, studies).await?;
    statuses.iter().for_each(|status| context.out.print(status));
    check_unreadable(&statuses)?;
    if !context.out.json && !statuses.iter().all(ErasureStatus::is_complete) {
        eprint_line(
            "The nodes remove the data from their disks in the background. To verify this, run \
             `pacsvault patient erasure-status UID`.",
        );
    }
    Ok(())
}

/// Prints the status of `studies`, after waiting for their completion if `wait` requests that.
/// Fails unless all erasures are complete.
pub async fn require_complete(
    context: &Context,
    client: &Client,
    studies: &[ObjectScope],
    wait: &ErasureWait,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut statuses = fetch_statuses(client, studies).await?;
    let mut last_progress = None;
    while wait.wait
        && check_unreadable(&statuses).is_ok()
        && wait
            .timeout
            .is_none_or(|timeout| started_at.elapsed() < timeout)
    {
        let Some(pending) = statuses.iter().find(|status| !status.is_complete()) else {
            break;
        };
        let swept_count = pending.count(ErasureLocationState::Swept);
        let progress = (pending.study.clone(), swept_count);
        if !context.out.json && last_progress.as_ref() != Some(&progress) {
            eprint_line(pending.progress());
            last_progress = Some(progress);
        }
        let interval = (started_at.elapsed() / 100).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        tokio::time::sleep(interval).await;
        for status in statuses.iter_mut().filter(|status| !status.is_complete()) {
            match client.governance().verify_erasure(&status.study).await {
                Ok(response) => status.response = response,
                // A sweep can take long enough to overlap with a restart or an election.
                Err(error) if error.class == Class::Retry => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    statuses.iter().for_each(|status| context.out.print(status));
    check_unreadable(&statuses)?;
    if statuses.iter().all(ErasureStatus::is_complete) {
        return Ok(());
    }
    Err(Failure::new(
        ErrorCode::ErasureIncomplete,
        "the erasure is still in progress: the data may remain in the locations that are listed as \
         pending",
    )
    .with_hint("start any stopped nodes, and run `pacsvault patient erasure-status UID --wait`"))
}

async fn fetch_statuses(
    client: &Client,
    studies: &[ObjectScope],
) -> Result<Vec<ErasureStatus>, Failure> {
    let mut statuses = Vec::new();
    for study in studies.iter().map(ObjectScope::to_string) {
        let response = client.governance().verify_erasure(&study).await?;
        if response.records == 0 && response.erased_millis.is_none() {
            return Err(Failure::new(
                ErrorCode::NotFound,
                format!(
                    "cannot report on the erasure of {study}: the catalog has no record of this study"
                ),
            ));
        }
        statuses.push(ErasureStatus { study, response });
    }
    Ok(statuses)
}

fn check_unreadable(statuses: &[ErasureStatus]) -> Result<(), Failure> {
    let Some(readable) = statuses.iter().find(|status| !status.is_unreadable()) else {
        return Ok(());
    };
    Err(Failure::new(
        ErrorCode::ErasureIncomplete,
        format!(
            "study {} has not been erased, or has received data since its erasure",
            readable.study
        ),
    )
    .with_hint("erase it with `pacsvault patient erase --study UID --yes`"))
}

/// The status of the erasure of one study.
struct ErasureStatus {
    study: String,
    response: v1::VerifyErasureResponse,
}

impl ErasureStatus {
    fn is_unreadable(&self) -> bool {
        self.response.erased_millis.is_some() && self.response.decryptable == 0
    }

    fn is_complete(&self) -> bool {
        self.is_unreadable()
            && self.count(ErasureLocationState::Pending) == 0
            && self.count(ErasureLocationState::Swept) > 0
    }

    fn count(&self, state: ErasureLocationState) -> usize {
        let locations = self.response.locations.iter();
        locations
            .filter(|location| location.state() == state)
            .count()
    }

    fn state_name(&self) -> &'static str {
        if self.is_complete() {
            "complete"
        } else if self.is_unreadable() {
            "in-progress"
        } else {
            "not-erased"
        }
    }

    /// Returns when the last data that a recovery window keeps will be gone.
    fn expected_gone_at(&self) -> Option<String> {
        let locations = self.response.locations.iter();
        let times = locations.filter_map(|location| location.expected_gone_millis);
        times.max().map(time_text)
    }

    fn progress(&self) -> String {
        let swept = self.count(ErasureLocationState::Swept);
        let total = swept + self.count(ErasureLocationState::Pending);
        let forecast = self.expected_gone_at().map(|time| {
            format!(" If all nodes keep running, the rest will be removed at about {time}.")
        });
        format!(
            "Erasure of {} is in progress: the study is unreadable, and its data is gone from \
             {swept} of {total} locations.{}",
            self.study,
            forecast.unwrap_or_default()
        )
    }
}

fn kind_name(kind: ErasureLocationKind) -> &'static str {
    match kind {
        ErasureLocationKind::Unspecified => "unknown",
        ErasureLocationKind::Node => "node",
        ErasureLocationKind::Catalog => "catalog",
        ErasureLocationKind::History => "history",
        ErasureLocationKind::Search => "search",
        ErasureLocationKind::Cache => "cache",
        ErasureLocationKind::Volume => "volume",
        ErasureLocationKind::Backup => "backup",
        ErasureLocationKind::Media => "media",
    }
}

fn state_name(state: ErasureLocationState) -> &'static str {
    match state {
        ErasureLocationState::Pending => "pending",
        ErasureLocationState::Swept => "swept",
        ErasureLocationState::External => "external",
    }
}

impl Report for ErasureStatus {
    fn json(&self) -> Value {
        let location_json = |location: &v1::ErasureLocation| {
            json!({
                "kind": kind_name(location.kind()),
                "node": location.node,
                "name": location.name,
                "state": state_name(location.state()),
                "detail": location.detail,
            })
        };
        json!({
            "study": self.study,
            "state": self.state_name(),
            "erased_at": self.response.erased_millis.map(time_text),
            "expected_gone_at": self.expected_gone_at(),
            "records": self.response.records,
            "decryptable_records": self.response.decryptable,
            "locations": Vec::from_iter(self.response.locations.iter().map(location_json)),
        })
    }

    fn text(&self) -> String {
        let study = &self.study;
        if !self.is_unreadable() {
            return format!(
                "Study {study} is NOT ERASED: {} of {} records can be decrypted.",
                self.response.decryptable, self.response.records
            );
        }
        let summary = match (
            self.is_complete(),
            self.count(ErasureLocationState::External),
        ) {
            (false, _) => self.progress(),
            (true, 0) => format!("Erasure of {study} is complete on all nodes."),
            (true, _) => format!(
                "Erasure of {study} is complete on all disks in service. Copies may remain in these \
                 external locations:"
            ),
        };
        let remaining = self.response.locations.iter();
        let rows: Vec<Vec<String>> = remaining
            .filter(|location| location.state() != ErasureLocationState::Swept)
            .map(|location| {
                vec![
                    location.node.clone(),
                    kind_name(location.kind()).to_owned(),
                    location.name.clone(),
                    state_name(location.state()).to_owned(),
                    location.detail.clone(),
                ]
            })
            .collect();
        if rows.is_empty() {
            return summary;
        }
        let table = format_table(&["NODE", "KIND", "NAME", "STATE", "DETAIL"], &rows);
        format!("{summary}\n{table}")
    }
}
