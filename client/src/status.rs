//! The status of every node in the cluster.
//!
//! A node that this host cannot reach is queried through another node, so that a local network
//! problem is not reported as a node failure.

use std::sync::Arc;

use pacsvault_model::layout::Layout;
use pacsvault_ports::peer::{Class, ErrorCode, GetStatus, RequestError, Target};
use pacsvault_security::expiry;
pub use pacsvault_view::{ClusterView, NODE_STATUS_TIMEOUT, NodeView, RaftRole, StatusSnapshot};

use crate::connection::{Connection, seeds};

/// Queries all nodes and combines their responses.
pub(crate) async fn gather(connection: &Connection) -> ClusterView {
    // An uninitialized cluster has no layout. Use a short timeout so that this is reported
    // promptly.
    let layout = tokio::time::timeout(NODE_STATUS_TIMEOUT * 2, connection.coordinator.layout())
        .await
        .unwrap_or_else(|_| {
            let message = "timed out fetching the cluster layout; the cluster may not be \
                           initialized, or a quorum of voters may be unreachable";
            Err(RequestError::new(
                Class::Retry,
                ErrorCode::Unavailable,
                message,
            ))
        });
    let mut view = collect(connection, layout).await;
    if let Some(layout) = newer_layout(connection, &view).await {
        view = collect(connection, Ok(layout)).await;
    }
    view.client_warnings = expiry::warnings(
        &connection.credential_store.current(),
        connection.env.wall(),
    );
    view
}

async fn collect(
    connection: &Connection,
    layout: Result<Arc<Layout>, RequestError>,
) -> ClusterView {
    let get_status = |target: Target| async move {
        let result = connection
            .call_node(&target, GetStatus, NODE_STATUS_TIMEOUT)
            .await;
        result.map(|reply| (reply.response, reply.relayed_by))
    };
    ClusterView::collect(
        connection.credential_store.current().cluster(),
        layout,
        seeds(&connection.config),
        get_status,
    )
    .await
}

/// Returns the current layout if it is newer than the layout of `view`, which may have come from a
/// lagging replica. For example, a restarted node does not know that it was marked as down.
///
/// The read needs a leader, so it is skipped if none has responded.
async fn newer_layout(connection: &Connection, view: &ClusterView) -> Option<Arc<Layout>> {
    view.leader.as_ref()?;
    let known_version = view.layout.as_ref().ok()?.version;
    let request = connection.coordinator.linearizable_layout();
    let response = tokio::time::timeout(NODE_STATUS_TIMEOUT, request).await;
    let layout = response.ok()?.ok()?;
    (layout.version > known_version).then_some(layout)
}
