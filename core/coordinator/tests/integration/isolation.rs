//! A coordinator in `site-1`, whose nodes 1 and 4 lose their quorum.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use pacsvault_coordinator::{
    Coordinator, GetQuery, PutHeader,
    isolation::{check_available, watch},
};
use pacsvault_ports::{
    env::SharedEnv,
    peer::{ErrorCode, RequestError},
    trace_context::{Actor, TraceContext},
};

use crate::support::{TestCluster, content, key, virtual_time::virtual_time_env};

const SIZE_BYTES: usize = 1_000;
/// The time within which the coordinator must notice a change that the nodes report.
const DETECTION_TIME: Duration = Duration::from_secs(3);

struct Site {
    cluster: Arc<TestCluster>,
    env: SharedEnv,
    coordinator: Coordinator,
}

impl Site {
    /// Stores one object with six shards, two of which are in this site.
    async fn start(data_shards: u8) -> Self {
        let cluster = TestCluster::new(data_shards, 6 - data_shards);
        let env = virtual_time_env();
        let coordinator = cluster.coordinator_with_env(env.clone(), |options| {
            options.site = Some("site-1".parse().expect("a name"));
            options.operation_deadline = Duration::from_secs(30);
            options.shard_deadline = Duration::from_secs(5);
        });
        env.spawn(Box::pin(watch(coordinator.clone())));
        let site = Self {
            cluster,
            env,
            coordinator,
        };
        site.write().await.expect("the cluster is healthy");
        site
    }

    fn isolate(&self) {
        let mut state = self.cluster.state();
        state.isolated_nodes = [1, 4].into();
        state.black_holed_nodes = [2, 3, 5, 6].into();
    }

    async fn write(&self) -> Result<(), RequestError> {
        let header = PutHeader::new(key(1), "application/dicom");
        self.coordinator
            .put(header, content(SIZE_BYTES))
            .await
            .map(drop)
    }

    async fn read(&self, allow_stale: bool) -> Result<Bytes, RequestError> {
        let actor = Actor {
            allow_stale,
            ..Actor::default()
        };
        let read = async {
            self.coordinator
                .get(GetQuery::whole(key(1)))
                .await?
                .bytes()
                .await
        };
        TraceContext::default()
            .with_actor(Some(actor))
            .attach(read)
            .await
    }
}

fn code_of<T>(result: Result<T, RequestError>) -> Option<ErrorCode> {
    result.err().map(|error| error.code)
}

#[tokio::test]
async fn waiting_read_resumes_as_a_stale_read() {
    let site = Site::start(2).await;
    site.isolate();
    let started_at = site.env.now();
    assert_eq!(site.read(true).await, Ok(content(SIZE_BYTES)));
    assert!(site.env.now().0 <= started_at.0 + DETECTION_TIME);
    assert!(
        site.coordinator
            .isolation()
            .stale_since(started_at)
            .is_some()
    );
}

#[tokio::test]
async fn reachable_quorum_prevents_stale_reads() {
    let site = Site::start(2).await;
    site.cluster.state().isolated_nodes = [1, 4].into();
    site.env.sleep(DETECTION_TIME).await;
    assert_eq!(site.read(true).await, Ok(content(SIZE_BYTES)));
    assert_eq!(site.cluster.state().stale_lookups, 0);
}

#[tokio::test]
async fn election_among_reachable_nodes_does_not_start_an_isolation() {
    let site = Site::start(2).await;
    site.cluster.state().isolated_nodes = [1].into();
    site.cluster.state().unresponsive_nodes = (2..=6).collect();
    site.env.sleep(DETECTION_TIME).await;
    assert_eq!(site.coordinator.isolation().current(), None);
}

#[tokio::test]
async fn operations_that_need_other_sites_fail_immediately() {
    let site = Site::start(4).await;
    site.isolate();
    site.env.sleep(DETECTION_TIME).await;
    let started_at = site.env.now();
    let versions = site.cluster.state().versions.clone();
    let availability = check_available(&site.coordinator, &versions).await;
    assert_eq!(code_of(availability), Some(ErrorCode::NotAvailableLocally));
    assert_eq!(
        code_of(site.read(true).await),
        Some(ErrorCode::NotAvailableLocally)
    );
    assert_eq!(
        code_of(site.read(false).await),
        Some(ErrorCode::SiteIsolated)
    );
    assert_eq!(code_of(site.write().await), Some(ErrorCode::SiteIsolated));
    assert!(site.env.now().0 < started_at.0 + Duration::from_secs(1));
}

#[tokio::test]
async fn reconnection_restores_writes() {
    let site = Site::start(4).await;
    site.isolate();
    site.env.sleep(DETECTION_TIME).await;
    let during_isolation = site.env.now();
    site.cluster.state().isolated_nodes.clear();
    site.cluster.state().black_holed_nodes.clear();
    site.env.sleep(DETECTION_TIME).await;
    assert_eq!(site.write().await, Ok(()));
    let isolation = site.coordinator.isolation();
    assert!(isolation.stale_since(during_isolation).is_some());
    assert!(isolation.stale_since(site.env.now()).is_none());
}
