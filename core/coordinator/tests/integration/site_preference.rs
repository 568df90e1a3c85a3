//! Tests when a coordinator in `site-1` returns to its nodes 1 and 4 after they have failed.

use std::{sync::Arc, time::Duration};

use pacsvault_coordinator::{Coordinator, PutHeader};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{Class, ErrorCode, Freshness, RequestError},
};

use crate::support::{ScriptedResponse, TestCluster, content, key, virtual_time::virtual_time_env};

/// How long the coordinator avoids the local nodes.
const PENALTY: Duration = Duration::from_secs(30);

struct Site {
    cluster: Arc<TestCluster>,
    env: SharedEnv,
    coordinator: Coordinator,
}

impl Site {
    async fn start() -> Self {
        let cluster = TestCluster::new(4, 2);
        let env = virtual_time_env();
        let coordinator = cluster.coordinator_with_env(env.clone(), |options| {
            options.site = Some("site-1".parse().expect("a name"));
            options.operation_deadline = Duration::from_secs(30);
            options.shard_deadline = Duration::from_secs(5);
        });
        let header = PutHeader::new(key(1), "application/dicom");
        coordinator
            .put(header, content(1_000))
            .await
            .expect("is stored");
        Self {
            cluster,
            env,
            coordinator,
        }
    }

    /// Performs a lookup, and returns the nodes that received it.
    async fn lookup(&self) -> Vec<u8> {
        // Start just after a step of the virtual clock, so that no hedge timer fires.
        self.env.sleep(Duration::ZERO).await;
        self.cluster.state().lookups.clear();
        self.coordinator
            .lookup(&key(1), None, Freshness::Linearizable)
            .await
            .expect("is found");
        let state = self.cluster.state();
        state.lookups.iter().map(|(node, _)| *node).collect()
    }

    /// Performs a lookup that fails with `code` on both local nodes, so that node 2 serves it.
    async fn fail_over(&self, code: ErrorCode) {
        let error = RequestError::new(Class::Retry, code, "scripted failure");
        let responses = [error.clone(), error].map(ScriptedResponse::Error);
        self.cluster.state().script.extend(responses);
        assert_eq!(self.lookup().await, [1, 4, 2]);
    }
}

#[tokio::test]
async fn repeated_failover_temporarily_prefers_the_remote_node() {
    let site = Site::start().await;
    // A lagging node is not deprioritized, so only the preference keeps lookups away from it.
    site.fail_over(ErrorCode::ReplicaLagging).await;
    site.fail_over(ErrorCode::ReplicaLagging).await;
    site.env.sleep(PENALTY / 2).await;
    assert_eq!(site.lookup().await, [2]);
    site.env.sleep(PENALTY / 2).await;
    assert_eq!(site.lookup().await, [1]);
}

#[tokio::test]
async fn direct_remote_lookup_does_not_delay_the_return_to_local_nodes() {
    let site = Site::start().await;
    site.fail_over(ErrorCode::NodeUnreachable).await;
    site.env.sleep(PENALTY / 2).await;
    assert_eq!(site.lookup().await, [2]);
    site.env.sleep(PENALTY / 2).await;
    assert_eq!(site.lookup().await, [1]);
}

#[tokio::test]
async fn disallowed_node_is_not_offered_even_as_a_seed() {
    let site = Site::start().await;
    let targets = site
        .coordinator
        .coordinator_nodes(|node| node.id.0 == 4)
        .await;
    let addresses: Vec<String> = targets.into_iter().map(|target| target.address).collect();
    assert_eq!(addresses, ["4"]);
}
