//! Arguments of `pacsvault security`.

use clap::{Args, Subcommand, ValueEnum};

use crate::examples::examples;

#[derive(Debug, Subcommand)]
pub enum SecurityCommand {
    /// List the weak settings of the policy, the nodes and the running gateways
    ///
    /// Each finding has a severity and a remedy. The report also names every node that did not
    /// respond, and every gateway that has a grant but has not reported its settings. Gateways
    /// report when they start or reload, and every 30 seconds.
    ///
    /// The exit code is 1 (PV-WEAK-SETTINGS) if a finding is at least as severe as `--fail-on`, or
    /// if a component could not be examined. The checks are described in
    /// docs/operations/security-check.md.
    #[command(after_help = examples(&[
        ("Check the deployment", "pacsvault security check"),
        ("Accept modalities that cannot use TLS", "pacsvault security check --accept dicom-unencrypted"),
        ("Print the names of the failed checks", "pacsvault security check --json | jq -r '.findings[].check'"),
    ]))]
    Check(Check),
    /// End a security warning after you have reviewed it
    ///
    /// A security warning lasts until someone other than its cause acknowledges it. This is recorded in
    /// the audit log. It requires the operator, auditor or access-admin role in all tenants, and a
    /// direct connection to each node that reports the warning.
    #[command(after_help = examples(&[
        ("Accept an intended erasure", "pacsvault security acknowledge PV-DESTRUCTION-PENDING"),
        ("Accept the reads of one user", "pacsvault security acknowledge PV-MASS-READ --subject user/alice"),
    ]))]
    Acknowledge {
        /// Code of the warning, as in `pacsvault status`
        code: String,
        /// Acknowledge only the warnings that this subject has caused
        #[arg(long, value_name = "SUBJECT")]
        subject: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct Check {
    /// Lowest severity that makes the command fail
    #[arg(long, value_name = "SEVERITY", default_value = "medium")]
    pub fail_on: Severity,
    /// Do not fail because of this check, or because this component was not examined. Can be
    /// repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub accept: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Severity {
    Low,
    Medium,
    High,
}
