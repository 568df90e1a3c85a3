//! What backups, verifications, drills and media tell the cluster, and what it makes of that.

use pacsvault_model::{
    catalog::govern::{
        Govern,
        report::{DETAIL_BYTES_MAX, Report},
    },
    ids::Tenant,
    wire::{Invalid, text, v1},
};
use pacsvault_ports::peer::{Class, Fault};

use crate::Client;

impl Client {
    /// Writes how a run has ended into the log. The detail is made one short line: a failure must not go untold for its wording.
    ///
    /// # Errors
    /// Kind or name are none, it is denied, or nobody answers.
    pub async fn report(&self, mut report: v1::Report) -> Result<(), Fault> {
        report.detail = report.detail.replace(char::is_control, " ");
        while report.detail.len() > DETAIL_BYTES_MAX {
            report.detail.pop();
        }
        self.carry_out(&[Govern::Report(Report::try_from(report).map_err(invalid)?).into()]).await
    }

    /// All tenants in which something was ever stored, in order.
    ///
    /// # Errors
    /// It needs the role backup, auditor or operator for the whole cluster.
    pub async fn tenants(&self) -> Result<Vec<Tenant>, Fault> {
        let whole = self.ask(v1::OverviewRequest { tenant: self.config().tenant.to_string(), whole: true }).await?;
        whole.tenants.iter().map(|name| text("tenants", name).map_err(invalid)).collect()
    }

    /// Backups, drills, media and the windows of the trash at a glance.
    ///
    /// # Errors
    /// Nobody answers, or only nodes of an earlier release.
    pub async fn protection(&self) -> Result<v1::ProtectionReply, Fault> {
        self.ask(v1::ProtectionRequest {}).await
    }
}

fn invalid(invalid: Invalid) -> Fault {
    Fault::new(Class::Reject, "PV-INVALID", invalid.to_string())
}
