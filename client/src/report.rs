//! Job reports, in which the cluster stores the results of backups, restore tests and offline media
//! checks.

use pacsvault_coordinator::Coordinator;
use pacsvault_model::{
    catalog::{
        command::GovernanceCommand,
        reports::{DETAIL_BYTES_MAX, Report},
    },
    wire::v1,
};
use pacsvault_ports::peer::{RequestError, check_outcomes};

use crate::{connection::call, governance::invalid_argument};

/// Submits and summarizes job reports. Returned by [`Client::reports`](crate::Client::reports).
pub struct Reports {
    coordinator: Coordinator,
}

impl Reports {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator }
    }

    /// Records the result of a job. `detail` is converted to one line and truncated, so that a long
    /// or multiline error message cannot cause the report to be rejected.
    ///
    /// # Errors
    /// Fails if the kind or name is invalid, or if the caller lacks the `operator` or `backup` role
    /// for the cluster.
    pub async fn submit(&self, mut report: v1::JobReport) -> Result<(), RequestError> {
        report.detail = report.detail.replace(char::is_control, " ");
        while report.detail.len() > DETAIL_BYTES_MAX {
            report.detail.pop();
        }
        let command =
            GovernanceCommand::Report(Report::try_from(report).map_err(invalid_argument)?).into();
        check_outcomes(&self.coordinator.propose(vec![command]).await?)
    }

    /// Returns a summary of backups, restore tests, offline media and the trash.
    ///
    /// # Errors
    /// Fails if no node that supports the request responds.
    pub async fn protection_status(&self) -> Result<v1::GetProtectionStatusResponse, RequestError> {
        call(&self.coordinator, v1::GetProtectionStatusRequest {}).await
    }
}
