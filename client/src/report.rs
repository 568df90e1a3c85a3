//! Job reports, which record the results of backups, restore tests and offline media checks in the cluster.

use pacsvault_model::{
    catalog::{
        command::Govern,
        reports::{DETAIL_BYTES_MAX, Report},
    },
    ids::Tenant,
    wire::{Invalid, text, v1},
};
use pacsvault_ports::peer::{Class, ErrorCode, RequestError};

use crate::Client;

impl Client {
    /// Records the result of a job. So that a failure is always recorded, `detail` is converted to one line and
    /// truncated instead of being rejected.
    ///
    /// # Errors
    /// Fails if the kind or name is invalid, or if the caller lacks the `operator` or `backup` role for the cluster.
    pub async fn submit_report(&self, mut report: v1::JobReport) -> Result<(), RequestError> {
        report.detail = report.detail.replace(char::is_control, " ");
        while report.detail.len() > DETAIL_BYTES_MAX {
            report.detail.pop();
        }
        self.execute(&[Govern::Report(Report::try_from(report).map_err(invalid)?).into()]).await
    }

    /// Returns all tenants that have ever stored data or created a bucket, ordered by name.
    ///
    /// # Errors
    /// Fails unless the caller has the `backup`, `auditor` or `operator` role for the cluster.
    pub async fn tenants(&self) -> Result<Vec<Tenant>, RequestError> {
        let whole =
            self.call(v1::GetOverviewRequest { tenant: self.config().tenant.to_string(), full_policy: true }).await?;
        whole.tenants.iter().map(|name| text("tenants", name).map_err(invalid)).collect()
    }

    /// Returns a summary of backups, restore tests, offline media and the trash.
    ///
    /// # Errors
    /// Fails if no node that supports the request responds.
    pub async fn protection_status(&self) -> Result<v1::GetProtectionStatusResponse, RequestError> {
        self.call(v1::GetProtectionStatusRequest {}).await
    }
}

fn invalid(invalid: Invalid) -> RequestError {
    RequestError::new(Class::Reject, ErrorCode::InvalidArgument, invalid.to_string())
}
