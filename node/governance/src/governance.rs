//! The public handle through which a node starts governance and collects its warnings.

use std::sync::Arc;

use pacsvault_catalog::deletion::rate_limit;
use pacsvault_ports::{
    auth_failures::FailureCounter,
    peer::{ErrorCode, Warning},
};

use crate::{
    alarms,
    error::Error,
    failures,
    jobs::{self, runner::StudyEditor},
    key_rotation,
    local::{GovernanceParts, LocalNode},
    maintenance, nearline, protection, review, usage,
};

/// Access control, auditing and retention on one node. Serve requests through
/// [`Guard`](crate::Guard), and spawn [`Governance::run`].
pub struct Governance {
    pub(crate) node: Arc<LocalNode>,
}

impl Governance {
    /// Creates the handle without starting any task.
    pub fn new(parts: GovernanceParts) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::new(LocalNode::new(parts)),
        })
    }

    /// Performs background maintenance for as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        maintenance::run(&self.node).await;
    }

    /// Returns whether this node has detected that it cannot reach a quorum.
    pub fn is_isolated(&self) -> bool {
        self.node.is_isolated()
    }

    /// Runs the jobs while this node is the leader. Without `editor`, steps that write to studies fail.
    pub async fn run_jobs(self: Arc<Self>, editor: Option<Arc<dyn StudyEditor>>) {
        jobs::runner::run(&self.node, editor).await;
    }

    /// Writes the failed authentications that `counter` counts to the audit log. Never returns.
    pub async fn record_failures(self: Arc<Self>, counter: &FailureCounter) {
        failures::record_periodically(&self.node, counter).await;
    }

    /// Returns the conditions that need an operator. Only the leader reports those that concern the
    /// whole cluster, so that each appears once.
    pub fn warnings(&self) -> Vec<Warning> {
        let collect_warnings = || {
            let status = self.node.replica()?.status();
            let view = self.node.view()?;
            if status.leader != Some(status.node) {
                return Ok(Vec::new());
            }
            let suspensions = rate_limit::suspended_tenants(view.as_ref())?
                .into_iter()
                .map(|tenant| {
                    let action = format!(
                        "review the deletions with `pacsvault security audit show --action delete`, then \
                         run `pacsvault retention trash resume --tenant {tenant}`"
                    );
                    Warning::new(
                        ErrorCode::DeletionsSuspended,
                        format!(
                            "some deletions in tenant {tenant} are suspended because an hourly \
                             deletion limit was reached"
                        ),
                        action,
                    )
                });
            Ok::<_, Error>(
                alarms::warnings(view.as_ref())?
                    .into_iter()
                    .chain(suspensions)
                    .chain(protection::warnings(&protection::status(&self.node)?))
                    .chain(usage::warnings(&self.node)?)
                    .chain(jobs::status::warnings(&self.node)?)
                    .chain(review::warning(view.as_ref())?)
                    .chain(nearline::warning(view.as_ref())?)
                    .collect(),
            )
        };
        let mut warnings = collect_warnings().unwrap_or_default();
        if let Some(isolation) = &self.node.parts.isolation {
            warnings.extend(isolation.warnings());
        }
        warnings.extend(key_rotation::warning(&self.node).unwrap_or_default());
        warnings
    }
}
