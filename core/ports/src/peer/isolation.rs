//! Queries whether a node is isolated.

use pacsvault_model::{ids::WallMillis, wire::v1};

use super::rpc::{Call, Reply, Request};

/// A ping whose reply is the isolation of the node, or `None` if it is not isolated.
#[derive(Debug, Clone, Copy)]
pub struct GetIsolation;

/// The state of a node that cannot reach a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeIsolation {
    /// The time of the last contact with a leader.
    pub since: WallMillis,
    /// Whether the node serves stale reads.
    pub is_serving: bool,
}

impl Call for GetIsolation {
    type Reply = Option<NodeIsolation>;

    fn request(self) -> Request {
        Request::Ping(v1::PingRequest {})
    }

    fn reply(reply: Reply) -> Option<Self::Reply> {
        let response = <v1::PingRequest as Call>::reply(reply)?;
        Some(response.isolation.map(|status| NodeIsolation {
            since: WallMillis(status.since_millis),
            is_serving: status.serving,
        }))
    }
}
