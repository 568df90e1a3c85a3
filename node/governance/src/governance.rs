//! The public handle through which a node starts governance and collects its warnings.

use std::sync::Arc;

use pacsvault_catalog::{access, deletion::rate_limit};
use pacsvault_model::ids::{Date, WallMillis};
use pacsvault_ports::peer::{ErrorCode, Warning};

use crate::{
    error::Error,
    local::{LocalNode, Parts},
    maintenance, protection,
};

/// Governance on one node. Serve requests through [`Guard`](crate::Guard), and spawn [`Governance::run`].
pub struct Governance {
    pub(crate) node: LocalNode,
}

impl Governance {
    /// Creates the handle without starting any task.
    pub fn new(parts: Parts) -> Arc<Self> {
        Arc::new(Self { node: LocalNode::new(parts) })
    }

    /// Performs background maintenance for as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        maintenance::run(&self.node).await;
    }

    /// Returns the conditions that need an operator. Only the leader reports them, so that each appears once.
    pub fn warnings(&self) -> Vec<Warning> {
        let all = || {
            let (status, view) = (self.node.replica()?.status(), self.node.view()?);
            if status.leader != Some(status.node) {
                return Ok(Vec::new());
            }
            let emergencies = access::emergencies(view.as_ref(), self.node.now()?)?.into_iter().map(|one| {
                let text = format!(
                    "{} has emergency access in tenant {} until {}",
                    one.subject,
                    one.tenant,
                    Date(WallMillis(one.until_millis))
                );
                Warning::new(
                    ErrorCode::EmergencyAccess,
                    text,
                    "review the reason with `pacsvault audit show --action emergency`",
                )
            });
            let stopped = rate_limit::stopped(view.as_ref())?.into_iter().map(|tenant| {
                let action = format!(
                    "review the deletions with `pacsvault audit show --action delete`, then run `pacsvault trash \
                     resume --tenant {tenant}`"
                );
                Warning::new(
                    ErrorCode::DeletionsSuspended,
                    format!("deletions in tenant {tenant} are suspended because the hourly deletion limit was reached"),
                    action,
                )
            });
            Ok::<_, Error>(
                emergencies.chain(stopped).chain(protection::warnings(&protection::status(&self.node)?)).collect(),
            )
        };
        all().unwrap_or_default()
    }
}
