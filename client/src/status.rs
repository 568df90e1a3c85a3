//! The status of every node in the cluster.
//!
//! A node that this host cannot reach is queried through another node, so that a local network problem is not reported
//! as a node failure.

use pacsvault_ports::peer::{Class, ErrorCode, GetStatus, RequestError, Target};
use pacsvault_security::expiry;
pub use pacsvault_view::{ANSWER_WITHIN, ClusterView, Look, NodeView, RaftRole};

use crate::connection::{Connection, seeds};

/// Queries all nodes and combines their responses.
pub(crate) async fn gather(connection: &Connection) -> ClusterView {
    // A cluster that was never made has no layout, and nobody should wait half a minute to learn that.
    let layout = tokio::time::timeout(ANSWER_WITHIN * 2, connection.coordinator.layout()).await.unwrap_or_else(|_| {
        let text = "timed out fetching the cluster layout; the cluster may not be initialized, or a quorum of \
                    voters may be unreachable";
        Err(RequestError::new(Class::Retry, ErrorCode::Unavailable, text))
    });
    let ask = |target: Target| async move {
        let told = connection.call_node(&target, GetStatus, ANSWER_WITHIN).await;
        told.map(|told| (told.response, told.relayed_by))
    };
    let mut view =
        ClusterView::gather(connection.trust.present().cluster(), layout, seeds(&connection.config), ask).await;
    view.own_warnings = expiry::warnings(&connection.trust.present(), connection.env.wall());
    view
}
