//! Connects the site cache to the replica of this node, and serves its requests whether or not this
//! node has a cache.

use std::sync::{Arc, OnceLock};

use pacsvault_model::{catalog::View, ids::LogIndex, layout::Layout, wire::v1};
use pacsvault_ports::{
    BoxFuture,
    disk::Disk,
    peer::{Class, ErrorCode, Freshness, GetShard, Reply, RequestError},
};
use pacsvault_site::cache::{CacheConfig, Catalog, Host, SiteCache, cluster_status, forward_warm};

use crate::slots::ReplicaSlot;

pub(crate) struct CacheService {
    host: Host,
    cache: OnceLock<Arc<SiteCache>>,
}

impl CacheService {
    pub(crate) fn new(host: Host) -> Self {
        Self {
            host,
            cache: OnceLock::new(),
        }
    }

    /// Starts the cache, unless it is already running.
    pub(crate) fn start(&self, config: CacheConfig, disk: Arc<dyn Disk>) -> Arc<SiteCache> {
        self.cache
            .get_or_init(|| SiteCache::start(self.host.clone(), config, disk))
            .clone()
    }

    pub(crate) fn require(&self) -> Result<&Arc<SiteCache>, RequestError> {
        self.cache.get().ok_or_else(|| {
            let text = format!(
                "node {} has no site cache; set site_cache.size in its configuration",
                self.host.name
            );
            RequestError::new(Class::NotFound, ErrorCode::NotFound, text)
        })
    }

    pub(crate) fn probe(&self) -> Reply {
        Reply::ProbeCache(v1::ProbeCacheResponse {
            enabled: self.cache.get().is_some(),
        })
    }

    pub(crate) async fn get_shard(&self, get: GetShard) -> Result<Reply, RequestError> {
        let shard = self.require()?.read(&get).await.ok_or_else(|| {
            let text = format!(
                "shard {} is not in the cache of node {}; read it from its volume",
                get.id, self.host.name
            );
            RequestError::new(Class::NotFound, ErrorCode::ShardNotFound, text)
        })?;
        Ok(Reply::GetShard(Box::new(shard)))
    }

    pub(crate) async fn warm(&self, request: v1::WarmCacheRequest) -> Result<Reply, RequestError> {
        let response = if request.forwarded {
            Box::new(self.require()?.warm(&request).await?)
        } else {
            forward_warm(&self.host, request).await?
        };
        Ok(Reply::WarmCache(response))
    }

    pub(crate) async fn status(
        &self,
        request: v1::GetCacheStatusRequest,
    ) -> Result<Reply, RequestError> {
        let nodes = if request.all_nodes {
            cluster_status(&self.host).await?
        } else if let Some(cache) = self.cache.get() {
            vec![cache.status()]
        } else {
            vec![v1::NodeCacheStatus {
                node: self.host.name.to_string(),
                site: self.host.site.to_string(),
                ..Default::default()
            }]
        };
        Ok(Reply::GetCacheStatus(Box::new(
            v1::GetCacheStatusResponse { nodes },
        )))
    }
}

impl Catalog for ReplicaSlot {
    fn layout(&self) -> Result<Arc<Layout>, RequestError> {
        self.require()?.layout().ok_or_else(|| {
            let text = "this node has not received the cluster layout yet; retry shortly";
            RequestError::new(Class::Retry, ErrorCode::NotMember, text)
        })
    }

    fn view(&self) -> Result<Arc<dyn View>, RequestError> {
        Ok(self.require()?.view())
    }

    fn applied(&self) -> Result<LogIndex, RequestError> {
        Ok(self.require()?.status().applied)
    }

    fn catch_up(&self) -> BoxFuture<'_, Result<(), RequestError>> {
        Box::pin(async move {
            let replica = self.require()?;
            replica.wait(Freshness::Linearizable).await?;
            Ok(())
        })
    }
}
