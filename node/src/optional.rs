//! Reports the failures of the components without which a node can still store shards and vote.
//! Such a failure never stops the node.

use std::sync::Arc;

use pacsvault_ports::peer::{ErrorCode, Warning};
use pacsvault_service::Node;

/// Adds a warning that lasts until the node restarts.
pub(crate) fn report_failure(node: &Node, error: &anyhow::Error) {
    let warning = Warning::new(
        ErrorCode::ComponentFailed,
        format!("{error:#}"),
        "correct the cause, and restart the node",
    );
    node.add_warning_source(Arc::new(move || vec![warning.clone()]));
}

/// Returns a component whose files can contain patient data, or reports its failure. Erasures then
/// stay pending, because those files cannot be examined.
pub(crate) fn store<T>(node: &Node, opened: anyhow::Result<T>) -> Option<T> {
    let report = |error: &anyhow::Error| {
        report_failure(node, error);
        node.add_unopened_store(format!("{error:#}"));
    };
    opened.inspect_err(report).ok()
}
